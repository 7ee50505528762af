//! Records the model's findings about a node (how long its kubelet has been silent, whether its pods respond) in the
//! Node object.
//!
//! ```text
//! findings, Node ─▶ gather ─▶ Facts ─▶ decide ─▶ Step ─▶ edit::apply ─▶ Node
//! ```
//!
//! The node lifecycle controller derives taints, pod readiness and evictions from the Node object alone.
//!
//! **Invariant:** only changes are written. A heartbeat costs no write, apart from one Lease renewal for all nodes
//! every ten seconds.

mod decide;
mod edit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use objects::kinds::RESTARTING;
use objects::typed::{self, DecodeError, TypedApiObject};
use state::{Key, Record, State};

use self::decide::{Facts, Heartbeat, Ready, Step, Transition, decide};
pub(crate) use self::edit::{STATUS_UNKNOWN_REASON, clear_saved_conditions};
use super::evidence::Evidence;
use super::marks::Marks;
use super::storage_grace;
use super::suspects::Reachability;
use super::taints::{UNREACHABLE, sync_taints};
use crate::failover::timing::RESTART_GRACE;
use crate::node::node_lease;
use crate::object::conditions::{self, ConditionStatus};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{NodeHeader, NodeReadiness};
use crate::object::{record, write};
use crate::{ReconcileContext, WriteBatch};

/// Maximum number of Nodes whose marks change in one check.
const MAX_MARK_WRITES: usize = 64;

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
    let grace = cx.settings.node_monitor_grace_period;
    let mut writes = Vec::new();
    let mut written = BTreeSet::new();
    for (name, silent_ms) in &observed.silence_ms {
        let key = Key::node(name);
        let Some(node) = state.get(&key) else { continue };
        let silence = Duration::from_millis(*silent_ms);
        if let Some(facts) = gather(state, name, node, observed, silence, grace)
            && let Some(step) = decide(&facts)
            && let Some(update) = write_step(state, &key, node, step, cx)
        {
            writes.push(update);
            written.insert(name.as_str());
        }
    }

    // A second write of a Node would conflict, so its marks wait for the next check.
    let changed = observed.marks.iter().filter(|(name, _)| !written.contains(name.as_str()));
    writes.extend(changed.filter_map(|(name, marks)| marks.store(state, name, cx)).take(MAX_MARK_WRITES));
    writes
}

/// Returns the facts about the Node `name`, or `None` if it is damaged, which the node lifecycle controller reports.
///
/// This runs in every check. It therefore reads only the header of a node that sends heartbeats or stays silent.
fn gather(
    state: &State,
    name: &str,
    node: &Record,
    observed: &NodeLivenessObservations,
    silence: Duration,
    grace: Duration,
) -> Option<Facts> {
    let header = NodeHeader::new(node);
    let heartbeat = if silence <= grace {
        Heartbeat::Current
    } else if header.restarting_instance().is_some() && silence <= RESTART_GRACE {
        Heartbeat::Restarting
    } else {
        Heartbeat::Silent
    };
    let mut facts = Facts {
        heartbeat,
        pods: pod_reachability(state, name, observed),
        evidence: observed.evidence.get(name).copied(),
        is_unseen: observed.unseen.contains(name),
        ready: read_ready(node, heartbeat)?,
        is_status_late: header.is_status_late(),
        was_unreachable: header.pods_unreachable_since_ms().is_some(),
        recorded_evidence: Evidence::of(node),
        has_storage_grace: false,
    };

    // The storage grace depends on the node's pods, so it is computed only where it can go on or begin.
    let goes_on = facts.is_status_late && heartbeat != Heartbeat::Current;
    let begins = facts.ready == Ready::True && facts.is_overdue() && storage_grace::applies_to(state, name);
    facts.has_storage_grace = (goes_on || begins) && !storage_grace::has_ended(state, name, node, silence);
    Some(facts)
}

/// Returns the finding about a node's pods. A node without pods has none that could be unreachable.
fn pod_reachability(state: &State, name: &str, observed: &NodeLivenessObservations) -> Reachability {
    let mut finding = observed.pods_reachable.get(name).copied();
    if state::mutants::is_chosen("silence-is-death") {
        finding = Some(false);
    }
    match finding {
        Some(true) => Reachability::Reachable,
        Some(false) if state.on_node(name).next().is_some() => Reachability::Unreachable,
        Some(false) | None => Reachability::Inconclusive,
    }
}

/// Reads a Node's Ready condition, from its header where that suffices. Returns `None` if the Node is damaged.
fn read_ready(node: &Record, heartbeat: Heartbeat) -> Option<Ready> {
    let header = NodeHeader::new(node);
    match header.readiness() {
        NodeReadiness::Ready => return Some(Ready::True),
        NodeReadiness::NotReady => return Some(Ready::False),
        NodeReadiness::Unknown => {}
    }
    // The header does not tell an Unknown condition from a missing one, but the taint does.
    if heartbeat != Heartbeat::Current && header.taints_json().contains(UNREACHABLE) {
        return Some(Ready::Unknown);
    }

    let node = record::decode_or_skip::<Node>(node)?;
    if conditions::status_on_node(&node, "Ready") != Some(ConditionStatus::Unknown) {
        Some(Ready::Missing)
    } else if header.is_status_late() || edit::is_set_by_leader(&node, "Ready") {
        Some(Ready::Saved { was_ready: edit::was_ready(&node) })
    } else {
        Some(Ready::Unknown)
    }
}

/// Returns the intent that carries out a step, with an Event if the Node's readiness changes.
fn write_step(state: &State, key: &Key, current: &Record, step: Step, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    let mut node = record::read_or_skip::<Node>(current)?;
    edit::apply(node.edit(), step, cx);
    let mut object = node.changed()?;
    let update = write::update_spec(key, current, &mut object, cx)?;

    let reason = match step.transition {
        Transition::MarkUnknown { .. } => "NodeNotReady",
        Transition::Restore { .. } => "NodeReady",
        Transition::Keep | Transition::EndStorageGrace => return Some(update),
    };
    let message = format!("Node {} status is now: {reason}", key.name);
    let spec = EventSpec { component: "node-controller", event_type: EventType::Normal, reason, message: &message };
    Some(update.and(event::record_event(state, &object, &spec, cx)))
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
