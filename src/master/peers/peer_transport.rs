//! The gRPC transport for Raft calls to other members, with one connection per kind of traffic.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use consensus::raft::transport::{ForwardedProposalOutcomes, MembershipChange};
use consensus::{PeerTransport, RaftMember, RaftSnapshotChunk};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use rpc::channel::NeverConnectedError;
use rpc::pb::{self, membership_request};
use rpc::peer::{PeerPool, PeerRpcClient, TrafficClass};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use crate::peers::addresses::{MasterAddresses, member_to_proto};

/// Timeout for votes and leadership transfers. It is far above their latency on a slow link, so Raft's own timeouts
/// normally end a call; only a hung connection reaches it.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends Raft messages to the other masters over gRPC.
pub struct GrpcPeerTransport {
    peers: PeerPool,
    /// The members' current addresses, which override the address of a call. openraft keeps replicating to the address
    /// that a member had when the term began.
    current: Option<MasterAddresses>,
    /// The heartbeat stream to each member, keyed by member ID and address.
    heartbeat_streams: Mutex<BTreeMap<(u64, String), HeartbeatStreamSlot>>,
}

/// Holds an idle heartbeat stream. If it is empty, because the previous heartbeat failed or is in flight, the next
/// heartbeat opens a new stream.
type HeartbeatStreamSlot = Arc<Mutex<Option<RaftHeartbeatStream>>>;

struct RaftHeartbeatStream {
    requests: mpsc::Sender<pb::RaftMessage>,
    responses: Streaming<pb::RaftMessage>,
}

impl GrpcPeerTransport {
    /// Creates a transport that calls each member at the address that Raft passes to it.
    pub fn new(peers: PeerPool) -> Self {
        Self { peers, current: None, heartbeat_streams: Mutex::default() }
    }

    /// Creates a transport that calls the members listed in `current` at their addresses in that list.
    pub fn with_current_addresses(peers: PeerPool, current: MasterAddresses) -> Self {
        Self { current: Some(current), ..Self::new(peers) }
    }

    /// Checks a failed call for evidence of a higher epoch, and converts its status for Raft.
    fn observe_error(&self, status: Status) -> Status {
        self.peers.record_rejection(&status);
        classify_error(status)
    }

    fn client(&self, to: &RaftMember, lane: TrafficClass) -> PeerRpcClient {
        let current = self.current.as_ref().and_then(|current| current.member(Some(to.id)));
        self.peers.client(to.id, current.as_ref().map_or(&to.peer_address, |member| &member.peer_address), lane)
    }

    fn heartbeat_slot(&self, to: &RaftMember) -> HeartbeatStreamSlot {
        let mut stream = self.heartbeat_streams.lock();
        stream.retain(|(id, address), _| *id != to.id || *address == to.peer_address);
        stream.entry((to.id, to.peer_address.clone())).or_default().clone()
    }

    /// Opens a heartbeat stream. The first heartbeat is sent with the call, so it takes one round trip like every
    /// other.
    async fn open_heartbeat_stream(&self, to: &RaftMember, first: Bytes) -> Result<RaftHeartbeatStream, Status> {
        let (requests, sent) = mpsc::channel(1);
        requests.try_send(raft_message(first)).map_err(|error| Status::internal(error.to_string()))?;
        let responses = self.client(to, TrafficClass::Heartbeat).heartbeats(ReceiverStream::new(sent)).await;
        let responses = responses.map_err(|status| self.observe_error(status))?;
        Ok(RaftHeartbeatStream { requests, responses: responses.into_inner() })
    }
}

fn with_timeout<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// Maps a failure to connect to `FailedPrecondition`, which tells the caller that the call certainly had no effect.
fn classify_error(status: Status) -> Status {
    if NeverConnectedError::is_cause_of(&status) {
        Status::failed_precondition(status.message().to_owned())
    } else {
        status
    }
}

#[async_trait::async_trait]
impl PeerTransport for GrpcPeerTransport {
    async fn vote(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        let response =
            self.client(to, TrafficClass::Heartbeat).vote(with_timeout(pb::RaftMessage { body }, VOTE_TIMEOUT)).await;
        let response = response.map_err(|status| self.observe_error(status))?;
        self.peers.record_contact(to.id);
        Ok(response.into_inner().body)
    }

    async fn heartbeat(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        let slot = self.heartbeat_slot(to);
        let idle = slot.lock().take();
        let ended = || Status::unavailable("the heartbeat stream ended");
        let mut stream = match idle {
            Some(stream) => {
                stream.requests.send(raft_message(body)).await.map_err(|_| ended())?;
                stream
            }
            None => self.open_heartbeat_stream(to, body).await?,
        };
        let response = stream.responses.message().await?.ok_or_else(ended)?;
        *slot.lock() = Some(stream);
        self.peers.record_contact(to.id);
        Ok(response.body)
    }

    async fn append(
        &self,
        to: &RaftMember,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let requests = GrpcRequestStream(requests.map(raft_message).boxed());
        let responses =
            self.client(to, TrafficClass::Append).append(requests).await.map_err(classify_error)?.into_inner();
        Ok(responses.map(|response| response.map(|message| message.body)).boxed())
    }

    async fn snapshot(&self, to: &RaftMember, chunks: BoxStream<'static, RaftSnapshotChunk>) -> Result<Bytes, Status> {
        let chunks = GrpcRequestStream(chunks.map(chunk_to_proto).boxed());
        let response = self.client(to, TrafficClass::Snapshot).snapshot(chunks).await;
        Ok(response.map_err(classify_error)?.into_inner().body)
    }

    async fn fetch_snapshot(
        &self,
        to: &RaftMember,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<RaftSnapshotChunk, Status>>, Status> {
        let response = self.client(to, TrafficClass::Snapshot).fetch_snapshot(raft_message(body)).await;
        let chunks = response.map_err(|status| self.observe_error(status))?.into_inner();
        Ok(chunks.map(|response| response.map(chunk_from_proto)).boxed())
    }

    async fn transfer_leader(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        let response = self
            .client(to, TrafficClass::Heartbeat)
            .transfer_leader(with_timeout(pb::RaftMessage { body }, VOTE_TIMEOUT))
            .await;
        Ok(response.map_err(classify_error)?.into_inner().body)
    }

    async fn propose(&self, to: &RaftMember, commands: Vec<Bytes>) -> Result<ForwardedProposalOutcomes, Status> {
        let request = with_timeout(pb::ProposeRequest { commands }, CALL_TIMEOUT);
        let response =
            self.client(to, TrafficClass::General).propose(request).await.map_err(classify_error)?.into_inner();
        Ok(ForwardedProposalOutcomes { outcomes: response.outcomes, index: response.index })
    }

    async fn read_index(&self, to: &RaftMember) -> Result<u64, Status> {
        let request = with_timeout(pb::ReadIndexRequest {}, CALL_TIMEOUT);
        Ok(self.client(to, TrafficClass::General).read_index(request).await.map_err(classify_error)?.into_inner().index)
    }

    async fn echo(&self, to: &RaftMember, body: Bytes) -> Result<(), Status> {
        let request = with_timeout(raft_message(body), CALL_TIMEOUT);
        match self.client(to, TrafficClass::Echo).echo(request).await {
            Ok(_) => Ok(()),
            // A member that does not know the call gives no evidence against the path.
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(()),
            Err(status) => Err(classify_error(status)),
        }
    }

    async fn change_membership(&self, to: &RaftMember, change: MembershipChange) -> Result<(), Status> {
        let request = with_timeout(change_request(change), CALL_TIMEOUT);
        self.client(to, TrafficClass::General).change_membership(request).await.map_err(classify_error)?;
        Ok(())
    }
}

/// Wraps a boxed stream in a type without a lifetime, so that the compiler can prove that the calls' futures are
/// `Send`.
struct GrpcRequestStream<T>(BoxStream<'static, T>);

impl<T> Stream for GrpcRequestStream<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(cx)
    }
}

fn raft_message(body: Bytes) -> pb::RaftMessage {
    pb::RaftMessage { body }
}

/// Converts a Raft snapshot chunk to its protobuf message.
pub fn chunk_to_proto(chunk: RaftSnapshotChunk) -> pb::SnapshotChunk {
    pb::SnapshotChunk {
        header: chunk.header,
        file: chunk.file,
        offset: chunk.offset,
        data: chunk.data,
        crc32: chunk.crc32,
        last: chunk.last,
    }
}

/// Converts a protobuf message to a Raft snapshot chunk.
pub fn chunk_from_proto(chunk: pb::SnapshotChunk) -> RaftSnapshotChunk {
    RaftSnapshotChunk {
        header: chunk.header,
        file: chunk.file,
        offset: chunk.offset,
        data: chunk.data,
        crc32: chunk.crc32,
        last: chunk.last,
    }
}

/// Converts a Raft membership change to its protobuf request.
pub fn change_request(change: MembershipChange) -> pb::MembershipRequest {
    let change = match change {
        MembershipChange::AddLearner(member) => membership_request::Change::AddLearner(member_to_proto(&member)),
        MembershipChange::Promote(id) => membership_request::Change::Promote(id),
        MembershipChange::Remove(id) => membership_request::Change::Remove(id),
        MembershipChange::Transfer(id) => membership_request::Change::Transfer(id),
    };
    pb::MembershipRequest { change: Some(change) }
}
