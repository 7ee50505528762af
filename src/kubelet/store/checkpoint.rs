//! The kubelet's checkpoint on disk: its current assignment, and the pod state that the container runtime cannot
//! provide.
//!
//! The checkpoint is one encrypted file that is replaced atomically. If it cannot be decrypted or parsed, it is
//! renamed, an error is logged, and the node starts without it. Running containers are still adopted from the container
//! runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus, ResourceRequirements};
use rpc::pki::PkiError;
use rpc::pki::encryption::FileEncryptionKey;
use serde::{Deserialize, Serialize};

use crate::client::tokens::CachedToken;
use crate::plan::{PodProgress, StopProgress};
use crate::store::history::RunHistory;
use crate::store::leaving::LeavingPod;
use crate::store::pod_failure::PodFailure;
use crate::store::pull_records::ImagePullRecords;
use crate::util::json_text::{self, JsonText};

/// Pseudo resource name under which static pods are stored among the node's assigned objects.
pub const STATIC_PODS: &str = "staticpods";

/// The reason why the checkpoint cannot be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The key or the file is inaccessible, or the file does not match the key.
    #[error(transparent)]
    File(#[from] PkiError),
    /// The checkpoint cannot be converted from or to JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// The result of the master's checks of a pending pod. It is empty for other pods.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FitResult {
    /// The reason for rejecting the pod, or empty.
    pub reason: String,
    /// Human-readable message that explains the rejection, or empty.
    pub message: String,
    /// The node's allocatable amount of each extended resource that the pod requests.
    pub extended_resources: BTreeMap<String, i64>,
}

impl From<rpc::pb::NodeFit> for FitResult {
    fn from(fit: rpc::pb::NodeFit) -> Self {
        let extended_resources = fit.extended_resources.into_iter().collect();
        Self { reason: fit.reason, message: fit.message, extended_resources }
    }
}

/// The machine with which the data dir had its last session.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct CheckpointedMachineIdentity {
    /// The machine's ID, as returned by `machine_id`.
    pub id: String,
    /// The node's local address during the last session.
    pub address: String,
    /// Whether the data directory is known to be a copy.
    pub duplicate: bool,
    /// Whether a master has reported since that session that another machine owns the Node.
    #[serde(default)]
    pub rejected: bool,
}

/// An API object that the masters have assigned to this node, such as a pod or a Secret that it uses.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CachedObject {
    /// Plural resource name, such as `pods`.
    pub resource: String,
    /// Namespace of the object, or empty if it is cluster-scoped.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    /// UID of the object.
    pub uid: String,
    /// Revision at which the object last changed.
    pub revision: u64,
    /// The object as JSON. It is reference counted because the checkpoint is cloned on every change.
    pub json: JsonText,
    /// Result of the master's admission checks. Set only for a pending pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_fit: Option<FitResult>,
    /// The masters' proof that they have sent exactly this, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub proof: String,
}

/// The properties by which NetworkPolicies select a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyIdentity {
    /// Namespace of the pod.
    pub namespace: String,
    /// Labels of the pod.
    pub labels: BTreeMap<String, String>,
}

/// The state of one pod that the kubelet keeps across restarts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PodCheckpoint {
    /// IPv4 address allocated to the pod.
    pub address: Option<Ipv4Addr>,
    /// IPv6 address that the pod's sandbox has, or gets before its first container. Ignored without `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secondary_address: Option<Ipv6Addr>,
    /// Whether the NetworkPolicies that are older than the pod have been enforced on this node.
    #[serde(default)]
    pub policies_enforced: bool,
    /// Whether this process last saw the pod's sandbox running, and so holding the pod's host ports.
    #[serde(skip)]
    pub is_sandbox_running: bool,
    /// Namespace and labels of the pod, so that its policies stay enforced while it terminates after its object is
    /// gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_identity: Option<PolicyIdentity>,
    /// The pod's started containers as last observed.
    #[serde(default)]
    pub containers: RunHistory,
    /// Whether the pod has reached a terminal phase and must never start again.
    pub finished: bool,
    /// Whether the pod was terminated because it exceeded `activeDeadlineSeconds`.
    #[serde(default)]
    pub deadline_exceeded: bool,
    /// Set if this node has rejected, evicted or shut down the pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<PodFailure>,
    /// The node resources allocated to the pod when it was admitted or resized.
    #[serde(default)]
    pub allocation: Option<crate::plan::allocation::PodResourceAllocation>,
    /// Resources applied to containers by in-place resize, by container ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resized: BTreeMap<String, ResourceRequirements>,
    /// The pod's most recently computed status.
    pub status: Option<PodStatus>,
    /// The highest attempt number of each container, by name. It preserves restart counts if the containers are removed
    /// manually.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attempts: BTreeMap<String, u32>,
    /// IDs of the containers whose postStart hook has completed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub post_started: BTreeSet<String>,
    /// Progress of container terminations, by container ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub terminations: BTreeMap<String, StopProgress>,
    /// ServiceAccount tokens for the pod's projected volumes, by expiration and audience.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<String, CachedToken>,
}

impl PodCheckpoint {
    /// Returns the facts on which the pod's plan and status depend.
    pub fn progress(&self) -> PodProgress<'_> {
        PodProgress {
            finished: self.finished,
            deadline_exceeded: self.deadline_exceeded,
            has_failure: self.failure.is_some(),
            has_terminal_status: self.has_terminal_status(),
            attempts: &self.attempts,
            post_started: &self.post_started,
            terminations: &self.terminations,
            resized: &self.resized,
        }
    }

    /// Returns the pod's own addresses, the primary one first. A pod on the host network has none.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let Some(primary) = self.address else { return Vec::new() };
        std::iter::once(IpAddr::V4(primary)).chain(self.secondary_address.map(IpAddr::V6)).collect()
    }

    /// Returns whether the pod's last computed phase is `Succeeded` or `Failed`.
    pub fn has_terminal_status(&self) -> bool {
        matches!(self.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
    }

    /// Returns whether the pod has finished and its last computed status shows no running container.
    pub fn is_terminated(&self) -> bool {
        let runs = |one: &ContainerStatus| one.state.as_ref().is_some_and(|state| state.running.is_some());
        let mut statuses = self.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        self.finished && !statuses.any(runs)
    }

    /// Returns the node resources that the pod holds. A pod with a terminal status holds none, because the scheduler
    /// reuses them as soon as it sees that status, even while the pod is being deleted.
    pub fn allocated_resources(&self) -> Option<crate::plan::allocation::ResourceAmounts> {
        Some(self.allocation.as_ref().filter(|_| !self.finished && !self.has_terminal_status())?.total)
    }
}

/// The state that the kubelet persists so that it can run its pods after a restart without a master.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct KubeletCheckpoint {
    /// Cluster epoch of the last applied assignment.
    pub epoch: u64,
    /// Proof of the epoch, received from one of its masters and presented to masters of earlier epochs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub epoch_proof: String,
    /// Revision of the last applied assignment.
    pub revision: u64,
    /// The masters' proof of that revision, which shows a rolled-back master that it has lost data.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub revision_proof: String,
    /// The node's pod CIDR, or empty if none is assigned yet.
    pub pod_cidr: String,
    /// The node's IPv6 pod CIDR, or empty if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub secondary_pod_cidr: String,
    /// The machine's boot ID when the kubelet last started, used to detect a reboot.
    pub boot_id: String,
    /// Whether no assignment has arrived since the machine rebooted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_assignment: bool,
    /// API addresses that the masters advertise.
    pub masters: Vec<String>,
    /// The addresses by which the node has last reached masters, the most recent first.
    #[serde(default)]
    pub reached_masters: Vec<String>,
    /// The machine on which this data directory had its last session.
    #[serde(default)]
    pub machine: CheckpointedMachineIdentity,
    /// The assigned objects and the static pods.
    pub objects: Vec<CachedObject>,
    /// Persistent state of each pod, by UID.
    pub pods: BTreeMap<String, PodCheckpoint>,
    /// The pods that must stop and may still run, by UID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub leaving: BTreeMap<String, LeavingPod>,
    /// Records of the images that this kubelet has pulled.
    #[serde(default)]
    pub images: ImagePullRecords,
    /// The cluster setting `registries`, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub registries: String,
    /// The cluster's registry logins as a Docker configuration, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub registry_logins: String,
}

/// Checkpoints whose objects total at most this many bytes are written on every change, without throttling.
const UNTHROTTLED_BYTES: usize = 4 << 20;
/// Disk bandwidth for the part of a checkpoint that exceeds `UNTHROTTLED_BYTES`, in bytes per second.
const WRITE_BYTES_PER_SECOND: u32 = 16 << 20;

impl KubeletCheckpoint {
    /// Returns whether the node has a pod CIDR of each family.
    pub fn is_dual_stack(&self) -> bool {
        !self.secondary_pod_cidr.is_empty()
    }

    /// Updates a loaded checkpoint for the configured epoch and this boot. Returns whether the machine has rebooted
    /// since it was written.
    pub fn resume(&mut self, epoch: u64, boot_id: &str) -> bool {
        if self.epoch < epoch {
            self.epoch = epoch;
            // The saved revision belongs to the earlier epoch, and can be higher than those of a restored snapshot.
            self.revision = 0;
        }

        let has_rebooted = !self.boot_id.is_empty() && self.boot_id != boot_id;
        boot_id.clone_into(&mut self.boot_id);
        has_rebooted
    }

    /// Returns how long to wait before the next write, so that large ConfigMaps cannot keep the disk busy.
    pub fn pause_after_write(&self) -> Option<std::time::Duration> {
        let bytes: usize = self.objects.iter().map(|object| object.json.get().len()).sum();
        let excess = bytes.checked_sub(UNTHROTTLED_BYTES)?;
        Some(std::time::Duration::from_secs(excess as u64) / WRITE_BYTES_PER_SECOND)
    }
}

/// Reads and writes the kubelet's encrypted checkpoint file.
pub struct CheckpointStore {
    path: PathBuf,
    key: FileEncryptionKey,
}

impl CheckpointStore {
    /// Opens the checkpoint store in the data directory, creating its encryption key if needed.
    ///
    /// # Errors
    /// Fails if the key cannot be read or created.
    pub fn open(data_dir: &Path) -> Result<CheckpointStore, CheckpointError> {
        let dir = data_dir.join("kubelet");
        let key = FileEncryptionKey::load_or_create(&dir.join("key"))?;
        Ok(CheckpointStore { path: dir.join("saved"), key })
    }

    /// Returns the last checkpoint, or an empty one if the file is missing or damaged.
    pub fn load(&self) -> KubeletCheckpoint {
        let Ok(ciphertext) = std::fs::read(&self.path) else {
            return KubeletCheckpoint::default();
        };
        let opened = self.key.decrypt(&ciphertext, &self.path.display().to_string()).map_err(CheckpointError::from);
        match opened.and_then(|plain| serde_json::from_slice(&plain).map_err(CheckpointError::from)) {
            Ok(checkpoint) => checkpoint,
            Err(error) => {
                let aside = self.path.with_extension("damaged");
                tracing::error!(%error, aside = %aside.display(), "failed to read pod checkpoint; moved it aside and waiting for the masters");
                // Best effort: if the rename fails, the next checkpoint overwrites the file.
                let _ = base::fs::rename(&self.path, &aside);
                KubeletCheckpoint::default()
            }
        }
    }

    /// Encrypts the checkpoint and replaces the file atomically.
    ///
    /// # Errors
    /// Fails if serialization, encryption or the write fails.
    pub fn save(&self, checkpoint: &KubeletCheckpoint) -> Result<(), CheckpointError> {
        let plain = json_text::to_vec(checkpoint)?;
        let ciphertext = self.key.encrypt(&plain)?;
        let written = base::fs::replace_private(&self.path, ciphertext);
        Ok(written.map_err(|source| PkiError::File { path: self.path.clone(), source })?)
    }
}

/// Returns the masters' API addresses from the checkpoint in this data directory. The list is empty if the node has
/// never run.
pub fn checkpointed_masters(data_dir: &Path) -> Vec<String> {
    CheckpointStore::open(data_dir).map(|store| store.load().masters).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_is_encrypted_and_a_damaged_one_is_moved_aside() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = CheckpointStore::open(dir.path()).expect("a store");
        assert_eq!(store.load().revision, 0);
        let json = JsonText::from_slice(br#"{"password":"hunter2"}"#).expect("json");
        let object = CachedObject {
            resource: "secrets".to_owned(),
            namespace: "default".to_owned(),
            name: "s".to_owned(),
            uid: "u".to_owned(),
            revision: 3,
            json,
            node_fit: None,
            proof: String::new(),
        };
        let checkpoint = KubeletCheckpoint { revision: 7, objects: vec![object], ..KubeletCheckpoint::default() };
        store.save(&checkpoint).expect("saved");
        let path = dir.path().join("kubelet/saved");
        let bytes = std::fs::read(&path).expect("a file");
        assert!(!bytes.windows(7).any(|part| part == b"hunter2"));
        let again = CheckpointStore::open(dir.path()).expect("a store").load();
        assert_eq!((again.revision, again.objects.len()), (7, 1));
        let mut damaged = bytes;
        damaged[40] ^= 1;
        std::fs::write(&path, damaged).expect("written");
        assert_eq!(store.load().revision, 0);
        assert!(dir.path().join("kubelet/saved.damaged").exists());
    }
}
