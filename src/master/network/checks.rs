//! Serves `Network.Check`: the facts that a node needs to interpret its own health checks (`proxy::health`).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use prost::Message as _;
use rpc::clock::ClockOffset;
use rpc::pb;
use tokio::net::TcpStream;

use crate::clock::Clocks;
use crate::peers::members::Members;
use crate::sessions::stream_relay::GrpcStreamRelay;
use crate::sessions::{SessionManager, StreamRelay as _};

/// Timeout for a response from another node or master. The requesting node's own timeout is longer.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Asks other nodes and masters on behalf of a node.
pub struct Checker {
    pub clocks: Clocks,
    pub members: Members,
    pub sessions: SessionManager,
    pub relay: Arc<GrpcStreamRelay>,
}

impl Checker {
    /// Handles a `Network.Check` request from the node `caller`.
    pub async fn check(&self, caller: &str, request: pb::CheckRequest) -> pb::CheckResponse {
        self.clocks.record_node(caller, ClockOffset(request.clock_offset_ms));

        let mut response = pb::CheckResponse::default();
        if !request.peer.is_empty() {
            response.peer = tokio::time::timeout(TIMEOUT, self.probe_report(caller, request.peer)).await.ok().flatten();
        }
        if request.live_masters {
            response.live_masters = self.live_masters().await;
        }
        response.time_ms = self.clocks.now().as_millisecond();
        response
    }

    /// Fetches a node's probe report through whichever master holds its session. Returns `None` on any failure.
    async fn probe_report(&self, caller: &str, node: String) -> Option<pb::ProbeReport> {
        let open =
            pb::StreamOpen { node, user: format!("system:node:{caller}"), probe_report: true, ..Default::default() };
        let mut stream = match self.sessions.open_stream(open.clone()).await {
            Some(opened) => opened.ok()?,
            None => self.relay.open(open).await.ok()??,
        };
        let frame = stream.up.next().await?.ok().filter(|frame| frame.started)?;
        pb::ProbeReport::decode(frame.data).ok()
    }

    /// Returns the API addresses, as `IP:port`, at which this master can connect to a master.
    async fn live_masters(&self) -> Vec<String> {
        let attempts = self.members.current().into_iter().map(|member| async move {
            let stream = tokio::time::timeout(TIMEOUT, TcpStream::connect(&member.api_address)).await.ok()?.ok()?;
            stream.peer_addr().ok().map(|address| address.to_string())
        });
        futures::future::join_all(attempts).await.into_iter().flatten().collect()
    }
}
