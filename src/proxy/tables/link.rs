//! Guards the pod bridge against what IPv6 has and IPv4 has not: link-local addresses, neighbour discovery inside IP,
//! a range that is too large to resolve, and no check of source addresses by the kernel.
//!
//! **Invariant:** except for neighbour discovery, a packet enters or leaves a pod only if conntrack tracks it and it
//! has an address that the kubelet has reported. NetworkPolicies rely on both.

use objects::ip::IpFamily;
use rpc::link::LocalPods;

use super::table::NftablesFragment;
use super::{pod_address, probe_address};
use crate::network::NodeNetworkConfig;

/// Matches neighbour discovery, which has this hop limit only until it is routed (RFC 4861, section 7.1).
const NEIGHBOUR_DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255";

/// Returns the chain that checks arriving packets, after reassembly and conntrack and before any translation.
pub fn fragment(network: &NodeNetworkConfig) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    if network.family() == IpFamily::V4 {
        return out;
    }

    let NodeNetworkConfig { bridge, subnet, .. } = network;
    out.set("local-pods", "type ipv6_addr");
    out.element("local-pods", probe_address(*subnet));

    // Router advertisements (CVE-2020-10749), redirects and multicast queries need a link-local source, and so are
    // dropped. A bridge that snoops multicast needs the listener reports to deliver solicitations.
    let from_pods = format!(
        "{NEIGHBOUR_DISCOVERY} ip6 daddr {{ {subnet}, fe80::/10, ff02::/16 }} accept
         icmpv6 type {{ mld-listener-report, mld2-listener-report }} ip6 daddr ff02::/16 accept
         ip6 saddr != @local-pods drop
         ip6 daddr {{ fe80::/10, ff00::/8 }} drop
         ct state invalid,untracked drop"
    );
    out.chain("from-pods", &from_pods);

    // A floating address is on no interface, so the kernel would route a solicitation that the dataplane responds to.
    let arriving = format!(
        r#"type filter hook prerouting priority -190
           iifname "{bridge}" goto from-pods
           iifname != "lo" ip6 saddr {subnet} drop
           icmpv6 type nd-neighbor-solicit ip6 daddr @floating fib daddr type != local drop"#
    );
    out.chain("link-prerouting", &arriving);
    out
}

/// Returns the first rules for forwarded packets. They drop those without a single destination that a NetworkPolicy
/// could check. For IPv6, [`fragment`] has already dropped multicast.
pub fn forward_rules(network: &NodeNetworkConfig) -> String {
    let NodeNetworkConfig { bridge, subnet, .. } = network;
    match network.family() {
        IpFamily::V4 => format!(r#"oifname "{bridge}" ip daddr {{ {}, 224.0.0.0/3 }} drop"#, subnet.broadcast()),
        // A scan of unused addresses would fill the neighbour table (RFC 6583).
        IpFamily::V6 => format!(
            r#"iifname "{bridge}" oifname "{bridge}" {NEIGHBOUR_DISCOVERY} accept
               oifname "{bridge}" ip6 daddr {subnet} ip6 daddr != @local-pods drop
               oifname "{bridge}" ct state untracked drop"#
        ),
    }
}

/// Returns the set elements for the IPv6 addresses of this node's pods.
pub fn pods(network: &NodeNetworkConfig, pods: &LocalPods) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    for address in pods.values().filter_map(|pod| pod_address(pod, network.family())).filter(|one| one.is_ipv6()) {
        out.element("local-pods", address);
    }
    out
}
