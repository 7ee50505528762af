//! Listening, on addresses that may not be there yet, and on ports that all nodes of one machine share.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::Interval;

const BACKLOG: i32 = 4096;
/// Out of descriptors, as a rule.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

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

pub fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(listening(address)?.into())
}

pub fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bound(address, Type::DGRAM, false)?.into())
}

/// Sends at once; while all that was sent has arrived, it breaks after a silence of about three times `patience`.
fn tune(stream: &TcpStream, patience: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(patience).with_interval(patience).with_retries(2))
}

/// A connection whose reads fail when the other machine has been silent for about three times the patience, also with data under
/// way, which the kernel would send again for a quarter of an hour. `TCP_USER_TIMEOUT` would cut off a server that only reads slowly.
pub struct Watched {
    stream: TcpStream,
    looks: Interval,
}

impl Watched {
    pub fn new(stream: TcpStream, patience: Duration) -> io::Result<Self> {
        let mut looks = tokio::time::interval_at(tokio::time::Instant::now() + patience, patience);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        tune(&stream, patience).map(|()| Self { stream, looks })
    }

    fn is_unanswered(&self) -> bool {
        let mut size = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: it is integers only, and the kernel writes no more of it than `size`. Where the call fails, all stay 0.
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
        info.tcpi_retransmits > 1 && Duration::from_millis(info.tcpi_last_ack_recv.into()) > 2 * self.looks.period()
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        while read.is_pending() && self.looks.poll_tick(cx).is_ready() {
            if self.is_unanswered() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl AsyncWrite for Watched {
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

impl Connection for Watched {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// So many things at once, and for one client no more than are still free: none takes all.
#[derive(Clone)]
pub struct Seats<K = IpAddr>(Arc<Mutex<(usize, BTreeMap<K, usize>)>>);

pub struct Seat<K: Clone + Ord = IpAddr>(Seats<K>, K);

impl<K: Clone + Ord> Seats<K> {
    pub fn new(count: usize) -> Self {
        Self(Arc::new(Mutex::new((count, BTreeMap::new()))))
    }

    pub fn take(&self, client: K) -> Option<Seat<K>> {
        let (free, taken) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (taken.get(&client).unwrap_or(&0) < free).then(|| {
            *free -= 1;
            *taken.entry(client.clone()).or_default() += 1;
            Seat(self.clone(), client)
        })
    }
}

impl<K: Clone + Ord> Drop for Seat<K> {
    fn drop(&mut self) {
        let (free, taken) = &mut *self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        *free += 1;
        if let Some(count @ 2..) = taken.remove(&self.1) {
            taken.insert(self.1.clone(), count - 1);
        }
    }
}

/// A task for each connection; one without a seat is closed. How one ends concerns only its client.
pub async fn serve<F>(listener: TcpListener, connections_max: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future + Send + 'static,
{
    let seats = Seats::new(connections_max);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let (Some(seat), Ok(())) = (seats.take(client.ip()), tune(&stream, Duration::from_secs(30))) else {
                    continue;
                };
                let served = serve(stream);
                tokio::spawn(async move {
                    served.await;
                    drop(seat);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

#[tokio::test]
async fn a_request_to_a_machine_that_has_died_fails() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = tcp((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (mut client, (server, _)) =
        (Watched::new(stream, Duration::from_secs(1)).unwrap(), listener.accept().await.unwrap());
    let drop_all = socket2::SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    SockRef::from(&server).attach_filter(&[drop_all]).unwrap();
    client.write_all(b"?").await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(60), client.read_u8()).await.expect("it does not hang");
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
}
