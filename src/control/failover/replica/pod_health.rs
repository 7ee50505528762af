//! Decides, for the node lifecycle controller, which pods of a failed node lose their endpoints and how soon they may
//! be replaced or evicted. `deadlines` adds their tolerations.
//!
//! | Node | Endpoints | At the earliest |
//! |---|---|---|
//! | `storage_grace` lasts, for a pod that holds data | stay | when Kubernetes would |
//! | its pods are unreachable | removed | after `pod-eviction-timeout` |
//! | frozen, for a pod that can be probed | removed | after `pod-eviction-timeout` |
//! | frozen, for other pods | removed, unless they are a Service's last | after 300 s |
//! | no evidence either way | the same, but they stay after an announced stop | after 300 s |
//! | silent, but serving | stay | after 300 s |
//! | silent, for a Pending pod of a ReplicaSet | it has none | after 30 s at the latest |
//! | reports not Ready, for a pod that is not ready | as the kubelet reports | after 15 s |
//! | reports not Ready, for a ready pod | stay | never if disk, runtime or kubelet stall, otherwise after 300 s |

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use objects::typed;
use serde_json::Value;
use state::resource::PODS;
use state::{Key, Record, State};

use crate::failover::fence::lease;
use crate::failover::health::evidence::{Evidence, RemoteProbe};
use crate::failover::health::{self, storage_grace};
use crate::network::backends;
use crate::object::header::{NodeHeader, NodeReadiness, PodHeader};
use crate::object::{conditions, query, record};
use crate::timers::monotonic::Timers;

/// Time in milliseconds for which a pod may be not ready on a node that reports itself not Ready. When all nodes are
/// slow, the others report that meanwhile, which halts evictions.
const NOT_READY_TOLERATION_MS: i64 = 15_000;
/// Time in milliseconds for which a ReplicaSet's pod may be Pending on a silent node. It gets no traffic until the node
/// reports again. The pods of other controllers may have begun work that would be lost.
const PENDING_TOLERATION_MS: i64 = 30_000;
/// Interval at which endpoints without evidence are checked for being the last of their Service.
const LAST_ENDPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// Selects the pods of one node that must be marked not ready.
pub(crate) struct ReadinessPolicy<'a> {
    state: &'a State,
    node: &'a Record,
    /// For each Service that has been checked, whether it has an endpoint that is known to serve.
    served: BTreeMap<Key, bool>,
}

impl<'a> ReadinessPolicy<'a> {
    pub(crate) fn new(state: &'a State, node: &'a Record) -> Self {
        Self { state, node, served: BTreeMap::new() }
    }

    /// Returns whether a pod of the node must get no traffic, whatever its kubelet has last reported.
    pub(crate) fn is_down(&mut self, key: &Key, pod: &Record) -> bool {
        let header = NodeHeader::new(self.node);
        if header.is_status_late() && storage_grace::covers(self.state, key, pod) {
            return false;
        }

        let is_unreachable = !header.is_ready() && header.pods_unreachable_since_ms().is_some();
        // The guard stops a pod that has lost its fencing lease, whatever the node's other pods do.
        let is_fenced_off = lease::duration(pod).is_some() && header.is_unknown();
        if is_unreachable || is_fenced_off {
            return true;
        }

        match Evidence::of(self.node) {
            None | Some(Evidence::Serving) => false,
            Some(Evidence::Missing) if header.restarting_instance().is_some() => false,
            Some(Evidence::Frozen) if RemoteProbe::of(pod).is_some() => true,
            Some(Evidence::Frozen | Evidence::Missing) => self.is_spare_endpoint(key, pod),
        }
    }

    /// Returns when to decide again. Changes of the pods of other nodes do not enqueue this node.
    pub(crate) fn requeue_after(&self) -> Option<Duration> {
        (!self.served.is_empty()).then_some(LAST_ENDPOINT_INTERVAL)
    }

    /// Returns whether the pod belongs to a Service, and all of its Services can do without it.
    fn is_spare_endpoint(&mut self, key: &Key, pod: &Record) -> bool {
        let state = self.state;
        let services = backends::services_selecting(state, &key.namespace, [Some(pod), None]);
        !services.is_empty()
            && services
                .into_iter()
                .all(|service| *self.served.entry(service).or_insert_with_key(|key| is_served(state, key)))
    }
}

/// Returns whether a Service has a ready pod on a node that reports or is known to serve. A damaged Service has none.
fn is_served(state: &State, key: &Key) -> bool {
    let Some(service) = state.get(key).and_then(|service| record::decode_or_skip::<Service>(service)) else {
        return false;
    };
    let Some(selector) = backends::selector_of(&service) else { return false };

    let pods = query::candidates(state, PODS, &key.namespace, &selector);
    pods.into_iter().any(|(_, pod)| {
        let Some(node) = state.get(&Key::node(&pod.header.node)) else { return false };
        let is_known = !NodeHeader::new(node).is_unknown() || Evidence::of(node) == Some(Evidence::Serving);
        let header = PodHeader::new(pod);
        is_known && header.is_active() && header.is_ready() && query::is_selected(&selector, pod)
    })
}

/// Decides how soon the pods of one failed node may be evicted.
pub(crate) struct EvictionPolicy<'a> {
    node: &'a Record,
    is_stalled: bool,
    /// Since when the node's pods are unreachable, in Unix milliseconds.
    unreachable_ms: Option<i64>,
}

impl<'a> EvictionPolicy<'a> {
    pub(crate) fn new(node: &'a Record, timers: &mut Timers) -> Self {
        let stored_ms = NodeHeader::new(node).pods_unreachable_since_ms();
        Self {
            node,
            is_stalled: health::is_stalled(node),
            unreachable_ms: stored_ms.map(|stored_ms| timers.corrected_ms(&node.header.uid, stored_ms)),
        }
    }

    /// Returns the earliest time at which a pod may be evicted, however short its toleration, or `None` if it stays.
    /// The node failed at `since_ms`, and a pod that is known to be down waits for `wait_ms`. Times are in Unix
    /// milliseconds.
    pub(crate) fn earliest_ms(
        &self,
        (pod, object): (&Record, &Value),
        since_ms: i64,
        wait_ms: i64,
        timers: &mut Timers,
    ) -> Option<i64> {
        // An opted-in pod is evicted promptly in any case: its user prefers failover to waiting.
        if lease::duration(pod).is_some() {
            return Some(since_ms);
        }

        let long_wait_ms = health::REACHABLE_TOLERATION.as_secs() as i64 * 1000;
        let at_the_latest = (!self.is_stalled).then_some(since_ms.saturating_add(long_wait_ms));
        let when_unreachable = self.unreachable_ms.map(|unreachable_ms| unreachable_ms.saturating_add(wait_ms));
        let when_not_serving = self.wait_while_not_serving_ms(pod, object, wait_ms).map(|wait_ms| {
            let ready = conditions::find_on_pod(object, "Ready");
            let changed_ms = ready.and_then(|ready| typed::time_ms(&ready.last_transition_time));
            let seen_ms = timers.first_seen_ms(&pod.header.uid, changed_ms.unwrap_or(pod.header.creation_ms));
            // Nothing replaces a pod without a controller.
            let wait_ms = if query::controller_of(pod).is_some() { wait_ms } else { long_wait_ms };
            seen_ms.max(since_ms).saturating_add(wait_ms)
        });
        [at_the_latest, when_unreachable, when_not_serving].into_iter().flatten().min()
    }

    /// Returns how long a pod stays that is known not to serve, or `None` if it may serve.
    fn wait_while_not_serving_ms(&self, pod: &Record, object: &Value, wait_ms: i64) -> Option<i64> {
        let header = PodHeader::new(pod);
        if header.is_ready() {
            return None;
        }
        if NodeHeader::new(self.node).readiness() == NodeReadiness::NotReady {
            return Some(NOT_READY_TOLERATION_MS);
        }

        let is_frozen = Evidence::of(self.node) == Some(Evidence::Frozen);
        if is_frozen && (header.is_pending() || RemoteProbe::of(pod).is_some()) {
            return Some(wait_ms);
        }

        let is_replica = objects::meta::controller(object).is_some_and(|owner| owner.kind == "ReplicaSet");
        (is_replica && header.is_pending()).then_some(PENDING_TOLERATION_MS)
    }
}
