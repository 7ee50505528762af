//! Inspects a process's network namespace, and opens a TCP connection from inside it, which is the only way to reach a
//! pod's loopback interface.
//!
//! **Invariant:** only a dedicated thread enters the namespace, and it exits once the connection is made. Shared
//! threads never change their namespace.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Timeout for connecting to a port of a pod.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from connecting to a port inside a pod's network namespace.
#[derive(Debug)]
pub enum NetnsConnectError {
    /// This process cannot see the network namespace or is not permitted to enter it.
    Enter(io::Error),
    /// The connection to the port failed.
    Connect(io::Error),
}

/// Returns whether the kernel supports IPv6, even if it is turned off for the node's own interfaces.
pub fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6/conf/lo").exists()
}

/// Returns whether the process's network namespace has the address `::1`. This blocks.
pub fn has_ipv6_loopback(pid: i32) -> bool {
    let loopback = hex::encode(Ipv6Addr::LOCALHOST.octets());
    // A kernel without IPv6 has no such file.
    let addresses = std::fs::read_to_string(format!("/proc/{pid}/net/if_inet6"));
    addresses.is_ok_and(|addresses| addresses.lines().any(|line| line.starts_with(&loopback)))
}

/// Connects to a port on the loopback interface of the process's network namespace.
///
/// # Errors
/// Fails if the namespace cannot be entered or the connection fails.
pub async fn connect(pid: i32, port: u16) -> Result<TcpStream, NetnsConnectError> {
    let (sender, connected) = oneshot::channel();
    std::thread::Builder::new()
        .name("pod-network".to_owned())
        .spawn(move || drop(sender.send(connect_inside(pid, port))))
        .map_err(NetnsConnectError::Enter)?;
    let stream =
        connected.await.map_err(|_| NetnsConnectError::Enter(io::Error::other("the thread ended early")))??;
    stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).map_err(NetnsConnectError::Connect)
}

fn connect_inside(pid: i32, port: u16) -> Result<std::net::TcpStream, NetnsConnectError> {
    let network = File::open(format!("/proc/{pid}/ns/net")).map_err(NetnsConnectError::Enter)?;
    setns(network, CloneFlags::CLONE_NEWNET).map_err(|errno| NetnsConnectError::Enter(errno.into()))?;
    let to = |address: SocketAddr| std::net::TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
    let first = to((Ipv4Addr::LOCALHOST, port).into());
    // Some programs listen only on IPv6. If both attempts fail, the IPv4 error is more useful.
    first.or_else(|error| to((Ipv6Addr::LOCALHOST, port).into()).map_err(|_| error)).map_err(NetnsConnectError::Connect)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn the_loopback_of_a_process_is_reached() {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let own = i32::try_from(std::process::id()).expect("a pid");
        let mut stream = connect(own, port).await.expect("connected");
        let (mut other, _) = listener.accept().await.expect("a connection");
        other.write_all(b"inside").await.expect("sent");
        drop((other, listener));
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("read");
        assert_eq!(text, "inside");
        assert!(matches!(connect(own, port).await, Err(NetnsConnectError::Connect(_))), "nobody listens any more");
        assert!(matches!(connect(0, port).await, Err(NetnsConnectError::Enter(_))), "there is no such process");
    }
}
