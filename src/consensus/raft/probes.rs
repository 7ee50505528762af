//! A follower's tests of its paths, with full-sized packets in both directions. Heartbeats prove little: they are
//! small, and use connections that the leader has opened.
//!
//! The path to the leader is tested rarely, and at once when the work of any voter waits. Those to the other voters are
//! tested only while the leader is in doubt, and tell a fault of the leader from one that all members share.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::raft::backlog::CHECK_INTERVAL;
use crate::raft::fitness::Fitness;
use crate::raft::handover::is_running;
use crate::raft::leadership::wait_for_term;
use crate::raft::timers::RESPONSE_TIMEOUT;
use crate::raft::transport::PeerTransport;
use crate::raft::types::{RaftHandle, RaftMember};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between requests for a read index, and between echoes while work waits.
const LEADER_INTERVAL: Duration = Duration::from_millis(1500);
/// The interval between echoes while no work waits.
const IDLE_ECHO_INTERVAL: Duration = Duration::from_millis(7500);
const VOTERS_INTERVAL: Duration = Duration::from_millis(500);
/// Fills a packet even on a link with jumbo frames.
static PAYLOAD: [u8; 9000] = [0; 9000];

/// What the probes of a follower have found.
#[derive(Clone, Copy, Default)]
pub struct Paths {
    /// Whether the current probe of the leader is taking unusually long.
    pub is_leader_late: bool,
    /// Whether the leader has yet to return the latest payload.
    pub awaits_echo: bool,
    /// Whether this member and the voters that it reaches are a majority without the leader. False unless tested.
    pub reaches_quorum: bool,
}

/// Checks regularly that the leader completes this follower's requests, until openraft stops.
pub async fn probe_leader(raft: RaftHandle, fitness: Arc<Fitness>, transport: Arc<dyn PeerTransport>) {
    let mut probed_at = Instant::now();
    let mut echoed_at = probed_at;
    let mut echoed_term = None;
    while is_running(&raft) {
        sleep(POLL_INTERVAL).await;
        let echo_interval = if fitness.is_path_in_doubt() { LEADER_INTERVAL } else { IDLE_ECHO_INTERVAL };
        let is_echo_due = echoed_at.elapsed() >= echo_interval;
        if !is_echo_due && probed_at.elapsed() < LEADER_INTERVAL {
            continue;
        }
        let Some((term, leader)) = remote_leader(&raft) else { continue };
        let needs_echo = is_echo_due || echoed_term != Some(term);

        tokio::select! {
            biased;
            () = wait_for_term(&raft, term + 1) => {}
            () = reach(&fitness, transport.as_ref(), &leader, needs_echo) => {}
            () = report_when_overdue(&fitness, term, &leader) => {}
        }
        fitness.set_unreachable_leader(None);
        fitness.observed.lock().paths.is_leader_late = false;

        probed_at = Instant::now();
        if needs_echo {
            echoed_at = probed_at;
            echoed_term = Some(term);
        }
    }
}

/// Returns the current term and its leader, unless that is this member.
fn remote_leader(raft: &RaftHandle) -> Option<(u64, RaftMember)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader.filter(|leader| *leader != metrics.id)?;
    Some((metrics.current_term, metrics.membership_config.get_node(&leader)?.clone()))
}

/// Returns when the leader has returned a read index and, if needed, the payload, or when its heartbeats stop.
async fn reach(fitness: &Fitness, transport: &dyn PeerTransport, leader: &RaftMember, needs_echo: bool) {
    if needs_echo {
        exchange_payload(fitness, transport, leader).await;
    }

    let mut read = std::pin::pin!(request_read_index(fitness, transport, leader));
    if timeout(fitness.doubt_limit(), &mut read).await.is_err() {
        // The echo tells a broken path from a busy leader.
        tokio::join!(read, exchange_payload(fitness, transport, leader));
    }
}

async fn exchange_payload(fitness: &Fitness, transport: &dyn PeerTransport, leader: &RaftMember) {
    fitness.observed.lock().paths.awaits_echo = true;
    while fitness.hears_leader() {
        if let Ok(Ok(())) = timeout(RESPONSE_TIMEOUT, transport.echo(leader, Bytes::from_static(&PAYLOAD))).await {
            fitness.observed.lock().paths.awaits_echo = false;
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn request_read_index(fitness: &Fitness, transport: &dyn PeerTransport, leader: &RaftMember) {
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
        if waited >= fitness.doubt_limit() {
            fitness.observed.lock().paths.is_leader_late = true;
        }
        if waited >= fitness.stall_limit() {
            fitness.set_unreachable_leader(Some((term, leader.peer_address.clone())));
        }
        sleep(CHECK_INTERVAL).await;
        waited += CHECK_INTERVAL;
    }
}

/// Tests whether this member could replace the leader whenever that is in doubt, until openraft stops.
pub async fn probe_voters(raft: RaftHandle, fitness: Arc<Fitness>, transport: Arc<dyn PeerTransport>) {
    while is_running(&raft) {
        sleep(VOTERS_INTERVAL).await;
        let deadline = Instant::now() + fitness.stall_limit() / 2;
        let is_reached = fitness.is_leader_in_doubt() && reach_quorum(&raft, transport.as_ref(), deadline).await;
        fitness.observed.lock().paths.reaches_quorum = is_reached;
    }
}

/// Returns the voters other than this member and the leader, and how many of them this member needs for a majority.
fn other_followers(raft: &RaftHandle) -> (Vec<RaftMember>, usize) {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = &metrics.membership_config;
    let ids = membership.voter_ids().filter(|id| *id != metrics.id && Some(*id) != metrics.current_leader);
    let others = ids.filter_map(|id| membership.get_node(&id).cloned()).collect();
    let needed = membership.voter_ids().count() / 2;
    (others, needed)
}

async fn reach_quorum(raft: &RaftHandle, transport: &dyn PeerTransport, deadline: Instant) -> bool {
    let (others, needed) = other_followers(raft);
    let mut echoes = FuturesUnordered::new();
    for other in &others {
        echoes.push(transport.echo(other, Bytes::from_static(&PAYLOAD)));
    }

    let mut reached = 0;
    while reached < needed {
        let Ok(Some(echo)) = timeout_at(deadline, echoes.next()).await else { return false };
        reached += usize::from(echo.is_ok());
    }
    true
}
