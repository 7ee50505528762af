//! Tests how quotas, the scheduler and the eviction limiter treat the pods of a failed node.

use std::time::Duration;

use serde_json::{Value, json};
use state::Key;
use state::resource::{DEPLOYMENTS, JOBS, NODES, PODS, PRIORITY_CLASSES, REPLICA_SETS, RESOURCE_QUOTAS, STATEFUL_SETS};

use crate::failover::health::NodeLivenessObservations;
use crate::failover::outage;
use crate::failover::replica::{self, Mark};
use crate::harness::{ControllerTestHarness, deployment, job_spec, named, node, pod, stateless, with};
use crate::node::JOIN_TOKEN_LABEL;
use crate::object::header::PodHeader;

/// Adds `node-2`, and lets ten seconds pass after `node-1` has died.
fn fail_over(world: &mut ControllerTestHarness) {
    world.settle();
    if world.state.get(&Key::node("node-2")).is_none() {
        world.create(NODES, node("node-2"));
    }
    world.silence("node-1", true);
    world.advance(Duration::from_secs(10));
}

fn pods_on(world: &ControllerTestHarness, node: &str, prefix: &str) -> usize {
    let pods = world.pods().into_iter().filter(|(key, pod)| pod.header.node == node && key.name.starts_with(prefix));
    pods.filter(|(_, pod)| PodHeader::new(pod).is_active()).count()
}

fn cluster_with_quota(hard: Value) -> ControllerTestHarness {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(RESOURCE_QUOTAS, named("quota", json!({"hard": hard})));
    world
}

#[test]
fn a_full_quota_blocks_neither_the_replacements_nor_the_return_of_the_node() {
    for fits_elsewhere in [true, false] {
        let mut world = cluster_with_quota(json!({"pods": "3", "count/pods": "3"}));
        let selector = if fits_elsewhere { json!({}) } else { json!({"kubernetes.io/hostname": "node-1"}) };
        world.create(DEPLOYMENTS, with(deployment("web", 3), "spec.template.spec.nodeSelector", selector));
        fail_over(&mut world);
        assert_eq!(pods_on(&world, if fits_elsewhere { "node-2" } else { "" }, "web"), 3);

        world.dead_nodes.clear();
        world.observe("node-1", 0, None);
        world.advance(Duration::from_secs(60));
        assert_eq!(pods_on(&world, "node-1", "web"), 3);
        assert_eq!(world.pods().len(), 3);
    }
}

#[test]
fn the_pods_of_an_isolated_ready_node_have_one_stand_in_until_its_repair() {
    for (cause, has_other_node, expected) in
        [("unreachable", true, [1, 1]), ("large-packets", false, [1, 0]), ("packet-loss", true, [1, 0])]
    {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(DEPLOYMENTS, stateless(deployment("web", 1)));
        world.settle();
        let original = world.pods()[0].0.clone();
        if has_other_node {
            world.create(NODES, node("node-2"));
        }
        let taint = json!({"key": crate::failover::health::DEGRADED, "value": cause, "effect": "PreferNoSchedule"});
        world.change(&Key::node("node-1"), "spec.taints", json!([taint]));
        world.advance(Duration::from_secs(600));
        assert_eq!(["node-1", "node-2"].map(|name| pods_on(&world, name, "web")), expected, "{cause}");

        world.change(&Key::node("node-1"), "spec.taints", json!([]));
        world.advance(Duration::from_secs(120));
        assert_eq!(Vec::from_iter(world.pods().into_iter().map(|(key, _)| key)), [original], "{cause}");
    }
}

#[test]
fn nodes_that_joined_with_a_token_get_no_stand_in_for_an_older_pod_of_a_ready_node() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(DEPLOYMENTS, stateless(deployment("older", 1)));
    world.settle();
    let second = world.create(NODES, node("node-2"));
    world.edit(&second, |node| node["metadata"]["labels"][JOIN_TOKEN_LABEL] = json!("a"));
    world.change(&second, "spec.unschedulable", true.into());
    world.create(DEPLOYMENTS, stateless(deployment("newer", 1)));
    world.settle();
    world.change(&second, "spec.unschedulable", false.into());

    let taint = json!({"key": crate::failover::health::DEGRADED, "value": "unreachable", "effect": "PreferNoSchedule"});
    world.change(&Key::node("node-1"), "spec.taints", json!([taint]));
    world.advance(Duration::from_secs(60));
    assert_eq!(["older", "newer"].map(|name| pods_on(&world, "node-2", name)), [0, 1]);
}

#[test]
fn an_evicted_pod_frees_its_quota_after_its_grace_period() {
    let mut world = cluster_with_quota(json!({"pods": "1"}));
    world.create(JOBS, named("job", job_spec(json!({}))));
    fail_over(&mut world);
    world.advance(Duration::from_secs(600));
    assert_eq!(pods_on(&world, "node-2", "job"), 1);
}

#[test]
fn a_pod_that_is_put_on_a_failed_node_keeps_its_quota() {
    let mut world = cluster_with_quota(json!({"pods": "1"}));
    fail_over(&mut world);
    world.create(PODS, pod("late", json!({"nodeName": "node-1"})));
    world.advance(Duration::from_secs(600));
    assert_eq!(world.object(&RESOURCE_QUOTAS.key("default", "quota"))["status"]["used"]["pods"], "1");
}

#[test]
fn a_lost_pod_does_not_repel_its_replacement() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.change(&Key::node("node-1"), "metadata.labels.rack", "a".into());
    let term = json!({"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "web"}}});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    world.create(DEPLOYMENTS, with(stateless(deployment("web", 1)), "spec.template.spec.affinity", affinity));
    world.settle();
    world.create(NODES, with(node("node-2"), "metadata.labels.rack", "a".into()));

    fail_over(&mut world);
    assert_eq!(pods_on(&world, "node-2", "web"), 1);
}

#[test]
fn a_replacement_preempts_a_pod_without_a_controller_only_when_the_lost_pod_is_evicted() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(PRIORITY_CLASSES, json!({"metadata": {"name": "high"}, "value": 10}));
    let large = json!({"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "3"}}}]});
    let urgent = with(large.clone(), "priorityClassName", "high".into());
    world.create(DEPLOYMENTS, with(stateless(deployment("web", 1)), "spec.template.spec", urgent));
    world.settle();
    world.create(NODES, node("node-2"));
    world.create(PODS, pod("bare", large));

    fail_over(&mut world);
    assert_eq!(["bare", "web"].map(|name| pods_on(&world, "node-2", name)), [1, 0]);
    world.advance(Duration::from_secs(345));
    assert_eq!(["bare", "web"].map(|name| pods_on(&world, "node-2", name)), [0, 1]);
}

#[test]
fn a_machine_has_time_to_boot_until_it_is_seen_or_the_operator_stops_waiting() {
    let endings: [fn(&mut ControllerTestHarness); 3] = [
        |world| world.advance(Duration::from_secs(20)),
        |world| world.observe("node-1", 0, None),
        |world| {
            world.edit(&Key::node("node-1"), |node| {
                objects::meta::remove(node, &["metadata", "annotations", objects::kinds::AWAITING_BOOT]);
            })
        },
    ];
    for end_grace in endings {
        let mut world = ControllerTestHarness::with_nodes(2);
        world.create(DEPLOYMENTS, deployment("web", 2));
        world.settle();
        world.dead_nodes.insert("node-1".into());
        world.sync_nodes(&NodeLivenessObservations {
            silence_ms: [("node-1".to_owned(), 6_000)].into(),
            unseen: ["node-1".to_owned()].into(),
            ..Default::default()
        });

        world.become_leader();
        world.silence("node-1", true);
        world.advance(Duration::from_secs(280));
        assert_eq!(pods_on(&world, "node-2", "web"), 1);
        assert_eq!(world.pods().iter().filter(|(_, pod)| PodHeader::new(pod).is_ready()).count(), 1);
        assert!(outage::problems(&world.state)[0].message.contains("300 s to boot"));

        end_grace(&mut world);
        fail_over(&mut world);
        assert_eq!(pods_on(&world, "node-2", "web"), 2);
    }
}

#[test]
fn the_domain_of_a_failed_node_does_not_block_a_required_spread() {
    for replicas in [3, 6] {
        let mut world = ControllerTestHarness::with_nodes(3);
        let spread = json!([{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]);
        let web = with(deployment("web", replicas), "spec.template.spec.topologySpreadConstraints", spread);
        world.create(DEPLOYMENTS, web);

        fail_over(&mut world);
        let [second, third] = ["node-2", "node-3"].map(|node| pods_on(&world, node, "web"));
        assert_eq!(second + third, replicas as usize);
        assert!(second.abs_diff(third) <= 1);
    }
}

#[test]
fn a_stand_in_preempts_only_when_its_original_is_deleted() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(PRIORITY_CLASSES, json!({"metadata": {"name": "high"}, "value": 10}));
    let large = json!({"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "3"}}}]});
    let urgent = with(large.clone(), "priorityClassName", "high".into());
    world.create(DEPLOYMENTS, with(stateless(deployment("web", 1)), "spec.template.spec", urgent));
    world.settle();
    let original = world.pods().remove(0).0;
    world.create(NODES, node("node-2"));
    world.create(DEPLOYMENTS, with(deployment("filler", 1), "spec.template.spec", large));

    for _ in 0..4 {
        world.dead_nodes.clear();
        world.observe("node-1", 0, None);
        world.advance(Duration::from_secs(15));
        fail_over(&mut world);
        assert_eq!(["filler", "web"].map(|name| pods_on(&world, "node-2", name)), [1, 0]);
    }
    world.delete(&original);
    world.settle();
    assert_eq!(["filler", "web"].map(|name| pods_on(&world, "node-2", name)), [0, 1]);
}

#[test]
fn an_ephemeral_claim_is_exempt_while_its_pod_is_lost() {
    for fits_elsewhere in [true, false] {
        let mut world = cluster_with_quota(json!({"requests.storage": "1Gi"}));
        let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
            "resources": {"requests": {"storage": "1Gi"}}});
        let volumes = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]);
        let selector = if fits_elsewhere { json!({}) } else { json!({"kubernetes.io/hostname": "node-1"}) };
        let web = with(stateless(deployment("web", 1)), "spec.template.spec.volumes", volumes);
        world.create(DEPLOYMENTS, with(web, "spec.template.spec.nodeSelector", selector));
        fail_over(&mut world);
        assert_eq!(pods_on(&world, "node-2", "web"), usize::from(fits_elsewhere));

        world.dead_nodes.clear();
        world.observe("node-1", 0, None);
        world.advance(Duration::from_secs(60));
        let quota = world.object(&RESOURCE_QUOTAS.key("default", "quota"));
        assert_eq!(quota["status"]["used"]["requests.storage"], "1Gi");
    }
}

#[test]
fn the_advised_taint_releases_a_stateful_pod_that_is_not_terminating() {
    for (effect, seconds) in [("NoExecute", 0), ("NoSchedule", 10)] {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(STATEFUL_SETS, named("db", deployment("db", 1)["spec"].clone()));
        world.settle();
        world.dead_nodes.insert("node-1".into());
        world.sync_nodes(&NodeLivenessObservations {
            silence_ms: [("node-1".to_owned(), 6_000)].into(),
            unseen: ["node-1".to_owned()].into(),
            ..Default::default()
        });
        fail_over(&mut world);
        assert_eq!(pods_on(&world, "node-1", "db"), 1);
        assert!(outage::problems(&world.state)[0].consequences[0].remedy.contains("=nodeshutdown:NoExecute"));

        let taint = json!({"key": crate::failover::health::taints::OUT_OF_SERVICE, "effect": effect});
        world.edit(&Key::node("node-1"), |node| node["spec"]["taints"].as_array_mut().expect("taints").push(taint));
        world.settle();
        world.advance(Duration::from_secs(seconds));
        assert_eq!(pods_on(&world, "node-2", "db"), 1, "{effect}");
    }
}

#[test]
fn a_waiting_workload_does_not_take_the_quota_of_a_lost_pod() {
    let mut world = cluster_with_quota(json!({"pods": "1"}));
    world.create(DEPLOYMENTS, stateless(deployment("web", 1)));
    world.settle();
    world.create(NODES, node("node-2"));
    world.silence("node-1", true);

    let (key, lost) = world.pods().remove(0);
    let mark = replica::mark(&key, &lost, Mark::Lost, &world.cx()).expect("a write");
    world.write(mark);
    // This name is reconciled first.
    world.create(REPLICA_SETS, named("a", deployment("a", 1)["spec"].clone()));
    world.settle();
    assert_eq!(["a", "web"].map(|name| pods_on(&world, "node-2", name)), [0, 1]);
}
