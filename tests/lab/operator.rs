//! An operator's planned work on a cluster of systemd machines, with the commands of the guides.
//!
//! Commands whose work the masters do run beside the machines, so that they outlast a reboot or fault of any of them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{Lab, Machine, Topology, run, shell_quote};

/// The path of the snapshot on a lab machine.
const SNAPSHOT: &str = "/root/all.snapshot";
/// The path of the recovery key on a lab machine.
const RECOVERY_KEY: &str = "/root/recovery.key";

impl Lab {
    /// Returns a command that runs hactl beside the machines, as an administrator who can use any master.
    pub fn hactl(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.first_build());
        command.args(arguments).env("KUBECONFIG", self.kubeconfig()).env("HOME", self.dir());
        command
    }

    /// Returns the binary with which the machines are installed.
    pub fn first_build(&self) -> &Path {
        &self.host.program
    }

    /// Returns a binary that differs from [`Self::first_build`] only in its checksum, and creates it on first use.
    ///
    /// # Errors
    /// When the binary cannot be copied.
    pub fn next_build(&self) -> Result<PathBuf> {
        let build = self.dir().join("hactl-next");
        if !build.exists() {
            let script = r#"cp "$0" "$1.new"; echo another build >>"$1.new"; mv "$1.new" "$1""#;
            run(Command::new("sh").args(["-ec", script]).arg(self.first_build()).arg(&build))?;
        }
        Ok(build)
    }

    /// Returns the command that upgrades or downgrades the cluster to `build`, and waits for the end.
    pub fn upgrade_command(&self, build: &Path) -> Command {
        let mut command = self.hactl(&["cluster", "upgrade", "--to"]);
        command.arg(build);
        command
    }

    /// Restores the last snapshot that `master` has saved, which makes it the only master. Each other master then needs
    /// [`Machine::replace_master`].
    ///
    /// # Errors
    /// When the command fails.
    pub fn restore_snapshot(&self, master: &Machine) -> Result<()> {
        master.sh(&format!("hactl cluster snapshot restore {SNAPSHOT} --yes --start")).map(drop)
    }

    /// Like [`Self::restore_snapshot`], as if the cluster's state and keys were lost.
    ///
    /// # Errors
    /// When the command fails.
    pub fn restore_only_snapshot(&self, master: &Machine) -> Result<()> {
        let machines = self.machines.lock().clone();
        let key = machines.iter().find_map(|machine| machine.recovery_key().ok());
        let key = shell_quote(&key.context("no machine has printed a recovery key")?);

        master.sh(&format!("echo {key} >{RECOVERY_KEY}"))?;
        let flags = format!("--recovery-key-file {RECOVERY_KEY} --snapshot-only --yes --start");
        master.sh(&format!("hactl cluster snapshot restore {SNAPSHOT} {flags}")).map(drop)
    }

    /// Makes a worker whose Node was deleted leave by force, and join again through the master `via` with default settings.
    ///
    /// # Errors
    /// When a command fails.
    pub fn rejoin(&self, worker: &Machine, via: &Machine) -> Result<()> {
        worker.sh("hactl cluster leave --force")?;
        self.join(worker, via, &Topology::default())
    }
}

impl Machine {
    /// Saves a snapshot on this master, in place of its last one.
    ///
    /// # Errors
    /// When the command fails.
    pub fn save_snapshot(&self) -> Result<()> {
        self.sh(&format!("rm -f {SNAPSHOT}; hactl cluster snapshot save {SNAPSHOT}")).map(drop)
    }

    /// Makes this master the only one, after the loss of the majority.
    ///
    /// # Errors
    /// When the command fails, as it does while a majority is reachable.
    pub fn recover(&self) -> Result<()> {
        self.sh("hactl cluster recover --from-this-member --yes").map(drop)
    }

    /// Replaces this master by a new member on the same machine, and returns when that votes.
    ///
    /// # Errors
    /// When the command fails. It leaves a master alone that runs and is healthy.
    pub fn replace_master(&self) -> Result<()> {
        self.sh("hactl cluster replace").map(drop)
    }
}
