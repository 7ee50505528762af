//! Tests of which runtime serves a connection, of stalled TLS handshakes, and of revoked certificates.

use std::sync::Arc;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rpc::pki::{CertificateAuthorities, PeerSubject, signing_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::ListenerConnectionLimits;
use crate::server::listeners::{ListenerRequestHandlers, PEER, TlsListener};

/// Returns the name of the thread that serves a connection with this TLS configuration.
async fn served_by(address: &str, name: &str, config: Arc<rustls::ClientConfig>) -> String {
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let io = connect_tls(&transport, address, name, config, TIMEOUT).await.expect("connects");
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await.expect("handshake");
    tokio::spawn(connection);
    let request = Request::get("https://hactl/").body(Body::empty()).expect("a request");
    let body = sender.send_request(request).await.expect("answers").into_body().collect().await.expect("a body");
    String::from_utf8_lossy(&body.to_bytes()).into_owned()
}

/// Opens a connection that sends a ClientHello and nothing else.
async fn send_hello(address: &str, name: &str, config: Arc<rustls::ClientConfig>) -> tokio::net::TcpStream {
    let name = rustls::pki_types::ServerName::try_from(name.to_owned()).expect("a name");
    let mut hello = Vec::new();
    let mut client = rustls::ClientConnection::new(config, name).expect("a client");
    client.write_tls(&mut hello).expect("written");

    let mut stream = tokio::net::TcpStream::connect(address).await.expect("connects");
    stream.write_all(&hello).await.expect("sent");
    stream
}

/// The TLS configurations of two masters, and the server's DNS name.
struct PeerTlsFixture {
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
    identifier: tls::CertificateAuthenticator,
    name: String,
}

fn peers() -> PeerTlsFixture {
    let issuers = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    let peer = |member| {
        let name = PeerSubject { cluster_id: "c".into(), epoch: 1, member };
        let (key_pem, csr) = signing_request().expect("a key");
        let certificate_pem = issuers.issue_peer(&csr, &name, TIMEOUT * 60, unix_now()).expect("signed");
        tls::ReloadableCertificate::new(&rpc::pki::CertifiedKeyPem { certificate_pem, key_pem }, "peer").expect("pair")
    };
    let bundles = issuers.bundles();
    PeerTlsFixture {
        server: tls::peer_server(&peer(1), &bundles).expect("a server"),
        client: tls::peer_client(&peer(2), &bundles).expect("a client"),
        identifier: tls::CertificateAuthenticator::new(&bundles).expect("an identifier"),
        name: PeerSubject::dns("c", 1),
    }
}

impl PeerTlsFixture {
    async fn port(&self, limits: ListenerConnectionLimits) -> TlsListener {
        let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
        let server = self.server.clone().into();
        let identifier = self.identifier.clone();
        TlsListener::bind(&transport, PEER, "127.0.0.1:0", server, identifier, Arc::new(move || limits))
            .await
            .expect("a port")
    }
}

/// Returns handlers that respond with the name of their thread.
fn handlers(bulk: Option<tokio::runtime::Handle>) -> ListenerRequestHandlers {
    let response = || async { std::thread::current().name().unwrap_or_default().to_owned() };
    ListenerRequestHandlers {
        grpc: axum::Router::new(),
        http: Some(axum::Router::new().fallback(response)),
        check_identity: Arc::new(|_| Ok(())),
        audit: Arc::new(|| None),
        watch_revocation: Arc::new(|_| Some(Box::pin(std::future::pending()))),
        is_shedding: None,
        bulk,
    }
}

#[test]
fn bulk_never_passes_through_the_thread_of_the_port() {
    let runtime = |name: &str| {
        let built =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build();
        built.expect("a runtime")
    };
    let port_runtime = runtime("port");
    let bulk_runtime = runtime("bulk");
    let test = runtime("test");
    let peers = peers();
    let stop = CancellationToken::new();
    let port = test.block_on(peers.port(ListenerConnectionLimits::for_peer_port()));
    let address = port.address().expect("bound").to_string();
    port_runtime.spawn(port.serve(handlers(Some(bulk_runtime.handle().clone())), stop.clone()));
    test.block_on(async {
        assert_eq!(served_by(&address, &peers.name, peers.client.clone()).await, "port");
        assert_eq!(served_by(&address, &peers.name, tls::for_bulk(&peers.client)).await, "bulk");
    });
    stop.cancel();
}

#[tokio::test]
async fn shedding_closes_open_connections_and_accepts_new_ones() {
    let peers = peers();
    let port = peers.port(ListenerConnectionLimits::for_peer_port()).await;
    let address = port.address().expect("bound").to_string();
    let is_shedding = tokio::sync::watch::Sender::new(false);
    let handlers = ListenerRequestHandlers { is_shedding: Some(is_shedding.subscribe()), ..handlers(None) };
    tokio::spawn(port.serve(handlers, CancellationToken::new()));

    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let stream = connect_tls(&transport, &address, &peers.name, peers.client.clone(), TIMEOUT).await;
    let io = TokioIo::new(stream.expect("connected"));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.expect("handshake");
    let connection = tokio::spawn(connection);
    let request = Request::get("https://hactl/").body(Body::empty()).expect("a request");
    sender.send_request(request).await.expect("a response");

    is_shedding.send_replace(true);
    assert!(tokio::time::timeout(TIMEOUT, connection).await.is_ok(), "the connection stays open");
    assert!(!served_by(&address, &peers.name, peers.client.clone()).await.is_empty());
}

#[tokio::test]
async fn at_shutdown_the_port_closes_before_its_connections() {
    let peers = peers();
    let port = peers.port(ListenerConnectionLimits::for_peer_port()).await;
    let address = port.address().expect("bound").to_string();
    let stop = CancellationToken::new();
    let mut accepting = Box::pin(port.serve(handlers(None), stop.clone()));

    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let stream = tokio::select! {
        stream = connect_tls(&transport, &address, &peers.name, peers.client.clone(), TIMEOUT) => stream,
        () = &mut accepting => panic!("the port has closed"),
    };
    let io = TokioIo::new(stream.expect("connected"));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.expect("handshake");
    let connection = tokio::spawn(connection);

    // As on a busy machine, the connection's task runs before the accept loop does. A GOAWAY takes two round trips.
    stop.cancel();
    for _ in 0..3 {
        let request = Request::get("https://hactl/").body(Body::empty()).expect("a request");
        sender.send_request(request).await.expect("the connection serves while the port is open");
    }

    accepting.await;
    assert!(tokio::time::timeout(TIMEOUT, connection).await.is_ok(), "the connection stays open");
}

#[tokio::test]
async fn a_large_request_may_arrive_together_with_the_end_of_the_handshake() {
    let peers = peers();
    let port = peers.port(ListenerConnectionLimits::for_peer_port()).await;
    let address = port.address().expect("bound").to_string();
    let stop = CancellationToken::new();
    tokio::spawn(port.serve(handlers(None), stop.clone()));

    // The server shares this thread, so it reads nothing between the client's last handshake message and its data.
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let mut stream = connect_tls(&transport, &address, &peers.name, peers.client, TIMEOUT).await.expect("connects");
    // The HTTP/2 preface, empty settings, and a frame of an unknown type and 16 KiB, which the server ignores.
    let mut data = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\x40\0\xf0\0\0\0\0\0".to_vec();
    data.resize(data.len() + (16 << 10), 0);
    stream.write_all(&data).await.expect("sent");

    stream.read_u8().await.expect("the server's settings");
    stop.cancel();
}

#[tokio::test]
async fn a_stalled_handshake_blocks_no_other_client() {
    let peers = peers();
    // The handshake timeout is too long to free the permit during the test.
    let port = peers
        .port(ListenerConnectionLimits {
            handshakes: 1,
            handshake_timeout: TIMEOUT * 10,
            ..ListenerConnectionLimits::for_peer_port()
        })
        .await;
    let address = port.address().expect("bound").to_string();
    let stop = CancellationToken::new();
    tokio::spawn(port.serve(handlers(None), stop.clone()));

    let mut half = send_hello(&address, &peers.name, peers.client.clone()).await;
    half.read_u8().await.expect("the server has done its part");

    assert!(!served_by(&address, &peers.name, peers.client.clone()).await.is_empty());
    stop.cancel();
}

#[tokio::test]
async fn a_user_does_not_wait_behind_reconnecting_nodes() {
    let peers = peers();
    let limits = ListenerConnectionLimits {
        connections: 1000,
        connections_per_address: 1000,
        handshakes: 1,
        handshake_timeout: TIMEOUT * 10,
        ..ListenerConnectionLimits::for_peer_port()
    };
    let port = peers.port(limits).await;
    let address = port.address().expect("bound").to_string();
    let mut nodes = Vec::new();
    for _ in 0..100 {
        nodes.push(send_hello(&address, &peers.name, tls::for_node(&peers.client)).await);
    }
    tokio::spawn(port.serve(handlers(None), CancellationToken::new()));
    nodes[1].read_u8().await.expect("the queue of the nodes advances");

    assert!(!served_by(&address, &peers.name, peers.client.clone()).await.is_empty());
    let waiting = nodes.iter().filter(|node| node.try_read(&mut [0]).is_err()).count();
    assert!(waiting > 10, "only {waiting} nodes are behind the user");
}

#[tokio::test]
async fn a_handshake_abandoned_in_the_queue_gets_no_response() {
    let peers = peers();
    let port =
        peers.port(ListenerConnectionLimits { handshakes: 1, ..ListenerConnectionLimits::for_peer_port() }).await;
    let address = port.address().expect("bound").to_string();
    let _permit_holder = send_hello(&address, &peers.name, peers.client.clone()).await;
    let mut client = send_hello(&address, &peers.name, peers.client.clone()).await;
    client.shutdown().await.expect("closed");

    tokio::spawn(port.serve(handlers(None), CancellationToken::new()));
    assert!(client.read_u8().await.is_err(), "the server has computed its part");
}

#[tokio::test]
async fn a_connection_ends_with_the_ca_of_its_certificate() {
    let peers = peers();
    let limits = ListenerConnectionLimits {
        idle_timeout: TIMEOUT * 10,
        header_timeout: TIMEOUT * 10,
        ..ListenerConnectionLimits::for_peer_port()
    };
    let port = peers.port(limits).await;
    let address = port.address().expect("bound").to_string();
    tokio::spawn(port.serve(handlers(None), CancellationToken::new()));

    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let mut io = connect_tls(&transport, &address, &peers.name, peers.client.clone(), TIMEOUT).await.expect("connects");
    io.write_all(b"GET / HTTP/1.1\r\nhost: h\r\n\r\n").await.expect("sent");
    io.read_u8().await.expect("a response");

    let next = CertificateAuthorities::create("c", &CertificateLifetimes::default(), unix_now()).expect("issuers");
    peers.identifier.replace(&next.bundles()).expect("replaced");
    tokio::time::pause();
    let mut rest = Vec::new();
    assert!(tokio::time::timeout(TIMEOUT, io.read_to_end(&mut rest)).await.is_ok(), "the connection is still open");
}

#[tokio::test]
async fn a_client_that_ignores_goaway_is_still_revoked() {
    const GOAWAY: u8 = 7;
    let peers = peers();
    let limits = ListenerConnectionLimits {
        idle_timeout: Duration::from_millis(200),
        ..ListenerConnectionLimits::for_peer_port()
    };
    let port = peers.port(limits).await;
    let address = port.address().expect("bound").to_string();
    let (revoke, revoked) = tokio::sync::watch::channel(());
    let mut handlers = handlers(None);
    handlers.watch_revocation = Arc::new(move |_| {
        let mut revoked = revoked.clone();
        Some(Box::pin(async move { format!("{:?}", revoked.changed().await) }))
    });
    tokio::spawn(port.serve(handlers, CancellationToken::new()));

    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let mut io = connect_tls(&transport, &address, &peers.name, peers.client.clone(), TIMEOUT).await.expect("connects");
    // The preface and an empty SETTINGS frame.
    io.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.expect("sent");
    let mut header = [0; 9];
    while header[3] != GOAWAY {
        io.read_exact(&mut header).await.expect("a frame");
        io.read_exact(&mut vec![0; header[2].into()]).await.expect("its payload");
    }

    revoke.send_replace(());
    let mut rest = Vec::new();
    let before_keep_alive = Duration::from_secs(8);
    assert!(tokio::time::timeout(before_keep_alive, io.read_to_end(&mut rest)).await.is_ok(), "it is still open");
}

#[tokio::test]
async fn a_master_without_a_leader_does_not_accept_a_deleted_node() {
    let (replica, controls) = replica::memory::start_controlled(state::State::default());
    controls.depose();
    let node = rpc::AuthenticatedCertIdentity::Node { cluster_id: "c".into(), name: "n".into(), uid: "u".into() };
    let (sessions, _senders) = crate::sessions::tests::sessions_on(replica.clone(), Default::default());
    assert!(crate::server::revocation::identity_check(replica, "c".into(), sessions)(&node).is_err());
}

#[tokio::test]
async fn the_api_port_probes_silent_clients() {
    let master = start_first_master_with(|_| {}).await;
    let address = master.addresses.api;
    let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
    let client = connect_tls(&transport, &address.to_string(), tls::API_NAME, master.admin_tls(), TIMEOUT).await;
    let _client = client.expect("connects");

    // The second column is the local address, and the sixth the pending timer, of which 2 is the keepalive timer.
    let port = format!(":{:04X}", address.port());
    let has_keepalive = |line: &str| {
        let columns = Vec::from_iter(line.split_whitespace());
        columns[1].ends_with(port.as_str()) && columns[5].starts_with("02:")
    };
    let probed = async {
        let mut polls = tokio::time::interval(Duration::from_millis(50));
        while !std::fs::read_to_string("/proc/thread-self/net/tcp").expect("the sockets").lines().any(has_keepalive) {
            polls.tick().await;
        }
    };
    tokio::time::timeout(TIMEOUT, probed).await.expect("the connection has a keepalive timer");
}
