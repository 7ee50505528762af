//! Decides what a rolled-back member may do.
//!
//! The member has forgotten entries and votes, and cannot know which. Every majority that it was part of includes other
//! voters, so the positions of enough of them, its witnesses, are an upper bound for everything that counted. The
//! leader alone is not enough, because the member may have helped to depose it. Viewstamped Replication recovers a
//! replica in the same way (Liskov and Cowling, "Viewstamped Replication Revisited", section 4.3).

use std::collections::{BTreeMap, BTreeSet};

use replica::MemberId;

use crate::raft::types::LogId;

/// A term and a log entry that a member has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    pub entry: Option<LogId>,
}

impl Position {
    /// Returns the later term together with the later entry.
    pub fn merge(self, other: Self) -> Self {
        Self { term: self.term.max(other.term), entry: self.entry.max(other.entry) }
    }
}

/// How far a member can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No rollback is known.
    Intact,
    /// The member was resumed with its memory as a leader, so its uncommitted entries may reuse the ids of other
    /// entries. It must reopen its log without them.
    Resumed,
    /// The member waits for witnesses, and takes no part in Raft.
    Waiting,
    /// The member has forgotten nothing beyond this position, and catches up with it.
    CatchingUp(Position),
}

impl Phase {
    /// Returns whether the member may acknowledge the leader of `term`.
    pub fn may_follow(self, term: u64) -> bool {
        match self {
            Self::Intact => true,
            Self::Resumed | Self::Waiting => false,
            Self::CatchingUp(bound) => term >= bound.term,
        }
    }

    /// Returns whether the member may vote for a candidate: only if nothing that it has forgotten could forbid that.
    pub fn may_vote(self, candidate: Position) -> bool {
        match self {
            Self::Intact => true,
            Self::Resumed | Self::Waiting => false,
            Self::CatchingUp(bound) => candidate.term > bound.term && candidate.entry >= bound.entry,
        }
    }
}

/// Another member's response to a rolled-back one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Witness {
    pub position: Position,
    /// False if the witness was rolled back too.
    pub is_intact: bool,
    /// Whether the witness has lost its log to damage.
    pub is_damaged: bool,
}

/// Returns whether every majority of `voters` that includes `own` has an intact witness, or nobody is left to ask.
///
/// The latter accepts that writes may be lost. That is the operator's decision if this member (`is_damaged`) or a
/// witness has a damaged log, because they may still be readable in it.
pub fn has_enough_witnesses(
    own: MemberId,
    is_damaged: bool,
    voters: &BTreeSet<MemberId>,
    witnesses: &BTreeMap<MemberId, Witness>,
) -> bool {
    let mut others = voters.iter().filter(|id| **id != own);
    let intact = others.clone().filter_map(|id| witnesses.get(id)).filter(|witness| witness.is_intact).count();
    if intact >= voters.len().div_ceil(2) {
        return true;
    }
    intact > 0 && !is_damaged && others.all(|id| witnesses.get(id).is_some_and(|witness| !witness.is_damaged))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    #[test]
    fn witnesses_must_overlap_every_majority() {
        for (voters, intact, rolled_back, expected) in [
            (1, 0, 0, false),
            (2, 1, 0, true),
            (3, 1, 0, false),
            (3, 2, 0, true),
            (3, 1, 1, true),
            (3, 0, 2, false),
            (5, 2, 1, false),
            (5, 3, 0, true),
        ] {
            let witness = |n: u64| (n + 2, Witness { is_intact: n < intact, ..Witness::default() });
            let witnesses = BTreeMap::from_iter((0..intact + rolled_back).map(witness));
            let found = has_enough_witnesses(1, false, &BTreeSet::from_iter(1..=voters), &witnesses);
            assert_eq!(found, expected, "{voters} voters, {intact} intact, {rolled_back} rolled back");
        }
    }

    /// Each letter is a voter, beginning with the one that asks: intact, rolled back or damaged.
    #[test]
    fn no_write_in_a_damaged_log_is_given_up() {
        for (voters, expected) in [
            ("d", false),
            ("di", true),
            ("dii", true),
            ("ddi", false),
            ("dri", false),
            ("rdi", false),
            ("ddd", false),
            ("ddiii", true),
            ("dddii", false),
        ] {
            let witness =
                |letter| Witness { is_intact: letter == 'i', is_damaged: letter == 'd', ..Witness::default() };
            let witnesses = BTreeMap::from_iter((1..).zip(voters.chars().map(witness)).skip(1));
            let ids = BTreeSet::from_iter(1..=voters.len() as u64);
            assert_eq!(has_enough_witnesses(1, voters.starts_with('d'), &ids, &witnesses), expected, "{voters}");
        }
    }

    #[test]
    fn forgotten_votes_and_entries_still_bind() {
        let at = |term, index| Position { term, entry: Some(log_id(4, index)) };
        let phase = Phase::CatchingUp(at(5, 10));

        assert!(phase.may_vote(at(6, 10)));
        assert!(!phase.may_vote(at(5, 10)), "it may have voted in this term");
        assert!(!phase.may_vote(at(6, 9)), "it may have acknowledged entry 10");
        assert!(phase.may_follow(5) && !phase.may_follow(4));
        assert!(!Phase::Waiting.may_follow(9) && !Phase::Waiting.may_vote(at(9, 99)));
    }
}
