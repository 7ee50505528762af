//! Asks this master's nodes to ping the pods of the nodes that the leader suspects. See `leader::reachability`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use control::object::header::NodeHeader;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use rpc::pb;
use state::Key;
use tokio::sync::oneshot;

use super::{Down, SessionHandle, SessionManager};

/// Minimum time between two exchanges of ping targets and results with the leader.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a node's ping response, in addition to its round trip. A node pings for less than a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The number of this master's nodes that ping the same target.
const NODES_PER_TARGET: usize = 3;
/// Maximum number of this master's nodes that take part in one round.
const MAX_PINGING_NODES: usize = 64;
/// Maximum number of targets in one ping request. It keeps the packets within a socket's send buffer while they wait
/// for ARP.
const MAX_TARGETS_PER_REQUEST: usize = 16;

/// The ping requests to nodes that await a response, keyed by session serial and request ID.
#[derive(Default)]
pub(super) struct PendingNodePings(Mutex<PingResponders>);

type PingResponders = BTreeMap<(u64, u64), oneshot::Sender<Vec<pb::PingResult>>>;

impl PendingNodePings {
    fn lock(&self) -> MutexGuard<'_, PingResponders> {
        self.0.lock()
    }

    /// Delivers a node's response. One that is late, or was never requested from this session, is ignored.
    pub(super) fn complete(&self, session: u64, response: pb::PingResponse) {
        if let Some(responder) = self.lock().remove(&(session, response.id)) {
            // The receiver is gone if the request has just timed out.
            let _ = responder.send(response.results);
        }
    }
}

impl SessionManager {
    /// Runs ping rounds until the future is dropped. `exchange` passes results to the leader and returns its next
    /// targets, or none without a leader.
    pub async fn run_pings<F>(&self, exchange: impl Fn(Vec<pb::PingResult>) -> F)
    where
        F: Future<Output = Vec<pb::PingTarget>>,
    {
        let mut results = Vec::new();
        let mut next_node = 0;
        loop {
            let has_nodes = !self.connected().is_empty();
            let targets = if has_nodes { exchange(results).await } else { Vec::new() };
            (results, ()) = tokio::join!(self.ping(&targets, &mut next_node), tokio::time::sleep(ROUND_INTERVAL));
        }
    }

    /// Runs one round of pings. `next_node` rotates, so that a node with a broken network is not chosen every time.
    async fn ping(&self, targets: &[pb::PingTarget], next_node: &mut usize) -> Vec<pb::PingResult> {
        if targets.is_empty() {
            return Vec::new();
        }
        let state = self.state();
        let is_healthy = |name: &str| {
            state.get(&Key::node(name)).is_some_and(|node| NodeHeader::new(node).is_ready())
                && targets.binary_search_by(|target| target.node.as_str().cmp(name)).is_err()
        };
        let nodes: Vec<SessionHandle> = {
            let connected = self.connected();
            // The Raft thread takes this lock too, so only a few of a large master's nodes are looked up.
            let first = if connected.len() > MAX_PINGING_NODES { *next_node % connected.len() } else { 0 };
            let rotated = connected.iter().skip(first).chain(connected.iter().take(first));
            let healthy = rotated.filter(|(name, node)| node.can_ping && is_healthy(name));
            healthy.take(MAX_PINGING_NODES).map(|(_, node)| node.clone()).collect()
        };
        let requests = FuturesUnordered::new();
        for chunk in targets.chunks(MAX_TARGETS_PER_REQUEST) {
            for _ in 0..NODES_PER_TARGET.min(nodes.len()) {
                *next_node = next_node.wrapping_add(1);
                requests.push(self.request_ping(&nodes[*next_node % nodes.len()], chunk));
            }
        }
        requests.concat().await
    }

    /// Asks one node to ping the targets. Returns no results if the node is busy or times out.
    async fn request_ping(&self, node: &SessionHandle, targets: &[pb::PingTarget]) -> Vec<pb::PingResult> {
        let id = self.0.next_serial.fetch_add(1, Ordering::Relaxed);
        let (responder, response) = oneshot::channel();
        self.0.pings.lock().insert((node.serial, id), responder);
        let request = Down::Ping(pb::PingRequest { id, targets: targets.to_vec() });
        let mut results = match node.down.try_send(Ok(pb::MasterMessage { message: Some(request) })) {
            Ok(()) => {
                let round_trip = Duration::from_micros(node.round_trip_us.into()).min(RESPONSE_TIMEOUT);
                tokio::time::timeout(RESPONSE_TIMEOUT + round_trip, response)
                    .await
                    .ok()
                    .and_then(Result::ok)
                    .unwrap_or_default()
            }
            Err(_) => Vec::new(),
        };
        self.0.pings.lock().remove(&(node.serial, id));
        // A node may report only on the nodes that it was asked about.
        results.truncate(targets.len());
        results.retain(|result| targets.iter().any(|target| target.node == result.node));
        results
    }
}
