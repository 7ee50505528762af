//! Tests what happens to the pods of nodes that are silent, frozen or sick, also while the wall clock jumps.

use std::time::Duration;

use serde_json::json;
use state::Key;

use crate::harness::{ControllerTestHarness, deployment};
use crate::object::header::PodHeader;

/// Returns two nodes, each with a pod of `web`, which has an HTTP readiness probe, and one of `plain`, which has none.
/// Both have a Service. The kubelet of `node-1` has just stopped.
fn cluster() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::with_nodes(2);
    let mut web = deployment("web", 2);
    web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"httpGet": {"port": 8080}});
    for (name, workload) in [("web", web), ("plain", deployment("plain", 2))] {
        world.create("apps", "deployments", workload);
        let spec = json!({"clusterIP": "None", "selector": {"app": name}, "ports": [{"port": 80}]});
        world.create("", "services", crate::harness::named(name, spec));
        world.settle();
    }
    world.dead_nodes.insert("node-1".into());
    world
}

fn pod_on(world: &ControllerTestHarness, node: &str, app: &str) -> Key {
    world.state.on_node(node).find(|key| key.name.starts_with(app)).expect("a pod").clone()
}

/// Lets time pass, and returns the states of the pods of `web` and `plain` on `node-1`.
fn after(world: &mut ControllerTestHarness, seconds: u64) -> [&'static str; 2] {
    world.settle();
    world.advance(Duration::from_secs(seconds));
    ["web", "plain"].map(|app| match world.state.get(&pod_on(world, "node-1", app)).expect("a pod") {
        pod if pod.header.deletion_ms != 0 => "evicted",
        pod if PodHeader::new(pod).is_ready() => "ready",
        _ => "not ready",
    })
}

#[test]
fn a_step_of_the_wall_clock_does_not_move_an_eviction() {
    for hours in [-48, 48] {
        for (is_dead, seconds, before) in [(false, 300, "ready"), (true, 5, "not ready")] {
            let mut world = cluster();
            world.silence("node-1", is_dead);
            world.advance(Duration::from_secs(2));
            world.step_wall_clock(hours);
            assert_eq!(after(&mut world, seconds - 3), [before; 2], "{hours} h");
            assert_eq!(after(&mut world, 2), ["evicted"; 2], "{hours} h");
        }
    }
}

#[test]
fn a_creation_time_in_the_future_does_not_postpone_a_failover() {
    let mut world = cluster();
    world.step_wall_clock(-48);
    world.silence("node-1", true);
    assert_eq!(after(&mut world, 6), ["evicted"; 2]);
}
