//! Periodic corruption check, as in etcd: all members must have the same state hash at the same revision.
//!
//! ```text
//!   every 10 s   compare each member's hash with ours at the lower revision      equal: done
//!                different: fetch every voter's hash at that revision            we are in the minority: quarantine
//!                                                                                we are in the majority: log
//!                                                                                no majority: report only
//! ```
//!
//! A member cannot tell by itself which of two states is correct, but clients were served the state of the majority. A
//! member therefore only ever quarantines itself.
//!
//! `consensus` stores the hashes and enforces the quarantine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use consensus::RaftMemberHandle;
use problem::{Code, Problem};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::check::Check;
use crate::peers::members::Members;
use crate::sessions::SessionManager;

const HASH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Formats a state hash as members exchange it: 32 hexadecimal digits.
pub fn format_hash(hash: u128) -> String {
    format!("{hash:032x}")
}

/// The result of comparing this member's state hash with the hashes of the other voters.
#[derive(Debug, PartialEq, Eq)]
enum StateHashComparison<'a> {
    /// A majority of voters, named in `others`, agree on a `hash` that differs from this member's.
    Minority { others: Vec<&'a str>, hash: &'a str },
    /// A majority of voters agree with this member; the voters in `others` do not.
    Majority { others: Vec<&'a str> },
    /// No state hash is shared by a majority of voters.
    NoMajority,
}

/// Compares this member's hash with the `(name, hash)` pairs that other voters reported for the same revision.
fn compare_hashes<'a>(
    own_hash: &str,
    is_voter: bool,
    voters: &'a [(String, String)],
    voter_count: usize,
) -> StateHashComparison<'a> {
    let mut holders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, hash) in voters {
        holders.entry(hash).or_default().push(name);
    }
    let majority = voter_count / 2 + 1;
    let with_us = holders.get(own_hash).map_or(0, Vec::len) + usize::from(is_voter);
    if with_us >= majority {
        let others = voters.iter().filter(|(_, hash)| hash != own_hash).map(|(name, _)| name.as_str()).collect();
        return StateHashComparison::Majority { others };
    }
    match holders.into_iter().find(|(hash, names)| *hash != own_hash && names.len() >= majority) {
        Some((hash, others)) => StateHashComparison::Minority { others, hash },
        None => StateHashComparison::NoMajority,
    }
}

/// Compares this member's state with that of the others.
#[derive(Clone)]
pub struct Checker {
    pub consensus: Arc<RaftMemberHandle>,
    pub members: Members,
    pub sessions: SessionManager,
    pub health: Registry<Check>,
    pub serving: CancellationToken,
}

impl Checker {
    /// Runs the hash check until the future is dropped. Cancels `serving` and quarantines this member if its state
    /// differs from the majority's.
    pub async fn run(self) {
        let is_quarantined = self.consensus.quarantined().is_some();
        metrics::gauge!("hactl_state_quarantined").set(f64::from(u8::from(is_quarantined)));

        let mut ticker = tokio::time::interval(HASH_CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let Some(reason) = self.quarantine_reason().await else { continue };
            // Watches and node sessions end and resume on another master.
            self.serving.cancel();
            self.sessions.disconnect_all();
            self.consensus.quarantine(&reason).await;
        }
    }

    /// Runs one hash check and returns the reason why this member must be quarantined, if it must.
    async fn quarantine_reason(&self) -> Option<String> {
        if let Some(problem) = self.consensus.quarantined() {
            // Repeat the quarantine, because this member may have become leader again.
            return Some(problem.message);
        }
        let others: Vec<_> =
            self.members.cached().into_iter().filter(|member| member.id != self.members.own_id()).collect();
        let mut at = None;
        for member in &others {
            let Some((revision, theirs)) = self.comparable_hash(member).await else { continue };
            let Some(own) = self.consensus.hash_at(revision) else { continue };
            let equal = format_hash(own) == theirs;
            let result = if equal { "equal" } else { "different" };
            metrics::counter!("hactl_state_comparisons_total", "result" => result).increment(1);
            if !equal {
                at = Some((revision, format_hash(own)));
            }
        }
        let (revision, own) = at?;
        let voters = self.consensus.members().into_iter().filter(|member| member.voter);
        let voters: Vec<u64> = voters.map(|member| member.member.id).collect();
        let requested = others.iter().filter(|member| voters.contains(&member.id)).map(async |member| {
            let response = self.members.status_at(member, revision).await?;
            (!response.state_hash_at.is_empty()).then(|| (member.name.clone(), response.state_hash_at))
        });
        let reported: Vec<_> = futures::future::join_all(requested).await.into_iter().flatten().collect();
        match compare_hashes(&own, voters.contains(&self.members.own_id()), &reported, voters.len()) {
            StateHashComparison::Minority { others, hash } => Some(format!(
                "at revision {revision} its state differs from that of {} (hash {own}, there {hash}). This must never \
                 happen: keep its data dir and report it",
                others.join(" and ")
            )),
            StateHashComparison::Majority { others } => {
                tracing::error!(
                    revision,
                    "state hash mismatch: {} differ(s) from the majority, which includes this master",
                    others.join(", ")
                );
                None
            }
            StateHashComparison::NoMajority => {
                self.report_mismatch(revision, &own);
                None
            }
        }
    }

    /// Returns a revision and the member's hash at it, preferably this member's own revision. A diverged member may
    /// reject commands that the others apply, and then never reaches their revision.
    async fn comparable_hash(&self, member: &rpc::pb::MemberInfo) -> Option<(u64, String)> {
        let own_revision = self.consensus.replica().local_state().revision();
        let response = self.members.status_at(member, own_revision).await?;
        if !response.state_hash_at.is_empty() {
            return Some((own_revision, response.state_hash_at));
        }
        (!response.state_hash.is_empty()).then_some((response.revision, response.state_hash))
    }

    fn report_mismatch(&self, revision: u64, hash: &str) {
        let message = format!(
            "has a state hash mismatch with another master at revision {revision} (hash {hash}), and no majority is \
             available to resolve it: this is a bug"
        );
        let remedy = "Keep all data dirs and report it; `hactl cluster snapshot restore` goes back to one state";
        let problem = Problem::new(Code::StateMismatch, message, remedy);
        tracing::error!("this master {problem}");
        self.health.raise(Check::StateHash, problem);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_majority_hash_decides_who_is_quarantined() {
        let reported = |reported: &[(&str, &str)]| -> Vec<(String, String)> {
            reported.iter().map(|(name, hash)| ((*name).to_owned(), (*hash).to_owned())).collect()
        };
        let two = reported(&[("b", "x"), ("c", "x")]);
        assert_eq!(
            compare_hashes("y", true, &two, 3),
            StateHashComparison::Minority { others: vec!["b", "c"], hash: "x" }
        );
        assert_eq!(
            compare_hashes("y", false, &two, 3),
            StateHashComparison::Minority { others: vec!["b", "c"], hash: "x" },
            "a learner"
        );
        assert_eq!(compare_hashes("x", true, &two, 3), StateHashComparison::Majority { others: vec![] });
        let split = reported(&[("b", "x"), ("c", "y")]);
        assert_eq!(compare_hashes("y", true, &split, 3), StateHashComparison::Majority { others: vec!["b"] });
        assert_eq!(compare_hashes("z", true, &split, 3), StateHashComparison::NoMajority, "all differ");
        assert_eq!(compare_hashes("y", true, &two[..1], 2), StateHashComparison::NoMajority, "one of two");
        assert_eq!(
            compare_hashes("y", true, &two[..1], 3),
            StateHashComparison::NoMajority,
            "the third did not respond"
        );
    }
}
