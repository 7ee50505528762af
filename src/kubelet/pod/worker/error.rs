//! The failures of a pod worker's actions.

use std::fmt::Display;
use std::time::Duration;

use crate::client::tokens::TokenFetchError;
use crate::fencing::lease::FencingLeaseError;
use crate::runtime;
use crate::volumes::VolumeError;

/// The reason for a failure to create a sandbox that has no more specific one.
pub const SANDBOX_FAILED: &str = "FailedCreatePodSandBox";

/// Ends a sync early. The next one starts after this delay at the latest.
#[derive(Debug)]
pub struct Postponed(pub Duration);

/// The failure of a pod action that is logged and retried.
#[derive(Debug, thiserror::Error)]
pub enum ActionError {
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    /// The pod's volumes cannot be updated or removed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The fencing guard cannot be updated.
    #[error(transparent)]
    Lease(#[from] FencingLeaseError),
    /// A mount of the pod must not be used again.
    #[error(
        "a volume was fenced or detached, and must be mounted again; if this persists, unmount the node's other mounts \
         of its NFS server"
    )]
    StaleMount,
    /// A ServiceAccount token was not issued.
    #[error(transparent)]
    Token(#[from] TokenFetchError),
    /// A background task of the pod panicked.
    #[error(transparent)]
    Panicked(#[from] tokio::task::JoinError),
}

/// The reason why a container was not resized in place.
#[derive(Debug, thiserror::Error)]
pub enum ContainerResizeError {
    /// The container uses more memory than its new limit in bytes.
    #[error("attempting to set container {container:?} memory limit ({limit}) below current usage")]
    BelowUsage { container: String, limit: i64 },
    /// The limits of the whole pod were not changed.
    #[error("failed to resize the pod's cgroup: {0}")]
    PodCgroup(#[from] crate::cgroups::CgroupError),
    /// The call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
}

/// A failure to start a sandbox or container, as the pod's status and Events show it.
#[derive(Debug)]
pub struct ContainerStartFailure {
    /// Machine-readable reason, such as `FailedMount`.
    pub reason: &'static str,
    /// Human-readable description of the failure.
    pub message: String,
}

impl ContainerStartFailure {
    /// Creates a failure whose message is the text of `cause`.
    pub fn new(reason: &'static str, cause: impl Display) -> Self {
        Self { reason, message: cause.to_string() }
    }
}

/// Returns a function that reports an error under `reason`.
pub fn reported_as<E: Display>(reason: &'static str) -> impl Fn(E) -> ContainerStartFailure {
    move |cause| ContainerStartFailure::new(reason, cause)
}
