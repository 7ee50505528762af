//! Tests that a master stops for good when it learns of a later epoch.

use rpc::AuthenticatedCertIdentity;
use rpc::peer::{PeerPool, TrafficClass};
use rpc::pki::{PeerSubject, files, inspect};

use super::*;

const LATER_EPOCH: u64 = 99;

impl RunningTestMaster {
    fn dir(&self) -> PkiDir {
        PkiDir::new(&self.config.data_dir)
    }

    /// Issues the peer credential of a master in a later epoch of this cluster.
    fn later_epoch_credential(&self) -> (PeerSubject, rpc::pki::CertifiedKeyPem) {
        let issuers = self.dir().authorities().expect("issuers");
        let name = PeerSubject { cluster_id: self.config.cluster_id.clone(), epoch: LATER_EPOCH, member: 7 };
        let credential =
            crate::pki::local_certificates::issue_peer(&issuers, &name, &CertificateLifetimes::default(), unix_now())
                .expect("signed");
        (name, credential)
    }

    /// Opens a session as this master's node with a modified Hello, and returns the master's response.
    async fn hello(
        &self,
        change: impl FnOnce(&mut pb::Hello),
    ) -> Result<tonic::Streaming<pb::MasterMessage>, tonic::Status> {
        let dir = self.dir();
        let bundles = self.dir().bundles().expect("bundles");
        let node = dir.credential(files::NODE).expect("pair");
        let uid = match inspect::identity_of_pem(&node.certificate_pem, &bundles) {
            Ok(Some(AuthenticatedCertIdentity::Node { uid, .. })) => uid,
            other => panic!("{other:?}"),
        };
        let certificate = tls::ReloadableCertificate::new(&node, "node").expect("pair");
        let tls = tls::api_client(&bundles.client, Some(&certificate)).expect("client");
        let masters = rpc::client::FailoverClient::new(vec![self.addresses.api.to_string()], tls);
        let channel = connect_with_retries(&masters).await;
        let mut hello = pb::Hello {
            node: "node-1".into(),
            uid,
            node_json: "{}".into(),
            wire_version: rpc::version::WIRE,
            ..Default::default()
        };
        change(&mut hello);
        let hello = pb::NodeMessage { message: Some(pb::node_message::Message::Hello(hello)) };
        let up = futures::StreamExt::chain(futures::stream::iter([hello]), futures::stream::pending());
        pb::node_session_client::NodeSessionClient::new(channel).session(up).await.map(tonic::Response::into_inner)
    }

    /// Waits until this master's Node is registered.
    async fn wait_for_node(&self) {
        let registered = async {
            while self.get("/api/v1/nodes/node-1").await != StatusCode::OK {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, registered).await.expect("in time");
    }

    /// Asserts that the master stops by itself with an explanation, and does not start again.
    async fn assert_fenced(self) {
        let ended = tokio::time::timeout(TIMEOUT, self.task).await.expect("it ends").expect("no panic");
        for reason in [ended, crate::run(self.config.clone(), CancellationToken::new()).await] {
            let reason = reason.expect_err("overtaken").to_string();
            assert!(reason.contains(&format!("moved to epoch {LATER_EPOCH} without this member")), "{reason}");
            assert!(reason.contains("hactl cluster replace"), "the cure: {reason}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_proves_a_later_epoch_fences_the_master() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    one.wait_for_node().await;
    // A claim without a valid proof fences no master, because any node could make it.
    let own = one.dir().credential(files::NODE).expect("pair").certificate_pem;
    for proof in [String::new(), "nonsense".to_owned(), own] {
        let rejected = one.hello(|hello| (hello.epoch, hello.epoch_proof) = (LATER_EPOCH, proof.into())).await;
        assert_eq!(rejected.expect_err("a later epoch").code(), tonic::Code::FailedPrecondition);
        assert_eq!(one.get("/livez").await, StatusCode::OK);
    }
    let (_, proof) = one.later_epoch_credential();
    let _ = one.hello(|hello| hello.epoch_proof = proof.certificate_pem.into()).await;
    one.assert_fenced().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_call_from_a_later_epoch_fences_the_master() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let (name, credential) = one.later_epoch_credential();
    let certificate = tls::ReloadableCertificate::new(&credential, "peer").expect("pair");
    let tls = tls::peer_client(&certificate, &one.dir().bundles().expect("bundles")).expect("client");
    let peers = PeerPool::new(std::sync::Arc::new(TcpTransport), tls, name);
    let mut client = peers.client(one.config.member_id, &one.addresses.peer.to_string(), TrafficClass::General);
    let rejected = client.member_status(pb::MemberStatusRequest::default()).await.expect_err("of another epoch");
    assert_eq!(rejected.code(), tonic::Code::PermissionDenied, "{rejected}");
    one.assert_fenced().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_from_an_earlier_epoch_learn_the_current_one() {
    const NOW: u64 = 5;
    let one = start_first_master_with(|config| {
        config.epoch = NOW;
        // The master issues another, for this epoch.
        std::fs::remove_file(config.data_dir.join("pki/peer.pem")).expect("removed");
    })
    .await;
    one.wait_for_leader().await;
    one.wait_for_node().await;

    // A master of an earlier epoch is rejected and learns the current epoch, which fences it.
    let issuers = one.dir().authorities().expect("issuers");
    let name = PeerSubject { cluster_id: one.config.cluster_id.clone(), epoch: NOW - 1, member: 7 };
    let credential =
        crate::pki::local_certificates::issue_peer(&issuers, &name, &CertificateLifetimes::default(), unix_now())
            .expect("signed");
    let certificate = tls::ReloadableCertificate::new(&credential, "peer").expect("pair");
    let tls = tls::peer_client(&certificate, &one.dir().bundles().expect("bundles")).expect("client");
    let peers = PeerPool::new(std::sync::Arc::new(TcpTransport), tls, name);
    let mut client = peers.client(one.config.member_id, &one.addresses.peer.to_string(), TrafficClass::General);
    let rejected = client.member_status(pb::MemberStatusRequest::default()).await.expect_err("of another epoch");
    assert_eq!(rejected.code(), tonic::Code::PermissionDenied, "{rejected}");
    peers.record_rejection(&rejected);
    assert_eq!(*peers.highest_epoch().borrow(), NOW);
    // It cannot propose changes either.
    let propose = pb::ProposeRequest { commands: Vec::new() };
    assert_eq!(client.propose(propose).await.expect_err("refused").code(), tonic::Code::PermissionDenied);

    // A node of an earlier epoch is accepted and told the current one.
    let mut down = one.hello(|hello| hello.epoch = NOW - 1).await.expect("let in");
    let welcome = loop {
        if let Some(pb::master_message::Message::Welcome(welcome)) =
            down.message().await.expect("open").expect("open").message
        {
            break welcome;
        }
    };
    assert_eq!(welcome.epoch, NOW);
    let proof = std::str::from_utf8(&welcome.epoch_proof).expect("PEM");
    let proven = inspect::identity_of_pem(proof, &one.dir().bundles().expect("bundles"));
    assert!(matches!(proven, Ok(Some(AuthenticatedCertIdentity::Peer { epoch: NOW, .. }))), "{proven:?}");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_rejects_a_join_from_a_later_epoch() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let ask = pb::CreateTokenRequest { master: false, node: true, ttl_seconds: 60, ..Default::default() };
    let token = one.cluster_client().await.create_token(ask).await.expect("a token").into_inner().token;
    let data = tempfile::tempdir().expect("tempdir");
    let mut options = ClusterJoinOptions {
        data_dir: data.path().to_owned(),
        address: one.addresses.api.to_string(),
        token,
        master: None,
        node: Some("comes-later".into()),
        version: String::new(),
        nonce: "n".into(),
        replaces: None,
        epoch: LATER_EPOCH,
    };
    let rejected = join(&options).await.expect_err("refused").to_string();
    assert!(rejected.contains(&format!("moved to epoch {LATER_EPOCH}")), "{rejected}");
    assert_eq!(one.get("/api/v1/nodes/comes-later").await, StatusCode::NOT_FOUND);
    assert_eq!(std::fs::read_dir(data.path()).expect("a dir").count(), 0, "nothing is left");
    // A machine that knows the master's own epoch may join.
    options.epoch = one.config.epoch;
    assert_eq!(join(&options).await.expect("joins").epoch, one.config.epoch);
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_incompatible_wire_version_is_rejected_with_advice() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    one.wait_for_node().await;
    let rejected = one.hello(|hello| (hello.wire_version, hello.wire_needs) = (9, 9)).await.expect_err("too new");
    assert_eq!(rejected.code(), tonic::Code::FailedPrecondition);
    assert!(rejected.message().contains("install the newer hactl here"), "{rejected}");
    one.stop().await;
}
