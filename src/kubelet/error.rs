//! The errors that the kubelet returns to the program that runs it.

use std::path::PathBuf;

use crate::node::certificate::UnreadableCertificate;
use crate::runtime;
use crate::store::checkpoint::CheckpointError;
use crate::volumes::VolumeError;

/// An error that prevents the kubelet from running or from tearing down its node.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory cannot be used.
    #[error("{path}: {cause}")]
    Io {
        /// The data directory.
        path: PathBuf,
        /// The error from the file system.
        cause: std::io::Error,
    },
    /// The node's certificate cannot be read.
    #[error(transparent)]
    Certificate(#[from] UnreadableCertificate),
    /// The checkpoint's key cannot be read or created.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    /// A volume cannot be unmounted or removed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// A task without which the kubelet cannot continue has ended.
    #[error(transparent)]
    Task(#[from] base::task::Failure),
}
