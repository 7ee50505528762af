//! Finds out which program manages the host's firewall, so that messages can name the command that opens a port.

use std::fmt;

use futures::future::BoxFuture;
use objects::ip::IpFamily;

use super::plan;
use super::ruleset::{self, Backend, FirewallTable, NetfilterHook};

/// A host firewall that filters incoming connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostFirewall {
    /// The Uncomplicated Firewall of Debian and Ubuntu.
    Ufw,
    /// firewalld, with either of its backends.
    Firewalld,
    /// Rules in this input chain, such as those that `nftables.service` loads.
    Nftables {
        /// The address family of the table, such as `inet`.
        family: String,
        /// The name of the table.
        table: String,
        /// The name of the input chain.
        chain: String,
    },
    /// Rules in the INPUT chain of this variant of iptables.
    Iptables {
        /// The name of the iptables program.
        program: &'static str,
    },
}

impl HostFirewall {
    /// Returns the shell command that opens a port. `protocol` is `tcp` or `udp`, in either case.
    ///
    /// The commands for nftables and iptables last until the rules are loaded again.
    pub fn open_port_command(&self, port: u16, protocol: &str) -> String {
        let protocol = protocol.to_ascii_lowercase();
        match self {
            Self::Ufw => format!("ufw allow {port}/{protocol}"),
            Self::Firewalld => {
                format!("firewall-cmd --permanent --add-port={port}/{protocol} && firewall-cmd --reload")
            }
            Self::Nftables { family, table, chain } => {
                format!("nft insert rule {family} {table} {chain} {protocol} dport {port} accept")
            }
            Self::Iptables { program } => format!("{program} -I INPUT -p {protocol} --dport {port} -j ACCEPT"),
        }
    }
}

impl fmt::Display for HostFirewall {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Ufw => "ufw",
            Self::Firewalld => "firewalld",
            Self::Nftables { .. } => "nftables",
            Self::Iptables { .. } => "iptables",
        })
    }
}

/// Returns the firewall that filters this host's incoming connections of `family`, judging by the rules in the kernel.
///
/// Returns `None` if there is none, or if the rules cannot be read, which needs root. Runs a few short processes.
pub fn detect(family: IpFamily) -> BoxFuture<'static, Option<HostFirewall>> {
    Box::pin(async move { Some(closed_ports(family, Vec::new()).await?.0) })
}

/// A port number and `tcp` or `udp`.
pub type PortAndProtocol = (u16, &'static str);

/// Returns the firewall like [`detect`], with those of `ports` that its rules appear to block.
pub fn closed_ports(
    family: IpFamily,
    mut ports: Vec<PortAndProtocol>,
) -> BoxFuture<'static, Option<(HostFirewall, Vec<PortAndProtocol>)>> {
    Box::pin(async move {
        let (mut tables, listed) = ruleset::read(family).await;
        if let Err(error) = listed {
            tracing::debug!(%error, "failed to read a table of the host firewall");
        }
        ports.retain(|port| tables.iter().any(|table| plan::blocks_port(table, *port)));
        let any = identify(&tables);
        // Of several firewalls, the one that blocks must be opened.
        tables.retain(|table| ports.iter().any(|port| plan::blocks_port(table, *port)));
        Some((identify(&tables).or(any)?, ports))
    })
}

pub(super) fn identify(tables: &[FirewallTable]) -> Option<HostFirewall> {
    let has_chain = |name: &str| tables.iter().any(|table| table.chain(name).is_some());
    if tables.iter().any(|table| table.name == "firewalld") || has_chain("INPUT_direct") {
        return Some(HostFirewall::Firewalld);
    }
    // `ufw disable` deletes this chain and leaves some others.
    if has_chain("ufw-user-input") || has_chain("ufw6-user-input") {
        return Some(HostFirewall::Ufw);
    }
    tables.iter().find_map(|table| {
        let chain = table
            .chains
            .iter()
            .find(|chain| chain.hook == Some(NetfilterHook::Input) && plan::may_drop(table, chain))?;
        Some(match &table.backend {
            Backend::Iptables { program } => HostFirewall::Iptables { program },
            Backend::Nftables { family } => {
                HostFirewall::Nftables { family: family.clone(), table: table.name.clone(), chain: chain.name.clone() }
            }
        })
    })
}
