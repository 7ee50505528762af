//! Turns the result of the simulation into an outcome for each pod, and finds out why a pod has not moved.
//!
//! **Invariant:** a replacement that the simulation has bound to a surviving node takes precedence over every rule
//! here, except for the attachment of its volume, which follows the binding.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Taint};
use objects::typed::{items, text};
use state::resource::{DEPLOYMENTS, JOBS, NODES, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS};
use state::{Key, Record, Resource, State};

use super::simulation::HORIZON_MS;
use super::{AffectedPod, PodOutcome, PodPrediction, ReplacementProgress};
use crate::failover::fence::{self, lease};
use crate::failover::health::taints::{self, UNREACHABLE};
use crate::failover::replica::facts::{self, TaintedPod};
use crate::failover::replica::fate::Anchor;
use crate::failover::replica::{self, can_overlap};
use crate::failover::{outage, timing};
use crate::node::placement;
use crate::object::header::{AttachmentHeader, NodeHeader, PodHeader};
use crate::object::{json, query, record};
use crate::scheduler::{self, UnschedulableMessage, WorkloadView};
use crate::storage;
use crate::storage::csi::{self, CsiVolume};

/// An outcome with its reason.
type Verdict = (PodOutcome, &'static str);

const ON_FAILED_NODE: &str = "Its replacement is assigned to a failed node again, by spec.nodeName or by tolerations.";
const UNFENCED: Verdict =
    (PodOutcome::WaitsForNode, "It runs at most once, but moves only when the node is known to be off.");
const NOT_OPTED_IN: Verdict = (
    PodOutcome::WaitsForNode,
    "A StatefulSet pod or a ReadWriteOnce claim moves only when the node is known to be off. \
     For automatic failover, opt in with hactl.io/at-most-once and recreate the pod; \
     see docs/guides/volume-failover.md.",
);
const EVICTIONS_HALTED: Verdict = (PodOutcome::WaitsForNode, "It is not evicted, because too few nodes remain Ready.");
const STILL_ATTACHED: Verdict =
    (PodOutcome::WaitsForNode, "Its CSI volume stays attached to the node until that is known to be off.");

/// The kind of a pod's controller.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ControllerKind {
    /// The pod has no controller, or it no longer exists.
    None,
    ReplicaSet,
    StatefulSet,
    DaemonSet,
    Job,
    /// A controller that is not built in, such as an operator.
    Custom,
}

/// The properties that all pods of one controller share. They are read once, from one of the pods.
struct WorkloadProperties {
    /// The kind and name that users know, such as `Deployment/web`.
    name: String,
    kind: ControllerKind,
    /// Whether the pods stay on an unreachable node for longer than the simulation runs.
    tolerates_failure: bool,
    /// Whether the workload is a Job that replaces a pod only after it has stopped.
    awaits_termination: bool,
    /// Whether the pod template names a failed node.
    names_failed_node: bool,
}

impl WorkloadProperties {
    fn read(state: &State, failed: &BTreeSet<&str>, pod: &Record) -> Self {
        let controller = |object: &Record| {
            let key = state.by_uid(query::controller_of(object)?)?;
            Some((key, &**state.get(key)?))
        };
        let object = record::decode_or_skip::<Pod>(pod);
        let owner = controller(pod);
        let mut references = object.iter().flat_map(|pod| items(&pod.metadata.owner_references));
        let reference = references.find(|reference| reference.controller == Some(true));
        let is = |resource: Resource<'_>| owner.is_some_and(|(key, _)| Resource::of(key) == resource);
        let kind = match reference {
            Some(reference) if reference.kind == "DaemonSet" => ControllerKind::DaemonSet,
            _ if owner.is_none() => ControllerKind::None,
            _ if is(REPLICA_SETS) || is(REPLICATION_CONTROLLERS) => ControllerKind::ReplicaSet,
            _ if is(STATEFUL_SETS) => ControllerKind::StatefulSet,
            _ if is(JOBS) => ControllerKind::Job,
            _ => ControllerKind::Custom,
        };
        let name = match owner.and_then(|(_, owner)| controller(owner)) {
            Some((key, _)) if Resource::of(key) == DEPLOYMENTS => format!("Deployment/{}", key.name),
            _ => reference.map(|reference| format!("{}/{}", reference.kind, reference.name)).unwrap_or_default(),
        };
        let taint = Taint { key: UNREACHABLE.to_owned(), effect: "NoExecute".to_owned(), ..Taint::default() };
        // As in the node lifecycle controller, an unreadable pod stays.
        let spec = object.map(|pod| pod.spec.unwrap_or_default());
        let toleration_ms = spec.and_then(|spec| taints::toleration(&spec, &taint)).map(timing::millis);

        // These fields only explain why a pod is not replaced, so an unreadable workload may lack them.
        let workload = match owner {
            Some((_, owner)) if kind != ControllerKind::Custom => WorkloadView::read(owner),
            _ => None,
        };
        let named_node = workload.as_ref().and_then(WorkloadView::node_name);
        Self {
            name,
            kind,
            tolerates_failure: toleration_ms.is_none_or(|ms| ms >= HORIZON_MS),
            awaits_termination: kind == ControllerKind::Job && owner.is_some_and(|(_, job)| awaits_termination(job)),
            names_failed_node: named_node.is_some_and(|node| failed.contains(node)),
        }
    }
}

/// Returns whether a Job replaces a pod only after it has stopped.
fn awaits_termination(job: &Record) -> bool {
    let spec = record::decode_or_skip::<Job>(job).and_then(|job| job.spec);
    spec.is_some_and(|spec| text(&spec.pod_replacement_policy) == "Failed")
}

/// Decides the outcomes of pods, from the state before the failure.
pub struct OutcomeClassifier<'a> {
    state: &'a State,
    failed: &'a BTreeSet<&'a str>,
    has_quorum: bool,
    /// Whether the eviction limiter releases none of the failed nodes.
    pub are_evictions_halted: bool,
    /// Whether no pod gets a stand-in either.
    pub are_stand_ins_halted: bool,
    /// The properties of each workload, by the UID of the controller or else of the pod.
    workloads: BTreeMap<&'a str, WorkloadProperties>,
    /// Whether a surviving node can access a volume, by the volume's node affinity and labels.
    accessible: BTreeMap<String, bool>,
}

impl<'a> OutcomeClassifier<'a> {
    /// Creates a classifier for the failure of these nodes.
    pub fn new(state: &'a State, failed: &'a BTreeSet<&'a str>, has_quorum: bool) -> Self {
        let workloads = BTreeMap::new();
        let accessible = BTreeMap::new();
        Self {
            state,
            failed,
            has_quorum,
            are_evictions_halted: false,
            are_stand_ins_halted: false,
            workloads,
            accessible,
        }
    }

    /// Returns whether nothing but the scheduler stands between a pod and its replacement.
    pub fn is_replaced(&mut self, pod: &AffectedPod<'a>) -> bool {
        !pod.is_preempted && self.obstacle(pod.key, pod.record).is_none()
    }

    /// Returns the prediction for a pod.
    pub fn predict(&mut self, pod: &AffectedPod<'a>) -> PodPrediction {
        let mut to = None;
        let mut after = None;
        let verdict = match &pod.replacement {
            ReplacementProgress::Bound { .. } if self.stays_attached(pod.key, pod.record) => Some(STILL_ATTACHED),
            ReplacementProgress::Bound { node, after_seconds } if !self.failed.contains(node.as_str()) => {
                to = Some(node.clone());
                after = *after_seconds;
                Some((PodOutcome::Moves, "Its controller replaces it."))
            }
            _ if pod.is_preempted => None,
            _ => self.obstacle(pod.key, pod.record),
        };
        let state = self.state;
        let workload = self.workload(pod.record);
        let (mut outcome, mut reason) = match verdict {
            Some((outcome, reason)) => (outcome, reason.to_owned()),
            None => explain_progress(&pod.replacement, workload.kind),
        };
        if pod.is_preempted {
            outcome = PodOutcome::Preempted;
            reason = format!("A pod with a higher priority evicts it. {reason}");
        } else if verdict == Some(UNFENCED)
            && let Err(volume) = fence::check_pod(state, pod.key, pod.record)
        {
            reason = format!("{reason} Its {volume}.");
        } else if (after.is_some() || verdict == Some(EVICTIONS_HALTED))
            && let Err(cause) = replica::check_overlap(state, pod.key, pod.record)
        {
            reason = format!("{reason} {}.", cause.explain());
        }
        PodPrediction {
            namespace: pod.key.namespace.clone(),
            name: pod.key.name.clone(),
            node: pod.record.header.node.clone(),
            owner: workload.name.clone(),
            outcome,
            to,
            after_seconds: after,
            pulls: Vec::new(),
            reason,
        }
    }

    fn workload(&mut self, pod: &'a Record) -> &WorkloadProperties {
        let state = self.state;
        let failed = self.failed;
        let uid = query::controller_of(pod).unwrap_or(&pod.header.uid);
        self.workloads.entry(uid).or_insert_with(|| WorkloadProperties::read(state, failed, pod))
    }

    /// Returns what keeps a pod on a failed node from moving, however much room the other nodes have.
    fn obstacle(&mut self, key: &Key, pod: &'a Record) -> Option<Verdict> {
        use PodOutcome::{DoesNotFit, Lost, NoQuorum, NodeBound, PinnedByVolume, WaitsForNode};
        let &WorkloadProperties { kind, tolerates_failure, awaits_termination, names_failed_node, .. } =
            self.workload(pod);
        let state = self.state;
        let header = PodHeader::new(pod);
        let anchor = TaintedPod::read(key, pod).and_then(|pod| facts::anchor(state, &pod));
        match anchor {
            Some(Anchor::StaticPod) => return Some((NodeBound, "A static pod runs only on its own node.")),
            Some(Anchor::DaemonSet) => return Some((NodeBound, "A DaemonSet pod runs only on its own node.")),
            None if placement::is_bound_by_operator(state, pod) => {
                return Some((NodeBound, "Its operator has created it for this node."));
            }
            Some(Anchor::LocalVolume) | None => {}
        }
        Some(if !self.has_quorum {
            (NoQuorum, "The masters cannot replace it without quorum.")
        } else if anchor == Some(Anchor::LocalVolume) {
            (PinnedByVolume, "Its volume is on the failed node. It resumes when the node returns.")
        } else if tolerates_failure {
            (WaitsForNode, "It tolerates an unreachable node for an hour or longer, so it is not evicted.")
        } else if self.are_stand_ins_halted || (self.are_evictions_halted && !can_overlap(state, key, pod)) {
            EVICTIONS_HALTED
        } else if kind == ControllerKind::None {
            (Lost, "It is evicted, and it has no controller that would replace it.")
        } else if self.has_inaccessible_volume(key, pod) {
            (PinnedByVolume, "No surviving node can access its volume.")
        } else if kind == ControllerKind::Custom {
            (WaitsForNode, "It is evicted and stays Terminating. Whether its controller replaces it is unknown.")
        } else if names_failed_node {
            (DoesNotFit, ON_FAILED_NODE)
        } else if header.is_at_most_once()
            && (lease::duration(pod).is_none() || fence::check_pod(state, key, pod).is_err())
        {
            UNFENCED
        } else if header.is_at_most_once() && fence::is_detach_blocked(state, key, pod) {
            (WaitsForNode, "A pod without a fencing lease keeps its volume attached to the failed node.")
        } else if (kind == ControllerKind::StatefulSet || header.has_claims())
            && outage::needs_confirmed_stop(state, key, pod)
        {
            NOT_OPTED_IN
        } else if awaits_termination && header.fencing_lease_seconds().is_none() {
            (WaitsForNode, "With podReplacementPolicy Failed, it is replaced only when the node is known to be off.")
        } else if self.stays_attached(key, pod) {
            STILL_ATTACHED
        } else {
            return None;
        })
    }

    /// Returns whether no surviving node can access one of the pod's volumes, as with a disk in a failed zone.
    fn has_inaccessible_volume(&mut self, key: &Key, pod: &Record) -> bool {
        let state = self.state;
        let failed = self.failed;
        inherited_volumes(state, key, pod).into_iter().any(|(_, volume)| {
            // A damaged volume is reported by the scheduler.
            let Some(decoded) = record::decode_or_skip::<PersistentVolume>(volume) else { return false };
            let selector = storage::required_nodes(&decoded);
            let zones = &volume.header.labels;
            let is_accessible = || {
                state.list(NODES, None).any(|(key, node)| {
                    !failed.contains(key.name.as_str())
                        && NodeHeader::new(node).is_ready()
                        && placement::selects(selector, &key.name, &node.header.labels)
                        && scheduler::is_in_zone(zones, &node.header.labels)
                })
            };
            !*self.accessible.entry(format!("{selector:?} {zones:?}")).or_insert_with(is_accessible)
        })
    }

    /// Returns whether a volume of the pod can be attached to one node only, and is attached to a failed one.
    /// The volumes of a pod with a fencing lease are detached when that has expired.
    fn stays_attached(&self, key: &Key, pod: &Record) -> bool {
        if lease::duration(pod).is_some() {
            return false;
        }
        inherited_volumes(self.state, key, pod).into_iter().any(|(key, volume)| {
            let mut attachments = csi::attachments_of_volume(self.state, &key.name).into_iter();
            attachments.any(|(_, attachment)| self.failed.contains(AttachmentHeader::new(attachment).node()))
                && matches!(CsiVolume::from_record(volume), Ok(Some(volume)) if !volume.allows_multi_attach)
        })
    }
}

/// Returns the PersistentVolumes that a pod's replacement would use too, which excludes ephemeral ones.
fn inherited_volumes<'a>(state: &'a State, key: &Key, pod: &Record) -> Vec<(Key, &'a Record)> {
    let claims = storage::claims_of(&key.namespace, pod).filter(|claim| !storage::is_ephemeral(state, claim, pod));
    let volumes = claims.filter_map(|claim| storage::volume_of(state.get(&claim)?));
    volumes.filter_map(|key| state.get(&key).map(|volume| (key, &**volume))).collect()
}

/// Returns the outcome of a pod that could move, and whose replacement is not on a surviving node.
fn explain_progress(replacement: &ReplacementProgress, kind: ControllerKind) -> (PodOutcome, String) {
    let (outcome, reason) = match (replacement, kind) {
        (ReplacementProgress::Unschedulable(why), _) => {
            let filters = UnschedulableMessage::parse(why).without_preemption();
            return (PodOutcome::DoesNotFit, format!("Its replacement stays Pending: {}", json::truncated(&filters)));
        }
        (ReplacementProgress::Rejected(why), _) => {
            return (PodOutcome::DoesNotFit, format!("Its replacement is rejected: {}", json::truncated(why)));
        }
        (ReplacementProgress::Bound { .. }, _) => (PodOutcome::DoesNotFit, ON_FAILED_NODE),
        (ReplacementProgress::Pending, _) => {
            (PodOutcome::Moves, "It is replaced, but another scheduler or a scheduling gate decides if and where.")
        }
        (_, ControllerKind::None) => (PodOutcome::Lost, "It has no controller that would replace it."),
        (ReplacementProgress::NotSimulated, _) | (_, ControllerKind::DaemonSet | ControllerKind::Custom) => {
            (PodOutcome::Lost, "Its replacement was not simulated.")
        }
        (_, ControllerKind::StatefulSet) => {
            (PodOutcome::WaitsForNode, "Its StatefulSet replaces it only when the pods with lower ordinals are ready.")
        }
        (_, ControllerKind::Job) => {
            (PodOutcome::Lost, "Its Job does not replace it, for example because the eviction exceeds backoffLimit.")
        }
        (_, ControllerKind::ReplicaSet) => (PodOutcome::Lost, "Its controller does not replace it."),
    };
    (outcome, reason.to_owned())
}
