//! Limits how much each node writes to the replicated log through this master.
//!
//! Writes about pods share the node's rate, and each namespace gets a quarter of it, so one tenant's pods cannot use it
//! up. The Node's own status, Events and new sessions each have a rate of their own. A namespace gets half of the
//! rate of Events. The buckets outlive a session.

use apiserver::filters::rate_limit::{
    KeyedRateLimiter, MIN_NODE_WRITE_BYTES, NODE_EVENT_RATE, NODE_WRITE_RATE, TokenBucketRate,
};
use rpc::pb::write::Write;

use super::SessionManager;

/// Write rate limit for one namespace's pods on one node, and for the Node object itself.
const SHARE_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 512 << 10, burst_bytes: 16 << 20 };
/// Rate limit for the Events of one namespace on one node.
const EVENT_SHARE_RATE: TokenBucketRate = TokenBucketRate {
    bytes_per_second: NODE_EVENT_RATE.bytes_per_second / 2,
    burst_bytes: NODE_EVENT_RATE.burst_bytes / 2,
};
/// Rate limit for a node's new sessions and certificates: 16 per second, after a burst of 512.
const SESSION_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 128 << 10, burst_bytes: 4 << 20 };
/// Minimum size charged for an Event from a node, in bytes.
const MIN_EVENT_BYTES: usize = 512;
/// Maximum length of a namespace name in a rate limiter key, in bytes. It keeps a node from filling the limiter with
/// long keys.
const MAX_NAMESPACE_BYTES: usize = 63;

/// The category of a node's write, which determines the rate limits that it is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteClass<'a> {
    /// A write to the Node object or the node's volumes.
    Node,
    /// A write about a pod in the given namespace.
    Pod { namespace: &'a str },
    /// An Event recorded by the node about an object in the given namespace, which is empty for the Node.
    Event { namespace: &'a str },
    /// A new session or certificate.
    Session,
}

/// The part of an Event that selects its rate limit.
#[derive(serde::Deserialize)]
struct EventSubject<'a> {
    #[serde(borrow, rename = "involvedObject")]
    object: InvolvedObject<'a>,
}

#[derive(serde::Deserialize)]
struct InvolvedObject<'a> {
    #[serde(default)]
    namespace: &'a str,
}

fn truncated(namespace: &str) -> &str {
    &namespace[..namespace.floor_char_boundary(MAX_NAMESPACE_BYTES)]
}

impl<'a> WriteClass<'a> {
    pub(super) fn for_write(write: &'a Write) -> Self {
        let namespace = match write {
            Write::NodeStatus(_)
            | Write::VolumeGone(_)
            | Write::VolumeCreated(_)
            | Write::CsiDrivers(_)
            | Write::VolumesInUse(_) => {
                return Self::Node;
            }
            // Tenants cause these, so they must not use up the rate of the Node's status.
            Write::SpareCopy(_) | Write::StrayPods(_) | Write::VolumeFolders(_) => "",
            Write::ClaimExpansion(claim) => &claim.namespace,
            Write::Event(json) => {
                // A malformed Event is charged to the Node, and rejected when it is admitted.
                let namespace =
                    serde_json::from_slice::<EventSubject<'_>>(json).map_or("", |event| event.object.namespace);
                return Self::Event { namespace: truncated(namespace) };
            }
            Write::PodStatus(status) => &status.namespace,
            Write::PodGone(gone) => &gone.namespace,
            Write::Mirror(mirror) => &mirror.namespace,
        };
        Self::Pod { namespace: truncated(namespace) }
    }

    /// Returns the namespace that the write concerns, which is empty for the node's own writes.
    pub(super) fn namespace(self) -> &'a str {
        match self {
            Self::Pod { namespace } | Self::Event { namespace } => namespace,
            Self::Node | Self::Session => "",
        }
    }

    pub(super) fn is_event(self) -> bool {
        matches!(self, Self::Event { .. })
    }

    fn cost(self, bytes: usize) -> usize {
        bytes.max(if self.is_event() { MIN_EVENT_BYTES } else { MIN_NODE_WRITE_BYTES })
    }
}

pub(super) struct WriteLimiters {
    pods: KeyedRateLimiter<String>,
    /// Rate limits keyed by `<node>/<namespace>` for pods, and by `<node>` for the Node object.
    shares: KeyedRateLimiter<String>,
    events: KeyedRateLimiter<String>,
    /// Rate limits keyed by `<node>/<namespace>`.
    event_shares: KeyedRateLimiter<String>,
    sessions: KeyedRateLimiter<String>,
}

impl Default for WriteLimiters {
    fn default() -> Self {
        let [pods, shares, events, sessions] =
            [NODE_WRITE_RATE, SHARE_RATE, NODE_EVENT_RATE, SESSION_RATE].map(KeyedRateLimiter::new);
        Self { pods, shares, events, event_shares: KeyedRateLimiter::new(EVENT_SHARE_RATE), sessions }
    }
}

impl WriteLimiters {
    fn buckets(&self, node: &str, class: WriteClass<'_>) -> Vec<(&KeyedRateLimiter<String>, String)> {
        let own = node.to_owned();
        match class {
            WriteClass::Node => vec![(&self.shares, own)],
            WriteClass::Pod { namespace } => {
                vec![(&self.shares, format!("{node}/{namespace}")), (&self.pods, own)]
            }
            WriteClass::Event { namespace } => {
                vec![(&self.event_shares, format!("{node}/{namespace}")), (&self.events, own)]
            }
            WriteClass::Session => vec![(&self.sessions, own)],
        }
    }
}

impl SessionManager {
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
