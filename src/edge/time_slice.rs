//! Shares a worker's time between clients. The runtime takes turns between tasks, so a client with a thousand busy
//! connections or streams would otherwise get a thousand turns for each one of a visitor.
//!
//! **Invariant:** a client that has used up its slice runs again only after every other runnable task has. It is never
//! delayed while the worker has nothing else to do.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Instant;

const SLICE_NS: u64 = 4_000_000;

/// The time that the tasks of one client have used on one worker.
#[derive(Default)]
pub struct TimeSlice {
    used_ns: AtomicU64,
}

impl TimeSlice {
    /// Calls `poll` if the client has time left. Otherwise it moves the task to the end of the worker's queue.
    pub fn poll<T>(self: &Arc<Self>, cx: &mut Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        if self.used_ns.load(Relaxed) >= SLICE_NS {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let started = Instant::now();
        let polled = poll(cx);
        let elapsed_ns = started.elapsed().as_nanos() as u64;
        if self.used_ns.fetch_add(elapsed_ns, Relaxed) + elapsed_ns >= SLICE_NS {
            // A single-threaded runtime runs its tasks in order, so this follows all that are runnable now.
            let slice = self.clone();
            base::task::spawn("edge-time-slice", async move { slice.used_ns.store(0, Relaxed) });
        }
        polled
    }
}

#[tokio::test]
async fn a_visitor_waits_for_one_slice_of_a_client_with_many_tasks() {
    let busy = Arc::new(TimeSlice::default());
    let finished = Arc::new(AtomicU64::new(0));
    let tasks = Vec::from_iter((0..50).map(|_| {
        let busy = busy.clone();
        let finished = finished.clone();
        let work = move |_: &mut Context<'_>| {
            std::thread::sleep(std::time::Duration::from_nanos(SLICE_NS));
            Poll::Ready(finished.fetch_add(1, Relaxed))
        };
        tokio::spawn(std::future::poll_fn(move |cx| busy.poll(cx, &work)))
    }));

    assert_eq!(tokio::spawn(async move { finished.load(Relaxed) }).await.unwrap(), 1);
    assert_eq!(futures::future::try_join_all(tasks).await.unwrap(), Vec::from_iter(0..50));
}
