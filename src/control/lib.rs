//! The decision logic of the control plane: controllers, the scheduler, node health, admission, authorization, and the
//! invariants that check them. Every decision is a pure function of the cluster state and a `ReconcileContext`. This
//! crate never waits, reads a clock, uses system randomness or writes. The leader loop in the `master` crate executes
//! the plans.
//!
//! ```text
//! event ─── keys ────▶ key ─ reconcile(state, key, cx) ─▶ Plan { commands, requeue_after } ─ propose ─▶ outcomes
//!                       ▲                                                                      │
//!                       └──────── only after every outcome is applied to the local state ──────┘
//! ```
//!
//! **Invariant:** a plan depends only on the state and the clock. A controller stores whatever it must remember in an
//! object, so a new leader misses nothing, and reconciling again after a plan was applied yields no commands.
//!
//! A controller that reconciles a whole resource at once uses a key with an empty name.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ipnet::Ipv4Net;
use jiff::Timestamp;
use state::{ChangeEvent, Key, State};

pub mod admission;
pub mod auth;
pub mod autoscaler;
pub mod budget;
pub mod cloud;
pub mod controllers;
pub mod eviction;
#[cfg(test)]
mod harness;
pub mod invariants;
#[cfg(test)]
#[path = "../../tests/support/budget.rs"]
mod item_budget;
pub mod network;
pub mod node;
pub mod object;
pub mod scheduler;
pub mod storage;

/// Cluster-wide configuration for controllers and admission, together with the masters' addresses and keys. Cheap to
/// share.
#[derive(Clone, Debug)]
pub struct ControlSettings {
    /// Time without a heartbeat after which a Node's Ready condition becomes Unknown, like
    /// `--node-monitor-grace-period`.
    pub node_monitor_grace_period: Duration,
    /// Default `tolerationSeconds` that admission adds to pods for the not-ready and unreachable taints.
    pub default_toleration_seconds: i64,
    /// Maximum number of failed nodes per zone whose pods are evicted within ten seconds.
    pub eviction_nodes: usize,
    /// CIDR for pod addresses. Each node is allocated one /24 of it.
    pub cluster_cidr: Ipv4Net,
    /// CIDR for the cluster IPs of Services. The first address belongs to the Service `kubernetes`.
    pub service_cidr: Ipv4Net,
    /// Settings for the pod network, load balancer addresses and DNS.
    pub network: network::NetworkSettings,
    /// Settings of the cloud provider; `None` on bare metal.
    pub cloud: Option<cloud::CloudSettings>,
    /// Time after which Event objects are deleted, like kube-apiserver's `--event-ttl`.
    pub event_ttl: Duration,
    /// The API addresses of all masters, for the endpoints of the Service `kubernetes`.
    pub masters: Vec<std::net::SocketAddr>,
    /// PEM certificates with which clients verify the API server. They are published in the ConfigMap
    /// `kube-root-ca.crt` of every namespace.
    pub root_ca_pem: String,
    /// Whether admission mounts ServiceAccount tokens into pods. It is false in tests and simulations, which have no
    /// signing key.
    pub mount_tokens: bool,
    /// Encrypts Secrets at rest; `None` in tests and simulations that store nothing.
    pub encryptor: Option<Arc<dyn object::encryption::SecretEncryptor>>,
    /// Signs the client certificates of users; `None` in tests and simulations without users.
    pub certificate_signer: Option<Arc<dyn auth::csr::ClientCertificateSigner>>,
}

impl Default for ControlSettings {
    fn default() -> Self {
        Self {
            node_monitor_grace_period: Duration::from_secs(5),
            default_toleration_seconds: 5,
            eviction_nodes: 5,
            cluster_cidr: Ipv4Net::new_assert(std::net::Ipv4Addr::new(10, 244, 0, 0), 16),
            service_cidr: Ipv4Net::new_assert(std::net::Ipv4Addr::new(10, 96, 0, 0), 16),
            network: network::NetworkSettings::default(),
            cloud: None,
            event_ttl: Duration::from_secs(3600),
            masters: Vec::new(),
            root_ca_pem: String::new(),
            mount_tokens: false,
            encryptor: None,
            certificate_signer: None,
        }
    }
}

/// Generates a distinct seed for each reconcile context, so that no two objects get the same UID.
///
/// A context advances its seed by a fixed increment. This generator uses a different increment, so that sequences of
/// thousands of draws do not overlap within 10¹⁵ contexts.
#[derive(Debug)]
pub struct SeedGenerator(AtomicU64);

impl SeedGenerator {
    const STEP: u64 = 0xa076_1d64_78bd_642f;

    /// Creates a generator whose first seed is `first`.
    pub fn new(first: u64) -> Self {
        Self(AtomicU64::new(first))
    }

    /// Returns the seed for the next reconcile context.
    pub fn next_seed(&self) -> u64 {
        self.0.fetch_add(Self::STEP, Ordering::Relaxed)
    }
}

/// The inputs of a reconciliation other than the cluster state: the time, a random seed for UIDs and names, and the
/// settings.
#[derive(Clone, Debug)]
pub struct ReconcileContext {
    /// The current time, fixed for the whole reconciliation.
    pub now: Timestamp,
    /// State of the pseudo-random generator for UIDs and name suffixes.
    pub seed: u64,
    /// The cluster-wide settings for controllers and admission.
    pub settings: Arc<ControlSettings>,
}

impl ReconcileContext {
    /// Creates a reconcile context from the current time, a random seed and the cluster settings.
    pub fn new(now: Timestamp, seed: u64, settings: Arc<ControlSettings>) -> Self {
        Self { now, seed, settings }
    }

    /// Returns the next pseudo-random number of the seeded sequence (splitmix64).
    pub fn next_random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.seed;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Generates an object UID, which is a version 4 UUID.
    pub fn uid(&mut self) -> String {
        objects::meta::uuid(self.next_random(), self.next_random())
    }

    /// Generates the five random characters that are appended to `metadata.generateName`.
    pub fn suffix(&mut self) -> String {
        objects::meta::suffix(self.next_random())
    }

    /// Returns the current time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        self.now.as_millisecond()
    }

    /// Returns the current time as RFC 3339 in whole seconds, the format of `metadata` timestamps and conditions.
    pub fn time(&self) -> String {
        objects::meta::format_time(self.now)
    }

    /// Returns the current time as RFC 3339 with microseconds, the format of Lease timestamps.
    pub fn micro_time(&self) -> String {
        objects::meta::format_micro_time(self.now)
    }
}

/// The result of reconciling one key: the commands to propose, and when to requeue the key.
#[derive(Debug, Default)]
pub struct Plan {
    /// The commands to propose, most important first, because those beyond the budget are left to the next
    /// reconciliation. Each is proposed separately and has its own outcome. The proposer adds the proposal ID, term and
    /// time.
    pub commands: budget::CommandList,
    /// Delay after which the key is reconciled again even if nothing changes.
    pub requeue_after: Option<Duration>,
}

impl Plan {
    /// Returns whether the time `at_ms`, in Unix milliseconds, has been reached. If not, requeues the key for that
    /// time.
    pub(crate) fn is_due(&mut self, at_ms: i64, cx: &ReconcileContext) -> bool {
        let left_ms = at_ms.saturating_sub(cx.now_ms());
        if left_ms > 0 {
            self.requeue_after(Duration::from_millis(left_ms.unsigned_abs()));
        }
        left_ms <= 0
    }

    /// Requeues the key after this delay, unless an earlier requeue is set. The delay is capped at one day.
    pub(crate) fn requeue_after(&mut self, after: Duration) {
        let after = after.min(Duration::from_secs(24 * 3600));
        self.requeue_after = Some(self.requeue_after.map_or(after, |current| current.min(after)));
    }
}

/// A controller: the resources that it watches and its reconcile function.
///
/// The leader loop keeps a work queue of keys per controller and reconciles one key at a time. It does not reconcile a
/// key again until all outcomes of the last plan are applied to the local state.
#[derive(Clone, Copy)]
pub struct Controller {
    /// Name of the controller, as shown in logs, metrics and Events.
    pub name: &'static str,
    /// The (group, resource) pairs whose changes trigger the controller. An empty list means all resources.
    pub watches: &'static [(&'static str, &'static str)],
    /// Maps a watch event to the keys to enqueue. The event itself is never passed to the reconcile function.
    pub keys: fn(&State, &ChangeEvent) -> Vec<Key>,
    /// Computes the plan that moves the object at one key towards its desired state.
    pub reconcile: fn(&State, &Key, &mut ReconcileContext) -> Plan,
    /// Returns all keys of the controller. They are enqueued when a master becomes the leader.
    pub resync: fn(&State) -> Vec<Key>,
}

impl Controller {
    /// Reconciles one key within the limits of [`budget`].
    pub fn reconcile_within_budget(&self, state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
        let mut plan = (self.reconcile)(state, key, cx);
        budget::enforce(state, (self.name, key), &mut plan, cx);
        plan
    }

    /// Returns whether changes to this resource trigger the controller.
    pub fn watches(&self, group: &str, resource: &str) -> bool {
        self.watches.is_empty() || self.watches.iter().any(|(g, r)| *g == group && *r == resource)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_generate_distinct_random_numbers() {
        let seeds = SeedGenerator::new(7);
        let mut drawn = std::collections::BTreeSet::new();
        for _ in 0..2000 {
            let mut context = ReconcileContext::new(Timestamp::UNIX_EPOCH, seeds.next_seed(), Arc::default());
            assert!((0..50).all(|_| drawn.insert(context.next_random())), "drawn before");
        }
    }
}
