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

use k8s_openapi::api::batch::v1::{Job, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::meta;
use objects::typed::{self, DecodeError, PartialObjectMetadata};
use serde_json::Value;
use state::{ChangeEvent, Key, Record, State};

use crate::budget::MAX_PLAN_COMMANDS;
use crate::controllers::apps::start_order;
use crate::controllers::apps::workload::{self, KeyedRecord, PODS, WorkloadReconciler};
use crate::controllers::keys_of;
use crate::node::fencing_lease;
use crate::object::conditions::{self, StatusConditionFields};
use crate::object::header::{JOB_TRACKING_FINALIZER, JobHeader, JobOutcome, NodeHeader, PodHeader, PodPhase};
use crate::object::{query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch, timers};
use indexes::CompletionIndexSet;
use policy::{JobTerminationDecision, PodFailureAction};

/// API group and resource name of Jobs.
pub const JOBS: (&str, &str) = ("batch", "jobs");
const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Pod annotation with the number of times that the pod's index had failed before the pod was created.
const INDEX_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
/// Maximum total size, in bytes, of the finished pods that one command counts.
const MAX_COUNTED_BYTES: usize = 1 << 20;
/// Interval for polling the terminating pods of a finishing Job, because the failure of their node does not trigger the
/// Job.
const TERMINATION_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The controller that runs the pods of Jobs and deletes finished Jobs after their TTL.
pub const CONTROLLER: Controller = Controller { name: "job", watches: &[JOBS, PODS], keys, reconcile, resync };

/// Returns whether a pod has the tracking finalizer but its Job is missing, terminating or finished.
fn is_abandoned(state: &State, key: &Key, pod: &Record) -> bool {
    let job = || {
        state.get(
            state
                .by_uid(query::controller_of(pod)?)
                .filter(|job| query::is_builtin(job, JOBS.1) && job.namespace == key.namespace)?,
        )
    };
    PodHeader::new(pod).is_tracked_by_job()
        && job().is_none_or(|job| job.header.deletion_ms != 0 || JobHeader::new(job).is_finished())
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let mut keys = workload::keys(state, event, JOBS);
    match (event.key.resource.as_str(), &event.old, &event.new) {
        ("pods", _, Some(pod)) if is_abandoned(state, &event.key, pod) => keys.push(event.key.clone()),
        ("jobs", Some(job), _)
            if query::changes(event, |job| (job.header.deletion_ms, JobHeader::new(job).is_finished())) =>
        {
            keys.extend(
                query::controlled_by(state, &job.header.uid, ("", "pods"))
                    .filter(|(_, pod)| PodHeader::new(pod).is_tracked_by_job())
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

struct JobReconciler<'a> {
    workload: WorkloadReconciler<'a, Job>,
    pods: Vec<KeyedRecord<'a>>,
    active: Vec<KeyedRecord<'a>>,
    /// The Job's `spec.completions` if it is an Indexed Job.
    index_count: Option<usize>,
    succeeded: usize,
    failed: usize,
    completed_indexes: CompletionIndexSet,
    failed_indexes: CompletionIndexSet,
    /// The Job's failure message, which is set if a failed pod matched a `FailJob` rule.
    fail_job_message: Option<String>,
    /// The failed indexes that may be retried, each with its failure count and its last pod.
    retries: BTreeMap<usize, (usize, &'a Record)>,
    /// The writes that are applied atomically with the Job's status update.
    status_writes: WriteBatch,
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    if key.resource == PODS.1 {
        let pod = state.get(key).filter(|pod| is_abandoned(state, key, pod));
        let release = pod.and_then(|pod| write::remove_finalizer(key, pod, JOB_TRACKING_FINALIZER, cx));
        return Ok(ReconcilePlan { writes: release.into_iter().collect(), ..ReconcilePlan::default() });
    }
    let workload = WorkloadReconciler::<Job>::read(state, key, "job-controller", cx)?;
    let Some(workload) = workload else { return Ok(ReconcilePlan::default()) };
    if let Some(outcome) = JobHeader::new(workload.current).outcome() {
        return if workload.is_alive() { expire(workload, outcome) } else { Ok(workload.plan) };
    }
    if !matches!(workload.spec().managed_by.as_deref(), None | Some("" | "kubernetes.io/job-controller")) {
        return Ok(ReconcilePlan::default());
    }
    let mut job = JobReconciler::read(workload)?;
    if !job.workload.is_alive() {
        return Ok(job.finish());
    }
    let may_run = job.sync_start()?;
    let all_counted = job.count_finished_pods()?;
    match job.termination() {
        Some(termination) => job.terminate(&termination),
        None if all_counted => job.manage_pods(may_run)?,
        None => {}
    }
    Ok(job.finish())
}

/// Deletes a finished Job after `ttlSecondsAfterFinished`, but not before the workloads that start after it have
/// started.
fn expire(mut job: WorkloadReconciler<'_, Job>, outcome: JobOutcome) -> Result<ReconcilePlan, DecodeError> {
    let Some(seconds) = job.spec().ttl_seconds_after_finished else { return Ok(job.plan) };
    let ended = job.status.conditions.iter_mut().flatten().find(|one| one.type_ == outcome.condition_type());
    let Some(ended) = ended.filter(|ended| ended.last_transition_time.is_some()) else { return Ok(job.plan) };

    // The TTL restarts in `lastProbeTime`. The end of the Job is kept, because it may be this clock that is wrong.
    let now_ms = job.cx.now_ms();
    let plausible_ms = |time: &Option<Time>| typed::time_ms(time).filter(|at_ms| !timers::is_future(*at_ms, now_ms));
    let Some(ended_ms) = plausible_ms(&ended.last_transition_time).or(plausible_ms(&ended.last_probe_time)) else {
        ended.last_probe_time = Some(typed::time(job.cx.now));
        job.plan.requeue_after(Duration::from_secs(1));
        return Ok(job.finish());
    };

    if job.plan.is_past_deadline(ended_ms, i64::from(seconds) * 1000, job.cx) {
        if outcome == JobOutcome::Complete && start_order::is_awaited(job.state, job.key)? {
            job.plan.requeue_after(workload::CREATE_RETRY_DELAY);
        } else {
            job.plan.writes.extend(write::delete_in_foreground(job.key, job.current, job.cx));
        }
    }
    Ok(job.plan)
}

fn has_succeeded(pod: &Record) -> bool {
    PodHeader::new(pod).phase() == Some(PodPhase::Succeeded)
}

fn is_terminating(pod: &Record) -> bool {
    pod.header.deletion_ms != 0 && PodHeader::new(pod).may_run()
}

impl<'a> JobReconciler<'a> {
    fn read(mut workload: WorkloadReconciler<'a, Job>) -> Result<Self, DecodeError> {
        let pods = workload.claim(PODS, |_| true)?;
        let status = &workload.status;
        let completions = typed::size(workload.spec().completions);
        let indexes = |text: Option<&str>| CompletionIndexSet::parse(text.unwrap_or(""), completions);
        Ok(Self {
            active: pods.iter().filter(|(_, pod)| PodHeader::new(pod).is_active()).copied().collect(),
            pods,
            index_count: (workload.spec().completion_mode.as_deref() == Some("Indexed")).then_some(completions),
            succeeded: typed::size(status.succeeded),
            failed: typed::size(status.failed),
            completed_indexes: indexes(status.completed_indexes.as_deref()),
            failed_indexes: indexes(status.failed_indexes.as_deref()),
            fail_job_message: None,
            retries: BTreeMap::new(),
            status_writes: WriteBatch::default(),
            workload,
        })
    }

    /// Returns the pod's completion index if that index has neither completed nor finally failed.
    fn pending_index(&self, pod: &Record) -> Option<usize> {
        let index = pod.header.labels.get(COMPLETION_INDEX)?.parse().ok()?;
        if index >= self.index_count? || self.completed_indexes.contains(index) || self.failed_indexes.contains(index) {
            return None;
        }
        Some(index)
    }

    /// Returns whether a terminating pod must not be replaced or counted yet, so that it may still succeed.
    fn delays_replacement(&self, pod: &Record) -> bool {
        let waits_for_failure = self.workload.spec().pod_replacement_policy.as_deref() == Some("Failed");
        is_terminating(pod) && (waits_for_failure || fencing_lease::is_exclusive(pod))
    }

    fn with_status(&mut self, intent: Option<WriteBatch>) {
        self.status_writes = std::mem::take(&mut self.status_writes).and(intent);
    }

    fn has_condition(&self, kind: &str) -> bool {
        conditions::is_true(&self.workload.status.conditions, kind)
    }

    /// Sets a condition on the Job. If it changed, also records an Event of the given type, reason and message.
    fn set_condition(&mut self, condition: &StatusConditionFields<'_>, event: Option<[&str; 3]>) {
        let now = self.workload.cx.now;
        let Some(changed) = conditions::set(&mut self.workload.status.conditions, condition, now) else { return };
        changed.last_probe_time = Some(typed::time(now));
        let event = event.and_then(|[event_type, reason, message]| self.workload.event(event_type, reason, message));
        self.with_status(event);
    }

    /// Updates the Suspended condition and `status.startTime`, and returns whether the Job may run pods. The active
    /// deadline counts from the last start or resume.
    fn sync_start(&mut self) -> Result<bool, DecodeError> {
        let kind = "Suspended";
        let suspended = self.workload.spec().suspend == Some(true);
        if suspended {
            self.set_condition(
                &StatusConditionFields { kind, status: "True", reason: "JobSuspended", message: "Job suspended" },
                Some(["Normal", "Suspended", "Job suspended"]),
            );
            self.workload.status.start_time = None;
        } else if conditions::find(&self.workload.status.conditions, kind).is_some() {
            self.set_condition(
                &StatusConditionFields { kind, status: "False", reason: "JobResumed", message: "Job resumed" },
                Some(["Normal", "Resumed", "Job resumed"]),
            );
        }
        let may_run = !suspended && self.workload.may_start(!self.pods.is_empty())?;
        if may_run {
            self.workload.status.start_time.get_or_insert(typed::time(self.workload.cx.now));
        }

        let created_ms = self.workload.current.header.creation_ms;
        timers::restart_if_wrong(&mut self.workload.status.start_time, created_ms, self.workload.cx.now);
        Ok(may_run)
    }

    /// Counts finished pods and removes their tracking finalizers. Returns false if the size limit stopped the counting
    /// early.
    fn count_finished_pods(&mut self) -> Result<bool, DecodeError> {
        let mut ended = self.pods.clone();
        ended.retain(|(_, pod)| {
            PodHeader::new(pod).is_tracked_by_job() && !PodHeader::new(pod).is_active() && !self.delays_replacement(pod)
        });
        ended.sort_by_key(|(_, pod)| (!has_succeeded(pod), pod.created));
        let tracked = BTreeSet::from_iter(
            self.pods
                .iter()
                .filter(|(_, pod)| PodHeader::new(pod).is_tracked_by_job())
                .filter_map(|(_, pod)| Some((self.pending_index(pod)?, pod.created))),
        );
        let [has_failed, has_met_criteria] =
            [false, true].map(|succeeds| self.has_condition(JobTerminationDecision::conditions(succeeds)[0]));
        let mut bytes = 0;
        for (key, pod) in ended {
            if has_succeeded(pod) {
                self.succeeded += 1;
                if let Some(index) = self.pending_index(pod) {
                    self.completed_indexes.insert(index);
                }
            } else if !has_met_criteria {
                let is_followed = |index| tracked.range((index, pod.created + 1)..(index + 1, 0)).next().is_some();
                if !self.count_failure(pod, has_failed || self.pending_index(pod).is_some_and(is_followed))? {
                    continue;
                }
            }
            self.with_status(write::remove_finalizer(key, pod, JOB_TRACKING_FINALIZER, self.workload.cx));
            bytes += pod.body.len() + pod.managed_fields.len();
            if bytes > MAX_COUNTED_BYTES {
                break;
            }
        }
        self.succeeded = self.index_count.map_or(self.succeeded, |_| self.completed_indexes.count());
        Ok(bytes <= MAX_COUNTED_BYTES)
    }

    /// Counts a failed pod, or returns false if it must stay tracked. With `backoffLimitPerIndex`, the pod stores its
    /// index's failure count until that is passed on to the next pod.
    fn count_failure(&mut self, pod: &'a Record, is_passed_on: bool) -> Result<bool, DecodeError> {
        let object = record::decode::<Pod>(pod)?;
        let action = policy::match_failure_policy(self.workload.spec(), &object);
        let weight = usize::from(action != PodFailureAction::Ignore);
        let limit = self.workload.spec().backoff_limit_per_index;
        if let PodFailureAction::FailJob(why) = action {
            self.fail_job_message.get_or_insert(why);
        } else if limit.is_some()
            && !is_passed_on
            && let Some(index) = self.pending_index(pod)
        {
            let earlier = typed::annotation(&object.metadata, INDEX_FAILURE_COUNT).and_then(|count| count.parse().ok());
            let failures = weight.saturating_add(earlier.unwrap_or(0));
            if action != PodFailureAction::FailIndex && failures <= typed::size(limit) {
                self.retries.insert(index, (failures, pod));
                return Ok(false);
            }
            self.failed_indexes.insert(index);
        }
        self.failed += weight;
        Ok(true)
    }

    /// Deletes the Job's remaining pods, and then sets its terminal condition. It does not wait for pods on nodes that
    /// are not Ready.
    fn terminate(&mut self, JobTerminationDecision { succeeds, reason, message }: &JobTerminationDecision) {
        let [known, over] = JobTerminationDecision::conditions(*succeeds).map(|kind| StatusConditionFields {
            kind,
            status: "True",
            reason,
            message,
        });
        let was_known = self.has_condition(known.kind);
        self.set_condition(&known, None);
        if was_known {
            for pod in &self.active {
                self.workload.delete(*pod);
            }
        }

        let is_node_ready = |pod: &Record| {
            self.workload.state.get(&Key::node(&pod.header.node)).is_some_and(|node| NodeHeader::new(node).is_ready())
        };
        if self.pods.iter().any(|(_, pod)| {
            if is_terminating(pod) {
                is_node_ready(pod)
            } else {
                PodHeader::new(pod).is_tracked_by_job() || PodHeader::new(pod).is_active()
            }
        }) {
            return self.workload.plan.requeue_after(TERMINATION_POLL_INTERVAL);
        }
        self.pods.clear();
        let event =
            if *succeeds { ["Normal", "Completed", "Job completed"] } else { ["Warning", over.reason, over.message] };
        self.set_condition(&over, Some(event));
        if *succeeds {
            self.workload.status.completion_time = Some(typed::time(self.workload.cx.now));
        }
    }

    /// Creates or deletes pods to match the Job's parallelism and remaining completions. Upstream: `manageJob`.
    fn manage_pods(&mut self, may_run: bool) -> Result<(), DecodeError> {
        let spec = self.workload.spec();
        let left = match spec.completions {
            _ if !may_run => 0,
            // In a work queue Job, a successful pod means that the queue is empty.
            None if self.succeeded > 0 => self.active.len(),
            None => usize::MAX,
            completions => typed::size(completions).saturating_sub(self.succeeded),
        };
        let desired = left.min(typed::size(spec.parallelism));
        let mut busy = BTreeSet::new();
        let mut kept = 0;
        self.active.sort_by_key(|(_, pod)| (!PodHeader::new(pod).is_ready(), pod.header.node.is_empty(), pod.created));
        for (key, pod) in self.active.clone() {
            if kept == desired
                || (self.index_count.is_some() && !self.pending_index(pod).is_some_and(|index| busy.insert(index)))
            {
                self.delete_surplus_pod(key, pod);
                continue;
            }
            kept += 1;
            if !PodHeader::new(pod).is_tracked_by_job() && self.workload.has_budget() {
                let mut adopted = record::read::<PartialObjectMetadata>(pod)?;
                adopted.edit().metadata.finalizers.get_or_insert_default().push(JOB_TRACKING_FINALIZER.into());
                self.workload.plan.update(key, pod, &adopted.into_json(), self.workload.cx);
            }
        }
        let awaited = Vec::from_iter(
            self.pods.iter().filter(|(_, pod)| self.delays_replacement(pod)).map(|(_, pod)| self.pending_index(pod)),
        );
        let missing = desired.saturating_sub(kept + awaited.len()).min(MAX_PLAN_COMMANDS);
        busy.extend(awaited.into_iter().flatten());
        if missing > 0 && self.has_backed_off()? {
            for index in self.next_indexes(missing, busy)? {
                if !self.create_pod(index) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Deletes a surplus pod without counting it as failed.
    fn delete_surplus_pod(&mut self, key: &Key, pod: &Record) {
        if !self.workload.has_budget() {
            return;
        }
        let mut untracked = pod.clone();
        untracked.header.finalizers.retain(|finalizer| finalizer != JOB_TRACKING_FINALIZER);
        let finalizers = Value::from(untracked.header.finalizers.clone());
        let untrack = |pod: &mut Value| meta::set(pod, &["metadata", "finalizers"], finalizers);
        if let Some(deletion) = write::delete_with(key, &untracked, self.workload.cx, untrack) {
            self.workload.push(deletion, "SuccessfulDelete", &format!("Deleted pod: {}", key.name));
        }
    }

    /// Returns whether the backoff for the failures since the last success has elapsed, and requeues the Job if not.
    fn has_backed_off(&mut self) -> Result<bool, DecodeError> {
        let pods = || self.pods.iter().map(|(_, pod)| pod);
        let ended = || pods().filter(|pod| PodHeader::new(pod).is_finished() && pod.header.deletion_ms == 0);
        let success = ended().filter(|pod| has_succeeded(pod)).map(|pod| pod.revision).max();
        let failures = Vec::from_iter(ended().filter(|pod| Some(pod.revision) > success));
        match failures.iter().max_by_key(|pod| pod.revision) {
            Some(last) if self.workload.spec().backoff_limit_per_index.is_none() => {
                let retry_at_ms = policy::retry_at_ms(last, failures.len(), self.workload.cx.now_ms())?;
                Ok(self.workload.plan.is_due(retry_at_ms, self.workload.cx))
            }
            _ => Ok(true),
        }
    }

    /// Returns the lowest completion indexes that can start now, or `None` for each new pod of a non-indexed Job.
    fn next_indexes(&mut self, count: usize, mut busy: BTreeSet<usize>) -> Result<Vec<Option<usize>>, DecodeError> {
        let Some(end) = self.index_count else { return Ok(vec![None; count]) };
        for (index, (failures, pod)) in &self.retries {
            let retry_at_ms = policy::retry_at_ms(pod, *failures, self.workload.cx.now_ms())?;
            if !self.workload.plan.is_due(retry_at_ms, self.workload.cx) {
                busy.insert(*index);
            }
        }
        // Whole ranges are skipped at once, because a status can name two billion indexes in a few bytes.
        let all = std::iter::successors(Some(0), |index| {
            Some(self.failed_indexes.next_missing(self.completed_indexes.next_missing(index + 1)))
        })
        .take_while(|index| *index < end);
        let free = all.filter(|index| {
            !self.completed_indexes.contains(*index) && !self.failed_indexes.contains(*index) && !busy.contains(index)
        });
        Ok(free.map(Some).take(count).collect())
    }

    /// Creates a pod, for a completion index if the Job is indexed. Returns whether it was added to the plan.
    fn create_pod(&mut self, index: Option<usize>) -> bool {
        let job = &self.workload.key.name;
        let name = index.map_or_else(|| job.clone(), |index| format!("{job}-{index}"));
        let counts_per_index = self.workload.spec().backoff_limit_per_index.is_some();
        self.workload.create_pod(None, &format!("{name}-"), |pod| {
            pod.metadata.finalizers.get_or_insert_default().push(JOB_TRACKING_FINALIZER.into());
            let Some(index) = index else { return };
            set_completion_index(pod, index, name);
            if counts_per_index {
                let failures = self.retries.get(&index).map_or(0, |(failures, _)| *failures);
                typed::set_annotation(&mut pod.metadata, INDEX_FAILURE_COUNT, failures.to_string());
            }
        })
    }

    fn finish(mut self) -> ReconcilePlan {
        let ready = self.active.iter().filter(|(_, pod)| PodHeader::new(pod).is_ready()).count();
        let terminating = self.pods.iter().filter(|(_, pod)| is_terminating(pod)).count();
        let counts_per_index = self.workload.spec().backoff_limit_per_index.is_some();
        let status = &mut self.workload.status;
        status.ready = Some(typed::int32(ready));
        status.terminating = Some(typed::int32(terminating));
        status.active = typed::nonzero(self.active.len());
        status.succeeded = typed::nonzero(self.succeeded);
        status.failed = typed::nonzero(self.failed);
        status.completed_indexes = Some(self.completed_indexes.text()).filter(|text| !text.is_empty());
        status.failed_indexes = counts_per_index.then(|| self.failed_indexes.text());
        status.uncounted_terminated_pods = Some(UncountedTerminatedPods::default());
        let writes = self.status_writes.and(self.workload.status_update());
        if !writes.is_empty() {
            self.workload.plan.writes.push_status(Some(writes));
        }
        self.workload.plan
    }
}

/// Gives a pod of an Indexed Job its hostname and exposes its index as a label, an annotation and a variable.
fn set_completion_index(pod: &mut Pod, index: usize, hostname: String) {
    const VARIABLE: &str = "JOB_COMPLETION_INDEX";
    workload::set_label(&mut pod.metadata, COMPLETION_INDEX, &index.to_string());
    typed::set_annotation(&mut pod.metadata, COMPLETION_INDEX, index.to_string());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(hostname);
    let label = ObjectFieldSelector { field_path: format!("metadata.labels['{COMPLETION_INDEX}']"), api_version: None };
    let source = EnvVarSource { field_ref: Some(label), ..EnvVarSource::default() };
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        let variables = container.env.get_or_insert_default();
        if variables.iter().all(|variable| variable.name != VARIABLE) {
            variables.push(EnvVar { name: VARIABLE.into(), value: None, value_from: Some(source.clone()) });
        }
    }
}
