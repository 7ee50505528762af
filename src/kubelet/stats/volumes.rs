//! Lists the volumes of the node's pods, and measures the file systems of their claims.
//!
//! **Invariant:** a file system that does not respond, such as that of a lost NFS server, holds one thread and loses
//! only its own series.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::exposition::{GAUGE, PrometheusTextBuilder, labels};
use crate::spec::env::ObjectSource as _;
use crate::store::Store;
use crate::volumes::PodDir;
use crate::volumes::plugins::plugin_name;

/// Time that a scrape waits for one file system.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_MEASUREMENTS: usize = 32;
/// Maximum number of threads that wait for a file system, including those of earlier scrapes.
const MAX_PENDING_MEASUREMENTS: usize = 256;
/// The fields of a pod's volume that select its source, each with the name of Kubernetes' volume plugin.
const PLUGINS: [(&str, &str); 8] = [
    ("configMap", "kubernetes.io/configmap"),
    ("csi", "kubernetes.io/csi"),
    ("downwardAPI", "kubernetes.io/downward-api"),
    ("emptyDir", "kubernetes.io/empty-dir"),
    ("hostPath", "kubernetes.io/host-path"),
    ("nfs", "kubernetes.io/nfs"),
    ("projected", "kubernetes.io/projected"),
    ("secret", "kubernetes.io/secret"),
];

/// The size and the usage of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileSystemUsage {
    /// Size, in bytes.
    pub capacity_bytes: u64,
    /// Space that a user other than root can still use, in bytes.
    pub available_bytes: u64,
    /// Space in use, in bytes.
    pub used_bytes: u64,
    /// Number of inodes.
    pub inodes: u64,
    /// Number of unused inodes.
    pub inodes_free: u64,
}

impl FileSystemUsage {
    /// Measures the file system of a directory. Returns `None` if there is no such directory. Blocks.
    pub fn measure(directory: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(directory).ok().filter(|_| directory.is_dir())?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Some(Self {
            capacity_bytes: bytes(stat.f_blocks),
            available_bytes: bytes(stat.f_bavail),
            used_bytes: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
            inodes: stat.f_files,
            inodes_free: stat.f_ffree,
        })
    }

    /// Returns the number of inodes in use.
    pub fn inodes_used(&self) -> u64 {
        self.inodes.saturating_sub(self.inodes_free)
    }
}

/// One volume of a pod that has not finished.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodVolumeStats {
    /// UID of the pod.
    pub pod_uid: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the volume in the pod's spec.
    pub name: String,
    /// Name of Kubernetes' plugin for this kind of volume.
    pub plugin: &'static str,
    /// Name of the PersistentVolumeClaim, if the volume has one.
    pub claim: Option<String>,
    /// Whether the volume is mounted, which is certain once the pod has had a container.
    pub is_mounted: bool,
    /// The usage of a mounted claim, unless its file system did not respond.
    pub usage: Option<FileSystemUsage>,
}

#[derive(Deserialize)]
struct PodWithVolumes {
    spec: PartialPodSpec,
}

#[derive(Deserialize)]
struct PartialPodSpec {
    volumes: Option<Vec<Map<String, Value>>>,
}

/// Lists the volumes of the pods that have not finished, without their usage. It parses every pod.
pub fn list(store: &Store) -> Vec<PodVolumeStats> {
    let mut all = Vec::new();
    for object in store.pods() {
        let record = store.pod_checkpoint(&object.uid);
        // The pod manager reports a pod that cannot be parsed.
        let pod = object.parse::<PodWithVolumes>().ok().filter(|_| !record.finished);
        let is_mounted = record.status.is_some_and(|status| {
            let mut containers = status.init_container_statuses.into_iter().chain(status.container_statuses).flatten();
            containers.any(|container| container.container_id.is_some())
        });
        for volume in pod.and_then(|pod| pod.spec.volumes).unwrap_or_default() {
            let name = volume.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
            let named = volume.get("persistentVolumeClaim").and_then(|source| source["claimName"].as_str());
            let generated = volume.contains_key("ephemeral").then(|| format!("{}-{name}", object.name));
            let claim = named.map(str::to_owned).or(generated);
            let plugin = match &claim {
                None => PLUGINS.iter().find(|(field, _)| volume.contains_key(*field)).map(|(_, plugin)| *plugin),
                Some(claim) => store
                    .source(&object.namespace)
                    .volume(claim)
                    .and_then(|bound| bound.spec)
                    .map(|spec| plugin_name(&spec)),
            };
            let Some(plugin) = plugin else { continue };
            let pod_uid = object.uid.clone();
            let namespace = object.namespace.clone();
            all.push(PodVolumeStats { pod_uid, namespace, name, plugin, claim, is_mounted, usage: None });
        }
    }
    all
}

/// Measures the file systems of claims, and remembers those that have not responded yet.
#[derive(Default)]
pub struct ClaimUsageMeter(Arc<Mutex<BTreeSet<PathBuf>>>);

impl ClaimUsageMeter {
    /// Fills in the usage of the mounted claims among `volumes`.
    pub async fn measure(&self, data_dir: &Path, volumes: &mut [PodVolumeStats]) {
        let mut measurements = Vec::new();
        for volume in volumes.iter_mut().filter(|volume| volume.is_mounted && volume.claim.is_some()) {
            let path = PodDir::new(data_dir, &volume.pod_uid).volume(&volume.name);
            measurements.push(futures::FutureExt::boxed(async move { volume.usage = self.measure_one(path).await }));
        }
        let mut running = futures::stream::FuturesUnordered::new();
        for measurement in measurements {
            if running.len() >= MAX_CONCURRENT_MEASUREMENTS {
                running.next().await;
            }
            running.push(measurement);
        }
        while running.next().await.is_some() {}
    }

    async fn measure_one(&self, path: PathBuf) -> Option<FileSystemUsage> {
        let pending = self.0.clone();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        {
            let mut paths = self.0.lock();
            if paths.len() >= MAX_PENDING_MEASUREMENTS || paths.contains(&path) {
                return None;
            }
            let directory = path.clone();
            // Not a thread of Tokio's pool, for which the process would wait when it exits.
            let started = std::thread::Builder::new().name("volume-stats".into()).spawn(move || {
                let usage = FileSystemUsage::measure(&directory);
                pending.lock().remove(&directory);
                // The scrape may have stopped waiting.
                let _ = sender.send(usage);
            });
            started.inspect_err(|error| tracing::warn!(%error, "failed to start measuring a volume")).ok()?;
            paths.insert(path);
        }
        tokio::time::timeout(MEASUREMENT_TIMEOUT, receiver).await.ok()?.ok()?
    }
}

/// Appends `volume_manager_total_volumes` and the `kubelet_volume_stats_*` metrics.
pub fn render(page: &mut PrometheusTextBuilder, volumes: &[PodVolumeStats]) {
    let mut totals: BTreeMap<String, f64> = BTreeMap::new();
    for volume in volumes {
        for (state, counts) in [("desired_state_of_world", true), ("actual_state_of_world", volume.is_mounted)] {
            *totals.entry(labels(&[("plugin_name", volume.plugin), ("state", state)])).or_default() +=
                f64::from(counts);
        }
    }
    page.metric("volume_manager_total_volumes", GAUGE, "Volumes that pods need, and that are mounted.", totals);
    let mut metric = |name: &str, help: &str, value: fn(&FileSystemUsage) -> u64| {
        let samples = volumes.iter().filter_map(|volume| {
            let series =
                [("namespace", volume.namespace.as_str()), ("persistentvolumeclaim", volume.claim.as_deref()?)];
            Some((labels(&series), value(&volume.usage?) as f64))
        });
        page.metric(name, GAUGE, help, samples);
    };
    metric("kubelet_volume_stats_capacity_bytes", "Size of the volume.", |usage| usage.capacity_bytes);
    metric("kubelet_volume_stats_available_bytes", "Available bytes of the volume.", |usage| usage.available_bytes);
    metric("kubelet_volume_stats_used_bytes", "Used bytes of the volume.", |usage| usage.used_bytes);
    metric("kubelet_volume_stats_inodes", "Inodes of the volume.", |usage| usage.inodes);
    metric("kubelet_volume_stats_inodes_free", "Free inodes of the volume.", |usage| usage.inodes_free);
    metric("kubelet_volume_stats_inodes_used", "Used inodes of the volume.", FileSystemUsage::inodes_used);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_file_system_that_has_not_responded_is_not_asked_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let meter = ClaimUsageMeter::default();
        assert!(FileSystemUsage::measure(dir.path()).is_some_and(|usage| usage.capacity_bytes >= usage.used_bytes));
        meter.0.lock().insert(dir.path().to_owned());
        assert_eq!(meter.measure_one(dir.path().to_owned()).await, None);
    }

    #[test]
    fn a_claim_of_several_pods_is_reported_once() {
        let mounted = PodVolumeStats {
            namespace: "n".into(),
            plugin: "kubernetes.io/nfs",
            claim: Some("data".into()),
            is_mounted: true,
            usage: Some(FileSystemUsage { inodes: 9, inodes_free: 2, ..FileSystemUsage::default() }),
            ..PodVolumeStats::default()
        };
        let waiting = PodVolumeStats { is_mounted: false, usage: None, ..mounted.clone() };
        let mut page = PrometheusTextBuilder::default();
        render(&mut page, &[waiting, mounted.clone(), mounted]);
        let page = page.finish();
        for line in [
            r#"kubelet_volume_stats_inodes_used{namespace="n",persistentvolumeclaim="data"} 7"#,
            r#"{plugin_name="kubernetes.io/nfs",state="actual_state_of_world"} 2"#,
            r#"state="desired_state_of_world"} 3"#,
        ] {
            assert_eq!(page.matches(line).count(), 1, "{line}\n{page}");
        }
    }
}
