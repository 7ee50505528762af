//! Tests of the store quota as API clients and nodes experience it.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use http::Method;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};

use super::*;

const QUOTA: u64 = 2 << 20;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub(super) struct AdminClient(pub(super) hyper::client::conn::http2::SendRequest<Body>);

impl AdminClient {
    pub(super) async fn send(&mut self, method: Method, path: &str, body: Value) -> (StatusCode, Value) {
        // The server resets a stream whose body it does not read, and HTTP/2 closes a connection after many resets.
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        let request = Request::builder()
            .method(method)
            .uri(format!("https://kubernetes{path}"))
            .header("content-type", "application/json")
            .body(body);
        let response = self.0.send_request(request.expect("a request")).await.expect("answers");
        let status = response.status();
        let bytes = response.into_body().collect().await.expect("a body").to_bytes();
        (status, serde_json::from_slice(&bytes).unwrap_or_default())
    }

    async fn create(&mut self, name: &str) -> (StatusCode, Value) {
        let body = json!({"metadata": {"name": name}, "data": {"value": "x".repeat(200_000)}});
        self.send(Method::POST, CONFIG_MAPS, body).await
    }
}

impl RunningTestMaster {
    pub(super) async fn api(&self) -> AdminClient {
        AdminClient(self.connect_http2(self.admin_tls()).await)
    }

    pub(super) async fn connect_http2(
        &self,
        config: std::sync::Arc<rustls::ClientConfig>,
    ) -> hyper::client::conn::http2::SendRequest<Body> {
        let transport: std::sync::Arc<dyn ByteStreamTransport> = std::sync::Arc::new(TcpTransport);
        let stream = connect_tls(&transport, &self.addresses.api.to_string(), tls::API_NAME, config, TIMEOUT).await;
        let io = TokioIo::new(stream.expect("connects"));
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.expect("handshake");
        tokio::spawn(connection);
        sender
    }
}

/// A session of a node, which sends heartbeats in the background.
pub(super) struct HeartbeatSession {
    pub(super) up: tokio::sync::mpsc::Sender<pb::NodeMessage>,
    pub(super) down: tonic::Streaming<pb::MasterMessage>,
    _beats: tokio_util::task::AbortOnDropHandle<()>,
}

pub(super) fn up(message: pb::node_message::Message) -> pb::NodeMessage {
    pb::NodeMessage { message: Some(message) }
}

impl HeartbeatSession {
    /// Opens the session of the master's own node.
    pub(super) async fn open(one: &RunningTestMaster) -> Self {
        let dir = PkiDir::new(&one.config.data_dir);
        let bundles = dir.bundles().expect("bundles");
        let pair = dir.credential("node").expect("pair");
        let certificate = tls::ReloadableCertificate::new(&pair, "node").expect("pair");
        let tls = tls::api_client(&bundles.client, Some(&certificate)).expect("client");
        let masters = rpc::client::FailoverClient::new(vec![one.addresses.api.to_string()], tls);
        let channel = connect_with_retries(&masters).await;
        let uid = match rpc::pki::inspect::identity_of_pem(&pair.certificate_pem, &bundles) {
            Ok(Some(rpc::AuthenticatedCertIdentity::Node { uid, .. })) => uid,
            other => panic!("{other:?}"),
        };
        Self::open_as(channel, "node-1", uid).await
    }

    pub(super) async fn open_as(channel: tonic::transport::Channel, name: &str, uid: String) -> Self {
        let hello = pb::Hello {
            node: name.into(),
            uid,
            node_json: "{}".into(),
            wire_version: rpc::version::WIRE,
            ..Default::default()
        };
        let (sender, messages) = tokio::sync::mpsc::channel(8);
        sender.send(up(pb::node_message::Message::Hello(hello))).await.expect("room");
        let messages = tokio_stream::wrappers::ReceiverStream::new(messages);
        let mut client = pb::node_session_client::NodeSessionClient::new(channel);
        let down = client.session(messages).await.expect("a session").into_inner();
        let beats = sender.clone();
        let beats = tokio::spawn(async move {
            let mut every = tokio::time::interval(Duration::from_millis(500));
            for sequence in 0.. {
                every.tick().await;
                let beat = pb::node_message::Message::Heartbeat(pb::Heartbeat { sequence, ..Default::default() });
                if beats.send(up(beat)).await.is_err() {
                    return;
                }
            }
        });
        Self { up: sender, down, _beats: tokio_util::task::AbortOnDropHandle::new(beats) }
    }

    /// Reports a Node status padded with `bytes` bytes, and returns the response code.
    async fn report(&mut self, id: u64, bytes: usize) -> u32 {
        let status = json!({"metadata": {"name": "node-1"}, "status": {"images": [{"names": ["x".repeat(bytes)]}]}});
        let write = pb::write::Write::NodeStatus(status.to_string().into());
        self.up.send(up(pb::node_message::Message::Write(pb::Write { id, write: Some(write) }))).await.expect("open");
        loop {
            let message = self.down.message().await.expect("open").expect("open").message;
            if let Some(pb::master_message::Message::WriteResult(result)) = message
                && result.id == id
            {
                return result.code;
            }
        }
    }
}

impl RunningTestMaster {
    /// Waits until the quota is enforced: the state version has been raised and the quota is stored.
    async fn wait_for_quota(&self) {
        self.wait_for_quota_of(QUOTA).await;
    }

    pub(super) async fn wait_for_quota_of(&self, bytes: u64) {
        let in_force = async {
            loop {
                let status = self.wait_for_leader().await;
                let own = status.members[0].status.as_ref();
                let quota = own.and_then(|own| own.disk).is_some_and(|disk| disk.store_quota_bytes == bytes);
                let has_namespace = self.get("/api/v1/namespaces/default").await == StatusCode::OK;
                if quota && has_namespace && own.is_some_and(|own| own.state_version == state::VERSION) {
                    return;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, in_force).await.expect("in time");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_status_and_lease_updates_continue_while_the_store_is_full() {
    const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node-1";
    let one =
        start_first_master_with(|config| config.cluster_settings.set("store-quota", &format!("{}MiB", QUOTA >> 20)))
            .await;
    one.wait_for_quota().await;
    let mut session = HeartbeatSession::open(&one).await;
    let mut api = one.api().await;
    assert_eq!(session.report(1, 100).await, 200);
    let renewed = async |api: &mut AdminClient, after: &str| {
        let lease = async {
            loop {
                let (status, lease) = api.send(Method::GET, LEASE, Value::Null).await;
                let time = lease["spec"]["renewTime"].as_str().unwrap_or_default().to_owned();
                if status == StatusCode::OK && time.as_str() > after {
                    return time;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, lease).await.expect("the Lease is renewed in time")
    };
    renewed(&mut api, "").await;

    // Fill the store with creates, and then use up the headroom for updates.
    let mut number = 0;
    for bytes in [200_000, 20_000, 2_000, 200] {
        loop {
            number += 1;
            let body = json!({"metadata": {"name": format!("big-{number}")}, "data": {"value": "x".repeat(bytes)}});
            match api.send(Method::POST, CONFIG_MAPS, body).await {
                (StatusCode::CREATED, _) => {}
                (StatusCode::INSUFFICIENT_STORAGE, _) => break,
                other => panic!("{other:?}"),
            }
        }
    }
    let mut size = 200_000;
    loop {
        size += 10_000;
        let body = json!({"metadata": {"name": "big-1"}, "data": {"value": "x".repeat(size)}});
        match api.send(Method::PUT, &format!("{CONFIG_MAPS}/big-1"), body).await {
            (StatusCode::OK, _) => {}
            (StatusCode::INSUFFICIENT_STORAGE, _) => break,
            other => panic!("{other:?}"),
        }
    }
    let full = renewed(&mut api, "").await;
    assert_eq!(session.report(2, 30_000).await, 200, "what a node reports may grow");
    renewed(&mut api, &full).await;
    assert_eq!(session.report(3, 500_000).await, 507, "but not without end; it is told to try again");
    assert_eq!(session.report(4, 200).await, 200, "and what shrinks is always taken");

    // Deletes are accepted, and free space without operator action. The Node has grown since the store was filled to
    // the last bytes, so one object would not always make room for another of its size.
    for name in ["big-1", "big-2"] {
        assert_eq!(api.send(Method::DELETE, &format!("{CONFIG_MAPS}/{name}"), json!({})).await.0, StatusCode::OK);
    }
    assert_eq!(api.create("again").await.0, StatusCode::CREATED);
    drop(session);
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_rejects_creates_until_objects_are_deleted() {
    let one =
        start_first_master_with(|config| config.cluster_settings.set("store-quota", &format!("{}MiB", QUOTA >> 20)))
            .await;
    one.wait_for_leader().await;
    let mut api = one.api().await;
    one.wait_for_quota().await;
    let mut created = Vec::new();
    let rejected = loop {
        let name = format!("big-{}", created.len());
        match api.create(&name).await {
            (StatusCode::CREATED, _) => created.push(name),
            (StatusCode::INSUFFICIENT_STORAGE, body) => break body,
            other => panic!("{other:?}"),
        }
    };
    assert!(created.len() > 5, "{created:?}");
    let reported = rejected["message"].as_str().expect("a message");
    assert_eq!((&rejected["reason"], &rejected["code"]), (&"InsufficientStorage".into(), &507.into()));
    assert!(
        reported.contains("store-quota") && reported.contains("delete"),
        "what to raise, and what else to do: {reported}"
    );

    // Existing objects can be updated within the headroom.
    let labelled = json!({"metadata": {"labels": {"seen": "yes"}}});
    let path = format!("{CONFIG_MAPS}/{}", created[0]);
    let request = Request::patch(format!("https://kubernetes{path}"))
        .header("content-type", "application/merge-patch+json")
        .body(Body::from(labelled.to_string()));
    let response = api.0.send_request(request.expect("a request")).await.expect("answers");
    assert_eq!(response.status(), StatusCode::OK, "an update has headroom");

    // Deleting is always allowed, and makes creates possible again.
    while api.create("again").await.0 == StatusCode::INSUFFICIENT_STORAGE {
        let name = created.pop().expect("there was room for less than one");
        let path = format!("{CONFIG_MAPS}/{name}");
        assert_eq!(api.send(Method::DELETE, &path, json!({})).await.0, StatusCode::OK);
    }
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_accepts_the_write_that_raises_its_quota() {
    let one = start_first_master_with(|config| config.cluster_settings.set("store-quota", "2MiB")).await;
    one.wait_for_quota().await;
    super::live_settings::replace(&one, json!({"store-quota": "2MiB"})).await;
    let mut api = one.api().await;
    let mut number = 0;
    while api.create(&format!("big-{number}")).await.0 == StatusCode::CREATED {
        number += 1;
    }

    // Use up the headroom for updates too.
    let mut size = 200_000;
    for step in [65_536, 8_192, 1_024, 128, 16] {
        loop {
            let body = json!({"metadata": {"name": "big-0"}, "data": {"value": "x".repeat(size + step)}});
            match api.send(Method::PUT, &format!("{CONFIG_MAPS}/big-0"), body).await {
                (StatusCode::OK, _) => size += step,
                (StatusCode::INSUFFICIENT_STORAGE, _) => break,
                other => panic!("{other:?}"),
            }
        }
    }

    super::live_settings::replace(&one, json!({"store-quota": "100MiB", "history-retention": "10m"})).await;
    assert_eq!(api.create("again").await.0, StatusCode::CREATED);
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_quota_follows_the_memory_of_a_running_master() {
    static MEMORY: AtomicU64 = AtomicU64::new(1 << 30);
    let one = start_first_master_with(|config| config.read_memory = || Ok(MEMORY.load(Ordering::Relaxed))).await;
    one.wait_for_quota_of(256 << 20).await;
    MEMORY.store(300 << 20, Ordering::Relaxed);
    one.wait_for_quota_of(32 << 20).await;

    let mut api = one.api().await;
    let mut number = 0;
    let rejection = loop {
        number += 1;
        match api.create(&format!("big-{number}")).await {
            (StatusCode::CREATED, _) => {}
            (StatusCode::INSUFFICIENT_STORAGE, body) => break body["message"].to_string(),
            other => panic!("{other:?}"),
        }
    };
    assert!(rejection.contains("Master master-1 has 300 MiB of memory"), "{rejection}");
    let problems = rpc::problem::decode(&one.wait_for_leader().await.problems);
    assert!(problems.iter().any(|problem| problem.code == problem::Code::StoreNearlyFull), "{problems:?}");
    one.stop().await;
}
