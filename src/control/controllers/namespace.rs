//! Empties a Namespace that is being deleted, says in its conditions what still remains, then lets it go.
//!
//! Pods are deleted first, and everything else only when no pod is left (upstream: `OrderedNamespaceDeletion`), so that a pod
//! never runs without its NetworkPolicies, ConfigMaps, Secrets and ServiceAccount. The conditions count the pods meanwhile.
//!
//! That nothing new is made in it is a rule of `apply`, so an empty namespace stays empty.

use std::collections::BTreeMap;

use objects::Kinds;
use serde_json::Value;
use state::{Event, Expect, Key, Op, Record, State};

use crate::json::Condition;
use crate::{Context, Plan, Row, emit, json, record};

/// The number of distinct finalizers that the condition names.
const FINALIZERS_NAMED_MAX: usize = 100;

pub const ROW: Row = Row { name: "namespace", watches: &[], keys, plan, resync };

fn keys(root: &State, event: &Event) -> Vec<Key> {
    if event.key.resource == "namespaces" && event.key.group.is_empty() {
        return vec![event.key.clone()];
    }
    // What goes in a dying namespace may have been the last.
    let home = Key::namespace(&event.key.namespace);
    if event.key.namespace.is_empty() || !is_dying(root, &home) { Vec::new() } else { vec![home] }
}

fn resync(root: &State) -> Vec<Key> {
    let mut keys = super::keys_of(root, "", "namespaces");
    keys.retain(|key| is_dying(root, key));
    keys
}

fn is_dying(root: &State, key: &Key) -> bool {
    root.get(key).is_some_and(|namespace| namespace.header.deletion_ms != 0)
}

/// What is left in a namespace.
#[derive(Default)]
struct Remains {
    by_resource: BTreeMap<String, usize>,
    by_finalizer: BTreeMap<String, usize>,
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    let Some(present) = root.get(key).filter(|_| is_dying(root, key)) else { return plan };
    let mut remains = Remains::default();
    let has_pods = root.list("", "pods", Some(&key.name)).next().is_some();
    for kind in Kinds::builtin().all().filter(|kind| kind.namespaced && (!has_pods || kind.plural == "pods")) {
        for (key, object) in root.list(kind.group, kind.plural, Some(&key.name)) {
            *remains.by_resource.entry(format!("{}.{} has", kind.plural, kind.group)).or_default() += 1;
            for finalizer in object.header.finalizers.iter().map(|finalizer| format!("{finalizer} in")) {
                if remains.by_finalizer.len() < FINALIZERS_NAMED_MAX || remains.by_finalizer.contains_key(&finalizer) {
                    *remains.by_finalizer.entry(finalizer).or_default() += 1;
                }
            }
            if !plan.commands.is_full() {
                plan.commands.extend(emit::delete(key, object, cx));
            }
        }
    }
    let mut namespace = record::parse(present);
    json::set(&mut namespace, "status.phase", "Terminating".into());
    describe(&mut namespace, &remains, cx);
    if remains.by_resource.is_empty() {
        plan.commands.extend(let_go(key, present, &mut namespace));
        return plan;
    }
    // The deletions matter more than the words about them.
    plan.commands.push_status(emit::update(key, present, &namespace));
    plan
}

/// Takes the finalizer `kubernetes` away; the namespace goes with it unless others still hold it.
fn let_go(key: &Key, present: &Record, namespace: &mut Value) -> Option<state::Command> {
    json::list(namespace, "spec.finalizers").retain(|finalizer| finalizer.as_str() != Some("kubernetes"));
    let held = !json::items(namespace, "spec.finalizers").is_empty() || !present.header.finalizers.is_empty();
    if held {
        return emit::update(key, present, namespace);
    }
    let expect = Expect::revision(key.clone(), present.revision);
    Some(emit::command(vec![expect], Op::delete(key.clone())))
}

fn describe(namespace: &mut Value, remains: &Remains, cx: &Context) {
    let counted = |counts: &BTreeMap<String, usize>| {
        let parts: Vec<String> = counts.iter().map(|(what, n)| format!("{what} {n} resource instances")).collect();
        parts.join(", ")
    };
    let (resources, finalizers) = (counted(&remains.by_resource), counted(&remains.by_finalizer));
    let (has_content, held) = (!remains.by_resource.is_empty(), !remains.by_finalizer.is_empty());
    let rows = [
        (
            "NamespaceDeletionDiscoveryFailure",
            false,
            "ResourcesDiscovered",
            "All resources successfully discovered".to_owned(),
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            false,
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed".to_owned(),
        ),
        (
            "NamespaceDeletionContentFailure",
            false,
            "ContentDeleted",
            "All content successfully deleted, may be waiting on finalization".to_owned(),
        ),
        (
            "NamespaceContentRemaining",
            has_content,
            if has_content { "SomeResourcesRemain" } else { "ContentRemoved" },
            if has_content {
                format!("Some resources are remaining: {resources}")
            } else {
                "All content successfully removed".to_owned()
            },
        ),
        (
            "NamespaceFinalizersRemaining",
            held,
            if held { "SomeFinalizersRemain" } else { "ContentHasNoFinalizers" },
            if held {
                format!("Some content in the namespace has finalizers remaining: {finalizers}")
            } else {
                "All content-preserving finalizers finished".to_owned()
            },
        ),
    ];
    for (kind, status, reason, message) in rows {
        let status = if status { "True" } else { "False" };
        json::set_condition(namespace, &Condition { kind, status, reason, message: &message }, "", &cx.time());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{World, deployment, job_spec, with};

    #[test]
    fn a_pod_that_stops_is_its_kubelets_until_nothing_is_left() {
        let mut world = World::with_nodes(1);
        let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "x" } });
        let key = world.create("", "namespaces", namespace);
        let mut pod = crate::harness::pod("p", json!({}));
        pod["metadata"]["namespace"] = "x".into();
        let pod_key = world.create("", "pods", pod);
        world.settle_quietly();
        world.dead.insert("node-1".into());
        world.delete(&key);
        world.settle();
        world.edit(&pod_key, |pod| pod["status"]["phase"] = "Succeeded".into());
        world.settle();
        assert!(world.root.get(&pod_key).is_some(), "stopped, not removed");
        world.dead.clear();
        world.settle_quietly();
        assert!(world.root.get(&key).is_none());
    }

    #[test]
    fn every_kind_goes_and_what_remains_is_told() {
        let mut world = World::new();
        let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "x" } });
        let key = world.create("", "namespaces", namespace);
        world.settle_quietly();
        let kinds = Kinds::builtin().all().filter(|kind| kind.namespaced);
        for kind in kinds {
            let held = matches!(kind.plural, "jobs" | "secrets");
            let finalizers = if held { json!(["example.com/hold"]) } else { json!([]) };
            let metadata = json!({ "name": "a", "namespace": "x", "uid": kind.plural, "finalizers": finalizers });
            let object = json!({ "metadata": metadata });
            world.put(&object, &record::key(kind, "x", "a"));
        }
        world.delete(&key);
        world.settle();
        let left: Vec<String> = emit::everything(&world.root)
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
        for left in [Key::new("", "secrets", "x", "a"), Key::new("batch", "jobs", "x", "a")] {
            let command = emit::drop_finalizer(&left, world.root.get(&left).expect("there"), "example.com/hold");
            world.apply(&command.expect("held"));
        }
        world.settle_quietly();
        assert!(world.root.get(&key).is_none());
    }

    #[test]
    fn a_namespace_goes_with_all_it_holds() {
        let mut world = World::with_nodes(1);
        let key = world.create(
            "",
            "namespaces",
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "x" } }),
        );
        let mut web = deployment("web", 3);
        web["metadata"]["namespace"] = "x".into();
        world.create("apps", "deployments", web);
        world.settle_quietly();
        assert_eq!(world.list("", "pods", "x").len(), 3);
        assert_eq!(world.list("", "serviceaccounts", "x").len(), 1);
        world.delete(&key);
        while let Some(item) = world.waiting().first().cloned() {
            world.plan(&item);
        }
        let namespace = world.object(&key);
        assert_eq!(json::text(&namespace, "status.phase"), "Terminating");
        let remaining = json::condition(&namespace, "NamespaceContentRemaining").expect("said");
        assert_eq!(json::text(remaining, "message"), "Some resources are remaining: pods. has 3 resource instances");
        world.settle_quietly();
        assert!(world.root.get(&key).is_none());
    }

    fn create_in_x(world: &mut World, group: &str, resource: &str, object: Value) -> Key {
        world.create(group, resource, with(object, "metadata.namespace", "x".into()))
    }

    #[test]
    fn nothing_else_is_deleted_while_a_pod_is_left() {
        let mut world = World::with_nodes(1);
        let key = world.create("", "namespaces", json!({"metadata": {"name": "x"}}));
        let spec = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});
        let others = [
            create_in_x(&mut world, "networking.k8s.io", "networkpolicies", spec(json!({"podSelector": {}}))),
            create_in_x(&mut world, "", "configmaps", json!({"metadata": {"name": "a"}})),
            create_in_x(&mut world, "apps", "deployments", deployment("web", 1)),
            create_in_x(&mut world, "apps", "statefulsets", spec(deployment("db", 1)["spec"].take())),
            create_in_x(&mut world, "batch", "jobs", spec(job_spec(json!({})))),
            Key::new("", "serviceaccounts", "x", "default"),
        ];
        world.settle();
        world.dead.insert("node-1".into());
        world.delete(&key);
        world.advance(std::time::Duration::from_secs(60));
        let pods = world.list("", "pods", "x");
        assert_eq!(pods.iter().filter(|(_, pod)| objects::meta::is_deleting(pod)).count(), 3);
        for other in &others {
            assert!(world.root.get(other).is_some_and(|record| record.header.deletion_ms == 0), "{other}");
        }
        assert_eq!(world.condition(&key, "NamespaceContentRemaining"), "True: SomeResourcesRemain");
        world.dead.clear();
        world.settle_quietly();
        assert!(world.root.get(&key).is_none());
    }

    #[test]
    fn the_garbage_collector_does_not_remove_a_namespace_before_its_content() {
        let missing_owner = json!([{"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "gone"}]);
        for (field, value, is_deleted_by_user) in [
            ("metadata.ownerReferences", missing_owner, false),
            ("metadata.finalizers", json!([emit::FOREGROUND]), true),
            ("metadata.finalizers", json!([emit::ORPHAN]), true),
        ] {
            let mut world = World::with_nodes(1);
            let key = world.create("", "namespaces", json!({"metadata": {"name": "x"}}));
            world.settle();
            create_in_x(&mut world, "", "pods", crate::harness::pod("p", json!({})));
            world.settle();
            world.dead.insert("node-1".into());
            world.change(&key, field, value);
            if is_deleted_by_user {
                world.delete(&key);
                world.settle();
            }
            assert_eq!(json::text(&world.object(&key), "status.phase"), "Terminating", "{field}");
            world.dead.clear();
            world.settle_quietly();
            assert!(world.root.get(&key).is_none(), "{field}");
        }
    }

    #[test]
    fn an_empty_namespace_that_a_finalizer_holds_reports_no_content() {
        let mut world = World::new();
        let key =
            world.create("", "namespaces", json!({"metadata": {"name": "x", "finalizers": ["example.com/hold"]}}));
        world.settle();
        world.delete(&key);
        world.settle_quietly();
        assert_eq!(world.condition(&key, "NamespaceContentRemaining"), "False: ContentRemoved");
    }
}
