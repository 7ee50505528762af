//! Static stability: trials that disrupt or upgrade hactl under a real database, whose clients must notice nothing.
//!
//! Each trial leaves its workload running, so it needs a cluster of its own, and is the only trial of its set.

mod cluster;
mod database;
mod disruptions;
mod failover;
mod power_off;
pub(super) mod probes;
mod record;
mod undisturbed;
mod upgrade;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::Backend;

use super::FAULT_FREE_PERIOD;
use super::targets::find_program;
use super::trials::Selection;
use super::trials::cluster::{Cluster, MASTERS};
use database::{DATABASE_MACHINE, PostgresTestWorkload};
use disruptions::{Disruption, DisruptionRunner};
use record::{WorkloadResults, now};
use upgrade::UpgradeTestStep;

pub use probes::ProbeArgs;

/// Long enough for a silent node to be declared dead (5 s) and for its pods to be replaced (5 s more).
const SHORT_OUTAGE: Duration = Duration::from_secs(20);

/// Runs every kind of disruption with outages of minutes, and then powers a machine off.
pub(super) async fn run_long(selection: &Selection) -> Result<()> {
    run(selection, "stability", async |cluster| {
        disrupt(cluster, &every_disruption([240, 120, 60].map(Duration::from_secs))).await?;
        power_off::run(cluster, Duration::from_secs(30)).await
    })
    .await
}

/// Like [`run_long`], with outages of 20 s.
pub(super) async fn run_short(selection: &Selection) -> Result<()> {
    run(selection, "stability-short", async |cluster| {
        disrupt(cluster, &every_disruption([SHORT_OUTAGE; 3])).await?;
        power_off::run(cluster, Duration::from_secs(3)).await
    })
    .await
}

/// Kills hactl on the database's machine, and keeps it down for 30 s.
pub(super) async fn run_silent_node(selection: &Selection) -> Result<()> {
    let crash = Disruption::Crash(DATABASE_MACHINE, Duration::from_secs(30));
    run(selection, "silent-node", async |cluster| disrupt(cluster, &[crash]).await).await
}

/// Runs every step of the upgrade to the binary `new`, or else to a changed copy of the installed one.
pub(super) async fn run_upgrade(selection: &Selection, new: Option<&Path>) -> Result<()> {
    let new = new.map(|new| find_program(Some(new))).transpose()?;
    run(selection, "upgrade", async |cluster| {
        upgrade::prepare(cluster, new.as_deref()).await?;
        disrupt(cluster, &UpgradeTestStep::ALL.map(Disruption::Upgrade)).await
    })
    .await
}

/// Runs one trial on a new cluster, which must converge afterwards.
async fn run(selection: &Selection, name: &str, trial: impl AsyncFn(&Cluster) -> Result<()>) -> Result<()> {
    let run = async |cluster: &Cluster, _: &str, ()| {
        trial(cluster).await?;
        cluster::await_convergence(cluster).await
    };
    selection.run_each(Backend::Systemd, [(name, ())], cluster::install, run).await
}

/// Returns every kind of disruption. The durations are those of the outages of one node, of the quorum and of all
/// masters.
fn every_disruption([node, quorum, all]: [Duration; 3]) -> Vec<Disruption> {
    let outages = [
        Disruption::Crash(DATABASE_MACHINE, SHORT_OUTAGE),
        Disruption::Stop(&[DATABASE_MACHINE], node),
        Disruption::Stop(&["m1", "m3"], quorum),
        Disruption::Stop(&MASTERS, all),
        Disruption::Restore,
    ];
    [&MASTERS.map(Disruption::Restart)[..], &MASTERS.map(Disruption::Kill), &outages].concat()
}

/// Starts the workload, performs the disruptions, and prints the clients' counts, also if a disruption fails.
///
/// # Errors
/// When a disruption fails, or the applications are disturbed, or too little was observed to tell.
async fn disrupt(cluster: &Cluster, disruptions: &[Disruption]) -> Result<()> {
    let workload = PostgresTestWorkload::start(cluster).await?;
    let inventories = vec![workload.inventory().await?];
    let machines = MASTERS.map(str::to_owned).to_vec();
    let mut record = WorkloadResults { machines, from: now(), inventories, ..Default::default() };
    let mut disruptor = DisruptionRunner { cluster, exemptions: Vec::new() };
    let began = Instant::now();
    let all = async {
        for disruption in disruptions {
            eprintln!("{:>8.1} s  {}", began.elapsed().as_secs_f64(), disruption.description());
            record.faults.push((now(), disruption.description()));
            disruptor.perform(*disruption).await.context(disruption.description())?;
            record.inventories.push(workload.inventory().await?);
        }
        // The last disruption may have late effects.
        tokio::time::sleep(FAULT_FREE_PERIOD).await;
        record.inventories.push(workload.inventory().await?);
        anyhow::Ok(())
    };
    let performed = all.await;

    record.to = now();
    let ended = workload.await_attempts_before(record.to).await;
    record.attempts = workload.attempts().await?;
    record.attempts.retain(|attempt| (record.from..record.to).contains(&attempt.begun));
    record.exemptions = disruptor.exemptions;
    println!("{}", record.summary().join("\n"));

    let findings = undisturbed::check_undisturbed(&record);
    let mut failures = Vec::from_iter(performed.and(ended).err().map(|error| format!("{error:#}")));
    failures.extend(findings.violations.iter().map(|what| format!("an application was disturbed: {what}")));
    failures.extend(findings.inconclusive.iter().map(|what| format!("the result is unknown: {what}")));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
