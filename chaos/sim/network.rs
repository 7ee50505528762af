//! The simulated network, which implements [`PeerTransport`]: real messages are delivered late, twice or not at
//! all.
//!
//! ```text
//!   call ──travel──▶ the other process (a task of its own) ──travel──▶ response
//!                └ a blocked direction holds the message until it opens, or the connection is given up
//! ```
//! As in TCP, a lost packet is retransmitted, so loss appears as delay, and a stream stays in order. Separate calls may
//! be reordered or duplicated. TLS and HTTP/2 are not simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::raft::transport::{ForwardedProposalOutcomes, MembershipChange};
use consensus::{PeerTransport, RaftMember, RaftPeerService, RaftSnapshotChunk};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::trace::SimulationTrace;
use crate::SeededRng;

/// Time after which a connection on a blocked link fails.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial retransmission timeout for a lost packet. It doubles with each loss.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// Share of messages, per thousand, that are delayed by up to [`LATENCY_MS`] even without a fault.
const LATE_PER_MILLE: u64 = 300;
const LATENCY_MS: u64 = 4;
/// The size of the largest message on a narrow link, in bytes.
pub const NARROW_LINK_BYTES: usize = 1400;

/// The simulated network between masters and nodes, with partitions, latency, loss and duplication.
pub struct SimNetwork {
    inner: Mutex<SimNetworkState>,
    changed: Notify,
    trace: Arc<SimulationTrace>,
}

struct SimNetworkState {
    random: SeededRng,
    hosts: BTreeMap<u64, PeerEndpoint>,
    /// For each member that has replaced another on the same machine, the id of that machine's first member.
    machines: BTreeMap<u64, u64>,
    /// Number of faults that currently block each direction.
    blocked: BTreeMap<(u64, u64), u32>,
    /// The masters that cannot call another master's peer port, as `(caller, callee)`.
    blocked_calls: BTreeSet<(u64, u64)>,
    /// Maximum extra delay of each slow link.
    slow: BTreeMap<(u64, u64), Duration>,
    /// The size of the largest message that each narrow direction carries, in bytes.
    size_limits: BTreeMap<(u64, u64), usize>,
    /// The packet loss of single directions, per thousand.
    link_losses: BTreeMap<(u64, u64), u64>,
    lost_per_mille: u64,
    twice_per_mille: u64,
    /// Number of times that a message found each direction blocked.
    blocked_counts: BTreeMap<(u64, u64), u64>,
    fault_counts: NetworkFaultCounts,
}

impl SimNetworkState {
    fn machine(&self, id: u64) -> u64 {
        self.machines.get(&id).copied().unwrap_or(id)
    }

    /// Returns the direction under which the faults between two ids are recorded.
    fn direction(&self, from: u64, to: u64) -> (u64, u64) {
        (self.machine(from), self.machine(to))
    }
}

/// Numbers of simulated messages that have been delayed, lost or duplicated so far.
#[derive(Clone, Copy, Default)]
pub struct NetworkFaultCounts {
    /// Number of messages sent over a slow link.
    pub delayed: u64,
    pub lost: u64,
    pub duplicated: u64,
}

/// A simulated master process that accepts peer RPCs.
#[derive(Clone)]
struct PeerEndpoint {
    peers: RaftPeerService,
    shutdown: CancellationToken,
}

impl SimNetwork {
    /// Creates a network without hosts or faults.
    pub fn new(random: SeededRng, trace: Arc<SimulationTrace>) -> Arc<Self> {
        let inner = SimNetworkState {
            random,
            hosts: BTreeMap::new(),
            machines: BTreeMap::new(),
            blocked: BTreeMap::new(),
            blocked_calls: BTreeSet::new(),
            slow: BTreeMap::new(),
            size_limits: BTreeMap::new(),
            link_losses: BTreeMap::new(),
            lost_per_mille: 0,
            twice_per_mille: 0,
            blocked_counts: BTreeMap::new(),
            fault_counts: NetworkFaultCounts::default(),
        };
        Arc::new(Self { inner: Mutex::new(inner), changed: Notify::new(), trace })
    }

    fn lock(&self) -> MutexGuard<'_, SimNetworkState> {
        self.inner.lock()
    }

    /// Makes a master process reachable under its member id.
    pub fn listen(&self, id: u64, peers: RaftPeerService, shutdown: CancellationToken) {
        self.lock().hosts.insert(id, PeerEndpoint { peers, shutdown });
    }

    /// Puts a new member on the machine whose first member had the id `machine`. The faults of its links apply to it.
    pub fn attach(&self, id: u64, machine: u64) {
        self.lock().machines.insert(id, machine);
    }

    /// Returns the id of the first member on a member's machine.
    pub fn machine(&self, id: u64) -> u64 {
        self.lock().machine(id)
    }

    /// Makes a master refuse connections.
    pub fn close(&self, id: u64) {
        self.lock().hosts.remove(&id);
    }

    /// Returns the peer transport for one master process.
    pub fn link(self: &Arc<Self>, from: u64, shutdown: CancellationToken) -> Arc<dyn PeerTransport> {
        Arc::new(SimTransport { net: self.clone(), from, shutdown })
    }

    /// Blocks the given directions until [`Self::unblock`] has been called equally often.
    pub fn block(&self, directions: &[(u64, u64)]) {
        let mut inner = self.lock();
        for direction in directions {
            *inner.blocked.entry(*direction).or_default() += 1;
        }
    }

    /// Undoes one call of `block` for the given directions.
    pub fn unblock(&self, directions: &[(u64, u64)]) {
        let mut inner = self.lock();
        for direction in directions {
            if let Some(count) = inner.blocked.get_mut(direction) {
                *count = count.saturating_sub(1);
            }
        }
        drop(inner);
        self.changed.notify_waiters();
    }

    /// Blocks or unblocks the calls of each `(caller, callee)`, as a firewall rule for the peer port does. Unlike with
    /// [`Self::block`], calls in the opposite direction still get their responses.
    pub fn set_calls_blocked(&self, calls: &[(u64, u64)], is_blocked: bool) {
        let mut inner = self.lock();
        if is_blocked {
            inner.blocked_calls.extend(calls.iter().copied());
        } else {
            inner.blocked_calls.retain(|call| !calls.contains(call));
        }
        drop(inner);
        self.changed.notify_waiters();
    }

    /// Returns whether the peer port of `to` is blocked for `from`.
    pub fn is_call_blocked(&self, from: u64, to: u64) -> bool {
        self.lock().blocked_calls.contains(&(from, to))
    }

    /// Waits while the peer port of `to` is blocked for `from`. Fails after the connection timeout.
    pub async fn wait_for_port(&self, from: u64, to: u64) -> Result<(), Status> {
        let deadline = Instant::now() + CONNECTION_TIMEOUT;
        while self.is_call_blocked(from, to) {
            if tokio::time::timeout_at(deadline, self.changed.notified()).await.is_err() {
                return Err(Status::unavailable(format!("the peer port of {to} is blocked for {from}")));
            }
        }
        Ok(())
    }

    /// Returns how often messages have found the given directions blocked.
    pub fn blocked_count(&self, directions: &[(u64, u64)]) -> u64 {
        let inner = self.lock();
        directions.iter().filter_map(|direction| inner.blocked_counts.get(direction)).sum()
    }

    /// Returns the numbers of messages delayed, lost and duplicated so far.
    pub fn fault_counts(&self) -> NetworkFaultCounts {
        self.lock().fault_counts
    }

    /// Delays each message on a link by a random time of up to `most`.
    pub fn set_max_delay(&self, from: u64, to: u64, most: Duration) {
        self.lock().slow.insert((from, to), most);
    }

    /// Makes the given directions drop messages of more than `limit` bytes, or with `None` carry all again. The call or
    /// stream of such a message stalls as on a blocked link, while the others go on.
    pub fn set_size_limit(&self, directions: &[(u64, u64)], limit: Option<usize>) {
        let mut inner = self.lock();
        for direction in directions {
            match limit {
                Some(limit) => inner.size_limits.insert(*direction, limit),
                None => inner.size_limits.remove(direction),
            };
        }
        drop(inner);
        self.changed.notify_waiters();
    }

    /// Returns whether a message of `bytes` is currently too large for the way from `from` to `to`.
    pub fn is_too_large(&self, from: u64, to: u64, bytes: usize) -> bool {
        let inner = self.lock();
        inner.size_limits.get(&inner.direction(from, to)).is_some_and(|limit| bytes > *limit)
    }

    /// Sets the packet loss on all links, per thousand packets.
    pub fn set_loss_rate(&self, per_mille: u64) {
        self.lock().lost_per_mille = per_mille;
    }

    /// Sets the packet loss in the given directions, per thousand packets.
    pub fn set_link_loss(&self, directions: &[(u64, u64)], per_mille: u64) {
        self.lock().link_losses.extend(directions.iter().map(|direction| (*direction, per_mille)));
    }

    /// Returns the packet loss from `from` to `to`, per thousand packets.
    pub fn loss_rate(&self, from: u64, to: u64) -> u64 {
        let inner = self.lock();
        inner.link_losses.get(&inner.direction(from, to)).copied().unwrap_or(0).max(inner.lost_per_mille)
    }

    /// Sets the share of calls that are delivered twice, per thousand.
    pub fn set_duplication_rate(&self, per_mille: u64) {
        self.lock().twice_per_mille = per_mille;
    }

    /// Heals all network faults.
    pub fn heal(&self) {
        let mut inner = self.lock();
        inner.blocked.clear();
        inner.blocked_calls.clear();
        inner.slow.clear();
        inner.link_losses.clear();
        inner.size_limits.clear();
        inner.lost_per_mille = 0;
        inner.twice_per_mille = 0;
        drop(inner);
        self.changed.notify_waiters();
    }

    /// Returns whether messages from `from` to `to` are currently blocked.
    pub fn is_blocked(&self, from: u64, to: u64) -> bool {
        self.blocks(from, to) > 0
    }

    /// Returns the number of faults that block messages from `from` to `to`.
    pub fn blocks(&self, from: u64, to: u64) -> u32 {
        let inner = self.lock();
        inner.blocked.get(&inner.direction(from, to)).copied().unwrap_or(0)
    }

    fn host(&self, id: u64) -> Option<PeerEndpoint> {
        self.lock().hosts.get(&id).cloned()
    }

    /// Decides randomly whether a call is delivered twice.
    fn is_repeated(&self) -> bool {
        let mut inner = self.lock();
        let per_mille = inner.twice_per_mille;
        let twice = per_mille > 0 && inner.random.between(0, 1000) < per_mille;
        inner.fault_counts.duplicated += u64::from(twice);
        twice
    }

    /// Returns the delay of a message sent now, or `None` if the direction is blocked for its size.
    fn delay(&self, from: u64, to: u64, bytes: usize) -> Option<Duration> {
        let lost_per_mille = self.loss_rate(from, to);
        let is_dropped = self.is_blocked(from, to) || self.is_too_large(from, to, bytes);
        let mut inner = self.lock();
        if is_dropped {
            *inner.blocked_counts.entry((from, to)).or_default() += 1;
            return None;
        }
        let mut delay = Duration::ZERO;
        if inner.random.between(0, 1000) < LATE_PER_MILLE {
            delay += Duration::from_millis(inner.random.between(1, LATENCY_MS + 1));
        }
        if let Some(most) = inner.slow.get(&(from, to)).copied().filter(|most| !most.is_zero()) {
            inner.fault_counts.delayed += 1;
            delay += Duration::from_millis(inner.random.between(0, most.as_millis() as u64 + 1));
        }
        let mut again = RETRANSMISSION_TIMEOUT;
        while lost_per_mille > 0 && inner.random.between(0, 1000) < lost_per_mille {
            delay += again;
            again *= 2;
            inner.fault_counts.lost += 1;
        }
        Some(delay)
    }

    /// Waits until the direction is open and returns the message's delay. Fails after the connection timeout.
    async fn wait_until_open(&self, from: u64, to: u64, bytes: usize) -> Result<Duration, Status> {
        let given_up = Instant::now() + CONNECTION_TIMEOUT;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(delay) = self.delay(from, to, bytes) {
                return Ok(delay);
            }
            if tokio::time::timeout_at(given_up, changed).await.is_err() {
                return Err(Status::unavailable(format!("nothing gets from {from} to {to}")));
            }
        }
    }

    /// Simulates sending one message, and returns when it has arrived.
    pub async fn deliver(&self, from: u64, to: u64, kind: &str, bytes: usize) -> Result<(), Status> {
        self.trace.message(from, to, kind, bytes);
        let delay = match self.delay(from, to, bytes) {
            Some(delay) => delay,
            None => self.wait_until_open(from, to, bytes).await?,
        };
        if delay.is_zero() {
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Returns the stream as the other end receives it over the network. It fails when either end shuts down.
    /// `size` returns the size of an item in bytes.
    pub fn deliver_stream<T: Send + 'static>(
        self: &Arc<Self>,
        (from, to): (u64, u64),
        kind: &'static str,
        stream: impl Stream<Item = T> + Send + Unpin + 'static,
        ends: [CancellationToken; 2],
        size: fn(&T) -> usize,
    ) -> BoxStream<'static, Result<T, Status>> {
        let state = Some((stream, self.clone(), ends));
        futures::stream::unfold(state, move |state| async move {
            let (mut stream, net, ends) = state?;
            let item = tokio::select! {
                biased;
                () = ends[0].cancelled() => return Some((Err(reset()), None)),
                () = ends[1].cancelled() => return Some((Err(reset()), None)),
                item = stream.next() => item?,
            };
            let bytes = size(&item);
            match net.deliver(from, to, kind, bytes).await {
                Ok(()) => Some((Ok(item), Some((stream, net, ends)))),
                Err(status) => Some((Err(status), None)),
            }
        })
        .boxed()
    }
}

struct SimTransport {
    net: Arc<SimNetwork>,
    from: u64,
    /// Cancelled when the sending process has died. Its remaining tasks can then reach no one.
    shutdown: CancellationToken,
}

fn reset() -> Status {
    Status::unavailable("the connection was reset")
}

impl SimTransport {
    fn alive(&self) -> Result<(), Status> {
        if self.shutdown.is_cancelled() { Err(reset()) } else { Ok(()) }
    }

    /// Makes one RPC. A failure to connect is reported as `FailedPrecondition`, because it certainly had no effect.
    async fn call<T, F>(
        &self,
        to: &RaftMember,
        kind: &'static str,
        bytes: usize,
        call: impl Fn(RaftPeerService) -> F + Send + Sync + 'static,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        self.alive()?;
        self.net.wait_for_port(self.from, to.id).await?;
        self.net.deliver(self.from, to.id, kind, bytes).await?;
        self.alive()?;
        let rejected = || Status::failed_precondition(format!("{} refuses the connection", to.name));
        let host = self.net.host(to.id).ok_or_else(rejected)?;
        let call = Arc::new(call);
        if self.net.is_repeated() {
            let net = self.net.clone();
            let from = self.from;
            let to = to.id;
            let call = call.clone();
            tokio::spawn(async move {
                if net.deliver(from, to, "again", bytes).await.is_ok()
                    && let Some(host) = net.host(to)
                {
                    // The sender gets the response to the original call.
                    let _ = call(host.peers).await;
                }
            });
        }
        // The receiver completes the call even if the sender stops waiting.
        let response = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = host.shutdown.cancelled() => Err(reset()),
                response = call(host.peers) => response,
            }
        });
        let response = response.await.map_err(|error| Status::unavailable(error.to_string()))?;
        self.net.deliver(to.id, self.from, kind, 0).await?;
        self.alive()?;
        response
    }
}

/// Drives a response stream in a task of the serving process, until that process dies or the receiver is dropped.
fn spawn_stream<T: Send + 'static>(
    mut responses: BoxStream<'static, Result<T, Status>>,
    shutdown: CancellationToken,
) -> ReceiverStream<Result<T, Status>> {
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        loop {
            let response = tokio::select! {
                biased;
                () = shutdown.cancelled() => Some(Err(reset())),
                () = sender.closed() => return,
                response = responses.next() => response,
            };
            let Some(response) = response else { return };
            let last = response.is_err();
            if sender.send(response).await.is_err() || last {
                return;
            }
        }
    });
    ReceiverStream::new(receiver)
}

#[async_trait::async_trait]
impl PeerTransport for SimTransport {
    async fn vote(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.call(to, "vote", body.len(), move |peers| {
            let body = body.clone();
            async move { peers.vote(body).await }
        })
        .await
    }

    async fn heartbeat(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.call(to, "heartbeat", body.len(), move |peers| {
            let body = body.clone();
            async move { peers.heartbeat(body).await }
        })
        .await
    }

    async fn append(
        &self,
        to: &RaftMember,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        self.alive()?;
        self.net.wait_for_port(self.from, to.id).await?;
        self.net.deliver(self.from, to.id, "append", 0).await?;
        let rejected = || Status::failed_precondition(format!("{} refuses the connection", to.name));
        let host = self.net.host(to.id).ok_or_else(rejected)?;

        // A blocked port also stops a stream that is already open, which then ends after the connection timeout.
        let net = self.net.clone();
        let direction = (self.from, to.id);
        let requests = requests.take_while(move |_| {
            let net = net.clone();
            async move { net.wait_for_port(direction.0, direction.1).await.is_ok() }
        });
        let ends = [self.shutdown.clone(), host.shutdown.clone()];
        let responses =
            host.peers.append(self.net.deliver_stream(direction, "entries", requests.boxed(), ends, Bytes::len));

        let ends = [self.shutdown.clone(), CancellationToken::new()];
        let responses = spawn_stream(responses, host.shutdown);
        Ok(self
            .net
            .deliver_stream((to.id, self.from), "matched", responses, ends, |_| 0)
            .map(|response| response?)
            .boxed())
    }

    async fn snapshot(&self, to: &RaftMember, chunks: BoxStream<'static, RaftSnapshotChunk>) -> Result<Bytes, Status> {
        let ends = [self.shutdown.clone(), CancellationToken::new()];
        let chunks = self.net.deliver_stream((self.from, to.id), "chunk", chunks, ends, |chunk| chunk.data.len());
        // A stream can be consumed only once, so this call is never duplicated.
        let chunks = Mutex::new(Some(chunks));
        self.call(to, "snapshot", 0, move |peers| {
            let chunks = chunks.lock().take();
            async move {
                match chunks {
                    Some(chunks) => peers.snapshot(chunks).await,
                    None => Err(reset()),
                }
            }
        })
        .await
    }

    async fn fetch_snapshot(
        &self,
        to: &RaftMember,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<RaftSnapshotChunk, Status>>, Status> {
        let chunks = self.call(to, "fetch", body.len(), move |peers| {
            let body = body.clone();
            async move { peers.fetch_snapshot(body).await }
        });
        let ends = [self.shutdown.clone(), CancellationToken::new()];
        let size = |chunk: &Result<RaftSnapshotChunk, Status>| chunk.as_ref().map_or(0, |chunk| chunk.data.len());
        Ok(self.net.deliver_stream((to.id, self.from), "chunk", chunks.await?, ends, size).map(|chunk| chunk?).boxed())
    }

    async fn transfer_leader(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.call(to, "transfer", body.len(), move |peers| {
            let body = body.clone();
            async move { peers.transfer_leader(body).await }
        })
        .await
    }

    async fn propose(&self, to: &RaftMember, commands: Vec<Bytes>) -> Result<ForwardedProposalOutcomes, Status> {
        let bytes = commands.iter().map(Bytes::len).sum();
        self.call(to, "propose", bytes, move |peers| {
            let commands = commands.clone();
            async move { peers.propose(commands).await }
        })
        .await
    }

    async fn read_index(&self, to: &RaftMember) -> Result<u64, Status> {
        self.call(to, "read", 0, |peers| async move { peers.read_index().await }).await
    }

    async fn echo(&self, to: &RaftMember, body: Bytes) -> Result<(), Status> {
        self.call(to, "echo", body.len(), |_| async { Ok(()) }).await?;
        if self.net.is_too_large(to.id, self.from, body.len()) {
            self.net.deliver(to.id, self.from, "echo", body.len()).await?;
        }
        Ok(())
    }

    async fn change_membership(&self, to: &RaftMember, change: MembershipChange) -> Result<(), Status> {
        self.call(to, "change", 0, move |peers| {
            let change = change.clone();
            async move { peers.change_membership(change).await }
        })
        .await
    }
}
