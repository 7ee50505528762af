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

use crate::marks::{EvictionMark, MARK_BYTES};
use crate::replace::history_size;
use crate::{AppliedCommandEffects, EvictHistoryOp, Revision, State, WatchTopic};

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
