//! Decides how much of the Raft log is retained after a snapshot, so that lagging followers can catch up without one.
//! The limit is a number of entries or a number of bytes, whichever is reached first.
//!
//! openraft performs the purge. Its own retention rule counts only entries, and a thousand large entries would far
//! exceed the log's size limit.

use std::collections::VecDeque;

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
        }
    }

    /// Returns the index of the newest entry that may be purged once a snapshot covers it.
    pub fn last_purgeable(&self) -> Option<u64> {
        self.last_purgeable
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
}
