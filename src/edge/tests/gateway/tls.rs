//! Tests of HTTPS listeners, TLS passthrough and BackendTLSPolicies.

use routing::gateway::{AltName, BackendTlsPolicy, PolicyTarget, Validation};
use rpc::tls::CaBundle;
use tokio_rustls::rustls::ClientConnection;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::table::Secret;
use crate::tests::tls::run;

/// Returns a new CA in PEM format, and a certificate that it has issued for `names`.
async fn issue(names: &str) -> (String, pb::RouteSecret) {
    let dir = tempfile::tempdir().unwrap();
    let new = "req -x509 -config /dev/null -newkey ed25519 -nodes";
    run(dir.path(), &format!("{new} -subj /CN=ca -addext basicConstraints=CA:TRUE -keyout ca-key -out ca")).await;
    let signed = "-CA ca -CAkey ca-key -keyout key -out crt";
    run(dir.path(), &format!("{new} -subj /CN=pod -addext subjectAltName={names} {signed}")).await;
    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    (read("ca"), pb::RouteSecret { certificate_pem: read("crt"), key_pem: read("key"), passwords: Vec::new() })
}

/// Returns a ClientHello in many small records.
fn hello(name: &'static str) -> Vec<u8> {
    let mut config = Arc::unwrap_or_clone(rpc::tls::pod_client().unwrap());
    config.max_fragment_size = Some(32);
    let mut client = ClientConnection::new(config.into(), name.try_into().unwrap()).unwrap();
    let mut bytes = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut bytes).unwrap();
    }
    bytes
}

#[tokio::test]
async fn a_host_of_another_listener_than_the_server_names_is_misdirected() {
    let mut edge = Fixture::with_gateway(&[]);
    let (ca, secret) = issue("DNS:*.a.test").await;
    edge.set("secret/a/tls", Item::Secret(secret));
    edge.set("secret/a/other", Item::Secret(issue("DNS:other.test").await.1));
    let listeners =
        [("*.a.test", Https), ("own.a.test", Https), ("raw.a.test", Passthrough), ("closed.a.test", Closed)];
    edge.listeners(listeners.map(|(host, protocol)| listener(host, protocol)).into());
    edge.attach("httproute/a/site", "*.a.test", "", catch_all());

    let client = TlsConnector::from(Arc::new(CaBundle::from_pem(&ca).unwrap().client(&[]).unwrap()));
    let open =
        async |name: &'static str| client.connect(name.try_into().unwrap(), connect(VISITOR, edge.gateway).await).await;
    for (name, host, expected) in [
        ("X.a.test", "y.a.test", 503),
        ("x.a.test", "own.a.test", 421),
        ("x.a.test", "raw.a.test", 421),
        ("x.a.test", "closed.a.test", 421),
        ("own.a.test", "x.a.test", 421),
        ("x.a.test", "b.test", 404),
    ] {
        let mut stream = open(name).await.unwrap();
        stream.write_all(format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).await.unwrap();
        assert_eq!(status(&mut stream).await, expected, "{name} {host}");
    }
    assert!(open("closed.a.test").await.is_err());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_fragmented_hello_passes_through_to_a_live_pod_and_outlasts_a_drain() {
    let mut edge = Fixture::with_gateway(&["dead", "closed"]);
    let pod = listen();
    edge.endpoint("a/web/live", "a", pod.local_addr().unwrap().port());
    edge.set("cluster", Item::Cluster(pb::ClusterNetwork { access_log: true, ..Default::default() }));
    edge.listeners(vec![listener("", Https), listener("*.test", Passthrough)]);
    edge.attach("tlsroute/a/site", "*.test", "a.test", catch_all());
    edge.worker.shared.is_draining.store(true, std::sync::atomic::Ordering::Relaxed);

    let sent = [hello("a.test"), b"early data".to_vec()].concat();
    for size in [1, 7, sent.len()] {
        let mut client = connect(VISITOR, edge.gateway).await;
        for piece in sent.chunks(size) {
            client.write_all(piece).await.unwrap();
            tokio::task::yield_now().await;
        }
        let (mut server, _) = in_time(pod.accept()).await.unwrap();
        let mut received = vec![0; sent.len()];
        in_time(server.read_exact(&mut received)).await.unwrap();
        assert_eq!(received, sent);

        edge.sweep(3600);
        server.write_u32(7).await.unwrap();
        assert_eq!(in_time(client.read_u32()).await.unwrap(), 7);

        // The watchdog ends a connection that stays half closed.
        drop(server);
        assert!(in_time(client.read_u8()).await.is_err());
        edge.sweep(61);
        eventually(|| edge.worker.shared.budget.used() == 0).await;
    }

    let report = edge.report().await;
    let [flow] = &report.flows[..] else { panic!("{report:?}") };
    assert_eq!(
        [flow.connections, flow.requests, flow.received_bytes, flow.sent_bytes],
        [3, 0, 3 * sent.len() as u64, 12]
    );
    assert_eq!(report.access_log.matches("tlsroute/a/site").count(), 3);
}

#[tokio::test]
async fn a_connection_without_a_valid_tls_route_is_closed() {
    let mut edge = Fixture::with_gateway(&["a"]);
    edge.listeners(vec![listener("*.test", Passthrough)]);
    edge.attach("tlsroute/a/site", "*.test", "invalid.test", Route { backends: vec![backend("", 1)], ..catch_all() });
    edge.attach("httproute/a/site", "*.test", "http.test", catch_all());
    for name in ["invalid.test", "http.test", "unknown.test", "no.listener"] {
        assert!(in_time(edge.write(VISITOR, hello(name)).await.read_u8()).await.is_err(), "{name}");
    }
    assert!(edge.report().await.flows.is_empty());
}

#[tokio::test]
async fn each_policy_verifies_the_pod_on_its_own_connection() {
    let mut edge = Fixture::with_gateway(&[]);
    let (ca, secret) = issue("DNS:pod.test,URI:spiffe://a/pod").await;
    let (other_ca, _) = issue("DNS:pod.test").await;
    let acceptor = TlsAcceptor::from(Secret::from(secret).site.unwrap().config);
    let pods = edge.pods.clone();
    let address = accept(listen(), move |stream| {
        let handshake = acceptor.accept(stream);
        let pods = pods.clone();
        async move {
            let Ok(stream) = handshake.await else { return };
            serve_pod(stream, "a", pods).await;
        }
    });
    edge.endpoint("a/web/1", "a", address.port());
    edge.serve(catch_all());

    let policy = |port: Option<&str>, validation| {
        let targets = vec![PolicyTarget { service: "web".into(), port: port.map(Into::into) }];
        rpc::routes::encode_tls_policy(&BackendTlsPolicy { created_ms: 0, targets, validation })
    };
    edge.set("backendtlspolicy/a/all", policy(None, None));
    let uri = |text: &str| AltName::Uri(text.into());
    for (host, ca, alt_names, expected) in [
        ("pod.test", ca.as_str(), vec![], 200),
        ("other.test", &ca, vec![], 502),
        ("pod.test", &other_ca, vec![], 502),
        ("other.test", &ca, vec![uri("spiffe://a/pod")], 200),
        ("other.test", &other_ca, vec![uri("spiffe://a/pod")], 502),
        ("pod.test", &ca, vec![uri("spiffe://a")], 502),
        ("other.test", &ca, vec![uri("spiffe://a"), AltName::Host("pod.test".into())], 200),
        ("pod.test", "malformed", vec![], 500),
    ] {
        let case = format!("{host} {alt_names:?}");
        let validation = Validation { host: host.into(), ca_pem: Some(ca.into()), alt_names };
        edge.set("backendtlspolicy/a/port", policy(Some(""), Some(validation)));
        assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, expected, "{case}: {}", edge.problems());
    }
    edge.set("backendtlspolicy/a/port", None);
    edge.service("a/web", &["plain", "plain"]);
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 500);
    edge.set("backendtlspolicy/a/all", None);
    assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.nodes, ["plain"]);
}

#[tokio::test]
async fn the_server_name_selects_a_gateway_on_the_port_of_the_ingresses() {
    let mut edge = Fixture::with_pods(&[]);
    let (ca, secret) = issue("DNS:shop.test").await;
    edge.set("secret/a/tls", Item::Secret(secret));
    edge.listeners(vec![Listener { port: 443, ..listener("shop.test", Https) }]);
    edge.attach("httproute/infra/site", "shop.test", "shop.test", catch_all());
    edge.share_ports("infra/main", true);

    let client = TlsConnector::from(Arc::new(CaBundle::from_pem(&ca).unwrap().client(&[]).unwrap()));
    let mut stream = client.connect("shop.test".try_into().unwrap(), connect(VISITOR, edge.https).await).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: shop.test\r\n\r\n").await.unwrap();
    assert_eq!(status(&mut stream).await, 503);
}

#[tokio::test]
async fn a_host_without_a_certificate_serves_only_its_challenges_over_tls() {
    const CHALLENGE: &str = "/.well-known/acme-challenge/token";
    let mut edge = Fixture::with_gateway(&[]);
    edge.set("secret/a/tls", Item::Secret(issue("DNS:old.test").await.1));
    edge.listeners(vec![listener("old.test", Https), listener("new.test", Closed)]);
    edge.route("a/site", &site("/", Vec::new()));
    for host in ["old.test", "new.test", "site"] {
        let challenge = pb::Challenge { key_authorization: "token.print".into() };
        edge.set(&format!("challenge/{host}/token"), Item::Challenge(challenge));
    }

    let client = TlsConnector::from(rpc::tls::pod_client().unwrap());
    for (address, host, path, expected) in [
        (edge.gateway, "old.test", CHALLENGE, 200),
        (edge.gateway, "new.test", CHALLENGE, 200),
        (edge.gateway, "new.test", "/", 421),
        (edge.https, "site", CHALLENGE, 200),
        (edge.https, "site", "/", 421),
    ] {
        let mut stream = client.connect(host.try_into().unwrap(), connect(VISITOR, address).await).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).await.unwrap();
        assert_eq!(status(&mut stream).await, expected, "{host}{path}");
        if host != "old.test" {
            in_time(stream.read_to_end(&mut Vec::new())).await.unwrap();
        }
    }
    assert!(client.connect("sit".try_into().unwrap(), connect(VISITOR, edge.https).await).await.is_err());

    let mut service = edge.gateway_service();
    service.ports[0].port = 443;
    edge.set("service/infra/main", Item::Service(service));
    edge.listeners(vec![Listener { port: 443, ..listener("new.test", Closed) }]);
    let handshake = client.connect("new.test".try_into().unwrap(), connect(VISITOR, edge.gateway).await).await;
    assert!(handshake.is_ok(), "the port has no open listener yet");
}
