//! Tests that the header views read what `objects` writes.

use serde_json::json;
use state::Key;
use state::resource::{NODES, PODS};

use super::*;
use crate::harness::{ControllerTestHarness, node, pod, with};

#[test]
fn a_pod_header_has_the_fields_that_the_scheduler_needs() {
    let mut world = ControllerTestHarness::new();
    let resources = json!({"requests": {"cpu": "250m", "memory": "1Ki", "ephemeral-storage": "2Ki"}});
    let ports = json!([{"containerPort": 80, "hostPort": 8080}]);
    let spec = json!({
        "containers": [{"name": "c", "image": "i", "resources": resources, "ports": ports}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
        "schedulingGates": [{"name": "gate"}],
    });
    let key = world.create(PODS, pod("p", spec));
    let header = PodHeader::new(world.state.get(&key).expect("the pod exists"));
    assert_eq!((header.cpu_request_millis(), header.memory_request_bytes()), (250, 1024));
    assert_eq!(Vec::from_iter(header.other_requests()), [("ephemeral-storage", 2048)]);
    assert_eq!(Vec::from_iter(header.host_ports()), ["TCP/0.0.0.0/8080"]);
    assert_eq!(Vec::from_iter(header.claim_names()), ["data"]);
    assert!(header.is_pending() && header.is_active() && header.has_scheduling_gates());
    assert_eq!((header.is_ready(), header.ready_since_ms(), header.nominated_node()), (false, None, None));
}

#[test]
fn a_node_header_has_the_taints() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, with(node("n"), "spec.taints", json!([{"key": "k", "effect": "NoSchedule"}])));
    let current = world.state.get(&Key::node("n")).expect("the node exists");
    assert!(NodeHeader::new(current).has_taint("k"));
}
