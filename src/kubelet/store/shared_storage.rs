//! Finds the storage that a pod can write and a pod on another node could write too.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1 as core;
use objects::local_data;
use objects::typed::items;
use serde::{Deserialize, Serialize};

use super::Store;
use super::checkpoint::CachedObject;
use super::leaving::{Objects, written_volumes};
use crate::spec::podspec;

/// The writable volumes of a pod that other nodes can reach.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedWrites {
    /// The names of the claims. One whose volume is not known counts as shared.
    pub claims: BTreeSet<String>,
    /// Whether the pod's spec itself has such an `nfs` or `csi` volume.
    pub has_inline_volume: bool,
}

impl SharedWrites {
    /// Inspects the volumes of a pod. `removed` holds the objects that have left the assignment together with it.
    pub fn new(pod: &core::Pod, store: &Store, removed: &[CachedObject]) -> Self {
        let objects = Objects { store, removed };
        let written = written_volumes(pod);
        let volumes = pod.spec.iter().flat_map(|spec| items(&spec.volumes));

        let mut writes = Self::default();
        for volume in volumes.filter(|volume| written.contains(volume.name.as_str())) {
            if let Some(source) = &volume.persistent_volume_claim
                && source.read_only != Some(true)
                && !is_local(&objects, podspec::namespace(pod), &source.claim_name)
            {
                writes.claims.insert(source.claim_name.clone());
            }
            writes.has_inline_volume |= volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only != Some(true));
            writes.has_inline_volume |= volume.csi.as_ref().is_some_and(|csi| csi.read_only != Some(true));
        }
        writes
    }

    /// Returns whether the pod writes to no shared storage.
    pub fn is_empty(&self) -> bool {
        self.claims.is_empty() && !self.has_inline_volume
    }
}

fn is_local(objects: &Objects<'_>, namespace: &str, claim: &str) -> bool {
    let claim: Option<core::PersistentVolumeClaim> = objects.get("persistentvolumeclaims", namespace, claim);
    let Some(name) = claim.and_then(|claim| claim.spec?.volume_name) else { return false };
    let volume: Option<core::PersistentVolume> = objects.get("persistentvolumes", "", &name);
    let node = &objects.store.node_name;
    volume.is_some_and(|volume| local_data::is_on_node(&volume, node, node))
}
