//! Reads the node's /etc/resolv.conf as tolerantly as glibc does: a line that makes no sense is skipped.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

use hickory_proto::rr::Name;

const PATH: &str = "/etc/resolv.conf";
const PORT: u16 = 53;
/// glibc uses three. Further ones are only asked after those have failed.
const MAX_SERVERS: usize = 8;

/// The parts of resolv.conf(5) that matter to a forwarder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpstreamResolvConf {
    /// The `nameserver` addresses, in order of preference.
    pub servers: Vec<SocketAddr>,
    /// The search domains, from the last `search` or `domain` line.
    pub searches: Vec<Name>,
    /// `options use-vc`: the servers are asked over TCP.
    pub tcp_only: bool,
}

impl UpstreamResolvConf {
    /// Reads the file. A missing one counts as empty. Blocks.
    pub fn read() -> io::Result<Self> {
        match std::fs::read(PATH) {
            Ok(bytes) => Ok(Self::parse(&String::from_utf8_lossy(&bytes))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::parse("")),
            Err(error) => Err(error),
        }
    }

    /// Parses the text of a resolv.conf. Without a `nameserver` line, the server on the loopback address is used.
    pub fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => config.servers.extend(words.next().and_then(parse_server)),
                Some("search" | "domain") => {
                    let domains = words.map(|word| word.trim_matches('.')).filter(|domain| !domain.is_empty());
                    config.searches =
                        domains.filter_map(|domain| Name::from_ascii(format!("{domain}.")).ok()).collect();
                }
                Some("options") => config.tcp_only |= words.any(|option| option == "use-vc"),
                _ => {}
            }
        }
        config.servers.truncate(MAX_SERVERS);
        if config.servers.is_empty() {
            config.servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        config
    }
}

/// Parses an address. A link-local one names its interface after a `%`, by name or by index.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = text.split_once('%') else {
        return Some((text.parse::<IpAddr>().ok()?, PORT).into());
    };
    let index = zone.parse().ok().or_else(|| nix::net::if_::if_nametoindex(zone).ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, index).into())
}

#[test]
fn odd_lines_do_not_hide_the_servers() {
    for (text, servers, searches) in [
        ("", "127.0.0.1:53", ""),
        ("nameserver 127.0.0.53\noptions edns0 trust-ad no-such-option\nsearch .", "127.0.0.53:53", ""),
        (
            "search .corp.example a..b x.example. # c\nnameserver 192.0.2.1;d",
            "192.0.2.1:53",
            "corp.example. x.example.",
        ),
        ("nameserver\nnameserver ns.example\nlookup file\r\nnameserver\t::1\r\ndomain lan", "[::1]:53", "lan."),
        ("nameserver fe80::1%lo\nnameserver fe80::2%7\nnameserver fe80::3%no", "[fe80::1%1]:53 [fe80::2%7]:53", ""),
    ] {
        let config = UpstreamResolvConf::parse(text);
        assert_eq!(Vec::from_iter(config.servers.iter().map(ToString::to_string)).join(" "), servers, "{text}");
        assert_eq!(Vec::from_iter(config.searches.iter().map(ToString::to_string)).join(" "), searches, "{text}");
    }
    assert!(UpstreamResolvConf::parse("options use-vc\noptions ndots:2").tcp_only);
}
