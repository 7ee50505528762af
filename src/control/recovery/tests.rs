//! Tests of what a restore takes back and keeps, and of giving up a machine, on a cluster with all controllers.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use state::resource::{
    AUTOSCALERS, CLAIMS, CLUSTER_ROLE_BINDINGS, CONFIG_MAPS, DEPLOYMENTS, ENDPOINTS, LEASES, NAMESPACES, NODES, PODS,
    RESOURCE_QUOTAS, ROLE_BINDINGS, ROLES, SERVICE_ACCOUNTS, STATEFUL_SETS, VOLUMES,
};
use state::{Key, Resource, State};

use super::give_up::{self, Presence, Refusal};
use super::{Changes, Effect, merge, release_locks};
use crate::harness::{ControllerTestHarness, deployment, named, node, with};
use crate::object::header::PodHeader;
use crate::object::json;
use crate::storage;

type World = ControllerTestHarness;

pub(super) fn create(world: &mut World, resource: Resource<'_>, name: &str, rest: Value) -> Key {
    let key = world.create(resource, with(rest, "metadata.name", name.into()));
    world.settle();
    key
}

pub(super) fn in_default(rest: Value) -> Value {
    with(rest, "metadata.namespace", "default".into())
}

/// Restores `saved`, and returns what that takes back.
fn restore(world: &mut World, saved: &State) -> Vec<(Effect, String)> {
    let now = world.state.clone();
    world.state = merge(saved, &now, &mut world.cx());
    assert!(world.state.revision() > now.revision());
    let changes = Changes::new(saved, &now, &world.state);
    world.become_leader();
    world.settle();
    changes.entries.into_iter().map(|(effect, key)| (effect, format!("{}/{}", key.resource, key.name))).collect()
}

fn pod_uids(world: &World) -> BTreeSet<String> {
    world.pods().into_iter().map(|(_, pod)| pod.header.uid.clone()).collect()
}

fn uid(world: &World, key: &Key) -> String {
    world.state.get(key).expect("it exists").header.uid.clone()
}

/// Creates a StatefulSet of one pod with a local volume, and returns the key of its claim.
pub(super) fn database(world: &mut World, namespace: &str, name: &str) -> Key {
    let mut set = with(deployment(name, 1), "metadata.namespace", namespace.into());
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": spec}]);
    create(world, STATEFUL_SETS, name, set);
    let claim = CLAIMS.key(namespace, format!("data-{name}-0"));
    assert!(volume_of(world, &claim).is_some());
    claim
}

fn volume_of(world: &World, claim: &Key) -> Option<Key> {
    storage::volume_of(world.state.get(claim)?).filter(|volume| world.state.get(volume).is_some())
}

#[test]
fn configuration_goes_back_and_is_shown() {
    let mut world = World::with_nodes(2);
    let changed = create(&mut world, CONFIG_MAPS, "changed", in_default(json!({"data": {"a": "old"}})));
    let deleted = create(&mut world, CONFIG_MAPS, "deleted", in_default(json!({})));
    let saved = world.state.clone();
    world.change(&changed, "data.a", "new".into());
    world.delete(&deleted);
    let newer = create(&mut world, DEPLOYMENTS, "newer", deployment("newer", 1));
    let pod = world.pods()[0].0.name.clone();

    let expected = [
        (Effect::Deleted, "deployments/newer".to_owned()),
        (Effect::Reverted, "configmaps/changed".to_owned()),
        (Effect::Returns, "configmaps/deleted".to_owned()),
        (Effect::Stopped, format!("pods/{pod}")),
    ];
    assert_eq!(restore(&mut world, &saved), expected);
    assert_eq!(world.object(&changed)["data"]["a"], "old");
    assert!(world.state.get(&deleted).is_some() && world.state.get(&newer).is_none() && world.pods().is_empty());
}

#[test]
fn the_running_pods_of_an_unchanged_workload_stay() {
    let replace_pods = |world: &mut World, _: &Key| {
        world.pods().iter().for_each(|(pod, _)| world.delete(pod));
    };
    let create_again = |world: &mut World, web: &Key| {
        world.delete(web);
        world.settle();
        world.create(DEPLOYMENTS, deployment("web", 2));
    };
    let autoscale = |world: &mut World, web: &Key| world.change(web, "spec.replicas", 4.into());
    let cases: [fn(&mut World, &Key); 3] = [replace_pods, create_again, autoscale];

    for (index, change) in cases.into_iter().enumerate() {
        let mut world = World::with_nodes(2);
        let web = create(&mut world, DEPLOYMENTS, "web", deployment("web", 2));
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        create(&mut world, AUTOSCALERS, "web", named("web", json!({"scaleTargetRef": target, "maxReplicas": 9})));
        // The saved quota has no room for the pods, which does not stop those that run.
        let quota = create(&mut world, RESOURCE_QUOTAS, "few", named("few", json!({"hard": {"pods": "1"}})));
        let saved = world.state.clone();
        let before = pod_uids(&world);
        world.delete(&quota);
        change(&mut world, &web);
        world.settle();
        let running = pod_uids(&world);
        assert_ne!(running, before, "case {index}");

        assert_eq!(restore(&mut world, &saved), [(Effect::Returns, "resourcequotas/few".to_owned())], "case {index}");
        assert_eq!(pod_uids(&world), running, "case {index}");
    }
}

#[test]
fn a_changed_workload_is_rolled_back_by_its_controller() {
    let mut world = World::with_nodes(2);
    let web = create(&mut world, DEPLOYMENTS, "web", deployment("web", 2));
    let saved = world.state.clone();
    let template = world.object(&web)["spec"]["template"].clone();
    world.edit(&web, |web| web["spec"]["template"]["spec"]["containers"][0]["image"] = "newer".into());
    world.settle();

    let now = world.state.clone();
    let restored = merge(&saved, &now, &mut world.cx());
    let pods = |state: &State| Vec::from_iter(state.list(PODS, None).map(|(_, pod)| pod.header.uid.clone()));
    assert_eq!(pods(&restored), pods(&now), "they serve until their successors do");

    assert_eq!(restore(&mut world, &saved), [(Effect::Reverted, "deployments/web".to_owned())]);
    let images = world.list(PODS, "default").into_iter().map(|(_, pod)| pod["spec"]["containers"][0]["image"].clone());
    assert_eq!(Vec::from_iter(images), vec![template["spec"]["containers"][0]["image"].clone(); 2]);
}

#[test]
fn a_volume_keeps_its_claim() {
    let mut world = World::with_nodes(2);
    let recreated = database(&mut world, "default", "recreated");
    let deleted = database(&mut world, "default", "deleted");
    let saved = world.state.clone();
    let deleted_volume = volume_of(&world, &deleted);

    world.delete(&STATEFUL_SETS.key("default", "deleted"));
    world.delete(&deleted);
    world.delete(&recreated);
    world.delete(&PODS.key("default", "recreated-0"));
    world.settle();
    create(&mut world, NAMESPACES, "newer", json!({}));
    let newer = database(&mut world, "newer", "db");
    let kept = [&recreated, &newer].map(|claim| volume_of(&world, claim).expect("a volume"));
    assert_ne!(storage::volume_of(saved.get(&recreated).expect("saved")).as_ref(), Some(&kept[0]));

    restore(&mut world, &saved);
    assert_eq!([&recreated, &newer].map(|claim| volume_of(&world, claim).expect("a volume")), kept);
    assert_eq!(volume_of(&world, &deleted), deleted_volume);
    assert!(kept.iter().all(|volume| world.state.get(volume).expect("kept").header.deletion_ms == 0));
    assert!(world.state.get(&STATEFUL_SETS.key("newer", "db")).is_none());
}

#[test]
fn a_lock_stays_with_its_holder_or_with_nobody() {
    let mut world = World::new();
    let lease = create(&mut world, LEASES, "lease", named("lease", json!({"holderIdentity": "old"})));
    let annotated = |name: &str| in_default(json!({"metadata": {"annotations": {name: "old"}}}));
    let patroni = create(&mut world, ENDPOINTS, "postgres", annotated("leader"));
    let legacy = create(&mut world, CONFIG_MAPS, "legacy", annotated("control-plane.alpha.kubernetes.io/leader"));
    let plain = create(&mut world, CONFIG_MAPS, "plain", with(annotated("leader"), "data", json!({"a": "b"})));
    let saved = world.state.clone();
    world.change(&lease, "spec.holderIdentity", "new".into());
    for key in [&patroni, &plain] {
        world.change(key, "metadata.annotations.leader", "new".into());
    }
    world.delete(&legacy);

    restore(&mut world, &saved);
    assert_eq!(world.object(&lease)["spec"]["holderIdentity"], "new");
    assert_eq!(world.object(&patroni)["metadata"]["annotations"]["leader"], "new");
    assert_eq!(world.object(&plain)["metadata"]["annotations"]["leader"], "old");
    assert!(world.state.get(&legacy).is_none());

    world.state = saved;
    let cx = world.cx();
    release_locks(&mut world.state, &cx);
    assert_eq!(world.object(&lease)["spec"]["holderIdentity"], Value::Null);
    assert_eq!([&patroni, &legacy, &plain].map(|key| world.state.get(key).is_some()), [false, false, true]);
}

fn binding(namespace: &str, subjects: &[(&str, &str)]) -> Value {
    let subject = |&(kind, name): &(&str, &str)| match kind {
        "ServiceAccount" => json!({"kind": kind, "name": name, "namespace": "default"}),
        _ => json!({"kind": kind, "name": name, "apiGroup": "rbac.authorization.k8s.io"}),
    };
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"});
    let binding = json!({"roleRef": role, "subjects": Vec::from_iter(subjects.iter().map(subject))});
    if namespace.is_empty() { binding } else { with(binding, "metadata.namespace", namespace.into()) }
}

#[test]
fn revoked_access_stays_revoked() {
    let mut world = World::with_nodes(2);
    let shop = create(&mut world, NAMESPACES, "shop", json!({}));
    let account = create(&mut world, SERVICE_ACCOUNTS, "app", in_default(json!({})));
    let jane = create(&mut world, CLUSTER_ROLE_BINDINGS, "jane", binding("", &[("Group", "jane")]));
    let team = create(&mut world, ROLE_BINDINGS, "team", binding("default", &[("User", "ann"), ("User", "bob")]));
    let app = create(&mut world, ROLE_BINDINGS, "app", binding("default", &[("ServiceAccount", "app")]));
    let in_shop = create(&mut world, ROLE_BINDINGS, "owners", binding("shop", &[("User", "ann")]));
    let rules = |verbs: Value| json!([{"apiGroups": [""], "resources": ["pods"], "verbs": verbs}]);
    let role = create(&mut world, ROLES, "pods", in_default(json!({"rules": rules(json!(["*"]))})));
    let saved = world.state.clone();
    let account_uid = uid(&world, &account);

    for key in [&shop, &account, &jane, &app, &Key::node("node-2")] {
        world.delete(key);
    }
    world.edit(&team, |team| json::list(team, "subjects").truncate(1));
    world.change(&role, "rules", rules(json!(["get"])));
    let joined = create(&mut world, NODES, "node-3", node("node-3"));

    let changes = restore(&mut world, &saved);
    let revoked = changes.iter().filter(|(effect, _)| *effect == Effect::StaysRevoked).map(|(_, name)| name.as_str());
    assert_eq!(
        Vec::from_iter(revoked),
        ["nodes/node-2", "clusterrolebindings/jane", "rolebindings/team", "roles/pods"]
    );
    assert_eq!(json::items(&world.object(&team), "subjects").len(), 1);
    assert_ne!(uid(&world, &account), account_uid, "its tokens stay invalid");
    assert_eq!([&app, &in_shop, &joined, &jane].map(|key| world.state.get(key).is_some()), [true, true, true, false]);
}

#[test]
fn a_lost_machine_is_given_up_with_its_claims() {
    let mut world = World::with_nodes(2);
    let claim = database(&mut world, "default", "db");
    let pod = PODS.key("default", "db-0");
    let lost = world.state.get(&pod).expect("a pod").header.node.clone();
    let volume = volume_of(&world, &claim).expect("a volume");
    let decide = |world: &mut World, name: &str, responds| {
        let mut cx = world.cx();
        give_up::decide(&world.state, name, Presence { is_master: false, responds }, &mut cx)
    };

    assert_eq!(decide(&mut world, "other", false).expect_err("unknown"), Refusal::Unknown);
    assert_eq!(decide(&mut world, &lost, false).expect_err("still Ready"), Refusal::Undecided);
    assert_eq!(decide(&mut world, &lost, true).expect("it runs").command.ops, []);

    world.dead_nodes.insert(lost.clone());
    world.observe(&lost, 60_000, Some(true));
    world.settle();
    assert_eq!(decide(&mut world, &lost, false).expect_err("its pods answer"), Refusal::PodsServe);

    world.silence(&lost, true);
    world.settle();
    let plan = decide(&mut world, &lost, false).expect("it is lost");
    assert_eq!((&plan.pods, &plan.claims), (&vec![pod.clone()], &vec![claim.clone()]));
    assert_eq!(world.apply(&plan.command).rejection, None);
    world.settle();

    let successor = world.state.get(&pod).expect("a successor");
    assert!(PodHeader::new(successor).is_ready() && successor.header.node != lost);
    assert!(volume_of(&world, &claim).is_some_and(|new| new != volume));
    assert_eq!(world.state.list(VOLUMES, None).count(), 1);
    assert_eq!(decide(&mut world, &lost, false).expect_err("nothing is left"), Refusal::Unknown);
}

/// Returns a cluster whose node reports that the data of the claim's volume is missing, with the node's name.
fn with_missing_data() -> (World, Key, String) {
    let mut world = World::with_nodes(1);
    let claim = database(&mut world, "default", "db");
    let volume = volume_of(&world, &claim).expect("a volume");
    world.edit(&volume, |volume| json::set_entry(volume, "metadata.annotations", "hactl.io/created", "true".into()));

    let key = Key::node("node-1");
    let mut node = world.object(&key);
    let message = format!("the data of PersistentVolume {} is missing: its disk is not mounted", volume.name);
    let condition = json!({"type": "DiskProblem", "status": "True", "reason": "VolumeDataMissing", "message": message});
    json::list(&mut node, "status.conditions").push(condition);
    world.put(&node, &key);
    (world, claim, key.name)
}

#[test]
fn a_machine_that_runs_gives_up_only_the_data_that_it_misses() {
    let (mut world, claim, node) = with_missing_data();
    let intact = database(&mut world, "default", "intact");
    let mut cx = world.cx();
    let plan = give_up::decide(&world.state, &node, Presence { is_master: true, responds: true }, &mut cx);
    let plan = plan.expect("a plan");
    assert_eq!((&plan.pods, &plan.claims), (&vec![], &vec![claim.clone()]), "not {intact}");

    assert_eq!(world.apply(&plan.command).rejection, None);
    let volume = world.object(&volume_of(&world, &claim).expect("the same volume"));
    assert_eq!(json::entry(&volume, "metadata.annotations", "hactl.io/created"), None);
    assert!(world.state.get(&Key::node(node)).is_some());
}

#[test]
fn a_pod_that_cannot_start_for_missing_data_does_not_hold_a_deleted_claim() {
    for is_running in [true, false] {
        let (mut world, claim, _) = with_missing_data();
        let before = uid(&world, &claim);
        let pod = PODS.key("default", "db-0");
        if !is_running {
            world.put(&with(world.object(&pod), "status", json!({"phase": "Pending"})), &pod);
        }
        world.delete(&claim);
        for item in world.queued() {
            world.reconcile(&item);
        }
        world.settle();
        assert_eq!(uid(&world, &claim) == before, is_running);
    }
}
