//! The errors of setting up and removing a pod's volumes. Their messages appear in Events and container statuses.

use std::io;
use std::path::{Path, PathBuf};

use base::error::BoxError;
use nix::errno::Errno;
use problem::{Code, Problem};

use crate::runtime;
use crate::spec::env::ContainerEnvError;
use crate::util::tree::DirWalkError;

/// The reason why a volume cannot be set up, mounted or removed.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The machine has rebooted, and has only its saved assignment.
    #[error("the node has rebooted, and waits for a master to confirm that the volume has not moved to another node")]
    Unconfirmed,
    /// One volume of a pod cannot be set up.
    #[error("MountVolume.SetUp failed for volume {volume:?} : {cause}")]
    SetUp { volume: String, cause: Box<VolumeError> },
    /// The `subPath` of a volume mount cannot be prepared.
    #[error("failed to prepare subPath for volumeMount {volume:?} of container {container:?}: {cause}")]
    SubPath { volume: String, container: String, cause: Box<VolumeError> },
    /// The mount point of a nested mount cannot be created.
    #[error("failed to create the mount point {target}: {cause}")]
    MountPoint { target: String, cause: Box<VolumeError> },
    /// A `VOLUME` path of the image cannot be mounted.
    #[error("failed to prepare the image's VOLUME {target}: {cause}")]
    ImageVolume { target: String, cause: Box<VolumeError> },
    /// A claim cannot be linked into the pod's directory.
    #[error("cannot prepare volume {volume:?}: {cause}")]
    Publish { volume: String, cause: io::Error },
    /// A required ConfigMap, Secret or pod volume is missing.
    #[error("{kind} {name:?} not found")]
    NotFound { kind: &'static str, name: String },
    /// A required key is missing.
    #[error("references non-existent key: {0}")]
    KeyNotFound(String),
    /// The ServiceAccount token has not been issued yet.
    #[error("the token of the pod's ServiceAccount has not come yet")]
    TokenPending,
    /// The claim with this name is not bound yet.
    #[error("persistentvolumeclaim {0:?} does not exist or is not bound")]
    Unbound(String),
    /// The claim with this name ends with its last pod, so nothing new may be written to it.
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    ClaimDeleted(String),
    /// The claim of a generic ephemeral volume belongs to something else. Both names include their namespace.
    #[error("PVC {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwner { claim: String, pod: String },
    /// A container mounts a block volume, or lists a file system as a device.
    #[error("volume {volume} has volumeMode {mode}, but is specified in {field}")]
    ModeMismatch { volume: String, mode: &'static str, field: &'static str },
    /// A block volume was published as something else.
    #[error("{0} is not a block device")]
    NotBlockDevice(PathBuf),
    /// A plugin, such as CSI or NFS, failed with an error of its own.
    #[error(transparent)]
    Plugin(BoxError),
    /// The PersistentVolume of a claim cannot be used on this node.
    #[error("the volume of persistentvolumeclaim {claim:?} {reason}")]
    Unusable { claim: String, reason: VolumeUnmountableReason },
    /// The storage of a PersistentVolume once existed on this node, and is gone.
    #[error("{}", data_missing(.node, .volume, &[]))]
    DataMissing { node: String, volume: String },
    /// The volume was not provisioned by hactl, and is not deleted.
    #[error("the volume does not belong to a driver of hactl")]
    NotProvisioned,
    /// A cloud disk's device holds other data.
    #[error("{device} holds something else than the file system {uid}, and is left as it is")]
    ForeignFileSystem { device: String, uid: String },
    /// A downward API reference or a `subPathExpr` is invalid.
    #[error(transparent)]
    Env(#[from] ContainerEnvError),
    /// A host path is relative or contains `..`.
    #[error("the host path {0:?} must be absolute and must not contain '..'")]
    InvalidHostPath(String),
    /// A host path does not have the required type.
    #[error("hostPath type check failed: {path} is not {expected}")]
    HostPathType { path: String, expected: &'static str },
    /// A projected file has an empty or reserved path.
    #[error("the path {0:?} must not be empty or start with '..'")]
    ReservedPath(String),
    /// A relative path leaves its volume.
    #[error("the path {0} leads out of its volume")]
    PathEscapes(PathBuf),
    /// A `subPath` leaves its volume through a link.
    #[error("the subPath {0:?} leads out of its volume")]
    SubPathEscapes(String),
    /// The kernel cannot resolve a `subPath` safely.
    #[error("the subPath {0:?} needs Linux 5.6 or newer")]
    SubPathUnsupported(String),
    /// A `subPath` cannot be opened.
    #[error("finding the subPath {sub_path:?} in {base}: {cause}")]
    SubPathLookup { sub_path: String, base: PathBuf, cause: Errno },
    /// The source of a mount has too long a path.
    #[error("the resolved path exceeds the limit of 4096 bytes")]
    PathTooLong,
    /// The pod has too many volumes, sources or mounts.
    #[error("the pod has {count} {field}, more than the limit of {limit}")]
    TooMany { field: &'static str, count: usize, limit: usize },
    /// The image's `VOLUME` paths need too many mounts.
    #[error("the image's VOLUMEs below volume mounts exceed the limit of {limit} mounts for a pod")]
    TooManyImageVolumes { limit: usize },
    /// The files of a projected volume are too large.
    #[error("{0}")]
    FilesTooLarge(SizeLimit),
    /// The ConfigMaps and Secrets of the pod's volumes are too large.
    #[error("the sources of the pod's volumes exceed the limit of {limit_mib} MiB")]
    SourcesTooLarge { limit_mib: u64 },
    /// The existing files of a volume cannot be measured.
    #[error("failed to measure volume {volume:?}: {cause}")]
    Measure { volume: String, cause: DirWalkError },
    /// An operation on a file failed.
    #[error("{action} {path}: {cause}")]
    File { action: &'static str, path: PathBuf, cause: io::Error },
    /// A mount failed.
    #[error("{action} {path}: {cause} (the kubelet must run as root)")]
    Mount { action: &'static str, path: PathBuf, cause: Errno },
    /// A mount cannot be changed or removed.
    #[error("{action} {path}: {cause}")]
    MountChange { action: &'static str, path: PathBuf, cause: Errno },
    /// The server or the daemon of a mount does not respond.
    #[error("the file system at {0} does not respond")]
    Stalled(PathBuf),
    /// The mount table cannot be read.
    #[error("reading the mounts: {0}")]
    MountTable(io::Error),
    /// A mount remains, so the files below it must not be removed.
    #[error("{0} is still mounted: `umount` it by hand")]
    StillMounted(PathBuf),
    /// A file system tool is not installed.
    #[error("{0}; install e2fsprogs")]
    ToolMissing(base::command::Error),
    /// A file system tool failed or timed out.
    #[error(transparent)]
    ToolFailed(#[from] base::command::Error),
    /// An IO operation failed; the enclosing error names the path.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A system call failed; the enclosing error names the path.
    #[error(transparent)]
    System(#[from] Errno),
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    /// The blocking work panicked.
    #[error(transparent)]
    Panicked(#[from] base::task::Panic),
}

/// The reason why a bound PersistentVolume cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum VolumeUnmountableReason {
    /// The cloud disk is attached elsewhere, or its device has not appeared yet.
    #[error("is not attached to this node yet")]
    NotAttached,
    /// The volume's plugin provides no raw block devices.
    #[error("has volumeMode Block, which only local volumes and those of an installed CSI driver support")]
    BlockMode,
    /// The volume has `mountOptions`. Holds the product name of the container runtime.
    #[error("has mountOptions, which only CSI drivers and nfs take; put a {0} volume's in csi.volumeAttributes")]
    MountOptions(&'static str),
    /// No plugin supports the volume's source. Holds the name of the source's field.
    #[error("has a source that nodes cannot mount ({0}); they mount csi, nfs, local and hostPath")]
    NoPlugin(&'static str),
}

/// The size limits that apply to a projected volume.
#[derive(Clone, Copy, Debug, Default, thiserror::Error)]
#[error(
    "its files exceed the limit of {volume_mib} MiB for one volume or {pod_mib} MiB for all {kinds} volumes of a pod"
)]
pub struct SizeLimit {
    /// Size limit for the files of one projected, ConfigMap, Secret or downward API volume, in MiB.
    pub volume_mib: u64,
    /// Maximum total size of the pod's volumes of these kinds, in MiB.
    pub pod_mib: u64,
    /// The volume types that share the pod's limit.
    pub kinds: &'static str,
}

/// Returns a function that wraps the error of `action`, such as `creating`, on `path`.
pub fn io_context(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError + use<> {
    let path = path.to_owned();
    move |cause| VolumeError::File { action, path, cause }
}

/// Returns the problem that the data of the PersistentVolume `name` is gone, like that of the `others`.
pub(super) fn data_missing(node: &str, name: &str, others: &[String]) -> Problem {
    let mut message = format!(
        "the data of PersistentVolume {name} is missing: its disk is not mounted, was rolled back or was replaced, or \
         the data was deleted"
    );
    if !others.is_empty() {
        message += &format!(". Also missing: {}", others.join(", "));
    }
    let remedy = format!(
        "Bring the data back. If it is gone for good, `hactl cluster give-up {node}` lets the volume start empty"
    );
    Problem::new(Code::VolumeDataMissing, message, remedy)
}
