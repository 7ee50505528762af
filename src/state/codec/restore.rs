//! Rebuilds the state from stored rows in one ordered scan, validating every row.
//!
//! **Invariant:** the result equals the state that produced the rows, including hash, history and indexes. A missing,
//! duplicate or misplaced row is always an error.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use crate::codec::{
    FORMAT, META, META_KEY, OBJECT, OUTCOME, StoredObjectVersion, StoredProposalOutcome, StoredStateMetadata,
    evicted_events,
};
use crate::key::SharedKey;
use crate::{ChangeEvent, EvictionMark, Key, MAX_OUTCOMES, RaftEntryId, Record, Revision, State, WatchTopic};

/// An error that reports that the stored rows do not form a valid state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stored state is corrupt: {0}")]
pub struct CorruptStateError(String);

fn corrupt<T>(what: impl Into<String>) -> Result<T, CorruptStateError> {
    Err(CorruptStateError(what.into()))
}

/// Rebuilds a [`State`] from the rows of [`crate::codec`], which must be added in key order.
#[derive(Debug, Default)]
pub struct StateLoader {
    state: State,
    /// The meta row; `None` until it has been read.
    meta: Option<StoredStateMetadata>,
    last_key: Vec<u8>,
    /// The object key being restored, and its newest version read so far.
    pending: Option<(SharedKey, Option<Arc<Record>>)>,
    events: Vec<Arc<ChangeEvent>>,
    /// The state that is in memory already, and the old versions in its history by their revision.
    loaded: State,
    loaded_history: BTreeMap<Revision, Arc<Record>>,
}

impl StateLoader {
    /// Creates a restorer that has read no rows yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a restorer whose result shares the memory of every object version that `loaded` has too. The result
    /// does not depend on `loaded`, which may be older, newer or unrelated.
    pub fn beside(loaded: &State) -> Self {
        let old_versions = loaded.events.values().filter_map(|event| event.old.clone());
        let loaded_history = old_versions.map(|record| (record.revision, record)).collect();
        Self { loaded: loaded.clone(), loaded_history, ..Self::default() }
    }

    /// Reads only the value of the meta row, whose key is [`crate::codec::META_KEY`]. The result has the version of the
    /// stored state, but none of its objects.
    ///
    /// # Errors
    /// Fails if the row is malformed.
    pub fn read_meta(value: &[u8]) -> Result<State, CorruptStateError> {
        let mut loader = Self::new();
        loader.add_row(META_KEY, value)?;
        Ok(loader.state)
    }

    /// Returns the equal record of the loaded state, or else `record`.
    fn share_record(&self, key: &Key, record: Record) -> Arc<Record> {
        let mut candidates = self.loaded_history.get(&record.revision).into_iter().chain(self.loaded.get(key));
        let equal = candidates.find(|known| known.revision == record.revision && ***known == record);
        equal.cloned().unwrap_or_else(|| Arc::new(record))
    }

    fn share_key(&self, key: Key) -> SharedKey {
        match self.loaded.get_entry(&key) {
            Some((known, _)) => known.clone(),
            None => SharedKey::new(key),
        }
    }

    /// Adds the next stored row to the state being restored.
    ///
    /// # Errors
    /// Fails if the row is malformed, out of order or inconsistent with earlier rows.
    pub fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), CorruptStateError> {
        if key <= self.last_key.as_slice() {
            return corrupt("rows out of order");
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        let value = match value.split_first() {
            Some((&FORMAT, value)) => value,
            Some((format, _)) => return corrupt(format!("row has format {format}, but this build supports {FORMAT}")),
            None => return corrupt("an empty row"),
        };
        match key.split_first() {
            Some((&META, [])) => self.restore_meta(value),
            _ if self.meta.is_none() => corrupt("the first row is not the meta row"),
            Some((&META, topic)) => self.restore_mark(topic, value),
            Some((&OBJECT, rest)) => self.restore_version(rest, value),
            Some((&OUTCOME, rest)) => self.restore_outcome(rest, value),
            _ => corrupt("unknown row type"),
        }
    }

    fn restore_meta(&mut self, value: &[u8]) -> Result<(), CorruptStateError> {
        let meta: StoredStateMetadata = decode(value)?;
        if meta.compacted > meta.revision {
            return corrupt(format!("compacted to {} but at revision {}", meta.compacted, meta.revision));
        }
        self.state.revision = meta.revision;
        self.state.compacted = meta.compacted;
        self.state.version = meta.version;
        self.state.quota = meta.quota;
        self.state.applied = RaftEntryId { term: meta.applied_term, index: meta.applied_index };
        self.state.outcomes.next = meta.proposals_next;
        self.meta = Some(meta);
        Ok(())
    }

    fn restore_mark(&mut self, topic: &[u8], value: &[u8]) -> Result<(), CorruptStateError> {
        let topic = WatchTopic(number(topic)?);
        let mark: EvictionMark = decode(value)?;
        if mark.event <= self.state.compacted || mark.event > self.state.revision {
            return corrupt(format!("an eviction mark at revision {} is outside the history", mark.event));
        }
        self.state.marks.raise(topic, mark);
        Ok(())
    }

    fn restore_version(&mut self, key: &[u8], value: &[u8]) -> Result<(), CorruptStateError> {
        let (key, revision) = object_key(key)?;
        let version: StoredObjectVersion = decode(value)?;
        if self.pending.as_ref().is_some_and(|(pending_key, _)| **pending_key != key) {
            self.flush_pending();
        }
        let new = version.header.map(|mut header| {
            header.shrink();
            let record = Record {
                header,
                body: version.body,
                split: version.split,
                managed_fields: version.managed_fields,
                created: version.created,
                revision,
            };
            self.share_record(&key, record)
        });
        if revision > self.state.revision {
            return corrupt(format!("{key} is at revision {revision}, the store at {}", self.state.revision));
        }
        let (key, old) = self.pending.take().unwrap_or_else(|| (self.share_key(key), None));
        if revision > self.state.compacted && revision > self.state.marks.get(WatchTopic::collection(&key)).event {
            let continues = new.as_ref().is_none_or(|new| new.created < revision);
            if continues != old.is_some() {
                return corrupt(format!("{} at revision {revision} is inconsistent with its previous version", *key));
            }
            let event = ChangeEvent { revision, key: Key::clone(&key), old, new: new.clone() };
            self.events.push(Arc::new(event));
        } else if old.is_some() || new.is_none() {
            return corrupt(format!("{} has a version at revision {revision} that was compacted away", *key));
        }
        self.pending = Some((key, new));
        Ok(())
    }

    /// Installs the newest version of the pending key, once all its versions have been read.
    fn flush_pending(&mut self) {
        if let Some((key, Some(record))) = self.pending.take() {
            self.state.replace(&key, Some(record));
        }
    }

    fn restore_outcome(&mut self, key: &[u8], value: &[u8]) -> Result<(), CorruptStateError> {
        let number = number(key)?;
        let StoredProposalOutcome { id, outcome } = decode(value)?;
        let Ok(id) = <[u8; 16]>::try_from(id.as_ref()) else {
            return corrupt(format!("outcome {number} has a proposal id of {} bytes", id.len()));
        };
        let id = u128::from_be_bytes(id);
        // The outcome was evicted from the table, but the storage layer has not deleted its row yet.
        if number.saturating_add(MAX_OUTCOMES as u64) < self.state.outcomes.next {
            return Ok(());
        }
        if !self.state.outcomes.insert(number, id, outcome) {
            return corrupt(format!("outcome {number} has a duplicate proposal id"));
        }
        Ok(())
    }

    /// Returns the restored state, which is the empty state if no row was added.
    ///
    /// # Errors
    /// Fails if rows are missing or the state hash does not match.
    pub fn finish(mut self) -> Result<State, CorruptStateError> {
        self.flush_pending();
        let mut state = self.state;
        restore_history(&mut state, self.events)?;
        if let Some(meta) = &self.meta {
            check_evictions(&state, meta)?;
        }
        if let Some(StoredStateMetadata { hash, .. }) = &self.meta
            && hash[..] != state.hash.to_be_bytes()
        {
            return corrupt(format!("the objects have the hash {:032x}, but the meta row has {hash:x}", state.hash));
        }
        if crate::mutants::is_chosen("reused-revision") {
            state.forget_last_deletions();
        }
        let outcomes = state.outcomes.next.min(MAX_OUTCOMES as u64);
        let first = state.outcomes.entries.get_min().map_or(0, |(number, _)| *number);
        if state.outcomes.entries.len() as u64 != outcomes || first != state.outcomes.next - outcomes {
            return corrupt(format!(
                "{} outcomes from {first}, of {}",
                state.outcomes.entries.len(),
                state.outcomes.next
            ));
        }
        Ok(state)
    }
}

/// Appends the events to the history, which must have no gap after its newest eviction mark.
fn restore_history(state: &mut State, mut events: Vec<Arc<ChangeEvent>>) -> Result<(), CorruptStateError> {
    events.sort_unstable_by_key(|event| event.revision);
    let complete_after = state.complete_after();
    let mut previous = state.compacted;
    for event in &events {
        let expected = previous.max(complete_after) + 1;
        if event.revision > expected {
            return corrupt(format!("missing row for revision {expected}"));
        }
        if event.revision == previous {
            return corrupt(format!("two rows for revision {previous}"));
        }
        state.append_to_history(event);
        previous = event.revision;
    }

    let end = previous.max(complete_after);
    if end != state.revision {
        return corrupt(format!("history ends at revision {end}, the store is at {}", state.revision));
    }
    Ok(())
}

/// Checks that the history has as many gaps and marks as the meta row says.
fn check_evictions(state: &State, meta: &StoredStateMetadata) -> Result<(), CorruptStateError> {
    if state.marks.count() != meta.marks {
        return corrupt(format!("{} eviction marks, of {}", state.marks.count(), meta.marks));
    }
    let missing = evicted_events(state);
    if missing != meta.evicted_events {
        return corrupt(format!("history lacks {missing} events, but {} were evicted", meta.evicted_events));
    }
    Ok(())
}

fn decode<M: Message + Default>(value: &[u8]) -> Result<M, CorruptStateError> {
    M::decode(value).or_else(|error| corrupt(error.to_string()))
}

fn number(bytes: &[u8]) -> Result<u64, CorruptStateError> {
    match bytes.try_into() {
        Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
        Err(_) => corrupt(format!("a number of {} bytes in a key", bytes.len())),
    }
}

fn object_key(bytes: &[u8]) -> Result<(Key, Revision), CorruptStateError> {
    let mut rest = bytes;
    let mut part = || {
        let Some(end) = rest.iter().position(|byte| *byte == 0) else { return corrupt("an object key is truncated") };
        let part = &rest[..end];
        let tail = &rest[end + 1..];
        rest = tail;
        String::from_utf8(part.to_vec()).or_else(|_| corrupt("an object key is not valid UTF-8"))
    };
    let key = Key { group: part()?, resource: part()?, namespace: part()?, name: part()? };
    Ok((key, number(rest)?))
}
