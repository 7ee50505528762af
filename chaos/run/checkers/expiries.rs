//! Checks that each 410 Gone has a reason: Kubernetes' five minutes have passed, or a new epoch has begun.
//!
//! The objects that these clients read are small, so their own history never reaches `history-bytes`.

use super::Findings;
use crate::run::history::{Expiry, History, Micros};

/// The time for which a revision must stay readable.
const RETENTION_US: Micros = 300_000_000;

/// Checks the expired watches and continue tokens. Counts how often either was resumed.
pub fn check_expiries(record: &History) -> Findings {
    let watches: usize = record.followers.values().map(|watch| watch.moves).sum();
    let tokens: usize = record.paged_lists.iter().map(|list| list.pages.len().saturating_sub(1)).sum();
    let mut result = Findings { checked: watches + tokens, ..Findings::default() };
    for expiry in record.expiries.iter().filter(|expiry| !is_justified(record, expiry)) {
        let Expiry { client, on, revision, since, at } = expiry;
        let age = (at - since) as f64 / 1e6;
        result.violations.push(format!("{client} got 410 from {on} for revision {revision}, which was {age:.1} s old"));
    }
    result
}

fn is_justified(record: &History, expiry: &Expiry) -> bool {
    let is_old = expiry.at - expiry.since >= RETENTION_US;
    is_old || record.restores.iter().any(|restore| expiry.since <= restore.restored && restore.lost <= expiry.at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::RecordedSnapshotRestore;

    #[test]
    fn a_revision_expires_only_by_age_or_with_its_epoch() {
        let restore = RecordedSnapshotRestore { saved: 10, lost: 20, restored: 30 };
        for (since, at, violations) in [(1, 19, 1), (1, 31, 0), (31, 40, 1), (31, 31 + RETENTION_US, 0)] {
            let expiries = vec![Expiry { client: "c".into(), on: "m".into(), revision: 7, since, at }];
            let record = History { expiries, restores: vec![restore], ..History::default() };
            assert_eq!(check_expiries(&record).violations.len(), violations, "from {since} to {at}");
        }
    }
}
