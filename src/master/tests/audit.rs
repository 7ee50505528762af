//! Tests that the audit log shows the issue and the use of certificates, also of rejected ones.

use apiserver::filters::audit::ISSUED_CREDENTIAL_ID;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use http::Method;
use objects::meta;
use rpc::pb::master_message::Message as Down;
use rpc::pb::node_message::Message as Up;
use rpc::pki::{authority, inspect};
use serde_json::{Value, json};

use super::*;

fn read_events(path: &std::path::Path) -> Vec<Value> {
    let log = std::fs::read_to_string(path).expect("the audit log");
    log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn credential_id(pem: &str) -> String {
    let leaf = &inspect::certificates(pem, "the certificate").expect("a certificate")[0];
    format!("X509SHA256={}", rpc::pki::fingerprint(leaf))
}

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

    let id = credential_id(&credential.certificate_pem);
    let mut events = read_events(&path);
    events.retain(|event| event["requestURI"] == "/hactl.v1.NodeSession/Session");
    for event in &events {
        assert_eq!(event["user"]["username"], "system:node:node-1");
        assert_eq!(event["user"]["extra"], json!({"authentication.kubernetes.io/credential-id": [id]}));
        assert_eq!(event["sourceIPs"], json!(["127.0.0.1"]));
    }
    let node = json!({"resource": "nodes", "apiVersion": "v1", "name": "node-1", "subresource": "status"});
    assert!(events.iter().any(|event| event["stage"] == "ResponseStarted"), "{events:?}");
    assert!(
        events.iter().any(|event| event["objectRef"] == node && event["responseStatus"]["code"] == 200),
        "{events:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_with_the_certificate_of_a_deleted_node_are_audited_at_a_limited_rate() {
    let dir = tempfile::tempdir().expect("tempdir");
    let path = dir.path().join("audit.log");
    let one =
        start_first_master_with(|config| config.cluster_settings.set("audit-log-path", &path.to_string_lossy())).await;
    one.wait_for_leader().await;
    let initialized = async {
        while one.get("/api/v1/nodes/node-1").await != StatusCode::OK {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, initialized).await.expect("a Node in time");

    let authorities = PkiDir::new(&one.config.data_dir).authorities().expect("authorities");
    let (key_pem, request) = authority::signing_request().expect("a request");
    let subject =
        authority::NodeSubject { cluster_id: one.config.cluster_id.clone(), name: "gone".into(), uid: "gone".into() };
    let certificate_pem = authorities.issue_node(&request, &subject, TIMEOUT * 60, unix_now()).expect("issued");
    let id = credential_id(&certificate_pem);
    let credential = rpc::pki::CertifiedKeyPem { certificate_pem, key_pem };
    let certificate = tls::ReloadableCertificate::new(&credential, "node").expect("a pair");
    let tls = tls::api_client(&authorities.bundles().client, Some(&certificate)).expect("a client");

    assert_eq!(one.get_as(tls.clone(), "/api/v1/secrets").await, StatusCode::UNAUTHORIZED);
    let masters = rpc::client::FailoverClient::new(vec![one.addresses.api.to_string()], tls);
    let mut client = pb::cluster_client::ClusterClient::new(connect_with_retries(&masters).await);
    let calls = 1000;
    for _ in 0..calls {
        client.status(pb::ClusterStatusRequest {}).await.expect_err("revoked");
    }
    one.stop().await;

    let mut events = read_events(&path);
    events.retain(|event| event["user"]["username"] == "system:node:gone");
    assert!((2..calls).contains(&events.len()), "{} events", events.len());
    for (event, uri) in events.iter().zip(["/api/v1/secrets", "/hactl.v1.Cluster/Status"]) {
        assert_eq!(event["requestURI"], uri);
        assert_eq!(event["responseStatus"]["code"], 401);
        assert_eq!(event["user"]["extra"], json!({"authentication.kubernetes.io/credential-id": [id]}));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_of_a_signing_request_is_audited_once_with_its_id() {
    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let dir = tempfile::tempdir().expect("tempdir");
    let path = dir.path().join("audit.log");
    let one =
        start_first_master_with(|config| config.cluster_settings.set("audit-log-path", &path.to_string_lossy())).await;
    one.wait_for_leader().await;
    let mut api = one.api().await;

    let (_, pem) = authority::user_signing_request("alice", "team").expect("a request");
    let spec = json!({"signerName": "kubernetes.io/kube-apiserver-client", "request": STANDARD.encode(pem),
        "usages": ["client auth"]});
    let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": "alice"}, "spec": spec});
    let (status, mut request) = api.send(Method::POST, REQUESTS, request).await;
    assert_eq!(status, StatusCode::CREATED, "{request}");
    request["status"] = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    let (status, response) = api.send(Method::PUT, &format!("{REQUESTS}/alice/approval"), request).await;
    assert_eq!(status, StatusCode::OK, "{response}");

    let url = format!("{REQUESTS}/alice");
    let is_issued = |request: &Value| request["status"]["certificate"].is_string();
    let mut request = super::gateways::get_when(&mut api, &url, is_issued).await;
    let pem = STANDARD.decode(meta::text(&request, &["status", "certificate"])).expect("base64");
    request["metadata"]["labels"] = json!({"seen": "true"});
    assert_eq!(api.send(Method::PUT, &url, request).await.0, StatusCode::OK);
    one.stop().await;

    let mut events = read_events(&path);
    events.retain(|event| event["objectRef"]["name"] == "alice");
    let ids = events.iter().filter_map(|event| event["annotations"][ISSUED_CREDENTIAL_ID].as_str());
    assert_eq!(Vec::from_iter(ids), [credential_id(str::from_utf8(&pem).expect("text"))]);
}
