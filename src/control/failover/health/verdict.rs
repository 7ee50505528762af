//! The verdict on a machine, as its Node records it, and the cause that the kubelet gives for a NotReady one.

use k8s_openapi::api::core::v1::{Node, NodeCondition};
use objects::kinds::SHUTDOWN_MESSAGE;
use objects::typed::text;
use state::Record;

use crate::object::header::{NodeHeader, NodeReadiness};
use crate::object::{conditions, record};

/// The key of the `PreferNoSchedule` taint of a machine that works, but badly.
pub const DEGRADED: &str = "hactl.io/degraded";
/// The key of the `PreferNoSchedule` taint of a machine that has failed repeatedly.
pub const UNSTEADY: &str = "hactl.io/unsteady";
/// The reasons of a false Ready condition that mean that the disk or the container runtime completes no work.
const MACHINE_STALLS: [&str; 4] = ["ContainerRuntimeNotReady", "RuntimeStalled", "DiskStalled", "DiskFailed"];
/// The reason of a false Ready condition that means that the kubelet itself completes no work.
const KUBELET_STALLED: &str = "KubeletStalled";

/// How well a machine works now, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Nothing is known to be wrong.
    Healthy,
    /// The Node is Ready, but its network or disk works badly.
    Degraded,
    /// The kubelet reports that it is not ready. Its pods may still serve.
    NotReady,
    /// The kubelet is silent. Its pods may still serve.
    Silent,
    /// The Node is not Ready, and other nodes cannot reach its pods.
    Down,
}

/// What the health model has concluded about a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// How well the machine works now.
    pub health: Health,
    /// Whether the machine has failed repeatedly, and its penalty has not yet decayed.
    pub is_unsteady: bool,
}

impl Verdict {
    /// Reads the verdict from the header of a Node, without decoding the object.
    pub fn of(node: &Record) -> Self {
        let header = NodeHeader::new(node);
        let health = if header.is_ready() {
            if header.has_taint(DEGRADED) { Health::Degraded } else { Health::Healthy }
        } else if header.pods_unreachable_since_ms().is_some() {
            Health::Down
        } else if header.is_unknown() {
            Health::Silent
        } else {
            Health::NotReady
        };
        Self { health, is_unsteady: header.has_taint(UNSTEADY) }
    }

    /// Returns whether the machine gets pods, addresses and leadership only if no other can take them.
    pub fn is_last_choice(self) -> bool {
        self.is_unsteady || self.health != Health::Healthy
    }
}

/// Decodes a Node's Ready condition. A damaged Node has none; the node lifecycle controller reports it.
pub(crate) fn ready_condition(node: &Record) -> Option<NodeCondition> {
    let node = record::decode_or_skip::<Node>(node)?;
    conditions::find_on_node(&node, "Ready").cloned()
}

/// Returns the Ready condition if it is false. No other Node is decoded.
fn not_ready_condition(node: &Record) -> Option<NodeCondition> {
    match NodeHeader::new(node).readiness() {
        NodeReadiness::NotReady => ready_condition(node),
        NodeReadiness::Ready | NodeReadiness::Unknown => None,
    }
}

/// Returns whether the kubelet reports that it, its disk or its container runtime completes no work. Its pods may
/// still serve, but it can neither start nor stop any.
pub(crate) fn is_stalled(node: &Record) -> bool {
    let Some(ready) = not_ready_condition(node) else { return false };
    let reason = text(&ready.reason);
    reason == KUBELET_STALLED || MACHINE_STALLS.contains(&reason)
}

/// Like [`is_stalled`], but only if the machine is at fault, and not hactl.
pub(super) fn is_machine_stalled(node: &Record) -> bool {
    not_ready_condition(node).is_some_and(|ready| MACHINE_STALLS.contains(&text(&ready.reason)))
}

/// Returns whether the kubelet reports a graceful node shutdown. The report ends when the Node becomes Unknown.
pub(crate) fn is_shutting_down(node: &Record) -> bool {
    not_ready_condition(node).is_some_and(|ready| text(&ready.message) == SHUTDOWN_MESSAGE)
}
