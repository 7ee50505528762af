//! The node lifecycle controller. It derives a Node's taints from its conditions, and carries out the steps that
//! [`crate::failover::replica`] decides for its pods. Counterpart of `pkg/controller/nodelifecycle` and
//! `pkg/controller/tainteviction`.

use k8s_openapi::api::core::v1::Node;
use objects::kinds::EVICTABLE_SINCE;
use objects::typed::{self, DecodeError, TypedApiObject};
use serde_json::Value;
use state::resource::{AUTOSCALERS, DEPLOYMENTS, NAMESPACES, NODES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use state::{ChangeEvent, Key, Record, Resource, State};

use super::capacity::Capacity;
use crate::controllers::keys_of;
use crate::failover::clock::Clock;
use crate::failover::gate;
use crate::failover::health::taints::{is_out_of_service, sync_taints, taints_of};
use crate::failover::health::{self, STATUS_UNKNOWN_REASON};
use crate::failover::replica::facts::{TaintedNode, TaintedPod};
use crate::failover::replica::pod_deletion::{delete_orphaned_pod, force_delete};
use crate::failover::replica::{self, Mark, Role, fate, status};
use crate::failover::timing::{CAPACITY_POLL, Timing};
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{NodeHeader, PodHeader, PodPhase};
use crate::object::{quarantine, query, record, write};
use crate::timers::monotonic::Timers;
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch, eviction};

/// Pods smaller than this many bytes are handled before all others.
const LARGE_POD_BYTES: u64 = 32 << 10;
/// The Node annotation with the seconds for which a kubelet may cache ConfigMaps and Secrets. Kubelets are sent every
/// change, so it is always 0. Counterpart of `pkg/controller/ttl`.
const OBJECT_TTL: &str = "node.alpha.kubernetes.io/ttl";

/// The node lifecycle controller, which manages node taints, pod readiness and taint-based eviction.
pub const CONTROLLER: Controller = Controller {
    name: "node",
    watches: &[NODES, PODS, DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS, NAMESPACES, AUTOSCALERS],
    keys,
    reconcile,
    resync,
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    if Resource::of(&event.key) == NODES {
        return vec![event.key.clone()];
    }
    if Resource::of(&event.key) != PODS {
        return if replica::is_new_declaration(event) { failed_nodes(state) } else { Vec::new() };
    }

    let Some(pod) = event.new.as_ref().filter(|pod| !pod.header.node.is_empty()) else { return Vec::new() };
    let key = Key::node(&pod.header.node);
    let has_failed = |pod: &Record| PodHeader::new(pod).phase() == Some(PodPhase::Failed);
    if PodHeader::new(pod).role() == Role::Lost || (has_failed(pod) && query::changes(event, has_failed)) {
        return vec![key];
    }

    // On a Ready node, only a newly bound pod can need a new toleration timer.
    let is_newly_bound = event.old.as_ref().is_none_or(|old| old.header.node != pod.header.node);
    let is_unaffected = state.get(&key).is_some_and(|node| {
        let header = NodeHeader::new(node);
        if is_newly_bound && header.taints().iter().any(|taint| TaintedNode::is_acting(node, taint)) {
            return false;
        }
        header.is_ready()
            || !(is_out_of_service(node) || PodHeader::new(pod).is_ready() || gate::released_since_ms(node).is_some())
    });
    if is_unaffected { Vec::new() } else { vec![key] }
}

fn failed_nodes(state: &State) -> Vec<Key> {
    let failed = state.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).is_ready());
    failed.map(|(key, _)| key.clone()).collect()
}

/// Returns the keys of all Nodes, and of missing Nodes to which pods are still bound.
fn resync(state: &State) -> Vec<Key> {
    let mut keys = keys_of(state, NODES);
    let named = std::collections::BTreeSet::from_iter(state.list(PODS, None).map(|(_, pod)| &pod.header.node));
    keys.extend(
        named.into_iter().filter(|node| !node.is_empty()).map(Key::node).filter(|key| state.get(key).is_none()),
    );
    keys
}

/// Returns the pods of a node with the large ones last. Three of those fill a plan, and their owner can make its
/// writes conflict, which must not delay the failover of other pods.
fn small_pods_first<'a>(state: &'a State, node: &'a str) -> Vec<(&'a Key, &'a Record)> {
    let mut pods = Vec::from_iter(state.on_node(node).filter_map(|key| Some((key, &**state.get(key)?))));
    pods.sort_by_key(|(_, pod)| pod.stored_bytes() / LARGE_POD_BYTES);
    pods
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let mut clock = Clock::at(cx.now_ms());
    let mut timers = Timers::load(key, cx);
    let pods = small_pods_first(state, &key.name);

    if let Some(current) = state.get(key) {
        let node = sync_node(key, current, cx, &mut plan)?;
        let mut policy = status::Policy::new(state, &key.name, current);
        for &(key, pod) in &pods {
            if plan.writes.is_full() {
                break;
            }
            let step = policy.step(key, pod, &mut clock);
            plan.writes.extend(step.and_then(|step| sync_pod(key, pod, step, cx)));
        }

        let timing = Timing::of(&cx.settings);
        if let Some(tainted) = TaintedNode::read(state, &key.name, taints_of(&node), timing, &mut timers) {
            evict(state, &tainted, &pods, &mut timers, &mut clock, cx, &mut plan);
        }
    } else {
        let orphans = status::orphans(state, key, pods, &mut timers, &mut clock);
        plan.writes.extend(orphans.into_iter().filter_map(|(key, pod)| delete_orphaned_pod(key, pod, cx)));
    }

    timers.save(key);
    clock.requeue(&mut plan);
    Ok(plan)
}

/// Updates the Node's taints and annotations, and returns it as updated.
fn sync_node(
    key: &Key,
    current: &Record,
    cx: &ReconcileContext,
    plan: &mut ReconcilePlan,
) -> Result<TypedApiObject<Node>, DecodeError> {
    let mut node: TypedApiObject<Node> = record::read(current)?;
    sync_taints(node.edit(), cx);
    if conditions::status_on_node(&node, "Ready") != Some(ConditionStatus::Unknown) {
        health::clear_saved_conditions(node.edit());
    }
    if NodeHeader::new(current).is_ready() {
        typed::remove_annotation(&mut node.edit().metadata, EVICTABLE_SINCE);
    }
    if typed::annotation(&node.metadata, OBJECT_TTL).is_none() {
        typed::set_annotation(&mut node.edit().metadata, OBJECT_TTL, "0");
    }
    plan.writes.extend(write::update_spec(key, current, &mut node.to_json(), cx));
    Ok(node)
}

fn sync_pod(key: &Key, pod: &Record, step: status::Step, cx: &ReconcileContext) -> Option<WriteBatch> {
    let set_ready = |status: ConditionStatus, reason: &str| {
        let mut object = record::parse_or_skip(pod)?;
        let ready = StatusConditionFields { kind: "Ready", status, reason, message: "" };
        conditions::set_on_pod(&mut object, &ready, cx.now);
        write::update_status(key, pod, &object, cx)
    };
    match step {
        status::Step::Remove => force_delete(key, pod, cx),
        status::Step::StopTraffic => set_ready(ConditionStatus::False, STATUS_UNKNOWN_REASON),
        status::Step::ResumeTraffic => set_ready(ConditionStatus::True, ""),
        status::Step::MarkLost => replica::mark(key, pod, Mark::Lost, cx),
        status::Step::MarkReturned => replica::mark(key, pod, Mark::Returned, cx),
        status::Step::Unmark => replica::unmark(key, pod, cx),
        status::Step::Delete => write::delete(key, pod, cx),
    }
}

/// Marks or evicts those of a node's `pods` whose step is due.
fn evict(
    state: &State,
    node: &TaintedNode<'_>,
    pods: &[(&Key, &Record)],
    timers: &mut Timers,
    clock: &mut Clock,
    cx: &mut ReconcileContext,
    plan: &mut ReconcilePlan,
) {
    let mut capacity = Capacity::new(state);
    for &(key, stored) in pods.iter().filter(|(_, pod)| PodHeader::new(pod).is_active()) {
        // A crash on a tenant's pod must not be attributed to the Node.
        let _scope = quarantine::suspect(stored).enter();
        let Some(pod) = TaintedPod::read(key, stored) else { continue };
        let Some(step) = node.step(&pod, timers, clock) else { continue };
        if plan.writes.is_full() {
            timers.keep_all();
            return;
        }

        let intent = match step {
            fate::Step::MarkLost => mark_lost(state, &pod, cx),
            fate::Step::EvictByOrder => evict_pod(state, &pod, cx),
            fate::Step::Evict => {
                match gate::check_eviction(node.record, stored, || capacity.reserve(key, stored, cx)) {
                    Ok(()) => evict_pod(state, &pod, cx),
                    Err(_) => {
                        clock.wake_after(CAPACITY_POLL);
                        let source = ("node-controller", "EvictionsStopped");
                        event::warn_once(state, &pod.object, source, gate::KEPT_MESSAGE, cx)
                    }
                }
            }
        };
        plan.writes.extend(intent);
    }
}

fn mark_lost(state: &State, pod: &TaintedPod<'_>, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    let marked = replica::mark(pod.key, pod.record, Mark::Lost, cx)?;
    let message = Mark::Lost.message();
    let spec = EventSpec { component: "node-controller", event_type: EventType::Normal, reason: "Replacing", message };
    Some(marked.and(event::record_event(state, &pod.object, &spec, cx)))
}

fn evict_pod(state: &State, pod: &TaintedPod<'_>, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    let condition =
        eviction::disruption_target("DeletionByTaintManager", "Taint manager: deleting due to NoExecute taint");
    let generation = pod.record.header.generation;
    let mark = |object: &mut Value| conditions::set_observed_on_pod(object, &condition, generation, cx.now);
    let deleted = write::delete_with(pod.key, pod.record, cx, mark)?;

    let message = format!("Marking for deletion Pod {}/{}", pod.key.namespace, pod.key.name);
    let spec = EventSpec {
        component: "taint-eviction-controller",
        event_type: EventType::Normal,
        reason: "TaintManagerEviction",
        message: &message,
    };
    Some(deleted.and(event::record_event(state, &pod.object, &spec, cx)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::core::v1::{Taint, Toleration};
    use objects::kinds::RESTARTING;
    use objects::typed::TypedJson;
    use serde_json::json;

    use super::*;
    use crate::failover::health::taints::UNREACHABLE;
    use crate::harness::{ControllerTestHarness, deployment, pod, with};
    use crate::node::placement;
    use crate::object::json;

    fn taints(world: &ControllerTestHarness, name: &str) -> Vec<String> {
        let node = world.object(&Key::node(name));
        json::items(&node, "spec.taints")
            .iter()
            .map(|taint| format!("{}:{}", json::text(taint, "key"), json::text(taint, "effect")))
            .collect()
    }

    fn on<'a>(world: &'a ControllerTestHarness, node: &'a str) -> Vec<(&'a Key, &'a Record)> {
        world.state.on_node(node).filter_map(|key| Some((key, &**world.state.get(key)?))).collect()
    }

    #[test]
    fn large_pods_are_handled_after_the_others() {
        let mut world = ControllerTestHarness::with_nodes(1);
        for (name, bytes) in [("a", 100_000), ("b", 0), ("c", 100_000), ("d", 0)] {
            let containers = json!([{ "name": "c", "image": "i", "args": ["x".repeat(bytes)] }]);
            world.create(PODS, pod(name, json!({ "nodeName": "node-1", "containers": containers })));
        }
        let pods = small_pods_first(&world.state, "node-1");
        assert!(pods[..2].iter().all(|(key, _)| key.name == "b" || key.name == "d"));
    }

    /// Returns three nodes with two pods each, after `node-1` has stopped sending heartbeats.
    fn with_silent_node() -> ControllerTestHarness {
        let mut world = ControllerTestHarness::with_nodes(3);
        world.create(DEPLOYMENTS, deployment("web", 6));
        world.settle_and_verify();
        world.dead_nodes.insert("node-1".into());
        assert_eq!(world.report_silence(&[("node-1", 4_900), ("node-2", 0), ("node-3", 0)]), 1, "Leases only");
        world.report_silence(&[("node-1", 5_100), ("node-2", 0), ("node-3", 0)]);
        world.settle();
        world
    }

    #[test]
    fn a_silent_node_loses_its_pods_after_their_toleration() {
        let mut world = with_silent_node();
        assert_eq!(json::condition_status(&world.object(&Key::node("node-1")), "Ready"), "Unknown");
        assert_eq!(taints(&world, "node-1"), [format!("{UNREACHABLE}:NoSchedule"), format!("{UNREACHABLE}:NoExecute")]);
        assert_eq!(on(&world, "node-1").len(), 2);
        assert!(on(&world, "node-1").iter().all(|(_, pod)| !PodHeader::new(pod).is_ready()));
        assert_eq!(world.report_silence(&[("node-1", 6_000)]), 0, "said once");
        world.advance(Duration::from_secs(4));
        assert_eq!(world.pods().len(), 6);
        assert!(on(&world, "node-1").iter().all(|(_, pod)| pod.header.deletion_ms == 0));
        world.advance(Duration::from_secs(2));
        assert!(on(&world, "node-1").iter().all(|(_, pod)| PodHeader::new(pod).is_awaited()));
        world.advance(Duration::from_secs(340));
        assert!(on(&world, "node-1").iter().all(|(_, pod)| pod.header.deletion_ms != 0), "marked, and still there");
        assert_eq!(world.pods().iter().filter(|(_, pod)| pod.header.node != "node-1").count(), 6);
        // The kubelet returns and reports that the pods are gone.
        world.dead_nodes.clear();
        world.report_silence(&[("node-1", 0)]);
        world.settle_and_verify();
        assert!(taints(&world, "node-1").is_empty());
        assert!(on(&world, "node-1").is_empty());
    }

    #[test]
    fn a_pod_that_is_created_on_a_failed_node_gets_its_whole_toleration() {
        let mut world = with_silent_node();
        world.advance(Duration::from_secs(60));
        let pod = world.create(PODS, pod("late", json!({ "nodeName": "node-1" })));
        world.settle();
        world.advance(Duration::from_secs(299));
        assert_eq!(summary(&world, &pod).1, "not ready");
        world.advance(Duration::from_secs(2));
        assert_eq!(summary(&world, &pod).1, "terminating");
    }

    /// Two nodes. `node-1` has one pod of a Deployment, and its kubelet has just stopped.
    fn with_stopped_kubelet() -> (ControllerTestHarness, Key) {
        let mut world = ControllerTestHarness::with_nodes(2);
        world.create(DEPLOYMENTS, deployment("web", 2));
        world.settle_and_verify();
        world.dead_nodes.insert("node-1".into());
        let pod = on(&world, "node-1")[0].0.clone();
        (world, pod)
    }

    /// The readiness of `node-1`, and what has become of the pod.
    fn summary(world: &ControllerTestHarness, pod: &Key) -> (String, &'static str) {
        let pod = match world.state.get(pod) {
            None => "gone",
            Some(pod) if pod.header.deletion_ms != 0 => "terminating",
            Some(pod) if PodHeader::new(pod).role() == Role::Lost => "lost",
            Some(pod) if PodHeader::new(pod).is_ready() => "ready",
            Some(_) => "not ready",
        };
        (json::condition_status(&world.object(&Key::node("node-1")), "Ready").to_owned(), pod)
    }

    #[test]
    fn pods_that_respond_or_cannot_be_checked_stay_ready_and_are_evicted_as_late_as_on_kubernetes() {
        for pods_reachable in [Some(true), None] {
            let (mut world, pod) = with_stopped_kubelet();
            world.observe("node-1", 5_100, pods_reachable);
            world.advance(Duration::from_secs(344));
            assert_eq!(summary(&world, &pod), ("Unknown".into(), "ready"));
            world.advance(Duration::from_secs(2));
            assert_eq!(summary(&world, &pod), ("Unknown".into(), "terminating"));
        }
    }

    #[test]
    fn pods_that_stop_responding_later_are_lost_5_seconds_after_that_unless_they_respond_again() {
        let (mut world, pod) = with_stopped_kubelet();
        world.observe("node-1", 5_100, Some(true));
        world.advance(Duration::from_secs(60));
        world.observe("node-1", 65_000, Some(false));
        world.advance(Duration::from_secs(4));
        assert_eq!(summary(&world, &pod).1, "not ready");
        world.observe("node-1", 6_000, None);
        assert_eq!(summary(&world, &pod).1, "not ready", "a new leader keeps the last result");
        world.observe("node-1", 69_000, Some(true));
        world.advance(Duration::from_secs(60));
        assert_eq!(summary(&world, &pod).1, "ready");
        world.observe("node-1", 130_000, Some(false));
        world.advance(Duration::from_secs(6));
        assert_eq!(summary(&world, &pod).1, "lost");
    }

    #[test]
    fn a_node_that_reports_not_ready_keeps_its_pods_while_they_respond() {
        let (mut world, pod) = with_stopped_kubelet();
        let mut node = world.object(&Key::node("node-1"));
        node["status"]["conditions"] = json!([{"type": "Ready", "status": "False", "reason": "NetworkNotReady"}]);
        world.put(&node, &Key::node("node-1"));
        world.observe("node-1", 0, Some(true));
        world.advance(Duration::from_secs(60));
        assert_eq!(summary(&world, &pod), ("False".into(), "ready"));
        world.observe("node-1", 0, Some(false));
        world.advance(Duration::from_secs(6));
        assert_eq!(summary(&world, &pod), ("False".into(), "lost"));
    }

    #[test]
    fn a_restarting_node_stays_ready_for_two_minutes_and_gets_no_new_pods() {
        let (mut world, pod) = with_stopped_kubelet();
        world.announce_restart("node-1", Some("instance"));
        assert_eq!(taints(&world, "node-1"), [format!("{RESTARTING}:NoSchedule")]);
        world.observe("node-1", 119_000, Some(true));
        world.create(DEPLOYMENTS, deployment("more", 4));
        world.settle();
        assert_eq!((summary(&world, &pod), on(&world, "node-1").len()), (("True".into(), "ready"), 1));
        world.observe("node-1", 121_000, Some(true));
        assert_eq!(summary(&world, &pod), ("Unknown".into(), "ready"));
        world.observe("node-1", 6_000, Some(true));
        assert_eq!(summary(&world, &pod).0, "Unknown", "a new leader does not take it for Ready");
        world.observe("node-1", 0, None);
        world.announce_restart("node-1", None);
        assert_eq!((summary(&world, &pod), taints(&world, "node-1")), (("True".into(), "ready"), Vec::new()));
    }

    #[test]
    fn a_machine_that_dies_after_announcing_a_restart_fails_over_at_once() {
        let (mut world, pod) = with_stopped_kubelet();
        world.announce_restart("node-1", Some("instance"));
        world.observe("node-1", 20_000, Some(false));
        assert_eq!(summary(&world, &pod), ("Unknown".into(), "not ready"));
        world.advance(Duration::from_secs(6));
        assert_eq!(summary(&world, &pod).1, "lost");
    }

    #[test]
    fn a_node_back_in_time_keeps_its_pods() {
        let mut world = with_silent_node();
        world.advance(Duration::from_secs(3));
        world.dead_nodes.clear();
        world.report_silence(&[("node-1", 100)]);
        world.settle_and_verify();
        world.advance(Duration::from_secs(60));
        assert_eq!(on(&world, "node-1").len(), 2);
        assert!(on(&world, "node-1").iter().all(|(_, pod)| PodHeader::new(pod).is_ready()));
    }

    #[test]
    fn a_silent_nodes_conditions_are_unknown_until_it_is_back() {
        let conditions = |world: &ControllerTestHarness| -> Vec<String> {
            let node = world.object(&Key::node("node-1"));
            let join =
                |one: &Value| ["type", "status", "reason", "message"].map(|field| json::text(one, field)).join("|");
            json::items(&node, "status.conditions").iter().map(join).collect()
        };
        let mut world = ControllerTestHarness::with_nodes(2);
        fn describe(kind: &str, status: &str, reason: &str, message: &str) -> Value {
            json!({ "type": kind, "status": status, "reason": reason, "message": message })
        }
        let all = vec![
            describe(
                "MemoryPressure",
                "False",
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
            ),
            describe("DiskPressure", "True", "KubeletHasDiskPressure", "kubelet has disk pressure"),
            describe("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
            describe("NetworkUnavailable", "False", "RouteCreated", "a route was made"),
            describe("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
        ];
        let mut node = world.object(&Key::node("node-1"));
        json::set(&mut node, "status.conditions", all.into());
        world.put(&node, &Key::node("node-1"));
        world.settle();
        let before = conditions(&world);
        assert_eq!(taints(&world, "node-1"), ["node.kubernetes.io/disk-pressure:NoSchedule"]);
        world.report_silence(&[("node-1", 5_100), ("node-2", 0)]);
        world.settle();
        let silent = "Unknown|NodeStatusUnknown|Kubelet stopped posting node status.";
        let mut expected: Vec<String> =
            ["MemoryPressure", "DiskPressure", "PIDPressure"].map(|kind| format!("{kind}|{silent}")).to_vec();
        expected.extend([before[3].clone(), format!("Ready|{silent}")]);
        assert_eq!(conditions(&world), expected, "all of its kubelet, and no other");
        assert_eq!(taints(&world, "node-1"), [format!("{UNREACHABLE}:NoSchedule"), format!("{UNREACHABLE}:NoExecute")]);
        world.report_silence(&[("node-1", 0), ("node-2", 0)]);
        world.settle_and_verify();
        assert_eq!(conditions(&world), before);
        assert_eq!(taints(&world, "node-1"), ["node.kubernetes.io/disk-pressure:NoSchedule"]);
        assert_eq!(json::at(&world.object(&Key::node("node-1")), "metadata.annotations"), &json!({OBJECT_TTL: "0"}));
    }

    #[test]
    fn a_node_is_avoided_while_its_clock_is_wrong() {
        let mut world = ControllerTestHarness::with_nodes(2);
        for (status, expected) in [("True", vec!["hactl.io/clock-skewed:PreferNoSchedule"]), ("False", vec![])] {
            let reported = json!([{"type": "ClockProblem", "status": status}, {"type": "Ready", "status": "True"}]);
            let mut node = world.object(&Key::node("node-1"));
            json::set(&mut node, "status.conditions", reported);
            world.put(&node, &Key::node("node-1"));

            world.settle();
            assert_eq!(taints(&world, "node-1"), expected);
        }
    }

    #[test]
    fn nothing_is_evicted_while_no_node_is_ready() {
        let mut world = ControllerTestHarness::with_nodes(2);
        world.create(DEPLOYMENTS, deployment("web", 4));
        world.settle_and_verify();
        world.report_silence(&[("node-1", 9_000), ("node-2", 9_000)]);
        world.settle();
        world.advance(Duration::from_secs(60));
        assert!(world.pods().iter().all(|(_, pod)| pod.header.deletion_ms == 0));
        assert_eq!(world.pods().len(), 4);
        world.dead_nodes.insert("node-1".into());
        world.report_silence(&[("node-1", 70_000), ("node-2", 0)]);
        world.settle();
        assert!(
            on(&world, "node-1")
                .iter()
                .all(|(_, pod)| pod.header.deletion_ms == 0 && PodHeader::new(pod).role() != Role::Lost),
            "the first to be back does not make the others late"
        );
        world.advance(Duration::from_secs(6));
        assert!(
            on(&world, "node-1").iter().all(|(_, pod)| PodHeader::new(pod).role() == Role::Lost),
            "now there is somewhere to go"
        );
    }

    #[test]
    fn a_pod_bound_after_the_taint_is_evicted_when_its_toleration_expires() {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.edit(&Key::node("node-1"), |node| {
            json::set(node, "spec.taints", json!([{ "key": "k", "value": "v", "effect": "NoExecute" }]));
        });
        world.settle();
        let for_seconds =
            |s: i64| json!([{ "key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": s }]);
        for (name, s) in [("short", 30), ("long", i64::MAX)] {
            let spec = json!({ "tolerations": for_seconds(s), "terminationGracePeriodSeconds": 1 });
            world.create(PODS, pod(name, spec));
        }
        world.settle();
        assert_eq!(on(&world, "node-1").len(), 2);
        world.advance(Duration::from_secs(31));
        world.settle_and_verify();
        let left: Vec<_> = world.pods().into_iter().map(|(key, _)| key.name).collect();
        assert_eq!(left, ["long"]);
    }

    #[test]
    fn the_pods_of_a_deleted_node_are_removed() {
        let mut world = with_silent_node();
        world.remove(&Key::node("node-1"));
        world.settle_and_verify();
        assert!(on(&world, "node-1").is_empty());
        assert_eq!(world.pods().len(), 6);
    }

    #[test]
    fn only_a_new_pod_waits_for_its_node_to_join() {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.dead_nodes.insert("node-1".into());
        let mut create = |name: &str, node: &str| world.create(PODS, pod(name, json!({ "nodeName": node })));
        let waiting = create("waiting", "joining");
        let running = create("running", "joining");
        let terminating = create("terminating", "joining");
        create("abandoned", "node-1");
        world.put(&with(world.object(&running), "status.phase", json!("Running")), &running);
        world.delete(&terminating);
        world.remove(&Key::node("node-1"));
        world.settle();

        let names = |world: &ControllerTestHarness| Vec::from_iter(world.pods().into_iter().map(|(key, _)| key));
        assert_eq!(names(&world), std::slice::from_ref(&waiting));
        world.advance(Duration::from_secs(39));
        assert_eq!(names(&world), [waiting]);
        world.advance(Duration::from_secs(2));
        assert_eq!(names(&world), []);
    }

    #[test]
    fn a_pod_without_a_controller_that_a_shutdown_has_ended_is_kept() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let key = world.create(PODS, pod("bare", json!({ "nodeName": "node-1" })));
        world.settle();
        world.put(&with(world.object(&key), "status", json!({ "phase": "Failed", "reason": "Terminated" })), &key);
        world.settle();
        assert!(world.state.get(&key).is_some_and(|pod| pod.header.deletion_ms == 0));
    }

    #[test]
    fn a_cordon_is_a_taint() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let key = Key::node("node-1");
        world.edit(&key, |node| json::set(node, "spec.unschedulable", true.into()));
        world.settle();
        assert_eq!(taints(&world, "node-1"), ["node.kubernetes.io/unschedulable:NoSchedule"]);
        world.edit(&key, |node| json::remove(node, "spec.unschedulable"));
        world.settle_and_verify();
        assert!(taints(&world, "node-1").is_empty());
    }

    #[test]
    fn tolerations_match_taints() {
        let taint = Taint::from_json(&json!({ "key": "k", "value": "v", "effect": "NoExecute" })).expect("a taint");
        for (toleration, expect) in [
            (json!({ "operator": "Exists" }), true),
            (json!({ "key": "k", "operator": "Exists" }), true),
            (json!({ "key": "k", "value": "v" }), true),
            (json!({ "key": "k", "operator": "Equal", "value": "v", "effect": "NoExecute" }), true),
            (json!({ "key": "k", "value": "w" }), false),
            (json!({ "key": "l", "operator": "Exists" }), false),
            (json!({ "key": "k", "operator": "Exists", "effect": "NoSchedule" }), false),
            (json!({ "value": "v" }), false),
        ] {
            let typed = Toleration::from_json(&toleration).expect("a toleration");
            assert_eq!(placement::tolerates(&typed, &taint), expect, "{toleration}");
        }
    }
}
