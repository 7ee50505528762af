//! Tests that `hactl cluster rotate-credentials` invalidates every credential that can be made from a master's disk.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::installation::Installation;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use rpc::pb;
use rpc::pki::jws::{self, TokenSigningKey};
use rpc::pki::{
    ApiServerSubject, CertifiedKeyPem, PeerSubject, PkiDir, files, kubeconfig, signing_request, summarize, unix_now,
};
use rpc::tls::{self, ReloadableCertificate};
use rpc::token::JoinToken;
use rpc::transport::{ByteStreamTransport, TcpTransport, connect_tls};
use serde_json::{Value, json};

use super::certificates::{BareNode, node_name, wait_for_session};
use crate::support::{HACTL, LocalTestCluster, WAIT_TIMEOUT, eventually_async, run};

/// The master whose disk is copied. It stays in the cluster.
const VICTIM: &str = "master-1";
const HOUR: Duration = Duration::from_secs(3600);
const BOOTSTRAP_TOKEN: &str = "abcdef.0123456789abcdef";

/// A copy of a master's data dir, with what a thief may find beside it.
struct StolenDisk {
    dir: tempfile::TempDir,
    /// A ServiceAccount token that the thief has signed.
    forged_token: String,
    front_proxy_certificate: String,
    /// The key of a node, as on a master that is also one.
    node_key: String,
    join_token: JoinToken,
}

/// Returns the CA by which aggregated API servers recognize a master. The read brings the victim up to date.
async fn front_proxy_ca(local: &LocalTestCluster) -> String {
    let api = kube::Api::<ConfigMap>::namespaced(local.client(VICTIM).await, "kube-system");
    let map = eventually_async("the front-proxy CA is published", async || {
        api.get("extension-apiserver-authentication").await
    });
    map.await.data.expect("data")["requestheader-client-ca-file"].clone()
}

async fn service_account_token(local: &LocalTestCluster) -> String {
    let client = local.client(VICTIM).await;
    let response = eventually_async("a token is issued", async || {
        let request = http::Request::post("/api/v1/namespaces/default/serviceaccounts/default/token");
        let request = request.header("content-type", "application/json").body(b"{}".to_vec());
        client.request::<Value>(request.expect("a request")).await
    });
    response.await["status"]["token"].as_str().expect("a token").to_owned()
}

async fn create_bootstrap_token(local: &LocalTestCluster) {
    let (id, secret) = BOOTSTRAP_TOKEN.split_once('.').expect("two parts");
    let object = json!({
        "metadata": {"name": format!("bootstrap-token-{id}")},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {"token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true"},
    });
    let object: Secret = serde_json::from_value(object).expect("a Secret");
    let api = kube::Api::<Secret>::namespaced(local.client(VICTIM).await, "kube-system");
    api.create(&Default::default(), &object).await.expect("created");
}

fn spec(record: &state::Record) -> Value {
    serde_json::from_slice::<Value>(&record.json()).expect("JSON")["spec"].clone()
}

fn is_signed_by(certificate: &str, cas: &str) -> bool {
    !summarize(certificate, cas, "the certificate").expect("a certificate").issuer.is_empty()
}

/// Returns the status code of a GET request, or `None` if the connection is rejected.
async fn get(address: &str, name: &str, tls: Arc<rustls::ClientConfig>, token: Option<&str>) -> Option<u16> {
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let stream = connect_tls(&transport, address, name, tls, WAIT_TIMEOUT).await.expect("the server is genuine");
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.ok()?;
    tokio::spawn(connection);

    let mut request = http::Request::get("https://kubernetes/api");
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(http_body_util::Empty::<bytes::Bytes>::new()).expect("a request");
    Some(sender.send_request(request).await.ok()?.status().as_u16())
}

impl StolenDisk {
    async fn copy(local: &LocalTestCluster, node: &BareNode) -> Self {
        let created = local.ok(&["cluster", "token", "create", "--node", "-o", "json"]);
        let created: Value = serde_json::from_str(&created).expect("JSON");
        let join_token = JoinToken::parse(created["token"].as_str().expect("a token")).expect("a token");
        let claims = jws::unverified_payload(&service_account_token(local).await).expect("claims");
        front_proxy_ca(local).await;

        let dir = tempfile::tempdir().expect("dir");
        let data_dir = dir.path().join("data");
        local.ok(&["local", "kill", VICTIM]);
        let rejected = local.fails(&["cluster", "rotate-credentials", "--yes"]);
        assert!(rejected.contains("master-1 does not respond"), "{rejected}");
        let original = local.dir().join(VICTIM);
        run("cp", &["-a", original.to_str().expect("a path"), data_dir.to_str().expect("a path")]);
        local.ok(&["local", "start", VICTIM]);
        for master in local.masters() {
            local.serves(&master).await;
        }
        // The disk has only the half that authenticates snapshots, which follows from this file.
        std::fs::copy(local.dir().join("recovery.key"), dir.path().join("recovery.key")).expect("copied");

        let installation = Installation::load(&data_dir).expect("an installation");
        let member = installation.master.as_ref().expect("a master").member_id;
        let stopped = master::membership::epoch::read_offline_state(&data_dir, &installation.cluster_id, member);
        let state = stopped.expect("a database").state;
        let (key, record) = state.list(state::Resource::new("hactl.io", "tokenkeys"), None).last().expect("a key");
        let stored = spec(record);
        let encrypted = STANDARD.decode(stored["private"].as_str().expect("a key")).expect("Base64");
        let data_keys = PkiDir::new(&data_dir).data_keys().expect("keys");
        let pkcs8 = data_keys.decrypt(stored["sealed_with"].as_str().expect("an ID"), &key.to_string(), &encrypted);
        let signing_key = TokenSigningKey::parse(&pkcs8.expect("decrypted")).expect("a key");
        let front_proxy = spec(state.get(&control::aggregation::front_proxy_key()).expect("a record"));

        Self {
            dir,
            forged_token: signing_key.sign(&claims).expect("signed"),
            front_proxy_certificate: front_proxy["client_certificate"].as_str().expect("PEM").to_owned(),
            node_key: PkiDir::new(&node.data()).credential(files::NODE).expect("a pair").key_pem,
            join_token,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Tries each kind of credential against the cluster, and returns whether it works.
    async fn try_all(&self, local: &LocalTestCluster, node: &BareNode) -> Vec<(&'static str, bool)> {
        let stolen = PkiDir::new(&self.path("data"));
        let cas = stolen.authorities().expect("CAs");
        let subject = node_name(&node.data());
        let (key_pem, csr) = signing_request().expect("a key");
        let pair = |certificate_pem| CertifiedKeyPem { certificate_pem, key_pem: key_pem.clone() };
        let now = unix_now();

        // Certificates are public, so the thief knows the current ones.
        let victim = PkiDir::new(&local.dir().join(VICTIM));
        let node_dir = PkiDir::new(&node.data());
        let bundles = victim.bundles().expect("CAs");
        let fits_current = |dir: &PkiDir, name: &str, key_pem: String| {
            let current = dir.credential(name).expect("a pair");
            ReloadableCertificate::new(&CertifiedKeyPem { key_pem, ..current }, name).is_ok()
        };
        let stolen_key = |name| stolen.credential(name).expect("a pair").key_pem;

        let address = local.address(VICTIM);
        let anonymous = tls::api_client(&bundles.client, None).expect("a client");
        let opens_api = async |credential: CertifiedKeyPem| {
            let certificate = ReloadableCertificate::new(&credential, "stolen").expect("a pair");
            let client = tls::api_client(&bundles.client, Some(&certificate)).expect("a client");
            get(&address, tls::API_NAME, client, None).await == Some(200)
        };
        let admin = kubeconfig::admin_credential(&cas, &Default::default(), now).expect("signed");
        let forged_node = pair(cas.issue_node(&csr, &subject, HOUR, now).expect("signed"));
        let token_status = get(&address, tls::API_NAME, anonymous.clone(), Some(&self.forged_token)).await;
        let bootstrap_status = get(&address, tls::API_NAME, anonymous.clone(), Some(BOOTSTRAP_TOKEN)).await;

        let peer = PeerSubject { cluster_id: subject.cluster_id.clone(), epoch: 1, member: 2 };
        let peer = pair(cas.issue_peer(&csr, &peer, HOUR, now).expect("signed"));
        let peer = tls::peer_client(&ReloadableCertificate::new(&peer, "stolen").expect("a pair"), &bundles);
        let peer_address = format!("127.0.0.1:{}", local.plan()["masters"][0]["peer"]);
        let peer_name = PeerSubject::any_dns(&subject.cluster_id);
        let peer_status = get(&peer_address, &peer_name, peer.expect("a client"), None).await;

        let server = ApiServerSubject { member: 1, hosts: Vec::new(), shared_ips: Vec::new() };
        let server = cas.issue_api(&csr, &server, HOUR, now).expect("signed");
        let own_kubeconfig = std::fs::read_to_string(local.kubeconfig()).expect("a kubeconfig");

        let data_keys = stolen.data_keys().expect("keys");
        let status: Value = serde_json::from_str(&local.ok(&["cluster", "status", "-o", "json"])).expect("JSON");
        let mut members = status["members"].as_array().expect("members").iter();
        let decrypts = members.any(|member| data_keys.contains(member["sealingKey"].as_str().unwrap_or_default()));

        vec![
            ("administrator's certificate", opens_api(admin).await),
            ("node's certificate", opens_api(forged_node).await),
            ("peer certificate", peer_status.is_some()),
            ("server certificate, for a node", is_signed_by(&server, &node_dir.bundles().expect("CAs").client)),
            (
                "server certificate, for a user",
                is_signed_by(&server, &kubeconfig::ca_bundle(&own_kubeconfig).expect("CAs")),
            ),
            ("master's peer key", fits_current(&victim, files::PEER, stolen_key(files::PEER))),
            ("master's API key", fits_current(&victim, files::API, stolen_key(files::API))),
            ("node's key", fits_current(&node_dir, files::NODE, self.node_key.clone())),
            ("ServiceAccount token", token_status == Some(200)),
            ("bootstrap token", bootstrap_status == Some(200)),
            ("front-proxy certificate", is_signed_by(&self.front_proxy_certificate, &front_proxy_ca(local).await)),
            ("join token", self.joins(&address, anonymous).await),
            ("key for Secrets and elections", decrypts),
            ("recovery key", self.opens_new_snapshot(local)),
        ]
    }

    /// Returns whether a master accepts the join token from a client that ignores its pin.
    async fn joins(&self, address: &str, tls: Arc<rustls::ClientConfig>) -> bool {
        let masters = rpc::client::FailoverClient::new(vec![address.to_owned()], tls);
        let (_, channel) = eventually_async("a master is reached", async || masters.connect().await).await;
        let request = pb::JoinRequest {
            token_id: self.join_token.id.clone(),
            token_secret: self.join_token.secret.clone(),
            node: true,
            name: "thief".to_owned(),
            wire_version: rpc::version::WIRE,
            wire_needs: rpc::version::OLDEST,
            ..Default::default()
        };
        match pb::cluster_client::ClusterClient::new(channel).check_peer_port(request).await {
            Ok(_) => true,
            Err(status) if status.code() == tonic::Code::PermissionDenied => false,
            Err(status) => panic!("{status}"),
        }
    }

    fn opens_new_snapshot(&self, local: &LocalTestCluster) -> bool {
        let dir = tempfile::tempdir().expect("dir");
        let file = dir.path().join("new.snapshot");
        let file = file.to_str().expect("a path");
        local.ok(&["cluster", "snapshot", "save", file]);
        let key = self.path("recovery.key");
        let verify = ["cluster", "snapshot", "verify", file, "--recovery-key-file", key.to_str().expect("a path")];
        local.hactl(&verify).status.success()
    }

    async fn assert_all(&self, local: &LocalTestCluster, node: &BareNode, should_work: bool) {
        let mut unexpected = self.try_all(local, node).await;
        unexpected.retain(|(_, works)| *works != should_work);
        assert!(unexpected.is_empty(), "{unexpected:?}");
    }
}

/// Starts the rotation, and kills the command when the new CAs sign.
fn interrupt_rotation(local: &LocalTestCluster) {
    let mut command = Command::new(HACTL);
    command.args(["cluster", "rotate-credentials", "--yes", "--grace-period", "1h"]);
    command.env("KUBECONFIG", local.kubeconfig()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("run hactl");

    let mut printed = String::new();
    let mut stderr = BufReader::new(child.stderr.take().expect("piped"));
    while !printed.contains("waiting for pods") && stderr.read_line(&mut printed).expect("text") > 0 {}
    child.kill().expect("killed");
    child.wait().expect("it ends");
    assert!(printed.contains("waiting for pods"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_from_a_stolen_disk_works_after_the_rotation() {
    let local = LocalTestCluster::up(3, 0);
    let node = BareNode::join(&local, "worker");
    wait_for_session(&local, "worker");
    create_bootstrap_token(&local).await;
    let first = StolenDisk::copy(&local, &node).await;
    let rejected = local.fails(&["cluster", "rotate-credentials"]);
    assert!(rejected.contains("master-3") && rejected.contains("--yes"), "{rejected}");
    first.assert_all(&local, &node, true).await;

    // A second copy has the keys of the interrupted rotation.
    interrupt_rotation(&local);
    eventually_async("the front-proxy CA is replaced", async || {
        let is_old = is_signed_by(&first.front_proxy_certificate, &front_proxy_ca(&local).await);
        if is_old { Err("it is the same") } else { Ok(()) }
    })
    .await;
    assert!(first.try_all(&local, &node).await.contains(&("join token", false)), "new CAs invalidate it");
    let second = StolenDisk::copy(&local, &node).await;
    second.assert_all(&local, &node, true).await;

    let printed = local.ok(&["cluster", "rotate-credentials", "--yes", "--grace-period", "1s"]);
    assert!(printed.contains("Only you can do the rest"), "{printed}");
    first.assert_all(&local, &node, false).await;
    second.assert_all(&local, &node, false).await;

    assert_eq!(local.ok(&["cluster", "token", "list", "-o", "json"]).trim(), "[]");
    let _later = BareNode::join(&local, "later");
    wait_for_session(&local, "later");
}
