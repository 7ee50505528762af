use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client as Http;
use rpc::pb::{self, feed_item::Item};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::*;
use crate::bench::{service, slice};
use crate::problems::ProxyProblemReporter;

fn ingress(created_ms: i64, paths: &[(&str, &str, bool, &str)]) -> Option<Item> {
    let paths = paths.iter().map(|&(host, path, exact, service)| {
        let backend = Some(pb::IngressBackend { service: service.into(), port: 80, ..Default::default() });
        pb::IngressPath { host: host.into(), path: path.into(), exact, backend }
    });
    Some(Item::Ingress(pb::Ingress { created_ms, paths: paths.collect(), ..Default::default() }))
}

#[test]
fn hosts_and_paths_match_as_kubernetes_documents() {
    let mut view = NetworkState::default();
    let paths = [
        ("a.b", "/", false, "root"),
        ("a.b", "/foo/", false, "prefix"),
        ("a.b", "/foo", true, "exact"),
        ("*.b", "/w", false, "wild"),
        ("", "/any", false, "any"),
    ];
    view.set("ingress/n/older", ingress(1, &paths));
    view.set("ingress/a/thief", ingress(2, &[("a.b", "/", false, "thief")]));
    let routes = IngressRoutingTable::build(&view, &Default::default());
    for (host, path, expected) in [
        ("a.b", "/foo", "n/exact"),
        ("a.b", "/foo/", "n/prefix"),
        ("a.b", "/foo/bar", "n/prefix"),
        ("a.b", "/foobar", "n/root"),
        ("c.b", "/w", "n/wild"),
        ("d.c.b", "/w", ""),
        ("b", "/w", ""),
        ("c.b", "/any/x", "n/any"),
    ] {
        assert_eq!(routes.backend(host, path).map_or("", |backend| &backend.service), expected, "{host}{path}");
    }
    assert_eq!(routes.problems, [("ingress/a/thief".into(), "a.b/ is already used by an older Ingress".into())]);
}

#[test]
fn an_unrouted_path_of_a_host_never_reaches_another_tenant() {
    let mut view = NetworkState::default();
    view.set("ingress/shop/web", ingress(2, &[("shop.b", "/cart", false, "web"), ("*.c", "/cart", false, "web")]));
    view.set("ingress/thief/all", ingress(1, &[("*.b", "/", false, "wildcard"), ("", "/", false, "any")]));
    view.set("ingress/kube-system/acme", ingress(3, &[("", "/.well-known", false, "solver")]));
    let routes = IngressRoutingTable::build(&view, &Default::default());
    for (host, path, expected) in [
        ("shop.b", "/login", ""),
        ("shop.c", "/login", ""),
        ("shop.b", "/.well-known/x", "kube-system/solver"),
        ("other.b", "/login", "thief/wildcard"),
        ("other", "/login", "thief/any"),
    ] {
        assert_eq!(routes.backend(host, path).map_or("", |backend| &backend.service), expected, "{host}{path}");
    }
}

/// A fake pod that responds with a description of the request and a trailer, and echoes all bytes after an upgrade.
async fn pod(stream: TcpStream) {
    let response = hyper::service::service_fn(async |mut request: Request<Incoming>| {
        let status = if request.headers().contains_key(UPGRADE) { 101 } else { 200 };
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(upgraded.await.ok()?));
            tokio::io::copy(&mut from, &mut to).await.ok()
        });
        let (head, body) = request.into_parts();
        let echoed = format!(
            "{:?} {:?} {:?}",
            head.version,
            head.headers["x-forwarded-for"],
            body.collect().await.expect("whole").to_bytes()
        );
        let trailers = HeaderMap::from_iter([("grpc-status".parse().expect("a name"), 0.into())]);
        Response::builder()
            .status(status)
            .body(Full::new(Bytes::from(echoed)).with_trailers(std::future::ready(Some(Ok(trailers)))))
    });
    let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    let _ = builder.serve_connection_with_upgrades(TokioIo::new(stream), response).await;
}

#[tokio::test]
async fn all_protocols_skip_dead_pods_and_an_in_flight_request_survives_shutdown() {
    let [http, https, backend] = [(); 3].map(|()| sockets::tcp(([127, 0, 0, 1], 0).into()).expect("a socket"));
    let mut view = NetworkState::default();
    let mut pods = slice((1..4).map(|last| format!("127.0.0.{last}")));
    let address = http.local_addr().expect("bound");
    pods.ports[0].port = backend.local_addr().expect("bound").port().into();
    view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
    view.set("slice/a/web/1", Some(Item::Slice(pods)));
    view.set("ingress/a/web", ingress(1, &[("", "/web", false, "web"), ("", "/gone", false, "gone")]));
    let view = watch::Sender::new(view);
    let (problems, _) = ProxyProblemReporter::new();
    let (_, suspects) = watch::channel(Suspects::default());
    let (hints, _) = Hints::channel();
    let channels = Channels {
        view: view.subscribe(),
        suspects,
        hints,
        problems,
        requests: Arc::default(),
        drain: Drain::default(),
    };
    tokio::spawn(sockets::serve(backend, 100, pod));
    tokio::spawn(run(channels.clone(), address.ip(), http, https));
    let send = async |http2, path: &str, (name, value): (&str, &str), body: &str| {
        let request = Request::post(format!("http://{address}{path}")).header(name, value).body(body.to_owned());
        let client = Http::builder(TokioExecutor::new()).http2_only(http2).build_http();
        client.request(request.expect("a request")).await.expect("answered")
    };
    let forged = ("x-forwarded-for", "192.0.2.1");
    for http2 in [false, true].repeat(5) {
        let echoed = send(http2, "/web", forged, "order").await.collect().await.expect("whole").to_bytes();
        assert_eq!(echoed, r#"HTTP/1.1 "127.0.0.1" b"order""#);
    }
    assert_eq!(
        channels.requests.take().values().map(|counts| counts[TrafficMetric::Requests as usize]).sum::<u64>(),
        10
    );
    for (path, status) in [("/other", 404), ("/gone", 503), ("/web/%2e%2E/other", 400)] {
        assert_eq!(send(false, path, forged, "").await.status(), status, "{path}");
    }
    let mut greedy = TcpStream::connect(address).await.expect("connected");
    let head = format!("GET /web HTTP/1.1\r\nx: {}", "a".repeat(MAX_HEAD_BYTES));
    greedy.write_all(&head.as_bytes()[..MAX_HEAD_BYTES]).await.expect("sent");
    let mut status = [0; 12];
    greedy.read_exact(&mut status).await.expect("answered");
    assert_eq!(&status, b"HTTP/1.1 431");
    let grpc = send(true, "/web", ("content-type", "application/grpc"), "call").await.collect().await.expect("whole");
    assert_eq!(grpc.trailers().expect("trailers")["grpc-status"], "0");
    assert!(grpc.to_bytes().starts_with(b"HTTP/2.0"));

    assert_eq!(send(false, "/web", ("upgrade", "h2c"), "").await.status(), 200);
    let mut socket = TokioIo::new(
        hyper::upgrade::on(send(false, "/web", ("upgrade", "websocket"), "").await).await.expect("upgraded"),
    );
    socket.write_u32(7).await.expect("sent");
    assert_eq!(socket.read_u32().await.expect("echoed"), 7);

    let mut slow = TcpStream::connect(address).await.expect("connected");
    slow.write_all(b"POST /web HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n")
        .await
        .expect("sent");
    slow.read_u8().await.expect("asked to go on");
    channels.drain.shutdown.cancel();
    let mut idle = TcpStream::connect(address).await.expect("connected");
    assert!(idle.read_u8().await.is_err(), "closed");
    let mut response = String::new();
    slow.write_all(b"late").await.expect("sent");
    slow.read_to_string(&mut response).await.expect("answered, then closed");
    assert!(response.contains(r#"b"late""#), "{response}");
}

/// A request that a pod has received. Dropping it breaks the connection or stream.
struct Received {
    node: &'static str,
    body: Bytes,
    response: oneshot::Sender<Response<String>>,
}

impl Received {
    fn respond(self) {
        self.response.send(Response::default()).expect("the request is still open");
    }
}

async fn scripted_pod(stream: TcpStream, node: &'static str, received: mpsc::Sender<Received>) {
    let handler = hyper::service::service_fn(move |request: Request<Incoming>| {
        let received = received.clone();
        async move {
            let body = request.into_body().collect().await.expect("whole").to_bytes();
            let (response, responded) = oneshot::channel();
            received.send(Received { node, body, response }).await.expect("the test is running");
            responded.await
        }
    });
    let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    let _ = builder.serve_connection(TokioIo::new(stream), handler).await;
}

/// An Ingress proxy in front of scripted pods.
struct Fixture {
    address: SocketAddr,
    suspects: watch::Sender<Suspects>,
    hints: mpsc::Receiver<IpAddr>,
    received: mpsc::Receiver<Received>,
}

impl Fixture {
    /// Starts one pod for each of `nodes`. Those on the node `dead` drop all packets.
    fn start(nodes: &[&'static str]) -> Self {
        let listen = || sockets::tcp(([127, 0, 0, 1], 0).into()).expect("a socket");
        let (sender, received) = mpsc::channel(8);
        let mut view = NetworkState::default();
        view.set("service/a/web", Some(Item::Service(service("10.96.0.5"))));
        view.set("ingress/a/web", ingress(1, &[("", "/", false, "web")]));
        for (index, &node) in nodes.iter().enumerate() {
            let listener = listen();
            if node == "dead" {
                let drop_all = socket2::SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
                socket2::SockRef::from(&listener).attach_filter(&[drop_all]).expect("attached");
            }
            let mut pods = slice(std::iter::once("127.0.0.1".to_owned()));
            pods.ports[0].port = listener.local_addr().expect("bound").port().into();
            pods.endpoints[0].node = node.into();
            view.set(&format!("slice/a/web/{index}"), Some(Item::Slice(pods)));
            let sender = sender.clone();
            tokio::spawn(sockets::serve(listener, 100, move |stream| scripted_pod(stream, node, sender.clone())));
        }

        let suspects = watch::Sender::new(Suspects::default());
        let (hints, reported) = Hints::channel();
        let channels = Channels {
            view: watch::channel(view).1,
            suspects: suspects.subscribe(),
            hints,
            problems: ProxyProblemReporter::new().0,
            requests: Arc::default(),
            drain: Drain::default(),
        };
        let http = listen();
        let address = http.local_addr().expect("bound");
        tokio::spawn(run(channels, address.ip(), http, listen()));
        Self { address, suspects, hints: reported, received }
    }

    fn send(&self, method: &str, content_type: &str, body: &str) -> JoinHandle<StatusCode> {
        let request = Request::builder().method(method).uri(format!("http://{}/", self.address));
        let request = request.header(CONTENT_TYPE, content_type).body(body.to_owned()).expect("a request");
        let response = Http::builder(TokioExecutor::new()).build_http().request(request);
        tokio::spawn(async move { response.await.expect("a response").status() })
    }

    async fn receive(&mut self) -> Received {
        in_time(self.received.recv()).await.expect("a request")
    }
}

/// The content types that select HTTP/1.1 and HTTP/2 towards the pod.
const CONTENT_TYPES: [&str; 2] = ["text/plain", "application/grpc"];

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), work).await.expect("in time")
}

#[tokio::test]
async fn a_slow_connection_is_hedged_on_another_node_and_the_request_is_sent_once() {
    for content_type in CONTENT_TYPES {
        let mut fixture = Fixture::start(&[vec!["dead"; 30], vec!["a", "b"]].concat());
        let status = fixture.send("POST", content_type, "order");
        let request = fixture.receive().await;
        assert_eq!(request.body, "order");

        request.respond();
        assert_eq!(in_time(status).await.expect("a status"), 200);
        assert!(fixture.received.is_empty());
    }
}

#[tokio::test]
async fn an_idempotent_request_to_a_suspect_is_repeated_and_either_response_counts() {
    for content_type in CONTENT_TYPES {
        for (method, body, is_false_alarm) in [("GET", "", false), ("PUT", "value", false), ("PUT", "value", true)] {
            let mut fixture = Fixture::start(&["a", "a", "b", "b"]);
            let status = fixture.send(method, content_type, body);
            let first = fixture.receive().await;
            in_time(fixture.hints.recv()).await.expect("a hint");
            assert!(fixture.received.is_empty(), "a slow response repeats nothing");

            fixture.suspects.send_replace(Suspects::from_iter([first.node]));
            let second = fixture.receive().await;
            assert_ne!(second.node, first.node);
            assert_eq!(second.body, body);

            let winner = if is_false_alarm { first } else { second };
            winner.respond();
            assert_eq!(in_time(status).await.expect("a status"), 200);
        }
    }
}

#[tokio::test]
async fn a_request_that_is_not_idempotent_or_too_large_is_never_repeated() {
    let large = "a".repeat(65 << 10);
    for (method, body) in [("POST", ""), ("PATCH", "change"), ("PUT", large.as_str())] {
        let mut fixture = Fixture::start(&["a", "b"]);
        let status = fixture.send(method, "text/plain", body);
        let first = fixture.receive().await;
        fixture.suspects.send_replace(Suspects::from_iter([first.node]));
        in_time(fixture.hints.recv()).await.expect("a hint");

        drop(first);
        assert_eq!(in_time(status).await.expect("a status"), 502, "{method}");
        assert!(fixture.received.is_empty(), "{method}");
    }
}

#[tokio::test]
async fn a_request_to_a_frozen_node_fails_unless_the_node_recovers() {
    for (method, nodes, frozen_seconds, expected) in
        [("POST", ["a", "b"], 65, 502), ("GET", ["a", "a"], 65, 502), ("POST", ["a", "b"], 50, 200)]
    {
        let mut fixture = Fixture::start(&nodes);
        let status = fixture.send(method, "text/plain", "");
        let first = fixture.receive().await;

        tokio::time::pause();
        fixture.suspects.send_replace(Suspects::from_iter([first.node]));
        tokio::time::sleep(Duration::from_secs(frozen_seconds)).await;
        fixture.suspects.send_replace(Suspects::default());
        tokio::time::sleep(Duration::from_secs(20)).await;
        tokio::time::resume();

        if expected == 200 {
            first.respond();
        }
        assert_eq!(in_time(status).await.expect("a status"), expected, "{method}");
        assert!(fixture.received.is_empty(), "{method}");
    }
}

#[tokio::test]
async fn a_request_that_breaks_every_pod_has_limited_attempts_and_avoids_suspects() {
    let mut fixture = Fixture::start(&["a", "b"].repeat(5));
    fixture.suspects.send_replace(Suspects::from_iter(["a"]));
    let mut status = fixture.send("PUT", "text/plain", "value");
    let mut count = 0;
    let status = loop {
        let request = tokio::select! {
            status = &mut status => break status,
            request = fixture.receive() => request,
        };
        assert_eq!(request.node, "b");
        assert_eq!(request.body, "value");
        count += 1;
    };
    assert_eq!(status.expect("a status"), 502);
    assert!((2..=4).contains(&count), "{count}");
}
