//! The TCP forwarder of a local cluster: one port that always reaches a running master, because kubectl supports only
//! one server per cluster.
//!
//! It only copies bytes, so TLS stays end to end. A new connection goes to the master that served the last one, or to
//! the next master if that one refuses the connection. Masters that report not ready, for example with a full disk, are
//! tried last. If a connection to a master breaks, the client's connection is closed, and the client reconnects to a
//! running master.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use base::health::Registry;
use base::task::{self, Tasks};
use parking_lot::RwLock;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::layout::LocalClusterLayout;
use super::ports::ReservedPortSockets;
use crate::cli::client::credentials::client_for_master;

/// Delay before the next master is tried in parallel. On loopback a running master accepts immediately; only a
/// suspended process makes a connect wait.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a readiness probe. A master that does not respond in time counts as ready, and a connection attempt
/// decides.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of rounds over all masters before a client's connection is dropped.
const MAX_ROUNDS: usize = 20;
const ROUND_PAUSE: Duration = Duration::from_millis(50);

struct Backends {
    ports: RwLock<Vec<u16>>,
    /// API ports of the masters that reported not ready.
    unready: RwLock<Vec<u16>>,
    /// Index of the master that served the last connection.
    last: AtomicUsize,
}

/// Forwards connections to the masters of the local cluster in `dir` until `shutdown` is cancelled.
pub async fn run(dir: PathBuf, shutdown: CancellationToken) -> Result<()> {
    let layout = LocalClusterLayout::load(&dir)?;
    let port = layout.spec.port;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("port {port} is taken; stop what uses it (`ss -ltnp 'sport = :{port}'`)"))?;
    let masters = Arc::new(Backends::new(ports(&layout)));

    let tasks = Tasks::new(&shutdown, &Registry::<()>::default());
    let probed = masters.clone();
    tasks.restarting("probe-readiness", move || probe_readiness(layout.clone(), probed.clone()));

    let mut reservations = ReservedPortSockets::default();
    let mut reload = tokio::time::interval(RELOAD_INTERVAL);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            _ = reload.tick() => refresh(&dir, &masters, &mut reservations),
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => { task::spawn("forward-connection", serve(client, masters.clone())); }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ROUND_PAUSE).await;
                }
            },
        }
    }
}

fn ports(layout: &LocalClusterLayout) -> Vec<u16> {
    layout.spec.masters.iter().map(|master| master.api).collect()
}

/// Reloads the layout to pick up masters that a later `up` added, and reserves the ports of stopped masters against
/// other local clusters.
fn refresh(dir: &Path, masters: &Backends, reservations: &mut ReservedPortSockets) {
    let Ok(layout) = LocalClusterLayout::load(dir) else { return };
    for master in &layout.spec.masters {
        reservations.reserve_shared(master.api);
        reservations.reserve_shared(master.peer);
    }
    *masters.ports.write() = ports(&layout);
}

impl Backends {
    fn new(ports: Vec<u16>) -> Self {
        Self { ports: RwLock::new(ports), unready: Default::default(), last: AtomicUsize::new(0) }
    }

    /// Returns the index and port of each master, in the order in which to try them.
    fn order(&self) -> Vec<(usize, u16)> {
        let ports = self.ports.read().clone();
        let unready = self.unready.read().clone();
        let first = self.last.load(Ordering::Relaxed);
        let mut order: Vec<(usize, u16)> =
            (0..ports.len()).map(|step| (first + step) % ports.len()).map(|index| (index, ports[index])).collect();
        order.sort_by_key(|(_, port)| unready.contains(port));
        order
    }
}

/// Polls `/readyz` of every master over persistent connections, and records those that are not ready.
async fn probe_readiness(layout: LocalClusterLayout, masters: Arc<Backends>) {
    let mut clients: BTreeMap<u16, kube::Client> = BTreeMap::new();
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let ports = masters.ports.read().clone();
        let probes = ports.into_iter().map(|port| {
            let kubeconfig = layout.kubeconfig();
            let known = clients.remove(&port);
            async move {
                let probes = tokio::time::timeout(PROBE_TIMEOUT, is_ready(&kubeconfig, port, known));
                probes.await.ok().flatten().map(|(client, ready)| (port, client, ready))
            }
        });
        let results = futures::future::join_all(probes).await.into_iter().flatten();
        let mut unready = Vec::new();
        for (port, client, ready) in results {
            clients.insert(port, client);
            unready.extend((!ready).then_some(port));
        }
        *masters.unready.write() = unready;
    }
}

/// Probes the master at `port`, and returns the client and whether the master is ready. Returns `None` if there is no
/// response, for example because the credentials expired.
async fn is_ready(kubeconfig: &Path, port: u16, known: Option<kube::Client>) -> Option<(kube::Client, bool)> {
    let client = match known {
        Some(client) => client,
        None => client_for_master(kubeconfig, &format!("https://127.0.0.1:{port}"), PROBE_TIMEOUT).await.ok()?,
    };
    let request = http::Request::get("/readyz").body(Vec::new()).ok()?;
    match client.request_text(request).await {
        Ok(_) => Some((client, true)),
        Err(kube::Error::Api(status)) => Some((client, status.code < 500)),
        Err(_) => None,
    }
}

async fn serve(client: TcpStream, masters: Arc<Backends>) {
    let Some(master) = connect(&masters).await else {
        tracing::warn!("no master accepts connections");
        return;
    };
    proxy::forward::relay(client, master).await;
}

async fn connect(masters: &Backends) -> Option<TcpStream> {
    for _ in 0..MAX_ROUNDS {
        let order = masters.order();
        let addresses: Vec<SocketAddr> = order.iter().map(|(_, port)| (Ipv4Addr::LOCALHOST, *port).into()).collect();
        if let Some((index, stream)) = proxy::forward::connect_any(&addresses, ATTEMPT_DELAY).await {
            masters.last.store(order[index].0, Ordering::Relaxed);
            return Some(stream);
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_dead_master_is_skipped() {
        let dead = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("bind");
        let dead_port = dead.local_addr().expect("address").port();
        drop(dead);
        let living = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("bind");
        let living_port = living.local_addr().expect("address").port();
        let masters = Backends::new(vec![dead_port, living_port]);
        let mut stream = connect(&masters).await.expect("the living one");
        let (mut served, _) = living.accept().await.expect("accepted");
        stream.write_all(b"hello").await.expect("write");
        let mut bytes = [0; 5];
        served.read_exact(&mut bytes).await.expect("read");
        assert_eq!(&bytes, b"hello");
        assert_eq!(masters.last.load(Ordering::Relaxed), 1, "the next connection begins there");
    }

    #[test]
    fn an_unready_master_is_tried_last() {
        let masters = Backends::new(vec![1, 2, 3]);
        masters.last.store(1, Ordering::Relaxed);
        for (unready, expected) in
            [(vec![], [2, 3, 1]), (vec![2], [3, 1, 2]), (vec![3, 2], [1, 2, 3]), (vec![1, 2, 3], [2, 3, 1])]
        {
            *masters.unready.write() = unready;
            assert_eq!(masters.order().into_iter().map(|(_, port)| port).collect::<Vec<_>>(), expected);
        }
    }
}
