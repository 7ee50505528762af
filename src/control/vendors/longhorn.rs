//! What a drain knows of Longhorn, which keeps the PodDisruptionBudget of a node's instance manager for as long as an
//! engine runs there. Source: `canDeleteInstanceManagerPDB` in longhorn-manager 1.12.

use state::{Key, Record, Resource, State};

use crate::object::{json, record};
use crate::storage;
use crate::storage::csi::CsiVolume;

/// The name of Longhorn's CSI driver.
pub const DRIVER: &str = "driver.longhorn.io";
/// The controllers of the pods in which the engines of a node's volumes run.
pub const INSTANCE_MANAGERS: Resource<'static> = Resource::new("longhorn.io", "instancemanagers");
/// The records of processes and data that belong to no volume any more. Deleting one removes what it names.
pub const ORPHANS: Resource<'static> = Resource::new("longhorn.io", "orphans");

/// Returns an Orphan for an engine that a failover has left in this instance manager. Unreadable ones are skipped.
pub fn orphaned_engine<'a>(state: &'a State, manager: &Key) -> Option<&'a Key> {
    let is_engine = |orphan: &Record| {
        let Some(orphan) = record::parse_or_skip(orphan) else { return false };
        json::text(&orphan, "spec.orphanType") == "engine-instance"
            && json::text(&orphan, "spec.parameters.InstanceManager") == manager.name
    };
    let mut orphans = state.list(ORPHANS, Some(manager.namespace.as_str()));
    let (key, _) = orphans.find(|(_, orphan)| orphan.header.deletion_ms == 0 && is_engine(orphan))?;
    Some(key)
}

/// Returns whether one of a pod's volumes has its engine on the pod's node. That of a shared volume may run anywhere.
pub fn needs_local_engine(state: &State, key: &Key, pod: &Record) -> bool {
    let volumes = storage::claims_of(&key.namespace, pod).filter_map(|claim| storage::volume_of(state.get(&claim)?));
    volumes.filter_map(|volume| state.get(&volume)).any(|volume| {
        let Ok(Some(volume)) = CsiVolume::from_record(volume) else { return false };
        volume.driver == DRIVER && !volume.allows_multi_attach
    })
}
