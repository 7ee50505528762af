//! Reads of the change history: events after a revision, and objects as of a past revision.
//!
//! An event holds the previous version of its object, and a version's revision names the event that wrote it. The
//! versions of an object therefore form a chain, which starts at the current version or at an entry of the deletion
//! index. A read at a past revision follows only the chains of the keys that it passes.

use std::ops::Bound;
use std::sync::Arc;

use crate::key::SharedKey;
use crate::replace::history_size;
use crate::{ChangeEvent, CompactedError, Key, Record, Resource, Revision, State, WatchTopic, visits};

impl State {
    /// Iterates over the change events after `revision`, in order.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn events_after(&self, revision: Revision) -> Result<impl Iterator<Item = &Arc<ChangeEvent>>, CompactedError> {
        self.check_not_compacted(revision)?;
        Ok(self.events.range((Bound::Excluded(revision), Bound::Unbounded)).map(|(_, event)| event))
    }

    /// Iterates over a topic's change events after `revision`, in order, without visiting other topics. Topics can
    /// collide, so the caller must still filter the events.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn events_on(
        &self,
        topic: WatchTopic,
        revision: Revision,
    ) -> Result<impl Iterator<Item = &Arc<ChangeEvent>>, CompactedError> {
        self.check_not_compacted(revision)?;
        let range = (Bound::Excluded((topic, revision)), Bound::Included((topic, Revision::MAX)));
        Ok(self
            .topics
            .range(range)
            .inspect(|_| visits::increment())
            .filter_map(|(_, revision)| self.events.get(revision)))
    }

    /// Returns the object as it was at `revision`.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn get_at(&self, key: &Key, revision: Revision) -> Result<Option<Arc<Record>>, CompactedError> {
        let topic = WatchTopic::name(Resource::of(key), &key.name);
        let mut later = self.events_on(topic, revision)?;
        Ok(match later.find(|event| event.key == *key) {
            Some(event) => event.old.clone(),
            None => self.get(key).cloned(),
        })
    }

    /// Iterates like [`list_after`](Self::list_after) over the objects as they were at `revision`. A future revision
    /// yields the current objects. The cost depends only on the range of keys that the caller consumes: on its objects,
    /// their changes since `revision`, and its deletions that have not been compacted.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn list_at<'a>(
        &'a self,
        resource: Resource<'_>,
        namespace: Option<&str>,
        after: Option<&Key>,
        revision: Revision,
    ) -> Result<impl Iterator<Item = (&'a Key, &'a Arc<Record>)> + use<'a>, CompactedError> {
        self.check_not_compacted(revision)?;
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
                if let Some(record) = newest.and_then(|newest| self.version_at(newest, revision)) {
                    return Some((key, record));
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

    /// Follows an object's versions from `record` back to `revision`. Returns `None` if it was created later.
    fn version_at<'a>(&'a self, mut record: &'a Arc<Record>, revision: Revision) -> Option<&'a Arc<Record>> {
        if record.created > revision {
            return None;
        }
        while record.revision > revision {
            visits::increment();
            record = self.events.get(&record.revision)?.old.as_ref()?;
        }
        Some(record)
    }

    /// Returns the lowest revision to compact to so that the remaining history takes at most `bytes`. The cost is
    /// proportional to the number of events that would be dropped.
    pub fn compaction_revision_for(&self, bytes: u64) -> Revision {
        let mut left = self.history_bytes;
        let mut upto = self.compacted;
        for (revision, event) in &self.events {
            if left <= bytes {
                break;
            }
            left -= history_size(event);
            upto = *revision;
        }
        upto
    }

    fn check_not_compacted(&self, revision: Revision) -> Result<(), CompactedError> {
        if revision < self.compacted {
            return Err(CompactedError { requested: revision, compacted: self.compacted });
        }
        Ok(())
    }

    /// Drops history up to and including `revision` and returns the dropped events. The cost is proportional to their
    /// number, so compact often.
    pub(crate) fn compact(&mut self, revision: Revision) -> Vec<Arc<ChangeEvent>> {
        let revision = revision.min(self.revision);
        if revision <= self.compacted {
            return Vec::new();
        }
        let compacted_events: Vec<_> = self.events.range(..=revision).map(|(_, event)| event.clone()).collect();
        for event in &compacted_events {
            self.remove_from_history(event);
        }
        self.compacted = revision;
        compacted_events
    }
}
