//! The visitors of the application and of the API. None of them retries, so every failure shows.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Machine, Role, Spec};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;

use super::application::{self, API_ADDRESS, BODY, CLUSTER_IP, GATEWAY_ADDRESS, REPLICAS, UDP_NODE_PORT};
use crate::run::clients::ApiClients;
use crate::run::matrix::cluster::{Cluster, NODE_PORT};
use crate::run::stability::cluster::eventually;
use crate::run::targets::{TargetMachine, blocking};

/// A request is bad if it fails or takes longer than this.
pub const SLOW: Duration = Duration::from_secs(1);

const INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for two retransmissions of a SYN.
const VISIT_TIMEOUT: Duration = Duration::from_secs(5);
const WARM_UP: Duration = Duration::from_secs(2);
const SESSION_INTERVAL: Duration = Duration::from_secs(1);
/// A long-lived connection counts as broken after this time without a response.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// UDP requests use these source ports in turn, so that their flows outlast a fault. One round takes longer than
/// [`SLOW`], after which a port is free again.
const UDP_PORTS: std::ops::Range<u16> = 20_000..20_032;
const MAX_RESPONSE_BYTES: u64 = 4096;

/// A way into the cluster. Those without a floating address use the entry node, which survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    FloatingIngress,
    FloatingGateway,
    NodeIngress,
    NodePort,
    ClusterIp,
    Udp,
    FloatingApi,
}

impl Path {
    pub const ALL: [Self; 7] = [
        Self::FloatingIngress,
        Self::FloatingGateway,
        Self::NodeIngress,
        Self::NodePort,
        Self::ClusterIp,
        Self::Udp,
        Self::FloatingApi,
    ];

    /// Returns whether the path's address moves between machines.
    pub fn is_floating(self) -> bool {
        matches!(self, Self::FloatingIngress | Self::FloatingGateway | Self::FloatingApi)
    }
}

/// A request that failed or was slow.
#[derive(Debug)]
pub struct BadVisit {
    pub path: Path,
    pub begun: Instant,
    /// `None` if it succeeded late.
    pub error: Option<String>,
}

/// The destinations of the visitors.
#[derive(Clone)]
pub struct Site {
    entry: Arc<Machine>,
    ingress: Ipv4Addr,
    api: kube::Client,
    api_path: &'static str,
}

impl Site {
    /// Returns when all paths work. The API's visitors request `api_path`.
    pub async fn open(cluster: &Cluster, entry: &str, api_path: &'static str) -> Result<Self> {
        let floating = TargetMachine::from(&Spec::new("floating", API_ADDRESS.octets()[3], Role::Master));
        let api = ApiClients::open(&cluster.lab.kubeconfig(), &[floating]).await?.0[0].client();
        let ingress = application::ingress_address(cluster).await?;

        let site = Self { entry: cluster.lab.machine(entry)?, ingress, api, api_path };
        site.await_quiet().await?;
        Ok(site)
    }

    /// Waits until no request is bad for a while.
    pub async fn await_quiet(&self) -> Result<()> {
        eventually("no request is bad before the fault", async || {
            let visitors = Visitors::start(self);
            tokio::time::sleep(WARM_UP).await;
            let bad = visitors.finish().await?.bad;
            ensure!(bad.is_empty(), "{} are bad, such as {:?}", bad.len(), bad[0]);
            Ok(())
        })
        .await
    }

    fn address(&self, path: Path) -> SocketAddr {
        SocketAddr::from(match path {
            Path::FloatingIngress => (self.ingress, 80_u16),
            Path::FloatingGateway => (GATEWAY_ADDRESS, 80),
            Path::NodeIngress => (self.entry.address(), 80),
            Path::NodePort => (self.entry.address(), NODE_PORT),
            Path::ClusterIp => (CLUSTER_IP, 80),
            Path::Udp => (self.entry.address(), UDP_NODE_PORT),
            Path::FloatingApi => (API_ADDRESS, 6443),
        })
    }

    async fn connect(&self, path: Path) -> Result<TcpStream> {
        let socket = if path == Path::ClusterIp {
            blocking(self.entry.clone(), |entry: &Machine| entry.in_network(|| Ok(TcpSocket::new_v4()?))).await?
        } else {
            TcpSocket::new_v4()?
        };
        socket.connect(self.address(path)).await.context("failed to connect")
    }

    async fn request(&self, path: Path, udp_port: u16) -> Result<()> {
        match path {
            Path::Udp => {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, udp_port)).await?;
                socket.connect(self.address(path)).await?;
                socket.send(b"x").await?;
                timeout(SLOW, socket.recv(&mut [0])).await??;
            }
            Path::FloatingApi => {
                let request = http::Request::get(self.api_path).header("connection", "close").body(Vec::new())?;
                self.api.request_text(request).await?;
            }
            _ => {
                let mut stream = self.connect(path).await?;
                exchange(&mut stream).await?;
            }
        }
        Ok(())
    }

    async fn visit(self, path: Path, udp_port: u16) -> Option<BadVisit> {
        let begun = Instant::now();
        let error = match timeout(VISIT_TIMEOUT, self.request(path, udp_port)).await {
            Ok(Ok(())) if begun.elapsed() <= SLOW => return None,
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(format!("{error:#}")),
            Err(_) => Some(format!("no response within {VISIT_TIMEOUT:?}")),
        };
        Some(BadVisit { path, begun, error })
    }
}

/// Sends one request to the application, and leaves the connection open.
async fn exchange(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web.example\r\n\r\n").await?;

    let mut input = stream.take(MAX_RESPONSE_BYTES);
    let mut response = Vec::<u8>::new();
    while !response.ends_with(BODY.as_bytes()) {
        let length = input.read_buf(&mut response).await?;
        ensure!(length > 0, "the connection was closed");
        if let Some((status, _)) = String::from_utf8_lossy(&response).split_once('\r') {
            ensure!(status.starts_with("HTTP/1.1 200"), "{status}");
        }
    }
    Ok(())
}

/// What the visitors have noticed.
#[derive(Default)]
pub struct Record {
    pub bad: Vec<BadVisit>,
    /// Why each long-lived connection broke.
    pub broken: Vec<String>,
    /// How often the router began to send a floating address to another machine.
    pub moves: usize,
}

/// Clients that run until this is finished or dropped.
pub struct Visitors {
    stop: CancellationToken,
    visits: JoinSet<Result<Record>>,
    sessions: JoinSet<Result<()>>,
}

impl Visitors {
    /// Starts 20 requests a second on every path, each on a new connection.
    pub fn start(site: &Site) -> Self {
        let stop = CancellationToken::new();
        let mut visits = JoinSet::new();
        visits.spawn(visit_all(site.clone(), stop.clone()));
        Self { stop, visits, sessions: JoinSet::new() }
    }

    /// Opens long-lived connections on every TCP path to the application.
    pub async fn open_sessions(&mut self, site: &Site) -> Result<()> {
        let paths = [Path::FloatingIngress, Path::FloatingGateway, Path::NodeIngress, Path::NodePort, Path::ClusterIp];
        for path in paths.repeat(REPLICAS) {
            let stream = timeout(VISIT_TIMEOUT, site.connect(path)).await??;
            let session = keep_alive(stream, self.stop.clone());
            self.sessions.spawn(async move { session.await.with_context(|| format!("{path:?}")) });
        }
        Ok(())
    }

    /// Sends no more requests, and waits for those in flight.
    pub async fn finish(mut self) -> Result<Record> {
        self.stop.cancel();
        let mut record = self.visits.join_next().await.context("the visitors did not start")???;
        let errors = self.sessions.join_all().await.into_iter().filter_map(Result::err);
        record.broken.extend(errors.map(|error| format!("{error:#}")));
        Ok(record)
    }
}

async fn keep_alive(mut stream: TcpStream, stop: CancellationToken) -> Result<()> {
    while !stop.is_cancelled() {
        timeout(SESSION_TIMEOUT, exchange(&mut stream)).await??;
        tokio::time::sleep(SESSION_INTERVAL).await;
    }
    Ok(())
}

/// Sends requests at a fixed rate, however long each takes, and watches the floating addresses.
async fn visit_all(site: Site, stop: CancellationToken) -> Result<Record> {
    let mut record = Record::default();
    let mut in_flight = JoinSet::new();
    let mut holders = [(site.ingress, None::<String>), (GATEWAY_ADDRESS, None), (API_ADDRESS, None)];
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    for udp_port in UDP_PORTS.cycle() {
        ticks.tick().await;
        if stop.is_cancelled() {
            break;
        }
        for path in Path::ALL {
            in_flight.spawn(site.clone().visit(path, udp_port));
        }
        while let Some(visit) = in_flight.try_join_next() {
            record.bad.extend(visit?);
        }

        for (address, previous) in &mut holders {
            let Some(current) = neighbour(*address).await? else { continue };
            if previous.as_ref().is_some_and(|previous| *previous != current) {
                record.moves += 1;
            }
            *previous = Some(current);
        }
    }

    let remaining = in_flight.join_all().await;
    record.bad.extend(remaining.into_iter().flatten());
    record.bad.sort_by_key(|visit| visit.begun);
    Ok(record)
}

/// Returns the hardware address to which the router sends the packets for `address`, if it knows one.
pub async fn neighbour(address: Ipv4Addr) -> Result<Option<String>> {
    let table = tokio::fs::read_to_string("/proc/net/arp").await?;
    let address = address.to_string();
    Ok(table.lines().find_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [ip, _, "0x2", hardware, ..] if ip == address => Some(hardware.to_owned()),
        _ => None,
    }))
}
