//! Evaluates a Job's pod failure policy, backoff and end conditions, with Kubernetes' reasons and messages.

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod};
use objects::typed::{self, DecodeError};
use state::Record;

use super::JobReconciler;
use crate::controllers::range_set::RangeSet;
use crate::object::conditions::{self, Condition, ConditionStatus};
use crate::object::record;
use crate::timers;

/// Initial delay before a Job replaces a failed pod, in milliseconds. It doubles with each consecutive failure.
const INITIAL_BACKOFF_MS: i64 = 10_000;
const MAX_BACKOFF_MS: i64 = 600_000;
/// The number of consecutive failures after which the backoff has reached its maximum.
pub const MAX_BACKOFF_FAILURES: usize = 7;

/// The action that a Job's `podFailurePolicy` selects for a failed pod.
#[derive(PartialEq, Eq)]
pub enum PodFailureAction {
    /// Count the pod failure towards the Job's backoff limit.
    Count,
    /// Replace the failed pod without counting it towards the backoff limit.
    Ignore,
    /// Mark the pod's completion index as failed without retrying it.
    FailIndex,
    /// Fail the whole Job with this message.
    FailJob(String),
}

/// The decision that a Job ends, with the reason and message for its conditions.
pub struct JobTerminationDecision {
    /// Whether the Job succeeded.
    pub succeeds: bool,
    /// The reason for the Job's terminal conditions, such as `BackoffLimitExceeded`.
    pub reason: String,
    /// The message for the Job's terminal conditions.
    pub message: String,
}

impl JobTerminationDecision {
    /// Returns two condition types: the one that is set as soon as the outcome is known, and the terminal one that
    /// follows when no pod is running.
    pub fn conditions(succeeds: bool) -> [&'static str; 2] {
        if succeeds { ["SuccessCriteriaMet", "Complete"] } else { ["FailureTarget", "Failed"] }
    }
}

/// Returns the name and final state of each of a pod's containers and init containers that has terminated.
fn terminated_containers(pod: &Pod) -> impl Iterator<Item = (&str, &ContainerStateTerminated)> {
    let lists = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
    let statuses = lists.flatten().flatten();
    statuses.filter_map(|status| Some((status.name.as_str(), status.state.as_ref()?.terminated.as_ref()?)))
}

/// Returns the action of the first `podFailurePolicy` rule that matches a failed pod.
pub fn match_failure_policy(job: &JobSpec, pod: &Pod) -> PodFailureAction {
    let name = [&pod.metadata.namespace, &pod.metadata.name].map(|part| part.as_deref().unwrap_or("")).join("/");
    for (at, rule) in job.pod_failure_policy.iter().flat_map(|policy| &policy.rules).enumerate() {
        let exited = rule.on_exit_codes.as_ref().and_then(|codes| {
            let (container, state) = terminated_containers(pod).find(|(container, state)| {
                codes.container_name.as_deref().is_none_or(|only| only == *container)
                    && state.exit_code != 0
                    && codes.values.contains(&state.exit_code) == (codes.operator == "In")
            })?;
            Some(format!("Container {container} for pod {name} failed with exit code {}", state.exit_code))
        });
        let holding = typed::items(&rule.on_pod_conditions).iter().find(|pattern| {
            let found = pod.status.as_ref().and_then(|status| conditions::find(&status.conditions, &pattern.type_));
            found.is_some_and(|condition| pattern.status.as_ref() == Some(&condition.status))
        });
        if let Some(why) = exited.or(holding.map(|pattern| format!("Pod {name} has condition {}", pattern.type_))) {
            return match rule.action.as_str() {
                "Ignore" => PodFailureAction::Ignore,
                "FailIndex" => PodFailureAction::FailIndex,
                "FailJob" => PodFailureAction::FailJob(format!("{why} matching FailJob rule at index {at}")),
                _ => PodFailureAction::Count,
            };
        }
    }
    PodFailureAction::Count
}

/// Returns the earliest time, in Unix milliseconds, to replace a pod that is the last of `failures` consecutive
/// failures. A deleted pod causes no backoff.
///
/// # Errors
/// Fails if the pod's record is damaged.
pub fn retry_at_ms(pod: &Record, failures: usize, now_ms: i64) -> Result<i64, DecodeError> {
    if pod.header.deletion_ms != 0 {
        return Ok(0);
    }
    let object = record::decode::<Pod>(pod)?;
    let ended_ms = terminated_containers(&object).filter_map(|(_, state)| typed::time_ms(&state.finished_at)).max();
    let backoff_ms = MAX_BACKOFF_MS.min(INITIAL_BACKOFF_MS << (failures.clamp(1, MAX_BACKOFF_FAILURES) - 1));
    Ok(timers::delay_end_ms(ended_ms.unwrap_or(pod.header.creation_ms), backoff_ms, now_ms))
}

impl JobReconciler<'_, '_> {
    /// Returns how the Job ends, or `None` while it is still running. A recorded decision never changes.
    pub fn termination(&mut self) -> Option<JobTerminationDecision> {
        let start_ms = typed::time_ms(&self.workload.status.start_time);
        let is_late = start_ms.zip(self.workload.spec().active_deadline_seconds).is_some_and(|(start_ms, seconds)| {
            self.workload.plan.is_past_deadline(start_ms, seconds.saturating_mul(1000), self.workload.cx)
        });
        let spec = self.workload.spec();
        let status = &self.workload.status;
        let decided = [false, true].into_iter().find_map(|succeeds| {
            let condition =
                conditions::find(&status.conditions, JobTerminationDecision::conditions(succeeds)[0])?.spec();
            (condition.status == ConditionStatus::True).then_some((succeeds, condition.reason, condition.message))
        });
        let restarts = self.pods.restarts;
        let restart_policy = spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref());
        let restarted_out =
            restart_policy == Some("OnFailure") && restarts >= i64::from(spec.backoff_limit.unwrap_or(0).max(1));
        let lost = self.failed_indexes.count();
        let completions = typed::size(spec.completions);
        let is_done = match spec.completions {
            None => self.succeeded > 0 && self.pods.active.is_empty(),
            Some(_) => self.succeeded >= completions,
        };
        let rule = spec.success_policy.iter().flat_map(|policy| &policy.rules).position(|rule| {
            let desired = rule.succeeded_indexes.as_deref().map(|text| RangeSet::parse(text, completions));
            let count = rule.succeeded_count.map(|count| typed::size(Some(count)));
            let needed = count.or(desired.as_ref().map(RangeSet::count));
            Some(desired.map_or(self.succeeded, |desired| desired.intersection_count(&self.completed_indexes)))
                >= needed
        });
        let matched = format!("Matched rules at index {}", rule.unwrap_or(0));
        let ends = [
            (
                self.fail_job_message.is_some(),
                (false, "PodFailurePolicy", self.fail_job_message.as_deref().unwrap_or("")),
            ),
            (
                self.failed > typed::size(spec.backoff_limit) || restarted_out,
                (false, "BackoffLimitExceeded", "Job has reached the specified backoff limit"),
            ),
            (is_late && !is_done, (false, "DeadlineExceeded", "Job was active longer than specified deadline")),
            (
                spec.max_failed_indexes.is_some() && lost > typed::size(spec.max_failed_indexes),
                (false, "MaxFailedIndexesExceeded", "Job has exceeded the specified maximal number of failed indexes"),
            ),
            (lost > 0 && lost + self.succeeded >= completions, (false, "FailedIndexes", "Job has failed indexes")),
            (rule.is_some(), (true, "SuccessPolicy", &matched)),
            (is_done, (true, "CompletionsReached", "Reached expected number of succeeded pods")),
        ];
        let (succeeds, reason, message) = decided.or(ends.into_iter().find(|(holds, _)| *holds).map(|(_, end)| end))?;
        Some(JobTerminationDecision { succeeds, reason: reason.into(), message: message.into() })
    }
}
