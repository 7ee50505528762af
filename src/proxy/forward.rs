//! Forwards API connections from pods to a live master. It only copies bytes, so TLS stays end to end between pod and
//! master.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::feed::network_state::NetworkState;
use crate::sockets;

const MAX_CONNECTIONS: usize = 8192;
const FAILURE_PENALTY_PERIOD: Duration = Duration::from_secs(5);
/// Keepalive interval of connections to a master. After about three without a response the connection fails, and the
/// pod's client reconnects to another master.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a connection waits while no master accepts it, so that a restart of the masters is a delay and not an
/// error.
const MASTER_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Servers that recently failed to accept a connection, each with the time of the failure.
#[derive(Default)]
pub(crate) struct RecentlyFailedServers(Mutex<BTreeMap<SocketAddr, Instant>>);

impl RecentlyFailedServers {
    /// Records that `server` has just failed to accept a connection.
    pub fn add(&self, server: SocketAddr) {
        self.0.lock().insert(server, Instant::now());
    }

    /// Shuffles `servers`, and moves those that recently failed to the end.
    pub fn order<T>(&self, servers: &mut [T], address: impl Fn(&T) -> SocketAddr) {
        servers.shuffle(&mut rand::rng());
        let mut recently_failed = self.0.lock();
        recently_failed.retain(|_, since| since.elapsed() < FAILURE_PENALTY_PERIOD);
        servers.sort_by_key(|server| recently_failed.contains_key(&address(server)));
    }
}

pub(crate) async fn serve_api(view: watch::Receiver<NetworkState>, connections: TaskTracker, listener: TcpListener) {
    let recently_failed = Arc::new(RecentlyFailedServers::default());
    let forward = |client| {
        let views = view.clone();
        let recently_failed = recently_failed.clone();
        connections.track_future(async move {
            let deadline = Instant::now() + MASTER_TIMEOUT;
            while Instant::now() < deadline {
                let mut masters = views.borrow().masters();
                recently_failed.order(&mut masters, |master| *master);
                let connected = connect_any(&masters, rpc::dial::ATTEMPT_DELAY).await;
                let passed_over = connected.as_ref().map_or(masters.len(), |(index, _)| *index);
                masters.iter().take(passed_over).for_each(|master| recently_failed.add(*master));
                if let Some((_, master)) = connected {
                    return relay(client, master).await;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        })
    };
    sockets::serve(listener, MAX_CONNECTIONS, forward).await;
}

/// Connects to the first of `servers` that accepts, and returns its index. Each attempt starts `delay` after the one
/// before.
pub async fn connect_any(servers: &[SocketAddr], delay: Duration) -> Option<(usize, TcpStream)> {
    async fn connect(server: SocketAddr) -> std::io::Result<TcpStream> {
        tokio::time::timeout(rpc::transport::CONNECT_TIMEOUT, TcpStream::connect(server)).await?
    }
    let attempt = move |index: usize| connect(servers[index]);
    rpc::dial::first_success_with_retries(servers.len(), attempt, move |_| delay).await.ok()
}

/// Copies bytes in both directions until either connection ends or the server's machine stops responding.
pub async fn relay(mut client: TcpStream, server: TcpStream) {
    // Neither side's errors matter here: either way both connections end.
    if let Ok(mut server) = client.set_nodelay(true).and(sockets::KeepaliveTcpStream::new(server, KEEPALIVE_INTERVAL)) {
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}
