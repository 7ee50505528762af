//! Volume constraints for scheduling: on which nodes a pod's volumes exist or can be provisioned and attached, and
//! which pods hold its claims. Counterpart of the plugins VolumeBinding, VolumeRestrictions, VolumeZone and
//! NodeVolumeLimits.
//!
//! **Invariant:** a pod is not bound before an external provisioner has made its volumes, because the provisioner may
//! reject the node. hactl's own provisioners accept every node that passes these filters, so their pods do not wait.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use objects::kinds::CLOUD_DRIVER;
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError, TypedApiObject, text};
use serde::Deserialize;
use serde_json::Value;
use state::resource::{CSI_CAPACITIES, CSI_DRIVERS, CSI_NODES};
use state::{Key, Precondition, Record, State, StringMap};

use super::cache::SchedulerCache;
use super::node::NodeInfo;
use crate::node::placement;
use crate::object::header::{
    AttachmentHeader, ClaimHeader, CsiDriverHeader, CsiNodeHeader, StorageCapacityHeader, VolumeHeader,
};
use crate::object::{query, record, write};
use crate::storage::{self, CandidatePersistentVolume, EphemeralVolume, SELECTED_NODE, SharingMode, csi};
use crate::{ReconcileContext, WriteBatch};

/// The labels that confine a PersistentVolume to zones or regions, each with the node label that also satisfies it.
const ZONE_LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", placement::ZONE),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
    (placement::ZONE, placement::ZONE),
];

/// A PersistentVolumeClaim of a pod that is being scheduled, with the volumes that could satisfy it.
pub struct SchedulerVolumeClaim<'a> {
    state: &'a State,
    key: Key,
    current: &'a Record,
    object: TypedApiObject<PersistentVolumeClaim>,
    /// The claim's bound volume, or the volumes that could be bound to it.
    candidates: Vec<CandidatePersistentVolume<'a>>,
    is_bound: bool,
    /// The bound volume, if an external driver attaches it.
    attachable: Option<csi::CsiVolume>,
    /// The StorageClass that would provision a volume for the claim, if any.
    provisioning_class: Option<StorageClass>,
    /// The topology segments with room for the claim, or `None` if capacity does not restrict it.
    capacity: Option<TopologySegments>,
}

/// The part of a CSIStorageCapacity that is not in its header.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CapacityView {
    /// The label selector of the nodes that have the capacity. Without it, no node has.
    node_topology: Option<Value>,
}

/// The node selectors of CSIStorageCapacity objects. There may be one for each node, so they are indexed by a label
/// that they require.
#[derive(Default)]
struct TopologySegments {
    by_label: BTreeMap<String, BTreeMap<String, Vec<LabelSelector>>>,
    others: Vec<LabelSelector>,
}

impl TopologySegments {
    /// Returns the segments with room for a claim, or `None` if the driver of its class reports no capacity.
    fn with_room_for(state: &State, claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<Self> {
        let driver = state.get(&CSI_DRIVERS.key("", &class.provisioner))?;
        if !CsiDriverHeader::new(driver).reports_capacity() {
            return None;
        }

        let name = text(&class.metadata.name);
        let bytes = storage::requested_bytes(claim);
        let mut segments = Self::default();
        for (_, capacity) in state.list(CSI_CAPACITIES, None) {
            if !StorageCapacityHeader::new(capacity).fits(name, bytes) {
                continue;
            }
            // An unreadable object offers no capacity.
            let Some(CapacityView { node_topology: Some(topology) }) = record::typed(capacity) else { continue };
            let selector = LabelSelector::from_stored(&topology);
            let label = selector.required_labels().first().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            match label {
                Some((key, value)) => {
                    segments.by_label.entry(key).or_default().entry(value).or_default().push(selector)
                }
                None => segments.others.push(selector),
            }
        }
        Some(segments)
    }

    fn contains(&self, node: &StringMap) -> bool {
        let indexed = self.by_label.iter().filter_map(|(key, values)| values.get(node.get(key)?)).flatten();
        indexed.chain(&self.others).any(|selector| query::matches(selector, node))
    }
}

/// The reason why a pod's PersistentVolumeClaim cannot be used on any node now. The variants contain its name.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The claim does not exist.
    #[error("persistentvolumeclaim {0:?} not found")]
    NotFound(String),
    /// The claim of an ephemeral volume does not exist yet.
    #[error("waiting for ephemeral volume controller to create the persistentvolumeclaim {0:?}")]
    NotCreated(String),
    /// Another claim has the name that an ephemeral volume needs.
    #[error(transparent)]
    Foreign(#[from] storage::ForeignEphemeralClaim),
    /// The claim has a deletion timestamp.
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    Terminating(String),
    /// The claim has lost the volume with the second name.
    #[error("persistentvolumeclaim {0:?} bound to non-existent persistentvolume {1:?}")]
    Lost(String, String),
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
    InUse(SharingMode),
    /// The volume was detached from the node, which has not unmounted it yet.
    StaleMount,
    /// The node affinity of the claim's bound volume does not match the node.
    NodeAffinityMismatch,
    /// The zone or region labels of the claim's bound volume do not match the node.
    ZoneMismatch,
    /// No volume for the claim is available or can be provisioned on the node.
    NoVolume,
    /// The CSI driver reports too little capacity for the node.
    NoCapacity,
    /// The node would exceed its limit of attached disks.
    TooManyDisks,
}

/// Checks that the claims of a pod's ephemeral volumes exist and belong to it.
///
/// # Errors
/// Returns the reason why the pod cannot be scheduled on any node now.
pub fn check_ephemeral_claims(state: &State, pod: &Record, volumes: &[EphemeralVolume]) -> Result<(), ClaimError> {
    for EphemeralVolume { claim: key, .. } in volumes {
        let claim = state.get(key).ok_or_else(|| ClaimError::NotCreated(key.name.clone()))?;
        storage::check_ephemeral_owner(pod, key, claim)?;
    }
    Ok(())
}

impl<'a> SchedulerVolumeClaim<'a> {
    /// Reads a claim and finds its bound volume or candidate volumes.
    ///
    /// # Errors
    /// Returns the reason why a pod with this claim cannot be scheduled on any node now.
    pub fn read(state: &'a State, key: &Key, is_used: bool) -> Result<Self, ClaimError> {
        let current = state.get(key).ok_or_else(|| ClaimError::NotFound(key.name.clone()))?;
        let malformed = |error| ClaimError::Malformed(key.name.clone(), error);
        let object: TypedApiObject<PersistentVolumeClaim> = record::read(current).map_err(malformed)?;
        if object.status.as_ref().is_some_and(|status| text(&status.phase) == "Lost") {
            return Err(ClaimError::Lost(key.name.clone(), storage::named_volume(&object).to_owned()));
        }
        if current.header.deletion_ms != 0 {
            return Err(ClaimError::Terminating(key.name.clone()));
        }
        let bound = storage::volume_of(current).and_then(|key| {
            let record = state.get(&key)?;
            Some((state.by_uid(&record.header.uid)?, &**record))
        });
        let is_bound = bound.is_some();
        let external = bound.map_or(Ok(None), |(_, volume)| csi::CsiVolume::from_record(volume)).map_err(malformed)?;
        let attachable = external.filter(|volume| volume.requires_attach(state));
        let has_selected_node = !storage::selected_node(&object).is_empty();
        let candidates = match bound {
            Some((key, record)) => {
                vec![CandidatePersistentVolume { key, record, volume: record::read(record).map_err(malformed)? }]
            }
            None if !storage::waits_for_consumer(state, &object) => return Err(ClaimError::Unbound),
            None if has_selected_node => Vec::new(),
            None if is_used => return Err(ClaimError::BeingBound(key.name.clone())),
            None => storage::candidate_volumes(state, key, &object),
        };
        // Without a class that can provision, only existing volumes are considered. The volume controller says why.
        let has_reserved_volume = candidates.iter().any(CandidatePersistentVolume::is_reserved);
        let provisioning_class =
            if has_reserved_volume { None } else { storage::provisioning_class(state, &object).ok() };
        // Once provisioning has begun, the reported capacity may already exclude this volume.
        let capacity = match &provisioning_class {
            Some(class) if !has_selected_node => TopologySegments::with_room_for(state, &object, class),
            Some(_) | None => None,
        };
        Ok(Self {
            state,
            key: key.clone(),
            current,
            object,
            candidates,
            is_bound,
            attachable,
            provisioning_class,
            capacity,
        })
    }

    /// Returns whether the volume was taken from a node that has yet to unmount it. Attaching it again would let the
    /// writes of that mount through. Once a pod is bound, the node lists the volume for that pod too.
    fn has_stale_mount(&self, cluster: &SchedulerCache, node: &NodeInfo) -> bool {
        let Some(volume) = &self.attachable else { return false };
        node.properties.volumes_in_use.contains(&volume.unique_name())
            && self.state.get(&volume.attachment_key(&node.name)).is_none_or(|one| one.header.deletion_ms != 0)
            && cluster.nodes_using_claim(&self.key).all(|holder| holder != node.name)
    }

    /// Returns why no volume can be provisioned for the claim on a node, if that is so.
    fn provisioning_conflict(&self, node: &NodeInfo) -> Option<VolumeNodeConflict> {
        let labels = &node.properties.labels;
        if self.is_bound {
            Some(VolumeNodeConflict::NodeAffinityMismatch)
        } else if !["", node.name.as_str()].contains(&storage::selected_node(&self.object))
            || !self.provisioning_class.as_ref().is_some_and(|class| storage::can_provision_on(class, labels))
        {
            Some(VolumeNodeConflict::NoVolume)
        } else {
            let has_room = self.capacity.as_ref().is_none_or(|segments| segments.contains(labels));
            if has_room { None } else { Some(VolumeNodeConflict::NoCapacity) }
        }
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
    let node = &cluster.nodes[node];
    let mut chosen = Vec::<Option<&CandidatePersistentVolume<'_>>>::new();
    let labels = &node.properties.labels;
    let mut by_driver = BTreeMap::<&str, Vec<&SchedulerVolumeClaim<'_>>>::new();
    for claim in claims {
        let sharing = SharingMode::from_claim(&claim.object);
        if !cluster.nodes_using_claim(&claim.key).all(|holder| sharing.allows(holder, &node.name)) {
            return Err((&claim.key.name, VolumeNodeConflict::InUse(sharing)));
        }
        if claim.has_stale_mount(cluster, node) {
            return Err((&claim.key.name, VolumeNodeConflict::StaleMount));
        }
        let mut free =
            claim.candidates.iter().filter(|candidate| chosen.iter().flatten().all(|other| other.key != candidate.key));
        let found =
            free.find(|candidate| placement::selects(storage::required_nodes(&candidate.volume), &node.name, labels));
        let driver = match found {
            Some(found) if claim.is_bound && !is_in_zone(&found.record.header.labels, labels) => {
                return Err((&claim.key.name, VolumeNodeConflict::ZoneMismatch));
            }
            Some(found) => found.volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|source| &source.driver),
            None => match claim.provisioning_conflict(node) {
                Some(conflict) => return Err((&claim.key.name, conflict)),
                None => claim.provisioning_class.as_ref().map(|class| &class.provisioner),
            },
        };
        if let Some(driver) = driver {
            by_driver.entry(driver).or_default().push(claim);
        }
        chosen.push(found);
    }
    for (driver, added) in by_driver {
        let Some(&first) = added.first() else { continue };
        let is_within_limit = match driver {
            CLOUD_DRIVER => is_within_disk_limit(node, claims),
            _ => is_within_driver_limit(first.state, node, driver, &added),
        };
        if !is_within_limit {
            return Err((&first.key.name, VolumeNodeConflict::TooManyDisks));
        }
    }
    Ok(chosen)
}

/// Returns whether a node is in the zones and regions of a volume's labels. A node without such labels is in all.
pub fn is_in_zone(volume: &StringMap, node: &StringMap) -> bool {
    let is_met = |(label, stable): &(&str, &str)| {
        let actual = node.get(label).or_else(|| node.get(stable));
        volume.get(label).is_none_or(|allowed| allowed.split("__").any(|zone| Some(zone) == actual))
    };
    ZONE_LABELS.iter().all(is_met) || !ZONE_LABELS.iter().any(|(label, _)| node.contains_key(label))
}

/// Returns whether the node stays within its disk limit with these claims. Every claim counts as a disk, as nearly all
/// are in a cloud.
fn is_within_disk_limit(node: &NodeInfo, claims: &[SchedulerVolumeClaim<'_>]) -> bool {
    let all = node.pods.iter().flat_map(|pod| &pod.request.claims).chain(claims.iter().map(|claim| &claim.key));
    let most = node.properties.labels.get(storage::MAX_DISKS_LABEL).and_then(|most| most.parse::<usize>().ok());
    most.is_none_or(|most| BTreeSet::from_iter(all).len() <= most)
}

/// Returns whether the node stays within the limit in its CSINode with these claims of a driver. The volumes of its
/// pods count, and so do those that are not detached yet.
fn is_within_driver_limit(state: &State, node: &NodeInfo, driver: &str, added: &[&SchedulerVolumeClaim<'_>]) -> bool {
    let registered = state.get(&CSI_NODES.key("", &node.name));
    let Some(limit) = registered.and_then(|node| CsiNodeHeader::new(node).volume_limit(driver)) else { return true };
    let identity = |key: &Key, claim: &Record| storage::volume_of(claim).unwrap_or_else(|| key.clone());
    let attachments =
        csi::attachments_of_node(state, &node.name).into_iter().map(|(_, one)| AttachmentHeader::new(one));
    let attached = attachments.filter(|attachment| attachment.driver() == driver);
    let mut volumes = BTreeSet::from_iter(attached.map(|attachment| storage::volume_key(attachment.volume_name())));
    for key in node.pods.iter().flat_map(|pod| &pod.request.claims) {
        let Some(claim) = state.get(key) else { continue };
        let is_of_driver = match storage::volume_of(claim) {
            Some(volume) => state.get(&volume).is_some_and(|volume| VolumeHeader::new(volume).driver() == driver),
            None => storage::class_of(state, ClaimHeader::new(claim).storage_class())
                .is_ok_and(|one| one.provisioner == driver),
        };
        if is_of_driver {
            volumes.insert(identity(key, claim));
        }
    }
    let before = volumes.len();
    volumes.extend(added.iter().map(|claim| identity(&claim.key, claim.current)));
    volumes.len() <= limit.max(before)
}

/// The changes to the unbound claims of a pod that has been given a node.
#[derive(Default)]
pub struct VolumeBindings {
    /// The writes, with the precondition that no claim has changed.
    pub writes: WriteBatch,
    /// Whether the pod must stay unbound until its volumes are provisioned.
    pub is_pending: bool,
}

/// Reserves a volume or selects the node for each unbound claim. The pod must have passed the filters on the node.
pub fn bind(
    claims: &[SchedulerVolumeClaim<'_>],
    cluster: &SchedulerCache,
    node: usize,
    cx: &ReconcileContext,
) -> VolumeBindings {
    let mut bindings = VolumeBindings::default();
    for (claim, candidate) in claims.iter().zip(choose(claims, cluster, node).unwrap_or_default()) {
        let update = match candidate {
            Some(_) if claim.is_bound => None,
            Some(candidate) => candidate.bind_to(&claim.object, cx),
            None => {
                bindings.is_pending |=
                    claim.provisioning_class.as_ref().is_some_and(|class| csi::is_external(&class.provisioner));
                let mut object = claim.object.clone();
                typed::set_annotation(&mut object.edit().metadata, SELECTED_NODE, cluster.nodes[node].name.as_str());
                object.changed().and_then(|object| write::update(&claim.key, claim.current, &object, cx))
            }
        };
        let unchanged = Precondition::revision(claim.key.clone(), claim.current.revision);
        bindings.writes = bindings.writes.require(unchanged).and(update);
    }
    bindings
}
