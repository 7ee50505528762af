//! The RPCs that consensus makes to other members. An implementation must use separate connections for votes and
//! heartbeats, for appends, and for snapshots, so that a large append never delays a heartbeat.
//!
//! Raft messages are opaque bytes that the other member's `RaftPeerService` decodes. Errors are gRPC statuses;
//! `is_rejected` identifies those that certainly had no effect.

use bytes::Bytes;
use futures::stream::BoxStream;
use tonic::{Code, Status};

use crate::raft::types::RaftMember;

/// One checksummed piece of a snapshot file, as streamed between members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftSnapshotChunk {
    /// The encoded vote and snapshot metadata. Set only in the first chunk.
    pub header: Bytes,
    /// Name of the file that the data belongs to.
    pub file: String,
    /// Offset of the data in the file, in bytes.
    pub offset: u64,
    /// The file data.
    pub data: Bytes,
    /// CRC-32 checksum of `data`.
    pub crc32: u32,
    /// Whether this is the last chunk of the snapshot.
    pub last: bool,
}

/// The leader's response to a batch of forwarded commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardedProposalOutcomes {
    /// One encoded `state::Outcome` per command, in order.
    pub outcomes: Vec<Bytes>,
    /// Log index that the follower must apply before it responds to its callers.
    pub index: u64,
}

/// A membership change or leadership transfer, performed by the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a non-voting member, or updates the addresses of an existing member.
    AddLearner(RaftMember),
    /// Promotes the learner with this id to voter.
    Promote(u64),
    /// Removes the member with this id.
    Remove(u64),
    /// Transfers leadership to the member with this id, or to the most up-to-date voter if the id is 0.
    Transfer(u64),
}

/// Client for the RPCs to other Raft members. Implementations never retry; openraft and the callers in this crate do.
#[async_trait::async_trait]
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends an encoded RequestVote or PreVote request and returns the encoded response.
    async fn vote(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status>;
    /// Sends an encoded heartbeat and returns the encoded response.
    async fn heartbeat(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status>;
    /// Opens a pipelined stream of AppendEntries requests. It yields one response per request, in order.
    async fn append(
        &self,
        to: &RaftMember,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status>;
    /// Streams a snapshot to a follower and returns the encoded response.
    async fn snapshot(&self, to: &RaftMember, chunks: BoxStream<'static, RaftSnapshotChunk>) -> Result<Bytes, Status>;
    /// Requests a snapshot that covers the log id in `body`. Any member can serve it.
    async fn fetch_snapshot(
        &self,
        to: &RaftMember,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<RaftSnapshotChunk, Status>>, Status>;
    /// Sends an encoded leadership transfer request (Raft's TimeoutNow).
    async fn transfer_leader(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status>;
    /// Forwards encoded `state::Command`s to the leader, which responds once it has applied them.
    async fn propose(&self, to: &RaftMember, commands: Vec<Bytes>) -> Result<ForwardedProposalOutcomes, Status>;
    /// Joins a ReadIndex round on the leader and returns the index that must be applied before reading.
    async fn read_index(&self, to: &RaftMember) -> Result<u64, Status>;
    /// Sends `body` to a member and waits until it has come back, on a connection that carries nothing else.
    async fn echo(&self, to: &RaftMember, body: Bytes) -> Result<(), Status>;
    /// Forwards a membership change to the leader.
    async fn change_membership(&self, to: &RaftMember, change: MembershipChange) -> Result<(), Status>;
}

const INSUFFICIENT_SPACE_HEADER: &str = "hactl-no-room";

/// Creates the status with which the leader rejects a write when no majority has free disk space. Retrying at once is
/// pointless.
pub fn insufficient_space(reason: &str) -> Status {
    let mut status = Status::failed_precondition(reason);
    status.metadata_mut().insert(INSUFFICIENT_SPACE_HEADER, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// Returns whether the leader rejected a write because no majority has free disk space.
pub fn is_insufficient_space(status: &Status) -> bool {
    status.metadata().contains_key(INSUFFICIENT_SPACE_HEADER)
}

/// Returns whether a request certainly did not enter any log: the peer rejected it or could not be reached at all.
///
/// `Unavailable` does not qualify, because a connection may break after the request was delivered. Neither does
/// `ResourceExhausted`, which HTTP/2 reports when it closes a connection with requests in flight. A transport that
/// could not even connect reports `FailedPrecondition`, like the peer's own rejections.
pub fn is_rejected(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition | Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented
    )
}
