//! Computes the table that lets only nodes send to the VXLAN tunnel over IPv6.
//!
//! It is separate from the pods' IPv6 table, because the tunnel carries IPv4 pods too: it must be guarded in a cluster
//! without IPv6 pods, and admit new nodes while the other table cannot be written.

use objects::ip::IpFamily;

use super::base;
use super::table::{DesiredNftablesTable, NftablesFragment};
use crate::feed::network_state::{NetworkState, node_address};
use crate::network::{NodeNetworkConfig, PodNetworkMode};

/// Returns the name of the `ip6` table of the node that has this pod bridge.
pub fn table_name(bridge: &str) -> String {
    format!("{}-underlay", super::table_name(bridge))
}

/// Returns whether the node may receive VXLAN packets over IPv6.
pub fn is_needed(network: &NodeNetworkConfig, view: &NetworkState) -> bool {
    matches!(network.mode, PodNetworkMode::Auto | PodNetworkMode::Vxlan)
        && view.node(&network.node).is_some_and(|node| node_address(node, IpFamily::V6).is_some())
}

/// The desired table, which is updated incrementally.
pub struct UnderlayRules {
    name: String,
    table: DesiredNftablesTable,
    view: NetworkState,
}

impl UnderlayRules {
    /// Creates rules whose first transaction replaces the kernel's table.
    pub fn new(network: &NodeNetworkConfig) -> Self {
        let mut guard = NftablesFragment::default();
        guard.set("machines", "type ipv6_addr");
        base::add_vxlan_guard(network, IpFamily::V6, &mut guard);

        let mut table = DesiredNftablesTable::default();
        table.set_fragment("guard", guard);
        Self { name: format!("ip6 {}", table_name(&network.bridge)), table, view: NetworkState::default() }
    }

    /// Returns the script for `nft -f` that brings the table up to date with `view`; empty if nothing has changed.
    pub fn transaction(&mut self, view: NetworkState) -> String {
        let changes = view.changes_since(&self.view);
        for name in changes.with_prefix("node/") {
            let mut fragment = NftablesFragment::default();
            if let Some(address) = view.node(name).and_then(|node| node_address(node, IpFamily::V6)) {
                fragment.element("machines", address);
            }
            self.table.set_fragment(&format!("node/{name}"), fragment);
        }
        self.view = view;
        self.table.transaction(&self.name)
    }
}
