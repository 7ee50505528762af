//! Exports the state without its history, for snapshot files and for starting a new epoch.
//!
//! **Invariant:** the rows equal those of [`codec::dump`] for the same state. They are produced one at a time, so that
//! a large state is written without a second copy in memory.

use crate::codec;
use crate::{AppliedCommandEffects, Revision, State};

/// Amount by which a new epoch advances the revision. It exceeds any revision that the previous epoch can have reached.
pub const EPOCH_REVISION_BUMP: Revision = 1_000_000_000;

impl State {
    /// Compacts all history and advances the revision by `ahead`, which may be 0. Objects keep their revisions. Open
    /// watches get 410 Gone and must list again.
    pub fn discard_history(&mut self, ahead: Revision) {
        self.compact(self.revision, &mut AppliedCommandEffects::default());
        self.revision += ahead;
        self.compacted = self.revision;
    }

    /// Iterates over all rows of a state that has no history, in key order.
    ///
    /// # Panics
    /// Panics if the state has history. Call [`State::discard_history`] first.
    pub fn export_rows(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        assert!(self.events.is_empty() && self.compacted == self.revision, "the state still has history");
        let meta = std::iter::once(codec::meta(self));
        let objects = self.objects.iter().map(|(key, record)| codec::version_row(key, record.revision, Some(record)));
        let outcomes = self
            .outcomes
            .entries
            .iter()
            .map(|(number, (proposal, outcome))| codec::outcome_row(*number, *proposal, outcome));
        meta.chain(objects).chain(outcomes).filter_map(|row| match row {
            codec::DatabaseRowWrite::Put(key, value) => Some((key, value)),
            codec::DatabaseRowWrite::Delete(_) => None,
        })
    }
}
