//! What is currently wrong with a role. Components raise and clear problems, and the status reads them.
//! A component that hangs can raise nothing, so [`Registry::watch`] does it from the age of its unfinished work.
//!
//! **Invariant:** the registry touches neither disk nor network, so it works when they do not.

mod gauge;
mod progress;
mod watcher;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use problem::Problem;
use tokio::sync::watch;

pub use progress::{Pending, Progress};
pub use watcher::Stall;

/// The checks of a role, as an enum. Each raises and clears its own problems.
pub trait Kind: Copy + Ord + Send + Sync + 'static {
    /// The kind that [`crate::task`] raises when a task fails.
    const TASK: Self;
}

/// The problems that are raised at one moment, ordered by kind and subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conditions<K>(BTreeMap<(K, Arc<str>), Problem>);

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

    /// Returns all problems. A kind occurs once for each of its subjects.
    pub fn iter(&self) -> impl Iterator<Item = (K, &Problem)> {
        self.0.iter().map(|((kind, _), problem)| (*kind, problem))
    }

    /// Returns the problems of `kind`, one for each subject.
    pub fn of(&self, kind: K) -> impl Iterator<Item = &Problem> {
        self.iter().filter(move |(other, _)| *other == kind).map(|(_, problem)| problem)
    }

    /// Returns the problems of `subject`, one for each kind.
    pub fn about(&self, subject: &str) -> impl Iterator<Item = &Problem> {
        self.0.iter().filter(move |((_, other), _)| &**other == subject).map(|(_, problem)| problem)
    }

    /// Returns the first of the most severe problems of `kind`.
    pub fn get(&self, kind: K) -> Option<&Problem> {
        self.of(kind).min_by_key(|problem| Reverse(problem.severity))
    }
}

/// A handle to the problems of one role. Clones share them.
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
    /// Returns a handle that raises and clears only the problems of `subject`, such as one task or one file.
    #[must_use]
    pub fn about(&self, subject: &str) -> Self {
        Self { subject: subject.into(), ..self.clone() }
    }

    /// Raises a problem, or replaces it. Its `since` defaults to the time from which its code has been raised.
    ///
    /// Repeating a call notifies nobody. A new message may cause a write and an Event, so it must not contain a counter
    /// or a time. It should not name this machine, because the status groups equal messages.
    pub fn raise(&self, kind: K, mut problem: Problem) {
        self.conditions.send_if_modified(|raised| {
            let key = (kind, self.subject.clone());
            let previous = raised.0.get(&key).filter(|previous| previous.code == problem.code);
            problem.since = problem.since.or(previous.map_or_else(unix_now, |previous| previous.since));
            let is_changed = previous != Some(&problem);
            raised.0.insert(key, problem);
            is_changed
        });
    }

    /// Clears a problem if it is raised.
    pub fn clear(&self, kind: K) {
        self.conditions.send_if_modified(|raised| raised.0.remove(&(kind, self.subject.clone())).is_some());
    }

    /// Returns the current problems of all subjects.
    pub fn current(&self) -> Conditions<K> {
        self.conditions.borrow().clone()
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<Conditions<K>> {
        self.conditions.subscribe()
    }
}

/// Returns the time in Unix seconds, or `None` if the clock is before 1970.
fn unix_now() -> Option<i64> {
    i64::try_from(UNIX_EPOCH.elapsed().ok()?.as_secs()).ok()
}

/// For a process whose only problems are failed tasks.
impl Kind for () {
    const TASK: Self = ();
}

#[cfg(test)]
mod tests {
    use problem::Code;

    use super::*;

    fn fault(code: Code) -> Problem {
        Problem::new(code, "a fault", "Repair it")
    }

    #[test]
    fn subjects_are_raised_and_cleared_independently() {
        let health = Registry::default();
        let worst = || health.current().get(()).map(|problem| problem.code);

        health.about("a").raise((), fault(Code::DiskSlow));
        health.about("b").raise((), fault(Code::DiskFull));
        assert_eq!(worst(), Some(Code::DiskFull));

        health.about("b").clear(());
        assert_eq!(worst(), Some(Code::DiskSlow));
    }

    #[test]
    fn only_a_change_notifies_and_only_a_new_code_has_a_new_start() {
        let health = Registry::default();
        let since = || health.current().get(()).unwrap().since;
        health.raise((), fault(Code::DiskFull).since(7));
        let changes = health.subscribe();

        health.raise((), fault(Code::DiskFull));
        health.about("other").clear(());
        assert!(!changes.has_changed().unwrap());

        health.raise((), Problem::new(Code::DiskFull, "another message", "Repair it"));
        assert!(changes.has_changed().unwrap());
        assert_eq!(since(), Some(7));

        health.raise((), fault(Code::DiskFailed));
        assert!(since() > Some(7));
    }
}
