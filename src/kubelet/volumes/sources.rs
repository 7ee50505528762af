//! Classifies a pod's volumes and volume mounts. Does no IO.

use k8s_openapi::api::core::v1 as core;

/// Returns whether the files of the volume lie outside the pod's directory, which only has a link to them.
pub fn is_linked(volume: &core::Volume) -> bool {
    let core::Volume { image, persistent_volume_claim, ephemeral, csi, nfs, .. } = volume;
    image.is_some() || persistent_volume_claim.is_some() || ephemeral.is_some() || csi.is_some() || nfs.is_some()
}

/// Returns whether the volume is an `emptyDir` with the medium `Memory`.
pub fn is_memory_backed(volume: &core::Volume) -> bool {
    volume.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref() == Some("Memory"))
}

/// Returns whether the volume's files are in the pod's directory on the node's disk.
pub fn is_on_disk(volume: &core::Volume) -> bool {
    let is_tmpfs = is_memory_backed(volume) || volume.secret.is_some() || volume.projected.is_some();
    !is_tmpfs && !is_linked(volume) && volume.host_path.is_none()
}

/// Returns whether the kubelet writes the volume's files, which makes it read-only for the pod.
pub fn is_kubelet_managed(volume: &core::Volume) -> bool {
    let core::Volume { config_map, secret, downward_api, projected, image, .. } = volume;
    config_map.is_some() || secret.is_some() || downward_api.is_some() || projected.is_some() || image.is_some()
}

/// Returns the mount's propagation mode, `rshared` or `rslave`, unless it is private.
pub fn propagation(mount: &core::VolumeMount) -> Option<&'static str> {
    match mount.mount_propagation.as_deref() {
        Some("Bidirectional") => Some("rshared"),
        Some("HostToContainer") => Some("rslave"),
        _ => None,
    }
}

/// Returns whether the mount has a `subPath` or a `subPathExpr`.
pub fn has_sub_path(mount: &core::VolumeMount) -> bool {
    [&mount.sub_path, &mount.sub_path_expr].into_iter().flatten().any(|path| !path.is_empty())
}
