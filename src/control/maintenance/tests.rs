//! Tests of moving pods. Every step uses a new scheduler, as a new leader would.

use std::time::Duration;

use serde_json::{Value, json};
use state::resource::{
    CLAIMS, CRDS, CSI_NODES, DAEMON_SETS, DEPLOYMENTS, DISRUPTION_BUDGETS, LEASES, NODES, PODS, RESOURCE_QUOTAS,
    STORAGE_CLASSES, VOLUMES,
};
use state::{Key, State};

use super::drain;
use super::rebalance::{self, Outcome, Scope};
use crate::harness::{ControllerTestHarness, deployment, named, node, pod, with};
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

fn assert_gives_up(world: &mut ControllerTestHarness, reason: &str) {
    assert_eq!(run(world, finish), 1);
    assert_eq!(world.pods().len(), 2);
    assert!(world.has_event("web", "FailedRebalance"));

    let mut cx = world.cx();
    let report = rebalance::start(&world.state, &Scope::Cluster, &mut cx);
    assert!(matches!(&report.entries[0].outcome, Outcome::Failed(why) if why.contains(reason)), "{report:?}");
}

#[test]
fn pods_move_one_at_a_time_and_new_pod_first_until_they_are_spread() {
    let mut world = crowded(deployment("web", 7));
    add_budget(&mut world, 7);
    assert_eq!(rebalance::concentrations(&world.state)[0].workload, DEPLOYMENTS.key("default", "web"));
    assert_eq!(rebalance::plan(&world.state, &Scope::Cluster).entries.len(), 4);
    assert!(rebalance::plan(&world.state, &Scope::Namespace("other".into())).entries.is_empty());

    for _ in 0..4 {
        assert_eq!(run(&mut world, command), 1);
        assert_eq!(run(&mut world, command), 0);
        assert_eq!(world.pods().len(), 8);
        assert_eq!(run(&mut world, finish), 1);
    }

    assert_eq!(placement(&world), "aaabbcc");
    assert_eq!(run(&mut world, command), 0);
    assert!(rebalance::concentrations(&world.state).is_empty());
}

#[test]
fn the_annotation_and_the_setting_decide_what_moves_automatically() {
    let web = || deployment("web", 3);
    let pinned = |field: &str, value: Value| with(web(), &format!("spec.template.spec.{field}"), value);
    for (web, is_automatic, expected) in [
        (web(), false, "aaa"),
        (web(), true, "abc"),
        (annotated(web(), "true"), false, "abc"),
        (annotated(web(), "false"), true, "aaa"),
        (recreated(web()), true, "aaa"),
        (annotated(recreated(web()), "true"), false, "abc"),
        (with_local_data(web()), true, "aaa"),
        (annotated(with_local_data(web()), "true"), false, "abc"),
        (pinned("nodeName", json!("a")), true, "aaa"),
        (pinned("nodeSelector", json!({"kubernetes.io/hostname": "a"})), true, "aaa"),
        (pinned("schedulerName", json!("hactl-pack")), true, "aaa"),
    ] {
        let mut world = crowded(web.clone());
        world.settings.auto_rebalance = is_automatic;
        for _ in 0..2 {
            run(&mut world, round);
            run(&mut world, finish);
        }
        assert_eq!(run(&mut world, round), 0, "{web}");
        assert_eq!(placement(&world), expected, "{web}");
        assert!(!world.has_event("web", "FailedRebalance"), "{web}");
    }
}

#[test]
fn replicas_that_prefer_zones_spread_over_nodes_without_zones() {
    let constraints = json!([{
        "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": {"app": "web"}},
    }]);
    let mut world = crowded(with(deployment("web", 3), "spec.template.spec.topologySpreadConstraints", constraints));
    assert_eq!(rebalance::concentrations(&world.state).len(), 1);

    for _ in 0..2 {
        assert_eq!(run(&mut world, command), 1);
        assert_eq!(run(&mut world, finish), 1);
    }

    assert_eq!(run(&mut world, command), 0);
    assert_eq!(placement(&world), "abc");
}

#[test]
fn a_pod_that_cannot_overlap_is_reported_and_stays_within_its_budget() {
    let mut world = crowded(annotated(recreated(deployment("web", 2)), "true"));
    assert!(!rebalance::concentrations(&world.state)[0].can_rebalance);
    assert_eq!(run(&mut world, command), 0);

    add_budget(&mut world, 2);
    assert_eq!(run(&mut world, round), 0);
}

#[test]
fn no_pod_moves_automatically_to_a_node_that_has_just_become_ready() {
    let mut world = crowded(annotated(deployment("web", 2), "true"));
    for key in ["b", "c"].map(Key::node) {
        let mut node = world.object(&key);
        node["status"]["conditions"][0]["lastTransitionTime"] = world.cx().time().into();
        world.put(&node, &key);
    }
    assert_eq!(run(&mut world, round), 0);

    world.advance(Duration::from_secs(61));
    assert_eq!(run(&mut world, round), 1);
}

#[test]
fn no_pod_moves_during_a_rollout() {
    let mut world = crowded(deployment("web", 3));
    world.broken_images.insert("broken".into());
    let containers = json!([{"name": "c", "image": "broken"}]);
    world.change(&DEPLOYMENTS.key("default", "web"), "spec.template.spec.containers", containers);

    let report = rebalance::plan(&world.state, &Scope::Cluster);
    assert_eq!(report.entries[0].outcome, Outcome::Skipped("a rollout is in progress"));
    assert_eq!(run(&mut world, command), 0);
}

#[test]
fn the_old_pod_stays_for_min_ready_seconds() {
    let mut world = crowded(with(deployment("web", 2), "spec.minReadySeconds", 20.into()));
    world.advance(Duration::from_secs(21));
    assert_eq!(run(&mut world, command), 1);
    assert_eq!(run(&mut world, finish), 0);

    world.advance(Duration::from_secs(21));
    assert_eq!(run(&mut world, finish), 1);
    assert!(rebalance::concentrations(&world.state).is_empty());
}

#[test]
fn a_replacement_that_never_starts_costs_no_pod_and_is_not_retried_at_once() {
    let mut world = crowded(annotated(deployment("web", 2), "true"));
    world.dead_nodes.extend(["b", "c"].map(str::to_owned));
    assert_eq!(run(&mut world, round), 1);
    assert_eq!(run(&mut world, finish), 0);

    world.advance(Duration::from_secs(601));
    assert_eq!(run(&mut world, finish), 1);
    world.dead_nodes.clear();
    world.settle();
    assert_eq!(placement(&world), "aa");
    assert_eq!(run(&mut world, round), 0);

    assert_eq!(run(&mut world, |state, cx| rebalance::forget_failures(state, &Scope::Cluster, cx)), 1);
    assert_eq!(run(&mut world, command), 1);
}

/// Compare kubernetes-sigs/descheduler#424.
#[test]
fn a_move_is_given_up_if_the_replacement_lands_on_the_same_node() {
    let mut world = crowded(deployment("web", 2));
    let mut cx = world.cx();
    let marked = command(&world.state, &mut cx).remove(0);
    for key in ["b", "c"].map(Key::node) {
        world.change(&key, "spec.unschedulable", true.into());
    }
    world.write(marked);
    world.settle();

    assert_gives_up(&mut world, "no better");
}

#[test]
fn a_forbidden_eviction_costs_none_of_the_old_pods() {
    let mut world = crowded(deployment("web", 2));
    assert_eq!(run(&mut world, command), 1);
    add_budget(&mut world, 3);
    assert_eq!(run(&mut world, finish), 0);

    world.advance(Duration::from_secs(31));
    assert_gives_up(&mut world, "PodDisruptionBudget");
    assert_eq!(placement(&world), "aa");
}

#[test]
fn a_move_is_given_up_if_the_quota_allows_no_extra_pod() {
    let mut world = crowded(deployment("web", 2));
    let mut cx = world.cx();
    let marked = command(&world.state, &mut cx).remove(0);
    add_quota(&mut world, 2);
    world.write(marked);
    world.settle();

    assert_gives_up(&mut world, "exceeded quota");
}

#[test]
fn replicas_end_even_although_the_empty_node_is_busy_and_lacks_the_image() {
    for (replicas, first_nodes, expected) in [(6, 2, "aabbcc"), (3, 1, "abc")] {
        let images = json!([{"names": ["image:1"], "sizeBytes": 2_000_000_000}]);
        let warm = |name: &str| with(node(name), "status.images", images.clone());
        let mut nodes = [warm("a"), warm("b"), node("c")].into_iter();
        let mut world = ControllerTestHarness::new();
        for node in nodes.by_ref().take(first_nodes) {
            world.create(NODES, node);
        }
        world.create(DEPLOYMENTS, deployment("web", replicas));
        world.settle();

        for node in nodes {
            world.create(NODES, node);
        }
        let containers = json!([{"name": "c", "image": "other", "resources": {"requests": {"cpu": "3"}}}]);
        let busy = world.create(PODS, pod("busy", json!({"nodeName": "c", "containers": containers})));
        let budget = json!({"maxUnavailable": 0, "selector": {"matchLabels": {"app": "web"}}});
        world.create(DISRUPTION_BUDGETS, named("web", budget));
        world.settle();

        assert_eq!(rebalance::plan(&world.state, &Scope::Cluster).entries.len(), 2);
        for _ in 0..2 {
            assert_eq!(run(&mut world, command), 1);
            assert_eq!(run(&mut world, finish), 1);
        }
        assert_eq!(run(&mut world, command), 0);
        world.remove(&busy);
        assert_eq!(placement(&world), expected);
    }
}

#[test]
fn a_failure_of_the_new_node_costs_no_pod_and_causes_no_back_off() {
    let mut world = crowded(deployment("web", 2));
    world.settings.auto_rebalance = true;
    assert_eq!(run(&mut world, round), 1);
    let target = placement(&world).replace('a', "");
    world.silence(&target, true);
    world.settle();

    assert_eq!(run(&mut world, finish), 1);
    assert!(placement(&world).starts_with("aa"));
    assert!(world.has_event("web", "FailedRebalance"));
    assert_eq!(run(&mut world, round), 1);
}

#[test]
fn a_dry_run_predicts_the_refusals_of_quotas_and_budgets() {
    let assert_refused = |world: &mut ControllerTestHarness, reason: &str| {
        let report = rebalance::plan(&world.state, &Scope::Cluster);
        assert!(matches!(&report.entries[0].outcome, Outcome::Failed(why) if why.contains(reason)), "{report:?}");
        assert_eq!(run(world, command), 0);

        assert_eq!(run(world, round), 1);
        assert_eq!(run(world, round), 0);
        assert_eq!(placement(world), "aa");
        assert!(world.events_about("web").iter().any(|(_, message)| message.contains(reason)));
    };

    let mut world = crowded(annotated(deployment("web", 2), "true"));
    add_quota(&mut world, 2);
    assert_refused(&mut world, "exceeded quota");
    add_budget(&mut world, 3);
    assert_refused(&mut world, "needs 3 healthy pods");
}

#[test]
fn moves_take_turns_in_a_quota_with_room_for_one_extra_pod() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, node("a"));
    for name in ["api", "web"] {
        world.create(DEPLOYMENTS, deployment(name, 2));
    }
    add_quota(&mut world, 5);
    world.create(NODES, node("b"));
    world.settle();

    for _ in 0..2 {
        assert_eq!(run(&mut world, command), 1);
        world.dead_nodes.insert("a".into());
        assert_eq!(run(&mut world, finish), 1);
        let report = rebalance::plan(&world.state, &Scope::Cluster);
        assert!(report.entries.iter().all(|entry| entry.outcome == Outcome::Waiting), "{report:?}");

        world.dead_nodes.clear();
        world.settle();
    }
    assert_eq!(placement(&world), "aabb");
}

#[test]
fn no_pod_is_stopped_for_its_placement_during_a_failover() {
    let mut world = crowded(annotated(recreated(deployment("web", 3)), "true"));
    world.create(PODS, pod("other", json!({"nodeName": "c"})));
    world.settle();
    world.silence("c", true);
    run(&mut world, round);
    assert!(placement(&world).starts_with("aaa"));
    assert!(world.has_event("web", "FailedRebalance"));

    world.advance(Duration::from_secs(3600));
    run(&mut world, round);
    assert!(placement(&world).starts_with("aab"));
}

/// Drains the node `a` as far as possible, and returns what the drain still waits for.
fn drain_first_node(world: &mut ControllerTestHarness) -> Option<String> {
    for _ in 0..5 {
        run(world, |state, cx| drain::step(state, "a", 0, cx).expect("readable").writes);
        run(world, finish);
    }
    drain_step(world).waiting_for
}

fn drain_step(world: &mut ControllerTestHarness) -> drain::Progress {
    let mut cx = world.cx();
    drain::step(&world.state, "a", 0, &mut cx).expect("readable")
}

fn forecast(world: &mut ControllerTestHarness) -> drain::Forecast {
    let now_ms = world.cx().now_ms();
    drain::forecast(&world.state, &["a".to_owned()], now_ms).remove(0)
}

/// Takes the steps that follow the reboot of `a`, and returns what they still wait for.
fn resume_first_node(world: &mut ControllerTestHarness) -> Option<String> {
    for _ in 0..2 {
        run(world, |state, cx| drain::resume(state, "a", cx).expect("readable").writes);
    }
    let cx = world.cx();
    drain::resume(&world.state, "a", &cx).expect("readable").waiting_for
}

fn with_volume(web: Value, volume: Value, path: &str) -> Value {
    let mut web = with(web, "spec.template.spec.volumes", json!([with(volume, "name", "v".into())]));
    web["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": path}]);
    web
}

fn with_local_data(web: Value) -> Value {
    with_volume(web, json!({"emptyDir": {}}), "/data")
}

fn only_on_first_node(web: Value) -> Value {
    with(web, "spec.template.spec.nodeSelector", json!({"kubernetes.io/hostname": "a"}))
}

fn set_ready(world: &mut ControllerTestHarness, key: &Key, status: &str) {
    let mut pod = world.object(key);
    let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": world.cx().time()});
    pod["status"]["conditions"] = json!([ready]);
    world.put(&pod, key);
    world.settle();
}

#[test]
fn a_drain_keeps_budgets_and_local_data_and_does_what_its_forecast_says() {
    let web = || deployment("web", 2);
    let on_host = || with_volume(web(), json!({"hostPath": {"path": "/srv"}}), "/data");
    let on_host_with = |path: &str| {
        let mut workload = on_host();
        let spec = &mut workload["spec"]["template"]["spec"];
        json::list(spec, "volumes").push(json!({"name": "own", "emptyDir": {}}));
        json::list(&mut spec["containers"][0], "volumeMounts").push(json!({"name": "own", "mountPath": path}));
        workload
    };
    let scratch = || with_volume(web(), json!({"emptyDir": {}}), "/tmp");
    // The workload, its budget, the number of pods that stay, and a part of the reason that blocks the drain.
    for (workload, min_available, staying, blocked_by) in [
        (web(), 2, 0, None),
        (scratch(), 2, 0, None),
        (recreated(web()), 1, 0, None),
        (recreated(scratch()), 1, 0, None),
        (recreated(web()), 2, 2, Some("allows no disruption")),
        (with_local_data(web()), 0, 2, None),
        (with_local_data(web()), 1, 2, Some("safe-to-evict")),
        (on_host(), 0, 2, None),
        (on_host(), 1, 1, None),
        (on_host_with("/tmp"), 1, 1, None),
        (on_host_with("/store"), 1, 2, Some("in the volume \"own\"")),
        (with_volume(web(), json!({"emptyDir": {"medium": "Memory"}}), "/data"), 2, 0, None),
        (annotated(web(), "false"), 0, 2, None),
        (annotated(web(), "false"), 1, 1, None),
        (only_on_first_node(web()), 0, 2, None),
        (only_on_first_node(web()), 1, 2, Some("fits on no other node")),
    ] {
        let mut world = crowded(workload.clone());
        add_budget(&mut world, min_available);
        let forecast = forecast(&mut world);
        let waiting_for = drain_first_node(&mut world);

        assert_eq!(placement(&world).matches('a').count(), staying, "{workload}");
        assert_eq!(forecast.errors.first(), waiting_for.as_ref(), "{workload}");
        match blocked_by {
            Some(reason) => assert!(waiting_for.is_some_and(|text| text.contains(reason)), "{forecast:?}"),
            None => assert_eq!((waiting_for, forecast.staying.len()), (None, staying), "{workload}"),
        }
    }
}

#[test]
fn a_drain_waits_for_a_recovering_replica_but_not_for_one_that_has_no_node() {
    let mut world = crowded(recreated(deployment("web", 2)));
    world.dead_nodes.extend(["b", "c"].map(str::to_owned));
    assert!(drain_first_node(&mut world).is_some_and(|reason| reason.contains("waits for the replica")));
    assert_eq!(placement(&world).matches('a').count(), 1);

    let mut web = only_on_first_node(deployment("web", 2));
    web["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3"}});
    assert_eq!(drain_first_node(&mut crowded(web)), None);
}

#[test]
fn a_pod_that_fails_to_move_stays_and_does_not_block_the_drain() {
    let mut world = crowded(deployment("web", 1));
    world.dead_nodes.extend(["b", "c"].map(str::to_owned));
    assert!(drain_first_node(&mut world).is_some());

    world.advance(Duration::from_secs(601));
    assert_eq!(drain_first_node(&mut world), None);
    assert_eq!(world.pods().iter().filter(|(_, pod)| pod.header.node == "a").count(), 1);
}

#[test]
fn a_drain_allows_for_long_grace_periods() {
    let slow = |web: Value| with(web, "spec.template.spec.terminationGracePeriodSeconds", 3600.into());
    let mut world = crowded(slow(with_local_data(deployment("web", 2))));
    assert_eq!(drain_first_node(&mut world), None);
    assert_eq!(drain_step(&mut world).stop_seconds, 3600);

    let mut world = crowded(slow(recreated(deployment("web", 1))));
    world.dead_nodes.insert("a".into());
    drain_first_node(&mut world);
    for (seconds, is_within_grace) in [(3500, true), (200, false)] {
        world.advance(Duration::from_secs(seconds));
        let progress = drain_step(&mut world);
        assert!(progress.waiting_for.is_some());
        assert_eq!(progress.is_within_grace, is_within_grace);
    }
}

#[test]
fn a_drain_leaves_a_pod_that_does_not_stop_to_the_reboot() {
    let mut world = crowded(recreated(deployment("web", 1)));
    world.dead_nodes.insert("a".into());
    assert!(drain_first_node(&mut world).is_some_and(|reason| reason.ends_with("is stopping")));
    world.advance(Duration::from_secs(400));
    assert_eq!(drain_step(&mut world).waiting_for, None);
    assert_eq!(world.state.on_node("a").count(), 1, "only its node may remove the pod");

    world.create(PODS, pod("task", json!({"nodeName": "a", "restartPolicy": "Never"})));
    let reason = drain_step(&mut world).waiting_for.expect("an unfinished pod");
    assert!(reason.contains("; pod default/web-") && reason.contains("systemctl reboot"), "{reason}");
}

#[test]
fn a_drain_waits_ten_minutes_for_a_pod_that_runs_to_completion() {
    for policy in ["Never", "OnFailure"] {
        let mut world = crowded(deployment("web", 0));
        world.create(PODS, pod("task", json!({"nodeName": "a", "restartPolicy": policy})));
        world.settle();
        assert_eq!(forecast(&mut world).warnings.len(), 1);
        assert!(drain_first_node(&mut world).is_some());

        world.advance(Duration::from_secs(602));
        assert_eq!(drain_first_node(&mut world), None, "{policy}");
    }
}

/// Creates a claim that every node can use, and returns a volume for it.
fn add_movable_claim(world: &mut ControllerTestHarness) -> Value {
    let parameters = json!({"driver": "plugin", "shared": "true"});
    let driver = objects::kinds::DOCKER_DRIVER;
    let class = json!({"metadata": {"name": "net"}, "provisioner": driver, "parameters": parameters});
    world.create(STORAGE_CLASSES, class);
    let requests = json!({"requests": {"storage": "1Gi"}});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "net", "resources": requests});
    world.create(CLAIMS, named("data", claim));
    json!({"persistentVolumeClaim": {"claimName": "data"}})
}

#[test]
fn a_drain_waits_two_minutes_for_a_pod_to_serve_elsewhere_with_its_volume() {
    for (has_claim, starts) in [(true, true), (true, false), (false, false)] {
        let mut world = ControllerTestHarness::new();
        world.create(NODES, node("a"));
        let mut db = recreated(deployment("db", 1));
        if has_claim {
            db = with_volume(db, add_movable_claim(&mut world), "/data");
        }
        world.create(DEPLOYMENTS, db);
        world.settle();
        world.create(NODES, node("b"));
        world.settle();
        if !starts {
            world.dead_nodes.insert("b".into());
        }

        let waiting_for = drain_first_node(&mut world);
        assert_eq!(placement(&world), "b");
        assert_eq!(waiting_for.is_some(), has_claim && !starts, "{waiting_for:?}");
        world.advance(Duration::from_secs(121));
        assert_eq!(drain_step(&mut world).waiting_for, None);
    }
}

#[test]
fn the_wait_for_a_successor_begins_when_it_has_a_node() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, node("a"));
    let db = with_volume(recreated(deployment("db", 1)), add_movable_claim(&mut world), "/data");
    world.create(DEPLOYMENTS, db);
    world.settle();
    assert_eq!(drain_first_node(&mut world), None);

    let pod = world.pods()[0].0.clone();
    world.remove(&pod);
    world.settle();
    world.advance(Duration::from_secs(200));
    assert_eq!(drain_step(&mut world).waiting_for, None, "the successor may need the drained node");

    world.dead_nodes.insert("b".into());
    world.create(NODES, node("b"));
    world.settle();
    assert!(drain_step(&mut world).waiting_for.is_some_and(|reason| reason.ends_with("starting with its volume")));

    world.advance(Duration::from_secs(401));
    let pod = world.pods()[0].0.clone();
    world.remove(&pod);
    world.settle();
    assert_eq!(drain_step(&mut world).waiting_for, None, "ever new successors do not prolong the drain");
}

#[test]
fn a_pod_that_fits_nowhere_else_releases_its_volume_if_a_storage_operator_waits_for_that() {
    for has_budget in [false, true] {
        let mut world = crowded(deployment("web", 0));
        let volume = add_movable_claim(&mut world);
        world.create(DEPLOYMENTS, with_volume(only_on_first_node(deployment("db", 1)), volume, "/data"));

        // The Lease stands for the custom resource that controls the pod which serves the node's volumes.
        let owner = world.create(LEASES, named("web", json!({})));
        let uid = world.object(&owner)["metadata"]["uid"].clone();
        let reference = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "name": "web", "uid": uid, "controller": true,
        });
        let manager = only_on_first_node(deployment("web", 1))["spec"]["template"]["spec"].take();
        world.create(PODS, with(pod("web", manager), "metadata.ownerReferences", json!([reference])));
        world.settle();
        if has_budget {
            add_budget(&mut world, 1);
        }

        assert!(forecast(&mut world).errors.is_empty(), "the operator may lift its budget");
        assert_eq!(drain_first_node(&mut world).is_some(), has_budget);
        assert_eq!(placement(&world), if has_budget { "a" } else { "aa" });
        if has_budget {
            world.delete(&DISRUPTION_BUDGETS.key("default", "web"));
            assert_eq!(drain_first_node(&mut world), None);
        }
    }
}

/// Returns a cluster with Longhorn's instance manager `web` and its pod on the node `a`, and that manager's key.
fn with_instance_manager() -> (ControllerTestHarness, Key) {
    let mut world = crowded(deployment("other", 0));
    for (plural, kind) in [("instancemanagers", "InstanceManager"), ("orphans", "Orphan")] {
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": "v1beta2", "served": true, "storage": true, "schema": schema});
        let names = json!({"plural": plural, "kind": kind});
        let spec = json!({"group": "longhorn.io", "scope": "Namespaced", "names": names, "versions": [version]});
        world.create(CRDS, json!({"metadata": {"name": format!("{plural}.longhorn.io")}, "spec": spec}));
    }
    world.settle();
    let manager = world.create(longhorn::INSTANCE_MANAGERS, named("web", json!({})));
    world.create_bound_pod(&manager, "a");
    (world, manager)
}

#[test]
fn a_budget_that_longhorn_will_never_lift_fails_the_forecast_with_its_cause() {
    let engine = |manager| Some(("engine-instance", manager));
    // An Orphan, the driver of the database's volume, whether the database has local data too, and the error.
    for (orphan, driver, has_local_data, error) in [
        (None, longhorn::DRIVER, false, None),
        (engine("web"), longhorn::DRIVER, false, Some("`kubectl delete orphans.longhorn.io old -n default`")),
        (engine("elsewhere"), longhorn::DRIVER, false, None),
        (Some(("replica-instance", "web")), longhorn::DRIVER, false, None),
        (None, longhorn::DRIVER, true, Some("for the volume of pod default/db-")),
        (None, "csi.example.com", true, None),
    ] {
        let (mut world, _) = with_instance_manager();
        if let Some((kind, manager)) = orphan {
            let spec = json!({"orphanType": kind, "parameters": {"InstanceManager": manager}});
            world.create(longhorn::ORPHANS, named("old", spec));
        }
        let storage = json!({"storage": "1Gi"});
        let common = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "net"});
        let volume = with(common.clone(), "csi", json!({"driver": driver, "volumeHandle": "data"}));
        world.create(VOLUMES, json!({"metadata": {"name": "data"}, "spec": with(volume, "capacity", storage.clone())}));
        world.create(CLAIMS, named("data", with(common, "resources.requests", storage)));
        let mut db = only_on_first_node(deployment("db", 1));
        if has_local_data {
            db = with_local_data(db);
        }
        let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        json::list(&mut db, "spec.template.spec.volumes").push(claim);
        world.create(DEPLOYMENTS, db);
        add_budget(&mut world, 1);

        let forecast = forecast(&mut world);
        let waiting_for = drain_first_node(&mut world).expect("the budget blocks the drain");
        assert!(forecast.staying.contains(&"default/web".to_owned()), "{forecast:?}");
        assert_eq!(forecast.errors.first(), error.and(Some(&waiting_for)), "{orphan:?} {driver}");
        assert!(waiting_for.contains(error.unwrap_or("instancemanagers.longhorn.io/web")), "{waiting_for}");
        let is_evicted = error.is_none() && !has_local_data;
        assert_eq!(placement(&world), if is_evicted { "a" } else { "aa" }, "{waiting_for}");
    }
}

#[test]
fn a_drain_removes_only_its_own_cordon() {
    for is_cordoned in [false, true] {
        for is_cancelled in [false, true] {
            let key = Key::node("a");
            let mut world = crowded(deployment("web", 1));
            if is_cordoned {
                world.change(&key, "spec.unschedulable", json!(true));
            }
            let annotations = world.object(&key)["metadata"]["annotations"].clone();
            assert_eq!(drain_first_node(&mut world), None);
            assert_ne!(placement(&world), "a");

            if is_cancelled {
                run(&mut world, |state, cx| drain::uncordon(state, "a", cx).expect("readable").writes);
            } else {
                assert_eq!(resume_first_node(&mut world), None);
            }
            assert_eq!(world.object(&key)["spec"]["unschedulable"].as_bool().unwrap_or(false), is_cordoned);
            assert_eq!(world.object(&key)["metadata"]["annotations"], annotations);
        }
    }
}

/// Compare longhorn/longhorn#5781.
#[test]
fn a_node_is_back_when_the_pods_and_drivers_that_served_there_serve_again() {
    let mut world = crowded(deployment("web", 0));
    world.broken_images.insert("broken".into());
    let containers = json!([{"name": "c", "image": "broken"}]);
    world.create(PODS, pod("broken", json!({"nodeName": "a", "containers": containers})));
    let mut daemons = deployment("driver", 0)["spec"].take();
    daemons.as_object_mut().expect("a spec").remove("replicas");
    world.create(DAEMON_SETS, named("driver", daemons));
    let drivers = json!([{"name": "example.com", "nodeID": "a"}]);
    let registration = json!({"metadata": {"name": "a"}, "spec": {"drivers": drivers}});
    let registration = world.create(CSI_NODES, registration);
    world.settle();
    assert_eq!(drain_first_node(&mut world), None);

    let mut pods = world.pods().into_iter();
    let (driver, _) = pods.find(|(key, pod)| key.name != "broken" && pod.header.node == "a").expect("a pod");
    let assert_waits = |world: &mut ControllerTestHarness, name: &str| {
        let waiting_for = resume_first_node(world);
        assert!(waiting_for.as_ref().is_some_and(|reason| reason.contains(name)), "{waiting_for:?}");
        assert_ne!(world.object(&Key::node("a"))["spec"]["unschedulable"], true);
    };
    world.advance(Duration::from_secs(60));
    assert_waits(&mut world, &driver.name);
    set_ready(&mut world, &driver, "False");
    assert_waits(&mut world, &driver.name);

    set_ready(&mut world, &driver, "True");
    world.change(&registration, "spec.drivers", json!([]));
    assert_waits(&mut world, "example.com");
    world.change(&registration, "spec.drivers", drivers);
    assert_eq!(resume_first_node(&mut world), None);
}

#[test]
fn a_node_is_back_only_when_an_operator_has_replaced_the_pod_that_served_it() {
    // Whether the pod has a budget, a user has cordoned the node, the controller remains, and the pod is awaited.
    for (has_budget, is_cordoned, has_controller, is_awaited) in
        [(true, false, true, true), (false, false, true, false), (true, true, true, false), (true, false, false, false)]
    {
        let (mut world, manager) = with_instance_manager();
        if has_budget {
            add_budget(&mut world, 1);
        }
        if is_cordoned {
            world.change(&Key::node("a"), "spec.unschedulable", true.into());
        }
        drain_first_node(&mut world);
        world.remove(&PODS.key("default", "web"));
        if !has_controller {
            world.remove(&manager);
        }
        world.advance(Duration::from_secs(60));

        assert_eq!(resume_first_node(&mut world).is_some(), is_awaited, "{has_budget} {is_cordoned} {has_controller}");
        if is_awaited {
            world.create_bound_pod(&manager, "a");
            assert_eq!(resume_first_node(&mut world), None);
        }
    }
}

#[test]
fn rebalancing_after_a_reboot_keeps_local_data() {
    for (web, moves) in [(deployment("web", 2), 1), (with_local_data(deployment("web", 2)), 0)] {
        let mut world = crowded(web);
        let mut cx = world.cx();
        assert_eq!(rebalance::start_stateless(&world.state, &mut cx).entries.len(), moves);
    }
}
