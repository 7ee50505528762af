//! Cluster invariants, as checks on any state, on a quiescent state, and on a change. Tests, simulation and chaos tests
//! all use them. To add an invariant, write a function and add it to one of the tables.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::typed::TypedJson;
use objects::{ServedKindSet, quota};
use state::resource::{CRDS, DEPLOYMENTS, DISRUPTION_BUDGETS, PODS, REPLICA_SETS, RESOURCE_QUOTAS};
use state::{ChangeEvent, Key, QuotaLimits, Record, Resource, Revision, State, namespace_quota};

use crate::controllers::core::garbage_collector;
use crate::eviction;
use crate::object::header::PodHeader;
use crate::object::{query, record, resource_of};
use crate::registry::{self, KindRegistry};

/// A violation of one cluster invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation {
    /// Name of the invariant that was violated.
    pub invariant: &'static str,
    /// Description of the objects that violate the invariant.
    pub details: String,
}

impl std::fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.invariant, self.details)
    }
}

type InvariantCheck<T> = (&'static str, fn(&T) -> Vec<String>);

/// Invariants that hold in every state.
const ALWAYS: &[InvariantCheck<State>] = &[
    ("one object per uid", one_object_per_uid),
    ("an allocation has one holder", one_holder_per_allocation),
    ("a record's revisions are in range", revisions_in_bounds),
    ("an object's namespace exists", namespaces_exist),
    ("a custom object's definition exists and lists its version as stored", custom_objects_are_defined),
];

/// Invariants that hold once all controllers have converged.
const QUIESCENT: &[InvariantCheck<State>] = &[
    ("a bound pod's node exists", nodes_exist),
    ("a dependent has a living owner", owners_exist),
    ("a CustomResourceDefinition is established unless another holds one of its names", definitions_are_established),
    ("a ReplicaSet has its pods", replicas_reached),
    ("a Deployment runs its template", deployments_complete),
    ("a ResourceQuota reports its usage", quota_status_is_current),
    ("a PodDisruptionBudget allows no more disruptions than it can afford", disruption_budgets_are_safe),
];

/// Invariants that hold for every change to an object.
const CHANGES: &[InvariantCheck<ChangeEvent>] = &[
    ("a bound pod never moves", pods_stay),
    ("a key changes its uid only by deletion", uids_stay),
    ("a pod's phase never goes back", phases_advance),
    ("a deletion is never undone", deletions_stay),
];

/// Checks the invariants that hold in every state.
pub fn check(state: &State) -> Vec<InvariantViolation> {
    run_checks(ALWAYS, state)
}

/// Checks the invariants that hold once all controllers have converged, all pods are ready and there are enough nodes.
pub fn check_quiescent(state: &State) -> Vec<InvariantViolation> {
    let mut violations = check(state);
    violations.extend(run_checks(QUIESCENT, state));
    violations
}

/// Checks the invariants that hold for a single change to an object.
pub fn check_event(event: &ChangeEvent) -> Vec<InvariantViolation> {
    run_checks(CHANGES, event)
}

/// Checks that no change after revision `since` exceeded a ResourceQuota of its namespace, or created an object of a
/// terminating CustomResourceDefinition. Reports nothing if the history has been compacted past `since`.
pub fn check_history(state: &State, since: Revision) -> Vec<InvariantViolation> {
    let events: Vec<&Arc<ChangeEvent>> = state.events_after(since).into_iter().flatten().collect();
    let bounds = |record: &Arc<Record>| QuotaLimits::from_header(&record.header).is_some();
    let concerned = |event: &ChangeEvent| {
        state.namespace_quotas(&event.key.namespace).next().is_some()
            || [&event.old, &event.new].into_iter().flatten().any(bounds)
    };
    let namespaces: BTreeSet<&str> =
        events.iter().filter(|event| concerned(event)).map(|event| event.key.namespace.as_str()).collect();
    let broken = namespaces.into_iter().flat_map(|namespace| quota_violations(state, namespace, &events));
    let broken = broken.map(|details| InvariantViolation { invariant: "no quota is ever exceeded", details });
    broken.chain(events.iter().filter_map(|event| created_without_definition(state, event))).collect()
}

fn is_custom(key: &Key) -> bool {
    let Key { group, resource, .. } = key;
    group.contains('.') && !objects::is_internal_group(group) && !ServedKindSet::builtin().is_builtin(group, resource)
}

fn definition_of(key: &Key) -> Key {
    registry::definition_key(&format!("{}.{}", key.resource, key.group))
}

fn created_without_definition(state: &State, event: &ChangeEvent) -> Option<InvariantViolation> {
    if event.old.is_some() || !is_custom(&event.key) {
        return None;
    }
    let definition = state.get_at(&definition_of(&event.key), event.revision).ok()?;
    definition.is_none_or(|definition| definition.header.deletion_ms != 0).then(|| InvariantViolation {
        invariant: "a custom object is created only while its definition is active",
        details: format!("{} at revision {}", event.key, event.revision),
    })
}

/// Rewinds the namespace to before the events and replays them, recomputing quota usage object by object.
fn quota_violations(state: &State, namespace: &str, events: &[&Arc<ChangeEvent>]) -> Vec<String> {
    let kinds = KindRegistry::default().kinds(state);
    let namespaced = kinds.all().filter(|kind| kind.namespaced);
    let all = namespaced.flat_map(|kind| state.list(resource_of(kind), Some(namespace)));
    let mut objects: BTreeMap<&Key, &Arc<Record>> = all.collect();
    let events: Vec<&&Arc<ChangeEvent>> = events.iter().filter(|event| event.key.namespace == namespace).collect();
    let put = |objects: &mut BTreeMap<_, _>, key, record| match record {
        Some(record) => objects.insert(key, record),
        None => objects.remove(key),
    };
    for event in events.iter().rev() {
        put(&mut objects, &event.key, event.old.as_ref());
    }
    let mut found = Vec::new();
    for event in events {
        let others = objects.iter().filter(|(by, _)| by.resource == "resourcequotas" && **by != &event.key);
        let quotas: Vec<_> =
            others.filter_map(|(by, record)| Some((*by, QuotaLimits::from_header(&record.header)?))).collect();
        put(&mut objects, &event.key, event.new.as_ref());
        for (by, quota) in quotas {
            let takes = |record: Option<&Arc<Record>>, resource_name| {
                record.map_or(0, |record| object_usage(&event.key, record, &quota, resource_name))
            };
            for bound in &quota.limits {
                let resource_name = bound.resource.as_str();
                if takes(event.new.as_ref(), resource_name) <= takes(event.old.as_ref(), resource_name) {
                    continue;
                }
                let taken = total_usage(&objects, &quota, resource_name);
                if taken > u128::from(bound.limit) {
                    let revision = event.revision;
                    let name = &bound.name;
                    let limit = bound.limit;
                    found.push(format!("{by}: {name} at {taken} of {limit} by {} at revision {revision}", event.key));
                }
            }
        }
    }
    found
}

fn object_usage(key: &Key, record: &Record, quota: &QuotaLimits, resource_name: &str) -> u128 {
    if !quota.matches_scope(namespace_quota::scope_tags(&record.header)) {
        return 0;
    }
    let used = namespace_quota::usage(&record.header).find(|(used, _)| *used == resource_name).map_or(0, |(_, n)| n);
    u128::from(used) + u128::from(namespace_quota::count_resource(key) == resource_name)
}

fn total_usage(objects: &BTreeMap<&Key, &Arc<Record>>, quota: &QuotaLimits, resource_name: &str) -> u128 {
    let counted =
        objects.iter().filter(|(_, one)| !namespace_quota::is_exempt(namespace_quota::scope_tags(&one.header)));
    counted.map(|(key, record)| object_usage(key, record, quota, resource_name)).sum()
}

/// Checks each object of a resource as its struct. An object that cannot be decoded is a violation.
fn check_each<T: TypedJson>(
    state: &State,
    resource: Resource<'_>,
    check: impl Fn(&Key, &Record, T) -> Option<String>,
) -> Vec<String> {
    let found = state.list(resource, None).filter_map(|(key, current)| match record::decode(current) {
        Ok(object) => check(key, current, object),
        Err(error) => Some(format!("{key} {error}")),
    });
    found.collect()
}

fn quota_status_is_current(state: &State) -> Vec<String> {
    check_each(state, RESOURCE_QUOTAS, |key, current, object: ResourceQuota| {
        let limits = QuotaLimits::from_header(&current.header).filter(|_| current.header.deletion_ms == 0)?;
        let reported = object.status.and_then(|status| status.used).unwrap_or_default();
        limits.limits.iter().find_map(|limit| {
            let used = state.quota_used(&key.namespace, &limits, &limit.resource);
            let used = quota::quantity(&limit.name, used).to_string();
            let reported = reported.get(&limit.name).map(|quantity| &quantity.0);
            (reported != Some(&used)).then(|| format!("{key}: {} is {used}, reported {reported:?}", limit.name))
        })
    })
}

fn disruption_budgets_are_safe(state: &State) -> Vec<String> {
    check_each(state, DISRUPTION_BUDGETS, |key, _, budget: PodDisruptionBudget| {
        let selector = eviction::selector(&budget);
        let pods = state.list(PODS, Some(&key.namespace)).filter(|(_, pod)| query::is_selected(&selector, pod));
        let healthy = pods.filter(|(_, pod)| pod.header.deletion_ms == 0 && PodHeader::new(pod).is_ready()).count();
        let status = budget.status?;
        let allowed = status.disruptions_allowed.unwrap_or(0);
        let desired = status.desired_healthy.unwrap_or(0);
        (allowed < 0 || (allowed > 0 && objects::typed::int32(healthy) - allowed < desired))
            .then(|| format!("{key} allows {allowed} of {healthy} healthy pods to go, and wants {desired}"))
    })
}

fn run_checks<T>(invariants: &'static [InvariantCheck<T>], subject: &T) -> Vec<InvariantViolation> {
    invariants
        .iter()
        .flat_map(|(invariant, check)| {
            check(subject).into_iter().map(|details| InvariantViolation { invariant, details })
        })
        .collect()
}

fn one_object_per_uid(state: &State) -> Vec<String> {
    let mut holders: BTreeMap<&str, &Key> = BTreeMap::new();
    let mut found = Vec::new();
    for (key, object) in query::all_objects(state) {
        let uid = object.header.uid.as_str();
        if uid.is_empty() {
            found.push(format!("{key} has no uid"));
        } else if let Some(other) = holders.insert(uid, key) {
            found.push(format!("{uid} is {other} and {key}"));
        }
    }
    found
}

fn one_holder_per_allocation(state: &State) -> Vec<String> {
    let mut holders: BTreeMap<&str, &Key> = BTreeMap::new();
    let mut found = Vec::new();
    for (key, object) in query::all_objects(state) {
        for claim in &object.header.allocations {
            if let Some(other) = holders.insert(claim, key) {
                found.push(format!("{claim} is held by {other} and {key}"));
            }
            if state.allocation_holder(claim) != Some(key) {
                found.push(format!("{claim} of {key} is indexed for {:?}", state.allocation_holder(claim)));
            }
        }
    }
    found
}

fn revisions_in_bounds(state: &State) -> Vec<String> {
    query::all_objects(state)
        .filter(|(_, object)| object.revision > state.revision() || object.created > object.revision)
        .map(|(key, object)| {
            format!("{key} at {} created at {} in a store at {}", object.revision, object.created, state.revision())
        })
        .collect()
}

fn namespaces_exist(state: &State) -> Vec<String> {
    query::all_objects(state)
        .filter(|(key, _)| !key.namespace.is_empty() && state.get(&Key::namespace(&key.namespace)).is_none())
        .map(|(key, _)| key.to_string())
        .collect()
}

fn custom_objects_are_defined(state: &State) -> Vec<String> {
    let mut stored_versions = BTreeMap::new();
    let mut found = Vec::new();
    for (key, object) in state.iter().filter(|(key, _)| is_custom(key)) {
        let versions = stored_versions.entry(Resource::of(key)).or_insert_with(|| {
            let definition =
                state.get(&definition_of(key)).and_then(|record| registry::parse_definition(record, None).ok());
            definition.map(|definition| definition.stored_versions).unwrap_or_default()
        });
        let api_version = match record::parse(object) {
            Ok(mut object) => object["apiVersion"].take(),
            Err(error) => {
                found.push(format!("{key} {error}"));
                continue;
            }
        };
        if !versions.iter().any(|version| api_version == format!("{}/{version}", key.group)) {
            found.push(format!("{key} is stored as {api_version}, not in one of {versions:?}"));
        }
    }
    found
}

fn definitions_are_established(state: &State) -> Vec<String> {
    let is_outdated = |record: &Record| {
        let Ok(old) = record::parse(record) else { return true };
        let mut new = old.clone();
        registry::definition_status::update(&mut new, Some(&old), state, jiff::Timestamp::UNIX_EPOCH);
        !objects::meta::semantic_eq(&new["status"], &old["status"])
    };
    let definitions = state.list(CRDS, None);
    definitions.filter(|(_, record)| is_outdated(record)).map(|(key, _)| key.to_string()).collect()
}

/// A terminating pod may outlive its node until its finalizers are removed.
fn nodes_exist(state: &State) -> Vec<String> {
    state
        .list(PODS, None)
        .filter(|(_, pod)| !pod.header.node.is_empty() && state.get(&Key::node(&pod.header.node)).is_none())
        .filter(|(_, pod)| pod.header.deletion_ms == 0 || pod.header.finalizers.is_empty())
        .map(|(key, pod)| format!("{key} on {}", pod.header.node))
        .collect()
}

fn owners_exist(state: &State) -> Vec<String> {
    let kinds = KindRegistry::default().kinds(state);
    query::all_objects(state)
        .filter(|(_, object)| object.header.deletion_ms == 0 && !object.header.owners.is_empty())
        .filter(|(_, object)| object.header.owners.iter().all(|owner| state.by_uid(&owner.uid).is_none()))
        .filter(|(key, object)| !garbage_collector::has_unknown_owner(state, &kinds, key, object))
        .map(|(key, _)| key.to_string())
        .collect()
}

fn replicas_reached(state: &State) -> Vec<String> {
    check_each(state, REPLICA_SETS, |key, current, replica_set: ReplicaSet| {
        let desired = replica_set.spec.and_then(|spec| spec.replicas).unwrap_or(1);
        let pods = state.dependents(&current.header.uid).filter(|(key, _)| key.resource == "pods");
        let active =
            pods.map(|(_, pod)| PodHeader::new(pod)).filter(|pod| pod.is_active() && !pod.is_awaited()).count();
        (current.header.deletion_ms == 0 && i32::try_from(active) != Ok(desired))
            .then(|| format!("{key} has {active} of {desired}"))
    })
}

fn deployments_complete(state: &State) -> Vec<String> {
    check_each(state, DEPLOYMENTS, |key, current, deployment: Deployment| {
        let spec = deployment.spec.unwrap_or_default();
        let status = deployment.status.unwrap_or_default();
        if current.header.deletion_ms != 0 || spec.paused == Some(true) {
            return None;
        }
        let desired = spec.replicas.unwrap_or(1);
        let counts =
            [status.replicas, status.updated_replicas, status.available_replicas].map(|count| count.unwrap_or(0));
        let is_observed = status.observed_generation.unwrap_or(0) == current.header.generation;
        (!is_observed || counts != [desired; 3])
            .then(|| format!("{key} wants {desired}, has (all, updated, available) {counts:?}"))
    })
}

/// Returns the old and new version of an object if the event is an update that keeps its UID.
fn versions(event: &ChangeEvent) -> Option<(&Record, &Record)> {
    let old = event.old.as_ref()?;
    let new = event.new.as_ref()?;
    (old.header.uid == new.header.uid).then_some((old, new))
}

fn pods_stay(event: &ChangeEvent) -> Vec<String> {
    versions(event)
        .filter(|(old, new)| !old.header.node.is_empty() && old.header.node != new.header.node)
        .map(|(old, new)| format!("{} from {} to {:?}", event.key, old.header.node, new.header.node))
        .into_iter()
        .collect()
}

fn uids_stay(event: &ChangeEvent) -> Vec<String> {
    match (&event.old, &event.new) {
        (Some(old), Some(new)) if old.header.uid != new.header.uid => vec![event.key.to_string()],
        _ => Vec::new(),
    }
}

fn phases_advance(event: &ChangeEvent) -> Vec<String> {
    let finished =
        |(old, new): &(&Record, &Record)| PodHeader::new(old).is_finished() && !PodHeader::new(new).is_finished();
    let pod = event.key.group.is_empty() && event.key.resource == "pods";
    versions(event)
        .filter(|versions| pod && finished(versions))
        .map(|(old, new)| {
            format!("{} from {:?} to {:?}", event.key, PodHeader::new(old).phase(), PodHeader::new(new).phase())
        })
        .into_iter()
        .collect()
}

fn deletions_stay(event: &ChangeEvent) -> Vec<String> {
    versions(event)
        .filter(|(old, new)| old.header.deletion_ms != 0 && new.header.deletion_ms == 0)
        .map(|_| event.key.to_string())
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use state::resource::CONFIG_MAPS;
    use state::{Command, RaftEntryId, StoreTransactionOp};

    use super::*;

    #[test]
    fn a_quota_that_was_exceeded_is_found_and_one_set_below_what_is_used_is_not() {
        let put = |resource: &str, object: Value| {
            StoreTransactionOp::put(
                record::put(objects::ServedKindSet::builtin().by_resource("", resource).expect("a kind"), &object)
                    .expect("complete"),
            )
        };
        let named = |name: &str| json!({ "metadata": { "name": name, "namespace": "x", "uid": name } });
        let quota = |room: u32| {
            let mut quota = named("q");
            quota["spec"]["hard"]["configmaps"] = room.to_string().into();
            put("resourcequotas", quota)
        };
        let mut state = State::default();
        let ops = [
            put("namespaces", json!({ "metadata": { "name": "x", "uid": "x" } })),
            quota(2),
            put("configmaps", named("a")),
            put("configmaps", named("b")),
            quota(1),
            put("configmaps", named("c")),
            put("configmaps", named("a")),
        ];
        for op in ops {
            let entry = RaftEntryId { term: 1, index: state.applied().index + 1 };
            state.apply(entry, &Command { ops: vec![op], ..Command::default() });
        }
        let broken = check_history(&state, 0);
        assert!(broken.is_empty(), "{broken:?}");

        // The state machine has rejected `c`, so the event that the check must find is forged.
        let forged = Arc::new(ChangeEvent {
            revision: state.revision() + 1,
            key: CONFIG_MAPS.key("x", "c"),
            old: None,
            new: state.get(&CONFIG_MAPS.key("x", "a")).cloned(),
        });
        let mut events: Vec<&Arc<ChangeEvent>> = state.events_after(0).into_iter().flatten().collect();
        events.push(&forged);
        let broken = quota_violations(&state, "x", &events);
        assert_eq!(broken.len(), 1, "{broken:?}");
        assert!(broken[0].contains("configmaps at 3 of 1 by configmaps/x/c"), "{broken:?}");
    }
}
