//! Drops events from the history before their time, at the expense of the collections that hold the most bytes.
//!
//! A collection is the objects of one resource in one namespace. Compaction drops the oldest events of all
//! collections, and expires every reader before them. Eviction drops the oldest events of one collection, which leaves
//! gaps in the history. Each topic of an evicted event gets a mark, so that only the readers of these topics expire. A
//! mark disappears when compaction reaches it.
//!
//! **Invariant:** the history holds exactly those events of a collection that follow both the compacted revision and
//! the collection's mark.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use imbl::{OrdMap, OrdSet};

use crate::replace::history_size;
use crate::{AppliedCommandEffects, ChangeEvent, EvictHistoryOp, Revision, State, WatchTopic};

/// Bytes charged to the history for one [`EvictionMark`].
pub const MARK_BYTES: u64 = 96;

/// The newest events that were evicted from one topic.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct EvictionMark {
    /// Revision of the newest evicted event.
    #[prost(uint64, tag = "1")]
    pub event: Revision,
    /// Revision of the newest evicted deletion; 0 if there is none.
    #[prost(uint64, tag = "2")]
    pub deletion: Revision,
}

impl EvictionMark {
    fn of(event: &ChangeEvent) -> Self {
        let deletion = if event.new.is_none() { event.revision } else { 0 };
        Self { event: event.revision, deletion }
    }

    fn merge(self, other: Self) -> Self {
        Self { event: self.event.max(other.event), deletion: self.deletion.max(other.deletion) }
    }
}

/// The eviction marks that follow the compacted revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EvictionMarks {
    pub(crate) by_topic: OrdMap<WatchTopic, EvictionMark>,
    by_revision: OrdSet<(Revision, WatchTopic)>,
}

impl EvictionMarks {
    /// Returns the number of marks.
    pub(crate) fn count(&self) -> u64 {
        self.by_topic.len() as u64
    }

    /// Returns the mark that applies to a topic. It is zero if the topic has lost no event.
    pub(crate) fn get(&self, topic: WatchTopic) -> EvictionMark {
        let stored = |topic: WatchTopic| self.by_topic.get(&topic).copied().unwrap_or_default();
        if topic.is_name_or_node() { stored(topic).merge(stored(WatchTopic::ANY_NAME_OR_NODE)) } else { stored(topic) }
    }

    /// Returns the revision of the newest evicted event, or 0.
    pub(crate) fn newest(&self) -> Revision {
        self.by_revision.get_max().map_or(0, |(revision, _)| *revision)
    }

    /// Merges `mark` into the mark of a topic, and returns the result.
    pub(crate) fn raise(&mut self, topic: WatchTopic, mut mark: EvictionMark) -> EvictionMark {
        if let Some(old) = self.by_topic.get(&topic) {
            self.by_revision.remove(&(old.event, topic));
            mark = mark.merge(*old);
        }
        self.by_topic.insert(topic, mark);
        self.by_revision.insert((mark.event, topic));
        mark
    }

    /// Removes the marks up to and including `revision`, and returns their topics.
    pub(crate) fn compact(&mut self, revision: Revision) -> Vec<WatchTopic> {
        let passed = Vec::from_iter(self.by_revision.iter().copied().take_while(|(event, _)| *event <= revision));
        for entry in &passed {
            self.by_revision.remove(entry);
            self.by_topic.remove(&entry.1);
        }
        passed.into_iter().map(|(_, topic)| topic).collect()
    }
}

impl State {
    /// Returns the part of [`Self::history_bytes`] that eviction marks take. Only compaction frees it.
    pub fn mark_bytes(&self) -> u64 {
        self.marks.count() * MARK_BYTES
    }

    /// Returns the revisions of the events to evict, in that order, so that the history takes at most `bytes`, apart
    /// from new marks. Each is the oldest event of the collection that then holds the most bytes.
    ///
    /// The newest events, up to half of `bytes`, are never chosen: a reader that follows a busy collection must have
    /// time to read them, however many others share the history. The cost is proportional to the size of the history.
    pub fn events_to_evict(&self, bytes: u64) -> Vec<Revision> {
        let newest_evictable = self.newest_event_beyond(bytes / 2);
        let candidate = |collection: WatchTopic, size: u64, after: Revision| {
            let oldest = self.retained_events_on(collection, after).next()?.revision;
            if oldest <= newest_evictable { Some((size, Reverse(oldest))) } else { None }
        };
        let oldest_events = self.history_sizes.iter().filter_map(|(collection, size)| candidate(*collection, *size, 0));
        let mut largest_first = BinaryHeap::from_iter(oldest_events);

        let mut left = self.history_bytes();
        let mut revisions = Vec::new();
        while left > bytes
            && let Some((size, Reverse(revision))) = largest_first.pop()
            && let Some(event) = self.event(revision)
        {
            let freed = history_size(event);
            left -= freed;
            revisions.push(revision);
            largest_first.extend(candidate(event.collection(), size - freed, revision));
        }
        revisions
    }

    /// Returns the revision of the newest event that is not within the newest `bytes` of the history, or 0.
    fn newest_event_beyond(&self, bytes: u64) -> Revision {
        let mut total = 0;
        for (revision, event) in self.events.iter().rev() {
            total += history_size(event);
            if total > bytes {
                return *revision;
            }
        }
        0
    }

    /// Applies an eviction, and adds the dropped events and the changed marks to `applied`.
    pub(crate) fn evict(&mut self, op: &EvictHistoryOp, applied: &mut AppliedCommandEffects) {
        let mut marks = BTreeMap::<WatchTopic, EvictionMark>::new();
        for revision in &op.revisions {
            let Some(event) = self.event(*revision).cloned() else { continue };
            let oldest = self.retained_events_on(event.collection(), 0).next().map(|oldest| oldest.revision);
            if oldest != Some(event.revision) {
                continue;
            }
            self.remove_from_history(&event);
            for topic in event.topics() {
                let mark = marks.entry(topic).or_default();
                *mark = mark.merge(EvictionMark::of(&event));
            }
            applied.compacted_events.push(event);
        }

        for (topic, mark) in marks {
            let has_room = self.marks.count() < op.max_marks || self.marks.by_topic.contains_key(&topic);
            let topic = if topic.is_name_or_node() && !has_room { WatchTopic::ANY_NAME_OR_NODE } else { topic };
            applied.marks.push((topic, Some(self.marks.raise(topic, mark))));
        }
    }
}
