//! Tests that a node's gRPC calls are in the audit log, with the certificate that made them.

use futures::StreamExt as _;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use rpc::pki::inspect;
use serde_json::{Value, json};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_and_its_writes_are_audited_with_the_id_of_the_certificate() {
    let dir = tempfile::tempdir().expect("tempdir");
    let path = dir.path().join("audit.log");
    let one =
        start_first_master_with(|config| config.cluster_settings.set("audit-log-path", &path.to_string_lossy())).await;
    one.wait_for_leader().await;

    let pki = PkiDir::new(&one.config.data_dir);
    let bundles = pki.bundles().expect("bundles");
    let credential = pki.credential("node").expect("a pair");
    let Ok(Some(rpc::AuthenticatedCertIdentity::Node { uid, .. })) =
        inspect::identity_of_pem(&credential.certificate_pem, &bundles)
    else {
        panic!("not a node's certificate");
    };
    let certificate = tls::ReloadableCertificate::new(&credential, "node").expect("a pair");
    let tls = tls::api_client(&bundles.client, Some(&certificate)).expect("a client");
    let masters = rpc::client::FailoverClient::new(vec![one.addresses.api.to_string()], tls);
    let mut client = pb::node_session_client::NodeSessionClient::new(connect_with_retries(&masters).await);

    let hello = pb::Hello { node: "node-1".into(), uid, wire_version: rpc::version::WIRE, ..Default::default() };
    let status = pb::write::Write::NodeStatus(json!({"metadata": {"labels": {"disk": "ssd"}}}).to_string().into());
    let messages = [Up::Hello(hello), Up::Write(pb::Write { id: 1, write: Some(status) })];
    let messages = messages.map(|message| pb::NodeMessage { message: Some(message) });
    let written = async {
        // The Node is created as soon as the first master has initialized the cluster.
        let mut down = loop {
            match client.session(futures::stream::iter(messages.clone()).chain(futures::stream::pending())).await {
                Ok(down) => break down.into_inner(),
                Err(_) => tokio::task::yield_now().await,
            }
        };
        while !matches!(down.message().await.expect("open").expect("open").message, Some(Down::WriteResult(_))) {}
    };
    tokio::time::timeout(TIMEOUT, written).await.expect("written in time");
    one.stop().await;

    let leaf = &inspect::certificates(&credential.certificate_pem, "node").expect("a certificate")[0];
    let id = format!("X509SHA256={}", rpc::pki::fingerprint(leaf));
    let log = std::fs::read_to_string(path).expect("the audit log");
    let mut events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    events.retain(|event| event["requestURI"] == "/hactl.v1.NodeSession/Session");
    for event in &events {
        assert_eq!(event["user"]["username"], "system:node:node-1");
        assert_eq!(event["user"]["extra"], json!({"authentication.kubernetes.io/credential-id": [id]}));
        assert_eq!(event["sourceIPs"], json!(["127.0.0.1"]));
    }
    let node = json!({"resource": "nodes", "apiVersion": "v1", "name": "node-1", "subresource": "status"});
    assert!(events.iter().any(|event| event["stage"] == "ResponseStarted"), "{log}");
    assert!(events.iter().any(|event| event["objectRef"] == node && event["responseStatus"]["code"] == 200), "{log}");
}
