//! Reads of the change history: events after a revision, and objects as of a past revision.
//!
//! An event holds the previous version of its object. The version at a past revision is therefore the `old` of the
//! key's first event after that revision, or the current version if there is no such event.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::index::history_size;
use crate::{ChangeEvent, CompactedError, Key, Record, Revision, State, WatchTopic, visits};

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
        let topic = WatchTopic::name(&key.group, &key.resource, &key.name);
        let mut later = self.events_on(topic, revision)?;
        Ok(match later.find(|event| event.key == *key) {
            Some(event) => event.old.clone(),
            None => self.get(key).cloned(),
        })
    }

    /// Lists a resource's objects as they were at `revision`, in key order. A future revision yields the current list.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn list_at<'a>(
        &'a self,
        group: &str,
        resource: &str,
        namespace: Option<&str>,
        revision: Revision,
    ) -> Result<Vec<(&'a Key, &'a Arc<Record>)>, CompactedError> {
        let topic = match namespace {
            Some(namespace) if !namespace.is_empty() => WatchTopic::namespace(group, resource, namespace),
            _ => WatchTopic::resource(group, resource),
        };
        let mut past_versions: BTreeMap<&Key, Option<&Arc<Record>>> = BTreeMap::new();
        for event in self.events_on(topic, revision)? {
            let key = &event.key;
            let in_namespace = namespace.is_none_or(|namespace| key.namespace == namespace);
            if in_namespace && key.group == group && key.resource == resource {
                past_versions.entry(key).or_insert(event.old.as_ref());
            }
        }
        let mut list: Vec<_> =
            self.list(group, resource, namespace).filter(|(key, _)| !past_versions.contains_key(key)).collect();
        if !past_versions.is_empty() {
            let old = past_versions.into_iter().filter_map(|(key, record)| Some((key, record?)));
            list.extend(old);
            list.sort_unstable_by_key(|(key, _)| *key);
        }
        Ok(list)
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
