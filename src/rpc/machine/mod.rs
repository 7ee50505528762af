//! The agent on every machine, through which a master upgrades hactl, imports images and collects diagnostics.
//!
//! `daemon` implements [`MachineAgent`] for the local machine, and [`RemoteMachineAgent`] implements it over a stream
//! of frames, whose other end is [`serve`]. `master::machines` chooses the route to a machine.
//!
//! **Invariant:** every operation may be repeated, and a file passes in chunks and is never held in memory.

mod binary;
mod remote;

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;

pub use binary::{BinaryError, ELF_HEADER_BYTES, VersionInfo, elf_architecture, local_architecture, query_version};
pub use remote::{FrameSender, FrameStream, MachineDialer, RemoteMachineAgent, serve};

use crate::pb;

/// Maximum size of the data in one frame, in bytes.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Maximum size of a staged binary, in bytes. A debug build fits.
pub const MAX_BINARY_BYTES: u64 = 2 << 30;
/// Timeout for copying one archive of images to a node and loading it.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);

/// The content of a file, in chunks of any size.
pub type ByteStream = BoxStream<'static, Result<Bytes, MachineError>>;
/// Named files, in chunks of any size. Consecutive chunks with the same name belong to one file.
pub type FileStream = BoxStream<'static, Result<pb::FileChunk, MachineError>>;

/// The cause of a failed call to an agent, as far as it matters to the caller. The numbers are sent in
/// `MachineFailure`; 2 is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineErrorKind {
    /// The agent failed, for example on a full disk. The operator must act.
    Failed = 0,
    /// The machine did not respond in time or is busy. The call may have had its effect, and can be repeated.
    Unavailable = 1,
    /// The agent rejects the request: the binary is wrong, or the machine cannot be upgraded.
    Rejected = 3,
    /// The agent has been called by a newer leader.
    StaleLeader = 4,
}

/// The error of a call to an agent. The message does not name the machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct MachineError {
    /// The cause, which decides whether to retry.
    pub kind: MachineErrorKind,
    /// The description for the operator.
    pub message: String,
}

impl MachineError {
    /// Creates an error of the kind [`MachineErrorKind::Failed`].
    pub fn failed(message: impl Into<String>) -> Self {
        Self { kind: MachineErrorKind::Failed, message: message.into() }
    }

    /// Creates an error of the kind [`MachineErrorKind::Unavailable`].
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { kind: MachineErrorKind::Unavailable, message: message.into() }
    }

    /// Creates an error of the kind [`MachineErrorKind::Rejected`].
    pub fn rejected(message: impl Into<String>) -> Self {
        Self { kind: MachineErrorKind::Rejected, message: message.into() }
    }
}

impl From<MachineError> for tonic::Status {
    fn from(error: MachineError) -> Self {
        match error.kind {
            MachineErrorKind::Unavailable | MachineErrorKind::StaleLeader => Self::unavailable(error.message),
            _ => Self::failed_precondition(error.message),
        }
    }
}

/// The operations that a master may perform on a machine. Each fails with a [`MachineError`].
#[async_trait::async_trait]
pub trait MachineAgent: Debug + Send + Sync + 'static {
    /// Returns the machine's build, whether it can be upgraded, and the state of its last upgrade attempt.
    async fn describe(&self) -> Result<pb::MachineDescription, MachineError>;

    /// Returns the settings in effect. Unlike [`Self::describe`], it waits for neither the disk nor systemd.
    async fn settings(&self) -> Result<Vec<pb::SettingReport>, MachineError>;

    /// Stores and verifies a binary. If it is staged already, `content` is not read. A failure leaves no file behind.
    async fn stage(
        &self,
        request: pb::StageBinaryRequest,
        content: ByteStream,
    ) -> Result<pb::StagedBinary, MachineError>;

    /// Returns the content of a staged binary. It stays readable until [`Self::discard`].
    async fn read_binary(&self, sha256: String) -> Result<ByteStream, MachineError>;

    /// Starts the watchdog, which installs a staged binary and restarts hactl. If the machine already has an attempt of
    /// this upgrade, in any phase, that attempt is returned and nothing happens.
    async fn activate(&self, fence: pb::UpgradeFence, sha256: String) -> Result<pb::UpgradeAttempt, MachineError>;

    /// Keeps the new binary, if it is the one that responds. It is `Unavailable` until then, and returns the
    /// attempt unchanged once a rollback has begun.
    async fn confirm(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError>;

    /// Starts to restore the previous binary, also after a confirmation. If the upgrade was not activated here, it
    /// never will be, and the returned phase is `RolledBack`.
    async fn roll_back(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError>;

    /// Ends the upgrade on this machine: removes all staged binaries and the previous one. It is `Unavailable` while
    /// the watchdog is activating or rolling back.
    async fn discard(&self, fence: pb::UpgradeFence) -> Result<(), MachineError>;

    /// Stops the pods, each within its own grace period, or starts an orderly reboot once they have stopped. They run
    /// again unless the call is repeated. Nothing happens unless `boot` is that of the machine's current description.
    async fn reboot(&self, boot: String) -> Result<(), MachineError>;

    /// Restarts hactl with other values of the cluster's settings, or keeps those that it was restarted with.
    async fn apply_settings(&self, request: pb::ApplySettingsRequest) -> Result<(), MachineError>;

    /// Loads an archive of `size` bytes, in the format of `docker save`, into the machine's container runtime.
    async fn import_images(&self, size: u64, archive: ByteStream) -> Result<pb::ImportedImages, MachineError>;

    /// Returns the machine's files for a support bundle.
    async fn collect(&self, request: pb::CollectDiagnosticsRequest) -> Result<FileStream, MachineError>;
}
