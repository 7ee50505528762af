//! Sets up and removes the volumes of pods off the async threads, and passes their claims to the volume plugins. The
//! upstream counterpart is `pkg/kubelet/volumemanager`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::RECLAIM;
use tokio_util::sync::CancellationToken;

use crate::client::events::EventRecorder;
use crate::client::outbox::Outbox;
use crate::runtime::{ContainerRuntimeConventions, RuntimeNamedVolume};
use crate::spec::env::ObjectSource;
use crate::spec::{podspec, security};
use crate::store::{Store, withheld};
use crate::telemetry::operations::storage;
use crate::util::blocking;
use crate::volumes::aliases::{Alias, MAX_ALIASES, PodAliases};
use crate::volumes::csi::CsiError;
use crate::volumes::error::{VolumeError, VolumeUnmountableReason};
use crate::volumes::plugins::{BoundVolume, Mounter, RemoteMount, VolumePlugin, VolumePublishTarget, plugin_name};
use crate::volumes::sources::{is_kubelet_managed, is_linked};
use crate::volumes::{self, PodDir, block, monitor, stalls};

/// Interval at which a volume's removal is repeated until the masters drop the volume from the assignment.
const RECLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The number of volumes that are removed at the same time.
const MAX_CONCURRENT_RECLAIMS: usize = 8;

/// Manages the volumes of the pods of one node.
pub struct VolumeManager {
    /// Absolute path of the node's data directory.
    pub data_dir: PathBuf,
    /// Absolute path of the directory in which volumes get their aliases. Without one, they get none.
    pub root_dir: Option<PathBuf>,
    /// Provides the objects that volumes refer to.
    pub store: Arc<Store>,
    /// The plugins that provide the storage behind claims.
    pub plugins: Vec<Box<dyn VolumePlugin>>,
    /// Names the container runtime in messages.
    pub runtime: &'static ContainerRuntimeConventions,
}

pub(super) fn pod_volumes(pod: &core::Pod) -> &[core::Volume] {
    pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

fn host_path(volume: &core::Volume) -> Option<PathBuf> {
    volume.host_path.as_ref().map(|host| PathBuf::from(&host.path))
}

impl VolumeManager {
    /// Returns the directory of the pod with this UID.
    pub fn pod_dir(&self, uid: &str) -> PodDir {
        PodDir::new(&self.data_dir, uid)
    }

    /// Creates the pod's volumes and stages its claims. Returns the runtime volumes that its sandbox must keep mounted.
    ///
    /// # Errors
    /// Fails if the pod exceeds a limit, or with the first volume in the pod's spec that is not available.
    pub async fn set_up(&self, pod: &Arc<core::Pod>) -> Result<Vec<RuntimeNamedVolume>, VolumeError> {
        for plugin in &self.plugins {
            plugin.prepare_host_paths(pod).await?;
        }
        let host_paths = pod_volumes(pod).iter().filter_map(host_path).collect();
        stalls::require_response(host_paths).await?;
        let prepared = self.run_blocking(pod, volumes::prepare).await;
        let failed = match &prepared {
            Ok(()) => None,
            Err(VolumeError::SetUp { volume, .. }) => Some(volume.clone()),
            Err(_) => return prepared.map(|()| Vec::new()),
        };
        let mut mounted = Vec::new();
        for volume in pod_volumes(pod) {
            if failed.as_ref() == Some(&volume.name) {
                break;
            }
            let staged = async {
                match self.resolve(pod, volume)? {
                    Some((plugin, bound)) => {
                        self.require_assignment(plugin, &bound)?;
                        self.require_claim(&bound)?;
                        monitor::require_data(plugin, &bound).await?;
                        storage(plugin_name(&bound.spec), "mount_device", plugin.stage(&bound)).await
                    }
                    None => Ok(None),
                }
            };
            let failed = |cause| VolumeError::SetUp { volume: volume.name.clone(), cause: Box::new(cause) };
            mounted.extend(staged.await.map_err(failed)?);
        }
        prepared.map(|()| mounted)
    }

    /// Fails for a volume with a single writer that may have moved while the machine was down.
    fn require_assignment(&self, plugin: &dyn VolumePlugin, volume: &BoundVolume) -> Result<(), VolumeError> {
        let is_shared = volume.spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
        let is_exclusive = volume.claim.is_some() && !volume.read_only && !is_shared;
        let is_unconfirmed = self.store.read_checkpoint(|checkpoint| checkpoint.awaits_assignment);
        if is_exclusive && is_unconfirmed && plugin.can_move(&volume.spec) {
            return Err(VolumeError::Unconfirmed);
        }
        Ok(())
    }

    /// Fails for a claim that is being deleted, as the kubelet of Kubernetes does.
    fn require_claim(&self, volume: &BoundVolume) -> Result<(), VolumeError> {
        let Some(name) = &volume.claim else { return Ok(()) };
        let claim: Option<core::PersistentVolumeClaim> =
            self.store.object("persistentvolumeclaims", podspec::namespace(&volume.pod), name);
        if claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_some()) {
            return Err(VolumeError::ClaimDeleted(name.clone()));
        }
        Ok(())
    }

    /// Publishes the claims of a pod whose sandbox is running. Returns the names of the read-only volumes.
    ///
    /// # Errors
    /// Fails if a claim is not bound or its plugin fails.
    pub async fn publish(&self, pod: &Arc<core::Pod>) -> Result<Vec<String>, VolumeError> {
        let mut claims = Vec::new();
        for volume in pod_volumes(pod) {
            claims.extend(self.resolve(pod, volume)?.map(|resolved| (&volume.name, resolved)));
        }
        let mut read_only = Vec::new();
        for (name, (plugin, bound)) in claims {
            monitor::require_data(plugin, &bound).await?;
            let path = self.pod_dir(podspec::uid(pod)).volume(name);
            // As in Kubernetes, a read-only volume keeps its ownership.
            let target =
                VolumePublishTarget { pod: pod.clone(), name: name.clone(), path, applies_fs_group: !bound.read_only };
            storage(plugin_name(&bound.spec), "volume_mount", plugin.publish(&bound, target)).await?;
            read_only.extend(bound.read_only.then(|| name.clone()));
        }
        Ok(read_only)
    }

    /// Returns the paths of the host paths and published volumes that a container mounts.
    pub fn external_paths(&self, pod: &core::Pod, container: &core::Container) -> Vec<PathBuf> {
        let pod_dir = self.pod_dir(podspec::uid(pod));
        let mut paths = Vec::new();
        for volume in pod_volumes(pod) {
            if container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name) {
                paths.extend(if is_linked(volume) { Some(pod_dir.volume(&volume.name)) } else { host_path(volume) });
            }
        }
        paths
    }

    /// Gives a pod whose sandbox is running its directory in the root directory, with the aliases of its volumes.
    ///
    /// # Errors
    /// Returns the first error. It does not affect the pod or its other aliases.
    pub async fn mount_aliases(&self, pod: &Arc<core::Pod>) -> Result<(), VolumeError> {
        let Some(root_dir) = self.root_dir.clone() else { return Ok(()) };
        // Within the limit, the pod's own data comes before copies of the cluster's objects.
        let mut volumes = Vec::from_iter(pod_volumes(pod));
        volumes.sort_by_key(|volume| is_kubelet_managed(volume));

        let mut desired = Vec::new();
        let mut first = Ok(());
        for volume in volumes {
            match self.resolve(pod, volume) {
                Ok(Some((plugin, bound))) => {
                    // Opening a mount point asks no server, but a local volume may lie below a remote one.
                    let paths = Vec::from_iter(bound.spec.local.as_ref().map(|local| PathBuf::from(&local.path)));
                    match stalls::require_response(paths).await {
                        Ok(()) => desired.extend(Alias::for_plugin_volume(&bound, plugin.mounter())),
                        Err(error) => first = first.and(Err(error)),
                    }
                }
                Ok(None) => desired.extend(Alias::for_pod_volume(volume)),
                Err(error) => first = first.and(Err(error)),
            }
        }
        if desired.len() > MAX_ALIASES {
            tracing::warn!(pod = podspec::name(pod), limit = MAX_ALIASES, "too many volumes to show all in root-dir");
            desired.truncate(MAX_ALIASES);
        }

        let aliases = PodAliases::new(&self.data_dir, podspec::uid(pod));
        first.and(blocking::call(move || aliases.mount(&root_dir, &desired)).await?)
    }

    /// Removes the aliases of the volumes that the container runtime unmounts when the pod's sandbox stops.
    ///
    /// # Errors
    /// Fails if one of them stays mounted.
    pub async fn remove_runtime_aliases(&self, uid: &str) -> Result<(), VolumeError> {
        if self.root_dir.is_none() {
            return Ok(());
        }
        let aliases = PodAliases::new(&self.data_dir, uid);
        blocking::call(move || aliases.remove_runtime_volumes()).await?
    }

    /// Calls [`Self::remove_runtime_aliases`] for all pods when the kubelet stops. A disk can then be detached even if
    /// its sandbox is stopped by the fencing guard.
    pub async fn remove_runtime_aliases_on_stop(self: Arc<Self>, stop: CancellationToken) {
        stop.cancelled().await;
        for uid in self.store.read_checkpoint(|checkpoint| Vec::from_iter(checkpoint.pods.keys().cloned())) {
            if let Err(error) = self.remove_runtime_aliases(&uid).await {
                tracing::warn!(pod = uid, %error, "failed to unmount the pod's volumes in root-dir");
            }
        }
    }

    /// Checks that a container uses each claim as its `volumeMode` requires. [`Self::set_up`] leaves out ephemeral
    /// containers, whose mistakes must not keep the others from starting.
    ///
    /// # Errors
    /// Fails with `ModeMismatch`, or if a claim is not bound.
    pub fn check_modes(&self, pod: &Arc<core::Pod>, container: &core::Container) -> Result<(), VolumeError> {
        for volume in pod_volumes(pod) {
            if let Some(bound) = BoundVolume::resolve(&self.store, pod, volume)? {
                block::check_mode(&bound, container)?;
            }
        }
        Ok(())
    }

    /// Updates the pod's ConfigMap, Secret, downward API and projected volumes.
    ///
    /// # Errors
    /// Returns the first error from measuring or writing a volume.
    pub async fn refresh(&self, pod: &Arc<core::Pod>) -> Result<(), VolumeError> {
        self.run_blocking(pod, volumes::refresh).await
    }

    /// Removes the node's mounts of the pod's `subPath`s, which only a starting container needs.
    ///
    /// # Errors
    /// Fails if a mount cannot be removed.
    pub async fn unmount_sub_paths(&self, pod: &Arc<core::Pod>) -> Result<(), VolumeError> {
        self.run_blocking(pod, |pod, pod_dir, _| volumes::unmount_sub_paths(pod, pod_dir)).await
    }

    /// Returns the mounter of each of the pod's volumes that has a plugin. An unknown claim counts as a CSI driver's.
    pub fn mounters(&self, pod: &Arc<core::Pod>) -> Vec<Mounter> {
        let mounter = |volume| match self.resolve(pod, volume) {
            Ok(resolved) => resolved.map(|(plugin, _)| plugin.mounter()),
            Err(_) => Some(Mounter::Driver),
        };
        pod_volumes(pod).iter().filter_map(mounter).collect()
    }

    /// Returns the pod's NFS and CSI mounts, without accessing them.
    ///
    /// # Errors
    /// Fails if a plugin cannot read its records.
    pub async fn remote_mounts(&self, uid: &str) -> Result<Vec<RemoteMount>, VolumeError> {
        let mut mounts = Vec::new();
        for plugin in &self.plugins {
            mounts.extend(plugin.remote_mounts(uid).await?);
        }
        Ok(mounts)
    }

    /// Unmounts what the plugins have mounted for a stopped pod. Its other volumes keep their contents.
    ///
    /// # Errors
    /// Fails if a mount cannot be removed, or a plugin fails.
    pub async fn unmount(&self, uid: &str) -> Result<(), VolumeError> {
        self.tear_down(uid, |_| Ok(())).await
    }

    /// Frees the volumes of a finished pod. Its termination messages stay.
    ///
    /// # Errors
    /// Fails if a mount or file cannot be removed, or a plugin fails.
    pub async fn drop_volumes(&self, uid: &str) -> Result<(), VolumeError> {
        self.tear_down(uid, volumes::drop_volumes).await
    }

    /// Frees the volumes of a removed pod, and removes its directory.
    ///
    /// # Errors
    /// Fails if a mount or file cannot be removed, or a plugin fails.
    pub async fn release(&self, uid: &str) -> Result<(), VolumeError> {
        self.tear_down(uid, volumes::remove_volumes).await?;
        // The directory goes last: after a restart it is how the kubelet finds a pod that still has mounts.
        let pod_dir = self.pod_dir(uid);
        blocking::call(move || volumes::release(&pod_dir)).await?
    }

    /// Deletes the data of the PersistentVolumes that the masters have labelled for reclaim on this node, and reports
    /// each deletion. Never returns.
    pub async fn reclaim(self: Arc<Self>, outbox: Arc<Outbox>, recorder: Arc<EventRecorder>, node_uid: String) {
        let this = &self;
        let outbox = &outbox;
        let recorder = &recorder;
        let node_uid = &node_uid;
        loop {
            let all = self.store.objects_of("persistentvolumes");
            let all = all.iter().filter_map(|object| object.decode::<core::PersistentVolume>().ok());
            let to_reclaim = Vec::from_iter(all.filter(|core::PersistentVolume { metadata, .. }| {
                metadata.deletion_timestamp.is_some()
                    && metadata.labels.as_ref().and_then(|labels| labels.get(RECLAIM)) == Some(node_uid)
            }));
            let is_pending = !to_reclaim.is_empty();
            // Each removal is reported when it ends, so a volume with many files does not hold up the others.
            let reclaim = |core::PersistentVolume { metadata, spec, .. }| async move {
                match this.delete(&spec.unwrap_or_default()).await {
                    Ok(()) => {
                        // Or the masters would see a folder without a volume.
                        monitor::report_folders(this, outbox).await;
                        outbox.push_volume_removed(metadata.uid.unwrap_or_default());
                    }
                    Err(error) => {
                        let message = format!("volume {}: {error}", metadata.name.unwrap_or_default());
                        recorder.record_node_event(node_uid, "Warning", "VolumeFailedDelete", &message);
                    }
                }
            };
            futures::stream::iter(to_reclaim).for_each_concurrent(MAX_CONCURRENT_RECLAIMS, reclaim).await;
            tokio::select! {
                () = self.store.volumes_changed.notified() => {}
                () = tokio::time::sleep(RECLAIM_RETRY_INTERVAL), if is_pending => {}
            }
        }
    }

    async fn delete(&self, spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        self.plugin(spec).ok_or(VolumeError::NotProvisioned)?.delete(spec).await
    }

    pub(super) fn plugin(&self, spec: &core::PersistentVolumeSpec) -> Option<&dyn VolumePlugin> {
        self.plugins.iter().map(Box::as_ref).find(|plugin| plugin.supports(spec))
    }

    /// Returns the storage behind one of a pod's volumes and its plugin, or `None` if the volume needs no plugin.
    fn resolve(
        &self,
        pod: &Arc<core::Pod>,
        volume: &core::Volume,
    ) -> Result<Option<(&dyn VolumePlugin, BoundVolume)>, VolumeError> {
        let Some(bound) = BoundVolume::resolve(&self.store, pod, volume)? else { return Ok(None) };
        security::containers(pod).try_for_each(|container| block::check_mode(&bound, container))?;
        let plugin = self.plugin(&bound.spec);
        if let Some(source) = &volume.csi
            && !plugin.is_some_and(|plugin| plugin.supports_inline_volumes())
        {
            // The attributes of a built-in driver can name any path on the node.
            return Err(CsiError::LifecycleMode { mode: "Ephemeral", driver: source.driver.clone() }.into());
        }
        let plugin = plugin.ok_or_else(|| bound.unusable(VolumeUnmountableReason::NoPlugin(bound.source_name())))?;
        if bound.is_block() && !plugin.supports_block_mode(&bound.spec) {
            return Err(bound.unusable(VolumeUnmountableReason::BlockMode));
        }
        if bound.spec.mount_options.as_ref().is_some_and(|all| !all.is_empty()) && !plugin.supports_mount_options() {
            return Err(bound.unusable(VolumeUnmountableReason::MountOptions(self.runtime.product)));
        }
        Ok(Some((plugin, bound)))
    }

    async fn tear_down(&self, uid: &str, remove: fn(&PodDir) -> Result<(), VolumeError>) -> Result<(), VolumeError> {
        let pod_dir = self.pod_dir(uid);
        let aliases = PodAliases::new(&self.data_dir, uid);
        blocking::call(move || aliases.remove().and_then(|()| volumes::remove_sub_paths(&pod_dir))).await??;

        // A large `emptyDir` must not delay the unmounts, nor a slow driver the freeing of the node's disk.
        let pod_dir = self.pod_dir(uid);
        let unpublish = async {
            let mut first = Ok(());
            for plugin in &self.plugins {
                first = first.and(plugin.unpublish(uid).await);
            }
            first
        };
        let (removed, unpublished) = tokio::join!(blocking::call(move || remove(&pod_dir)), unpublish);
        removed?.and(unpublished)
    }

    async fn run_blocking(
        &self,
        pod: &Arc<core::Pod>,
        work: fn(&core::Pod, &PodDir, &dyn ObjectSource) -> Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        let store = self.store.clone();
        let pod_dir = self.pod_dir(podspec::uid(pod));
        let mut pod = pod.clone();
        if store.withheld_reason(&pod).is_some() {
            withheld::require_volume_sources(Arc::make_mut(&mut pod));
        }
        blocking::call(move || work(&pod, &pod_dir, &store.source(podspec::namespace(&pod)))).await?
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;
    use crate::runtime::ContainerRuntimeServices;
    use crate::runtime::hollow::{HollowRuntime, PROFILE};
    use crate::store::checkpoint::{CachedObject, KubeletCheckpoint};
    use crate::volumes::plugins;

    /// Returns a manager that knows one bound claim with this source, and a pod whose volume `v` uses the claim.
    fn fixture(dir: &tempfile::TempDir, mut source: Value, more: &[Value]) -> (VolumeManager, Arc<core::Pod>) {
        let object = |resource: &str, namespace: &str, json: Value| CachedObject {
            resource: resource.into(),
            namespace: namespace.into(),
            name: "data".into(),
            uid: resource.into(),
            revision: 1,
            json: (&json).into(),
            node_fit: None,
            proof: String::new(),
        };
        source["claimRef"] = json!({"uid": "c"});
        let objects = vec![
            object(
                "persistentvolumeclaims",
                "default",
                json!({"metadata": {"uid": "c"}, "spec": {"volumeName": "data"}}),
            ),
            object("persistentvolumes", "", json!({"metadata": {"name": "data"}, "spec": source})),
        ];
        let store = Store::new(KubeletCheckpoint { objects, ..Default::default() }, "n", Default::default(), 1);
        let services = ContainerRuntimeServices::new(Arc::new(HollowRuntime::new("c", "n")));
        let store = Arc::new(store);
        let csi = crate::volumes::csi::tests::plugin(dir.path(), &store, &Arc::default(), "boot");
        let plugins = plugins::all(dir.path(), &services, Default::default(), csi);
        let volumes = [&[json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}})], more].concat();
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "volumes": volumes}});
        let root_dir = Some(crate::private_root_dir(dir.path()));
        let manager = VolumeManager { data_dir: dir.path().into(), root_dir, store, plugins, runtime: &PROFILE };
        (manager, Arc::new(serde_json::from_value(pod).expect("a pod")))
    }

    #[tokio::test]
    async fn a_published_volume_outlives_its_pod_and_only_a_provisioned_one_is_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let host = dir.path().join("host");
        let local = plugins::provisioned(dir.path()).join("pvc-1");
        for (source, directory, is_provisioned) in [
            (json!({"hostPath": {"path": host}}), &host, false),
            (json!({"local": {"path": host}}), &host, false),
            (json!({"csi": {"driver": objects::kinds::LOCAL_DRIVER, "volumeHandle": "pvc-1"}}), &local, true),
        ] {
            let (manager, pod) = fixture(&dir, source.clone(), &[]);
            for _ in 0..2 {
                assert_eq!(manager.set_up(&pod).await.expect("staged"), []);
                assert!(manager.publish(&pod).await.expect("published").is_empty());
            }
            let link = manager.pod_dir("u").volume("v");
            fs::write(link.join("file"), "").expect("written");
            manager.release("u").await.expect("released");
            assert!(!link.exists() && directory.join("file").exists(), "{source}");
            let deleted = manager.delete(&serde_json::from_value(source).expect("a spec")).await;
            assert_eq!((deleted.is_ok(), directory.exists()), (is_provisioned, !is_provisioned));
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn volumes_are_writable_at_the_paths_of_kubernetes() {
        let dir = tempfile::tempdir().expect("a directory");
        let more = [
            json!({"name": "disk", "emptyDir": {}}),
            json!({"name": "memory", "emptyDir": {"medium": "Memory"}}),
            json!({"name": "map", "configMap": {"name": "none", "optional": true}}),
            json!({"name": "login", "secret": {"secretName": "none", "optional": true}}),
            json!({"name": "token", "projected": {}}),
            json!({"name": "labels", "downwardAPI": {}}),
        ];
        let others = [
            "empty-dir/disk",
            "empty-dir/memory",
            "configmap/map",
            "secret/login",
            "projected/token",
            "downward-api/labels",
        ];
        let data = plugins::provisioned(dir.path()).join("pvc-1");
        let directory = crate::private_root_dir(dir.path()).join("pods/u");
        for (source, claim) in [
            (json!({"csi": {"driver": objects::kinds::LOCAL_DRIVER, "volumeHandle": "pvc-1"}}), "csi/data/mount"),
            (json!({"local": {"path": data}}), "local-volume/data"),
        ] {
            let (manager, pod) = fixture(&dir, source, &more);
            manager.set_up(&pod).await.expect("staged");
            manager.publish(&pod).await.expect("published");
            manager.mount_aliases(&pod).await.expect("mounted");
            for (volume, path) in pod_volumes(&pod).iter().zip([claim].into_iter().chain(others)) {
                fs::write(directory.join(format!("volumes/kubernetes.io~{path}/file")), path).expect(path);
                let own = manager.pod_dir("u").volume(&volume.name);
                assert_eq!(fs::read_to_string(own.join("file")).expect(path), path);
            }

            manager.release("u").await.expect("released");
            assert!(!directory.exists() && data.join("file").exists());
        }
        crate::release_volumes(dir.path()).expect("released");
    }

    #[tokio::test(start_paused = true)]
    async fn missing_data_is_reported_and_replaced_only_on_request() {
        use objects::kinds::{LOCAL_DRIVER, SELECTED_NODE, VOLUME_CREATED};

        let dir = tempfile::tempdir().expect("a directory");
        let data = plugins::provisioned(dir.path()).join("pvc-1");
        let (manager, pod) = fixture(&dir, json!({"csi": {"driver": LOCAL_DRIVER, "volumeHandle": "pvc-1"}}), &[]);
        let manager = Arc::new(manager);
        let annotate = |annotations: Value| {
            let mut object = manager.store.objects_of("persistentvolumes").remove(0);
            let mut volume: Value = object.parse().expect("a volume");
            volume["metadata"] = json!({"name": "data", "annotations": annotations});
            object.json = (&volume).into();
            manager.store.update_checkpoint(|_, objects| objects.insert(crate::store::key(&object), object));
        };
        let settle = || tokio::time::sleep(Duration::from_secs(30));
        let outbox = Arc::new(Outbox::default());
        let problems = rpc::node_problems::NodeProblemRegistry::default();
        tokio::spawn(monitor::run(manager.clone(), outbox.clone(), problems.clone()));

        annotate(json!({SELECTED_NODE: "n"}));
        manager.set_up(&pod).await.expect("staged");
        manager.publish(&pod).await.expect("published");
        settle().await;
        assert!(matches!(outbox.take(&Default::default()), Some((_, rpc::pb::write::Write::VolumeCreated(_)))));

        annotate(json!({SELECTED_NODE: "n", VOLUME_CREATED: "true"}));
        fs::remove_dir(&data).expect("removed");
        settle().await;
        let message = manager.set_up(&pod).await.expect_err("missing").to_string();
        assert!(message.contains("hactl cluster give-up n"), "{message}");
        assert!(manager.publish(&pod).await.is_err());
        assert!(!data.exists());
        let problem = problems.current().get(rpc::node_problems::NodeCheck::Volume).cloned().expect("a problem");
        assert_eq!(problem.code, problem::Code::VolumeDataMissing);
        assert!(problem.remedy.contains("`hactl cluster give-up n`"), "{problem:?}");

        annotate(json!({SELECTED_NODE: "n"}));
        manager.publish(&pod).await.expect("published");
        settle().await;
        assert!(data.exists() && problems.current().is_empty());
    }

    #[tokio::test]
    async fn a_volume_is_used_only_in_its_own_mode() {
        let dir = tempfile::tempdir().expect("a directory");
        for (mode, field, path) in
            [("Block", "volumeMounts", "mountPath"), ("Filesystem", "volumeDevices", "devicePath")]
        {
            let (manager, mut pod) = fixture(&dir, json!({"local": {"path": dir.path()}, "volumeMode": mode}), &[]);
            let container = json!({"name": "c", field: [{"name": "v", path: "/v"}]});
            let container: core::Container = serde_json::from_value(container).expect("a container");
            let expected = format!("volume v has volumeMode {mode}, but is specified in {field}");
            assert_eq!(manager.check_modes(&pod, &container).expect_err(mode).to_string(), expected);

            Arc::make_mut(&mut pod).spec.as_mut().expect("a spec").init_containers = Some(vec![container]);
            assert!(manager.set_up(&pod).await.expect_err(mode).to_string().ends_with(&expected));
        }
    }

    #[tokio::test]
    async fn a_runtime_volume_is_passed_to_the_sandbox() {
        let dir = tempfile::tempdir().expect("a directory");
        let attributes = json!({"driver": "nfs", "share": "a"});
        let csi = json!({"driver": PROFILE.volume_driver, "volumeHandle": "h", "volumeAttributes": attributes});
        let (manager, pod) = fixture(&dir, json!({"csi": csi}), &[]);
        let expected = RuntimeNamedVolume {
            name: "h".into(),
            driver: Some("nfs".into()),
            options: [("share".into(), "a".into())].into(),
        };
        assert_eq!(manager.set_up(&pod).await.expect("staged"), [expected]);
    }

    #[tokio::test]
    async fn the_first_volume_that_fails_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let csi = |driver: &str, handle: &str| json!({"csi": {"driver": driver, "volumeHandle": handle}});
        for (source, expected) in [
            (csi(objects::kinds::CLOUD_DRIVER, "disk"), "is not attached to this node yet"),
            (csi(objects::kinds::LOCAL_DRIVER, "../x"), "cannot mount (csi with this driver and handle)"),
            (json!({"fc": {"lun": 1}}), "has a source that nodes cannot mount (fc)"),
            (json!({"hostPath": {"path": "/"}, "mountOptions": ["ro"]}), "has mountOptions"),
            (json!({"hostPath": {"path": "/"}, "volumeMode": "Block"}), "has volumeMode Block"),
            (json!({"local": {"path": "/dev"}, "volumeMode": "Block"}), "/dev is not a block device"),
            (json!({"hostPath": {"path": "/"}}), "volume \"map\" : configmap \"none\" not found"),
        ] {
            let (manager, pod) = fixture(&dir, source, &[json!({"name": "map", "configMap": {"name": "none"}})]);
            let message = manager.set_up(&pod).await.expect_err("unusable").to_string();
            assert!(message.starts_with("MountVolume.SetUp failed for") && message.contains(expected), "{message}");
        }
    }
}
