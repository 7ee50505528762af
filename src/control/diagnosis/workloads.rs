//! Finds why a workload does not work. Its pods decide, not its counts: the old pods of a stuck rollout are all Ready.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use objects::typed;
use serde::Deserialize;
use state::{Key, Record};

use super::Severity::{Failing, Waiting, Warning};
use super::budget::not_diagnosed;
use super::{CONTROLLER_GRACE_MS, Cause, Cluster, Entry, pods, unreadable, worst};
use crate::controllers::apps::start_order::{self, STARTED};
use crate::object::header::{JobHeader, JobOutcome, PodHeader};
use crate::object::{query, record};

/// The groups and resources of workloads. An owner precedes what it creates.
pub const RESOURCES: [(&str, &str); 7] = [
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("", "replicationcontrollers"),
    ("apps", "statefulsets"),
    ("apps", "daemonsets"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
];
/// Maximum number of pods that are parsed for one workload.
const MAX_INSPECTED_PODS: usize = 16;

/// The diagnosis of all workloads, and what that of other objects needs from it.
#[derive(Default)]
pub(super) struct Workloads<'a> {
    pub entries: Vec<Entry>,
    /// The pod templates of each namespace.
    pub templates: BTreeMap<&'a str, Vec<Template>>,
    /// The claims of the pods that are reported for an unbound claim.
    pub blocking_claims: BTreeSet<Key>,
}

/// The labels that a workload gives its pods.
pub(super) struct Template {
    pub labels: BTreeMap<String, String>,
    /// The workload's index in [`Workloads::entries`].
    pub entry: usize,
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
    desired_number_scheduled: usize,
    last_successful_time: Option<Time>,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
}

impl Workload {
    /// Returns the message of a condition, if it has this status.
    fn condition(&self, kind: &str, status: &str) -> Option<&str> {
        let found = self.status.conditions.iter().find(|one| one.r#type == kind && one.status == status);
        found.map(|condition| condition.message.as_str())
    }
}

type Objects<'a> = Vec<(&'a Key, &'a Record)>;

pub(super) fn diagnose<'a>(cluster: &Cluster<'a>) -> Workloads<'a> {
    let mut all = Workloads::default();
    // The UIDs of the objects whose dependents an entry covers.
    let mut owners = BTreeSet::new();
    for (group, resource) in RESOURCES {
        for (key, stored) in cluster.list(group, resource) {
            let is_covered = !owners.insert(stored.header.uid.as_str());
            let controller = query::controller_of(stored);
            if is_covered || (resource == "jobs" && controller.is_some_and(|owner| owners.contains(owner))) {
                continue;
            }
            let sets =
                if resource == "deployments" { children(cluster, stored, ("apps", "replicasets")) } else { Vec::new() };
            owners.extend(sets.iter().map(|&(_, set)| set.header.uid.as_str()));

            if !cluster.budget.spend(key, stored.body.len()) {
                all.entries.push(not_diagnosed(key));
                continue;
            }
            let Some(workload) = record::typed::<Workload>(stored) else {
                all.entries.push(Entry::new(key, "", Some(unreadable())));
                continue;
            };
            // Another controller, such as Argo Rollouts, keeps empty ReplicaSets as its history.
            if resource == "replicasets" && controller.is_some() && workload.spec.replicas == Some(0) {
                continue;
            }

            let entry = cluster.budget.entry(key, 0, || match resource {
                "cronjobs" => Entry::new(key, "", cron_job_cause(cluster, key, stored, &workload)),
                "jobs" => Entry::new(key, "", job_cause(cluster, key, stored)),
                _ => {
                    let mut pods = children(cluster, stored, ("", "pods"));
                    for (_, set) in sets {
                        pods.extend(children(cluster, set, ("", "pods")));
                    }
                    diagnose_replicas(cluster, key, stored, &workload, pods)
                }
            });
            let labels = workload.spec.template.metadata.labels.unwrap_or_default();
            all.templates.entry(&key.namespace).or_default().push(Template { labels, entry: all.entries.len() });
            all.entries.push(entry);
        }
    }

    for (key, pod) in cluster.list("", "pods") {
        // Another controller, such as that of a pipeline, keeps finished pods as its history.
        let is_covered = |owner| owners.contains(owner) || PodHeader::new(pod).is_finished();
        if !query::controller_of(pod).is_some_and(is_covered) {
            all.entries.push(cluster.budget.entry(key, 0, || Entry::new(key, "", pods::cause(cluster, key, pod))));
        }
    }

    for Entry { namespace, cause, .. } in &all.entries {
        if let Some(Cause { reason: "UnboundClaim", pod: Some(name), .. }) = cause
            && let Some(pod) = cluster.state.get(&Key::new("", "pods", namespace, name))
        {
            let names = PodHeader::new(pod).claim_names();
            all.blocking_claims.extend(names.map(|name| Key::new("", "persistentvolumeclaims", namespace, name)));
        }
    }
    all
}

/// Returns the objects of a resource that `owner` controls, newest first.
fn children<'a>(cluster: &Cluster<'a>, owner: &'a Record, resource: (&'a str, &'a str)) -> Objects<'a> {
    let found = query::controlled_by(cluster.state, &owner.header.uid, resource);
    let mut found = Vec::from_iter(found.map(|(key, child)| (key, &**child)));
    found.sort_by_key(|(_, child)| Reverse(child.created));
    found
}

/// Returns the worst cause among pods that are ordered newest first.
fn worst_pod(cluster: &Cluster<'_>, mut pods: Objects<'_>) -> Option<Cause> {
    pods.retain(|(_, pod)| !pods::is_steady(cluster, pod));
    // Both ends are kept, so that many starting pods do not hide an old one that fails.
    if pods.len() > MAX_INSPECTED_PODS {
        pods.drain(MAX_INSPECTED_PODS / 2..pods.len() - MAX_INSPECTED_PODS / 2);
    }
    worst(pods.into_iter().filter_map(|(key, pod)| pods::cause(cluster, key, pod)))
}

fn rejection(message: &str) -> Cause {
    let is_quota = message.contains("exceeded quota") || message.contains("failed quota");
    Failing.because(if is_quota { "Quota" } else { "Rejected" }, message)
}

/// Returns why a controller could not create an object, unless it has created one since.
fn failed_create(cluster: &Cluster<'_>, key: &Key, owner: &Record, created: &Objects<'_>) -> Option<Cause> {
    let events = cluster.events(key, owner, &["FailedCreate"]);
    let event = events.first()?;
    // Revisions would be too exact: one plan can create some pods after it has recorded the rejection of others.
    let is_current = created.iter().all(|(_, child)| child.header.creation_ms <= event.last_seen_ms);
    is_current.then(|| rejection(&event.message))
}

/// Returns what a workload with `hactl.io/start-after` waits for.
fn start_order_cause(cluster: &Cluster<'_>, stored: &Record, workload: &Workload) -> Option<Cause> {
    let waiting = workload.status.conditions.iter().find(|one| one.r#type == STARTED && one.status == "False")?;
    let is_blocked = waiting.reason == start_order::CIRCULAR || waiting.message.contains(start_order::NOT_FOUND);
    let severity = match cluster.elapsed_ms(stored.header.creation_ms) {
        age_ms if is_blocked && age_ms > CONTROLLER_GRACE_MS => Failing,
        age_ms if age_ms > pods::SLOW_MS => Warning,
        _ => Waiting,
    };
    Some(severity.because("StartOrder", &waiting.message))
}

/// Returns the cause of a workload that lacks pods for no known reason. It is a warning once nothing has happened to
/// its pods for a long time.
fn missing_pods(cluster: &Cluster<'_>, stored: &Record, pods: &Objects<'_>) -> Cause {
    let changes = pods.iter().flat_map(|(_, pod)| {
        [pod.header.creation_ms, pod.header.deletion_ms, PodHeader::new(pod).ready_since_ms().unwrap_or(0)]
    });
    let is_slow = cluster.elapsed_ms(changes.fold(stored.header.creation_ms, i64::max)) > pods::SLOW_MS;
    let (severity, reason) = if is_slow { (Warning, "SlowStart") } else { (Waiting, pods::STARTING) };
    severity.because(reason, "Its controller has not created all pods yet")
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
    let is_active = |pod: &Record| PodHeader::new(pod).is_active() && !PodHeader::new(pod).is_lost();
    let active = pods.iter().filter(|(_, pod)| is_active(pod)).count();
    let ready = pods.iter().filter(|(_, pod)| is_active(pod) && PodHeader::new(pod).is_ready()).count();

    let mut causes = Vec::from_iter(workload.condition("ReplicaFailure", "True").map(rejection));
    if active < desired {
        causes.extend(failed_create(cluster, key, stored, &pods));
    }
    if active == 0 && workload.spec.replicas != Some(0) {
        causes.extend(start_order_cause(cluster, stored, workload));
    }
    let unexplained = (ready < desired).then(|| missing_pods(cluster, stored, &pods));

    // A pod that was evicted, lost or deleted matters only while it has no replacement.
    let is_stopped = |pod: &Record| pod.header.deletion_ms != 0 && PodHeader::new(pod).is_finished();
    pods.retain(|(_, pod)| is_active(pod) || (active < desired && !is_stopped(pod)));
    if let Some(mut cause) = worst_pod(cluster, pods) {
        if ready == 0 && cause.severity == Warning {
            cause.severity = Failing;
        }
        causes.push(cause);
    }

    causes.extend(workload.condition("Progressing", "False").map(|message| Failing.because("StuckRollout", message)));
    Entry::new(key, format!("{ready} of {desired} pods Ready"), worst(causes).or(unexplained))
}

fn job_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    if JobHeader::new(stored).outcome() == Some(JobOutcome::Complete) {
        return None;
    }
    let Some(job) = record::typed::<Workload>(stored) else { return Some(unreadable()) };
    let mut pods = children(cluster, stored, ("", "pods"));
    pods.retain(|(_, pod)| pod.header.deletion_ms == 0);

    if let Some(message) = job.condition("Failed", "True") {
        return worst(worst_pod(cluster, pods).into_iter().chain([Failing.because("JobFailed", message)]));
    }
    if job.spec.suspend {
        return None;
    }

    // Earlier attempts do not matter while a later one runs.
    if pods.iter().any(|(_, pod)| PodHeader::new(pod).is_ready()) {
        pods.retain(|(_, pod)| PodHeader::new(pod).is_active());
        return worst_pod(cluster, pods);
    }
    let obstacle = start_order_cause(cluster, stored, &job).or_else(|| failed_create(cluster, key, stored, &pods));
    obstacle
        .or_else(|| if pods.is_empty() { Some(missing_pods(cluster, stored, &pods)) } else { worst_pod(cluster, pods) })
}

/// A CronJob fails from a failed run until the next successful one, also while another run is in progress.
fn cron_job_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record, cron_job: &Workload) -> Option<Cause> {
    if cron_job.spec.suspend {
        return None;
    }

    let jobs = children(cluster, stored, ("batch", "jobs"));
    let running = jobs.iter().rfind(|(_, job)| !JobHeader::new(job).is_finished());
    // The history limit may have removed the successful Job.
    let succeeded_ms = typed::time_ms(&cron_job.status.last_successful_time);
    let finished = jobs.iter().find(|(_, job)| JobHeader::new(job).is_finished());
    let finished = finished.filter(|(_, job)| Some(job.header.creation_ms) >= succeeded_ms);

    let causes = running.into_iter().chain(finished).filter_map(|(key, job)| job_cause(cluster, key, job));
    worst(failed_create(cluster, key, stored, &jobs).into_iter().chain(causes))
}
