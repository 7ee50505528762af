//! Installs, starts, stops and removes the systemd unit that runs `hactl run`.

pub mod environment;
pub mod live_restore;
pub(crate) mod readiness;
pub(crate) mod watchdog;

use std::path::{Path, PathBuf};
use std::time::Duration;

use base::command::Command;
use base::notify::{Notifier, SOCKET_VARIABLE};

use crate::error::{ErrorContextExt, Result, SystemdError};

const TEMPLATE: &str = include_str!("../../../deploy/hactl.service");
pub(crate) const UNIT_DIR: &str = "/etc/systemd/system";
const WANTS_DIR: &str = "/etc/systemd/system/multi-user.target.wants";
const UNIT: &str = "/etc/systemd/system/hactl.service";
/// The path to which `init` and `join` copy the binary, unless they run as [`PACKAGED_PROGRAM`].
const PROGRAM: &str = "/usr/local/bin/hactl";
/// The path of the binary in the package. The unit runs it without a copy, so that a new package takes effect.
const PACKAGED_PROGRAM: &str = "/usr/bin/hactl";
/// Directory for a logind drop-in, without which logind waits only 5 s for a node's pods at shutdown. The file name
/// sorts last, to override that of `unattended-upgrades`.
const LOGIND_DIR: &str = "/etc/systemd/logind.conf.d";
const LOGIND: (&str, &str) = ("zz-hactl.conf", "[Login]\nInhibitDelayMaxSec=300\n");
/// Timeout for `systemctl`. On a machine that is still booting, the unit's start waits for the network and for Docker.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Returns whether this machine was booted with systemd.
pub fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns whether hactl will run as a systemd unit rather than in the process of `init` or `join`.
pub fn is_used(foreground: bool) -> bool {
    !foreground && is_systemd_running()
}

/// Returns a sender that never blocks, or `None` unless this is the main process of a unit that accepts notifications.
pub(crate) fn notifier() -> std::io::Result<Option<Notifier>> {
    // The variables may be inherited from another service. systemd names the main process since version 248.
    let is_main = match std::env::var("SYSTEMD_EXEC_PID") {
        Ok(pid) => pid == std::process::id().to_string(),
        Err(_) => std::os::unix::process::parent_id() == 1,
    };
    if !is_main {
        return Ok(None);
    }

    let Some(address) = std::env::var_os(SOCKET_VARIABLE) else { return Ok(None) };
    Notifier::new(&address, Duration::ZERO).map(Some)
}

/// Checks that [`install`] can succeed if the unit [`is_used`], before anything is created.
///
/// # Errors
/// Fails if the user is not root, or the unit already runs another data directory.
pub fn check(data_dir: &Path, foreground: bool) -> Result<()> {
    if !is_used(foreground) {
        return Ok(());
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(SystemdError::NotRoot.into());
    }
    let wanted = render(PROGRAM, data_dir)?;
    match std::fs::read_to_string(UNIT) {
        Ok(current) if split_command(&current).1 != split_command(&wanted).1 => {
            Err(SystemdError::UnitInUse { unit: UNIT, command: exec_start(&current).to_owned() }.into())
        }
        _ => Ok(()),
    }
}

fn exec_start(unit: &str) -> &str {
    unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap_or_default()
}

/// Returns the program that a unit runs, and its arguments.
fn split_command(unit: &str) -> (&str, &str) {
    exec_start(unit).split_once(' ').unwrap_or_default()
}

/// Returns the path that the unit runs when it is installed by the binary at `current`.
fn program_for(current: &Path) -> &'static str {
    if current == Path::new(PACKAGED_PROGRAM) { PACKAGED_PROGRAM } else { PROGRAM }
}

/// Returns the text of the unit file for this program and data directory.
fn render(program: &str, data_dir: &Path) -> Result<String> {
    let path = data_dir.to_str().filter(|path| !path.contains(char::is_control));
    let path = path.ok_or(SystemdError::InvalidPath)?;
    Ok(TEMPLATE.replace("@program@", program).replace("@data-dir@", &quote(path)))
}

/// Quotes one argument for a unit's command line; see systemd.service(5), "Command lines", and systemd.unit(5),
/// "Specifiers".
fn quote(word: &str) -> String {
    let mut text = String::from("\"");
    for letter in word.chars() {
        match letter {
            '"' | '\\' => text.extend(['\\', letter]),
            '%' | '$' => text.extend([letter, letter]),
            _ => text.push(letter),
        }
    }
    text.push('"');
    text
}

/// Installs the hactl binary and the systemd unit, and starts the unit.
///
/// # Errors
/// Fails if a file cannot be written, or `systemctl` fails.
pub fn install(data_dir: &Path) -> Result<()> {
    install_disabled(data_dir)?;
    systemctl(&["enable", "hactl.service"])?;
    sync_enabled_units()?;
    systemctl(&["start", "hactl.service"])
}

/// Installs the hactl binary and the systemd unit, which it neither enables nor starts.
///
/// # Errors
/// Fails if a file cannot be written, or `systemctl` fails.
pub fn install_disabled(data_dir: &Path) -> Result<()> {
    let current = std::env::current_exe().context("cannot find the path of this program")?;
    let program = program_for(&current);
    if current != Path::new(program) {
        copy_program(&current)
            .with_context(|| format!("cannot install {PROGRAM}; are you root? (--foreground needs no installation)"))?;
    }

    let unit = render(program, data_dir)?;
    base::fs::replace(Path::new(UNIT), unit, 0o644).with_context(|| format!("cannot write {UNIT}; are you root?"))?;
    base::fs::create_dirs(Path::new(LOGIND_DIR), 0o755)
        .and_then(|()| base::fs::replace(&Path::new(LOGIND_DIR).join(LOGIND.0), LOGIND.1, 0o644))
        .with_context(|| format!("cannot write to {LOGIND_DIR}"))?;

    // Make logind reload its configuration. The error is ignored because logind may not be running.
    let _ = systemctl(&["kill", "--signal=HUP", "systemd-logind.service"]);
    systemctl(&["daemon-reload"])
}

/// Replaces [`PROGRAM`], which may be running, with a copy of `source`.
fn copy_program(source: &Path) -> std::io::Result<()> {
    let mut copy = base::fs::Replacement::create(Path::new(PROGRAM), 0o755)?;
    std::io::copy(&mut std::fs::File::open(source)?, &mut copy)?;
    copy.commit()
}

/// Makes the links that `systemctl enable` has created durable.
pub(crate) fn sync_enabled_units() -> Result<()> {
    for dir in [UNIT_DIR, WANTS_DIR] {
        base::fs::sync(Path::new(dir)).with_context(|| format!("cannot sync {dir}"))?;
    }
    Ok(())
}

/// Returns the path of the binary that the unit of this data directory runs, or `None` if it has no unit.
///
/// # Errors
/// Fails if the unit file cannot be read.
pub fn installed_program(data_dir: &Path) -> Result<Option<PathBuf>> {
    if !is_systemd_running() {
        return Ok(None);
    }
    match std::fs::read_to_string(UNIT) {
        Ok(current) => Ok(uses_data_dir(&current, data_dir)?.then(|| split_command(&current).0.into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {UNIT}")),
    }
}

/// Returns whether the installed unit runs this data directory. The unit of another installation on this machine is
/// never touched.
pub(crate) fn is_installed(data_dir: &Path) -> Result<bool> {
    Ok(installed_program(data_dir)?.is_some())
}

/// Returns whether the unit file's text refers to this data directory, which must be an absolute path.
fn uses_data_dir(unit: &str, data_dir: &Path) -> Result<bool> {
    if split_command(unit).1 == split_command(&render(PROGRAM, data_dir)?).1 {
        return Ok(true);
    }
    // One of the two paths may lead through a symbolic link.
    let named = exec_start(unit).split_once("--data-dir ").map(|(_, word)| word.trim_matches('"'));
    let resolved = named.and_then(|path| Path::new(path).canonicalize().ok());
    Ok(resolved.is_some() && resolved == data_dir.canonicalize().ok())
}

/// Stops the unit of this data directory, if there is one. It stays installed.
///
/// # Errors
/// Fails if the unit file cannot be accessed, or `systemctl` fails.
pub fn stop(data_dir: &Path) -> Result<()> {
    if is_installed(data_dir)? { systemctl(&["stop", "hactl.service"]) } else { Ok(()) }
}

/// Starts the unit of this data directory. Returns `false` if there is none.
///
/// # Errors
/// Fails if the unit file cannot be accessed, or `systemctl` fails.
pub fn start(data_dir: &Path) -> Result<bool> {
    if !is_installed(data_dir)? {
        return Ok(false);
    }
    systemctl(&["start", "hactl.service"])?;
    Ok(true)
}

/// Stops the unit, and keeps it from starting at boot.
pub(crate) fn disable() -> Result<()> {
    systemctl(&["disable", "--now", "hactl.service"])
}

/// Removes the files of the unit, which must be [disabled](disable).
pub(crate) fn remove_files() -> Result<()> {
    std::fs::remove_file(UNIT).with_context(|| format!("cannot remove {UNIT}"))?;
    environment::remove()?;
    let drop_in = Path::new(LOGIND_DIR).join(LOGIND.0);
    match std::fs::remove_file(&drop_in) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        removed => removed.with_context(|| format!("cannot remove {}", drop_in.display()))?,
    }
    systemctl(&["daemon-reload"])
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    systemctl_within(COMMAND_TIMEOUT, arguments).map(drop)
}

/// Runs `systemctl` and returns its standard output. A job that it has queued continues after the timeout. Blocks.
pub(crate) fn systemctl_within(timeout: Duration, arguments: &[&str]) -> Result<String> {
    let output = Command::new("systemctl", timeout).args(arguments).output_blocking();
    let arguments = arguments.join(" ");
    let output = output.with_context(|| format!("cannot run `systemctl {arguments}`"))?;
    if !output.status.success() {
        return Err(SystemdError::Systemctl { arguments, stderr: output.message() }.into());
    }
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_names_program_and_data_dir() {
        for (dir, word) in [
            ("/var/lib/hactl", "\"/var/lib/hactl\""),
            ("/srv/my data/100%", "\"/srv/my data/100%%\""),
            ("/a\"b\\c$d", "\"/a\\\"b\\\\c$$d\""),
        ] {
            let unit = render(PROGRAM, Path::new(dir)).expect(dir);
            assert_eq!(exec_start(&unit), format!("/usr/local/bin/hactl run --data-dir {word}"));
            assert!(!unit.contains('@'), "{unit}");
            assert!(uses_data_dir(&unit, Path::new(dir)).expect(dir));
            assert!(!uses_data_dir(&unit, Path::new("/var/lib/hactl-2")).expect("another"));
        }
        assert!(render(PROGRAM, Path::new("/a\nb")).is_err());
    }

    #[test]
    fn the_unit_runs_the_binary_of_the_package_without_a_copy() {
        let data_dir = Path::new("/var/lib/hactl");
        for (current, want) in [("/usr/bin/hactl", "/usr/bin/hactl"), (PROGRAM, PROGRAM), ("/root/hactl", PROGRAM)] {
            let unit = render(program_for(Path::new(current)), data_dir).expect("rendered");
            assert_eq!(split_command(&unit).0, want);
            assert!(uses_data_dir(&unit, data_dir).expect("compared"), "{current}");
        }
    }

    #[test]
    fn a_data_dir_is_recognized_through_a_symbolic_link() {
        let dir = tempfile::tempdir().expect("dir");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path(), &link).expect("link");
        assert!(uses_data_dir(&render(PROGRAM, &link).expect("rendered"), dir.path()).expect("compared"));
    }

    #[test]
    fn the_unit_shares_the_mounts_of_the_machine() {
        // The options of systemd.exec(5) that imply a mount namespace have one of these parts.
        let parts = ["Private", "Protect", "Paths", "Mount", "Root", "Directory", "Temporary", "ProcSubset", "Dynamic"];
        let options = TEMPLATE.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
        for (name, _) in options {
            assert!(!parts.iter().any(|part| name.contains(part)), "{name} would hide the pods' volumes from Docker");
        }
    }

    /// Validates the unit with `systemd-analyze verify`.
    #[test]
    fn systemd_accepts_the_unit() {
        let dir = tempfile::tempdir().expect("dir");
        // The program need not be installed for this.
        let unit = render("/bin/sh", Path::new("/srv/my data/100%")).expect("rendered");
        let path = dir.path().join("hactl.service");
        std::fs::write(&path, unit).expect("write");
        let verified = std::process::Command::new("systemd-analyze").arg("--man=no").arg("verify").arg(&path).output();
        let output = verified.expect("systemd-analyze is installed; deploy/setup installs it");
        // Units it names, such as docker.service, need not be there either.
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let about: Vec<&str> = stderr.lines().filter(|line| line.contains("hactl.service")).collect();
        assert_eq!(about, Vec::<&str>::new());
    }
}
