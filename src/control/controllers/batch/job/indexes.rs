//! Sets of completion indexes, written as `1,3-5`.

use std::collections::BTreeMap;

/// A set of Job completion indexes, stored as the first and last index of each range.
#[derive(Debug, Default)]
pub struct CompletionIndexSet(BTreeMap<usize, usize>);

impl CompletionIndexSet {
    /// Parses a list such as `1,3-5`, keeping only the indexes below `end`.
    pub fn parse(text: &str, end: usize) -> Self {
        let runs = text.split(',').filter_map(|run| {
            let (first, last) = run.split_once('-').unwrap_or((run, run));
            Some((first.parse().ok()?, last.parse::<usize>().ok()?.min(end.checked_sub(1)?)))
        });
        let mut runs: Vec<(usize, usize)> = runs.filter(|(first, last)| first <= last).collect();
        runs.sort_unstable();
        let mut all = Self::default();
        // A manually written status may have overlapping ranges.
        for (first, last) in runs {
            let first = all.next_missing(first);
            if first <= last {
                all.join(first, last);
            }
        }
        all
    }

    /// Returns the lowest index at or above `index` that is not in the set.
    pub fn next_missing(&self, index: usize) -> usize {
        self.0.range(..=index).next_back().map_or(index, |(_, last)| index.max(last + 1))
    }

    /// Returns whether the completion index is in the set.
    pub fn contains(&self, index: usize) -> bool {
        self.next_missing(index) != index
    }

    /// Adds a completion index to the set, merging adjacent ranges.
    pub fn insert(&mut self, index: usize) {
        if !self.contains(index) {
            self.join(index, index);
        }
    }

    fn join(&mut self, first: usize, last: usize) {
        let last = self.0.remove(&(last + 1)).unwrap_or(last);
        let before = self.0.range(..first).next_back().filter(|(_, last)| **last + 1 == first);
        self.0.insert(before.map_or(first, |(first, _)| *first), last);
    }

    /// Returns the number of completion indexes in the set.
    pub fn count(&self) -> usize {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Returns the number of completion indexes that are in both sets.
    pub fn intersection_count(&self, other: &Self) -> usize {
        let within = |(from, to): (&usize, &usize)| {
            let meeting = other.0.range(..=to).rev().take_while(|(_, last)| *last >= from);
            meeting.map(|(first, last)| last.min(to) - first.max(from) + 1).sum::<usize>()
        };
        self.0.iter().map(within).sum()
    }

    /// Formats the set as in a Job's `status.completedIndexes`, for example `1,3-5`.
    pub fn text(&self) -> String {
        let runs = self.0.iter().map(|(first, last)| match last - first {
            0 => first.to_string(),
            1 => format!("{first},{last}"),
            _ => format!("{first}-{last}"),
        });
        Vec::from_iter(runs).join(",")
    }
}
