//! The storage encoding of the state, as rows of one ordered byte map.
//!
//! ```text
//!   10                                              meta: revision, compaction, version, last applied entry, hash
//!   10 t                                            the eviction mark of the watch topic t
//!   11 group 00 resource 00 namespace 00 name 00 r  the version of that key at revision r, or its deletion
//!   12 n                                            outcome number n in the table of outcomes
//! ```
//! Outcomes that were evicted from the table may still be stored; they have the lowest numbers.
//!
//! Numbers in keys are 8 bytes, big-endian. A value is the [`FORMAT`] byte followed by an append-only prost message. An
//! object's rows are its current version and the versions that history needs: an event is the row at its revision, and
//! its old version is the preceding row. Nothing is written twice, and a restore needs only one ordered scan.
//!
//! The storage layer must write the rows of all commands of a log entry and one meta row in one atomic batch, so that
//! the stored state always corresponds to a whole entry. This crate does no I/O.

pub(crate) mod export;
pub(crate) mod restore;

use bytes::Bytes;
use prost::{Message, encoding};

use crate::{AppliedCommandEffects, CommandOutcome, Key, Record, RecordHeader, Revision, State, WatchTopic};

/// Format version, which is the first byte of every stored value.
pub const FORMAT: u8 = 1;

/// Inclusive lower bound of the keys that hold state rows. The storage layer may use keys outside `START..END`.
pub const START: &[u8] = &[0x10];
/// Exclusive upper bound of the keys that hold state rows.
pub const END: &[u8] = &[0x20];
/// Key of the meta row.
pub const META_KEY: &[u8] = &[META];

pub(crate) const META: u8 = 0x10;
pub(crate) const OBJECT: u8 = 0x11;
pub(crate) const OUTCOME: u8 = 0x12;

/// One write to the key-value store that persists the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseRowWrite {
    /// Stores a value (second field) under a key (first field).
    Put(Vec<u8>, Vec<u8>),
    /// Deletes the row with this key.
    Delete(Vec<u8>),
}

/// Passes the row writes of one applied command to `visit`. The caller must also write [`meta`] after the last command
/// of each log entry.
pub fn rows(applied: &AppliedCommandEffects, visit: &mut impl FnMut(DatabaseRowWrite)) {
    for event in &applied.events {
        visit(version_row(&event.key, event.revision, event.new.as_deref()));
    }
    for event in &applied.compacted_events {
        if let Some(old) = &event.old {
            visit(DatabaseRowWrite::Delete(object_key(&event.key, old.revision)));
        }
        if event.new.is_none() {
            visit(DatabaseRowWrite::Delete(object_key(&event.key, event.revision)));
        }
    }
    for (topic, mark) in &applied.marks {
        visit(match mark {
            Some(mark) => DatabaseRowWrite::Put(mark_key(*topic), value(mark)),
            None => DatabaseRowWrite::Delete(mark_key(*topic)),
        });
    }
    if let Some(row) = &applied.recorded_outcome {
        visit(outcome_row(row.number, row.proposal, &applied.outcome));
        if let Some(evicted) = row.evicted {
            visit(DatabaseRowWrite::Delete(outcome_key(evicted)));
        }
    }
}

/// Encodes the meta row, which changes with every log entry.
pub fn meta(state: &State) -> DatabaseRowWrite {
    let meta = StoredStateMetadata {
        revision: state.revision,
        compacted: state.compacted,
        version: state.version,
        applied_term: state.applied.term,
        applied_index: state.applied.index,
        proposals_next: state.outcomes.next,
        hash: Bytes::copy_from_slice(&state.hash.to_be_bytes()),
        quota: state.quota,
        evicted_events: evicted_events(state),
        marks: state.marks.count(),
    };
    DatabaseRowWrite::Put(vec![META], value(&meta))
}

/// Returns the number of revisions after the compacted one whose events the history lacks.
pub(crate) fn evicted_events(state: &State) -> u64 {
    state.revision - state.compacted - state.events.len() as u64
}

/// Returns all rows of a state in key order. They equal the result of applying the row writes of every command so far.
pub fn dump(state: &State) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows: Vec<_> = unordered_rows(state).collect();
    rows.sort();
    rows
}

/// Iterates over the rows of [`dump`] in any order, without holding them all.
pub fn unordered_rows(state: &State) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let marks = state.marks.by_topic.iter().map(|(topic, mark)| DatabaseRowWrite::Put(mark_key(*topic), value(mark)));
    let has_no_event = move |record: &Record| state.event(record.revision).is_none();
    let history = state.events.values().flat_map(move |event| {
        let old = event.old.as_deref().filter(|old| has_no_event(old));
        let old = old.map(|old| version_row(&event.key, old.revision, Some(old)));
        old.into_iter().chain([version_row(&event.key, event.revision, event.new.as_deref())])
    });
    let unchanged = state.objects.iter().filter(move |(_, record)| has_no_event(record));
    let unchanged = unchanged.map(|(key, record)| version_row(key, record.revision, Some(record)));
    let outcomes = state.outcomes.entries.iter();
    let outcomes = outcomes.map(|(number, (proposal, outcome))| outcome_row(*number, *proposal, outcome));

    let rows = std::iter::once(meta(state)).chain(marks).chain(unchanged).chain(history).chain(outcomes);
    rows.filter_map(|row| match row {
        DatabaseRowWrite::Put(key, value) => Some((key, value)),
        DatabaseRowWrite::Delete(_) => None,
    })
}

/// The value of the meta row: the store-wide counters and the state hash.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StoredStateMetadata {
    /// Current revision of the store.
    #[prost(uint64, tag = "1")]
    pub revision: Revision,
    /// Revision up to which history has been compacted.
    #[prost(uint64, tag = "2")]
    pub compacted: Revision,
    /// State version, which selects the apply rules.
    #[prost(uint32, tag = "3")]
    pub version: u32,
    /// Raft term of the last applied log entry.
    #[prost(uint64, tag = "4")]
    pub applied_term: u64,
    /// Raft index of the last applied log entry.
    #[prost(uint64, tag = "5")]
    pub applied_index: u64,
    /// Sequence number that the next recorded outcome gets.
    #[prost(uint64, tag = "6")]
    pub proposals_next: u64,
    /// Hash of the state that the stored rows represent: 16 bytes, big-endian.
    #[prost(bytes = "bytes", tag = "7")]
    pub hash: Bytes,
    /// Byte quota of the store; 0 means unlimited.
    #[prost(uint64, tag = "8")]
    pub quota: u64,
    /// Number of events after `compacted` that were evicted. It tells them from lost rows.
    #[prost(uint64, tag = "9")]
    pub evicted_events: u64,
    /// Number of eviction marks.
    #[prost(uint64, tag = "10")]
    pub marks: u64,
}

/// The stored value of one version of an object. The object's key and revision are in the row key.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StoredObjectVersion {
    /// The object's record header, or `None` if this revision deleted the object.
    #[prost(message, optional, tag = "1")]
    pub header: Option<RecordHeader>,
    /// The object's JSON without `resourceVersion` and `managedFields`.
    #[prost(bytes = "bytes", tag = "2")]
    pub body: Bytes,
    /// Byte offset in `body` at which the `resourceVersion` value is inserted.
    #[prost(uint32, tag = "3")]
    pub split: u32,
    /// JSON array of the object's `metadata.managedFields`; empty if there are none.
    #[prost(bytes = "bytes", tag = "4")]
    pub managed_fields: Bytes,
    /// Revision at which the object was created.
    #[prost(uint64, tag = "5")]
    pub created: Revision,
}

/// The stored value of one entry in the table of outcomes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StoredProposalOutcome {
    /// The proposal ID: 16 bytes, big-endian.
    #[prost(bytes = "bytes", tag = "1")]
    pub id: Bytes,
    /// Outcome that the proposal had when it was applied.
    #[prost(message, required, tag = "2")]
    pub outcome: CommandOutcome,
}

/// Encodes one object version in the format of `StoredObjectVersion`, without cloning the record's fields.
pub(crate) fn version_row(key: &Key, revision: Revision, record: Option<&Record>) -> DatabaseRowWrite {
    let Some(record) = record else { return DatabaseRowWrite::Put(object_key(key, revision), vec![FORMAT]) };
    let Record { header, body, split, managed_fields, created, .. } = record;
    let mut out = Vec::with_capacity(32 + header.encoded_len() + body.len() + managed_fields.len());
    out.push(FORMAT);
    encoding::message::encode(1, header, &mut out);
    if !body.is_empty() {
        encoding::bytes::encode(2, body, &mut out);
    }
    if *split != 0 {
        encoding::uint32::encode(3, split, &mut out);
    }
    if !managed_fields.is_empty() {
        encoding::bytes::encode(4, managed_fields, &mut out);
    }
    if *created != 0 {
        encoding::uint64::encode(5, created, &mut out);
    }
    DatabaseRowWrite::Put(object_key(key, revision), out)
}

pub(crate) fn outcome_row(number: u64, proposal: u128, outcome: &CommandOutcome) -> DatabaseRowWrite {
    let id = Bytes::copy_from_slice(&proposal.to_be_bytes());
    DatabaseRowWrite::Put(outcome_key(number), value(&StoredProposalOutcome { id, outcome: outcome.clone() }))
}

fn value(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + message.encoded_len());
    bytes.push(FORMAT);
    message.encode_raw(&mut bytes);
    bytes
}

fn object_key(key: &Key, revision: Revision) -> Vec<u8> {
    let parts = [&key.group, &key.resource, &key.namespace, &key.name];
    let mut bytes = Vec::with_capacity(1 + parts.iter().map(|part| part.len() + 1).sum::<usize>() + 8);
    bytes.push(OBJECT);
    for part in parts {
        bytes.extend_from_slice(part.as_bytes());
        bytes.push(0);
    }
    bytes.extend_from_slice(&revision.to_be_bytes());
    bytes
}

/// Inclusive lower bound of the keys of outcome rows.
pub const FIRST_OUTCOME: &[u8] = &[OUTCOME];

/// Returns the row key of the oldest outcome that the state retains, or `None` if no outcome has been evicted yet.
pub fn first_outcome(state: &State) -> Option<Vec<u8>> {
    let (first, _) = state.outcomes.entries.get_min()?;
    (*first > 0).then(|| outcome_key(*first))
}

/// Returns whether a row key belongs to the table of outcomes.
pub fn is_outcome(key: &[u8]) -> bool {
    key.first() == Some(&OUTCOME)
}

/// Returns the row key of an eviction mark. It precedes the objects, because a restore needs the marks to tell which
/// versions are events.
fn mark_key(topic: WatchTopic) -> Vec<u8> {
    let mut bytes = vec![META];
    bytes.extend_from_slice(&topic.0.to_be_bytes());
    bytes
}

fn outcome_key(number: u64) -> Vec<u8> {
    let mut bytes = vec![OUTCOME];
    bytes.extend_from_slice(&number.to_be_bytes());
    bytes
}
