//! A leader that makes no progress hands leadership to a member that would do better.
//!
//! A transfer writes nothing on the old leader: it stops its heartbeats and asks the successor to campaign. If the disk
//! or the logger blocks openraft's core, the heartbeats have stopped already, and the followers hold an election.
//!
//! **Invariant:** a hand-over needs evidence that the successor is better, so a problem that all members share causes
//! no election.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use replica::{MemberId, Term};
use tokio::time::{Instant, sleep_until};

use crate::raft::backlog::{Backlog, CHECK_INTERVAL};
use crate::raft::fitness::Fitness;
use crate::raft::types::RaftHandle;
use crate::raft::wire::{FitnessReport, LeaderReport};

/// Number of checks in a row at which the master's verdict must be against leading. Members notice the start and the
/// end of a shared problem at slightly different times.
const UNFIT_CHECKS: u32 = 5;
/// A follower's sync proves for this long that its disk works. An older one may precede a stall that all share.
const MAX_SYNC_AGE_MS: u64 = 1000;
/// A follower's sync of up to this long does not explain why nothing is committed.
const PROMPT_SYNC_MS: u64 = 250;
/// Number of checks in a row at which a leader that is a last choice must see a steady follower. It works, so it can
/// wait for a verdict that all share to reach the others.
const YIELD_CHECKS: u32 = 25;

/// Why a leader gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// A majority of the voters cannot reach it.
    Unreachable,
    /// Its oldest uncommitted entry is too old, although a majority of the voters is ready to store it.
    Stalled,
    /// Its disk hangs or is slow.
    Disk,
    /// The master's verdict forbids it to lead.
    Unhealthy,
    /// It gets too little CPU time.
    Starved,
    /// It works, but is a last choice.
    LastChoice,
}

/// What a leader knows about itself and its followers.
#[derive(Default)]
struct View {
    term: Term,
    /// The number of voters, including the leader.
    voters: usize,
    is_unhealthy: bool,
    is_stalled: bool,
    should_yield: bool,
    is_starved: bool,
    /// See [`Fitness::better_sync`].
    better_sync: Option<Duration>,
    /// The other voters that respond, the most up-to-date first.
    followers: Vec<(MemberId, FitnessReport)>,
}

impl View {
    /// Returns the member to which the leader should hand over, if any.
    fn successor(&self) -> Option<(MemberId, Cause)> {
        // The load of leading may stall every leader, so each member gets only one try, unless a path is to blame.
        let is_better = |report: &FitnessReport| {
            report.reaches_quorum && !report.is_behind && (report.is_path_broken || !report.has_failed_as_leader)
        };
        if self.is_majority(|report| report.cannot_reach_leader) {
            return Some((self.first_fit(is_better)?, Cause::Unreachable));
        }
        if self.is_stalled
            && let Some(to) = self.first_fit(is_better)
        {
            return Some((to, Cause::Stalled));
        }

        if let Some(limit) = self.better_sync {
            let is_faster = |report: &FitnessReport| Duration::from_millis(report.sync_ms) <= limit;
            let to = self.first_fit(|report| {
                is_faster(report) && report.since_sync_ms < MAX_SYNC_AGE_MS && !report.cannot_reach_leader
            })?;
            // Otherwise the election and every write would still wait for this disk.
            return self.is_majority(is_faster).then_some((to, Cause::Disk));
        }

        if self.is_unhealthy {
            return Some((self.first_fit(|report| !report.cannot_reach_leader)?, Cause::Unhealthy));
        }

        if self.should_yield
            && let Some(to) = self.first_fit(|report| report.is_steady() && report.reaches_quorum)
        {
            return Some((to, Cause::LastChoice));
        }

        if !self.is_starved || !self.is_majority(|report| report.is_responsive) {
            return None;
        }
        // The load of leading may starve every leader, so each member gets only one try.
        Some((self.first_fit(|report| report.is_responsive && !report.has_failed_as_leader)?, Cause::Starved))
    }

    /// Returns whether the followers could commit without the leader, and no commit must wait for one to catch up.
    fn are_followers_ready(&self) -> bool {
        let is_ready = |report: &FitnessReport| !report.is_unfit && report.sync_ms <= PROMPT_SYNC_MS;
        let caught_up = self.followers.iter().filter(|(_, report)| is_ready(report) && !report.is_behind).count();
        self.is_majority(is_ready) && caught_up >= self.voters / 2
    }

    fn is_majority(&self, holds: impl Fn(&FitnessReport) -> bool) -> bool {
        self.followers.iter().filter(|(_, report)| holds(report)).count() > self.voters / 2
    }

    fn first_fit(&self, holds: impl Fn(&FitnessReport) -> bool) -> Option<MemberId> {
        let fit = self.followers.iter().filter(|(_, report)| !report.is_unfit && holds(report));
        fit.min_by_key(|(_, report)| (report.is_behind, report.is_last_choice)).map(|(id, _)| *id)
    }
}

/// Returns whether an injected bug suppresses this hand-over.
fn is_ignored_by_mutant(fitness: &Fitness, cause: Cause) -> bool {
    use state::mutants::is_chosen;

    // A hung disk can also make a leader unreachable, which must not hide the bug.
    (is_chosen("hung-leader") && fitness.better_sync().is_some())
        || (is_chosen("unfit-leader") && cause == Cause::Unhealthy)
        || (is_chosen("blocked-leader") && cause == Cause::Unreachable)
}

/// Returns whether openraft has not stopped.
pub fn is_running(raft: &RaftHandle) -> bool {
    raft.metrics().borrow_watched().running_state.is_ok()
}

/// What a member carries from one check to the next.
#[derive(Default)]
struct Monitor {
    uncommitted: Backlog,
    unapplied: Backlog,
    unfit_checks: u32,
    yield_checks: u32,
    was_leader: bool,
}

impl Monitor {
    /// Judges the progress of this member, and returns its view if it is the leader.
    fn check(&mut self, raft: &RaftHandle, fitness: &Fitness) -> Option<View> {
        let metrics = raft.metrics().borrow_watched().clone();
        let is_leader = metrics.replication.is_some();
        let committed = metrics.cluster_committed.map(|id| id.index);

        // Twice the leader's limit, so that a stalled leader is replaced before its followers shed their clients.
        let unapplied_age = self.unapplied.sample(committed, metrics.last_applied.map(|id| id.index));
        let is_behind = !is_leader && unapplied_age >= 2 * fitness.stall_limit();
        fitness.observed.lock().is_behind = is_behind;

        let is_deposed = self.was_leader && !is_leader && !fitness.has_just_transferred();
        self.was_leader = is_leader;
        if is_deposed || fitness.has_symptom() {
            fitness.observed.lock().standing.record_symptom();
        }

        // A slow disk is judged only by comparison with the followers' disks.
        let is_unfit = !fitness.may_lead() && fitness.better_sync().is_none();
        self.unfit_checks = if is_unfit { self.unfit_checks.saturating_add(1) } else { 0 };

        let Some(replication) = &metrics.replication else {
            self.uncommitted.clear();
            self.yield_checks = 0;
            return None;
        };
        let mut voters: Vec<MemberId> = metrics.membership_config.voter_ids().collect();
        voters.sort_by_key(|id| std::cmp::Reverse(replication.get(id).and_then(|matched| matched.map(|id| id.index))));
        let view = View {
            term: metrics.current_term,
            voters: voters.len(),
            is_unhealthy: self.unfit_checks >= UNFIT_CHECKS,
            is_starved: fitness.is_starved(),
            better_sync: fitness.better_sync(),
            followers: voters.iter().filter_map(|id| Some((*id, fitness.follower(*id)?))).collect(),
            ..View::default()
        };

        // The time for which the followers are absent or busy does not count against the leader. Nor does it reset the
        // age, because a lossy link loses their reports too.
        let are_followers_ready = view.are_followers_ready();
        let uncommitted_age = if are_followers_ready {
            self.uncommitted.sample(metrics.last_log_index, committed)
        } else {
            self.uncommitted.age(metrics.last_log_index, committed)
        };

        let has_steady_follower = view.followers.iter().any(|(_, report)| report.is_steady());
        let can_yield = has_steady_follower && view.is_majority(|report| !report.is_unfit && !report.is_behind);
        let is_yielding = can_yield && fitness.observed.lock().standing.should_yield();
        self.yield_checks = if is_yielding { self.yield_checks.saturating_add(1) } else { 0 };

        let is_commit_late = uncommitted_age >= fitness.doubt_limit();
        let seeks_successor = is_yielding || is_commit_late || view.better_sync.is_some();
        let requests_echoes = is_commit_late || view.followers.iter().any(|(_, report)| report.is_waiting);
        fitness.observed.lock().leader = LeaderReport { seeks_successor, has_steady_follower, requests_echoes };
        Some(View {
            is_stalled: are_followers_ready && uncommitted_age >= fitness.stall_limit(),
            should_yield: self.yield_checks >= YIELD_CHECKS,
            ..view
        })
    }
}

/// Records why this member gives up the leadership of `term`.
fn record_cause(fitness: &Fitness, term: Term, cause: Cause) {
    let mut observed = fitness.observed.lock();
    // Yielding counts too, or leadership would circle forever among machines that the load of leading degrades.
    observed.standing.record_symptom();
    if cause == Cause::LastChoice {
        observed.standing.settle();
    }
    if matches!(cause, Cause::Unreachable | Cause::Stalled | Cause::Starved) {
        observed.standing.record_failed_term();
    }
    if matches!(cause, Cause::Unreachable | Cause::Stalled) {
        observed.abandoned_term = Some(term);
    }
}

/// Judges this member's progress, and hands over leadership whenever another would do better, until openraft stops.
pub async fn run(raft: RaftHandle, fitness: Arc<Fitness>) {
    let mut monitor = Monitor::default();
    while is_running(&raft) {
        let due = Instant::now() + CHECK_INTERVAL;
        sleep_until(due).await;
        fitness.record_timer_delay(due.elapsed());

        let leads = fitness.leadership.borrow().leading.is_some();
        if leads {
            fitness.record_leading();
        }

        let Some(view) = monitor.check(&raft, &fitness) else { continue };
        let Some((to, cause)) = view.successor() else { continue };
        if fitness.has_just_handed_over() || is_ignored_by_mutant(&fitness, cause) {
            continue;
        }

        fitness.record_handover();
        record_cause(&fitness, view.term, cause);
        if raft.trigger().transfer_leader(to).await.is_err() {
            return;
        }
        tracing::warn!(to, ?cause, "transferring leadership to a healthier member");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_not_to_blame_while_the_quorum_needs_a_follower_that_catches_up() {
        let fit = FitnessReport::default();
        let behind = FitnessReport { is_behind: true, ..fit };
        for (reports, expected) in [([fit, fit, behind], true), ([fit, behind, behind], false)] {
            let view = View { voters: 5, followers: (2..).zip(reports).collect(), ..View::default() };
            assert_eq!(view.are_followers_ready(), expected);
        }
    }

    #[test]
    fn a_starved_leader_hands_over_only_if_it_alone_is_starved() {
        let busy = FitnessReport::default();
        let responsive = FitnessReport { is_responsive: true, ..busy };
        let tried = FitnessReport { has_failed_as_leader: true, ..responsive };

        for (is_starved, reports, expected) in [
            (false, [responsive, responsive], None),
            (true, [tried, responsive], Some((3, Cause::Starved))),
            (true, [busy, responsive], None),
            (true, [tried, tried], None),
        ] {
            let followers = (2..).zip(reports).collect();
            let view = View { voters: 3, is_starved, followers, ..View::default() };
            assert_eq!(view.successor(), expected, "{reports:?}");
        }
    }

    #[test]
    fn a_leader_hands_over_only_to_a_member_that_would_do_better() {
        let fit = FitnessReport::default();
        let unfit = FitnessReport { is_unfit: true, ..fit };
        let slow = FitnessReport { sync_ms: 600, ..fit };
        let idle = FitnessReport { since_sync_ms: 1500, ..fit };
        let blocked = FitnessReport { cannot_reach_leader: true, reaches_quorum: true, ..fit };
        let tried = FitnessReport { has_failed_as_leader: true, ..blocked };
        let narrow = FitnessReport { is_path_broken: true, ..tried };
        let isolated = FitnessReport { reaches_quorum: false, ..narrow };
        let unsteady = FitnessReport { is_last_choice: true, ..fit };
        let hung = Some(Duration::from_millis(400));

        for (case, may_lead, better_sync, reports, expected) in [
            ("healthy", true, None, vec![fit, fit], None),
            ("hung disk", true, hung, vec![idle, fit], Some((3, Cause::Disk))),
            ("all disks are slow", false, hung, vec![slow, slow], None),
            ("all disks may hang", false, hung, vec![idle, idle], None),
            ("the quorum needs the hung disk", false, hung, vec![fit], None),
            ("unhealthy", false, None, vec![unfit, idle], Some((3, Cause::Unhealthy))),
            ("all are unhealthy", false, None, vec![unfit, unfit], None),
            ("a steady member comes first", false, None, vec![unsteady, fit], Some((3, Cause::Unhealthy))),
            ("a last choice is a choice", false, None, vec![unfit, unsteady], Some((3, Cause::Unhealthy))),
            ("the leader's link is narrow", true, None, vec![narrow, narrow], Some((2, Cause::Unreachable))),
            ("all links are narrow", true, None, vec![isolated, isolated], None),
            ("alone", false, None, vec![], None),
            ("one follower is blocked", true, None, vec![blocked, fit], None),
            ("unreachable", true, None, vec![tried, blocked], Some((3, Cause::Unreachable))),
            ("every leader was unreachable", true, None, vec![tried, tried], None),
        ] {
            let followers = (2..).zip(reports).collect();
            let view = View { voters: 3, is_unhealthy: !may_lead, better_sync, followers, ..View::default() };
            assert_eq!(view.successor(), expected, "{case}");
        }
    }
}
