//! Adapts Raft's timers to the round-trip time between members.
//!
//! ```text
//!   leader, candidate   measure each peer by heartbeats or pre-votes; the slowest peer sets the scale of their clock
//!   follower            takes the leader's round trip from each heartbeat, and responds with the lease that it grants
//! ```
//!
//! The configured timers are lower bounds. The `clock` module scales them together until a heartbeat may take two round
//! trips and a vote four. With the defaults, scaling begins at 38 ms, and an election starts after 10 to 16 round
//! trips.
//!
//! **Invariant:** a leader counts on a follower only for as long as that follower granted, in real time from when the
//! heartbeat was sent, and a follower never shortens what it granted. Members may therefore have different timers at
//! any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::Config;
use crate::raft::clock::{REAL_TIME, RaftClock, RaftInstant};
use crate::raft::types::RaftTypes;

/// Timeout for a peer's response. A later response is not a round-trip sample, and a peer without a sample for this
/// long is ignored.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Round-trip time beyond which the timers are not scaled further. They then tolerate twice this round-trip time.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
/// Number of samples whose median is a peer's round-trip time, so that one process pause has no effect. The result is
/// capped by the newest sample: one fast response proves that the link is fast and that earlier delays came from a busy
/// machine.
const SAMPLES: usize = 5;

/// The round-trip times that a member has measured, and its resulting election timeout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeasuredRaftTiming {
    /// The round trip to each peer that responds. Only a leader or a candidate measures them.
    pub round_trips: BTreeMap<u64, Duration>,
    /// Longest time without contact to the leader before this member starts an election.
    pub election_timeout: Duration,
    /// Whether the election timeout is longer than configured because of slow links.
    pub raised: bool,
}

/// A request for pre-votes. Among those of one term, the longer log takes precedence, and then the higher member id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CandidateRank {
    /// The term that the candidate would begin.
    pub term: u64,
    /// The term and index of the candidate's last log entry.
    last_entry: Option<(u64, u64)>,
    member: u64,
}

impl CandidateRank {
    /// Returns the candidacy that a pre-vote request announces.
    pub fn from_request(request: &VoteRequest<RaftTypes>) -> Self {
        Self {
            term: request.vote.leader_id.term,
            last_entry: request.last_log_id.as_ref().map(|id| (id.leader_id.term, id.index)),
            member: request.vote.leader_id.voted_for,
        }
    }
}

/// Measures the round-trip times to the other members and scales the Raft timers accordingly.
pub struct AdaptiveTimers {
    /// The scalable clock that openraft reads.
    pub clock: Arc<RaftClock>,
    id: u64,
    /// The configured leader lease.
    pub lease: Duration,
    /// The longest round-trip time that the configured timers tolerate without scaling.
    tolerated: Duration,
    state: Mutex<TimerState>,
}

struct TimerState {
    /// The round trip that the timers follow.
    round_trip: Duration,
    /// Time until which this follower has promised not to vote for another member.
    granted_until: Instant,
    peers: BTreeMap<u64, RttSamples>,
    /// This member's last request for pre-votes, and when the responses are due.
    candidacy: Option<(CandidateRank, Instant)>,
}

struct RttSamples {
    /// Recent round-trip times, newest last.
    samples: [Duration; SAMPLES],
    sampled_at: Instant,
    called_at: Instant,
    /// The term for which the peer granted a leader lease, and the lease's expiry.
    grant: Option<(u64, Instant)>,
}

impl RttSamples {
    fn round_trip(&self) -> Option<Duration> {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let round_trip = sorted[SAMPLES / 2].min(self.samples[SAMPLES - 1]);
        (self.sampled_at.elapsed() < RESPONSE_TIMEOUT).then_some(round_trip)
    }
}

/// Returns `part / whole` in thousandths, rounded up.
fn ratio(part: Duration, whole: Duration) -> u32 {
    let ratio = (part.as_nanos() * u128::from(REAL_TIME)).div_ceil(whole.as_nanos().max(1));
    u32::try_from(ratio).unwrap_or(u32::MAX)
}

impl AdaptiveTimers {
    /// Creates timers that start at their configured values.
    pub fn new(config: &Config) -> Self {
        let millis = Duration::from_millis;
        metrics::gauge!("hactl_raft_round_trip_seconds").set(0.0);
        Self {
            clock: RaftClock::new(),
            id: config.member.id,
            lease: millis(config.election_ms_max),
            tolerated: (millis(config.heartbeat_ms) / 2).min(millis(config.election_ms_min) / 4),
            state: Mutex::new(TimerState {
                round_trip: Duration::ZERO,
                granted_until: Instant::now(),
                peers: BTreeMap::new(),
                candidacy: None,
            }),
        }
    }

    /// Returns the round-trip time that the timers follow: from the leader to its slowest peer.
    pub fn round_trip(&self) -> Duration {
        self.state.lock().round_trip
    }

    /// Returns the clock scale for a round-trip time. Up to 60% is added depending on the member id, because openraft's
    /// random part of the election timeout is only about one round trip, which would split most votes.
    fn scale_for(&self, round_trip: Duration) -> u32 {
        let excess = ratio(round_trip.min(MAX_ROUND_TRIP), self.tolerated).saturating_sub(REAL_TIME);
        let rank = (self.id % 4) as u32;
        REAL_TIME.saturating_add(excess).saturating_add(excess / 5 * rank)
    }

    fn adopt(&self, state: &mut TimerState, round_trip: Duration) {
        if std::mem::replace(&mut state.round_trip, round_trip) != round_trip {
            metrics::gauge!("hactl_raft_round_trip_seconds").set(round_trip.as_secs_f64());
        }
        // openraft begins a new lease with each heartbeat, which must not end before one that was granted earlier.
        let granted = state.granted_until.saturating_duration_since(Instant::now());
        self.clock.set_scale(self.scale_for(round_trip).max(ratio(granted, self.lease)));
    }

    fn adopt_slowest(&self, state: &mut TimerState) {
        let slowest = state.peers.values().filter_map(RttSamples::round_trip).max().unwrap_or_default();
        self.adopt(state, slowest);
    }

    /// Adopts the leader's round-trip time just before openraft handles its heartbeat. Returns the lease that this
    /// member grants.
    pub fn follow(&self, round_trip: Duration) -> Duration {
        let mut state = self.state.lock();
        state.peers.clear();
        self.adopt(&mut state, round_trip);
        let lease = self.lease.saturating_mul(self.scale_for(round_trip)) / REAL_TIME;
        state.granted_until = state.granted_until.max(Instant::now() + lease);
        lease
    }

    /// Records that a request is sent to `peer`, and returns the send time. A new peer starts with the current
    /// round-trip time, so that a new leader keeps its predecessor's timers until it has measured.
    pub fn begin_call(&self, peer: u64) -> Instant {
        let mut state = self.state.lock();
        let now = Instant::now();
        let samples = [state.round_trip; SAMPLES];
        let peer =
            state.peers.entry(peer).or_insert(RttSamples { samples, sampled_at: now, called_at: now, grant: None });
        peer.called_at = now;
        now
    }

    /// Records the response to a request that was sent at `sent`.
    pub fn end_call(&self, peer: u64, sent: Instant) {
        let mut state = self.state.lock();
        // Requests that overlap share one delay, such as a pause of the peer, and count once.
        let Some(peer) = state.peers.get_mut(&peer).filter(|peer| sent >= peer.sampled_at) else { return };
        peer.sampled_at = Instant::now();
        peer.samples.rotate_left(1);
        peer.samples[SAMPLES - 1] = sent.elapsed();
        self.adopt_slowest(&mut state);
    }

    /// Records that this member is requesting pre-votes.
    pub fn record_candidacy(&self, own: CandidateRank) {
        let due = Instant::now() + self.clock.stretch(self.tolerated);
        self.state.lock().candidacy = Some((own, due));
    }

    /// Returns how long to delay the pre-vote request of `rival`, if it crossed this member's own and has lower
    /// precedence. Two members that grant each other's pre-votes split the vote, which costs another election timeout.
    pub fn hold_back_until(&self, rival: CandidateRank) -> Option<Instant> {
        let (own, due) = self.state.lock().candidacy?;
        (own.term == rival.term && own > rival && Instant::now() < due).then_some(due)
    }

    /// Records the lease that `peer` granted in response to a heartbeat of `term`.
    pub fn record_lease_grant(&self, peer: u64, term: u64, sent: Instant, lease: Duration) {
        if let Some(peer) = self.state.lock().peers.get_mut(&peer) {
            peer.grant = peer.grant.max(Some((term, sent + lease)));
        }
    }

    /// Stops counting peers that no longer respond, and forgets those that left. The leader calls this with each
    /// heartbeat.
    pub fn expire(&self) {
        let mut state = self.state.lock();
        state.peers.retain(|_, peer| peer.called_at.elapsed() < 2 * RESPONSE_TIMEOUT);
        self.adopt_slowest(&mut state);
    }

    /// Returns the remaining real time of this member's lease as the leader of `term`. `acked` is the send time of the
    /// last request that a quorum acknowledged. `voter_sets` has two sets during joint consensus.
    pub fn remaining_lease(&self, term: u64, acked: RaftInstant, voter_sets: &[BTreeSet<u64>]) -> Duration {
        let state = self.state.lock();
        let now = Instant::now();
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

    /// Returns the longest time without contact to the leader before this member starts an election.
    pub fn election_timeout(&self) -> Duration {
        self.clock.stretch(2 * self.lease)
    }

    /// Returns the measured round-trip times and the election timeout in effect.
    pub fn timing(&self) -> MeasuredRaftTiming {
        let state = self.state.lock();
        MeasuredRaftTiming {
            round_trips: state.peers.iter().filter_map(|(id, peer)| Some((*id, peer.round_trip()?))).collect(),
            election_timeout: self.election_timeout(),
            raised: self.clock.scale() > REAL_TIME,
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use tokio::time::advance;

    use super::*;
    use crate::RaftMember;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn config() -> Config {
        Config::new("/", "cluster", RaftMember { id: 4, ..RaftMember::default() }, 0)
    }

    async fn measure(timers: &AdaptiveTimers, round_trip: Duration, times: usize) {
        for _ in 0..times {
            let sent = timers.begin_call(2);
            advance(round_trip).await;
            timers.end_call(2, sent);
        }
    }

    async fn now(timers: &AdaptiveTimers) -> RaftInstant {
        timers.clock.clone().scope(async { RaftInstant::now() }).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_a_peer_does_not_raise_the_timers() {
        let timers = AdaptiveTimers::new(&config());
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
        let timers = AdaptiveTimers::new(&config());
        measure(&timers, millis(300), 3).await;
        assert_eq!(timers.timing().election_timeout, millis(3200));
        advance(RESPONSE_TIMEOUT).await;
        timers.expire();
        assert_eq!(
            timers.timing(),
            MeasuredRaftTiming { election_timeout: millis(400), ..MeasuredRaftTiming::default() }
        );
    }

    #[tokio::test(start_paused = true)]
    async fn one_fast_response_lowers_the_timers() {
        let timers = AdaptiveTimers::new(&config());
        measure(&timers, millis(120), 5).await;
        assert!(timers.timing().raised);
        measure(&timers, millis(1), 1).await;
        assert!(!timers.timing().raised);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_crossing_pre_vote_of_lower_precedence_is_held_back() {
        let timers = AdaptiveTimers::new(&config());
        let candidacy = |term, index, member| CandidateRank { term, last_entry: Some((1, index)), member };
        let is_held_back = |rival| timers.hold_back_until(rival).is_some();
        timers.record_candidacy(candidacy(3, 10, 4));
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
        let timers = AdaptiveTimers::new(&Config {
            heartbeat_ms: 500,
            election_ms_min: 1000,
            election_ms_max: 2000,
            ..config()
        });
        measure(&timers, millis(200), 5).await;
        assert_eq!(timers.timing().election_timeout, millis(4000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_keeps_a_granted_lease_when_its_timers_are_lowered() {
        let timers = AdaptiveTimers::new(&config());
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
        let timers = AdaptiveTimers::new(&config());
        measure(&timers, millis(300), 3).await;
        let sent = timers.begin_call(2);
        let acked = now(&timers).await;
        let remaining = |term, voters: &[u64]| timers.remaining_lease(term, acked, &[voters.iter().copied().collect()]);
        timers.record_lease_grant(2, 7, sent, millis(200));
        assert_eq!(remaining(7, &[2, 3, 4]), millis(200), "a follower with the configured lease");
        timers.record_lease_grant(2, 7, sent, millis(900));
        assert_eq!(remaining(7, &[2, 3, 4]), millis(900));
        assert_eq!(remaining(8, &[2, 3, 4]), millis(200), "a grant for another term");
        assert_eq!(remaining(7, &[1, 2, 3, 4]), millis(200), "two of four are no quorum");
        timers.record_lease_grant(2, 7, sent, millis(9000));
        assert_eq!(remaining(7, &[2, 3, 4]), millis(1600), "the leader's own lease");
    }
}
