//! Whether this member and its followers are fit to lead. Followers report that in their heartbeat responses, and the
//! `handover` module acts on it.
//!
//! **Invariant:** nothing here waits for the disk, openraft's core or the main runtime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::disk_latency;
use base::health::Progress;
use parking_lot::Mutex;
use problem::Problem;
use replica::{Leadership, MemberId, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::RaftMemberHandle;
use crate::raft::leadership::LastLeaderContact;
use crate::raft::probes::Paths;
use crate::raft::standing::Standing;
use crate::raft::starvation::TimerDelays;
use crate::raft::timers::{AdaptiveTimers, RESPONSE_TIMEOUT};
use crate::raft::wire::{FitnessReport, LeaderReport};
use crate::state_machine::PublishedState;
use crate::storage::disk_space::DiskMonitor;

/// A disk counts as hung when a write of the log has taken this long.
pub const DISK_STALL_LIMIT: Duration = disk_latency::HUNG;
/// A disk is too slow for a leader while `apply` has waited this long for the state database.
const APPLY_LIMIT: Duration = Duration::from_secs(3);
/// A successor's disk must be this many times as fast as the leader's.
const MIN_SPEEDUP: u32 = 4;
/// The number of syncs that a flush of the state counts as when disks are compared.
const SYNCS_PER_FLUSH: u32 = 10;
/// The number of syncs that may lie between two steps of an election: a voter syncs its vote and the winner its
/// victory, and each may first wait for a write in flight.
const SYNCS_PER_ELECTION_STEP: u32 = 4;
/// A member is cut off after this long without a confirmed leader, or after three election timeouts if that is longer.
const ISOLATION_LIMIT: Duration = Duration::from_secs(3);
/// Time after a hand-over during which a member starts no other, and leaves elections to the other members.
const HANDOVER_COOLDOWN: Duration = Duration::from_secs(5);
/// See [`Fitness::stall_limit`].
const STALL_LIMIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What consensus knows about the health of its member. The default is healthy.
///
/// The message of each problem in this crate follows the member's name, and its subject is left to the caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberHealth {
    /// See [`RaftMemberHandle::quarantined`].
    pub quarantined: Option<Problem>,
    /// Set if the member's disk was rolled back and it has not caught up yet.
    pub rolled_back: Option<Problem>,
    /// See [`RaftMemberHandle::disk_problem`].
    pub disk_problem: Option<Problem>,
    /// Whether each of the last three syncs of the log took longer than [`disk_latency::VERY_SLOW`].
    pub is_disk_slow: bool,
    /// The member's own peer address, if it has neither led nor heard from a leader for a few seconds.
    pub cut_off: Option<String>,
    /// The peer address of a leader whose heartbeats arrive, but which completes no full-sized request of this member.
    pub unreachable_leader: Option<String>,
    /// Whether the member has not applied an entry that the leader committed several seconds ago.
    pub is_behind: bool,
}

impl MemberHealth {
    /// Returns whether the member lacks a working path to a leader.
    pub fn is_disconnected(&self) -> bool {
        self.cut_off.is_some() || self.unreachable_leader.is_some()
    }
}

impl FitnessReport {
    /// Returns whether nothing speaks against this follower as the next leader.
    pub fn is_steady(&self) -> bool {
        !(self.is_unfit || self.is_behind || self.is_last_choice || self.cannot_reach_leader)
    }
}

/// The unfinished disk work of a member. It stays valid when the storage is reopened.
pub struct DiskProgress {
    /// Writes and syncs of the Raft log.
    pub log: Progress,
    /// The wait of `apply` for the state database.
    pub apply: Progress,
    /// Flushes of the state database.
    pub flush: Progress,
}

/// The fitness of one member, and the reports of its followers.
pub struct Fitness {
    /// Monitor of this member's disk.
    pub disk: Arc<DiskMonitor>,
    /// Holds the progress of `apply`.
    pub published: Arc<PublishedState>,
    /// The timers, with which the limits grow on slow links.
    pub timers: Arc<AdaptiveTimers>,
    /// Time of the last message from a leader.
    pub contact: Arc<LastLeaderContact>,
    /// The published leadership.
    pub leadership: watch::Receiver<Leadership>,
    /// The writes that this member has forwarded to the leader and still waits for.
    pub forwarded: Progress,
    /// What the methods have recorded.
    pub observed: Mutex<Observations>,
}

/// The mutable part of [`Fitness`].
pub struct Observations {
    /// The memory of this member's faults.
    pub standing: Standing,
    /// The results of this member's probes.
    pub paths: Paths,
    /// The latest report of the leader, which may be this member.
    pub leader: LeaderReport,
    /// The last term that this member gave up without waiting for its entries to reach the successor.
    pub abandoned_term: Option<Term>,
    /// See [`MemberHealth::is_behind`].
    pub is_behind: bool,
    may_lead: bool,
    /// When this member last led, or else when it started.
    led_at: Instant,
    handed_over_at: Option<Instant>,
    /// When a transfer of leadership to another member last began.
    transfer_at: Option<Instant>,
    /// The term and the peer address of a leader that this member cannot reach.
    unreachable_leader: Option<(Term, String)>,
    timer_delays: TimerDelays,
    followers: BTreeMap<MemberId, (Instant, FitnessReport)>,
}

impl Default for Observations {
    fn default() -> Self {
        Self {
            standing: Standing::default(),
            paths: Paths::default(),
            leader: LeaderReport::default(),
            abandoned_term: None,
            is_behind: false,
            may_lead: true,
            led_at: Instant::now(),
            handed_over_at: None,
            transfer_at: None,
            unreachable_leader: None,
            timer_delays: TimerDelays::default(),
            followers: BTreeMap::new(),
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Fitness {
    /// Returns the master's last verdict, or false if this member cannot produce a snapshot for its followers.
    pub fn may_lead(&self) -> bool {
        !self.published.findings.has_repair_failed() && self.observed.lock().may_lead
    }

    /// Returns whether this member should take over leadership.
    pub fn is_fit(&self) -> bool {
        self.may_lead() && self.better_sync().is_none()
    }

    /// If this member's disk is too slow for a leader, returns the longest sync of a disk that is clearly better.
    pub fn better_sync(&self) -> Option<Duration> {
        let sync_limit = disk_latency::STALLING.max(self.timers.election_timeout());
        let in_flight = Some(self.disk.log.writes.age()).filter(|age| *age > sync_limit);
        let sustained = Some(self.disk.log.fastest_sync()).filter(|sync| *sync > disk_latency::VERY_SLOW);
        let apply = Some(self.published.apply_wait.age()).filter(|age| *age > APPLY_LIMIT);

        let sync = in_flight.max(sustained).max(apply.map(|age| age / SYNCS_PER_FLUSH))?;
        Some(sync / MIN_SPEEDUP)
    }

    /// Returns for how long the log or `apply` has been waiting for the disk.
    pub fn disk_wait(&self) -> Duration {
        self.disk.log.writes.age().max(self.published.apply_wait.age())
    }

    /// Waits while the disk hangs.
    pub async fn wait_for_disk(&self) {
        while self.disk_wait() > DISK_STALL_LIMIT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether this member leaves an election to the others. If they elect no leader, it campaigns after all:
    /// they may be unfit too, or lack entries that it has.
    pub fn abstains(&self) -> bool {
        (!self.is_fit() || self.has_just_handed_over()) && !self.is_cut_off()
    }

    /// Returns the head start that this member gives a steady one in an election. With the default timers it exceeds
    /// the random part of the election timeout, and leaves time for a pre-vote.
    pub fn campaign_delay(&self) -> Option<Duration> {
        let delay = self.timers.election_timeout() / 5;
        let observed = self.observed.lock();
        let is_poor_choice = observed.standing.is_last_choice() || observed.standing.is_faulty();
        (is_poor_choice && observed.leader.has_steady_follower).then_some(delay)
    }

    /// Returns how long a leader may take to commit an entry or to complete a probe.
    pub fn stall_limit(&self) -> Duration {
        STALL_LIMIT.max(self.timers.election_timeout())
    }

    /// Returns the wait after which the followers test their paths, to have the result by [`Self::stall_limit`].
    pub fn doubt_limit(&self) -> Duration {
        self.stall_limit() / 4
    }

    /// Returns whether the leader that this member follows may soon need a successor.
    pub fn is_leader_in_doubt(&self) -> bool {
        let hears_leader = self.hears_leader();
        let observed = self.observed.lock();
        hears_leader && (observed.leader.seeks_successor || observed.paths.is_leader_late)
    }

    /// Returns whether there is a reason to test the path to the leader soon.
    pub fn is_path_in_doubt(&self) -> bool {
        let is_write_late = self.is_write_late();
        let observed = self.observed.lock();
        is_write_late || observed.is_behind || observed.paths.awaits_echo || observed.leader.requests_echoes
    }

    fn is_write_late(&self) -> bool {
        self.forwarded.age() >= self.doubt_limit()
    }

    /// Returns whether this member does not work now, for a reason that is not known to be the leader's.
    pub fn has_symptom(&self) -> bool {
        let report = self.report();
        report.is_unfit || report.is_behind || (report.is_path_broken && !report.reaches_quorum) || self.is_cut_off()
    }

    /// Returns whether a transfer to another member began within the last few seconds.
    pub fn has_just_transferred(&self) -> bool {
        self.observed.lock().transfer_at.is_some_and(|at| at.elapsed() < HANDOVER_COOLDOWN)
    }

    /// Returns whether the election in which this member last voted may still be waiting for disks. Another campaign
    /// would cancel it, and take as long itself.
    pub fn is_election_pending(&self) -> bool {
        let Some(voted_at) = self.disk.voted_at() else { return false };
        let has_led = self.observed.lock().led_at > voted_at;
        let has_followed = self.contact.age().is_some_and(|age| age < voted_at.elapsed());
        !has_led && !has_followed && voted_at.elapsed() < self.election_step_timeout()
    }

    /// Returns whether the target of a transfer may still be waiting for its disk.
    pub fn is_transfer_pending(&self) -> bool {
        let transfer_at = self.observed.lock().transfer_at;
        transfer_at.is_some_and(|at| at.elapsed() < self.election_step_timeout())
    }

    /// Returns how long one step of an election can take on disks like this member's.
    fn election_step_timeout(&self) -> Duration {
        RESPONSE_TIMEOUT.min(SYNCS_PER_ELECTION_STEP * self.disk.log.expected_sync())
    }

    /// Records that another member was asked to take over leadership.
    pub fn record_transfer(&self) {
        self.observed.lock().transfer_at = Some(Instant::now());
    }

    fn is_cut_off(&self) -> bool {
        let limit = ISOLATION_LIMIT.max(3 * self.timers.election_timeout());
        let leads = self.leadership.borrow().leading.is_some();
        let since_leading = self.observed.lock().led_at.elapsed();
        !leads && since_leading > limit && self.contact.age().is_none_or(|age| age > limit)
    }

    /// Returns whether a leader's heartbeats arrive.
    pub fn hears_leader(&self) -> bool {
        self.contact.age().is_some_and(|age| age < self.timers.election_timeout())
    }

    /// Records how late a periodic timer on the consensus thread was.
    pub fn record_timer_delay(&self, delay: Duration) {
        self.observed.lock().timer_delays.record(delay);
    }

    /// Returns whether the consensus thread gets too little CPU time for a leader.
    pub fn is_starved(&self) -> bool {
        self.observed.lock().timer_delays.is_starved(self.timers.lease)
    }

    /// Records that this member leads now.
    pub fn record_leading(&self) {
        self.observed.lock().led_at = Instant::now();
    }

    /// Records that this member gives up leadership.
    pub fn record_handover(&self) {
        self.observed.lock().handed_over_at = Some(Instant::now());
    }

    /// Returns whether this member gave up leadership within the last few seconds.
    pub fn has_just_handed_over(&self) -> bool {
        self.observed.lock().handed_over_at.is_some_and(|at| at.elapsed() < HANDOVER_COOLDOWN)
    }

    /// Records the term and the peer address of a leader that this member cannot reach, or that there is none.
    pub fn set_unreachable_leader(&self, leader: Option<(Term, String)>) {
        self.observed.lock().unreachable_leader = leader;
    }

    fn unreachable_leader(&self) -> Option<String> {
        let (term, address) = self.observed.lock().unreachable_leader.clone()?;
        let current_term = self.leadership.borrow().term;
        (term == current_term).then_some(address)
    }

    /// Returns this member's report for a heartbeat response.
    pub fn report(&self) -> FitnessReport {
        let is_unfit = !self.is_fit();
        let cannot_reach_leader = self.unreachable_leader().is_some();
        let is_write_late = self.is_write_late();
        let observed = self.observed.lock();
        FitnessReport {
            is_unfit,
            sync_ms: millis(self.disk_wait().max(self.disk.log.last_sync())),
            since_sync_ms: millis(self.disk.log.since_sync()),
            cannot_reach_leader,
            has_failed_as_leader: observed.standing.has_failed_as_leader(),
            is_responsive: observed.timer_delays.is_responsive(self.timers.lease),
            is_path_broken: cannot_reach_leader && observed.paths.awaits_echo,
            reaches_quorum: observed.paths.reaches_quorum,
            is_behind: observed.is_behind,
            is_last_choice: observed.standing.is_last_choice(),
            is_waiting: is_write_late || observed.paths.is_leader_late,
        }
    }

    /// Records the report in a follower's heartbeat response.
    pub fn record_follower(&self, id: MemberId, report: FitnessReport) {
        self.observed.lock().followers.insert(id, (Instant::now(), report));
    }

    /// Returns a follower's report, or `None` if it has not responded within the election timeout.
    pub fn follower(&self, id: MemberId) -> Option<FitnessReport> {
        let (received_at, mut report) = self.observed.lock().followers.get(&id).copied()?;
        let age = received_at.elapsed();
        report.since_sync_ms = report.since_sync_ms.saturating_add(millis(age));
        (age < self.timers.election_timeout()).then_some(report)
    }

    /// Returns whether a follower has reported a reason why it should not lead.
    pub fn is_follower_unfit(&self, id: MemberId) -> bool {
        self.follower(id).is_some_and(|report| report.is_unfit)
    }
}

impl RaftMemberHandle {
    /// Returns what consensus knows about this member's health. Never waits for the disk.
    pub fn health(&self) -> MemberHealth {
        let inner = self.supervisor.current();
        let is_behind = inner.fitness.observed.lock().is_behind;
        MemberHealth {
            quarantined: self.quarantined(),
            rolled_back: inner.rollback.problem(),
            disk_problem: self.disk_problem(),
            is_disk_slow: inner.disk.log.fastest_sync() > disk_latency::VERY_SLOW,
            cut_off: inner.fitness.is_cut_off().then(|| inner.member.peer_address.clone()),
            unreachable_leader: inner.fitness.unreachable_leader(),
            is_behind,
        }
    }

    /// Sets whether this member may lead. If not, it hands leadership to a member that may, rejects transfers, and
    /// campaigns only if the others elect no leader. Reopening the storage resets it, so repeat the call regularly.
    pub fn set_may_lead(&self, may_lead: bool) {
        let inner = self.supervisor.current();
        inner.fitness.observed.lock().may_lead = may_lead;
    }

    /// Sets whether this member's machine is a last choice. If so, and if another member is steady, it campaigns later
    /// and hands over leadership once. Reopening the storage resets it, so repeat the call regularly.
    pub fn set_last_choice(&self, is_last_choice: bool) {
        let inner = self.supervisor.current();
        inner.fitness.observed.lock().standing.set_machine_last_choice(is_last_choice);
    }

    /// Returns the name of this member, which is also that of its machine's Node, if there is one.
    pub fn name(&self) -> String {
        self.supervisor.current().member.name.clone()
    }

    /// Returns the unfinished disk work, for a health registry to watch.
    pub fn disk_progress(&self) -> DiskProgress {
        DiskProgress {
            log: self.supervisor.disk.log.writes.clone(),
            apply: self.supervisor.published.apply_wait.clone(),
            flush: self.supervisor.published.flushes.clone(),
        }
    }

    /// Runs `work` that reads the data directory. Returns `None` as soon as the disk counts as hung. If it does
    /// already, `work` is not started, so that repeated calls do not use up the blocking threads.
    pub async fn unless_disk_hangs<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let hangs = async {
            while self.supervisor.disk.log.writes.age() <= DISK_STALL_LIMIT {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = hangs => None,
            result = work => Some(result),
        }
    }
}
