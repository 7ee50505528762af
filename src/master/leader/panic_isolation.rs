//! Isolates panics and slow work in the leader's controllers, so that they do not affect other objects, loops or tasks.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use base::{backoff, task};
use control::object::{event, record};
use control::{ReconcileContext, WriteBatch};
use state::{Key, State};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

/// Initial delay before an object that caused a panic is retried.
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// Returns the result of `decide`, or `None` after a panic, which is logged with the item and counted.
pub fn catch_panic<T>(component: &'static str, item: impl std::fmt::Display, decide: impl FnOnce() -> T) -> Option<T> {
    let result = catch_unwind(AssertUnwindSafe(decide)).ok();
    if result.is_none() {
        task::report_panic(component, &item.to_string());
    }
    result
}

/// Returns the intent to record a Warning Event for an object that made `source` panic. Returns `None` if the Event
/// exists or the object does not.
pub fn panic_event(state: &State, key: &Key, source: &'static str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    // An Event about an Event could cause the same panic in an endless loop.
    let current = state.get(key).filter(|_| key.resource != "events")?;
    let message = "An internal error occurred while this object was processed, and it will be retried. This is a bug \
                   in hactl; the log of the leading master has the details";
    let event = || event::warn_once(state, &record::parse(current).ok()?, (source, "InternalError"), message, cx);
    catch_panic("leader", key, event).flatten()
}

/// The objects that recently caused a panic, each with an exponential back-off.
#[derive(Default)]
pub struct PanicBackoff(BTreeMap<Key, PanicRetrySchedule>);

struct PanicRetrySchedule {
    at: Instant,
    failures: u32,
}

impl PanicBackoff {
    /// Records a panic, and doubles the object's delay.
    pub fn record(&mut self, key: Key, now: Instant) {
        self.0.retain(|_, retry| now < retry.at + MAX_BACKOFF);
        let failures = self.0.get(&key).map_or(1, |retry| retry.failures.saturating_add(1));
        let delay = backoff::delay_after(failures, INITIAL_BACKOFF, MAX_BACKOFF);
        self.0.insert(key, PanicRetrySchedule { at: now + delay, failures });
    }

    /// Returns whether the object is still in back-off.
    pub fn is_waiting(&self, key: &Key, now: Instant) -> bool {
        self.0.get(key).is_some_and(|retry| now < retry.at)
    }

    /// Returns the objects that are still in back-off, each with the time of its retry.
    pub fn waiting(&self, now: Instant) -> impl Iterator<Item = (&Key, Instant)> {
        self.0.iter().map(|(key, retry)| (key, retry.at)).filter(move |(_, at)| now < *at)
    }
}

/// Returns whether the runtime is multi-threaded. The simulation stays on one thread in order to be deterministic.
fn has_threads() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
}

/// Runs work that may be slow, after this thread's other tasks, such as node heartbeats, have moved to another thread.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if has_threads() { tokio::task::block_in_place(work) } else { work() }
}

/// Runs a future whose polls may be slow, each of them like the work of [`block_in_place`].
pub async fn poll_in_place<F: Future>(future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|context| block_in_place(|| future.as_mut().poll(context))).await
}

/// Runs work that may be slow on a blocking thread, so that the calling task can continue. A panic is propagated to the
/// caller.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if !has_threads() {
        tokio::task::yield_now().await;
        return work();
    }
    task::blocking(work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_delay_doubles_with_each_panic_of_the_same_object() {
        let mut backoff = PanicBackoff::default();
        let key = Key::node("a");
        let mut now = Instant::now();
        for seconds in [10, 20, 40, 80, 160, 320, 600, 600] {
            backoff.record(key.clone(), now);
            assert!(backoff.is_waiting(&key, now) && !backoff.is_waiting(&Key::node("b"), now));
            assert_eq!(Vec::from_iter(backoff.waiting(now)), [(&key, now + Duration::from_secs(seconds))]);
            now += Duration::from_secs(seconds);
            assert!(!backoff.is_waiting(&key, now));
        }
    }
}
