//! Decides how much of the Raft log is retained after a snapshot, so that lagging followers can catch up without one.
//! The limit is a number of entries or a number of bytes, whichever is reached first.
//!
//! openraft performs the purge. Its own retention rule counts only entries, and a thousand large entries would far
//! exceed the log's size limit.
//!
//! A member that is catching up has a *hold* on the entries that it needs next. Without it, a member behind a slow link
//! would find the entries after each snapshot purged, and receive snapshots for ever.
//!
//! **Invariant:** a hold ends when its member makes no progress, or when it keeps too many bytes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use replica::MemberId;
use tokio::time::Instant;

/// Time without progress after which a member that is catching up counts as stalled.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The entries that only a hold keeps are counted in ranges of about this many bytes.
const RANGE_BYTES: u64 = 64 << 10;

/// The member that a hold is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// A follower or learner of this leader.
    Follower(MemberId),
    /// A member that fetches a snapshot to repair its state. Its request does not name it.
    Repair,
}

/// Keeps the entries that follow the index `after`.
#[derive(Debug)]
struct Hold {
    after: u64,
    expires: Instant,
}

/// Tracks the most recently applied log entries that must be retained after a snapshot.
#[derive(Debug)]
pub struct RetentionTracker {
    max_entries: u64,
    max_bytes: u64,
    /// Index and size in bytes of each retained entry, oldest first.
    entries: VecDeque<(u64, u64)>,
    bytes: u64,
    /// Index of the newest entry that no longer needs to be retained.
    last_purgeable: Option<u64>,
    /// Last index and size in bytes of each range of entries that is purgeable but still in the log, oldest first.
    purgeable: VecDeque<(u64, u64)>,
    holds: BTreeMap<Holder, Hold>,
    /// A member that lacks the entry at this index is too far behind to catch up from the log.
    abandoned: u64,
}

impl RetentionTracker {
    /// Creates a tracker that retains at most the given number of entries and bytes.
    pub fn new(entries_max: u64, bytes_max: u64) -> Self {
        Self {
            max_entries: entries_max,
            max_bytes: bytes_max,
            entries: VecDeque::new(),
            bytes: 0,
            last_purgeable: None,
            purgeable: VecDeque::new(),
            holds: BTreeMap::new(),
            abandoned: 0,
        }
    }

    /// Records an applied entry. Recording an entry a second time has no effect.
    pub fn record(&mut self, index: u64, bytes: u64) {
        let noted = self.entries.back().map(|(index, _)| *index).or(self.last_purgeable);
        if noted.is_some_and(|noted| index <= noted) {
            return;
        }
        self.entries.push_back((index, bytes));
        self.bytes += bytes;
        while self.bytes > self.max_bytes || self.entries.len() as u64 > self.max_entries {
            let Some((index, bytes)) = self.entries.pop_front() else { return };
            self.bytes -= bytes;
            self.last_purgeable = Some(index);
            match self.purgeable.back_mut() {
                Some(range) if range.1 < RANGE_BYTES => *range = (index, range.1 + bytes),
                _ => self.purgeable.push_back((index, bytes)),
            }
        }
    }

    /// Returns the index of the newest entry that may be purged once a snapshot covers it.
    pub fn last_purgeable(&self) -> Option<u64> {
        self.last_purgeable
    }

    /// Keeps the entries that follow the index `after` until `expires`. Replaces the holder's earlier hold.
    pub fn hold(&mut self, holder: Holder, after: u64, expires: Instant) {
        self.holds.insert(holder, Hold { after, expires });
    }

    /// Forgets the holds and the abandoned members, because a new instance of openraft knows of no postponed purge.
    pub fn reset_holds(&mut self) {
        self.holds.clear();
        self.abandoned = 0;
    }

    /// Records that a follower has the entries up to `matched`. It has a hold until it has caught up.
    pub fn record_progress(&mut self, follower: MemberId, matched: u64, now: Instant) {
        let holder = Holder::Follower(follower);
        // A response may be older than the snapshot that the follower is receiving.
        if self.holds.get(&holder).is_some_and(|hold| hold.after > matched) {
            return;
        }
        if Some(matched) < self.last_purgeable {
            self.hold(holder, matched, now + STALL_TIMEOUT);
        } else {
            self.holds.remove(&holder);
        }
    }

    /// Returns whether a follower that has the entries up to `matched` has exceeded the limit of its hold.
    pub fn is_abandoned(&self, matched: u64) -> bool {
        matched < self.abandoned
    }

    /// Returns the index up to which the log may be purged now: `wanted`, or less because of a hold. `purged` is the
    /// last index that has left the log. A hold that would keep `limit_bytes` of the entries up to `wanted` ends.
    pub fn purge_target(&mut self, wanted: u64, purged: Option<u64>, limit_bytes: u64, now: Instant) -> u64 {
        self.purgeable.retain(|(last, _)| Some(*last) > purged);
        let oldest = purged.unwrap_or(0).max(self.abandoned);
        self.holds.retain(|_, hold| hold.expires > now && hold.after >= oldest);

        let mut target = wanted;
        let mut is_exceeded = false;
        for (holder, hold) in self.holds.iter().filter(|(_, hold)| hold.after < wanted) {
            let ranges = self.purgeable.iter().filter(|(last, _)| *last > hold.after && *last <= wanted);
            let bytes: u64 = ranges.map(|(_, bytes)| bytes).sum();
            if bytes < limit_bytes {
                target = target.min(hold.after);
            } else {
                tracing::warn!(?holder, bytes, limit_bytes, "a member is too far behind to keep the log for it");
                is_exceeded = true;
            }
        }

        if is_exceeded {
            self.abandoned = target;
        }
        target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_limited_by_count_and_by_bytes() {
        let mut retention = RetentionTracker::new(3, 100);
        for (index, bytes, last_purgeable) in [
            (5, 10, None),
            (6, 10, None),
            (7, 10, None),
            // One too many.
            (8, 10, Some(5)),
            // Applied a second time after the storage was reopened.
            (7, 10, Some(5)),
            (9, 85, Some(7)),
            // Larger than the byte limit.
            (10, 101, Some(10)),
            (10, 101, Some(10)),
            (11, 1, Some(10)),
        ] {
            retention.record(index, bytes);
            assert_eq!(retention.last_purgeable(), last_purgeable, "after {index}");
        }
        assert_eq!((retention.entries.len(), retention.bytes), (1, 1));
    }

    /// Returns a tracker with the entries 1 to 100, each of one range, of which it retains ten.
    fn tracker() -> RetentionTracker {
        let mut retention = RetentionTracker::new(10, u64::MAX);
        for index in 1..=100 {
            retention.record(index, RANGE_BYTES);
        }
        retention
    }

    #[test]
    fn a_hold_is_limited_in_time_and_in_bytes() {
        let start = Instant::now();
        for (case, purged, limit_ranges, elapsed, target) in [
            ("within its limits", None, 61, Duration::ZERO, 20),
            ("too many bytes for the older hold", None, 60, Duration::ZERO, 50),
            ("no disk space", None, 0, Duration::ZERO, 80),
            ("its entries are gone already", Some(21), 61, Duration::ZERO, 50),
            ("stalled", None, 61, STALL_TIMEOUT, 80),
        ] {
            let mut retention = tracker();
            retention.hold(Holder::Repair, 20, start + STALL_TIMEOUT);
            retention.record_progress(2, 50, start);
            let found = retention.purge_target(80, purged, limit_ranges * RANGE_BYTES, start + elapsed);
            assert_eq!(found, target, "{case}");
        }
    }

    #[test]
    fn a_hold_follows_its_member_until_it_has_caught_up() {
        let now = Instant::now();
        let mut retention = tracker();
        for (matched, target) in [(20, 20), (70, 70), (30, 70), (85, 80), (90, 80)] {
            retention.record_progress(2, matched, now);
            assert_eq!(retention.purge_target(80, None, u64::MAX, now), target, "at {matched}");
            assert!(!retention.is_abandoned(matched));
        }
        assert!(retention.holds.is_empty());
    }

    #[test]
    fn an_exceeded_hold_is_not_renewed() {
        let now = Instant::now();
        let mut retention = tracker();
        retention.record_progress(2, 20, now);
        assert_eq!(retention.purge_target(80, None, RANGE_BYTES, now), 80);
        assert!(retention.is_abandoned(79) && !retention.is_abandoned(80));

        retention.record_progress(2, 30, now);
        assert_eq!(retention.purge_target(90, None, u64::MAX, now), 90);

        retention.reset_holds();
        assert!(!retention.is_abandoned(30));
    }
}
