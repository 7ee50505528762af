//! What is currently wrong with a role. Components raise and clear conditions, and the status reads them.
//! A component that hangs can raise nothing, so [`Registry::watch`] does it from the age of its unfinished work.
//!
//! **Invariant:** the registry touches neither disk nor network, so it works when they do not.

mod gauge;
mod progress;
mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

pub use progress::{Pending, Progress};
pub use watcher::Stall;

/// Longer messages are truncated, because they are copied into API objects.
const MAX_MESSAGE_BYTES: usize = 1000;

/// The kinds of condition that a role has, as an enum.
pub trait Kind: Copy + Ord + Send + Sync + 'static {
    /// The kind that [`crate::task`] raises when a task fails.
    const TASK: Self;
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The cause in CamelCase.
    pub reason: &'static str,
    /// A description of the cause and of how to fix it, of at most 1000 bytes.
    pub message: String,
}

impl Condition {
    fn new(reason: &'static str, mut message: String) -> Self {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Self { reason, message }
    }
}

/// The conditions that are raised at one moment, ordered by kind and subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conditions<K>(BTreeMap<(K, Arc<str>), Condition>);

impl<K> Default for Conditions<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Kind> Conditions<K> {
    /// Returns whether nothing is wrong.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all conditions. A kind occurs once for each of its subjects.
    pub fn iter(&self) -> impl Iterator<Item = (K, &Condition)> {
        self.0.iter().map(|((kind, _), condition)| (*kind, condition))
    }

    /// Returns the conditions of `kind`, one for each subject.
    pub fn of(&self, kind: K) -> impl Iterator<Item = &Condition> {
        self.iter().filter(move |(other, _)| *other == kind).map(|(_, condition)| condition)
    }

    /// Returns the conditions of `kind` as one: the first reason, and the messages joined by `; `.
    pub fn get(&self, kind: K) -> Option<Condition> {
        let reason = self.of(kind).next()?.reason;
        let messages: Vec<&str> = self.of(kind).map(|condition| condition.message.as_str()).collect();
        Some(Condition::new(reason, messages.join("; ")))
    }
}

/// A handle to the conditions of one role. Clones share them.
#[derive(Clone, Debug)]
pub struct Registry<K> {
    conditions: watch::Sender<Conditions<K>>,
    watched: watcher::Watched<K>,
    subject: Arc<str>,
}

impl<K> Default for Registry<K> {
    fn default() -> Self {
        Self { conditions: watch::Sender::default(), watched: Arc::default(), subject: Arc::default() }
    }
}

impl<K: Kind> Registry<K> {
    /// Returns a handle that raises and clears only the conditions of `subject`, such as one task or one file.
    #[must_use]
    pub fn about(&self, subject: &str) -> Self {
        Self { subject: subject.into(), ..self.clone() }
    }

    /// Raises a condition, or replaces it.
    ///
    /// Repeating a call notifies nobody. A new message may cause a write and an Event, so it must not contain a counter
    /// or a time. It should not name this machine, because the status groups equal messages.
    pub fn raise(&self, kind: K, reason: &'static str, message: impl Into<String>) {
        let condition = Condition::new(reason, message.into());
        self.conditions.send_if_modified(|raised| {
            let previous = raised.0.insert((kind, self.subject.clone()), condition.clone());
            previous != Some(condition)
        });
    }

    /// Clears a condition if it is raised.
    pub fn clear(&self, kind: K) {
        self.conditions.send_if_modified(|raised| raised.0.remove(&(kind, self.subject.clone())).is_some());
    }

    /// Returns the current conditions of all subjects.
    pub fn current(&self) -> Conditions<K> {
        self.conditions.borrow().clone()
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<Conditions<K>> {
        self.conditions.subscribe()
    }
}

/// For a process whose only conditions are failed tasks.
impl Kind for () {
    const TASK: Self = ();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_are_raised_and_cleared_independently() {
        let health = Registry::default();
        let message = || health.current().get(()).map(|condition| condition.message);

        health.about("a").raise((), "Invalid", "a is invalid");
        health.about("b").raise((), "Missing", "b is missing");
        assert_eq!(message().as_deref(), Some("a is invalid; b is missing"));

        health.about("a").clear(());
        assert_eq!(message().as_deref(), Some("b is missing"));
    }

    #[test]
    fn only_a_change_notifies() {
        let health = Registry::default();
        health.raise((), "Full", "the disk is full");
        let changes = health.subscribe();

        health.raise((), "Full", "the disk is full");
        health.about("other").clear(());
        assert!(!changes.has_changed().unwrap());

        health.raise((), "Full", "€".repeat(MAX_MESSAGE_BYTES));
        assert!(changes.has_changed().unwrap());
        assert_eq!(health.current().get(()).unwrap().message.len(), 999);
    }
}
