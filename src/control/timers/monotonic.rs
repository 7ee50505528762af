//! Measures the time since stored timestamps on the monotonic clock, so that a step of the wall clock neither hastens
//! nor postpones an eviction.
//!
//! A timestamp is compared with the wall clock once, when this master first reads it. One that is in the future counts
//! from that moment.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use state::Key;

use crate::ReconcileContext;

/// The start of each timer on the monotonic clock in milliseconds, by object UID and stored timestamp.
type Starts = BTreeMap<(String, i64), i64>;

/// The running timers of all reconciled keys, with a reading of the monotonic clock. Clones share the timers.
#[derive(Clone, Debug, Default)]
pub struct TimerStore {
    starts: Arc<Mutex<BTreeMap<Key, Starts>>>,
    monotonic_ms: i64,
}

impl TimerStore {
    /// Returns the same timers at a reading of the monotonic clock, in milliseconds since any fixed time.
    pub fn at(&self, monotonic_ms: i64) -> Self {
        Self { starts: self.starts.clone(), monotonic_ms }
    }
}

/// The timers of one key during a reconcile. Without a [`TimerStore`], timestamps are taken as they are.
pub(crate) struct Timers {
    store: Option<TimerStore>,
    now_ms: i64,
    previous: Starts,
    used: Starts,
}

impl Timers {
    /// Returns the timers that the last reconcile of `key` saved.
    pub(crate) fn load(key: &Key, cx: &ReconcileContext) -> Self {
        let previous = cx.timers.as_ref().and_then(|store| store.starts.lock().get(key).cloned());
        Self {
            store: cx.timers.clone(),
            now_ms: cx.now_ms(),
            previous: previous.unwrap_or_default(),
            used: Starts::new(),
        }
    }

    /// Returns a timestamp of the object `uid` in Unix milliseconds, corrected for later steps of the wall clock.
    pub(crate) fn corrected_ms(&mut self, uid: &str, stored_ms: i64) -> i64 {
        let age_ms = self.now_ms.saturating_sub(stored_ms).max(0);
        self.start_ms(uid, stored_ms, age_ms)
    }

    /// Returns when this master first read a timestamp, in Unix milliseconds. Use it for one from a node's clock.
    pub(crate) fn first_seen_ms(&mut self, uid: &str, stored_ms: i64) -> i64 {
        self.start_ms(&format!("{uid}/seen"), stored_ms, 0)
    }

    fn start_ms(&mut self, name: &str, stored_ms: i64, initial_age_ms: i64) -> i64 {
        let Some(store) = &self.store else { return stored_ms };
        let id = (name.to_owned(), stored_ms);
        let start_ms = self.previous.get(&id).copied().unwrap_or(store.monotonic_ms.saturating_sub(initial_age_ms));
        self.used.insert(id, start_ms);

        let age_ms = store.monotonic_ms.saturating_sub(start_ms);
        self.now_ms.saturating_sub(age_ms)
    }

    /// Also keeps the timers that were not used, for a reconcile that ends early.
    pub(crate) fn keep_all(&mut self) {
        self.used.extend(self.previous.clone());
    }

    /// Saves the timers that were used, and drops the others of `key`.
    pub(crate) fn save(self, key: &Key) {
        let Some(store) = self.store else { return };
        let mut starts = store.starts.lock();
        if self.used.is_empty() {
            starts.remove(key);
        } else {
            starts.insert(key.clone(), self.used);
        }
    }
}
