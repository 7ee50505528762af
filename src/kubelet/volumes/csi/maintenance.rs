//! Maintains published CSI volumes in the background: expands them, and publishes them again for drivers that ask for
//! it. **Invariant:** a failure here is reported and retried, and never affects the running pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::kinds::NODE_EXPANSION_NOT_REQUIRED;
use objects::typed::annotation;
use rpc::csi::node_service_capability::rpc::Type as NodeCapability;
use rpc::pb;
use rpc::pb::claim_expansion::Phase;
use tokio::time::Instant;
use tonic::Code;

use super::records::{CsiMountState, CsiRecordKey, CsiVolumeRecord};
use super::requests::CsiRequestBuilder;
use super::{CsiError, CsiPlugin};
use crate::plugins::RetryBackOff;
use crate::util::blocking;
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::plugins::BoundVolume;
use crate::volumes::pod_dir::PodDir;

/// Interval at which the volumes are checked even if no object has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between two checks, each of which decodes the objects of every volume.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the calls of `NodePublishVolume` for a driver with `requiresRepublish`.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// Time after which an expansion to the same size is repeated if the claim still needs it.
const EXPANSION_RETRY_DELAY: Duration = Duration::from_secs(20);
/// The same delay after the driver has declared the size impossible.
const INFEASIBLE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The times of the next calls for one volume. They are kept only in memory.
#[derive(Default)]
pub struct CsiVolumeSchedule {
    /// The back-off of unpublishing and unstaging.
    pub(super) unmount: RetryBackOff,
    /// The time of the next `NodePublishVolume` of each record. A record without one is due.
    republish_at: BTreeMap<CsiRecordKey, Instant>,
    /// The size in bytes of the last `NodeExpandVolume`, and the time before which it is not repeated.
    pub(super) expansion: Option<(i64, Instant)>,
    /// The volume's size on this node in bytes: its claim's capacity when it was first seen, or the last expansion.
    node_bytes: Option<i64>,
}

impl CsiVolumeSchedule {
    /// Schedules the next `NodePublishVolume` after one has been made.
    pub fn record_publication(&mut self, record: &CsiVolumeRecord) {
        self.republish_at.insert(record.key(), Instant::now() + REPUBLISH_INTERVAL);
    }

    /// Forgets a record that was unmounted.
    pub fn record_removal(&mut self, record: &CsiVolumeRecord) {
        self.republish_at.remove(&record.key());
        self.unmount = RetryBackOff::default();
    }
}

fn storage_bytes(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    Some(objects::quantity::value(&amounts?.get("storage")?.0))
}

/// Returns the size in bytes to which the node must expand a claim's volume, if it must. `node_bytes` is the
/// size that the volume has on this node.
fn pending_size(
    volume: &core::PersistentVolumeSpec,
    claim: &core::PersistentVolumeClaim,
    node_bytes: i64,
) -> Option<i64> {
    let status = claim.status.as_ref()?;
    let size = storage_bytes(volume.capacity.as_ref())?;
    let is_shared = volume.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
    let needs_every_node = is_shared && annotation(&claim.metadata, NODE_EXPANSION_NOT_REQUIRED).is_none();
    match status.allocated_resource_statuses.as_ref().and_then(|all| all.get("storage")).map(String::as_str) {
        // The resizer has yet to say whether the node has anything to do.
        Some("ControllerResizeInProgress") => None,
        Some("NodeResizePending" | "NodeResizeInProgress") => Some(size),
        // The first node that finishes updates the claim's capacity.
        None if needs_every_node && size > node_bytes => Some(size),
        _ => (size > storage_bytes(status.capacity.as_ref())?).then_some(size),
    }
}

impl CsiPlugin {
    /// Checks every record after each assignment and periodically. A slow driver delays only its own volumes. Never
    /// returns.
    pub(super) async fn maintain(&self) {
        let mut changes = self.config.store.objects_changed.subscribe();
        let mut running = BTreeSet::new();
        let mut checks = FuturesUnordered::new();
        loop {
            // The first call reads the records, which reports the volumes in use.
            let records = self.records.select(|_| true).await.unwrap_or_else(|error| {
                tracing::error!(%error, "failed to read the records of CSI volumes");
                Vec::new()
            });
            let names: BTreeSet<String> = records.iter().map(CsiVolumeRecord::unique_volume_name).collect();
            self.volumes.lock().retain(|name, lock| names.contains(name) || Arc::strong_count(lock) > 1);
            for record in records.into_iter().filter(|record| running.insert(record.key())) {
                checks.push(async move {
                    if let Err(error) = self.check(&record).await {
                        let pod = &record.pod_name;
                        let volume = &record.volume_name;
                        tracing::debug!(pod, volume, %error, "failed to check a CSI volume");
                    }
                    record.key()
                });
            }
            let mut next = std::pin::pin!(async {
                tokio::time::sleep(MIN_CHECK_INTERVAL).await;
                tokio::select! {
                    () = tokio::time::sleep(CHECK_INTERVAL) => {}
                    Ok(()) = changes.changed() => {}
                }
            });
            loop {
                tokio::select! {
                    () = &mut next => break,
                    Some(key) = checks.next() => {
                        running.remove(&key);
                    }
                }
            }
        }
    }

    /// Makes the calls that are due for one record.
    pub(super) async fn check(&self, record: &CsiVolumeRecord) -> Result<(), VolumeError> {
        let Some(pod) = self.assigned_pod(record).map(Arc::new) else {
            // A pod's directory outlives its records, unless it was removed by hand.
            let directory = PodDir::new(&self.config.data_dir, &record.pod_uid).0;
            let exists = blocking::call(move || directory.try_exists().map_err(io_context("finding", &directory)));
            return if exists.await?? { Ok(()) } else { self.unmount(record.clone()).await };
        };
        let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
        let Some(declared) = volumes.iter().find(|volume| volume.name == record.volume_name) else { return Ok(()) };
        let Some(volume) = BoundVolume::resolve(&self.config.store, &pod, declared)? else { return Ok(()) };
        let requests = self.requests(&volume).await?;
        let mut schedule = self.lock(record).await;
        // The volume may have been unpublished in the meantime.
        let current = self.records.get(&record.key()).await?;
        let Some(record) = current.filter(|record| record.publication == CsiMountState::Mounted) else { return Ok(()) };
        self.expand(&requests, &record, &mut schedule).await;
        let is_due = schedule.republish_at.get(&record.key()).is_none_or(|at| *at <= Instant::now());
        if requests.requires_republish() && is_due {
            schedule.record_publication(&record);
            if let Err(error) = self.republish(&requests, &record).await {
                let message = format!("MountVolume.SetUp failed for volume {:?} : {error}", record.volume_name);
                self.config.recorder.record_pod_event(&pod, None, "Warning", "FailedMount", &message);
            }
        }
        Ok(())
    }

    async fn republish(&self, requests: &CsiRequestBuilder<'_>, record: &CsiVolumeRecord) -> Result<(), CsiError> {
        let context = requests.publish_context().ok_or_else(|| CsiError::NotAttached(requests.attachment_name()))?;
        requests.driver.publish(requests.publish(record, context, &self.config.tokens).await?).await
    }

    /// Expands a published volume whose PersistentVolume has grown, and reports the result on the claim and in an
    /// Event. The volume's lock must be held.
    pub(super) async fn expand(
        &self,
        requests: &CsiRequestBuilder<'_>,
        record: &CsiVolumeRecord,
        schedule: &mut CsiVolumeSchedule,
    ) {
        let volume = requests.volume;
        if volume.read_only {
            return;
        }
        let Some(name) = &volume.claim else { return };
        let claim =
            self.config.store.object::<core::PersistentVolumeClaim>("persistentvolumeclaims", &record.namespace, name);
        let Some(claim) = claim else { return };
        let capacity = claim.status.as_ref().and_then(|status| storage_bytes(status.capacity.as_ref()));
        let Some(capacity) = capacity else { return };
        let node_bytes = *schedule.node_bytes.get_or_insert(capacity);
        let Some(size_bytes) = pending_size(&volume.spec, &claim, node_bytes) else { return };
        if schedule.expansion.is_some_and(|(size, retry_at)| size == size_bytes && Instant::now() < retry_at) {
            return;
        }
        let report = |phase: Phase, message: String| {
            let namespace = record.namespace.clone();
            let name = name.clone();
            let uid = claim.metadata.uid.clone();
            let uid = uid.unwrap_or_default();
            let phase = phase.into();
            let expansion = pb::ClaimExpansion { namespace, name, uid, phase, size_bytes, message };
            self.config.outbox.push_claim_expansion(expansion);
        };
        let mut result = Ok(());
        if requests.driver.has(NodeCapability::ExpandVolume) {
            report(Phase::InProgress, String::new());
            result = async { requests.driver.expand(requests.expand(record, size_bytes)?).await }.await;
        }
        let codes = [Code::InvalidArgument, Code::OutOfRange, Code::NotFound];
        let is_infeasible = result.as_ref().is_err_and(|error| error.has_code(&codes));
        let delay = if is_infeasible { INFEASIBLE_RETRY_DELAY } else { EXPANSION_RETRY_DELAY };
        schedule.expansion = Some((size_bytes, Instant::now() + delay));
        let (kind, reason, outcome) = match result {
            Ok(()) => {
                schedule.node_bytes = Some(size_bytes);
                report(Phase::Finished, String::new());
                let outcome = format!("succeeded for volume {:?} {}", record.spec_name, volume.node_name);
                ("Normal", "FileSystemResizeSuccessful", outcome)
            }
            Err(error) => {
                report(if is_infeasible { Phase::Infeasible } else { Phase::Failed }, error.to_string());
                ("Warning", "FileSystemResizeFailed", format!("failed for volume {:?} : {error}", record.spec_name))
            }
        };
        let message = format!("MountVolume.NodeExpandVolume {outcome}");
        self.config.recorder.record_pod_event(&volume.pod, None, kind, reason, &message);
    }
}
