//! Services × endpoints × policies → the node's one nftables table. Pure; docs/network.md draws the way of a packet through it.
//!
//! Endpoints are elements of maps, not chains: a connection costs two look-ups however many Services there are, and `nft`, which
//! reads all chains before it changes anything, stays fast.
//!
//! **Invariant:** the transactions one after the other leave what one for the last view alone would.

mod admission;
mod base;
pub mod dns_fallback;
mod policies;
pub mod services;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use rpc::link::Pods;
use rpc::pb::Protocol;

use crate::mesh::Mode;
use crate::view::View;
pub use base::{ADMITTED, COUNTERS, INGRESS_MARK};
#[cfg(test)]
pub use base::{MASQUERADE, SERVICE};
use services::{Frontend, Taken};
use table::Table;

/// Where a node stands in the network. The family of `subnet` is that of its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub node: String,
    pub bridge: String,
    /// Of all interfaces of the cluster.
    pub prefix: String,
    pub subnet: IpNet,
    pub pods: IpNet,
    pub services: IpNet,
    pub mode: Mode,
}

/// The ports of the gateway's address at which the dataplane listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnPorts {
    pub api: u16,
    pub dns_udp: u16,
    pub dns_tcp: u16,
    pub http: u16,
    pub https: u16,
}

pub fn table_name(bridge: &str) -> String {
    format!("hactl-{bridge}")
}

/// A node's own address among its pods.
pub fn gateway(subnet: IpNet) -> IpAddr {
    subnet.hosts().find(|host| *host != subnet.network()).unwrap_or(subnet.network())
}

pub fn protocol_word(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

impl Place {
    /// What nftables calls the family, and its addresses.
    fn words(&self) -> (&'static str, &'static str) {
        if self.subnet.addr().is_ipv4() { ("ip", "ipv4_addr") } else { ("ip6", "ipv6_addr") }
    }

    pub fn speaks(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.subnet.addr().is_ipv4()
    }

    /// Those of this family as a literal set, in which none may overlap.
    fn ranges(&self, ranges: &[String]) -> Option<String> {
        let ranges = crate::view::parsed::<IpNet>(ranges).filter(|range| self.speaks(range.addr()));
        let ranges = Vec::from_iter(IpNet::aggregate(&ranges.collect()).iter().map(ToString::to_string));
        (!ranges.is_empty()).then(|| format!("{{ {} }}", ranges.join(", ")))
    }
}

/// All that the table follows from, beside the place.
#[derive(Clone, Default)]
pub struct Given {
    pub view: View,
    pub pods: Pods,
    pub taken: Taken,
}

pub struct Rules {
    place: Place,
    own: OwnPorts,
    table: Table,
    given: Given,
    /// Those that the policies of this node's pods name.
    groups: BTreeSet<u64>,
    /// Dead nodes of this machine: their tables stay, and the living one's must come before them.
    dead_beside: Option<usize>,
    /// Of what was left out, until they are taken.
    pub complaints: BTreeSet<String>,
    /// Whether the kernel has conntrack zones; see [`dns_fallback::zone_probe`]. Set it before the first `follow`.
    pub conntrack_zones: bool,
}

impl Rules {
    pub fn new(place: Place, own: OwnPorts) -> Self {
        let (table, given, groups) = Default::default();
        Self {
            place,
            own,
            table,
            given,
            groups,
            dead_beside: None,
            complaints: BTreeSet::new(),
            conntrack_zones: false,
        }
    }

    /// Computes anew what the change concerns. Returns the frontends that changed; one that is gone has no backends.
    pub fn follow(&mut self, given: &Given) -> Vec<Frontend> {
        let old = std::mem::replace(&mut self.given, given.clone());
        let (view, changes) = (&given.view, given.view.since(&old.view));
        let mut changed = changes.services();
        if changes.any("node/") || self.dead_beside.is_none() {
            self.follow_nodes(view, changes.of("node/"));
        }
        if changes.any("node/") || given.taken != old.taken || changes.any("ingress/") {
            changed.extend(view.services("").filter(|(_, service)| services::is_placed(service)).map(|(name, _)| name));
        }
        let mut changed_frontends = Vec::new();
        for name in &changed {
            let [before, now] = [&old, given].map(|given| services::frontends(&self.place, self.own, given, name));
            self.table.want(&format!("service/{name}"), services::fragment(&self.place, name, view, &now));
            if before != now {
                let emptied = before.into_iter().map(|one| Frontend { backends: BTreeSet::new(), ..one });
                changed_frontends.extend(emptied.chain(now));
            }
        }
        if changes.any("node/") || changed.contains(dns_fallback::DNS_SERVICE) {
            self.table.want("dns-fallback", dns_fallback::fragment(&self.place, self.own, view, self.conntrack_zones));
        }
        if given.pods != old.pods {
            self.table.want("host-ports", base::host_ports(&self.place, &given.pods));
        }
        let mut peers = BTreeSet::from_iter(changes.of("pod/"));
        if changes.any("policy/") || given.pods != old.pods || changed.contains("default/kubernetes") {
            let (fragment, groups) = policies::fragment(&self.place, self.own, given, &mut self.complaints);
            self.table.want("policies", fragment);
            if groups != self.groups {
                self.groups = groups;
                peers.extend(view.peers("").map(|(name, _)| name));
            }
        }
        for name in peers {
            self.table.want(&format!("pod/{name}"), policies::peer(&self.place, view.peer(name), &self.groups));
        }
        changed_frontends
    }

    fn follow_nodes<'a>(&mut self, view: &View, changed: impl Iterator<Item = &'a str>) {
        for name in changed {
            self.table.want(&format!("node/{name}"), base::node(&self.place, view.node(name)));
        }
        let own = &self.place.node;
        let dead =
            view.nodes("").filter(|(name, node)| !node.ready && name != own && view.share_machine(name, own)).count();
        if self.dead_beside.replace(dead) != Some(dead) {
            self.table.want("base", base::fragment(&self.place, dead));
            self.table.want("admission", admission::fragment(&self.place, self.own));
            self.table.distrust();
        }
    }

    /// Returns the sets of sticky clients whose elements the next transaction would lose.
    pub fn replaced_affinity_sets(&self) -> BTreeSet<String> {
        self.table
            .replaced_sets()
            .filter(|name| name.starts_with(services::AFFINITY_SET_PREFIX))
            .map(Into::into)
            .collect()
    }

    /// For `nft -f`; empty when there is nothing to do. The first replaces the kernel's table whole: where one fails, begin anew.
    pub fn transaction(&mut self) -> String {
        self.table.transaction(&format!("{} {}", self.place.words().0, table_name(&self.place.bridge)))
    }
}
