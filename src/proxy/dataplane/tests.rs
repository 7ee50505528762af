//! Tests of the server within one process, with the test as its supervisor. Real processes are in
//! tests/e2e/network/restarts.rs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use objects::ip::IpFamily;
use rpc::pb::{self, feed_item::Item};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;

use super::listeners::{DataplaneListeners, FamilyListeners};
use super::protocol::{self, DataplaneActivityReport, DataplaneHandoverState, SupervisorMessage};
use super::*;
use crate::bench::{dns_query, isolated, service, shell, slice};
use crate::feed::network_state::NetworkState;
use crate::floating::FloatingIpState;
use crate::ports::{NodePorts, ServiceHostPort};
use crate::reachability::Suspects;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A data dir whose path is too long for a socket address.
struct LongDataDir(PathBuf);

impl LongDataDir {
    fn new() -> Self {
        let path = std::env::temp_dir().join(format!("dataplane-{}-{}", rand::random::<u64>(), "x".repeat(120)));
        std::fs::create_dir_all(path.join("proxy")).expect("a directory");
        Self(path)
    }

    /// Starts a server, and returns once its control socket is in place.
    async fn start(
        &self,
        listeners: &DataplaneListeners,
        state: DataplaneHandoverState,
    ) -> (UnixStream, JoinHandle<Result<(), Error>>) {
        use std::os::unix::fs::MetadataExt as _;
        let inode = || std::fs::metadata(socket_path(&self.0)).ok().map(|metadata| metadata.ino());
        let (mut ours, theirs) = UnixStream::pair().expect("a pair");
        let path = self.0.clone();
        let before = inode();
        let server =
            tokio::spawn(async move { server::serve(&path, theirs, Arc::default(), std::future::pending).await });
        protocol::send_handshake(&mut ours, listeners, state).await.expect("sent");
        let registered = async {
            while inode() == before {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TIMEOUT, registered).await.expect("the control socket appears");
        (ours, server)
    }
}

impl Drop for LongDataDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn view(revision: u64, address: &str) -> NetworkState {
    let mut view = NetworkState::default();
    view.position = pb::FeedPosition { epoch: 1, revision, digest: 0 };
    view.set("service/a/web", Some(Item::Service(service(address))));
    view
}

fn bind() -> DataplaneListeners {
    let primary = FamilyListeners::bind(Ipv4Addr::LOCALHOST.into()).expect("bound");
    DataplaneListeners { primary: Arc::new(primary), secondary: None }
}

async fn resolve(port: u16) -> String {
    resolve_at(Ipv4Addr::LOCALHOST.into(), port).await
}

async fn resolve_at(address: IpAddr, port: u16) -> String {
    let socket = UdpSocket::bind((address, 0)).await.expect("a socket");
    let mut bytes = Vec::with_capacity(512);
    let query = dns_query("web.a.svc.cluster.local.", RecordType::A).expect("a query");
    socket.send_to(&query, (address, port)).await.expect("sent");
    tokio::time::timeout(TIMEOUT, socket.recv_buf(&mut bytes)).await.expect("in time").expect("a response");
    Message::from_vec(&bytes).expect("a message").answers.iter().map(|record| record.data.to_string()).collect()
}

#[tokio::test]
async fn a_server_outlives_its_supervisor_and_gives_the_next_one_its_sockets_and_state() {
    let dir = LongDataDir::new();
    let listeners = bind();
    let old = view(1, "10.96.0.5");
    let new = view(2, "10.96.0.6");
    let ports = listeners.primary.ports;
    let state = DataplaneHandoverState { binary: "first".into(), view: old.clone(), ..Default::default() };
    let (mut stream, server) = dir.start(&listeners, state).await;
    assert_eq!(resolve(ports.dns_udp).await, "10.96.0.5");
    protocol::send(&mut stream, &SupervisorMessage { view: new.update_since(&old), ..Default::default() })
        .await
        .expect("sent");
    assert_eq!(protocol::receive::<DataplaneActivityReport>(&mut stream).await.expect("a report").dns_queries, 1);

    drop((stream, listeners));
    assert_eq!(resolve(ports.dns_udp).await, "10.96.0.6");
    let (mut stream, _) = connect(&dir.0).await.expect("connected").expect("it runs");
    let (listeners, state) = protocol::receive_handshake(&mut stream).await.expect("a handshake");
    assert_eq!((listeners.primary.ports, &*state.binary), (ports, "first"));
    assert!(old.or_newer(state.view).update_since(&new).is_none(), "an older checkpoint loses");

    drop(dir);
    tokio::time::timeout(TIMEOUT, server).await.expect("it exits with its data dir").expect("no panic").expect("ok");
}

#[tokio::test]
async fn a_replaced_server_keeps_its_connections_and_exits_after_the_last() {
    let dir = LongDataDir::new();
    let listeners = bind();
    let master = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let mut old_view = view(1, "10.96.0.5");
    let mut masters = slice(["127.0.0.1".to_owned()].into_iter());
    masters.ports[0] = pb::Port {
        name: "https".into(),
        port: master.local_addr().expect("bound").port().into(),
        ..Default::default()
    };
    old_view.set("slice/default/kubernetes/1", Some(Item::Slice(masters)));
    let (mut old_stream, old) =
        dir.start(&listeners, DataplaneHandoverState { view: old_view, ..Default::default() }).await;
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, listeners.primary.ports.api)).await.expect("connected");
    let (mut forwarded, _) = master.accept().await.expect("accepted");

    let _new = dir.start(&listeners, DataplaneHandoverState { view: view(2, "10.96.0.6"), ..Default::default() }).await;
    tokio::time::timeout(TIMEOUT, old_stream.read_u8()).await.expect("the old one notices").expect_err("closed");
    for _ in 0..20 {
        assert_eq!(resolve(listeners.primary.ports.dns_udp).await, "10.96.0.6");
    }
    client.write_u8(7).await.expect("sent");
    assert_eq!(forwarded.read_u8().await.expect("still forwarded"), 7);
    assert!(!old.is_finished());
    drop((client, forwarded));
    tokio::time::timeout(TIMEOUT, old).await.expect("it exits").expect("no panic").expect("ok");
}

#[test]
#[ignore = "needs root"]
fn a_connection_queued_at_a_node_port_survives_the_replacement_of_its_server() {
    let ran = isolated(async || {
        shell("ip link set lo up")?;
        let dir = LongDataDir::new();
        let listeners = bind();
        let backend = TcpListener::bind("127.0.0.1:0").await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 30080));
        let socket = crate::sockets::listening(address)?;
        // Another program has since bound the same number on another address, so a bind to 0.0.0.0 would fail.
        let _other = TcpListener::bind(("127.0.0.2", address.port())).await?;

        let port = ServiceHostPort {
            family: IpFamily::V4,
            protocol: pb::Protocol::Tcp,
            number: address.port(),
            target: Some(backend.local_addr()?),
        };
        let mut state =
            DataplaneHandoverState { node_port_sockets: vec![Arc::new(socket.into())], ..Default::default() };
        state.node_ports.insert("a/web".into(), [port].into());

        let _queued = TcpStream::connect(address).await?;
        let _server = dir.start(&listeners, state).await;
        tokio::time::timeout(TIMEOUT, backend.accept()).await.expect("it is forwarded")?;
        let (mut stream, _) = connect(&dir.0).await?.expect("it runs");
        let (_, state) = protocol::receive_handshake(&mut stream).await?;
        assert_eq!(state.node_port_sockets.len(), 1, "the next server gets it too");
        Ok(())
    });
    ran.expect("it ran");
}

#[tokio::test]
async fn a_server_serves_and_hands_over_the_sockets_of_both_families() {
    let dir = LongDataDir::new();
    let secondary = FamilyListeners::bind(Ipv6Addr::LOCALHOST.into()).expect("bound");
    let listeners = DataplaneListeners { secondary: Some(Arc::new(secondary)), ..bind() };
    let state = DataplaneHandoverState { view: view(1, "10.96.0.5"), ..Default::default() };
    let _server = dir.start(&listeners, state).await;

    let (mut stream, _) = connect(&dir.0).await.expect("connected").expect("it runs");
    let (received, _) = protocol::receive_handshake(&mut stream).await.expect("a handshake");
    assert_eq!(received.gateways(), listeners.gateways());
    for (old, new) in listeners.families().zip(received.families()) {
        assert_eq!(old.ports, new.ports);
        assert_eq!(resolve_at(new.gateway, new.ports.dns_udp).await, "10.96.0.5");
    }
}

#[test]
fn floating_addresses_of_both_families_are_handed_over() {
    let mut state = FloatingIpState::default();
    for (held, rejected) in [("192.0.2.1", "192.0.2.2"), ("fd00::1", "fd00::2")] {
        state.held.insert(held.parse().expect("an address"));
        state.rejected.insert(rejected.parse().expect("an address"), "in use".into());
    }
    assert_eq!(FloatingIpState::from(protocol::FloatingIpMessage::from(&state)), state);
}

#[tokio::test]
async fn the_handshake_carries_the_suspects() {
    let listeners = bind();
    let (mut ours, mut theirs) = UnixStream::pair().expect("a pair");
    let state = DataplaneHandoverState { suspects: Suspects::from_iter(["b"]), ..Default::default() };

    protocol::send_handshake(&mut ours, &listeners, state.clone()).await.expect("sent");
    let (_, received) = protocol::receive_handshake(&mut theirs).await.expect("a handshake");
    assert_eq!(received.suspects, state.suspects);
}

#[tokio::test]
async fn a_new_suspect_wakes_the_supervisor_and_may_cross_its_message() {
    for is_crossing in [false, true] {
        let (mut ours, mut theirs) = UnixStream::pair().expect("a pair");
        let (sender, suspects) = tokio::sync::watch::channel(Suspects::default());
        sender.send_replace(Suspects::from_iter(["b"]));
        tokio::spawn(async move {
            protocol::receive_update(&mut theirs, suspects).await?;
            protocol::send(&mut theirs, &DataplaneActivityReport { dns_queries: 7, ..Default::default() }).await
        });

        tokio::time::timeout(TIMEOUT, ours.readable()).await.expect("it is woken").expect("open");
        if !is_crossing {
            assert_eq!(ours.read_u8().await.expect("a byte"), protocol::REPORT_READY);
        }
        protocol::send(&mut ours, &SupervisorMessage::default()).await.expect("sent");
        assert_eq!(protocol::receive::<DataplaneActivityReport>(&mut ours).await.expect("a report").dns_queries, 7);
    }
}

#[test]
fn only_a_few_reachable_nodes_record_an_event_about_a_suspect() {
    let mut view = NetworkState::default();
    for index in 0..500 {
        view.set(&format!("node/n{index:03}"), Some(Item::Node(pb::NodeNetwork::default())));
    }
    let suspects = Suspects::from_iter(["n497", "n498"]);
    assert_eq!(supervisor::reporters(&view, &suspects, "n497"), ["n499", "n000", "n001", "n002"]);
}

#[test]
fn patching_with_a_node_port_diff_yields_the_new_ports() {
    let port = |number, leads_to: Option<SocketAddr>| ServiceHostPort {
        family: if leads_to.is_some() { IpFamily::V4 } else { IpFamily::V6 },
        protocol: pb::Protocol::Udp,
        number,
        target: leads_to,
    };
    let all = |entries: &[(&str, ServiceHostPort)]| {
        NodePorts::from_iter(
            entries.iter().map(|(name, port)| (name.to_string(), std::collections::BTreeSet::from([*port]))),
        )
    };
    let mut ports = all(&[("a/gone", port(1, None)), ("a/same", port(2, None)), ("a/changed", port(3, None))]);
    let new = all(&[
        ("a/new", port(4, None)),
        ("a/same", port(2, None)),
        ("a/changed", port(3, "10.96.0.5:80".parse().ok())),
    ]);
    let changes = protocol::diff_node_ports(&ports, &new);
    assert_eq!(changes.len(), 3);
    protocol::patch_node_ports(&mut ports, changes);
    assert_eq!(ports, new);
}

#[test]
fn the_log_keeps_only_the_most_recent_lines() {
    let buffer = Arc::new(log::DataplaneLogBuffer::default());
    tracing::subscriber::with_default(buffer.clone(), || (0..1000).for_each(|number| tracing::warn!(number, "failed")));
    let lines = buffer.take(false);
    assert_eq!((lines.len(), &*lines[255].level, &*lines[255].text), (256, "WARN", "failed number=999"));
}
