//! Node-pressure eviction, like `pkg/kubelet/eviction`. When memory, disk space or process IDs run low, the node sets a
//! condition, rejects new pods, and evicts pods before the OOM killer or a full disk harms them.
//!
//! ```text
//! below a threshold ─► (disk: erase deleted volumes)
//!                   ─► set the condition ─► (disk: remove unused images) ─► measure twice ─► evict if it helps
//! ```
//! `relief` selects the pods whose stop helps. Among them, stand-ins come first, and then the order is that of
//! Kubernetes: pods that exceed their requests, then those of lower priority, then those that exceed their requests
//! the most.
//!
//! **Invariant:** one pod at a time is evicted per condition, and no critical one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::kinds::pod_fields::STAND_IN_FOR;
use objects::quantity::{self, Quantity};
use objects::typed;
use parking_lot::Mutex;
use problem::disruption::{BYSTANDER_MESSAGE, PRESSURE_MESSAGE};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::cgroups::{CgroupManager, PodMemory};
use crate::config::{EvictionThresholds, NodePolicy};
use crate::eviction;
use crate::eviction::limits::StorageLimitEnforcer;
use crate::eviction::persistent;
use crate::eviction::relief::{Consumer, GROWTH_WINDOW, INODES, MEMORY, PIDS, STORAGE, Sample, Shortage};
use crate::host::{Host, HostStats, NodePressure};
use crate::image::gc::ImageGarbageCollector;
use crate::runtime::{Error, RuntimeContainer, RuntimeContainerState, RuntimeService, label};
use crate::spec::{podspec, resources, security};
use crate::stats::disk_usage::{
    ChargeTarget, DiskUsage, DiskUsageMeter, DiskUsageScope, EphemeralStorageError, PendingScan, PodDiskUsage, Result,
};
use crate::stats::volumes::ClaimUsageMeter;
use crate::store::Store;
use crate::util::blocking;
use crate::volumes::deleted;
use crate::volumes::plugins::local;

/// Interval between pressure checks. It is short because a check is cheap and memory can run out quickly.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after an eviction, so that the freed resources show in the next check.
const POST_EVICTION_DELAY: Duration = Duration::from_secs(2);
/// Minimum interval between removals of images, which are expensive.
const DISK_RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// While no eviction helps, the pause after a measurement is this many times its duration, up to `REPORT_INTERVAL`.
const PAUSE_FACTOR: u32 = 10;
/// Time after which the relief of a lasting pressure is restarted.
const RELIEF_PERIOD: Duration = Duration::from_secs(300);
/// Interval at which the sizes in the node's problem are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The name under which a pod's usage and requests outside its containers are reported.
const VOLUMES: &str = "volumes";
/// A pod that cannot be measured in this time ranks as the largest user of the disk.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that the next eviction waits for a file removal, which then continues in the background.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum time an image must be unused before disk pressure removes it. Newer images may belong to containers that are
/// about to start.
const MIN_IMAGE_AGE: Duration = Duration::from_secs(120);
const INODES_FREE_PERCENT: u64 = 5;
/// Pods of this priority or higher are critical and are never evicted (`system-cluster-critical`).
const SYSTEM_CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Returns each resource that is below its threshold, with its condition.
fn shortages(stats: HostStats, thresholds: EvictionThresholds) -> impl Iterator<Item = (NodePressure, Shortage)> {
    let of = |resource, threshold, available, capacity| Shortage { resource, threshold, available, capacity };
    let free_memory = stats.memory_free_bytes.unwrap_or(u64::MAX);
    let min_bytes = thresholds.disk_bytes(stats.disk_bytes);
    let min_inodes = if thresholds.disk_percent == Some(0) { 0 } else { stats.inodes / 100 * INODES_FREE_PERCENT };
    let min_pids = stats.max_processes * thresholds.pids_percent / 100;
    let free_pids = stats.max_processes.saturating_sub(stats.processes);
    let all = [
        (NodePressure::Memory, of(MEMORY, thresholds.memory_bytes, free_memory, stats.memory_bytes)),
        (NodePressure::Disk, of(STORAGE, min_bytes, stats.disk_free_bytes, stats.disk_bytes)),
        (NodePressure::Disk, of(INODES, min_inodes, stats.inodes_free, stats.inodes)),
        (NodePressure::Processes, of(PIDS, min_pids, free_pids, stats.max_processes)),
    ];
    all.into_iter().filter(|(_, shortage)| shortage.available < shortage.threshold)
}

/// Returns the shortage if the pods together use more than the allocatable memory, so that one is evicted before the
/// kernel kills any at the limit of their cgroup. Upstream: the signal `allocatableMemory.available`.
fn allocatable_shortage(PodMemory { limit, available }: PodMemory, allocatable_bytes: u64) -> Option<Shortage> {
    let threshold = limit.saturating_sub(allocatable_bytes);
    (available < threshold).then_some(Shortage { resource: MEMORY, threshold, available, capacity: limit })
}

fn check_of(pressure: NodePressure) -> NodeCheck {
    match pressure {
        NodePressure::Memory => NodeCheck::MemoryPressure,
        NodePressure::Disk => NodeCheck::DiskPressure,
        NodePressure::Processes => NodeCheck::PidPressure,
    }
}

/// The pressure conditions for which the node rejects a new pod.
#[derive(Debug, thiserror::Error)]
#[error("The node had condition: [{}]. ", .0.join(" "))]
pub struct PressureRejection(Vec<&'static str>);

/// Checks whether a new pod may start under the node's current pressure conditions.
///
/// # Errors
/// Returns the conditions for which the pod is rejected.
pub fn admit(pod: &core::Pod, pressures: &BTreeSet<NodePressure>) -> std::result::Result<(), PressureRejection> {
    let is_critical =
        pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|priority| priority >= SYSTEM_CRITICAL_PRIORITY);
    if pressures.is_empty() || is_critical {
        return Ok(());
    }
    let tolerates = |toleration: &core::Toleration| {
        let any = |text: &Option<String>, desired: &str| {
            text.as_deref().is_none_or(|text| text.is_empty() || text == desired)
        };
        any(&toleration.key, "node.kubernetes.io/memory-pressure") && any(&toleration.effect, "NoSchedule")
    };
    let mut tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    let only_memory = pressures.len() == 1 && pressures.contains(&NodePressure::Memory);
    if only_memory && (podspec::qos_class(pod) != "BestEffort" || tolerations.any(tolerates)) {
        return Ok(());
    }
    Err(PressureRejection(pressures.iter().map(|pressure| pressure.condition()).collect()))
}

/// A pod's priority, and its usage and requests of one resource, by which it is ranked for eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EvictionCandidate {
    uid: String,
    /// The namespace and name of the pod.
    name: String,
    priority: i32,
    is_stand_in: bool,
    /// Name, usage and request of each container.
    containers: Vec<(String, u64, u64)>,
}

impl EvictionCandidate {
    fn usage_above_requests(&self) -> i128 {
        self.containers.iter().map(|(_, used, requested)| i128::from(*used) - i128::from(*requested)).sum()
    }

    fn into_consumer(self, resource: &str) -> Consumer {
        Consumer {
            name: format!("pod {}", self.name),
            used: self.containers.iter().map(|(_, used, _)| *used).fold(0, u64::saturating_add),
            excess: u64::try_from(self.usage_above_requests().max(0)).unwrap_or(u64::MAX),
            is_stand_in: self.is_stand_in,
            is_persistent: false,
            host_path: None,
            details: describe_usage(resource, &self),
            pod: (self.priority < SYSTEM_CRITICAL_PRIORITY).then_some(self.uid),
        }
    }
}

/// Sorts eviction candidates so that the pod to evict comes first.
fn rank(ranking: &mut [EvictionCandidate]) {
    ranking.sort_by_key(|pod_usage| {
        (
            !pod_usage.is_stand_in,
            pod_usage.usage_above_requests() <= 0,
            pod_usage.priority,
            Reverse(pod_usage.usage_above_requests()),
            pod_usage.uid.clone(),
        )
    });
}

fn format_amount(resource: &str, amount: u64) -> String {
    if [PIDS, INODES].contains(&resource) {
        amount.to_string()
    } else {
        Quantity::from_bytes(amount.into()).to_string()
    }
}

fn eviction_message(shortage: Shortage, consumer: &Consumer) -> String {
    let resource = shortage.resource;
    format!(
        "{PRESSURE_MESSAGE}: {resource}. Threshold quantity: {}, available: {}. {}",
        format_amount(resource, shortage.threshold),
        format_amount(resource, shortage.available),
        consumer.details
    )
}

fn describe_usage(resource: &str, pod_usage: &EvictionCandidate) -> String {
    let mut text = String::new();
    for (name, used, requested) in pod_usage.containers.iter().filter(|(_, used, requested)| used > requested) {
        if *used == u64::MAX {
            text.push_str("The pod has too many files or too deeply nested directories to be measured. ");
            continue;
        }
        text.push_str(&format!(
            "Container {name} was using {}, request is {}, has larger consumption of {resource}. ",
            format_amount(resource, *used),
            format_amount(resource, *requested)
        ));
    }
    text
}

/// Reports the node's pressure conditions, and relieves them by removing images and evicting pods.
pub struct EvictionManager {
    /// Lists, measures, kills and removes the pods' containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Provides the pods, and passes evictions to their workers.
    pub store: Arc<Store>,
    /// Provides the machine's free resources.
    pub host: Arc<dyn Host>,
    /// Measures the memory of all pods together.
    pub cgroups: Arc<CgroupManager>,
    /// Measures and frees the pods' local storage.
    pub storage: Arc<StorageLimitEnforcer>,
    /// Removes dead containers and unused images.
    pub garbage_collector: Arc<ImageGarbageCollector>,
    /// Publishes the node's current pressure conditions.
    pub pressures: watch::Sender<BTreeSet<NodePressure>>,
    /// Receives the problem that names the consumer of each scarce resource.
    pub problems: NodeProblemRegistry,
    /// Finds the file systems of claims and host paths.
    pub claims: ClaimUsageMeter,
    /// Remembers the host paths for which pods were evicted.
    pub host_paths: Mutex<persistent::HostPathHistory>,
}

impl EvictionManager {
    /// Monitors node pressure, updates the conditions and evicts pods. Never returns.
    pub async fn run(self: Arc<Self>, policy: watch::Receiver<NodePolicy>) {
        let mut last_observed: BTreeMap<NodePressure, Instant> = BTreeMap::new();
        let mut disks = vec![self.storage.volumes.data_dir.clone()];
        // Work on the disk takes as long as pods have files, and must not delay an eviction for memory.
        let mut reliefs: BTreeMap<NodePressure, AbortOnDropHandle<()>> = BTreeMap::new();
        let mut ticker = tokio::time::interval(MONITOR_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            // The runtime's file systems are added as soon as it responds.
            if disks.len() == 1
                && let Ok(info) = self.runtime.profile().with_timeout(self.runtime.version()).await
            {
                disks.push(info.root_dir.into());
                disks.extend(info.data_dir.map(Into::into));
            }
            let thresholds = policy.borrow().pressure;
            let short = Vec::from_iter(self.observe(&disks, thresholds).into_iter().map(|(pressure, _)| pressure));
            last_observed.extend(short.iter().map(|pressure| (*pressure, Instant::now())));
            last_observed.retain(|_, at| at.elapsed() < thresholds.transition_period);
            let now: BTreeSet<NodePressure> = last_observed.keys().copied().collect();
            self.pressures.send_if_modified(|known| {
                let changed = *known != now;
                known.clone_from(&now);
                changed
            });

            reliefs.retain(|pressure, task| {
                let is_over = !now.contains(pressure) && task.is_finished();
                if is_over {
                    self.problems.clear(check_of(*pressure));
                }
                !is_over
            });
            for pressure in short {
                if reliefs.get(&pressure).is_none_or(AbortOnDropHandle::is_finished) {
                    let relief = self.clone().relieve(pressure, disks.clone(), thresholds);
                    reliefs.insert(pressure, AbortOnDropHandle::new(base::task::spawn("pressure-relief", relief)));
                }
            }
        }
    }

    fn observe(&self, disks: &[PathBuf], thresholds: EvictionThresholds) -> Vec<(NodePressure, Shortage)> {
        // Memory and process IDs are the same for every disk.
        let first = disks.first().map(|disk| self.host.stats(disk));
        let others = disks.iter().skip(1).map(|disk| self.host.disk_stats(disk));
        let of_machine = first.into_iter().chain(others).flat_map(|stats| shortages(stats, thresholds));
        let allocatable_bytes = self.store.allocatable().memory_bytes.unsigned_abs();
        let of_pods = self.cgroups.memory().and_then(|memory| allocatable_shortage(memory, allocatable_bytes));
        let all = of_machine.chain(of_pods.map(|shortage| (NodePressure::Memory, shortage)));
        all.filter(|(pressure, _)| *pressure != NodePressure::Disk || !self.is_making_room(thresholds)).collect()
    }

    /// Returns whether the folders of deleted volumes are being erased, so that a full disk may need no pod to stop.
    fn is_making_room(&self, thresholds: EvictionThresholds) -> bool {
        let disk = || self.host.disk_stats(&local::provisioned(&self.storage.volumes.data_dir));
        self.store.has_kept_volumes.load(Ordering::Relaxed) && deleted::needs_room(disk(), thresholds)
    }

    /// Returns the worst shortage of a resource on any of the disks.
    fn shortage(&self, resource: &str, disks: &[PathBuf], thresholds: EvictionThresholds) -> Option<Shortage> {
        let all = self.observe(disks, thresholds).into_iter().map(|(_, shortage)| shortage);
        all.filter(|shortage| shortage.resource == resource).min_by_key(|shortage| shortage.available)
    }

    /// Measures and reports the consumers until the pressure ends, or one pod was evicted.
    async fn relieve(self: Arc<Self>, pressure: NodePressure, disks: Vec<PathBuf>, thresholds: EvictionThresholds) {
        let resources = match pressure {
            NodePressure::Memory => vec![MEMORY],
            NodePressure::Disk => vec![STORAGE, INODES],
            NodePressure::Processes => vec![PIDS],
        };
        let mut previous: BTreeMap<&'static str, Sample> = BTreeMap::new();
        let mut next_reclaim = Instant::now();
        let mut next_report = Instant::now();
        // The runtime's file systems may be missing from `disks`, so the work begins anew from time to time.
        let end = Instant::now() + RELIEF_PERIOD;
        while Instant::now() < end && self.has_pressure(pressure, &disks, thresholds) {
            if pressure == NodePressure::Disk && Instant::now() >= next_reclaim {
                self.remove_garbage().await;
                next_reclaim = Instant::now() + DISK_RECLAIM_INTERVAL;
            }

            let started = Instant::now();
            let pause_factor = if previous.is_empty() { 1 } else { PAUSE_FACTOR };
            for resource in resources.clone() {
                let earlier = previous.remove(resource);
                let Some(sample) = self.sample(resource, &disks, thresholds).await else { continue };
                let first = earlier.as_ref().unwrap_or(&sample);
                for path in sample.foreign_paths(first) {
                    self.host_paths.lock().record_foreign(&path);
                }

                let choice = sample.choose(earlier.as_ref());
                if choice.is_ok() || (earlier.is_some() && Instant::now() >= next_report) {
                    self.problems.raise(check_of(pressure), sample.problem(choice));
                    next_report = Instant::now() + REPORT_INTERVAL;
                }
                if let Ok(mut consumer) = choice.cloned() {
                    if sample.is_bystander(first, &consumer) {
                        consumer.details.push_str(BYSTANDER_MESSAGE);
                    }
                    if let Err(error) = self.evict(sample.shortage, &consumer).await {
                        tracing::warn!(resource, %error, "failed to evict a pod under node pressure");
                    }
                    tokio::time::sleep(POST_EVICTION_DELAY).await;
                    return;
                }
                let baseline = earlier.filter(|earlier| sample.at.duration_since(earlier.at) < GROWTH_WINDOW);
                previous.insert(resource, baseline.unwrap_or(sample));
            }
            tokio::time::sleep((started.elapsed() * pause_factor).clamp(MONITOR_INTERVAL, REPORT_INTERVAL)).await;
        }
    }

    fn has_pressure(&self, pressure: NodePressure, disks: &[PathBuf], thresholds: EvictionThresholds) -> bool {
        self.observe(disks, thresholds).iter().any(|(observed, _)| *observed == pressure)
    }

    /// Removes dead containers and unused images.
    async fn remove_garbage(&self) {
        let collector = self.garbage_collector.clone();
        wait_for_removal(async move {
            let removed = collector.remove_dead_containers().await;
            Ok(collector.free_space(u64::MAX, MIN_IMAGE_AGE).await.and(removed)?)
        })
        .await;
    }

    /// Measures a resource. Returns `None` if it is not short both before and afterwards, or the measurement fails.
    async fn sample(&self, resource: &str, disks: &[PathBuf], thresholds: EvictionThresholds) -> Option<Sample> {
        let (short, others): (Vec<PathBuf>, Vec<PathBuf>) = disks
            .iter()
            .cloned()
            .partition(|disk| self.shortage(resource, std::slice::from_ref(disk), thresholds).is_some());
        if short.is_empty() {
            return None;
        }

        let measured = self.consumers(resource, &short, &others).await;
        let consumers =
            measured.inspect_err(|error| tracing::warn!(resource, %error, "failed to measure pods")).ok()?;
        Some(Sample { at: Instant::now(), shortage: self.shortage(resource, disks, thresholds)?, consumers })
    }

    /// Measures the consumers of a resource, with the pods in the order of eviction. `short` and `others` are the
    /// directories of hactl and the runtime whose file systems do and do not lack it.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails, or the node's volumes cannot be listed.
    pub async fn consumers(&self, resource: &str, short: &[PathBuf], others: &[PathBuf]) -> Result<Vec<Consumer>> {
        let containers = self.runtime.list_containers(None).await?;
        let mut volumes = Vec::new();
        let mut excluded = BTreeSet::new();
        if is_disk(resource) {
            let devices = devices_of(short.to_vec()).await?;
            // A pod's own files count unless they are known to be elsewhere: a Btrfs subvolume has its own device.
            excluded = &devices_of(others.to_vec()).await? - &devices;
            let mut directories = self.persistent_directories(containers.clone()).await?;
            self.host_paths.lock().apply(&mut directories);
            // An agent that mounts the root directory is not the writer of all that is below it.
            directories.retain(|path, _| !short.iter().chain(others).any(|disk| disk.starts_with(path)));
            volumes = persistent::measure(directories, resource, &devices, &self.claims).await;
        }

        let mut ranking = self.measure_candidates(containers, resource, &excluded).await?;
        rank(&mut ranking);
        Ok(ranking.into_iter().map(|pod| pod.into_consumer(resource)).chain(volumes).collect())
    }

    async fn persistent_directories(&self, containers: Vec<RuntimeContainer>) -> Result<persistent::Directories> {
        let pods = self.candidates(containers);
        let store = self.store.clone();
        let data_dir = self.storage.volumes.data_dir.clone();
        let find = move || -> Result<persistent::Directories> {
            let mut found = persistent::provisioned(&store, &data_dir).map_err(EphemeralStorageError::Measurement)?;
            for one in pods {
                persistent::add_writable(&mut found, &one.pod, one.priority < SYSTEM_CRITICAL_PRIORITY, &data_dir);
            }
            Ok(found)
        };
        blocking::call(find).await?
    }

    /// Evicts the pod of a consumer. The data of claims and host paths stays.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn evict(&self, shortage: Shortage, consumer: &Consumer) -> Result<()> {
        let Some(uid) = &consumer.pod else { return Ok(()) };
        let resource = shortage.resource;
        let signal = match resource {
            STORAGE => "nodefs.available",
            INODES => "nodefs.inodesFree",
            PIDS => "pid.available",
            _ => "memory.available",
        };
        if let Some(path) = &consumer.host_path {
            self.host_paths.lock().record_eviction(path);
        }
        eviction::count(signal);
        eviction::evict(&*self.runtime, &self.store, uid, eviction_message(shortage, consumer)).await?;

        // Free the volumes, also those in memory, before the next check. Otherwise another pod is evicted.
        let storage = self.storage.clone();
        let uid = uid.clone();
        wait_for_removal(async move {
            let mut removed = Ok(());
            for container in storage.runtime.list_containers(Some(&uid)).await? {
                // Writable layers are freed only by removing their containers, which also removes their logs.
                if is_disk(resource) || container.is_sandbox() {
                    removed = removed.and(storage.runtime.remove(&container).await);
                }
            }
            storage.drop_volumes(&uid).await?;
            Ok(removed?)
        })
        .await;
        Ok(())
    }

    fn candidates(&self, containers: Vec<RuntimeContainer>) -> Vec<ActivePod> {
        let mut by_pod: BTreeMap<String, Vec<RuntimeContainer>> = BTreeMap::new();
        for container in containers {
            by_pod.entry(container.label(label::POD_UID).to_owned()).or_default().push(container);
        }
        let objects: BTreeMap<_, _> =
            self.store.pods().into_iter().map(|object| (object.uid.clone(), object)).collect();
        let candidate = |(uid, containers): (String, Vec<RuntimeContainer>)| {
            let record = self.store.pod_checkpoint(&uid);
            let runs = containers
                .iter()
                .any(|container| container.state == RuntimeContainerState::Running && !container.is_sandbox());
            let pod: core::Pod = match objects.get(&uid) {
                Some(object) if object.resource == "pods" => object.decode().ok()?,
                // A pod that was deleted by force runs on for its grace period, which may be long.
                None if runs && record.allocation.is_some() => {
                    core::Pod { metadata: ObjectMeta { uid: Some(uid), ..Default::default() }, ..Default::default() }
                }
                _ => return None,
            };
            let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
            (!record.finished).then_some(ActivePod { pod, priority, containers })
        };
        by_pod.into_iter().filter_map(candidate).collect()
    }

    async fn measure_candidates(
        &self,
        mut containers: Vec<RuntimeContainer>,
        resource: &str,
        excluded: &BTreeSet<u64>,
    ) -> Result<Vec<EvictionCandidate>> {
        let mut ranking = Vec::new();
        if is_disk(resource) {
            let candidates = self.candidates(containers);
            let mut measurements = Vec::new();
            for candidate in &candidates {
                measurements.push(candidate.measure_disk(&self.storage.meter, resource, excluded));
            }
            for (candidate, pod_usage) in candidates.iter().zip(futures::future::join_all(measurements).await) {
                match pod_usage {
                    Ok(pod_usage) => ranking.push(pod_usage),
                    // Without a response from the runtime, the ranking could be wrong.
                    Err(error @ EphemeralStorageError::Runtime(Error::Unavailable(_))) => return Err(error),
                    Err(error) => tracing::warn!(pod = podspec::uid(&candidate.pod), %error, "failed to measure a pod"),
                }
            }
            return Ok(ranking);
        }
        containers.retain(|container| container.state == RuntimeContainerState::Running);
        let ids: Vec<String> = containers.iter().filter(|one| !one.is_sandbox()).map(|one| one.id.clone()).collect();
        let usage = self.runtime.list_container_stats(&ids).await?;
        let used = |id: &str| {
            usage.get(id).map_or(0, |used| if resource == PIDS { used.processes } else { used.memory_bytes })
        };
        for candidate in self.candidates(containers) {
            // The pages of a tmpfs count for the container that wrote them, and for none after its restart.
            let in_volumes =
                if resource == PIDS { 0 } else { self.storage.memory_volume_bytes(&candidate.pod).await? };
            let counted: u64 = candidate.containers.iter().map(|container| used(&container.id)).sum();
            if in_volumes > 0 || candidate.containers.iter().any(|container| !container.is_sandbox()) {
                ranking.push(candidate.to_candidate(resource, used, in_volumes.saturating_sub(counted)));
            }
        }
        Ok(ranking)
    }
}

/// Returns the devices of those directories that exist on this machine.
async fn devices_of(paths: Vec<PathBuf>) -> Result<BTreeSet<u64>> {
    let find = move || BTreeSet::from_iter(paths.iter().filter_map(|path| Some(path.metadata().ok()?.dev())));
    Ok(blocking::call(find).await?)
}

/// Starts a removal and waits a limited time for it. Neither its failure nor its duration may prevent an eviction.
async fn wait_for_removal(removal: impl Future<Output = Result<()>> + Send + 'static) {
    let task = base::task::spawn("disk-removal", async move {
        if let Err(error) = removal.await {
            tracing::warn!(%error, "failed to free disk space or memory");
        }
    });
    if tokio::time::timeout(REMOVAL_TIMEOUT, task).await.is_err() {
        tracing::info!("freeing disk space or memory continues in the background");
    }
}

fn is_disk(resource: &str) -> bool {
    [STORAGE, INODES].contains(&resource)
}

/// A pod that has not finished, and its containers.
struct ActivePod {
    pod: core::Pod,
    priority: i32,
    containers: Vec<RuntimeContainer>,
}

impl ActivePod {
    async fn measure_disk(
        &self,
        meter: &DiskUsageMeter,
        resource: &str,
        excluded: &BTreeSet<u64>,
    ) -> Result<EvictionCandidate> {
        let measurement = PendingScan::prepare(meter, &self.pod, &self.containers, DiskUsageScope::Everything).await?;
        let measurement = measurement.excluding(excluded.clone());
        let usage = match tokio::time::timeout(MEASUREMENT_TIMEOUT, measurement.run(meter, |_| false)).await {
            Ok(usage) => usage?,
            Err(_) => PodDiskUsage { is_incomplete: true, ..PodDiskUsage::default() },
        };
        let amount = |usage: &DiskUsage| if resource == INODES { usage.inodes } else { usage.bytes };
        let others = usage.accounts.iter().filter(|(account, _)| !matches!(account, ChargeTarget::Container(_)));
        let in_volumes = others.map(|(_, usage)| amount(usage)).fold(0, u64::saturating_add);
        let used = |id: &str| usage.accounts.get(&ChargeTarget::Container(id.into())).map_or(0, amount);
        Ok(self.to_candidate(resource, used, if usage.is_incomplete { u64::MAX } else { in_volumes }))
    }

    /// Sums the pod's usage per container name. `used` returns a container's usage by ID, and `in_volumes` is the usage
    /// that belongs to no container.
    fn to_candidate(&self, resource: &str, used: impl Fn(&str) -> u64, in_volumes: u64) -> EvictionCandidate {
        let mut sums = BTreeMap::from([(VOLUMES, in_volumes)]);
        // A restarted container has several instances. The sandbox owns the shared files in `/etc`.
        for container in &self.containers {
            let sum = sums.entry(if container.is_sandbox() { VOLUMES } else { container.label(label::CONTAINER) });
            let sum = sum.or_default();
            *sum = sum.saturating_add(used(&container.id));
        }
        let requested = |name: &str| {
            if name == VOLUMES && resource == MEMORY {
                return Some(resources::shared_memory_request(&self.pod).unsigned_abs());
            }
            let container = security::containers(&self.pod).find(|container| container.name == name)?;
            u64::try_from(quantity::value(&container.resources.as_ref()?.requests.as_ref()?.get(resource)?.0)).ok()
        };
        let containers = sums.into_iter().map(|(name, sum)| (name.to_owned(), sum, requested(name).unwrap_or(0)));
        let uid = podspec::uid(&self.pod);
        let metadata = &self.pod.metadata;
        let name = metadata.name.as_ref().map(|name| format!("{}/{name}", typed::text(&metadata.namespace)));
        EvictionCandidate {
            uid: uid.to_owned(),
            name: name.unwrap_or_else(|| uid.to_owned()),
            priority: self.priority,
            is_stand_in: typed::annotation(metadata, STAND_IN_FOR).is_some(),
            containers: containers.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_are_short_of_memory_beyond_the_allocatable_amount() {
        for (available, allocatable_bytes, expected) in [(100, 900, None), (99, 900, Some(100)), (0, 1000, None)] {
            let shortage = allocatable_shortage(PodMemory { limit: 1000, available }, allocatable_bytes);
            assert_eq!(shortage.map(|shortage| shortage.threshold), expected);
        }
    }

    const PLENTY: HostStats = HostStats {
        cores: 1,
        memory_bytes: 1 << 30,
        memory_free_bytes: Some(1 << 29),
        disk_bytes: 1000,
        disk_free_bytes: 500,
        inodes: 0,
        inodes_free: 0,
        processes: 1,
        max_processes: 100,
        cpu_busy: Duration::ZERO,
    };

    fn thresholds_met(stats: &[HostStats], thresholds: EvictionThresholds) -> BTreeMap<NodePressure, (u64, u64)> {
        let all = stats.iter().flat_map(|stats| shortages(*stats, thresholds));
        all.map(|(pressure, shortage)| (pressure, (shortage.threshold, shortage.available))).collect()
    }

    #[test]
    fn resources_below_their_threshold_are_detected() {
        for (stats, expected) in [
            (PLENTY, None),
            (HostStats { memory_free_bytes: Some(5), ..PLENTY }, Some((NodePressure::Memory, (100 << 20, 5)))),
            (HostStats { memory_free_bytes: None, ..PLENTY }, None),
            (HostStats { disk_bytes: 1000, disk_free_bytes: 1000, ..HostStats::default() }, None),
            (HostStats { disk_free_bytes: 99, ..PLENTY }, Some((NodePressure::Disk, (100, 99)))),
            (HostStats { inodes: 1000, inodes_free: 49, ..PLENTY }, Some((NodePressure::Disk, (50, 49)))),
            (HostStats { processes: 91, ..PLENTY }, Some((NodePressure::Processes, (10, 9)))),
        ] {
            let pressure = thresholds_met(&[PLENTY, stats], EvictionThresholds::default());
            assert_eq!(pressure.into_iter().collect::<Vec<_>>(), expected.into_iter().collect::<Vec<_>>(), "{stats:?}");
        }
    }

    #[test]
    fn only_the_default_disk_threshold_is_capped() {
        const GIB: u64 = 1 << 30;
        for (disk_percent, free_gib, expected) in [
            (None, 6, None),
            (None, 4, Some((5 * GIB, 4 * GIB))),
            (Some(10), 99, Some((100 * GIB, 99 * GIB))),
            (Some(0), 0, None),
        ] {
            let stats = HostStats { disk_bytes: 1000 * GIB, disk_free_bytes: free_gib * GIB, ..PLENTY };
            let pressure = thresholds_met(&[stats], EvictionThresholds { disk_percent, ..Default::default() });
            assert_eq!(pressure.get(&NodePressure::Disk).copied(), expected, "{disk_percent:?}, {free_gib} GiB free");
        }
    }

    #[test]
    fn inode_pressure_is_distinguished_from_space_pressure() {
        let scarce = |stats| {
            shortages(stats, EvictionThresholds::default())
                .next()
                .map(|(_, one)| (one.resource, (one.threshold, one.available)))
        };
        assert_eq!(scarce(PLENTY), None);
        assert_eq!(scarce(HostStats { disk_free_bytes: 99, ..PLENTY }), Some((STORAGE, (100, 99))));
        assert_eq!(scarce(HostStats { inodes: 1000, inodes_free: 49, ..PLENTY }), Some((INODES, (50, 49))));
    }

    #[test]
    fn pods_are_ranked_by_excess_usage_and_priority() {
        let pod_usage = |uid: &str, priority, used, requested| EvictionCandidate {
            uid: uid.to_owned(),
            name: uid.to_owned(),
            priority,
            is_stand_in: uid == "stand-in",
            containers: vec![("c".to_owned(), used, requested)],
        };
        let mut ranking = [
            pod_usage("modest", 0, 10, 20),
            pod_usage("important", 100, 900, 0),
            pod_usage("greedy", 0, 500, 100),
            pod_usage("greediest", 0, 600, 100),
            pod_usage("exact", -5, 10, 10),
            pod_usage("stand-in", 100, 10, 20),
        ];
        rank(&mut ranking);
        let order: Vec<&str> = ranking.iter().map(|pod_usage| pod_usage.uid.as_str()).collect();
        assert_eq!(order, ["stand-in", "greediest", "greedy", "important", "exact", "modest"]);
        let shortage = Shortage { resource: MEMORY, threshold: 100 << 20, available: 85_432 << 10, capacity: 1 << 30 };
        let text = eviction_message(shortage, &pod_usage("x", 0, 3 << 20, 1 << 20).into_consumer(MEMORY));
        assert_eq!(
            text,
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 85432Ki. Container c was using 3Mi, request is 1Mi, has larger consumption of memory. "
        );
    }

    #[test]
    fn admission_under_pressure_depends_on_qos_and_priority() {
        let pod = |spec: serde_json::Value| -> core::Pod {
            let mut whole = json!({"spec": {"containers": [{"name": "c"}]}});
            objects::patch::merge(&mut whole, &json!({ "spec": spec })).expect("an object");
            serde_json::from_value(whole).expect("a pod")
        };
        let burstable = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});
        let tolerant = json!({"tolerations": [{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]});
        for (spec, pressures, refused) in [
            (json!({}), &[][..], None),
            (json!({}), &[NodePressure::Memory], Some("The node had condition: [MemoryPressure]. ")),
            (burstable.clone(), &[NodePressure::Memory], None),
            (tolerant, &[NodePressure::Memory], None),
            (
                burstable,
                &[NodePressure::Memory, NodePressure::Disk],
                Some("The node had condition: [MemoryPressure DiskPressure]. "),
            ),
            (json!({"priority": SYSTEM_CRITICAL_PRIORITY}), &[NodePressure::Disk], None),
        ] {
            let judged = admit(&pod(spec.clone()), &pressures.iter().copied().collect());
            assert_eq!(judged.err().map(|error| error.to_string()).as_deref(), refused, "{spec}");
        }
    }
}
