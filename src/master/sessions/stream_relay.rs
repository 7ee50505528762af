//! Relays log, exec and port-forward streams to nodes that are connected to another master. All other masters are asked
//! at once, and the one that has the node's session responds. While one is silent, those without the session are asked
//! again, because the nodes of a dead master move to them.
//!
//! **Invariant:** no frame passes through the Raft thread on either side, because a log stream may arrive at full
//! network speed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apiserver::StreamError;
use base::dial;
use futures::{StreamExt, future};
use rpc::pb;
use rpc::peer::{PeerPool, TrafficClass};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::peers::addresses::MasterAddresses;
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
        let others = Vec::from_iter(others);
        // After any error but `NOT_FOUND`, the node may have started the command, which must not run twice.
        let may_have_opened = Vec::from_iter(others.iter().map(|_| AtomicBool::new(false)));
        let attempt = |index: usize| {
            let member = &others[index];
            let may_have_opened = &may_have_opened[index];
            let mut client = self.peers.client(member.id, &member.peer_address, TrafficClass::Relay);
            let first = pb::StreamFrame { open: Some(open.clone()), ..Default::default() };
            async move {
                if may_have_opened.swap(true, Ordering::Relaxed) {
                    return Err(Status::aborted("this master has been asked before"));
                }

                // The request stream ends when `down` is dropped.
                let (down, frames) = mpsc::channel::<Result<pb::StreamFrame, Status>>(MAX_BUFFERED_FRAMES);
                let frames = ReceiverStream::new(frames).filter_map(|frame| future::ready(frame.ok()));
                let response = client.relay(futures::stream::iter([first]).chain(frames)).await;
                if response.as_ref().is_err_and(|status| status.code() == tonic::Code::NotFound) {
                    may_have_opened.store(false, Ordering::Relaxed);
                }
                Ok::<_, Status>(EstablishedStream { up: response?.into_inner().boxed(), down })
            }
        };
        let errors = match dial::first_success_with_retries(others.len(), attempt, |_| Duration::ZERO).await {
            Ok((_, stream)) => return Ok(Some(stream)),
            Err(errors) => errors,
        };

        let mut denied = None;
        let mut timed_out = None;
        let mut overloaded = None;
        for status in errors {
            match status.code() {
                tonic::Code::NotFound => {}
                // The node has a session on that master, but does not accept the stream.
                tonic::Code::DeadlineExceeded => timed_out = Some(status),
                tonic::Code::ResourceExhausted => overloaded = Some(status),
                // Every master is asked, so a denial counts only if no other master opens the stream.
                tonic::Code::PermissionDenied => denied = Some(status),
                _ => tracing::debug!(message = status.message(), "a master did not relay a stream"),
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
