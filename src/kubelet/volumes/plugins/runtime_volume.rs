//! The plugin for the volumes of the container runtime's own volume drivers. The pod's sandbox keeps them mounted.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;

use super::interface::{BoundVolume, Mounter, VolumePlugin, VolumePublishTarget, has_driver, volume_handle};
use crate::runtime::{Error, RuntimeNamedVolume, VolumeService};
use crate::volumes::error::VolumeError;

/// Provides the named volumes of the container runtime. The attribute `driver` selects one of its volume drivers.
pub struct RuntimeVolumePlugin {
    /// Locates and removes the volumes.
    pub volumes: Arc<dyn VolumeService>,
    /// The CSI driver name under which PersistentVolumes refer to them.
    pub driver: &'static str,
}

#[async_trait]
impl VolumePlugin for RuntimeVolumePlugin {
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool {
        has_driver(spec, self.driver)
    }

    fn mounter(&self) -> Mounter {
        Mounter::Runtime
    }

    async fn stage(&self, volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        let mut options = volume.spec.csi.as_ref().and_then(|csi| csi.volume_attributes.clone()).unwrap_or_default();
        let name = volume_handle(&volume.spec).to_owned();
        Ok(Some(RuntimeNamedVolume { name, driver: options.remove("driver"), options }))
    }

    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError> {
        let directory = self.volumes.volume_path(volume_handle(&volume.spec)).await?;
        target.link(directory, |_| Ok(())).await
    }

    async fn exists(&self, spec: &core::PersistentVolumeSpec) -> Result<Option<bool>, VolumeError> {
        // With a driver or options, the data may be elsewhere and outlive the runtime's record of the volume.
        let attributes = spec.csi.as_ref().and_then(|csi| csi.volume_attributes.as_ref());
        if spec.node_affinity.is_none() || attributes.is_some_and(|attributes| !attributes.is_empty()) {
            return Ok(None);
        }

        match self.volumes.volume_path(volume_handle(spec)).await {
            Ok(_) => Ok(Some(true)),
            Err(Error::NotFound(_)) => Ok(Some(false)),
            Err(error) => Err(error.into()),
        }
    }

    async fn delete(&self, spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        Ok(self.volumes.remove_volume(volume_handle(spec)).await?)
    }
}
