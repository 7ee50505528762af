//! Socket helpers: listening on addresses that may not exist yet and on ports shared by several nodes, and
//! connection limits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::limit::FairMap;
use base::task;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::{CancellationToken, DropGuard};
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

/// Shares a number of connections or queries between clients. One client gets at most half. When all are in use, the
/// client that has the most loses its oldest, so a tenant with many pods cannot lock out another pod.
pub struct Slots {
    capacity: usize,
    last_id: u64,
    /// Removing an entry ends the work in its slot.
    used: Arc<Mutex<FairMap<IpAddr, u64, DropGuard>>>,
}

/// One of the [`Slots`], released when dropped.
pub struct Slot {
    client: IpAddr,
    id: u64,
    evicted: CancellationToken,
    used: Arc<Mutex<FairMap<IpAddr, u64, DropGuard>>>,
}

impl Slots {
    /// Creates `capacity` free slots.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, last_id: 0, used: Arc::default() }
    }

    /// Takes a slot for `client`. Returns `None` if it has its share.
    pub fn acquire(&mut self, client: IpAddr) -> Option<Slot> {
        let mut used = self.used.lock();
        if used.count(&client) >= self.capacity.div_ceil(2) || !used.make_room(&client, self.capacity) {
            return None;
        }
        self.last_id += 1;
        let evicted = CancellationToken::new();
        used.insert(&client, self.last_id, evicted.clone().drop_guard());
        Some(Slot { client, id: self.last_id, evicted, used: self.used.clone() })
    }
}

impl Slot {
    /// Runs `work` until it ends or another client takes the slot.
    pub async fn run(&self, work: impl Future) {
        self.evicted.run_until_cancelled(work).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.used.lock().remove(&self.client, &self.id);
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

/// Keepalive interval of accepted connections.
pub const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Accepts connections forever and serves each in its own task. Clients share the limit as [`Slots`], and each
/// connection's result is ignored.
pub async fn serve<F>(listener: TcpListener, max_connections: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future + Send + 'static,
{
    let mut slots = Slots::new(max_connections);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let Some(slot) = slots.acquire(client.ip()) else { continue };
                if base::tcp::set_options(&stream, CLIENT_KEEPALIVE_INTERVAL).is_err() {
                    continue;
                }
                let served = Box::pin(serve(stream));
                task::spawn("proxy-connection", async move { slot.run(served).await });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn connect(client: u8, server: SocketAddr) -> TcpStream {
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, client], 0).into()).expect("bound");
        socket.connect(server).await.expect("connected")
    }

    async fn echo(mut stream: TcpStream) -> io::Result<u64> {
        let (mut reader, mut writer) = stream.split();
        tokio::io::copy(&mut reader, &mut writer).await
    }

    async fn is_served(stream: &mut TcpStream) -> bool {
        stream.write_u8(0).await.is_ok() && stream.read_u8().await.is_ok()
    }

    #[tokio::test]
    async fn many_greedy_clients_neither_lock_out_nor_displace_another() {
        let listener = tcp(([127, 0, 0, 1], 0).into()).expect("a listener");
        let server = listener.local_addr().expect("bound");
        tokio::spawn(serve(listener, 16, echo));

        let mut early = connect(1, server).await;
        let mut greedy = Vec::new();
        for client in 10..18 {
            for _ in 0..8 {
                greedy.push(connect(client, server).await);
            }
        }
        let mut late = connect(2, server).await;
        assert!(is_served(&mut late).await);
        assert!(is_served(&mut early).await);

        let mut open = 2;
        for stream in &mut greedy {
            open += usize::from(is_served(stream).await);
        }
        assert_eq!(open, 16);
    }

    #[test]
    fn one_client_gets_half_of_the_slots_until_it_releases_one() {
        let client = IpAddr::from([10, 0, 0, 1]);
        let mut slots = Slots::new(8);
        let mut held = Vec::from_iter(std::iter::from_fn(|| slots.acquire(client)));
        assert_eq!(held.len(), 4);
        held.pop();
        assert!(slots.acquire(client).is_some());
    }
}
