//! Turns the leader's observations of a node (how long its kubelet has been silent, whether its pods respond) into the
//! Node object.
//!
//! | Observation | Node |
//! |---|---|
//! | silent after announcing a restart, pods respond | stays Ready for [`RESTART_GRACE`] |
//! | silent for longer than the grace period | all kubelet conditions are Unknown, as in Kubernetes |
//! | the same, while `storage_grace` lasts | Ready stays `True` for others, with [`STATUS_LATE_REASON`] |
//! | not Ready, and its pods do not respond | also gets the annotation [`PODS_UNREACHABLE`] |
//! | Unknown, and its pods are not unreachable | also gets the annotation [`EVIDENCE`], once probes have a result |
//! | Unknown, and not seen since all masters started | also gets the annotation [`AWAITING_BOOT`] |
//!
//! The node lifecycle controller derives taints, pod readiness and evictions from the Node object alone.
//!
//! **Invariant:** only changes are written. A heartbeat costs no write, apart from one Lease renewal for all nodes
//! every ten seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeCondition};
use objects::kinds::{AWAITING_BOOT, EVIDENCE, PODS_UNREACHABLE, RESTARTING, STATUS_LATE_REASON};
use objects::typed::{self, DecodeError, TypedApiObject};
use state::{Key, Record, State};

use crate::failover::health::evidence::Evidence;
use crate::failover::health::marks::Marks;
use crate::failover::health::storage_grace;
use crate::failover::health::taints::{UNREACHABLE, sync_taints};
use crate::node::node_lease;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{record, write};
use crate::{ReconcileContext, WriteBatch};

/// How long a node stays Ready after its kubelet announced a restart and fell silent.
pub const RESTART_GRACE: Duration = Duration::from_secs(120);
/// How long pods stay on a failed node while they still respond. Kubernetes' default toleration.
pub const REACHABLE_TOLERATION: Duration = Duration::from_secs(300);
/// The number of pods of one node that are pinged.
const MAX_PING_ADDRESSES: usize = 4;
/// Maximum number of Nodes whose marks change in one check.
const MAX_MARK_WRITES: usize = 64;
/// The reasons of a false Ready condition that mean that the disk or the container runtime completes no work.
pub(super) const MACHINE_STALLS: [&str; 4] =
    ["ContainerRuntimeNotReady", "RuntimeStalled", "DiskStalled", "DiskFailed"];

/// The reason in the conditions of a Node without heartbeats, and in the Ready condition of its unreachable pods. Only
/// conditions with this reason are reverted.
pub(crate) const STATUS_UNKNOWN_REASON: &str = "NodeStatusUnknown";
const STATUS_UNKNOWN_MESSAGE: &str = "Kubelet stopped posting node status.";
/// Annotation that saves a Node's Ready status from before its heartbeats stopped, so that any leader can restore it.
const READY_BEFORE: &str = "hactl.io/ready-before-silence";
/// Annotation that lists, separated by commas, the pressure conditions that were true before a Node's heartbeats
/// stopped.
const PRESSURES_BEFORE: &str = "hactl.io/pressures-before-silence";

/// The two forms in which a kubelet reports a pressure condition.
struct PressureConditionTemplates {
    /// The condition while the node is under pressure.
    raised: StatusConditionFields<'static>,
    /// The condition while the node is not.
    cleared: StatusConditionFields<'static>,
}

impl PressureConditionTemplates {
    /// Creates both forms from the condition's type and the reason and message of each.
    const fn new(
        kind: &'static str,
        raised: (&'static str, &'static str),
        cleared: (&'static str, &'static str),
    ) -> Self {
        Self {
            raised: StatusConditionFields { kind, status: ConditionStatus::True, reason: raised.0, message: raised.1 },
            cleared: StatusConditionFields {
                kind,
                status: ConditionStatus::False,
                reason: cleared.0,
                message: cleared.1,
            },
        }
    }
}

const PRESSURES: &[PressureConditionTemplates] = &[
    PressureConditionTemplates::new(
        "MemoryPressure",
        ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
        ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
    ),
    PressureConditionTemplates::new(
        "DiskPressure",
        ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
    ),
    PressureConditionTemplates::new(
        "PIDPressure",
        ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    ),
];

/// The model's findings about heartbeats and pod reachability, by node name.
#[derive(Debug, Default)]
pub struct NodeLivenessObservations {
    /// Milliseconds since the last heartbeat. A node that is absent is left as it is, which gives it a grace period
    /// under a new leader.
    pub silence_ms: BTreeMap<String, u64>,
    /// Whether the node's pods answer the pings of other nodes. Absent where there is no conclusive result.
    pub pods_reachable: BTreeMap<String, bool>,
    /// What the probes of other nodes show. A node that is absent keeps the evidence that it records.
    pub evidence: BTreeMap<String, Evidence>,
    /// The nodes that have sent no heartbeat since all masters started, and so may still be booting.
    pub unseen: BTreeSet<String>,
    /// The penalties and taints that change.
    pub marks: BTreeMap<String, Marks>,
}

/// Returns the intents that update readiness and reachability, and renew the Leases of nodes with a recent heartbeat.
pub fn reconcile(state: &State, observed: &NodeLivenessObservations, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    let mut writes = sync_nodes(state, observed, cx);
    let grace = cx.settings.node_monitor_grace_period;
    let alive = observed.silence_ms.iter().filter(|(name, silent_ms)| {
        Duration::from_millis(**silent_ms) <= grace && state.get(&Key::node(*name)).is_some()
    });
    writes.extend(node_lease::renew(state, &Vec::from_iter(alive.map(|(name, _)| name.as_str())), cx));
    writes
}

/// Returns the intents that update the readiness and reachability of the observed nodes.
pub fn sync_nodes(state: &State, observed: &NodeLivenessObservations, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    let mut writes = Vec::new();
    let mut written = BTreeSet::new();
    for (name, silent_ms) in &observed.silence_ms {
        let key = Key::node(name);
        let Some(current) = state.get(&key) else { continue };
        let silence = Duration::from_millis(*silent_ms);
        if let Some(update) = sync_node(state, (&key, current), silence, observed, cx) {
            writes.push(update);
            written.insert(name.as_str());
        }
    }

    // A second write of a Node would conflict, so its marks wait for the next check.
    let changed = observed.marks.iter().filter(|(name, _)| !written.contains(name.as_str()));
    writes.extend(changed.filter_map(|(name, marks)| marks.store(state, name, cx)).take(MAX_MARK_WRITES));
    writes
}

fn sync_node(
    state: &State,
    (key, current): (&Key, &Record),
    silence: Duration,
    observed: &NodeLivenessObservations,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let pods_reachable = observed.pods_reachable.get(&key.name).copied();
    let evidence = observed.evidence.get(&key.name).copied();
    let is_silent = silence > cx.settings.node_monitor_grace_period;
    let header = NodeHeader::new(current);
    let is_restarting = header.restarting_instance().is_some() && silence <= RESTART_GRACE;
    let pods_reachable = if state::mutants::is_chosen("silence-is-death") { Some(false) } else { pods_reachable };
    let pods_reachable = pods_reachable.filter(|reachable| *reachable || state.on_node(&key.name).next().is_some());
    let are_pods_down = pods_reachable == Some(false) || evidence == Some(Evidence::Frozen);
    let is_overdue = is_silent && (!is_restarting || are_pods_down);
    let was_unreachable = header.pods_unreachable_since_ms().is_some();
    // This runs on every tick, so the common cases must not parse the object.
    let readiness_is_current =
        if header.is_unknown() { is_silent && header.taints_json().contains(UNREACHABLE) } else { !is_overdue };
    let is_unreachable = |is_ready: bool| !is_ready && pods_reachable.map_or(was_unreachable, |reachable| !reachable);
    let stays_unknown = is_overdue || (is_silent && header.is_unknown());
    let recorded = Evidence::of(current);
    let evidence = match (recorded, evidence) {
        _ if !stays_unknown || is_unreachable(false) => None,
        // A frozen pod stops accepting connections when its listen queue is full.
        (Some(Evidence::Frozen), Some(Evidence::Missing)) => recorded,
        _ => evidence.or(recorded),
    };
    let ends_storage_grace =
        header.is_status_late() && (!is_silent || storage_grace::has_ended(state, (key, current), silence));
    if !ends_storage_grace
        && readiness_is_current
        && is_unreachable(header.is_ready()) == was_unreachable
        && evidence == recorded
    {
        return None;
    }
    // A damaged Node cannot be updated. The node lifecycle controller reports it.
    let Some(mut typed_node) = record::read_or_skip::<Node>(current) else { return None };
    let node = typed_node.edit();
    let status = conditions::status_on_node(node, "Ready");
    if ends_storage_grace {
        show_ready_as(node, ConditionStatus::Unknown, STATUS_UNKNOWN_REASON);
    }
    let mut reason = None;
    if is_overdue && status != Some(ConditionStatus::Unknown) {
        mark_conditions_unknown(node, status, cx);
        if status == Some(ConditionStatus::True)
            && storage_grace::applies_to(state, &key.name)
            && !storage_grace::has_ended(state, (key, current), silence)
        {
            show_ready_as(node, ConditionStatus::True, STATUS_LATE_REASON);
        }
        if observed.unseen.contains(&key.name) {
            typed::set_annotation(&mut node.metadata, AWAITING_BOOT, cx.time());
        }
        reason = Some("NodeNotReady");
    } else if !is_silent && status == Some(ConditionStatus::Unknown) && is_set_by_leader(node, "Ready") {
        restore_conditions(node, cx);
        reason = Some("NodeReady");
    }
    match (was_unreachable, is_unreachable(conditions::status_on_node(node, "Ready") == Some(ConditionStatus::True))) {
        (false, true) => typed::set_annotation(&mut node.metadata, PODS_UNREACHABLE, cx.time()),
        (true, false) => typed::remove_annotation(&mut node.metadata, PODS_UNREACHABLE),
        _ if reason.is_none() && !ends_storage_grace && evidence == recorded => return None,
        _ => {}
    }
    match evidence {
        Some(evidence) => typed::set_annotation(&mut node.metadata, EVIDENCE, evidence.as_str()),
        None => typed::remove_annotation(&mut node.metadata, EVIDENCE),
    }
    if evidence == Some(Evidence::Serving) {
        typed::remove_annotation(&mut node.metadata, AWAITING_BOOT);
    }
    // In the same write as the condition, so that no pod is scheduled there in between.
    sync_taints(node, cx);
    let mut object = typed_node.changed()?;
    let update = write::update_spec(key, current, &mut object, cx)?;
    let Some(reason) = reason else { return Some(update) };
    let message = format!("Node {} status is now: {reason}", key.name);
    let spec = EventSpec { component: "node-controller", event_type: EventType::Normal, reason, message: &message };
    Some(update.and(event::record_event(state, &object, &spec, cx)))
}

/// Decodes a Node's Ready condition. A damaged Node has none; the node lifecycle controller reports it.
pub(crate) fn ready_condition(node: &Record) -> Option<NodeCondition> {
    record::decode_or_skip::<Node>(node).and_then(|node| conditions::find_on_node(&node, "Ready").cloned())
}

/// Returns whether the kubelet reports that it, its disk or its container runtime completes no work. Its pods may
/// still serve, but it can neither start nor stop any.
pub(crate) fn is_stalled(node: &Record) -> bool {
    let reason = ready_condition(node).filter(|ready| ready.status == "False").and_then(|ready| ready.reason);
    reason.is_some_and(|reason| reason == "KubeletStalled" || MACHINE_STALLS.contains(&reason.as_str()))
}

/// Returns whether the leader, and not the kubelet, wrote this condition of the Node.
fn is_set_by_leader(node: &Node, kind: &str) -> bool {
    conditions::find_on_node(node, kind)
        .is_some_and(|condition| condition.reason.as_deref() == Some(STATUS_UNKNOWN_REASON))
}

fn set_condition(node: &mut Node, desired: &StatusConditionFields<'_>, cx: &ReconcileContext) {
    if let Some(changed) = conditions::set(&mut node.status.get_or_insert_default().conditions, desired, cx.now) {
        changed.last_heartbeat_time = Some(typed::time(cx.now));
    }
}

/// Returns the intent that records the restart of the kubelet process `instance`, or with `None` removes the record.
/// The `NoSchedule` taint changes in the same write. Returns `None` if nothing changes.
///
/// # Errors
/// Fails if the Node's record is damaged.
pub fn record_restart(
    key: &Key,
    current: &Record,
    instance: Option<&str>,
    cx: &ReconcileContext,
) -> Result<Option<WriteBatch>, DecodeError> {
    let mut node: TypedApiObject<Node> = record::read(current)?;
    match instance {
        Some(instance) => typed::set_annotation(&mut node.edit().metadata, RESTARTING, instance),
        None => typed::remove_annotation(&mut node.edit().metadata, RESTARTING),
    }
    sync_taints(node.edit(), cx);
    Ok(node.changed().and_then(|mut object| write::update_spec(key, current, &mut object, cx)))
}

/// The addresses at which other nodes can check whether the pods of a node still run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PingTargets {
    /// The pod IP addresses to ping.
    pub addresses: Vec<String>,
    /// Whether the only address is that of the machine, which its `hostNetwork` pods share.
    pub is_host_network: bool,
}

/// Selects a few running pods of the node to ping. Ordinary pods are preferred: a fenced pod stops when its kubelet is
/// silent, and the address of a `hostNetwork` pod shows only that the machine is up.
pub fn pod_addresses(state: &State, node: &str) -> PingTargets {
    let pods = state.on_node(node).filter_map(|key| state.get(key));
    let has_address = |pod: PodHeader<'_>| !pod.is_finished() && !pod.pod_ip().is_empty();
    let mut pods = Vec::from_iter(pods.filter(|pod| has_address(PodHeader::new(pod))));
    pods.sort_by_key(|pod| {
        let header = PodHeader::new(pod);
        // A pod that is starting or terminating can have an address and no sandbox.
        let is_serving = header.is_active() && header.is_ready();
        (crate::failover::fence::lease::duration(pod).is_some(), !is_serving, header.uses_host_network())
    });
    let is_host_network = pods.first().is_some_and(|pod| PodHeader::new(pod).uses_host_network());
    let alike = pods.iter().map(|pod| PodHeader::new(pod)).filter(|pod| pod.uses_host_network() == is_host_network);
    let selected = alike.take(if is_host_network { 1 } else { MAX_PING_ADDRESSES });
    PingTargets { addresses: selected.map(|pod| pod.pod_ip().to_owned()).collect(), is_host_network }
}

fn mark_conditions_unknown(node: &mut Node, ready_status: Option<ConditionStatus>, cx: &ReconcileContext) {
    typed::set_annotation(&mut node.metadata, READY_BEFORE, ready_status.map_or("", ConditionStatus::as_str));
    let kinds = PRESSURES.iter().map(|pressure| pressure.raised.kind);
    let reported = Vec::from_iter(kinds.filter(|kind| conditions::find_on_node(node, kind).is_some()));
    let raised = Vec::from_iter(
        reported.iter().copied().filter(|kind| conditions::status_on_node(node, kind) == Some(ConditionStatus::True)),
    );
    if !raised.is_empty() {
        typed::set_annotation(&mut node.metadata, PRESSURES_BEFORE, raised.join(","));
    }
    for kind in reported.into_iter().chain(["Ready"]) {
        let unknown = StatusConditionFields {
            kind,
            status: ConditionStatus::Unknown,
            reason: STATUS_UNKNOWN_REASON,
            message: STATUS_UNKNOWN_MESSAGE,
        };
        set_condition(node, &unknown, cx);
    }
}

/// Changes what clients read in the Ready condition of a silent Node, and keeps the time of its transition.
fn show_ready_as(node: &mut Node, status: ConditionStatus, reason: &str) {
    let conditions = node.status.get_or_insert_default().conditions.get_or_insert_default();
    if let Some(ready) = conditions.iter_mut().find(|condition| condition.type_ == "Ready") {
        ready.status = status.as_str().into();
        ready.reason = Some(reason.into());
    }
}

fn restore_conditions(node: &mut Node, cx: &ReconcileContext) {
    let was_ready = typed::annotation(&node.metadata, READY_BEFORE) != Some("False");
    let raised_before = typed::annotation(&node.metadata, PRESSURES_BEFORE).unwrap_or("").to_owned();
    clear_saved_conditions(node);
    for PressureConditionTemplates { raised, cleared } in PRESSURES {
        if is_set_by_leader(node, raised.kind) {
            let was_raised = raised_before.split(',').any(|kind| kind == raised.kind);
            set_condition(node, if was_raised { raised } else { cleared }, cx);
        }
    }
    let (status, reason, message) = if was_ready {
        (ConditionStatus::True, "KubeletReady", "kubelet is posting ready status")
    } else {
        (ConditionStatus::False, "KubeletNotReady", "kubelet was not ready before it fell silent")
    };
    set_condition(node, &StatusConditionFields { kind: "Ready", status, reason, message }, cx);
}

/// Removes the annotations that a Node has only while it is silent, once its kubelet reports status again.
pub(crate) fn clear_saved_conditions(node: &mut Node) {
    for name in [READY_BEFORE, PRESSURES_BEFORE, EVIDENCE, AWAITING_BOOT] {
        typed::remove_annotation(&mut node.metadata, name);
    }
}
