//! Readiness, liveness and startup probes: one task per probe of a running container; verdicts go to the pod's worker.
//!
//! Not here: what a verdict leads to (`plan`, `status`), and how anything is asked (`check`). `Tracker` is the pure part: thresholds.

mod check;
mod grpc;
pub mod web;

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use k8s_openapi::api::core::v1 as core;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

pub use check::port_of;
use check::{Check, Outcome};

use crate::containment::catch_panic;
use crate::runtime::Runtime;

/// Attempts at a probe that finds nothing out.
const TRIES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Startup,
    Readiness,
    Liveness,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Startup => "Startup",
            Kind::Readiness => "Readiness",
            Kind::Liveness => "Liveness",
        }
    }
}

/// What a probe's task tells the worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub container_id: String,
    pub container: String,
    pub kind: Kind,
    /// The new verdict; absent when a single result has not changed it.
    pub verdict: Option<bool>,
    /// Reason and message of the event about this result.
    pub event: Option<(&'static str, String)>,
}

/// Turns single results into verdicts.
#[derive(Debug, Clone)]
pub struct Tracker {
    success_threshold: u32,
    failure_threshold: u32,
    streak: u32,
    last: Option<bool>,
    verdict: Option<bool>,
}

impl Tracker {
    pub fn new(success_threshold: u32, failure_threshold: u32) -> Tracker {
        Tracker {
            success_threshold: success_threshold.max(1),
            failure_threshold: failure_threshold.max(1),
            streak: 0,
            last: None,
            verdict: None,
        }
    }

    /// Counts one result; returns the verdict when it is a new one.
    pub fn observe(&mut self, success: bool) -> Option<bool> {
        self.streak = if self.last == Some(success) { self.streak.saturating_add(1) } else { 1 };
        self.last = Some(success);
        let enough = if success { self.success_threshold } else { self.failure_threshold };
        if self.streak < enough || self.verdict == Some(success) {
            return None;
        }
        self.verdict = Some(success);
        Some(success)
    }
}

/// How an outcome counts, if it does, and what an event says of it.
fn judged(kind: Kind, outcome: Outcome) -> (Option<bool>, Option<(&'static str, String)>) {
    let kind = kind.name();
    match outcome {
        Outcome::Success => (Some(true), None),
        Outcome::Warning(why) => (Some(true), Some(("ProbeWarning", format!("{kind} probe warning: {why}")))),
        Outcome::Failure(why) => (Some(false), Some(("Unhealthy", format!("{kind} probe failed: {}", why.trim_end())))),
        Outcome::Error(why) => {
            (None, Some(("Unhealthy", format!("{kind} probe errored and resulted in unknown state: {why}"))))
        }
    }
}

/// One container's running probes; dropping it ends them.
#[derive(Debug)]
pub struct Running(AbortHandle);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn positive(value: Option<i32>, default: u32) -> u32 {
    value.and_then(|value| u32::try_from(value).ok()).filter(|value| *value > 0).unwrap_or(default)
}

/// The container that is probed.
pub struct Target<'a> {
    pub spec: &'a core::Container,
    pub id: &'a str,
    pub pod_ip: &'a str,
    /// How long it runs already.
    pub since_start: Duration,
    /// Limits the pod's concurrent exec probes. Waiting for it does not count against a probe's timeout.
    pub execs: &'a Arc<Semaphore>,
}

/// Starts one probe of a running container.
pub fn start(
    runtime: Arc<dyn Runtime>,
    kind: Kind,
    probe: &core::Probe,
    target: &Target<'_>,
    reports: mpsc::Sender<Report>,
) -> Running {
    let check = Check::of(target.spec, probe, target.pod_ip);
    let success_threshold = if kind == Kind::Readiness { positive(probe.success_threshold, 1) } else { 1 };
    let mut tracker = Tracker::new(success_threshold, positive(probe.failure_threshold, 3));
    let period = Duration::from_secs(u64::from(positive(probe.period_seconds, 10)));
    let timeout = Duration::from_secs(u64::from(positive(probe.timeout_seconds, 1)));
    let delay =
        Duration::from_secs(u64::from(positive(probe.initial_delay_seconds, 0))).saturating_sub(target.since_start);
    let (container, container_id) = (target.spec.name.clone(), target.id.to_owned());
    let execs = matches!(check, Check::Exec(_)).then(|| target.execs.clone());
    let task = tokio::spawn(async move {
        tokio::time::sleep(delay).await;
        let mut ticks = tokio::time::interval(period);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let attempts = async {
                let _permit = OptionFuture::from(execs.as_deref().map(Semaphore::acquire)).await;
                let mut outcome = check.run(runtime.as_ref(), &container_id, timeout).await;
                for _ in 1..TRIES {
                    if matches!(outcome, Outcome::Error(_)) {
                        outcome = check.run(runtime.as_ref(), &container_id, timeout).await;
                    }
                }
                judged(kind, outcome)
            };
            // A panic is no result, so it neither restarts the container nor changes its readiness.
            let caught = catch_panic("probe", &container_id, attempts).await;
            let (result, event) = caught.unwrap_or_else(|message| (None, Some(("InternalError", message))));
            if result != Some(true) {
                metrics::counter!("hactl_kubelet_probe_failures_total", "kind" => kind.name()).increment(1);
            }
            let verdict = result.and_then(|result| tracker.observe(result));
            if verdict.is_none() && event.is_none() {
                continue;
            }
            let (container, container_id) = (container.clone(), container_id.clone());
            let report = Report { container_id, container, kind, verdict, event };
            // Started once, or given up: there is nothing more to find out.
            let last = match kind {
                Kind::Startup => verdict.is_some(),
                Kind::Liveness => verdict == Some(false),
                Kind::Readiness => false,
            };
            if reports.send(report).await.is_err() || last {
                return;
            }
        }
    });
    Running(task.abort_handle())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(success: u32, failure: u32, results: &str, expect: &[Option<bool>]) {
        let mut tracker = Tracker::new(success, failure);
        let got: Vec<_> = results.chars().map(|c| tracker.observe(c == '+')).collect();
        assert_eq!(got, expect, "{results}");
    }

    #[test]
    fn thresholds() {
        const UP: Option<bool> = Some(true);
        const DOWN: Option<bool> = Some(false);
        check(1, 3, "+---", &[UP, None, None, DOWN]);
        check(1, 3, "--+--+", &[None, None, UP, None, None, None]);
        check(2, 1, "++-+-++", &[None, UP, DOWN, None, None, None, UP]);
        check(1, 1, "--", &[DOWN, None]);
        check(0, 0, "+", &[UP]);
    }

    #[test]
    fn only_what_was_found_out_counts() {
        let told = |outcome| {
            let (counts, event) = judged(Kind::Liveness, outcome);
            (counts, event.map(|(reason, message)| format!("{reason}: {message}")).unwrap_or_default())
        };
        let why = || "it said\n".to_owned();
        assert_eq!(told(Outcome::Success), (Some(true), String::new()));
        assert_eq!(
            told(Outcome::Failure(why())),
            (Some(false), "Unhealthy: Liveness probe failed: it said".to_owned())
        );
        let warned = "ProbeWarning: Liveness probe warning: it said\n".to_owned();
        assert_eq!(told(Outcome::Warning(why())), (Some(true), warned));
        let errored = "Unhealthy: Liveness probe errored and resulted in unknown state: it said\n".to_owned();
        assert_eq!(told(Outcome::Error(why())), (None, errored));
    }
}
