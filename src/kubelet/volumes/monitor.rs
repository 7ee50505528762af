//! Notices that the data of a volume that was provisioned on this node has gone missing, and tells the
//! masters which folders it has.
//!
//! Such a volume is created on first use. The masters then record that in the PersistentVolume, because a record on
//! this node would be lost together with the data. **Invariant:** a volume with that record is never created again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::{SELECTED_NODE, VOLUME_CREATED};
use objects::typed::{annotation, text};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use rpc::pb;
use tokio::time::{Instant, sleep, timeout};

use crate::client::outbox::Outbox;
use crate::volumes::error::{VolumeError, data_missing};
use crate::volumes::manager::VolumeManager;
use crate::volumes::plugins::{BoundVolume, VolumePlugin};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two checks, however often the assignment changes.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that using a volume would not replace lost data with an empty directory.
///
/// # Errors
/// Fails with `DataMissing`, or if the plugin cannot tell whether the data exists.
pub(super) async fn require_data(plugin: &dyn VolumePlugin, volume: &BoundVolume) -> Result<(), VolumeError> {
    let was_created = annotation(&volume.metadata, VOLUME_CREATED).is_some();
    if was_created && plugin.exists(&volume.spec).await? == Some(false) {
        return Err(VolumeError::DataMissing {
            node: volume.node_name.clone(),
            volume: text(&volume.metadata.name).to_owned(),
        });
    }
    Ok(())
}

/// Reports the new volumes of the node's pods to the masters, and the missing ones as a problem. Never returns.
pub async fn run(volumes: Arc<VolumeManager>, outbox: Arc<Outbox>, problems: NodeProblemRegistry) {
    let mut changes = volumes.store.objects_changed.subscribe();
    let mut reported = BTreeMap::<String, Instant>::new();
    loop {
        let (created, missing) = survey(&volumes).await;
        reported.retain(|_, at| at.elapsed() < CHECK_INTERVAL);
        for volume in created {
            reported.entry(volume.uid.clone()).or_insert_with(|| {
                outbox.push_volume_created(volume);
                Instant::now()
            });
        }

        report_folders(&volumes, &outbox).await;
        if let Some((first, others)) = missing.split_first() {
            problems.raise(NodeCheck::Volume, data_missing(&volumes.store.node_name, first, others));
        } else {
            problems.clear(NodeCheck::Volume);
        }

        sleep(MIN_CHECK_INTERVAL).await;
        // The start of a pod changes the assignment. The timeout is the regular check.
        let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
    }
}

/// Queues the list of the node's folders, if it has changed.
pub(super) async fn report_folders(volumes: &VolumeManager, outbox: &Outbox) {
    for plugin in &volumes.plugins {
        match plugin.folders().await {
            Ok(Some(folders)) => outbox.push_volume_folders(folders),
            Ok(None) => {}
            // The node's health checks report a disk that fails.
            Err(error) => tracing::debug!(%error, "failed to list the folders of volumes"),
        }
    }
}

/// Returns the volumes that exist without a record, and the names of those that have a record and do not exist.
async fn survey(volumes: &VolumeManager) -> (Vec<pb::VolumeCreated>, Vec<String>) {
    let mut created = Vec::new();
    let mut missing = Vec::new();
    for object in volumes.store.objects_of("persistentvolumes") {
        // The pods of a volume that cannot be read or mounted report that.
        let Ok(volume) = object.decode::<core::PersistentVolume>() else { continue };
        let Some(spec) = volume.spec.filter(|_| volume.metadata.deletion_timestamp.is_none()) else { continue };
        let Some(plugin) = volumes.plugin(&spec) else { continue };

        let was_created = annotation(&volume.metadata, VOLUME_CREATED).is_some();
        let is_own = annotation(&volume.metadata, SELECTED_NODE) == Some(volumes.store.node_name.as_str());
        let exists = plugin.exists(&spec).await;
        if matches!(exists, Ok(Some(true)))
            && let Err(error) = plugin.record_owner(&spec).await
        {
            tracing::debug!(volume = object.name, %error, "failed to record the claim of a volume");
        }
        match exists {
            Ok(Some(true)) if is_own && !was_created => {
                created.push(pb::VolumeCreated { name: object.name, uid: object.uid });
            }
            Ok(Some(false)) if was_created => missing.push(object.name),
            Ok(_) => {}
            // The node's health checks report a disk or a runtime that fails.
            Err(error) => tracing::debug!(volume = object.name, %error, "failed to look for the data of a volume"),
        }
    }
    (created, missing)
}
