//! Checks of the calls to a machine's agent, for tests that have started a master.

use std::sync::Arc;

use futures::StreamExt;
use rpc::pb;
use rpc::peer::{PeerPool, TrafficClass};
use rpc::pki::{PeerSubject, PkiDir, files};
use rpc::tls::{self, ReloadableCertificate};
use rpc::transport::TcpTransport;
use tonic::Code;

use super::{RunningTestMaster, TIMEOUT, connect_with_retries};

fn call(node: &str) -> impl futures::Stream<Item = pb::StreamFrame> + use<> {
    let operation = Some(pb::machine_request::Operation::Describe(pb::DescribeMachineRequest::default()));
    let open = pb::StreamOpen {
        node: node.into(),
        user: "admin".into(),
        groups: vec![control::auth::authorizer::MASTERS_GROUP.into()],
        machine: Some(Box::new(pb::MachineRequest { operation })),
        ..Default::default()
    };
    futures::stream::iter([pb::StreamFrame { open: Some(open), ..Default::default() }])
}

/// Checks that a master reaches the agent, and that a node, an administrator and a relayed API request do not.
pub async fn only_a_master_calls_an_agent(master: &RunningTestMaster) {
    let dir = PkiDir::new(&master.config.data_dir);
    let peer_client = |credential: &str| {
        let certificate = ReloadableCertificate::new(&dir.credential(credential).expect("pair"), "test").expect("pair");
        let tls = tls::peer_client(&certificate, &dir.bundles().expect("bundles")).expect("client");
        let me = PeerSubject { cluster_id: master.config.cluster_id.clone(), epoch: 1, member: 1 };
        let pool = PeerPool::new(Arc::new(TcpTransport), tls, me);
        pool.client(1, &master.addresses.peer.to_string(), TrafficClass::Relay)
    };

    let mut peer = peer_client(files::PEER);
    // A handshake on a loaded machine can exceed the client's timeout.
    let called = async {
        loop {
            if let Ok(frames) = peer.call_machine(call("")).await {
                return frames.into_inner().next().await;
            }
            tokio::task::yield_now().await;
        }
    };
    let frame = tokio::time::timeout(TIMEOUT, called).await.expect("in time").expect("a frame").expect("no error");
    assert!(frame.eof && frame.machine.is_some(), "{frame:?}");
    assert_eq!(peer.call_machine(call("no-such-node")).await.expect_err("no session").code(), Code::NotFound);
    assert_eq!(peer.relay(call("node-1")).await.expect_err("for API requests").code(), Code::PermissionDenied);

    peer_client("node").call_machine(call("")).await.expect_err("the peer port is for masters");
    let api = rpc::client::FailoverClient::new(vec![master.addresses.api.to_string()], master.admin_tls());
    let mut admin = pb::peer_client::PeerClient::new(connect_with_retries(&api).await);
    assert_eq!(admin.call_machine(call("")).await.expect_err("not on the API port").code(), Code::Unimplemented);
}
