//! Computes when a `NoExecute` taint causes a pod to be replaced and to be evicted.
//!
//! | Pod that is down on a failed node | Marked for replacement | Evicted |
//! |---|---|---|
//! | can overlap with a replacement | after `pod-eviction-timeout` | after 300 s |
//! | the same, on a machine that is shutting down | at once | after 300 s |
//! | the same, on an unsteady machine that is down | 5 s sooner, by default at once | after 300 s |
//! | the same, with its own toleration | after that toleration | 45 s later, when Kubernetes would |
//! | has a fencing lease, or the node is out of service | never | after `pod-eviction-timeout` or its own toleration |
//! | nothing could replace it | never | never |
//! | any other | never | after 300 s or its own toleration |
//!
//! `pod_health` postpones both times for a pod that may still serve. On a silent node, the 300 s begin when Kubernetes
//! would have tainted it, and end only after this leader has had time to hear from it.

use k8s_openapi::api::core::v1::{PodSpec, Taint};
use objects::{meta, typed};
use serde_json::Value;
use state::{Key, Record, State};

use super::pod_health::EvictionPolicy;
use crate::failover::fence::lease;
use crate::failover::health::storage_grace::{self, UPSTREAM_GRACE_PERIOD_MS};
use crate::failover::health::taints::{self, NOT_READY, UNREACHABLE, toleration_ms};
use crate::failover::health::{Health, Verdict};
use crate::failover::replica;
use crate::node::placement;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{json, query, record};
use crate::timers::monotonic::Timers;
use crate::{Settings, storage};

/// Time in milliseconds by which stand-ins start sooner on an unsteady machine. Its pods would otherwise never leave it
/// if each absence ends within the default `pod-eviction-timeout`.
const UNSTEADY_ADVANCE_MS: i64 = 5_000;

/// An active pod on a node with `NoExecute` taints.
pub(crate) struct TaintedPod<'a> {
    pub key: &'a Key,
    pub record: &'a Record,
    pub object: Value,
    /// The scheduling fields of the pod's spec.
    pub spec: PodSpec,
}

/// The times at which one taint acts on a pod, in Unix milliseconds.
pub(crate) struct Deadlines {
    /// When the pod is marked for replacement, if it can be.
    pub replace_ms: Option<i64>,
    pub evict_ms: i64,
}

/// Computes the deadlines of the pods of one node.
pub(crate) struct DeadlinePolicy<'a> {
    state: &'a State,
    health: EvictionPolicy<'a>,
    is_out_of_service: bool,
    is_shutting_down: bool,
    verdict: Verdict,
    /// The setting `pod-eviction-timeout`.
    timeout_ms: i64,
    /// The toleration that admission adds.
    default_ms: i64,
    /// How much later Kubernetes would have tainted the node.
    upstream_delay_ms: i64,
}

impl<'a> DeadlinePolicy<'a> {
    pub(crate) fn new(state: &'a State, node: &'a Record, settings: &Settings, timers: &mut Timers) -> Self {
        Self {
            state,
            health: EvictionPolicy::new(node, timers),
            is_out_of_service: taints::is_out_of_service(node),
            is_shutting_down: is_shutting_down(node),
            verdict: Verdict::of(node),
            timeout_ms: settings.default_toleration_seconds.saturating_mul(1000),
            default_ms: taints::added_toleration_seconds(settings).saturating_mul(1000),
            upstream_delay_ms: upstream_delay_ms(settings),
        }
    }

    /// Returns the deadlines for a taint that counts from `since_ms`, or `None` if the pod stays.
    pub(crate) fn deadlines(
        &self,
        pod: &TaintedPod<'_>,
        taint: &Taint,
        since_ms: i64,
        timers: &mut Timers,
    ) -> Option<Deadlines> {
        let stored_ms = toleration_ms(&pod.spec, taint)?;
        // As in Kubernetes, a new pod gets its whole toleration, so that it is not replaced without pause.
        let created_ms = timers.corrected_ms(&pod.record.header.uid, pod.record.header.creation_ms);
        let start_ms = since_ms.max(created_ms);
        if !matches!(taint.key.as_str(), UNREACHABLE | NOT_READY) {
            return Some(Deadlines { replace_ms: None, evict_ms: start_ms.saturating_add(stored_ms) });
        }
        if is_irreplaceable(self.state, pod) {
            return None;
        }

        let own_ms = self.is_own_toleration(pod, taint, stored_ms).then_some(stored_ms);
        let failover_ms = own_ms.unwrap_or(self.timeout_ms);
        let wait_ms = failover_ms.min(self.timeout_ms);
        let earliest_ms = self.health.earliest_ms((pod.record, &pod.object), since_ms, wait_ms, timers)?;
        let after = |delay_ms: i64| start_ms.saturating_add(delay_ms).max(earliest_ms);

        let is_hasty = state::mutants::is_chosen("hasty-eviction");
        if is_hasty || self.is_out_of_service || lease::duration(pod.record).is_some() {
            return Some(Deadlines { replace_ms: None, evict_ms: after(failover_ms) });
        }

        let mut evict_ms = after(stored_ms);
        if taint.key == UNREACHABLE && (stored_ms >= self.default_ms || has_storage_grace(self.state, pod)) {
            let upstream_ms = since_ms.saturating_add(self.upstream_delay_ms).saturating_add(stored_ms);
            // The node may have returned while there was no leader to record that.
            let added_ms = typed::time_ms(&taint.time_added).unwrap_or(pod.record.header.creation_ms);
            let seen_ms = timers.first_seen_ms(&format!("term-{}", self.state.applied().term), added_ms);
            evict_ms = evict_ms.max(upstream_ms).max(seen_ms.saturating_add(UPSTREAM_GRACE_PERIOD_MS));
        }
        if !PodHeader::new(pod.record).is_lost() && !replica::can_overlap(self.state, pod.key, pod.record) {
            return Some(Deadlines { replace_ms: None, evict_ms });
        }

        // The scheduler chose the failed node for this pod, and would choose it for every replacement.
        let no_schedule = Taint { effect: "NoSchedule".into(), ..taint.clone() };
        let would_repeat = created_ms > since_ms && toleration_ms(&pod.spec, &no_schedule).is_none();
        let upstream_ms = own_ms.map_or(self.default_ms, |own_ms| own_ms.saturating_add(self.upstream_delay_ms));
        let replace_ms = if self.is_shutting_down {
            start_ms
        } else if self.verdict.is_unsteady && self.verdict.health == Health::Down && own_ms.is_none() {
            after(failover_ms).saturating_sub(UNSTEADY_ADVANCE_MS)
        } else {
            after(failover_ms)
        };
        Some(Deadlines {
            replace_ms: (!would_repeat).then_some(replace_ms),
            evict_ms: evict_ms.max(after(upstream_ms)),
        })
    }

    /// Returns whether the pod's author chose its toleration of `stored_ms`. One that admission may have added is the
    /// author's only if the controller's template has it.
    fn is_own_toleration(&self, pod: &TaintedPod<'_>, taint: &Taint, stored_ms: i64) -> bool {
        let template_ms = || {
            let owner = self.state.by_uid(query::controller_of(pod.record)?)?;
            let owner = record::parse_or_skip(self.state.get(owner)?)?;
            let spec = placement::scheduling_spec(&owner["spec"]["template"]["spec"]).ok()?;
            toleration_ms(&spec, taint)
        };
        stored_ms != self.default_ms || template_ms() == Some(stored_ms)
    }
}

/// Returns whether even a short toleration of the pod counts only from when Kubernetes would have tainted its node.
fn has_storage_grace(state: &State, pod: &TaintedPod<'_>) -> bool {
    storage_grace::applies_to(state, &pod.record.header.node) && storage_grace::covers(state, pod.key, pod.record)
}

/// Whether no other node could take over for this pod, so that evicting it would only destroy it.
fn is_irreplaceable(state: &State, pod: &TaintedPod<'_>) -> bool {
    PodHeader::new(pod.record).is_mirror()
        || meta::controller(&pod.object).is_some_and(|owner| owner.kind == "DaemonSet")
        || storage::is_pinned(state, pod.record, &pod.record.header.node)
}

/// Estimates when a pod that is down and gets no stand-in is evicted, in Unix milliseconds, from its toleration and
/// the default grace period. `None` if it stays or is unreadable, or its node is out of service or not yet released.
pub(crate) fn estimate_eviction_ms(state: &State, key: &Key, stored: &Record) -> Option<i64> {
    let node = state.get(&Key::node(&stored.header.node))?;
    let header = NodeHeader::new(node);
    let since_ms = header.evictable_since_ms()?;
    let object = record::parse_or_skip(stored)?;
    let spec = placement::scheduling_spec(&object["spec"]).ok()?;
    let pod = TaintedPod { key, record: stored, object, spec };
    if is_irreplaceable(state, &pod) || taints::is_out_of_service(node) {
        return None;
    }

    let taint_key = if header.is_unknown() { UNREACHABLE } else { NOT_READY };
    let taint = Taint { key: taint_key.into(), effect: "NoExecute".into(), ..Taint::default() };
    let tolerated_ms = toleration_ms(&pod.spec, &taint)?;
    let settings = Settings::default();
    let is_long = tolerated_ms >= taints::added_toleration_seconds(&settings) * 1000;
    let is_delayed = header.is_unknown() && (is_long || has_storage_grace(state, &pod));
    let delay_ms = if is_delayed { upstream_delay_ms(&settings) } else { 0 };
    Some(since_ms.saturating_add(delay_ms).max(stored.header.creation_ms).saturating_add(tolerated_ms))
}

/// Returns how much later Kubernetes would taint a silent node, in milliseconds.
fn upstream_delay_ms(settings: &Settings) -> i64 {
    let grace_period_ms = i64::try_from(settings.node_monitor_grace_period.as_millis()).unwrap_or(i64::MAX);
    (UPSTREAM_GRACE_PERIOD_MS - grace_period_ms).max(0)
}

/// Returns whether the kubelet reports a graceful node shutdown, for which Kubernetes has a message but no reason.
fn is_shutting_down(node: &Record) -> bool {
    let Some(node) = record::parse_or_skip(node) else { return false };
    json::condition(&node, "Ready").is_some_and(|ready| json::text(ready, "message").contains("node is shutting down"))
}
