//! The plugin for `hostPath` and `local` PersistentVolumes, which name a path on the node.

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;

use super::interface::{BoundVolume, VolumePlugin, VolumePublishTarget};
use crate::runtime::RuntimeNamedVolume;
use crate::util::blocking;
use crate::volumes::error::VolumeError;
use crate::volumes::host_files::prepare_host_path;
use crate::volumes::stalls;

/// Provides the paths on the node that an administrator has declared as PersistentVolumes.
pub struct HostPathPlugin;

/// Returns the path of a volume, with the type that it must have. A `local` volume is an existing directory or device.
fn host_path(volume: &BoundVolume) -> core::HostPathVolumeSource {
    let spec = &volume.spec;
    let local_type = if volume.is_block() { "BlockDevice" } else { "Directory" };
    spec.host_path.clone().unwrap_or_else(|| core::HostPathVolumeSource {
        path: spec.local.iter().map(|local| local.path.as_str()).collect(),
        type_: Some(local_type.into()),
    })
}

#[async_trait]
impl VolumePlugin for HostPathPlugin {
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool {
        spec.host_path.is_some() || spec.local.is_some()
    }

    fn supports_block_mode(&self, spec: &core::PersistentVolumeSpec) -> bool {
        spec.local.is_some()
    }

    async fn stage(&self, volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        let path = host_path(volume);
        stalls::require_response(vec![path.path.clone().into()]).await?;
        blocking::call(move || prepare_host_path(&path)).await?.map(|()| None)
    }

    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError> {
        // As in Kubernetes, a `hostPath` and a device keep their ownership.
        let applies_fs_group = target.applies_fs_group && volume.spec.host_path.is_none() && !volume.is_block();
        VolumePublishTarget { applies_fs_group, ..target }.link(host_path(volume).path.into(), |_| Ok(())).await
    }
}
