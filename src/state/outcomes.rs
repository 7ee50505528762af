//! The table from proposal ID to outcome. A proposal that is retried after a leader change gets its original outcome
//! and is not applied twice. The table keeps the last [`MAX_OUTCOMES`] proposals and evicts the oldest first.

use std::hash::BuildHasherDefault;
use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use siphasher::sip::SipHasher13;

use crate::{CommandOutcome, ProposalId};

/// Maximum number of proposal outcomes that the state retains for deduplication.
pub const MAX_OUTCOMES: usize = 65_536;

/// An entry that was added to the table of proposal outcomes, and the entry it evicted.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordedProposalOutcome {
    /// Sequence number of the new entry in the outcome table. Numbers are consecutive.
    pub number: u64,
    /// ID of the proposal whose outcome was recorded.
    pub proposal: ProposalId,
    /// Sequence number of the oldest entry, if it was evicted to make space.
    pub evicted: Option<u64>,
}

/// The outcomes of the most recent proposals.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct OutcomeTable {
    pub entries: Entries,
    /// Sequence number of the next entry.
    pub next: u64,
    index: OutcomeIndex,
}

/// Proposal outcomes in the order they were applied, keyed by an increasing sequence number.
type Entries = OrdMap<u64, (ProposalId, Arc<CommandOutcome>)>;

/// A lazily built index from proposal ID to sequence number in the outcome table.
///
/// It is derived data: it is ignored in comparisons, and a clone rebuilds it on first use, which clones for readers
/// never do. A hash map is used because IDs are random, so a persistent or ordered map would cost a path copy or cache
/// misses per ID.
#[derive(Debug, Default)]
struct OutcomeIndex(OnceLock<SequenceNumbers>);

/// Map from proposal ID to outcome sequence number. A fixed hash key is safe, because only masters choose the IDs.
#[expect(clippy::disallowed_types, reason = "used only for lookups, so nothing depends on its order")]
type SequenceNumbers = std::collections::HashMap<ProposalId, u64, BuildHasherDefault<SipHasher13>>;

impl Clone for OutcomeIndex {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for OutcomeIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl OutcomeIndex {
    fn get_or_build(&self, outcomes: &Entries) -> &SequenceNumbers {
        self.0.get_or_init(|| outcomes.iter().map(|(number, (proposal, _))| (*proposal, *number)).collect())
    }

    fn get_or_build_mut(&mut self, outcomes: &Entries) -> &mut SequenceNumbers {
        self.get_or_build(outcomes);
        self.0.get_mut().expect("the index was built above")
    }
}

impl OutcomeTable {
    /// Returns the outcome of a proposal if it is still retained.
    pub fn get(&self, proposal: ProposalId) -> Option<&CommandOutcome> {
        let number = self.index.get_or_build(&self.entries).get(&proposal)?;
        self.entries.get(number).map(|(_, outcome)| outcome.as_ref())
    }

    /// Appends an outcome, and evicts the oldest one if the table is full.
    pub fn record(&mut self, proposal: ProposalId, outcome: &CommandOutcome) -> RecordedProposalOutcome {
        let number = self.next;
        self.next += 1;
        self.insert(number, proposal, outcome.clone());
        if self.entries.len() <= MAX_OUTCOMES {
            return RecordedProposalOutcome { number, proposal, evicted: None };
        }

        let oldest = number - MAX_OUTCOMES as u64;
        if let Some((evicted, _)) = self.entries.remove(&oldest) {
            self.index.get_or_build_mut(&self.entries).remove(&evicted);
        }
        RecordedProposalOutcome { number, proposal, evicted: Some(oldest) }
    }

    /// Inserts an outcome into the table. Returns false if the proposal already had one.
    pub fn insert(&mut self, number: u64, proposal: ProposalId, outcome: CommandOutcome) -> bool {
        let new = self.index.get_or_build_mut(&self.entries).insert(proposal, number).is_none();
        self.entries.insert(number, (proposal, Arc::new(outcome)));
        new
    }
}
