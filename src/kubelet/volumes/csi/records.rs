//! Stores on disk what the kubelet has asked CSI drivers to do, so that a restarted kubelet can complete or undo it.
//!
//! **Invariants:** a record is synced before the call that it describes, and holds all that unmounting needs, because
//! the pod and its PersistentVolume may be gone by then. It holds no secret. The Node's `volumesInUse` lists exactly
//! the attachable volumes that have a record.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use super::sha256;
use crate::client::outbox::Outbox;
use crate::util::blocking;
use crate::volumes::error::{VolumeError, io_context};

/// The kubelet's knowledge of a staging or target path, like `VolumeMountState` in Kubernetes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CsiMountState {
    /// The driver has nothing at the path.
    #[default]
    Unmounted,
    /// A call has begun whose result is not known. It must be repeated or undone.
    Uncertain,
    /// The volume is ready at the path.
    Mounted,
}

/// The stored state of one CSI volume in one pod. The format is append-only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsiVolumeRecord {
    /// UID of the pod.
    pub pod_uid: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod_name: String,
    /// Name of the volume in the pod's spec.
    pub volume_name: String,
    /// Name of the PersistentVolume, or of the inline volume.
    pub spec_name: String,
    /// Name of the CSI driver.
    pub driver: String,
    /// The driver's ID of the volume.
    pub handle: String,
    /// Whether the volume needs a VolumeAttachment.
    pub is_attachable: bool,
    /// Whether the volume is a raw block device.
    #[serde(default)]
    pub is_block: bool,
    /// The path of `NodeStageVolume`, which all pods of the volume share, or `None` if the volume is not staged.
    pub staging_path: Option<PathBuf>,
    /// The state of the staging path. Any record of the volume that is not `Unmounted` keeps it staged.
    pub staging: CsiMountState,
    /// The path of `NodePublishVolume`.
    pub target_path: PathBuf,
    /// The state of the target path.
    pub publication: CsiMountState,
    /// Whether the driver mounted something at the target path. It may also just write files there.
    pub is_mount_point: bool,
    /// The boot of the machine in which the states were recorded.
    pub boot_id: String,
    /// The name and UID of the VolumeAttachment under which the volume was mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<(String, String)>,
    /// The cluster's epoch when `attachment` was recorded.
    #[serde(default)]
    pub epoch: u64,
}

/// The UID of a record's pod and the record's `spec_name`.
pub type CsiRecordKey = (String, String);
type RecordsByKey = BTreeMap<CsiRecordKey, CsiVolumeRecord>;

impl CsiVolumeRecord {
    /// Returns the key that identifies this record.
    pub fn key(&self) -> CsiRecordKey {
        (self.pod_uid.clone(), self.spec_name.clone())
    }

    /// Returns the name of the volume in the Node's `volumesInUse`.
    pub fn unique_volume_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver, self.handle)
    }

    /// Returns whether another record is about the same volume.
    pub fn has_same_volume(&self, other: &Self) -> bool {
        self.driver == other.driver && self.handle == other.handle
    }

    /// Makes the mounts uncertain, so that the driver is asked for them again.
    pub fn distrust(&mut self) {
        for state in [&mut self.staging, &mut self.publication] {
            if *state == CsiMountState::Mounted {
                *state = CsiMountState::Uncertain;
            }
        }
    }
}

/// Returns the directory of the records of the node with this data directory.
pub fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet").join("csi")
}

/// Reads all records. Returns `None` if the node never had one. Blocks.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn read_all(directory: &Path) -> Result<Option<Vec<CsiVolumeRecord>>, VolumeError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(io_context("reading", directory))?,
    };
    let mut records = Vec::new();
    for entry in entries {
        let path = entry.map_err(io_context("reading", directory))?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            match serde_json::from_slice(&fs::read(&path).map_err(io_context("reading", &path))?) {
                Ok(record) => records.push(record),
                // One damaged file must not keep every pod of the node from being removed.
                Err(error) => tracing::error!(
                    path = %path.display(), %error, "failed to parse the record of a CSI volume; it may stay mounted"
                ),
            }
        }
    }
    Ok(Some(records))
}

/// The records of a node's CSI volumes. They are read from disk at the first use.
pub struct RecordStore {
    directory: PathBuf,
    boot_id: String,
    outbox: Arc<Outbox>,
    records: OnceCell<Mutex<RecordsByKey>>,
}

impl RecordStore {
    /// Creates the store of the node with this data directory. Does no IO.
    pub fn new(data_dir: &Path, boot_id: String, outbox: Arc<Outbox>) -> Self {
        Self { directory: directory(data_dir), boot_id, outbox, records: OnceCell::new() }
    }

    async fn load(&self) -> Result<Mutex<RecordsByKey>, VolumeError> {
        let directory = self.directory.clone();
        let Some(found) = blocking::call(move || read_all(&directory)).await?? else { return Ok(Mutex::default()) };
        let mut records = RecordsByKey::new();
        for mut record in found {
            if record.boot_id != self.boot_id {
                record.distrust();
            }
            records.insert(record.key(), record);
        }
        self.report(&records);
        Ok(Mutex::new(records))
    }

    fn report(&self, records: &RecordsByKey) {
        let attachable = records.values().filter(|record| record.is_attachable);
        let names: BTreeSet<String> = attachable.map(CsiVolumeRecord::unique_volume_name).collect();
        self.outbox.push_volumes_in_use(names.into_iter().collect());
    }

    async fn with<T>(&self, access: impl FnOnce(&mut RecordsByKey) -> T) -> Result<T, VolumeError> {
        let records = self.records.get_or_try_init(|| self.load()).await?;
        Ok(access(&mut records.lock()))
    }

    /// Returns the record with this key.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub async fn get(&self, key: &CsiRecordKey) -> Result<Option<CsiVolumeRecord>, VolumeError> {
        self.with(|records| records.get(key).cloned()).await
    }

    /// Returns the records that match a predicate.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub async fn select(&self, which: impl Fn(&CsiVolumeRecord) -> bool) -> Result<Vec<CsiVolumeRecord>, VolumeError> {
        self.with(|records| records.values().filter(|record| which(record)).cloned().collect()).await
    }

    fn path(&self, record: &CsiVolumeRecord) -> PathBuf {
        self.directory.join(format!("{}.json", sha256(&format!("{}/{}", record.pod_uid, record.spec_name))))
    }

    /// Writes a record atomically and syncs it.
    ///
    /// # Errors
    /// Fails if it cannot be written. The previous version stays in force.
    pub async fn save(&self, record: &CsiVolumeRecord) -> Result<(), VolumeError> {
        let record = CsiVolumeRecord { boot_id: self.boot_id.clone(), ..record.clone() };
        let directory = self.directory.clone();
        let path = self.path(&record);
        let failed = io_context("writing", &path);
        let json = serde_json::to_vec(&record).map_err(io::Error::other)?;
        let written = blocking::call(move || {
            base::fs::create_dirs(&directory, 0o755)?;
            base::fs::replace(&path, json, 0o644)
        });
        written.await?.map_err(failed)?;
        self.with(|records| {
            records.insert(record.key(), record);
            self.report(records);
        })
        .await
    }

    /// Removes a record. Its volume may be detached afterwards, unless it has another record.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub async fn remove(&self, record: &CsiVolumeRecord) -> Result<(), VolumeError> {
        let directory = self.directory.clone();
        let path = self.path(record);
        let failed = io_context("removing", &path);
        let removed = blocking::call(move || crate::util::tree::remove(&path).and(base::fs::sync(&directory)));
        removed.await?.map_err(failed)?;
        self.with(|records| {
            records.remove(&record.key());
            self.report(records);
        })
        .await
    }
}
