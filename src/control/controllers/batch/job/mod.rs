//! The Job controller, which runs pods until enough have succeeded or too many have failed. Counterpart of
//! `pkg/controller/job`.
//!
//! **Invariant:** a pod has the tracking finalizer until it is counted, and one command both counts it and removes the
//! finalizer. Each pod is therefore counted exactly once, despite deletions and leader changes, and
//! `uncountedTerminatedPods` stays empty.

mod pods;
mod policy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::typed::{self, DecodeError, PartialObjectMetadata};
use serde_json::Value;
use state::resource::{JOBS, PODS};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::controllers::apps::start_order;
use crate::controllers::apps::workload::{self, WorkloadReconciler};
use crate::controllers::keys_of;
use crate::controllers::range_set::RangeSet;
use crate::object::budget::MAX_PLAN_COMMANDS;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::event::EventType;
use crate::object::header::{JOB_TRACKING_FINALIZER, JobHeader, JobOutcome, NodeHeader, PodHeader, PodPhase};
use crate::object::{json, query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch, timers};
use pods::{ActivePod, JobPodIndex, JobPodInputs, UncountedPod};
use policy::{JobTerminationDecision, PodFailureAction};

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
                .filter(|job| Resource::of(job) == JOBS && job.namespace == key.namespace)?,
        )
    };
    PodHeader::new(pod).is_tracked_by_job()
        && job().is_none_or(|job| job.header.deletion_ms != 0 || JobHeader::new(job).is_finished())
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let mut keys = workload::keys(state, event, JOBS);
    match (Resource::of(&event.key), &event.old, &event.new) {
        (PODS, _, Some(pod)) if is_abandoned(state, &event.key, pod) => keys.push(event.key.clone()),
        (JOBS, Some(job), _)
            if query::changes(event, |job| (job.header.deletion_ms, JobHeader::new(job).is_finished())) =>
        {
            keys.extend(
                query::controlled_by(state, &job.header.uid, PODS)
                    .filter(|(_, pod)| PodHeader::new(pod).is_tracked_by_job())
                    .map(|(key, _)| key.clone()),
            );
        }
        _ => {}
    }
    keys
}

fn resync(state: &State) -> Vec<Key> {
    let abandoned = state.list(PODS, None).filter(|(key, pod)| is_abandoned(state, key, pod));
    abandoned.map(|(key, _)| key.clone()).chain(keys_of(state, JOBS)).collect()
}

struct JobReconciler<'a, 'b> {
    workload: WorkloadReconciler<'a, Job>,
    pods: &'b JobPodIndex,
    /// The number for `status.terminating`.
    terminating: usize,
    /// The Job's `spec.completions` if it is an Indexed Job.
    index_count: Option<usize>,
    succeeded: usize,
    failed: usize,
    completed_indexes: RangeSet,
    failed_indexes: RangeSet,
    /// The Job's failure message, which is set if a failed pod matched a `FailJob` rule.
    fail_job_message: Option<String>,
    /// The failed indexes that may be retried, each with its failure count and its last pod.
    retries: BTreeMap<usize, (usize, &'a Record)>,
    /// The writes that are applied atomically with the Job's status update.
    status_writes: WriteBatch,
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    if key.resource == PODS.name {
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

    let spec = workload.spec();
    let inputs = JobPodInputs {
        rule: workload.claim_rule(),
        index_count: (spec.completion_mode.as_deref() == Some("Indexed")).then_some(typed::size(spec.completions)),
        waits_for_failure: spec.pod_replacement_policy.as_deref() == Some("Failed"),
    };
    let indexes = workload.indexes();
    indexes.read::<JobPodIndex, _>(inputs, |pods, inputs| JobReconciler::new(workload, pods, inputs).reconcile())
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

/// Returns a pod's completion index if it is valid for an Indexed Job with `index_count` completions.
fn completion_index(pod: &Record, index_count: Option<usize>) -> Option<usize> {
    let end = index_count?;
    pod.header.labels.get(COMPLETION_INDEX)?.parse().ok().filter(|index| *index < end)
}

impl<'a, 'b> JobReconciler<'a, 'b> {
    fn new(workload: WorkloadReconciler<'a, Job>, pods: &'b JobPodIndex, inputs: &JobPodInputs) -> Self {
        let status = &workload.status;
        let completions = typed::size(workload.spec().completions);
        let indexes = |text: Option<&str>| RangeSet::parse(text.unwrap_or(""), completions);
        Self {
            pods,
            terminating: pods.terminating.len(),
            index_count: inputs.index_count,
            succeeded: typed::size(status.succeeded),
            failed: typed::size(status.failed),
            completed_indexes: indexes(status.completed_indexes.as_deref()),
            failed_indexes: indexes(status.failed_indexes.as_deref()),
            fail_job_message: None,
            retries: BTreeMap::new(),
            status_writes: WriteBatch::default(),
            workload,
        }
    }

    fn reconcile(mut self) -> Result<ReconcilePlan, DecodeError> {
        self.workload.claim_indexed(&self.pods.claimed)?;
        if !self.workload.is_alive() {
            return Ok(self.finish());
        }

        let may_run = self.sync_start()?;
        let all_counted = self.count_finished_pods()?;
        match self.termination() {
            Some(termination) => self.terminate(&termination),
            None if all_counted => self.manage_pods(may_run)?,
            None => {}
        }
        Ok(self.finish())
    }

    /// Returns the pod's completion index if that index has neither completed nor finally failed.
    fn pending_index(&self, pod: &Record) -> Option<usize> {
        completion_index(pod, self.index_count)
            .filter(|index| !self.completed_indexes.contains(*index) && !self.failed_indexes.contains(*index))
    }

    fn with_status(&mut self, intent: Option<WriteBatch>) {
        self.status_writes = std::mem::take(&mut self.status_writes).and(intent);
    }

    fn has_condition(&self, kind: &str) -> bool {
        conditions::is_true(&self.workload.status.conditions, kind)
    }

    /// Sets a condition on the Job. If it changed, also records an Event of the given type, reason and message.
    fn set_condition(&mut self, condition: &StatusConditionFields<'_>, event: Option<(EventType, &str, &str)>) {
        let now = self.workload.cx.now;
        let Some(changed) = conditions::set(&mut self.workload.status.conditions, condition, now) else { return };
        changed.last_probe_time = Some(typed::time(now));
        let event = event.and_then(|(event_type, reason, message)| self.workload.event(event_type, reason, message));
        self.with_status(event);
    }

    /// Updates the Suspended condition and `status.startTime`, and returns whether the Job may run pods. The active
    /// deadline counts from the last start or resume.
    fn sync_start(&mut self) -> Result<bool, DecodeError> {
        let kind = "Suspended";
        let suspended = self.workload.spec().suspend == Some(true);
        if suspended {
            self.set_condition(
                &StatusConditionFields {
                    kind,
                    status: ConditionStatus::True,
                    reason: "JobSuspended",
                    message: "Job suspended",
                },
                Some((EventType::Normal, "Suspended", "Job suspended")),
            );
            self.workload.status.start_time = None;
        } else if conditions::find(&self.workload.status.conditions, kind).is_some() {
            self.set_condition(
                &StatusConditionFields {
                    kind,
                    status: ConditionStatus::False,
                    reason: "JobResumed",
                    message: "Job resumed",
                },
                Some((EventType::Normal, "Resumed", "Job resumed")),
            );
        }
        let may_run = !suspended && self.workload.may_start(self.pods.total > 0)?;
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
        let state = self.workload.state;
        let pods = self.pods;
        let [has_failed, has_met_criteria] =
            [false, true].map(|succeeds| self.has_condition(JobTerminationDecision::conditions(succeeds)[0]));
        let mut bytes = 0;
        for UncountedPod { key, .. } in &pods.uncounted {
            let Some(pod) = state.get(key) else { continue };
            if has_succeeded(pod) {
                self.succeeded += 1;
                if let Some(index) = self.pending_index(pod) {
                    self.completed_indexes.insert(index);
                }
            } else if !has_met_criteria {
                let is_followed = |index| pods.has_successor(index, pod);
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
            status: ConditionStatus::True,
            reason,
            message,
        });
        let was_known = self.has_condition(known.kind);
        self.set_condition(&known, None);
        if was_known {
            self.workload.delete_all(self.pods.active.iter().map(|pod| pod.key.clone()));
        }

        if self.waits_for_pods() {
            return self.workload.plan.requeue_after(TERMINATION_POLL_INTERVAL);
        }
        self.terminating = 0;
        let event = if *succeeds {
            (EventType::Normal, "Completed", "Job completed")
        } else {
            (EventType::Warning, over.reason, over.message)
        };
        self.set_condition(&over, Some(event));
        if *succeeds {
            self.workload.status.completion_time = Some(typed::time(self.workload.cx.now));
        }
    }

    /// Returns whether a pod is active, is terminating on a Ready node, or has stopped without being counted.
    fn waits_for_pods(&self) -> bool {
        let state = self.workload.state;
        let pods = self.pods;
        let mut nodes = pods.terminating.iter().filter_map(|key| state.get(&Key::node(&state.get(key)?.header.node)));
        !pods.active.is_empty()
            || nodes.any(|node| NodeHeader::new(node).is_ready())
            || pods.uncounted.iter().any(|pod| !pods.terminating.contains(&pod.key))
    }

    /// Creates or deletes pods to match the Job's parallelism and remaining completions. Upstream: `manageJob`.
    fn manage_pods(&mut self, may_run: bool) -> Result<(), DecodeError> {
        let spec = self.workload.spec();
        let left = match spec.completions {
            _ if !may_run => 0,
            // In a work queue Job, a successful pod means that the queue is empty.
            None if self.succeeded > 0 => self.pods.active.len(),
            None => usize::MAX,
            completions => typed::size(completions).saturating_sub(self.succeeded),
        };
        let desired = left.min(typed::size(spec.parallelism));
        let kept = if self.keeps_all_pods(desired) { self.pods.active.len() } else { self.select_pods(desired)? };

        let missing = desired.saturating_sub(kept + self.pods.awaited).min(MAX_PLAN_COMMANDS);
        if missing > 0 && self.workload.has_budget() && self.has_backed_off()? {
            for index in self.next_indexes(missing)? {
                if !self.create_pod(index) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns whether [`Self::select_pods`] would change no pod, without reading any.
    fn keeps_all_pods(&self, desired: usize) -> bool {
        let active = self.pods.active.len();
        let indexes = &self.pods.active_indexes;
        let each_has_a_pending_index = indexes.count() == active
            && self.completed_indexes.intersection_count(&indexes.ranges) == 0
            && self.failed_indexes.intersection_count(&indexes.ranges) == 0;
        active <= desired && self.pods.untracked == 0 && (self.index_count.is_none() || each_has_a_pending_index)
    }

    /// Keeps and tracks at most `desired` active pods, one for each pending index, and deletes the others. Returns the
    /// number of kept pods, which is incomplete if the plan is full.
    fn select_pods(&mut self, desired: usize) -> Result<usize, DecodeError> {
        let state = self.workload.state;
        let pods = self.pods;
        let mut busy = BTreeSet::new();
        let mut kept = 0;
        for ActivePod { key, .. } in &pods.active {
            if !self.workload.has_budget() {
                break;
            }
            let Some(pod) = state.get(key) else { continue };
            if kept == desired
                || (self.index_count.is_some() && !self.pending_index(pod).is_some_and(|index| busy.insert(index)))
            {
                self.delete_surplus_pod(key, pod);
                continue;
            }
            kept += 1;
            if !PodHeader::new(pod).is_tracked_by_job() {
                let mut adopted = record::read::<PartialObjectMetadata>(pod)?;
                adopted.edit().metadata.finalizers.get_or_insert_default().push(JOB_TRACKING_FINALIZER.into());
                self.workload.plan.update(key, pod, &adopted.into_json(), self.workload.cx);
            }
        }
        Ok(kept)
    }

    /// Deletes a surplus pod without counting it as failed.
    fn delete_surplus_pod(&mut self, key: &Key, pod: &Record) {
        let mut untracked = pod.clone();
        untracked.header.finalizers.retain(|finalizer| finalizer != JOB_TRACKING_FINALIZER);
        let finalizers = Value::from(untracked.header.finalizers.clone());
        let untrack = |pod: &mut Value| json::set(pod, "metadata.finalizers", finalizers);
        if let Some(deletion) = write::delete_with(key, &untracked, self.workload.cx, untrack) {
            self.workload.push(deletion, "SuccessfulDelete", &format!("Deleted pod: {}", key.name));
        }
    }

    /// Returns whether the backoff for the failures since the last success has elapsed, and requeues the Job if not.
    fn has_backed_off(&mut self) -> Result<bool, DecodeError> {
        let failures = Vec::from_iter(self.pods.recent_failures().take(policy::MAX_BACKOFF_FAILURES));
        match failures.first().and_then(|key| self.workload.state.get(key)) {
            Some(last) if self.workload.spec().backoff_limit_per_index.is_none() => {
                let retry_at_ms = policy::retry_at_ms(last, failures.len(), self.workload.cx.now_ms())?;
                Ok(self.workload.plan.is_due(retry_at_ms, self.workload.cx))
            }
            _ => Ok(true),
        }
    }

    /// Returns the lowest completion indexes that can start now, or `None` for each new pod of a non-indexed Job.
    fn next_indexes(&mut self, count: usize) -> Result<Vec<Option<usize>>, DecodeError> {
        let Some(end) = self.index_count else { return Ok(vec![None; count]) };
        let mut backing_off = RangeSet::default();
        for (index, (failures, pod)) in &self.retries {
            let retry_at_ms = policy::retry_at_ms(pod, *failures, self.workload.cx.now_ms())?;
            if !self.workload.plan.is_due(retry_at_ms, self.workload.cx) {
                backing_off.insert(*index);
            }
        }

        let active = &self.pods.active_indexes.ranges;
        let awaited = &self.pods.awaited_indexes.ranges;
        let taken = [&self.completed_indexes, &self.failed_indexes, active, awaited, &backing_off];
        let mut free = Vec::new();
        let mut index = 0;
        while index < end && free.len() < count {
            // Whole ranges are skipped at once, because a status can name two billion indexes in a few bytes.
            let next = taken.iter().fold(index, |index, set| set.next_missing(index));
            if next == index {
                free.push(Some(index));
            }
            index = next.max(index + 1);
        }
        Ok(free)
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
        let counts_per_index = self.workload.spec().backoff_limit_per_index.is_some();
        let status = &mut self.workload.status;
        status.ready = Some(typed::int32(self.pods.ready));
        status.terminating = Some(typed::int32(self.terminating));
        status.active = typed::nonzero(self.pods.active.len());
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
