//! Turns the leader's observations of a node (how long its kubelet has been silent, whether its pods respond) into the Node object.
//!
//! | Observation | Node |
//! |---|---|
//! | silent after announcing a restart, pods respond | stays Ready for [`RESTART_GRACE`] |
//! | silent for longer than the grace period | all kubelet conditions are Unknown, as in Kubernetes |
//! | not Ready, and its pods do not respond | also gets the annotation [`PODS_UNREACHABLE`] |
//!
//! The node lifecycle controller derives taints, pod readiness and evictions from the Node object alone.
//!
//! **Invariant:** only changes are written. A heartbeat costs no command, apart from one Lease renewal for all nodes every ten seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use objects::kinds::{PODS_UNREACHABLE, RESTARTING};
use serde_json::Value;
use state::{Command, Key, Record, State};

use crate::node::node_lease;
use crate::object::emit::{self, EventSpec};
use crate::object::json::ConditionSpec;
use crate::object::{json, record};
use crate::{ReconcileContext, controllers};

/// How long a node stays Ready after its kubelet announced a restart and fell silent.
pub const RESTART_GRACE: Duration = Duration::from_secs(120);
/// How long pods stay on a failed node while they still respond. Kubernetes' default toleration.
pub const REACHABLE_TOLERATION: Duration = Duration::from_secs(300);
/// The number of pods of one node that are pinged.
const MAX_PING_ADDRESSES: usize = 4;

const ANNOTATIONS: &str = "metadata.annotations";
const HEARTBEAT: &str = "lastHeartbeatTime";
const STATUS_UNKNOWN_REASON: &str = "NodeStatusUnknown";
const STATUS_UNKNOWN_MESSAGE: &str = "Kubelet stopped posting node status.";
/// Annotation that saves a Node's Ready status from before its heartbeats stopped, so that any leader can restore it.
const READY_BEFORE: &str = "hactl.io/ready-before-silence";
/// Annotation that lists, separated by commas, the pressure conditions that were true before a Node's heartbeats
/// stopped.
const PRESSURES_BEFORE: &str = "hactl.io/pressures-before-silence";

/// A node pressure condition: its type, the reason and message when it is true, and the reason and message when it is
/// false.
type PressureConditionText = (&'static str, [&'static str; 2], [&'static str; 2]);
const PRESSURES: &[PressureConditionText] = &[
    (
        "MemoryPressure",
        ["KubeletHasInsufficientMemory", "kubelet has insufficient memory available"],
        ["KubeletHasSufficientMemory", "kubelet has sufficient memory available"],
    ),
    (
        "DiskPressure",
        ["KubeletHasDiskPressure", "kubelet has disk pressure"],
        ["KubeletHasNoDiskPressure", "kubelet has no disk pressure"],
    ),
    (
        "PIDPressure",
        ["KubeletHasInsufficientPID", "kubelet has insufficient PID available"],
        ["KubeletHasSufficientPID", "kubelet has sufficient PID available"],
    ),
];

/// The leader's current observations of heartbeats and pod reachability, by node name.
#[derive(Debug, Default)]
pub struct NodeObservations {
    /// Milliseconds since the last heartbeat. A node that is absent is left as it is, which gives it a grace period under a new leader.
    pub silence_ms: BTreeMap<String, u64>,
    /// Whether the node's pods respond to other nodes. Absent where there is no conclusive result.
    pub pods_reachable: BTreeMap<String, bool>,
}

/// Returns the commands that update readiness and reachability, and renew the Leases of nodes with a recent heartbeat.
pub fn reconcile(state: &State, observed: &NodeObservations, cx: &mut ReconcileContext) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut alive = Vec::new();
    for (name, silent_ms) in &observed.silence_ms {
        let key = Key::node(name);
        let Some(current) = state.get(&key) else { continue };
        let silence = Duration::from_millis(*silent_ms);
        if silence <= cx.settings.node_monitor_grace_period {
            alive.push(name.as_str());
        }
        commands.extend(sync_node(state, (&key, current), silence, observed.pods_reachable.get(name).copied(), cx));
    }
    commands.extend(node_lease::renew(state, &alive, cx));
    commands
}

fn sync_node(
    state: &State,
    (key, current): (&Key, &Record),
    silence: Duration,
    pods_reachable: Option<bool>,
    cx: &mut ReconcileContext,
) -> Option<Command> {
    let is_silent = silence > cx.settings.node_monitor_grace_period;
    let is_restarting = restarting_instance(current).is_some() && silence <= RESTART_GRACE;
    let pods_reachable = if state::mutants::is_chosen("silence-is-death") { Some(false) } else { pods_reachable };
    let pods_reachable = pods_reachable.filter(|reachable| *reachable || state.on_node(&key.name).next().is_some());
    let is_overdue = is_silent && (!is_restarting || pods_reachable == Some(false));
    let was_unreachable = unreachable_since_ms(current).is_some();
    // This runs for every node on every tick, so the common cases must not parse the object.
    let readiness_is_current = match emit::field(current, "ready") {
        "unknown" => {
            is_silent && emit::field(current, "taints").contains(controllers::node::node_lifecycle::UNREACHABLE)
        }
        _ => !is_overdue,
    };
    let is_unreachable = |is_ready: bool| !is_ready && pods_reachable.map_or(was_unreachable, |reachable| !reachable);
    if readiness_is_current && is_unreachable(emit::is_ready(current)) == was_unreachable {
        return None;
    }
    let mut node = record::parse(current);
    let condition = json::condition(&node, "Ready");
    let status = condition.map_or("", |condition| json::text(condition, "status")).to_owned();
    let set_by_leader = condition.is_some_and(|condition| json::text(condition, "reason") == STATUS_UNKNOWN_REASON);
    let mut event = None;
    if is_overdue && status != "Unknown" {
        mark_conditions_unknown(&mut node, &status, cx);
        event = Some(("NodeNotReady", format!("Node {} status is now: NodeNotReady", key.name)));
    } else if !is_silent && status == "Unknown" && set_by_leader {
        restore_conditions(&mut node, cx);
        event = Some(("NodeReady", format!("Node {} status is now: NodeReady", key.name)));
    }
    match (was_unreachable, is_unreachable(json::condition_status(&node, "Ready") == "True")) {
        (false, true) => json::set_entry(&mut node, ANNOTATIONS, PODS_UNREACHABLE, cx.time().into()),
        (true, false) => json::remove_entry(&mut node, ANNOTATIONS, PODS_UNREACHABLE),
        _ if event.is_none() => return None,
        _ => {}
    }
    // In the same write as the condition, so that no pod is scheduled there in between.
    controllers::node::node_lifecycle::sync_taints(&mut node, cx);
    let command = emit::update_spec(key, current, &mut node)?;
    let Some((reason, message)) = event else { return Some(command) };
    let spec = EventSpec { component: "node-controller", event_type: "Normal", reason, message: &message };
    Some(emit::combine(command, emit::record_event(state, &node, &spec, cx)))
}

/// Since when the pods of this Node have not responded, in milliseconds since the Unix epoch.
pub fn unreachable_since_ms(node: &Record) -> Option<i64> {
    emit::field(node, "pods-unreachable").parse().ok()
}

/// Returns the ID of the kubelet process whose announced restart this Node records.
pub fn restarting_instance(node: &Record) -> Option<&str> {
    Some(emit::field(node, "restarting")).filter(|instance| !instance.is_empty())
}

/// Returns the command that records the restart of the kubelet process `instance`, or with `None` removes the record.
/// The `NoSchedule` taint changes in the same write. Returns `None` if nothing changes.
pub fn record_restart(key: &Key, current: &Record, instance: Option<&str>, cx: &ReconcileContext) -> Option<Command> {
    let mut node = record::parse(current);
    match instance {
        Some(instance) => json::set_entry(&mut node, ANNOTATIONS, RESTARTING, instance.into()),
        None => json::remove_entry(&mut node, ANNOTATIONS, RESTARTING),
    }
    controllers::node::node_lifecycle::sync_taints(&mut node, cx);
    emit::update_spec(key, current, &mut node)
}

/// The addresses at which other nodes can check whether the pods of a node still run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodPingTargets {
    /// The pod IP addresses to ping.
    pub addresses: Vec<String>,
    /// Whether the only address is that of the machine, which its `hostNetwork` pods share.
    pub is_host_network: bool,
}

/// Selects a few running pods of the node to ping. Ordinary pods are preferred: a fenced pod stops when its kubelet is silent,
/// and the address of a `hostNetwork` pod shows only that the machine is up.
pub fn pod_addresses(state: &State, node: &str) -> PodPingTargets {
    let pods = state.on_node(node).filter_map(|key| state.get(key));
    let mut pods =
        Vec::from_iter(pods.filter(|pod| !emit::is_finished(pod) && !emit::field(pod, "status.podIP").is_empty()));
    let is_host_network = |pod: &Record| emit::field(pod, "spec.hostNetwork") == "true";
    pods.sort_by_key(|pod| {
        // A pod that is starting or terminating can have an address and no sandbox.
        let is_serving = emit::is_active(pod) && emit::is_ready(pod);
        (crate::node::fencing_lease::duration(pod).is_some(), !is_serving, is_host_network(pod))
    });
    let on_host = pods.first().is_some_and(|pod| is_host_network(pod));
    let selected =
        pods.iter().filter(|pod| is_host_network(pod) == on_host).take(if on_host { 1 } else { MAX_PING_ADDRESSES });
    PodPingTargets {
        addresses: selected.map(|pod| emit::field(pod, "status.podIP").to_owned()).collect(),
        is_host_network: on_host,
    }
}

fn mark_conditions_unknown(node: &mut Value, status: &str, cx: &ReconcileContext) {
    json::set_entry(node, ANNOTATIONS, READY_BEFORE, status.into());
    let current = |kind: &&str| json::condition(node, kind).is_some();
    let known: Vec<&str> = PRESSURES.iter().map(|(kind, ..)| *kind).filter(current).collect();
    let pressed: Vec<&str> =
        known.iter().copied().filter(|kind| json::condition_status(node, kind) == "True").collect();
    if !pressed.is_empty() {
        json::set_entry(node, ANNOTATIONS, PRESSURES_BEFORE, pressed.join(",").into());
    }
    for kind in known.into_iter().chain(["Ready"]) {
        let condition =
            ConditionSpec { kind, status: "Unknown", reason: STATUS_UNKNOWN_REASON, message: STATUS_UNKNOWN_MESSAGE };
        json::set_condition(node, &condition, HEARTBEAT, &cx.time());
    }
}

fn restore_conditions(node: &mut Value, cx: &ReconcileContext) {
    let before = |name| json::entry(node, ANNOTATIONS, name).map(str::to_owned);
    let (ready, pressures) = (before(READY_BEFORE), before(PRESSURES_BEFORE).unwrap_or_default());
    clear_saved_conditions(node);
    for (kind, with, without) in PRESSURES {
        if json::condition(node, kind).is_none_or(|condition| json::text(condition, "reason") != STATUS_UNKNOWN_REASON)
        {
            continue;
        }
        let pressed = pressures.split(',').any(|one| one == *kind);
        let (status, [reason, message]) = if pressed { ("True", *with) } else { ("False", *without) };
        json::set_condition(node, &ConditionSpec { kind, status, reason, message }, HEARTBEAT, &cx.time());
    }
    let condition = match ready.as_deref() {
        Some("False") => ConditionSpec {
            kind: "Ready",
            status: "False",
            reason: "KubeletNotReady",
            message: "kubelet was not ready before it fell silent",
        },
        _ => ConditionSpec {
            kind: "Ready",
            status: "True",
            reason: "KubeletReady",
            message: "kubelet is posting ready status",
        },
    };
    json::set_condition(node, &condition, HEARTBEAT, &cx.time());
}

/// Removes the annotations that save a Node's conditions, once its kubelet reports status again.
pub(crate) fn clear_saved_conditions(node: &mut Value) {
    for name in [READY_BEFORE, PRESSURES_BEFORE] {
        json::remove_entry(node, ANNOTATIONS, name);
    }
}
