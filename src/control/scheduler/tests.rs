//! Tests of the scheduler on an in-memory cluster.

use serde_json::{Value, json};
use state::Key;
use state::resource::{CLAIMS, DEPLOYMENTS, DISRUPTION_BUDGETS, NAMESPACES, NODES, PODS, PRIORITY_CLASSES};

use super::*;
use crate::harness::{ControllerTestHarness, deployment, named, node, pick, pod, with};
use crate::node::placement::ZONE;
use crate::object::json;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const HOST: &str = "kubernetes.io/hostname";

/// The text between the two parts of an Unschedulable message.
const BEFORE_PREEMPTION: &str = " no new claims to deallocate, preemption: ";

/// Like [`decided`], without the part of the message about preemption.
fn placed(nodes: Vec<Value>, spec: Value) -> String {
    decided(nodes, spec).split(BEFORE_PREEMPTION).take(1).collect()
}

/// Schedules one pod on the given nodes, and returns the chosen node or the Unschedulable message.
fn decided(nodes: Vec<Value>, spec: Value) -> String {
    let mut world = ControllerTestHarness::new();
    for node in nodes {
        world.create(NODES, node);
    }
    world.settle();
    world.create(PODS, pod("it", spec));
    let mut cx = world.cx();
    match &Scheduler::default().schedule(&world.state, &mut cx)[..] {
        [PodSchedulingOutcome { decision: SchedulingDecision::Bind(node), .. }] => node.clone(),
        [PodSchedulingOutcome { decision: SchedulingDecision::Unschedulable(reason), .. }] => reason.clone(),
        other => panic!("{other:?}"),
    }
}

fn container(part: Value) -> Value {
    let mut container = json!({ "name": "c", "image": "image:1" });
    for (key, value) in part.as_object().into_iter().flatten() {
        container[key] = value.clone();
    }
    json!({ "containers": [container] })
}

#[test]
fn a_last_choice_is_used_only_if_no_other_node_fits() {
    let on_a = json!({"matchExpressions": [{"key": HOST, "operator": "In", "values": ["a"]}]});
    let preferred = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_a}]});
    let spec = json!({"tolerations": [{"operator": "Exists"}], "affinity": {"nodeAffinity": preferred}});
    for key in [crate::failover::health::UNSTEADY, crate::failover::health::DEGRADED] {
        let marked = |name: &str| with(node(name), "spec.taints", json!([{"key": key, "effect": "PreferNoSchedule"}]));
        let full = with(node("b"), "status.allocatable.pods", "0".into());
        for (other, expected) in [(node("b"), "b"), (full, "a"), (marked("b"), "a")] {
            assert_eq!(placed(vec![marked("a"), other], spec.clone()), expected, "{key}");
        }
    }
}

#[test]
fn filters_and_their_reasons() {
    let tainted =
        |name: &str| with(node(name), "spec.taints", json!([{ "key": "k", "value": "v", "effect": "NoSchedule" }]));
    let cordoned = with(node("a"), "spec.unschedulable", true.into());
    let small = with(node("a"), "status.allocatable", json!({ "cpu": "1", "memory": "1Gi", "pods": "110" }));
    let full = with(node("a"), "status.allocatable.pods", "0".into());
    let wants =
        |cpu: &str, memory: &str| container(json!({ "resources": { "requests": { "cpu": cpu, "memory": memory } } }));
    let any = || json!({});
    let cases = [
        (vec![], any(), "no nodes available to schedule pods"),
        (vec![node("a")], any(), "a"),
        (vec![cordoned.clone()], any(), "0/1 nodes are available: 1 node(s) were unschedulable."),
        (vec![cordoned, node("b")], any(), "b"),
        (
            vec![tainted("a"), tainted("b"), small.clone()]
                .into_iter()
                .enumerate()
                .map(|(i, node)| with(node, "metadata.name", format!("n{i}").into()))
                .collect(),
            wants("2", "1Mi"),
            "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had untolerated taint(s).",
        ),
        (vec![tainted("a")], json!({ "tolerations": [{ "key": "k", "operator": "Exists" }] }), "a"),
        (
            vec![tainted("a")],
            json!({ "tolerations": [{ "key": "k", "value": "w", "effect": "NoSchedule" }] }),
            "0/1 nodes are available: 1 node(s) had untolerated taint(s).",
        ),
        (vec![small.clone()], wants("1", "1Gi"), "a"),
        (vec![small], wants("1001m", "2Gi"), "0/1 nodes are available: 1 Insufficient cpu, 1 Insufficient memory."),
        (vec![full], any(), "0/1 nodes are available: 1 Too many pods."),
        (
            vec![node("a")],
            json!({ "nodeSelector": { "disk": "ssd" } }),
            "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector.",
        ),
        (vec![node("a"), node("b")], json!({ "nodeSelector": { "kubernetes.io/hostname": "b" } }), "b"),
    ];
    for (nodes, spec, expect) in cases {
        assert_eq!(placed(nodes, spec.clone()), expect, "{spec}");
    }
}

#[test]
fn one_pass_counts_its_own_bindings() {
    let mut world = ControllerTestHarness::with_nodes(2);
    let spec = container(json!({ "ports": [{ "containerPort": 80, "hostPort": 80 }] }));
    for name in ["p1", "p2", "p3"] {
        world.create(PODS, pod(name, spec.clone()));
    }
    let mut cx = world.cx();
    let decisions: Vec<SchedulingDecision> =
        Scheduler::default().schedule(&world.state, &mut cx).into_iter().map(|p| p.decision).collect();
    let bound = decisions.iter().filter(|decision| matches!(decision, SchedulingDecision::Bind(_))).count();
    assert_eq!(bound, 2, "{decisions:?}");
    assert!(decisions.contains(&SchedulingDecision::Unschedulable(format!(
        "0/2 nodes are available: 2 node(s) didn't have free ports for the requested pod ports.{BEFORE_PREEMPTION}\
         0/2 nodes are available: 2 No preemption victims found for incoming pod."
    ))));
}

#[test]
fn preemption_is_not_helpful_for_a_pod_that_is_larger_than_the_node() {
    let message = decided(vec![node("a")], container(json!({ "resources": { "requests": { "cpu": "5" } } })));
    assert!(message.ends_with("preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling."));
}

#[test]
fn a_binding_happens_with_its_event_or_not_at_all() {
    let mut world = ControllerTestHarness::with_nodes(1);
    for name in ["p1", "p2"] {
        world.create(PODS, pod(name, json!({})));
    }
    let mut cx = world.cx();
    for placement in Scheduler::default().schedule(&world.state, &mut cx) {
        let [intent] = placement.writes.as_slice() else { panic!("{} has several intents", placement.pod) };
        assert_eq!(Vec::from_iter(intent.keys().map(|key| key.resource.as_str())), ["pods", "events"]);
    }
}

#[test]
fn an_unschedulable_pod_gets_one_event_and_is_bound_when_a_node_joins() {
    let mut world = ControllerTestHarness::new();
    let key = world.create(PODS, pod("it", json!({})));
    world.settle();
    let condition = json::condition(&world.object(&key), "PodScheduled").cloned().expect("there");
    assert_eq!(json::text(&condition, "reason"), "Unschedulable");
    let expected = |world: &ControllerTestHarness| {
        world.events_about("it").iter().filter(|(reason, _)| reason == "FailedScheduling").count()
    };
    assert_eq!(expected(&world), 1);
    world.assert_converged();
    world.create(NODES, node("a"));
    world.settle();
    assert_eq!(json::text(&world.object(&key), "spec.nodeName"), "a");
    assert_eq!(json::condition_status(&world.object(&key), "PodScheduled"), "True");
    assert!(world.events_about("it").iter().any(|(_, message)| message == "Successfully assigned default/it to a"));
}

#[test]
fn a_removed_pod_reactivates_only_pods_that_fit_on_its_node() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let mut scheduler = Scheduler::default();
    for (name, cpu) in [("a", "4"), ("b", "3"), ("huge", "9")] {
        world.create(PODS, pod(name, container(json!({"resources": {"requests": {"cpu": cpu}}}))));
    }
    world.settle();
    let mut cx = world.cx();
    assert_eq!(scheduler.schedule(&world.state, &mut cx).len(), 2);
    world.remove(&PODS.key("default", "a"));
    assert_eq!(Vec::from_iter(scheduler.schedule(&world.state, &mut cx).into_iter().map(|one| one.pod.name)), ["b"]);
}

#[test]
fn pods_of_one_owner_spread() {
    let mut world = ControllerTestHarness::with_nodes(3);
    world.create(DEPLOYMENTS, deployment("web", 9));
    world.settle_and_verify();
    for i in 1..=3 {
        let name = format!("node-{i}");
        let on = world.pods().iter().filter(|(_, pod)| pod.header.node == name).count();
        assert_eq!(on, 3, "{name}");
    }
}

#[test]
fn the_highest_priority_pod_is_scheduled_first() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, with(node("a"), "status.allocatable.pods", "1".into()));
    let class = json!({ "metadata": { "name": "high" }, "value": 10 });
    world.create(PRIORITY_CLASSES, class);
    let low = world.create(PODS, pod("a-low", json!({})));
    world.now = world.now.checked_add(std::time::Duration::from_secs(5)).expect("a time");
    let high = world.create(PODS, pod("b-high", json!({ "priorityClassName": "high" })));
    world.settle();
    let node_of = |key: &Key| world.state.get(key).expect("there").header.node.clone();
    assert_eq!((node_of(&low), node_of(&high)), (String::new(), "a".into()));
}

/// Returns a cluster with nodes `n0`, `n1`, … in the given zones, each with the given pod capacity.
fn zoned(zones: &str, capacity: usize) -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    for (at, zone) in zones.char_indices() {
        let mut node = with(node(&format!("n{at}")), "status.allocatable.pods", capacity.to_string().into());
        node["metadata"]["labels"][ZONE] = zone.to_string().into();
        world.create(NODES, node);
    }
    world.create(PRIORITY_CLASSES, json!({"metadata": {"name": "high"}, "value": 10}));
    world.settle();
    world
}

fn term(app: &str, topology: &str) -> Value {
    json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": topology})
}

fn near(app: &str, topology: &str) -> Value {
    json!({"affinity": {"podAffinity": {REQUIRED: [term(app, topology)]}}})
}

fn apart(app: &str, topology: &str) -> Value {
    json!({"affinity": {"podAntiAffinity": {REQUIRED: [term(app, topology)]}}})
}

fn spread(app: &str, topology: &str) -> Value {
    let constraint = with(with(term(app, topology), "maxSkew", 1.into()), "whenUnsatisfiable", "DoNotSchedule".into());
    json!({"topologySpreadConstraints": [constraint]})
}

fn deploy(world: &mut ControllerTestHarness, name: &str, replicas: i64, spec: Value) -> Key {
    let key =
        world.create(DEPLOYMENTS, with(deployment(name, replicas), "spec.template.spec", pod("", spec)["spec"].take()));
    world.settle();
    key
}

/// Returns the sorted zones of the pods of `app`, with `-` for each unscheduled pod.
fn zones_of(world: &ControllerTestHarness, app: &str) -> String {
    let pods = world.pods().into_iter().filter(|(_, pod)| pod.header.labels.get("app") == Some(app));
    let zone = |pod: &Record| world.state.get(&Key::node(&pod.header.node))?.header.labels.get(ZONE);
    let mut zones = Vec::from_iter(pods.map(|(_, pod)| zone(&pod).unwrap_or("-")));
    zones.sort_unstable();
    zones.concat()
}

#[test]
fn affinity_anti_affinity_and_spread_constraints_are_honored() {
    let preferred = |kind: &str, field: &str, term: Value| {
        let terms = json!([{"weight": 100, field: term}]);
        json!({"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution": terms}}})
    };
    let in_b = json!({"matchExpressions": [{"key": ZONE, "operator": "In", "values": ["b"]}]});
    for (replicas, spec, zones) in [
        (4, apart("web", ZONE), "-abc"),
        (6, apart("web", HOST), "-aaabc"),
        (9, spread("web", ZONE), "aaabbbccc"),
        (12, spread("web", ZONE), "-aaaabbbbccc"),
        (2, near("db", ZONE), "cc"),
        (2, near("nobody", ZONE), "--"),
        (2, json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [in_b]}}}}), "bb"),
        (1, preferred("nodeAffinity", "preference", in_b.clone()), "b"),
        (1, preferred("podAffinity", "podAffinityTerm", term("db", HOST)), "c"),
        (3, json!({"schedulerName": "hactl-pack"}), "ccc"),
        (1, json!({"schedulerName": "another"}), "-"),
    ] {
        let mut world = zoned("aaabc", 4);
        world.create(PODS, pod("db", json!({"nodeName": "n4"})));
        deploy(&mut world, "web", replicas, spec.clone());
        assert_eq!(zones_of(&world, "web"), zones, "{spec}");
    }
}

#[test]
fn a_pod_is_scheduled_when_its_affinity_is_met_or_its_gate_is_removed() {
    let mut world = zoned("ab", 9);
    deploy(&mut world, "web", 3, near("db", ZONE));
    let db =
        world.create(PODS, pod("db", json!({"schedulingGates": [{"name": "later"}], "nodeSelector": {ZONE: "b"}})));
    world.settle();
    assert_eq!(
        (zones_of(&world, "web"), world.condition(&db, "PodScheduled")),
        ("---".into(), "False: SchedulingGated".into())
    );
    world.change(&db, "spec.schedulingGates", json!([]));
    assert_eq!(zones_of(&world, "web"), "bbb");
}

/// Returns the names of the pods for which one pass searches the nodes.
fn attempts(world: &mut ControllerTestHarness, scheduler: &mut Scheduler) -> Vec<String> {
    let mut cx = world.cx();
    scheduler.schedule(&world.state, &mut cx).into_iter().map(|outcome| outcome.pod.name).collect()
}

#[test]
fn a_waiting_pod_is_tried_again_only_for_pods_that_concern_it() {
    let mut world = zoned("aa", 9);
    let mut scheduler = Scheduler::default();
    let on_node = |name: &str, spec: Value| pod(name, with(spec, "nodeName", "n0".into()));
    let guard = world.create(PODS, on_node("guard", apart("repelled", ZONE)));
    for (name, spec) in [("follower", near("db", ZONE)), ("repelled", json!({})), ("spread", spread("web", "rack"))] {
        world.create(PODS, pod(name, spec));
    }
    world.settle();
    assert_eq!(attempts(&mut world, &mut scheduler).len(), 3);
    for spec in [json!({}), apart("other", HOST)] {
        let other = world.create(PODS, on_node("other", spec));
        assert!(attempts(&mut world, &mut scheduler).is_empty());
        world.remove(&other);
        assert!(attempts(&mut world, &mut scheduler).is_empty());
    }
    world.create(PODS, on_node("web", json!({})));
    assert_eq!(attempts(&mut world, &mut scheduler), ["spread"]);
    world.create(PODS, on_node("db", json!({})));
    assert_eq!(attempts(&mut world, &mut scheduler), ["follower"]);
    world.remove(&guard);
    assert!(attempts(&mut world, &mut scheduler).contains(&"repelled".to_owned()));
}

#[test]
fn a_node_is_decoded_only_when_a_part_that_the_scheduler_reads_changes() {
    let mut world = zoned("a", 9);
    let mut scheduler = Scheduler::default();
    let key = Key::node("n0");
    scheduler.sync_cache(&world.state);
    for (path, value, decodes) in [
        ("metadata.annotations", json!({"note": "1"}), 1),
        ("status.addresses", json!([{"type": "InternalIP", "address": "192.0.2.9"}]), 1),
        ("status.allocatable.cpu", json!("3"), 2),
        ("status.images", json!([{"names": ["image:1"], "sizeBytes": 1}]), 3),
        ("metadata.labels.disk", json!("ssd"), 4),
        ("spec.unschedulable", json!(true), 5),
    ] {
        world.put(&with(world.object(&key), path, value), &key);
        scheduler.sync_cache(&world.state);
        let cached = &scheduler.cache.nodes[0];
        let rebuilt = &SchedulerCache::from_state(&world.state).nodes[0];
        assert_eq!(
            (cached.decodes, &cached.properties, &cached.images),
            (decodes, &rebuilt.properties, &rebuilt.images),
            "{path}"
        );
    }
}

#[test]
fn status_updates_and_pending_pods_of_other_schedulers_need_no_pass() {
    let mut world = zoned("a", 9);
    let mut scheduler = Scheduler::default();
    let bound = world.create(PODS, pod("bound", json!({"nodeName": "n0"})));
    scheduler.sync_cache(&world.state);
    let position = world.state.revision();
    let foreign = world.create(PODS, pod("foreign", json!({"schedulerName": "another"})));
    world.put(&with(world.object(&bound), "status.phase", "Running".into()), &bound);
    assert!(scheduler.skip_irrelevant_events(&world.state, position));
    assert_eq!(scheduler.revision, Some(world.state.revision()));
    world.remove(&foreign);
    assert!(scheduler.skip_irrelevant_events(&world.state, position));
    world.create(PODS, pod("foreign", json!({"schedulerName": "another", "nodeName": "n0"})));
    assert!(!scheduler.skip_irrelevant_events(&world.state, position));
    scheduler.sync_cache(&world.state);
    assert_eq!(scheduler.cache.nodes[0].requested.pods, 2);
}

#[test]
fn the_cache_keeps_one_copy_of_the_properties_of_replicas_per_zone() {
    let mut world = zoned("ab", 9);
    deploy(&mut world, "web", 6, apart("db", HOST));
    let cache = SchedulerCache::from_state(&world.state);
    let copies = cache.nodes.iter().flat_map(|node| &node.pods).map(|pod| Arc::as_ptr(&pod.properties));
    assert_eq!((copies.clone().count(), BTreeSet::from_iter(copies).len()), (6, 2));
    assert!(size_of::<PodInfo>() <= 32);
}

#[test]
fn a_new_cache_reads_each_pod_once_and_reuses_only_equal_properties() {
    let mut world = zoned("aa", 99);
    deploy(&mut world, "web", 20, json!({}));
    let pods = Vec::from_iter(world.state.list(PODS, None).map(|(key, pod)| (key.clone(), pod.clone())));
    assert!(pods.iter().all(|(_, pod)| super::node::have_same_properties(pod, &pods[0].1)));
    let changes = [
        ("status.phase", json!("Failed")),
        ("spec.priority", json!(7)),
        ("metadata.labels.track", json!("canary")),
        ("metadata.ownerReferences", json!([])),
        ("metadata.deletionTimestamp", json!("2030-01-01T00:00:00Z")),
        ("spec.volumes", json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}])),
    ];
    for ((key, _), (path, value)) in pods[1..].iter().zip(changes) {
        world.put(&with(world.object(key), path, value), key);
    }

    let mut scheduler = Scheduler::default();
    let before = state::visits::count();
    scheduler.sync_cache(&world.state);
    assert!(state::visits::count() - before < 30);

    let cached = Vec::from_iter(scheduler.cache.nodes.iter().flat_map(|node| &node.pods));
    assert_eq!(cached.len(), 19);
    for pod in cached {
        assert_eq!(**pod, PodInfo::from_record(&pod.key(), world.state.get(&pod.key()).expect("the pod exists")));
    }
}

#[test]
fn preemption_evicts_one_pod_respects_budgets_and_reserves_the_node() {
    for (guarded, other, node) in [("a", "b", "n1"), ("b", "a", "n0")] {
        let mut world = zoned("ab", 2);
        for zone in ["a", "b"] {
            deploy(&mut world, zone, 2, json!({"nodeSelector": {ZONE: zone}}));
        }
        world.create(
            DISRUPTION_BUDGETS,
            named("all", json!({"minAvailable": 2, "selector": {"matchLabels": {"app": guarded}}})),
        );
        world.dead_nodes.insert(node.into());
        let high = world.create(PODS, pod("high", json!({"priorityClassName": "high"})));
        world.settle();
        assert_eq!(world.object(&high)["status"]["nominatedNodeName"], node);
        world.assert_converged();
        world.dead_nodes.clear();
        world.settle();
        assert_eq!(
            [guarded, other, "high"].map(|app| zones_of(&world, app)),
            [guarded.repeat(2), format!("-{other}"), other.into()]
        );
    }
}

#[test]
fn no_pod_is_descheduled_because_its_node_restarts() {
    for (taint, evicted) in [(objects::kinds::RESTARTING, 0), ("example.com/other", 1)] {
        let mut world = zoned("ab", 20);
        let web = deploy(&mut world, "web", 1, json!({}));
        world.change(&web, "spec.template.metadata.annotations", json!({"hactl.io/deschedule": "true"}));
        let mut cx = world.cx();
        let key = Key::node(&world.pods()[0].1.header.node);
        let mut node = world.object(&key);
        node["metadata"]["annotations"] = json!({taint: cx.time()});
        node["spec"]["taints"] = json!([{"key": taint, "effect": "NoSchedule"}]);
        world.put(&node, &key);
        assert_eq!(Scheduler::default().deschedule(&world.state, &mut cx).len(), evicted, "{taint}");
    }
}

#[test]
fn every_filter_failure_has_advice() {
    let mut world = zoned("abc", 9);
    let port = container(json!({"ports": [{"containerPort": 80, "hostPort": 80}]}));
    let claim = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]});
    world.create(
        CLAIMS,
        named("data", json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})),
    );
    deploy(&mut world, "db", 1, with(claim.clone(), "nodeSelector", json!({HOST: "n0"})));
    deploy(&mut world, "it", 1, with(port.clone(), "nodeName", "n0".into()));
    world.change(&Key::node("n1"), "spec.unschedulable", true.into());
    world.change(&Key::node("n2"), "spec.taints", json!([{"key": "k", "value": "v", "effect": "NoSchedule"}]));
    let wants = |name: &str| container(json!({"resources": {"limits": {name: "5"}}}));
    for (spec, node, expected) in [
        (json!({}), "n1", "NodeUnschedulable: it is cordoned"),
        (json!({}), "n2", "TaintToleration: it has the taint k=v:NoSchedule"),
        (json!({"nodeSelector": {"disk": "ssd"}}), "n0", "NodeAffinity: the pod wants disk=ssd"),
        (wants("cpu"), "n0", "NodeResourcesFit: cpu 5 asked for, 4 free"),
        (wants("example.com/gpu"), "n0", "NodeResourcesFit: example.com/gpu 5 asked for, 0 free"),
        (port, "n0", "NodePorts: another pod has the host port"),
        (claim, "n1", "Volume"),
        (spread("it", "rack"), "n0", "PodTopologySpread: it has no label rack"),
        (
            spread("it", ZONE),
            "n0",
            "PodTopologySpread: pods with app=it in its topology.kubernetes.io/zone would be 2 more",
        ),
        (near("cache", ZONE), "n0", "InterPodAffinity: there are no pods with app=cache"),
        (apart("db", HOST), "n0", "InterPodAffinity: there are pods with app=db"),
    ] {
        let key = world.create(PODS, pod("it", spec));
        let all = &explain(&world.state, &key, world.state.get(&key).expect("there"), 0).nodes[node];
        assert!(
            all.iter().any(|one| format!("{}: {}", one.filter, one.advice).starts_with(expected)),
            "{expected}: {all:?}"
        );
        world.remove(&key);
    }
}

#[test]
fn tolerating_a_failed_node_is_not_advised() {
    let mut world = zoned("a", 9);
    let key = world.create(PODS, pod("it", json!({"nodeSelector": {"disk": "ssd"}})));
    let node_key = Key::node("n0");
    let mut node = world.object(&node_key);
    node["spec"]["taints"] = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]);
    world.put(&node, &node_key);

    let all = &explain(&world.state, &key, world.state.get(&key).expect("there"), 0).nodes["n0"];
    assert!(all.iter().any(|one| one.advice.starts_with("it is not Ready (taint")), "{all:?}");
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(12))]
    /// `explain` rebuilds its cache from the state, so it checks the cache that the scheduler has derived from events.
    #[test]
    fn no_pod_waits_that_would_fit_and_no_node_is_overfilled(steps in proptest::collection::vec(0..usize::MAX, 60)) {
        let mut world = zoned("aabc", 3);
        for (at, dice) in steps.into_iter().enumerate() {
            let [own, other] = [8, 9].map(|bit| ["x", "y"][dice >> bit & 1]);
            let topology = [HOST, ZONE][dice >> 10 & 1];
            let node = Key::node(format!("n{}", dice >> 11 & 3));
            match dice % 8 {
                0 | 1 => pick(world.pods(), dice / 8).iter().for_each(|(key, _)| world.delete(key)),
                2 => world.edit(&node, |node| node["spec"]["unschedulable"] = (own == other).into()),
                3 => world.edit(&node, |node| node["metadata"]["labels"][ZONE] = own.into()),
                kind => {
                    let specs = [near, apart, spread, |_: &str, _: &str| json!({"priorityClassName": "high"})];
                    let spec = specs[kind - 4](other, topology);
                    world.create(PODS, with(pod(&format!("p{at}"), spec), "metadata.labels.app", own.into()));
                }
            }
            world.settle();
            assert!(world.state.on_node(&node.name).count() <= 3);
            for (key, pod) in world.pods() {
                let nodes = explain(&world.state, &key, &pod, 0).nodes;
                assert!(nodes.values().all(|all| !all.is_empty()), "{key} at step {at}");
            }
        }
    }
}

#[test]
fn a_pod_beyond_a_limit_is_unschedulable_with_the_field_and_the_limit() {
    let names = Vec::from_iter((0..2000).map(|at| format!("namespace-{at}")));
    let term = json!({ "topologyKey": HOST, "namespaces": names });
    let reason = placed(vec![node("a")], json!({ "affinity": { "podAntiAffinity": { REQUIRED: [term] } } }));
    assert!(reason.contains("in spec.affinity exceed the scheduler's limit of 16384"), "{reason}");
}

#[test]
fn a_flood_of_older_pods_does_not_come_before_another_namespace() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(NAMESPACES, json!({ "metadata": { "name": "other" } }));
    world.settle();
    (0..20).for_each(|number| drop(world.create(PODS, pod(&format!("flood-{number}"), json!({})))));
    world.now = world.now.checked_add(std::time::Duration::from_secs(5)).expect("a time");
    let other = world.create(PODS, with(pod("it", json!({})), "metadata.namespace", "other".into()));
    let mut cx = world.cx();
    assert_eq!(Scheduler::default().schedule(&world.state, &mut cx)[1].pod, other);
}

#[test]
fn a_namespace_that_has_used_up_its_budget_continues_in_the_next_pass() {
    let mut world = ControllerTestHarness::new();
    for number in 0..10 {
        world.create(PODS, pod(&format!("large-{number}"), json!({})));
    }
    world.settle();
    for (key, _) in world.pods() {
        world.put(&with(world.object(&key), "spec.hostname", "x".repeat(1 << 20).into()), &key);
    }
    let mut scheduler = Scheduler::default();
    let mut cx = world.cx();
    assert_eq!((scheduler.schedule(&world.state, &mut cx).len(), scheduler.has_backlog()), (8, true));
    assert_eq!((scheduler.schedule(&world.state, &mut cx).len(), scheduler.has_backlog()), (2, false));
}

#[test]
fn excluded_pods_and_namespaces_are_not_tried() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let [first, second] = ["a", "b"].map(|name| world.create(PODS, pod(name, json!({}))));
    let mut cx = world.cx();
    let mut tried = |excluded: Key| {
        let placements = Scheduler::excluding([excluded].into()).schedule(&world.state, &mut cx);
        Vec::from_iter(placements.into_iter().map(|placement| placement.pod))
    };
    assert_eq!(tried(first), [second]);
    assert!(tried(Key::namespace("default")).is_empty());
}

#[test]
fn the_load_of_a_node_survives_any_number_of_the_largest_requests() {
    let resources = node::ComputeResources { cpu_millis: 1 << 50, memory_bytes: 1 << 50 };
    let request = node::PodResourceRequests { resources, other: vec![("a/b".into(), 1 << 50)], ..Default::default() };
    let properties = Arc::new(node::PodSchedulingProperties { request, ..Default::default() });
    let pod = PodInfo { properties, ..PodInfo::default() };
    let mut load = node::RequestTotals::default();
    for sign in [1, -1] {
        (0..10_000).for_each(|_| load.count(&pod, sign));
        assert!(
            filters::insufficient_resources(&pod.request, &node::NodeSchedulingProperties::default(), &load)
                .next()
                .is_some()
        );
    }
    assert_eq!(load, node::RequestTotals::default());
}
