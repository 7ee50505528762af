//! The namespace controller. It deletes the content of a terminating Namespace, reports what remains in its conditions,
//! and then finalizes it. Counterpart of `pkg/controller/namespace`.
//!
//! Pods are deleted first, and everything else only when no pod is left (upstream: `OrderedNamespaceDeletion`), so that
//! a pod never runs without its NetworkPolicies, ConfigMaps, Secrets and ServiceAccount. As in Kubernetes, the
//! conditions report what remains only after that.
//!
//! The state machine rejects new objects in a terminating namespace, so an empty one stays empty.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};
use objects::typed::{DecodeError, TypedApiObject};
use state::resource::{NAMESPACES, PODS};
use state::{ChangeEvent, Key, Record, State};

use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::{record, resource_of, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

/// Maximum number of distinct finalizers that the `NamespaceFinalizersRemaining` condition lists.
const MAX_LISTED_FINALIZERS: usize = 100;
/// The type, reason and message of each condition about a failure that this controller cannot have.
const ABSENT_FAILURES: [(&str, &str, &str); 3] = [
    ("NamespaceDeletionDiscoveryFailure", "ResourcesDiscovered", "All resources successfully discovered"),
    ("NamespaceDeletionGroupVersionParsingFailure", "ParsedGroupVersions", "All legacy kube types successfully parsed"),
    (
        "NamespaceDeletionContentFailure",
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ),
];

/// The controller that deletes the content of terminating Namespaces.
pub const CONTROLLER: Controller = Controller { name: "namespace", watches: &[], keys, reconcile, resync };

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    if event.key.resource == "namespaces" && event.key.group.is_empty() {
        return vec![event.key.clone()];
    }
    // An object deleted from a terminating namespace may have been its last.
    let namespace_key = Key::namespace(&event.key.namespace);
    if event.key.namespace.is_empty() || !is_terminating(state, &namespace_key) {
        Vec::new()
    } else {
        vec![namespace_key]
    }
}

fn resync(state: &State) -> Vec<Key> {
    let mut keys = crate::controllers::keys_of(state, NAMESPACES);
    keys.retain(|key| is_terminating(state, key));
    keys
}

fn is_terminating(state: &State, key: &Key) -> bool {
    state.get(key).is_some_and(|namespace| namespace.header.deletion_ms != 0)
}

/// Counts of the objects that remain in a terminating namespace, by resource and by finalizer.
#[derive(Default)]
struct RemainingNamespaceContent {
    by_resource: BTreeMap<String, usize>,
    by_finalizer: BTreeMap<String, usize>,
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    if !is_terminating(state, key) {
        return Ok(plan);
    }

    let mut remains = RemainingNamespaceContent::default();
    let has_pods = state.list(PODS, Some(&key.name)).next().is_some();
    for kind in cx.kinds.all().filter(|kind| kind.namespaced && (!has_pods || resource_of(kind) == PODS)) {
        for (key, object) in state.list(resource_of(kind), Some(&key.name)) {
            *remains.by_resource.entry(format!("{}.{} has", kind.plural, kind.group)).or_default() += 1;
            for finalizer in object.header.finalizers.iter().map(|finalizer| format!("{finalizer} in")) {
                if remains.by_finalizer.len() < MAX_LISTED_FINALIZERS || remains.by_finalizer.contains_key(&finalizer) {
                    *remains.by_finalizer.entry(finalizer).or_default() += 1;
                }
            }
            if !plan.writes.is_full() {
                plan.delete(key, object, cx);
            }
        }
    }
    if remains.by_resource.is_empty() && objects::quarantine::is_active() && state.namespace_object_count(&key.name) > 0
    {
        remove_unserved_objects(state, &key.name, &mut plan);
        return Ok(plan);
    }

    let mut namespace = record::read::<Namespace>(current)?;
    let status = namespace.edit().status.get_or_insert_default();
    status.phase = Some("Terminating".into());
    let nothing = RemainingNamespaceContent::default();
    set_deletion_conditions(status, if has_pods { &nothing } else { &remains }, cx);
    if remains.by_resource.is_empty() {
        plan.writes.extend(finalize(key, current, namespace, cx));
    } else if let Some(namespace) = namespace.changed() {
        // The status update comes last, because the deletions matter more.
        plan.update_status(key, current, &namespace, cx);
    }
    Ok(plan)
}

/// Removes the objects that a quarantined CustomResourceDefinition no longer serves. Otherwise the next namespace with
/// this name would inherit them.
fn remove_unserved_objects(state: &State, namespace: &str, plan: &mut ReconcilePlan) {
    for (key, object) in state.iter().filter(|(key, _)| key.namespace == namespace) {
        if plan.writes.is_full() {
            return;
        }
        plan.writes.extend([write::remove_key(key.clone()).if_unchanged(key, object)]);
    }
}

/// Removes the `kubernetes` finalizer, and removes the Namespace if no other finalizer remains.
fn finalize(
    key: &Key,
    current: &Record,
    mut namespace: TypedApiObject<Namespace>,
    cx: &ReconcileContext,
) -> Option<WriteBatch> {
    let finalizers = namespace.edit().spec.get_or_insert_default().finalizers.get_or_insert_default();
    finalizers.retain(|finalizer| finalizer != "kubernetes");
    if finalizers.is_empty() && current.header.finalizers.is_empty() {
        return Some(write::remove_key(key.clone()).if_unchanged(key, current));
    }
    write::update(key, current, &namespace.changed()?, cx)
}

fn set_deletion_conditions(
    namespace: &mut NamespaceStatus,
    remains: &RemainingNamespaceContent,
    cx: &ReconcileContext,
) {
    let mut set = |kind: &str, status: ConditionStatus, reason: &str, message: &str| {
        conditions::set(&mut namespace.conditions, &StatusConditionFields { kind, status, reason, message }, cx.now);
    };

    for (kind, reason, message) in ABSENT_FAILURES {
        set(kind, ConditionStatus::False, reason, message);
    }

    let kind = "NamespaceContentRemaining";
    if remains.by_resource.is_empty() {
        set(kind, ConditionStatus::False, "ContentRemoved", "All content successfully removed");
    } else {
        let message = format!("Some resources are remaining: {}", list_counts(&remains.by_resource));
        set(kind, ConditionStatus::True, "SomeResourcesRemain", &message);
    }

    let kind = "NamespaceFinalizersRemaining";
    if remains.by_finalizer.is_empty() {
        set(kind, ConditionStatus::False, "ContentHasNoFinalizers", "All content-preserving finalizers finished");
    } else {
        let finalizers = list_counts(&remains.by_finalizer);
        let message = format!("Some content in the namespace has finalizers remaining: {finalizers}");
        set(kind, ConditionStatus::True, "SomeFinalizersRemain", &message);
    }
}

fn list_counts(counts: &BTreeMap<String, usize>) -> String {
    Vec::from_iter(counts.iter().map(|(what, count)| format!("{what} {count} resource instances"))).join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use state::Resource;
    use state::resource::{CONFIG_MAPS, DEPLOYMENTS, JOBS, NETWORK_POLICIES, SECRETS, SERVICE_ACCOUNTS, STATEFUL_SETS};

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment, job_spec, with};
    use crate::object::{json, query};

    #[test]
    fn a_stopped_pod_stays_until_its_kubelet_removes_it() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "x" } });
        let key = world.create(NAMESPACES, namespace);
        let mut pod = crate::harness::pod("p", json!({}));
        pod["metadata"]["namespace"] = "x".into();
        let pod_key = world.create(PODS, pod);
        world.settle_and_verify();
        world.dead_nodes.insert("node-1".into());
        world.delete(&key);
        world.settle();
        world.edit(&pod_key, |pod| pod["status"]["phase"] = "Succeeded".into());
        world.settle();
        assert!(world.state.get(&pod_key).is_some(), "stopped, not removed");
        world.dead_nodes.clear();
        world.settle_and_verify();
        assert!(world.state.get(&key).is_none());
    }

    #[test]
    fn every_kind_is_deleted_and_remaining_content_is_reported() {
        let mut world = ControllerTestHarness::new();
        let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "x" } });
        let key = world.create(NAMESPACES, namespace);
        world.settle_and_verify();
        let kinds = objects::ServedKindSet::builtin().all().filter(|kind| kind.namespaced);
        for kind in kinds {
            let has_finalizers = matches!(kind.plural.as_str(), "jobs" | "secrets");
            let finalizers = if has_finalizers { json!(["example.com/hold"]) } else { json!([]) };
            let metadata = json!({ "name": "a", "namespace": "x", "uid": kind.plural, "finalizers": finalizers });
            let object = json!({ "metadata": metadata });
            world.put(&object, &record::key(kind, "x", "a"));
        }
        world.delete(&key);
        world.settle();
        let left: Vec<String> = query::all_objects(&world.state)
            .filter(|(key, _)| key.namespace == "x")
            .map(|(key, _)| key.to_string())
            .collect();
        assert_eq!(left, ["secrets/x/a", "jobs.batch/x/a"]);
        let namespace = world.object(&key);
        let says = |kind: &str| json::text(json::condition(&namespace, kind).expect("said"), "message").to_owned();
        assert_eq!(
            says("NamespaceContentRemaining"),
            "Some resources are remaining: jobs.batch has 1 resource instances, secrets. has 1 resource instances"
        );
        assert_eq!(
            says("NamespaceFinalizersRemaining"),
            "Some content in the namespace has finalizers remaining: example.com/hold in 2 resource instances"
        );
        for left in [SECRETS.key("x", "a"), JOBS.key("x", "a")] {
            let current = world.state.get(&left).expect("there").clone();
            let intent = write::remove_finalizer(&left, &current, "example.com/hold", &world.cx());
            world.write(intent.expect("held"));
        }
        world.settle_and_verify();
        assert!(world.state.get(&key).is_none());
    }

    #[test]
    fn a_namespace_is_deleted_with_all_its_content() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let key =
            world.create(NAMESPACES, json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "x" } }));
        let mut web = deployment("web", 3);
        web["metadata"]["namespace"] = "x".into();
        world.create(DEPLOYMENTS, web);
        world.settle_and_verify();
        assert_eq!(world.list(PODS, "x").len(), 3);
        assert_eq!(world.list(SERVICE_ACCOUNTS, "x").len(), 1);
        world.delete(&key);
        while let Some(item) = world.queued().first().cloned() {
            world.reconcile(&item);
        }
        let namespace = world.object(&key);
        assert_eq!(json::text(&namespace, "status.phase"), "Terminating");
        world.settle_and_verify();
        assert!(world.state.get(&key).is_none());
    }

    fn create_in_x(world: &mut ControllerTestHarness, resource: Resource<'_>, object: Value) -> Key {
        world.create(resource, with(object, "metadata.namespace", "x".into()))
    }

    #[test]
    fn nothing_else_is_deleted_while_a_pod_is_left() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let key = world.create(NAMESPACES, json!({"metadata": {"name": "x"}}));
        let spec = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});
        let others = [
            create_in_x(&mut world, NETWORK_POLICIES, spec(json!({"podSelector": {}}))),
            create_in_x(&mut world, CONFIG_MAPS, json!({"metadata": {"name": "a"}})),
            create_in_x(&mut world, DEPLOYMENTS, deployment("web", 1)),
            create_in_x(&mut world, STATEFUL_SETS, spec(deployment("db", 1)["spec"].take())),
            create_in_x(&mut world, JOBS, spec(job_spec(json!({})))),
            SERVICE_ACCOUNTS.key("x", "default"),
        ];
        world.settle();
        world.dead_nodes.insert("node-1".into());
        world.delete(&key);
        world.advance(std::time::Duration::from_secs(60));
        let pods = world.list(PODS, "x");
        assert_eq!(pods.iter().filter(|(_, pod)| objects::meta::is_deleting(pod)).count(), 3);
        for other in &others {
            assert!(world.state.get(other).is_some_and(|record| record.header.deletion_ms == 0), "{other}");
        }
        assert_eq!(world.condition(&key, "NamespaceDeletionContentFailure"), "False: ContentDeleted");
        world.dead_nodes.clear();
        world.settle_and_verify();
        assert!(world.state.get(&key).is_none());
    }

    #[test]
    fn the_garbage_collector_does_not_remove_a_namespace_before_its_content() {
        let missing_owner = json!([{"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "gone"}]);
        for (field, value, is_deleted_by_user) in [
            ("metadata.ownerReferences", missing_owner, false),
            ("metadata.finalizers", json!([write::FOREGROUND_FINALIZER]), true),
            ("metadata.finalizers", json!([write::ORPHAN_FINALIZER]), true),
        ] {
            let mut world = ControllerTestHarness::with_nodes(1);
            let key = world.create(NAMESPACES, json!({"metadata": {"name": "x"}}));
            world.settle();
            create_in_x(&mut world, PODS, crate::harness::pod("p", json!({})));
            world.settle();
            world.dead_nodes.insert("node-1".into());
            world.change(&key, field, value);
            if is_deleted_by_user {
                world.delete(&key);
                world.settle();
            }
            assert_eq!(json::text(&world.object(&key), "status.phase"), "Terminating", "{field}");
            world.dead_nodes.clear();
            world.settle_and_verify();
            assert!(world.state.get(&key).is_none(), "{field}");
        }
    }

    #[test]
    fn an_empty_namespace_that_a_finalizer_holds_reports_no_content() {
        let mut world = ControllerTestHarness::new();
        let key = world.create(NAMESPACES, json!({"metadata": {"name": "x", "finalizers": ["example.com/hold"]}}));
        world.settle();
        world.delete(&key);
        world.settle_and_verify();
        assert_eq!(world.condition(&key, "NamespaceContentRemaining"), "False: ContentRemoved");
    }
}
