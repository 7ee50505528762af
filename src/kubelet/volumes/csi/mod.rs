//! The plugin for the volumes of CSI drivers. The upstream counterpart is `pkg/volume/csi`.
//!
//! ```text
//! record, volumesInUse ─► VolumeAttachment ─► NodeStageVolume ─► NodePublishVolume ─► fsGroup ─► NodeExpandVolume
//!    no record, detach ◄───────────────────── NodeUnstageVolume ◄─ NodeUnpublishVolume
//! ```
//! A pod's worker makes these calls before it creates the sandbox and after it has removed it, and repeats them with
//! its back-off. **Invariants:** a volume has one call in flight at most. A published volume needs neither its driver
//! nor the masters, so a restart of either does not affect its pod.

mod client;
mod error;
mod maintenance;
mod records;
mod registry;
mod requests;
mod root_dir;
#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::kinds::annotations::IO_FENCE;
use objects::kinds::{CLOUD_DRIVER, LOCAL_DRIVER};
use parking_lot::Mutex;
use rpc::csi::{NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tonic::Code;

pub use error::CsiError;
use maintenance::CsiVolumeSchedule;
use records::CsiMountState::{self, Mounted, Uncertain, Unmounted};
use records::{CsiVolumeRecord, RecordStore};
use registry::CsiDriverRegistry;
use requests::{CsiRequestBuilder, path_text};
pub use root_dir::{PLUGINS_REGISTRY, prepare as prepare_root_dir, private_root_dir, unmount_all};

use crate::client::events::EventRecorder;
use crate::client::outbox::Outbox;
use crate::client::tokens::TokenClient;
use crate::plugins::watcher::PluginHandler;
use crate::runtime::RuntimeNamedVolume;
use crate::spec::podspec;
use crate::store::Store;
use crate::telemetry::operations::storage;
use crate::util::blocking;
use crate::volumes::error::{VolumeError, VolumeUnmountableReason, io_context};
use crate::volumes::plugins::{BoundVolume, Mounter, RemoteMount, VolumePlugin, VolumePublishTarget, apply_fs_group};
use crate::volumes::subpath;

/// Time for which a pod waits for a VolumeAttachment before it gets a `FailedMount` Event and tries again.
const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of CSI volumes on a node, counted once for each pod that uses one.
const MAX_RECORDS: usize = 1024;
/// The share of [`MAX_RECORDS`] that the pods of one namespace may take.
const MAX_NAMESPACE_RECORDS: usize = MAX_RECORDS / 2;

/// The settings of a node's CSI plugin, and the parts of the kubelet that it calls.
pub struct CsiPluginConfig {
    /// Absolute path of the node's data directory, which holds the records.
    pub data_dir: PathBuf,
    /// The directory that is shared with the drivers. Without one, no driver can register.
    pub root_dir: Option<PathBuf>,
    /// Identifies this boot of the machine. No mount survives a reboot.
    pub boot_id: String,
    /// Provides the objects that volumes refer to.
    pub store: Arc<Store>,
    /// Queues the reports of drivers, volumes in use and expansions.
    pub outbox: Arc<Outbox>,
    /// Records the pods' Events.
    pub recorder: Arc<EventRecorder>,
    /// Requests the tokens that drivers ask for.
    pub tokens: Arc<TokenClient>,
}

/// Mounts, expands and unmounts the volumes of the CSI drivers on one node.
pub struct CsiPlugin {
    config: CsiPluginConfig,
    registry: Arc<CsiDriverRegistry>,
    records: RecordStore,
    /// The lock of each volume, by its unique name, which is held during calls to the driver.
    volumes: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<CsiVolumeSchedule>>>>,
}

fn sha256(text: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

/// Returns whether hactl provisions the volumes of this driver itself.
fn is_builtin(driver: &str) -> bool {
    [LOCAL_DRIVER, CLOUD_DRIVER].contains(&driver)
}

async fn has_mounts(path: &Path) -> Result<bool, VolumeError> {
    let path = path.to_owned();
    blocking::call(move || subpath::has_mounts(&path)).await?
}

/// Returns the state of a path after a call that should have mounted it has failed. As in Kubernetes, a final error
/// means that the call had no effect, so that a volume which can never be mounted does not have to be unmounted.
async fn state_after(error: &CsiError, before: CsiMountState, path: &Path) -> Result<CsiMountState, VolumeError> {
    Ok(if before == Unmounted && !error.is_uncertain() && !has_mounts(path).await? { Unmounted } else { Uncertain })
}

/// Checks the result of a call that unmounts `path`. A volume that the driver does not know needs no unmounting.
async fn check_unmounted(result: Result<(), CsiError>, path: &Path) -> Result<(), VolumeError> {
    match result {
        Err(error) if !error.has_code(&[Code::NotFound]) => Err(error.into()),
        result if has_mounts(path).await? => Err(result.err().unwrap_or(CsiError::LeftMounted(path.into())).into()),
        _ => Ok(()),
    }
}

impl CsiPlugin {
    /// Creates the plugin. Does no IO. Mounts wait until the plugin watcher has looked for drivers.
    pub fn new(mut config: CsiPluginConfig) -> Self {
        config.root_dir = config.root_dir.map(|root| config.data_dir.join(root));
        Self {
            registry: Arc::new(CsiDriverRegistry::new(config.root_dir.is_some(), config.outbox.clone())),
            records: RecordStore::new(&config.data_dir, config.boot_id.clone(), config.outbox.clone()),
            volumes: Mutex::default(),
            config,
        }
    }

    /// Returns the handler through which the plugin watcher registers drivers.
    pub fn handler(&self) -> Arc<dyn PluginHandler> {
        self.registry.clone()
    }

    /// Maintains the published volumes, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        self.maintain().await;
    }

    async fn lock(&self, record: &CsiVolumeRecord) -> OwnedMutexGuard<CsiVolumeSchedule> {
        let lock = {
            let mut volumes = self.volumes.lock();
            volumes.entry(record.unique_volume_name()).or_default().clone()
        };
        lock.lock_owned().await
    }

    /// Returns the pod with this UID from the assignment.
    fn assigned_pod(&self, record: &CsiVolumeRecord) -> Option<core::Pod> {
        let find =
            |resource: &str| self.config.store.object::<core::Pod>(resource, &record.namespace, &record.pod_name);
        let pod = find("pods").or_else(|| find(crate::store::checkpoint::STATIC_PODS));
        pod.filter(|pod| podspec::uid(pod) == record.pod_uid)
    }

    async fn requests<'a>(&'a self, volume: &'a BoundVolume) -> Result<CsiRequestBuilder<'a>, VolumeError> {
        let unsupported = || volume.unusable(VolumeUnmountableReason::NoPlugin(volume.source_name()));
        let source = volume.spec.csi.as_ref().ok_or_else(unsupported)?;
        let driver = self.registry.driver(&source.driver).await?;
        Ok(CsiRequestBuilder::new(&self.config.store, driver, volume, source)?)
    }

    fn attachment_uid(&self, name: &str) -> Option<String> {
        self.config.store.uid("volumeattachments", name)
    }

    fn epoch(&self) -> u64 {
        self.config.store.read_checkpoint(|checkpoint| checkpoint.epoch)
    }

    /// Returns whether the record's VolumeAttachment was replaced, so that another node may have written meanwhile.
    fn is_stale(&self, record: &CsiVolumeRecord) -> bool {
        matches!(self.check_attachment(record), Err(CsiError::StaleMount(_)))
    }

    fn is_fenced_by_detach(&self, record: &CsiVolumeRecord) -> bool {
        let driver = self.config.store.parse::<serde_json::Value>("csidrivers", "", &record.driver);
        record.is_attachable && driver.is_some_and(|driver| objects::meta::annotation(&driver, IO_FENCE) == "detach")
    }

    /// Fails unless the VolumeAttachment of a published volume is still the one under which it was mounted.
    fn check_attachment(&self, record: &CsiVolumeRecord) -> Result<(), CsiError> {
        let Some((name, uid)) = &record.attachment else { return Ok(()) };
        match self.attachment_uid(name) {
            // A restore from a snapshot loses and replaces VolumeAttachments without a detach.
            _ if record.epoch != self.epoch() => Ok(()),
            None => Err(CsiError::NotAttached(name.clone())),
            Some(current) if current != *uid => Err(CsiError::StaleMount(record.pod_name.clone())),
            Some(_) => Ok(()),
        }
    }

    /// Stages and publishes a volume for its pod, unless that is done. Returns the target path.
    async fn mount(&self, volume: &BoundVolume) -> Result<PathBuf, VolumeError> {
        let key = (podspec::uid(&volume.pod).to_owned(), volume.metadata.name.clone().unwrap_or_default());
        let known = self.records.get(&key).await?;
        if let Some(record) = &known {
            let source = volume.spec.csi.as_ref();
            if source.is_none_or(|source| source.driver != record.driver || source.volume_handle != record.handle) {
                return Err(CsiError::NameCollision(key.1).into());
            }
            // If the mount has disappeared, the pod would write to the node's disk.
            if record.publication == Mounted && (!record.is_mount_point || has_mounts(&record.target_path).await?) {
                self.check_attachment(record)?;
                return Ok(record.target_path.clone());
            }
        }
        let requests = self.requests(volume).await?;
        let mut record = match known {
            Some(record) => record,
            None => self.create_record(&requests, key).await?,
        };
        if requests.is_attachable() && !record.is_attachable {
            // The driver's CSIDriver object was replaced.
            record.is_attachable = true;
            self.records.save(&record).await?;
        }
        let context = self.wait_for_attachment(&requests, &record).await?;
        let mut schedule = self.lock(&record).await;
        let users = self.records.select(|other| other.has_same_volume(&record)).await?;
        if let Some(stale) = users.iter().find(|user| self.is_stale(user)) {
            return Err(CsiError::StaleMount(stale.pod_name.clone()).into());
        }
        let name = requests.attachment_name();
        record.epoch = self.epoch();
        record.attachment = self.attachment_uid(&name).map(|uid| (name, uid));
        self.stage_once(&requests, &mut record, context.clone()).await?;
        self.publish_for_pod(&requests, &mut record, context).await?;
        schedule.record_publication(&record);
        // A driver that expands only unused volumes gets its chance before the pod starts, whatever the retry delay.
        schedule.expansion = None;
        self.expand(&requests, &record, &mut schedule).await;
        Ok(record.target_path)
    }

    /// Stores a volume's first record for a pod, which reports the volume as in use.
    async fn create_record(
        &self,
        requests: &CsiRequestBuilder<'_>,
        (pod_uid, spec_name): records::CsiRecordKey,
    ) -> Result<CsiVolumeRecord, VolumeError> {
        let volume = requests.volume;
        let driver = requests.driver.info.name.clone();
        let root = self.config.root_dir.as_deref().ok_or_else(|| CsiError::NotRegistered(driver.clone()))?;
        let handle = volume.spec.csi.as_ref().map(|source| source.volume_handle.clone()).unwrap_or_default();
        let mut record = CsiVolumeRecord {
            namespace: podspec::namespace(&volume.pod).to_owned(),
            pod_name: podspec::name(&volume.pod).to_owned(),
            volume_name: volume.name.clone(),
            is_attachable: requests.is_attachable(),
            is_block: volume.is_block(),
            pod_uid,
            spec_name,
            driver,
            handle,
            ..CsiVolumeRecord::default()
        };
        record.staging_path = requests.is_staged().then(|| root_dir::staging_path(root, &record));
        record.target_path = root_dir::target_path(root, &record);

        let all = self.records.select(|_| true).await?;
        if all.len() >= MAX_RECORDS {
            return Err(CsiError::TooManyVolumes(MAX_RECORDS).into());
        }
        if all.iter().filter(|other| other.namespace == record.namespace).count() >= MAX_NAMESPACE_RECORDS {
            return Err(CsiError::TooManyVolumes(MAX_NAMESPACE_RECORDS).into());
        }
        // A volume has one staging path, also after the root directory was changed.
        if let Some(other) = all.iter().find(|other| other.has_same_volume(&record) && other.staging_path.is_some()) {
            record.staging_path.clone_from(&other.staging_path);
        }
        self.records.save(&record).await?;
        Ok(record)
    }

    /// Returns the publish context once the volume is attached. Stops waiting when the pod is deleted or failed.
    async fn wait_for_attachment(
        &self,
        requests: &CsiRequestBuilder<'_>,
        record: &CsiVolumeRecord,
    ) -> Result<HashMap<String, String>, CsiError> {
        let mut changes = self.config.store.objects_changed.subscribe();
        let deadline = Instant::now() + ATTACHMENT_TIMEOUT;
        loop {
            if let Some(context) = requests.publish_context() {
                return Ok(context);
            }
            let is_deleted = self.assigned_pod(record).is_none_or(|pod| pod.metadata.deletion_timestamp.is_some());
            let is_ending = is_deleted || self.config.store.has_pod_failure(&record.pod_uid);
            if is_ending || !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Err(CsiError::NotAttached(requests.attachment_name()));
            }
        }
    }

    async fn create_mount_dir(
        &self,
        requests: &CsiRequestBuilder<'_>,
        path: &Path,
        creates_path: bool,
    ) -> Result<(), VolumeError> {
        let root = self.config.root_dir.clone();
        let path = path.to_owned();
        // The paths of a block volume have no directory of their own for a description.
        let description = if requests.volume.is_block() { None } else { Some(requests.description()) };
        blocking::call(move || {
            root.as_deref().map_or(Ok(()), root_dir::prepare)?;
            root_dir::create_mount_dir(&path, description.as_deref(), creates_path)
        })
        .await?
    }

    /// Stages the volume, unless it is staged for any pod. The volume's lock must be held.
    async fn stage_once(
        &self,
        requests: &CsiRequestBuilder<'_>,
        record: &mut CsiVolumeRecord,
        context: HashMap<String, String>,
    ) -> Result<(), VolumeError> {
        let Some(path) = record.staging_path.clone() else { return Ok(()) };
        let staged = self.records.select(|other| other.has_same_volume(record) && other.staging == Mounted).await?;
        // Whatever removed a published mount may have removed the staged one too.
        if staged.is_empty() || record.publication == Mounted {
            let request = requests.stage(record, context)?;
            let before = record.staging;
            record.staging = Uncertain;
            self.records.save(record).await?;
            self.create_mount_dir(requests, &path, true).await?;
            if let Err(error) = requests.driver.stage(request).await {
                record.staging = state_after(&error, before, &path).await?;
                self.records.save(record).await?;
                return Err(error.into());
            }
        }
        record.staging = Mounted;
        self.records.save(record).await
    }

    /// Publishes the volume and applies the pod's `fsGroup`. The volume's lock must be held.
    async fn publish_for_pod(
        &self,
        requests: &CsiRequestBuilder<'_>,
        record: &mut CsiVolumeRecord,
        context: HashMap<String, String>,
    ) -> Result<(), VolumeError> {
        let request = requests.publish(record, context, &self.config.tokens).await?;
        let path = record.target_path.clone();
        let before = record.publication;
        record.publication = Uncertain;
        self.records.save(record).await?;
        self.create_mount_dir(requests, &path, false).await?;
        if let Err(error) = requests.driver.publish(request).await {
            record.publication = state_after(&error, before, &path).await?;
            self.records.save(record).await?;
            return Err(error.into());
        }
        (record.publication, record.is_mount_point) = (Mounted, has_mounts(&path).await?);
        if requests.applies_fs_group() {
            let pod = requests.volume.pod.clone();
            let failed = io_context("applying the fsGroup to", &path);
            blocking::call(move || apply_fs_group(&pod, &path)).await?.map_err(failed)?;
        }
        self.records.save(record).await
    }

    /// Unmounts a volume of a pod whose containers have stopped, after the back-off of earlier failures.
    async fn unmount(&self, record: CsiVolumeRecord) -> Result<(), VolumeError> {
        let retry_at = self.lock(&record).await.unmount.retry_at;
        if let Some(retry_at) = retry_at {
            tokio::time::sleep_until(retry_at).await;
        }
        let mut schedule = self.lock(&record).await;
        let Some(current) = self.records.get(&record.key()).await? else { return Ok(()) };
        let result = storage("kubernetes.io/csi", "volume_unmount", self.unpublish_and_unstage(current)).await;
        match &result {
            Ok(()) => schedule.record_removal(&record),
            Err(error) => {
                schedule.unmount.record_failure();
                let CsiVolumeRecord { pod_uid, namespace, pod_name, volume_name, .. } = record;
                let uid = Some(pod_uid);
                let namespace = Some(namespace);
                let name = Some(pod_name);
                let metadata = ObjectMeta { uid, namespace, name, ..Default::default() };
                let pod = core::Pod { metadata, ..Default::default() };
                let message = format!("UnmountVolume.TearDown failed for volume {volume_name:?} : {error}");
                self.config.recorder.record_pod_event(&pod, None, "Warning", "FailedUnMount", &message);
            }
        }
        result
    }

    /// Undoes what a record describes, and removes it. The volume's lock must be held.
    async fn unpublish_and_unstage(&self, mut record: CsiVolumeRecord) -> Result<(), VolumeError> {
        if record.publication != Unmounted {
            let driver = self.registry.driver(&record.driver).await?;
            record.publication = Uncertain;
            self.records.save(&record).await?;
            let volume_id = record.handle.clone();
            let target_path = path_text(Some(&record.target_path));
            let result = driver.unpublish(NodeUnpublishVolumeRequest { volume_id, target_path }).await;
            check_unmounted(result, &record.target_path).await?;
            record.publication = Unmounted;
        }
        let others = self.records.select(|other| other.has_same_volume(&record) && other.key() != record.key()).await?;
        let is_last_user = others.iter().all(|other| other.staging == Unmounted);
        if let Some(path) = record.staging_path.clone().filter(|_| record.staging != Unmounted && is_last_user) {
            let driver = self.registry.driver(&record.driver).await?;
            record.staging = Uncertain;
            self.records.save(&record).await?;
            let volume_id = record.handle.clone();
            let staging_target_path = path_text(Some(&path));
            let result = driver.unstage(NodeUnstageVolumeRequest { volume_id, staging_target_path }).await;
            check_unmounted(result, &path).await?;
        }
        let unmounted = record.clone();
        let is_last = others.is_empty();
        blocking::call(move || root_dir::remove_directories(&unmounted, is_last)).await??;
        self.records.remove(&record).await
    }
}

#[async_trait]
impl VolumePlugin for Arc<CsiPlugin> {
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool {
        spec.csi.as_ref().is_some_and(|source| !is_builtin(&source.driver))
    }

    fn mounter(&self) -> Mounter {
        Mounter::Driver
    }

    fn supports_mount_options(&self) -> bool {
        true
    }

    fn supports_block_mode(&self, _spec: &core::PersistentVolumeSpec) -> bool {
        true
    }

    fn supports_inline_volumes(&self) -> bool {
        true
    }

    fn driver_wait(&self, spec: &core::PersistentVolumeSpec) -> Option<Duration> {
        let source = spec.csi.as_ref()?;
        let driver = self.registry.find(&source.driver)?;
        driver.unfinished.lock().get(&source.volume_handle).map(Instant::elapsed)
    }

    /// Prepares the root directory for a driver's pod, which may be the first pod of the node.
    async fn prepare_host_paths(&self, pod: &core::Pod) -> Result<(), VolumeError> {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let paths = Vec::from_iter(volumes.filter_map(|volume| Some(Path::new(&volume.host_path.as_ref()?.path))));
        match self.config.root_dir.clone().filter(|root| paths.iter().any(|path| path.starts_with(root))) {
            Some(root) => blocking::call(move || root_dir::prepare(&root)).await?,
            None => Ok(()),
        }
    }

    /// Also publishes the volume, so that a pod has no sandbox while one of its volumes is missing.
    async fn stage(&self, volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        self.mount(volume).await.map(|_| None)
    }

    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError> {
        let path = self.mount(volume).await?;
        VolumePublishTarget { applies_fs_group: false, ..target }.link(path, |_| Ok(())).await
    }

    async fn remote_mounts(&self, pod_uid: &str) -> Result<Vec<RemoteMount>, VolumeError> {
        let records = self.records.select(|record| record.pod_uid == pod_uid).await?;
        let mount = |record: CsiVolumeRecord| RemoteMount {
            is_stale: self.is_stale(&record),
            is_fenced_by_detach: self.is_fenced_by_detach(&record),
            point: record.target_path,
        };
        Ok(records.into_iter().map(mount).collect())
    }

    /// A volume with a node affinity whose driver does not attach is taken to be on the node's own disks.
    fn can_move(&self, spec: &core::PersistentVolumeSpec) -> bool {
        let Some(source) = &spec.csi else { return false };
        let driver = self.config.store.parse::<serde_json::Value>("csidrivers", "", &source.driver);
        spec.node_affinity.is_none() || driver.is_none_or(|driver| driver["spec"]["attachRequired"] != false)
    }

    async fn unpublish(&self, pod_uid: &str) -> Result<(), VolumeError> {
        // A driver that hangs must not keep the pod's other volumes in use.
        let records = self.records.select(|record| record.pod_uid == pod_uid).await?;
        let unmounts = Vec::from_iter(records.into_iter().map(|record| self.unmount(record)));
        futures::future::join_all(unmounts).await.into_iter().collect()
    }
}
