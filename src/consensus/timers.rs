//! Raft's timers follow the round trip between members.
//!
//! ```text
//!   leader, candidate   measure each peer by heartbeats or pre-votes; the slowest peer sets the scale of their clock
//!   follower            takes the leader's round trip from each heartbeat, and responds with the lease that it grants
//! ```
//!
//! The configured timers are lower bounds. They are stretched together ([`crate::clock`]) until a heartbeat may take two round
//! trips and a vote four. With the defaults that begins at 38 ms, and an election starts after 10 to 16 round trips.
//!
//! **Invariant:** a leader counts on a follower only for as long as that follower granted, in real time from when the heartbeat
//! was sent, and a follower never shortens what it granted. Members may therefore have different timers at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::raft::VoteRequest;
use tokio::time::Instant;

use crate::clock::{Clock, REAL_TIME, RaftInstant};
use crate::node::Config;
use crate::types::Types;

/// A response that takes longer is no sample, and a peer that has given no sample for so long is not counted.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timers are not stretched beyond what this round trip needs. They then bear a round trip of twice as much.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
/// A peer's round trip is the median of so many samples, so that a pause of one process changes nothing. It is never above the
/// newest sample: one fast response proves that the link is fast, and that earlier delays came from a busy machine.
const SAMPLES: usize = 5;

/// The round trips that a member knows, and its timers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// The round trip to each peer that responds. Only a leader or a candidate measures them.
    pub round_trips: BTreeMap<u64, Duration>,
    /// The silence of the leader after which this member stands for election at the latest.
    pub election_timeout: Duration,
    /// Whether that is longer than configured.
    pub raised: bool,
}

/// A request for pre-votes. Among those of one term, the longer log takes precedence, and then the higher member id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidacy {
    /// The term that the candidate would begin.
    pub term: u64,
    /// The term and index of its last entry.
    last_entry: Option<(u64, u64)>,
    member: u64,
}

impl Candidacy {
    /// The candidacy that `request` announces.
    pub fn of(request: &VoteRequest<Types>) -> Self {
        Self {
            term: request.vote.leader_id.term,
            last_entry: request.last_log_id.as_ref().map(|id| (id.leader_id.term, id.index)),
            member: request.vote.leader_id.voted_for,
        }
    }
}

/// One member's measurements, and the clock that they set.
pub struct Timers {
    pub clock: Arc<Clock>,
    id: u64,
    /// As configured.
    lease: Duration,
    /// The longest round trip that the configured timers are good for.
    tolerated: Duration,
    state: Mutex<State>,
}

struct State {
    /// The round trip that the timers follow.
    round_trip: Duration,
    /// As a follower: until when this member votes for no other.
    granted_until: Instant,
    peers: BTreeMap<u64, Peer>,
    /// This member's last request for pre-votes, and when the responses are due.
    candidacy: Option<(Candidacy, Instant)>,
}

struct Peer {
    /// The newest is last.
    samples: [Duration; SAMPLES],
    sampled_at: Instant,
    called_at: Instant,
    /// The term for which it granted a lease, and until when.
    grant: Option<(u64, Instant)>,
}

impl Peer {
    fn round_trip(&self) -> Option<Duration> {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let round_trip = sorted[SAMPLES / 2].min(self.samples[SAMPLES - 1]);
        (self.sampled_at.elapsed() < RESPONSE_TIMEOUT).then_some(round_trip)
    }
}

/// `part / whole` in thousandths, rounded up.
fn ratio(part: Duration, whole: Duration) -> u32 {
    let ratio = (part.as_nanos() * u128::from(REAL_TIME)).div_ceil(whole.as_nanos().max(1));
    u32::try_from(ratio).unwrap_or(u32::MAX)
}

impl Timers {
    pub fn new(config: &Config) -> Self {
        let millis = Duration::from_millis;
        metrics::gauge!("hactl_raft_round_trip_seconds").set(0.0);
        Self {
            clock: Clock::new(),
            id: config.member.id,
            lease: millis(config.election_ms_max),
            tolerated: (millis(config.heartbeat_ms) / 2).min(millis(config.election_ms_min) / 4),
            state: Mutex::new(State {
                round_trip: Duration::ZERO,
                granted_until: Instant::now(),
                peers: BTreeMap::new(),
                candidacy: None,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The round trip that the timers follow: that from the leader to its slowest peer.
    pub fn round_trip(&self) -> Duration {
        self.state().round_trip
    }

    /// The clock's scale for a round trip. Up to 60% are added, by member id: openraft's random part of the election timeout is
    /// about one round trip, which would split most votes.
    fn scale_for(&self, round_trip: Duration) -> u32 {
        let excess = ratio(round_trip.min(MAX_ROUND_TRIP), self.tolerated).saturating_sub(REAL_TIME);
        let rank = (self.id % 4) as u32;
        REAL_TIME.saturating_add(excess).saturating_add(excess / 5 * rank)
    }

    fn adopt(&self, state: &mut State, round_trip: Duration) {
        if std::mem::replace(&mut state.round_trip, round_trip) != round_trip {
            metrics::gauge!("hactl_raft_round_trip_seconds").set(round_trip.as_secs_f64());
        }
        // openraft begins a new lease with each heartbeat, which must not end before one that was granted earlier.
        let granted = state.granted_until.saturating_duration_since(Instant::now());
        self.clock.set_scale(self.scale_for(round_trip).max(ratio(granted, self.lease)));
    }

    fn adopt_slowest(&self, state: &mut State) {
        let slowest = state.peers.values().filter_map(Peer::round_trip).max().unwrap_or_default();
        self.adopt(state, slowest);
    }

    /// Takes the leader's round trip, just before openraft gets its heartbeat. Returns the lease that this member grants.
    pub fn follow(&self, round_trip: Duration) -> Duration {
        let mut state = self.state();
        state.peers.clear();
        self.adopt(&mut state, round_trip);
        let lease = self.lease.saturating_mul(self.scale_for(round_trip)) / REAL_TIME;
        state.granted_until = state.granted_until.max(Instant::now() + lease);
        lease
    }

    /// Notes that a request is sent to `peer`, and returns the time. A new peer starts with the round trip in force, so that a
    /// new leader keeps the timers of the one before until it has measured.
    pub fn begin_call(&self, peer: u64) -> Instant {
        let (mut state, now) = (self.state(), Instant::now());
        let samples = [state.round_trip; SAMPLES];
        let peer = state.peers.entry(peer).or_insert(Peer { samples, sampled_at: now, called_at: now, grant: None });
        peer.called_at = now;
        now
    }

    /// Notes the response to a request that was sent at `sent`.
    pub fn end_call(&self, peer: u64, sent: Instant) {
        let mut state = self.state();
        // Requests that overlap share one delay, such as a pause of the peer, and count once.
        let Some(peer) = state.peers.get_mut(&peer).filter(|peer| sent >= peer.sampled_at) else { return };
        peer.sampled_at = Instant::now();
        peer.samples.rotate_left(1);
        peer.samples[SAMPLES - 1] = sent.elapsed();
        self.adopt_slowest(&mut state);
    }

    /// Notes that this member requests pre-votes.
    pub fn note_candidacy(&self, own: Candidacy) {
        let due = Instant::now() + self.clock.stretch(self.tolerated);
        self.state().candidacy = Some((own, due));
    }

    /// Until when the pre-vote of `rival` is held back, if it has crossed this member's own and yields to it. Two members that
    /// grant each other's pre-votes split the vote, which costs another election timeout.
    pub fn hold_back_until(&self, rival: Candidacy) -> Option<Instant> {
        let (own, due) = self.state().candidacy?;
        (own.term == rival.term && own > rival && Instant::now() < due).then_some(due)
    }

    /// Notes the lease that `peer` granted to a heartbeat of `term`. Earlier builds name none, and grant the configured one.
    pub fn note_grant(&self, peer: u64, term: u64, sent: Instant, lease: Option<Duration>) {
        if let Some(peer) = self.state().peers.get_mut(&peer) {
            peer.grant = peer.grant.max(Some((term, sent + lease.unwrap_or(self.lease))));
        }
    }

    /// Stops counting peers that no longer respond, and forgets those that left. The leader calls this with each heartbeat.
    pub fn expire(&self) {
        let mut state = self.state();
        state.peers.retain(|_, peer| peer.called_at.elapsed() < 2 * RESPONSE_TIMEOUT);
        self.adopt_slowest(&mut state);
    }

    /// The real time for which this member's lease as the leader of `term` still holds. `acked` is when it sent the last request
    /// that a quorum acknowledged; `voter_sets` has two sets during a change of members.
    pub fn remaining_lease(&self, term: u64, acked: RaftInstant, voter_sets: &[BTreeSet<u64>]) -> Duration {
        let (state, now) = (self.state(), Instant::now());
        let granted_by = |id: &u64| match state.peers.get(id).and_then(|peer| peer.grant) {
            _ if *id == self.id => Duration::MAX,
            Some((granted_term, until)) if granted_term == term => until.saturating_duration_since(now),
            _ => Duration::ZERO,
        };
        let granted_by_quorum = |voters: &BTreeSet<u64>| {
            let mut grants: Vec<Duration> = voters.iter().map(granted_by).collect();
            grants.sort_unstable_by(|a, b| b.cmp(a));
            grants.get(voters.len() / 2).copied().unwrap_or_default()
        };
        let granted = voter_sets.iter().map(granted_by_quorum).min().unwrap_or_default();
        // Every acknowledgement, also that of an append, grants at least the configured lease.
        let granted = granted.max(self.lease.saturating_sub(acked.age()));
        // openraft rejects writes once its own lease has ended.
        granted.min(self.clock.real_deadline(acked + self.lease).saturating_duration_since(Instant::now()))
    }

    pub fn timing(&self) -> Timing {
        let state = self.state();
        Timing {
            round_trips: state.peers.iter().filter_map(|(id, peer)| Some((*id, peer.round_trip()?))).collect(),
            election_timeout: self.clock.stretch(2 * self.lease),
            raised: self.clock.scale() > REAL_TIME,
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use tokio::time::advance;

    use super::*;
    use crate::Member;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn config() -> Config {
        Config::new("/", "cluster", Member { id: 4, ..Member::default() }, 0)
    }

    async fn measure(timers: &Timers, round_trip: Duration, times: usize) {
        for _ in 0..times {
            let sent = timers.begin_call(2);
            advance(round_trip).await;
            timers.end_call(2, sent);
        }
    }

    async fn now(timers: &Timers) -> RaftInstant {
        timers.clock.clone().scope(async { RaftInstant::now() }).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_a_peer_does_not_raise_the_timers() {
        let timers = Timers::new(&config());
        let mut queued = Vec::new();
        for _ in 0..20 {
            queued.push(timers.begin_call(2));
            advance(millis(75)).await;
        }
        queued.into_iter().for_each(|sent| timers.end_call(2, sent));
        assert!(!timers.timing().raised);
    }

    #[tokio::test(start_paused = true)]
    async fn timers_follow_a_peer_while_it_responds() {
        let timers = Timers::new(&config());
        measure(&timers, millis(300), 3).await;
        assert_eq!(timers.timing().election_timeout, millis(3200));
        advance(RESPONSE_TIMEOUT).await;
        timers.expire();
        assert_eq!(timers.timing(), Timing { election_timeout: millis(400), ..Timing::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn one_fast_response_lowers_the_timers() {
        let timers = Timers::new(&config());
        measure(&timers, millis(120), 5).await;
        assert!(timers.timing().raised);
        measure(&timers, millis(1), 1).await;
        assert!(!timers.timing().raised);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_crossing_pre_vote_of_lower_precedence_is_held_back() {
        let timers = Timers::new(&config());
        let candidacy = |term, index, member| Candidacy { term, last_entry: Some((1, index)), member };
        let is_held_back = |rival| timers.hold_back_until(rival).is_some();
        timers.note_candidacy(candidacy(3, 10, 4));
        assert!(is_held_back(candidacy(3, 10, 2)));
        assert!(is_held_back(candidacy(3, 9, 5)));
        assert!(!is_held_back(candidacy(3, 10, 5)), "a higher id");
        assert!(!is_held_back(candidacy(3, 11, 2)), "a longer log");
        assert!(!is_held_back(candidacy(2, 10, 2)), "another term");
        advance(millis(40)).await;
        assert!(!is_held_back(candidacy(3, 10, 2)), "the own responses are overdue");
    }

    #[tokio::test(start_paused = true)]
    async fn configured_timers_are_lower_bounds() {
        let timers =
            Timers::new(&Config { heartbeat_ms: 500, election_ms_min: 1000, election_ms_max: 2000, ..config() });
        measure(&timers, millis(200), 5).await;
        assert_eq!(timers.timing().election_timeout, millis(4000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_keeps_a_granted_lease_when_its_timers_are_lowered() {
        let timers = Timers::new(&config());
        let granted_until = Instant::now() + timers.follow(millis(300));
        while Instant::now() < granted_until {
            advance(millis(75)).await;
            assert_eq!(timers.follow(Duration::ZERO), millis(200));
            assert!(timers.clock.real_deadline(now(&timers).await + millis(200)) >= granted_until);
        }
        assert!(!timers.timing().raised);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_counts_only_on_the_lease_that_a_quorum_granted() {
        let timers = Timers::new(&config());
        measure(&timers, millis(300), 3).await;
        let (sent, acked) = (timers.begin_call(2), now(&timers).await);
        let remaining = |term, voters: &[u64]| timers.remaining_lease(term, acked, &[voters.iter().copied().collect()]);
        timers.note_grant(2, 7, sent, None);
        assert_eq!(remaining(7, &[2, 3, 4]), millis(200), "a follower of an earlier build");
        timers.note_grant(2, 7, sent, Some(millis(900)));
        assert_eq!(remaining(7, &[2, 3, 4]), millis(900));
        assert_eq!(remaining(8, &[2, 3, 4]), millis(200), "a grant for another term");
        assert_eq!(remaining(7, &[1, 2, 3, 4]), millis(200), "two of four are no quorum");
        timers.note_grant(2, 7, sent, Some(millis(9000)));
        assert_eq!(remaining(7, &[2, 3, 4]), millis(1600), "the leader's own lease");
    }
}
