//! Measures the packets and the processor time of a cluster without visitors.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::run::trials::cluster::{Cluster, MASTERS};

const DURATION: Duration = Duration::from_secs(20);

/// Prints the packets that the machine has sent, and the processor time of hactl and its dataplane in units of 10 ms.
const COUNTERS: &str = r#"awk '$1 == "eth0:" { print $11 }' /proc/net/dev
    for pid in $(systemctl show hactl --value --property MainPID) $(pgrep --newest --exact hactl-dataplane); do
        awk '{ print $14 + $15 }' /proc/$pid/stat
    done"#;

/// Prints the cost of each machine. It includes Raft and the pods' probes.
pub async fn run(cluster: &Cluster) -> Result<()> {
    futures::future::try_join_all(MASTERS.map(|machine| measure(cluster, machine))).await.map(drop)
}

async fn measure(cluster: &Cluster, machine: &str) -> Result<()> {
    let before = counters(cluster, machine).await?;
    let began = Instant::now();
    tokio::time::sleep(DURATION).await;
    let after = counters(cluster, machine).await?;

    let seconds = began.elapsed().as_secs_f64();
    let [packets, hactl, dataplane] = [0_usize, 1, 2].map(|index| (after[index] - before[index]) / seconds);
    eprintln!("idle: {machine} sends {packets:.0} packets/s; CPU of hactl {hactl:.2} %, dataplane {dataplane:.2} %");
    Ok(())
}

async fn counters(cluster: &Cluster, machine: &str) -> Result<[f64; 3]> {
    let printed = cluster.sh(machine, COUNTERS).await?;
    let numbers = printed.lines().map(str::parse::<f64>).collect::<Result<Vec<_>, _>>()?;
    <[f64; 3]>::try_from(numbers.as_slice()).with_context(|| format!("{machine} printed the counters {printed:?}"))
}
