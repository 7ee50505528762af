//! Relays log, exec and port-forward streams to nodes that are connected to another master. All other masters are asked
//! at once, and the one that has the node's session responds.
//!
//! **Invariant:** no frame passes through the Raft thread on either side, because a log stream may arrive at full
//! network speed.

use apiserver::StreamError;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, future};
use rpc::pb;
use rpc::peer::{PeerPool, TrafficClass};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::membership::addresses::MasterAddresses;
use crate::sessions::{EstablishedStream, StreamRelay};

/// Maximum number of relayed stream frames buffered for a slow node.
const MAX_BUFFERED_FRAMES: usize = 16;

/// Opens streams to nodes through the master that holds their session.
pub struct GrpcStreamRelay {
    /// This master's Raft member ID.
    pub member_id: u64,
    /// gRPC clients for the other masters.
    pub peers: PeerPool,
    /// The current masters and their addresses.
    pub addresses: MasterAddresses,
}

#[async_trait::async_trait]
impl StreamRelay for GrpcStreamRelay {
    async fn open(&self, open: pb::StreamOpen) -> Result<Option<EstablishedStream>, StreamError> {
        let others = self.addresses.members().into_iter().filter(|member| member.id != self.member_id);
        let mut attempts: FuturesUnordered<_> = others
            .map(|member| {
                let mut client = self.peers.client(member.id, &member.peer_address, TrafficClass::Relay);
                let first = pb::StreamFrame { open: Some(open.clone()), ..Default::default() };
                async move {
                    // The request stream ends when `down` is dropped.
                    let (down, frames) = mpsc::channel::<Result<pb::StreamFrame, Status>>(MAX_BUFFERED_FRAMES);
                    let frames = ReceiverStream::new(frames).filter_map(|frame| future::ready(frame.ok()));
                    let up = client.relay(futures::stream::iter([first]).chain(frames)).await?;
                    Ok::<_, Status>(EstablishedStream { up: up.into_inner().boxed(), down })
                }
            })
            .collect();
        let mut denied = None;
        let mut timed_out = None;
        let mut overloaded = None;
        while let Some(response) = attempts.next().await {
            match response {
                Ok(stream) => return Ok(Some(stream)),
                Err(status) if status.code() == tonic::Code::NotFound => {}
                // The node has a session on that master, but does not accept the stream.
                Err(status) if status.code() == tonic::Code::DeadlineExceeded => timed_out = Some(status),
                Err(status) if status.code() == tonic::Code::ResourceExhausted => overloaded = Some(status),
                // Every master is asked, so a denial counts only if no other master opens the stream.
                Err(status) if status.code() == tonic::Code::PermissionDenied => denied = Some(status),
                Err(status) => tracing::debug!(message = status.message(), "a master did not relay a stream"),
            }
        }
        if let Some(status) = overloaded {
            return Err(StreamError::Overloaded(status.message().to_owned()));
        }
        match (denied, timed_out) {
            (Some(status), _) => Err(StreamError::Forbidden(status.message().to_owned())),
            (None, Some(status)) => Err(StreamError::Unreachable(status.message().to_owned())),
            (None, None) => Ok(None),
        }
    }
}
