//! Consensus' calls to other members, over gRPC: one connection per kind of traffic.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use consensus::transport::{Change, Proposed};
use consensus::{Chunk, Member, PeerTransport};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use rpc::channel::NeverConnected;
use rpc::pb::{self, membership_request};
use rpc::peer::{Client, Lane, PeerClients};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use crate::addresses::Addresses;

/// Far above a vote on a slow link, so that it is openraft's own limits that end a call; only a hung connection meets these.
const BEAT_LIMIT: Duration = Duration::from_secs(5);
const CALL_LIMIT: Duration = Duration::from_secs(30);

/// [`PeerTransport`] over [`PeerClients`].
pub struct Wire {
    peers: PeerClients,
    /// Overrides the address of a call. openraft keeps replicating to the address that a member had when the term began.
    current: Option<Addresses>,
    /// The heartbeat stream to each member, by its id and address.
    beats: Mutex<BTreeMap<(u64, String), Slot>>,
}

/// Holds an idle stream. A heartbeat that finds none, because the one before failed or is still under way, opens another.
type Slot = Arc<Mutex<Option<Beats>>>;

struct Beats {
    requests: mpsc::Sender<pb::RaftMessage>,
    answers: Streaming<pb::RaftMessage>,
}

impl Wire {
    pub fn new(peers: PeerClients) -> Self {
        Self { peers, current: None, beats: Mutex::default() }
    }

    /// Like [`Self::new`], but calls the members in `current` at the addresses that they have there.
    pub fn following(peers: PeerClients, current: Addresses) -> Self {
        Self { current: Some(current), ..Self::new(peers) }
    }

    /// An error whose reason may be that the cluster went on without us.
    fn noted(&self, status: Status) -> Status {
        self.peers.refused(&status);
        plain(status)
    }

    fn client(&self, to: &Member, lane: Lane) -> Client {
        let current = self.current.as_ref().and_then(|current| current.member(Some(to.id)));
        self.peers.client(to.id, current.as_ref().map_or(&to.peer_address, |member| &member.peer_address), lane)
    }

    fn beats(&self, to: &Member) -> Slot {
        let mut beats = self.beats.lock().unwrap_or_else(PoisonError::into_inner);
        beats.retain(|(id, address), _| *id != to.id || *address == to.peer_address);
        beats.entry((to.id, to.peer_address.clone())).or_default().clone()
    }

    /// Opens a stream. The first heartbeat travels with the call, so that it takes one round trip like every other.
    async fn open_beats(&self, to: &Member, first: Bytes) -> Result<Beats, Status> {
        let (requests, sent) = mpsc::channel(1);
        requests.try_send(raft_message(first)).map_err(|error| Status::internal(error.to_string()))?;
        let answers = self.client(to, Lane::Beat).heartbeats(ReceiverStream::new(sent)).await;
        let answers = answers.map_err(|status| self.noted(status))?;
        Ok(Beats { requests, answers: answers.into_inner() })
    }
}

fn limited<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// A call that failed before it reached anyone certainly changed nothing.
fn plain(status: Status) -> Status {
    if NeverConnected::is_behind(&status) { Status::failed_precondition(status.message().to_owned()) } else { status }
}

#[async_trait::async_trait]
impl PeerTransport for Wire {
    async fn vote(&self, to: &Member, body: Bytes) -> Result<Bytes, Status> {
        let answer = self.client(to, Lane::Beat).vote(limited(pb::RaftMessage { body }, BEAT_LIMIT)).await;
        let answer = answer.map_err(|status| self.noted(status))?;
        self.peers.note_heard(to.id);
        Ok(answer.into_inner().body)
    }

    async fn heartbeat(&self, to: &Member, body: Bytes) -> Result<Bytes, Status> {
        let slot = self.beats(to);
        let idle = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        let ended = || Status::unavailable("the heartbeat stream ended");
        let mut beats = match idle {
            Some(beats) => {
                beats.requests.send(raft_message(body)).await.map_err(|_| ended())?;
                beats
            }
            None => self.open_beats(to, body).await?,
        };
        let answer = beats.answers.message().await?.ok_or_else(ended)?;
        *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(beats);
        self.peers.note_heard(to.id);
        Ok(answer.body)
    }

    async fn append(
        &self,
        to: &Member,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let requests = Messages(requests.map(raft_message).boxed());
        let answers = self.client(to, Lane::Append).append(requests).await.map_err(plain)?.into_inner();
        Ok(answers.map(|answer| answer.map(|message| message.body)).boxed())
    }

    async fn snapshot(&self, to: &Member, chunks: BoxStream<'static, Chunk>) -> Result<Bytes, Status> {
        let chunks = Messages(chunks.map(snapshot_chunk).boxed());
        let answer = self.client(to, Lane::Snapshot).snapshot(chunks).await;
        Ok(answer.map_err(plain)?.into_inner().body)
    }

    async fn fetch_snapshot(
        &self,
        to: &Member,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<Chunk, Status>>, Status> {
        let answer = self.client(to, Lane::Snapshot).fetch_snapshot(raft_message(body)).await;
        let chunks = answer.map_err(|status| self.noted(status))?.into_inner();
        Ok(chunks.map(|answer| answer.map(chunk)).boxed())
    }

    async fn transfer_leader(&self, to: &Member, body: Bytes) -> Result<Bytes, Status> {
        let answer = self.client(to, Lane::Beat).transfer_leader(limited(pb::RaftMessage { body }, BEAT_LIMIT)).await;
        Ok(answer.map_err(plain)?.into_inner().body)
    }

    async fn propose(&self, to: &Member, commands: Vec<Bytes>) -> Result<Proposed, Status> {
        let request = limited(pb::ProposeRequest { commands }, CALL_LIMIT);
        let answer = self.client(to, Lane::General).propose(request).await.map_err(plain)?.into_inner();
        Ok(Proposed { outcomes: answer.outcomes, index: answer.index })
    }

    async fn read_index(&self, to: &Member) -> Result<u64, Status> {
        let request = limited(pb::ReadIndexRequest {}, CALL_LIMIT);
        Ok(self.client(to, Lane::General).read_index(request).await.map_err(plain)?.into_inner().index)
    }

    async fn change_membership(&self, to: &Member, change: Change) -> Result<(), Status> {
        let request = limited(change_request(change), CALL_LIMIT);
        self.client(to, Lane::General).change_membership(request).await.map_err(plain)?;
        Ok(())
    }
}

/// A stream that names no lifetime, which the compiler needs to see that the calls' futures can be sent.
struct Messages<T>(BoxStream<'static, T>);

impl<T> Stream for Messages<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(cx)
    }
}

fn raft_message(body: Bytes) -> pb::RaftMessage {
    pb::RaftMessage { body }
}

/// As it crosses the wire.
pub fn snapshot_chunk(chunk: Chunk) -> pb::SnapshotChunk {
    pb::SnapshotChunk {
        header: chunk.header,
        file: chunk.file,
        offset: chunk.offset,
        data: chunk.data,
        crc32: chunk.crc32,
        last: chunk.last,
    }
}

pub fn chunk(chunk: pb::SnapshotChunk) -> Chunk {
    Chunk {
        header: chunk.header,
        file: chunk.file,
        offset: chunk.offset,
        data: chunk.data,
        crc32: chunk.crc32,
        last: chunk.last,
    }
}

/// As it crosses the wire.
pub fn change_request(change: Change) -> pb::MembershipRequest {
    let change = match change {
        Change::AddLearner(member) => membership_request::Change::AddLearner(info(&member)),
        Change::Promote(id) => membership_request::Change::Promote(id),
        Change::Remove(id) => membership_request::Change::Remove(id),
        Change::Transfer(id) => membership_request::Change::Transfer(id),
    };
    pb::MembershipRequest { change: Some(change) }
}

pub fn info(member: &Member) -> pb::MemberInfo {
    pb::MemberInfo {
        id: member.id,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        api_address: member.api_address.clone(),
    }
}

pub fn member(info: pb::MemberInfo) -> Member {
    Member { id: info.id, name: info.name, peer_address: info.peer_address, api_address: info.api_address }
}
