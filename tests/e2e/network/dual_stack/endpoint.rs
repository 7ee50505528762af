//! The test's sockets in a pod, a machine or the router, and single attempts to send traffic between them.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use objects::ip::{IpFamily, PerFamily};

use crate::network::lab::{DROP_TIMEOUT, NetworkNamespace};

/// The TCP and UDP port of every endpoint.
pub const PORT: u16 = 90;
/// A second UDP port of every endpoint, which the NetworkPolicy does not allow.
pub const DENIED_PORT: u16 = 91;
/// Timeout for a response that a process must produce.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSFER_BYTES: usize = 1 << 20;

/// A network namespace with sockets that accept both families.
pub struct Endpoint {
    pub namespace: NetworkNamespace,
    pub addresses: PerFamily<IpAddr>,
    pub udp: UdpSocket,
    pub denied: UdpSocket,
    listener: TcpListener,
}

impl Endpoint {
    pub fn open(namespace: NetworkNamespace, addresses: PerFamily<IpAddr>) -> Result<Self> {
        let udp = namespace.within(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)))?;
        let denied = namespace.within(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, DENIED_PORT)))?;
        let listener = namespace.within(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))?;
        listener.set_nonblocking(true)?;
        Ok(Self { namespace, addresses, udp, denied, listener })
    }

    pub fn name(&self) -> &str {
        &self.namespace.1
    }

    pub fn ip(&self, family: IpFamily) -> Result<IpAddr> {
        self.addresses.get(family).copied().with_context(|| format!("{} has no {family} address", self.name()))
    }

    pub fn at(&self, family: IpFamily, port: u16) -> Result<SocketAddr> {
        Ok(SocketAddr::new(self.ip(family)?, port))
    }

    /// Returns the destination by which this pod reaches an address of link scope.
    pub fn on_link(&self, address: &str, port: u16) -> Result<SocketAddr> {
        let index = self.namespace.within(|| nix::net::if_::if_nametoindex("eth0"))?;
        Ok(match address.parse::<IpAddr>()? {
            IpAddr::V6(address) => SocketAddr::V6(SocketAddrV6::new(address, port, 0, index)),
            address => SocketAddr::new(address, port),
        })
    }

    /// Runs a script with the host's programs in the namespace.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.namespace.within(|| lab::run(std::process::Command::new("sh").args(["-ec", script])))
    }

    /// Connects to `to`, which must lead to `server`, and sends `greeting`. Returns the client's and the server's end.
    fn connect(&self, to: SocketAddr, server: &Self, greeting: &str) -> Result<(TcpStream, TcpStream)> {
        // Failed attempts leave connections in the queue.
        while server.listener.accept().is_ok() {}

        let mut client = self.namespace.connect(&to.to_string()).with_context(|| format!("no connection to {to}"))?;
        client.write_all(greeting.as_bytes())?;
        let what = format!("{to} leads to {}", server.name());
        let (accepted, _) = lab::wait_for(&what, RESPONSE_TIMEOUT, || Ok(server.listener.accept()?))?;

        for stream in [&client, &accepted] {
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        }
        Ok((client, accepted))
    }

    /// Sends many full-size packets each way. If there is a `source`, the server must see its address.
    pub fn transfer(&self, to: SocketAddr, server: &Self, source: Option<&Self>) -> Result<()> {
        let (client, accepted) = self.connect(to, server, "")?;
        if let Some(source) = source {
            let expected = source.ip(IpFamily::of(to.ip()))?;
            let observed = accepted.peer_addr()?.ip().to_canonical();
            ensure!(observed == expected, "the source is {observed}, not {expected}");
        }
        send_bulk(&client, &accepted).context("the upload failed")?;
        send_bulk(&accepted, &client).context("the download failed")
    }

    /// Requests a page through a proxy, and responds to the request as `server`.
    pub fn visit(&self, to: SocketAddr, host: &str, server: &Self) -> Result<()> {
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let (mut client, mut accepted) = self.connect(to, server, &request)?;
        for line in BufReader::new(&accepted).lines() {
            if line?.is_empty() {
                break;
            }
        }
        accepted.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\nserved")?;

        let mut response = String::new();
        client.read_to_string(&mut response)?;
        ensure!(response.ends_with("served"), "the response is {response:?}");
        Ok(())
    }

    /// Sends a datagram from a new socket, which receives only from `to`.
    pub fn send(&self, to: SocketAddr, datagram: &[u8]) -> Result<UdpSocket> {
        let socket = self.namespace.within(|| UdpSocket::bind((IpFamily::of(to.ip()).unspecified(), 0)))?;
        socket.connect(to)?;
        socket.send(datagram)?;
        Ok(socket)
    }

    /// Sends a datagram of `length` bytes to `to`, which must lead to `server`, and back.
    pub fn echo(&self, to: SocketAddr, server: &UdpSocket, length: usize) -> Result<()> {
        let datagram = format!("{:length$}", rand::random::<u64>());
        let client = self.send(to, datagram.as_bytes())?;
        let sender = receive(server, &datagram, DROP_TIMEOUT).with_context(|| format!("nothing arrived by {to}"))?;
        server.send_to(datagram.as_bytes(), sender)?;
        receive(&client, &datagram, DROP_TIMEOUT).context("the response did not arrive").map(drop)
    }

    /// Sends a DNS query for a record type, and checks that the records of the response contain `expected`.
    pub fn resolve(&self, server: IpAddr, name: &str, record_type: u8, expected: &[u8]) -> Result<()> {
        // The header of a recursive query with one question.
        let mut query: Vec<u8> = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.push(u8::try_from(label.len())?);
            query.extend_from_slice(label.as_bytes());
        }
        query.extend_from_slice(&[0, 0, record_type, 0, 1]);

        let socket = self.send(SocketAddr::new(server, 53), &query)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut response = [0_u8; 512];
        let length = socket.recv(&mut response).with_context(|| format!("{server} did not respond"))?;

        let records = response.get(query.len()..length).context("the response is too short")?;
        let is_found = records.windows(expected.len()).any(|data| data == expected);
        ensure!(is_found, "{name} has the records \"{}\"", records.escape_ascii());
        Ok(())
    }
}

fn send_bulk(mut from: &TcpStream, mut to: &TcpStream) -> std::io::Result<()> {
    std::thread::scope(|scope| {
        let sender = scope.spawn(move || from.write_all(&vec![7; TRANSFER_BYTES]));
        to.read_exact(&mut vec![0; TRANSFER_BYTES])?;
        sender.join().expect("the sender does not panic")
    })
}

/// Skips other datagrams until `expected` arrives, and returns its sender. Fails after `timeout` without any.
pub fn receive(socket: &UdpSocket, expected: &str, timeout: Duration) -> Result<SocketAddr> {
    socket.set_read_timeout(Some(timeout))?;
    let mut datagram = [0_u8; 8192];
    loop {
        let (length, sender) = socket.recv_from(&mut datagram)?;
        if datagram[..length] == *expected.as_bytes() {
            return Ok(sender);
        }
    }
}
