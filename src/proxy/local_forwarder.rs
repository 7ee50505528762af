//! The TCP forwarder of a local cluster: one port that always reaches a running master, because kubectl supports only
//! one server per cluster.
//!
//! It only copies bytes, so TLS stays end to end. A new connection goes to the master that served the last one, or to
//! the next master if that one refuses the connection. Masters that are not ready or do not respond are tried last. If
//! a connection to a master breaks or the master is frozen, the client's connection is closed, and the client
//! reconnects to a running master.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::health::Registry;
use base::task::{self, Tasks};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use rpc::pki::PkiError;
use rpc::readiness::Prober;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::forward::{AvoidedMasters, connect_any, relay_to_master};

/// Delay before the next master is tried in parallel. On loopback a running master accepts immediately; only a
/// suspended process makes a connect wait.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// A master counts as frozen after this many probes without a response. One that responds sheds its clients itself.
const MAX_SILENT_ROUNDS: u32 = 7;
/// Maximum number of rounds over all masters before a client's connection is dropped.
const MAX_ROUNDS: usize = 20;
const ROUND_PAUSE: Duration = Duration::from_millis(50);

struct Backends {
    ports: watch::Receiver<Vec<u16>>,
    /// API ports of the masters that failed their last probe.
    unready: RwLock<Vec<u16>>,
    frozen: watch::Sender<AvoidedMasters>,
    /// Index of the master that served the last connection.
    last: AtomicUsize,
}

/// Forwards the connections of `listener` until `shutdown` is cancelled. `ports` holds the masters' API ports on
/// 127.0.0.1.
pub fn run(
    listener: TcpListener,
    ports: watch::Receiver<Vec<u16>>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let masters = Arc::new(Backends::new(ports));
        let tasks = Tasks::new(&shutdown, &Registry::<()>::default());
        let probed = masters.clone();
        tasks.restarting("probe-readiness", move || probe_readiness(probed.clone()));

        while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
            match accepted {
                Ok((client, _)) => {
                    task::spawn("forward-connection", serve(client, masters.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ROUND_PAUSE).await;
                }
            }
        }
    })
}

impl Backends {
    fn new(ports: watch::Receiver<Vec<u16>>) -> Self {
        Self { ports, unready: Default::default(), frozen: Default::default(), last: AtomicUsize::new(0) }
    }

    /// Returns the index and port of each master, in the order in which to try them.
    fn order(&self) -> Vec<(usize, u16)> {
        let ports = self.ports.borrow().clone();
        let unready = self.unready.read().clone();
        let first = self.last.load(Ordering::Relaxed);
        let mut order: Vec<(usize, u16)> =
            (0..ports.len()).map(|step| (first + step) % ports.len()).map(|index| (index, ports[index])).collect();
        order.sort_by_key(|(_, port)| unready.contains(port));
        order
    }
}

/// Polls `/readyz` of every master, and records those that fail. Returns only if TLS cannot be set up.
async fn probe_readiness(masters: Arc<Backends>) -> Result<(), PkiError> {
    let mut prober = Prober::new()?;
    loop {
        let mut ports = masters.ports.borrow().clone();
        // There is no alternative to the only master.
        if ports.len() == 1 {
            ports.clear();
        }
        let addresses = Vec::from_iter(ports.into_iter().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port))));
        let names = Vec::from_iter(addresses.iter().map(ToString::to_string));
        let results = prober.round(&names, None).await;

        let mut unready = Vec::new();
        let mut frozen = AvoidedMasters::new();
        let is_any_ready = results.values().any(|health| health.is_ready());
        for address in addresses {
            let Some(health) = results.get(&address.to_string()) else { continue };
            // If no master is ready, one that responds can at least say why.
            let is_unready = if is_any_ready { health.is_failing() } else { health.status.is_none() };
            unready.extend(is_unready.then_some(address.port()));
            frozen.extend((health.silent_rounds >= MAX_SILENT_ROUNDS).then_some(address));
        }
        *masters.unready.write() = unready;
        masters.frozen.send_if_modified(|current| std::mem::replace(current, frozen) != *current);
    }
}

async fn serve(client: TcpStream, masters: Arc<Backends>) {
    let Some(master) = connect(&masters).await else {
        tracing::warn!("no master accepts connections");
        return;
    };
    // Only a connection that has broken has no peer.
    let Ok(address) = master.peer_addr() else { return };
    relay_to_master(client, master, address, masters.frozen.subscribe()).await;
}

async fn connect(masters: &Backends) -> Option<TcpStream> {
    for _ in 0..MAX_ROUNDS {
        let order = masters.order();
        let addresses: Vec<SocketAddr> = order.iter().map(|(_, port)| (Ipv4Addr::LOCALHOST, *port).into()).collect();
        if let Some((index, stream)) = connect_any(&addresses, |_| ATTEMPT_DELAY).await {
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
        let dead = tokio::net::TcpSocket::new_v4().expect("a socket");
        dead.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("bind");
        let dead_port = dead.local_addr().expect("address").port();
        let living = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("bind");
        let living_port = living.local_addr().expect("address").port();
        let masters = Backends::new(watch::Sender::new(vec![dead_port, living_port]).subscribe());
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
        let masters = Backends::new(watch::Sender::new(vec![1, 2, 3]).subscribe());
        masters.last.store(1, Ordering::Relaxed);
        for (unready, expected) in
            [(vec![], [2, 3, 1]), (vec![2], [3, 1, 2]), (vec![3, 2], [1, 2, 3]), (vec![1, 2, 3], [2, 3, 1])]
        {
            *masters.unready.write() = unready;
            assert_eq!(masters.order().into_iter().map(|(_, port)| port).collect::<Vec<_>>(), expected);
        }
    }
}
