//! Evicts pods that exceed a limit of local storage, and frees the storage of pods that have finished.
//!
//! The limits are `ephemeral-storage` and an `emptyDir`'s `sizeLimit`. The messages are those of the kubelet's eviction
//! manager. `disk_usage` defines what counts as a pod's usage.
//!
//! **Invariant:** every pod has a task of its own, so a slow measurement, eviction or removal delays no other pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::pod_amounts;
use objects::quantity::{self, Quantity};
use objects::typed::TypedApiObject;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::runtime::{RuntimeContainer, RuntimeContainerState, RuntimeService, label};
use crate::spec::{podspec, roles};
use crate::stats::disk_usage::{
    ChargeTarget, DiskUsageMeter, DiskUsageScope, EphemeralStorageError, PendingScan, PodDiskUsage, Result,
};
use crate::store::Store;
use crate::util::blocking;
use crate::util::json_text::JsonText;
use crate::volumes::manager::VolumeManager;
use crate::{eviction, plan, volumes};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// After a slow check, the interval is this many times its duration, up to `MAX_CHECK_INTERVAL`.
const INTERVAL_FACTOR: u32 = 10;
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A pod is evicted when its files have prevented this many measurements in a row.
const MAX_INCOMPLETE_CHECKS: u32 = 3;
const STORAGE: &str = "ephemeral-storage";
const POD_SIGNAL: &str = "ephemeralpodfs.limit";
const CONTAINER_SIGNAL: &str = "ephemeralcontainerfs.limit";
const VOLUME_SIGNAL: &str = "emptydirfs.limit";

/// Handle of the task that enforces the storage limits of one pod.
struct MonitorHandle {
    pod: watch::Sender<JsonText>,
    task: AbortOnDropHandle<()>,
}

/// Enforces the local storage limits of this node's pods.
pub struct StorageLimitEnforcer {
    /// Lists, kills and removes the pods' containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Provides the pods, and passes evictions to their workers.
    pub store: Arc<Store>,
    /// Frees the volumes of finished pods.
    pub volumes: Arc<VolumeManager>,
    /// Measures the pods' disk usage.
    pub meter: DiskUsageMeter,
}

impl StorageLimitEnforcer {
    /// Starts a storage monitor for each pod that has a storage limit or has finished. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut monitors: BTreeMap<String, MonitorHandle> = BTreeMap::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // A pod that was deleted by force keeps its record, and its limits, until its containers are gone.
            monitors.retain(|uid, monitor| {
                !monitor.task.is_finished()
                    && self.store.read_checkpoint(|checkpoint| checkpoint.pods.contains_key(uid))
            });
            for object in self.store.objects_of("pods") {
                if object.is_quarantined() {
                    continue;
                }
                // Most pods have no such limit, and are not parsed.
                let may_have_limit = || [STORAGE, "\"sizeLimit\""].iter().any(|key| object.json.get().contains(key));
                if let Some(monitor) = monitors.get(&object.uid) {
                    monitor.pod.send_replace(object.json);
                } else if may_have_limit() || self.is_finished(&object.uid) {
                    let suspect = object.suspect();
                    let (pod, receiver) = watch::channel(object.json);
                    let monitor = self.clone().monitor(object.uid.clone(), receiver);
                    let task = AbortOnDropHandle::new(base::task::spawn("storage-monitor", suspect.attach(monitor)));
                    monitors.insert(object.uid, MonitorHandle { pod, task });
                }
            }
        }
    }

    fn is_finished(&self, uid: &str) -> bool {
        self.store.read_checkpoint(|checkpoint| checkpoint.pods.get(uid).is_some_and(|record| record.finished))
    }

    async fn monitor(self: Arc<Self>, uid: String, pod: watch::Receiver<JsonText>) {
        let mut obstructed_checks = 0;
        let mut is_freed = false;
        loop {
            let started = Instant::now();
            let result = if !self.is_finished(&uid) {
                is_freed = false;
                let json = pod.borrow().clone();
                self.enforce(&json, &mut obstructed_checks).await
            } else if is_freed {
                Ok(())
            } else {
                self.drop_volumes(&uid).await.map(|freed| is_freed = freed)
            };
            if let Err(error) = result {
                tracing::warn!(pod = uid, %error, "failed to check or free the pod's local storage");
            }
            tokio::time::sleep((started.elapsed() * INTERVAL_FACTOR).clamp(CHECK_INTERVAL, MAX_CHECK_INTERVAL)).await;
        }
    }

    /// Measures one pod, and evicts it if it exceeds a limit.
    async fn enforce(&self, json: &JsonText, obstructed_checks: &mut u32) -> Result<()> {
        let pod = TypedApiObject::<core::Pod>::from_slice(json.get().as_bytes())
            .map_err(EphemeralStorageError::InvalidPod)?;
        let uid = podspec::uid(&pod);
        let total = pod_amounts(pod.raw(), "limits").get(STORAGE).copied();
        if total.is_none() && volume_limits(&pod).next().is_none() {
            return Ok(());
        }
        let mut containers = self.runtime.list_containers(Some(uid)).await?;
        containers.retain(|container| container.label(label::CONTAINER) != label::FILES);
        let limits = StorageLimits::new(&pod, total, &containers);
        let scope = if total.is_some() { DiskUsageScope::Everything } else { DiskUsageScope::LimitedVolumes };
        let measurement = PendingScan::prepare(&self.meter, &pod, &containers, scope).await?;
        let usage = measurement.run(&self.meter, |usage| limits.violation(usage).is_some()).await?;
        *obstructed_checks = if usage.is_incomplete { *obstructed_checks + 1 } else { 0 };
        let obstruction = (*obstructed_checks >= MAX_INCOMPLETE_CHECKS).then(|| {
            let message =
                "Pod ephemeral local storage usage cannot be measured: too many files or nested directories. ";
            Violation { signal: POD_SIGNAL, message: message.to_owned() }
        });
        if let Some(Violation { signal, message }) = limits.violation(&usage).or(obstruction) {
            eviction::count(signal);
            return Ok(eviction::evict(&*self.runtime, &self.store, uid, message).await?);
        }
        // Kubernetes does not evict a pod for the files of its replaced containers, so these are removed instead.
        if limits.exceeds_total(usage.accounts.values().map(|usage| usage.bytes)) {
            for replaced in containers.iter().filter(|container| limits.replaced.contains(container.id.as_str())) {
                self.runtime.remove(replaced).await?;
            }
        }
        Ok(())
    }

    /// Returns the bytes in the pod's memory-backed `emptyDir` volumes.
    pub async fn memory_volume_bytes(&self, pod: &core::Pod) -> Result<u64> {
        let pod_dir = self.volumes.pod_dir(podspec::uid(pod));
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let paths: Vec<_> = volumes
            .filter(|volume| volumes::is_memory_backed(volume))
            .map(|volume| pod_dir.volume(&volume.name))
            .collect();
        Ok(blocking::call(move || paths.iter().filter_map(|path| volumes::tmpfs_bytes(path)).sum::<u64>()).await?)
    }

    /// Frees the volumes and files of a finished pod. Its containers stay for their logs. Returns false while one of
    /// them still runs.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails or a file cannot be removed.
    pub async fn drop_volumes(&self, uid: &str) -> Result<bool> {
        if self
            .runtime
            .list_containers(Some(uid))
            .await?
            .iter()
            .any(|container| container.state == RuntimeContainerState::Running)
        {
            return Ok(false);
        }
        self.volumes.drop_volumes(uid).await?;
        Ok(true)
    }
}

/// Why a pod is evicted.
#[derive(Clone)]
struct Violation {
    /// The label of the metric that counts evictions.
    signal: &'static str,
    message: String,
}

/// The local storage limit of one container or volume.
struct EphemeralStorageLimit {
    account: ChargeTarget,
    bytes: u64,
    violation: Violation,
}

/// The local storage limits of one pod.
struct StorageLimits {
    total: Option<Quantity>,
    accounts: Vec<EphemeralStorageLimit>,
    /// The ids of exited containers that have a successor.
    replaced: BTreeSet<Arc<str>>,
}

impl StorageLimits {
    fn new(pod: &core::Pod, total: Option<Quantity>, containers: &[RuntimeContainer]) -> Self {
        let latest = plan::latest(containers);
        let of_containers = roles::long_running_containers(pod).filter_map(|container| {
            let name = &container.name;
            let limit = &container.resources.as_ref()?.limits.as_ref()?.get(STORAGE)?.0;
            Some(EphemeralStorageLimit {
                account: ChargeTarget::Container(latest.get(name.as_str())?.id.as_str().into()),
                bytes: positive_bytes(limit)?,
                violation: Violation {
                    signal: CONTAINER_SIGNAL,
                    message: format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". "),
                },
            })
        });
        let is_replaced = |container: &&RuntimeContainer| {
            let newest = latest.get(container.label(label::CONTAINER));
            container.state == RuntimeContainerState::Exited && newest.is_some_and(|newest| newest.id != container.id)
        };
        let replaced = containers.iter().filter(is_replaced).map(|container| container.id.as_str().into()).collect();
        Self { total, accounts: volume_limits(pod).chain(of_containers).collect(), replaced }
    }

    fn exceeds_total(&self, bytes: impl Iterator<Item = u64>) -> bool {
        self.total.is_some_and(|limit| bytes.map(i128::from).sum::<i128>() > limit.value())
    }

    /// Returns the cause of the pod's eviction, if it exceeds a limit.
    fn violation(&self, usage: &PodDiskUsage) -> Option<Violation> {
        let is_replaced =
            |account: &ChargeTarget| matches!(account, ChargeTarget::Container(id) if self.replaced.contains(id));
        let current = usage.accounts.iter().filter(|(account, _)| !is_replaced(account)).map(|(_, usage)| usage.bytes);
        if let Some(limit) = self.total
            && self.exceeds_total(current)
        {
            let message = format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ");
            return Some(Violation { signal: POD_SIGNAL, message });
        }
        let exceeded = self.accounts.iter().find(|limit| usage.bytes(&limit.account) > limit.bytes)?;
        Some(exceeded.violation.clone())
    }
}

fn positive_bytes(text: &str) -> Option<u64> {
    u64::try_from(quantity::value(text)).ok().filter(|bytes| *bytes > 0)
}

/// Returns the `sizeLimit`s of the pod's disk-backed volumes. A memory-backed volume is limited by the size of its
/// tmpfs instead.
fn volume_limits(pod: &core::Pod) -> impl Iterator<Item = EphemeralStorageLimit> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| volumes::is_on_disk(volume)).filter_map(|volume| {
        let name = &volume.name;
        let limit = &volume.empty_dir.as_ref()?.size_limit.as_ref()?.0;
        Some(EphemeralStorageLimit {
            account: ChargeTarget::Volume(name.as_str().into()),
            bytes: positive_bytes(limit)?,
            violation: Violation {
                signal: VOLUME_SIGNAL,
                message: format!("Usage of EmptyDir volume \"{name}\" exceeds the limit \"{limit}\". "),
            },
        })
    })
}
