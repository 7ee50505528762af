//! The decision logic of the control plane: controllers, the scheduler, node health, admission, authorization, and the
//! invariants that check them. Every decision is a pure function of the cluster state and a `ReconcileContext`. This
//! crate never reads a clock, uses system randomness or writes, and waits only for the admission webhooks that its
//! caller registers. The leader loop in the `master` crate executes the plans.
//!
//! ```text
//! event ─ keys ─▶ key ─ reconcile(state, key, cx) ─▶ Plan { writes, requeue_after } ─ admit, propose ─▶ outcomes
//!                  ▲                                                                                       │
//!                  └────────────────── only after every outcome is applied to the local state ─────────────┘
//! ```
//!
//! **Invariant:** a plan depends only on the state and the clock. A controller stores whatever it must remember in an
//! object, so a new leader misses nothing, and reconciling again after a plan was applied yields no writes. The
//! [`index_cache`] only saves work: a plan is the same without it.
//!
//! A controller that reconciles a whole resource at once uses a key with an empty name.

use std::net::Ipv4Addr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ipnet::IpNet;
use jiff::Timestamp;
use objects::ServedKindSet;
use objects::ip::DualCidr;
use objects::typed::DecodeError;
use serde_json::Value;
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::object::write;
pub use crate::object::write::WriteBatch;

pub mod admission;
pub mod aggregation;
pub mod auth;
pub mod autoscaler;
pub mod backend;
pub mod budget;
pub mod cloud;
pub mod cluster_settings;
pub mod controllers;
pub mod diagnosis;
pub mod eviction;
pub mod failover;
#[cfg(test)]
mod harness;
pub mod images;
pub mod index_cache;
pub mod invariants;
#[cfg(test)]
#[path = "../../tests/support/budget.rs"]
mod item_budget;
pub mod network;
pub mod node;
pub mod object;
pub mod registry;
pub mod scheduler;
pub mod storage;
#[cfg(test)]
#[path = "../../tests/support/webhooks.rs"]
mod test_webhooks;
pub mod timers;
pub mod what_if;

// The test support files that other crates share refer to this crate by its name.
#[cfg(test)]
extern crate self as control;

/// The cluster-wide settings of controllers and admission. Plain data.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Time without a heartbeat after which a Node's Ready condition becomes Unknown, like
    /// `--node-monitor-grace-period`.
    pub node_monitor_grace_period: Duration,
    /// The setting `pod-eviction-timeout`: for how many seconds a pod without its own toleration may be down on a
    /// failed node before its replacement is created.
    pub default_toleration_seconds: i64,
    /// Maximum number of failed nodes whose pods are evicted within ten seconds.
    pub eviction_nodes: usize,
    /// The ranges of pod addresses. Each node is allocated one subnet of each.
    pub cluster_cidr: DualCidr,
    /// The ranges of cluster IPs. The first address of the primary range belongs to the Service `kubernetes`.
    pub service_cidr: DualCidr,
    /// Settings for the pod network, load balancer addresses and DNS.
    pub network: network::ClusterNetworkSettings,
    /// Settings of the cloud provider; `None` on bare metal.
    pub cloud: Option<cloud::CloudSettings>,
    /// Whether the cluster has a StorageClass of hactl's own: `local-path`, or `disk` in a cloud.
    pub builtin_storage_class: bool,
    /// Whether the descheduler also spreads the replicas of workloads that lack `hactl.io/deschedule`.
    pub auto_rebalance: bool,
    /// Whether one more node keeps the images of each workload that can move.
    pub spare_images: bool,
    /// Time after which Event objects are deleted, like kube-apiserver's `--event-ttl`.
    pub event_ttl: Duration,
    /// The API addresses of all masters, for the endpoints of the Service `kubernetes`.
    pub masters: Vec<std::net::SocketAddr>,
    /// Those of `masters` that cannot serve. They stay listed as not ready, so that Prometheus still finds them.
    pub unready_masters: Vec<std::net::SocketAddr>,
    /// The names of all masters, which are also those of their Nodes. Empty while they are unknown.
    pub master_names: Vec<String>,
    /// PEM certificates with which clients verify the API server. They are published in the ConfigMap
    /// `kube-root-ca.crt` of every namespace.
    pub root_ca_pem: String,
    /// Whether admission mounts ServiceAccount tokens into pods. It is false in tests and simulations, which have no
    /// signing key.
    pub mount_tokens: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node_monitor_grace_period: Duration::from_secs(5),
            default_toleration_seconds: 5,
            eviction_nodes: 5,
            cluster_cidr: IpNet::new_assert(Ipv4Addr::new(10, 244, 0, 0).into(), 14).into(),
            service_cidr: IpNet::new_assert(Ipv4Addr::new(10, 96, 0, 0).into(), 16).into(),
            network: network::ClusterNetworkSettings::default(),
            cloud: None,
            builtin_storage_class: true,
            auto_rebalance: false,
            spare_images: true,
            event_ttl: Duration::from_secs(3600),
            masters: Vec::new(),
            unready_masters: Vec::new(),
            master_names: Vec::new(),
            root_ca_pem: String::new(),
            mount_tokens: false,
        }
    }
}

/// The services that controllers and admission call, with the [`Settings`] in effect, to which it dereferences.
///
/// A master builds it once, with every service. Configuration holds only [`Settings`].
#[derive(Clone, Debug, Default)]
pub struct Services {
    /// The settings in effect.
    pub settings: Settings,
    /// Encrypts Secrets at rest; `None` in tests and simulations that store nothing.
    pub encryptor: Option<Arc<dyn object::encryption::SecretEncryptor>>,
    /// Signs the client certificates of users; `None` in tests and simulations without users.
    pub certificate_signer: Option<Arc<dyn auth::csr::ClientCertificateSigner>>,
    /// The compiled admission webhooks and policies, shared by all clones.
    pub dynamic_admission: Arc<admission::dynamic::DynamicAdmission>,
    /// Limits and observes the calls of admission webhooks; `None` in tests and simulations.
    pub webhook_monitor: Option<Arc<dyn admission::dynamic::AdmissionWebhookMonitor>>,
    /// Calls admission and conversion webhooks; `None` in tests and simulations that have none.
    pub webhook_client: Option<Arc<dyn backend::WebhookClient>>,
    /// The source of the served kinds, shared by all clones.
    pub kind_registry: Arc<registry::KindRegistry>,
}

impl Deref for Services {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.settings
    }
}

impl DerefMut for Services {
    fn deref_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }
}

impl Services {
    /// Returns a copy with which writes skip admission webhooks and policies. It is for the writes on which a node's
    /// session or the recovery of a cluster depends.
    #[must_use]
    pub fn without_dynamic_admission(&self) -> Self {
        Self { dynamic_admission: Arc::new(admission::dynamic::DynamicAdmission::disabled()), ..self.clone() }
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

/// The inputs of a reconciliation other than the cluster state: the time, a random seed for UIDs and names, the
/// settings and the served kinds.
#[derive(Clone, Debug)]
pub struct ReconcileContext {
    /// The current time, fixed for the whole reconciliation.
    pub now: Timestamp,
    /// The last large step of the clock in this term.
    pub clock_step: timers::ClockStep,
    /// State of the pseudo-random generator for UIDs and name suffixes.
    pub seed: u64,
    /// The cluster-wide settings for controllers and admission.
    pub settings: Arc<Services>,
    /// The kinds that are served in the state that is reconciled.
    pub kinds: Arc<ServedKindSet>,
    /// The write of this key's previous plan that admission has just rejected, if any.
    pub rejection: Option<admission::WriteAdmissionRejection>,
    /// The indexes that earlier reconciles have built. With `None`, each reconcile builds those that it needs.
    pub index_cache: Option<Arc<index_cache::PodIndexCache>>,
    /// The monotonic timers of the node lifecycle. With `None`, its deadlines follow the wall clock.
    pub timers: Option<timers::monotonic::TimerStore>,
    /// The leader's record of heartbeats. With `None`, only its Node says whether a machine is alive.
    pub heartbeats: Option<Arc<dyn failover::health::HeartbeatAges>>,
}

impl ReconcileContext {
    /// Creates a reconcile context for a state from the current time, a random seed and the cluster settings.
    pub fn new(state: &State, now: Timestamp, seed: u64, settings: Arc<Services>) -> Self {
        Self {
            now,
            clock_step: timers::ClockStep::default(),
            seed,
            kinds: settings.kind_registry.kinds(state),
            settings,
            rejection: None,
            index_cache: None,
            timers: None,
            heartbeats: None,
        }
    }

    /// Returns the reason why admission has just rejected this key's creation of an object of `resource`, if it has. A
    /// controller that then creates no such object reports the rejection itself, for example in a condition.
    pub fn rejected_create(&self, resource: Resource<'_>) -> Option<&admission::WriteAdmissionError> {
        let admission::WriteAdmissionRejection { key, operation, error } = self.rejection.as_ref()?;
        let is_create = *operation == admission::AdmissionOperation::Create;
        if is_create && Resource::of(key) == resource { Some(error) } else { None }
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

/// The result of reconciling one key: the writes to make, and when to requeue the key.
#[derive(Debug, Default)]
pub struct ReconcilePlan {
    /// The writes to make, most important first, because those beyond the budget are left to the next reconciliation.
    /// Each intent is admitted and proposed separately and has its own outcome.
    pub writes: budget::LimitedWrites,
    /// Delay after which the key is reconciled again even if nothing changes.
    pub requeue_after: Option<Duration>,
}

impl ReconcilePlan {
    /// Adds the creation of an object, unless the plan is full.
    pub fn create(&mut self, resource: Resource<'_>, object: Value, cx: &mut ReconcileContext) {
        self.writes.push(write::create(resource, object, cx));
    }

    /// Adds the update of an object, unless nothing would change or the plan is full.
    pub fn update(&mut self, key: &Key, current: &Record, object: &Value, cx: &ReconcileContext) {
        if let Some(update) = write::update(key, current, object, cx) {
            self.writes.push(update);
        }
    }

    /// Adds the update of the reconciled object's status unless nothing would change, even to a full plan.
    pub fn update_status(&mut self, key: &Key, current: &Record, object: &Value, cx: &ReconcileContext) {
        self.writes.push_status(write::update_status(key, current, object, cx));
    }

    /// Adds the deletion of an object, unless it is in progress or the plan is full.
    pub fn delete(&mut self, key: &Key, current: &Record, cx: &ReconcileContext) {
        if let Some(deletion) = write::delete(key, current, cx) {
            self.writes.push(deletion);
        }
    }

    /// Returns whether the time `at_ms`, in Unix milliseconds, has been reached. If not, requeues the key for that
    /// time.
    pub(crate) fn is_due(&mut self, at_ms: i64, cx: &ReconcileContext) -> bool {
        let left_ms = at_ms.saturating_sub(cx.now_ms());
        if left_ms > 0 {
            self.requeue_after(Duration::from_millis(left_ms.unsigned_abs()));
        }
        left_ms <= 0
    }

    /// Like [`Self::is_due`], for the end of a delay that began at the stored time `since_ms`. See [`timers`].
    pub(crate) fn is_delay_over(&mut self, since_ms: i64, delay_ms: i64, cx: &ReconcileContext) -> bool {
        self.is_due(timers::delay_end_ms(since_ms, delay_ms, cx.now_ms()), cx)
    }

    /// Like [`Self::is_due`], for a deadline `limit_ms` after the stored time `since_ms`. See [`timers`].
    pub(crate) fn is_past_deadline(&mut self, since_ms: i64, limit_ms: i64, cx: &ReconcileContext) -> bool {
        self.is_due(cx.clock_step.deadline_start_ms(since_ms).saturating_add(limit_ms), cx)
    }

    /// Requeues the key after this delay, unless an earlier requeue is set. The delay is capped at one day.
    pub(crate) fn requeue_after(&mut self, after: Duration) {
        let after = after.min(Duration::from_secs(24 * 3600));
        self.requeue_after = Some(self.requeue_after.map_or(after, |current| current.min(after)));
    }
}

/// Delay before a key is reconciled again after a record could not be decoded.
const DAMAGED_RECORD_RETRY_DELAY: Duration = Duration::from_secs(10);

/// A controller: the resources that it watches and its reconcile function.
///
/// The leader loop keeps a work queue of keys per controller and reconciles one key at a time. It does not reconcile a
/// key again until all outcomes of the last plan are applied to the local state.
#[derive(Clone, Copy)]
pub struct Controller {
    /// Name of the controller, as shown in logs, metrics and Events.
    pub name: &'static str,
    /// The resources whose changes trigger the controller. An empty list means all resources.
    pub watches: &'static [Resource<'static>],
    /// Maps a watch event to the keys to enqueue. The event itself is never passed to the reconcile function.
    pub keys: fn(&State, &ChangeEvent) -> Vec<Key>,
    /// Computes the plan that moves the object at one key towards its desired state. It fails if a record that it
    /// needs is damaged.
    pub reconcile: fn(&State, &Key, &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError>,
    /// Returns all keys of the controller. They are enqueued when a master becomes the leader.
    pub resync: fn(&State) -> Vec<Key>,
}

impl Controller {
    /// Reconciles one key, and requeues it at once if the plan is full. The plan then goes to
    /// [`admission::admit_plan`]. A quarantined object is not reconciled.
    pub fn reconcile_within_budget(&self, state: &State, key: &Key, cx: &mut ReconcileContext) -> ReconcilePlan {
        if let Some(cache) = &cx.index_cache {
            cache.expire(cx.now_ms());
        }
        if object::quarantine::check(state, key).is_err() {
            return ReconcilePlan::default();
        }

        let mut plan = (self.reconcile)(state, key, cx).unwrap_or_else(|error| self.report(&error, state, key, cx));
        if plan.writes.is_full() {
            plan.requeue_after(Duration::ZERO);
        } else if plan.writes.is_empty() && plan.requeue_after == Some(Duration::ZERO) {
            // Nothing has changed, so an immediate reconcile would decide the same.
            plan.requeue_after = Some(Duration::from_secs(1));
        }
        plan
    }

    /// Returns the plan for a key that cannot be reconciled: a `FailedReconcile` Event and a later retry. The Event's
    /// subject is built from the key and the header, because the object itself may be the damaged one.
    fn report(&self, error: &DecodeError, state: &State, key: &Key, cx: &mut ReconcileContext) -> ReconcilePlan {
        let kind = cx.kinds.by_resource(&key.group, &key.resource);
        let subject = serde_json::json!({
            "apiVersion": kind.map(objects::Kind::api_version),
            "kind": kind.map(|kind| &kind.kind),
            "metadata": {
                "name": if key.name.is_empty() { self.name } else { key.name.as_str() },
                "namespace": key.namespace,
                "uid": state.get(key).map(|record| &record.header.uid),
            },
        });

        let message = format!("A stored object {error}");
        let warning = object::event::warn_once(state, &subject, (self.name, "FailedReconcile"), &message, cx);
        ReconcilePlan { writes: warning.into_iter().collect(), requeue_after: Some(DAMAGED_RECORD_RETRY_DELAY) }
    }

    /// Returns whether changes to this resource trigger the controller.
    pub fn watches(&self, resource: Resource<'_>) -> bool {
        self.watches.is_empty() || self.watches.contains(&resource)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_generate_distinct_random_numbers() {
        let seeds = SeedGenerator::new(7);
        let state = State::default();
        let mut drawn = std::collections::BTreeSet::new();
        for _ in 0..2000 {
            let mut context = ReconcileContext::new(&state, Timestamp::UNIX_EPOCH, seeds.next_seed(), Arc::default());
            assert!((0..50).all(|_| drawn.insert(context.next_random())), "drawn before");
        }
    }
}
