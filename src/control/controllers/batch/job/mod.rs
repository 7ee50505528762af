//! The Job controller, which runs pods until enough have succeeded or too many have failed. Counterpart of
//! `pkg/controller/job`.
//!
//! **Invariant:** a pod has the tracking finalizer until it is counted, and one command both counts it and removes the
//! finalizer. Each pod is therefore counted exactly once, despite deletions and leader changes, and
//! `uncountedTerminatedPods` stays empty.

mod indexes;
mod policy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use objects::meta;
use serde_json::{Value, json};
use state::{ChangeEvent, Command, Key, Record, State};

use crate::budget::MAX_PLAN_COMMANDS;
use crate::controllers::apps::workload::{self, KeyedRecord, WorkloadSync};
use crate::controllers::keys_of;
use crate::node::fencing_lease;
use crate::object::emit::{self, EventSpec};
use crate::object::json::ConditionSpec;
use crate::object::{json, record};
use crate::{Controller, Plan, ReconcileContext};
use indexes::CompletionIndexSet;
use policy::{JobOutcome, PodFailureAction};

/// API group and resource name of Jobs.
pub const JOBS: (&str, &str) = ("batch", "jobs");
const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Pod annotation with the number of times that the pod's index had failed before the pod was created.
const INDEX_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
/// Maximum total size, in bytes, of the finished pods that one command counts.
const MAX_COUNTED_BYTES: usize = 1 << 20;
/// Interval for polling the terminating pods of a finishing Job, because the failure of their node does not trigger the
/// Job.
const TERMINATION_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The controller that runs the pods of Jobs and deletes finished Jobs after their TTL.
pub const CONTROLLER: Controller = Controller { name: "job", watches: &[JOBS, ("", "pods")], keys, reconcile, resync };

/// Returns whether a pod has the tracking finalizer, which means that its Job has not counted it yet.
pub fn is_tracked(pod: &Record) -> bool {
    pod.header.finalizers.iter().any(|finalizer| finalizer == TRACKING_FINALIZER)
}

/// Returns whether a Job has the Complete or Failed condition.
pub fn is_finished(job: &Record) -> bool {
    !emit::field(job, "finished").is_empty()
}

/// Returns whether a pod has the tracking finalizer but its Job is missing, terminating or finished.
fn is_abandoned(state: &State, key: &Key, pod: &Record) -> bool {
    let job = || {
        state.get(
            state
                .by_uid(emit::controller_of(pod)?)
                .filter(|job| job.resource == JOBS.1 && job.namespace == key.namespace)?,
        )
    };
    is_tracked(pod) && job().is_none_or(|job| job.header.deletion_ms != 0 || is_finished(job))
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let mut keys = workload::keys(state, event, JOBS);
    match (event.key.resource.as_str(), &event.old, &event.new) {
        ("pods", _, Some(pod)) if is_abandoned(state, &event.key, pod) => keys.push(event.key.clone()),
        ("jobs", Some(job), _) if emit::changes(event, |job| (job.header.deletion_ms, is_finished(job))) => {
            keys.extend(
                emit::controlled_by(state, &job.header.uid, "pods")
                    .filter(|(_, pod)| is_tracked(pod))
                    .map(|(key, _)| key.clone()),
            );
        }
        _ => {}
    }
    keys
}

fn resync(state: &State) -> Vec<Key> {
    let abandoned = state.list("", "pods", None).filter(|(key, pod)| is_abandoned(state, key, pod));
    abandoned.map(|(key, _)| key.clone()).chain(keys_of(state, JOBS.0, JOBS.1)).collect()
}

struct JobSync<'a> {
    workload: WorkloadSync<'a>,
    pods: Vec<KeyedRecord<'a>>,
    active: Vec<KeyedRecord<'a>>,
    /// The Job's `spec.completions` if it is an Indexed Job.
    index_count: Option<usize>,
    succeeded: usize,
    failed: usize,
    completed_indexes: CompletionIndexSet,
    failed_indexes: CompletionIndexSet,
    /// The message for a pod failure that matched a `FailJob` rule.
    fail_job_message: Option<String>,
    /// The failed indexes that may be retried, each with its failure count and its last pod.
    retries: BTreeMap<usize, (usize, &'a Record)>,
    /// The operations that are applied atomically with the Job's status update.
    status_command: Command,
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    if key.resource == "pods" {
        let pod = state.get(key).filter(|pod| is_abandoned(state, key, pod));
        return Plan {
            commands: pod.and_then(|pod| emit::remove_finalizer(key, pod, TRACKING_FINALIZER)).into_iter().collect(),
            ..Plan::default()
        };
    }
    let Some(workload) = WorkloadSync::read(state, key, "job-controller", cx).filter(WorkloadSync::is_alive) else {
        return Plan::default();
    };
    if is_finished(workload.current) {
        return expire(workload);
    }
    if !matches!(json::text(&workload.object, "spec.managedBy"), "" | "kubernetes.io/job-controller") {
        return Plan::default();
    }
    let mut job = JobSync::read(workload);
    let may_run = job.sync_start();
    let all_counted = job.count_finished_pods();
    match job.outcome() {
        Some(end) => job.terminate(&end),
        None if all_counted => job.manage_pods(may_run),
        None => {}
    }
    job.finish()
}

/// Deletes a finished Job after `ttlSecondsAfterFinished`, but not before the workloads that start after it have
/// started.
fn expire(mut workload: WorkloadSync<'_>) -> Plan {
    let ended_ms = json::condition(&workload.object, emit::field(workload.current, "finished"))
        .and_then(|end| json::time_ms(end, "lastTransitionTime"));
    if let Some((ended_ms, seconds)) = ended_ms.zip(json::int(&workload.object, "spec.ttlSecondsAfterFinished"))
        && workload.plan.is_due(ended_ms + seconds * 1000, workload.cx)
    {
        if emit::field(workload.current, "finished") == "Complete"
            && crate::controllers::apps::start_order::is_awaited(workload.state, workload.key)
        {
            workload.plan.requeue_after(workload::CREATE_RETRY_DELAY);
        } else {
            workload.plan.commands.extend(emit::delete_in_foreground(workload.key, workload.current, workload.cx));
        }
    }
    workload.plan
}

fn has_succeeded(pod: &Record) -> bool {
    emit::field(pod, "status.phase") == "Succeeded"
}

fn is_terminating(pod: &Record) -> bool {
    pod.header.deletion_ms != 0 && emit::may_run(pod)
}

impl<'a> JobSync<'a> {
    fn read(mut workload: WorkloadSync<'a>) -> Self {
        let pods = workload.claim(("", "pods"), |_| true);
        let (status, completions) = (&workload.object["status"], json::size(&workload.object, "spec.completions"));
        Self {
            active: pods.iter().filter(|(_, pod)| emit::is_active(pod)).copied().collect(),
            pods,
            index_count: (workload.object["spec"]["completionMode"] == "Indexed").then_some(completions),
            succeeded: json::size(status, "succeeded"),
            failed: json::size(status, "failed"),
            completed_indexes: CompletionIndexSet::parse(json::text(status, "completedIndexes"), completions),
            failed_indexes: CompletionIndexSet::parse(json::text(status, "failedIndexes"), completions),
            fail_job_message: None,
            retries: BTreeMap::new(),
            status_command: Command::default(),
            workload,
        }
    }

    /// Returns the pod's completion index if that index has neither completed nor finally failed.
    fn pending_index(&self, pod: &Record) -> Option<usize> {
        let index = pod.header.labels.get(COMPLETION_INDEX)?.parse().ok()?;
        (index < self.index_count? && !self.completed_indexes.contains(index) && !self.failed_indexes.contains(index))
            .then_some(index)
    }

    /// Returns whether a terminating pod must not be replaced or counted yet, so that it may still succeed.
    fn delays_replacement(&self, pod: &Record) -> bool {
        is_terminating(pod)
            && (self.workload.object["spec"]["podReplacementPolicy"] == "Failed" || fencing_lease::is_exclusive(pod))
    }

    fn with_status(&mut self, command: Option<Command>) {
        self.status_command = emit::combine(std::mem::take(&mut self.status_command), command);
    }

    /// Sets a condition on the Job. If it changed, also records an Event of the given type and reason.
    fn set_condition(&mut self, condition: &ConditionSpec<'_>, event: Option<(&str, &str)>) {
        let WorkloadSync { state, object, component, cx, .. } = &mut self.workload;
        if json::set_condition(object, condition, "lastProbeTime", &cx.time())
            && let Some((kind, reason)) = event
        {
            let event_command = emit::record_event(
                state,
                object,
                &EventSpec { component, event_type: kind, reason, message: condition.message },
                cx,
            );
            self.with_status(event_command);
        }
    }

    /// Updates the Suspended condition and `status.startTime`, and returns whether the Job may run pods. The active
    /// deadline counts from the last start or resume.
    fn sync_start(&mut self) -> bool {
        let (kind, suspended) = ("Suspended", json::flag(&self.workload.object, "spec.suspend"));
        if suspended {
            self.set_condition(
                &ConditionSpec { kind, status: "True", reason: "JobSuspended", message: "Job suspended" },
                Some(("Normal", "Suspended")),
            );
            json::remove(&mut self.workload.object, "status.startTime");
        } else if json::condition(&self.workload.object, kind).is_some() {
            self.set_condition(
                &ConditionSpec { kind, status: "False", reason: "JobResumed", message: "Job resumed" },
                Some(("Normal", "Resumed")),
            );
        }
        let may_run = !suspended && self.workload.may_start(!self.pods.is_empty());
        if may_run {
            meta::set_if_absent(&mut self.workload.object, &["status", "startTime"], self.workload.cx.time().into());
        }
        may_run
    }

    /// Counts finished pods and removes their tracking finalizers. Returns false if the size limit stopped the counting
    /// early.
    fn count_finished_pods(&mut self) -> bool {
        let mut ended = self.pods.clone();
        ended.retain(|(_, pod)| is_tracked(pod) && !emit::is_active(pod) && !self.delays_replacement(pod));
        ended.sort_by_key(|(_, pod)| (!has_succeeded(pod), pod.created));
        let tracked = BTreeSet::from_iter(
            self.pods
                .iter()
                .filter(|(_, pod)| is_tracked(pod))
                .filter_map(|(_, pod)| Some((self.pending_index(pod)?, pod.created))),
        );
        let is_over = [false, true].map(|succeeds| {
            json::condition_status(&self.workload.object, JobOutcome::conditions(succeeds)[0]) == "True"
        });
        let mut bytes = 0;
        for (key, pod) in ended {
            if has_succeeded(pod) {
                self.succeeded += 1;
                self.pending_index(pod).into_iter().for_each(|index| self.completed_indexes.insert(index));
            } else if !is_over[1] {
                let is_followed = |index| tracked.range((index, pod.created + 1)..(index + 1, 0)).next().is_some();
                if !self.count_failure(pod, is_over[0] || self.pending_index(pod).is_some_and(is_followed)) {
                    continue;
                }
            }
            self.with_status(emit::remove_finalizer(key, pod, TRACKING_FINALIZER));
            bytes += pod.body.len() + pod.managed_fields.len();
            if bytes > MAX_COUNTED_BYTES {
                break;
            }
        }
        self.succeeded = self.index_count.map_or(self.succeeded, |_| self.completed_indexes.count());
        bytes <= MAX_COUNTED_BYTES
    }

    /// Counts a failed pod, or returns false if it must stay tracked. With `backoffLimitPerIndex`, the pod stores its
    /// index's failure count until that is passed on to the next pod.
    fn count_failure(&mut self, pod: &'a Record, is_passed_on: bool) -> bool {
        let object = record::parse(pod);
        let action = policy::match_failure_policy(&self.workload.object, &object);
        let weight = usize::from(action != PodFailureAction::Ignore);
        let limit = self.workload.object["spec"]["backoffLimitPerIndex"].as_u64();
        if let PodFailureAction::FailJob(why) = action {
            self.fail_job_message.get_or_insert(why);
        } else if let Some((index, limit)) = self.pending_index(pod).zip(limit).filter(|_| !is_passed_on) {
            let failures = weight.saturating_add(meta::annotation(&object, INDEX_FAILURE_COUNT).parse().unwrap_or(0));
            if action != PodFailureAction::FailIndex && failures as u64 <= limit {
                self.retries.insert(index, (failures, pod));
                return false;
            }
            self.failed_indexes.insert(index);
        }
        self.failed += weight;
        true
    }

    /// Deletes the Job's remaining pods, and then sets its terminal condition. It does not wait for pods on nodes that
    /// are not Ready.
    fn terminate(&mut self, JobOutcome { succeeds, reason, message }: &JobOutcome) {
        let [known, over] =
            JobOutcome::conditions(*succeeds).map(|kind| ConditionSpec { kind, status: "True", reason, message });
        let was_known = json::condition_status(&self.workload.object, known.kind) == "True";
        self.set_condition(&known, None);
        self.active.iter().filter(|_| was_known).for_each(|pod| self.workload.delete(*pod));
        let is_node_ready = |pod: &Record| {
            self.workload.state.get(&Key::node(&pod.header.node)).is_some_and(|node| emit::is_ready(node))
        };
        if self.pods.iter().any(|(_, pod)| {
            if is_terminating(pod) { is_node_ready(pod) } else { is_tracked(pod) || emit::is_active(pod) }
        }) {
            return self.workload.plan.requeue_after(TERMINATION_POLL_INTERVAL);
        }
        self.pods.clear();
        self.set_condition(&over, Some(if *succeeds { ("Normal", "Completed") } else { ("Warning", reason) }));
        if *succeeds {
            json::set(&mut self.workload.object, "status.completionTime", self.workload.cx.time().into());
        }
    }

    /// Creates or deletes pods to match the Job's parallelism and remaining completions. Upstream: `manageJob`.
    fn manage_pods(&mut self, may_run: bool) {
        let spec = &self.workload.object["spec"];
        let left = match spec["completions"].is_null() {
            _ if !may_run => 0,
            // In a work queue Job, a successful pod means that the queue is empty.
            true if self.succeeded > 0 => self.active.len(),
            true => usize::MAX,
            false => json::size(spec, "completions").saturating_sub(self.succeeded),
        };
        let (desired, mut busy, mut kept) = (left.min(json::size(spec, "parallelism")), BTreeSet::new(), 0);
        self.active.sort_by_key(|(_, pod)| (!emit::is_ready(pod), pod.header.node.is_empty(), pod.created));
        for (key, pod) in self.active.clone() {
            if kept == desired
                || (self.index_count.is_some() && !self.pending_index(pod).is_some_and(|index| busy.insert(index)))
            {
                self.delete_surplus_pod(key, pod);
                continue;
            }
            kept += 1;
            if !is_tracked(pod) && self.workload.has_budget() {
                let mut adopted = record::parse(pod);
                json::list(&mut adopted, "metadata.finalizers").push(TRACKING_FINALIZER.into());
                self.workload.plan.commands.extend(emit::update(key, pod, &adopted));
            }
        }
        let awaited = Vec::from_iter(
            self.pods.iter().filter(|(_, pod)| self.delays_replacement(pod)).map(|(_, pod)| self.pending_index(pod)),
        );
        let missing = desired.saturating_sub(kept + awaited.len()).min(MAX_PLAN_COMMANDS);
        busy.extend(awaited.into_iter().flatten());
        if missing > 0 && self.has_backed_off() {
            for index in self.next_indexes(missing, busy) {
                let pod = self.new_pod(index);
                if !self.workload.create(("", "pods"), pod) {
                    break;
                }
            }
        }
    }

    /// Deletes a surplus pod without counting it as failed.
    fn delete_surplus_pod(&mut self, key: &Key, pod: &Record) {
        let mut untracked = pod.clone();
        untracked.header.finalizers.retain(|finalizer| finalizer != TRACKING_FINALIZER);
        let untrack = |pod: &mut Value| json::list(pod, "metadata.finalizers").retain(|one| one != TRACKING_FINALIZER);
        if let Some(command) =
            self.workload.has_budget().then(|| emit::delete_with(key, &untracked, self.workload.cx, untrack)).flatten()
        {
            self.workload.push(command, "SuccessfulDelete", &format!("Deleted pod: {}", key.name));
        }
    }

    /// Returns whether the backoff for the failures since the last success has elapsed, and requeues the Job if not.
    fn has_backed_off(&mut self) -> bool {
        let ended =
            || self.pods.iter().map(|(_, pod)| pod).filter(|pod| emit::is_finished(pod) && pod.header.deletion_ms == 0);
        let success = ended().filter(|pod| has_succeeded(pod)).map(|pod| pod.revision).max();
        let failures = Vec::from_iter(ended().filter(|pod| Some(pod.revision) > success));
        let last = failures
            .iter()
            .max_by_key(|pod| pod.revision)
            .filter(|_| self.workload.object["spec"]["backoffLimitPerIndex"].is_null());
        last.is_none_or(|last| self.workload.plan.is_due(policy::retry_at_ms(last, failures.len()), self.workload.cx))
    }

    /// Returns the lowest completion indexes that can start now, or `None` for each new pod of a non-indexed Job.
    fn next_indexes(&mut self, count: usize, mut busy: BTreeSet<usize>) -> Vec<Option<usize>> {
        let Some(end) = self.index_count else { return vec![None; count] };
        let backing_off = self.retries.iter().filter(|(_, (failures, pod))| {
            !self.workload.plan.is_due(policy::retry_at_ms(pod, *failures), self.workload.cx)
        });
        busy.extend(backing_off.map(|(index, _)| index));
        // Whole ranges are skipped at once, because a status can name two billion indexes in a few bytes.
        let all = std::iter::successors(Some(0), |index| {
            Some(self.failed_indexes.next_missing(self.completed_indexes.next_missing(index + 1)))
        })
        .take_while(|index| *index < end);
        all.filter(|index| {
            !self.completed_indexes.contains(*index) && !self.failed_indexes.contains(*index) && !busy.contains(index)
        })
        .map(Some)
        .take(count)
        .collect()
    }

    fn new_pod(&mut self, index: Option<usize>) -> Value {
        let name =
            index.map_or_else(|| self.workload.key.name.clone(), |index| format!("{}-{index}", self.workload.key.name));
        let mut pod = self.workload.new_pod(None, &format!("{name}-"));
        json::list(&mut pod, "metadata.finalizers").push(TRACKING_FINALIZER.into());
        let Some(index) = index else { return pod };
        pod["spec"]["hostname"] = name.into();
        for path in ["metadata.labels", "metadata.annotations"] {
            json::set_entry(&mut pod, path, COMPLETION_INDEX, index.to_string().into());
        }
        if !self.workload.object["spec"]["backoffLimitPerIndex"].is_null() {
            let failures = self.retries.get(&index).map_or(0, |(failures, _)| *failures);
            json::set_entry(&mut pod, "metadata.annotations", INDEX_FAILURE_COUNT, failures.to_string().into());
        }
        let from = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{COMPLETION_INDEX}']")}});
        for list in ["initContainers", "containers"] {
            for variables in
                meta::list_mut(&mut pod, &["spec", list]).iter_mut().map(|container| json::list(container, "env"))
            {
                if variables.iter().all(|one| one["name"] != "JOB_COMPLETION_INDEX") {
                    variables.push(json!({"name": "JOB_COMPLETION_INDEX", "valueFrom": from}));
                }
            }
        }
        pod
    }

    fn finish(mut self) -> Plan {
        let ready = self.active.iter().filter(|(_, pod)| emit::is_ready(pod)).count();
        let terminating = self.pods.iter().filter(|(_, pod)| is_terminating(pod)).count();
        let counts = [("active", self.active.len()), ("succeeded", self.succeeded), ("failed", self.failed)];
        self.workload.set_status_counts(&[("ready", ready), ("terminating", terminating)], &counts);
        let per_index = !self.workload.object["spec"]["backoffLimitPerIndex"].is_null();
        let status = &mut self.workload.object["status"];
        status["completedIndexes"] = json!(Some(self.completed_indexes.text()).filter(|text| !text.is_empty()));
        status["failedIndexes"] = json!(per_index.then(|| self.failed_indexes.text()));
        status["uncountedTerminatedPods"] = json!({});
        self.with_status(emit::update(self.workload.key, self.workload.current, &self.workload.object));
        self.workload.plan.commands.push_status((!self.status_command.ops.is_empty()).then_some(self.status_command));
        self.workload.plan
    }
}
