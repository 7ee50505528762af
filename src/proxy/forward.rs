//! The way from pods to a living master. Bytes are copied and nothing is terminated, so TLS stays between pod and master.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::run::Shared;
use crate::sockets;

const CONNECTIONS_MAX: usize = 8192;
const SUSPECT_FOR: Duration = Duration::from_secs(5);
/// See [`sockets::Watched`]: then the pod's client connects again, to another master.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a connection waits while no master accepts it, so that a restart of the masters is a delay and not an error.
const MASTER_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Servers that took no connection lately.
#[derive(Default)]
pub(crate) struct Suspects(Mutex<BTreeMap<SocketAddr, Instant>>);

impl Suspects {
    pub fn add(&self, server: SocketAddr) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(server, Instant::now());
    }

    /// By chance, and suspects last.
    pub fn order<T>(&self, servers: &mut [T], address: impl Fn(&T) -> SocketAddr) {
        servers.shuffle(&mut rand::rng());
        let mut suspects = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        suspects.retain(|_, since| since.elapsed() < SUSPECT_FOR);
        servers.sort_by_key(|server| suspects.contains_key(&address(server)));
    }
}

pub(crate) async fn api(shared: Arc<Shared>, listener: TcpListener) {
    let suspects = Arc::new(Suspects::default());
    let forward = |client| {
        let (views, suspects) = (shared.view.subscribe(), suspects.clone());
        shared.draining.track_future(async move {
            let deadline = Instant::now() + MASTER_TIMEOUT;
            while Instant::now() < deadline {
                let mut masters = views.borrow().masters();
                suspects.order(&mut masters, |master| *master);
                let connected = connect_any(&masters, rpc::dial::ATTEMPT_DELAY).await;
                let passed_over = connected.as_ref().map_or(masters.len(), |(index, _)| *index);
                masters.iter().take(passed_over).for_each(|master| suspects.add(*master));
                if let Some((_, master)) = connected {
                    return join(client, master).await;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        })
    };
    sockets::serve(listener, CONNECTIONS_MAX, forward).await;
}

/// Connects to the first of `servers` that accepts, and returns its index. Each attempt starts `delay` after the one before.
pub async fn connect_any(servers: &[SocketAddr], delay: Duration) -> Option<(usize, TcpStream)> {
    async fn connect(server: SocketAddr) -> std::io::Result<TcpStream> {
        tokio::time::timeout(rpc::transport::CONNECT_TIMEOUT, TcpStream::connect(server)).await?
    }
    let attempt = move |index: usize| connect(servers[index]);
    rpc::dial::first_success_with_retries(servers.len(), attempt, move |_| delay).await.ok()
}

/// Copies both ways until either ends or the server's machine falls silent.
pub async fn join(mut client: TcpStream, server: TcpStream) {
    // Neither side's errors matter here: either way both connections end.
    if let Ok(mut server) = client.set_nodelay(true).and(sockets::Watched::new(server, PATIENCE)) {
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}
