//! The visitors of the application and of the API. None of them retries, so every failure shows.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Machine, Role, Spec};
use objects::ip::IpFamily;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;

use super::application::{self, API_ADDRESS, BODY, GATEWAY_ADDRESS, REPLICAS, UDP_NODE_PORT, cluster_ip, in_family};
use super::neighbours;
use crate::run::clients::ApiClients;
use crate::run::targets::{TargetMachine, blocking};
use crate::run::trials::cluster::{Cluster, NODE_PORT};
use crate::run::wait::eventually;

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

    /// Returns whether the path exists in a family. The API has only one floating address.
    pub fn has(self, family: IpFamily) -> bool {
        self != Self::FloatingApi || family == IpFamily::V4
    }

    /// Returns every path with each of its families.
    pub fn with_families() -> impl Iterator<Item = (Self, IpFamily)> {
        let pairs = Self::ALL.into_iter().flat_map(|path| IpFamily::ALL.map(|family| (path, family)));
        pairs.filter(|(path, family)| path.has(*family))
    }

    /// Returns whether the path's address moves between machines.
    pub fn is_floating(self) -> bool {
        matches!(self, Self::FloatingIngress | Self::FloatingGateway | Self::FloatingApi)
    }
}

/// A request that failed or was slow.
#[derive(Debug)]
pub struct BadVisit {
    pub path: Path,
    pub family: IpFamily,
    pub begun: Instant,
    /// `None` if it succeeded late.
    pub error: Option<String>,
}

impl BadVisit {
    /// Returns whether the request took this path in this family.
    pub fn is_on(&self, path: Path, family: IpFamily) -> bool {
        self.path == path && self.family == family
    }
}

/// The destinations of the visitors.
#[derive(Clone)]
pub struct Site {
    entry: Arc<Machine>,
    /// In the order of [`IpFamily::ALL`].
    ingress: [IpAddr; 2],
    api: kube::Client,
    api_path: &'static str,
}

impl Site {
    /// Returns when all paths work. The API's visitors request `api_path`.
    pub async fn open(cluster: &Cluster, entry: &str, api_path: &'static str) -> Result<Self> {
        let floating = TargetMachine::from(&Spec::new("floating", API_ADDRESS.octets()[3], Role::Master));
        let api = ApiClients::open(&cluster.lab.kubeconfig(), &[floating]).await?.0[0].client();
        let ingress = [
            application::ingress_address(cluster, IpFamily::V4).await?,
            application::ingress_address(cluster, IpFamily::V6).await?,
        ];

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

    fn address(&self, path: Path, family: IpFamily) -> SocketAddr {
        let entry = in_family(self.entry.address(), family);
        SocketAddr::from(match path {
            Path::FloatingIngress => (self.ingress[family as usize], 80_u16),
            Path::FloatingGateway => (in_family(GATEWAY_ADDRESS, family), 80),
            Path::NodeIngress => (entry, 80),
            Path::NodePort => (entry, NODE_PORT),
            Path::ClusterIp => (cluster_ip(family), 80),
            Path::Udp => (entry, UDP_NODE_PORT),
            Path::FloatingApi => (IpAddr::V4(API_ADDRESS), 6443),
        })
    }

    async fn connect(&self, path: Path, family: IpFamily) -> Result<TcpStream> {
        let socket = if path == Path::ClusterIp {
            blocking(self.entry.clone(), move |entry: &Machine| entry.in_network(|| Ok(tcp_socket(family)?))).await?
        } else {
            tcp_socket(family)?
        };
        socket.connect(self.address(path, family)).await.context("failed to connect")
    }

    async fn request(&self, path: Path, family: IpFamily, udp_port: u16) -> Result<()> {
        match path {
            Path::Udp => {
                // With wildcard addresses, the two families could not share the port.
                let router = self.entry.gateways().into_iter().find(|address| IpFamily::of(*address) == family);
                let socket = UdpSocket::bind((router.context("the router lacks the family")?, udp_port)).await?;
                socket.connect(self.address(path, family)).await?;
                socket.send(b"x").await?;
                timeout(SLOW, socket.recv(&mut [0])).await??;
            }
            Path::FloatingApi => {
                let request = http::Request::get(self.api_path).header("connection", "close").body(Vec::new())?;
                self.api.request_text(request).await?;
            }
            _ => {
                let mut stream = self.connect(path, family).await?;
                exchange(&mut stream).await?;
            }
        }
        Ok(())
    }

    async fn visit(self, path: Path, family: IpFamily, udp_port: u16) -> Option<BadVisit> {
        let begun = Instant::now();
        let error = match timeout(VISIT_TIMEOUT, self.request(path, family, udp_port)).await {
            Ok(Ok(())) if begun.elapsed() <= SLOW => return None,
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(format!("{error:#}")),
            Err(_) => Some(format!("no response within {VISIT_TIMEOUT:?}")),
        };
        Some(BadVisit { path, family, begun, error })
    }
}

fn tcp_socket(family: IpFamily) -> std::io::Result<TcpSocket> {
    match family {
        IpFamily::V4 => TcpSocket::new_v4(),
        IpFamily::V6 => TcpSocket::new_v6(),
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
    /// Starts 20 requests a second on every path in each family, each on a new connection.
    pub fn start(site: &Site) -> Self {
        let stop = CancellationToken::new();
        let mut visits = JoinSet::new();
        visits.spawn(observe(site.clone(), stop.clone()));
        Self { stop, visits, sessions: JoinSet::new() }
    }

    /// Opens long-lived connections on every TCP path to the application.
    pub async fn open_sessions(&mut self, site: &Site) -> Result<()> {
        let paths = Path::with_families().filter(|(path, _)| !matches!(path, Path::Udp | Path::FloatingApi));
        let paths = Vec::from_iter(paths);
        for (path, family) in paths.repeat(REPLICAS) {
            let stream = timeout(VISIT_TIMEOUT, site.connect(path, family)).await??;
            let session = keep_alive(stream, self.stop.clone());
            self.sessions.spawn(async move { session.await.with_context(|| format!("{path:?} over {family}")) });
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

/// Sends requests and watches the floating addresses.
async fn observe(site: Site, stop: CancellationToken) -> Result<Record> {
    let floating = floating_addresses(&site);
    let (record, moves) = tokio::try_join!(visit_all(site, stop.clone()), neighbours::count_moves(&floating, &stop))?;
    Ok(Record { moves, ..record })
}

fn floating_addresses(site: &Site) -> Vec<IpAddr> {
    let paths = Path::with_families().filter(|(path, _)| path.is_floating());
    paths.map(|(path, family)| site.address(path, family).ip()).collect()
}

/// Sends requests at a fixed rate, however long each takes.
async fn visit_all(site: Site, stop: CancellationToken) -> Result<Record> {
    let mut record = Record::default();
    let mut in_flight = JoinSet::new();
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    for udp_port in UDP_PORTS.cycle() {
        ticks.tick().await;
        if stop.is_cancelled() {
            break;
        }
        for (path, family) in Path::with_families() {
            in_flight.spawn(site.clone().visit(path, family, udp_port));
        }
        while let Some(visit) = in_flight.try_join_next() {
            record.bad.extend(visit?);
        }
    }

    let remaining = in_flight.join_all().await;
    record.bad.extend(remaining.into_iter().flatten());
    record.bad.sort_by_key(|visit| visit.begun);
    Ok(record)
}
