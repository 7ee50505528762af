//! Debian machines with systemd, cgroup v2 and Docker, as containers on the host's kernel. They have no modules, no
//! AppArmor and no loss of unsynced data, and no resource limits if the host uses cgroup v1.
//!
//! A machine's root is an overlay of its image, the lab's directory `files` and its own directory `upper`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::libc::{EACCES, ENODEV, ENOENT, ESRCH};

use crate::command::run_within;
use crate::network::{on_host, with_prefix};
use crate::{Backend, Disk, Lab, Machine, run, wait_for};

pub(crate) const PROGRAM: &str = "/usr/local/bin/hactl";
pub(crate) const DATA_DIR: &str = "/var/lib/hactl";
/// A directory that has the same contents on all systemd machines of a lab, as the mount of a file server does. No fault
/// of the network affects it.
pub const SHARED_DIR: &str = "/srv/shared";
const SHIM: &str = "/usr/local/lib/lab-shim.so";
/// Embedded, because the build cache can outlive the checkout in which this crate was compiled.
const IMAGE_SCRIPT: &str = include_str!("../systemd-lab-image");
const IMAGE_TIMEOUT: Duration = Duration::from_secs(1800);
const BOOT_TIMEOUT: Duration = Duration::from_secs(100);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the directory of the images that `tests/systemd-lab-image` describes, and builds `flavour` on first use.
///
/// # Errors
/// When they cannot be built.
pub fn images(flavour: &str) -> Result<PathBuf> {
    let script = tempfile::NamedTempFile::new()?;
    std::fs::write(&script, IMAGE_SCRIPT)?;

    let printed = run_within(on_host(Command::new("bash").arg(script.path()).arg(flavour)), IMAGE_TIMEOUT);
    Ok(printed.context("failed to build the lab's images")?.into())
}

/// Returns the place of the absolute `path` in the layer `root`, and creates its parents for all users to read.
fn prepare(root: &Path, path: &str) -> Result<PathBuf> {
    let file = root.join(path.trim_start_matches('/'));
    run(Command::new("sh").args(["-ec", r#"umask 022; mkdir -p "${0%/*}""#]).arg(&file))?;
    Ok(file)
}

/// Turns the error of a file that does not exist, or whose process or cgroup has ended, into `None`.
///
/// # Errors
/// Every other error of `result`.
pub fn unless_gone<T>(result: std::io::Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        // A link below /proc gives EACCES if its process ends during the lookup.
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENODEV | ESRCH | EACCES)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl Lab {
    /// Makes a file of the host appear at the path `to` on all systemd machines. Call it before the first is added.
    ///
    /// # Errors
    /// When the file cannot be copied.
    pub fn provide(&self, from: &Path, to: &str) -> Result<()> {
        let from = from.canonicalize().with_context(|| format!("failed to find {}", from.display()))?;
        let to = prepare(&self.dir().join("files"), to)?;
        ensure!(!to.exists(), "{} was provided before", to.display());
        // A link where possible, because unoptimized programs have hundreds of megabytes.
        Ok(std::fs::hard_link(&from, &to).or_else(|_| std::fs::copy(&from, &to).map(drop))?)
    }

    /// Enables a planted bug of hactl's debug build on all systemd machines. Call it before the first is added.
    ///
    /// # Errors
    /// When a file cannot be written, and the second time.
    pub fn provide_mutant(&self, name: &str) -> Result<()> {
        let file = self.dir().join("mutant.conf");
        std::fs::write(&file, format!("[Manager]\nDefaultEnvironment=HACTL_MUTANT={name}\n"))?;
        self.provide(&file, "/etc/systemd/system.conf.d/mutant.conf")
    }
}

impl Machine {
    pub(crate) fn create_root(&self) -> Result<()> {
        let image = images(self.spec.flavour)?.join(self.spec.flavour);
        ensure!(image.is_dir(), "there is no flavour {}", self.spec.flavour);
        std::os::unix::fs::symlink(image, self.dir().join("image"))?;

        let script = r#"umask 022
            mkdir -p ../files upper/etc/systemd/network work root var/docker var/containerd var/hactl
            printf '[Match]\nName=eth0\n[Network]\n%s\n' "$0" >upper/etc/systemd/network/10-lab.network
            # The machine cannot load modules. A kernel that has them built in needs none.
            modprobe -qa overlay br_netfilter vxlan nf_tables || true"#;
        let mut settings = Vec::new();
        for (address, gateway) in self.addresses().into_iter().zip(self.gateways()) {
            settings.push(format!("Address={}\nGateway={gateway}\nDNS={gateway}", with_prefix(address)));
        }
        run(Command::new("sh").args(["-ec", script]).arg(settings.join("\n")).current_dir(self.dir()))?;

        if self.spec.shim {
            let upper = self.dir().join("upper");
            std::fs::copy(self.host.shim()?, prepare(&upper, SHIM)?)?;
            let drop_in = prepare(&upper, "/etc/systemd/system/hactl.service.d/lab.conf")?;
            std::fs::write(drop_in, format!("[Service]\nEnvironment=LD_PRELOAD={SHIM}\n"))?;
        }
        Ok(())
    }

    /// Cuts the power of a systemd machine, and boots it with a new disk under the same name and address.
    ///
    /// # Errors
    /// When it is no systemd machine with [`Disk::Host`], or does not boot.
    pub fn wipe(&self) -> Result<()> {
        let is_supported = self.host.backend == Backend::Systemd && self.spec.disk == Disk::Host;
        ensure!(is_supported, "only a systemd machine on the host's disk can be wiped");
        self.power_off()?;

        let layers = ["image", "upper", "work", "var"];
        run(Command::new("rm").args(["-r", "--one-file-system"]).args(layers).current_dir(self.dir()))?;
        self.create_root()?;
        self.power_on()
    }

    pub(crate) fn boot_systemd(&self) -> Result<()> {
        let mut command = self.in_cgroup("unshare")?;
        command.args(["--mount", "--uts", "--ipc", "--cgroup", "--pid", "--kill-child"]);
        command.env("LAB_SCRIPT", include_str!("boot.sh")).args([
            "setsid",
            "bash",
            "-c",
            r#"eval "$LAB_SCRIPT""#,
            "boot",
        ]);
        self.spawn("console", command.arg(self.dir()).arg(self.name()).arg(SHARED_DIR))?;

        let check = "systemctl is-system-running | grep -xE 'running|degraded' || { systemctl list-jobs; exit 1; }";
        wait_for("systemd boots", BOOT_TIMEOUT, || self.sh(check).map(drop)).with_context(|| self.log_tail("console"))
    }

    /// Begins a reboot, which ends a container, and leaves the machine off.
    pub(crate) fn shut_down(&self) -> Result<()> {
        self.sh("systemctl reboot")?;
        wait_for("the machine shuts down", SHUTDOWN_TIMEOUT, || {
            ensure!(self.daemon_pid("console").is_none(), "systemd still runs");
            Ok(())
        })?;
        self.power_off()
    }

    /// Boots a systemd machine again if it has ended by itself, as a container does when it reboots. Returns whether
    /// it had ended.
    ///
    /// # Errors
    /// When it is no systemd machine, or does not boot.
    pub fn boot_if_ended(&self) -> Result<bool> {
        ensure!(self.host.backend == Backend::Systemd, "only a systemd machine can reboot itself");
        if self.daemon_pid("console").is_some() {
            return Ok(false);
        }
        self.power_off()?;
        self.power_on()?;
        Ok(true)
    }

    /// Returns the path by which the host reaches the root directory of each running container of a systemd machine.
    /// Starts no process, and works during every fault. A path vanishes when its container ends.
    ///
    /// # Errors
    /// When the machine's cgroups cannot be read.
    pub fn container_roots(&self) -> Result<Vec<PathBuf>> {
        let mut slices = vec![self.host.cgroup(self.name())?];
        let mut scopes = Vec::new();
        while let Some(slice) = slices.pop() {
            for entry in unless_gone(std::fs::read_dir(slice))?.into_iter().flatten() {
                let Some(group) = unless_gone(entry)? else { break };
                let name = group.file_name().to_string_lossy().into_owned();
                if name.ends_with(".slice") {
                    slices.push(group.path());
                } else if name.starts_with("docker-") {
                    scopes.push(group.path());
                }
            }
        }

        let mut roots = Vec::new();
        for scope in scopes {
            let Some(pids) = unless_gone(std::fs::read_to_string(scope.join("cgroup.procs")))? else { continue };
            // cgroup v2 lists processes in the order in which they joined, so the container's main process is first.
            roots.extend(pids.lines().next().map(|pid| PathBuf::from(format!("/proc/{pid}/root"))));
        }
        Ok(roots)
    }

    /// Returns the host's ID of a systemd machine's process 1, which differs after each boot.
    ///
    /// # Errors
    /// When the machine is off, or has only begun to boot.
    pub fn init_pid(&self) -> Result<u32> {
        // `unshare` exits together with process 1, whose ID may then be reused.
        ensure!(self.daemon_pid("console").is_some(), "{} is off", self.name());
        Ok(std::fs::read_to_string(self.dir().join("pid"))?.trim().parse()?)
    }

    pub(crate) fn in_container(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        let init = self.init_pid()?;
        let mut command = Command::new("nsenter");
        command.args(["--target", &init.to_string(), "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"]);
        command.args(["/usr/bin/env", "-i", "HOME=/root", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"]);
        command.arg(program);
        Ok(command)
    }

    /// Gives a systemd machine of the flavour `stable` the Docker of `newer`, and restarts Docker.
    ///
    /// # Errors
    /// When the files cannot be installed or Docker does not start.
    pub fn upgrade_docker(&self) -> Result<()> {
        // The flavours share all files as hard links, except those of Docker's packages.
        let script = r#"find usr ! -type d -links 1 -print0 | tar --null -T - -c | "$@" -C / -x"#;
        let unpack = self.in_container("tar")?;
        let mut command = Command::new("bash");
        command.args(["-o", "pipefail", "-c", script, "lab"]).arg(unpack.get_program()).args(unpack.get_args());
        run(command.current_dir(images("newer")?.join("newer")))?;

        self.sh("ldconfig; systemctl daemon-reload; systemctl restart containerd docker").map(drop)
    }

    /// Writes the journal to `NAME.log` in the lab's directory.
    pub(crate) fn save_journal(&self) -> Result<()> {
        let journal = self.sh("journalctl --output short-iso-precise")?;
        Ok(std::fs::write(self.dir().with_extension("log"), journal)?)
    }
}
