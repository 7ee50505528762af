//! Tests what needs a kernel of its own, on virtual machines with Debian's kernel beside a systemd machine.
//!
//! A trial consists of an operator's commands, so it is a shell script in this folder. `run.sh` describes the machines.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Backend, Lab, Role, Spec};
use tokio::process::Command;

use super::targets::{blocking, create_lab};
use super::trials::{Selection, seconds};

/// The names of the trials, in the order in which they run. Each has a script `NAME.sh`.
pub const TRIALS: [&str; 7] = ["apparmor", "cgroups", "oom", "nfs", "wireguard", "power-cut", "blackout"];
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Arguments of `chaos kernel`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
    /// The folder with the scripts of the trials
    #[arg(long, value_name = "DIR", default_value = "chaos/run/kernel")]
    scripts: PathBuf,
}

impl Args {
    /// Runs the selected trials and prints their results. After a failure it keeps the journals and continues on new
    /// machines. The process must be in the lab's network.
    ///
    /// # Errors
    /// When the scripts are missing, a pattern matches nothing, the lab does not start or a trial fails.
    pub async fn run(self) -> Result<()> {
        let program = self.selection.program()?;
        let runner = self.scripts.join("run.sh");
        ensure!(runner.exists(), "there is no {}; run this in the repository, or give --scripts", runner.display());
        let selected = self.selection.select(Vec::from_iter(TRIALS.map(|name| (name.to_owned(), ()))))?;

        let mut failed = Vec::new();
        let mut reusable: Option<Arc<Lab>> = None;
        for (name, ()) in &selected {
            let lab = match reusable.take() {
                Some(lab) => lab,
                None => start_lab(&program).await?,
            };
            let started = Instant::now();
            let result = run_trial(&runner, lab.dir(), name).await;

            if let Err(error) = result {
                eprintln!("{name} failed: {error:#}");
                failed.push(name.as_str());
                blocking(lab, |lab| lab.stop(true)).await?;
            } else {
                println!("{name} passed in {}", seconds(started.elapsed()));
                reusable = Some(lab);
            }
        }
        if let Some(lab) = reusable {
            blocking(lab, |lab| lab.stop(false)).await?;
        }

        println!("{} of {} trials passed", selected.len() - failed.len(), selected.len());
        ensure!(failed.is_empty(), "failed: {}", failed.join(" "));
        Ok(())
    }
}

/// Boots the systemd machine `m1`, which has the hactl binary but no cluster.
async fn start_lab(program: &Path) -> Result<Arc<Lab>> {
    let dir = tempfile::Builder::new().prefix("lab").tempdir()?.keep();
    let lab = create_lab(Backend::Systemd, program, &dir).await?;

    let program = program.to_owned();
    let spec = Spec { flavour: "storage", ..Spec::new("m1", 11, Role::Combined) };
    blocking(lab.clone(), move |lab| lab.provide(&program, "/usr/local/bin/hactl")).await?;
    blocking(lab.clone(), move |lab| lab.add(spec).map(drop)).await?;
    Ok(lab)
}

async fn run_trial(runner: &Path, lab_dir: &Path, name: &str) -> Result<()> {
    let mut command = Command::new("bash");
    command.arg(runner).arg(lab_dir).arg(name).stdin(Stdio::null()).kill_on_drop(true);
    let status = tokio::time::timeout(TRIAL_TIMEOUT, command.status()).await.context("the trial does not end")??;
    ensure!(status.success(), "{status}");
    Ok(())
}
