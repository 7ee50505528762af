//! The leader's task that stores the statuses of Gateway API objects, from the compilation that feeds the nodes.
//!
//! **Invariant:** an object stays queued until a comparison finds nothing to write, whatever has become of its writes.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use base::task;
use control::WriteBatch;
use control::object::quarantine;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use replica::Term;
use state::Key;
use tokio::sync::watch;
use tokio::time::Instant;

use super::desired_status::DesiredStatus;
use super::results::FeedResults;
use crate::leader::{DeferringWriter, LeaderContext, catch_panic};

const COMPONENT: &str = "gateway-status";
/// Maximum number of objects that one round compares.
const MAX_ROUND_OBJECTS: usize = 64;
/// Pause after a round with writes. It limits the cost of a conflict with another writer of the same status.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Interval at which the objects whose writes have had no effect are compared again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The objects whose stored status may differ from the desired one.
#[derive(Default)]
struct Queue {
    statuses: OrdMap<Key, DesiredStatus>,
    ready: BTreeSet<Key>,
    /// The objects whose last comparison has caused a write.
    written: BTreeSet<Key>,
    /// The last object that was taken. Rounds continue after it, so that busy objects starve no others.
    cursor: Key,
}

impl Queue {
    fn update(&mut self, statuses: OrdMap<Key, DesiredStatus>) {
        for change in self.statuses.diff(&statuses) {
            if let DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } = change {
                self.written.remove(key);
                self.ready.insert(key.clone());
            }
        }
        self.statuses = statuses;
    }

    fn pop(&mut self) -> Option<Key> {
        let later = self.ready.range((Bound::Excluded(&self.cursor), Bound::Unbounded)).next();
        self.cursor = later.or(self.ready.first())?.clone();
        self.ready.take(&self.cursor)
    }

    /// Compares the next objects, and returns their writes. After a panic, an object waits for its next change.
    fn reconcile(&mut self, leader: &LeaderContext) -> Vec<WriteBatch> {
        let state = leader.replica.local_state();
        let cx = leader.context();
        let mut writes = Vec::new();
        for _ in 0..MAX_ROUND_OBJECTS {
            let Some(key) = self.pop() else { break };
            let Some(status) = self.statuses.get(&key) else { continue };

            let _scope = quarantine::suspect_at(&state, &key).enter();
            if let Some(Some(write)) = catch_panic("network", &key, || status.write(&state, &key, &cx)) {
                writes.push(write);
                self.written.insert(key);
            }
        }
        writes
    }
}

/// Writes the statuses in `results` until the future is dropped or the compiler has stopped.
pub async fn run(mut results: watch::Receiver<FeedResults>, leader: LeaderContext, term: Term) {
    let writer = DeferringWriter::new(&leader, term, COMPONENT);
    let mut queue = Queue::default();
    let mut retry_at = Instant::now();
    loop {
        if retry_at <= Instant::now() {
            queue.ready.append(&mut queue.written);
            retry_at = Instant::now() + RETRY_INTERVAL;
        }

        let statuses = results.borrow_and_update().statuses.clone();
        let leader = leader.clone();
        let round = task::blocking(move || {
            queue.update(statuses);
            (queue.reconcile(&leader), queue)
        });
        let (writes, rest) = round.await;
        queue = rest;

        if !writes.is_empty() {
            if let Some(error) = writer.write_all(writes).await.into_iter().find_map(Result::err) {
                tracing::warn!(%error, "failed to write the status of a Gateway API object; will retry");
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        if queue.ready.is_empty() {
            tokio::select! {
                changed = results.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(retry_at), if !queue.written.is_empty() => {}
            }
        }
    }
}
