//! The table from proposal ID to outcome. A proposal that is retried after a leader change gets its original outcome
//! and is not applied twice. The table keeps the last [`MAX_OUTCOMES`] proposals and evicts the oldest first.

use std::hash::BuildHasherDefault;
use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use siphasher::sip::SipHasher13;

use crate::{CommandOutcome, ProposalId, State};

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

/// Proposal outcomes in the order they were applied, keyed by an increasing sequence number.
pub(crate) type OutcomeTable = OrdMap<u64, (ProposalId, Arc<CommandOutcome>)>;

/// A lazily built index from proposal ID to sequence number in the outcome table.
///
/// It is derived data: it is ignored in comparisons, and a clone rebuilds it on first use, which clones for readers
/// never do. A hash map is used because IDs are random, so a persistent or ordered map would cost a path copy or cache
/// misses per ID.
#[derive(Debug, Default)]
pub(crate) struct OutcomeIndex(OnceLock<SequenceNumbers>);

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
    fn get_or_build(&self, outcomes: &OutcomeTable) -> &SequenceNumbers {
        self.0.get_or_init(|| outcomes.iter().map(|(number, (proposal, _))| (*proposal, *number)).collect())
    }

    fn get_or_build_mut(&mut self, outcomes: &OutcomeTable) -> &mut SequenceNumbers {
        self.get_or_build(outcomes);
        self.0.get_mut().expect("the index was built above")
    }
}

impl State {
    /// Returns the outcome of a proposal if it was applied recently enough to be still retained.
    pub fn outcome_of(&self, proposal: ProposalId) -> Option<&CommandOutcome> {
        let number = self.proposal_index.get_or_build(&self.outcomes).get(&proposal)?;
        self.outcomes.get(number).map(|(_, outcome)| outcome.as_ref())
    }

    pub(crate) fn record_outcome(&mut self, proposal: ProposalId, outcome: &CommandOutcome) -> RecordedProposalOutcome {
        let number = self.proposals_next;
        self.proposals_next += 1;
        self.insert_outcome(number, proposal, outcome.clone());
        let evicted = (self.outcomes.len() > MAX_OUTCOMES).then(|| number - MAX_OUTCOMES as u64);
        if let Some((oldest, _)) = evicted.and_then(|oldest| self.outcomes.remove(&oldest)) {
            self.proposal_index.get_or_build_mut(&self.outcomes).remove(&oldest);
        }
        RecordedProposalOutcome { number, proposal, evicted }
    }

    /// Inserts an outcome into the table. Returns false if the proposal already had one.
    pub(crate) fn insert_outcome(&mut self, number: u64, proposal: ProposalId, outcome: CommandOutcome) -> bool {
        let new = self.proposal_index.get_or_build_mut(&self.outcomes).insert(proposal, number).is_none();
        self.outcomes.insert(number, (proposal, Arc::new(outcome)));
        new
    }
}
