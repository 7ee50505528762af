//! Finds the applications that do not work, and the cause of each, for the status, `hactl why` and the console.
//!
//! It reads only objects, Events and [`Observations`]. It probes nothing, and names logs without reading them.
//!
//! **Invariants:** the JSON of an entry reveals nothing of another namespace, and of a Secret only what visitors see.
//! The exception is that a Service which is granted to a route has no ready endpoint.
//! An Event only explains a failure that the current objects confirm, because it outlives its cause. The body of a
//! steady pod is not parsed, except for a few of each Service. Work that can grow faster than the stored objects is
//! charged to a budget.

mod budget;
mod builtin;
mod certificates;
mod findings;
mod first_seen;
mod gateways;
mod kinds;
mod nodes;
mod pods;
mod report;
mod routes;
#[cfg(test)]
mod tests;
mod volumes;
mod workloads;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim};
use objects::kinds::event_fields;
use objects::typed::{self, DecodeError, items, text};
use problem::Code;
use problem::Severity::{Degraded, Notice, Warning};
use state::resource::{AUTOSCALERS, CLAIMS, EVENTS, PODS, STORAGE_CLASSES};
use state::{Key, Record, Resource, Revision, State};

use self::budget::Budget;
pub use self::builtin::replacements;
pub use self::certificates::Certificate;
pub use self::findings::{
    Finding, FullMessages, SITE_NOTICES, blocks_new_pods, full_messages, problems, site_notices, supersedes,
};
pub use self::first_seen::FirstSeen;
pub use self::kinds::{group_of, resource_of, runs_pods, subject_of};
pub use self::report::{Cause, Entry, Link, LogSource, RequestRate, Target};
pub use self::workloads::RESOURCES as WORKLOAD_RESOURCES;
use self::workloads::Workloads;
use crate::object::event::EventType;
use crate::object::header::{ClaimHeader, EventHeader, PodHeader};
use crate::object::record;

/// Maximum number of Events that are read about one object.
const MAX_EVENTS: usize = 32;
/// Maximum number of characters that are searched in the message of an Event.
const MAX_EVENT_CHARS: usize = 4096;
/// Time that a controller gets for a volume, for the first metrics of new pods, or for a new Gateway or route.
const CONTROLLER_GRACE_MS: i64 = 60_000;

/// Request rates by the key of their Service.
pub type RequestRates = BTreeMap<Key, RequestRate>;

/// What a master knows in addition to the stored objects.
#[derive(Debug, Default)]
pub struct Observations {
    /// The rates of the Services that have had requests.
    pub rates: RequestRates,
    /// The TLS Secrets that hactl serves, by their key. Other Secrets are only checked for existence.
    pub certificates: BTreeMap<Key, Certificate>,
    /// A host that a certificate lacks, by the keys of the Ingress or Gateway and of the Secret.
    pub missing_hosts: BTreeMap<(Key, Key), String>,
}

/// Returns an entry for each workload, pod without a workload, Ingress, Gateway, route, Service, claim and autoscaler
/// that is not being deleted, and for each deleted claim that a pod still uses, the most severe first.
/// `now_ms` is Unix time.
/// Pods and Jobs that failed long ago have none.
///
/// The cost is proportional to the size of the cluster.
/// Once a namespace has used up its budget, its remaining objects get the warning `NotDiagnosed`.
pub fn diagnose(state: &State, observations: &Observations, now_ms: i64) -> Vec<Entry> {
    let cluster = Cluster::new(state, None, observations, now_ms);
    let workloads = workloads::diagnose(&cluster);
    let mut entries = routes::diagnose(&cluster, &workloads);

    for (key, claim) in cluster.list(CLAIMS) {
        let diagnose = || or_unreadable(key, diagnose_claim(&cluster, key, claim));
        let mut entry = cluster.budget.entry(key, claim.body.len(), diagnose);
        entry.covered_by = workloads.blocking_claims.contains(key).then_some("pods");
        entries.push(entry);
    }

    for (key, claim) in state.list(CLAIMS, None).filter(|(key, claim)| deleted_claim_user(state, key, claim).is_some())
    {
        let diagnose = || Entry::new(key, "Terminating", deletion_cause(&cluster, key, claim));
        entries.push(cluster.budget.entry(key, claim.body.len(), diagnose));
    }

    for (key, autoscaler) in cluster.list(AUTOSCALERS) {
        let diagnose = || or_unreadable(key, diagnose_autoscaler(&cluster, key, autoscaler, &workloads));
        entries.push(cluster.budget.entry(key, autoscaler.body.len(), diagnose));
    }

    entries.extend(workloads.into_entries());
    entries.sort_by_cached_key(|entry| (Reverse(entry.severity()), entry.namespace.clone(), entry.name.clone()));
    entries
}

/// Diagnoses an object for which [`diagnose`] had no entry: one that is owned, deleted, long failed, or newer.
///
/// The cost is proportional to the object's pods, the Events of its namespace and the number of nodes.
pub fn diagnose_object(state: &State, key: &Key, now_ms: i64) -> Entry {
    let too_new = || {
        let remedy = format!("Run `hactl why {}` again in a few seconds", kinds::arguments(key));
        let cause = Cause::new(Code::NotDiagnosed, "It did not exist at the time of the last diagnosis", remedy);
        Entry::new(key, "", Some(cause.with_severity(Notice)))
    };
    let Some(stored) = state.get(key) else { return too_new() };

    let observations = Observations::default();
    let cluster = Cluster::new(state, Some(&key.namespace), &observations, now_ms);
    cluster.budget.entry(key, stored.body.len(), || {
        if key.resource == "pods" {
            let cause = pods::cause(&cluster, key, stored).or_else(|| deletion_cause(&cluster, key, stored));
            return Entry::new(key, "", cause);
        }
        match deletion_cause(&cluster, key, stored) {
            Some(cause) => Entry::new(key, "", Some(cause)),
            None if workloads::is_workload(key) => workloads::diagnose_one(&cluster, key, stored),
            None => too_new(),
        }
    })
}

/// Returns a notice for an object that is being deleted, and a warning once that takes long.
fn deletion_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    let deletion_ms = stored.header.deletion_ms;
    if deletion_ms == 0 {
        return None;
    }

    if let Some(pod) = deleted_claim_user(cluster.state, key, stored) {
        let message = format!(
            "Claim {} is deleted, but pod {}/{} still uses it. The claim ends with that pod, and its data with it",
            key.name, pod.namespace, pod.name
        );
        let remedy = format!(
            "To keep the data, run `hactl cluster undo pvc {} -n {}`, or set the reclaim policy of PersistentVolume {} to \
             Retain. Only then run `hactl delete {}`",
            key.name,
            key.namespace,
            ClaimHeader::new(stored).volume_name(),
            kinds::arguments(pod)
        );
        let cause = Cause::new(Code::StuckTerminating, message, remedy).about(key);
        return Some(cause.with_severity(Warning).since_ms(deletion_ms.min(cluster.now_ms)));
    }

    let remedy =
        format!("Find what holds it in the finalizers and Events of `hactl describe {}`", kinds::arguments(key));
    let cause = Cause::new(Code::StuckTerminating, format!("The deleted {} has not ended", subject_of(key)), remedy);
    let is_stuck = cluster.elapsed_ms(deletion_ms) > pods::SLOW_MS;
    Some(cause.with_severity(if is_stuck { Warning } else { Notice }).since_ms(deletion_ms.min(cluster.now_ms)))
}

/// Returns a pod that holds a deleted claim, and is not being deleted itself.
fn deleted_claim_user<'a>(state: &'a State, key: &'a Key, claim: &Record) -> Option<&'a Key> {
    if state::Resource::of(key) != CLAIMS || claim.header.deletion_ms == 0 {
        return None;
    }
    let mut users = crate::storage::pods_using(state, key);
    users.find(|(_, pod)| pod.header.deletion_ms == 0).map(|(pod, _)| pod)
}

/// The state at one time, with an index of its Events.
struct Cluster<'a> {
    state: &'a State,
    observations: &'a Observations,
    failed_nodes: Vec<nodes::FailedNode<'a>>,
    now_ms: i64,
    budget: Budget,
    /// The Events that can explain a failure, newest first, by their namespace and the UID of their object.
    events: BTreeMap<(&'a str, &'a str), Vec<&'a Record>>,
}

/// The parts of an Event that explain a failure.
struct Evidence {
    reason: String,
    message: String,
    field_path: String,
    last_seen_ms: i64,
    revision: Revision,
}

impl<'a> Cluster<'a> {
    /// Indexes the Events of `namespace`, or of all namespaces.
    fn new(state: &'a State, namespace: Option<&str>, observations: &'a Observations, now_ms: i64) -> Self {
        let mut events = BTreeMap::<_, Vec<&Record>>::new();
        for (key, event) in state.list(EVENTS, namespace) {
            let is_relevant = event.header.fields.get(event_fields::TYPE) == Some(EventType::Warning.as_str())
                || matches!(
                    EventHeader::new(event).reason(),
                    "Killing" | "Pulling" | "Pulled" | "FailedBinding" | "ExternalProvisioning"
                );
            if is_relevant && let Some(uid) = event.header.fields.get(event_fields::INVOLVED_UID) {
                events.entry((key.namespace.as_str(), uid)).or_default().push(event);
            }
        }

        for about_one in events.values_mut() {
            about_one.sort_by_key(|event| Reverse(event.revision));
            about_one.truncate(MAX_EVENTS);
        }
        Self { state, observations, failed_nodes: nodes::failed(state), now_ms, budget: Budget::default(), events }
    }

    /// Iterates over the objects of a resource that are not being deleted.
    fn list(&self, resource: Resource<'_>) -> impl Iterator<Item = (&'a Key, &'a Record)> + use<'a> {
        let all = self.state.list(resource, None).map(|(key, stored)| (key, &**stored));
        all.filter(|(_, stored)| stored.header.deletion_ms == 0)
    }

    /// Returns the readable Events about an object that have one of `reasons`, newest first.
    fn events(&self, key: &Key, object: &Record, reasons: &[&str]) -> Vec<Evidence> {
        let read = |stored: &&Record| {
            let event = record::decode_or_skip::<Event>(stored)?;
            Some(Evidence {
                reason: event.reason.unwrap_or_default(),
                message: event.message?.chars().take(MAX_EVENT_CHARS).collect(),
                field_path: event.involved_object.field_path.unwrap_or_default(),
                last_seen_ms: stored.header.fields.get(event_fields::LAST_SEEN)?.parse().ok()?,
                revision: stored.revision,
            })
        };
        let all = self.events.get(&(key.namespace.as_str(), object.header.uid.as_str())).into_iter().flatten();
        let relevant = all.filter(|event| reasons.contains(&EventHeader::new(event).reason()));
        relevant.take_while(|event| self.budget.spend(key, event.body.len())).filter_map(read).collect()
    }

    fn elapsed_ms(&self, since_ms: i64) -> i64 {
        self.now_ms.saturating_sub(since_ms)
    }
}

/// Returns the first of the most severe causes.
fn worst(causes: impl IntoIterator<Item = Cause>) -> Option<Cause> {
    causes.into_iter().min_by_key(|cause| Reverse(cause.problem.severity))
}

/// The message leaves out the error, which may quote the object.
fn unreadable(key: &Key) -> Cause {
    let remedy = format!("Write it again from its manifest: `kubectl replace -n {} -f FILE`", key.namespace);
    Cause::new(Code::NotDiagnosed, format!("The stored {} cannot be read", subject_of(key)), remedy)
}

fn or_unreadable(key: &Key, entry: Result<Entry, DecodeError>) -> Entry {
    entry.unwrap_or_else(|_| Entry::new(key, "", Some(unreadable(key))))
}

fn diagnose_claim(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Result<Entry, DecodeError> {
    let status = record::decode::<PersistentVolumeClaim>(stored)?.status.unwrap_or_default();
    let size = status.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
    let facts = [text(&status.phase), size.map_or("", |size| &size.0), ClaimHeader::new(stored).storage_class()];
    let summary = Vec::from_iter(facts.into_iter().filter(|fact| !fact.is_empty())).join(", ");
    Ok(Entry::new(key, summary, claim_cause(cluster, key, stored)))
}

/// A claim that waits for its first pod has no cause.
fn claim_cause(cluster: &Cluster<'_>, key: &Key, stored: &Record) -> Option<Cause> {
    let claim = ClaimHeader::new(stored);
    if claim.is_bound() {
        return None;
    }

    let cause = |why: &str, remedy: String| {
        Cause::new(Code::UnboundClaim, format!("Claim {} has no volume: {why}", key.name), remedy).about(key)
    };
    if !claim.is_pending() {
        let remedy = "Create that PersistentVolume again from its manifest: `kubectl apply -f FILE`";
        return Some(cause(&format!("PersistentVolume {} is lost", claim.volume_name()), remedy.into()));
    }

    let created_ms = stored.header.creation_ms;
    let class = claim.storage_class();
    if !class.is_empty() && cluster.state.get(&STORAGE_CLASSES.key("", class)).is_none() {
        let remedy = missing_class_remedy(cluster, key);
        return Some(cause(&format!("StorageClass {class} does not exist"), remedy).since_ms(created_ms));
    }

    let remedy = format!(
        "Repair the provisioner of its class, or create a PersistentVolume that matches `kubectl get {} -o yaml`",
        kinds::arguments(key)
    );
    if let Some(event) = cluster.events(key, stored, &["ProvisioningFailed", "FailedBinding", "VolumeMismatch"]).first()
    {
        return Some(cause(&event.message, remedy).since_ms(created_ms));
    }

    let requested = cluster.events(key, stored, &["ExternalProvisioning"]).pop()?;
    let is_late = cluster.elapsed_ms(created_ms) > CONTROLLER_GRACE_MS;
    Some(cause(&requested.message, remedy).since_ms(created_ms).with_severity(if is_late { Warning } else { Notice }))
}

/// A StatefulSet would create a deleted claim again from its template, which is immutable.
fn missing_class_remedy(cluster: &Cluster<'_>, claim: &Key) -> String {
    let mut source = "its manifest";
    let mut deletion = format!("`kubectl delete {}`", kinds::arguments(claim));
    if let Some((set, pod)) = stateful_user(cluster, claim) {
        source = "volumeClaimTemplates in the StatefulSet's manifest";
        deletion = format!(
            "`kubectl delete {} --cascade=orphan`, `kubectl delete {}`, {deletion}",
            kinds::arguments(set),
            kinds::arguments(&pod)
        );
    }
    format!(
        "Create that StorageClass. Or, while the claim is Pending, give {source} a class from \
         `kubectl get storageclasses`, and run {deletion} and `kubectl apply -n {} -f FILE`",
        claim.namespace
    )
}

/// Returns the StatefulSet and its pod for which a claim was created. Such a claim is named `TEMPLATE-POD`.
fn stateful_user<'a>(cluster: &Cluster<'a>, claim: &Key) -> Option<(&'a Key, Key)> {
    claim.name.match_indices('-').find_map(|(position, _)| {
        let pod = PODS.key(&claim.namespace, &claim.name[position + 1..]);
        let owner = workloads::owner(cluster, &pod)?;
        let is_used = PodHeader::new(cluster.state.get(&pod)?).claim_names().any(|name| name == claim.name);
        (is_used && owner.resource == "statefulsets").then_some((owner, pod))
    })
}

fn diagnose_autoscaler(
    cluster: &Cluster<'_>,
    key: &Key,
    stored: &Record,
    workloads: &Workloads<'_>,
) -> Result<Entry, DecodeError> {
    let HorizontalPodAutoscaler { spec, status, .. } = record::decode(stored)?;
    let status = status.unwrap_or_default();
    let target = &spec.scale_target_ref;
    let workload = Key::new("apps", format!("{}s", target.kind.to_lowercase()), &key.namespace, &target.name);
    let causes = items(&status.conditions).iter().filter_map(|condition| {
        let (code, remedy) = match (condition.type_.as_str(), condition.status.as_str(), text(&condition.reason)) {
            (_, _, "ScalingDisabled") => return None,
            ("AbleToScale", "False", _) => (Code::CannotScale, format!("Correct scaleTargetRef: {}", kinds::edit(key))),
            ("ScalingActive", "False", "FailedGetResourceMetric") => {
                let command =
                    format!("kubectl set resources {} --requests=RESOURCE=AMOUNT", kinds::arguments(&workload));
                (Code::CannotScale, format!("Give each container a request for the measured resource: `{command}`"))
            }
            ("ScalingActive", "False", _) => (Code::CannotScale, format!("Correct its metrics: {}", kinds::edit(key))),
            ("ScalingLimited", "True", "TooManyReplicas") => (
                Code::TooManyReplicas,
                format!("Raise the maximum: {}", kinds::patch_spec(key, r#""maxReplicas":COUNT"#)),
            ),
            _ => return None,
        };
        let since_ms = typed::time_ms(&condition.last_transition_time).unwrap_or(stored.header.creation_ms);
        let awaits_metrics = condition.type_ == "ScalingActive" && cluster.elapsed_ms(since_ms) < CONTROLLER_GRACE_MS;
        let cause = Cause::new(code, text(&condition.message), remedy).since_ms(since_ms);
        Some(cause.with_severity(if awaits_metrics { Notice } else { Warning }))
    });

    let range = format!("{} to {}", spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let summary =
        format!("{}/{}: {range} pods, now {}", target.kind, target.name, status.current_replicas.unwrap_or(0));
    let failure = workloads.cause_of(&workload).filter(|cause| cause.problem.severity >= Degraded);
    Ok(match (worst(causes), failure) {
        (Some(cause), Some(failure)) => {
            Entry { covered_by: Some("pods"), ..Entry::new(key, summary, Some(cause.caused_by(failure))) }
        }
        (cause, _) => Entry::new(key, summary, cause),
    })
}
