use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client as Http;
use rpc::pb::{self, feed_item::Item};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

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
    let channels = Channels { view: view.subscribe(), problems, requests: Arc::default(), drain: Drain::default() };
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
