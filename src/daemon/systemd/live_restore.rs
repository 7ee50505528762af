//! Turns on Docker's `live-restore` when a node is installed, so that containers survive a restart of Docker.
//!
//! **Invariant:** Docker is only reloaded, and `daemon.json` stays changed only if the running Docker has accepted it.
//! A file that Docker rejects would prevent its next start.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use base::task::blocking;
use futures::future::LocalBoxFuture;
use kubelet::runtime::docker::DockerRuntime;
use serde_json::{Map, Value};
use tokio::time::{sleep, timeout};

use super::systemctl_within;
use crate::error::{ErrorContextExt, Result};

/// Path of Docker's configuration file.
pub const CONFIG_FILE: &str = "/etc/docker/daemon.json";
const KEY: &str = "live-restore";
const SERVICE: &str = "docker.service";
/// The addresses of the engine that [`SERVICE`] runs.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The context of the reasons for which nothing is changed.
const UNCHANGED: &str = "Docker's configuration is left as it is";
/// Timeout for each call of Docker or systemd, and for the reload to take effect.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Turns on `live-restore` in the Docker Engine at `host`. Returns `false` if it was on already.
///
/// # Errors
/// Fails with the reason if the change is not safe, contradicts the owner's choice, or has no effect.
pub fn enable(host: &str) -> LocalBoxFuture<'_, Result<bool>> {
    Box::pin(async move {
        let engine = DockerRuntime::new(host, "", "");
        let response = timeout(TIMEOUT, engine.preflight()).await.context("Docker does not respond")?;
        let report = response.context(UNCHANGED)?;
        if report.has_live_restore {
            return Ok(false);
        }

        let command = blocking(service_command).await?;
        check_engine(host, report.is_in_swarm, command.as_deref()).context(UNCHANGED)?;
        let original = blocking(|| edit(Path::new(CONFIG_FILE))).await?;

        let reloaded = reload(&engine).await;
        if reloaded.is_err() {
            let restored = blocking(move || restore(Path::new(CONFIG_FILE), original.as_deref())).await;
            restored.with_context(|| format!("Docker did not accept {KEY}; remove it from {CONFIG_FILE}"))?;
        }
        reloaded.map(|()| true)
    })
}

/// Returns the words of the running and of the next command line of [`SERVICE`], or `None` if it does not run. Blocks.
fn service_command() -> Result<Option<String>> {
    let property = |name: &str| systemctl_within(TIMEOUT, &["show", "--value", "--property", name, SERVICE]);
    let pid = property("MainPID")?;
    if pid.trim() == "0" {
        return Ok(None);
    }

    let running = std::fs::read_to_string(format!("/proc/{}/cmdline", pid.trim()));
    let running = running.context("cannot read Docker's command line")?;
    Ok(Some(format!("{} {}", running.replace('\0', " "), property("ExecStart")?)))
}

/// Checks that the engine reads [`CONFIG_FILE`], and would start with the option in it.
fn check_engine(host: &str, is_in_swarm: bool, command: Option<&str>) -> Result<(), &'static str> {
    let command = command.ok_or("docker.service does not run it, as with a snap")?;
    let words = Vec::from_iter(command.split([' ', '=']));
    if !SOCKETS.contains(&host.trim_start_matches("unix://")) {
        Err("it is not the machine's default engine")
    } else if is_in_swarm {
        Err("it is part of a Swarm, which does not work with live-restore")
    } else if words.contains(&"--live-restore") {
        Err("its command line sets --live-restore")
    } else if words.windows(2).any(|pair| pair[0] == "--config-file" && pair[1] != CONFIG_FILE) {
        Err("its command line names another --config-file")
    } else {
        Ok(())
    }
}

/// Adds the option to the file. Returns the previous text, or `None` if there was no file. Blocks.
fn edit(path: &Path) -> Result<Option<String>> {
    if path.is_symlink() {
        return Err("daemon.json is a symbolic link, so another tool may manage it").context(UNCHANGED);
    }
    let original = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read.with_context(|| format!("cannot read {}", path.display()))?),
    };

    let text = add_option(original.as_deref().unwrap_or_default()).context(UNCHANGED)?;
    write(path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(original)
}

/// Returns the text of `daemon.json` with the option as its first key. The other keys keep their formatting.
fn add_option(text: &str) -> Result<String, &'static str> {
    // Docker accepts an empty file.
    let text = if text.trim().is_empty() { "{}" } else { text };
    let Ok(options) = serde_json::from_str::<Map<String, Value>>(text) else {
        return Err("daemon.json is not a valid JSON object");
    };

    match options.get(KEY) {
        Some(Value::Bool(true)) => Ok(text.to_owned()),
        Some(_) => Err("daemon.json turns live-restore off"),
        None if options.is_empty() => Ok(format!("{{\n  \"{KEY}\": true\n}}\n")),
        None => Ok(text.replacen('{', &format!("{{\n  \"{KEY}\": true,"), 1)),
    }
}

/// Creates or replaces the file. It keeps its owner and permissions, because it may hold the password of a proxy.
fn write(path: &Path, text: &str) -> io::Result<()> {
    if !path.try_exists()? {
        if let Some(dir) = path.parent() {
            base::fs::create_dirs(dir, 0o755)?;
        }
        return base::fs::replace(path, text, 0o644);
    }

    let metadata = path.metadata()?;
    let mut file = base::fs::Replacement::create(path, metadata.mode() & 0o777)?;
    std::os::unix::fs::fchown(file.file(), Some(metadata.uid()), Some(metadata.gid()))?;
    file.write_all(text.as_bytes())?;
    file.commit()
}

/// Undoes [`edit`]. Blocks.
fn restore(path: &Path, original: Option<&str>) -> io::Result<()> {
    match original {
        Some(text) => write(path, text),
        None => std::fs::remove_file(path),
    }
}

/// Reloads Docker, and waits until it reports the option. `systemctl` only sends a signal, so it succeeds even if
/// Docker rejects the file.
async fn reload(engine: &DockerRuntime) -> Result<()> {
    blocking(|| systemctl_within(TIMEOUT, &["reload", SERVICE])).await?;

    let applied = async {
        while !engine.preflight().await.is_ok_and(|report| report.has_live_restore) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, applied).await.context("Docker did not accept daemon.json (see `journalctl -u docker`)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_engine_without_a_conflict_is_changed() {
        let default = "unix:///var/run/docker.sock";
        for (host, is_in_swarm, command, is_safe) in [
            (default, false, Some("dockerd -H fd://"), true),
            (default, false, Some("dockerd --config-file=/etc/docker/daemon.json"), true),
            (default, false, Some("dockerd --config-file /srv/daemon.json"), false),
            (default, false, Some("dockerd --live-restore=false"), false),
            (default, true, Some("dockerd"), false),
            (default, false, None, false),
            ("unix:///run/user/1000/docker.sock", false, Some("dockerd"), false),
        ] {
            assert_eq!(check_engine(host, is_in_swarm, command).is_ok(), is_safe, "{host} {command:?}");
        }
    }

    #[test]
    fn the_option_is_added_unless_the_file_is_invalid_or_turns_it_off() {
        let alone = "{\n  \"live-restore\": true\n}\n";
        for (text, expected) in [
            ("", Some(alone)),
            ("{ }\n", Some(alone)),
            (alone, Some(alone)),
            ("{\n\t\"log-opts\":{}\n}", Some("{\n  \"live-restore\": true,\n\t\"log-opts\":{}\n}")),
            (r#"{"live-restore": false}"#, None),
            (r#"{"debug": true,}"#, None),
            ("[]", None),
        ] {
            assert_eq!(add_option(text).ok().as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn an_edit_can_be_undone_and_keeps_permissions_and_links() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("docker/daemon.json");
        assert_eq!(edit(&path).expect("created"), None);
        restore(&path, None).expect("removed");
        assert!(!path.exists());

        let text = r#"{"debug": true}"#;
        base::fs::replace(&path, text, 0o600).expect("written");
        let original = edit(&path).expect("edited");
        assert!(std::fs::read_to_string(&path).expect("read").contains(KEY));
        assert_eq!(path.metadata().expect("metadata").mode() & 0o777, 0o600);
        restore(&path, original.as_deref()).expect("restored");

        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).expect("linked");
        assert!(edit(&link).is_err());
        assert_eq!(std::fs::read_to_string(&link).expect("read"), text);
    }
}
