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
use replica::MemberId;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::raft::fitness::Fitness;
use crate::raft::leadership::wait_for_term;
use crate::raft::timers::RESPONSE_TIMEOUT;
use crate::raft::transport::PeerTransport;
use crate::raft::types::{RaftHandle, RaftMember};
use crate::raft::wire::FitnessReport;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Number of checks in a row at which the master's verdict must be against leading. Members notice the start and the
/// end of a shared problem at slightly different times.
const UNFIT_CHECKS: u32 = 5;
/// A follower's sync proves for this long that its disk works. An older one may precede a stall that all share.
const MAX_SYNC_AGE_MS: u64 = 1000;
/// Interval at which a follower tries its way to the leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(1500);
/// A leader is unreachable if it completes no probe for this long, or for the election timeout if that is longer.
const UNREACHABLE_LIMIT: Duration = Duration::from_secs(2);

/// Why a leader gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// A majority of the voters cannot reach it.
    Unreachable,
    /// Its disk hangs or is slow.
    Disk,
    /// The master's verdict forbids it to lead.
    Unhealthy,
    /// It gets too little CPU time.
    Starved,
}

/// What a leader knows about itself and its followers.
struct View {
    /// The number of voters, including the leader.
    voters: usize,
    may_lead: bool,
    is_starved: bool,
    /// See [`Fitness::better_sync`].
    better_sync: Option<Duration>,
    /// The other voters that respond, the most up-to-date first.
    followers: Vec<(MemberId, FitnessReport)>,
}

impl View {
    /// Returns the member to which the leader should hand over, if any.
    fn successor(&self) -> Option<(MemberId, Cause)> {
        if self.is_majority(|report| report.cannot_reach_leader) {
            return Some((self.first_fit(|report| !report.was_unreachable)?, Cause::Unreachable));
        }

        if let Some(limit) = self.better_sync {
            let is_faster = |report: &FitnessReport| Duration::from_millis(report.sync_ms) <= limit;
            let to = self.first_fit(|report| {
                is_faster(report) && report.since_sync_ms < MAX_SYNC_AGE_MS && !report.cannot_reach_leader
            })?;
            // Otherwise the election and every write would still wait for this disk.
            return self.is_majority(is_faster).then_some((to, Cause::Disk));
        }

        if !self.may_lead {
            return Some((self.first_fit(|report| !report.cannot_reach_leader)?, Cause::Unhealthy));
        }

        if !self.is_starved || !self.is_majority(|report| report.is_responsive) {
            return None;
        }
        // The load of leading may starve every leader, so each member gets only one try.
        Some((self.first_fit(|report| report.is_responsive && !report.was_unreachable)?, Cause::Starved))
    }

    fn is_majority(&self, holds: impl Fn(&FitnessReport) -> bool) -> bool {
        self.followers.iter().filter(|(_, report)| holds(report)).count() > self.voters / 2
    }

    fn first_fit(&self, holds: impl Fn(&FitnessReport) -> bool) -> Option<MemberId> {
        self.followers.iter().find(|(_, report)| !report.is_unfit && holds(report)).map(|(id, _)| *id)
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

fn is_running(raft: &RaftHandle) -> bool {
    raft.metrics().borrow_watched().running_state.is_ok()
}

/// Returns the view of this member, or `None` if it is not the leader.
fn observe(raft: &RaftHandle, fitness: &Fitness, may_lead: bool) -> Option<View> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let replication = metrics.replication.as_ref()?;

    let mut voters: Vec<MemberId> = metrics.membership_config.voter_ids().collect();
    voters.sort_by_key(|id| std::cmp::Reverse(replication.get(id).and_then(|matched| matched.map(|id| id.index))));
    let followers = voters.iter().filter_map(|id| Some((*id, fitness.follower(*id)?))).collect();
    Some(View {
        voters: voters.len(),
        may_lead,
        is_starved: fitness.is_starved(),
        better_sync: fitness.better_sync(),
        followers,
    })
}

/// Hands over leadership whenever another member would do better, until openraft stops.
pub async fn run(raft: RaftHandle, fitness: Arc<Fitness>) {
    let mut unfit_checks = 0_u32;
    while is_running(&raft) {
        let due = Instant::now() + CHECK_INTERVAL;
        sleep_until(due).await;
        fitness.record_timer_delay(due.elapsed());

        let leads = fitness.leadership.borrow().leading.is_some();
        if leads {
            fitness.record_leading();
        }

        // A slow disk is judged only by comparison with the followers' disks.
        let is_unfit = !fitness.may_lead() && fitness.better_sync().is_none();
        unfit_checks = if is_unfit { unfit_checks.saturating_add(1) } else { 0 };
        if fitness.has_just_handed_over() {
            continue;
        }
        let view = observe(&raft, &fitness, unfit_checks < UNFIT_CHECKS);
        let Some((to, cause)) = view.and_then(|view| view.successor()) else { continue };
        if is_ignored_by_mutant(&fitness, cause) {
            continue;
        }

        fitness.record_handover(matches!(cause, Cause::Unreachable | Cause::Starved));
        if raft.trigger().transfer_leader(to).await.is_err() {
            return;
        }
        tracing::warn!(to, ?cause, "transferring leadership to a healthier member");
    }
}

/// Checks regularly that the leader completes this follower's requests, until openraft stops. Heartbeats cannot show
/// that, because they use connections that the leader has opened.
pub async fn probe_leader(raft: RaftHandle, fitness: Arc<Fitness>, transport: Arc<dyn PeerTransport>) {
    while is_running(&raft) {
        sleep(PROBE_INTERVAL).await;
        let Some((term, leader)) = remote_leader(&raft) else { continue };

        tokio::select! {
            biased;
            () = wait_for_term(&raft, term + 1) => {}
            () = reach(&fitness, transport.as_ref(), &leader) => {}
            () = report_when_overdue(&fitness, term, &leader) => {}
        }
        fitness.set_unreachable_leader(None);
    }
}

/// Returns the current term and its leader, unless that is this member.
fn remote_leader(raft: &RaftHandle) -> Option<(u64, RaftMember)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader.filter(|leader| *leader != metrics.id)?;
    Some((metrics.current_term, metrics.membership_config.get_node(&leader)?.clone()))
}

/// Requests a read index until the leader returns one or its heartbeats stop.
async fn reach(fitness: &Fitness, transport: &dyn PeerTransport, leader: &RaftMember) {
    while fitness.hears_leader() {
        if let Ok(Ok(_)) = timeout(RESPONSE_TIMEOUT, transport.read_index(leader)).await {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Reports the leader as unreachable once the limit has passed. Returns when its heartbeats stop.
async fn report_when_overdue(fitness: &Fitness, term: u64, leader: &RaftMember) {
    // The intervals are added up, so that a pause of this process counts as only one.
    let mut waited = Duration::ZERO;
    while fitness.hears_leader() {
        if waited >= UNREACHABLE_LIMIT.max(fitness.timers.election_timeout()) {
            fitness.set_unreachable_leader(Some((term, leader.peer_address.clone())));
        }
        sleep(CHECK_INTERVAL).await;
        waited += CHECK_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_starved_leader_hands_over_only_if_it_alone_is_starved() {
        let busy = FitnessReport::default();
        let responsive = FitnessReport { is_responsive: true, ..busy };
        let tried = FitnessReport { was_unreachable: true, ..responsive };

        for (is_starved, reports, expected) in [
            (false, [responsive, responsive], None),
            (true, [tried, responsive], Some((3, Cause::Starved))),
            (true, [busy, responsive], None),
            (true, [tried, tried], None),
        ] {
            let followers = (2..).zip(reports).collect();
            let view = View { voters: 3, may_lead: true, is_starved, better_sync: None, followers };
            assert_eq!(view.successor(), expected, "{reports:?}");
        }
    }

    #[test]
    fn a_leader_hands_over_only_to_a_member_that_would_do_better() {
        let fit = FitnessReport::default();
        let unfit = FitnessReport { is_unfit: true, ..fit };
        let slow = FitnessReport { sync_ms: 600, ..fit };
        let idle = FitnessReport { since_sync_ms: 1500, ..fit };
        let blocked = FitnessReport { cannot_reach_leader: true, ..fit };
        let tried = FitnessReport { was_unreachable: true, ..blocked };
        let hung = Some(Duration::from_millis(400));

        for (case, may_lead, better_sync, reports, expected) in [
            ("healthy", true, None, vec![fit, fit], None),
            ("hung disk", true, hung, vec![idle, fit], Some((3, Cause::Disk))),
            ("all disks are slow", false, hung, vec![slow, slow], None),
            ("all disks may hang", false, hung, vec![idle, idle], None),
            ("the quorum needs the hung disk", false, hung, vec![fit], None),
            ("unhealthy", false, None, vec![unfit, idle], Some((3, Cause::Unhealthy))),
            ("all are unhealthy", false, None, vec![unfit, unfit], None),
            ("alone", false, None, vec![], None),
            ("one follower is blocked", true, None, vec![blocked, fit], None),
            ("unreachable", true, None, vec![tried, blocked], Some((3, Cause::Unreachable))),
            ("every leader was unreachable", true, None, vec![tried, tried], None),
        ] {
            let followers = (2..).zip(reports).collect();
            let view = View { voters: 3, may_lead, is_starved: false, better_sync, followers };
            assert_eq!(view.successor(), expected, "{case}");
        }
    }
}
