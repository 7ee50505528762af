//! Implements openraft's network traits on a [`PeerTransport`], choosing the RPC and the connection for each
//! message.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use tonic::Status;

use crate::log::retention::Holder;
use crate::raft::clock::REAL_TIME;
use crate::raft::commit_updates::AwaitedCommitIndex;
use crate::raft::fitness::Fitness;
use crate::raft::peer_disks::FullDisks;
use crate::raft::snapshot_transfer::SnapshotTransfer;
use crate::raft::timers::{AdaptiveTimers, CandidateRank, RESPONSE_TIMEOUT};
use crate::raft::transport::PeerTransport;
use crate::raft::types::{RaftMember, RaftTypes, RaftVote};
use crate::raft::wire::{self, WireError};
use crate::state_machine::PublishedState;
use crate::state_machine::snapshot::{RaftSnapshot, RaftSnapshotStore, SnapshotData};

/// An append stream is abandoned when a request has had no response for between one and two times this duration. It is
/// long enough for a follower with a slow disk.
const APPEND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit of the pause between two verifications for a member that responds, but keeps rejecting the snapshot.
const MAX_VERIFY_PAUSE: Duration = Duration::from_secs(60);

/// Creates openraft's connections to the other members.
pub struct ConnectionFactory {
    /// Transport for the RPCs to other members.
    pub transport: Arc<dyn PeerTransport>,
    /// Receives the disk status that members report in heartbeat responses.
    pub peer_disks: Arc<FullDisks>,
    /// Receives the followers' reports, and decides whether this member campaigns.
    pub fitness: Arc<Fitness>,
    /// The adaptive timers, which receive round-trip samples.
    pub timers: Arc<AdaptiveTimers>,
    /// openraft's configuration, used for the retry back-off.
    pub config: Arc<openraft::Config>,
    /// The commit index that followers wait for, which is sent without delay.
    pub awaited_commit: Arc<AwaitedCommitIndex>,
    /// The snapshots on disk.
    pub snapshots: Arc<RaftSnapshotStore>,
}

/// openraft's client for the RPCs to one other member.
pub struct PeerConnection {
    transport: Arc<dyn PeerTransport>,
    peer_disks: Arc<FullDisks>,
    fitness: Arc<Fitness>,
    timers: Arc<AdaptiveTimers>,
    config: Arc<openraft::Config>,
    awaited_commit: Arc<AwaitedCommitIndex>,
    snapshots: Arc<RaftSnapshotStore>,
    to: RaftMember,
    heartbeats: bool,
    /// Whether the last attempt to open an append stream failed.
    unreachable: bool,
    /// The pause before the next verification of a snapshot. openraft uses a connection until one snapshot has arrived.
    verify_pause: Duration,
}

impl RaftNetworkFactory<RaftTypes> for ConnectionFactory {
    type Network = PeerConnection;

    async fn new_client(&mut self, _target: u64, node: &RaftMember) -> PeerConnection {
        self.connection(node, false)
    }

    async fn new_heartbeat_client(&mut self, _target: u64, node: &RaftMember) -> PeerConnection {
        self.connection(node, true)
    }
}

impl ConnectionFactory {
    fn connection(&self, to: &RaftMember, heartbeats: bool) -> PeerConnection {
        PeerConnection {
            transport: self.transport.clone(),
            peer_disks: self.peer_disks.clone(),
            fitness: self.fitness.clone(),
            timers: self.timers.clone(),
            config: self.config.clone(),
            awaited_commit: self.awaited_commit.clone(),
            snapshots: self.snapshots.clone(),
            to: to.clone(),
            heartbeats,
            unreachable: false,
            verify_pause: Duration::ZERO,
        }
    }
}

/// Every failure makes openraft back off: an immediate retry against a member that is gone would be a busy loop.
fn unreachable(error: impl std::fmt::Display) -> RPCError<RaftTypes> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(error)))
}

fn malformed(error: WireError) -> RPCError<RaftTypes> {
    unreachable(error)
}

fn status(status: Status) -> RPCError<RaftTypes> {
    unreachable(format!("{:?}: {}", status.code(), status.message()))
}

/// A call that runs to its end even if a timeout drops it. When a link turns slow, heartbeats therefore still
/// reach the follower, and their late responses are the samples that raise the timers.
struct UncancellableRaftRpc<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for UncancellableRaftRpc<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(call) = &mut self.0 else { return Poll::Pending };
        let output = ready!(call.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for UncancellableRaftRpc<T> {
    fn drop(&mut self) {
        // Without a runtime the member is stopping.
        if let Some(call) = self.0.take()
            && !std::thread::panicking()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(call);
        }
    }
}

impl PeerConnection {
    /// Makes an RPC and records its duration as a round-trip sample.
    fn measure(
        &self,
        call: impl Future<Output = Result<Bytes, Status>> + Send + 'static,
    ) -> UncancellableRaftRpc<Result<Bytes, Status>> {
        let timers = self.timers.clone();
        let peer = self.to.id;
        let sent = timers.begin_call(peer);
        let measured = async move {
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
            let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
            response.inspect(|_| timers.end_call(peer, sent))
        };
        UncancellableRaftRpc(Some(measured.boxed()))
    }

    /// Returns the timeout of an RPC in real time. openraft does not enforce it, and sends a peer no heartbeat while an
    /// earlier one is in flight, so without it one lost message would cause an election.
    fn timeout(&self, option: &RPCOption) -> Duration {
        self.timers.clock.stretch(option.hard_ttl())
    }

    async fn with_timeout<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RPCError<RaftTypes>> {
        match tokio::time::timeout(limit, call).await {
            Ok(outcome) => outcome.map_err(status),
            Err(_) => Err(unreachable(format!("no response from {} within {limit:?}", self.to.name))),
        }
    }

    /// Sends a snapshot, and returns the encoded response once the member has installed it.
    async fn send_snapshot(&mut self, vote: RaftVote, snapshot: RaftSnapshot) -> Result<Bytes, RPCError<RaftTypes>> {
        let published = self.fitness.published.clone();
        let transfer = SnapshotTransfer::begin(published, Holder::Follower(self.to.id), snapshot.snapshot);

        // openraft retries twice a second, and each verification reads the whole snapshot.
        if self.peer_disks.contains(self.to.id) {
            return Err(unreachable(format!("the disk of {} is full", self.to.name)));
        }
        self.with_timeout(RESPONSE_TIMEOUT, self.transport.echo(&self.to, Bytes::new())).await?;
        if !self.verify_pause.is_zero() {
            tokio::time::sleep(self.verify_pause).await;
        }

        let began = tokio::time::Instant::now();
        let chunks = transfer.chunks(&self.snapshots, vote).await.map_err(unreachable)?;
        self.verify_pause = MAX_VERIFY_PAUSE.min(2 * self.verify_pause + began.elapsed());

        tracing::info!(to = self.to.name, last = ?snapshot.meta.last_log_id, "sending a snapshot");
        let call = self.transport.snapshot(&self.to, chunks);
        tokio::select! {
            biased;
            response = call => response.map_err(status),
            () = transfer.stalled() => Err(unreachable(format!("the snapshot for {} has stalled", self.to.name))),
        }
    }

    /// Logs once when the member becomes unreachable and once when it is reachable again, instead of once per attempt.
    fn log_reachability(&mut self, error: Option<&Status>) {
        match error {
            Some(error) if !self.unreachable => {
                tracing::warn!(member = self.to.id, name = self.to.name, "cannot be reached: {}", error.message());
            }
            None if self.unreachable => {
                tracing::info!(member = self.to.id, name = self.to.name, "can be reached again")
            }
            _ => {}
        }
        self.unreachable = error.is_some();
    }
}

impl RaftNetworkV2<RaftTypes> for PeerConnection {
    type SnapshotData = SnapshotData;

    /// Returns the configured back-off in real time: a slow link is no reason to wait longer for a member that
    /// restarts.
    fn backoff(&self) -> Option<Backoff> {
        let clock = self.timers.clock.clone();
        Some(Backoff::new(self.config.build_backoff().map(move |pause| pause * REAL_TIME / clock.scale())))
    }

    /// Sends a heartbeat. Log entries use [`Self::stream_append`] instead.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<AppendResult<RaftTypes>, RPCError<RaftTypes>> {
        let term = request.vote.leader_id.term;
        let sent = tokio::time::Instant::now();
        let body = wire::encode_heartbeat(request, self.timers.round_trip());
        let body = self.fitness.observed.lock().leader.attach(&body);
        let transport = self.transport.clone();
        let to = self.to.clone();
        let call = self.measure(async move { transport.heartbeat(&to, body).await });
        let response = self.with_timeout(self.timeout(&option), call).await?;
        let response = wire::decode_heartbeat_response(response).map_err(malformed)?;
        self.fitness.record_follower(self.to.id, response.fitness);
        self.peer_disks.record(self.to.id, response.full);
        if !matches!(response.result, Err(AppendError::HigherVote(_)))
            && let Some(lease) = response.lease
        {
            self.timers.record_lease_grant(self.to.id, term, sent, lease);
        }
        Ok(response.result)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<RaftTypes>, RPCError<RaftTypes>>>, RPCError<RaftTypes>>>
    where
        S: Stream<Item = AppendEntriesRequest<RaftTypes>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats {
            return openraft::network::stream_append_sequential(self, input, option);
        }
        // The transport polls the requests in a task of its own, and openraft reads its clock for each of them.
        let clock = self.timers.clock.clone();
        let input = futures::stream::poll_fn(move |cx| clock.enter(|| input.poll_next_unpin(cx)));
        let input = self.awaited_commit.coalesce(input.boxed());
        async move {
            let sent = Arc::new(AtomicU64::new(0));
            let counter = sent.clone();
            let first_entry = Arc::new(AtomicU64::new(u64::MAX));
            let first_sent = first_entry.clone();
            let requests = input.map(move |request| {
                if let Some(entry) = request.entries.first() {
                    first_sent.fetch_min(entry.log_id.index, Ordering::Relaxed);
                }
                counter.fetch_add(1, Ordering::Relaxed);
                wire::encode_append(request)
            });
            // openraft reads the responses to their end, so that end is awaited like one more response.
            let counter = sent.clone();
            let end = futures::stream::poll_fn(move |_| {
                counter.fetch_add(1, Ordering::Relaxed);
                Poll::Ready(None)
            });
            let requests = requests.chain(end);
            // openraft backs off inside `input`, before its first request: dialling only once there is one keeps a
            // member that is gone from being dialled in a busy loop.
            let mut requests = Box::pin(requests.peekable());
            if requests.as_mut().peek().await.is_none() {
                return Ok(futures::stream::empty().boxed());
            }
            let responses = self.transport.append(&self.to, requests.boxed()).await;
            self.log_reachability(responses.as_ref().err());
            let responses = decode_append_responses(responses.map_err(status)?, sent);
            let published = self.fitness.published.clone();
            let follower = self.to.id;
            let responses = responses.map(move |response| {
                // Requests without entries go on during a snapshot transfer, and their responses repeat an old index.
                if let Ok(Ok(Some(matched))) = &response
                    && matched.index >= first_entry.load(Ordering::Relaxed)
                {
                    record_progress(&published, follower, matched.index)?;
                }
                response
            });
            Ok(responses.boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        // A vote waits for the peer's disk, so it is not a round-trip sample, and may outlast the election timeout.
        self.timers.begin_call(self.to.id);
        let call = self.transport.vote(&self.to, wire::encode_vote(&request, false));
        let response = self.with_timeout(RESPONSE_TIMEOUT, call).await?;
        wire::decode_vote_response(response).map_err(malformed)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        if let Some(delay) = self.fitness.campaign_delay() {
            tokio::time::sleep(delay).await;
        }
        if self.fitness.abstains() {
            return Err(unreachable("this member leaves the election to healthier members"));
        }
        if self.fitness.is_election_pending() || self.fitness.is_transfer_pending() {
            return Err(unreachable("an election is waiting for slow disks"));
        }
        self.timers.record_candidacy(CandidateRank::from_request(&request));
        let transport = self.transport.clone();
        let to = self.to.clone();
        let body = wire::encode_vote(&request, true);
        let call = self.measure(async move { transport.vote(&to, body).await });
        let response = self.with_timeout(self.timeout(&option), call).await?;
        wire::decode_vote_response(response).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = self.send_snapshot(vote, snapshot) => Ok(wire::decode_snapshot_response(response?).map_err(malformed)?),
        }
    }

    async fn transfer_leader(
        &mut self,
        mut request: TransferLeaderRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<RaftTypes>, RPCError<RaftTypes>> {
        self.fitness.record_transfer();
        if self.fitness.observed.lock().abandoned_term == Some(request.from_leader().leader_id.term) {
            // The successor must not wait for entries that cannot reach it. The election protects the committed ones.
            request = TransferLeaderRequest::new(*request.from_leader(), *request.to_node_id(), None);
        }
        let call = self.transport.transfer_leader(&self.to, wire::encode_transfer(&request));
        self.with_timeout(RESPONSE_TIMEOUT, call).await?;
        Ok(Ok(()))
    }
}

/// Passes a follower's progress to the log's retention. Fails if the follower is too far behind: openraft purges
/// nothing that an open append stream still needs, and sends a snapshot once the stream has failed.
fn record_progress(published: &PublishedState, follower: u64, matched: u64) -> Result<(), RPCError<RaftTypes>> {
    let mut retention = published.retention();
    if retention.is_abandoned(matched) {
        return Err(unreachable("the follower is too far behind to catch up from the log"));
    }
    retention.record_progress(follower, matched, tokio::time::Instant::now());
    Ok(())
}

/// Decodes the responses of an append stream, and ends the stream with an error when pending requests time out.
fn decode_append_responses(
    responses: BoxStream<'static, Result<Bytes, Status>>,
    sent: Arc<AtomicU64>,
) -> impl Stream<Item = Result<AppendResult<RaftTypes>, RPCError<RaftTypes>>> + Send + 'static {
    let state = Some((responses, sent, 0u64));
    futures::stream::unfold(state, |state| async move {
        let (mut responses, sent, received) = state?;
        let mut waited = false;
        let response = loop {
            match tokio::time::timeout(APPEND_RESPONSE_TIMEOUT, responses.next()).await {
                Ok(response) => break response?,
                Err(_) if sent.load(Ordering::Relaxed) == received => waited = false,
                Err(_) if !waited => waited = true,
                Err(_) => break Err(Status::deadline_exceeded("timed out waiting for an append response")),
            }
        };
        match response.map_err(status).and_then(|bytes| wire::decode_append_response(bytes).map_err(malformed)) {
            Ok(Ok(matched)) => Some((Ok(Ok(matched)), Some((responses, sent, received + 1)))),
            Ok(rejected) => Some((Ok(rejected), None)),
            Err(error) => Some((Err(error), None)),
        }
    })
}
