//! Reads the PROXY protocol's header, version 1 or 2, with which a load balancer states its client's address.

use std::io;
use std::net::IpAddr;

use ppp::{PartialResult as _, v1, v2};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// Maximum size of a header with its extensions, in bytes.
const MAX_HEADER_BYTES: usize = 4096;

struct Header {
    bytes: usize,
    source: Option<IpAddr>,
}

/// Reads the header and nothing after it. Returns `None` for the load balancer's own connection, such as a check.
pub async fn read(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut buffer = vec![0; MAX_HEADER_BYTES];
    let mut consumed = 0;
    while consumed < MAX_HEADER_BYTES {
        let available = consumed + stream.peek(&mut buffer[consumed..]).await?;
        if available == consumed {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let header = parse(&buffer[..available])?;
        let end = header.as_ref().map_or(available, |header| header.bytes.max(consumed));
        consumed += stream.read_exact(&mut buffer[consumed..end]).await?;
        if let Some(header) = header {
            return Ok(header.source.map(|address| address.to_canonical()));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Returns `None` if the header is incomplete.
fn parse(bytes: &[u8]) -> io::Result<Option<Header>> {
    if bytes.starts_with(b"P") {
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
        let source = match v1::Header::try_from(&bytes[..=end]).map_err(|_| io::ErrorKind::InvalidData)?.addresses {
            v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Unknown => None,
        };
        return Ok(Some(Header { bytes: end + 1, source }));
    }

    let header = match v2::Header::try_from(bytes) {
        Ok(header) => header,
        Err(error) if error.is_incomplete() => return Ok(None),
        Err(_) => return Err(io::ErrorKind::InvalidData.into()),
    };
    let source = match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => Some(addresses.source_address.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => Some(addresses.source_address.into()),
        _ => None,
    };
    Ok(Some(Header { bytes: header.len(), source }))
}
