//! Socket helpers: listening on addresses that may not exist yet and on ports shared by several nodes, and
//! connection limits.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::task;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const BACKLOG: i32 = 4096;
/// Delay after a failed `accept`, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The graceful shutdown of a group of servers. Clones share it.
#[derive(Clone, Default)]
pub struct Drain {
    /// Cancelled when the servers must stop accepting connections.
    pub shutdown: CancellationToken,
    /// Tracks the connections that may finish their requests after `shutdown`.
    pub connections: TaskTracker,
}

impl Drain {
    /// Spawns the work for one request or connection, and tracks it.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        task::spawn(name, self.connections.track_future(work));
    }
}

/// Returns a non-blocking socket bound to `address`, which need not exist yet. `shared` sets `SO_REUSEPORT`.
pub fn bound(address: SocketAddr, kind: Type, shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    // Linux applies this option to both families.
    socket.set_freebind_v4(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(address.port() != 0 && kind == Type::STREAM)?;
    socket.set_reuse_port(shared)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Returns a listening TCP socket. A fixed port is shared with the other nodes of the machine, and with a successor.
pub fn listening(address: SocketAddr) -> io::Result<Socket> {
    let socket = bound(address, Type::STREAM, address.port() != 0)?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// Returns a Tokio TCP listener on `address`, which need not exist yet.
pub fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(listening(address)?.into())
}

/// Returns a Tokio UDP socket on `address`, which need not exist yet.
pub fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bound(address, Type::DGRAM, false)?.into())
}

/// Limits concurrent operations fairly: a client gets a permit only while it holds fewer than are still free, so no
/// client can take all.
#[derive(Clone)]
pub struct FairConcurrencyLimiter<K = IpAddr>(Arc<Mutex<(usize, BTreeMap<K, usize>)>>);

/// One slot of a `FairConcurrencyLimiter`, released on drop.
pub struct FairConcurrencyPermit<K: Clone + Ord = IpAddr>(FairConcurrencyLimiter<K>, K);

impl<K: Clone + Ord> FairConcurrencyLimiter<K> {
    /// Creates a limiter with `count` permits.
    pub fn new(count: usize) -> Self {
        Self(Arc::new(Mutex::new((count, BTreeMap::new()))))
    }

    /// Returns a permit for `client`, or `None` if the client already has its fair share.
    pub fn try_acquire(&self, client: K) -> Option<FairConcurrencyPermit<K>> {
        let (free, taken) = &mut *self.0.lock();
        (taken.get(&client).unwrap_or(&0) < free).then(|| {
            *free -= 1;
            *taken.entry(client.clone()).or_default() += 1;
            FairConcurrencyPermit(self.clone(), client)
        })
    }
}

impl<K: Clone + Ord> Drop for FairConcurrencyPermit<K> {
    fn drop(&mut self) {
        let (free, taken) = &mut *self.0.0.lock();
        *free += 1;
        if let Some(count @ 2..) = taken.remove(&self.1) {
            taken.insert(self.1.clone(), count - 1);
        }
    }
}

/// Accepts connections forever and serves each in its own task. A connection over the limit is closed, and each
/// connection's result is ignored.
pub async fn serve<F>(listener: TcpListener, max_connections: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future + Send + 'static,
{
    let limiter = FairConcurrencyLimiter::new(max_connections);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let (Some(permit), Ok(())) =
                    (limiter.try_acquire(client.ip()), base::tcp::set_options(&stream, Duration::from_secs(30)))
                else {
                    continue;
                };
                let served = serve(stream);
                task::spawn("proxy-connection", async move {
                    served.await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}
