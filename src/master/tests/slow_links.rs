//! Tests a master behind a high-latency link, with real connections.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(300);

/// Copies bytes, each half a round trip late, until either side ends.
async fn copy_delayed(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (queue, mut queued) = tokio::sync::mpsc::channel::<(Instant, Vec<u8>)>(1024);
    tokio::spawn(async move {
        while let Some((arrival, bytes)) = queued.recv().await {
            tokio::time::sleep_until(arrival).await;
            to.write_all(&bytes).await?;
        }
        std::io::Result::Ok(())
    });
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if queue.send((Instant::now() + ROUND_TRIP / 2, buffer[..length].to_vec())).await.is_err() {
            return;
        }
    }
}

async fn relay(listener: TcpListener, target: SocketAddr) -> std::io::Result<()> {
    loop {
        let (client, _) = listener.accept().await?;
        let server = TcpStream::connect(target).await?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::spawn(copy_delayed(from_client, to_server));
        tokio::spawn(copy_delayed(from_server, to_client));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_master_votes_and_its_round_trip_is_shown() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let mut client = one.cluster_client().await;
    let request = pb::CreateTokenRequest { master: true, node: false, ttl_seconds: 600, ..Default::default() };
    let token = client.create_token(request.clone()).await.expect("a token").into_inner().token;

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let advertise_peer = listener.local_addr().expect("an address").to_string();
    let data = tempfile::tempdir().expect("tempdir");
    let options = ClusterJoinOptions {
        data_dir: data.path().to_owned(),
        address: one.addresses.api.to_string(),
        token,
        master: Some(MasterJoinOptions {
            name: "two".into(),
            advertise_api: "127.0.0.1:1".into(),
            advertise_peer: advertise_peer.clone(),
            kubeconfig: data.path().join("admin.kubeconfig"),
        }),
        node: None,
        version: String::new(),
        nonce: "of two".into(),
        replaces: None,
        epoch: 0,
    };
    let joined = join(&options).await.expect("joins");
    let config = Config { advertise_peer, ..on_loopback(Config::new(data.path(), joined.cluster_id, 2)) };
    let two = start(config, data).await;
    tokio::spawn(relay(listener, two.addresses.peer));

    let is_measured = |member: &pb::MemberStatus| {
        let timing = member.status.as_ref().and_then(|own| own.timing.as_ref());
        let is_slow = |round_trip: &pb::RoundTrip| Duration::from_micros(round_trip.micros) >= ROUND_TRIP;
        timing.is_some_and(|timing| timing.raised && timing.round_trips.iter().any(is_slow))
    };
    let measured = async {
        loop {
            let members = one.wait_for_leader().await.members;
            if members.iter().filter(|member| member.voter).count() == 2 && members.iter().any(is_measured) {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, measured).await.expect("it votes, and its round trip is measured");
    client.create_token(request).await.expect("a write that needs both masters");
    two.stop().await;
    one.stop().await;
}
