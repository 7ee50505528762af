//! Runs readiness, liveness and startup probes, one task per probe of a running container, like `pkg/kubelet/prober`.
//!
//! Results go to the pod's worker, which acts on them. `check` executes a single probe, and `schedule` says when.

mod check;
mod schedule;

use std::sync::Arc;
use std::time::Duration;

use base::task::catch_panic;
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1 as core;
use objects::quarantine::Suspect;
use rpc::node_problems::NodeProblemRegistry;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

pub use check::resolve_port;
use check::{ProbeAction, ProbeOutcome};
use schedule::{Schedule, Trigger};

use crate::probe::ProbeKind;
use crate::probe::counters::ProbeResultRecorder;
use crate::runtime::RuntimeService;

/// Maximum number of attempts for a probe that returns an error instead of a result.
const MAX_PROBE_ATTEMPTS: usize = 3;

/// A message from a probe task to the pod's worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeUpdate {
    /// ID of the probed container.
    pub container_id: String,
    /// Name of the probed container.
    pub container: String,
    /// Type of the probe that produced this update.
    pub kind: ProbeKind,
    /// The probe's new state (`true` for success), or `None` if this result has not changed it.
    pub new_state: Option<bool>,
    /// Reason and message of the Event to record for this result.
    pub event: Option<(&'static str, String)>,
}

/// Applies a probe's success and failure thresholds to its consecutive results.
#[derive(Debug, Clone)]
pub struct ProbeThresholdTracker {
    success_threshold: u32,
    failure_threshold: u32,
    streak: u32,
    last: Option<bool>,
    state: Option<bool>,
}

impl ProbeThresholdTracker {
    /// Creates a tracker in an unknown state. A threshold of 0 counts as 1.
    pub fn new(success_threshold: u32, failure_threshold: u32) -> ProbeThresholdTracker {
        ProbeThresholdTracker {
            success_threshold: success_threshold.max(1),
            failure_threshold: failure_threshold.max(1),
            streak: 0,
            last: None,
            state: None,
        }
    }

    /// Records one probe result. Returns the probe's new state if it has changed.
    pub fn observe(&mut self, success: bool) -> Option<bool> {
        self.streak = if self.last == Some(success) { self.streak.saturating_add(1) } else { 1 };
        self.last = Some(success);
        let enough = if success { self.success_threshold } else { self.failure_threshold };
        if self.streak < enough || self.state == Some(success) {
            return None;
        }
        self.state = Some(success);
        Some(success)
    }
}

/// Returns whether a probe outcome counts as success, failure or neither, and the Event to record for it.
fn classify_outcome(kind: ProbeKind, outcome: ProbeOutcome) -> (Option<bool>, Option<(&'static str, String)>) {
    let kind = kind.name();
    match outcome {
        ProbeOutcome::Success => (Some(true), None),
        ProbeOutcome::Warning(reason) => {
            (Some(true), Some(("ProbeWarning", format!("{kind} probe warning: {reason}"))))
        }
        ProbeOutcome::Failure(reason) => {
            (Some(false), Some(("Unhealthy", format!("{kind} probe failed: {}", reason.trim_end()))))
        }
        ProbeOutcome::Error(reason) => {
            (None, Some(("Unhealthy", format!("{kind} probe errored and resulted in unknown state: {reason}"))))
        }
    }
}

/// Handle of a running probe task. Dropping it stops the probe.
#[derive(Debug)]
pub struct ProbeHandle(AbortHandle);

impl Drop for ProbeHandle {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn positive(value: Option<i32>, default: u32) -> u32 {
    value.and_then(|value| u32::try_from(value).ok()).filter(|value| *value > 0).unwrap_or(default)
}

/// The container that a probe checks.
pub struct ProbeTarget<'a> {
    /// The container's spec, used to resolve named ports and variables.
    pub spec: &'a core::Container,
    /// ID of the container in the container runtime.
    pub id: &'a str,
    /// The pod's IP address, which is the default host of network probes.
    pub pod_ip: &'a str,
    /// Time since the container started. It is subtracted from the probe's initial delay.
    pub since_start: Duration,
    /// Limits the pod's concurrent exec probes. Waiting for it does not count against a probe's timeout.
    pub execs: &'a Arc<Semaphore>,
    /// Counts the probe's results for `/metrics/probes`.
    pub results: ProbeResultRecorder,
}

/// Starts one probe of a running container.
pub fn start(
    runtime: Arc<dyn RuntimeService>,
    problems: NodeProblemRegistry,
    kind: ProbeKind,
    probe: &core::Probe,
    target: &ProbeTarget<'_>,
    reports: mpsc::Sender<ProbeUpdate>,
) -> ProbeHandle {
    let check = ProbeAction::from_probe(target.spec, probe, target.pod_ip);
    let success_threshold = if kind == ProbeKind::Readiness { positive(probe.success_threshold, 1) } else { 1 };
    let mut tracker = ProbeThresholdTracker::new(success_threshold, positive(probe.failure_threshold, 3));
    let period = Duration::from_secs(u64::from(positive(probe.period_seconds, 10)));
    let timeout = Duration::from_secs(u64::from(positive(probe.timeout_seconds, 1)));
    let delay = Duration::from_secs(u64::from(positive(probe.initial_delay_seconds, 0)));
    let min_pause = match (kind, &check) {
        // An early success of a startup probe, as on a temporary server, would start the liveness probe too soon.
        (ProbeKind::Liveness | ProbeKind::Startup, _) => None,
        (ProbeKind::Readiness, ProbeAction::Exec(_)) => Some(schedule::MIN_EXEC_PAUSE),
        (ProbeKind::Readiness, _) => Some(schedule::MIN_NETWORK_PAUSE),
    };
    let mut schedule = Schedule::new(delay, period, target.since_start, min_pause);
    let container = target.spec.name.clone();
    let container_id = target.id.to_owned();
    let execs = matches!(check, ProbeAction::Exec(_)).then(|| target.execs.clone());
    let results = target.results.clone();
    let task = base::task::spawn(
        "probe",
        Suspect::current().attach(async move {
            loop {
                let trigger = schedule.wait().await;
                let attempts = async {
                    let _permit = OptionFuture::from(execs.as_deref().map(Semaphore::acquire)).await;
                    let started = tokio::time::Instant::now();
                    let mut outcome = check.run(runtime.as_ref(), &problems, &container_id, timeout).await;
                    for _ in 1..MAX_PROBE_ATTEMPTS {
                        if matches!(outcome, ProbeOutcome::Error(_)) {
                            outcome = check.run(runtime.as_ref(), &problems, &container_id, timeout).await;
                        }
                    }
                    let (result, event) = classify_outcome(kind, outcome);
                    if trigger == Trigger::Periodic || result == Some(true) {
                        results.record(result, started.elapsed());
                    }
                    (result, event)
                };
                // A panic is no result, so it neither restarts the container nor changes its readiness.
                let caught = catch_panic("probe", &container_id, attempts).await;
                let (result, event) = caught.unwrap_or_else(|panic| (None, Some(("InternalError", panic.to_string()))));
                schedule.record(result);
                if result != Some(true) {
                    if trigger == Trigger::Extra {
                        continue;
                    }
                    metrics::counter!("hactl_kubelet_probe_failures_total", "kind" => kind.name()).increment(1);
                }
                let verdict = result.and_then(|result| tracker.observe(result));
                if verdict.is_none() && event.is_none() {
                    continue;
                }
                let container = container.clone();
                let container_id = container_id.clone();
                let report = ProbeUpdate { container_id, container, kind, new_state: verdict, event };
                // A startup probe stops after its first decision, a liveness probe after it has failed.
                let last = match kind {
                    ProbeKind::Startup => verdict.is_some(),
                    ProbeKind::Liveness => verdict == Some(false),
                    ProbeKind::Readiness => false,
                };
                if reports.send(report).await.is_err() || last {
                    return;
                }
            }
        }),
    );
    ProbeHandle(task.abort_handle())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(success: u32, failure: u32, results: &str, expect: &[Option<bool>]) {
        let mut tracker = ProbeThresholdTracker::new(success, failure);
        let got: Vec<_> = results.chars().map(|c| tracker.observe(c == '+')).collect();
        assert_eq!(got, expect, "{results}");
    }

    #[test]
    fn state_changes_only_after_the_threshold_is_reached() {
        const UP: Option<bool> = Some(true);
        const DOWN: Option<bool> = Some(false);
        check(1, 3, "+---", &[UP, None, None, DOWN]);
        check(1, 3, "--+--+", &[None, None, UP, None, None, None]);
        check(2, 1, "++-+-++", &[None, UP, DOWN, None, None, None, UP]);
        check(1, 1, "--", &[DOWN, None]);
        check(0, 0, "+", &[UP]);
    }

    #[test]
    fn probe_errors_count_as_neither_success_nor_failure() {
        let reported = |outcome| {
            let (counts, event) = classify_outcome(ProbeKind::Liveness, outcome);
            (counts, event.map(|(reason, message)| format!("{reason}: {message}")).unwrap_or_default())
        };
        let reason = || "it said\n".to_owned();
        assert_eq!(reported(ProbeOutcome::Success), (Some(true), String::new()));
        assert_eq!(
            reported(ProbeOutcome::Failure(reason())),
            (Some(false), "Unhealthy: Liveness probe failed: it said".to_owned())
        );
        let warned = "ProbeWarning: Liveness probe warning: it said\n".to_owned();
        assert_eq!(reported(ProbeOutcome::Warning(reason())), (Some(true), warned));
        let errored = "Unhealthy: Liveness probe errored and resulted in unknown state: it said\n".to_owned();
        assert_eq!(reported(ProbeOutcome::Error(reason())), (None, errored));
    }
}
