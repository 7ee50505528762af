//! The one monitor of a file system's syncs, and the one scale by which masters, nodes and `hactl doctor` judge them.
//! Each level is the duration of a synced write. Those below [`HUNG`] are reported with the code `DiskSlow`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use problem::damping::Penalty;
use tokio::time::Instant;

use crate::health::Progress;

/// A median above this delays every write to the API, so a master reports it.
pub const SLOW: Duration = Duration::from_millis(100);
/// A master avoids leading after three syncs in a row that each took longer than this.
pub const VERY_SLOW: Duration = Duration::from_secs(1);
/// A master avoids leading while a single sync takes longer than this, and than the election timeout.
pub const STALLING: Duration = Duration::from_millis(1500);
/// A node reports writes that keep taking this long. Pods and image pulls often load its disk to the lower levels.
pub const SATURATED: Duration = Duration::from_millis(2500);
/// A write that takes longer than this has hung. A master does not serve meanwhile.
pub const HUNG: Duration = Duration::from_secs(4);

/// Time window of [`SyncStats`].
const STATS_WINDOW: Duration = Duration::from_secs(60);
const MAX_SAMPLES: usize = 50;
/// The fewest syncs whose median is not decided by one outlier.
const MIN_SAMPLES: u64 = 3;
/// The base of [`Penalty::probation`] for a disk that hangs repeatedly.
const BASE_PROBATION: Duration = Duration::from_secs(2);

/// The synced writes to one file system. Clones share them, and no method waits for the disk.
///
/// Real work feeds it. A reader that finds no recent sync makes one, and records it for the others.
#[derive(Clone, Debug, Default)]
pub struct SyncMonitor {
    /// The writes in flight for which real work waits.
    pub writes: Progress,
    history: Arc<Mutex<History>>,
}

#[derive(Debug)]
struct History {
    created_at: Instant,
    /// The end and the duration of each sync, newest first.
    syncs: VecDeque<(Instant, Duration)>,
    hangs: Penalty,
    probation_ends: Option<Instant>,
}

impl Default for History {
    fn default() -> Self {
        Self { created_at: Instant::now(), syncs: VecDeque::new(), hangs: Penalty::default(), probation_ends: None }
    }
}

/// The latency of the latest syncs within the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncStats {
    /// Number of syncs in the sample.
    pub count: u64,
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The longest.
    pub max: Duration,
}

impl SyncStats {
    /// Returns whether the median exceeds [`SLOW`], in a sample that is large enough to tell.
    pub fn is_slow(&self) -> bool {
        self.count >= MIN_SAMPLES && self.p50 > SLOW
    }
}

impl SyncMonitor {
    /// Records that a synced write has just succeeded after `duration`.
    pub fn record_sync(&self, duration: Duration) {
        let now = Instant::now();
        let mut history = self.history.lock();
        if duration > HUNG {
            let uptime = history.created_at.elapsed();
            // Writes that hang together or in a row are one fault.
            if history.syncs.front().is_none_or(|(_, previous)| *previous <= HUNG) {
                history.hangs.record_fault(uptime);
            }
            if history.hangs.is_unsteady(uptime) {
                history.probation_ends = Some(now + history.hangs.probation(BASE_PROBATION, uptime));
            }
        }
        history.syncs.push_front((now, duration));
        history.syncs.truncate(MAX_SAMPLES);
    }

    /// Returns whether the disk has hung repeatedly, and has not worked for long enough since.
    pub fn is_on_probation(&self) -> bool {
        self.history.lock().probation_ends.is_some_and(|end| Instant::now() < end)
    }

    /// Returns the durations of the last three syncs, newest first. A missing one is zero.
    fn last_three(&self) -> [Duration; 3] {
        let history = self.history.lock();
        std::array::from_fn(|index| history.syncs.get(index).map_or(Duration::ZERO, |(_, duration)| *duration))
    }

    /// Returns the duration of the last sync, or zero if there was none.
    pub fn last_sync(&self) -> Duration {
        self.last_three()[0]
    }

    /// Returns the duration of the fastest of the last three syncs, which one outlier does not raise.
    pub fn fastest_sync(&self) -> Duration {
        self.last_three().into_iter().fold(Duration::MAX, Duration::min)
    }

    /// Returns how long the next sync may take: as long as the write in flight, the last sync, or the median of the
    /// last three. One stall that a fast sync has followed does not count.
    pub fn expected_sync(&self) -> Duration {
        let [last, second, third] = self.last_three();
        self.writes.age().max(last).max(second.min(third))
    }

    /// Returns whether the last sync or the median exceeds [`SLOW`], which further syncs would confirm or refute.
    pub fn may_be_slow(&self) -> bool {
        self.last_sync() > SLOW || self.stats().is_some_and(|stats| stats.p50 > SLOW)
    }

    /// Returns the time since the last sync ended, or else since the monitor was created.
    pub fn since_sync(&self) -> Duration {
        let history = self.history.lock();
        history.syncs.front().map_or(history.created_at, |(ended_at, _)| *ended_at).elapsed()
    }

    /// Returns whether a sync has both started and ended within the last `period`.
    pub fn has_synced_within(&self, period: Duration) -> bool {
        self.history.lock().syncs.front().is_some_and(|(ended_at, duration)| ended_at.elapsed() + *duration < period)
    }

    /// Returns the statistics, or `None` if there was no recent sync. A hanging write counts with its duration so far.
    pub fn stats(&self) -> Option<SyncStats> {
        let in_flight = self.writes.age();
        let history = self.history.lock();
        let recent = history.syncs.iter().filter(|(ended_at, _)| ended_at.elapsed() <= STATS_WINDOW);
        let mut all = Vec::from_iter(recent.map(|(_, duration)| *duration));
        all.sort_unstable();
        if in_flight > all.last().copied().unwrap_or_default() {
            all.push(in_flight);
        }
        let at = |percent: usize| all.get(all.len() * percent / 100).copied();
        Some(SyncStats { count: all.len() as u64, p50: at(50)?, p99: at(99)?, max: *all.last()? })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn after_syncs(millis: &[u64]) -> SyncMonitor {
        let monitor = SyncMonitor::default();
        for &duration in millis {
            monitor.record_sync(Duration::from_millis(duration));
        }
        monitor
    }

    #[test]
    fn one_earlier_stall_does_not_raise_the_expected_sync() {
        for (syncs, expected) in [([1, 900, 1], 1), ([900, 1, 1], 1), ([1, 1, 900], 900), ([300, 900, 1], 300)] {
            assert_eq!(after_syncs(&syncs).expected_sync(), Duration::from_millis(expected), "{syncs:?}");
        }
    }

    #[test]
    fn one_slow_sync_raises_a_doubt_and_only_a_series_counts_as_slow() {
        for (syncs, may_be_slow, is_slow) in [
            (vec![1], false, false),
            (vec![1, 1, 200], true, false),
            (vec![200, 1], true, false),
            (vec![200, 1, 1], false, false),
            (vec![200, 200, 1], true, true),
        ] {
            let monitor = after_syncs(&syncs);
            assert_eq!(monitor.may_be_slow(), may_be_slow, "{syncs:?}");
            assert_eq!(monitor.stats().expect("recent syncs").is_slow(), is_slow, "{syncs:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stats_cover_the_last_minute_and_a_hanging_sync() {
        let monitor = after_syncs(&[1, 2, 3, 500]);
        let max = Duration::from_millis(500);
        assert_eq!(monitor.stats(), Some(SyncStats { count: 4, p50: Duration::from_millis(3), p99: max, max }));

        advance(STATS_WINDOW * 2).await;
        assert_eq!(monitor.stats(), None);
        let _pending = monitor.writes.begin();
        advance(Duration::from_secs(7)).await;
        assert_eq!(monitor.stats().expect("one").p50, Duration::from_secs(7));
    }

    #[tokio::test(start_paused = true)]
    async fn only_repeated_hangs_earn_a_probation_and_it_grows() {
        assert!(!after_syncs(&[5000; 10]).is_on_probation());
        let monitors = [2, 3, 5].map(|hangs| after_syncs(&[5000, 1].repeat(hangs)));
        for expected in [[false, true, true], [false, false, true], [false; 3]] {
            assert_eq!(monitors.each_ref().map(SyncMonitor::is_on_probation), expected);
            advance(Duration::from_secs(20)).await;
        }
    }
}
