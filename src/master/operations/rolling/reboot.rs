//! Decides the leader's next step of `hactl cluster reboot`. Pure.
//!
//! ```text
//!   the cluster    Rebooting ─▶ Rebalancing ─▶ Succeeded
//!                      └──────▶ RollingBack, which only uncordons ─▶ Failed
//!   each machine   Pending ─▶ Preparing ─▶ Restarting ─▶ Done ─▶ uncordoned, and serving again
//! ```
//! While a machine is `Restarting`, the leader repeats its call. Its pods stay stopped only as long as that lasts.
//!
//! **Invariant:** a machine counts as rebooted only when it is healthy in another boot than the recorded one.

use std::time::Duration;

use control::ReconcileContext;
use control::maintenance::drain::{self, Progress, Purpose};
use control::maintenance::rebalance::{self, Outcome, Scope};
use state::State;

use super::decide::{Decision, Step, watched};
use super::plan::{self, OperationPlan};
use crate::status::rolling as report;
use crate::storage::rolling::MachineState::{Done, Pending, Preparing, Restarting};
use crate::storage::rolling::{MachineRecord, OperationPhase, OperationRecord, bounded};

/// Time for each of a drain, a reboot, the return of the pods and the rebalancing, besides the pods' grace periods. It
/// exceeds the time that one pod gets to move.
const STEP_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time for which hactl must have run after a boot, so that the status of the node and its pods is from that boot.
const SETTLING_TIME: Duration = Duration::from_secs(15);

/// Work on Nodes and pods, which takes several steps.
#[derive(Clone, Debug, PartialEq)]
pub enum PodWork {
    /// Cordon and drain this machine.
    Drain(Box<MachineRecord>),
    /// Uncordon this machine after its reboot, and wait until it serves again.
    Resume(Box<MachineRecord>),
    /// Remove the drain's cordon from this machine, because the reboot has stopped.
    Uncordon(Box<MachineRecord>),
    /// Spread the replicas of all workloads.
    Rebalance,
}

impl PodWork {
    /// Plans one step, at a cost proportional to all pods. The reboot began at `started_ms`, in Unix milliseconds.
    pub fn step(&self, state: &State, started_ms: i64, cx: &mut ReconcileContext) -> Progress {
        let result = match self {
            Self::Drain(machine) => drain::step(state, &machine.name, Purpose::Reboot, started_ms, cx),
            Self::Resume(machine) => drain::resume(state, &machine.name, cx),
            Self::Uncordon(machine) => drain::uncordon(state, &machine.name, cx),
            Self::Rebalance => Ok(rebalance_step(state, cx)),
        };
        result.unwrap_or_else(|error| Progress { waiting_for: Some(error.to_string()), ..Progress::default() })
    }
}

fn rebalance_step(state: &State, cx: &mut ReconcileContext) -> Progress {
    let mut progress = Progress::default();
    for entry in rebalance::start(state, &Scope::Cluster, cx).entries {
        if matches!(entry.outcome, Outcome::Move { .. } | Outcome::Waiting) {
            let workload = &entry.workload;
            progress.waiting_for = Some(format!("a pod of {}/{} is moving", workload.namespace, workload.name));
        }
        progress.writes.extend(entry.write);
    }
    progress
}

/// Returns the time within which a machine must stop its pods and be back.
fn timeout(machine: &MachineRecord) -> Duration {
    STEP_TIMEOUT.saturating_add(Duration::from_secs(machine.stop_seconds))
}

/// Adds to the plan of a reboot what happens to the pods of each machine. `now_ms` is in Unix milliseconds.
pub fn add_forecasts(plan: &mut OperationPlan, state: &State, now_ms: i64) {
    let drained = Vec::from_iter(plan.machines.iter_mut().filter(|one| one.state == Pending && one.detail.is_empty()));
    let names = Vec::from_iter(drained.iter().map(|machine| machine.name.clone()));
    for (machine, forecast) in drained.into_iter().zip(drain::forecast(state, &names, now_ms)) {
        let groups = [
            ("down until the boot", &forecast.staying),
            ("restarted elsewhere", &forecast.evicted),
            ("replaced first", &forecast.moved),
        ];
        let parts = groups.iter().filter(|(_, pods)| !pods.is_empty());
        let parts = parts.map(|(fate, pods)| format!("{fate}: {}", report::names(pods.iter().map(String::as_str))));
        machine.detail = bounded(&Vec::from_iter(parts).join("; "));

        let located = |message: &String| format!("{}: {message}", machine.name);
        plan.warnings.extend(forecast.warnings.iter().map(located));
        plan.drain_errors.extend(forecast.errors.iter().map(located));
    }
    plan::truncate(&mut plan.warnings);
    plan::truncate(&mut plan.drain_errors);
}

/// Returns the machine whose turn it is. The leader is last, wherever the plan had it.
pub fn next_machine<'a>(reboot: &'a OperationRecord, leader: &str) -> Option<&'a MachineRecord> {
    let next = || reboot.in_state(Pending).min_by_key(|machine| machine.name == leader);
    reboot.in_state(Restarting).chain(reboot.in_state(Preparing)).next().or_else(next)
}

impl Decision<'_> {
    /// Returns the next step of a running reboot.
    pub(super) fn next_reboot_step(self) -> Step {
        let header = &self.record.header;
        let has_failed = !header.failure.is_empty();
        if header.epoch != self.view.epoch && !has_failed {
            return self.fail("the cluster was restored or recovered to a state in which this reboot had not ended");
        }

        let is_over = |machine: &MachineRecord| {
            machine.state == Done || (has_failed && matches!(machine.state, Preparing | Restarting))
        };
        if let Some(machine) = self.record.machines.iter().find(|machine| !machine.cleaned && is_over(machine)) {
            let work = if has_failed { PodWork::Uncordon } else { PodWork::Resume };
            return Step::Pods(work(Box::new(machine.clone())));
        }
        if has_failed {
            return self.write(OperationPhase::Failed, None, Vec::new());
        }
        if header.phase == OperationPhase::Rebalancing {
            return Step::Pods(PodWork::Rebalance);
        }

        // A cloud deletes the Node of a machine that does not boot.
        if let Some(lost) = self.record.in_state(Restarting).find(|machine| self.observed(machine).is_none()) {
            return self.fail(&format!("{} left the cluster during its reboot", lost.name));
        }
        self.drop_departed_machines().unwrap_or_else(|| self.reboot_next())
    }

    fn reboot_next(self) -> Step {
        let Some(machine) = next_machine(self.record, &self.view.leader) else {
            return self.write(OperationPhase::Rebalancing, None, Vec::new());
        };
        if machine.state == Restarting && self.description(machine).is_none_or(|own| own.boot != machine.boot) {
            return self.check_rebooted(machine);
        }
        if let Some(error) = self.permanent_error() {
            return self.fail(&format!("cannot reboot {}: {error}", machine.name));
        }

        // These checks run again before each call. The drain does not, because it would count the stopping pods.
        let obstacle = watched(self.record)
            .chain([machine])
            .find_map(|one| self.problem(one))
            .or_else(|| self.unhealthy_voter(machine))
            .or_else(|| self.quorum_risk(machine));
        match obstacle {
            Some(obstacle) => self.wait_or_fail(timeout(machine), obstacle),
            None if machine.state == Pending => self.update(machine.with_state(Preparing, "")),
            None if machine.state == Restarting => self.reboot_drained(machine),
            None => Step::Pods(PodWork::Drain(Box::new(machine.clone()))),
        }
    }

    fn check_rebooted(self, machine: &MachineRecord) -> Step {
        let name = &machine.name;
        let problem = match self.description(machine) {
            None => Some(format!("{name} is not back yet after its reboot")),
            Some(own) if own.boot.is_empty() => Some(format!("{name} no longer accepts reboots")),
            Some(own) if Duration::from_millis(own.uptime_ms) < SETTLING_TIME => {
                Some(format!("{name} must stay up for {} s", SETTLING_TIME.as_secs()))
            }
            Some(_) => self.problem(machine),
        };
        match problem {
            Some(problem) => self.wait_or_fail(timeout(machine), problem),
            None => self.update(machine.with_state(Done, "")),
        }
    }

    /// Returns the step that follows [`Step::Pods`]. The writes of `progress` are ignored.
    pub fn after_pod_work(self, work: PodWork, progress: Progress) -> Step {
        match (work, progress.waiting_for) {
            (_, Some(condition)) if self.waited < STEP_TIMEOUT || progress.is_within_grace => Step::Wait(condition),
            (PodWork::Drain(machine), Some(reason)) => self.fail(&format!("cannot drain {}: {reason}", machine.name)),
            (PodWork::Drain(machine), None) => {
                self.reboot_drained(&MachineRecord { stop_seconds: progress.stop_seconds, ..*machine })
            }
            (PodWork::Resume(_), Some(reason)) => self.fail(&reason),
            (PodWork::Resume(machine) | PodWork::Uncordon(machine), failure) => {
                let phase = if failure.is_some() { OperationPhase::RollingBack } else { self.record.header.phase };
                self.write(phase, failure.as_deref(), vec![MachineRecord { cleaned: true, ..*machine }])
            }
            // The status reports the replicas that have not spread.
            (PodWork::Rebalance, _) => self.write(OperationPhase::Succeeded, None, Vec::new()),
        }
    }

    fn reboot_drained(self, machine: &MachineRecord) -> Step {
        if self.waited >= timeout(machine) {
            return self.fail(&format!("the reboot of {} does not begin", machine.name));
        }
        if let Some(successor) = self.successor(machine, Done) {
            return Step::TransferLeadership(successor);
        }
        match self.description(machine) {
            Some(own) if machine.state == Preparing => {
                self.update(MachineRecord { boot: own.boot.clone(), ..machine.with_state(Restarting, "") })
            }
            _ => Step::Reboot { machine: machine.name.clone(), boot: machine.boot.clone() },
        }
    }
}
