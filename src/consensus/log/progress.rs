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
}

impl Default for LogProgress {
    fn default() -> Self {
        let recent = RecentSyncs { durations: Default::default(), ended_at: Instant::now() };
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

    /// Returns the duration of the last sync.
    pub fn last_sync(&self) -> Duration {
        self.recent.lock().durations[0]
    }

    /// Returns the duration of the fastest of the last three syncs, which one outlier does not raise.
    pub fn fastest_sync(&self) -> Duration {
        self.recent.lock().durations.into_iter().fold(Duration::MAX, Duration::min)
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
