//! Tests of the control plane's part in CSI volumes, with the test acting as provisioner, attacher and kubelet.

use std::time::Duration;

use objects::kinds::Role;
use serde_json::{Value, json};
use state::resource::{
    CLAIMS, CSI_CAPACITIES, CSI_DRIVERS, CSI_NODES, DEPLOYMENTS, PODS, STORAGE_CLASSES, VOLUME_ATTRIBUTES_CLASSES,
    VOLUMES,
};
use state::{Key, Resource};

use crate::failover::health::taints::{OUT_OF_SERVICE, UNREACHABLE};
use crate::harness::{ControllerTestHarness, deployment, named, pod, with};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::json;
use crate::storage::{self, SELECTED_NODE, csi};

const DRIVER: &str = "csi.example.com";
const HOST: &str = "kubernetes.io/hostname";
const UNIQUE_NAME: &str = "kubernetes.io/csi/csi.example.com^data";

fn create(world: &mut ControllerTestHarness, resource: Resource<'_>, name: &str, rest: Value) -> Key {
    world.create(resource, with(rest, "metadata.name", name.into()))
}

/// Returns two nodes and the class `fast` of an external driver.
fn cluster() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::with_nodes(2);
    for node in ["node-1", "node-2"].map(Key::node) {
        world.edit(&node, |node| json::set_entry(node, "metadata.annotations", csi::CONTROLLER_MANAGED, "true".into()));
    }
    let class =
        json!({"provisioner": DRIVER, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true});
    create(&mut world, STORAGE_CLASSES, "fast", class);
    world
}

fn claim_spec() -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "fast", "resources": {"requests": {"storage": "2Gi"}}})
}

/// Creates a claim and a pod that uses it, both with this name.
fn claim_and_pod(world: &mut ControllerTestHarness, name: &str, spec: Value) -> [Key; 2] {
    [world.create(CLAIMS, named(name, claim_spec())), user(world, name, name, spec)]
}

fn user(world: &mut ControllerTestHarness, name: &str, claim: &str, spec: Value) -> Key {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
    world.create(PODS, pod(name, with(spec, "volumes", volumes)))
}

fn on(node: &str) -> Value {
    json!({"nodeSelector": {HOST: node}})
}

/// Creates the volume of a claim, as an external provisioner does.
fn provision(world: &mut ControllerTestHarness, claim: &Key) -> Key {
    let uid = world.object(claim)["metadata"]["uid"].take();
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}, "storageClassName": "fast",
        "persistentVolumeReclaimPolicy": "Delete", "csi": {"driver": DRIVER, "volumeHandle": claim.name},
        "claimRef": {"namespace": "default", "name": claim.name, "uid": uid}});
    let metadata =
        json!({"annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}, "finalizers": ["example.com/data"]});
    let volume = create(world, VOLUMES, &claim.name, json!({"metadata": metadata, "spec": spec}));
    world.settle_and_verify();
    volume
}

fn at(world: &mut ControllerTestHarness, key: &Key, path: &str) -> String {
    world.settle_and_verify();
    json::text(&world.object(key), path).to_owned()
}

fn set(world: &mut ControllerTestHarness, key: &Key, path: &str, value: Value) {
    world.put(&with(world.object(key), path, value), key);
    world.settle_and_verify();
}

fn selected_node(world: &mut ControllerTestHarness, claim: &Key) -> String {
    world.settle_and_verify();
    json::entry(&world.object(claim), "metadata.annotations", SELECTED_NODE).unwrap_or_default().to_owned()
}

fn says(world: &mut ControllerTestHarness, object: &str, words: &str) -> bool {
    world.settle_and_verify();
    world.events_about(object).iter().any(|(_, message)| message.contains(words))
}

fn attached_nodes(world: &mut ControllerTestHarness) -> Vec<String> {
    world.settle_and_verify();
    let attachments = csi::attachments_of_volume(&world.state, "data");
    Vec::from_iter(attachments.iter().map(|(key, _)| json::text(&world.object(key), "spec.nodeName").to_owned()))
}

#[test]
fn only_an_external_driver_provisions_block_volumes_clones_and_snapshots() {
    let snapshot = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "old"});
    for (field, value, refusal) in [
        ("volumeMode", json!("Block"), "do not support volumeMode Block"),
        ("dataSource", snapshot, "cannot restore or clone"),
        ("dataSource", json!({"kind": "PersistentVolumeClaim", "name": "old"}), "cannot restore or clone"),
        ("dataSourceRef", json!({"apiGroup": "a.example", "kind": "Backup", "name": "old"}), "cannot restore or clone"),
    ] {
        let mut world = cluster();
        create(&mut world, STORAGE_CLASSES, "builtin", json!({"provisioner": objects::kinds::LOCAL_DRIVER}));
        for class in ["builtin", "fast"] {
            let spec = with(claim_spec(), field, value.clone());
            world.create(CLAIMS, named(class, with(spec, "storageClassName", class.into())));
            user(&mut world, class, class, on("node-1"));
        }
        assert!(says(&mut world, "builtin", refusal), "{value}");
        assert!(says(&mut world, "fast", "by the external provisioner"), "{value}");
        assert_eq!(world.state.list(VOLUMES, None).count(), 0, "{value}");
    }
}

#[test]
fn a_new_claim_of_a_half_expanded_volume_has_the_size_of_its_file_system() {
    let mut world = cluster();
    let metadata = json!({"annotations": {"volume.alpha.kubernetes.io/pre-resize-capacity": "1Gi"}});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}, "storageClassName": "fast",
        "csi": {"driver": DRIVER, "volumeHandle": "data"}});
    create(&mut world, VOLUMES, "data", json!({"metadata": metadata, "spec": spec}));
    let claim = world.create(CLAIMS, named("data", with(claim_spec(), "volumeName", "data".into())));
    assert_eq!(at(&mut world, &claim, "status.capacity.storage"), "1Gi");
}

#[test]
fn a_pod_keeps_its_capacity_but_is_not_bound_until_its_volume_exists() {
    let mut world = cluster();
    let large =
        |spec| with(spec, "containers", json!([{"name": "c", "image": "i", "resources": {"requests": {"cpu": "3"}}}]));
    let [claim, waiting] = claim_and_pod(&mut world, "data", large(on("node-1")));
    assert_eq!(selected_node(&mut world, &claim), "node-1");
    assert!(says(&mut world, "data", "by the external provisioner 'csi.example.com'"));
    let rival = world.create(PODS, pod("rival", large(on("node-1"))));
    let small = world.create(PODS, pod("small", on("node-1")));
    assert_eq!([&waiting, &rival, &small].map(|key| at(&mut world, key, "spec.nodeName")), ["", "", "node-1"]);

    // A provisioner rejects a node by removing the annotation.
    world.edit(&claim, |claim| json::remove_entry(claim, "metadata.annotations", SELECTED_NODE));
    assert_eq!(selected_node(&mut world, &claim), "node-1");
    provision(&mut world, &claim);
    assert_eq!([&waiting, &rival].map(|key| at(&mut world, key, "spec.nodeName")), ["node-1", ""]);
}

#[test]
fn a_volume_moves_only_after_its_node_has_unmounted_it_or_is_deleted() {
    for is_node_deleted in [false, true] {
        let mut world = cluster();
        let [claim, first] = claim_and_pod(&mut world, "data", on("node-1"));
        let node = Key::node("node-1");
        provision(&mut world, &claim);
        assert_eq!(attached_nodes(&mut world), ["node-1"]);
        let attachment = csi::attachments_of_node(&world.state, "node-1")[0].0.clone();
        set(&mut world, &attachment, "status.attached", true.into());
        assert_eq!(world.object(&node)["status"]["volumesAttached"][0]["name"], UNIQUE_NAME);
        set(&mut world, &node, "status.volumesInUse", json!([UNIQUE_NAME]));

        world.remove(&first);
        world.broken_images.insert("image:1".into());
        user(&mut world, "second", "data", on("node-2"));
        assert!(says(&mut world, "second", "Multi-Attach error for volume \"data\""));
        assert_eq!(attached_nodes(&mut world), ["node-1"]);
        if is_node_deleted {
            world.remove(&node);
        } else {
            set(&mut world, &node, "status.volumesInUse", json!([]));
            assert!(json::items(&world.object(&node), "status.volumesAttached").is_empty());
        }
        assert_eq!(attached_nodes(&mut world), ["node-2"]);
    }
}

/// Returns a cluster whose `node-1` has mounted the volume `data`, with the keys of the pod and the attachment.
fn with_mounted_volume(spec: Value) -> (ControllerTestHarness, [Key; 2]) {
    let mut world = cluster();
    create(&mut world, CSI_NODES, "node-1", json!({"spec": {"drivers": [{"name": DRIVER, "nodeID": "1"}]}}));
    let [claim, writer] = claim_and_pod(&mut world, "data", with(spec, "nodeSelector", json!({HOST: "node-1"})));
    provision(&mut world, &claim);
    let attachment = csi::attachments_of_node(&world.state, "node-1")[0].0.clone();
    set(&mut world, &attachment, "metadata.finalizers", json!(["example.com/attacher"]));
    set(&mut world, &attachment, "status.attached", true.into());
    set(&mut world, &Key::node("node-1"), "status.volumesInUse", json!([UNIQUE_NAME]));
    (world, [writer, attachment])
}

fn is_deleted(world: &mut ControllerTestHarness, key: &Key) -> bool {
    world.settle();
    world.state.get(key).expect("the object").header.deletion_ms != 0
}

fn mark_out_of_service(world: &mut ControllerTestHarness) {
    let taint = json!({"key": OUT_OF_SERVICE, "effect": "NoExecute"});
    world.edit(&Key::node("node-1"), |node| json::list(node, "spec.taints").push(taint));
}

#[test]
fn a_short_absence_is_hidden_from_storage_systems_but_stateless_pods_move() {
    let toleration = json!({"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
    let (mut world, [writer, _]) = with_mounted_volume(json!({"tolerations": [toleration]}));
    let node = Key::node("node-1");
    world.create(DEPLOYMENTS, deployment("web", 4));
    world.settle();
    world.dead_nodes.insert("node-1".into());
    world.observe("node-1", 5_100, Some(false));
    world.advance(Duration::from_secs(6));
    assert!(world.pods().iter().any(|(_, pod)| PodHeader::new(pod).role() == Role::Lost));
    assert_eq!(world.state.on_node("node-2").count(), 4);

    world.advance(Duration::from_secs(38));
    world.observe("node-1", 49_100, Some(false));
    assert_eq!(world.condition(&node, "Ready"), "True: NodeStatusLate");
    assert!(NodeHeader::new(world.state.get(&node).expect("the Node")).is_unknown());
    assert_eq!(json::condition_status(&world.object(&writer), "Ready"), "True");
    assert!(!is_deleted(&mut world, &writer));

    world.observe("node-1", 50_100, Some(false));
    assert_eq!(world.condition(&node, "Ready"), "Unknown: NodeStatusUnknown");
    assert_eq!(json::condition_status(&world.object(&writer), "Ready"), "False");
    world.advance(Duration::from_secs(8));
    assert!(is_deleted(&mut world, &writer));
}

#[test]
fn the_storage_grace_ends_when_the_node_returns_or_a_volume_fails_over() {
    let unknown = "Unknown: NodeStatusUnknown";
    for (case, silence_ms, expected) in
        [("back", 0, "True: KubeletReady"), ("off", 9_000, unknown), ("fenced", 9_000, unknown)]
    {
        let (mut world, [writer, _]) = with_mounted_volume(json!({}));
        world.dead_nodes.insert("node-1".into());
        world.observe("node-1", 5_100, Some(false));
        match case {
            "off" => mark_out_of_service(&mut world),
            "fenced" => world.mark_fenced(&writer),
            _ => {}
        }
        world.observe("node-1", silence_ms, None);
        assert_eq!(world.condition(&Key::node("node-1"), "Ready"), expected, "{case}");
    }
}

#[test]
fn a_mounted_volume_is_detached_six_minutes_after_its_pod_has_left_a_failed_node() {
    for has_new_leader in [false, true] {
        let (mut world, [writer, attachment]) = with_mounted_volume(json!({}));
        world.silence("node-1", true);
        world.advance(Duration::from_secs(800));
        assert!(is_deleted(&mut world, &writer) && !is_deleted(&mut world, &attachment));
        world.remove(&writer);
        world.settle();
        if has_new_leader {
            world.advance(Duration::from_secs(300));
            world.term += 1;
            world.create(PODS, pod("first-write", json!({})));
            world.become_leader();
            world.settle();
        }

        world.step_wall_clock(1);
        world.advance(Duration::from_secs(359));
        assert!(!is_deleted(&mut world, &attachment));
        world.advance(Duration::from_secs(2));
        assert!(is_deleted(&mut world, &attachment));
        assert!(json::items(&world.object(&Key::node("node-1")), "status.volumesAttached").is_empty());
    }
}

#[test]
fn no_timeout_takes_a_mounted_volume_from_a_healthy_or_briefly_absent_node() {
    let (mut world, [writer, attachment]) = with_mounted_volume(json!({}));
    world.remove(&writer);
    world.settle();
    world.advance(Duration::from_secs(400));
    world.observe("node-1", 5_100, Some(false));
    assert!(!is_deleted(&mut world, &attachment));
    world.observe("node-1", 50_100, Some(false));
    assert!(is_deleted(&mut world, &attachment));
}

#[test]
fn a_deleted_attachment_is_created_again_unless_its_pod_is_terminating() {
    for is_terminating in [false, true] {
        let (mut world, [writer, attachment]) = with_mounted_volume(json!({}));
        world.silence("node-1", true);
        if is_terminating {
            world.delete(&writer);
        }
        world.remove(&attachment);
        world.settle();
        assert_eq!(world.state.get(&attachment).is_none(), is_terminating);
    }
}

#[test]
fn the_volume_of_a_fenced_pod_is_detached_at_once_unless_another_pod_uses_it() {
    for is_shared in [false, true] {
        let (mut world, [writer, attachment]) = with_mounted_volume(json!({}));
        if is_shared {
            user(&mut world, "other", "data", on("node-1"));
            world.settle();
        }
        world.silence("node-1", true);
        world.mark_fenced(&writer);
        assert_eq!(is_deleted(&mut world, &attachment), !is_shared);
    }
}

#[test]
fn a_volume_returns_to_its_old_node_only_after_the_stale_mount_is_gone() {
    let (mut world, [writer, attachment]) = with_mounted_volume(json!({}));
    world.remove(&writer);
    world.remove(&attachment);
    user(&mut world, "second", "data", on("node-1"));
    assert!(says(&mut world, "second", "had not unmounted a detached volume"));
    assert!(attached_nodes(&mut world).is_empty());
    set(&mut world, &Key::node("node-1"), "status.volumesInUse", json!([]));
    assert_eq!(attached_nodes(&mut world), ["node-1"]);
}

#[test]
fn a_pod_that_names_a_second_node_is_admitted_only_if_the_attachment_holds_it_back() {
    let (mut world, _) = with_mounted_volume(json!({}));
    world.broken_images.insert("image:1".into());
    let second = user(&mut world, "second", "data", json!({"nodeName": "node-2"}));
    assert!(says(&mut world, "second", "Volume is already used by pod(s) data"));
    assert_eq!(attached_nodes(&mut world), ["node-1"]);

    let second = world.object(&second);
    assert!(storage::check_access_modes(&world.state, &second, "node-2").is_ok());
    create(&mut world, CSI_DRIVERS, DRIVER, json!({"spec": {"attachRequired": false}}));
    assert!(storage::check_access_modes(&world.state, &second, "node-2").is_err());
}

#[test]
fn the_diagnosis_names_what_a_volume_waits_for() {
    let (mut world, [writer, attachment]) = with_mounted_volume(json!({}));
    world.remove(&writer);
    world.broken_images.insert("image:1".into());
    let second = user(&mut world, "second", "data", on("node-2"));
    let check = |world: &mut ControllerTestHarness, later_s: i64, expected: &str, command: &str| {
        world.settle();
        let now_ms = world.now.as_millisecond() + later_s * 1000;
        let problem = crate::diagnosis::diagnose_object(&world.state, &second, now_ms).cause.expect("a cause").problem;
        assert_eq!(format!("{:?} {}", problem.severity, problem.code), expected);
        assert!(problem.remedy.contains(command), "{}", problem.remedy);
    };

    check(&mut world, 20, "Notice VolumeInUse", "describe node node-1");
    check(&mut world, 90, "Outage VolumeInUse", "describe node node-1");
    world.silence("node-1", true);
    check(&mut world, 20, "Outage VolumeInUse", "taint node node-1");
    mark_out_of_service(&mut world);
    check(&mut world, 20, "Notice AttachmentPending", &attachment.name);
    check(&mut world, 90, "Outage AttachmentPending", &attachment.name);
    world.remove(&attachment);
    check(&mut world, 90, "Outage AttachmentPending", "describe volumeattachment");
}

#[test]
fn attachments_have_the_names_that_kubernetes_gives_them() {
    let driver = "a.b".to_owned();
    let handle = "h".to_owned();
    let volume = csi::CsiVolume {
        driver,
        handle,
        claim_uid: String::new(),
        allows_multi_attach: false,
        node_secrets: Vec::new(),
    };
    let name = volume.attachment_key("st-n").name;
    assert_eq!(name, "csi-c317a323e28eb4c8881cb161f7456c06913074d2f92af7e8cf65bc351f1bcaf5");
}

#[test]
fn an_external_volume_is_left_to_its_resizer_and_deleter() {
    let mut world = cluster();
    create(&mut world, CSI_DRIVERS, DRIVER, json!({"spec": {"attachRequired": false}}));
    let [claim, user] = claim_and_pod(&mut world, "data", json!({}));
    let volume = provision(&mut world, &claim);
    assert!(attached_nodes(&mut world).is_empty());
    world.change(&claim, "spec.resources.requests.storage", "3Gi".into());
    world.change(&volume, "spec.capacity.storage", "3Gi".into());
    assert_eq!(at(&mut world, &claim, "status.capacity.storage"), "2Gi");
    assert!(world.has_event("data", "ExternalExpanding"));
    for key in [&volume, &claim, &user] {
        world.delete(key);
    }
    assert_eq!(at(&mut world, &volume, "status.phase"), "Released");
    assert_eq!(world.object(&volume)["metadata"]["finalizers"], json!(["example.com/data"]));
}

#[test]
fn pods_wait_for_storage_capacity_and_for_the_volume_limit_of_their_node() {
    let mut world = cluster();
    create(&mut world, CSI_DRIVERS, DRIVER, json!({"spec": {"storageCapacity": true}}));
    let drivers = json!([{"name": DRIVER, "nodeID": "2", "allocatable": {"count": 1}}]);
    create(&mut world, CSI_NODES, "node-2", json!({"spec": {"drivers": drivers}}));
    let capacity = json!({"metadata": {"namespace": "default"}, "storageClassName": "fast", "capacity": "1Gi",
        "nodeTopology": {"matchLabels": {HOST: "node-2"}}});
    let capacity = create(&mut world, CSI_CAPACITIES, "free", capacity);
    let [claim, first] = claim_and_pod(&mut world, "data", json!({}));
    assert!(says(&mut world, "data", "2 node(s) did not have enough free storage"));
    world.change(&capacity, "capacity", "9Gi".into());
    assert_eq!(selected_node(&mut world, &claim), "node-2");
    provision(&mut world, &claim);

    let [other, _] = claim_and_pod(&mut world, "other", json!({}));
    assert!(says(&mut world, "other", "1 node(s) exceed max volume count"));
    world.delete(&first);
    assert_eq!(selected_node(&mut world, &other), "node-2");
}

#[test]
fn the_claim_of_an_ephemeral_volume_lives_as_long_as_its_pod() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let spec = with(claim_spec(), "storageClassName", "local-path".into());
    let foreign = world.create(CLAIMS, named("p-v", spec.clone()));
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": spec});
    let volumes = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": template}}]);
    let owner = world.create(PODS, pod("p", json!({"volumes": volumes})));
    assert!(says(&mut world, "p", "ephemeral volume v: PVC default/p-v was not created for pod default/p"));
    assert_eq!(at(&mut world, &owner, "spec.nodeName"), "");

    world.delete(&foreign);
    assert_eq!(at(&mut world, &owner, "spec.nodeName"), "node-1");
    assert_eq!(at(&mut world, &foreign, "metadata.labels.a"), "b");
    assert!(!storage::is_pinned(&world.state, world.state.get(&owner).expect("the pod"), "node-1"));
    world.delete(&owner);
    world.settle();
    assert!(world.state.get(&foreign).is_none());
}

#[test]
fn an_attributes_class_stays_while_a_claim_uses_it() {
    let mut world = cluster();
    let class =
        create(&mut world, VOLUME_ATTRIBUTES_CLASSES, "gold", json!({"driverName": DRIVER, "parameters": {"a": "b"}}));
    let claim = world.create(CLAIMS, named("data", with(claim_spec(), "volumeAttributesClassName", "gold".into())));
    for (deleted, stays) in [(&class, true), (&claim, false)] {
        world.delete(deleted);
        world.settle_and_verify();
        assert_eq!(world.state.get(&class).is_some(), stays);
    }
}

#[test]
fn volumes_outlive_the_builtin_class() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(CLAIMS, named("data", with(claim_spec(), "storageClassName", "local-path".into())));
    user(&mut world, "first", "data", json!({}));
    world.settle();
    world.settings.builtin_storage_class = false;
    world.become_leader();
    world.settle();
    assert!(storage::class_of(&world.state, "local-path").is_err());
    let second = user(&mut world, "second", "data", json!({}));
    assert_eq!(at(&mut world, &second, "spec.nodeName"), "node-1");
}
