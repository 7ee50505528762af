//! The typed view of a pod's record header.

use std::net::IpAddr;

use objects::ip::IpFamily;
use objects::kinds::{Role, pod_fields};
use objects::{meta, quantity};

use super::{is_true, non_empty, parsed, text};
use crate::object::record;

/// The finalizer that keeps a pod until its Job has counted it.
pub const JOB_TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// A pod whose containers have restarted more often than this counts as crash-looping.
const MAX_HEALTHY_RESTARTS: i64 = 2;

/// A pod's `status.phase`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodPhase {
    /// The pod is not scheduled yet, or not all of its containers have started.
    Pending,
    /// All containers have been created and at least one is running or restarting.
    Running,
    /// All containers have exited successfully and will not restart.
    Succeeded,
    /// All containers have exited, at least one of them with a failure, and will not restart.
    Failed,
    /// The state of the pod could not be obtained.
    Unknown,
}

header_view! {
    /// The header of a pod.
    PodHeader
}

impl<'a> PodHeader<'a> {
    /// Returns the pod's phase, or `None` if its status names no valid phase.
    pub fn phase(self) -> Option<PodPhase> {
        match text(self.0, pod_fields::PHASE) {
            "Pending" => Some(PodPhase::Pending),
            "Running" => Some(PodPhase::Running),
            "Succeeded" => Some(PodPhase::Succeeded),
            "Failed" => Some(PodPhase::Failed),
            "Unknown" => Some(PodPhase::Unknown),
            _ => None,
        }
    }

    /// Returns whether the pod's phase is Pending.
    pub fn is_pending(self) -> bool {
        self.phase() == Some(PodPhase::Pending)
    }

    /// Returns whether the pod's phase is Succeeded or Failed.
    pub fn is_finished(self) -> bool {
        matches!(self.phase(), Some(PodPhase::Succeeded | PodPhase::Failed))
    }

    /// Returns whether the pod is neither finished nor being deleted. Upstream: `controller.IsPodActive`.
    pub fn is_active(self) -> bool {
        self.0.header.deletion_ms == 0 && !self.is_finished()
    }

    /// Returns whether the pod may still be running: it is bound to a node, has not finished, and was not
    /// force-deleted. This parses the body of a pod that is being deleted. An unreadable one may run.
    pub fn may_run(self) -> bool {
        !self.0.header.node.is_empty() && !self.is_finished() && self.deletion_grace_seconds() != Some(0)
    }

    /// Returns the `metadata.deletionGracePeriodSeconds` of a pod that is being deleted, whose body this parses.
    /// Returns `None` for any other or an unreadable pod.
    pub fn deletion_grace_seconds(self) -> Option<i64> {
        if self.0.header.deletion_ms == 0 {
            return None;
        }
        meta::int(&record::parse_or_skip(self.0)?, &["metadata", "deletionGracePeriodSeconds"])
    }

    /// Returns the pod's part in a move to another node. A terminating pod keeps it.
    pub fn role(self) -> Role {
        Role::from_field(self.0.header.fields.get(pod_fields::REPLACING))
    }

    /// Returns whether the pod is active and has left its place to a stand-in, in a move that is not final.
    pub fn is_awaited(self) -> bool {
        self.is_active() && self.role().is_displaced()
    }

    /// Returns the name of the pod for which this one was created as a stand-in. That pod may be gone.
    pub fn stand_in_for(self) -> Option<&'a str> {
        non_empty(self.0, pod_fields::STAND_IN_FOR)
    }

    /// Returns whether the pod has the [`JOB_TRACKING_FINALIZER`], which means that its Job has not counted it yet.
    pub fn is_tracked_by_job(self) -> bool {
        self.0.header.finalizers.iter().any(|finalizer| finalizer == JOB_TRACKING_FINALIZER)
    }

    /// Returns whether the pod's Ready condition is true.
    pub fn is_ready(self) -> bool {
        is_true(self.0, pod_fields::READY)
    }

    /// Returns when the pod became ready, in milliseconds since the Unix epoch, or `None` if it is not ready or its
    /// condition has no transition time.
    pub fn ready_since_ms(self) -> Option<i64> {
        parsed(self.0, pod_fields::READY_SINCE)
    }

    /// Returns the sum of the restart counts of the pod's containers.
    pub fn restarts(self) -> i64 {
        parsed(self.0, pod_fields::RESTARTS).unwrap_or(0)
    }

    /// Returns whether the pod's containers have restarted more than twice.
    pub fn is_crash_looping(self) -> bool {
        self.restarts() > MAX_HEALTHY_RESTARTS
    }

    /// Returns whether the pod has not started because the pull of an image fails, and is not being deleted.
    pub fn cannot_pull(self) -> bool {
        is_true(self.0, pod_fields::PULL_FAILED) && self.is_pending() && self.is_active()
    }

    /// Returns the pod's `controller.kubernetes.io/pod-deletion-cost`, which defaults to 0.
    pub fn deletion_cost(self) -> i64 {
        parsed(self.0, pod_fields::DELETION_COST).unwrap_or(0)
    }

    /// Returns the pod's primary IP address, which is empty until the kubelet reports one.
    pub fn pod_ip(self) -> &'a str {
        text(self.0, pod_fields::POD_IP)
    }

    /// Returns the pod's `status.podIPs`, separated by commas.
    pub fn pod_ips(self) -> &'a str {
        text(self.0, pod_fields::POD_IPS)
    }

    /// Iterates over the pod's IP addresses, the primary one first.
    pub fn addresses(self) -> impl Iterator<Item = &'a str> {
        let secondary = self.pod_ips().split(',').skip(1);
        std::iter::once(self.pod_ip()).chain(secondary).filter(|address| !address.is_empty())
    }

    /// Returns the pod's IP address in a family.
    pub fn address_in(self, family: IpFamily) -> Option<IpAddr> {
        self.addresses().filter_map(|address| address.parse().ok()).find(|address| IpFamily::of(*address) == family)
    }

    /// Returns whether the pod uses the network namespace of its node.
    pub fn uses_host_network(self) -> bool {
        is_true(self.0, pod_fields::HOST_NETWORK)
    }

    /// Returns the name of the pod's ServiceAccount.
    pub fn service_account_name(self) -> &'a str {
        text(self.0, pod_fields::SERVICE_ACCOUNT_NAME)
    }

    /// Returns the pod's `spec.schedulerName`.
    pub fn scheduler_name(self) -> &'a str {
        text(self.0, pod_fields::SCHEDULER_NAME)
    }

    /// Returns the node on which the pod has preempted other pods, if any.
    pub fn nominated_node(self) -> Option<&'a str> {
        non_empty(self.0, pod_fields::NOMINATED_NODE_NAME)
    }

    /// Returns whether scheduling gates keep the pod from being scheduled.
    pub fn has_scheduling_gates(self) -> bool {
        non_empty(self.0, pod_fields::SCHEDULING_GATES).is_some()
    }

    /// Returns the pod's priority, which defaults to 0.
    pub fn priority(self) -> i64 {
        parsed(self.0, pod_fields::PRIORITY).unwrap_or(0)
    }

    /// Returns the pod's CPU request in millicores.
    pub fn cpu_request_millis(self) -> i64 {
        parsed(self.0, pod_fields::CPU_REQUEST).unwrap_or(0)
    }

    /// Returns the pod's memory request in bytes.
    pub fn memory_request_bytes(self) -> i64 {
        parsed(self.0, pod_fields::MEMORY_REQUEST).unwrap_or(0)
    }

    /// Iterates over the names and amounts of the pod's requests other than CPU and memory.
    pub fn other_requests(self) -> impl Iterator<Item = (&'a str, i64)> {
        let pairs = text(self.0, pod_fields::OTHER_REQUESTS).split(',').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, amount)| (name, quantity::value(amount)))
    }

    /// Iterates over the pod's host ports, each as protocol, host address and port, such as `TCP/0.0.0.0/80`.
    pub fn host_ports(self) -> impl Iterator<Item = &'a str> {
        text(self.0, pod_fields::HOST_PORTS).split_terminator(',')
    }

    /// Iterates over the names of the PersistentVolumeClaims that the pod uses.
    pub fn claim_names(self) -> impl Iterator<Item = &'a str> {
        text(self.0, pod_fields::VOLUME_CLAIMS).split_terminator(',')
    }

    /// Returns whether the pod uses a PersistentVolumeClaim.
    pub fn has_claims(self) -> bool {
        self.claim_names().next().is_some()
    }

    /// Returns the pod's `podAffinity` and `podAntiAffinity` as a canonical JSON array, or `""` if it has neither.
    pub fn pod_affinity_json(self) -> &'a str {
        text(self.0, pod_fields::POD_AFFINITY)
    }

    /// Returns whether the pod has opted in to descheduling.
    pub fn allows_descheduling(self) -> bool {
        is_true(self.0, pod_fields::DESCHEDULE)
    }

    /// Returns whether the pod has opted in to running at most once.
    pub fn is_at_most_once(self) -> bool {
        is_true(self.0, pod_fields::AT_MOST_ONCE)
    }

    /// Returns the duration of the pod's fencing lease in seconds, if it runs under one.
    pub fn fencing_lease_seconds(self) -> Option<u64> {
        parsed(self.0, pod_fields::FENCING_LEASE_SECONDS)
    }

    /// Returns whether the pod's fencing lease has expired for good. Its processes have ended, so its volumes may be
    /// detached although its node still reports them as in use. The pod exists until they are.
    pub fn is_fenced(self) -> bool {
        is_true(self.0, pod_fields::FENCED) && self.fencing_lease_seconds().is_some()
    }

    /// Returns whether the pod is the mirror pod of a static pod.
    pub fn is_mirror(self) -> bool {
        non_empty(self.0, pod_fields::MIRROR).is_some()
    }

    /// Returns the UID by which the kubelet knows the pod. For a mirror pod, this is the UID of the static pod.
    pub fn uid_on_node(self) -> &'a str {
        self.0.header.fields.get(pod_fields::MIRROR).unwrap_or(&self.0.header.uid)
    }
}
