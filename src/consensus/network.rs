//! openraft's network over a [`PeerTransport`]: which call and which connection each message takes.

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
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use tonic::Status;

use crate::clock::REAL_TIME;
use crate::room::Room;
use crate::snapshot::{self, Snapshot, SnapshotData};
use crate::timers::{Candidacy, RESPONSE_TIMEOUT, Timers};
use crate::transport::PeerTransport;
use crate::types::{Member, Types, Vote};
use crate::wire::{self, Malformed};

/// A stream on which a request waits this long (up to twice) without any answer is given up: the follower's disk may
/// be slow, but not that slow.
const APPEND_SILENCE: Duration = Duration::from_secs(5);

pub struct Network {
    pub transport: Arc<dyn PeerTransport>,
    pub room: Arc<Room>,
    pub timers: Arc<Timers>,
    pub config: Arc<openraft::Config>,
}

/// Calls to one member.
pub struct Connection {
    transport: Arc<dyn PeerTransport>,
    room: Arc<Room>,
    timers: Arc<Timers>,
    config: Arc<openraft::Config>,
    to: Member,
    heartbeats: bool,
    /// The last stream could not be opened.
    lost: bool,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, _target: u64, node: &Member) -> Connection {
        self.connection(node, false)
    }

    async fn new_heartbeat_client(&mut self, _target: u64, node: &Member) -> Connection {
        self.connection(node, true)
    }
}

impl Network {
    fn connection(&self, to: &Member, heartbeats: bool) -> Connection {
        let (transport, room) = (self.transport.clone(), self.room.clone());
        let (timers, config) = (self.timers.clone(), self.config.clone());
        Connection { transport, room, timers, config, to: to.clone(), heartbeats, lost: false }
    }
}

/// Every failure makes openraft back off: an immediate retry against a member that is gone would be a busy loop.
fn unreachable(error: impl std::fmt::Display) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(error)))
}

fn malformed(error: Malformed) -> RPCError<Types> {
    unreachable(error)
}

fn status(status: Status) -> RPCError<Types> {
    unreachable(format!("{:?}: {}", status.code(), status.message()))
}

/// A call that runs to its end even if openraft's timeout drops it. When a link turns slow, heartbeats therefore still reach
/// the follower, and their late responses are the samples that raise the timers.
struct Uncancellable<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for Uncancellable<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(call) = &mut self.0 else { return Poll::Pending };
        let output = ready!(call.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for Uncancellable<T> {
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

impl Connection {
    /// Makes a call whose duration is a sample of the round trip.
    fn measure(
        &self,
        call: impl Future<Output = Result<Bytes, Status>> + Send + 'static,
    ) -> Uncancellable<Result<Bytes, Status>> {
        let (timers, peer) = (self.timers.clone(), self.to.id);
        let sent = timers.begin_call(peer);
        let measured = async move {
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
            let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
            response.inspect(|_| timers.end_call(peer, sent))
        };
        Uncancellable(Some(measured.boxed()))
    }

    async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RPCError<Types>> {
        match tokio::time::timeout(limit, call).await {
            Ok(outcome) => outcome.map_err(status),
            Err(_) => Err(unreachable(format!("no answer from {} within {limit:?}", self.to.name))),
        }
    }

    /// One line when the member is lost and one when it is back, instead of one per try.
    fn note(&mut self, error: Option<&Status>) {
        match error {
            Some(error) if !self.lost => {
                tracing::warn!(member = self.to.id, name = self.to.name, "cannot be reached: {}", error.message());
            }
            None if self.lost => tracing::info!(member = self.to.id, name = self.to.name, "can be reached again"),
            _ => {}
        }
        self.lost = error.is_some();
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = SnapshotData;

    /// The configured pauses in real time: a slow link is no reason to wait longer for a member that restarts.
    fn backoff(&self) -> Option<Backoff> {
        let clock = self.timers.clock.clone();
        Some(Backoff::new(self.config.build_backoff().map(move |pause| pause * REAL_TIME / clock.scale())))
    }

    /// Only heartbeats come this way, and openraft limits the time of each itself; entries take [`Self::stream_append`].
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let (term, sent) = (request.vote.leader_id.term, tokio::time::Instant::now());
        let body = wire::encode_heartbeat(request, self.timers.round_trip());
        let (transport, to) = (self.transport.clone(), self.to.clone());
        let response = self.measure(async move { transport.heartbeat(&to, body).await }).await.map_err(status)?;
        let response = wire::decode_heartbeat_answer(response).map_err(malformed)?;
        self.room.note(self.to.id, response.full);
        if !matches!(response.answer, Err(StreamAppendError::HigherVote(_))) {
            self.timers.note_grant(self.to.id, term, sent, response.lease);
        }
        Ok(match response.answer {
            Ok(_) => AppendEntriesResponse::Success,
            Err(StreamAppendError::Conflict(_)) => AppendEntriesResponse::Conflict,
            Err(StreamAppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats {
            return openraft::network::stream_append_sequential(self, input, option);
        }
        // The transport polls the requests in a task of its own, and openraft reads its clock for each of them.
        let clock = self.timers.clock.clone();
        let input = futures::stream::poll_fn(move |cx| clock.enter(|| input.poll_next_unpin(cx)));
        async move {
            let sent = Arc::new(AtomicU64::new(0));
            let counter = sent.clone();
            let requests = input.map(move |request| {
                counter.fetch_add(1, Ordering::Relaxed);
                wire::encode_append(request)
            });
            // openraft backs off inside `input`, before its first request: dialling only once there is one keeps a
            // member that is gone from being dialled in a busy loop.
            let mut requests = Box::pin(requests.peekable());
            if requests.as_mut().peek().await.is_none() {
                return Ok(futures::stream::empty().boxed());
            }
            let answers = self.transport.append(&self.to, requests.boxed()).await;
            self.note(answers.as_ref().err());
            Ok(answers_of(answers.map_err(status)?, sent).boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // A vote waits for the peer's disk, so it is no sample. openraft limits its time.
        self.timers.begin_call(self.to.id);
        let response = self.transport.vote(&self.to, wire::encode_vote(&request, false)).await;
        wire::decode_vote_answer(response.map_err(status)?).map_err(malformed)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.timers.note_candidacy(Candidacy::of(&request));
        let (transport, to, body) = (self.transport.clone(), self.to.clone(), wire::encode_vote(&request, true));
        let response = self.measure(async move { transport.vote(&to, body).await }).await;
        wire::decode_vote_answer(response.map_err(status)?).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tracing::info!(to = self.to.name, last = ?snapshot.meta.last_log_id, "sending a snapshot");
        let chunks = snapshot::chunks(snapshot.snapshot, vote).boxed();
        let call = self.within(option.hard_ttl(), self.transport.snapshot(&self.to, chunks));
        tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = call => Ok(wire::decode_snapshot_answer(answer?).map_err(malformed)?),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let call = self.transport.transfer_leader(&self.to, wire::encode_transfer(&request));
        self.within(RESPONSE_TIMEOUT, call).await?;
        Ok(Ok(()))
    }
}

/// The answers of an append stream, ended by silence while requests wait.
fn answers_of(
    answers: BoxStream<'static, Result<Bytes, Status>>,
    sent: Arc<AtomicU64>,
) -> impl Stream<Item = Result<StreamAppendResult<Types>, RPCError<Types>>> + Send + 'static {
    let state = Some((answers, sent, 0u64));
    futures::stream::unfold(state, |state| async move {
        let (mut answers, sent, received) = state?;
        let mut waited = false;
        let answer = loop {
            match tokio::time::timeout(APPEND_SILENCE, answers.next()).await {
                Ok(answer) => break answer?,
                Err(_) if sent.load(Ordering::Relaxed) == received => waited = false,
                Err(_) if !waited => waited = true,
                Err(_) => break Err(Status::deadline_exceeded("the follower answers no appends")),
            }
        };
        match answer.map_err(status).and_then(|bytes| wire::decode_append_answer(bytes).map_err(malformed)) {
            Ok(Ok(matched)) => Some((Ok(Ok(matched)), Some((answers, sent, received + 1)))),
            Ok(refused) => Some((Ok(refused), None)),
            Err(error) => Some((Err(error), None)),
        }
    })
}
