//! Encodings of everything that this crate stores or sends. Each format is defined once and may only be extended.
//!
//! A log entry has the same bytes on disk and on the wire: `version(1) crc32(4) body`, where the body is a
//! [`WireEntry`]. Raft messages are prost messages rather than openraft's serde forms, so that they do not
//! depend on openraft's types.

use std::path::Path;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use prost::Message as _;

use crate::Error;
use crate::raft::types::{
    CommandBatch, LogId, RaftLogEntry, RaftMembership, RaftTypes, RaftVote, SnapshotMeta, StoredMembership, log_id,
};
use crate::storage::rocks::corrupt;

const VERSION: u8 = 1;

/// An error for stored or received Raft data that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct WireError(pub &'static str);

const NEWER: &str = "written by a newer version of hactl";

impl WireError {
    /// Converts a decoding failure of data stored in `dir` into an error: a version mismatch if a newer build wrote it,
    /// and corruption otherwise.
    pub fn into_storage_error(self, dir: &Path, what: &str) -> Error {
        if self.0 == NEWER {
            return Error::Mismatch(format!(
                "{}: {what} was written by a newer hactl: install that one here again; nothing was changed",
                dir.display()
            ));
        }
        corrupt(dir, &format!("{what} is damaged: {self}"))
    }
}

/// Protobuf encoding of a Raft log id.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct WireLogId {
    /// Term of the leader that created the entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Position of the entry in the log.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// Protobuf encoding of a Raft vote.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct WireVote {
    /// Term in which the vote was cast.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Id of the member that was voted for.
    #[prost(uint64, tag = "2")]
    pub member: u64,
    /// Whether a quorum has granted the vote.
    #[prost(bool, tag = "3")]
    pub committed: bool,
}

/// Protobuf encoding of a Raft log entry, without its version and checksum.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WireEntry {
    /// Term and index of the entry.
    #[prost(message, required, tag = "1")]
    pub id: WireLogId,
    /// Content of the entry, or `None` for the blank entry of a new leader.
    #[prost(oneof = "WirePayload", tags = "2, 3")]
    pub payload: Option<WirePayload>,
}

/// Protobuf encoding of the content of a Raft log entry.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum WirePayload {
    /// An encoded batch of commands.
    #[prost(bytes = "bytes", tag = "2")]
    Batch(Bytes),
    /// A membership as JSON. It is small and rare, and JSON is readable when debugging.
    #[prost(bytes = "bytes", tag = "3")]
    Membership(Bytes),
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireAppendRequest {
    #[prost(message, required, tag = "1")]
    vote: WireVote,
    #[prost(message, optional, tag = "2")]
    previous: Option<WireLogId>,
    #[prost(message, optional, tag = "3")]
    committed: Option<WireLogId>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    entries: Vec<Bytes>,
    /// In a heartbeat, the round-trip time that the leader's timers follow, in microseconds.
    #[prost(uint32, tag = "5")]
    round_trip_us: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireAppendResponse {
    #[prost(oneof = "WireAppendResult", tags = "1, 2, 3, 4")]
    result: Option<WireAppendResult>,
    /// In a heartbeat response, the reason why the follower rejects new entries. Empty if it accepts them.
    #[prost(string, tag = "5")]
    full: String,
    /// In a heartbeat response, the time for which the follower will not vote for another member, in milliseconds.
    /// It is 0 for a leader of an outdated term.
    #[prost(uint32, tag = "6")]
    lease_ms: u32,
    /// In a heartbeat response, how well the follower would lead.
    #[prost(message, optional, tag = "100")]
    fitness: Option<FitnessReport>,
}

/// How well a follower would lead. The default is a healthy follower.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct FitnessReport {
    /// Whether it should not lead.
    #[prost(bool, tag = "1")]
    pub is_unfit: bool,
    /// The duration of its last sync, or its current wait for the disk if that is longer, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub sync_ms: u64,
    /// The time since its last sync ended, in milliseconds.
    #[prost(uint64, tag = "3")]
    pub since_sync_ms: u64,
    /// Whether its requests to the leader do not complete.
    #[prost(bool, tag = "4")]
    pub cannot_reach_leader: bool,
    /// Whether it has recently given up leadership because it was unreachable, stalled or starved.
    #[prost(bool, tag = "5")]
    pub has_failed_as_leader: bool,
    /// Whether its consensus thread is known to get enough CPU time.
    #[prost(bool, tag = "6")]
    pub is_responsive: bool,
    /// Whether it cannot even exchange full-sized packets with the leader.
    #[prost(bool, tag = "7")]
    pub is_path_broken: bool,
    /// Whether it has just exchanged full-sized packets with a majority that does not include the leader.
    #[prost(bool, tag = "8")]
    pub reaches_quorum: bool,
    /// Whether committed entries have waited too long for it to apply them.
    #[prost(bool, tag = "9")]
    pub is_behind: bool,
    /// Whether it should lead only if no steady member can.
    #[prost(bool, tag = "10")]
    pub is_last_choice: bool,
    /// Whether a forwarded write or a probe has waited unusually long for the leader.
    #[prost(bool, tag = "11")]
    pub is_waiting: bool,
}

/// What a leader tells its followers about its succession. These are further fields of a heartbeat.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LeaderReport {
    /// Whether it may soon hand over, so that the followers should test their disks and their paths to each other.
    #[prost(bool, tag = "101")]
    pub seeks_successor: bool,
    /// Whether a follower could lead that is not a last choice.
    #[prost(bool, tag = "102")]
    pub has_steady_follower: bool,
    /// Whether the work of any voter waits, so that all followers should test their paths to the leader.
    #[prost(bool, tag = "103")]
    pub requests_echoes: bool,
}

impl LeaderReport {
    /// Returns the encoded `heartbeat` with this report.
    pub fn attach(self, heartbeat: &[u8]) -> Bytes {
        [heartbeat, self.encode_to_vec().as_slice()].concat().into()
    }

    /// Reads the report in an encoded heartbeat.
    pub fn from_heartbeat(heartbeat: &[u8]) -> Result<Self, WireError> {
        Self::decode(heartbeat).map_err(|_| WireError("not a heartbeat"))
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum WireAppendResult {
    #[prost(message, tag = "1")]
    Matched(WireLogId),
    /// The request was accepted, but the log is still empty. The value is always true.
    #[prost(bool, tag = "2")]
    MatchedNothing(bool),
    #[prost(message, tag = "3")]
    Conflict(WireLogId),
    #[prost(message, tag = "4")]
    HigherVote(WireVote),
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireVoteRequest {
    #[prost(message, required, tag = "1")]
    vote: WireVote,
    #[prost(message, optional, tag = "2")]
    last: Option<WireLogId>,
    /// Whether the leader of the preceding term has asked the candidate to take over.
    #[prost(bool, tag = "3")]
    transfer: bool,
    /// Whether this is a pre-vote, which only asks if the vote would be granted.
    #[prost(bool, tag = "4")]
    pre_vote: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireVoteResponse {
    #[prost(message, required, tag = "1")]
    vote: WireVote,
    #[prost(message, optional, tag = "2")]
    last: Option<WireLogId>,
    #[prost(bool, tag = "3")]
    granted: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireTransferRequest {
    #[prost(message, required, tag = "1")]
    from: WireVote,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(message, optional, tag = "3")]
    last: Option<WireLogId>,
}

/// Snapshot metadata, sent before the snapshot's files and stored next to them.
#[derive(Clone, PartialEq, prost::Message)]
struct RaftSnapshotHeader {
    #[prost(message, optional, tag = "1")]
    vote: Option<WireVote>,
    #[prost(message, optional, tag = "2")]
    last: Option<WireLogId>,
    #[prost(message, optional, tag = "3")]
    membership_at: Option<WireLogId>,
    #[prost(bytes = "bytes", tag = "4")]
    membership: Bytes,
}

impl From<LogId> for WireLogId {
    fn from(id: LogId) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }
}

impl From<WireLogId> for LogId {
    fn from(id: WireLogId) -> Self {
        log_id(id.term, id.index)
    }
}

impl From<RaftVote> for WireVote {
    fn from(vote: RaftVote) -> Self {
        Self { term: vote.leader_id.term, member: vote.leader_id.voted_for, committed: vote.committed }
    }
}

impl From<WireVote> for RaftVote {
    fn from(vote: WireVote) -> Self {
        if vote.committed {
            RaftVote::new_committed(vote.term, vote.member)
        } else {
            RaftVote::new(vote.term, vote.member)
        }
    }
}

/// Encodes a message with a leading format version and CRC-32 checksum.
pub fn encode_framed(body: &impl prost::Message) -> Bytes {
    let mut out = BytesMut::with_capacity(5 + body.encoded_len());
    out.put_u8(VERSION);
    out.put_u32_le(0);
    // Writing into a growable buffer cannot fail.
    let _ = body.encode(&mut out);
    let crc = crc32fast::hash(&out[5..]);
    out[1..5].copy_from_slice(&crc.to_le_bytes());
    out.freeze()
}

/// Verifies the format version and checksum of a framed message, and decodes it.
pub fn decode_framed<M: prost::Message + Default>(bytes: &Bytes) -> Result<M, WireError> {
    if bytes.len() < 5 {
        return Err(WireError("too short"));
    }
    if bytes[0] != VERSION {
        return Err(WireError(NEWER));
    }
    let crc = u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]);
    if crc32fast::hash(&bytes[5..]) != crc {
        return Err(WireError("the checksum does not match"));
    }
    M::decode(bytes.slice(5..)).map_err(|_| WireError("not a message of this kind"))
}

fn membership_json(membership: &RaftMembership) -> Bytes {
    // A map from integers to strings always has a JSON form.
    serde_json::to_vec(membership).unwrap_or_default().into()
}

fn membership_from(json: &[u8]) -> Result<RaftMembership, WireError> {
    serde_json::from_slice(json).map_err(|_| WireError("not a membership"))
}

/// Encodes a log entry with its format version and checksum.
pub fn encode_entry(entry: &RaftLogEntry) -> Bytes {
    let payload = match &entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(batch) => Some(WirePayload::Batch(batch.0.clone())),
        EntryPayload::Membership(membership) => Some(WirePayload::Membership(membership_json(membership))),
    };
    encode_framed(&WireEntry { id: entry.log_id.into(), payload })
}

/// Decodes a log entry and verifies its checksum.
pub fn decode_entry(bytes: &Bytes) -> Result<RaftLogEntry, WireError> {
    let body: WireEntry = decode_framed(bytes)?;
    let payload = match body.payload {
        None => EntryPayload::Blank,
        Some(WirePayload::Batch(bytes)) => EntryPayload::Normal(CommandBatch(bytes)),
        Some(WirePayload::Membership(json)) => EntryPayload::Membership(membership_from(&json)?),
    };
    Ok(RaftLogEntry { log_id: body.id.into(), payload })
}

/// Returns the approximate size of an entry in memory and on the wire, in bytes.
pub fn entry_len(entry: &RaftLogEntry) -> usize {
    64 + match &entry.payload {
        EntryPayload::Normal(batch) => batch.0.len(),
        EntryPayload::Membership(membership) => 128 * membership.nodes().count(),
        EntryPayload::Blank => 0,
    }
}

/// Encodes an AppendEntries request.
pub fn encode_append(request: AppendEntriesRequest<RaftTypes>) -> Bytes {
    encode_heartbeat(request, Duration::ZERO)
}

/// Encodes an AppendEntries request together with the round-trip time that the leader's timers follow.
pub fn encode_heartbeat(request: AppendEntriesRequest<RaftTypes>, round_trip: Duration) -> Bytes {
    WireAppendRequest {
        vote: request.vote.into(),
        previous: request.prev_log_id.map(Into::into),
        committed: request.leader_commit.map(Into::into),
        entries: request.entries.iter().map(encode_entry).collect(),
        round_trip_us: u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX),
    }
    .encode_to_vec()
    .into()
}

/// Decodes an AppendEntries request. Fails if its entries are not consecutive.
pub fn decode_append(bytes: Bytes) -> Result<AppendEntriesRequest<RaftTypes>, WireError> {
    Ok(decode_heartbeat(bytes)?.0)
}

/// Decodes an AppendEntries request and the round-trip time that the leader's timers follow.
pub fn decode_heartbeat(bytes: Bytes) -> Result<(AppendEntriesRequest<RaftTypes>, Duration), WireError> {
    let message = WireAppendRequest::decode(bytes).map_err(|_| WireError("not an append"))?;
    let entries = message.entries.iter().map(decode_entry).collect::<Result<Vec<_>, _>>()?;
    // openraft assumes that the entries are consecutive.
    let expected = message.previous.map_or(0, |id| id.index + 1)..;
    if !entries.iter().map(|entry| entry.log_id.index).eq(expected.take(entries.len())) {
        return Err(WireError("entries are not consecutive"));
    }
    let request = AppendEntriesRequest {
        vote: message.vote.into(),
        prev_log_id: message.previous.map(Into::into),
        leader_commit: message.committed.map(Into::into),
        entries,
    };
    Ok((request, Duration::from_micros(message.round_trip_us.into())))
}

/// The response to an AppendEntries request: the last matching log id, a conflict or a higher vote.
pub type AppendResponse = openraft::raft::AppendResult<RaftTypes>;

/// Encodes the response to an AppendEntries request.
pub fn encode_append_response(response: &AppendResponse) -> Bytes {
    encode_reply(response, String::new(), 0, None)
}

/// A follower's response to a heartbeat.
pub struct RaftHeartbeatResponse {
    /// Raft's response to the heartbeat as an empty AppendEntries request.
    pub result: AppendResponse,
    /// The reason why the follower rejects new entries, if its disk is full.
    pub full: Option<String>,
    /// Time for which the follower will not vote for another member. `None` for a leader of an outdated term.
    pub lease: Option<Duration>,
    /// How well the follower would lead.
    pub fitness: FitnessReport,
}

/// Encodes a follower's response to a heartbeat.
pub fn encode_heartbeat_response(response: &RaftHeartbeatResponse) -> Bytes {
    let lease_ms = u32::try_from(response.lease.unwrap_or_default().as_millis()).unwrap_or(u32::MAX);
    encode_reply(&response.result, response.full.clone().unwrap_or_default(), lease_ms, Some(response.fitness))
}

fn encode_reply(response: &AppendResponse, full: String, lease_ms: u32, fitness: Option<FitnessReport>) -> Bytes {
    let result = match response {
        Ok(Some(id)) => WireAppendResult::Matched((*id).into()),
        Ok(None) => WireAppendResult::MatchedNothing(true),
        // Without the hint, the leader finds the last common entry by binary search.
        Err(AppendError::Conflict { log_id, hint: _ }) => WireAppendResult::Conflict((*log_id).into()),
        Err(AppendError::HigherVote(vote)) => WireAppendResult::HigherVote((*vote).into()),
    };
    WireAppendResponse { result: Some(result), full, lease_ms, fitness }.encode_to_vec().into()
}

/// Decodes the response to an AppendEntries request.
pub fn decode_append_response(bytes: Bytes) -> Result<AppendResponse, WireError> {
    Ok(decode_heartbeat_response(bytes)?.result)
}

/// Decodes a follower's response to a heartbeat.
pub fn decode_heartbeat_response(bytes: Bytes) -> Result<RaftHeartbeatResponse, WireError> {
    let reply = WireAppendResponse::decode(bytes).map_err(|_| WireError("not an append response"))?;
    let full = Some(reply.full).filter(|reason| !reason.is_empty());
    let response = match reply.result.ok_or(WireError("an empty append response"))? {
        WireAppendResult::Matched(id) => Ok(Some(id.into())),
        WireAppendResult::MatchedNothing(_) => Ok(None),
        WireAppendResult::Conflict(id) => Err(AppendError::Conflict { log_id: id.into(), hint: None }),
        WireAppendResult::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
    };
    let lease = (reply.lease_ms > 0).then(|| Duration::from_millis(reply.lease_ms.into()));
    // The report is sampled periodically, and a full disk must count at once.
    let mut fitness = reply.fitness.unwrap_or_default();
    fitness.is_unfit |= full.is_some();
    Ok(RaftHeartbeatResponse { result: response, full, lease, fitness })
}

/// Encodes a RequestVote request, or a PreVote request if `pre_vote` is set.
pub fn encode_vote(request: &VoteRequest<RaftTypes>, pre_vote: bool) -> Bytes {
    WireVoteRequest {
        vote: request.vote.into(),
        last: request.last_log_id.map(Into::into),
        transfer: request.leadership_transfer_from.is_some(),
        pre_vote,
    }
    .encode_to_vec()
    .into()
}

/// Decodes a vote request, and returns it with a flag that is set for a pre-vote.
///
/// `own` is the receiver's vote. A term has one leader, so a transfer comes from the receiver's leader exactly if the
/// candidate asks for the next term. A delayed transfer from another term does not end that leader's lease.
pub fn decode_vote(bytes: Bytes, own: RaftVote) -> Result<(VoteRequest<RaftTypes>, bool), WireError> {
    let message = WireVoteRequest::decode(bytes).map_err(|_| WireError("not a vote"))?;
    let mut request = VoteRequest::<RaftTypes>::new(message.vote.into(), message.last.map(Into::into));
    let is_next_term = own.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term);
    if message.transfer && is_next_term {
        request.leadership_transfer_from = Some(own);
    }
    Ok((request, message.pre_vote))
}

/// Encodes the response to a vote request.
pub fn encode_vote_response(response: &VoteResponse<RaftTypes>) -> Bytes {
    WireVoteResponse {
        vote: response.vote.into(),
        last: response.last_log_id.map(Into::into),
        granted: response.vote_granted,
    }
    .encode_to_vec()
    .into()
}

/// Decodes the response to a vote request.
pub fn decode_vote_response(bytes: Bytes) -> Result<VoteResponse<RaftTypes>, WireError> {
    let reply = WireVoteResponse::decode(bytes).map_err(|_| WireError("not a vote response"))?;
    Ok(VoteResponse::new(RaftVote::from(reply.vote), reply.last.map(Into::into), reply.granted))
}

/// Encodes a leadership transfer request.
pub fn encode_transfer(request: &TransferLeaderRequest<RaftTypes>) -> Bytes {
    WireTransferRequest {
        from: (*request.from_leader()).into(),
        to: *request.to_node_id(),
        last: request.last_log_id().map(|id| (*id).into()),
    }
    .encode_to_vec()
    .into()
}

/// Decodes a leadership transfer request.
pub fn decode_transfer(bytes: Bytes) -> Result<TransferLeaderRequest<RaftTypes>, WireError> {
    let message = WireTransferRequest::decode(bytes).map_err(|_| WireError("not a transfer"))?;
    Ok(TransferLeaderRequest::new(message.from.into(), message.to, message.last.map(Into::into)))
}

/// Encodes a vote for storage, with a checksum.
pub fn encode_stored_vote(vote: &RaftVote) -> Bytes {
    encode_framed(&WireVote::from(*vote))
}

/// Decodes a stored vote and verifies its checksum.
pub fn decode_stored_vote(bytes: &Bytes) -> Result<RaftVote, WireError> {
    Ok(decode_framed::<WireVote>(bytes)?.into())
}

/// Encodes a log id with a checksum.
pub fn encode_log_id(id: &LogId) -> Bytes {
    encode_framed(&WireLogId::from(*id))
}

/// Decodes a log id and verifies its checksum.
pub fn decode_log_id(bytes: &Bytes) -> Result<LogId, WireError> {
    Ok(decode_framed::<WireLogId>(bytes)?.into())
}

/// Encodes snapshot metadata with a checksum. `vote` is included when the snapshot is sent to another member.
pub fn encode_snapshot_meta(meta: &SnapshotMeta, vote: Option<&RaftVote>) -> Bytes {
    encode_framed(&RaftSnapshotHeader {
        vote: vote.map(|vote| (*vote).into()),
        last: meta.last_log_id.map(Into::into),
        membership_at: meta.last_membership.log_id().map(Into::into),
        membership: membership_json(meta.last_membership.membership()),
    })
}

/// Decodes snapshot metadata and the sender's vote, if there is one.
pub fn decode_snapshot_meta(bytes: &Bytes) -> Result<(SnapshotMeta, Option<RaftVote>), WireError> {
    let header: RaftSnapshotHeader = decode_framed(bytes)?;
    let meta = SnapshotMeta {
        last_log_id: header.last.map(Into::into),
        last_membership: StoredMembership::new(
            header.membership_at.map(Into::into),
            membership_from(&header.membership)?,
        ),
    };
    Ok((meta, header.vote.map(Into::into)))
}

/// Encodes the response to an InstallSnapshot request.
pub fn encode_snapshot_response(response: &SnapshotResponse<RaftTypes>) -> Bytes {
    WireVote::from(response.vote).encode_to_vec().into()
}

/// Decodes the response to an InstallSnapshot request.
pub fn decode_snapshot_response(bytes: Bytes) -> Result<SnapshotResponse<RaftTypes>, WireError> {
    let vote = WireVote::decode(bytes).map_err(|_| WireError("not a snapshot response"))?;
    Ok(SnapshotResponse::new(vote.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_corruption_is_detected() {
        let batch = CommandBatch::new(vec![Bytes::from_static(b"\x12\x00")]);
        let cases = [
            RaftLogEntry { log_id: log_id(3, 7), payload: EntryPayload::Blank },
            RaftLogEntry { log_id: log_id(3, 8), payload: EntryPayload::Normal(batch) },
            RaftLogEntry { log_id: log_id(3, 9), payload: EntryPayload::Membership(RaftMembership::default()) },
        ];
        for entry in cases {
            let bytes = encode_entry(&entry);
            assert_eq!(decode_entry(&bytes).expect("whole"), entry);
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 0x10;
                assert!(decode_entry(&damaged.into()).is_err(), "byte {at} of {entry}");
            }
            assert!(decode_entry(&bytes.slice(..bytes.len() - 1)).is_err());
        }
    }

    #[test]
    fn appends_must_be_consecutive() {
        let request = |indexes: &[u64]| AppendEntriesRequest::<RaftTypes> {
            vote: RaftVote::new_committed(2, 1),
            prev_log_id: Some(log_id(1, 4)),
            leader_commit: None,
            entries: indexes
                .iter()
                .map(|index| RaftLogEntry { log_id: log_id(2, *index), payload: EntryPayload::Blank })
                .collect(),
        };
        assert_eq!(decode_append(encode_append(request(&[5, 6]))).expect("consecutive").entries.len(), 2);
        assert!(decode_append(encode_append(request(&[5, 7]))).is_err());
    }

    #[test]
    fn a_transfer_ends_only_the_lease_of_the_leader_that_began_it() {
        let leader = RaftVote::new_committed(2, 1);
        let mut request = VoteRequest::<RaftTypes>::new(RaftVote::new(3, 2), None);
        let authorized_by = |request: &VoteRequest<RaftTypes>, own| {
            let (decoded, _) = decode_vote(encode_vote(request, false), own).expect("a vote");
            decoded.leadership_transfer_from
        };
        assert_eq!(authorized_by(&request, leader), None);

        request.leadership_transfer_from = Some(leader);
        assert_eq!(authorized_by(&request, leader), Some(leader));
        assert_eq!(authorized_by(&request, RaftVote::new_committed(1, 3)), None);
        assert_eq!(authorized_by(&request, RaftVote::new_committed(3, 3)), None);
    }

    #[test]
    fn stored_bytes_never_change() {
        let entry = RaftLogEntry {
            log_id: log_id(2, 5),
            payload: EntryPayload::Normal(CommandBatch(Bytes::from_static(b"x"))),
        };
        assert_eq!(encode_entry(&entry).as_ref(), golden::ENTRY);
        assert_eq!(encode_stored_vote(&RaftVote::new_committed(2, 3)).as_ref(), golden::VOTE);
    }

    mod golden {
        //! The bytes on disk, which must stay readable.
        pub const ENTRY: &[u8] = &[1, 71, 167, 19, 134, 10, 4, 8, 2, 16, 5, 18, 1, 120];
        pub const VOTE: &[u8] = &[1, 167, 49, 18, 128, 8, 2, 16, 3, 24, 1];
    }
}
