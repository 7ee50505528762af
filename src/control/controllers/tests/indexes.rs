//! Tests of the controllers that read their pods through cached indexes. The harness compares each of their plans with
//! the one that is computed from all pods.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use state::resource::{DISRUPTION_BUDGETS, ENDPOINT_SLICES, NODES, PODS, SERVICES};
use state::{Command, CompactHistoryOp, Key, Resource, StoreTransactionOp, op};

use crate::controllers::ALL;
use crate::harness::{ControllerTestHarness, deployment, named, node, pick, pod, with};
use crate::node::placement;
use crate::object::json;

/// Creates a workload with the given fields in its spec, and a PodDisruptionBudget for its pods.
fn create_with_budget(world: &mut ControllerTestHarness, resource: &str, name: &str, mut spec: Value) -> Key {
    let mut model = deployment(name, 0);
    (spec["selector"], spec["template"]) = (model["spec"]["selector"].take(), model["spec"]["template"].take());
    let budget = json!({ "selector": spec["selector"], "maxUnavailable": 1 });
    world.create(DISRUPTION_BUDGETS, named(name, budget));
    world.create(Resource::new("apps", resource), named(name, spec))
}

fn set_image(world: &mut ControllerTestHarness, key: &Key, image: &str) {
    world.edit(key, |workload| workload["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
}

/// Returns each controller's visits while a Deployment and a DaemonSet of `size` pods replace one pod at a time.
fn cost_of_rollouts(size: usize) -> BTreeMap<&'static str, u64> {
    let mut world = ControllerTestHarness::with_nodes(size);
    let strategy = json!({ "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } });
    let web = create_with_budget(&mut world, "deployments", "web", json!({ "replicas": size, "strategy": strategy }));
    let agent = create_with_budget(&mut world, "daemonsets", "agent", json!({}));
    world.settle();
    world.visits.clear();
    for key in [&web, &agent] {
        set_image(&mut world, key, "image:2");
        world.settle();
    }
    assert_eq!(world.object(&web)["status"]["updatedReplicas"], size);
    assert_eq!(world.object(&agent)["status"]["updatedNumberScheduled"], size);
    world.visits
}

#[test]
fn the_cost_of_a_rollout_is_linear() {
    let small = cost_of_rollouts(6);
    let large = cost_of_rollouts(24);
    for controller in ["daemonset", "deployment", "disruption", "replicaset"] {
        assert!(large[controller] < 5 * small[controller], "{controller}: {small:?} {large:?}");
    }
}

fn change_a_pod(world: &mut ControllerTestHarness, action: usize, random: usize) {
    let Some((key, _)) = pick(world.pods(), random) else { return };
    let mut pod = world.object(&key);
    match action {
        0 => return world.delete(&key),
        1 => return world.exit(&key, 1),
        2 => json::set(&mut pod, "status.conditions", json!([])),
        3 => json::set(&mut pod, "metadata.labels.app", ["web", "agent", "other"][random / 64 % 3].into()),
        _ => json::set(&mut pod, "metadata.ownerReferences", json!([])),
    }
    world.put(&pod, &key);
}

fn change_a_node(world: &mut ControllerTestHarness, random: usize) {
    let key = Key::node(format!("node-{}", 1 + random % 5));
    if world.state.get(&key).is_none() {
        world.create(NODES, node(&key.name));
        return;
    }
    let taints = match random / 5 % 6 {
        0 => return world.remove(&key),
        1 => json!([{ "key": "reserved", "effect": "NoSchedule" }]),
        2 => json!([{ "key": "reserved", "effect": "NoExecute" }]),
        _ => json!([]),
    };
    world.put(&with(world.object(&key), "spec.taints", taints), &key);
}

#[test]
fn updated_indexes_give_the_same_plans_as_new_ones() {
    for (surge, unavailable) in [(0, 2), (2, 0)] {
        let mut world = ControllerTestHarness::with_nodes(4);
        let limits = json!({ "maxSurge": surge, "maxUnavailable": unavailable });
        let spec = json!({ "minReadySeconds": 3, "updateStrategy": { "rollingUpdate": limits } });
        let agent = create_with_budget(&mut world, "daemonsets", "agent", spec);
        let web = create_with_budget(&mut world, "replicasets", "web", json!({ "minReadySeconds": 3, "replicas": 6 }));
        let mut generator = world.cx();
        generator.seed = surge;
        for step in 0..300 {
            let action = generator.next_random() % 24;
            let random = generator.next_random() as usize;
            match action {
                0..=4 => change_a_pod(&mut world, action as usize, random),
                5 | 6 => change_a_node(&mut world, random),
                7 => set_image(&mut world, &agent, &format!("image:{}", random % 3)),
                8 => world.edit(&web, |set| set["spec"]["replicas"] = (random % 9).into()),
                9 | 10 => world.now += Duration::from_secs(2),
                11 if step % 3 == 0 => world.now -= Duration::from_secs(2),
                12 if step % 3 == 0 => {
                    let kind = Some(op::OpKind::Compact(CompactHistoryOp { revision: world.state.revision() }));
                    world.apply(&Command { ops: vec![StoreTransactionOp { kind }], ..Command::default() });
                }
                11..=14 => drop(world.schedule()),
                15..=17 => world.kubelet_work().iter().for_each(|key| world.run_kubelet(key)),
                _ => world.queued().iter().for_each(|item| _ = world.reconcile(item)),
            }
        }
    }
}

fn add_backend(world: &mut ControllerTestHarness, number: usize) -> Key {
    let backend = pod(&format!("web-{number}"), json!({ "nodeName": "node-1" }));
    let key = world.create(PODS, with(backend, "metadata.labels.app", "web".into()));
    world.run_kubelet(&key);
    key
}

#[test]
fn a_change_of_one_backend_reads_one_slice_and_its_pods() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let spec = json!({ "selector": { "app": "web" }, "ports": [{ "port": 80 }] });
    let service = world.create(SERVICES, named("web", spec));
    let item = (ALL.iter().position(|one| one.name == "endpointslice").expect("a controller"), service);
    // Reconciles until nothing is written, and returns the number of writes and the most visits of one reconcile.
    let converge = |world: &mut ControllerTestHarness| {
        let mut writes = 0;
        let mut most = 0;
        loop {
            world.visits.clear();
            let written = world.reconcile(&item);
            (writes, most) = (writes + written, world.visits["endpointslice"].max(most));
            if written == 0 {
                return (writes, most);
            }
        }
    };
    let pods = Vec::from_iter((0..300).map(|number| add_backend(&mut world, number)));
    assert_eq!(converge(&mut world).0, 3);
    let changes: [&dyn Fn(&mut ControllerTestHarness); 4] = [
        &|world| world.delete(&pods[0]),
        &|world| world.remove(&pods[0]),
        &|world| drop(add_backend(world, 300)),
        &|world| drop(add_backend(world, 301)),
    ];
    for change in changes {
        change(&mut world);
        let (writes, visits) = converge(&mut world);
        assert!(writes == 1 && visits < 250, "{writes} writes, {visits} visits");
    }

    let mut slices = world.list(ENDPOINT_SLICES, "default");
    slices.retain(|(key, _)| key.name.starts_with("web"));
    slices[0].1["endpoints"][0] = slices[1].1["endpoints"][0].clone();
    world.put(&slices[0].1, &slices[0].0);
    assert!(converge(&mut world).0 > 0, "one pod was listed twice, and another not at all");
    world.edit(&Key::node("node-1"), |node| node["metadata"]["labels"][placement::ZONE] = "a".into());
    assert!(converge(&mut world).0 >= 4, "every endpoint has a zone");
}
