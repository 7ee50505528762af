//! Tests of moving pods. Every step uses a new scheduler, as a new leader would.

mod drains;
mod moves;

use std::time::Duration;

use serde_json::{Value, json};
use state::resource::{
    CLAIMS, CSI_NODES, DAEMON_SETS, DEPLOYMENTS, DISRUPTION_BUDGETS, LEASES, NODES, PODS, RESOURCE_QUOTAS,
    STORAGE_CLASSES, VOLUMES,
};
use state::{Key, State};

use super::drain;
use super::rebalance::{self, Outcome, Scope};
use crate::harness::{ControllerTestHarness, deployment, named, node, pod, stateless, with};
use crate::object::json;
use crate::scheduler::Scheduler;
use crate::vendors::longhorn;
use crate::{ReconcileContext, WriteBatch};

/// Returns a cluster in which the Deployment runs on the node `a`, and `b` and `c` are empty.
fn crowded(web: Value) -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, node("a"));
    world.create(DEPLOYMENTS, web);
    world.settle();
    world.create(NODES, node("b"));
    world.create(NODES, node("c"));
    world.settle();
    world
}

fn annotated(web: Value, value: &str) -> Value {
    with(web, "spec.template.metadata.annotations", json!({"hactl.io/deschedule": value}))
}

fn recreated(web: Value) -> Value {
    with(web, "spec.strategy", json!({"type": "Recreate"}))
}

fn add_budget(world: &mut ControllerTestHarness, min_available: i64) {
    let spec = json!({"minAvailable": min_available, "selector": {"matchLabels": {"app": "web"}}});
    world.create(DISRUPTION_BUDGETS, named("web", spec));
    world.settle();
}

fn add_quota(world: &mut ControllerTestHarness, pods: i64) {
    world.create(RESOURCE_QUOTAS, named("pods", json!({"hard": {"pods": pods.to_string()}})));
    world.settle();
}

/// Returns the sorted node names of all pods.
fn placement(world: &ControllerTestHarness) -> String {
    let pods = world.pods();
    let mut nodes = Vec::from_iter(pods.iter().map(|(_, pod)| pod.header.node.as_str()));
    nodes.sort_unstable();
    nodes.concat()
}

/// Applies the writes of a step, lets the controllers react, and returns the number of writes.
fn run(world: &mut ControllerTestHarness, step: fn(&State, &mut ReconcileContext) -> Vec<WriteBatch>) -> usize {
    let mut cx = world.cx();
    let writes = step(&world.state, &mut cx);
    for write in &writes {
        assert_eq!(world.write(write.clone()).rejection, None);
    }
    world.settle();
    writes.len()
}

fn command(state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    rebalance::start(state, &Scope::Cluster, cx).entries.into_iter().filter_map(|entry| entry.write).collect()
}

fn round(state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    Scheduler::default().deschedule(state, cx)
}

fn finish(state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    Scheduler::default().finish_moves(state, cx)
}

fn with_volume(web: Value, volume: Value, path: &str) -> Value {
    let mut web = with(web, "spec.template.spec.volumes", json!([with(volume, "name", "v".into())]));
    web["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": path}]);
    web
}

fn with_local_data(web: Value) -> Value {
    with_volume(web, json!({"emptyDir": {}}), "/data")
}
