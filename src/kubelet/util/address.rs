//! Formats network addresses of either IP family.

use std::net::IpAddr;

/// Returns `host:port`, with an IPv6 address in brackets.
pub fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns the first address, or an empty string if there is none.
pub fn primary_ip(addresses: &[IpAddr]) -> String {
    addresses.first().map(ToString::to_string).unwrap_or_default()
}

/// Returns the addresses, separated by commas.
pub fn join_ips(addresses: &[IpAddr]) -> String {
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(",")
}
