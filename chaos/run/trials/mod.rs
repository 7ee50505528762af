//! What the trials on systemd machines share: their cluster, their runner and the format of their results.

pub mod cluster;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::targets::find_program;
use cluster::Cluster;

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
    pub fn select<T>(&self, mut all: Vec<(String, T)>) -> Result<Vec<(String, T)>> {
        for pattern in &self.patterns {
            ensure!(all.iter().any(|(name, _)| name.contains(pattern)), "nothing matches {pattern}; see `chaos list`");
        }
        if !self.patterns.is_empty() {
            all.retain(|(name, _)| self.patterns.iter().any(|pattern| name.contains(pattern)));
        }
        Ok(all)
    }
}

/// Runs named trials on one cluster. After a failure it keeps the journals and continues on a new cluster.
pub async fn run_each<T: Copy>(
    trials: &[(String, T)],
    install: impl AsyncFn() -> Result<Cluster>,
    run: impl AsyncFn(&Cluster, &str, T) -> Result<()>,
) -> Result<()> {
    let mut failed = Vec::new();
    let mut reusable = None;
    for (name, trial) in trials {
        let cluster = match reusable.take() {
            Some(cluster) => cluster,
            None => install().await?,
        };
        let result = run(&cluster, name.as_str(), *trial).await;

        if let Err(error) = result {
            eprintln!("{name} failed: {error:#}");
            failed.push(name.as_str());
            cluster.remove(true).await?;
        } else {
            reusable = Some(cluster);
        }
    }
    if let Some(cluster) = reusable {
        cluster.remove(false).await?;
    }

    println!("{} of {} trials passed", trials.len() - failed.len(), trials.len());
    ensure!(failed.is_empty(), "failed: {}", failed.join(" "));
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
