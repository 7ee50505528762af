//! The worker pool for large requests: it keeps decoding, patching, validating and encoding of large objects off the
//! async threads that serve node heartbeats and small requests.
//!
//! ```text
//! small ─▶ runs where it is, without a lock
//! large ─▶ bytes in progress (per user, in total) ─▶ a worker (per user, in total) for each stretch between two awaits
//! ```
//!
//! A worker is a permit to call [`tokio::task::block_in_place`], which hands the thread's other tasks to another
//! thread. The work therefore borrows from its request, and a panic unwinds into the request. On a single-threaded
//! runtime (tests and the simulation) the permits apply, but the work stays on that thread.
//!
//! **Invariant:** one user occupies at most half of the workers and [`MAX_USER_BYTES`]. The queues are first in, first
//! out, and bounded by the inflight limits, because every waiter is an admitted request.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use state::Record;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::response::status::{Result, StatusError};

/// Maximum input size that is processed on the async thread, in bytes. Larger work runs on the worker pool.
pub const MAX_INLINE_BYTES: usize = 32 << 10;
/// The input that counts as one unit of Tokio's cooperative budget, in bytes. A task yields after 128 units.
const BUDGET_UNIT_BYTES: usize = 1 << 10;
/// The cost of compiling the schemas of a CustomResourceDefinition, as bytes of input.
pub const SCHEMA_COMPILE_BYTES: usize = 4 * MAX_INLINE_BYTES;
/// Maximum total input of one user's large requests in progress, in bytes. Parsed JSON takes up to 50 times the size of
/// its text.
pub const MAX_USER_BYTES: usize = 4 << 20;
/// The least that a call of a conversion webhook is charged, in bytes. A user thus has at most 16 per resource.
const MIN_CONVERSION_BYTES: usize = MAX_USER_BYTES / 16;
/// The pool has one worker per CPU core, but at least `MIN_WORKERS` and at most `MAX_WORKERS`.
const MIN_WORKERS: usize = 2;
const MAX_WORKERS: usize = 16;
/// A request that cannot start within this time is rejected with 429.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the size of a stored object in bytes.
pub fn record_bytes(record: &Record) -> usize {
    record.body.len() + record.managed_fields.len()
}

/// Limits the threads and input bytes that large API requests use, per user and in total.
pub struct WorkerPool {
    total: Capacity,
    workers_per_user: usize,
    users: Mutex<HashMap<String, Weak<Capacity>>>,
}

struct Capacity {
    workers: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    conversion_bytes: Arc<Semaphore>,
}

impl Capacity {
    fn new(workers: usize, bytes: usize) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self { workers: semaphore(workers), bytes: semaphore(bytes), conversion_bytes: semaphore(bytes) }
    }
}

/// A permit for part of one user's worker capacity and of the total capacity, released on drop.
pub struct WorkerPermit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
    _user: Arc<Capacity>,
}

impl WorkerPool {
    /// Creates a pool with a worker for each core, whose requests may have `total_bytes` of input together.
    pub fn per_core(total_bytes: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(MIN_WORKERS, usize::from);
        Self::new(cores.clamp(MIN_WORKERS, MAX_WORKERS), total_bytes.max(MAX_USER_BYTES))
    }

    fn new(workers: usize, total_bytes: usize) -> Self {
        Self { total: Capacity::new(workers, total_bytes), workers_per_user: workers / 2, users: Mutex::default() }
    }

    fn capacity_of(&self, user: &str) -> Arc<Capacity> {
        let mut users = self.users.lock();
        if let Some(capacity) = users.get(user).and_then(Weak::upgrade) {
            return capacity;
        }
        users.retain(|_, capacity| capacity.strong_count() > 0);
        let capacity = Arc::new(Capacity::new(self.workers_per_user, MAX_USER_BYTES));
        users.insert(user.to_owned(), Arc::downgrade(&capacity));
        capacity
    }

    async fn acquire(&self, user: &str, resource: fn(&Capacity) -> &Arc<Semaphore>, amount: u32) -> WorkerPermit {
        let user = self.capacity_of(user);
        // Acquiring fails only on a closed semaphore, and these are never closed.
        let own = resource(&user).clone().acquire_many_owned(amount).await.ok();
        let shared = resource(&self.total).clone().acquire_many_owned(amount).await.ok();
        WorkerPermit { _permits: [own, shared], _user: user }
    }
}

/// One request's handle on the worker pool for large requests. Clones share their state.
#[derive(Clone)]
pub struct WorkerHandle(Arc<WorkerHandleState>);

struct WorkerHandleState {
    pool: Arc<WorkerPool>,
    user: String,
    /// Whether [`WorkerHandle::drive`] polls the request on the pool.
    is_large: AtomicBool,
    bytes: Mutex<Option<WorkerPermit>>,
}

impl WorkerHandle {
    /// Creates the handle for one request. `user` is the key by which the pool is shared fairly.
    pub fn new(pool: Arc<WorkerPool>, user: &str) -> Self {
        let is_large = AtomicBool::new(false);
        let bytes = Mutex::default();
        Self(Arc::new(WorkerHandleState { pool, user: user.to_owned(), is_large, bytes }))
    }

    /// Runs a request: in place at first, and on the pool once it has called [`WorkerHandle::reserve`] with
    /// a large size.
    pub async fn drive<T>(&self, request: impl Future<Output = T>) -> T {
        let mut request = std::pin::pin!(request);
        loop {
            let polled = if self.is_large() {
                let _worker = self.worker().await;
                std::future::poll_fn(|cx| Poll::Ready(off_thread(|| request.as_mut().poll(cx)))).await
            } else {
                std::future::poll_fn(|cx| Poll::Ready(request.as_mut().poll(cx))).await
            };
            if let Poll::Ready(output) = polled {
                self.0.is_large.store(false, Ordering::Relaxed);
                self.set_bytes(None);
                return output;
            }
            // The request has registered this task's waker.
            suspend(false).await;
        }
    }

    /// Declares that the rest of the request works on `bytes` of input, and moves it to the pool if that is large.
    /// The request must not wait for its client or for a pod afterwards. Only the first large size counts.
    ///
    /// # Errors
    /// 429 when earlier large requests do not free enough capacity within [`QUEUE_TIMEOUT`].
    pub async fn reserve(&self, bytes: usize) -> Result<()> {
        if bytes <= MAX_INLINE_BYTES || self.is_large() {
            return Ok(());
        }
        let permit = self.0.pool.acquire(&self.0.user, |capacity| &capacity.bytes, bytes.min(MAX_USER_BYTES) as u32);
        let permit = tokio::time::timeout(QUEUE_TIMEOUT, permit).await.map_err(|_| {
            StatusError::too_many_requests("too many large requests are in progress, please try again later")
        })?;
        self.set_bytes(Some(permit));
        self.0.is_large.store(true, Ordering::Relaxed);
        suspend(true).await;
        Ok(())
    }

    /// Runs one step that works on `bytes` of input and keeps little of it, on the pool if that is large.
    /// The caller must keep polling the future or drop it, because a worker is granted to it while it waits.
    pub async fn run<T>(&self, bytes: usize, step: impl FnOnce() -> T) -> T {
        // A large request is on a worker already, and would wait for itself.
        if bytes <= MAX_INLINE_BYTES || self.is_large() {
            return step();
        }
        let _worker = self.worker().await;
        off_thread(step)
    }

    /// Like [`Self::run`], for one of many consecutive steps. Those that run in place let other tasks have a turn
    /// whenever their `bytes` add up to 128 KiB.
    pub async fn run_batch<T>(&self, bytes: usize, step: impl FnOnce() -> T) -> T {
        if bytes <= MAX_INLINE_BYTES && !self.is_large() {
            for _ in 0..bytes.div_ceil(BUDGET_UNIT_BYTES) {
                tokio::task::coop::consume_budget().await;
            }
        }
        self.run(bytes, step).await
    }

    /// Like [`Self::run`], for a step that waits in between, such as for a webhook. It holds no worker while it waits.
    pub async fn run_future<T>(&self, bytes: usize, step: impl Future<Output = T>) -> T {
        if bytes <= MAX_INLINE_BYTES { step.await } else { self.run_on_pool(step).await }
    }

    /// Reserves memory for `bytes` of objects of one custom resource that wait for its conversion webhook, until the
    /// result is dropped. The budget is apart from that of large requests, so that a slow webhook does not delay them.
    ///
    /// # Errors
    /// 429 when earlier conversions do not free enough capacity within [`QUEUE_TIMEOUT`].
    pub async fn reserve_conversion(&self, resource: &str, bytes: usize) -> Result<WorkerPermit> {
        let share = format!("{resource} {}", self.0.user);
        let bytes = bytes.clamp(MIN_CONVERSION_BYTES, MAX_USER_BYTES);
        let permit = self.0.pool.acquire(&share, |capacity| &capacity.conversion_bytes, bytes as u32);
        tokio::time::timeout(QUEUE_TIMEOUT, permit)
            .await
            .map_err(|_| StatusError::too_many_requests("too many conversions are in progress, please try again later"))
    }

    /// Runs a part of the request whose cost does not follow from its size, such as the expressions of admission
    /// policies, on the pool. It occupies a worker only while it computes.
    pub async fn run_on_pool<T>(&self, part: impl Future<Output = T>) -> T {
        let mut part = std::pin::pin!(part);
        loop {
            // A large request is on a worker already, and would wait for itself.
            if self.is_large() {
                return part.await;
            }
            let worker = self.worker().await;
            let polled = std::future::poll_fn(|cx| Poll::Ready(off_thread(|| part.as_mut().poll(cx)))).await;
            drop(worker);
            if let Poll::Ready(output) = polled {
                return output;
            }
            // The part has registered this task's waker.
            suspend(false).await;
        }
    }

    fn is_large(&self) -> bool {
        self.0.is_large.load(Ordering::Relaxed)
    }

    fn set_bytes(&self, permit: Option<WorkerPermit>) {
        *self.0.bytes.lock() = permit;
    }

    async fn worker(&self) -> WorkerPermit {
        self.0.pool.acquire(&self.0.user, |capacity| &capacity.workers, 1).await
    }
}

fn off_thread<T>(step: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(step),
        _ => step(),
    }
}

/// Returns `Pending` once. Without `wake`, something else must wake the task.
async fn suspend(wake: bool) {
    let mut is_first = true;
    std::future::poll_fn(|cx| {
        if !std::mem::take(&mut is_first) {
            return Poll::Ready(());
        }
        if wake {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    const LARGE: usize = MAX_INLINE_BYTES + 1;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_busy_user_blocks_neither_the_runtime_nor_other_users() {
        let pool = Arc::new(WorkerPool::new(2, 4 * MAX_USER_BYTES));
        let (started, has_started) = oneshot::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let work = WorkerHandle::new(pool.clone(), "busy");
        let busy = tokio::spawn(async move {
            let inner = work.clone();
            let request = async move {
                assert!(inner.reserve(LARGE).await.is_ok());
                started.send(()).expect("the test waits");
                released.recv().expect("released");
                inner.run(LARGE, || ()).await;
            };
            work.drive(request).await;
        });
        has_started.await.expect("started");

        let other = WorkerHandle::new(pool.clone(), "other");
        let other = tokio::spawn(async move { other.run(LARGE, || 1).await });
        assert_eq!(tokio::time::timeout(QUEUE_TIMEOUT, other).await.expect("in time").expect("no panic"), 1);
        let again = WorkerHandle::new(pool, "busy");
        assert!(again.run(LARGE, || ()).now_or_never().is_none(), "the user's half is taken");
        assert!(again.run(MAX_INLINE_BYTES, || ()).now_or_never().is_some(), "small work never waits");
        release.send(()).expect("the request waits");
        busy.await.expect("no panic");
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_in_progress_are_limited_per_user() {
        let pool = Arc::new(WorkerPool::new(2, 4 * MAX_USER_BYTES));
        let [first, second, other] = ["a", "a", "b"].map(|user| WorkerHandle::new(pool.clone(), user));
        assert!(first.reserve(usize::MAX).await.is_ok());
        assert_eq!(second.reserve(LARGE).await.err().map(|failure| failure.code), Some(429));
        assert!(other.reserve(LARGE).await.is_ok());
        drop(first);
        assert!(second.reserve(LARGE).await.is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_panic_returns_its_worker() {
        let work = WorkerHandle::new(Arc::new(WorkerPool::new(2, 4 * MAX_USER_BYTES)), "a");
        let failing = work.clone();
        assert!(tokio::spawn(async move { failing.run::<()>(LARGE, || panic!("on purpose")).await }).await.is_err());
        assert_eq!(work.0.pool.total.workers.available_permits(), 2);
        assert_eq!(work.run(LARGE, || 1).await, 1);
    }
}
