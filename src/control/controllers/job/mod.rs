//! Jobs: pods until enough of them have succeeded, or too many have failed.
//!
//! **Invariant:** a pod has a finalizer until it is counted, and the count and the finalizer's removal are one command. So each
//! is counted exactly once, whoever deletes it and whichever leader dies; `uncountedTerminatedPods` stays empty.

mod indexes;
mod policy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use objects::meta;
use serde_json::{Value, json};
use state::{Command, Event, Key, Record, State};

use super::keys_of;
use super::workload::{self, Owned, Workload};
use crate::budget::PLAN_COMMANDS_MAX;
use crate::emit::{self, Notice};
use crate::json::Condition;
use crate::{Context, Plan, Row, grants, json, record};
use indexes::Indexes;
use policy::{Action, End};

pub const JOBS: (&str, &str) = ("batch", "jobs");
const TRACKING: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// How often a pod's index had failed before it.
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// Of the pods that one command counts.
const COUNTED_BYTES_MAX: usize = 1 << 20;
/// That the node of a terminating pod falls silent wakes no Job.
const ENDING_AGAIN: Duration = Duration::from_secs(5);

pub const ROW: Row = Row { name: "job", watches: &[JOBS, ("", "pods")], keys, plan, resync };

/// Whether its Job has yet to count the pod.
pub fn is_tracked(pod: &Record) -> bool {
    pod.header.finalizers.iter().any(|finalizer| finalizer == TRACKING)
}

pub fn is_finished(job: &Record) -> bool {
    !emit::field(job, "finished").is_empty()
}

/// Whether it is tracked, and no Job will count it.
fn is_abandoned(root: &State, key: &Key, pod: &Record) -> bool {
    let job = || {
        root.get(
            root.by_uid(emit::controller_of(pod)?)
                .filter(|job| job.resource == JOBS.1 && job.namespace == key.namespace)?,
        )
    };
    is_tracked(pod) && job().is_none_or(|job| job.header.deletion_ms != 0 || is_finished(job))
}

fn keys(root: &State, event: &Event) -> Vec<Key> {
    let mut keys = workload::keys(root, event, JOBS);
    match (event.key.resource.as_str(), &event.old, &event.new) {
        ("pods", _, Some(pod)) if is_abandoned(root, &event.key, pod) => keys.push(event.key.clone()),
        ("jobs", Some(job), _) if emit::changes(event, |job| (job.header.deletion_ms, is_finished(job))) => {
            keys.extend(
                emit::controlled(root, &job.header.uid, "pods")
                    .filter(|(_, pod)| is_tracked(pod))
                    .map(|(key, _)| key.clone()),
            );
        }
        _ => {}
    }
    keys
}

fn resync(root: &State) -> Vec<Key> {
    let abandoned = root.list("", "pods", None).filter(|(key, pod)| is_abandoned(root, key, pod));
    abandoned.map(|(key, _)| key.clone()).chain(keys_of(root, JOBS.0, JOBS.1)).collect()
}

struct Job<'a> {
    own: Workload<'a>,
    pods: Vec<Owned<'a>>,
    active: Vec<Owned<'a>>,
    /// `completions`, where it is indexed.
    indexes: Option<usize>,
    succeeded: usize,
    failed: usize,
    done: Indexes,
    lost: Indexes,
    /// Why a pod fails the whole Job.
    fatal: Option<String>,
    /// Indexes that have failed and may be tried again: how often, and their last pod.
    retries: BTreeMap<usize, (usize, &'a Record)>,
    /// What is written together with the status.
    counted: Command,
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    if key.resource == "pods" {
        let pod = root.get(key).filter(|pod| is_abandoned(root, key, pod));
        return Plan {
            commands: pod.and_then(|pod| emit::drop_finalizer(key, pod, TRACKING)).into_iter().collect(),
            ..Plan::default()
        };
    }
    let Some(own) = Workload::read(root, key, "job-controller", cx).filter(Workload::is_alive) else {
        return Plan::default();
    };
    if is_finished(own.present) {
        return expire(own);
    }
    if !matches!(json::text(&own.object, "spec.managedBy"), "" | "kubernetes.io/job-controller") {
        return Plan::default();
    }
    let mut job = Job::read(own);
    let runs = job.begin();
    let all_counted = job.count_ended();
    match job.end() {
        Some(end) => job.wind_up(&end),
        None if all_counted => job.staff(runs),
        None => {}
    }
    job.finish()
}

/// `ttlSecondsAfterFinished`, but not before those have begun that start after it.
fn expire(mut own: Workload<'_>) -> Plan {
    let ended_ms = json::condition(&own.object, emit::field(own.present, "finished"))
        .and_then(|end| json::time_ms(end, "lastTransitionTime"));
    if let Some((ended_ms, seconds)) = ended_ms.zip(json::int(&own.object, "spec.ttlSecondsAfterFinished"))
        && own.plan.is_due(ended_ms + seconds * 1000, own.cx)
    {
        if emit::field(own.present, "finished") == "Complete" && super::startorder::is_awaited(own.root, own.key) {
            own.plan.look_again(workload::RETRY);
        } else {
            own.plan.commands.extend(emit::delete_after_dependents(own.key, own.present, own.cx));
        }
    }
    own.plan
}

fn has_succeeded(pod: &Record) -> bool {
    emit::field(pod, "status.phase") == "Succeeded"
}

fn is_terminating(pod: &Record) -> bool {
    pod.header.deletion_ms != 0 && emit::may_run(pod)
}

impl<'a> Job<'a> {
    fn read(mut own: Workload<'a>) -> Self {
        let pods = own.claim(("", "pods"), |_| true);
        let (status, completions) = (&own.object["status"], json::size(&own.object, "spec.completions"));
        Self {
            active: pods.iter().filter(|(_, pod)| emit::is_active(pod)).copied().collect(),
            pods,
            indexes: (own.object["spec"]["completionMode"] == "Indexed").then_some(completions),
            succeeded: json::size(status, "succeeded"),
            failed: json::size(status, "failed"),
            done: Indexes::parse(json::text(status, "completedIndexes"), completions),
            lost: Indexes::parse(json::text(status, "failedIndexes"), completions),
            fatal: None,
            retries: BTreeMap::new(),
            counted: Command::default(),
            own,
        }
    }

    /// The pod's index, while that is still to be worked on.
    fn open_index(&self, pod: &Record) -> Option<usize> {
        let index = pod.header.labels.get(INDEX)?.parse().ok()?;
        (index < self.indexes? && !self.done.contains(index) && !self.lost.contains(index)).then_some(index)
    }

    /// Whether a pod that is being deleted keeps its place, and may still succeed.
    fn is_awaited(&self, pod: &Record) -> bool {
        is_terminating(pod)
            && (self.own.object["spec"]["podReplacementPolicy"] == "Failed" || grants::is_exclusive(pod))
    }

    fn with_status(&mut self, command: Option<Command>) {
        self.counted = emit::told(std::mem::take(&mut self.counted), command);
    }

    /// With an Event of this kind and reason, where it is news.
    fn set(&mut self, condition: &Condition<'_>, event: Option<(&str, &str)>) {
        let Workload { root, object, component, cx, .. } = &mut self.own;
        if json::set_condition(object, condition, "lastProbeTime", &cx.time())
            && let Some((kind, reason)) = event
        {
            let said = emit::notice(root, object, &Notice { component, kind, reason, message: condition.message }, cx);
            self.with_status(said);
        }
    }

    /// Whether it may have pods. Its deadline counts from when it last began to.
    fn begin(&mut self) -> bool {
        let (kind, suspended) = ("Suspended", json::flag(&self.own.object, "spec.suspend"));
        if suspended {
            self.set(
                &Condition { kind, status: "True", reason: "JobSuspended", message: "Job suspended" },
                Some(("Normal", "Suspended")),
            );
            json::remove(&mut self.own.object, "status.startTime");
        } else if json::condition(&self.own.object, kind).is_some() {
            self.set(
                &Condition { kind, status: "False", reason: "JobResumed", message: "Job resumed" },
                Some(("Normal", "Resumed")),
            );
        }
        let runs = !suspended && self.own.may_start(!self.pods.is_empty());
        if runs {
            meta::set_absent(&mut self.own.object, &["status", "startTime"], self.own.cx.time().into());
        }
        runs
    }

    /// Whether that were all.
    fn count_ended(&mut self) -> bool {
        let mut ended = self.pods.clone();
        ended.retain(|(_, pod)| is_tracked(pod) && !emit::is_active(pod) && !self.is_awaited(pod));
        ended.sort_by_key(|(_, pod)| (!has_succeeded(pod), pod.created));
        let made = BTreeSet::from_iter(
            self.pods
                .iter()
                .filter(|(_, pod)| is_tracked(pod))
                .filter_map(|(_, pod)| Some((self.open_index(pod)?, pod.created))),
        );
        let is_over = [false, true]
            .map(|succeeds| json::condition_status(&self.own.object, End::conditions(succeeds)[0]) == "True");
        let mut bytes = 0;
        for (key, pod) in ended {
            if has_succeeded(pod) {
                self.succeeded += 1;
                self.open_index(pod).into_iter().for_each(|index| self.done.insert(index));
            } else if !is_over[1] {
                let is_followed = |index| made.range((index, pod.created + 1)..(index + 1, 0)).next().is_some();
                if !self.count_failure(pod, is_over[0] || self.open_index(pod).is_some_and(is_followed)) {
                    continue;
                }
            }
            self.with_status(emit::drop_finalizer(key, pod, TRACKING));
            bytes += pod.body.len() + pod.managed_fields.len();
            if bytes > COUNTED_BYTES_MAX {
                break;
            }
        }
        self.succeeded = self.indexes.map_or(self.succeeded, |_| self.done.count());
        bytes <= COUNTED_BYTES_MAX
    }

    /// False: not yet. With `backoffLimitPerIndex` the pod is its index's memory, until that `is_passed_on` to the next.
    fn count_failure(&mut self, pod: &'a Record, is_passed_on: bool) -> bool {
        let object = record::parse(pod);
        let action = policy::action(&self.own.object, &object);
        let weight = usize::from(action != Action::Ignore);
        let limit = self.own.object["spec"]["backoffLimitPerIndex"].as_u64();
        if let Action::FailJob(why) = action {
            self.fatal.get_or_insert(why);
        } else if let Some((index, limit)) = self.open_index(pod).zip(limit).filter(|_| !is_passed_on) {
            let failures = weight.saturating_add(meta::annotation(&object, FAILURES).parse().unwrap_or(0));
            if action != Action::FailIndex && failures as u64 <= limit {
                self.retries.insert(index, (failures, pod));
                return false;
            }
            self.lost.insert(index);
        }
        self.failed += weight;
        true
    }

    /// Ends its pods, and then says that it is over. A pod on a silent node is not waited for.
    fn wind_up(&mut self, End { succeeds, reason, message }: &End) {
        let [known, over] = End::conditions(*succeeds).map(|kind| Condition { kind, status: "True", reason, message });
        let was_known = json::condition_status(&self.own.object, known.kind) == "True";
        self.set(&known, None);
        self.active.iter().filter(|_| was_known).for_each(|pod| self.own.delete(*pod));
        let is_heard =
            |pod: &Record| self.own.root.get(&Key::node(&pod.header.node)).is_some_and(|node| emit::is_ready(node));
        if self
            .pods
            .iter()
            .any(|(_, pod)| if is_terminating(pod) { is_heard(pod) } else { is_tracked(pod) || emit::is_active(pod) })
        {
            return self.own.plan.look_again(ENDING_AGAIN);
        }
        self.pods.clear();
        self.set(&over, Some(if *succeeds { ("Normal", "Completed") } else { ("Warning", reason) }));
        if *succeeds {
            json::set(&mut self.own.object, "status.completionTime", self.own.cx.time().into());
        }
    }

    /// Brings the number of its pods to what is left to do.
    fn staff(&mut self, runs: bool) {
        let spec = &self.own.object["spec"];
        let left = match spec["completions"].is_null() {
            _ if !runs => 0,
            // Of a work queue: one that has succeeded has found it empty.
            true if self.succeeded > 0 => self.active.len(),
            true => usize::MAX,
            false => json::size(spec, "completions").saturating_sub(self.succeeded),
        };
        let (wanted, mut busy, mut kept) = (left.min(json::size(spec, "parallelism")), BTreeSet::new(), 0);
        self.active.sort_by_key(|(_, pod)| (!emit::is_ready(pod), pod.header.node.is_empty(), pod.created));
        for (key, pod) in self.active.clone() {
            if kept == wanted
                || (self.indexes.is_some() && !self.open_index(pod).is_some_and(|index| busy.insert(index)))
            {
                self.dismiss(key, pod);
                continue;
            }
            kept += 1;
            if !is_tracked(pod) && self.own.has_room() {
                let mut adopted = record::parse(pod);
                json::list(&mut adopted, "metadata.finalizers").push(TRACKING.into());
                self.own.plan.commands.extend(emit::update(key, pod, &adopted));
            }
        }
        let awaited = Vec::from_iter(
            self.pods.iter().filter(|(_, pod)| self.is_awaited(pod)).map(|(_, pod)| self.open_index(pod)),
        );
        let missing = wanted.saturating_sub(kept + awaited.len()).min(PLAN_COMMANDS_MAX);
        busy.extend(awaited.into_iter().flatten());
        if missing > 0 && self.has_backed_off() {
            for index in self.next_indexes(missing, busy) {
                let pod = self.new_pod(index);
                if !self.own.create(("", "pods"), pod) {
                    break;
                }
            }
        }
    }

    /// Deletes a pod that is not wanted, uncounted.
    fn dismiss(&mut self, key: &Key, pod: &Record) {
        let mut untracked = pod.clone();
        untracked.header.finalizers.retain(|finalizer| finalizer != TRACKING);
        let untrack = |pod: &mut Value| json::list(pod, "metadata.finalizers").retain(|one| one != TRACKING);
        if let Some(command) =
            self.own.has_room().then(|| emit::delete_with(key, &untracked, self.own.cx, untrack)).flatten()
        {
            self.own.push(command, "SuccessfulDelete", &format!("Deleted pod: {}", key.name));
        }
    }

    /// After the failures since the last success.
    fn has_backed_off(&mut self) -> bool {
        let ended =
            || self.pods.iter().map(|(_, pod)| pod).filter(|pod| emit::is_finished(pod) && pod.header.deletion_ms == 0);
        let success = ended().filter(|pod| has_succeeded(pod)).map(|pod| pod.revision).max();
        let failures = Vec::from_iter(ended().filter(|pod| Some(pod.revision) > success));
        let last = failures
            .iter()
            .max_by_key(|pod| pod.revision)
            .filter(|_| self.own.object["spec"]["backoffLimitPerIndex"].is_null());
        last.is_none_or(|last| self.own.plan.is_due(policy::retry_ms(last, failures.len()), self.own.cx))
    }

    /// The lowest that are due; `None` for each pod of a Job without indexes.
    fn next_indexes(&mut self, count: usize, mut busy: BTreeSet<usize>) -> Vec<Option<usize>> {
        let Some(end) = self.indexes else { return vec![None; count] };
        let resting = self
            .retries
            .iter()
            .filter(|(_, (failures, pod))| !self.own.plan.is_due(policy::retry_ms(pod, *failures), self.own.cx));
        busy.extend(resting.map(|(index, _)| index));
        // Whole runs are skipped at once: a status can name two billion indexes in a few bytes.
        let all = std::iter::successors(Some(0), |index| Some(self.lost.skip(self.done.skip(index + 1))))
            .take_while(|index| *index < end);
        all.filter(|index| !self.done.contains(*index) && !self.lost.contains(*index) && !busy.contains(index))
            .map(Some)
            .take(count)
            .collect()
    }

    fn new_pod(&mut self, index: Option<usize>) -> Value {
        let name = index.map_or_else(|| self.own.key.name.clone(), |index| format!("{}-{index}", self.own.key.name));
        let mut pod = self.own.pod(None, &format!("{name}-"));
        json::list(&mut pod, "metadata.finalizers").push(TRACKING.into());
        let Some(index) = index else { return pod };
        pod["spec"]["hostname"] = name.into();
        for place in ["metadata.labels", "metadata.annotations"] {
            json::set_entry(&mut pod, place, INDEX, index.to_string().into());
        }
        if !self.own.object["spec"]["backoffLimitPerIndex"].is_null() {
            let failures = self.retries.get(&index).map_or(0, |(failures, _)| *failures);
            json::set_entry(&mut pod, "metadata.annotations", FAILURES, failures.to_string().into());
        }
        let from = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{INDEX}']")}});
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
        self.own.count(&[("ready", ready), ("terminating", terminating)], &counts);
        let per_index = !self.own.object["spec"]["backoffLimitPerIndex"].is_null();
        let status = &mut self.own.object["status"];
        status["completedIndexes"] = json!(Some(self.done.text()).filter(|text| !text.is_empty()));
        status["failedIndexes"] = json!(per_index.then(|| self.lost.text()));
        status["uncountedTerminatedPods"] = json!({});
        self.with_status(emit::update(self.own.key, self.own.present, &self.own.object));
        self.own.plan.commands.push_status((!self.counted.ops.is_empty()).then_some(self.counted));
        self.own.plan
    }
}
