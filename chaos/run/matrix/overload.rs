//! Checks that slowness which all masters share raises no false alarm.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::Fault;
use problem::{Code, Problem};

use super::load::Load;
use crate::run::trials::cluster::{Cluster, MASTERS, OBSERVER, VICTIM_NODE};
use crate::run::trials::saturate_cores;

pub const NAME: &str = "all/overload";

const DURATION: Duration = Duration::from_secs(600);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SLOW_DISK: Fault = Fault::SlowDisk(500);

/// Saturates the cores and slows the masters' disks, and fails if the cluster does more than report the disks.
pub async fn run(cluster: &Cluster) -> Result<()> {
    cluster.reset().await?;
    cluster.elect(OBSERVER).await?;
    let before = fingerprint(cluster).await?;

    let load = Load::start(cluster)?;
    let _busy = saturate_cores()?;
    for master in MASTERS {
        cluster.inject(master, SLOW_DISK).await?;
    }

    let began = Instant::now();
    while began.elapsed() < DURATION {
        let mut problems = cluster.status().await?.problems;
        problems.retain(|entry| !entry.flatten().all(is_expected));
        ensure!(problems.is_empty(), "false alarm after {:.0?}: {problems:#?}", began.elapsed());
        tokio::time::sleep(CHECK_INTERVAL).await;
    }

    let after = fingerprint(cluster).await?;
    ensure!(after == before, "the cluster changed from {before:#?} to {after:#?}");
    ensure!(load.last_failure(began).is_none(), "a visitor's request failed");
    println!("{NAME}: no false alarm in {DURATION:?}; the longest write pause was {:.1?}", load.longest_pause(began));
    cluster.check_stored(&load.acknowledged()).await
}

/// Returns whether `problem` reports the mildest level of a slow disk. A worse level would be a false alarm.
fn is_expected(problem: &Problem) -> bool {
    problem.code == Code::DiskSlow && problem.message.contains("has a slow disk")
}

/// Returns values that change with every election, restart of hactl and transition of a node's readiness.
async fn fingerprint(cluster: &Cluster) -> Result<Vec<String>> {
    let members = cluster.status().await?.members;
    let mut values = Vec::from_iter(members.iter().map(|member| format!("term {}", member["term"])));

    for machine in MASTERS.into_iter().chain([VICTIM_NODE]) {
        values.push(cluster.sh(machine, "systemctl show hactl --property MainPID").await?);

        let node = cluster.clients.0[0].get(&format!("/api/v1/nodes/{machine}")).await?;
        let conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        let ready = conditions.filter(|condition| condition["type"] == "Ready");
        values.extend(ready.map(|condition| format!("{machine} Ready since {}", condition["lastTransitionTime"])));
    }
    Ok(values)
}
