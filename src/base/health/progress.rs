//! The age of unfinished work. It reveals a component that hangs, which neither fails nor reports a latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The unfinished work of one component. Clones share it, and any thread may use it.
///
/// An idle component proves nothing, so it should regularly do a small piece of real work.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<Work>>);

#[derive(Debug, Default)]
struct Work {
    next_id: u64,
    started: BTreeMap<u64, Instant>,
}

impl Progress {
    /// Records the start of a piece of work, which ends when the result is dropped.
    ///
    /// Work that continues after a timeout, such as a blocking call, must own the result.
    pub fn begin(&self) -> Pending {
        let mut work = self.0.lock();
        let id = work.next_id;
        work.next_id += 1;
        work.started.insert(id, Instant::now());
        Pending { progress: self.clone(), id }
    }

    /// Returns the age of the oldest unfinished work on the monotonic clock, or zero if there is none.
    pub fn age(&self) -> Duration {
        self.0.lock().started.values().next().map_or(Duration::ZERO, Instant::elapsed)
    }
}

/// A piece of unfinished work.
#[derive(Debug)]
#[must_use = "the work ends when this is dropped"]
pub struct Pending {
    progress: Progress,
    id: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.progress.0.lock().started.remove(&self.id);
    }
}
