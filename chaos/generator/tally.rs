//! Counts the steps that really happened.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The numbers of steps that were carried out, and of commands that hactl refused, by the kind of step.
/// It prints as `reboot 3 (2 refused), restore 1`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tally(BTreeMap<String, Count>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Count {
    done: u64,
    refused: u64,
}

impl Tally {
    /// Adds the numbers of another run.
    pub fn add(&mut self, other: &Self) {
        for (kind, count) in &other.0 {
            let sum = self.0.entry(kind.clone()).or_default();
            sum.done += count.done;
            sum.refused += count.refused;
        }
    }

    /// Returns how many steps of this [`super::Action::kind`] were carried out.
    pub fn done(&self, kind: &str) -> u64 {
        self.0.get(kind).map_or(0, |count| count.done)
    }

    /// Returns whether nothing was counted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn count_done(&mut self, kind: &str) {
        self.0.entry(kind.to_owned()).or_default().done += 1;
    }

    pub(super) fn count_refusal(&mut self, kind: &str) {
        self.0.entry(kind.to_owned()).or_default().refused += 1;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |(kind, count): (&String, &Count)| match count.refused {
            0 => format!("{kind} {}", count.done),
            refused => format!("{kind} {} ({refused} refused)", count.done),
        };
        write!(out, "{}", Vec::from_iter(self.0.iter().map(describe)).join(", "))
    }
}
