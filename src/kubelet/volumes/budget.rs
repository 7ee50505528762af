//! Limits the mounts and files that the kubelet creates for one pod. A small pod could otherwise fill the node's mount
//! table, disk or memory before its first container starts. Kubernetes has no such limits.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;

use crate::spec::security;
use crate::util::tree::DirWalker;
use crate::volumes::error::{SizeLimit, VolumeError};
use crate::volumes::pod_dir::PodDir;
use crate::volumes::projected::{ProjectedFileBudget, ProjectedFiles, allocated_bytes};
use crate::volumes::sources::{has_sub_path, is_kubelet_managed, is_linked, is_on_disk, propagation};

const MAX_VOLUMES: usize = 1024;
const MAX_PROJECTED_SOURCES: usize = 1024;
const MAX_VOLUME_MOUNTS: usize = 2048;
/// Maximum number of mounts that the kubelet creates on the node for one pod. Linux allows 100,000 for all pods
/// together.
const MAX_NODE_MOUNTS: usize = 512;
/// Maximum total size of a pod's `secret` and `projected` volumes, in bytes. They are kept in memory.
const MAX_MEMORY_BYTES: u64 = 32 << 20;
/// Maximum total size of a pod's `configMap` and `downwardAPI` volumes, in bytes.
const MAX_DISK_BYTES: u64 = 128 << 20;
/// Maximum size of one projected volume, in bytes. Its files are built in the kubelet's memory.
const MAX_VOLUME_BYTES: u64 = 32 << 20;

/// Returns whether the kubelet builds the volume's files from the cluster's objects.
pub fn is_projected(volume: &core::Volume) -> bool {
    is_kubelet_managed(volume) && !is_linked(volume)
}

/// Checks the numbers of the pod's volumes and mounts.
pub fn check_counts(pod: &core::Pod) -> Result<(), VolumeError> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let mounts: Vec<_> =
        security::containers(pod).flat_map(|container| container.volume_mounts.iter().flatten()).collect();
    let is_tmpfs = |volume: &&core::Volume| !is_on_disk(volume) && !is_linked(volume) && volume.host_path.is_none();
    let is_bound = |mount: &&&core::VolumeMount| {
        let is_recursive = mount.recursive_read_only.as_deref().is_some_and(|mode| mode != "Disabled");
        has_sub_path(mount) || is_recursive || propagation(mount).is_some()
    };
    check("spec.volumes", volumes.len(), MAX_VOLUMES)?;
    check_volume_mounts(mounts.len())?;
    let sources = volumes.iter().filter_map(|volume| volume.projected.as_ref()?.sources.as_ref());
    check("projected.sources", sources.map(Vec::len).sum(), MAX_PROJECTED_SOURCES)?;
    check(
        "nfs, csi and memory-backed volumes and volumeMounts with subPath, recursiveReadOnly or mountPropagation",
        volumes.iter().filter(|volume| is_tmpfs(volume) || volume.nfs.is_some() || volume.csi.is_some()).count()
            + mounts.iter().filter(is_bound).count(),
        MAX_NODE_MOUNTS,
    )
}

/// Checks a number of `volumeMounts`. An ephemeral container adds its own after the pod was checked.
pub fn check_volume_mounts(count: usize) -> Result<(), VolumeError> {
    check("volumeMounts", count, MAX_VOLUME_MOUNTS)
}

fn check(field: &'static str, count: usize, limit: usize) -> Result<(), VolumeError> {
    if count > limit { Err(VolumeError::TooMany { field, count, limit }) } else { Ok(()) }
}

/// Tracks the size of a pod's projected volumes against their limits. It starts from the existing files, because a
/// volume that cannot be updated keeps them.
#[derive(Default)]
pub struct SizeBudget {
    by_volume: BTreeMap<String, u64>,
    in_memory: u64,
    on_disk: u64,
    files: ProjectedFileBudget,
}

impl SizeBudget {
    /// Measures the existing files of the pod's projected volumes. Blocks.
    ///
    /// # Errors
    /// Fails if a volume's files cannot be read.
    pub fn measure(pod: &core::Pod, pod_dir: &PodDir) -> Result<Self, VolumeError> {
        let mut budget = Self::default();
        for volume in
            pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|volume| is_projected(volume))
        {
            let mut bytes = 0;
            for entry in DirWalker::new(pod_dir.volume(&volume.name).join("..data/.")).skip(1) {
                let entry = entry.map_err(|cause| VolumeError::Measure { volume: volume.name.clone(), cause })?;
                bytes += allocated_bytes(entry.metadata.len());
            }
            budget.record(volume, bytes);
        }
        Ok(budget)
    }

    /// Builds the files of a volume within the bytes that the others leave. A volume may always keep its present size.
    pub fn build(
        &mut self,
        volume: &core::Volume,
        build: impl FnOnce(&mut ProjectedFileBudget) -> Result<Option<ProjectedFiles>, VolumeError>,
    ) -> Result<Option<ProjectedFiles>, VolumeError> {
        let (used, limit, kinds) = match is_on_disk(volume) {
            true => (self.on_disk, MAX_DISK_BYTES, "configMap and downwardAPI"),
            false => (self.in_memory, MAX_MEMORY_BYTES, "secret and projected"),
        };
        let current = self.by_volume.get(&volume.name).copied().unwrap_or(0);
        let allowed = limit.saturating_sub(used - current).min(MAX_VOLUME_BYTES).max(current);
        let exceeded = SizeLimit { volume_mib: MAX_VOLUME_BYTES >> 20, pod_mib: limit >> 20, kinds };
        self.files.allow(allowed, exceeded);
        let files = build(&mut self.files)?;
        self.record(volume, allowed - self.files.bytes_left());
        Ok(files)
    }

    fn record(&mut self, volume: &core::Volume, bytes: u64) {
        let total = if is_on_disk(volume) { &mut self.on_disk } else { &mut self.in_memory };
        *total = (*total + bytes).saturating_sub(self.by_volume.insert(volume.name.clone(), bytes).unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_files_that_a_volume_keeps_count_against_the_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let pod_dir = PodDir::new(dir.path(), "u");
        let volumes = json!([
            {"name": "new", "secret": {}},
            {"name": "old", "projected": {}},
            {"name": "map", "configMap": {"name": "m"}},
        ]);
        let pod: core::Pod =
            serde_json::from_value(json!({"spec": {"containers": [], "volumes": volumes}})).expect("a pod");
        let data = pod_dir.volume("old").join("..data");
        std::fs::create_dir_all(&data).expect("created");
        std::fs::File::create(data.join("file")).and_then(|file| file.set_len(31 << 20)).expect("a sparse file");
        let mut budget = SizeBudget::measure(&pod, &pod_dir).expect("measured");
        let mut allowed = Vec::new();
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let failed = budget.build(volume, |budget| {
                allowed.push(budget.bytes_left() >> 20);
                Err(VolumeError::TokenPending)
            });
            assert!(failed.is_err());
        }
        assert_eq!(allowed, [1, 32, 32]);
    }
}
