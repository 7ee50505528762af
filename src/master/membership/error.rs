//! The reasons why a master is not yet in the Raft membership with its current addresses.

/// The failure of one attempt to join the Raft membership or to update this master's addresses in it. The caller
/// retries.
#[derive(Debug, thiserror::Error)]
pub enum RaftMembershipError {
    /// This master was added as a learner, and can be promoted once it has received the log.
    #[error("admitted as a learner; waiting for the log")]
    AwaitingLog,
    /// No master added this one as a learner. Holds the response of each.
    #[error("no master added this one as a learner: {}", .0.join("; "))]
    NotAdded(Vec<String>),
    /// No master accepted the new address. Holds the response of each.
    #[error("no leader accepted it ({})", .0.join("; "))]
    AddressNotAccepted(Vec<String>),
    /// Another process responds as this member at its recorded address.
    #[error("another process runs as this member at {address}")]
    Duplicate { address: String },
    /// Raft rejected the membership change.
    #[error(transparent)]
    Consensus(#[from] consensus::Error),
    /// The replicated state could not be read.
    #[error(transparent)]
    Read(#[from] replica::Error),
    /// A record of the member or its Node could not be written.
    #[error("{}", .0.message())]
    Write(#[from] tonic::Status),
}
