//! Rules that relate PersistentVolumeClaims, PersistentVolumes, pods and nodes. Shared by admission, the volume binder
//! and the scheduler.
//!
//! The PersistentVolume controller decides when to bind, and the kubelet mounts volumes.

pub mod csi;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
pub(crate) use objects::kinds::SELECTED_NODE;
use objects::kinds::annotations::NFS_FENCE;
use objects::kinds::{CLOUD_DRIVER, DOCKER_DRIVER, LOCAL_DRIVER, RECLAIM};
use objects::local_data::{self, LocalData};
use objects::selector::LabelSelector;
pub(crate) use objects::sharing::SharingMode;
use objects::typed::{self, DecodeError, TypedApiObject, items, text};
use objects::{meta, quantity};
use serde_json::Value;
use state::resource::{CLAIMS, STORAGE_CLASSES, VOLUMES};
use state::{Key, Record, State, StringMap};

use crate::object::header::{ClaimHeader, ObjectHeader, PodHeader, VolumeHeader};
use crate::object::{query, record, write};
use crate::{ReconcileContext, WriteBatch};

/// The finalizer that keeps a claim while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The finalizer that keeps a volume while it is bound or its data is being removed.
pub(crate) const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The finalizer that keeps a VolumeAttributesClass while a volume or claim uses it.
pub(crate) const ATTRIBUTES_CLASS_PROTECTION: &str = "kubernetes.io/vac-protection";
/// Annotation that marks a volume binding as made by the controller and not by a user.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Node label with the maximum number of disks that can be attached to the machine.
pub(crate) const MAX_DISKS_LABEL: &str = "hactl.io/disks-max";
/// The legacy annotation that names the class of a claim. It takes precedence over `spec.storageClassName`.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The name of the resource in which the sizes of claims and volumes are given.
pub(crate) const STORAGE: &str = "storage";
/// The well-known Node label for the host name.
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";

/// The annotation with the name of the provisioner that has created a volume.
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Returns the storage key of a PersistentVolumeClaim.
pub fn claim_key(namespace: &str, name: &str) -> Key {
    CLAIMS.key(namespace, name)
}

/// Returns the name and the provisioner of hactl's own StorageClass.
pub(crate) fn builtin_class(settings: &crate::Settings) -> (&'static str, &'static str) {
    match settings.cloud {
        Some(_) => ("disk", objects::kinds::CLOUD_DRIVER),
        None => ("local-path", objects::kinds::LOCAL_DRIVER),
    }
}

/// Returns the storage key of a PersistentVolume.
pub(crate) fn volume_key(name: &str) -> Key {
    VOLUMES.key("", name)
}

/// Returns the key of the PersistentVolume that a claim is bound to, if it is bound.
pub fn volume_of(claim: &Record) -> Option<Key> {
    let claim = ClaimHeader::new(claim);
    if claim.is_bound() { Some(volume_key(claim.volume_name())) } else { None }
}

/// Returns the key of the claim that a PersistentVolume is bound to, was bound to, or is reserved for.
pub(crate) fn claim_of(volume: &Record) -> Option<Key> {
    VolumeHeader::new(volume).claim().map(|(namespace, name)| claim_key(namespace, name))
}

/// Returns the keys of the PersistentVolumeClaims that a pod references.
pub fn claims_of<'a>(namespace: &'a str, pod: &'a Record) -> impl Iterator<Item = Key> + 'a {
    PodHeader::new(pod).claim_names().map(move |name| claim_key(namespace, name))
}

/// A generic ephemeral volume of a pod.
pub(crate) struct EphemeralVolume {
    /// The name of the volume.
    pub name: String,
    /// The position of the volume in `spec.volumes`.
    pub index: usize,
    /// The key of the volume's claim, which is named `<pod>-<volume>`.
    pub claim: Key,
}

/// Returns whether a pod uses a claim that is named as that of an ephemeral volume would be. It reads only the header.
pub(crate) fn may_have_ephemeral_volumes(pod: &Record) -> bool {
    let is_named_after_pod = |claim: &str| {
        let suffix = claim.strip_prefix(ObjectHeader::new(pod).name());
        suffix.is_some_and(|suffix| suffix.starts_with('-'))
    };
    PodHeader::new(pod).claim_names().any(is_named_after_pod)
}

/// Returns the generic ephemeral volumes of a pod, which is decoded only if it [`may_have_ephemeral_volumes`].
///
/// # Errors
/// Fails if the pod is unreadable.
pub(crate) fn ephemeral_volumes(pod: &Record) -> Result<Vec<EphemeralVolume>, DecodeError> {
    if !may_have_ephemeral_volumes(pod) {
        return Ok(Vec::new());
    }

    let header = ObjectHeader::new(pod);
    let volumes = record::decode::<Pod>(pod)?.spec.and_then(|spec| spec.volumes).unwrap_or_default();
    let mut found = Vec::new();
    for (index, volume) in volumes.into_iter().enumerate() {
        if volume.ephemeral.is_some() {
            let claim = claim_key(header.namespace(), &format!("{}-{}", header.name(), volume.name));
            found.push(EphemeralVolume { name: volume.name, index, claim });
        }
    }
    Ok(found)
}

/// A claim has the name that a pod's ephemeral volume needs, but was not created for that pod.
#[derive(Clone, Debug, thiserror::Error)]
#[error("PVC {namespace}/{claim} was not created for pod {namespace}/{pod} (pod is not owner)")]
pub struct ForeignEphemeralClaim {
    namespace: String,
    claim: String,
    pod: String,
}

/// Checks that the claim of an ephemeral volume belongs to its pod. Upstream: `ephemeral.VolumeIsForPod`.
///
/// # Errors
/// Fails if the pod is not the claim's controller.
pub(crate) fn check_ephemeral_owner(pod: &Record, key: &Key, claim: &Record) -> Result<(), ForeignEphemeralClaim> {
    if query::controller_of(claim) == Some(pod.header.uid.as_str()) {
        return Ok(());
    }
    let namespace = key.namespace.clone();
    let claim = key.name.clone();
    Err(ForeignEphemeralClaim { namespace, claim, pod: ObjectHeader::new(pod).name().to_owned() })
}

/// Returns whether a claim is that of an ephemeral volume of this pod, and so is deleted with it. The claims of an
/// unreadable pod count as persistent.
pub(crate) fn is_ephemeral(state: &State, claim: &Key, pod: &Record) -> bool {
    state.get(claim).and_then(|claim| query::controller_of(claim)) == Some(pod.header.uid.as_str())
        && ephemeral_volumes(pod).is_ok_and(|volumes| volumes.iter().any(|volume| volume.claim == *claim))
}

/// Returns the selector of the nodes from which a volume is accessible, or `None` if it is accessible from all.
pub(crate) fn required_nodes(volume: &PersistentVolume) -> Option<&NodeSelector> {
    volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()
}

/// Returns the UID in a volume's `claimRef`, or an empty string if the volume has never been bound.
pub(crate) fn bound_uid(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).map_or("", |claim| text(&claim.uid))
}

/// Returns a volume's `spec.persistentVolumeReclaimPolicy`.
pub(crate) fn reclaim_policy(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().map_or("", |spec| text(&spec.persistent_volume_reclaim_policy))
}

/// Returns the size of a volume, in bytes.
pub(crate) fn capacity_bytes(volume: &PersistentVolume) -> i64 {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get(STORAGE));
    capacity.map_or(0, |size| quantity::value(&size.0))
}

/// Sets the size of a volume.
pub(crate) fn set_capacity(volume: &mut PersistentVolume, size: Quantity) {
    volume.spec.get_or_insert_default().capacity.get_or_insert_default().insert(STORAGE.into(), size);
}

/// Returns the size that a claim requests.
pub(crate) fn requested_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get(STORAGE)
}

/// Returns the size that a claim requests, in bytes.
pub(crate) fn requested_bytes(claim: &PersistentVolumeClaim) -> i64 {
    requested_size(claim).map_or(0, |size| quantity::value(&size.0))
}

/// Returns the node that the scheduler selected for a claim, or an empty string if there is none yet.
pub(crate) fn selected_node(claim: &PersistentVolumeClaim) -> &str {
    typed::annotation(&claim.metadata, SELECTED_NODE).unwrap_or_default()
}

/// Returns a claim's `spec.volumeName`, or an empty string if it names no volume.
pub(crate) fn named_volume(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().map_or("", |spec| text(&spec.volume_name))
}

/// Returns the name of a claim's StorageClass. Upstream: `GetPersistentVolumeClaimClass`.
fn class_name(claim: &PersistentVolumeClaim) -> &str {
    let in_spec = || claim.spec.as_ref().map_or("", |spec| text(&spec.storage_class_name));
    typed::annotation(&claim.metadata, CLASS_ANNOTATION).filter(|name| !name.is_empty()).unwrap_or_else(in_spec)
}

/// Returns what a bound pod has on its node and would lack on another. See [`objects::local_data`].
///
/// # Errors
/// Fails if the pod is unreadable.
pub fn local_data(state: &State, key: &Key, pod: &Record) -> Result<Vec<LocalData>, DecodeError> {
    let is_local_claim = |name: &str| is_on_node(state, &claim_key(&key.namespace, name), &pod.header.node);
    Ok(local_data::list(&record::decode(pod)?, is_local_claim))
}

/// Returns whether the pod has a claim whose volume is accessible from `node` only, so that no other node could run
/// it. An ephemeral volume pins no pod. This is [`LocalData::Claim`], also for a pod that is not bound.
pub fn is_pinned(state: &State, pod: &Record, node: &str) -> bool {
    let Some(key) = state.by_uid(&pod.header.uid) else { return false };
    claims_of(&key.namespace, pod).any(|claim| !is_ephemeral(state, &claim, pod) && is_on_node(state, &claim, node))
}

/// Returns whether a claim is bound to a volume that only the named node can access.
fn is_on_node(state: &State, claim: &Key, node: &str) -> bool {
    // A volume that cannot be read may be local, and an eviction cannot be undone.
    check_on_node(state, claim, node).unwrap_or(true)
}

/// Like [`is_on_node`], but false for a volume that cannot be read.
pub(crate) fn is_known_on_node(state: &State, claim: &Key, node: &str) -> bool {
    check_on_node(state, claim, node).unwrap_or(false)
}

fn check_on_node(state: &State, claim: &Key, node: &str) -> Option<bool> {
    let volume_key = state.get(claim).and_then(|claim| volume_of(claim));
    let Some(volume) = volume_key.and_then(|key| state.get(&key)) else { return Some(false) };
    let hostname = state.get(&Key::node(node)).and_then(|node| node.header.labels.get(HOSTNAME)).unwrap_or(node);
    record::decode_or_skip(volume).map(|volume| local_data::is_on_node(&volume, node, hostname))
}

/// Returns whether a node can discard pending NFS writes, or `None` without a readable report. Parses the Node.
pub fn node_can_fence(node: &Record) -> Option<bool> {
    let node = record::parse_or_skip(node)?;
    meta::annotation(&node, NFS_FENCE).parse().ok()
}

/// Returns the bound, unfinished pods that reference a claim.
pub(crate) fn pods_using<'a>(state: &'a State, claim: &'a Key) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    state.pods_with_claim(claim).filter(|(_, pod)| !pod.header.node.is_empty() && !PodHeader::new(pod).is_finished())
}

/// A pod cannot use a PersistentVolumeClaim until the pod that holds it exclusively has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "persistentvolumeclaim {claim:?} is used by pod {pod} on node {node}, and its access mode lets no other have it"
)]
pub struct VolumeClaimInUse {
    /// The name of the PersistentVolumeClaim.
    pub claim: String,
    /// The name of the pod that holds the claim.
    pub pod: String,
    /// The node on which that pod runs.
    pub node: String,
}

/// Checks the access modes of the claims of a pod that is assigned to a node without the scheduler. A claim that is
/// missing or damaged counts as ReadWriteOnce. That mode is left to the attach/detach controller where it applies.
///
/// # Errors
/// Fails if another pod holds one of the claims exclusively.
pub fn check_access_modes(state: &State, pod: &Value, node: &str) -> Result<(), VolumeClaimInUse> {
    for name in objects::kinds::pod_references(pod).claims {
        let key = claim_key(meta::namespace(pod), &name);
        let sharing = match state.get(&key).and_then(|claim| record::decode_or_skip(claim)) {
            Some(claim) => SharingMode::from_claim(&claim),
            None => SharingMode::OneNode,
        };
        if sharing == SharingMode::OneNode && attaches_to_one_node(state, &key) {
            continue;
        }
        if let Some((holder, pod)) = pods_using(state, &key).find(|(_, pod)| !sharing.allows(&pod.header.node, node)) {
            return Err(VolumeClaimInUse {
                claim: key.name.clone(),
                pod: holder.name.clone(),
                node: pod.header.node.clone(),
            });
        }
    }
    Ok(())
}

/// Returns whether a claim's volume is known to need a VolumeAttachment, of which it gets one at a time.
fn attaches_to_one_node(state: &State, claim: &Key) -> bool {
    let Some(volume) = state.get(claim).and_then(|claim| state.get(&volume_of(claim)?)) else { return false };
    let Ok(Some(volume)) = csi::CsiVolume::from_record(volume) else { return false };
    volume.requires_attach(state) && !volume.allows_multi_attach
}

/// Returns the `claimRef` with which a PersistentVolume refers to this claim.
pub(crate) fn claim_ref(claim: &PersistentVolumeClaim) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("PersistentVolumeClaim".into()),
        namespace: claim.metadata.namespace.clone(),
        name: claim.metadata.name.clone(),
        uid: claim.metadata.uid.clone(),
        resource_version: claim.metadata.resource_version.clone(),
        ..ObjectReference::default()
    }
}

/// A PersistentVolume that could be bound to a given claim.
pub(crate) struct CandidatePersistentVolume<'a> {
    /// The storage key of the PersistentVolume.
    pub key: &'a Key,
    /// The stored record of the PersistentVolume.
    pub record: &'a Record,
    /// The decoded PersistentVolume.
    pub volume: TypedApiObject<PersistentVolume>,
}

impl CandidatePersistentVolume<'_> {
    /// Returns whether the volume's `claimRef` already reserves it for the claim.
    pub fn is_reserved(&self) -> bool {
        VolumeHeader::new(self.record).claim().is_some()
    }

    /// Returns the intent that sets the volume's `claimRef` to the claim, or `None` if it is already set.
    pub fn bind_to(&self, claim: &PersistentVolumeClaim, cx: &ReconcileContext) -> Option<WriteBatch> {
        if bound_uid(&self.volume) == text(&claim.metadata.uid) {
            return None;
        }
        let mut volume = self.volume.clone();
        if !self.is_reserved() {
            typed::set_annotation(&mut volume.edit().metadata, BOUND_BY_CONTROLLER, "yes");
        }
        volume.edit().spec.get_or_insert_default().claim_ref = Some(claim_ref(claim));
        write::update(self.key, self.record, &volume.changed()?, cx)
    }

    fn fits(&self, claim: &PersistentVolumeClaim) -> bool {
        let is_named = !named_volume(claim).is_empty();
        let is_selected = |selector| query::is_selected(&LabelSelector::from_typed(Some(selector)), self.record);
        let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        // A volume that was bound to an earlier claim of the same name does not belong to this claim.
        ["", text(&claim.metadata.uid)].contains(&bound_uid(&self.volume))
            && ((is_named && self.is_reserved()) || mismatch(&self.volume, claim).is_none())
            && (is_named || self.is_reserved() || selector.is_none_or(is_selected))
    }
}

/// Returns why a volume does not satisfy a claim, apart from its class and labels. Upstream: `checkVolumeSatisfyClaim`.
pub(crate) fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<&'static str> {
    let Some((offered, requested)) = volume.spec.as_ref().zip(claim.spec.as_ref()) else { return Some("no spec") };
    if capacity_bytes(volume) < requested_bytes(claim) {
        Some("requested PV is too small")
    } else if text(&offered.volume_attributes_class_name) != text(&requested.volume_attributes_class_name) {
        Some("volumeAttributesClassName does not match")
    } else if text(&offered.volume_mode) != text(&requested.volume_mode) {
        Some("incompatible volumeMode")
    } else if !items(&requested.access_modes).iter().all(|mode| items(&offered.access_modes).contains(mode)) {
        Some("incompatible accessMode")
    } else {
        None
    }
}

/// Returns the volumes that could be bound to an unbound claim: those reserved for it, or otherwise all that match.
/// Those with the fewest access modes come first, and then the smallest. A damaged volume is no candidate; the volume
/// controller reports it when it reconciles that volume.
pub(crate) fn candidate_volumes<'a>(
    state: &'a State,
    key: &Key,
    claim: &PersistentVolumeClaim,
) -> Vec<CandidatePersistentVolume<'a>> {
    let named = named_volume(claim);
    let class = class_name(claim);
    let all = named.is_empty().then(|| state.list(VOLUMES, None)).into_iter().flatten();
    let only = state.get(&volume_key(named)).and_then(|volume| Some((state.by_uid(&volume.header.uid)?, volume)));
    let mut matching = Vec::new();
    for (volume_key, record) in all.chain(only) {
        let is_open = claim_of(record).map_or(VolumeHeader::new(record).storage_class() == class, |of| of == *key);
        if is_open
            && record.header.deletion_ms == 0
            && let Some(volume) = record::read_or_skip(record)
        {
            matching.extend(
                Some(CandidatePersistentVolume { key: volume_key, record, volume }).filter(|one| one.fits(claim)),
            );
        }
    }
    if matching.iter().any(CandidatePersistentVolume::is_reserved) {
        matching.retain(CandidatePersistentVolume::is_reserved);
    }
    let modes = |volume: &PersistentVolume| volume.spec.as_ref().map_or(0, |spec| items(&spec.access_modes).len());
    matching.sort_by_key(|candidate| (modes(&candidate.volume), capacity_bytes(&candidate.volume)));
    matching
}

/// Returns whether binding the claim waits for the scheduler to place its first pod (`WaitForFirstConsumer`).
pub(crate) fn waits_for_consumer(state: &State, claim: &PersistentVolumeClaim) -> bool {
    named_volume(claim).is_empty()
        && class_of(state, class_name(claim))
            .is_ok_and(|class| text(&class.volume_binding_mode) == "WaitForFirstConsumer")
}

/// Returns the StorageClass with this name.
///
/// # Errors
/// Fails if the class does not exist or is damaged.
pub(crate) fn class_of(state: &State, name: &str) -> Result<StorageClass, NotProvisionable> {
    let missing = || NotProvisionable::NoClass(name.to_owned());
    let class = state.get(&STORAGE_CLASSES.key("", name)).ok_or_else(missing)?;
    Ok(record::decode(class)?)
}

/// Returns whether hactl itself provisions, expands and deletes the volumes of this provisioner.
pub(crate) fn is_builtin_provisioner(provisioner: &str) -> bool {
    [LOCAL_DRIVER, DOCKER_DRIVER].contains(&provisioner)
}

/// The reason why no volume can be provisioned for a claim, which can then only be bound to an existing one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotProvisionable {
    #[error("storageclass.storage.k8s.io {0:?} not found")]
    NoClass(String),
    #[error("the class {0}")]
    DamagedClass(#[from] typed::DecodeError),
    #[error("spec.volumeName is set")]
    NamesVolume,
    #[error("no volume plugin matched name: {0}")]
    NoProvisioner(String),
    #[error("spec.volumeAttributesClassName is not supported")]
    HasAttributesClass,
    #[error("spec.selector matches only existing volumes")]
    HasSelector,
    #[error("the built-in provisioners cannot restore or clone spec.dataSource; use the class of a CSI driver")]
    HasDataSource,
    #[error("the built-in provisioners do not support volumeMode Block; use a CSI driver or a local PersistentVolume")]
    BlockMode,
    #[error("the class has mountOptions; give them to the driver as parameters")]
    HasMountOptions,
    #[error("the provisioner of the class takes no parameters")]
    HasParameters,
}

/// Returns the StorageClass that dynamically provisions a volume for the claim.
///
/// # Errors
/// Returns the reason why no volume can be provisioned.
pub(crate) fn provisioning_class(
    state: &State,
    claim: &PersistentVolumeClaim,
) -> Result<StorageClass, NotProvisionable> {
    let class = class_of(state, class_name(claim))?;
    let spec = claim.spec.as_ref();
    let has_parameters = class.parameters.as_ref().is_some_and(|parameters| !parameters.is_empty());
    match class.provisioner.as_str() {
        _ if !named_volume(claim).is_empty() => Err(NotProvisionable::NamesVolume),
        name if name.starts_with("kubernetes.io/") => Err(NotProvisionable::NoProvisioner(name.to_owned())),
        provisioner if csi::is_external(provisioner) => Ok(class),
        _ if spec.is_some_and(|spec| !text(&spec.volume_attributes_class_name).is_empty()) => {
            Err(NotProvisionable::HasAttributesClass)
        }
        _ if spec.is_some_and(|spec| spec.selector.is_some()) => Err(NotProvisionable::HasSelector),
        _ if spec.is_some_and(|spec| spec.data_source.is_some() || spec.data_source_ref.is_some()) => {
            Err(NotProvisionable::HasDataSource)
        }
        _ if spec.is_some_and(|spec| text(&spec.volume_mode) == "Block") => Err(NotProvisionable::BlockMode),
        _ if !items(&class.mount_options).is_empty() => Err(NotProvisionable::HasMountOptions),
        LOCAL_DRIVER if has_parameters => Err(NotProvisionable::HasParameters),
        _ => Ok(class),
    }
}

/// Returns whether a StorageClass can provision on a node with these labels, according to `allowedTopologies`. Cloud
/// disks also require a cloud node.
pub(crate) fn can_provision_on(class: &StorageClass, node: &StringMap) -> bool {
    let terms = items(&class.allowed_topologies);
    let is_allowed = terms.is_empty()
        || terms.iter().any(|term| {
            let mut requirements = items(&term.match_label_expressions).iter();
            requirements.all(|one| one.values.iter().any(|value| node.get(&one.key) == Some(value.as_str())))
        });
    is_allowed && (class.provisioner != CLOUD_DRIVER || node.contains_key("node.kubernetes.io/instance-type"))
}

/// Returns the deleted PersistentVolumes whose data the named node must remove.
pub fn to_reclaim<'a>(state: &'a State, node: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let Some(node) = state.get(&Key::node(node)) else { return Vec::new() };
    let mut found = state.list_by_labels(VOLUMES, "", &[(RECLAIM, &node.header.uid)]);
    found.retain(|(_, volume)| {
        volume.header.deletion_ms != 0 && volume.header.finalizers.iter().any(|one| one == VOLUME_PROTECTION)
    });
    found
}

/// Returns the intent that removes a volume's protection finalizer after the node has reported its data removed.
pub fn finish_reclaim(state: &State, node: &str, uid: &str, cx: &ReconcileContext) -> Option<WriteBatch> {
    let (key, volume) = to_reclaim(state, node).into_iter().find(|(_, volume)| volume.header.uid == uid)?;
    write::remove_finalizer(key, volume, VOLUME_PROTECTION, cx)
}
