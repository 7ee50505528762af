//! Tests a node that stops sending heartbeats without closing its session, as when its machine loses power.

use http::Method;
use pb::node_message::Message as Up;
use serde_json::{Value, json};

use super::quota::{HeartbeatSession, up};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_stays_unknown_while_its_session_is_still_open() {
    let master = start_first_master().await;
    master.wait_for_leader().await;
    let mut api = master.api().await;
    let mut readiness = async || {
        let (_, node) = api.send(Method::GET, "/api/v1/nodes/node-1", Value::Null).await;
        node["status"]["conditions"][0]["status"].as_str().unwrap_or_default().to_owned()
    };
    let observe = async {
        while readiness().await.is_empty() {}
        // Dropping the rest of the session stops its heartbeats.
        let (sender, mut down) = {
            let session = HeartbeatSession::open(&master).await;
            (session.up, session.down)
        };
        let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let write = pb::Write { id: 1, write: Some(pb::write::Write::NodeStatus(status.to_string().into())) };
        sender.send(up(Up::Write(write))).await.expect("the session is open");
        while readiness().await != "True" {}
        while readiness().await != "Unknown" {}
        tokio::select! {
            () = async { while let Ok(Some(_)) = down.message().await {} } => {}
            () = async { while readiness().await == "Unknown" {} } => panic!("the node became Ready without a heartbeat"),
        }
    };
    tokio::time::timeout(Duration::from_secs(60), observe).await.expect("the session times out");
    master.stop().await;
}
