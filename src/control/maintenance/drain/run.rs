//! Carries out a plan: starts the next moves and evictions, and says what the drain still waits for.

use std::collections::BTreeSet;

use objects::kinds::Role;
use objects::typed::{self, DecodeError};
use state::resource::JOBS;
use state::{Record, Resource};

use super::decide::Purpose;
use super::pod::{DrainedPod, name, pods_on};
use super::{Drain, Progress};
use crate::maintenance::evict::evict;
use crate::maintenance::has_elapsed;
use crate::maintenance::moves::Move;
use crate::maintenance::workload::Workload;
use crate::object::header::PodHeader;
use crate::object::{conditions, record};
use crate::scheduler::POD_SCHEDULED;
use crate::{ReconcileContext, WriteBatch};

/// Time in milliseconds for which a drain waits for a staying pod to finish, or for all successors of pods with claims.
const COMPLETION_TIMEOUT_MS: i64 = 600_000;
/// Time in milliseconds after its grace period for which a drain waits for a deleted pod. Then it ends with the
/// machine. The pod is not removed before that, so no successor starts beside it.
const STOP_TIMEOUT_MS: i64 = 300_000;
/// Time in milliseconds after its scheduling for which a drain waits for the successor of a pod with a claim.
const SUCCESSOR_TIMEOUT_MS: i64 = 120_000;

/// Returns whether no node fits a pod. A drain does not wait for it, because it may need the drained node.
fn is_unschedulable(pod: &Record) -> Result<bool, DecodeError> {
    let object = record::parse(pod)?;
    Ok(conditions::find_on_pod(&object, POD_SCHEDULED).is_some_and(|scheduled| scheduled.status == "False"))
}

impl Drain<'_, '_> {
    /// Takes one step.
    pub(super) fn run(mut self, cx: &mut ReconcileContext) -> Result<Progress, DecodeError> {
        let plan = self.plan()?;
        let mut progress = Progress { stop_seconds: plan.stop_seconds(), ..Progress::default() };
        let mut waiting = Vec::new();

        let mut stuck = None;
        for (key, pod) in pods_on(self.state, self.node).filter(|(_, pod)| pod.header.deletion_ms != 0) {
            if cx.now_ms().saturating_sub(pod.header.deletion_ms) >= STOP_TIMEOUT_MS {
                stuck = Some(key);
                continue;
            }
            progress.is_within_grace |= pod.created <= self.baseline.revision && pod.header.deletion_ms > cx.now_ms();
            waiting.push(format!("pod {} is stopping", name(key)));
        }

        let mut started = BTreeSet::new();
        for (pod, planned) in plan.leaving {
            if pod.owner.is_some_and(|owner| started.contains(owner)) {
                continue;
            }
            if let Some(reason) = self.recovering_replica(&pod)? {
                waiting.push(reason);
            } else if let Some(batch) = self.start(&pod, planned, cx) {
                progress.writes.push(batch);
                started.extend(pod.owner);
                waiting.push(format!("pod {} is moving", name(pod.key)));
            } else if pod.serves() || self.purpose == Purpose::Removal {
                waiting.push(format!("pod {} waits for its turn to move", name(pod.key)));
            }
        }

        let is_overdue = has_elapsed(self.baseline.started_ms, COMPLETION_TIMEOUT_MS, cx);
        for (pod, _) in &plan.staying {
            if pod.runs_to_completion() && !is_overdue {
                waiting.push(format!("pod {} has not finished", name(pod.key)));
            }
            waiting.extend(self.recovering_replica(pod)?);
        }
        for workload in self.baseline.workloads_with_claims().filter_map(|uid| Workload::read(self.state, uid)) {
            // A Job does not replace a pod that has finished.
            if !is_overdue && Resource::of(workload.key) != JOBS {
                waiting.extend(self.moving_volume(&workload, cx)?);
            }
        }

        // While other pods are on their way, a budget is more likely to be their effect than the cause.
        let mut blockers = plan.blockers.into_iter().map(|blocker| format!("{}; {}", blocker.message, blocker.remedy));
        let is_busy = progress.is_within_grace || !progress.writes.is_empty();
        let reason = waiting.into_iter().next();
        let blocker = if is_busy { None } else { blockers.next() };
        progress.is_blocked = blocker.is_some();
        progress.waiting_for = blocker.or(reason);

        // A budget or another replica may be waiting for the successor of that pod.
        if let Some(key) = stuck
            && let Some(reason) = &mut progress.waiting_for
        {
            *reason = format!("{reason}; pod {} does not stop, which `systemctl reboot` on the node cures", name(key));
        }
        Ok(progress)
    }

    /// Returns the write that starts a pod's replacement or evicts it, or `None` if it must wait.
    fn start(
        &mut self,
        pod: &DrainedPod<'_>,
        planned: Option<Move<'_>>,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        if pod.workload.as_ref().is_some_and(|workload| workload.is_moving) {
            return None;
        }
        let Some((planned, workload)) = planned.zip(pod.workload.as_ref()) else {
            let reason = match self.purpose {
                Purpose::Reboot => "it is drained for a reboot",
                Purpose::Removal => "its machine is removed",
            };
            return evict(self.state, pod.key, pod.current, reason, cx);
        };

        if self.scheduler.obstacle(self.state, &planned).is_some() {
            return None;
        }
        self.scheduler.start_move(self.state, workload, planned, cx)
    }

    /// Describes a successor that does not serve yet with the volume of a pod that has left. The machine may hold a copy
    /// of that volume, and a storage system may not attach it while the holder of a copy is shutting down.
    fn moving_volume(&self, workload: &Workload<'_>, cx: &ReconcileContext) -> Result<Option<String>, DecodeError> {
        if self.lacks_replica(workload) {
            return Ok(Some(format!("{} has not replaced its pod", name(workload.key))));
        }

        for &(key, pod) in &workload.pods {
            let is_successor = pod.created > self.baseline.revision && pod.header.node != self.node;
            if !is_successor || PodHeader::new(pod).is_ready() || is_unschedulable(pod)? {
                continue;
            }
            let object = record::parse(pod)?;
            let scheduled = conditions::find_on_pod(&object, POD_SCHEDULED);
            let scheduled_ms = scheduled.and_then(|scheduled| typed::time_ms(&scheduled.last_transition_time));
            if !has_elapsed(scheduled_ms.unwrap_or(pod.header.creation_ms), SUCCESSOR_TIMEOUT_MS, cx) {
                return Ok(Some(format!("pod {} is starting with its volume", name(key))));
            }
        }
        Ok(None)
    }

    /// Returns whether a workload has fewer pods than before the drain, without having been scaled down.
    fn lacks_replica(&self, workload: &Workload<'_>) -> bool {
        workload.pods.len() < self.baseline.replicas(&workload.current.header.uid).min(workload.desired_replicas())
    }

    /// Describes a replica that has stopped serving during the operation, and must serve before this pod stops.
    fn recovering_replica(&self, pod: &DrainedPod<'_>) -> Result<Option<String>, DecodeError> {
        let Some(workload) = &pod.workload else { return Ok(None) };
        if !pod.serves() || pod.is_owned_by(JOBS) {
            return Ok(None);
        }
        if self.lacks_replica(workload) {
            return Ok(Some(format!("pod {} waits for a missing replica", name(pod.key))));
        }

        for &(key, replica) in &workload.pods {
            let header = PodHeader::new(replica);
            if replica.header.node == self.node
                || header.role() == Role::Lost
                || (header.is_ready() && !header.is_awaited())
            {
                continue;
            }
            let object = record::parse(replica)?;
            let ready = conditions::find_on_pod(&object, "Ready");
            let changed_ms = ready.and_then(|ready| typed::time_ms(&ready.last_transition_time));
            if !is_unschedulable(replica)? && changed_ms.unwrap_or(replica.header.creation_ms) >= self.started_ms {
                return Ok(Some(format!("pod {} waits for the replica {} to serve", name(pod.key), key.name)));
            }
        }
        Ok(None)
    }
}
