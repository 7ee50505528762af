//! Limits the processor time of regular expressions and conditions, which tenants write and any client can run.
//!
//! **Invariant:** the slow matches of one namespace take at most a tenth of a core. Matches that are certain to be
//! quick are never rejected.

use std::time::{Duration, Instant};

use http::StatusCode;
use nix::time::ClockId;
use routing::pattern::Pattern;

use crate::budget::Account;
use crate::reply::LocalReply;

/// Maximum number of steps that the patterns of one host may take for one path. A step takes about 10 ns.
const MAX_STEPS: usize = 1_000_000;
/// A search of at most this many steps is not timed.
const FREE_STEPS: usize = 10_000;
/// A search that takes at most this long is not charged. Most take far fewer steps than they could.
const FREE_TIME: Duration = Duration::from_micros(100);
/// This many comparisons are charged as [`FREE_TIME`], because timing one would cost more than it does.
const COMPARISONS_PER_CHARGE: usize = 4000;
/// A slow search keeps its namespace busy for this many times its duration.
const PENALTY_FACTOR: u32 = 10;
const MAX_BACKLOG: Duration = Duration::from_millis(500);

/// The cost of one search so far.
#[derive(Default)]
pub struct Meter {
    steps: usize,
    comparisons: usize,
    time: Duration,
}

impl Meter {
    /// Counts the comparison of a request with one rule or condition of `namespace`.
    ///
    /// # Errors
    /// 503 if the search is long, and the namespace has used up its time.
    pub fn count_comparison(&mut self, namespace: &Account) -> Result<(), LocalReply> {
        self.comparisons += 1;
        if self.comparisons == COMPARISONS_PER_CHARGE {
            self.comparisons = 0;
            let now = Instant::now();
            check_backlog(namespace, now)?;
            charge(namespace, now, FREE_TIME);
        }
        Ok(())
    }

    /// Matches a pattern of `namespace`.
    ///
    /// # Errors
    /// 414 if the search could take too long, and 503 if the namespace has used up its time.
    pub fn matches(&mut self, pattern: &Pattern, path: &[u8], namespace: &Account) -> Result<bool, LocalReply> {
        let Some(cost) = pattern.cost(path) else { return Ok(false) };
        // An empty header or parameter has no steps, but the matcher still sets up all of its states.
        self.steps += if path.is_empty() { pattern.memory() } else { cost };
        if self.steps <= FREE_STEPS {
            return Ok(pattern.captures(path).is_some());
        }
        if self.steps > MAX_STEPS {
            return Err(LocalReply::new(StatusCode::URI_TOO_LONG, "the request is too long for the host's patterns"));
        }
        let now = Instant::now();
        check_backlog(namespace, now)?;

        let started = thread_time();
        let is_match = pattern.captures(path).is_some();
        let elapsed = thread_time().saturating_sub(started);
        self.time += elapsed;
        if self.time > FREE_TIME {
            charge(namespace, now, elapsed);
        }
        Ok(is_match)
    }
}

fn check_backlog(namespace: &Account, now: Instant) -> Result<(), LocalReply> {
    if *namespace.matching_until.lock() > now + MAX_BACKLOG {
        return Err(LocalReply::new(StatusCode::SERVICE_UNAVAILABLE, "the host's patterns take too much time"));
    }
    Ok(())
}

fn charge(namespace: &Account, now: Instant, elapsed: Duration) {
    let mut until = namespace.matching_until.lock();
    *until = now.max(*until) + elapsed * PENALTY_FACTOR;
}

/// Returns the processor time of this thread, which does not advance while a busy machine runs something else.
fn thread_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("Linux has this clock").into()
}
