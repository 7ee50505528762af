//! Tests of what the control plane leaves on users' objects: its field managers, and no annotations of its own.

use objects::apply::{self, FieldManagerContext};
use objects::kinds::builtin;
use serde_json::{Value, json};
use state::resource::{CLAIMS, CONFIG_MAPS, DEPLOYMENTS, INGRESSES, PODS, REPLICA_SETS};
use state::{Command, Key, Resource, StoreTransactionOp};

use crate::admission::{
    self, AdmissionOperation, AdmissionRequest, WriteBatchAuthor, WriteContext, WriteOrigin, WriteUnderAdmission,
};
use crate::auth::authorizer::RequestAuthorizer;
use crate::controllers::apps::template_hash::without_hash_label;
use crate::failover::fence::lease;
use crate::harness::{ControllerTestHarness, deployment, named, pod, with};
use crate::object::{private, record, write};

/// Creates or replaces an object as the API server does for the field manager `user`.
fn replace(world: &mut ControllerTestHarness, resource: Resource<'_>, mut object: Value) -> Key {
    let mut cx = world.cx();
    let uid = cx.uid();
    let kind = cx.kinds.by_resource(resource.group, resource.name).expect("a kind");
    let key = record::key(kind, "default", objects::meta::name(&object));
    let old = world.state.get(&key).map(|_| world.object(&key));
    let request = AdmissionRequest {
        kind,
        subresource: "",
        operation: if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create },
        object: &mut object,
        old: old.as_ref(),
        user: admission::controller_user(),
        now: cx.now,
        seed: 0,
        settings: &cx.settings,
        services: &world.services,
    };
    let authorizer = &RequestAuthorizer::default();
    let client =
        WriteContext { field_manager: Some(("user", "")), uid, url_name: "", served_version: None, authorizer };
    let mut write = WriteUnderAdmission::new(request, WriteOrigin::Client(client), &world.state);
    write.mutate().expect("admitted");
    write.prepare();

    let mut put = record::put(kind, &object).expect("complete");
    private::hide(&mut put);
    world.apply(&Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
    key
}

/// Returns an object as an API client reads it.
fn served(world: &ControllerTestHarness, key: &Key) -> Value {
    serde_json::from_slice(&world.state.get(key).expect("stored").json()).expect("JSON")
}

/// Returns `manager/subresource` for each owner of the field at a JSON pointer into `fieldsV1`.
fn owners(world: &ControllerTestHarness, key: &Key, field: &str) -> Vec<String> {
    let object = served(world, key);
    let entries = objects::meta::list(&object, &["metadata", "managedFields"]);
    let owning = entries.iter().filter(|entry| entry["fieldsV1"].pointer(field).is_some());
    owning.map(|entry| ["manager", "subresource"].map(|name| objects::meta::text(entry, &[name])).join("/")).collect()
}

fn pod_uids(world: &ControllerTestHarness) -> Vec<String> {
    world.pods().iter().map(|(_, pod)| pod.header.uid.clone()).collect()
}

/// Creates a ConfigMap, and returns it with the manifest of a workload that restarts when it changes.
fn restarting_workload(world: &mut ControllerTestHarness) -> (Key, Value) {
    let map = json!({"metadata": {"name": "m", "namespace": "default"}, "data": {"a": "1"}});
    let mut manifest = deployment("web", 1);
    manifest["metadata"]["annotations"] = json!({"hactl.io/restart-on-change": "true"});
    manifest["spec"]["template"]["spec"]["volumes"] = json!([{"name": "v", "configMap": {"name": "m"}}]);
    (world.create(CONFIG_MAPS, map), manifest)
}

#[test]
fn an_apply_does_not_undo_the_autoscaler() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let key = replace(&mut world, DEPLOYMENTS, deployment("web", 2));
    world.settle();

    let current = world.state.get(&key).expect("stored").clone();
    let mut scaled = with(world.object(&key), "spec.replicas", 8.into());
    let scaling = write::scale(&key, &current, &mut scaled, &world.cx()).expect("a change");
    world.write(scaling);
    world.settle_and_verify();
    assert_eq!(owners(&world, &key, "/f:spec/f:replicas"), ["kube-controller-manager/scale"]);
    assert_eq!(owners(&world, &key, "/f:status/f:readyReplicas"), ["kube-controller-manager/status"]);
    assert_eq!(owners(&world, &key, "/f:spec/f:selector"), ["user/"]);

    let write = FieldManagerContext::new(&builtin::DEPLOYMENT, "git", "", world.now);
    let manifest = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 2}});
    let conflict = apply::apply(Some(&world.object(&key)), &manifest, &write, false).expect_err("a conflict");
    assert!(conflict.to_string().contains(r#""kube-controller-manager" with subresource "scale""#), "{conflict}");
}

#[test]
fn each_writer_of_a_pod_owns_what_it_wrote() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.dead_nodes.insert("node-1".into());
    world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();

    for (component, field) in [("default-scheduler", "nominatedNodeName"), (admission::KUBELET, "message")] {
        let (key, current) = world.pods().remove(0);
        let changed = with(world.object(&key), &format!("status.{field}"), "a".into());
        let cx = world.cx();
        let intent = write::update_status(&key, &current, &changed, &cx).expect("a change");
        let admitting = admission::admit_intent(
            intent,
            WriteBatchAuthor::ControlPlane(component),
            &world.state,
            &cx,
            &world.services,
        );
        let command = admission::poll_once(admitting).expect("no webhooks").expect("admitted");
        world.apply(&command);
    }

    let (key, current) = world.pods().remove(0);
    assert_eq!(current.header.node, "node-1");
    for (field, expected) in [
        ("/f:spec/f:containers", "kube-controller-manager/"),
        ("/f:status/f:nominatedNodeName", "kube-scheduler/status"),
        ("/f:status/f:message", "kubelet/status"),
        // Nobody owns a binding, or what admission adds.
        ("/f:spec/f:nodeName", ""),
        ("/f:spec/f:tolerations", ""),
    ] {
        assert_eq!(owners(&world, &key, field).join(" "), expected, "{field}");
    }
}

#[test]
fn one_write_of_spec_and_status_gives_two_entries() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = replace(&mut world, CLAIMS, named("data", spec));
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    world.create(PODS, pod("user", json!({"volumes": volumes})));
    world.settle();

    assert_eq!(owners(&world, &claim, "/f:spec/f:volumeName"), ["kube-controller-manager/"]);
    assert_eq!(owners(&world, &claim, "/f:status/f:phase"), ["kube-controller-manager/status"]);
}

#[test]
fn a_restart_changes_nothing_that_the_user_manages_and_survives_a_replace() {
    for resource in ["deployments", "statefulsets", "daemonsets"] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let (map, mut manifest) = restarting_workload(&mut world);
        objects::meta::remove(&mut manifest, &["spec", "replicas"]);
        let key = replace(&mut world, Resource::new("apps", resource), manifest.clone());
        world.settle();
        let spec = served(&world, &key)["spec"].take();
        let first = pod_uids(&world);

        world.change(&map, "data.a", "2".into());
        let restarted = pod_uids(&world);
        assert_ne!(restarted, first, "{resource}");
        let workload = served(&world, &key);
        assert_eq!(workload["spec"], spec, "{resource}");
        assert!(!private::may_be_visible(&key, workload.to_string().as_bytes()), "{workload}");

        replace(&mut world, Resource::new("apps", resource), manifest.clone());
        world.settle_and_verify();
        assert_eq!(pod_uids(&world), restarted, "{resource}");

        world.change(&key, "metadata.finalizers", json!([write::ORPHAN_FINALIZER]));
        world.delete(&key);
        world.settle();
        assert!(world.state.get(&key).is_none());
        replace(&mut world, Resource::new("apps", resource), manifest);
        world.settle_and_verify();
        assert_eq!(pod_uids(&world), restarted, "{resource} over its orphans");
    }
}

#[test]
fn clients_find_the_replica_set_of_a_stuck_restart_and_can_undo_it() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let (map, manifest) = restarting_workload(&mut world);
    let key = replace(&mut world, DEPLOYMENTS, manifest.clone());
    world.settle();
    let (first, _) = world.list(REPLICA_SETS, "default").remove(0);

    let template =
        |world: &ControllerTestHarness, key: &Key| without_hash_label(&served(world, key)["spec"]["template"]);
    let current_sets = |world: &ControllerTestHarness| {
        let sets = world.list(REPLICA_SETS, "default").into_iter().map(|(set, _)| set);
        Vec::from_iter(sets.filter(|set| template(world, set) == template(world, &key)))
    };
    let pods = pod_uids(&world);
    world.dead_nodes.insert("node-1".into());
    world.change(&map, "data.a", "2".into());
    assert!(matches!(&current_sets(&world)[..], [second] if *second != first));

    let undone = with(manifest, "spec.template", template(&world, &first));
    replace(&mut world, DEPLOYMENTS, undone);
    world.settle();
    assert_eq!(current_sets(&world), [first]);
    assert_eq!(pod_uids(&world), pods);
    assert_eq!(template(&world, &key)["metadata"].get("annotations"), None);
}

#[test]
fn a_fenced_pod_shows_only_its_own_annotations_and_its_kubelet_gets_the_lease() {
    let default = json!({"hactl.io/at-most-once": "true"});
    let explicit = json!({"hactl.io/at-most-once": "true", "hactl.io/grant-seconds": "60"});
    for (annotations, seconds) in [(default, "5"), (explicit, "60")] {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.dead_nodes.insert("node-1".into());
        let key = replace(&mut world, PODS, with(pod("a", json!({})), "metadata.annotations", annotations.clone()));
        world.settle();
        let labelled = with(served(&world, &key), "metadata.labels.a", "b".into());
        replace(&mut world, PODS, labelled);

        let stored = world.state.get(&key).expect("stored");
        let assigned: Value = serde_json::from_slice(&private::json(stored)).expect("JSON");
        assert_eq!(served(&world, &key)["metadata"]["annotations"], annotations);
        assert_eq!(assigned["metadata"]["annotations"]["hactl.io/grant-seconds"], seconds);
        assert!(lease::duration(stored).is_some());
    }
}

#[test]
fn the_claims_of_an_ingress_are_not_served_and_cannot_be_set() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let mut ingress = named("shop", json!({"ingressClassName": "hactl", "rules": [{"host": "shop.example"}]}));
    ingress["metadata"]["annotations"] = json!({private::CLAIMS: r#"{"*":1}"#});
    let expected = json!({"*": world.state.revision() + 1}).to_string();
    for _ in 0..2 {
        let key = replace(&mut world, INGRESSES, ingress.clone());
        world.settle();
        assert_eq!(served(&world, &key)["metadata"].get("annotations"), None);
        assert_eq!(world.object(&key)["metadata"]["annotations"][private::CLAIMS], expected);
    }
}
