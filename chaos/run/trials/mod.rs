//! What the trials share: their cluster, their runner and the format of their results.

pub mod cluster;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::{Backend, Lab};
use tokio::process::Command;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::targets::{blocking, create_lab, find_program};

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(3600);

/// The arguments that select trials or scenarios, and the binary that they test.
#[derive(Debug, clap::Args)]
pub struct Selection {
    /// Run only those whose name contains one of these; `chaos list` shows the names
    patterns: Vec<String>,
    /// The hactl binary; slow disks and wrong clocks need a dynamically linked one [default: the one next to this
    /// program]
    #[arg(long, value_name = "FILE", env = "HACTL_PROGRAM")]
    hactl: Option<PathBuf>,
}

impl Selection {
    /// Returns the absolute path of the hactl binary. Fails if it does not exist.
    pub fn program(&self) -> Result<PathBuf> {
        find_program(self.hactl.as_deref())
    }

    /// Returns the entries whose name contains one of the patterns, or all if there is no pattern. Fails if a pattern
    /// matches nothing.
    pub fn select<T>(&self, all: impl IntoIterator<Item = (impl Into<String>, T)>) -> Result<Vec<(String, T)>> {
        let mut all = Vec::from_iter(all.into_iter().map(|(name, entry)| (name.into(), entry)));
        for pattern in &self.patterns {
            ensure!(all.iter().any(|(name, _)| name.contains(pattern)), "nothing matches {pattern}; see `chaos list`");
        }
        if !self.patterns.is_empty() {
            all.retain(|(name, _)| self.patterns.iter().any(|pattern| name.contains(pattern)));
        }
        Ok(all)
    }

    /// Runs the selected trials in one lab, on what `install` sets up there. After a failed trial it keeps the journals
    /// and continues in a new lab. The process must be in the lab's network.
    ///
    /// # Errors
    /// Fails if a pattern matches nothing, the installation fails or a trial fails.
    pub async fn run_each<T, C>(
        &self,
        backend: Backend,
        all: impl IntoIterator<Item = (impl Into<String>, T)>,
        install: impl AsyncFn(Arc<Lab>) -> Result<C>,
        run: impl AsyncFn(&C, &str, T) -> Result<()>,
    ) -> Result<()> {
        let program = self.program()?;
        let trials = self.select(all)?;
        let count = trials.len();

        let mut failed = Vec::new();
        let mut reusable = None;
        for (name, trial) in trials {
            let (lab, installed) = match reusable.take() {
                Some(reusable) => reusable,
                None => {
                    let lab = new_lab(backend, &program).await?;
                    match install(lab.clone()).await {
                        Ok(installed) => (lab, installed),
                        Err(error) => {
                            eprintln!("the installation for {name} failed: {error:#}");
                            blocking(lab, |lab| lab.stop(true)).await?;
                            bail!("the installation failed");
                        }
                    }
                }
            };

            if let Err(error) = run(&installed, &name, trial).await {
                eprintln!("{name} failed: {error:#}");
                failed.push(name);
                blocking(lab, |lab| lab.stop(true)).await?;
            } else {
                reusable = Some((lab, installed));
            }
        }
        if let Some((lab, _)) = reusable {
            blocking(lab, |lab| lab.stop(false)).await?;
        }

        println!("{} of {count} trials passed", count - failed.len());
        ensure!(failed.is_empty(), "failed: {}", failed.join(" "));
        Ok(())
    }
}

/// Creates a lab without machines in a new directory. `program` is the hactl binary.
pub async fn new_lab(backend: Backend, program: &Path) -> Result<Arc<Lab>> {
    let dir = tempfile::Builder::new().prefix("lab").tempdir()?.keep();
    create_lab(backend, program, &dir).await
}

/// Runs a trial that is a script, with this process's output. Fails if the script fails or takes more than an hour.
pub async fn run_script(command: &mut Command) -> Result<()> {
    let status = command.stdin(Stdio::null()).kill_on_drop(true).status();
    let status = tokio::time::timeout(SCRIPT_TIMEOUT, status).await.context("the trial does not end")??;
    ensure!(status.success(), "{status}");
    Ok(())
}

/// Formats a time for a table.
pub fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Keeps every core busy until the result is dropped.
pub fn saturate_cores() -> Result<DropGuard> {
    let stop = CancellationToken::new();
    for _ in 0..std::thread::available_parallelism()?.get() {
        let stop = stop.child_token();
        std::thread::spawn(move || while !stop.is_cancelled() {});
    }
    Ok(stop.drop_guard())
}
