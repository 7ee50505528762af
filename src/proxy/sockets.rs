//! Socket helpers: listening on addresses that may not exist yet and on ports shared by several nodes, and
//! connection limits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::limit::{Limiter, Share};
use base::task;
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

/// Accepts connections forever and serves each in its own task. A connection over the limit is closed, and each
/// connection's result is ignored.
pub async fn serve<F>(listener: TcpListener, max_connections: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future + Send + 'static,
{
    let limiter = Limiter::<IpAddr>::new(max_connections, Share::Half);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let Ok(permit) = limiter.try_acquire(&client.ip()) else { continue };
                if base::tcp::set_options(&stream, Duration::from_secs(30)).is_err() {
                    continue;
                }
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
