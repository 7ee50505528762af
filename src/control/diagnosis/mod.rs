//! Finds the applications that do not work, and the cause of each, for the web console.
//!
//! It reads only objects, Events and request rates. It probes nothing, and names logs without reading them.
//!
//! **Invariants:** an entry reveals nothing of another namespace, and no content of a Secret. An Event only explains a
//! failure that the current objects confirm, because it outlives its cause. The body of a steady pod is not parsed,
//! except for a few of each Service. Work that can grow faster than the stored objects is charged to a budget.

mod budget;
mod gateways;
mod pods;
mod report;
mod routes;
#[cfg(test)]
mod tests;
mod workloads;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim};
use objects::kinds::event_fields;
use objects::typed::{self, DecodeError, items, text};
use state::{Key, Record, Revision, State};

use self::Severity::{Failing, Waiting, Warning};
use self::budget::Budget;
pub use self::report::{Cause, Entry, Link, LogSource, RequestRate, Severity};
pub use self::workloads::RESOURCES as WORKLOAD_RESOURCES;
use crate::object::header::{ClaimHeader, EventHeader};
use crate::object::record;

/// Maximum number of Events that are read about one object.
const MAX_EVENTS: usize = 32;
/// Maximum number of characters that are searched in the message of an Event.
const MAX_EVENT_CHARS: usize = 4096;
/// Time that a controller gets for a volume, for the first metrics of new pods, or for a new Gateway or route.
const CONTROLLER_GRACE_MS: i64 = 60_000;

/// Request rates by the key of their Service.
pub type RequestRates = BTreeMap<Key, RequestRate>;

/// Returns an entry for each workload, pod without a workload, Ingress, Gateway, route, Service, claim and autoscaler
/// that is not being deleted, the most severe first. `now_ms` is Unix time.
///
/// The cost is proportional to the size of the cluster.
/// Once a namespace has used up its budget, its remaining objects get the warning `NotDiagnosed`.
pub fn diagnose(state: &State, rates: &RequestRates, now_ms: i64) -> Vec<Entry> {
    let cluster = Cluster::new(state, now_ms);
    let workloads = workloads::diagnose(&cluster);
    let mut entries = routes::diagnose(&cluster, &workloads, rates);

    for (key, claim) in cluster.list("", "persistentvolumeclaims") {
        let diagnose = || or_unreadable(key, diagnose_claim(&cluster, key, claim));
        let mut entry = cluster.budget.entry(key, claim.body.len(), diagnose);
        entry.covered_by = workloads.blocking_claims.contains(key).then_some("pods");
        entries.push(entry);
    }

    let failing = workloads.entries.iter().filter(|entry| entry.severity() == Some(Failing));
    let failing = failing.map(|entry| Key::new("apps", &entry.resource, &entry.namespace, &entry.name)).collect();
    for (key, autoscaler) in cluster.list("autoscaling", "horizontalpodautoscalers") {
        let diagnose = || or_unreadable(key, diagnose_autoscaler(&cluster, key, autoscaler, &failing));
        entries.push(cluster.budget.entry(key, autoscaler.body.len(), diagnose));
    }

    entries.extend(workloads.entries);
    entries.sort_by_cached_key(|entry| (Reverse(entry.severity()), entry.namespace.clone(), entry.name.clone()));
    entries
}

/// The state at one time, with an index of its Events.
struct Cluster<'a> {
    state: &'a State,
    now_ms: i64,
    budget: Budget,
    /// The Events that can explain a failure, newest first, by their namespace and the UID of their object.
    events: BTreeMap<(&'a str, &'a str), Vec<&'a Record>>,
}

/// The parts of an Event that explain a failure.
struct Evidence {
    message: String,
    field_path: String,
    last_seen_ms: i64,
    revision: Revision,
}

impl<'a> Cluster<'a> {
    fn new(state: &'a State, now_ms: i64) -> Self {
        let mut events = BTreeMap::<_, Vec<&Record>>::new();
        for (key, event) in state.list("", "events", None) {
            let is_relevant = event.header.fields.get("type") == Some("Warning")
                || matches!(EventHeader::new(event).reason(), "Killing" | "FailedBinding" | "ExternalProvisioning");
            if is_relevant && let Some(uid) = event.header.fields.get(event_fields::INVOLVED_UID) {
                events.entry((key.namespace.as_str(), uid)).or_default().push(event);
            }
        }

        for about_one in events.values_mut() {
            about_one.sort_by_key(|event| Reverse(event.revision));
            about_one.truncate(MAX_EVENTS);
        }
        Self { state, now_ms, budget: Budget::default(), events }
    }

    /// Iterates over the objects of a resource that are not being deleted.
    fn list(&self, group: &str, resource: &str) -> impl Iterator<Item = (&'a Key, &'a Record)> + use<'a> {
        let all = self.state.list(group, resource, None).map(|(key, stored)| (key, &**stored));
        all.filter(|(_, stored)| stored.header.deletion_ms == 0)
    }

    /// Returns the readable Events about an object that have one of `reasons`, newest first.
    fn events(&self, key: &Key, object: &Record, reasons: &[&str]) -> Vec<Evidence> {
        let read = |stored: &&Record| {
            let event = record::decode::<Event>(stored).ok()?;
            Some(Evidence {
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
    causes.into_iter().min_by_key(|cause| Reverse(cause.severity))
}

/// The message leaves out the error, which may quote the object.
fn unreadable() -> Cause {
    Failing.because("Unreadable", "The stored object cannot be read")
}

fn or_unreadable(key: &Key, entry: Result<Entry, DecodeError>) -> Entry {
    entry.unwrap_or_else(|_| Entry::new(key, "", Some(unreadable())))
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

    let cause = |severity: Severity, why: &str| {
        Some(severity.because("UnboundClaim", format!("Claim {} has no volume: {why}", key.name)))
    };
    if !claim.is_pending() {
        return cause(Failing, &format!("PersistentVolume {} is lost", claim.volume_name()));
    }
    let class = claim.storage_class();
    if !class.is_empty() && cluster.state.get(&Key::new("storage.k8s.io", "storageclasses", "", class)).is_none() {
        return cause(Failing, &format!("StorageClass {class} does not exist"));
    }
    if let Some(event) = cluster.events(key, stored, &["ProvisioningFailed", "FailedBinding", "VolumeMismatch"]).first()
    {
        return cause(Failing, &event.message);
    }

    let requested = cluster.events(key, stored, &["ExternalProvisioning"]).pop()?;
    let is_late = cluster.elapsed_ms(stored.header.creation_ms) > CONTROLLER_GRACE_MS;
    cause(if is_late { Warning } else { Waiting }, &requested.message)
}

fn diagnose_autoscaler(
    cluster: &Cluster<'_>,
    key: &Key,
    stored: &Record,
    failing_workloads: &BTreeSet<Key>,
) -> Result<Entry, DecodeError> {
    let HorizontalPodAutoscaler { spec, status, .. } = record::decode(stored)?;
    let status = status.unwrap_or_default();
    let causes = items(&status.conditions).iter().filter_map(|condition| {
        let since_ms = typed::time_ms(&condition.last_transition_time).unwrap_or(stored.header.creation_ms);
        let is_new = cluster.elapsed_ms(since_ms) < CONTROLLER_GRACE_MS;
        let message = text(&condition.message);
        match (condition.type_.as_str(), condition.status.as_str(), text(&condition.reason)) {
            (_, _, "ScalingDisabled") => None,
            ("AbleToScale", "False", _) => Some(Failing.because("CannotScale", message)),
            ("ScalingActive", "False", _) if is_new => Some(Waiting.because("NoMetrics", message)),
            ("ScalingActive", "False", _) => Some(Failing.because("NoMetrics", message)),
            ("ScalingLimited", "True", "TooManyReplicas") => Some(Warning.because("AtMaximum", message)),
            _ => None,
        }
    });

    let target = &spec.scale_target_ref;
    let range = format!("{} to {}", spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let summary =
        format!("{}/{}: {range} pods, now {}", target.kind, target.name, status.current_replicas.unwrap_or(0));
    let target = Key::new("apps", format!("{}s", target.kind.to_lowercase()), &key.namespace, &target.name);
    let covered_by = failing_workloads.contains(&target).then_some("pods");
    Ok(Entry { covered_by, ..Entry::new(key, summary, worst(causes)) })
}
