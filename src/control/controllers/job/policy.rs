//! What a failed pod means to its Job, when the next may come, and when the Job is over. In Kubernetes' words.

use objects::meta;
use serde_json::Value;
use state::Record;

use super::Job;
use super::indexes::Indexes;
use crate::{emit, json, record};

/// Doubled with each failure in a row.
const BACK_OFF_MS: i64 = 10_000;
const BACK_OFF_MS_MAX: i64 = 600_000;

#[derive(PartialEq, Eq)]
pub enum Action {
    Count,
    Ignore,
    FailIndex,
    FailJob(String),
}

/// How a Job ends.
pub struct End {
    pub succeeds: bool,
    pub reason: String,
    pub message: String,
}

impl End {
    /// The condition that is set as soon as it is known, and the one that follows when no pod runs any more.
    pub fn conditions(succeeds: bool) -> [&'static str; 2] {
        if succeeds { ["SuccessCriteriaMet", "Complete"] } else { ["FailureTarget", "Failed"] }
    }
}

fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    json::items(pod, "status.containerStatuses").iter().chain(json::items(pod, "status.initContainerStatuses"))
}

/// By the first rule of `podFailurePolicy` that holds.
pub fn action(job: &Value, pod: &Value) -> Action {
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
                "Ignore" => Action::Ignore,
                "FailIndex" => Action::FailIndex,
                "FailJob" => Action::FailJob(format!("{why} matching FailJob rule at index {at}")),
                _ => Action::Count,
            };
        }
    }
    Action::Count
}

/// When the next pod may be made after this one, the last of so many failures in a row. One that was deleted has not failed by itself.
pub fn retry_ms(pod: &Record, failures: usize) -> i64 {
    if pod.header.deletion_ms != 0 {
        return 0;
    }
    let ended_ms =
        statuses(&record::parse(pod)).filter_map(|status| json::time_ms(status, "state.terminated.finishedAt")).max();
    ended_ms.unwrap_or(pod.header.creation_ms) + BACK_OFF_MS_MAX.min(BACK_OFF_MS << failures.saturating_sub(1).min(10))
}

impl Job<'_> {
    /// `None` while it goes on. What was decided stays.
    pub fn end(&mut self) -> Option<End> {
        let (object, spec) = (&self.own.object, &self.own.object["spec"]);
        let decided = [false, true].into_iter().find_map(|succeeds| {
            let said = json::condition(object, End::conditions(succeeds)[0]).filter(|said| said["status"] == "True")?;
            Some((succeeds, json::text(said, "reason"), json::text(said, "message")))
        });
        let restarts: i64 = self.active.iter().map(|(_, pod)| emit::number(pod, "restarts")).sum();
        let restarted_out = spec["template"]["spec"]["restartPolicy"] == "OnFailure"
            && restarts >= json::count(spec, "backoffLimit").max(1);
        let deadline = json::time_ms(object, "status.startTime").zip(json::int(spec, "activeDeadlineSeconds"));
        let is_late = deadline.is_some_and(|(start_ms, seconds)| {
            self.own.plan.is_due(start_ms.saturating_add(seconds.saturating_mul(1000)), self.own.cx)
        });
        let (lost, completions) = (self.lost.count(), json::size(spec, "completions"));
        let is_done = if spec["completions"].is_null() {
            self.succeeded > 0 && self.active.is_empty()
        } else {
            self.succeeded >= completions
        };
        let rule = json::items(spec, "successPolicy.rules").iter().position(|rule| {
            let wanted = rule["succeededIndexes"].as_str().map(|text| Indexes::parse(text, completions));
            let needed =
                rule["succeededCount"].as_u64().map(|count| count as usize).or(wanted.as_ref().map(Indexes::count));
            Some(wanted.map_or(self.succeeded, |wanted| wanted.common(&self.done))) >= needed
        });
        let matched = format!("Matched rules at index {}", rule.unwrap_or(0));
        let ends = [
            (self.fatal.is_some(), (false, "PodFailurePolicy", self.fatal.as_deref().unwrap_or(""))),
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
        Some(End { succeeds, reason: reason.into(), message: message.into() })
    }
}
