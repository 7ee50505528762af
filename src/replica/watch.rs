//! Watches the changes to a set of objects, starting after a revision.
//!
//! ```text
//!   register waiter ─▶ read state    ─▶ matching events after my position? ─yes─▶ batch, position moves past it
//!         ▲                                        │ no: position moves to the state's revision
//!         └─────────── woken by the hub ◀──────────┘
//! ```
//!
//! A watcher holds only a position and a filter, not a queue. A slow watcher therefore costs nothing, and at worst
//! finds its position compacted. A watch can be resumed at its position on any member.
//!
//! **Invariant:** every matching change is returned exactly once, in order. [`StoreWatchCursor::next`] is cancel-safe,
//! because the position advances past events only when they are returned.

use std::sync::Arc;
use std::time::Duration;

use state::{ChangeEvent, CompactedError, Key, Record, Resource, Revision, State, WatchTopic};

use crate::Replica;
use crate::hub::WatchTopicSubscription;

/// Maximum number of events in one watch batch. Remaining events follow in the next batch without waiting.
pub const MAX_BATCH_EVENTS: usize = 1024;

/// Total object size, in bytes, at which a watch batch ends. It limits the memory held for a client that does not read.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// Interval at which an idle watcher advances its position, so that compaction does not overtake it.
const IDLE_ADVANCE_INTERVAL: Duration = Duration::from_secs(15);

/// Selects the objects to watch: one resource, optionally narrowed by namespace, name and node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchFilter {
    /// API group of the watched resource; empty for the core group.
    pub group: String,
    /// Plural name of the watched resource, such as `pods`.
    pub resource: String,
    /// If set, only objects in this namespace match.
    pub namespace: Option<String>,
    /// If set, only objects with this name match.
    pub name: Option<String>,
    /// If set, only objects bound to this node before or after the change match.
    pub node: Option<String>,
}

impl WatchFilter {
    /// Creates a watch filter that matches all objects of a resource.
    pub fn resource(resource: Resource<'_>) -> Self {
        Self { group: resource.group.into(), resource: resource.name.into(), ..Self::default() }
    }

    /// Creates a watch filter that matches one object.
    pub fn object(key: &Key) -> Self {
        let resource = Self::resource(Resource::of(key));
        resource.in_namespace(key.namespace.as_str()).named(key.name.as_str())
    }

    /// Narrows the watch filter to one namespace.
    pub fn in_namespace(self, namespace: impl Into<String>) -> Self {
        Self { namespace: Some(namespace.into()), ..self }
    }

    /// Narrows the watch filter to objects with this name.
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Narrows the watch filter to objects bound to this node.
    pub fn on_node(self, node: impl Into<String>) -> Self {
        Self { node: Some(node.into()), ..self }
    }

    /// Returns whether a change event passes the watch filter.
    pub fn matches(&self, event: &ChangeEvent) -> bool {
        let same = |expected: &Option<String>, is: &str| expected.as_deref().is_none_or(|expected| expected == is);
        let on_node = |record: &Option<Arc<Record>>| record.as_ref().is_some_and(|r| same(&self.node, &r.header.node));
        event.key.group == self.group
            && event.key.resource == self.resource
            && same(&self.namespace, &event.key.namespace)
            && same(&self.name, &event.key.name)
            && (on_node(&event.old) || on_node(&event.new))
    }

    /// Returns the watch topics that each contain every matching event, the narrowest first. There is at least one.
    fn topics(&self) -> Vec<WatchTopic> {
        let resource = Resource::new(&self.group, &self.resource);
        let name = self.name.iter().map(|name| WatchTopic::name(resource, name));
        let node = self.node.iter().filter(|node| !node.is_empty()).map(|node| WatchTopic::node(resource, node));
        name.chain(node).chain([WatchTopic::list(resource, self.namespace.as_deref())]).collect()
    }
}

/// A non-empty batch of change events that match a watch filter.
#[derive(Clone, Debug, PartialEq)]
pub struct WatchEventBatch {
    /// The matching change events, in revision order.
    pub events: Vec<Arc<ChangeEvent>>,
    /// Revision up to which the watch has delivered every matching event. At least the last event's revision.
    pub revision: Revision,
}

/// A cursor over the state's change history that yields the events matching a filter. Created by
/// [`Replica::watch`].
pub struct StoreWatchCursor {
    replica: Replica,
    filter: WatchFilter,
    /// The topics of `filter`, the narrowest first.
    topics: Vec<WatchTopic>,
    subscription: WatchTopicSubscription,
    position: Revision,
}

impl StoreWatchCursor {
    pub(crate) fn new(replica: Replica, filter: WatchFilter, after: Revision) -> Self {
        let topics = filter.topics();
        let subscription = replica.hub().subscribe(topics[0]);
        Self { replica, filter, topics, subscription, position: after }
    }

    /// Returns the revision up to which all matching events have been delivered. A watch can resume from it on any
    /// member.
    pub fn position(&self) -> Revision {
        self.position
    }

    /// Advances the position to the current revision if no matching event is pending, and returns the position. Used
    /// for watch bookmarks.
    pub fn advance_if_idle(&mut self) -> Revision {
        let state = self.replica.local_state();
        if self.collect_batch(&state).is_ok_and(|batch| batch.events.is_empty()) {
            self.position = self.position.max(state.revision());
        }
        self.position
    }

    /// Waits for and returns the next batch of matching events. Cancel-safe.
    ///
    /// # Errors
    /// Returns `CompactedError` if the position has been compacted, or if a matching event after it may have been
    /// evicted. The client must list again.
    pub async fn next(&mut self) -> Result<WatchEventBatch, CompactedError> {
        loop {
            let notified = self.subscription.notify().notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            let batch = self.collect_batch(&self.replica.local_state())?;
            self.position = batch.revision;
            if !batch.events.is_empty() {
                return Ok(batch);
            }
            tokio::select! {
                () = notified => {}
                () = tokio::time::sleep(IDLE_ADVANCE_INTERVAL) => {}
            }
        }
    }

    fn collect_batch(&self, state: &State) -> Result<WatchEventBatch, CompactedError> {
        state.check_complete(&self.topics, self.position)?;
        let events = state.retained_events_on(self.topics[0], self.position);
        let mut batch = WatchEventBatch { events: Vec::new(), revision: self.position.max(state.revision()) };
        let mut bytes = 0;
        for event in events.filter(|event| self.filter.matches(event)) {
            bytes += event.new.as_ref().or(event.old.as_ref()).map_or(0, |record| record.body.len());
            batch.events.push(event.clone());
            // Injected bug: end the batch early but report it as complete.
            if state::mutants::is_chosen("lost-event") && batch.events.len() == 2 {
                break;
            }
            if batch.events.len() == MAX_BATCH_EVENTS || bytes >= MAX_BATCH_BYTES {
                batch.revision = event.revision;
                break;
            }
        }
        Ok(batch)
    }
}
