//! Tests what needs a kernel of its own, on virtual machines with Debian's kernel beside a systemd machine.
//!
//! A trial consists of an operator's commands, so it is a shell script in this folder. `run.sh` describes the machines.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use lab::{Backend, Lab, Role, Spec};
use tokio::process::Command;

use super::targets::blocking;
use super::trials::{Selection, run_script, seconds};

/// The names of the trials, in the order in which they run. Each has a script `NAME.sh`.
pub const TRIALS: [&str; 7] = ["apparmor", "cgroups", "oom", "nfs", "wireguard", "power-cut", "blackout"];
/// The script that runs one trial, relative to the root of the repository.
const RUNNER: &str = "chaos/run/kernel/run.sh";

/// Runs the selected trials and prints their results.
pub async fn run(selection: &Selection) -> Result<()> {
    ensure!(Path::new(RUNNER).exists(), "run these trials in the root directory of the repository");
    let run = async |lab: &Arc<Lab>, name: &str, ()| {
        let started = Instant::now();
        run_script(Command::new("bash").arg(RUNNER).arg(lab.dir()).arg(name)).await?;
        println!("{name} passed in {}", seconds(started.elapsed()));
        Ok(())
    };
    selection.run_each(Backend::Systemd, TRIALS.map(|name| (name, ())), boot, run).await
}

/// Boots the systemd machine `m1`, which has the hactl binary but no cluster.
async fn boot(lab: Arc<Lab>) -> Result<Arc<Lab>> {
    let spec = Spec { flavour: "storage", ..Spec::new("m1", 11, Role::Combined) };
    blocking(lab.clone(), |lab| lab.provide(lab.first_build(), "/usr/local/bin/hactl")).await?;
    blocking(lab.clone(), |lab| lab.add(spec)).await?;
    Ok(lab)
}
