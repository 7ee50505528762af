//! Listening, on addresses that may not be there yet, and on ports that all nodes of one machine share.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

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

pub fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address, Type::STREAM, address.port() != 0)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bound(address, Type::DGRAM, false)?.into())
}

/// Sends at once, and breaks when the other machine has not answered for about three times `patience`.
pub fn tune(stream: &TcpStream, patience: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(patience).with_interval(patience).with_retries(2))
}

/// So many things at once, and for one client no more than are still free: none takes all.
#[derive(Clone)]
pub struct Seats(Arc<Mutex<(usize, BTreeMap<IpAddr, usize>)>>);

pub struct Seat(Seats, IpAddr);

impl Seats {
    pub fn new(count: usize) -> Self {
        Self(Arc::new(Mutex::new((count, BTreeMap::new()))))
    }

    pub fn take(&self, client: IpAddr) -> Option<Seat> {
        let (free, taken) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (taken.get(&client).unwrap_or(&0) < free).then(|| {
            *free -= 1;
            *taken.entry(client).or_default() += 1;
            Seat(self.clone(), client)
        })
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let (free, taken) = &mut *self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        *free += 1;
        if let Some(count @ 2..) = taken.remove(&self.1) {
            taken.insert(self.1, count - 1);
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
