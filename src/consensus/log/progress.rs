//! Whether the writes of the Raft log complete. An idle log is probed, so that a hung or read-only disk is found
//! without a client's write.

use std::time::Duration;

use base::health::Progress;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::RaftLogStore;
use super::writer::WriteJob;

/// Time without a sync after which the disk is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The log write in flight and the latest syncs.
pub struct LogProgress {
    /// The write in flight.
    pub writes: Progress,
    recent: Mutex<RecentSyncs>,
}

struct RecentSyncs {
    /// Newest first.
    durations: [Duration; 3],
    ended_at: Instant,
    /// When the last sync of a vote ended.
    voted_at: Option<Instant>,
}

impl Default for LogProgress {
    fn default() -> Self {
        let recent = RecentSyncs { durations: Default::default(), ended_at: Instant::now(), voted_at: None };
        Self { writes: Progress::default(), recent: Mutex::new(recent) }
    }
}

impl LogProgress {
    /// Records that the write in flight has been synced.
    pub fn record_sync(&self) {
        let duration = self.writes.age();
        let mut recent = self.recent.lock();
        recent.durations.rotate_right(1);
        recent.durations[0] = duration;
        recent.ended_at = Instant::now();
    }

    /// Records that a vote has been synced.
    pub fn record_vote(&self) {
        self.recent.lock().voted_at = Some(Instant::now());
    }

    /// Returns when the last sync of a vote ended, or `None` if there was none since the start.
    pub fn voted_at(&self) -> Option<Instant> {
        self.recent.lock().voted_at
    }

    /// Returns the duration of the last sync.
    pub fn last_sync(&self) -> Duration {
        self.recent.lock().durations[0]
    }

    /// Returns the duration of the fastest of the last three syncs, which one outlier does not raise.
    pub fn fastest_sync(&self) -> Duration {
        self.recent.lock().durations.into_iter().fold(Duration::MAX, Duration::min)
    }

    /// Returns how long the next sync may take: as long as the write in flight, the last sync, or the median of the
    /// last three. One stall that a fast sync has followed does not count.
    pub fn expected_sync(&self) -> Duration {
        let [last, second, third] = self.recent.lock().durations;
        self.writes.age().max(last).max(second.min(third))
    }

    /// Returns the time since the last sync ended.
    pub fn since_sync(&self) -> Duration {
        self.recent.lock().ended_at.elapsed()
    }
}

impl RaftLogStore {
    /// Probes the disk whenever the log is idle. Returns the error of the first probe that fails.
    pub async fn probe_until_failure(&self, progress: &LogProgress) -> std::io::Error {
        loop {
            let is_writing = !progress.writes.age().is_zero();
            let idle = if is_writing { Duration::ZERO } else { progress.since_sync() };

            if idle < PROBE_INTERVAL {
                tokio::time::sleep(PROBE_INTERVAL - idle).await;
            } else if let Err(error) = self.write_and_wait(|done| WriteJob::Probe { done }).await {
                return error;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_earlier_stall_does_not_raise_the_expected_sync() {
        for (syncs, expected) in [([1, 900, 1], 1), ([1, 1, 900], 1), ([900, 1, 1], 900), ([1, 900, 300], 300)] {
            let progress = LogProgress::default();
            progress.recent.lock().durations = syncs.map(Duration::from_millis);
            assert_eq!(progress.expected_sync(), Duration::from_millis(expected), "{syncs:?}");
        }
    }
}
