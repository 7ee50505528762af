//! Socket helpers: listening on addresses that may not exist yet and on ports shared by several nodes, dead peer
//! detection, and connection limits.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base::task;
use hyper_util::client::legacy::connect::{Connected, Connection};
use parking_lot::Mutex;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::Interval;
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
    socket.set_freebind_v4(true)?;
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

/// Sets `TCP_NODELAY` and TCP keepalive. An idle connection then fails after about three times `interval` without a
/// response.
fn set_tcp_options(stream: &TcpStream, interval: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(interval).with_interval(interval).with_retries(2))
}

/// A TCP connection whose reads fail when the peer has not responded for about three keepalive intervals. It also does
/// so with data in flight, which the kernel would retransmit for 15 minutes. `TCP_USER_TIMEOUT` is not used, because it
/// would cut off a server that only reads slowly.
pub struct KeepaliveTcpStream {
    stream: TcpStream,
    checks: Interval,
}

impl KeepaliveTcpStream {
    /// Enables keepalive on `stream`, and checks it for unacknowledged data every `interval`.
    pub fn new(stream: TcpStream, interval: Duration) -> io::Result<Self> {
        let mut checks = tokio::time::interval_at(tokio::time::Instant::now() + interval, interval);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        set_tcp_options(&stream, interval).map(|()| Self { stream, checks })
    }

    fn is_peer_unresponsive(&self) -> bool {
        let mut size = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: it is integers only, and the kernel writes no more of it than `size`. Where the call fails, all stay
        // 0.
        let info = unsafe {
            let mut info: libc::tcp_info = std::mem::zeroed();
            libc::getsockopt(
                self.stream.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &mut size,
            );
            info
        };
        info.tcpi_retransmits > 1 && Duration::from_millis(info.tcpi_last_ack_recv.into()) > 2 * self.checks.period()
    }
}

impl AsyncRead for KeepaliveTcpStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        while read.is_pending() && self.checks.poll_tick(cx).is_ready() {
            if self.is_peer_unresponsive() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl AsyncWrite for KeepaliveTcpStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Connection for KeepaliveTcpStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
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
                    (limiter.try_acquire(client.ip()), set_tcp_options(&stream, Duration::from_secs(30)))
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

#[tokio::test]
async fn a_request_to_a_machine_that_has_died_fails() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = tcp((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut client = KeepaliveTcpStream::new(stream, Duration::from_secs(1)).unwrap();
    let (server, _) = listener.accept().await.unwrap();
    let drop_all = socket2::SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    SockRef::from(&server).attach_filter(&[drop_all]).unwrap();
    client.write_all(b"?").await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(60), client.read_u8()).await.expect("it does not hang");
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
}
