//! Tests what happens to the pods of nodes that are silent, frozen or sick, also while the wall clock jumps.

use std::time::Duration;

use objects::kinds::Role;
use problem::{Code, Problem, Subject};
use serde_json::json;
use state::Key;
use state::resource::{DEPLOYMENTS, RESOURCE_QUOTAS, SERVICES};

use crate::failover::health::evidence::Evidence;
use crate::harness::{ControllerTestHarness, deployment, with};
use crate::object::header::PodHeader;

/// Returns two nodes, each with a pod of `web`, which has an HTTP readiness probe, and one of `plain`, which has none.
/// Both have a Service. The kubelet of `node-1` has just stopped.
fn cluster() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::with_nodes(2);
    let mut web = deployment("web", 2);
    web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"httpGet": {"port": 8080}});
    for (name, workload) in [("web", web), ("plain", deployment("plain", 2))] {
        world.create(DEPLOYMENTS, workload);
        let spec = json!({"clusterIP": "None", "selector": {"app": name}, "ports": [{"port": 80}]});
        world.create(SERVICES, crate::harness::named(name, spec));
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
        pod if PodHeader::new(pod).role() == Role::Lost => "lost",
        pod if PodHeader::new(pod).is_ready() => "ready",
        _ => "not ready",
    })
}

#[test]
fn a_step_of_the_wall_clock_does_not_move_an_eviction() {
    for hours in [-48, 48] {
        for (is_dead, seconds, before, then) in [(false, 345, "ready", "evicted"), (true, 5, "not ready", "lost")] {
            let mut world = cluster();
            world.silence("node-1", is_dead);
            world.advance(Duration::from_secs(2));
            world.step_wall_clock(hours);
            assert_eq!(after(&mut world, seconds - 3), [before; 2], "{hours} h");
            assert_eq!(after(&mut world, 2), [then; 2], "{hours} h");
        }
    }
}

#[test]
fn a_creation_time_in_the_future_does_not_postpone_a_failover() {
    let mut world = cluster();
    world.step_wall_clock(-48);
    world.silence("node-1", true);
    assert_eq!(after(&mut world, 6), ["lost"; 2]);
}

fn observe(world: &mut ControllerTestHarness, node: &str, evidence: Evidence) {
    world.observe_probes(node, 60_000, Some(true), Some(evidence));
}

/// Replaces the conditions of a Node or pod with `Ready=False`, as reported by a node whose clock is far behind.
fn report_not_ready(world: &mut ControllerTestHarness, key: &Key, reason: &str) {
    let ready =
        json!({"type": "Ready", "status": "False", "reason": reason, "lastTransitionTime": "2001-01-01T00:00:00Z"});
    world.put(&with(world.object(key), "status.conditions", json!([ready])), key);
    world.settle();
}

#[test]
fn a_frozen_node_loses_its_endpoints_and_only_the_pods_that_can_be_probed() {
    for is_announced in [false, true] {
        let mut world = cluster();
        if is_announced {
            world.announce_restart("node-1", Some("instance"));
        }
        observe(&mut world, "node-1", Evidence::Frozen);
        assert_eq!(after(&mut world, 4), ["not ready"; 2]);
        observe(&mut world, "node-1", Evidence::Missing);
        assert_eq!(after(&mut world, 2), ["lost", "not ready"]);
        observe(&mut world, "node-1", Evidence::Serving);
        assert_eq!(after(&mut world, 0), ["ready"; 2]);
    }
}

#[test]
fn a_frozen_node_keeps_the_last_endpoint_of_a_service_only_if_that_cannot_be_probed() {
    let mut world = cluster();
    for app in ["web", "plain"] {
        let other = pod_on(&world, "node-2", app);
        report_not_ready(&mut world, &other, "ContainersNotReady");
    }
    observe(&mut world, "node-1", Evidence::Frozen);
    assert_eq!(after(&mut world, 2), ["not ready", "ready"]);
}

#[test]
fn without_evidence_endpoints_go_unless_they_are_the_last() {
    let mut world = cluster();
    observe(&mut world, "node-1", Evidence::Missing);
    assert_eq!(after(&mut world, 60), ["not ready"; 2]);

    let other = pod_on(&world, "node-2", "web");
    report_not_ready(&mut world, &other, "ContainersNotReady");
    assert_eq!(after(&mut world, 2), ["ready", "not ready"]);

    observe(&mut world, "node-2", Evidence::Missing);
    assert_eq!(after(&mut world, 2), ["ready"; 2]);
}

#[test]
fn without_evidence_endpoints_stay_after_an_announced_stop_and_return_with_the_node() {
    let mut world = cluster();
    observe(&mut world, "node-1", Evidence::Missing);
    world.observe("node-1", 0, None);
    assert_eq!(after(&mut world, 0), ["ready"; 2]);

    world.announce_restart("node-1", Some("instance"));
    world.observe_probes("node-1", 130_000, Some(true), Some(Evidence::Missing));
    assert_eq!(after(&mut world, 60), ["ready"; 2]);
}

#[test]
fn a_node_with_a_disk_or_runtime_fault_loses_only_the_pods_that_do_not_serve() {
    for reason in ["DiskStalled", "DiskFailed", "RuntimeStalled", "ContainerRuntimeNotReady", "KubeletStalled"] {
        let mut world = cluster();
        world.create(DEPLOYMENTS, deployment("stuck", 2));
        world.settle();
        let stuck = pod_on(&world, "node-1", "stuck");
        report_not_ready(&mut world, &Key::node("node-1"), reason);
        world.advance(Duration::from_secs(16));
        assert!(world.pods().iter().all(|(key, pod)| *key == stuck || PodHeader::new(pod).is_ready()), "{reason}");
        assert!(world.state.get(&stuck).is_some_and(|pod| PodHeader::new(pod).role() == Role::Lost), "{reason}");
        assert_eq!(after(&mut world, 600), ["ready"; 2], "{reason}");

        let web = pod_on(&world, "node-1", "web");
        report_not_ready(&mut world, &web, "ContainersNotReady");
        assert_eq!(after(&mut world, 14), ["not ready", "ready"], "{reason}");
        assert_eq!(after(&mut world, 2), ["evicted", "ready"], "{reason}");
    }
}

#[test]
fn a_replica_that_has_not_started_leaves_a_silent_node_whose_pods_serve() {
    let mut world = cluster();
    world.create(DEPLOYMENTS, deployment("stuck", 2));
    world.settle();
    let stuck = pod_on(&world, "node-1", "stuck");
    observe(&mut world, "node-1", Evidence::Serving);

    for (seconds, stays) in [(28, true), (4, false)] {
        assert_eq!(after(&mut world, seconds), ["ready"; 2]);
        assert_eq!(world.state.get(&stuck).is_some_and(|pod| PodHeader::new(pod).role() != Role::Lost), stays);
    }
}

#[test]
fn a_stall_of_all_nodes_evicts_nothing() {
    let mut world = cluster();
    let web = pod_on(&world, "node-1", "web");
    report_not_ready(&mut world, &web, "ContainersNotReady");
    report_not_ready(&mut world, &Key::node("node-1"), "DiskStalled");
    world.advance(Duration::from_secs(10));
    report_not_ready(&mut world, &Key::node("node-2"), "DiskStalled");
    assert_eq!(after(&mut world, 600), ["not ready", "ready"]);
}

#[track_caller]
fn assert_status(world: &ControllerTestHarness, code: Code, parts: &[&str]) {
    let all = crate::failover::outage::problems(&world.state);
    let mut texts = all.iter().flat_map(Problem::flatten).filter(|one| one.code == code).map(Problem::to_string);
    assert!(texts.any(|text| parts.iter().all(|part| text.contains(*part))), "{code} {parts:?}: {all:#?}");
}

#[test]
fn the_status_says_what_is_known_of_a_silent_node_and_that_evictions_are_halted() {
    let mut world = cluster();
    for (evidence, expected) in [
        (Evidence::Missing, "other nodes cannot tell"),
        (Evidence::Frozen, "the machine is frozen. Its kernel answers"),
        (Evidence::Serving, "its pods still run"),
    ] {
        observe(&mut world, "node-1", evidence);
        assert_status(&world, Code::NodeUnreachable, &["node node-1 is not ready", expected]);
    }

    world.observe("node-2", 60_000, None);
    assert_status(&world, Code::NodeUnreachable, &["node node-1", "no other node is ready", "port 6443"]);
    assert_status(&world, Code::EvictionsHalted, &["evictions are halted on node-1, node-2"]);
}

#[test]
fn the_status_names_a_replacement_that_fits_on_no_node_until_it_does() {
    let mut world = cluster();
    world.change(&Key::node("node-2"), "spec.unschedulable", true.into());
    world.silence("node-1", true);
    world.advance(Duration::from_secs(10));
    assert_status(
        &world,
        Code::ReplacementBlocked,
        &["replacement of pod default/web-", "on node node-1 is blocked", "`hactl why web-"],
    );

    world.change(&Key::node("node-2"), "spec.unschedulable", false.into());
    world.advance(Duration::from_secs(10));
    assert_eq!(crate::failover::outage::problems(&world.state).iter().flat_map(Problem::flatten).count(), 1);
}

#[test]
fn the_status_names_a_replacement_that_a_quota_rejects() {
    let mut world = cluster();
    world.create(RESOURCE_QUOTAS, crate::harness::named("quota", json!({"hard": {"pods": "2"}})));
    world.settle();
    world.silence("node-1", true);
    world.advance(Duration::from_secs(10));
    assert_status(
        &world,
        Code::ReplacementBlocked,
        &["is blocked", "exceeded quota", "`kubectl edit resourcequota -n default`"],
    );

    let node = crate::failover::outage::problems(&world.state).remove(0);
    let blocked = Vec::from_iter(node.consequences.into_iter().map(|problem| problem.subject));
    assert_eq!(blocked, ["plain", "web"].map(|name| Subject::object("Deployment", "default", name)));
}

#[test]
fn only_a_node_of_a_local_cluster_gets_the_local_remedy() {
    for (address, is_local) in [("127.0.0.1", true), ("192.0.2.1", false)] {
        let mut world = cluster();
        let key = Key::node("node-1");
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        world.put(&with(world.object(&key), "status.addresses", addresses), &key);
        world.silence("node-1", true);

        let problem = crate::failover::outage::problems_of(&world.state, "node-1").remove(0);
        assert_eq!(problem.remedy.contains("hactl local start node-1"), is_local, "{problem}");
    }
}
