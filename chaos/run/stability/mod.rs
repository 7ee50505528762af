//! Static stability: scenarios that disrupt hactl under a real database, on the target `systemd`.
//!
//! Unlike the other scenarios, these are fixed sequences with one fault at a time, and their clients are applications
//! rather than API clients. The `undisturbed` and `failover` checkers evaluate the `record` of the run.

mod cluster;
mod database;
mod disruptions;
mod power_off;
pub(super) mod probes;
pub(super) mod record;
mod upgrade;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tokio_util::sync::CancellationToken;

use super::history::{RecordedFault, Recorder, RunConfig};
use super::report::{Report, ReportHeader};
use super::targets::systemd::{MACHINES, SystemdTarget};
use super::{CONVERGENCE_TIMEOUT, FAULT_FREE_PERIOD, observe, take_record};
use cluster::StabilityTestCluster;
use database::{DATABASE_MACHINE, PostgresTestWorkload};
use disruptions::{Disruption, DisruptionRunner};
use power_off::{TimeLimits, VICTIM};
use record::{WorkloadResults, now};
use upgrade::UpgradeTestStep;

pub use probes::ProbeArgs;

/// The name of the workload that all stability scenarios run.
pub const WORKLOAD: &str = "database";
/// The description of the workload that all stability scenarios run.
pub const WORKLOAD_ABOUT: &str =
    "PostgreSQL with open sessions and new connections from every node, and a Deployment behind the Ingress";
/// The name of the fault that powers a machine off.
pub const POWER_OFF: &str = "power-off";

/// The name of the scenario that upgrades the cluster.
pub const UPGRADE: &str = "upgrade";

/// Long enough for a silent node to be declared dead (5 s) and for its pods to be replaced (5 s more).
const SHORT_OUTAGE: Duration = Duration::from_secs(20);

/// Time within which the pods of a dead machine must run elsewhere, as the README promises.
const FAILOVER_LIMIT: Duration = Duration::from_secs(15);

/// A fixed sequence of faults under the workload `database`.
pub struct StabilityTestScenario {
    /// The name by which the scenario is selected and reported.
    pub name: &'static str,
    /// A one-line description of the scenario.
    pub about: &'static str,
    disruptions: fn() -> Vec<Disruption>,
    power_off: Option<TimeLimits>,
}

/// The stability scenarios.
pub const SCENARIOS: &[StabilityTestScenario] = &[
    StabilityTestScenario {
        name: "stability",
        about: "hactl is restarted, killed, stopped for minutes and restored under a database; then a machine loses power",
        disruptions: || every_disruption([240, 120, 60].map(Duration::from_secs)),
        power_off: Some(TimeLimits { limit: FAILOVER_LIMIT, wait: Duration::from_secs(30) }),
    },
    StabilityTestScenario {
        name: "stability-short",
        about: "the same with outages of 20 s",
        disruptions: || every_disruption([SHORT_OUTAGE; 3]),
        power_off: Some(TimeLimits { limit: FAILOVER_LIMIT, wait: Duration::from_secs(3) }),
    },
    StabilityTestScenario {
        name: "silent-node",
        about: "hactl on the database's machine is killed and stays down for 30 s",
        disruptions: || vec![Disruption::Crash(DATABASE_MACHINE, Duration::from_secs(30))],
        power_off: None,
    },
    StabilityTestScenario {
        name: UPGRADE,
        about: "`hactl cluster upgrade` under a database, with five failures and one success",
        disruptions: || UpgradeTestStep::ALL.map(Disruption::Upgrade).to_vec(),
        power_off: None,
    },
];

/// Returns every kind of disruption. The durations are those of the outages of one node, of the quorum and of all
/// masters.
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

impl StabilityTestScenario {
    /// Installs the cluster, runs the scenario and checks the results. The caller shuts the lab down.
    ///
    /// # Errors
    /// Fails if the cluster or the workload does not start. Later errors are findings in the report.
    pub(super) async fn perform(
        &self,
        lab: Arc<SystemdTarget>,
        seed: u64,
        upgrade_to: Option<&Path>,
        stop: CancellationToken,
    ) -> Result<Report> {
        let run = stop.run_until_cancelled(self.run(lab, seed, upgrade_to));
        run.await.unwrap_or_else(|| Err(anyhow!("interrupted")))
    }

    async fn run(&self, lab: Arc<SystemdTarget>, seed: u64, upgrade_to: Option<&Path>) -> Result<Report> {
        let cluster = StabilityTestCluster::install(lab, seed).await?;
        let history = &cluster.context.history;
        log(history, "three masters and three nodes are installed");
        if self.name == UPGRADE {
            upgrade::prepare(&cluster, upgrade_to).await?;
        }
        let workload = PostgresTestWorkload::start(&cluster).await?;
        let mut faults: Vec<&str> = (self.disruptions)().into_iter().map(Disruption::name).collect();
        faults.extend(self.power_off.map(|_| POWER_OFF));
        faults.dedup();
        history.record_intent(
            history.now(),
            RunConfig { workloads: vec![WORKLOAD], nemeses: faults.clone(), nodes: true },
        );

        let mut result = self.disrupt(&cluster, workload).await;
        if let (Ok(()), Some(power_off)) = (&result, self.power_off) {
            result = fault(history, POWER_OFF, format!("{VICTIM} is powered off"), power_off.perform(&cluster)).await;
        }
        history.record().healed = history.now();
        if let Err(error) = result {
            history.record_violation(format!("{error:#}"));
        } else {
            let rest = observe::wait_for_final_state(&cluster.context, "default", CONVERGENCE_TIMEOUT).await;
            match rest {
                Ok(rest) => history.record().final_state = rest,
                Err(error) => {
                    history.record_violation(format!("failed to read the final state of the cluster: {error:#}"))
                }
            }
        }
        history.record().ended = history.now();
        let title = ReportHeader {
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
        Ok(Report::new(title, take_record(history)))
    }

    /// Performs the disruptions. The workload's results are recorded even if one of them fails.
    async fn disrupt(&self, cluster: &StabilityTestCluster, workload: PostgresTestWorkload<'_>) -> Result<()> {
        let history = &cluster.context.history;
        let inventories = vec![workload.inventory().await?];
        let machines = MACHINES.map(str::to_owned).to_vec();
        let mut record = WorkloadResults { machines, from: now(), inventories, ..Default::default() };
        let mut disruptor = DisruptionRunner { cluster, exemptions: Vec::new() };
        let all = async {
            for disruption in (self.disruptions)() {
                record.faults.push((now(), disruption.description()));
                fault(history, disruption.name(), disruption.description(), disruptor.perform(disruption)).await?;
                record.inventories.push(workload.inventory().await?);
            }
            // The last disruption may have late effects.
            tokio::time::sleep(FAULT_FREE_PERIOD).await;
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

/// Runs `action` and records it in the history as a fault.
async fn fault(
    history: &Recorder,
    name: &'static str,
    what: String,
    action: impl Future<Output = Result<()>>,
) -> Result<()> {
    log(history, &what);
    let begun = history.now();
    let index = history.record_fault(RecordedFault {
        nemesis: name,
        what: what.clone(),
        begun,
        ended: None,
        leader: false,
        effective: true,
    });
    action.await.context(what)?;
    history.record_healed(index);
    Ok(())
}

fn log(history: &Recorder, what: &str) {
    eprintln!("{:>8.1} s  {what}", history.now() as f64 / 1e6);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files that start stability scenarios, relative to this crate.
    const CALLERS: [&str; 2] = ["tests/systemd.rs", "../tests/run-long"];

    #[test]
    fn every_scenario_runs_in_a_test_tier() {
        let read = |file: &str| std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).expect(file);
        let text = CALLERS.map(read).concat().replace(['"', ',', ']'], " ");
        let words = Vec::from_iter(text.split_whitespace());
        for scenario in SCENARIOS {
            let is_run = words.windows(2).any(|pair| pair[0] == "--scenario" && pair[1] == scenario.name);
            assert!(is_run, "none of {CALLERS:?} runs the scenario {}", scenario.name);
        }
    }
}
