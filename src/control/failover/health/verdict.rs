//! The verdict on a machine, as its Node records it.

use state::Record;

use crate::object::header::NodeHeader;

/// The key of the `PreferNoSchedule` taint of a machine that works, but badly.
pub const DEGRADED: &str = "hactl.io/degraded";
/// The key of the `PreferNoSchedule` taint of a machine that has failed repeatedly.
pub const UNSTEADY: &str = "hactl.io/unsteady";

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
        let taints = header.taints_json();
        let health = if header.is_ready() {
            if taints.contains(DEGRADED) { Health::Degraded } else { Health::Healthy }
        } else if header.pods_unreachable_since_ms().is_some() {
            Health::Down
        } else if header.is_unknown() {
            Health::Silent
        } else {
            Health::NotReady
        };
        Self { health, is_unsteady: taints.contains(UNSTEADY) }
    }

    /// Returns whether the machine gets pods, addresses and leadership only if no other can take them.
    pub fn is_last_choice(self) -> bool {
        self.is_unsteady || self.health != Health::Healthy
    }
}
