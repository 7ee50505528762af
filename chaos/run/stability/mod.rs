//! Static stability: scenarios that disrupt hactl under a real database, on the target `systemd`.
//!
//! Unlike the other scenarios these are fixed sequences, one fault at a time, and their clients are applications and not
//! clients of the API. Nothing is judged here: `laws/undisturbed.rs` and `laws/failover.rs` judge the [`record`].

mod cluster;
mod database;
mod disruptions;
mod power_off;
mod probes;
pub(super) mod record;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tokio_util::sync::CancellationToken;

use super::history::{Fault, History, Intended};
use super::report::{Report, Title};
use super::targets::systemd::{MACHINES, SystemdLab};
use super::{CALM, REST_WITHIN, observe, take};
use cluster::Cluster;
use database::{DATABASE_MACHINE, DatabaseWorkload};
use disruptions::{Disruption, Disruptor};
use power_off::{PowerOff, VICTIM};
use record::{ApplicationRecord, now};

pub use probes::ProbeCommand;

/// The name of the workload that all stability scenarios run.
pub const WORKLOAD: &str = "database";
/// Its description.
pub const WORKLOAD_ABOUT: &str =
    "PostgreSQL with open sessions and new connections from every node, and a Deployment behind the Ingress";
/// The name of the fault that powers a machine off.
pub const POWER_OFF: &str = "power-off";

/// Long enough for a silent node to be declared dead (5 s) and for its pods to be evicted (5 s more).
const SHORT_OUTAGE: Duration = Duration::from_secs(20);

/// The README's promise for the pods of a dead machine.
const FAILOVER_LIMIT: Duration = Duration::from_secs(15);

/// A fixed sequence of faults under the workload `database`.
pub struct StabilityScenario {
    pub name: &'static str,
    pub about: &'static str,
    disruptions: fn() -> Vec<Disruption>,
    power_off: Option<PowerOff>,
}

/// The stability scenarios.
pub const SCENARIOS: &[StabilityScenario] = &[
    StabilityScenario {
        name: "stability",
        about: "hactl is restarted, killed, stopped for minutes and restored under a database; then a machine loses power",
        disruptions: || every_disruption([240, 120, 60].map(Duration::from_secs)),
        power_off: Some(PowerOff { limit: FAILOVER_LIMIT, wait: Duration::from_secs(30) }),
    },
    StabilityScenario {
        name: "stability-short",
        about: "the same with outages of 20 s, and a limit for failover that a busy machine can keep",
        disruptions: || every_disruption([SHORT_OUTAGE; 3]),
        power_off: Some(PowerOff { limit: Duration::from_secs(60), wait: Duration::from_secs(3) }),
    },
    StabilityScenario {
        name: "silent-node",
        about: "hactl on the database's machine is killed and stays down for 30 s",
        disruptions: || vec![Disruption::Crash(DATABASE_MACHINE, Duration::from_secs(30))],
        power_off: None,
    },
    StabilityScenario {
        name: "power-off",
        about: "a machine loses power, and its pods must run elsewhere within 15 s",
        disruptions: Vec::new,
        power_off: Some(PowerOff { limit: FAILOVER_LIMIT, wait: Duration::from_secs(3) }),
    },
];

/// The durations are those of the outages of one node, of the quorum and of all masters.
fn every_disruption([node, quorum, all]: [Duration; 3]) -> Vec<Disruption> {
    let outages = [
        Disruption::Crash(DATABASE_MACHINE, SHORT_OUTAGE),
        Disruption::Stop(&[DATABASE_MACHINE], node),
        Disruption::Stop(&["m1", "m3"], quorum),
        Disruption::Stop(&MACHINES, all),
        Disruption::Restore,
    ];
    [&MACHINES.map(Disruption::Restart)[..], &MACHINES.map(Disruption::Kill), &outages].concat()
}

impl StabilityScenario {
    /// Installs the cluster, runs the scenario and judges it. The caller takes the lab down.
    ///
    /// # Errors
    /// When the cluster or the workload does not start. Later errors are findings in the report.
    pub(super) async fn perform(&self, lab: Arc<SystemdLab>, seed: u64, stop: CancellationToken) -> Result<Report> {
        let run = stop.run_until_cancelled(self.run(lab, seed));
        run.await.unwrap_or_else(|| Err(anyhow!("interrupted")))
    }

    async fn run(&self, lab: Arc<SystemdLab>, seed: u64) -> Result<Report> {
        let cluster = Cluster::install(lab, seed).await?;
        let history = &cluster.stage.history;
        log(history, "three masters and three nodes are installed");
        let workload = DatabaseWorkload::start(&cluster).await?;
        let mut faults: Vec<&str> = (self.disruptions)().into_iter().map(Disruption::name).collect();
        faults.extend(self.power_off.map(|_| POWER_OFF));
        faults.dedup();
        history.intend(history.now(), Intended { workloads: vec![WORKLOAD], nemeses: faults.clone(), nodes: true });

        let mut result = self.disrupt(&cluster, workload).await;
        if let (Ok(()), Some(power_off)) = (&result, self.power_off) {
            result = fault(history, POWER_OFF, format!("{VICTIM} is powered off"), power_off.perform(&cluster)).await;
        }
        history.record().healed = history.now();
        if let Err(error) = result {
            history.found(format!("{error:#}"));
        } else {
            let rest = observe::rest(&cluster.stage, "default", REST_WITHIN).await;
            match rest {
                Ok(rest) => history.record().rest = rest,
                Err(error) => history.found(format!("cannot inspect the cluster at rest: {error:#}")),
            }
        }
        history.record().ended = history.now();
        let title = Title {
            scenario: self.name.to_owned(),
            about: self.about.to_owned(),
            target: "systemd".to_owned(),
            seed,
            masters: MACHINES.map(str::to_owned).to_vec(),
            nodes: MACHINES.len(),
            nemeses: faults.into_iter().map(|name| (name.to_owned(), String::new())).collect(),
            workloads: vec![(WORKLOAD.to_owned(), WORKLOAD_ABOUT.to_owned())],
            repeat: format!("chaos run --scenario {} --target systemd", self.name),
        };
        Ok(Report::of(title, take(history)))
    }

    /// Carries the disruptions out. What the workload experienced is recorded even if one of them fails.
    async fn disrupt(&self, cluster: &Cluster, workload: DatabaseWorkload<'_>) -> Result<()> {
        let history = &cluster.stage.history;
        let inventories = vec![workload.inventory().await?];
        let machines = MACHINES.map(str::to_owned).to_vec();
        let mut record = ApplicationRecord { machines, from: now(), inventories, ..Default::default() };
        let mut disruptor = Disruptor { cluster, workload: &workload, exemptions: Vec::new() };
        let all = async {
            for disruption in (self.disruptions)() {
                record.faults.push((now(), disruption.description()));
                fault(history, disruption.name(), disruption.description(), disruptor.perform(disruption)).await?;
                record.inventories.push(workload.inventory().await?);
            }
            // The last disruption may have late effects.
            tokio::time::sleep(CALM).await;
            record.inventories.push(workload.inventory().await?);
            anyhow::Ok(())
        };
        let result = all.await;
        record.to = now();
        let ended = workload.await_attempts_before(record.to).await;
        record.attempts = workload.attempts().await?;
        record.attempts.retain(|attempt| (record.from..record.to).contains(&attempt.begun));
        record.exemptions = disruptor.exemptions;
        history.record().applications = Some(record);
        result.and(ended)
    }
}

/// Runs `action` and enters it in the history as a fault.
async fn fault(
    history: &History,
    name: &'static str,
    what: String,
    action: impl Future<Output = Result<()>>,
) -> Result<()> {
    log(history, &what);
    let begun = history.now();
    let index =
        history.strike(Fault { nemesis: name, what: what.clone(), begun, ended: None, leader: false, came_off: true });
    action.await.context(what)?;
    history.undone(index);
    Ok(())
}

fn log(history: &History, what: &str) {
    eprintln!("{:>8.1} s  {what}", history.now() as f64 / 1e6);
}
