//! I/O fences: what keeps the writes of a failed node away from a volume that another node has taken over. A killed
//! process can still have writes in its kernel, so an expired fencing lease is not enough.
//!
//! This module only classifies. The attach/detach controller and the node's guard carry the fences out.
//!
//! [`check_pod`] decides whether a pod may fail over. It follows each volume to the storage behind it:
//!
//! ```text
//! writable_volumes ─▶ of_volume ─┬─ bound claim ─▶ of_persistent_volume ─ CSI ─┬─▶ of_driver
//!                                └─ inline CSI ────────────────────────────────┘
//! ```
//!
//! [`claims_to_detach`] then says which volumes must leave the failed node first. The rule for a particular CSI driver
//! belongs in `infer_fence`.
//!
//! **Invariant:** a volume that cannot be read has no fence.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{PersistentVolumeSpec, PodSpec, Volume};
use objects::kinds::annotations::IO_FENCE;
use objects::kinds::{CLOUD_DRIVER, DOCKER_DRIVER, LOCAL_DRIVER};
use objects::meta;
use objects::typed::{self, TypedJson, items};
use state::resource::CSI_DRIVERS;
use state::{Key, Record, State};

use crate::cloud_resources::journal;
use crate::failover::fence::lease;
use crate::object::header::{AttachmentHeader, ClaimHeader, CsiDriverHeader, PodHeader, VolumeHeader};
use crate::object::record;
use crate::storage;
use crate::storage::csi::{self, CsiVolume};
use crate::vendors::{self, longhorn};

/// What keeps a failed node from writing to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fence {
    /// The storage system refuses the node once the volume is detached from it.
    Detach,
    /// Like `Detach`, for a driver of which hactl knows only that it attaches. Its attachments may disprove that.
    PresumedDetach,
    /// The node's guard discards pending writes before the lease ends.
    Node,
    /// The volume is read-only, or no other node sees its data.
    Unneeded,
}

/// The reason why a volume has no fence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoFence {
    #[error("its CSIDriver has the annotation {}: none", IO_FENCE)]
    Declared,
    #[error("driver {0} does not attach it, so it cannot be taken from a node")]
    NotAttached(String),
    #[error("its VolumeAttachment has no finalizer, so its driver takes no part in detaching it")]
    NoAttacher,
    #[error("Ceph RBD refuses a failed node only with exclusive-lock in imageFeatures and a single-node access mode")]
    NoExclusiveLock,
    #[error("driver {0} does not refuse a node from which it is detached")]
    NotEnforced(String),
    #[error("driver {0} is not known to refuse a node from which a ReadWriteMany volume is detached")]
    Shared(String),
    #[error("{0}, and its CSIDriver is missing")]
    MissingDriver(Box<NoFence>),
    #[error("node {0} reports that its kernel cannot discard pending NFS writes")]
    Kernel(String),
    #[error("node {0} has not reported that its kernel can discard pending NFS writes")]
    Unreported(String),
    #[error("fencing NFSv3 would break the node's locks on that server; mount it with nfsvers=4.1 or nolock")]
    NfsLocks,
    #[error(
        "a node that is cut off acknowledges writes that are then lost, because the lease of {lease_seconds} s does not \
         end before driver {driver} gives up its other replicas, after {limit_seconds} s"
    )]
    LeaseTooLong { driver: String, lease_seconds: u64, limit_seconds: u64 },
    #[error("hactl knows of none for its type")]
    UnknownType,
    #[error("an object that describes it is missing or damaged")]
    Unreadable,
}

impl NoFence {
    /// Returns whether the cause is a lack of information, as during an installation, an upgrade or a restore.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::MissingDriver(_) | Self::Unreported(_) | Self::Unreadable)
    }
}

/// A volume that keeps its pod from failing over by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("volume {name:?} has no I/O fence: {cause}")]
pub(crate) struct UnfencedVolume {
    /// The name of the volume in the pod's spec.
    pub name: String,
    /// Why the volume has no fence.
    pub cause: NoFence,
}

/// The properties that decide the fence of a CSI volume, which may be yet to be provisioned.
#[derive(Clone, Copy)]
pub(crate) struct DriverVolume<'a> {
    /// The name of the CSI driver.
    pub driver: &'a str,
    /// The volume's `volumeAttributes`, or the `parameters` of its StorageClass.
    pub attributes: Option<&'a BTreeMap<String, String>>,
    /// The volume's access modes, such as `ReadWriteOnce`.
    pub access_modes: &'a [String],
}

impl DriverVolume<'_> {
    /// Returns the value of an attribute, or an empty string if it is not set.
    fn attribute(&self, name: &str) -> &str {
        self.attributes.and_then(|attributes| attributes.get(name)).map_or("", String::as_str)
    }
}

/// Decodes the spec of a stored pod or PersistentVolume.
fn read_spec<T: TypedJson + Default>(stored: &Record) -> Result<T, NoFence> {
    let object = record::parse_or_skip(stored).ok_or(NoFence::Unreadable)?;
    typed::spec(&object).or(Err(NoFence::Unreadable))
}

/// Returns the fence of a CSI volume: the one that its CSIDriver declares, or else the one that hactl infers.
///
/// # Errors
/// Returns why there is none.
pub(crate) fn of_driver(state: &State, volume: DriverVolume<'_>) -> Result<Fence, NoFence> {
    let csi_driver = state.get(&CSI_DRIVERS.key("", volume.driver));
    if let Some(csi_driver) = csi_driver {
        let csi_driver = record::parse_or_skip(csi_driver).ok_or(NoFence::Unreadable)?;
        match meta::annotation(&csi_driver, IO_FENCE) {
            "" => {}
            "detach" => return Ok(Fence::Detach),
            "node" => return Ok(Fence::Node),
            _ => return Err(NoFence::Declared),
        }
    }

    let requires_attach = csi_driver.is_none_or(|csi_driver| CsiDriverHeader::new(csi_driver).requires_attach());
    let inferred = infer_fence(volume, requires_attach);
    if csi_driver.is_none() && csi::is_external(volume.driver) {
        // The CSIDriver may yet be installed, and declare a fence.
        return inferred.map_err(|cause| NoFence::MissingDriver(Box::new(cause)));
    }
    inferred
}

/// Returns the fence of a volume whose CSIDriver declares none. The first rule that matches decides.
fn infer_fence(volume: DriverVolume<'_>, requires_attach: bool) -> Result<Fence, NoFence> {
    let driver = volume.driver;
    let is_multi_node = volume.access_modes.iter().any(|mode| mode.ends_with("Many"));
    let has_many_writers = volume.access_modes.iter().any(|mode| mode == "ReadWriteMany");

    match driver {
        LOCAL_DRIVER => Ok(Fence::Unneeded),
        CLOUD_DRIVER => Ok(Fence::Detach),
        DOCKER_DRIVER => Err(NoFence::NotAttached(driver.into())),
        "nfs.csi.k8s.io" => Ok(Fence::Node),
        // Longhorn serves shared volumes over NFS, except for the block devices of migrating virtual machines.
        longhorn::DRIVER if volume.attribute("migratable") == "true" => Err(NoFence::NotEnforced(driver.into())),
        longhorn::DRIVER if is_multi_node || volume.attribute("share") == "true" => Ok(Fence::Node),
        // Rook prefixes the names of ceph-csi, which blocklists a node on a detach only if it is out of service. But it
        // maps no image that a live client watches, and breaking the exclusive lock of a silent one blocklists it.
        _ if driver.ends_with("rbd.csi.ceph.com") => {
            let has_lock = volume.attribute("imageFeatures").split(',').any(|name| name == "exclusive-lock");
            if has_lock && !is_multi_node { Ok(Fence::Detach) } else { Err(NoFence::NoExclusiveLock) }
        }
        _ if driver.ends_with("nfs.csi.ceph.com") => Ok(Fence::Node),
        _ if driver.ends_with(".csi.ceph.com") => Err(NoFence::NotEnforced(driver.into())),
        _ if !requires_attach => Err(NoFence::NotAttached(driver.into())),
        // A file server usually keeps serving a node from which its volume is detached.
        _ if has_many_writers => Err(NoFence::Shared(driver.into())),
        _ => Ok(Fence::PresumedDetach),
    }
}

/// Checks that a node can carry out a [`Fence::Node`].
///
/// # Errors
/// Fails unless the node has reported that it can.
pub(crate) fn check_kernel(name: &str, node: &Record) -> Result<(), NoFence> {
    match storage::node_can_fence(node) {
        Some(true) => Ok(()),
        Some(false) => Err(NoFence::Kernel(name.into())),
        None => Err(NoFence::Unreported(name.into())),
    }
}

/// Checks that a fencing lease of this duration ends while a volume of this CSI driver is still safe.
///
/// # Errors
/// Fails if a failover is known to lose acknowledged writes.
pub(crate) fn check_lease(state: &State, driver: &str, lease_seconds: u64) -> Result<(), NoFence> {
    match vendors::write_alone_after(state, driver).map(|limit| limit.as_secs()) {
        Some(limit_seconds) if lease_seconds >= limit_seconds => {
            Err(NoFence::LeaseTooLong { driver: driver.into(), lease_seconds, limit_seconds })
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the CSI driver of the PersistentVolume to which a pod's volume is bound.
pub(crate) fn bound_driver<'a>(state: &'a State, namespace: &str, volume: &Volume) -> Option<&'a str> {
    let claim = state.get(&storage::claim_key(namespace, claim_name(volume)?))?;
    Some(VolumeHeader::new(state.get(&storage::volume_of(claim)?)?).driver())
}

/// Returns the fence of a volume with these `mountOptions`.
///
/// # Errors
/// Fails for a [`Fence::Node`] that would shut down the lock client that a node's NFSv3 mounts of one server share.
pub(crate) fn with_mount_options(fence: Fence, options: &[String]) -> Result<Fence, NoFence> {
    let mut is_v3 = false;
    let mut has_remote_locks = true;
    for option in options.iter().flat_map(|list| list.split(',')) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("vers" | "nfsvers", version) => is_v3 = version == "3",
            ("v3", _) => is_v3 = true,
            ("nolock", _) | ("local_lock", "all") => has_remote_locks = false,
            ("lock", _) => has_remote_locks = true,
            _ => {}
        }
    }
    if fence == Fence::Node && is_v3 && has_remote_locks { Err(NoFence::NfsLocks) } else { Ok(fence) }
}

/// Returns the fence of a PersistentVolume.
///
/// # Errors
/// Returns why there is none.
pub(crate) fn of_persistent_volume(state: &State, key: &Key) -> Result<Fence, NoFence> {
    let stored = state.get(key).ok_or(NoFence::Unreadable)?;
    let spec: PersistentVolumeSpec = read_spec(stored)?;
    let mount_options = items(&spec.mount_options);

    let is_local = spec.local.is_some() || spec.host_path.is_some();
    let is_read_only = spec.nfs.as_ref().is_some_and(|nfs| nfs.read_only == Some(true))
        || spec.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true));
    if is_local || is_read_only {
        return Ok(Fence::Unneeded);
    }
    if spec.nfs.is_some() {
        return with_mount_options(Fence::Node, mount_options);
    }
    let Some(source) = &spec.csi else { return Err(NoFence::UnknownType) };

    let volume = DriverVolume {
        driver: &source.driver,
        attributes: source.volume_attributes.as_ref(),
        access_modes: items(&spec.access_modes),
    };
    let fence = of_driver(state, volume)?;
    let attachments = csi::attachments_of_volume(state, &key.name);
    if fence == Fence::PresumedDetach && attachments.iter().any(|(_, attachment)| lacks_attacher(attachment)) {
        return Err(NoFence::NoAttacher);
    }
    with_mount_options(fence, mount_options)
}

/// Returns whether a VolumeAttachment would disappear without a call to its driver. An attacher that makes such calls
/// adds its finalizer before it attaches.
fn lacks_attacher(attachment: &Record) -> bool {
    AttachmentHeader::new(attachment).is_usable() && attachment.header.finalizers.is_empty()
}

/// Returns the name of the claim of a pod's volume. The claim of a generic ephemeral volume is left out, because no
/// successor inherits it.
pub(crate) fn claim_name(volume: &Volume) -> Option<&str> {
    volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.as_str())
}

/// Returns the fence of a pod's volume. A claim needs none until it is bound.
///
/// # Errors
/// Returns why there is none.
pub(crate) fn of_volume(state: &State, namespace: &str, volume: &Volume) -> Result<Fence, NoFence> {
    if let Some(name) = claim_name(volume) {
        let Some(claim) = state.get(&storage::claim_key(namespace, name)) else { return Ok(Fence::Unneeded) };
        let claim = ClaimHeader::new(claim);
        if claim.is_pending() {
            return Ok(Fence::Unneeded);
        }
        return of_persistent_volume(state, &storage::volume_key(claim.volume_name()));
    }

    if let Some(source) = &volume.csi {
        let inline =
            DriverVolume { driver: &source.driver, attributes: source.volume_attributes.as_ref(), access_modes: &[] };
        return match of_driver(state, inline)? {
            // An inline volume is never attached.
            Fence::Detach | Fence::PresumedDetach => Err(NoFence::NotAttached(source.driver.clone())),
            fence @ (Fence::Node | Fence::Unneeded) => Ok(fence),
        };
    }

    if volume.nfs.is_some() { Ok(Fence::Node) } else { Ok(Fence::Unneeded) }
}

/// Returns the volumes of a pod or pod template, except those whose source or whose every mount is read-only.
pub(crate) fn writable_volumes(pod: &PodSpec) -> Vec<&Volume> {
    let containers = items(&pod.init_containers).iter().chain(&pod.containers);
    let mounts = containers.flat_map(|container| items(&container.volume_mounts));
    let ephemeral_mounts =
        items(&pod.ephemeral_containers).iter().flat_map(|container| items(&container.volume_mounts));

    let mut read = BTreeSet::new();
    let mut written = BTreeSet::new();
    for mount in mounts.chain(ephemeral_mounts) {
        if mount.read_only == Some(true) {
            read.insert(&mount.name);
        } else {
            written.insert(&mount.name);
        }
    }

    // A volume without any mount counts as writable, because it may be used as a block device.
    let is_only_read = |volume: &Volume| read.contains(&volume.name) && !written.contains(&volume.name);
    items(&pod.volumes).iter().filter(|volume| !has_read_only_source(volume) && !is_only_read(volume)).collect()
}

fn has_read_only_source(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true))
        || volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only == Some(true))
        || volume.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true))
}

/// Checks that every volume to which both a bound pod and its successor could write has a fence. Parses the pod.
///
/// # Errors
/// Returns the first volume without one. Its name is empty if the pod is unreadable.
pub(crate) fn check_pod(state: &State, key: &Key, pod: &Record) -> Result<(), UnfencedVolume> {
    let spec: PodSpec = read_spec(pod).map_err(|cause| UnfencedVolume { name: String::new(), cause })?;
    let node = state.get(&Key::node(&pod.header.node));

    for volume in writable_volumes(&spec) {
        let unfenced = |cause: NoFence| UnfencedVolume { name: volume.name.clone(), cause };
        let fence = of_volume(state, &key.namespace, volume).map_err(unfenced)?;
        if fence == Fence::Node
            && let Some(node) = node
        {
            check_kernel(&pod.header.node, node).map_err(unfenced)?;
        }
        if let Some(seconds) = PodHeader::new(pod).fencing_lease_seconds()
            && let Some(driver) = bound_driver(state, &key.namespace, volume)
        {
            check_lease(state, driver, seconds).map_err(unfenced)?;
        }
    }
    Ok(())
}

/// Returns the claims whose volumes must leave the node before a pod with an expired lease is removed.
///
/// A detach that is a fence must have ended. Any other must only have begun, because without the fenced pod it would
/// wait for the node to unmount the volume. For an unreadable pod, the result is all of its claims.
pub(crate) fn claims_to_detach(state: &State, key: &Key, pod: &Record) -> Vec<Key> {
    let claims = storage::claims_of(&key.namespace, pod);
    let Ok(spec) = read_spec::<PodSpec>(pod) else { return claims.collect() };
    let written = BTreeSet::from_iter(writable_volumes(&spec).into_iter().filter_map(claim_name));
    let node = pod.header.node.as_str();

    let mut to_detach = Vec::new();
    for claim in claims {
        let Some(volume) = state.get(&claim).and_then(|claim| storage::volume_of(claim)) else { continue };
        let is_fence = written.contains(claim.name.as_str()) && relies_on_detach(state, &volume);
        let must_leave = match attachment(state, &volume, node) {
            Attachment::Present => is_fence || !has_staying_user(state, &claim, node),
            Attachment::Ending => is_fence,
            Attachment::Absent => false,
        };
        if must_leave {
            to_detach.push(claim);
        }
    }
    to_detach
}

/// Returns whether nothing but a detach can keep a failed node from writing to a PersistentVolume.
fn relies_on_detach(state: &State, volume: &Key) -> bool {
    match of_persistent_volume(state, volume) {
        Ok(Fence::Detach | Fence::PresumedDetach) | Err(_) => true,
        Ok(Fence::Node | Fence::Unneeded) => false,
    }
}

/// Returns whether a volume that must be detached for a pod's failover stays attached for another pod.
pub(crate) fn is_detach_blocked(state: &State, key: &Key, pod: &Record) -> bool {
    claims_to_detach(state, key, pod).iter().any(|claim| has_unleased_user(state, claim, &pod.header.node))
}

/// Returns whether a pod without a fencing lease uses a claim on a node, which keeps its volume attached there.
fn has_unleased_user(state: &State, claim: &Key, node: &str) -> bool {
    storage::pods_using(state, claim).any(|(_, pod)| pod.header.node == node && lease::duration(pod).is_none())
}

/// Returns whether a pod that is not about to be fenced uses a claim on a node.
fn has_staying_user(state: &State, claim: &Key, node: &str) -> bool {
    has_unleased_user(state, claim, node)
        || storage::pods_using(state, claim).any(|(_, pod)| pod.header.node == node && pod.header.deletion_ms == 0)
}

/// The state of a volume's attachment to a node.
enum Attachment {
    Present,
    Ending,
    Absent,
}

fn attachment(state: &State, key: &Key, node: &str) -> Attachment {
    let Some(volume) = state.get(key) else { return Attachment::Absent };
    if VolumeHeader::new(volume).driver() == CLOUD_DRIVER {
        // A cloud attaches a disk to one machine at a time, so the order to detach it is enough.
        let is_assigned = journal::is_disk_assigned(state, &key.name, node);
        return if is_assigned { Attachment::Present } else { Attachment::Absent };
    }

    let Ok(volume) = CsiVolume::from_record(volume) else { return Attachment::Present };
    match volume.and_then(|volume| state.get(&volume.attachment_key(node))) {
        Some(attachment) if attachment.header.deletion_ms == 0 => Attachment::Present,
        Some(_) => Attachment::Ending,
        None => Attachment::Absent,
    }
}
