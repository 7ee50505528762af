//! Spreads the sessions of kubelets and the network feeds of proxies over the masters, as after a master has returned.
//!
//! Each master with many nodes asks the others for their load, and sends some of its own nodes a redirect. There is no
//! coordinator: a master gives away only what it has above the mean, and only to masters below the mean.
//!
//! **Invariant:** a redirect is advice. This module closes no connection, so a node that cannot move stays connected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use rpc::pb;
use rpc::peer::TrafficClass;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::SessionManager;
use crate::peers::members::Members;

/// The pause between two rounds. A node moves in less time, so each round sees the result of the previous one.
const ROUND: Duration = Duration::from_secs(2);
/// A master gets nodes only after it has been healthy in this many rounds in a row.
const MIN_HEALTHY_ROUNDS: u32 = 15;
/// A master with at most this many connections of a kind keeps them.
const MIN_CONNECTIONS: u64 = 100;
/// Moves begin when a master has more than the mean by this fraction of it, and go on until it has the mean.
const TOLERANCE_DIVISOR: u64 = 10;
/// Maximum number of redirects of each kind that a master sends in one round.
const MAX_REDIRECTS_PER_ROUND: u64 = 50;
/// Minimum time from the start of a connection to a redirect, and between two redirects.
const REDIRECT_INTERVAL: Duration = Duration::from_secs(60);

/// The connections of one kind that can be asked to move. Cheap to clone.
#[derive(Clone, Default)]
pub struct Connections(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    last_id: u64,
    /// For each connection, the time of its start or last redirect, and its queue of redirects.
    entries: BTreeMap<u64, (Instant, mpsc::Sender<String>)>,
}

/// An entry of [`Connections`], which is removed when this value is dropped.
pub struct Connection {
    /// The API addresses to which the node should be asked to move.
    pub redirects: mpsc::Receiver<String>,
    id: u64,
    table: Connections,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.table.0.lock().entries.remove(&self.id);
    }
}

impl Connections {
    /// Adds a connection.
    pub fn register(&self) -> Connection {
        let (sender, redirects) = mpsc::channel(1);
        let mut table = self.0.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.entries.insert(id, (Instant::now(), sender));
        Connection { redirects, id, table: self.clone() }
    }

    /// Returns the number of connections.
    pub fn count(&self) -> u64 {
        self.0.lock().entries.len() as u64
    }

    /// Asks up to `count` connections to move to `address`, and returns how many it asked. They take turns, so that
    /// nodes that decline do not hold up the others.
    fn redirect(&self, address: &str, count: u64) -> u64 {
        let now = Instant::now();
        let mut table = self.0.lock();
        let mut due = Vec::from_iter(table.entries.values_mut().filter(|(since, _)| *since + REDIRECT_INTERVAL <= now));
        due.sort_by_key(|(since, _)| *since);

        let mut asked = 0;
        for (since, queue) in due.into_iter().take(count as usize) {
            *since = now;
            asked += u64::from(queue.try_send(address.to_owned()).is_ok());
        }
        asked
    }
}

/// Decides how many connections of one kind leave this master.
#[derive(Default)]
struct Planner {
    is_moving: bool,
}

impl Planner {
    /// Returns the number of connections to move to each of `others`, given how many each master has.
    fn plan(&mut self, own: u64, others: &[u64]) -> Vec<u64> {
        let total = own + others.iter().sum::<u64>();
        let mean = total.div_ceil(others.len() as u64 + 1);
        let excess = own.saturating_sub(mean.max(MIN_CONNECTIONS));
        let tolerance = if self.is_moving { 0 } else { mean / TOLERANCE_DIVISOR };
        self.is_moving = excess > tolerance;

        // Every master above the mean may fill the same gap in this round.
        let senders = 1 + others.iter().filter(|count| **count > mean).count() as u64;
        let mut remaining = if self.is_moving { excess.min(MAX_REDIRECTS_PER_ROUND) } else { 0 };
        let mut moves = Vec::new();
        for count in others {
            let share = mean.saturating_sub(*count).div_ceil(senders).min(remaining);
            remaining -= share;
            moves.push(share);
        }
        moves
    }
}

/// Another master's response in one round.
struct Peer {
    api_address: String,
    load: pb::SessionLoadResponse,
}

/// The number of rounds in a row in which each master has been healthy, by the ID of its process.
#[derive(Default)]
struct HealthyRounds(BTreeMap<u64, u32>);

impl HealthyRounds {
    /// Records the responses of a round, and returns the masters that may get nodes.
    fn record(&mut self, mut peers: Vec<Peer>) -> Vec<Peer> {
        let mut previous = std::mem::take(&mut self.0);
        let responds = |id: &u64| peers.iter().any(|peer| peer.load.incarnation == *id);
        if !previous.keys().all(responds) {
            // The nodes of a failed master are reconnecting, and a node that moved now would wait behind them.
            previous.clear();
        }
        peers.retain(|peer| {
            let before = previous.get(&peer.load.incarnation).copied().unwrap_or(0);
            let rounds = if peer.load.is_healthy { before.saturating_add(1) } else { 0 };
            self.0.insert(peer.load.incarnation, rounds);
            rounds >= MIN_HEALTHY_ROUNDS
        });
        peers
    }
}

impl SessionManager {
    /// Returns this master's load. `is_ready` is its readiness, and `incarnation` the ID of its process.
    pub(crate) fn load(&self, is_ready: bool, incarnation: u64) -> pb::SessionLoadResponse {
        pb::SessionLoadResponse {
            sessions: self.0.movable_sessions.count(),
            feeds: self.0.movable_feeds.count(),
            is_healthy: is_ready && !self.overload().is_delayed(),
            incarnation,
        }
    }

    /// Moves nodes to masters that have fewer, until the future is dropped.
    pub(crate) async fn balance(self, members: Members) {
        let sessions = &self.0.movable_sessions;
        let feeds = &self.0.movable_feeds;
        let mut healthy = HealthyRounds::default();
        let mut session_planner = Planner::default();
        let mut feed_planner = Planner::default();
        loop {
            tokio::time::sleep(ROUND).await;
            let is_small = sessions.count().max(feeds.count()) <= MIN_CONNECTIONS;
            let peers = healthy.record(if is_small { Vec::new() } else { query_peers(&members).await });

            let counts = Vec::from_iter(peers.iter().map(|peer| peer.load.sessions));
            send_redirects("session", sessions, &peers, &session_planner.plan(sessions.count(), &counts));
            let counts = Vec::from_iter(peers.iter().map(|peer| peer.load.feeds));
            send_redirects("feed", feeds, &peers, &feed_planner.plan(feeds.count(), &counts));
        }
    }
}

fn send_redirects(stream: &'static str, connections: &Connections, peers: &[Peer], moves: &[u64]) {
    for (peer, count) in peers.iter().zip(moves).filter(|(_, count)| **count > 0) {
        let asked = connections.redirect(&peer.api_address, *count);
        metrics::counter!("hactl_node_redirects_total", "stream" => stream).increment(asked);
    }
}

/// Returns the load of the other masters that respond.
async fn query_peers(members: &Members) -> Vec<Peer> {
    let mut queries = Vec::new();
    for member in members.cached().into_iter().filter(|member| member.id != members.own_id()) {
        let mut client = members.client(&member, TrafficClass::General);
        queries.push(async move {
            match tokio::time::timeout(ROUND, client.session_load(pb::SessionLoadRequest {})).await {
                Ok(Ok(load)) => Some(Peer { api_address: member.api_address, load: load.into_inner() }),
                failure => {
                    tracing::debug!(member = member.name, ?failure, "failed to query the load of a master");
                    None
                }
            }
        });
    }
    join_all(queries).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets all masters plan at the same time, for many rounds. Returns their counts and the number of moves.
    fn settle(start: &[u64]) -> (Vec<u64>, u64) {
        let mut planners = Vec::from_iter(start.iter().map(|_| Planner::default()));
        let mut counts = start.to_vec();
        let mut moved = 0;
        for _ in 0..200 {
            let seen = counts.clone();
            for (own, planner) in planners.iter_mut().enumerate() {
                let others = Vec::from_iter((0..seen.len()).filter(|other| *other != own));
                let moves = planner.plan(seen[own], &Vec::from_iter(others.iter().map(|other| seen[*other])));
                assert!(moves.iter().sum::<u64>() <= MAX_REDIRECTS_PER_ROUND);
                for (other, count) in others.into_iter().zip(moves) {
                    counts[own] -= count;
                    counts[other] += count;
                    moved += count;
                }
            }
        }
        (counts, moved)
    }

    #[test]
    fn nodes_spread_evenly_and_none_moves_twice() {
        for start in [&[2500, 2500, 0][..], &[5000, 0, 0], &[4000, 1000, 0], &[1250, 1250, 0, 1250, 1250]] {
            let (counts, moved) = settle(start);
            let mean = 5000 / start.len() as u64;
            assert!(counts.iter().all(|count| count.abs_diff(mean) <= 4), "{start:?}: {counts:?}");
            let gained: u64 = counts.iter().zip(start).map(|(now, before)| now.saturating_sub(*before)).sum();
            assert_eq!(moved, gained, "{start:?}");
        }
    }

    #[test]
    fn small_clusters_and_small_differences_move_nothing() {
        for start in [&[3, 0, 0][..], &[100, 100, 0], &[1800, 1700, 1500], &[5000]] {
            assert_eq!(settle(start).1, 0, "{start:?}");
        }
    }

    #[test]
    fn a_failure_or_a_restart_begins_the_wait_again() {
        let response = |is_healthy, incarnation| {
            let load = pb::SessionLoadResponse { is_healthy, incarnation, ..Default::default() };
            vec![Peer { api_address: String::new(), load }]
        };
        let mut healthy = HealthyRounds::default();
        for interruption in [Vec::new(), response(false, 1), response(true, 2), Vec::new()] {
            assert!(healthy.record(interruption).is_empty());
            let first = (1..100).find(|_| !healthy.record(response(true, 1)).is_empty());
            assert_eq!(first, Some(MIN_HEALTHY_ROUNDS));
        }
    }

    #[test]
    fn no_node_moves_while_those_of_a_failed_master_reconnect() {
        let peer = |incarnation| {
            let load = pb::SessionLoadResponse { is_healthy: true, incarnation, ..Default::default() };
            Peer { api_address: String::new(), load }
        };
        let mut healthy = HealthyRounds::default();
        assert!((1..100).any(|_| healthy.record(vec![peer(1), peer(2)]).len() == 2));
        let first = (1..100).find(|_| !healthy.record(vec![peer(1)]).is_empty());
        assert_eq!(first, Some(MIN_HEALTHY_ROUNDS));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_take_turns_and_a_new_one_stays() {
        let connections = Connections::default();
        let mut both = [connections.register(), connections.register()];
        assert_eq!(connections.redirect("a", 2), 0);
        for connection in &mut both {
            tokio::time::advance(REDIRECT_INTERVAL).await;
            assert_eq!(connections.redirect("a", 1), 1);
            assert_eq!(connection.redirects.try_recv().as_deref(), Ok("a"));
        }
        drop(both);
        assert_eq!(connections.count(), 0);
    }
}
