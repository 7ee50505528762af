//! What the trials on systemd machines share: their cluster, their runner and the format of their results.

pub mod cluster;

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio_util::sync::{CancellationToken, DropGuard};

use cluster::Cluster;

/// Returns the trials whose name contains one of the patterns, or all if there is no pattern.
pub fn select<T>(mut all: Vec<(String, T)>, patterns: &[String]) -> Result<Vec<(String, T)>> {
    for pattern in patterns {
        ensure!(all.iter().any(|(name, _)| name.contains(pattern)), "nothing matches {pattern}; see `chaos list`");
    }
    if !patterns.is_empty() {
        all.retain(|(name, _)| patterns.iter().any(|pattern| name.contains(pattern)));
    }
    Ok(all)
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
