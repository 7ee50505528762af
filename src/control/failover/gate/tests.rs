//! Tests the gate with all controllers running.

use std::time::Duration;

use problem::{Code, Problem};
use serde_json::json;
use state::Resource;
use state::resource::{DEPLOYMENTS, EVENTS, NODES, PODS};

use super::*;
use crate::failover::outage;
use crate::harness::{ControllerTestHarness, deployment, node, pod, with};
use crate::node::placement::ZONE;
use crate::object::header::NodeHeader;

fn is_reported(world: &ControllerTestHarness) -> bool {
    outage::problems(&world.state).iter().flat_map(Problem::flatten).any(|one| one.code == Code::EvictionsHalted)
}

fn active(world: &ControllerTestHarness) -> Vec<Key> {
    world.pods().into_iter().filter(|(_, pod)| PodHeader::new(pod).is_active()).map(|(key, _)| key).collect()
}

#[test]
fn the_limits_are_those_of_the_whole_cluster() {
    // Each letter is a node in that zone, and the first nodes fail.
    for (zones, failures, expected) in [
        ("aaaaa", 4, 0),
        ("abcde", 4, 0),
        ("aabbccdd", 6, 0),
        ("aaabbbccc", 3, 3),
        ("aaabc", 3, 3),
        ("abcdefghijklmn", 7, 5),
    ] {
        let mut world = ControllerTestHarness::new();
        let names = Vec::from_iter((0..zones.len()).map(|at| format!("n{at}")));
        for (name, zone) in names.iter().zip(zones.chars()) {
            world.create(NODES, with(node(name), "metadata.labels", json!({ZONE: zone})));
            world.create(PODS, pod(name, json!({"nodeName": name})));
        }
        world.settle();
        assert_eq!(check_optimization(&world.state, 0), Ok(()));
        world.report_silence(&Vec::from_iter(names.iter().take(failures).map(|name| (name.as_str(), 60_000))));
        world.settle();

        let now_ms = world.cx().now_ms();
        let nodes = world.state.list(NODES, None);
        let released = nodes.filter(|(_, node)| NodeHeader::new(node).evictable_since_ms().is_some());
        assert_eq!(released.count(), expected, "{zones}");
        assert_eq!(is_reported(&world), expected == 0, "{zones}");
        assert_eq!(check_optimization(&world.state, now_ms), Err(Refusal::OverLimit));
    }
}

#[test]
fn stand_ins_start_node_by_node_while_evictions_are_halted() {
    let mut world = ControllerTestHarness::with_nodes(4);
    world.settings.eviction_nodes = 1;
    world.create(DEPLOYMENTS, deployment("web", 4));
    world.settle();
    let originals = active(&world);
    let failed = ["node-1", "node-2", "node-3"];
    for name in failed {
        world.silence(name, false);
    }
    world.advance(Duration::from_secs(45));
    assert_eq!(active(&world), originals);

    for name in failed {
        world.observe(name, 51_000, Some(false));
    }
    for (seconds, pods) in [(7, 5), (10, 6), (10, 7), (600, 7)] {
        world.advance(Duration::from_secs(seconds));
        assert_eq!(active(&world).len(), pods);
    }
    assert!(is_reported(&world));

    world.dead_nodes.clear();
    world.report_silence(&failed.map(|name| (name, 0)));
    world.settle();
    world.advance(Duration::from_secs(15));
    assert_eq!(active(&world), originals);
    assert!(world.state.list(NODES, None).all(|(_, node)| NodeHeader::new(node).taints().is_empty()));
}

#[test]
fn only_as_many_serving_pods_are_evicted_as_other_nodes_can_take() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let mut web = deployment("web", 2);
    web["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
    world.create(DEPLOYMENTS, web);
    world.settle();
    let originals = active(&world);
    let kept = |world: &ControllerTestHarness| active(world).iter().filter(|key| originals.contains(key)).count();

    world.create(NODES, with(node("small"), "status.allocatable.cpu", json!("3")));
    world.silence("node-1", false);
    world.advance(Duration::from_secs(400));
    assert_eq!(kept(&world), 1);
    assert!(is_reported(&world));

    world.create(NODES, node("large"));
    world.settle();
    world.advance(Duration::from_secs(60));
    assert_eq!(kept(&world), 0);
    assert!(!is_reported(&world));
}

#[test]
fn a_move_needs_a_successor_on_a_node_that_is_no_worse() {
    let mut world = ControllerTestHarness::with_nodes(2);
    let keys = ["node-1", "node-2"].map(|name| world.create(PODS, pod(name, json!({"nodeName": name}))));
    let check = |world: &ControllerTestHarness| {
        check_move(&world.state, world.state.get(&keys[0]).unwrap(), world.state.get(&keys[1]).unwrap())
    };
    assert_eq!(check(&world), Err(Refusal::Unconfirmed));
    world.settle();
    assert_eq!(check(&world), Ok(()));
    world.silence("node-2", false);
    assert_eq!(check(&world), Err(Refusal::NoGain));
}

fn evict_for_pressure(world: &mut ControllerTestHarness, details: &str) {
    let key = active(world).remove(0);
    let target = json!({"type": "DisruptionTarget", "status": "True", "lastTransitionTime": world.cx().time()});
    let message = format!("The node was low on resource: pids. {details}");
    let status = json!({"phase": "Failed", "reason": "Evicted", "message": message, "conditions": [target]});
    world.put(&with(world.object(&key), "status", status), &key);
    world.settle();
}

#[test]
fn replacements_back_off_after_pressure_until_the_template_changes() {
    for (resource, kind) in [("deployments", "Deployment"), ("statefulsets", "StatefulSet")] {
        let mut world = ControllerTestHarness::with_nodes(3);
        let key = world.create(Resource::new("apps", resource), with(deployment("hog", 1), "kind", json!(kind)));
        world.settle();
        for seconds in [30, 360] {
            evict_for_pressure(&mut world, "");
            world.become_leader();
            world.settle();
            world.advance(Duration::from_secs(seconds - 1));
            assert!(active(&world).is_empty(), "{kind} {seconds}");
            world.advance(Duration::from_secs(12));
            assert_eq!(active(&world).len(), 1, "{kind} {seconds}");
        }

        evict_for_pressure(&mut world, "");
        world.change(&key, "spec.template.metadata.annotations", json!({"repaired": "true"}));
        world.advance(Duration::from_secs(12));
        assert_eq!(active(&world).len(), 1, "{kind}");
    }
}

#[test]
fn a_pod_that_only_made_room_is_replaced_without_back_off() {
    let mut world = ControllerTestHarness::with_nodes(2);
    world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    evict_for_pressure(&mut world, problem::disruption::BYSTANDER_MESSAGE);
    world.advance(Duration::from_secs(12));
    assert_eq!(active(&world).len(), 1);
}

#[test]
fn a_full_history_still_records_evictions() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let mut history = back_off::History::default();
    let mut evicted = std::collections::BTreeSet::new();
    for at_ms in 0..70_i64 {
        evicted.insert((at_ms, world.create(PODS, pod(&format!("p{at_ms}"), json!({})))));
        assert!(history.record(&world.state, &evicted, "t", at_ms));
        assert!(!history.record(&world.state, &evicted, "t", at_ms));
    }
    assert_eq!(history.into_waiting("t", 70).len(), 64);
}

#[test]
fn without_the_leaders_heartbeats_no_machine_is_proven_alive() {
    let world = ControllerTestHarness::with_nodes(1);
    let cx = world.services.context(&world.state, world.now, 0, Default::default());
    assert!(!is_proven_alive("node-1", &cx, &mut Clock::at(cx.now_ms())));
}

#[test]
fn a_serving_pod_leaves_a_node_that_is_out_of_service_even_without_room() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    let pod = active(&world).remove(0);
    let node = Key::node("node-1");
    let check = |world: &ControllerTestHarness| {
        check_eviction(world.state.get(&node).unwrap(), world.state.get(&pod).unwrap(), || false)
    };

    world.silence("node-1", false);
    assert_eq!(check(&world), Err(Refusal::NoGain));
    let taint = json!({"key": taints::OUT_OF_SERVICE, "effect": "NoSchedule"});
    world.edit(&node, |node| crate::object::json::list(node, "spec.taints").push(taint));
    assert_eq!(check(&world), Ok(()));
}

#[test]
fn a_pod_gains_nothing_by_a_move_to_a_failed_or_missing_node() {
    let mut world = ControllerTestHarness::with_nodes(2);
    world.silence("node-2", false);
    assert!(may_gain(&world.state, "node-2", "node-1"));
    assert!(!may_gain(&world.state, "node-1", "node-2"));
    assert!(!may_gain(&world.state, "node-2", "missing"));
}

#[test]
fn a_released_node_stops_counting_as_a_failure_after_five_minutes() {
    let mut world = ControllerTestHarness::with_nodes(2);
    world.create(PODS, pod("p", json!({"nodeName": "node-1"})));
    world.settle();
    world.silence("node-1", true);
    let released_ms = released_since_ms(world.state.get(&Key::node("node-1")).unwrap()).expect("a release");
    assert_eq!(check_optimization(&world.state, released_ms + 299_999), Err(Refusal::OverLimit));
    assert_eq!(check_optimization(&world.state, released_ms + 300_000), Ok(()));
}

#[test]
fn silent_nodes_do_not_use_up_the_rate_of_those_that_are_down() {
    let mut world = ControllerTestHarness::with_nodes(8);
    world.settings.eviction_nodes = 1;
    let failures = [("node-1", false), ("node-2", false), ("node-3", true), ("node-4", true)];
    for (name, _) in failures {
        world.create(PODS, pod(name, json!({"nodeName": name})));
    }
    world.settle();
    for (name, is_down) in failures {
        world.silence(name, is_down);
    }

    let releases = failures.map(|(name, _)| Release::of(world.state.get(&Key::node(name)).unwrap()));
    assert_eq!(releases, [Release::Evictions, Release::Held, Release::Evictions, Release::Held]);
}

#[test]
fn an_event_says_when_evictions_are_halted() {
    let mut world = ControllerTestHarness::with_nodes(2);
    for name in ["node-1", "node-2"] {
        world.create(PODS, pod(name, json!({"nodeName": name})));
    }
    world.settle();
    for (name, expected) in [("node-1", false), ("node-2", true)] {
        world.silence(name, true);
        let mut events = world.state.list(EVENTS, None);
        assert_eq!(events.any(|(key, _)| world.object(key)["reason"] == "EvictionsStopped"), expected, "{name}");
    }
}
