//! Image garbage collection. When the container runtime's disk is nearly full, unused images are removed, least
//! recently used first. As in Kubernetes, dead containers and their logs are removed only under disk pressure.
//!
//! Spare copies go before all other images, but only once the disk is short of [`spare_reserve_bytes`].
//!
//! Only names that this kubelet pulled are removed, and an image is deleted with its last name. Other images belong to
//! the machine's users. **Invariant:** an image that any container was created from is kept.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use crate::client::events::EventRecorder;
use crate::config::{ImageGcPolicy, NodePolicy};
use crate::host::{Host, HostStats};
use crate::image::unpack::ImageUnpacker;
use crate::runtime::{ImageService, Result, RuntimeContainer, RuntimeContainerState, RuntimeService, label};
use crate::store::Store;
use crate::store::pull_records::ImagePullRecords;

const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum share of the runtime's disk that spare copies take, in percent.
const MAX_SPARE_PERCENT: u64 = 20;
/// With the default thresholds, a disk with this much free space has capacity for spare copies, however large it is.
const MAX_DEFAULT_SPARE_RESERVE_BYTES: u64 = 10 << 30;

/// Removes the unused images that this kubelet has pulled, and dead containers.
pub struct ImageGarbageCollector {
    /// Lists and removes containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Inspects and removes images.
    pub images: Arc<dyn ImageService>,
    /// Holds the records of the pulled images.
    pub store: Arc<Store>,
    /// Provides the usage of the runtime's disk.
    pub host: Arc<dyn Host>,
    /// Owns the unpacked files of image volumes.
    pub unpacker: Arc<ImageUnpacker>,
    /// Records the Event about a collection that freed too little.
    pub recorder: Arc<EventRecorder>,
}

impl ImageGarbageCollector {
    /// Runs image garbage collection periodically. Never returns.
    pub async fn run(self: Arc<Self>, node_uid: String, policy: tokio::sync::watch::Receiver<NodePolicy>) {
        loop {
            tokio::time::sleep(IMAGE_GC_INTERVAL).await;
            let policy = *policy.borrow();
            if let Err(error) = self.collect_garbage(&node_uid, policy).await {
                tracing::warn!(%error, "image garbage collection failed");
            }
        }
    }

    async fn disk(&self) -> Result<HostStats> {
        let root = self.runtime.version().await?.root_dir;
        Ok(self.host.stats(Path::new(&root)))
    }

    /// Returns the bytes that further spare copies may take.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn spare_budget_bytes(&self, policy: NodePolicy) -> Result<u64> {
        let disk = self.disk().await?;
        let ids = self.store.read_checkpoint(|checkpoint| checkpoint.images.spare_ids());
        let all = self.images.list_images().await?;
        let used: u64 = all.iter().filter(|image| ids.contains(&image.id)).map(|image| image.size).sum();
        let share = (disk.disk_bytes / 100 * MAX_SPARE_PERCENT).saturating_sub(used);
        Ok(disk.disk_free_bytes.saturating_sub(spare_reserve_bytes(disk.disk_bytes, policy)).min(share))
    }

    /// Removes a spare copy, unless a pod has needed it meanwhile.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn remove_spare(&self, id: &str) -> Result<()> {
        self.update_image_records().await?;
        if self.is_spare(id) {
            self.remove(id).await?;
        }
        Ok(())
    }

    fn is_spare(&self, id: &str) -> bool {
        self.store.read_checkpoint(|checkpoint| checkpoint.images.0.get(id).is_some_and(|record| record.spare))
    }

    async fn collect_garbage(&self, node_uid: &str, policy: NodePolicy) -> Result<()> {
        let disk = self.disk().await?;
        let bytes_to_free = excess_bytes(disk.disk_bytes, disk.disk_free_bytes, policy.images);
        let keeps_spares = disk.disk_free_bytes >= spare_reserve_bytes(disk.disk_bytes, policy);
        let freed = self.remove_unused(bytes_to_free, policy.images.min_age, keeps_spares).await?;
        if freed < bytes_to_free {
            let text = format!(
                "Failed to garbage collect required amount of images. Attempted to free {bytes_to_free} bytes, but only found {freed} bytes eligible to free."
            );
            self.recorder.record_node_event(node_uid, "Warning", "FreeDiskSpaceFailed", &text);
        }
        Ok(())
    }

    /// Removes spare copies, and then images that have been unused for at least `age`, until `bytes_to_free` are
    /// freed. Returns the bytes freed.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn free_space(&self, bytes_to_free: u64, age: Duration) -> Result<u64> {
        self.remove_unused(bytes_to_free, age, false).await
    }

    async fn remove_unused(&self, bytes_to_free: u64, age: Duration, keeps_spares: bool) -> Result<u64> {
        self.update_image_records().await?;
        self.unpacker.remove_unused().await;
        let mut freed: u64 = 0;
        let unused = || {
            self.store
                .read_checkpoint(|checkpoint| unused_images(&checkpoint.images, age, Timestamp::now().as_second()))
        };
        for id in unused() {
            if freed >= bytes_to_free {
                break;
            }
            // Check again: a pod may have started to use the image meanwhile.
            if unused().contains(&id) && !(keeps_spares && self.is_spare(&id)) {
                freed = freed.saturating_add(self.remove(&id).await?);
            }
        }
        Ok(freed)
    }

    /// Removes exited containers that belong to terminated pods or have been replaced by a restart. Their logs are
    /// lost.
    ///
    /// # Errors
    /// Fails if a call to the container runtime fails.
    pub async fn remove_dead_containers(&self) -> Result<()> {
        let all = self.runtime.list_containers(None).await?;
        let mut result = Ok(());
        for dead in all.iter().filter(|one| one.state == RuntimeContainerState::Exited) {
            let same = |other: &RuntimeContainer| {
                [label::POD_UID, label::CONTAINER].iter().all(|name| other.label(name) == dead.label(name))
            };
            let is_followed = all.iter().any(|other| {
                other.attempt() > dead.attempt() && other.state != RuntimeContainerState::Created && same(other)
            });
            if is_followed || self.store.pod_checkpoint(dead.label(label::POD_UID)).is_terminated() {
                // One container that cannot be removed must not keep the others.
                result = result.and(self.runtime.remove(dead).await);
            }
        }
        result
    }

    /// Updates the last-used time of the images in use, and drops the records of images that no longer exist.
    async fn update_image_records(&self) -> Result<()> {
        let known: Vec<String> = self.store.read_checkpoint(|checkpoint| checkpoint.images.0.keys().cloned().collect());
        if known.is_empty() {
            return Ok(());
        }
        let used: BTreeSet<String> =
            self.runtime.list_containers(None).await?.into_iter().map(|one| one.image_id).collect();
        let mut gone = BTreeSet::new();
        for id in known {
            if self.images.image_status(&id).await?.is_none() {
                gone.insert(id);
            }
        }
        let now = Timestamp::now().as_second();
        self.store.update_checkpoint(|checkpoint, _| {
            checkpoint.images.0.retain(|id, _| !gone.contains(id));
            // A time in the future would keep the image on a full disk until then.
            for (id, record) in &mut checkpoint.images.0 {
                record.used = if used.contains(id) { now } else { record.used.min(now) };
                record.spare &= !used.contains(id);
                record.since = record.since.min(now);
            }
        });
        Ok(())
    }

    /// Removes the names that this kubelet gave the image. Returns the image's size if it was deleted, including layers
    /// shared with other images.
    async fn remove(&self, id: &str) -> Result<u64> {
        let images = &self.images;
        // With the containerd image store only the list includes the unpacked layers in an image's size.
        let Some(image) = images.list_images().await?.into_iter().find(|image| image.id == id) else { return Ok(0) };
        let names = self
            .store
            .read_checkpoint(|checkpoint| checkpoint.images.0.get(id).map(|record| record.names.clone()))
            .unwrap_or_default();
        if names.is_empty() {
            return Ok(0);
        }
        for name in names {
            // The name may refer to a newer image by now.
            if images.image_status(&name).await?.is_some_and(|named| named.id == id) {
                images.remove_image(&name).await?;
            }
        }
        if images.image_status(id).await?.is_some_and(|left| left.tags.is_empty()) {
            images.remove_image(id).await?;
        }
        if images.image_status(id).await?.is_some() {
            return Ok(0);
        }
        tracing::info!(id, bytes = image.size, "removed an unused image");
        self.store.update_checkpoint(|checkpoint, _| checkpoint.images.0.remove(id));
        Ok(image.size)
    }
}

/// Returns the bytes to free: 0 below the high threshold, otherwise enough to reach the low threshold.
fn excess_bytes(total: u64, free: u64, policy: ImageGcPolicy) -> u64 {
    let free_percent = free.saturating_mul(100).checked_div(total).unwrap_or(100).min(100);
    if 100 - free_percent < policy.high_threshold_percent {
        return 0;
    }
    (total / 100 * (100 - policy.low_threshold_percent.min(100))).saturating_sub(free)
}

/// Returns the free space that spare copies must leave on a disk of `total` bytes, so that they cause neither a
/// collection of themselves nor an eviction.
fn spare_reserve_bytes(total: u64, policy: NodePolicy) -> u64 {
    let low_percent = policy.images.low_threshold_percent;
    let mut reserve = total / 100 * (100 - low_percent.min(100));
    if low_percent == ImageGcPolicy::default().low_threshold_percent {
        reserve = reserve.min(MAX_DEFAULT_SPARE_RESERVE_BYTES);
    }
    reserve.max(policy.pressure.disk_bytes(total).saturating_mul(2))
}

/// Returns the IDs of the spare copies, and then of the images that have been unused for at least `age`, least recently
/// used first.
fn unused_images(pulled: &ImagePullRecords, age: Duration, now: i64) -> Vec<String> {
    let until = now.saturating_sub(i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
    let mut idle: Vec<_> =
        pulled.0.iter().filter(|(_, record)| record.spare || record.used.max(record.since) <= until).collect();
    idle.sort_by_key(|(id, record)| (!record.spare, record.used, record.since, *id));
    idle.into_iter().map(|(id, _)| id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pull_records::CompletedImagePull;

    #[test]
    fn space_is_freed_down_to_the_low_threshold() {
        let policy = ImageGcPolicy::default();
        for (total, free, expected) in [(1000, 500, 0), (1000, 160, 0), (1000, 150, 50), (1000, 0, 200), (0, 0, 0)] {
            assert_eq!(excess_bytes(total, free, policy), expected, "{free} of {total}");
        }
    }

    #[test]
    fn least_recently_used_image_is_removed_first() {
        let mut pulled = ImagePullRecords::default();
        for (id, at) in [("new", 950), ("old", 100), ("older", 50)] {
            pulled.add(
                &CompletedImagePull {
                    id,
                    name: id,
                    repository: id,
                    credentials: None,
                    name_existed: false,
                    image_existed: false,
                },
                at,
            );
        }
        assert_eq!(unused_images(&pulled, Duration::from_secs(120), 1000), ["older", "old"]);

        pulled.mark_spare("new", 950);
        pulled.mark_spare("old", 950);
        assert_eq!(unused_images(&pulled, Duration::from_secs(120), 1000), ["new", "older", "old"]);
    }

    #[test]
    fn spare_copies_leave_a_reserve() {
        const GIB: u64 = 1 << 30;
        for (total, low_threshold_percent, expected) in [(25, 80, 5), (1000, 80, 10), (1000, 50, 500), (25, 99, 5)] {
            let images = ImageGcPolicy { low_threshold_percent, ..ImageGcPolicy::default() };
            let policy = NodePolicy { images, ..NodePolicy::default() };
            assert_eq!(spare_reserve_bytes(total * GIB, policy), expected * GIB, "{total} GiB");
        }
    }
}
