//! Sets of a Job's completion indexes or a StatefulSet's ordinals, written as `1,3-5`.

use std::collections::BTreeMap;

/// A set of indexes below `usize::MAX`, stored as the first and last index of each range.
#[derive(Debug, Default)]
pub struct RangeSet(BTreeMap<usize, usize>);

impl RangeSet {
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

    /// Returns whether the index is in the set.
    pub fn contains(&self, index: usize) -> bool {
        self.next_missing(index) != index
    }

    /// Adds an index to the set, merging adjacent ranges.
    pub fn insert(&mut self, index: usize) {
        if !self.contains(index) {
            self.join(index, index);
        }
    }

    /// Adds an index to the set, or removes it.
    pub fn set(&mut self, index: usize, is_member: bool) {
        if is_member { self.insert(index) } else { self.remove(index) }
    }

    fn remove(&mut self, index: usize) {
        let range = self.0.range(..=index).next_back().filter(|(_, last)| index <= **last);
        let Some((&first, &last)) = range else { return };
        self.0.remove(&first);
        if first < index {
            self.0.insert(first, index - 1);
        }
        if index < last {
            self.0.insert(index + 1, last);
        }
    }

    /// Returns the lowest of the `count` highest indexes below `end` that are not in the set, or 0 if there are fewer.
    pub fn start_of_last_missing(&self, count: usize, end: usize) -> usize {
        let mut start = end.saturating_sub(count);
        for (first, last) in self.0.range(..end).rev() {
            if *last < start {
                break;
            }
            start = start.saturating_sub(end.min(last + 1) - first);
        }
        start
    }

    fn join(&mut self, first: usize, last: usize) {
        let last = self.0.remove(&(last + 1)).unwrap_or(last);
        let before = self.0.range(..first).next_back().filter(|(_, last)| **last + 1 == first);
        self.0.insert(before.map_or(first, |(first, _)| *first), last);
    }

    /// Returns the number of indexes in the set.
    pub fn count(&self) -> usize {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Returns the number of indexes that are in both sets.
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

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn ranges_behave_like_a_list_of_flags(
            changes in proptest::collection::vec((0..12usize, proptest::bool::ANY), 0..40),
            count in 1..6usize,
            end in 0..13usize,
        ) {
            let mut set = RangeSet::default();
            let mut flags = [false; 13];
            for (index, is_member) in changes {
                set.set(index, is_member);
                flags[index] = is_member;
            }

            assert_eq!(Some(set.next_missing(end)), (end..13).find(|index| !flags[*index]));
            let start = (0..end).rev().filter(|index| !flags[*index]).nth(count - 1);
            assert_eq!(set.start_of_last_missing(count, end), start.unwrap_or(0));
        }
    }
}
