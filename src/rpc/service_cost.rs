//! Estimates how many nftables entries a Service of the network feed needs on each node.
//!
//! Masters use the estimate to budget a namespace, and proxies to limit the endpoints of one Service.

use crate::pb;

/// Maximum number of nftables entries for one Service. A proxy uses only as many of its endpoints as fit.
pub const MAX_SERVICE_ENTRIES: usize = 100_000;
/// With session affinity an endpoint needs rules and a set, which take this many times longer to load than an entry.
const AFFINITY_FACTOR: usize = 16;

/// The estimated size of a Service's rules in the nftables table of one IP family, in entries.
#[derive(Clone, Copy, Debug)]
pub struct ServiceCost {
    per_endpoint: usize,
    source_ranges: usize,
}

/// Returns the number of addresses in the family that has more of them.
fn per_family(addresses: &[String]) -> usize {
    let ipv6 = addresses.iter().filter(|address| address.contains(':')).count();
    ipv6.max(addresses.len() - ipv6)
}

impl ServiceCost {
    /// Estimates the cost. A Service without a cluster IP has no rules and costs nothing.
    pub fn estimate(service: &pb::Service) -> Self {
        let ports = if service.cluster_ips.is_empty() { &[][..] } else { &service.ports[..] };
        let addresses = per_family(&service.external_ips) + per_family(&service.balanced_ips);
        // External addresses and node ports have one frontend for the node and one for other machines.
        let frontends: usize = ports.iter().map(|port| 1 + 2 * (addresses + usize::from(port.node_port != 0))).sum();
        let published = ports.iter().filter(|port| port.is_published).count();
        Self {
            per_endpoint: (frontends + 2 * published) * if service.affinity_s == 0 { 1 } else { AFFINITY_FACTOR },
            source_ranges: (ports.len() * per_family(&service.balanced_ips) + published) * service.source_ranges.len(),
        }
    }

    /// Returns how many endpoints fit into [`MAX_SERVICE_ENTRIES`]; 0 if the Service is too large even for one.
    pub fn max_endpoints(self) -> usize {
        MAX_SERVICE_ENTRIES.saturating_sub(self.source_ranges) / self.per_endpoint.max(1)
    }

    /// Returns the entries that a proxy writes when the Service has this many endpoints.
    pub fn entries(self, endpoints: usize) -> usize {
        self.source_ranges + self.per_endpoint * endpoints.min(self.max_endpoints()).max(1)
    }
}
