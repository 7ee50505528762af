//! Dynamic provisioning of local directories and Docker driver volumes. This module manages only the PersistentVolume
//! objects; a node creates the storage when a pod first needs it.
//!
//! ```text
//! claim ─▶ reserved volume ─▶ bound
//! claim gone ─(policy Delete)─▶ volume deleted, labelled for a node ─▶ data removed ─▶ gone
//! ```
//!
//! **Invariant:** data is removed only for a volume that hactl provisioned, whose reclaim policy is Delete and whose
//! claim is gone. It is never removed merely because a PersistentVolume object is missing.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use objects::kinds::{LOCAL_DRIVER, RECLAIM, builtin};
use objects::typed::{self, DecodeError, TypedApiObject, TypedJson as _, text};
use state::resource::{NODES, VOLUMES};
use state::{Key, Precondition, Record, State};

use crate::admission::WriteAdmissionError;
use crate::node::placement;
use crate::object::header::NodeHeader;
use crate::object::{json, record, write};
use crate::storage::{self, PROVISIONED_BY, SELECTED_NODE, STORAGE};
use crate::{ReconcileContext, WriteBatch};

/// StorageClass parameter that says that the driver exposes the same volume on every node.
const SHARED: &str = "shared";

/// The reason why a volume cannot be provisioned now. The claim stays pending and is reconciled again.
#[derive(Debug, thiserror::Error)]
pub enum VolumeProvisioningError {
    /// No ready, untainted node is in the topology of the StorageClass.
    #[error("no eligible node is ready")]
    NoNode,
    /// The write path rejected the PersistentVolume.
    #[error(transparent)]
    Rejected(WriteAdmissionError),
}

/// Returns the name of the PersistentVolume that is provisioned for the claim with this UID.
pub fn volume_name(claim: &str) -> String {
    format!("pvc-{claim}")
}

fn ready_nodes(state: &State) -> impl Iterator<Item = (&Key, &std::sync::Arc<Record>)> {
    state.list(NODES, None).filter(|(_, node)| NodeHeader::new(node).is_ready())
}

/// Returns the intent that creates a PersistentVolume reserved for the claim.
///
/// # Errors
/// Fails if no node is eligible or admission has rejected the volume.
pub fn provision_volume(
    state: &State,
    (key, claim): (&Key, &PersistentVolumeClaim),
    class: &StorageClass,
    cx: &mut ReconcileContext,
) -> Result<WriteBatch, VolumeProvisioningError> {
    if let Some(rejected) = cx.rejected_create(VOLUMES) {
        return Err(VolumeProvisioningError::Rejected(rejected.clone()));
    }
    let name = volume_name(text(&claim.metadata.uid));
    let node = match storage::selected_node(claim) {
        "" => {
            let is_open = |node: &Record| {
                NodeHeader::new(node).taints().is_empty() && storage::can_provision_on(class, &node.header.labels)
            };
            let nodes = ready_nodes(state).filter(|(_, node)| is_open(node)).map(|(key, _)| key.name.as_str());
            nodes
                .max_by_key(|node| json::fnv32(format!("{node}{name}").as_bytes()))
                .ok_or(VolumeProvisioningError::NoNode)?
        }
        node => node,
    };
    let mut attributes = class.parameters.clone().unwrap_or_default();
    let is_shared =
        attributes.remove(SHARED).is_some_and(|shared| shared == "true") && class.provisioner != LOCAL_DRIVER;
    attributes.values_mut().for_each(|value| *value = value.replace("${pv.name}", &name));
    let source = CSIPersistentVolumeSource {
        volume_handle: name,
        volume_attributes: (!attributes.is_empty()).then_some(attributes),
        ..CSIPersistentVolumeSource::default()
    };
    let affinity = if is_shared {
        None
    } else {
        Some(VolumeNodeAffinity { required: Some(placement::single_node_selector(node)) })
    };
    let mut volume = new_volume(claim, class, source, affinity);
    typed::set_annotation(&mut volume.metadata, SELECTED_NODE, node);
    Ok(create_volume((key, claim), &volume, cx))
}

/// Returns a new PersistentVolume for a claim, with the fields common to all provisioners. The driver of `source` is
/// set to the provisioner of the class.
pub fn new_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    source: CSIPersistentVolumeSource,
    node_affinity: Option<VolumeNodeAffinity>,
) -> PersistentVolume {
    let mut metadata = typed::named("", &volume_name(text(&claim.metadata.uid)));
    typed::set_annotation(&mut metadata, PROVISIONED_BY, &class.provisioner);
    let spec = PersistentVolumeSpec {
        access_modes: claim.spec.as_ref().and_then(|spec| spec.access_modes.clone()),
        capacity: storage::requested_size(claim).map(|size| [(STORAGE.to_owned(), size.clone())].into()),
        claim_ref: Some(storage::claim_ref(claim)),
        csi: Some(CSIPersistentVolumeSource { driver: class.provisioner.clone(), ..source }),
        node_affinity,
        persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
        storage_class_name: class.metadata.name.clone(),
        ..PersistentVolumeSpec::default()
    };
    PersistentVolume { metadata, spec: Some(spec), status: None }
}

/// Returns the intent that creates a PersistentVolume, provided that its claim still exists.
pub fn create_volume(
    (key, claim): (&Key, &PersistentVolumeClaim),
    volume: &PersistentVolume,
    cx: &mut ReconcileContext,
) -> WriteBatch {
    write::create(VOLUMES, volume.to_json(), cx).require(Precondition::uid(key.clone(), text(&claim.metadata.uid)))
}

/// Returns the name of the provisioner that created a volume, or an empty string for a manually created one.
pub fn provisioner_of(volume: &PersistentVolume) -> &str {
    typed::annotation(&volume.metadata, PROVISIONED_BY).unwrap_or_default()
}

/// Expands a volume of one of hactl's drivers to the size that its claim requests, and reports its size in the claim.
/// Only the objects change: sizes count against quotas, but are not enforced on disk.
pub fn expand(
    (claim_key, claim_record, mut claim): (&Key, &Record, TypedApiObject<PersistentVolumeClaim>),
    (volume_key, volume_record, mut volume): (&Key, &Record, TypedApiObject<PersistentVolume>),
    cx: &ReconcileContext,
) -> Option<WriteBatch> {
    if storage::is_builtin_provisioner(provisioner_of(&volume))
        && storage::requested_bytes(&claim) > storage::capacity_bytes(&volume)
    {
        storage::set_capacity(volume.edit(), storage::requested_size(&claim)?.clone());
    }
    claim.edit().status.get_or_insert_default().capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.clone());
    let reported = write::update_status(claim_key, claim_record, &claim.changed()?, cx)?;
    Some(reported.and(volume.changed().and_then(|volume| write::update(volume_key, volume_record, &volume, cx))))
}

/// Asks a node to remove the data of a volume whose claim is gone. If the volume's node has left the cluster, the data
/// stays on its disk.
///
/// # Errors
/// Fails if the Node's record is damaged.
pub fn reclaim(
    state: &State,
    (key, current): (&Key, &Record),
    mut volume: TypedApiObject<PersistentVolume>,
    cx: &ReconcileContext,
) -> Result<Option<WriteBatch>, DecodeError> {
    let selected_node = Key::node(typed::annotation(&volume.metadata, SELECTED_NODE).unwrap_or_default());
    let is_shared = volume.spec.as_ref().is_none_or(|spec| spec.node_affinity.is_none());
    let found = match state.get(&selected_node) {
        Some(node) if !is_shared || NodeHeader::new(node).is_ready() => Some((&selected_node, node)),
        _ if is_shared => ready_nodes(state).next(),
        _ => {
            let unprotect = || write::remove_finalizer(key, current, storage::VOLUME_PROTECTION, cx);
            return Ok(write::delete(key, current, cx).or_else(unprotect));
        }
    };
    let Some((node_key, node)) = found else { return Ok(None) };
    volume.edit().status.get_or_insert_default().phase = Some("Released".into());
    typed::set_label(&mut volume.edit().metadata, RECLAIM, &node.header.uid);
    let mut volume = volume.to_json();
    if current.header.deletion_ms == 0 {
        builtin::PERSISTENT_VOLUME.mark_deleted(&mut volume, cx.now, None);
    }
    // A node's session watches its Node, not all volumes. A name would not do, because an undo uses it again.
    let mut annotated = record::read::<Node>(node)?;
    typed::set_annotation(&mut annotated.edit().metadata, RECLAIM, &current.header.uid);
    let notification = annotated.changed().and_then(|annotated| write::update(node_key, node, &annotated, cx));
    Ok(write::update_status(key, current, &volume, cx).map(|released| released.and(notification)))
}
