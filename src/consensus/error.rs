//! The error type of the consensus crate.

use replica::MemberId;

/// An error from a consensus operation. The variants distinguish what the caller can do about it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data on disk is corrupt, and this member must not start. The message names the cause and the remedy.
    #[error("{0}")]
    Corrupt(String),
    /// The data directory belongs to another member or cluster.
    #[error("{0}")]
    Mismatch(String),
    /// The operation needs the leader. The caller should retry at `leader`, if one is known.
    #[error("this member does not lead; the leader is {}", match .leader { Some(id) => id.to_string(), None => "unknown".into() })]
    NotLeader {
        /// The ID of the current leader, if this member knows one.
        leader: Option<MemberId>,
    },
    /// The request is invalid for the current membership.
    #[error("{0}")]
    Invalid(String),
    /// The operation timed out. It may still take effect.
    #[error("{0}")]
    Timeout(String),
    /// A disk operation failed. The member stops and must be reopened from disk.
    #[error("storage: {0}")]
    Storage(String),
    /// Consensus is shutting down or has stopped.
    #[error("consensus has stopped: {0}")]
    Stopped(String),
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
