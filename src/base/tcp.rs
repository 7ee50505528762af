//! TCP connections that notice a dead peer.

use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval};

/// Sets `TCP_NODELAY` and TCP keepalive. An idle connection then fails after about three times `interval` without a
/// response.
pub fn set_options(stream: &TcpStream, interval: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(interval).with_interval(interval).with_retries(2))
}

/// A TCP connection that fails when the peer has not responded for about three keepalive intervals. It also does
/// so with data in flight, which the kernel would retransmit for 15 minutes. `TCP_USER_TIMEOUT` is not used, because it
/// would cut off a peer that only reads slowly. The stream must not be polled after the runtime that created it ends.
pub struct KeepaliveTcpStream {
    stream: TcpStream,
    checks: Interval,
    /// Writes do not poll `checks`, which can wake only one task.
    last_write_check: Instant,
}

impl KeepaliveTcpStream {
    /// Enables keepalive on `stream`, and checks it for unacknowledged data every `interval`.
    pub fn new(stream: TcpStream, interval: Duration) -> io::Result<Self> {
        let mut checks = tokio::time::interval_at(Instant::now() + interval, interval);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        set_options(&stream, interval).map(|()| Self { stream, checks, last_write_check: Instant::now() })
    }

    /// Checks the peer once per interval, for an owner that has paused its reads.
    fn check_before_write(&mut self) -> io::Result<()> {
        if self.last_write_check.elapsed() < self.checks.period() {
            return Ok(());
        }
        if self.is_peer_unresponsive() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.last_write_check = Instant::now();
        Ok(())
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
        self.check_before_write()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_before_write()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_request_to_a_machine_that_has_died_fails() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut client = KeepaliveTcpStream::new(stream, Duration::from_secs(1)).unwrap();
    let (server, _) = listener.accept().await.unwrap();
    let drop_all = socket2::SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    SockRef::from(&server).attach_filter(&[drop_all]).unwrap();
    client.write_all(b"?").await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(60), client.read_u8()).await.expect("it does not hang");
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(client.write_all(b"?").await.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn a_live_peer_that_does_not_read_keeps_its_connection() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut sender = KeepaliveTcpStream::new(stream, Duration::from_secs(1)).unwrap();
    let _peer = listener.accept().await.unwrap();

    let mut endless = tokio::io::join(tokio::io::repeat(0), tokio::io::sink());
    let copying = tokio::io::copy_bidirectional(&mut endless, &mut sender);
    let ended = tokio::time::timeout(Duration::from_secs(4), copying).await;
    assert!(ended.is_err(), "{ended:?}");
}
