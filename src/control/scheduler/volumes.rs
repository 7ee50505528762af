//! Volume constraints for scheduling: on which nodes a pod's volumes exist or can be provisioned, and which pods hold
//! its claims.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use objects::kinds::CLOUD_DRIVER;
use objects::typed::{self, DecodeError, TypedApiObject};
use state::{Key, Precondition, Record, State};

use super::cache::SchedulerCache;
use super::node::NodeInfo;
use crate::node::placement;
use crate::object::{record, write};
use crate::storage::{self, CandidatePersistentVolume, SELECTED_NODE, VolumeClaimSharingMode};
use crate::{PreAdmissionWriteBatch, ReconcileContext};

/// A PersistentVolumeClaim of a pod that is being scheduled, with the volumes that could satisfy it.
pub struct SchedulerVolumeClaim<'a> {
    key: Key,
    current: &'a Record,
    object: TypedApiObject<PersistentVolumeClaim>,
    /// The claim's bound volume, or the volumes that could be bound to it.
    candidates: Vec<CandidatePersistentVolume<'a>>,
    is_bound: bool,
    /// The StorageClass that would provision a volume for the claim, if any.
    provisioning_class: Option<StorageClass>,
}

/// The reason why a pod's PersistentVolumeClaim cannot be used on any node now. The variants contain its name.
#[derive(Debug, thiserror::Error)]
pub enum UnusableVolumeClaimError {
    /// The claim does not exist.
    #[error("persistentvolumeclaim {0:?} not found")]
    NotFound(String),
    /// The claim has a deletion timestamp.
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    Terminating(String),
    /// The claim does not wait for a pod, and the PersistentVolume controller has not bound it yet.
    #[error("pod has unbound immediate PersistentVolumeClaims")]
    Unbound,
    /// Another pod has just chosen the claim's volume, or its node.
    #[error("persistentvolumeclaim {0:?} is being bound")]
    BeingBound(String),
    /// The record of the claim or of its volume is damaged.
    #[error("persistentvolumeclaim {0:?} or its volume {1}")]
    Malformed(String, DecodeError),
}

/// The reason why a PersistentVolumeClaim cannot be used on a node.
#[derive(Clone, Copy)]
pub enum VolumeNodeConflict {
    /// Another pod uses the claim, and its access mode forbids sharing with this pod.
    InUse(VolumeClaimSharingMode),
    /// The node affinity of the claim's bound volume does not match the node.
    NodeAffinityMismatch,
    /// No volume for the claim is available or can be provisioned on the node.
    NoVolume,
    /// The node would exceed its limit of attached disks.
    TooManyDisks,
}

impl<'a> SchedulerVolumeClaim<'a> {
    /// Reads a claim and finds its bound volume or candidate volumes.
    ///
    /// # Errors
    /// Returns the reason why a pod with this claim cannot be scheduled on any node now.
    pub fn read(state: &'a State, key: &Key, is_used: bool) -> Result<Self, UnusableVolumeClaimError> {
        let current = state.get(key).ok_or_else(|| UnusableVolumeClaimError::NotFound(key.name.clone()))?;
        if current.header.deletion_ms != 0 {
            return Err(UnusableVolumeClaimError::Terminating(key.name.clone()));
        }
        let malformed = |error| UnusableVolumeClaimError::Malformed(key.name.clone(), error);
        let object: TypedApiObject<PersistentVolumeClaim> = record::read(current).map_err(malformed)?;
        let bound = storage::volume_of(current).and_then(|key| {
            let record = state.get(&key)?;
            Some((state.by_uid(&record.header.uid)?, &**record))
        });
        let is_bound = bound.is_some();
        let has_selected_node = !storage::selected_node(&object).is_empty();
        let candidates = match bound {
            Some((key, record)) => {
                vec![CandidatePersistentVolume { key, record, volume: record::read(record).map_err(malformed)? }]
            }
            None if !storage::waits_for_consumer(state, &object) => return Err(UnusableVolumeClaimError::Unbound),
            None if is_used || has_selected_node => return Err(UnusableVolumeClaimError::BeingBound(key.name.clone())),
            None => storage::candidate_volumes(state, key, &object),
        };
        // Without a class that can provision, only existing volumes are considered. The volume controller says why.
        let provisioning_class = storage::provisioning_class(state, &object)
            .ok()
            .filter(|_| !candidates.iter().any(CandidatePersistentVolume::is_reserved));
        Ok(Self { key: key.clone(), current, object, candidates, is_bound, provisioning_class })
    }
}

/// Selects a volume for each claim on a node. `None` means that a volume must be provisioned.
///
/// # Errors
/// Returns the name of the first claim that cannot be used on the node, and the reason.
pub fn choose<'a>(
    claims: &'a [SchedulerVolumeClaim<'a>],
    cluster: &SchedulerCache,
    node: usize,
) -> Result<Vec<Option<&'a CandidatePersistentVolume<'a>>>, (&'a str, VolumeNodeConflict)> {
    let (node, mut chosen) = (&cluster.nodes[node], Vec::<Option<&CandidatePersistentVolume<'_>>>::new());
    for claim in claims {
        let sharing = VolumeClaimSharingMode::from_claim(&claim.object);
        if !cluster.nodes_using_claim(&claim.key).all(|holder| sharing.allows(holder, &node.name)) {
            return Err((&claim.key.name, VolumeNodeConflict::InUse(sharing)));
        }
        let mut free =
            claim.candidates.iter().filter(|candidate| chosen.iter().flatten().all(|other| other.key != candidate.key));
        let found = free.find(|candidate| {
            placement::selects(storage::required_nodes(&candidate.volume), &node.name, &node.properties.labels)
        });
        if found.is_none()
            && !claim
                .provisioning_class
                .as_ref()
                .is_some_and(|class| storage::can_provision_on(class, &node.properties.labels))
        {
            return Err((
                &claim.key.name,
                if claim.is_bound { VolumeNodeConflict::NodeAffinityMismatch } else { VolumeNodeConflict::NoVolume },
            ));
        }
        let driver = match found {
            Some(candidate) => candidate.volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|csi| &csi.driver),
            None => claim.provisioning_class.as_ref().map(|class| &class.provisioner),
        };
        if driver.is_some_and(|driver| driver == CLOUD_DRIVER) && !is_within_disk_limit(node, claims) {
            return Err((&claim.key.name, VolumeNodeConflict::TooManyDisks));
        }
        chosen.push(found);
    }
    Ok(chosen)
}

/// Returns whether the node stays within its disk limit with these claims. Every claim counts as a disk, as nearly all
/// are in a cloud.
fn is_within_disk_limit(node: &NodeInfo, claims: &[SchedulerVolumeClaim<'_>]) -> bool {
    let all = node.pods.iter().flat_map(|pod| &pod.request.claims).chain(claims.iter().map(|claim| &claim.key));
    let most = node.properties.labels.get(storage::MAX_DISKS_LABEL).and_then(|most| most.parse::<usize>().ok());
    most.is_none_or(|most| BTreeSet::from_iter(all).len() <= most)
}

/// Returns the writes that accompany a pod's binding for its unbound claims, with the precondition that no claim has
/// changed. The pod must have passed the filters on the node.
pub fn bind(
    claims: &[SchedulerVolumeClaim<'_>],
    cluster: &SchedulerCache,
    node: usize,
    cx: &ReconcileContext,
) -> PreAdmissionWriteBatch {
    let mut writes = PreAdmissionWriteBatch::default();
    for (claim, candidate) in claims.iter().zip(choose(claims, cluster, node).unwrap_or_default()) {
        let update = match candidate {
            Some(_) if claim.is_bound => None,
            Some(candidate) => candidate.bind_to(&claim.object, cx),
            None => {
                let mut object = claim.object.clone();
                typed::set_annotation(&mut object.edit().metadata, SELECTED_NODE, cluster.nodes[node].name.as_str());
                write::update(&claim.key, claim.current, &object.to_json(), cx)
            }
        };
        writes = writes.require(Precondition::revision(claim.key.clone(), claim.current.revision)).and(update);
    }
    writes
}
