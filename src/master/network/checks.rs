//! Serves `Network.Check`: the facts that a node needs to interpret its own health checks (`proxy::health`).

use std::time::Duration;

use futures::StreamExt as _;
use prost::Message as _;
use rpc::pb;
use tokio::net::TcpStream;

use crate::context::MasterContext;
use crate::grpc::stream_relay::GrpcCrossMasterStreamRelay;
use crate::sessions::CrossMasterStreamRelay as _;

/// Timeout for a response from another node or master. The requesting node's own timeout is longer.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Handles a `Network.Check` request from the node `caller`.
pub async fn check(shared: &MasterContext, caller: &str, request: pb::CheckRequest) -> pb::CheckResponse {
    let mut response = pb::CheckResponse::default();
    if !request.peer.is_empty() {
        response.peer = tokio::time::timeout(TIMEOUT, probe_report(shared, caller, request.peer)).await.ok().flatten();
    }
    if request.live_masters {
        response.live_masters = live_masters(shared).await;
    }
    response.time_ms = shared.now().as_millisecond();
    response
}

/// Fetches a node's probe report through whichever master holds its session. Returns `None` on any failure.
async fn probe_report(shared: &MasterContext, caller: &str, node: String) -> Option<pb::ProbeReport> {
    let open = pb::StreamOpen { node, user: format!("system:node:{caller}"), probe_report: true, ..Default::default() };
    let mut stream = match shared.sessions.open_stream(open.clone()).await {
        Some(opened) => opened.ok()?,
        None => {
            let (peers, addresses) = (shared.peers.clone(), shared.addresses.clone());
            GrpcCrossMasterStreamRelay { member_id: shared.config.member_id, peers, addresses }
                .open(open)
                .await
                .ok()??
        }
    };
    // An older kubelet treats this as a log request and never sets `started`.
    let frame = stream.up.next().await?.ok().filter(|frame| frame.started)?;
    pb::ProbeReport::decode(frame.data).ok()
}

/// Returns the API addresses, as `IP:port`, at which this master can connect to a master.
async fn live_masters(shared: &MasterContext) -> Vec<String> {
    let attempts = shared.members().into_iter().map(|member| async move {
        let stream = tokio::time::timeout(TIMEOUT, TcpStream::connect(&member.api_address)).await.ok()?.ok()?;
        stream.peer_addr().ok().map(|address| address.to_string())
    });
    futures::future::join_all(attempts).await.into_iter().flatten().collect()
}
