//! Measures the node, its containers and its pods' storage for the kubelet's API, and shares the results between
//! requests.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use rpc::pb;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{ApiError, StatsSources};
use crate::host::{HostStats, HostSystemIdentifiers};
use crate::runtime::metrics::{CgroupStatistic, ContainerMetrics, NetworkInterfaceCounters, network_interfaces};
use crate::runtime::{RuntimeContainer, RuntimeContainerState, label};
use crate::stats::volumes::{self, ClaimUsageMeter, FileSystemUsage, PodVolumeStats};
use crate::store::Store;
use crate::util::blocking;

/// Time for which a measurement serves further requests.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(1);
/// Maximum number of entries that are read from a directory of logs.
const MAX_LOG_ENTRIES: usize = 4096;
/// The statistics of a pod that are the sum of its containers'.
const POD_STATISTICS: [CgroupStatistic; 5] = [
    CgroupStatistic::MemoryUsageBytes,
    CgroupStatistic::MemoryRssBytes,
    CgroupStatistic::MemoryCacheBytes,
    CgroupStatistic::MemorySwapBytes,
    CgroupStatistic::Processes,
];

/// The latest measurements of a node. A request holds a lock while it measures, so that others wait for its result.
#[derive(Default)]
pub struct NodeStatsCache {
    containers: Mutex<Option<(Instant, Arc<NodeStatsSnapshot>)>>,
    storage: Mutex<Option<(Instant, Arc<PodStorageSnapshot>)>>,
    claims: ClaimUsageMeter,
}

/// A running container or sandbox with its statistics.
pub struct MeasuredContainer {
    /// The container, as the runtime lists it.
    pub container: RuntimeContainer,
    /// The container's statistics.
    pub metrics: ContainerMetrics,
}

/// The statistics of a pod that has a running container or sandbox.
#[derive(Default)]
pub struct MeasuredPod {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub name: String,
    /// The running containers, including the sandbox.
    pub containers: Vec<MeasuredContainer>,
    /// The statistics of the pod's cgroup, or without one the sum over the containers. The CPU time includes that of
    /// ended containers, so it never falls.
    pub total: ContainerMetrics,
}

impl MeasuredPod {
    /// Returns the running containers other than the sandbox.
    pub fn app_containers(&self) -> impl Iterator<Item = &MeasuredContainer> {
        self.containers.iter().filter(|one| !one.container.is_sandbox())
    }
}

/// The statistics of the node and its running containers at one moment.
#[derive(Default)]
pub struct NodeStatsSnapshot {
    /// Name of the node.
    pub node: String,
    /// Time at which the statistics were collected.
    pub at: Timestamp,
    /// Identifiers of the machine.
    pub identity: HostSystemIdentifiers,
    /// Statistics of the whole machine.
    pub host: HostStats,
    /// The file system of the data directory.
    pub file_system: Option<FileSystemUsage>,
    /// The machine's network interfaces, without those of pods.
    pub interfaces: Vec<NetworkInterfaceCounters>,
    /// The pods, by UID.
    pub pods: BTreeMap<String, MeasuredPod>,
    /// The latest usage report, which provides the CPU rates.
    pub rates: Option<Arc<pb::NodeUsage>>,
}

impl NodeStatsSnapshot {
    /// Returns the machine's memory that cannot be reclaimed, in bytes.
    pub fn working_set_bytes(&self) -> u64 {
        self.host.memory_bytes.saturating_sub(self.host.memory_free_bytes.unwrap_or(self.host.memory_bytes))
    }
}

/// Returns a time in seconds since the Unix epoch.
pub fn unix_seconds(at: Timestamp) -> f64 {
    at.as_millisecond() as f64 / 1000.0
}

/// Groups containers by pod, and continues the pods' CPU times from an `earlier` measurement.
pub fn group_by_pod(
    containers: Vec<MeasuredContainer>,
    earlier: Option<&BTreeMap<String, MeasuredPod>>,
) -> BTreeMap<String, MeasuredPod> {
    let mut pods: BTreeMap<String, MeasuredPod> = BTreeMap::new();
    for measured in containers {
        let MeasuredContainer { container, metrics } = &measured;
        let before = earlier.and_then(|pods| pods.get(container.label(label::POD_UID)));
        let pod = pods.entry(container.label(label::POD_UID).to_owned()).or_insert_with(|| {
            let [namespace, name] = [label::POD_NAMESPACE, label::POD_NAME].map(|key| container.label(key).to_owned());
            let mut pod = MeasuredPod { namespace, name, ..MeasuredPod::default() };
            pod.total.usage.cpu = before.map(|before| before.total.usage.cpu).unwrap_or_default();
            pod
        });
        let known = before.and_then(|pod| pod.containers.iter().find(|one| one.container.id == container.id));
        let counted = known.map(|known| known.metrics.usage.cpu).unwrap_or_default();
        pod.total.usage.cpu += metrics.usage.cpu.saturating_sub(counted);
        pod.total.usage.memory_bytes += metrics.usage.memory_bytes;
        pod.total.usage.processes += metrics.usage.processes;
        for (statistic, value) in metrics.statistics.iter().filter(|(statistic, _)| POD_STATISTICS.contains(statistic))
        {
            *pod.total.statistics.entry(*statistic).or_default() += value;
        }
        pod.containers.push(measured);
    }
    pods.values_mut().for_each(use_pod_cgroup);
    pods
}

/// Replaces a pod's total with the statistics of its cgroup, if all its containers are in that. They include the
/// memory of volumes whose writers have ended.
fn use_pod_cgroup(pod: &mut MeasuredPod) {
    let Some(mut total) = pod.containers.iter_mut().find_map(|one| one.metrics.pod.take()) else { return };
    if !pod.containers.iter().all(|one| one.metrics.cgroup.starts_with(&total.cgroup)) {
        return;
    }
    // A cgroup lists only the processes that are directly in it.
    let processes = pod.total.get(CgroupStatistic::Processes).unwrap_or(0);
    total.statistics.insert(CgroupStatistic::Processes, processes);
    pod.total = *total;
}

/// Returns the current statistics of the node and its containers.
///
/// # Errors
/// Fails if a call to the container runtime fails.
pub(super) async fn containers(sources: &Arc<StatsSources>) -> Result<Arc<NodeStatsSnapshot>, ApiError> {
    let mut latest = sources.cache.containers.lock().await;
    let earlier = match latest.clone() {
        Some((at, snapshot)) if at.elapsed() < MAX_SNAPSHOT_AGE => return Ok(snapshot),
        earlier => earlier.map(|(_, snapshot)| snapshot),
    };
    let measured = sources.runtime.profile().with_timeout(measure_containers(sources)).await?;
    let at = Timestamp::now();
    let sources = sources.clone();
    let assemble = move || {
        let is_of_pods =
            |name: &str| name.starts_with("veth") || Path::new("/sys/class/net").join(name).join("bridge").exists();
        NodeStatsSnapshot {
            node: sources.store.node_name.clone(),
            at,
            identity: sources.host.identity(),
            host: sources.host.stats(&sources.data_dir),
            file_system: FileSystemUsage::measure(&sources.data_dir),
            interfaces: network_interfaces(Path::new("/proc/self"), |name| !is_of_pods(name)),
            pods: group_by_pod(measured, earlier.as_ref().map(|earlier| &earlier.pods)),
            rates: sources.usage.borrow().clone(),
        }
    };
    let snapshot = Arc::new(blocking::call(assemble).await?);
    *latest = Some((Instant::now(), snapshot.clone()));
    Ok(snapshot)
}

async fn measure_containers(sources: &StatsSources) -> crate::runtime::Result<Vec<MeasuredContainer>> {
    let mut running = sources.runtime.list_containers(None).await?;
    running.retain(|container| container.state == RuntimeContainerState::Running && !container.is_test());
    let mut found = sources.runtime.list_container_metrics(&running).await?;
    let mut missing = Vec::from_iter(running.iter().map(|container| container.id.clone()));
    missing.retain(|id| !found.contains_key(id));
    if !missing.is_empty() {
        for (id, usage) in sources.runtime.list_container_stats(&missing).await? {
            let cgroup = format!("/{}/{id}", sources.runtime.profile().name);
            found.insert(id, ContainerMetrics { cgroup, usage, ..ContainerMetrics::default() });
        }
    }
    let measured =
        |container: RuntimeContainer| Some(MeasuredContainer { metrics: found.remove(&container.id)?, container });
    Ok(running.into_iter().filter_map(measured).collect())
}

/// The disk space that the log files of one container take.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ContainerLogUsage {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// UID of the pod.
    pub pod_uid: String,
    /// Name of the container.
    pub container: String,
    /// Allocated bytes of all log files, including rotated ones and those of earlier instances.
    pub bytes: u64,
}

/// The volumes and the log files of the node's pods at one moment.
#[derive(Default)]
pub struct PodStorageSnapshot {
    /// The volumes of all pods.
    pub volumes: Vec<PodVolumeStats>,
    /// The logs of all containers.
    pub logs: Vec<ContainerLogUsage>,
}

/// Returns the current usage of the pods' volumes and logs.
///
/// # Errors
/// Fails only if the measurement panics.
pub(super) async fn storage(sources: &Arc<StatsSources>) -> Result<Arc<PodStorageSnapshot>, ApiError> {
    let mut latest = sources.cache.storage.lock().await;
    if let Some((_, snapshot)) = latest.clone().filter(|(at, _)| at.elapsed() < MAX_SNAPSHOT_AGE) {
        return Ok(snapshot);
    }
    let store = sources.store.clone();
    let logs_dir = sources.pod_logs_dir.clone();
    let runtime_driver = sources.runtime.profile().volume_driver;
    let list = move || PodStorageSnapshot {
        volumes: volumes::list(&store, runtime_driver),
        logs: logs_dir.map(|dir| measure_logs(&store, &dir)).unwrap_or_default(),
    };
    let mut snapshot = blocking::call(list).await?;
    sources.cache.claims.measure(&sources.data_dir, &mut snapshot.volumes).await;
    Ok(latest.insert((Instant::now(), Arc::new(snapshot))).1.clone())
}

/// Adds up the files in `<logs_dir>/<namespace>_<pod>_<uid>/<container>`. What is rotated away meanwhile is skipped.
fn measure_logs(store: &Store, logs_dir: &Path) -> Vec<ContainerLogUsage> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().take(MAX_LOG_ENTRIES);
    let mut logs = Vec::new();
    // A long pod name is shortened in the directory's name, so only the UID identifies it.
    let by_uid = |dir: std::fs::DirEntry| Some((dir.file_name().to_str()?.rsplit_once('_')?.1.to_owned(), dir.path()));
    let directories: BTreeMap<_, _> = entries(logs_dir).filter_map(by_uid).collect();
    for pod in store.pods() {
        let Some(directory) = directories.get(&pod.uid) else { continue };
        for container in entries(directory) {
            logs.push(ContainerLogUsage {
                namespace: pod.namespace.clone(),
                pod: pod.name.clone(),
                pod_uid: pod.uid.clone(),
                container: container.file_name().to_string_lossy().into_owned(),
                bytes: entries(&container.path()).filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum(),
            });
        }
    }
    logs
}
