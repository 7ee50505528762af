//! Computes the node's nftables table for one IP family from Services, endpoints and NetworkPolicies. Pure;
//! `docs/internals/networking.md` shows a packet's path through the table.
//!
//! Endpoints are map elements, not chains. A connection therefore costs two lookups for any number of Services, and
//! `nft`, which reads all chains before each change, stays fast.
//!
//! **Invariant:** a sequence of incremental transactions yields the same table as one transaction for the final state.

mod admission;
mod base;
mod builtin_peers;
pub mod dns_fallback;
mod link;
mod perimeter;
mod policies;
pub mod services;
mod table;
#[cfg(test)]
mod tests;
mod transit;
pub mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use objects::ip::{IpFamily, nth};
use rpc::link::{LocalPod, LocalPods};
use rpc::pb::{Builtin, Protocol};
use rpc::service_cost::ServiceCost;

use crate::feed::network_state::{ChangedKeys, NetworkState, ServiceIndexKey};
use crate::network::NodeNetworkConfig;
use crate::reachability::{Suspects, needs_passive_hints};
pub use base::{ADMITTED, CONTACTED, COUNTERS, RESPONDED};
#[cfg(test)]
pub use base::{MASQUERADE, SERVICE};
use services::{HostConflicts, ServiceFrontend};
use table::DesiredNftablesTable;

/// The UDP port of a node's own check of a Service. It is open only inside the probe's namespace.
pub const PROBE_PORT: u16 = 8473;
/// The number of addresses at the start of a node's range that can be in use. A pod has the same offset in both
/// families, and the IPv4 range is at most a /24.
const MAX_POD_ADDRESSES: usize = 256;
/// Once the changed Services of a namespace reach this many entries, its others wait for the next transaction. Pods
/// start only after a transaction, and so do not wait for all that another namespace has changed.
const MAX_NAMESPACE_BATCH_ENTRIES: usize = 20_000;

/// The problems found while computing rules: the reason and message of an Event, by feed key.
pub type RuleProblems = BTreeMap<String, (&'static str, String)>;

/// Returns the namespace of `NAMESPACE/NAME`.
pub fn namespace_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(namespace, _)| namespace)
}

/// Computes the rules for the feed item `key`. Returns `None` if that panics.
fn catch_panic<T>(key: &str, problems: &mut RuleProblems, work: impl FnOnce(&mut RuleProblems) -> T) -> Option<T> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(problems)));
    if result.is_err() {
        ::base::task::report_panic("network", key);
        problems.insert(key.to_owned(), ("InternalError", "an internal error keeps it out of the rules".to_owned()));
    }
    result.ok()
}

/// The ports on the node's gateway address at which the dataplane process listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataplanePorts {
    /// TCP port of the forwarder to the Kubernetes API.
    pub api: u16,
    /// UDP port of the DNS server.
    pub dns_udp: u16,
    /// TCP port of the DNS server.
    pub dns_tcp: u16,
    /// HTTP port of the Ingress proxy.
    pub http: u16,
    /// HTTPS port of the Ingress proxy.
    pub https: u16,
    /// TCP port for all listeners of all Gateways, which the edge tells apart by their original destination.
    pub gateway: u16,
}

/// Returns the name of the nftables table of the node that has this pod bridge.
pub fn table_name(bridge: &str) -> String {
    format!("hactl-{bridge}")
}

/// Returns the nftables keyword for the tables and the packet headers of a family.
pub fn family_keyword(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "ip",
        IpFamily::V6 => "ip6",
    }
}

/// Returns `127.0.0.1` or `::1`.
pub fn loopback(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::LOCALHOST.into(),
        IpFamily::V6 => Ipv6Addr::LOCALHOST.into(),
    }
}

/// Returns a pod's address in one family. A pod that is older than the cluster's IPv6 range has none in it.
pub fn pod_address(pod: &LocalPod, family: IpFamily) -> Option<IpAddr> {
    pod.addresses().find(|address| IpFamily::of(*address) == family)
}

/// Returns the address of a node's probe: the last host address of its IPv4 pod range, which no pod gets, or the
/// same offset in its IPv6 range.
pub fn probe_address(subnet: IpNet) -> IpAddr {
    let address = match subnet {
        IpNet::V4(_) => subnet.hosts().next_back(),
        IpNet::V6(_) => nth(subnet, MAX_POD_ADDRESSES as u128 - 2),
    };
    address.unwrap_or(subnet.network())
}

/// Returns the lower-case name of a protocol, as nftables and DNS SRV records use it.
pub fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

impl NodeNetworkConfig {
    /// Returns the nftables keywords for the node's address family and its address type.
    fn family_keywords(&self) -> (&'static str, &'static str) {
        let family = self.family();
        (family_keyword(family), if family == IpFamily::V4 { "ipv4_addr" } else { "ipv6_addr" })
    }

    /// Formats the CIDRs of the node's address family as an nftables set literal, merging those that overlap. Returns
    /// `None` if there are none.
    fn cidr_set(&self, ranges: &[String]) -> Option<String> {
        let ranges =
            crate::feed::network_state::parse_valid::<IpNet>(ranges).filter(|range| self.is_same_family(range.addr()));
        let ranges = Vec::from_iter(IpNet::aggregate(&ranges.collect()).iter().map(ToString::to_string));
        (!ranges.is_empty()).then(|| format!("{{ {} }}", ranges.join(", ")))
    }
}

/// The changing inputs from which the node's nftables rules are computed.
#[derive(Clone, Default)]
pub struct NftablesRuleInputs {
    /// The cluster's network state.
    pub view: NetworkState,
    /// The pods that run on this node.
    pub pods: LocalPods,
    /// The host ports and addresses that Services must not use.
    pub taken: HostConflicts,
    /// The nodes that this node routes around.
    pub suspects: Suspects,
}

/// Returns whether `name` is a node that is not Ready, and may have left a table on the machine of the node `own`.
fn is_dead_sibling(view: &NetworkState, own: &str, name: &str) -> bool {
    name != own && view.node(name).is_some_and(|node| !node.ready && !node.hollow) && view.share_machine(name, own)
}

/// Returns the Services whose rules on the node `own` may differ because nodes or host conflicts have changed. Another
/// node matters only to the Services that have an endpoint on it.
fn affected_by_nodes<'a>(
    own: &str,
    inputs: &'a NftablesRuleInputs,
    old: &NftablesRuleInputs,
    changes: &ChangedKeys,
) -> Vec<&'a str> {
    let view = &inputs.view;
    if inputs.taken != old.taken || view.node(own) != old.view.node(own) {
        let dependent = view.services("").filter(|(_, service)| services::depends_on_nodes(service));
        return dependent.map(|(name, _)| name).collect();
    }

    let slices = changes.with_prefix("node/").flat_map(|node| view.lookup(ServiceIndexKey::for_node(node)));
    slices.map(|(name, _)| name).filter(|name| view.service(name).is_some_and(services::depends_on_nodes)).collect()
}

/// The desired nftables table of one node, which is updated incrementally and rendered as transactions.
pub struct NftablesRuleSet {
    network: NodeNetworkConfig,
    dataplane_ports: DataplanePorts,
    table: DesiredNftablesTable,
    inputs: Arc<NftablesRuleInputs>,
    /// The peer groups to which the NetworkPolicies of this node's pods refer.
    groups: BTreeSet<u64>,
    /// The referenced peer groups by namespace. No set is empty.
    namespace_groups: BTreeMap<String, BTreeSet<u64>>,
    /// The Services that wait for a later transaction, oldest first, each with the input of its current rules.
    deferred: Vec<(String, Arc<NftablesRuleInputs>)>,
    /// The namespaces whose Services get no rules and whose NetworkPolicies allow nothing. Set it before the first
    /// `update`.
    pub quarantined: BTreeSet<String>,
    /// Number of dead nodes on this machine. Their tables remain, so this node's chains must get an earlier priority.
    dead_siblings: Option<usize>,
    /// Whether the rules count the bytes of Service traffic.
    counts_bytes: bool,
    /// The problems with objects that were left out of the rules, until the caller takes them.
    pub problems: RuleProblems,
    /// Whether a Service with backends on a suspect has changed, until the caller resets it.
    pub has_rerouted: bool,
    /// Whether the kernel has conntrack zones; see [`dns_fallback::zone_probe`]. Set it before the first `update`.
    pub conntrack_zones: bool,
    /// Whether to drop what the machine would route between its other networks. Set it before the first `update`.
    pub blocks_transit: bool,
}

impl NftablesRuleSet {
    /// Creates an empty rule set, whose first transaction replaces the kernel's table.
    pub fn new(network: NodeNetworkConfig, dataplane_ports: DataplanePorts) -> Self {
        let (table, inputs, groups) = Default::default();
        Self {
            network,
            dataplane_ports,
            table,
            inputs,
            groups,
            dead_siblings: None,
            counts_bytes: false,
            namespace_groups: BTreeMap::new(),
            deferred: Vec::new(),
            quarantined: BTreeSet::new(),
            problems: RuleProblems::new(),
            has_rerouted: false,
            conntrack_zones: false,
            blocks_transit: false,
        }
    }

    /// Recomputes the rules that the changed inputs affect. Returns the frontends that changed; a removed one has no
    /// backends.
    pub fn update(&mut self, inputs: &NftablesRuleInputs) -> Vec<ServiceFrontend> {
        let old = std::mem::replace(&mut self.inputs, Arc::new(inputs.clone()));
        let view = &inputs.view;
        let changes = inputs.view.changes_since(&old.view);
        let mut changed = changes.services();
        for name in changes.with_prefix("service/") {
            let sharers = view.sharers(name).chain(old.view.sharers(name));
            changed.extend(sharers.filter(|(_, service)| service.sharing_is_unchecked).map(|(name, _)| name));
        }
        if changes.any("node/") || self.dead_siblings.is_none() {
            self.update_nodes(view, &old.view, &changes);
        }
        changed.extend(affected_by_nodes(&self.network.node, inputs, &old, &changes));
        if services::needs_ingress_ports(view) != services::needs_ingress_ports(&old.view) {
            changed
                .extend(view.services("").filter(|(_, one)| one.builtin() == Builtin::Ingress).map(|(name, _)| name));
        }
        if changes.any("node/") || changed.contains(dns_fallback::DNS_SERVICE) || inputs.suspects != old.suspects {
            self.table.set_fragment(
                "dns-fallback",
                dns_fallback::fragment(&self.network, self.dataplane_ports, inputs, self.conntrack_zones),
            );
        }
        if inputs.pods != old.pods {
            self.table.set_fragment("host-ports", base::host_ports(&self.network, &inputs.pods));
            self.table.set_fragment("local-pods", link::pods(&self.network, &inputs.pods));
        }
        let has_builtin_changed = changed.contains("default/kubernetes") || changed.contains(dns_fallback::DNS_SERVICE);
        self.update_policies(inputs, &old, &changes, has_builtin_changed);
        let rerouted = inputs.suspects.difference(&old.suspects).chain(old.suspects.difference(&inputs.suspects));
        for node in rerouted.chain(inputs.suspects.last_choices().changes(old.suspects.last_choices())) {
            changed.extend(view.lookup(ServiceIndexKey::for_node(node)).map(|(name, _)| name));
        }
        for (name, _) in &self.deferred {
            changed.remove(name.as_str());
        }
        self.deferred.extend(changed.into_iter().map(|name| (name.to_owned(), old.clone())));
        self.update_services(inputs)
    }

    /// Returns the family of the table.
    pub fn family(&self) -> IpFamily {
        self.network.family()
    }

    /// Returns the inputs of the last `update`.
    pub fn inputs(&self) -> &NftablesRuleInputs {
        &self.inputs
    }

    /// Starts or stops counting the bytes of Service traffic. This changes a few chains and keeps all counts.
    pub fn count_bytes(&mut self, counts_bytes: bool) {
        if std::mem::replace(&mut self.counts_bytes, counts_bytes) != counts_bytes
            && let Some(dead) = self.dead_siblings
        {
            self.table.set_fragment("base", base::fragment(&self.network, dead, counts_bytes));
        }
    }

    /// Returns whether changed Services wait for the next call of `update`.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    fn update_services(&mut self, inputs: &NftablesRuleInputs) -> Vec<ServiceFrontend> {
        let mut changed_frontends = Vec::new();
        let mut batched = BTreeMap::<String, usize>::new();
        for (name, old) in std::mem::take(&mut self.deferred) {
            let entries = batched.entry(namespace_of(&name).to_owned()).or_default();
            if *entries >= MAX_NAMESPACE_BATCH_ENTRIES && !self.table.is_replaced() {
                self.deferred.push((name, old));
                continue;
            }
            for view in [&old.view, &inputs.view] {
                let cost = view.service(&name).map(ServiceCost::estimate);
                *entries += cost.map_or(0, |cost| cost.entries(view.endpoints(&name).count()));
            }
            // A Gateway's Service belongs to a tenant, and so may be the cause of the quarantine.
            let builtin = inputs.view.service(&name).map(|service| service.builtin());
            let is_exempt = matches!(builtin, Some(Builtin::Api | Builtin::Dns | Builtin::Ingress));
            if self.quarantined.contains(namespace_of(&name)) && !is_exempt {
                continue;
            }
            let key = format!("service/{name}");
            let network = &self.network;
            let dataplane_ports = self.dataplane_ports;
            let computed = catch_panic(&key, &mut self.problems, |_| {
                let now = services::frontends(network, dataplane_ports, inputs, &name);
                (services::fragment(network, &name, &inputs.view, &now), now)
            });
            let (fragment, now) = computed.unwrap_or_default();
            self.table.set_fragment(&key, fragment);
            let before =
                catch_panic(&key, &mut self.problems, |_| services::frontends(network, dataplane_ports, &old, &name));
            if let Some(before) = before.filter(|before| *before != now) {
                self.has_rerouted |= services::has_suspected_backend(&before, &now);
                let emptied = before.into_iter().map(|one| ServiceFrontend { backends: BTreeSet::new(), ..one });
                changed_frontends.extend(emptied.chain(now));
            }
        }
        changed_frontends
    }

    /// Computes the policies of the namespaces in which a policy or a pod of this node has changed.
    fn update_policies(
        &mut self,
        inputs: &NftablesRuleInputs,
        old: &NftablesRuleInputs,
        changes: &ChangedKeys,
        has_builtin_changed: bool,
    ) {
        let mut namespaces = BTreeSet::from_iter(changes.with_prefix("policy/").map(namespace_of));
        for (these, those) in [(&inputs.pods, &old.pods), (&old.pods, &inputs.pods)] {
            let changed = these.iter().filter(|(uid, pod)| has_builtin_changed || those.get(*uid) != Some(*pod));
            namespaces.extend(changed.map(|(_, pod)| pod.namespace.as_str()));
        }
        let mut has_groups_changed = false;
        for namespace in namespaces {
            let key = format!("policy/{namespace}/");
            let network = &self.network;
            let dataplane_ports = self.dataplane_ports;
            let computed = match self.quarantined.contains(namespace) {
                true => None,
                false => catch_panic(&key, &mut self.problems, |problems| {
                    policies::fragment(network, dataplane_ports, inputs, namespace, problems)
                }),
            };
            let (fragment, groups) =
                computed.unwrap_or_else(|| (policies::deny_all(network, inputs, namespace), BTreeSet::new()));
            self.table.set_fragment(&key, fragment);
            has_groups_changed |= self.namespace_groups.remove(namespace).unwrap_or_default() != groups;
            self.namespace_groups.extend((!groups.is_empty()).then(|| (namespace.to_owned(), groups)));
        }
        let mut peers = BTreeSet::from_iter(changes.with_prefix("pod/"));
        if has_groups_changed {
            let groups = BTreeSet::from_iter(self.namespace_groups.values().flatten().copied());
            let toggled = &groups ^ &self.groups;
            let members =
                inputs.view.peers("").filter(|(_, pod)| pod.groups.iter().any(|one| toggled.contains(&one.group)));
            peers.extend(members.map(|(name, _)| name));
            self.groups = groups;
        }
        for name in peers {
            self.table.set_fragment(
                &format!("pod/{name}"),
                policies::peer(&self.network, inputs.view.peer(name), &self.groups),
            );
        }
    }

    fn update_nodes(&mut self, view: &NetworkState, old: &NetworkState, changes: &ChangedKeys) {
        for name in changes.with_prefix("node/") {
            self.table.set_fragment(&format!("node/{name}"), base::node(&self.network, view.node(name)));
        }
        self.table.set_fragment("perimeter", perimeter::fragment(&self.network, view));
        self.table.set_fragment("contacts", base::contacts(&self.network, needs_passive_hints(view)));

        let own = self.network.node.as_str();
        let changes_count =
            |name: &str| name == own || is_dead_sibling(old, own, name) != is_dead_sibling(view, own, name);
        if self.dead_siblings.is_some() && !changes.with_prefix("node/").any(changes_count) {
            return;
        }

        let dead = view.nodes("").filter(|(name, _)| is_dead_sibling(view, own, name)).count();
        if self.dead_siblings.replace(dead) != Some(dead) {
            self.table.set_fragment("base", base::fragment(&self.network, dead, self.counts_bytes));
            self.table.set_fragment("admission", admission::fragment(&self.network, self.dataplane_ports));
            self.table.set_fragment("link", link::fragment(&self.network));
            if self.blocks_transit {
                self.table.set_fragment("transit", transit::fragment(&self.network));
            }
            self.table.force_replace();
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

    /// Returns the pending changes as a script for `nft -f`; empty if there are none. The first script replaces the
    /// whole table. If one fails, start again with a new rule set.
    pub fn transaction(&mut self) -> String {
        self.table.transaction(&format!("{} {}", self.network.family_keywords().0, table_name(&self.network.bridge)))
    }
}
