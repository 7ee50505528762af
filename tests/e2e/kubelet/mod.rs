//! Tests of how the kubelet runs pods on Docker: life cycle, resources, volumes, images, security and fencing.

pub(crate) mod broken_pods;
pub(crate) mod devices;
pub(crate) mod docker;
pub(crate) mod faults;
pub(crate) mod fencing;
pub(crate) mod hung_storage;
pub(crate) mod image_import;
pub(crate) mod lifecycle;
pub(crate) mod node;
pub(crate) mod persistent_volumes;
pub(crate) mod pod_interference;
pub(crate) mod registry;
pub(crate) mod resources;
pub(crate) mod secrets;
pub(crate) mod security;
pub(crate) mod tokens;
pub(crate) mod volumes;
