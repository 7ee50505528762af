//! Volume constraints for scheduling: on which nodes a pod's volumes exist or can be provisioned, and which pods hold
//! its claims.

use std::collections::BTreeSet;

use objects::kinds::CLOUD_DRIVER;
use objects::meta;
use serde_json::Value;
use state::{Command, Key, Precondition, Record, State};

use super::cache::SchedulerCache;
use super::node::NodeInfo;
use crate::node::placement;
use crate::object::{emit, json, record};
use crate::storage::{self, CandidateVolume, ClaimSharing, SELECTED_NODE};

/// A PersistentVolumeClaim of a pod that is being scheduled, with the volumes that could satisfy it.
pub struct SchedulingClaim<'a> {
    key: Key,
    current: &'a Record,
    object: Value,
    /// The claim's bound volume, or the volumes that could be bound to it.
    candidates: Vec<CandidateVolume<'a>>,
    is_bound: bool,
    /// The StorageClass that would provision a volume for the claim, if any.
    provisioning_class: Option<Value>,
}

/// The reason why a PersistentVolumeClaim cannot be used on a node.
#[derive(Clone, Copy)]
pub enum VolumeConflict {
    /// Another pod uses the claim, and its access mode forbids sharing with this pod.
    InUse(ClaimSharing),
    /// The node affinity of the claim's bound volume does not match the node.
    NodeAffinityMismatch,
    /// No volume for the claim is available or can be provisioned on the node.
    NoVolume,
    /// The node would exceed its limit of attached disks.
    TooManyDisks,
}

impl<'a> SchedulingClaim<'a> {
    /// Reads a claim and finds its bound volume or candidate volumes.
    ///
    /// # Errors
    /// Returns the reason why a pod with this claim cannot be scheduled on any node now.
    pub fn read(state: &'a State, key: &Key, is_used: bool) -> Result<Self, String> {
        let current = state.get(key).ok_or_else(|| format!("persistentvolumeclaim {:?} not found", key.name))?;
        if current.header.deletion_ms != 0 {
            return Err(format!("persistentvolumeclaim {:?} is being deleted", key.name));
        }
        let object = record::parse(current);
        let bound = storage::volume_of(current).and_then(|key| {
            let record = state.get(&key)?;
            Some(CandidateVolume { key: state.by_uid(&record.header.uid)?, record, volume: record::parse(record) })
        });
        let is_bound = bound.is_some();
        let candidates = match bound {
            Some(bound) => vec![bound],
            None if !storage::waits_for_consumer(state, &object) => {
                return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
            }
            // Another pod has just chosen its volume, or its node.
            None if is_used || !meta::annotation(&object, SELECTED_NODE).is_empty() => {
                return Err(format!("persistentvolumeclaim {:?} is being bound", key.name));
            }
            None => storage::candidate_volumes(state, key, &object),
        };
        let provisioning_class = storage::provisioning_class(state, &object)
            .ok()
            .filter(|_| !candidates.iter().any(CandidateVolume::is_reserved));
        Ok(Self { key: key.clone(), current, object, candidates, is_bound, provisioning_class })
    }
}

/// Selects a volume for each claim on a node. `None` means that a volume must be provisioned.
///
/// # Errors
/// Returns the name of the first claim that cannot be used on the node, and the reason.
pub fn choose<'a>(
    claims: &'a [SchedulingClaim<'a>],
    cluster: &SchedulerCache,
    node: usize,
) -> Result<Vec<Option<&'a CandidateVolume<'a>>>, (&'a str, VolumeConflict)> {
    let (node, mut chosen) = (&cluster.nodes[node], Vec::<Option<&CandidateVolume<'_>>>::new());
    for claim in claims {
        let sharing = ClaimSharing::from_claim(&claim.object);
        if !cluster.nodes_using_claim(&claim.key).all(|holder| sharing.allows(holder, &node.name)) {
            return Err((&claim.key.name, VolumeConflict::InUse(sharing)));
        }
        let mut free =
            claim.candidates.iter().filter(|candidate| chosen.iter().flatten().all(|other| other.key != candidate.key));
        let found = free.find(|candidate| {
            placement::selects(
                json::at(&candidate.volume, "spec.nodeAffinity.required"),
                &node.name,
                &node.properties.labels,
            )
        });
        if found.is_none()
            && !claim
                .provisioning_class
                .as_ref()
                .is_some_and(|class| storage::can_provision_on(class, &node.properties.labels))
        {
            return Err((
                &claim.key.name,
                if claim.is_bound { VolumeConflict::NodeAffinityMismatch } else { VolumeConflict::NoVolume },
            ));
        }
        let driver = found.map_or_else(
            || claim.provisioning_class.as_ref().map(|class| &class["provisioner"]),
            |candidate| Some(&candidate.volume["spec"]["csi"]["driver"]),
        );
        if driver.is_some_and(|driver| driver == CLOUD_DRIVER) && !is_within_disk_limit(node, claims) {
            return Err((&claim.key.name, VolumeConflict::TooManyDisks));
        }
        chosen.push(found);
    }
    Ok(chosen)
}

/// Returns whether the node stays within its disk limit with these claims. Every claim counts as a disk, as nearly all
/// are in a cloud.
fn is_within_disk_limit(node: &NodeInfo, claims: &[SchedulingClaim<'_>]) -> bool {
    let all = node.pods.iter().flat_map(|pod| &pod.request.claims).chain(claims.iter().map(|claim| &claim.key));
    let most = node.properties.labels.get(storage::MAX_DISKS_LABEL).and_then(|most| most.parse::<usize>().ok());
    most.is_none_or(|most| BTreeSet::from_iter(all).len() <= most)
}

/// Returns the operations that accompany a pod's binding for its unbound claims, with the precondition that no claim
/// has changed.
pub fn bind(claims: &[SchedulingClaim<'_>], cluster: &SchedulerCache, node: usize) -> Command {
    let mut all = Command::default();
    for (claim, candidate) in claims.iter().zip(choose(claims, cluster, node).unwrap_or_default()) {
        all.preconditions.push(Precondition::revision(claim.key.clone(), claim.current.revision));
        let more = match candidate {
            Some(candidate) => candidate.bind_to(&claim.object).filter(|_| !claim.is_bound),
            None => {
                let mut object = claim.object.clone();
                json::set_entry(
                    &mut object,
                    "metadata.annotations",
                    SELECTED_NODE,
                    cluster.nodes[node].name.as_str().into(),
                );
                emit::update(&claim.key, claim.current, &object)
            }
        };
        all = emit::combine(all, more);
    }
    all
}
