//! Evaluates a Job's pod failure policy, backoff and end conditions, with Kubernetes' reasons and messages.

use objects::meta;
use serde_json::Value;
use state::Record;

use super::JobSync;
use super::indexes::CompletionIndexSet;
use crate::object::{emit, json, record};

/// Initial delay before a Job replaces a failed pod, in milliseconds. It doubles with each consecutive failure.
const INITIAL_BACKOFF_MS: i64 = 10_000;
const MAX_BACKOFF_MS: i64 = 600_000;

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

/// The final outcome of a Job, with the reason and message for its conditions.
pub struct JobOutcome {
    /// Whether the Job succeeded.
    pub succeeds: bool,
    /// The reason for the Job's terminal conditions, such as `BackoffLimitExceeded`.
    pub reason: String,
    /// The message for the Job's terminal conditions.
    pub message: String,
}

impl JobOutcome {
    /// Returns two condition types: the one that is set as soon as the outcome is known, and the terminal one that
    /// follows when no pod is running.
    pub fn conditions(succeeds: bool) -> [&'static str; 2] {
        if succeeds { ["SuccessCriteriaMet", "Complete"] } else { ["FailureTarget", "Failed"] }
    }
}

fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    json::items(pod, "status.containerStatuses").iter().chain(json::items(pod, "status.initContainerStatuses"))
}

/// Returns the action of the first `podFailurePolicy` rule that matches a failed pod.
pub fn match_failure_policy(job: &Value, pod: &Value) -> PodFailureAction {
    let name = format!("{}/{}", meta::namespace(pod), meta::name(pod));
    for (at, rule) in json::items(job, "spec.podFailurePolicy.rules").iter().enumerate() {
        let codes = &rule["onExitCodes"];
        let exited = statuses(pod)
            .filter(|status| codes["containerName"].is_null() || codes["containerName"] == status["name"])
            .find_map(|status| {
                let code =
                    json::int(status, "state.terminated.exitCode").filter(|code| *code != 0 && codes.is_object())?;
                (json::items(codes, "values").contains(&code.into()) == (codes["operator"] == "In")).then(|| {
                    format!("Container {} for pod {name} failed with exit code {code}", json::text(status, "name"))
                })
            });
        let holding = json::items(rule, "onPodConditions")
            .iter()
            .find(|one| one["status"] == json::condition_status(pod, json::text(one, "type")));
        if let Some(why) = exited.or(holding.map(|one| format!("Pod {name} has condition {}", json::text(one, "type"))))
        {
            return match json::text(rule, "action") {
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
pub fn retry_at_ms(pod: &Record, failures: usize) -> i64 {
    if pod.header.deletion_ms != 0 {
        return 0;
    }
    let ended_ms =
        statuses(&record::parse(pod)).filter_map(|status| json::time_ms(status, "state.terminated.finishedAt")).max();
    ended_ms.unwrap_or(pod.header.creation_ms)
        + MAX_BACKOFF_MS.min(INITIAL_BACKOFF_MS << failures.saturating_sub(1).min(10))
}

impl JobSync<'_> {
    /// Returns the Job's outcome, or `None` while it is still running. An outcome that is already recorded never
    /// changes.
    pub fn outcome(&mut self) -> Option<JobOutcome> {
        let (object, spec) = (&self.workload.object, &self.workload.object["spec"]);
        let decided = [false, true].into_iter().find_map(|succeeds| {
            let condition = json::condition(object, JobOutcome::conditions(succeeds)[0])
                .filter(|condition| condition["status"] == "True")?;
            Some((succeeds, json::text(condition, "reason"), json::text(condition, "message")))
        });
        let restarts: i64 = self.active.iter().map(|(_, pod)| emit::number(pod, "restarts")).sum();
        let restarted_out = spec["template"]["spec"]["restartPolicy"] == "OnFailure"
            && restarts >= json::count(spec, "backoffLimit").max(1);
        let deadline = json::time_ms(object, "status.startTime").zip(json::int(spec, "activeDeadlineSeconds"));
        let is_late = deadline.is_some_and(|(start_ms, seconds)| {
            self.workload.plan.is_due(start_ms.saturating_add(seconds.saturating_mul(1000)), self.workload.cx)
        });
        let (lost, completions) = (self.failed_indexes.count(), json::size(spec, "completions"));
        let is_done = if spec["completions"].is_null() {
            self.succeeded > 0 && self.active.is_empty()
        } else {
            self.succeeded >= completions
        };
        let rule = json::items(spec, "successPolicy.rules").iter().position(|rule| {
            let desired = rule["succeededIndexes"].as_str().map(|text| CompletionIndexSet::parse(text, completions));
            let needed = rule["succeededCount"]
                .as_u64()
                .map(|count| count as usize)
                .or(desired.as_ref().map(CompletionIndexSet::count));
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
                self.failed > json::size(spec, "backoffLimit") || restarted_out,
                (false, "BackoffLimitExceeded", "Job has reached the specified backoff limit"),
            ),
            (is_late && !is_done, (false, "DeadlineExceeded", "Job was active longer than specified deadline")),
            (
                spec["maxFailedIndexes"].as_u64().is_some_and(|most| lost as u64 > most),
                (false, "MaxFailedIndexesExceeded", "Job has exceeded the specified maximal number of failed indexes"),
            ),
            (lost > 0 && lost + self.succeeded >= completions, (false, "FailedIndexes", "Job has failed indexes")),
            (rule.is_some(), (true, "SuccessPolicy", &matched)),
            (is_done, (true, "CompletionsReached", "Reached expected number of succeeded pods")),
        ];
        let (succeeds, reason, message) = decided.or(ends.into_iter().find(|(holds, _)| *holds).map(|(_, end)| end))?;
        Some(JobOutcome { succeeds, reason: reason.into(), message: message.into() })
    }
}
