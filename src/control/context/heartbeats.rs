//! What a reconcile knows about the heartbeats of nodes, which are not in the cluster state.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

/// The leader's record of heartbeats.
pub trait HeartbeatAges: Debug + Send + Sync {
    /// Returns the age of the named node's last heartbeat, or `None` if none was received.
    fn heartbeat_age(&self, node: &str) -> Option<Duration>;
}

/// The source of the proof that a machine is alive now.
#[derive(Clone, Debug)]
pub enum Heartbeats {
    /// No heartbeat is known, so no machine is proven to be alive.
    Unknown,
    /// Every machine has just sent a heartbeat. It is for simulations and tests, in which a Node tells the truth.
    AssumedFresh,
    /// The heartbeats that the leader has recorded.
    Recorded(Arc<dyn HeartbeatAges>),
}

impl Heartbeats {
    /// Returns the age of the named node's last heartbeat, or `None` if none is known.
    pub fn heartbeat_age(&self, node: &str) -> Option<Duration> {
        match self {
            Self::Unknown => None,
            Self::AssumedFresh => Some(Duration::ZERO),
            Self::Recorded(ages) => ages.heartbeat_age(node),
        }
    }
}
