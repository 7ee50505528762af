//! The errors of CSI volumes. Their messages appear in Events, and follow those of Kubernetes where it has one.

use std::path::PathBuf;

use tonic::Code;

use crate::client::tokens::TokenFetchError;
use crate::plugins::CallError;
use crate::volumes::error::VolumeError;

/// The reason why a CSI driver cannot be registered, or one of its volumes cannot be mounted or unmounted.
#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    /// The driver does not run on this node.
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NotRegistered(String),
    /// A call to the driver has failed.
    #[error("rpc error: code = {code:?} desc = {message}")]
    Call { code: Code, message: String },
    /// A plugin's description of itself is not acceptable.
    #[error("plugin {name:?} cannot be registered: {reason}")]
    InvalidPlugin { name: String, reason: &'static str },
    /// The driver's CSIDriver object does not allow persistent or inline volumes.
    #[error("volume mode {mode:?} not supported by driver {driver}")]
    LifecycleMode { mode: &'static str, driver: String },
    /// The masters have not confirmed that the volume is attached to this node.
    #[error("timed out waiting for VolumeAttachment {0} to attach the volume to this node")]
    NotAttached(String),
    /// A pod has yet to drop its mount from an earlier attachment of the volume.
    #[error("the volume was detached while pod {0} had it mounted, and must be unmounted first")]
    StaleMount(String),
    /// A Secret for the driver is missing or cannot be passed to it.
    #[error("secret {namespace}/{name} {reason}")]
    Secret { namespace: String, name: String, reason: &'static str },
    /// A ServiceAccount token for the driver was not issued.
    #[error(transparent)]
    Token(#[from] TokenFetchError),
    /// An inline volume and a PersistentVolume of one pod have the same name, and therefore the same target path.
    #[error("the pod has another CSI volume with the name {0:?}")]
    NameCollision(String),
    /// The node has too many CSI volumes.
    #[error("the node has reached the limit of {0} mounted CSI volumes")]
    TooManyVolumes(usize),
    /// The driver has reported a success without unmounting the volume.
    #[error("the driver has left {0} mounted")]
    LeftMounted(PathBuf),
}

impl From<CallError> for CsiError {
    fn from(CallError { code, message }: CallError) -> Self {
        Self::Call { code, message }
    }
}

impl From<CsiError> for VolumeError {
    fn from(error: CsiError) -> Self {
        Self::Plugin(Box::new(error))
    }
}

impl CsiError {
    /// Returns whether the call may have had an effect, or may still be running in the driver.
    pub fn is_uncertain(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        self.has_code(&[Cancelled, DeadlineExceeded, Unavailable, ResourceExhausted, Aborted])
    }

    /// Returns whether a call has failed with one of these codes.
    pub fn has_code(&self, codes: &[Code]) -> bool {
        matches!(self, Self::Call { code, .. } if codes.contains(code))
    }
}
