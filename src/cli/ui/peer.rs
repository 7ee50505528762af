//! Finds the local user who owns the other end of a loopback connection, in the kernel's socket tables.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

/// The state of a socket that is open in both directions. A closed socket is listed as root's, whoever opened it.
const ESTABLISHED: &str = "01";
/// Number of passes over the tables. A pass can miss a socket while others are opened and closed.
const MAX_PASSES: usize = 3;

/// Returns whether the user `uid` may use the console: this process's user, root, or the user who invoked sudo.
pub fn is_trusted(uid: u32) -> bool {
    let own = nix::unistd::geteuid();
    let is_sudo_user = || std::env::var("SUDO_UID").is_ok_and(|id| id == uid.to_string());
    uid == 0 || uid == own.as_raw() || (own.is_root() && is_sudo_user())
}

/// Returns the user ID of the open socket that leads from `client` to `server`, if there is one. This function blocks.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub fn socket_owner(client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
    for _ in 0..MAX_PASSES {
        // An IPv6 socket can connect to an IPv4 address.
        for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
            let file = match File::open(table) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && table.ends_with('6') => continue,
                file => file?,
            };
            for row in BufReader::new(file).lines() {
                if let Some(uid) = row_owner(&row?, client, server) {
                    return Ok(Some(uid));
                }
            }
        }
    }
    Ok(None)
}

/// Returns the user ID in a row of a socket table, if the row is the open socket from `client` to `server`.
pub fn row_owner(row: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let [_, local, remote, ESTABLISHED, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
    let matches = inode != "0" && parse_address(local)? == client && parse_address(remote)? == server;
    uid.parse().ok().filter(|_| matches)
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in this machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}
