//! Measures how long a log entry takes from its arrival in this member's log until this member has applied it.
//!
//! That time covers replication to a quorum and the quorum's fsync. Every member sees every entry, so a follower that
//! serves no client measures it too. One entry is timed at a time, so the cost does not depend on the write rate.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of measurements that wait to be taken. The oldest are dropped.
const MAX_SAMPLES: usize = 1024;

/// Collects the commit latencies of one member.
#[derive(Default)]
pub struct CommitLatencyTracker(Mutex<CommitLatencyState>);

#[derive(Default)]
struct CommitLatencyState {
    /// The term and the last log index at the previous observation.
    previous: Option<(u64, u64)>,
    /// The index of the entry that is being timed, and the time of its arrival.
    timed: Option<(u64, Instant)>,
    samples: VecDeque<Duration>,
}

impl CommitLatencyTracker {
    /// Notes the member's progress. Call it whenever one of the values may have changed.
    pub fn observe(&self, term: u64, last_log_index: u64, applied_index: u64) {
        let mut state = self.0.lock();
        let previous = state.previous.replace((term, last_log_index));
        // A new leader may replace the entry, and the entries of an earlier process did not arrive just now.
        let Some((_, previous_index)) = previous.filter(|(previous_term, _)| *previous_term == term) else {
            state.timed = None;
            return;
        };
        if let Some((_, arrived)) = state.timed.take_if(|(index, _)| *index <= applied_index) {
            if state.samples.len() == MAX_SAMPLES {
                state.samples.pop_front();
            }
            state.samples.push_back(arrived.elapsed());
        }
        if state.timed.is_none() && last_log_index > previous_index.max(applied_index) {
            state.timed = Some((last_log_index, Instant::now()));
        }
    }

    /// Removes and returns the latencies that were measured since the previous call.
    pub fn take(&self) -> Vec<Duration> {
        std::mem::take(&mut self.0.lock().samples).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_is_timed_from_its_arrival_until_it_is_applied() {
        let tracker = CommitLatencyTracker::default();
        // Entry 5 predates the start, 7 arrives while 6 is timed, and the term changes while 8 is timed.
        for (term, last, applied) in [(1, 5, 0), (1, 5, 5), (1, 6, 5), (1, 7, 5), (1, 8, 7), (2, 8, 7), (2, 8, 8)] {
            tracker.observe(term, last, applied);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(tracker.take(), [Duration::from_millis(2)]);
        assert!(tracker.take().is_empty());
    }
}
