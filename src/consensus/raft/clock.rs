//! The clock that openraft sees. It can run slower than real time.
//!
//! openraft's timers are fixed when it starts. Slowing its clock stretches all of them by one factor while it runs: the
//! timeouts of heartbeats, votes and reads, the election timeout and the lease. The `timers` module chooses the factor.
//!
//! openraft reads the time through static functions, so a member's clock is a task-local value that every task spawned
//! by openraft inherits. Other tasks must use [`RaftClock::enter`] when they poll openraft's streams, and
//! [`RaftInstant::age`] on the instants in its metrics.
//!
//! **Invariant:** the clock is monotonic, never stops, and never runs faster than real time.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The scale, in thousandths, at which the clock runs in real time.
pub const REAL_TIME: u32 = 1000;
/// How far in the past a reading lies when it is taken in a task without a clock.
const UNSCOPED_LAG: Duration = Duration::from_secs(20 * 365 * 24 * 3600);

tokio::task_local! {
    static CURRENT: Arc<RaftClock>;
}

/// A reading of a member's Raft clock, together with the real time at which it was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftInstant {
    scaled: Instant,
    real: Instant,
}

impl RaftInstant {
    /// A reading in a task that has no clock. It advances in real time, but is older than the readings of every clock:
    /// taken as the send time of a request by mistake, it can neither extend a lease nor confirm a read.
    fn unscoped() -> Self {
        let real = Instant::now();
        Self { scaled: real - UNSCOPED_LAG, real }
    }

    /// Returns the real time that has passed since this reading.
    pub fn age(&self) -> Duration {
        self.real.elapsed()
    }
}

impl openraft::Instant for RaftInstant {
    fn now() -> Self {
        CURRENT.try_with(|clock| clock.rate().now()).unwrap_or_else(|_| Self::unscoped())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        Some(Self { scaled: self.scaled.checked_add(duration)?, real: self.real.checked_add(duration)? })
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        Some(Self { scaled: self.scaled.checked_sub(duration)?, real: self.real.checked_sub(duration)? })
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self { scaled: self.scaled + duration, real: self.real + duration }
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self { scaled: self.scaled - duration, real: self.real - duration }
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.scaled.saturating_duration_since(earlier.scaled)
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// The adjustable clock that drives one member's Raft timers.
pub struct RaftClock(Mutex<ClockRate>);

struct ClockRate {
    /// The clock reading at the last change of scale.
    origin: RaftInstant,
    /// Number of real milliseconds that one second of the Raft clock takes.
    scale: u32,
}

impl ClockRate {
    fn now(&self) -> RaftInstant {
        let real = Instant::now();
        let elapsed = real.saturating_duration_since(self.origin.real);
        RaftInstant { scaled: self.origin.scaled + elapsed * REAL_TIME / self.scale, real }
    }

    fn stretch(&self, duration: Duration) -> Duration {
        duration.saturating_mul(self.scale) / REAL_TIME
    }
}

impl RaftClock {
    /// Creates a clock that runs in real time.
    pub fn new() -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self(Mutex::new(ClockRate { origin: RaftInstant { scaled: now, real: now }, scale: REAL_TIME })))
    }

    fn rate(&self) -> MutexGuard<'_, ClockRate> {
        self.0.lock()
    }

    /// Returns the number of real milliseconds that one second of this clock takes.
    pub fn scale(&self) -> u32 {
        self.rate().scale
    }

    /// Changes the scale from now on. Sleeps and timeouts that have begun keep their deadline in real time.
    pub fn set_scale(&self, scale: u32) {
        let mut rate = self.rate();
        let scale = scale.max(REAL_TIME);
        if rate.scale != scale {
            *rate = ClockRate { origin: rate.now(), scale };
        }
    }

    /// Converts a duration on this clock to real time, at the current scale.
    pub fn stretch(&self, duration: Duration) -> Duration {
        self.rate().stretch(duration)
    }

    /// Converts a deadline on this clock to real time, at the current scale. Returns the current time if the deadline
    /// has passed.
    pub fn real_deadline(&self, deadline: RaftInstant) -> Instant {
        let rate = self.rate();
        let now = rate.now();
        now.real + rate.stretch(deadline - now)
    }

    /// Runs `future` with this clock as the one that openraft reads.
    pub fn scope<F: Future>(self: Arc<Self>, future: F) -> tokio::task::futures::TaskLocalFuture<Arc<Self>, F> {
        CURRENT.scope(self, future)
    }

    /// Calls `function` with this clock as the one that openraft reads.
    pub fn enter<T>(self: &Arc<Self>, function: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), function)
    }
}

/// Returns the Raft clock of the current task, if it has one.
pub fn current() -> Option<Arc<RaftClock>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Converts a duration on the current task's Raft clock to real time.
pub fn stretch(duration: Duration) -> Duration {
    CURRENT.try_with(|clock| clock.stretch(duration)).unwrap_or(duration)
}

/// Converts a deadline on the current task's Raft clock to real time.
pub fn real_deadline(deadline: RaftInstant) -> Instant {
    CURRENT.try_with(|clock| clock.real_deadline(deadline)).unwrap_or(deadline.real)
}
