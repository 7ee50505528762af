//! Limits how much each node writes to the replicated log through this master.
//!
//! Writes about pods share the node's rate, and each namespace gets a quarter of it, so one tenant's pods cannot use it
//! up. The Node's own status, Events and new sessions each have a rate of their own. The buckets outlive a session.

use apiserver::rate::{MIN_NODE_WRITE_BYTES, NODE_EVENT_RATE, NODE_WRITE_RATE, Rate, RateLimiter};
use rpc::pb::write::Write;

use super::Sessions;

/// The rate of one namespace's pods on one node, and that of the Node itself.
const SHARE_RATE: Rate = Rate { bytes_per_second: 512 << 10, burst_bytes: 16 << 20 };
/// Allows 16 new sessions or certificates per second, after a burst of 512.
const SESSION_RATE: Rate = Rate { bytes_per_second: 128 << 10, burst_bytes: 4 << 20 };
/// A smaller Event is charged as this many bytes.
const MIN_EVENT_BYTES: usize = 512;
/// Keeps a node from filling the limiter with long keys. No namespace has a longer name.
const MAX_NAMESPACE_BYTES: usize = 63;

/// Determines which rates a write is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteClass<'a> {
    /// The Node object and the node's volumes.
    Node,
    Pod {
        namespace: &'a str,
    },
    Event,
    /// A new session or certificate.
    Session,
}

impl<'a> WriteClass<'a> {
    pub(super) fn of(write: &'a Write) -> Self {
        let namespace = match write {
            Write::NodeStatus(_) | Write::VolumeGone(_) => return Self::Node,
            Write::Event(_) => return Self::Event,
            Write::PodStatus(status) => &status.namespace,
            Write::PodGone(gone) => &gone.namespace,
            Write::Mirror(mirror) => &mirror.namespace,
        };
        Self::Pod { namespace: &namespace[..namespace.floor_char_boundary(MAX_NAMESPACE_BYTES)] }
    }

    fn cost(self, bytes: usize) -> usize {
        bytes.max(if self == Self::Event { MIN_EVENT_BYTES } else { MIN_NODE_WRITE_BYTES })
    }
}

pub(super) struct WriteRates {
    pods: RateLimiter<String>,
    /// By `<node>/<namespace>` for pods, and by `<node>` for the Node.
    shares: RateLimiter<String>,
    events: RateLimiter<String>,
    sessions: RateLimiter<String>,
}

impl Default for WriteRates {
    fn default() -> Self {
        let [pods, shares, events, sessions] =
            [NODE_WRITE_RATE, SHARE_RATE, NODE_EVENT_RATE, SESSION_RATE].map(RateLimiter::new);
        Self { pods, shares, events, sessions }
    }
}

impl WriteRates {
    fn buckets(&self, node: &str, class: WriteClass<'_>) -> Vec<(&RateLimiter<String>, String)> {
        let own = node.to_owned();
        match class {
            WriteClass::Node => vec![(&self.shares, own)],
            WriteClass::Pod { namespace } => vec![(&self.shares, format!("{node}/{namespace}")), (&self.pods, own)],
            WriteClass::Event => vec![(&self.events, own)],
            WriteClass::Session => vec![(&self.sessions, own)],
        }
    }
}

impl Sessions {
    /// Charges a write of `bytes` to `node`. Returns false, and charges nothing, if the node has exceeded a rate of
    /// `class`.
    pub(crate) fn try_charge(&self, node: &str, class: WriteClass<'_>, bytes: usize) -> bool {
        let buckets = self.0.rates.buckets(node, class);
        if buckets.iter().any(|(limiter, key)| limiter.blocked_until(key).is_some()) {
            return false;
        }
        buckets.into_iter().for_each(|(limiter, key)| limiter.charge(key, class.cost(bytes)));
        true
    }

    /// Charges the rest for a write that was charged as `charged_bytes` and turned out to have `actual_bytes`.
    pub(super) fn charge_excess(&self, node: &str, class: WriteClass<'_>, charged_bytes: usize, actual_bytes: usize) {
        let Some(excess) = actual_bytes.checked_sub(class.cost(charged_bytes)) else { return };
        self.0.rates.buckets(node, class).into_iter().for_each(|(limiter, key)| limiter.charge(key, excess));
    }
}
