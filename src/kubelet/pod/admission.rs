//! Admits new pods to this node, as the kubelet's `lifecycle.PodAdmitHandler`s do. It matters for pods that bypass the
//! scheduler.
//!
//! The master checks node affinity and taints against the Node at the revision that delivers the pod, so those labels
//! are never stale. This module checks host ports and resources against the pods that were admitted before.
//!
//! **Invariants:** a pod is admitted once and never checked again. A pod that conflicts only with terminating pods
//! waits for them.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::{amounts, exempted_pod_fields, pod_amounts};
use objects::typed::TypedJson as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::plan::allocation::{PodResourceAllocation, ResourceAmounts};
use crate::runtime::ContainerHostPort;
use crate::spec::podspec;
use crate::store::Store;
use crate::store::checkpoint::{FitResult, STATIC_PODS};
use crate::store::pod_failure::PodFailure;

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";
/// Number of pods of one controller that are rejected without a delay.
const IMMEDIATE_REJECTIONS: u32 = 3;
const MAX_REJECTION_DELAY: Duration = Duration::from_secs(300);
/// A controller's rejection count is dropped after this long without a rejection.
const REJECTION_COUNT_TTL: Duration = Duration::from_secs(600);

/// The outcome of the kubelet's admission check for a new pod.
#[derive(Debug)]
pub enum PodAdmitResult {
    /// The pod is admitted and holds this allocation.
    Admit(PodResourceAllocation),
    /// The pod fits once terminating pods have stopped.
    Wait,
    /// The pod is rejected and fails with this reason and message.
    Reject(PodFailure),
}

/// Returns the failure of a pod that is meant for another operating system. Like a kubelet on Linux, this ignores
/// `windowsOptions`.
pub fn os_rejection(pod: &core::Pod) -> Option<PodFailure> {
    let spec = pod.spec.as_ref()?;
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Some(PodFailure::rejected("PodOSNotSupported", message));
    }
    // The node may have been given the label of another operating system.
    let errors = exempted_pod_fields(&spec.to_json());
    if errors.is_empty() {
        return None;
    }
    Some(PodFailure::rejected("PodOSNotSupported", &objects::aggregate(&errors)))
}

/// Runs the admission checks for a new pod, and allocates its resources if it is admitted.
pub fn admit(store: &Store, lock: &Mutex<RejectionBackoff>, pod: &core::Pod, fit: &FitResult) -> PodAdmitResult {
    if !fit.reason.is_empty() {
        return PodAdmitResult::Reject(PodFailure::rejected(&fit.reason, &fit.message));
    }
    let os = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if os.is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return PodAdmitResult::Reject(PodFailure::rejected("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    let uid = podspec::uid(pod);
    let allocation = PodResourceAllocation::from_pod(pod);
    let mut capacity = fit.extended_resources.clone();
    capacity.insert(EPHEMERAL_STORAGE.to_owned(), store.allocatable().disk_bytes);
    let mut requested = requests(pod);
    // Like a kubelet, this ignores extended resources that the node does not list.
    requested.retain(|name, amount| *amount > 0 && capacity.contains_key(name));
    let ports: Vec<ContainerHostPort> = podspec::host_ports(pod).collect();
    let conflict = |others: &[AdmittedPod]| {
        resource_conflict(&requested, &capacity, others).or_else(|| port_conflict(&ports, others))
    };

    // The lock makes the check and the allocation one step, so that only one of two conflicting pods is admitted.
    let _one_at_a_time = lock.lock();
    // Most pods need neither check, which saves parsing the other pods.
    let needs_check = !requested.is_empty() || !ports.is_empty();
    let fits = !needs_check || conflict(&admitted_pods(store, uid)).is_none();
    if fits && store.allocate(uid, &allocation).is_ok() {
        return PodAdmitResult::Admit(allocation);
    }
    let mut staying = admitted_pods(store, uid);
    staying.retain(|other| !other.is_terminating);
    let counted = staying.iter().filter(|other| !other.is_static);
    let used: Vec<ResourceAmounts> = counted.map(|other| other.allocated).collect();
    match allocation.fits(ResourceAmounts::default(), &used, store.allocatable(), store.max_pods()) {
        Err(lack) => PodAdmitResult::Reject(PodFailure::rejected(&format!("OutOf{}", lack.resource), &lack.message)),
        Ok(()) => conflict(&staying).map_or(PodAdmitResult::Wait, PodAdmitResult::Reject),
    }
}

/// Another pod that holds resources of this node.
struct AdmittedPod {
    pod: core::Pod,
    allocated: ResourceAmounts,
    is_terminating: bool,
    /// The scheduler may not know a static pod yet, so only its ports count.
    is_static: bool,
}

fn admitted_pods(store: &Store, except_uid: &str) -> Vec<AdmittedPod> {
    let others = store.pods().into_iter().filter(|object| object.uid != except_uid);
    let admitted = others.filter_map(|object| {
        let allocated = store.read_checkpoint(|checkpoint| checkpoint.pods.get(&object.uid)?.allocated_resources())?;
        // It was parsed before it was admitted.
        let pod: core::Pod = object.decode().ok()?;
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let is_terminating = pod.metadata.deletion_timestamp.is_some() || matches!(phase, Some("Succeeded" | "Failed"));
        Some(AdmittedPod { pod, allocated, is_terminating, is_static: object.resource == STATIC_PODS })
    });
    admitted.collect()
}

/// Returns the pod's resource requests including its overhead, in whole units.
fn requests(pod: &core::Pod) -> BTreeMap<String, i64> {
    let object = podspec::to_json(pod);
    let mut total = BTreeMap::<String, i64>::new();
    for (name, amount) in pod_amounts(&object, "requests").into_iter().chain(amounts(&object, &["spec", "overhead"])) {
        let sum = total.entry(name).or_default();
        *sum = sum.saturating_add(i64::try_from(amount.value()).unwrap_or(i64::MAX));
    }
    total
}

fn resource_conflict(
    requested: &BTreeMap<String, i64>,
    capacity: &BTreeMap<String, i64>,
    others: &[AdmittedPod],
) -> Option<PodFailure> {
    let others: Vec<_> = others.iter().filter(|other| !other.is_static).map(|other| requests(&other.pod)).collect();
    requested.iter().find_map(|(name, requested)| {
        let capacity = capacity.get(name)?;
        let used = others.iter().filter_map(|other| other.get(name)).fold(0_i64, |sum, one| sum.saturating_add(*one));
        (*requested > capacity.saturating_sub(used)).then(|| {
            let message = format!(
                "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
            );
            PodFailure::rejected(&format!("OutOf{name}"), &message)
        })
    })
}

fn port_conflict(ports: &[ContainerHostPort], others: &[AdmittedPod]) -> Option<PodFailure> {
    let overlap = |one: &ContainerHostPort, other: &ContainerHostPort| {
        (one.host, &one.protocol) == (other.host, &other.protocol)
            && (one.is_wildcard() || other.is_wildcard() || one.host_ip == other.host_ip)
    };
    let mut used = others.iter().flat_map(|other| podspec::host_ports(&other.pod));
    used.any(|used| ports.iter().any(|port| overlap(port, &used))).then(|| {
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        PodFailure::rejected("NodePorts", message)
    })
}

/// Delays the rejection of pods whose controller keeps replacing them. Without it, a ReplicaSet whose template names a
/// node that it does not fit creates failed pods as fast as the API allows.
#[derive(Debug, Default)]
pub struct RejectionBackoff {
    /// The number of recent rejections and the time of the last one, by the controller's uid.
    by_controller: BTreeMap<String, (u32, Instant)>,
}

impl RejectionBackoff {
    /// Returns how much longer a pod that arrived at `since` must wait. `None` allows the rejection and counts it.
    pub fn delay(&mut self, pod: &core::Pod, since: Instant, now: Instant) -> Option<Duration> {
        self.by_controller.retain(|_, (_, last)| now.duration_since(*last) < REJECTION_COUNT_TTL);
        let owner = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
        let (count, last) = self.by_controller.entry(owner.uid.clone()).or_insert((0, now));
        let delay = match count.checked_sub(IMMEDIATE_REJECTIONS) {
            Some(doublings) => Duration::from_secs(2_u64.saturating_pow(doublings)).min(MAX_REJECTION_DELAY),
            None => Duration::ZERO,
        };
        if now < since + delay {
            return Some(since + delay - now);
        }
        (*count, *last) = (count.saturating_add(1), now);
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejections_of_one_controller_back_off_and_expire() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
        let owned: core::Pod =
            serde_json::from_value(json!({"metadata": {"ownerReferences": [owner]}})).expect("a pod");
        let mut back_off = RejectionBackoff::default();
        let mut now = Instant::now();
        let mut delays = Vec::new();
        for _ in 0..13 {
            let since = now;
            assert_eq!(back_off.delay(&core::Pod::default(), since, now), None, "nothing replaces a bare pod");
            while let Some(delay) = back_off.delay(&owned, since, now) {
                now += delay;
            }
            delays.push((now - since).as_secs());
        }
        assert_eq!(delays, [0, 0, 0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300]);
        now += REJECTION_COUNT_TTL;
        assert_eq!(back_off.delay(&owned, now, now), None);
    }
}
