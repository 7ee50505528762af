//! The marks that record which watch topics have lost events to eviction.

use imbl::{OrdMap, OrdSet};

use crate::{ChangeEvent, Revision, WatchTopic};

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
    /// Returns the mark that evicting `event` leaves on each of its topics.
    pub(crate) fn of(event: &ChangeEvent) -> Self {
        let deletion = if event.new.is_none() { event.revision } else { 0 };
        Self { event: event.revision, deletion }
    }

    /// Returns the mark that covers both.
    pub(crate) fn merge(self, other: Self) -> Self {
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
