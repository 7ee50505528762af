//! Node-pressure eviction, like `pkg/kubelet/eviction`. When memory, disk space or process IDs run low, the node sets a
//! condition, rejects new pods, and evicts pods before the OOM killer or a full disk harms them.
//!
//! ```text
//! below a threshold ─► set the condition ─► (disk: remove unused images) ─► evict the first pod by `rank`
//! ```
//! As in Kubernetes, pods that exceed their requests are evicted first, then those of lower priority, then those that
//! exceed their requests the most. **Invariant:** pods are evicted one at a time, and critical pods never.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::quantity::{self, Quantity};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::config::EvictionThresholds;
use crate::eviction;
use crate::eviction::limits::StorageLimitEnforcer;
use crate::host::{Host, HostStats, NodePressure};
use crate::image::gc::ImageGarbageCollector;
use crate::runtime::{Error, RuntimeContainer, RuntimeContainerState, RuntimeService, label};
use crate::spec::{podspec, security};
use crate::stats::disk_usage::{
    ChargeTarget, DiskUsage, DiskUsageMeter, DiskUsageScope, EphemeralStorageError, PendingScan, PodDiskUsage, Result,
};
use crate::store::Store;

/// Interval between pressure checks. It is short because a check is cheap and memory can run out quickly.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after an eviction, so that the freed resources show in the next check.
const POST_EVICTION_DELAY: Duration = Duration::from_secs(2);
/// Delay after an attempt to free disk space, which is expensive.
const POST_DISK_RECLAIM_DELAY: Duration = Duration::from_secs(10);
const STORAGE: &str = "ephemeral-storage";
const PIDS: &str = "pids";
const INODES: &str = "inodes";
/// The name under which a pod's usage outside its containers is reported.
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

/// Returns each resource that is below its threshold, with the threshold and the available amount.
fn thresholds_met(stats: &[HostStats], thresholds: EvictionThresholds) -> BTreeMap<NodePressure, (u64, u64)> {
    let mut pressure = BTreeMap::new();
    for now in stats {
        let free = now.memory_free_bytes.unwrap_or(u64::MAX);
        if free < thresholds.memory_bytes {
            pressure.insert(NodePressure::Memory, (thresholds.memory_bytes, free));
        }
        let desired = thresholds.disk_bytes(now.disk_bytes);
        let no_inodes = now.inodes_free < now.inodes / 100 * INODES_FREE_PERCENT && thresholds.disk_percent != Some(0);
        if now.disk_free_bytes < desired || no_inodes {
            pressure.insert(NodePressure::Disk, (desired, now.disk_free_bytes));
        }
        let left = now.max_processes.saturating_sub(now.processes);
        if left * 100 < now.max_processes * thresholds.pids_percent {
            pressure.insert(NodePressure::Processes, (now.max_processes * thresholds.pids_percent / 100, left));
        }
    }
    pressure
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
    priority: i32,
    /// Name, usage and request of each container.
    containers: Vec<(String, u64, u64)>,
}

impl EvictionCandidate {
    fn usage_above_requests(&self) -> i128 {
        self.containers.iter().map(|(_, used, requested)| i128::from(*used) - i128::from(*requested)).sum()
    }
}

/// Sorts eviction candidates so that the pod to evict comes first.
fn rank(ranking: &mut [EvictionCandidate]) {
    ranking.sort_by_key(|pod_usage| {
        (
            pod_usage.usage_above_requests() <= 0,
            pod_usage.priority,
            Reverse(pod_usage.usage_above_requests()),
            pod_usage.uid.clone(),
        )
    });
}

fn eviction_message(resource: &str, (desired, free): (u64, u64), pod_usage: &EvictionCandidate) -> String {
    let bytes = |amount: u64| {
        if [PIDS, INODES].contains(&resource) {
            amount.to_string()
        } else {
            Quantity::from_bytes(amount.into()).to_string()
        }
    };
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        bytes(desired),
        bytes(free)
    );
    for (name, used, requested) in pod_usage.containers.iter().filter(|(_, used, requested)| used > requested) {
        if *used == u64::MAX {
            text.push_str("The pod has too many files or too deeply nested directories to be measured. ");
            continue;
        }
        text.push_str(&format!(
            "Container {name} was using {}, request is {}, has larger consumption of {resource}. ",
            bytes(*used),
            bytes(*requested)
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
    /// Measures and frees the pods' local storage.
    pub storage: Arc<StorageLimitEnforcer>,
    /// Removes dead containers and unused images.
    pub garbage_collector: Arc<ImageGarbageCollector>,
    /// Publishes the node's current pressure conditions.
    pub pressures: watch::Sender<BTreeSet<NodePressure>>,
}

impl EvictionManager {
    /// Monitors node pressure, updates the conditions and evicts pods. Never returns.
    pub async fn run(self: Arc<Self>, thresholds: EvictionThresholds) {
        let mut last_observed: BTreeMap<NodePressure, Instant> = BTreeMap::new();
        let mut disks = vec![self.storage.volumes.data_dir.clone()];
        // Work on the disk takes as long as pods have files, and must not delay an eviction for memory.
        let mut disk_relief: Option<AbortOnDropHandle<()>> = None;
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
            let pressure = self.observe_pressure(&disks, thresholds);
            last_observed.extend(pressure.keys().map(|pressure| (*pressure, Instant::now())));
            last_observed.retain(|_, at| at.elapsed() < thresholds.transition_period);
            let now: BTreeSet<NodePressure> = last_observed.keys().copied().collect();
            self.pressures.send_if_modified(|known| {
                let changed = *known != now;
                known.clone_from(&now);
                changed
            });
            let relieved = match (pressure.get(&NodePressure::Memory), pressure.get(&NodePressure::Processes)) {
                (Some(amounts), _) => self.evict_one("memory", *amounts).await,
                (_, Some(amounts)) => self.evict_one(PIDS, *amounts).await,
                _ => {
                    if !pressure.is_empty() && disk_relief.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
                        let relief = self.clone().relieve_disk(disks.clone(), thresholds);
                        disk_relief = Some(AbortOnDropHandle::new(base::task::spawn("disk-relief", relief)));
                    }
                    continue;
                }
            };
            ticker.reset_after(POST_EVICTION_DELAY);
            if let Err(error) = relieved {
                tracing::warn!(%error, "failed to evict a pod under node pressure");
            }
        }
    }

    fn observe_pressure(
        &self,
        disks: &[PathBuf],
        thresholds: EvictionThresholds,
    ) -> BTreeMap<NodePressure, (u64, u64)> {
        let stats: Vec<HostStats> = disks.iter().map(|disk| self.host.stats(disk)).collect();
        thresholds_met(&stats, thresholds)
    }

    /// Removes dead containers and unused images, and evicts one pod if that was not enough.
    async fn relieve_disk(self: Arc<Self>, disks: Vec<PathBuf>, thresholds: EvictionThresholds) {
        let collector = self.garbage_collector.clone();
        wait_for_removal(async move {
            let removed = collector.remove_dead_containers().await;
            Ok(collector.free_space(u64::MAX, MIN_IMAGE_AGE).await.and(removed)?)
        })
        .await;
        let stats: Vec<HostStats> = disks.iter().map(|disk| self.host.stats(disk)).collect();
        if let Some((resource, amounts)) = scarce_disk_resource(&stats, thresholds)
            && let Err(error) = self.evict_one(resource, amounts).await
        {
            tracing::warn!(%error, "failed to evict a pod under disk pressure");
        }
        tokio::time::sleep(POST_DISK_RECLAIM_DELAY).await;
    }

    /// Evicts the highest-ranked pod for `resource`. `amounts` are the threshold and the available amount.
    pub async fn evict_one(&self, resource: &'static str, amounts: (u64, u64)) -> Result<()> {
        let mut ranking = self.measure_candidates(resource).await?;
        rank(&mut ranking);
        let Some(first) = ranking.first() else { return Ok(()) };
        let signal = match resource {
            STORAGE => "nodefs.available",
            INODES => "nodefs.inodesFree",
            PIDS => "pid.available",
            _ => "memory.available",
        };
        eviction::count(signal);
        eviction::evict(&*self.runtime, &self.store, &first.uid, eviction_message(resource, amounts, first)).await?;
        if is_disk(resource) {
            // Free the space before the next check, or another pod is evicted. Writable layers are freed only by
            // removing their containers.
            let storage = self.storage.clone();
            let uid = first.uid.clone();
            wait_for_removal(async move {
                let mut removed = Ok(());
                for container in storage.runtime.list_containers(Some(&uid)).await? {
                    removed = removed.and(storage.runtime.remove(&container).await);
                }
                storage.drop_volumes(&uid).await?;
                Ok(removed?)
            })
            .await;
        }
        Ok(())
    }

    fn candidates(&self, containers: Vec<RuntimeContainer>) -> Vec<EvictablePod> {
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
            (!record.finished && priority < SYSTEM_CRITICAL_PRIORITY).then_some(EvictablePod {
                pod,
                priority,
                containers,
            })
        };
        by_pod.into_iter().filter_map(candidate).collect()
    }

    async fn measure_candidates(&self, resource: &str) -> Result<Vec<EvictionCandidate>> {
        let mut containers = self.runtime.list_containers(None).await?;
        let mut ranking = Vec::new();
        if is_disk(resource) {
            let candidates = self.candidates(containers);
            let mut measurements = Vec::new();
            for candidate in &candidates {
                measurements.push(candidate.measure_disk(&self.storage.meter, resource));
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

/// Returns whether bytes or inodes are scarce, with the amount that should be free and the amount that is.
fn scarce_disk_resource(stats: &[HostStats], thresholds: EvictionThresholds) -> Option<(&'static str, (u64, u64))> {
    stats.iter().find_map(|disk| {
        let (desired, free) = *thresholds_met(std::slice::from_ref(disk), thresholds).get(&NodePressure::Disk)?;
        let inodes = (disk.inodes / 100 * INODES_FREE_PERCENT, disk.inodes_free);
        Some(if free < desired { (STORAGE, (desired, free)) } else { (INODES, inodes) })
    })
}

/// Starts a removal and waits a limited time for it. Neither its failure nor its duration may prevent an eviction.
async fn wait_for_removal(removal: impl Future<Output = Result<()>> + Send + 'static) {
    let task = base::task::spawn("disk-removal", async move {
        if let Err(error) = removal.await {
            tracing::warn!(%error, "failed to free disk space");
        }
    });
    if tokio::time::timeout(REMOVAL_TIMEOUT, task).await.is_err() {
        tracing::info!("freeing disk space continues in the background");
    }
}

fn is_disk(resource: &str) -> bool {
    [STORAGE, INODES].contains(&resource)
}

/// A pod that may be evicted, and its containers.
struct EvictablePod {
    pod: core::Pod,
    priority: i32,
    containers: Vec<RuntimeContainer>,
}

impl EvictablePod {
    async fn measure_disk(&self, meter: &DiskUsageMeter, resource: &str) -> Result<EvictionCandidate> {
        let measurement = PendingScan::prepare(meter, &self.pod, &self.containers, DiskUsageScope::Everything).await?;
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
            let container = security::containers(&self.pod).find(|container| container.name == name)?;
            u64::try_from(quantity::value(&container.resources.as_ref()?.requests.as_ref()?.get(resource)?.0)).ok()
        };
        let containers = sums.into_iter().map(|(name, sum)| (name.to_owned(), sum, requested(name).unwrap_or(0)));
        EvictionCandidate {
            uid: podspec::uid(&self.pod).to_owned(),
            priority: self.priority,
            containers: containers.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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

    #[test]
    fn resources_below_their_threshold_are_detected() {
        for (stats, expected) in [
            (PLENTY, None),
            (HostStats { memory_free_bytes: Some(5), ..PLENTY }, Some((NodePressure::Memory, (100 << 20, 5)))),
            (HostStats { memory_free_bytes: None, ..PLENTY }, None),
            (HostStats { disk_free_bytes: 99, ..PLENTY }, Some((NodePressure::Disk, (100, 99)))),
            (HostStats { inodes: 1000, inodes_free: 49, ..PLENTY }, Some((NodePressure::Disk, (100, 500)))),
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
        let scarce = |stats| scarce_disk_resource(&[PLENTY, stats], EvictionThresholds::default());
        assert_eq!(scarce(PLENTY), None);
        assert_eq!(scarce(HostStats { disk_free_bytes: 99, ..PLENTY }), Some((STORAGE, (100, 99))));
        assert_eq!(scarce(HostStats { inodes: 1000, inodes_free: 49, ..PLENTY }), Some((INODES, (50, 49))));
    }

    #[test]
    fn pods_are_ranked_by_excess_usage_and_priority() {
        let pod_usage = |uid: &str, priority, used, requested| EvictionCandidate {
            uid: uid.to_owned(),
            priority,
            containers: vec![("c".to_owned(), used, requested)],
        };
        let mut ranking = [
            pod_usage("modest", 0, 10, 20),
            pod_usage("important", 100, 900, 0),
            pod_usage("greedy", 0, 500, 100),
            pod_usage("greediest", 0, 600, 100),
            pod_usage("exact", -5, 10, 10),
        ];
        rank(&mut ranking);
        let order: Vec<&str> = ranking.iter().map(|pod_usage| pod_usage.uid.as_str()).collect();
        assert_eq!(order, ["greediest", "greedy", "important", "exact", "modest"]);
        let text = eviction_message("memory", (100 << 20, 85_432 << 10), &pod_usage("x", 0, 3 << 20, 1 << 20));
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
