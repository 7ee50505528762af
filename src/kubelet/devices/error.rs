//! The errors of device plugins. Their messages appear in Events.

use crate::plugins::CallError;

/// The reason why a plugin is rejected or a container does not get its devices. A container's start is retried.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The resource belongs to a plugin that is not connected.
    #[error("waiting for the device plugin to register")]
    NotRegistered,
    /// The plugin has not responded to the calls for other containers.
    #[error("timed out waiting for earlier calls to the device plugin")]
    Busy,
    /// Too few devices are healthy and free.
    #[error("requested number of devices unavailable. Requested: {requested}, Available: {available}")]
    Insufficient { requested: usize, available: usize },
    /// The call of this method has failed.
    #[error("{0} failed: {1}")]
    Call(&'static str, CallError),
    /// A message of the plugin violates this rule.
    #[error("invalid message from the device plugin: {0}")]
    Invalid(&'static str),
    /// The containers that use devices are unknown.
    #[error("failed to list containers: {0}")]
    Runtime(#[from] crate::runtime::Error),
    /// The allocation is not durable.
    #[error("failed to write device checkpoint: {0}")]
    Checkpoint(#[from] std::io::Error),
}

/// A failure to provide the devices of one resource.
#[derive(Debug, thiserror::Error)]
#[error("cannot allocate {resource}: {cause}")]
pub struct AllocationError {
    /// The name of the extended resource.
    pub resource: String,
    /// What has failed.
    pub cause: DeviceError,
}
