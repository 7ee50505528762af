//! Finds why a workload does not work. Its pods decide, not its counts: the old pods of a stuck rollout are all Ready.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use objects::kinds::Role;
use objects::typed;
use problem::Code;
use problem::Severity::{Degraded, Notice, Outage, Warning};
use serde::Deserialize;
use state::resource::{
    CLAIMS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use state::{Key, Record, Resource};

use super::budget::not_diagnosed;
use super::{CONTROLLER_GRACE_MS, Cause, Cluster, Entry, kinds, pods, unreadable, worst};
use crate::context::QuotaMessage;
use crate::controllers::apps::start_order::{self, STARTED};
use crate::object::header::{JobHeader, JobOutcome, PodHeader};
use crate::object::{query, record};

/// The groups and resources of workloads. An owner precedes what it creates.
pub const RESOURCES: [Resource<'static>; 7] =
    [DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS, JOBS];
/// Maximum number of pods that are parsed for one workload.
const MAX_INSPECTED_PODS: usize = 16;
/// Maximum number of objects that are searched for a replica of an operator's pod.
const MAX_INSPECTED_DEPENDENTS: usize = 64;
/// A pod or Job that failed longer ago than this is diagnosed only on request.
const FAILURE_TTL_MS: i64 = 24 * 3_600_000;

/// The diagnosis of all workloads, and what that of other objects needs from it.
#[derive(Default)]
pub(super) struct Workloads<'a> {
    entries: Vec<Entry>,
    /// The paused Deployments.
    paused: Vec<&'a Key>,
    /// The indexes in `entries`.
    indexes: BTreeMap<&'a Key, usize>,
    /// The pod templates of each namespace.
    pub templates: BTreeMap<&'a str, Vec<Template<'a>>>,
    /// The claims of the pods that are reported for an unbound claim.
    pub blocking_claims: BTreeSet<Key>,
}

impl<'a> Workloads<'a> {
    fn add(&mut self, key: &'a Key, entry: Entry) {
        self.indexes.insert(key, self.entries.len());
        self.entries.push(entry);
    }

    /// Returns the entries. Pauses are added only now, so that routes and autoscalers do not take one for a cause.
    pub fn into_entries(mut self) -> Vec<Entry> {
        for key in &self.paused {
            if let Some(&index) = self.indexes.get(key) {
                report_pause(key, &mut self.entries[index]);
            }
        }
        self.entries
    }

    /// Returns the cause in the entry of a workload, or of a pod without one.
    pub fn cause_of(&self, key: &Key) -> Option<&Cause> {
        self.entries[*self.indexes.get(key)?].cause.as_ref()
    }
}

/// The labels that a workload gives its pods.
pub(super) struct Template<'a> {
    pub labels: BTreeMap<String, String>,
    pub workload: &'a Key,
}

/// The fields that are read from any kind of workload. The API omits counts that are 0.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Workload {
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    replicas: Option<usize>,
    suspend: bool,
    paused: bool,
    template: PartialTemplate,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PartialTemplate {
    metadata: ObjectMeta,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    observed_generation: Option<i64>,
    desired_number_scheduled: usize,
    last_successful_time: Option<Time>,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
    last_transition_time: Option<Time>,
}

impl Condition {
    /// Gives `cause` the time of this condition.
    fn date(&self, mut cause: Cause) -> Cause {
        cause.problem.since = self.last_transition_time.as_ref().map(|time| time.0.as_second());
        cause
    }
}

impl Workload {
    /// Returns whether its controller has yet to see the latest change.
    fn has_new_spec(&self, stored: &Record) -> bool {
        self.status.observed_generation.is_some_and(|observed| observed < stored.header.generation)
    }

    /// Returns a condition, if it has this status.
    fn condition(&self, kind: &str, status: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|one| one.r#type == kind && one.status == status)
    }
}

type Objects<'a> = Vec<(&'a Key, &'a Record)>;

pub(super) fn diagnose<'a>(cluster: &Cluster<'a>) -> Workloads<'a> {
    let mut all = Workloads::default();
    // The UIDs of the objects whose dependents an entry covers.
    let mut owners = BTreeSet::new();
    for resource in RESOURCES {
        for (key, stored) in cluster.list(resource) {
            let is_covered = !owners.insert(stored.header.uid.as_str());
            let controller = query::controller_of(stored);
            if is_covered || (resource == JOBS && controller.is_some_and(|owner| owners.contains(owner))) {
                continue;
            }
            owners.extend(replica_sets(cluster, key, stored).into_iter().map(|(_, set)| set.header.uid.as_str()));

            if !cluster.budget.spend(key, stored.body.len()) {
                all.add(key, not_diagnosed(key));
                continue;
            }
            let Some(workload) = record::typed::<Workload>(stored) else {
                all.add(key, Entry::new(key, "", Some(unreadable(key))));
                continue;
            };
            // Another controller, such as Argo Rollouts, keeps empty ReplicaSets as its history.
            if resource == REPLICA_SETS && controller.is_some() && workload.spec.replicas == Some(0) {
                continue;
            }

            let failed_ms =
                workload.condition("Failed", "True").and_then(|one| typed::time_ms(&one.last_transition_time));
            if !is_history(cluster, failed_ms) {
                all.add(key, cluster.budget.entry(key, 0, || entry_of(cluster, key, stored, &workload)));
            }
            if workload.spec.paused {
                all.paused.push(key);
            }
            let labels = workload.spec.template.metadata.labels.unwrap_or_default();
            all.templates.entry(&key.namespace).or_default().push(Template { labels, workload: key });
        }
    }

    for (key, pod) in cluster.list(PODS) {
        // Another controller, such as that of a pipeline, keeps finished pods as its history.
        let is_covered = |owner| owners.contains(owner) || PodHeader::new(pod).is_finished();
        if query::controller_of(pod).is_some_and(is_covered) {
            continue;
        }
        let entry = cluster.budget.entry(key, 0, || Entry::new(key, "", single_pod_cause(cluster, key, pod)));
        let since_ms = entry.cause.as_ref().and_then(|cause| cause.problem.since).map(|since_s| since_s * 1000);
        if !PodHeader::new(pod).is_finished() || !is_history(cluster, since_ms) {
            all.add(key, entry);
        }
    }

    for Entry { namespace, cause, .. } in &all.entries {
        if let Some(Cause { problem, pod: Some(name), .. }) = cause
            && problem.code == Code::UnboundClaim
            && let Some(pod) = cluster.state.get(&PODS.key(namespace, name))
        {
            let names = PodHeader::new(pod).claim_names();
            all.blocking_claims.extend(names.map(|name| CLAIMS.key(namespace, name)));
        }
    }
    all
}

fn is_history(cluster: &Cluster<'_>, failed_ms: Option<i64>) -> bool {
    failed_ms.is_some_and(|failed_ms| cluster.elapsed_ms(failed_ms) > FAILURE_TTL_MS)
}

/// Diagnoses one workload, even if another owns it.
pub(super) fn diagnose_one(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Entry {
    let Some(workload) = record::typed::<Workload>(stored) else { return Entry::new(key, "", Some(unreadable(key))) };
    let mut entry = entry_of(cluster, key, stored, &workload);
    if workload.spec.paused {
        report_pause(key, &mut entry);
    }
    entry
}

/// Makes the pause the cause in the entry of a paused Deployment, unless something has failed.
fn report_pause(key: &Key, entry: &mut Entry) {
    if entry.severity() > Some(Notice) {
        return;
    }

    let message = "The Deployment is paused, so changes to its pod template are not rolled out";
    entry.cause = Some(Cause::new(Code::DeploymentPaused, message, resume(key)).about(key));
}

fn resume(key: &Key) -> String {
    format!("Resume it: `kubectl rollout resume {}`", kinds::arguments(key))
}

fn entry_of(cluster: &Cluster<'_>, key: &Key, stored: &Record, workload: &Workload) -> Entry {
    // No visitor waits for a Job.
    let batch_entry = |cause: Option<Cause>| Entry::new(key, "", cause.map(|cause| cause.at_most(Warning)));
    match key.resource.as_str() {
        "cronjobs" => batch_entry(cron_job_cause(cluster, key, stored, workload)),
        "jobs" => batch_entry(job_cause(cluster, key, stored)),
        _ => {
            let mut pods = children(cluster, stored, PODS);
            for (_, set) in replica_sets(cluster, key, stored) {
                pods.extend(children(cluster, set, PODS));
            }
            diagnose_replicas(cluster, key, stored, workload, pods)
        }
    }
}

/// Returns the cause of a pod without a workload. The other pods of an operator's object are its replicas.
fn single_pod_cause(cluster: &Cluster<'_>, key: &Key, pod: &Record) -> Option<Cause> {
    let cause = pods::cause(cluster, key, pod)?;
    let Some(owner) = query::controller_of(pod) else { return Some(cause) };
    let dependents = cluster.state.dependents(owner).take(MAX_INSPECTED_DEPENDENTS);
    let mut replicas = dependents.filter(|(other, _)| other.resource == "pods" && other.namespace == key.namespace);
    let has_replica = replicas.any(|(other, replica)| other != key && PodHeader::new(replica).is_ready());
    Some(if has_replica { cause.at_most(Degraded) } else { cause })
}

pub(super) fn is_workload(key: &Key) -> bool {
    RESOURCES.contains(&Resource::of(key))
}

/// Returns the workload that controls an object.
pub(super) fn owner<'a>(cluster: &Cluster<'a>, key: &Key) -> Option<&'a Key> {
    let owner = cluster.state.by_uid(query::controller_of(cluster.state.get(key)?)?)?;
    (owner.namespace == key.namespace && is_workload(owner)).then_some(owner)
}

/// Returns the object in which users change this one, such as the Deployment of a pod. It may be the object itself.
pub(super) fn top_owner<'a>(cluster: &Cluster<'a>, key: &'a Key) -> &'a Key {
    let parent = owner(cluster, key).unwrap_or(key);
    owner(cluster, parent).unwrap_or(parent)
}

/// Returns how to change a pod or a Job, whose spec is immutable, as the end of a sentence.
pub(super) fn recreate(key: &Key) -> String {
    let Key { namespace, .. } = key;
    format!(
        "change the manifest, and run `kubectl delete {}` and `kubectl apply -n {namespace} -f FILE`",
        kinds::arguments(key)
    )
}

fn replica_sets<'a>(cluster: &Cluster<'a>, key: &Key, stored: &'a Record) -> Objects<'a> {
    if key.resource == "deployments" { children(cluster, stored, REPLICA_SETS) } else { Vec::new() }
}

/// Returns the objects of a resource that `owner` controls, newest first.
fn children<'a>(cluster: &Cluster<'a>, owner: &'a Record, resource: Resource<'a>) -> Objects<'a> {
    let found = query::controlled_by(cluster.state, &owner.header.uid, resource);
    let mut found = Vec::from_iter(found.map(|(key, child)| (key, &**child)));
    found.sort_by_key(|(_, child)| Reverse(child.created));
    found
}

/// Returns the worst cause among pods that are ordered newest first.
fn worst_pod(cluster: &Cluster<'_>, pods: Objects<'_>) -> Option<Cause> {
    worst(inspect(cluster, pods).into_iter().map(|(_, cause)| cause))
}

/// Returns a sample of the pods that do not work, each with its cause.
fn inspect<'a>(cluster: &Cluster<'_>, mut pods: Objects<'a>) -> Vec<(&'a Record, Cause)> {
    pods.retain(|(key, pod)| !pods::is_steady(cluster, pod) || pods::node_problem(cluster, key, pod).is_some());
    // Both ends are kept, so that many starting pods do not hide an old one that fails.
    if pods.len() > MAX_INSPECTED_PODS {
        pods.drain(MAX_INSPECTED_PODS / 2..pods.len() - MAX_INSPECTED_PODS / 2);
    }
    pods.into_iter().filter_map(|(key, pod)| Some((pod, pods::cause(cluster, key, pod)?))).collect()
}

/// Explains the API's `message` with which the pods of the workload at `key` are rejected.
fn rejection(cluster: &Cluster<'_>, key: &Key, message: &str) -> Cause {
    if let Some(exceeded) = QuotaMessage::find(message)
        && let Some(resource) = exceeded.first_resource()
        && kinds::is_plain(&exceeded.quota)
        && kinds::is_plain(resource)
    {
        let quota = &exceeded.quota;
        let patch = format!(r#"'{{"spec":{{"hard":{{"{resource}":"LIMIT"}}}}}}'"#);
        let remedy = format!("Raise the quota: `kubectl patch resourcequota/{quota} -n {} -p {patch}`", key.namespace);
        return Cause::new(Code::QuotaExceeded, message, remedy);
    }

    let workload = top_owner(cluster, key);
    let commands = if workload.resource == "jobs" { recreate(workload) } else { kinds::edit(workload) };
    Cause::new(Code::FailedCreate, message, format!("Repair what the message names, or correct the pods: {commands}"))
}

/// Returns why a controller could not create an object, unless it has created one since.
fn failed_create(cluster: &Cluster<'_>, key: &Key, owner: &Record, created: &Objects<'_>) -> Option<Cause> {
    let events = cluster.events(key, owner, &["FailedCreate"]);
    let event = events.first()?;
    // Revisions would be too exact: one plan can create some pods after it has recorded the rejection of others.
    let is_current = created.iter().all(|(_, child)| child.header.creation_ms <= event.last_seen_ms);
    if is_current { Some(rejection(cluster, key, &event.message)) } else { None }
}

/// Returns what a workload with `hactl.io/start-after` waits for.
fn start_order_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record, workload: &Workload) -> Option<Cause> {
    let waiting = workload.condition(STARTED, "False")?;
    let is_blocked = waiting.reason == start_order::CIRCULAR
        || start_order::predecessors(cluster.state, key).iter().any(|other| cluster.state.get(other).is_none());
    let grace_ms = if is_blocked { CONTROLLER_GRACE_MS } else { pods::SLOW_MS };
    let severity = if cluster.elapsed_ms(stored.header.creation_ms) > grace_ms { Warning } else { Notice };

    let command = format!("kubectl annotate {} hactl.io/start-after-", kinds::arguments(key));
    let remedy = format!("Create or repair what it waits for, or let it start now: `{command}`");
    Some(waiting.date(Cause::new(Code::StartOrder, &waiting.message, remedy).with_severity(severity)))
}

/// Returns the cause of a workload that lacks pods for no known reason. It is a warning once nothing has happened to
/// its pods for a long time.
fn missing_pods(cluster: &Cluster<'_>, key: &Key, stored: &Record, workload: &Workload, pods: &Objects<'_>) -> Cause {
    let changes = pods.iter().flat_map(|(_, pod)| {
        [pod.header.creation_ms, pod.header.deletion_ms, PodHeader::new(pod).ready_since_ms().unwrap_or(0)]
    });
    let transitions = workload.status.conditions.iter().filter_map(|one| typed::time_ms(&one.last_transition_time));
    let changed_ms = changes.chain(transitions).fold(stored.header.creation_ms, i64::max);

    let is_late = cluster.elapsed_ms(changed_ms) > pods::SLOW_MS;
    let code = if is_late && !is_changing(cluster, key, stored, workload) { Code::SlowStart } else { Code::Starting };
    let remedy = if workload.spec.paused { resume(key) } else { kinds::read_events(key) };
    Cause::new(code, "Its controller has not created all pods yet", remedy).since_ms(changed_ms)
}

/// Returns whether the workload or one of its ReplicaSets has a new spec. Scaling records no time.
fn is_changing(cluster: &Cluster<'_>, key: &Key, stored: &Record, workload: &Workload) -> bool {
    let sets = replica_sets(cluster, key, stored).into_iter();
    let mut affordable = sets.take_while(|(_, set)| cluster.budget.spend(key, set.body.len()));
    workload.has_new_spec(stored)
        || affordable.any(|(_, set)| record::typed::<Workload>(set).is_some_and(|parsed| parsed.has_new_spec(set)))
}

/// Diagnoses a workload that keeps a number of pods running.
fn diagnose_replicas(
    cluster: &Cluster<'_>,
    key: &Key,
    stored: &Record,
    workload: &Workload,
    mut pods: Objects<'_>,
) -> Entry {
    let desired = workload.spec.replicas.unwrap_or(workload.status.desired_number_scheduled);
    let is_active = |pod: &Record| PodHeader::new(pod).is_active() && PodHeader::new(pod).role() != Role::Lost;
    let active = pods.iter().filter(|(_, pod)| is_active(pod)).count();
    let ready = pods.iter().filter(|(_, pod)| is_active(pod) && PodHeader::new(pod).is_ready()).count();

    let rejected = workload.condition("ReplicaFailure", "True");
    let mut causes = Vec::from_iter(rejected.map(|one| one.date(rejection(cluster, key, &one.message))));
    if active < desired {
        causes.extend(failed_create(cluster, key, stored, &pods));
    }
    if active == 0 && workload.spec.replicas != Some(0) {
        causes.extend(start_order_cause(cluster, key, stored, workload));
    }
    let unexplained = (ready < desired).then(|| missing_pods(cluster, key, stored, workload, &pods));

    // A pod that was evicted or deleted matters until it has a replacement, and a lost one until that is Ready.
    let newest = pods.iter().filter(|(_, pod)| is_active(pod)).map(|(_, pod)| pod.created).max();
    let is_stopped =
        |pod: &Record| PodHeader::new(pod).is_finished() && (pod.header.deletion_ms != 0 || Some(pod.created) < newest);
    let is_missed = |pod: &Record| ready < desired && PodHeader::new(pod).is_active();
    let has_steady_pod = pods.iter().any(|(_, pod)| is_active(pod) && pods::is_steady(cluster, pod));
    pods.retain(|(_, pod)| is_active(pod) || is_missed(pod) || (active < desired && !is_stopped(pod)));
    let inspected = inspect(cluster, pods);

    // A crash-looping pod is Ready between its crashes.
    let is_down = |cause: &Cause| cause.problem.severity == Outage;
    let is_ready = |pod: &Record| is_active(pod) && PodHeader::new(pod).is_ready();
    let serving = ready - inspected.iter().filter(|(pod, cause)| is_ready(pod) && is_down(cause)).count();
    let is_sample_down = inspected.iter().filter(|(_, cause)| is_down(cause)).count() == MAX_INSPECTED_PODS;
    let harm = if serving >= desired {
        Warning
    } else if serving == 0 || (is_sample_down && !has_steady_pod) {
        Outage
    } else {
        Degraded
    };

    let nodes = BTreeSet::from_iter(inspected.iter().flat_map(|(_, cause)| cause.nodes.clone()));
    causes.extend(inspected.into_iter().map(|(_, cause)| cause));
    if let Some(stuck) = workload.condition("Progressing", "False") {
        let remedy = format!("Return to the previous revision: `kubectl rollout undo {}`", kinds::arguments(key));
        causes.push(stuck.date(Cause::new(Code::ProgressDeadlineExceeded, &stuck.message, remedy)));
    }

    let cause = worst(causes).or(unexplained).map(|mut cause| {
        if !cause.nodes.is_empty() {
            cause.nodes = Vec::from_iter(nodes);
        }
        if cause.problem.severity == Notice { cause } else { cause.with_severity(harm) }
    });
    Entry::new(key, format!("{ready} of {desired} pods Ready"), cause)
}

fn job_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    if JobHeader::new(stored).outcome() == Some(JobOutcome::Complete) {
        return None;
    }
    let Some(job) = record::typed::<Workload>(stored) else { return Some(unreadable(key)) };
    let mut pods = children(cluster, stored, PODS);
    pods.retain(|(_, pod)| pod.header.deletion_ms == 0);

    if let Some(failed) = job.condition("Failed", "True") {
        let remedy =
            format!("{}. Then remove the Job: `kubectl delete {}`", kinds::read_events(key), kinds::arguments(key));
        let unexplained = failed.date(Cause::new(Code::JobFailed, &failed.message, remedy));
        return worst(worst_pod(cluster, pods).into_iter().chain([unexplained]));
    }
    if job.spec.suspend {
        return None;
    }

    // Earlier attempts do not matter while a later one runs.
    if pods.iter().any(|(_, pod)| PodHeader::new(pod).is_ready()) {
        pods.retain(|(_, pod)| PodHeader::new(pod).is_active());
        return worst_pod(cluster, pods);
    }
    let obstacle = start_order_cause(cluster, key, stored, &job).or_else(|| failed_create(cluster, key, stored, &pods));
    obstacle.or_else(|| {
        if pods.is_empty() { Some(missing_pods(cluster, key, stored, &job, &pods)) } else { worst_pod(cluster, pods) }
    })
}

/// A CronJob fails from a failed run until the next successful one, also while another run is in progress.
fn cron_job_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record, cron_job: &Workload) -> Option<Cause> {
    if cron_job.spec.suspend {
        return None;
    }

    let jobs = children(cluster, stored, JOBS);
    let running = jobs.iter().rfind(|(_, job)| !JobHeader::new(job).is_finished());
    // The history limit may have removed the successful Job.
    let succeeded_ms = typed::time_ms(&cron_job.status.last_successful_time);
    let finished = jobs.iter().find(|(_, job)| JobHeader::new(job).is_finished());
    let finished = finished.filter(|(_, job)| Some(job.header.creation_ms) >= succeeded_ms);

    let causes = running.into_iter().chain(finished).filter_map(|(key, job)| job_cause(cluster, key, job));
    worst(failed_create(cluster, key, stored, &jobs).into_iter().chain(causes))
}
