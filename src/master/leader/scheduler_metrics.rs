//! Records the scheduler's passes under the metric names of kube-scheduler, which handles one pod at a time.

use std::time::Duration;

use control::scheduler::{PodSchedulingOutcome, SchedulingDecision};
use state::{Key, State};
use tokio::time::Instant;

const PROFILE: &str = "default-scheduler";
/// The precision of `metadata.creationTimestamp`, in milliseconds.
const CREATION_PRECISION_MS: i64 = 1000;

/// Sets `scheduler_pending_pods`, and resets it when it is dropped at the end of the leader's term.
pub struct PendingPodsGauge;

impl PendingPodsGauge {
    /// Sets the number of pods that fit on no node.
    pub fn set(&self, pods: usize) {
        metrics::gauge!("scheduler_pending_pods", "queue" => "unschedulable").set(pods as f64);
    }
}

impl Drop for PendingPodsGauge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The attempts of a scheduling pass whose writes are not stored yet.
pub struct SchedulingPassMetrics {
    started: Instant,
    unschedulable: usize,
    /// The pods for which a node was chosen.
    placed: Vec<Key>,
}

impl SchedulingPassMetrics {
    /// Records the time of the decisions of a pass that began at `started`.
    pub fn new(started: Instant, outcomes: &[PodSchedulingOutcome]) -> Self {
        let average = started.elapsed().as_secs_f64() / outcomes.len().max(1) as f64;
        metrics::histogram!("scheduler_scheduling_algorithm_duration_seconds").record_many(average, outcomes.len());
        let placed = outcomes.iter().filter(|outcome| matches!(outcome.decision, SchedulingDecision::Bind(_)));
        let placed = Vec::from_iter(placed.map(|outcome| outcome.pod.clone()));
        Self { started, unschedulable: outcomes.len() - placed.len(), placed }
    }

    /// Records the attempts, given the state after the pass's writes and the time in Unix milliseconds. A binding that
    /// is not in that state counts as an error.
    pub fn record(self, state: &State, now_ms: i64) {
        let elapsed = self.started.elapsed();
        let mut bound = 0;
        for pod in self.placed.iter().filter_map(|key| state.get(key)).filter(|pod| !pod.header.node.is_empty()) {
            let least_age_ms = now_ms.saturating_sub(pod.header.creation_ms).saturating_sub(CREATION_PRECISION_MS);
            let least_age = Duration::from_millis(u64::try_from(least_age_ms).unwrap_or(0));
            metrics::histogram!("scheduler_pod_scheduling_sli_duration_seconds").record(elapsed.max(least_age));
            bound += 1;
        }
        let results =
            [("scheduled", bound), ("error", self.placed.len() - bound), ("unschedulable", self.unschedulable)];
        for (result, count) in results.into_iter().filter(|(_, count)| *count > 0) {
            let labels = [("profile", PROFILE), ("result", result)];
            metrics::counter!("scheduler_schedule_attempts_total", &labels).increment(count as u64);
            metrics::histogram!("scheduler_scheduling_attempt_duration_seconds", &labels).record_many(elapsed, count);
        }
    }
}
