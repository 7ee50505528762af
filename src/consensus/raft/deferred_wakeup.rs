//! Wakes a batching task only when the caller's thread has run out of ready tasks.
//!
//! The consensus thread has a higher priority than the threads that serve requests. If it were woken at once, it would
//! preempt them and start a batch for every one or two requests. A deferred wake-up lets the other requests that have
//! already arrived join the batch, and delays nothing on an idle thread.
//!
//! **Invariant:** the wake-up belongs to the caller's runtime, so it happens even if the caller is never polled again.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use tokio::sync::Notify;

/// A notification for one task that can be deferred until the notifying thread is idle. Cheap to clone.
#[derive(Clone, Default)]
pub struct DeferredWakeup(Arc<NotifyWaker>);

#[derive(Default)]
struct NotifyWaker(Notify);

impl Wake for NotifyWaker {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl DeferredWakeup {
    /// Notifies the task when this thread has no ready task left, or after a few dozen tasks if it stays busy. Outside
    /// a Tokio runtime it notifies at once.
    pub fn notify_when_idle(&self) {
        // The first poll of `yield_now` hands the waker to the scheduler, which does exactly that.
        let waker = Waker::from(self.0.clone());
        let _pending = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
    }

    /// Waits for a notification, or consumes one that arrived earlier. Cancel-safe.
    pub async fn notified(&self) {
        self.0.0.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_ready_tasks_run_before_the_wakeup() {
        let wakeup = DeferredWakeup::default();
        let queued = Arc::new(AtomicUsize::new(0));
        let notifier = wakeup.clone();
        let counter = queued.clone();
        tokio::spawn(async move {
            notifier.notify_when_idle();
            // This task is queued behind any task that an immediate notification would have woken.
            tokio::spawn(async move { counter.fetch_add(1, Ordering::Relaxed) });
        });
        let batcher = tokio::spawn(async move {
            wakeup.notified().await;
            queued.load(Ordering::Relaxed)
        });
        let batch = tokio::time::timeout(Duration::from_secs(1), batcher).await.expect("it is woken");
        assert_eq!(batch.expect("no panic"), 1);
    }
}
