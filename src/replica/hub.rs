//! Wakes the watchers that an applied change concerns.
//!
//! A watcher waits on the narrowest topic that covers its filter, and a publisher wakes only the topics of its events.
//! Nothing is queued: a woken watcher reads the events after its own position from the state.
//!
//! **Invariant:** no wake-up is lost. A watcher registers before it reads the state, and a publisher stores the state
//! before it wakes watchers.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use state::{ChangeEvent, WatchTopic};
use tokio::sync::Notify;

/// The number of subscribers and the shared notifier of each watch topic.
type TopicSubscribers = HashMap<WatchTopic, (usize, Arc<Notify>)>;

/// Notifies a member's watchers when events of their topic are applied.
#[derive(Clone, Debug, Default)]
pub struct WatchNotificationHub(Arc<Mutex<TopicSubscribers>>);

impl WatchNotificationHub {
    /// Creates a watch hub without subscribers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wakes the watchers of these events. Call it after publishing the state that contains them.
    pub fn publish(&self, events: &[Arc<ChangeEvent>]) {
        if events.is_empty() {
            return;
        }
        let mut woken = HashSet::new();
        let topics = self.topics();
        if topics.is_empty() {
            return;
        }
        for topic in events.iter().flat_map(|event| event.topics()) {
            if let Some((_, notify)) = topics.get(&topic).filter(|_| woken.insert(topic)) {
                notify.notify_waiters();
            }
        }
    }

    /// Wakes every watcher. Call it after replacing the whole state, for example from a snapshot.
    pub fn publish_all(&self) {
        self.topics().values().for_each(|(_, notify)| notify.notify_waiters());
    }

    pub(crate) fn subscribe(&self, topic: WatchTopic) -> WatchTopicSubscription {
        let mut topics = self.topics();
        let (waiting, notify) = topics.entry(topic).or_default();
        *waiting += 1;
        WatchTopicSubscription { hub: self.clone(), topic, notify: notify.clone() }
    }

    /// Returns the number of topics that have at least one subscriber.
    #[cfg(test)]
    pub(crate) fn subscribed_topics(&self) -> usize {
        self.topics().len()
    }

    fn topics(&self) -> MutexGuard<'_, TopicSubscribers> {
        self.0.lock()
    }
}

/// A watcher's registration for one topic of the watch hub. Dropping it unsubscribes.
#[derive(Debug)]
pub(crate) struct WatchTopicSubscription {
    hub: WatchNotificationHub,
    topic: WatchTopic,
    notify: Arc<Notify>,
}

impl WatchTopicSubscription {
    pub(crate) fn notify(&self) -> &Notify {
        &self.notify
    }
}

impl Drop for WatchTopicSubscription {
    fn drop(&mut self) {
        let mut topics = self.hub.topics();
        if let Entry::Occupied(mut entry) = topics.entry(self.topic) {
            entry.get_mut().0 -= 1;
            if entry.get().0 == 0 {
                entry.remove();
            }
        }
    }
}
