//! Tests of all controllers together. After any sequence of user actions and node failures, the cluster must converge
//! to a state in which every invariant holds and a new leader has nothing to do.

#[cfg(test)]
mod budgets;
#[cfg(test)]
mod custom_kinds;
mod dual_stack;
#[cfg(test)]
mod indexes;
mod large_workloads;
mod lost_pods;
mod node_failures;
mod replacements;
#[cfg(test)]
mod reports;
mod user_objects;
mod volume_failover;
mod workloads;
mod wrong_clocks;

use std::collections::BTreeMap;
use std::time::Duration;

use objects::ServedKindSet;
use proptest::prelude::*;
use serde_json::{Value, json};
use state::resource::{CONFIG_MAPS, DEPLOYMENTS, PODS, SERVICES};
use state::{Command, Key, RaftEntryId, StoreTransactionOp, visits};

use super::ALL;
use crate::harness::{ControllerTestHarness, deployment, pod};
use crate::object::record;

/// One randomly generated action or fault in the convergence test.
#[derive(Clone, Debug)]
enum ConvergenceTestStep {
    Scale(usize, i64),
    SetImage(usize, u8),
    DeleteDeployment(usize),
    DeletePod(usize),
    /// The kubelet and containers of this node die. The node may return later.
    NodeDies(usize),
    NodeReturns(usize),
    /// Runs some reconciliations and kubelet actions, in the order that the numbers select.
    Run(Vec<u8>),
    NewLeader,
    Wait(u64),
}

fn step() -> impl Strategy<Value = ConvergenceTestStep> {
    prop_oneof![
        2 => (0usize..2, 0i64..6).prop_map(|(d, n)| ConvergenceTestStep::Scale(d, n)),
        2 => (0usize..2, 0u8..4).prop_map(|(d, i)| ConvergenceTestStep::SetImage(d, i)),
        1 => (0usize..2).prop_map(ConvergenceTestStep::DeleteDeployment),
        2 => (0usize..16).prop_map(ConvergenceTestStep::DeletePod),
        1 => (1usize..4).prop_map(ConvergenceTestStep::NodeDies),
        1 => (1usize..4).prop_map(ConvergenceTestStep::NodeReturns),
        4 => proptest::collection::vec(any::<u8>(), 1..30).prop_map(ConvergenceTestStep::Run),
        1 => Just(ConvergenceTestStep::NewLeader),
        1 => (1u64..30).prop_map(ConvergenceTestStep::Wait),
    ]
}

const NODES: usize = 3;

fn name(deployment: usize) -> String {
    format!("web-{deployment}")
}

fn key(deployment: usize) -> Key {
    DEPLOYMENTS.key("default", name(deployment))
}

fn alive(world: &ControllerTestHarness, deployment: usize) -> bool {
    world.state.get(&key(deployment)).is_some_and(|d| d.header.deletion_ms == 0)
}

/// Reports heartbeats: dead nodes have been silent for a minute, and the others have just sent one.
fn report_heartbeats(world: &mut ControllerTestHarness) {
    let names: Vec<String> = (1..=NODES).map(|i| format!("node-{i}")).collect();
    let silence: Vec<(&str, u64)> =
        names.iter().map(|name| (name.as_str(), if world.dead_nodes.contains(name) { 60_000 } else { 0 })).collect();
    world.report_silence(&silence);
}

fn apply_step(world: &mut ControllerTestHarness, step: &ConvergenceTestStep) {
    match step {
        ConvergenceTestStep::Scale(d, n) if alive(world, *d) => {
            world.edit(&key(*d), |d| d["spec"]["replicas"] = (*n).into())
        }
        ConvergenceTestStep::Scale(d, n) if world.state.get(&key(*d)).is_none() => {
            world.create(DEPLOYMENTS, deployment(&name(*d), *n));
        }
        ConvergenceTestStep::SetImage(d, image) if alive(world, *d) => world.edit(&key(*d), |d| {
            d["spec"]["template"]["spec"]["containers"][0]["image"] = format!("image:{image}").into();
        }),
        ConvergenceTestStep::DeleteDeployment(d) if alive(world, *d) => world.delete(&key(*d)),
        ConvergenceTestStep::DeletePod(n) => {
            let pods = world.pods();
            if let Some((key, _)) = pods.get(n % pods.len().max(1)) {
                world.delete(key);
            }
        }
        ConvergenceTestStep::NodeDies(n) => {
            world.dead_nodes.insert(format!("node-{n}"));
            report_heartbeats(world);
        }
        ConvergenceTestStep::NodeReturns(n) => {
            world.dead_nodes.remove(&format!("node-{n}"));
            report_heartbeats(world);
        }
        ConvergenceTestStep::Run(turns) => turns.iter().for_each(|queued| run_one(world, usize::from(*queued))),
        ConvergenceTestStep::NewLeader => world.become_leader(),
        ConvergenceTestStep::Wait(s) => world.advance(Duration::from_secs(*s)),
        _ => {}
    }
}

fn run_one(world: &mut ControllerTestHarness, queued: usize) {
    let waiting = world.queued();
    let work = world.kubelet_work();
    match queued % (waiting.len() + work.len() + 1) {
        n if n < waiting.len() => {
            world.reconcile(&waiting[n]);
        }
        n if n < waiting.len() + work.len() => world.run_kubelet(&work[n - waiting.len()]),
        _ => {
            world.schedule();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    fn the_cluster_converges(steps in proptest::collection::vec(step(), 1..40)) {
        let mut world = ControllerTestHarness::with_nodes(NODES);
        world.create(DEPLOYMENTS, deployment(&name(0), 3));
        world.create(SERVICES, json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "web", "namespace": "default" },
            "spec": { "selector": { "app": "web-0" }, "ports": [{ "port": 80 }] },
        }));
        steps.iter().for_each(|step| apply_step(&mut world, step));
        // All nodes recover and stay healthy.
        world.dead_nodes.clear();
        report_heartbeats(&mut world);
        world.advance(Duration::from_secs(60));
        world.settle_and_verify();
        let before = world.state.revision();
        world.become_leader();
        world.settle();
        prop_assert_eq!(world.state.revision(), before, "a new leader has nothing to do");
    }
}

/// Counts the records and index entries that each controller visits to handle one pod change, in a namespace with
/// `others` sets of unrelated objects.
fn cost_of_a_change(others: usize, change: impl Fn(&ControllerTestHarness) -> Value) -> BTreeMap<&'static str, u64> {
    let mut world = ControllerTestHarness::with_nodes(3);
    let service = |name: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": name, "namespace": "default" },
            "spec": { "selector": { "app": name }, "ports": [{ "port": 80 }] },
        })
    };
    world.create(SERVICES, service("web"));
    world.create(DEPLOYMENTS, deployment("web", 3));
    world.settle_and_verify();
    for i in 0..others {
        let name = format!("other-{i}");
        world.create(SERVICES, service(&name));
        world.create(DEPLOYMENTS, deployment(&name, 0));
        world.create(PODS, pod(&name, json!({ "nodeSelector": { "no": "where" } })));
        world.create(CONFIG_MAPS, json!({ "metadata": { "name": name, "namespace": "default" } }));
    }
    let object = change(&world);
    let put =
        record::put(ServedKindSet::builtin().by_resource("", "pods").expect("a kind"), &object).expect("complete");
    let mut state = world.state.clone();
    let entry = RaftEntryId { term: 1, index: state.applied().index + 1 };
    let applied = state.apply(entry, &Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
    assert_eq!(applied.outcome.rejection, None);
    let mut costs = BTreeMap::new();
    for controller in ALL.iter().filter(|controller| controller.watches(PODS)) {
        let before = visits::count();
        for key in (controller.keys)(&state, &applied.events[0]) {
            (controller.reconcile)(&state, &key, &mut world.cx()).expect("no damaged record");
        }
        costs.insert(controller.name, visits::count() - before);
    }
    costs
}

#[test]
fn a_change_of_one_pod_costs_the_same_however_many_objects_there_are() {
    let becomes_unready = |world: &ControllerTestHarness| {
        let (key, _) = world.pods().into_iter().find(|(key, _)| key.name.starts_with("web")).expect("a pod of web");
        let mut pod = world.object(&key);
        pod["status"]["conditions"] = json!([]);
        pod
    };
    let orphan_appears = |_: &ControllerTestHarness| {
        let mut orphan = pod("alone", json!({}));
        orphan["metadata"]["uid"] = "alone".into();
        orphan["metadata"]["labels"] = json!({ "app": "web" });
        orphan["status"] = json!({ "phase": "Running", "podIP": "192.0.2.1" });
        orphan
    };
    let changes: [&dyn Fn(&ControllerTestHarness) -> Value; 2] = [&becomes_unready, &orphan_appears];
    for change in changes {
        let few = cost_of_a_change(5, change);
        let many = cost_of_a_change(200, change);
        assert_eq!(few, many);
        assert!(few["replicaset"] > 0 && few["endpointslice"] > 0, "{few:?}");
    }
}
