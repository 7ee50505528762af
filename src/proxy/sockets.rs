//! Listening, on addresses that may not be there yet, and on ports that all nodes of one machine share.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;

const BACKLOG: i32 = 4096;
/// Out of descriptors, as a rule.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub fn bound(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    socket.set_freebind_v4(true)?;
    socket.set_reuse_address(address.port() != 0 && kind == Type::STREAM)?;
    socket.set_reuse_port(address.port() != 0)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

pub fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address, Type::STREAM)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bound(address, Type::DGRAM)?.into())
}

/// Sends at once, and breaks when the other machine has not answered for about three times `patience`.
pub fn tune(stream: &TcpStream, patience: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(patience).with_interval(patience).with_retries(2))
}

/// A task for each connection; more than `connections_max` wait in the kernel. How one ends concerns only its client.
pub async fn serve<F>(listener: TcpListener, connections_max: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future + Send + 'static,
{
    let seats = Arc::new(Semaphore::new(connections_max));
    while let Ok(seat) = seats.clone().acquire_owned().await {
        match listener.accept().await.and_then(|(stream, _)| tune(&stream, Duration::from_secs(30)).map(|()| stream)) {
            Ok(stream) => {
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
