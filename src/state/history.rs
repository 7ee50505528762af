//! Reads of the change history: events after a revision, and objects as of a past revision.
//!
//! An event holds the previous version of its object, and a version's revision names the event that wrote it. The
//! versions of an object therefore form a chain, which starts at the current version or at an entry of the deletion
//! index. A read at a past revision follows only the chains of the keys that it passes.
//!
//! **Invariant:** a read returns what it would return with the whole history, or fails. Only the methods named
//! `retained_…` skip the gaps that [eviction](crate::EvictHistoryOp) leaves.

use std::ops::Bound;
use std::sync::Arc;

use crate::key::SharedKey;
use crate::replace::history_size;
use crate::{
    AppliedCommandEffects, ChangeEvent, CompactedError, Key, Record, Resource, Revision, State, WatchTopic, visits,
};

/// One object of a list at a past revision, or the error that its version has been evicted.
type ListedObject<'a> = Result<(&'a Key, &'a Arc<Record>), CompactedError>;

impl State {
    /// Returns the revision after which the history has every event.
    pub fn complete_after(&self) -> Revision {
        self.compacted.max(self.marks.newest())
    }

    /// Checks that the history has every event after `revision` that belongs to all of `topics`.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted, or if each of the topics has lost a later event.
    pub fn check_complete(&self, topics: &[WatchTopic], revision: Revision) -> Result<(), CompactedError> {
        let evicted = topics.iter().map(|topic| self.marks.get(*topic).event).min();
        self.check_readable(revision, evicted.unwrap_or_else(|| self.marks.newest()))
    }

    /// Returns the change event of `revision`, if the history has it.
    pub fn event(&self, revision: Revision) -> Option<&Arc<ChangeEvent>> {
        self.events.get(&revision)
    }

    /// Iterates over the change events after `revision`, in order.
    ///
    /// # Errors
    /// Fails if one of them has been dropped.
    pub fn events_after(&self, revision: Revision) -> Result<impl Iterator<Item = &Arc<ChangeEvent>>, CompactedError> {
        self.check_readable(revision, self.marks.newest())?;
        Ok(self.retained_events(revision))
    }

    /// Like [`Self::events_after`], but skips the events that have been dropped.
    pub fn retained_events(&self, revision: Revision) -> impl Iterator<Item = &Arc<ChangeEvent>> {
        self.events.range((Bound::Excluded(revision), Bound::Unbounded)).map(|(_, event)| event)
    }

    /// Iterates over a topic's change events after `revision`, in order, without visiting other topics. Topics can
    /// collide, so the caller must still filter the events.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted, or if the topic has lost a later event.
    pub fn events_on(
        &self,
        topic: WatchTopic,
        revision: Revision,
    ) -> Result<impl Iterator<Item = &Arc<ChangeEvent>>, CompactedError> {
        self.check_complete(&[topic], revision)?;
        Ok(self.retained_events_on(topic, revision))
    }

    /// Like [`Self::events_on`], but skips the events that have been dropped.
    pub fn retained_events_on(&self, topic: WatchTopic, revision: Revision) -> impl Iterator<Item = &Arc<ChangeEvent>> {
        let range = (Bound::Excluded((topic, revision)), Bound::Included((topic, Revision::MAX)));
        self.topics.range(range).inspect(|_| visits::increment()).filter_map(|(_, revision)| self.events.get(revision))
    }

    /// Returns the object as it was at `revision`.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted, or if a later change of the object may have been evicted.
    pub fn get_at(&self, key: &Key, revision: Revision) -> Result<Option<Arc<Record>>, CompactedError> {
        let topic = WatchTopic::name(Resource::of(key), &key.name);
        self.check_complete(&[topic, WatchTopic::collection(key)], revision)?;
        Ok(match self.retained_events_on(topic, revision).find(|event| event.key == *key) {
            Some(event) => event.old.clone(),
            None => self.get(key).cloned(),
        })
    }

    /// Iterates like [`list_after`](Self::list_after) over the objects as they were at `revision`. A future revision
    /// yields the current objects. The cost depends only on the range of keys that the caller consumes: on its objects,
    /// their changes since `revision`, and its deletions that have not been compacted.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted, or if a later deletion in the list has been evicted. An object whose
    /// version at `revision` has been evicted yields an error in its place.
    pub fn list_at<'a>(
        &'a self,
        resource: Resource<'_>,
        namespace: Option<&str>,
        after: Option<&Key>,
        revision: Revision,
    ) -> Result<impl Iterator<Item = ListedObject<'a>> + use<'a>, CompactedError> {
        self.check_readable(revision, self.marks.get(WatchTopic::list(resource, namespace)).deletion)?;
        let mut current = self.list_after(resource, namespace, after).peekable();
        let deletions = (revision < self.revision).then(|| self.deletions_after(resource, namespace, after));
        let mut deletions = deletions.into_iter().flatten().peekable();

        // A key that was deleted and created again has several chains, but at most one has a version at `revision`.
        // Chains are filtered after the merge, so that neither side reads ahead of the caller.
        Ok(std::iter::from_fn(move || {
            loop {
                let next_key = current.peek().map(|(key, _)| *key);
                let (key, newest) = match deletions.next_if(|event| next_key.is_none_or(|key| event.key < *key)) {
                    Some(event) if event.revision <= revision => continue,
                    Some(event) => (&event.key, event.old.as_ref()),
                    None => current.next().map(|(key, record)| (key, Some(record)))?,
                };
                if let Some(newest) = newest
                    && newest.created <= revision
                {
                    return Some(self.version_at(newest, revision).map(|record| (key, record)));
                }
            }
        }))
    }

    /// Iterates in key order over the deletions in the range of keys that [`list_after`](Self::list_after) covers.
    fn deletions_after<'a>(
        &'a self,
        resource: Resource<'_>,
        namespace: Option<&str>,
        after: Option<&Key>,
    ) -> impl Iterator<Item = &'a ChangeEvent> + use<'a> {
        let first = resource.key(namespace.unwrap_or(""), "");
        let is_one_namespace = namespace.is_some();
        let start = SharedKey::new(after.map_or(&first, |after| after.max(&first)).clone());
        let entries = self.deletions.range((start, Revision::MAX)..).inspect(|_| visits::increment());
        entries.map(|(_, event)| &**event).take_while(move |ChangeEvent { key, .. }| {
            let is_in_namespace = !is_one_namespace || key.namespace == first.namespace;
            key.group == first.group && key.resource == first.resource && is_in_namespace
        })
    }

    /// Follows the versions of an object that existed at `revision` from `record` back to that revision.
    fn version_at<'a>(
        &'a self,
        mut record: &'a Arc<Record>,
        revision: Revision,
    ) -> Result<&'a Arc<Record>, CompactedError> {
        while record.revision > revision {
            visits::increment();
            let old = self.event(record.revision).and_then(|event| event.old.as_ref());
            record = old.ok_or(CompactedError { requested: revision, compacted: record.revision })?;
        }
        Ok(record)
    }

    /// Returns a revision to compact to so that the remaining history takes at most `bytes`: the lowest one, unless
    /// there are eviction marks. The cost is proportional to the number of events that would be dropped.
    pub fn compaction_revision_for(&self, bytes: u64) -> Revision {
        let mut left = self.history_bytes();
        let mut upto = self.compacted;
        for (revision, event) in &self.events {
            if left <= bytes {
                break;
            }
            left -= history_size(event);
            upto = *revision;
        }
        if left <= bytes { upto } else { self.revision }
    }

    /// Checks that `revision` is neither compacted nor before `evicted`, the newest evicted event that a reader needs.
    fn check_readable(&self, revision: Revision, evicted: Revision) -> Result<(), CompactedError> {
        let compacted = self.compacted.max(evicted);
        if revision < compacted {
            return Err(CompactedError { requested: revision, compacted });
        }
        Ok(())
    }

    /// Drops history up to and including `revision`, and adds the dropped events and marks to `applied`. The cost is
    /// proportional to their number, so compact often.
    pub(crate) fn compact(&mut self, revision: Revision, applied: &mut AppliedCommandEffects) {
        let revision = revision.min(self.revision);
        if revision <= self.compacted {
            return;
        }
        let events: Vec<_> = self.events.range(..=revision).map(|(_, event)| event.clone()).collect();
        for event in &events {
            self.remove_from_history(event);
        }
        applied.compacted_events.extend(events);
        applied.marks.extend(self.marks.compact(revision).into_iter().map(|topic| (topic, None)));
        self.compacted = revision;
    }
}
