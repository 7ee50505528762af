//! Measures the age of the oldest unfinished log entry from periodic samples, so that a write pays nothing for it.
//!
//! The age is a count of samples, so a pause of the process adds only one interval.

use std::collections::VecDeque;
use std::time::Duration;

/// The interval at which a member samples its progress.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The age stops growing after this many samples.
const MAX_SAMPLES: usize = 600;

/// The log indexes that were due at the latest samples and are not done yet, oldest first.
#[derive(Default)]
pub struct Backlog(VecDeque<Option<u64>>);

impl Backlog {
    /// Records that the entries up to the index `due` exist, and that those up to `done` are finished. Returns the age
    /// of the oldest unfinished entry, rounded down to [`CHECK_INTERVAL`].
    pub fn sample(&mut self, due: Option<u64>, done: Option<u64>) -> Duration {
        if self.0.len() == MAX_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(due);
        self.age(due, done)
    }

    /// Like [`Self::sample`], but the time since the last call does not count.
    pub fn age(&mut self, due: Option<u64>, done: Option<u64>) -> Duration {
        // An index above `due` was truncated.
        self.0.retain(|index| done < *index && *index <= due);
        CHECK_INTERVAL * self.0.len().saturating_sub(1) as u32
    }

    /// Forgets all samples.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_is_that_of_the_oldest_unfinished_entry() {
        for (case, samples, intervals) in [
            ("idle", [(5, 5); 4], 0),
            ("busy", [(10, 5), (20, 15), (30, 25), (40, 35)], 0),
            ("stalled", [(6, 5); 4], 3),
            ("trickling", [(10, 5), (20, 6), (30, 7), (40, 10)], 2),
            ("truncated", [(9, 5), (9, 5), (9, 5), (6, 5)], 0),
        ] {
            let mut backlog = Backlog::default();
            let ages = samples.map(|(due, done)| backlog.sample(Some(due), Some(done)));
            assert_eq!(ages[3], CHECK_INTERVAL * intervals, "{case}");
        }
    }
}
