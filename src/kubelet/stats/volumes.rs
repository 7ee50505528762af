//! Lists the volumes of the node's pods, and measures their claims.
//!
//! A claim with a file system of its own reports that. The files of one that is only a directory on the node's disk are
//! counted in the background, and only while somebody asks for the result.
//!
//! **Invariant:** a file system that does not respond, such as that of a lost NFS server, loses only its own
//! series. It holds a thread only if it stops between its probe and its measurement, and then at most one.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::LOCAL_DRIVER;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::disk_usage::{DiskUsage, measure_tree};
use crate::spec::env::ObjectSource as _;
use crate::store::Store;
use crate::telemetry::exposition::{GAUGE, PrometheusTextBuilder, labels};
use crate::volumes::plugins::plugin_name;
use crate::volumes::{PodDir, stalls};

/// Time that a scrape waits for one file system.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_MEASUREMENTS: usize = 32;
/// Maximum number of threads that wait for a file system, including those of earlier scrapes.
const MAX_PENDING_MEASUREMENTS: usize = 256;
/// Time that a scrape waits for the scans of all local volumes. For a slower one it reports the previous result.
const SCAN_WAIT: Duration = Duration::from_millis(500);
/// The result of a scan is reused for this many times its duration, within the following limits.
const SCAN_INTERVAL_FACTOR: u32 = 50;
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// Lets one slice of a scan run at a time.
static SCAN_SLICES: Semaphore = Semaphore::const_new(1);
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
    /// Device number, which identifies the file system.
    pub device: u64,
}

impl FileSystemUsage {
    /// Measures the file system of a directory. Returns `None` if there is no such directory. Blocks.
    pub fn measure(directory: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(directory).ok()?;
        let metadata = directory.metadata().ok().filter(|metadata| metadata.is_dir())?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Some(Self {
            capacity_bytes: bytes(stat.f_blocks),
            available_bytes: bytes(stat.f_bavail),
            used_bytes: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
            inodes: stat.f_files,
            inodes_free: stat.f_ffree,
            device: metadata.dev(),
        })
    }

    /// Returns the number of inodes in use.
    pub fn inodes_used(&self) -> u64 {
        self.inodes.saturating_sub(self.inodes_free)
    }

    /// Returns the usage of a volume that is a directory on this file system. It runs out of space when it reaches its
    /// capacity or the file system is full, so that an alert on the available fraction covers both.
    fn for_directory(self, capacity_bytes: u64, used: DiskUsage) -> Self {
        Self {
            capacity_bytes,
            available_bytes: capacity_bytes.saturating_sub(used.bytes).min(self.available_bytes),
            used_bytes: used.bytes,
            // Btrfs has no limit and reports no inodes, which must not look as if none were free.
            inodes: if self.inodes == 0 { 0 } else { self.inodes_free.saturating_add(used.inodes) },
            ..self
        }
    }
}

/// A PersistentVolume that may be only a directory on the node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LocalVolume {
    name: String,
    capacity_bytes: u64,
    /// Whether the node has created the directory. Other volumes often have a disk of their own.
    is_provisioned: bool,
}

impl LocalVolume {
    fn new(volume: core::PersistentVolume, runtime_driver: &str) -> Option<Self> {
        let spec = volume.spec?;
        let driver = spec.csi.as_ref().map(|source| source.driver.as_str());
        if spec.nfs.is_some() || driver.is_some_and(|driver| driver != LOCAL_DRIVER && driver != runtime_driver) {
            return None;
        }

        let capacity_bytes = u64::try_from(objects::quantity::value(&spec.capacity?.get("storage")?.0)).ok()?;
        Some(Self { name: volume.metadata.name?, capacity_bytes, is_provisioned: driver == Some(LOCAL_DRIVER) })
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
    /// The usage of a mounted claim, unless its file system did not respond or its first scan has not ended.
    pub usage: Option<FileSystemUsage>,
    local: Option<LocalVolume>,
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
/// `runtime_driver` is the driver of the container runtime's volumes.
pub fn list(store: &Store, runtime_driver: &str) -> Vec<PodVolumeStats> {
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
            let bound = claim.as_ref().and_then(|claim| store.source(&object.namespace).volume(claim));
            let plugin = match &claim {
                None => PLUGINS.iter().find(|(field, _)| volume.contains_key(*field)).map(|(_, plugin)| *plugin),
                Some(_) => bound.as_ref().and_then(|bound| bound.spec.as_ref()).map(plugin_name),
            };
            let Some(plugin) = plugin else { continue };
            let pod_uid = object.uid.clone();
            let namespace = object.namespace.clone();
            let local = bound.and_then(|bound| LocalVolume::new(bound, runtime_driver));
            all.push(PodVolumeStats { pod_uid, namespace, name, plugin, claim, is_mounted, usage: None, local });
        }
    }
    all
}

/// A count of the files of one local volume. Dropping it ends the work.
struct Scan {
    /// The previous usage until the scan has ended. The channel closes then.
    usage: watch::Receiver<Option<DiskUsage>>,
    /// Ends when the next scan is due.
    task: AbortOnDropHandle<()>,
}

impl Scan {
    fn start(link: PathBuf, previous: Option<DiskUsage>) -> Self {
        let (sender, usage) = watch::channel(previous);
        let task = base::task::spawn("volume-scan", async move {
            let started = Instant::now();
            // The dot makes the walk start behind the link.
            let measured = measure_tree(link.join("."), &SCAN_SLICES).await;
            sender.send_replace(measured.unwrap_or_else(|error| {
                tracing::warn!(path = %link.display(), %error, "failed to measure a local volume");
                None
            }));
            drop(sender);

            let interval = started.elapsed() * SCAN_INTERVAL_FACTOR;
            tokio::time::sleep(interval.clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)).await;
        });
        Self { usage, task: AbortOnDropHandle::new(task) }
    }
}

/// Measures the usage of claims.
#[derive(Default)]
pub struct ClaimUsageMeter {
    /// The paths whose file systems have not responded yet.
    pending: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// The latest scan of each mounted local volume, by the name of its PersistentVolume.
    scans: Mutex<BTreeMap<String, Scan>>,
}

impl ClaimUsageMeter {
    /// Fills in the usage of the mounted claims among `volumes`.
    pub async fn measure(&self, data_dir: &Path, volumes: &mut [PodVolumeStats]) {
        self.measure_file_systems(data_dir, volumes).await;

        let names: BTreeSet<_> = volumes.iter().filter_map(|volume| Some(&volume.local.as_ref()?.name)).collect();
        self.scans.lock().retain(|name, _| names.contains(name));
        if !names.is_empty() {
            self.measure_directories(data_dir, volumes).await;
        }
    }

    /// Replaces the usage of the file system with the volume's own, for the volumes that share the node's disk.
    async fn measure_directories(&self, data_dir: &Path, volumes: &mut [PodVolumeStats]) {
        let node_device = self.measure_one(data_dir.to_owned()).await.map(|disk| disk.device);
        let deadline = Instant::now() + SCAN_WAIT;
        for volume in volumes {
            let Some((local, disk)) = volume.local.as_ref().zip(volume.usage) else { continue };
            if !local.is_provisioned && node_device != Some(disk.device) {
                continue;
            }

            let mut usage = self.scan(&local.name, PodDir::new(data_dir, &volume.pod_uid).volume(&volume.name));
            // However the wait ends, the channel holds the latest result.
            let _ = tokio::time::timeout_at(deadline, usage.changed()).await;
            volume.usage = usage.borrow().map(|used| disk.for_directory(local.capacity_bytes, used));
        }
    }

    /// Starts a scan of the volume with this name if one is due, and returns the result of its latest scan.
    fn scan(&self, name: &str, link: PathBuf) -> watch::Receiver<Option<DiskUsage>> {
        let mut scans = self.scans.lock();
        let scan = match scans.remove(name) {
            Some(scan) if !scan.task.is_finished() => scan,
            expired => Scan::start(link, expired.and_then(|scan| *scan.usage.borrow())),
        };
        let usage = scan.usage.clone();
        scans.insert(name.to_owned(), scan);
        usage
    }

    async fn measure_file_systems(&self, data_dir: &Path, volumes: &mut [PodVolumeStats]) {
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

    /// Measures the file system of a directory. Returns `None` if there is none, or it does not respond in time.
    pub async fn measure_one(&self, path: PathBuf) -> Option<FileSystemUsage> {
        tokio::time::timeout(MEASUREMENT_TIMEOUT, stalls::require_response(vec![path.clone()])).await.ok()?.ok()?;

        let pending = self.pending.clone();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        {
            let mut paths = self.pending.lock();
            if paths.len() >= MAX_PENDING_MEASUREMENTS || paths.contains(&path) {
                return None;
            }
            if crate::util::blocking::is_inline() {
                return FileSystemUsage::measure(&path);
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
        meter.pending.lock().insert(dir.path().to_owned());
        assert_eq!(meter.measure_one(dir.path().to_owned()).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_counts_only_the_volumes_files_and_is_reused() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir(path("data")).expect("created");
        std::fs::write(path("data/file"), vec![1; 1 << 20]).expect("written");
        std::fs::write(path("neighbour"), vec![1; 1 << 20]).expect("written");
        std::fs::hard_link(path("data/file"), path("data/again")).expect("linked");
        std::os::unix::fs::symlink(dir.path(), path("data/escape")).expect("linked");
        std::os::unix::fs::symlink(path("data"), path("link")).expect("linked");

        let meter = ClaimUsageMeter::default();
        let used_mib = async || {
            let mut usage = meter.scan("pv", path("link"));
            usage.changed().await.expect("scanned");
            usage.borrow().map(|used| used.bytes >> 20)
        };
        assert_eq!(used_mib().await, Some(1));
        std::fs::rename(path("neighbour"), path("data/more")).expect("moved");
        assert_eq!(used_mib().await, Some(1));
        tokio::time::sleep(MIN_SCAN_INTERVAL * 2).await;
        assert_eq!(used_mib().await, Some(2));
    }

    #[test]
    fn a_local_volume_is_full_at_its_capacity_or_with_its_disk() {
        for (bytes, available_bytes, expected) in [(30, 1000, 70), (130, 1000, 0), (30, 5, 5)] {
            let disk = FileSystemUsage { available_bytes, inodes: 90, inodes_free: 40, ..Default::default() };
            let usage = disk.for_directory(100, DiskUsage { bytes, inodes: 3 });
            assert_eq!([usage.capacity_bytes, usage.used_bytes, usage.available_bytes], [100, bytes, expected]);
            assert_eq!([usage.inodes_used(), usage.inodes_free], [3, 40]);
        }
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
