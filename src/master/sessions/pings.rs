//! Asks this master's nodes to ping and probe the nodes that the leader suspects. See `leader::reachability`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use control::object::header::NodeHeader;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use rpc::pb;
use state::Key;
use tokio::sync::{oneshot, watch};

use super::{Down, SessionHandle, SessionManager};

/// Minimum time between two exchanges of ping targets and results with the leader.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a node's ping response, in addition to its round trip. A node pings for less than a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Minimum time between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces [`RESPONSE_TIMEOUT`] for probes, which take a node at most 11 seconds.
const PROBE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
/// The number of this master's nodes that ping the same target, besides the witness that the leader has named.
const NODES_PER_TARGET: usize = 3;
/// Maximum number of this master's nodes that take part in one round.
const MAX_PINGING_NODES: usize = 64;
/// Maximum number of targets in one ping request. It keeps the packets within a socket's send buffer while they wait
/// for ARP.
const MAX_TARGETS_PER_REQUEST: usize = 16;

/// What nodes send in one round. Probes have their own rounds, so that their timeouts do not delay any ping.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Ping,
    Probe,
}

impl Round {
    /// Returns the part of a target that this round checks, if there is one.
    fn select(self, target: &pb::PingTarget) -> Option<pb::PingTarget> {
        let mut target = target.clone();
        match self {
            Self::Ping => {
                target.dataplane.clear();
                target.probes.clear();
            }
            Self::Probe => target.addresses.clear(),
        }
        (!target.addresses.is_empty() || !target.dataplane.is_empty()).then_some(target)
    }
}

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
        let (latest_targets, receiver) = watch::channel(Vec::<pb::PingTarget>::new());
        let probe_results = Mutex::new(Vec::<pb::PingResult>::new());
        let pings = async {
            let mut results: Vec<pb::PingResult> = Vec::new();
            let mut next_node = 0;
            loop {
                results.append(&mut probe_results.lock());
                let has_nodes = !self.connected().is_empty();
                let targets = if has_nodes { exchange(results).await } else { Vec::new() };
                latest_targets.send_replace(targets.clone());
                let round = self.ping(Round::Ping, &targets, &mut next_node);
                (results, ()) = tokio::join!(round, tokio::time::sleep(ROUND_INTERVAL));
            }
        };
        let ((), ()) = futures::future::join(pings, self.run_probes(receiver, &probe_results)).await;
    }

    /// Runs rounds of probes for the latest targets, and leaves the results of the last round in `results`.
    async fn run_probes(
        &self,
        mut latest_targets: watch::Receiver<Vec<pb::PingTarget>>,
        results: &Mutex<Vec<pb::PingResult>>,
    ) {
        let mut next_node = 0;
        while latest_targets.changed().await.is_ok() {
            let targets = latest_targets.borrow_and_update().clone();
            if targets.iter().all(|target| target.dataplane.is_empty()) {
                continue;
            }

            let next_round = tokio::time::Instant::now() + PROBE_INTERVAL;
            let probed = self.ping(Round::Probe, &targets, &mut next_node).await;
            *results.lock() = probed;
            tokio::time::sleep_until(next_round).await;
        }
    }

    /// Runs one round. `next_node` rotates, so that a node with a broken network is not chosen every time.
    async fn ping(&self, round: Round, targets: &[pb::PingTarget], next_node: &mut usize) -> Vec<pb::PingResult> {
        let selected = Vec::from_iter(targets.iter().filter_map(|target| round.select(target)));
        let Some(first_target) = selected.first() else { return Vec::new() };
        let state = self.state();
        let is_healthy = |name: &str| {
            state.get(&Key::node(name)).is_some_and(|node| NodeHeader::new(node).is_ready())
                && targets.binary_search_by(|target| target.node.as_str().cmp(name)).is_err()
        };
        let owned = |(name, node): (&String, &SessionHandle)| (name.clone(), node.clone());
        let (nodes, witness) = {
            let connected = self.connected();
            // The Raft thread takes this lock too, so only a few of a large master's nodes are looked up.
            let first = if connected.len() > MAX_PINGING_NODES { *next_node % connected.len() } else { 0 };
            let rotated = connected.iter().skip(first).chain(connected.iter().take(first));
            let healthy = rotated.filter(|(name, _)| is_healthy(name));
            // The leader names the same witness in all targets.
            let witness = connected.get_key_value(&first_target.witness).map(owned);
            (Vec::from_iter(healthy.take(MAX_PINGING_NODES).map(owned)), witness)
        };

        let requests = FuturesUnordered::new();
        for chunk in selected.chunks(MAX_TARGETS_PER_REQUEST) {
            let mut senders = Vec::new();
            for _ in 0..NODES_PER_TARGET.min(nodes.len()) {
                *next_node = next_node.wrapping_add(1);
                senders.push(&nodes[*next_node % nodes.len()]);
            }
            if let Some(witness) = &witness
                && senders.iter().all(|(name, _)| *name != witness.0)
            {
                senders.push(witness);
            }
            for (name, node) in senders {
                requests.push(self.request_ping(round, name, node, chunk));
            }
        }
        requests.concat().await
    }

    /// Asks the node `name` to ping the targets. Returns no results if the node is busy or times out.
    async fn request_ping(
        &self,
        round: Round,
        name: &str,
        node: &SessionHandle,
        targets: &[pb::PingTarget],
    ) -> Vec<pb::PingResult> {
        let id = self.0.next_serial.fetch_add(1, Ordering::Relaxed);
        let (responder, response) = oneshot::channel();
        self.0.pings.lock().insert((node.serial, id), responder);
        let probe = round == Round::Probe;
        let timeout = if probe { PROBE_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
        let request = Down::Ping(pb::PingRequest { id, targets: targets.to_vec(), probe });
        let mut results = match node.down.try_send(Ok(pb::MasterMessage { message: Some(request) })) {
            Ok(()) => {
                let round_trip = Duration::from_micros(node.round_trip_us.into()).min(RESPONSE_TIMEOUT);
                tokio::time::timeout(timeout + round_trip, response).await.ok().and_then(Result::ok).unwrap_or_default()
            }
            Err(_) => Vec::new(),
        };
        self.0.pings.lock().remove(&(node.serial, id));
        // A node may report only on the nodes that it was asked about.
        results.truncate(targets.len());
        results.retain(|result| targets.iter().any(|target| target.node == result.node));
        for result in &mut results {
            name.clone_into(&mut result.witness);
        }
        results
    }
}
