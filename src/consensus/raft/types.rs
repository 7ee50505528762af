//! The concrete types with which openraft is instantiated.

use std::fmt;

use bytes::Bytes;
use openraft::impls::leader_id_std;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use state::{Command, CommandOutcome};

openraft::declare_raft_types!(
    /// openraft's type configuration. It allows one leader per term (`leader_id_std`), which fencing by term depends
    /// on.
    pub RaftTypes:
        D = CommandBatch,
        R = BatchOutcomes,
        NodeId = u64,
        Node = RaftMember,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = crate::raft::async_runtime::OpenraftRuntimeAdapter,
);

/// Handle to an openraft instance that runs the cluster state machine.
pub type RaftHandle = openraft::Raft<RaftTypes, crate::state_machine::ClusterStateMachine>;
/// The term and index of a Raft log entry.
pub type LogId = openraft::alias::LogIdOf<RaftTypes>;
/// A Raft vote: a term, the member voted for, and whether a quorum granted it.
pub type RaftVote = openraft::alias::VoteOf<RaftTypes>;
/// An entry of the Raft log.
pub type RaftLogEntry = openraft::alias::EntryOf<RaftTypes>;
/// The voters and learners of the Raft cluster.
pub type RaftMembership = openraft::Membership<u64, RaftMember>;
/// A Raft membership with the id of the log entry that introduced it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<RaftTypes>;
/// The last log id and the membership that a snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<RaftTypes>;

/// Creates a log id from a term and an index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}

/// Returns the term and index of a log id.
pub fn entry_id(id: LogId) -> state::RaftEntryId {
    state::RaftEntryId { term: id.leader_id.term, index: id.index }
}

/// Returns the membership that a later log entry has introduced, or `first` if neither is later.
pub fn newer_membership(first: StoredMembership, second: StoredMembership) -> StoredMembership {
    if second.log_id() > first.log_id() { second } else { first }
}

/// The identity and network addresses of a master in the Raft cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// Raft id of the member. Ids are never reused, and 0 is invalid.
    pub id: u64,
    /// Human-readable name of the master.
    pub name: String,
    /// Address of the peer port, as `host:port`.
    pub peer_address: String,
    /// Address of the Kubernetes API port, as `host:port`.
    pub api_address: String,
}

/// The payload of one Raft log entry: an encoded list of commands.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandBatch(pub Bytes);

impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} bytes)", self.0.len())
    }
}

impl fmt::Display for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Protobuf encoding of a command batch. It is stored in the log, so fields may only be added.
#[derive(Clone, PartialEq, prost::Message)]
struct WireBatch {
    /// Each `state::Command` is encoded separately, so that one that this version cannot decode does not affect the
    /// others.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    commands: Vec<Bytes>,
}

impl CommandBatch {
    /// Creates a batch from encoded commands.
    pub fn new(commands: Vec<Bytes>) -> Self {
        Self(WireBatch { commands }.encode_to_vec().into())
    }

    /// Decodes the commands, in order. An undecodable one becomes an empty command, which every member rejects or
    /// ignores in the same way.
    pub fn commands(&self) -> Vec<Command> {
        let commands = WireBatch::decode(self.0.clone()).unwrap_or_default().commands;
        commands.into_iter().map(|bytes| Command::decode(bytes).unwrap_or_default()).collect()
    }
}

/// The outcomes of applying a command batch. Never stored or sent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BatchOutcomes {
    /// One outcome per command, in order.
    #[serde(skip)]
    pub outcomes: Vec<CommandOutcome>,
}
