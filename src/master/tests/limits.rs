//! Tests that a running master enforces its limits against abusive clients and keeps serving the others.

use axum::body::Body;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rpc::pki::{CertifiedKeyPem, signing_request};
use rpc::transport::BoxedConnection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::ListenerConnectionLimits;
use crate::server::listeners::DRAIN_TIMEOUT;

const NAMESPACES: &str = "/api/v1/namespaces?resourceVersion=0";
const OWN_NODE: &str = "/api/v1/nodes/node-1";
/// A time limit that a test can wait for, and that a well-behaved client meets even on a loaded machine.
const SHORT_LIMIT: Duration = Duration::from_secs(5);

impl RunningTestMaster {
    /// Issues an administrator certificate for the given user name.
    fn administrator(&self, name: &str) -> CertifiedKeyPem {
        self.administrator_for(name, CertificateLifetimes::default().user)
    }

    /// Issues an administrator certificate with the given lifetime.
    fn administrator_for(&self, name: &str, ttl: Duration) -> CertifiedKeyPem {
        let issuers = PkiDir::new(&self.config.data_dir).authorities().expect("issuers");
        let (key_pem, csr) = signing_request().expect("a key");
        let certificate_pem =
            issuers.issue_user(&csr, name, Some(kubeconfig::ADMIN_GROUP), ttl, unix_now()).expect("signed");
        CertifiedKeyPem { certificate_pem, key_pem }
    }

    async fn tls(&self, credential: &CertifiedKeyPem) -> tokio_rustls::client::TlsStream<BoxedConnection> {
        let transport: std::sync::Arc<dyn ByteStreamTransport> = std::sync::Arc::new(TcpTransport);
        let certificate = tls::ReloadableCertificate::new(credential, "client").expect("pair");
        let trust = PkiDir::new(&self.config.data_dir).bundles().expect("bundles").client;
        let config = tls::api_client(&trust, Some(&certificate)).expect("client");
        connect_tls(&transport, &self.addresses.api.to_string(), tls::API_NAME, config, TIMEOUT)
            .await
            .expect("connects")
    }

    async fn client(&self, credential: &CertifiedKeyPem) -> Http2TestClient {
        let io = TokioIo::new(self.tls(credential).await);
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.expect("handshake");
        Http2TestClient { sender, _connection: tokio::spawn(connection) }
    }
}

struct Http2TestClient {
    sender: SendRequest<Body>,
    _connection: tokio::task::JoinHandle<Result<(), hyper::Error>>,
}

impl Http2TestClient {
    async fn send(&mut self, method: &str, path: &str, body: Body) -> Response<Incoming> {
        let request = Request::builder().method(method).uri(format!("https://kubernetes{path}")).body(body);
        self.sender.send_request(request.expect("a request")).await.expect("answers")
    }

    async fn status(&mut self, path: &str) -> StatusCode {
        self.send("GET", path, Body::empty()).await.status()
    }

    async fn text(&mut self, path: &str) -> String {
        let body = self.send("GET", path, Body::empty()).await.into_body().collect().await.expect("a body");
        String::from_utf8_lossy(&body.to_bytes()).into_owned()
    }

    /// Starts a request that stays in flight because its body never arrives. It is repeated if it is rejected, for
    /// example by a master too busy to confirm its leadership.
    fn hang(&self) -> tokio::task::JoinHandle<()> {
        let mut sender = self.sender.clone();
        tokio::spawn(async move {
            while sender.ready().await.is_ok() {
                let body = Body::from_stream(futures::stream::pending::<Result<bytes::Bytes, std::io::Error>>());
                let request = Request::post("https://kubernetes/api/v1/namespaces").body(body).expect("a request");
                let _ = sender.send_request(request).await;
            }
        })
    }

    /// Repeats a GET request until the response has the expected status.
    async fn until(&mut self, path: &str, expected: StatusCode) -> Response<Incoming> {
        let requested = async {
            loop {
                let response = self.send("GET", path, Body::empty()).await;
                if response.status() == expected {
                    return response;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, requested).await.expect("the status in time")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_one_user_leaves_others_and_nodes_served() {
    let limits = crate::ApiServerLimits {
        requests_system: 2,
        watches: 4,
        watches_per_user: 3,
        administrators: 0,
        ..crate::ApiServerLimits::default()
    };
    let one = start_first_master_with(|config| {
        config.api_limits = limits;
        config.cluster_settings.set("max-requests-inflight", "11");
    })
    .await;
    one.wait_for_leader().await;
    let node = PkiDir::new(&one.config.data_dir).credential("node").expect("pair");
    let mut node = one.client(&node).await;
    node.until(OWN_NODE, StatusCode::OK).await;

    let mut flood = one.client(&one.administrator("flood")).await;
    let hanging: Vec<_> = (0..6).map(|_| flood.hang()).collect();
    let rejected = flood.until(NAMESPACES, StatusCode::TOO_MANY_REQUESTS).await;
    assert_eq!(rejected.headers()[RETRY_AFTER], "1");
    let body = rejected.into_body().collect().await.expect("a body").to_bytes();
    let body: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!((&body["reason"], &body["details"]["retryAfterSeconds"]), (&"TooManyRequests".into(), &1.into()));
    assert!(body["message"].as_str().is_some_and(|text| text.contains("this user's limit on in-flight")), "{body}");

    let mut other = one.client(&one.administrator("other")).await;
    assert_eq!(other.status(NAMESPACES).await, StatusCode::OK, "another user has room");
    assert_eq!(node.status(OWN_NODE).await, StatusCode::OK);
    let more: Vec<_> = (0..5).map(|_| other.hang()).collect();
    other.until(NAMESPACES, StatusCode::TOO_MANY_REQUESTS).await;
    for _ in 0..20 {
        assert_eq!(node.status(OWN_NODE).await, StatusCode::OK, "nodes have a share of their own");
        assert_eq!(flood.status("/readyz").await, StatusCode::OK, "health is never refused");
        assert_eq!(flood.status(OWN_NODE).await, StatusCode::OK, "nor an administrator's look at a node");
    }
    let metrics = flood.text("/metrics").await;
    // Other masters in this process record into the same registry, so only check that the series exist.
    for line in [
        "hactl_bound{setting=\"max-requests-inflight-per-user\"}",
        "hactl_bound_used{setting=\"max-requests-inflight\"}",
        "hactl_bound_refused_total{setting=\"max-requests-inflight-per-user\"}",
    ] {
        assert!(metrics.contains(line), "{line} is not in\n{metrics}");
    }

    // Abandoned requests release their permits.
    hanging.into_iter().chain(more).for_each(|request| request.abort());
    flood.until(NAMESPACES, StatusCode::OK).await;

    let watch = "/api/v1/namespaces?watch=1";
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(flood.until(watch, StatusCode::OK).await);
    }
    assert_eq!(flood.status(watch).await, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(flood.status(NAMESPACES).await, StatusCode::OK, "watches are counted apart");
    assert_eq!(other.status(watch).await, StatusCode::OK);
    drop(open);
    flood.until(watch, StatusCode::OK).await;
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unread_response_closes_its_connection() {
    let limits = ListenerConnectionLimits { stall_timeout: SHORT_LIMIT, ..ListenerConnectionLimits::default() };
    let one = start_first_master_with(|config| config.port_limits = limits).await;
    one.wait_for_leader().await;
    let admin = one.administrator("admin");
    let mut other = one.client(&admin).await;
    let object = serde_json::json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "large" },
        "data": { "text": "x".repeat(500_000) },
    });
    let path = "/api/v1/namespaces/default/configmaps";
    let made = async {
        while other.send("POST", path, Body::from(object.to_string())).await.status() != StatusCode::CREATED {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, made).await.expect("created");
    // This client reads one flow-control window and then stops, but still acknowledges pings.
    let io = TokioIo::new(one.tls(&admin).await);
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) =
        builder.initial_stream_window_size(65_535).handshake::<_, Body>(io).await.expect("handshake");
    let connection = tokio::spawn(connection);
    let request = Request::get(format!("https://kubernetes{path}")).body(Body::empty()).expect("a request");
    let unread = sender.send_request(request).await.expect("answers");
    assert_eq!(unread.status(), StatusCode::OK);
    let _ended = tokio::time::timeout(TIMEOUT, connection).await.expect("closed in time");
    assert!(unread.into_body().collect().await.is_err(), "never sent as a whole");
    assert_eq!(other.text(&format!("{path}/large")).await.matches("xxxx").count(), 125_000, "others get all of it");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_and_watches_end_when_their_certificate_expires() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let mut lasting = one.client(&one.administrator("lasting")).await;
    let mut watches = Vec::new();
    let brief = one.administrator_for("brief", Duration::from_secs(15));
    let mut short = one.client(&brief).await;
    for client in [&mut short, &mut lasting] {
        let watch = client.until("/api/v1/namespaces?watch=1", StatusCode::OK).await;
        watches.push(tokio::spawn(watch.into_body().collect()));
    }
    let going_on = watches.pop().expect("two");
    let ended = watches.pop().expect("two");
    let _seen = tokio::time::timeout(TIMEOUT, ended).await.expect("it ends by itself").expect("no panic");
    let _closed = tokio::time::timeout(TIMEOUT, short._connection).await.expect("closed in time").expect("no panic");
    assert!(!going_on.is_finished(), "that of another certificate goes on");
    let rejected = one.tls(&brief).await.read_u8().await.expect_err("it opens nothing any more").to_string();
    assert!(rejected.contains("xpired"), "and says why: {rejected}");
    going_on.abort();
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_do_nothing_are_closed() {
    let limits = ListenerConnectionLimits {
        handshake_timeout: SHORT_LIMIT,
        header_timeout: SHORT_LIMIT,
        idle_timeout: SHORT_LIMIT,
        ..ListenerConnectionLimits::default()
    };
    let one = start_first_master_with(|config| {
        config.port_limits = limits;
        config.cluster_settings.set("api-connections-per-address", "3");
    })
    .await;
    let admin = one.administrator("admin");
    /// Reads until the other side closes.
    async fn closed(mut stream: impl tokio::io::AsyncRead + Unpin) {
        let mut bytes = Vec::new();
        let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await.expect("closed in time");
    }
    let connect = || async { tokio::net::TcpStream::connect(one.addresses.api).await.expect("connects") };

    // Connections that never start a handshake, and one more than an address may have.
    let silent = [connect().await, connect().await, connect().await];
    closed(connect().await).await;
    for stream in silent {
        closed(stream).await;
    }
    // A connection whose request never ends, and one that sends no request.
    let mut slow = one.tls(&admin).await;
    slow.write_all(b"GET /healthz HTTP/1.1\r\nHost: kub").await.expect("writes");
    closed(slow).await;
    closed(one.tls(&admin).await).await;
    // A connection that becomes idle after one request.
    let Http2TestClient { mut sender, _connection: connection } = one.client(&admin).await;
    let request = Request::get("https://kubernetes/livez").body(Body::empty()).expect("a request");
    assert_eq!(sender.send_request(request).await.expect("answers").status(), StatusCode::OK);
    let ended = tokio::time::timeout(TIMEOUT, connection).await.expect("closed in time").expect("no panic");
    assert!(ended.is_ok(), "closed in good order: {ended:?}");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_refuses_new_connections_while_it_drains() {
    let one = start_first_master().await;
    let address = one.addresses.api;
    // This connection never starts its handshake, so the drain lasts until its timeout.
    let _silent = tokio::net::TcpStream::connect(address).await.expect("connects");
    // Connections are accepted in order.
    one.tls(&one.administrator("admin")).await;

    let refused = tokio::time::timeout(DRAIN_TIMEOUT, async {
        one.shutdown.cancel();
        let mut attempts = tokio::time::interval(Duration::from_millis(20));
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            attempts.tick().await;
        }
    });
    refused.await.expect("the port closes before the drain ends");
    one.stop().await;
}
