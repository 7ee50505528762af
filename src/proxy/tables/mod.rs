//! Services × endpoints × policies → the node's one nftables table. Pure; docs/network.md draws the way of a packet through it.
//!
//! Endpoints are elements of maps, not chains: a connection costs two look-ups however many Services there are, and `nft`, which
//! reads all chains before it changes anything, stays fast.
//!
//! **Invariant:** the transactions one after the other leave what one for the last view alone would.

mod admission;
mod base;
pub mod dns_fallback;
#[cfg(test)]
mod limit_tests;
mod policies;
pub mod services;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use rpc::link::Pods;
use rpc::pb::{Builtin, Protocol};
use rpc::service_cost::ServiceCost;

use crate::mesh::Mode;
use crate::view::{Changes, View};
pub use base::{ADMITTED, COUNTERS, INGRESS_MARK};
#[cfg(test)]
pub use base::{MASQUERADE, SERVICE};
use services::{Frontend, Taken};
use table::Table;

/// Once the changed Services of a namespace reach this many entries, its others wait for the next transaction. Pods
/// start only after a transaction, and so do not wait for all that another namespace has changed.
const MAX_NAMESPACE_BATCH_ENTRIES: usize = 20_000;

/// The reason and message of an Event, by the key of a feed item.
pub type Complaints = BTreeMap<String, (&'static str, String)>;

/// Returns the namespace of `NAMESPACE/NAME`.
pub fn namespace_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(namespace, _)| namespace)
}

/// Computes the rules for the feed item `key`. Returns `None` if that panics.
fn contain<T>(key: &str, complaints: &mut Complaints, work: impl FnOnce(&mut Complaints) -> T) -> Option<T> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(complaints)));
    if result.is_err() {
        tracing::error!(key, "computing network rules panicked");
        metrics::counter!("hactl_panics_total", "component" => "network").increment(1);
        complaints.insert(key.to_owned(), ("InternalError", "an internal error keeps it out of the rules".to_owned()));
    }
    result.ok()
}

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
    given: Arc<Given>,
    /// Those that the policies of this node's pods name.
    groups: BTreeSet<u64>,
    /// The same by namespace. No set is empty.
    namespace_groups: BTreeMap<String, BTreeSet<u64>>,
    /// The Services that wait for a later transaction, oldest first, each with the input of its current rules.
    deferred: Vec<(String, Arc<Given>)>,
    /// The namespaces whose Services get no rules and whose policies allow nothing. Set it before the first `follow`.
    pub quarantined: BTreeSet<String>,
    /// Dead nodes of this machine: their tables stay, and the living one's must come before them.
    dead_beside: Option<usize>,
    /// Of what was left out, until they are taken.
    pub complaints: Complaints,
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
            namespace_groups: BTreeMap::new(),
            deferred: Vec::new(),
            quarantined: BTreeSet::new(),
            complaints: Complaints::new(),
            conntrack_zones: false,
        }
    }

    /// Computes anew what the change concerns. Returns the frontends that changed; one that is gone has no backends.
    pub fn follow(&mut self, given: &Given) -> Vec<Frontend> {
        let old = std::mem::replace(&mut self.given, Arc::new(given.clone()));
        let (view, changes) = (&given.view, given.view.since(&old.view));
        let mut changed = changes.services();
        if changes.any("node/") || self.dead_beside.is_none() {
            self.follow_nodes(view, changes.of("node/"));
        }
        if changes.any("node/") || given.taken != old.taken {
            changed.extend(view.services("").filter(|(_, service)| services::is_placed(service)).map(|(name, _)| name));
        } else if view.ingresses("").next().is_some() != old.view.ingresses("").next().is_some() {
            changed
                .extend(view.services("").filter(|(_, one)| one.builtin() == Builtin::Ingress).map(|(name, _)| name));
        }
        if changes.any("node/") || changed.contains(dns_fallback::DNS_SERVICE) {
            self.table.want("dns-fallback", dns_fallback::fragment(&self.place, self.own, view, self.conntrack_zones));
        }
        if given.pods != old.pods {
            self.table.want("host-ports", base::host_ports(&self.place, &given.pods));
        }
        self.follow_policies(given, &old, &changes, changed.contains("default/kubernetes"));
        for (name, _) in &self.deferred {
            changed.remove(name.as_str());
        }
        self.deferred.extend(changed.into_iter().map(|name| (name.to_owned(), old.clone())));
        self.follow_services(given)
    }

    /// Returns whether changed Services wait for the next call of [`Self::follow`].
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    fn follow_services(&mut self, given: &Given) -> Vec<Frontend> {
        let (mut changed_frontends, mut batched) = (Vec::new(), BTreeMap::<String, usize>::new());
        for (name, old) in std::mem::take(&mut self.deferred) {
            let entries = batched.entry(namespace_of(&name).to_owned()).or_default();
            if *entries >= MAX_NAMESPACE_BATCH_ENTRIES && !self.table.is_replaced() {
                self.deferred.push((name, old));
                continue;
            }
            for view in [&old.view, &given.view] {
                let cost = view.service(&name).map(ServiceCost::of);
                *entries += cost.map_or(0, |cost| cost.entries(view.endpoints(&name).count()));
            }
            let is_builtin = given.view.service(&name).is_some_and(|service| service.builtin() != Builtin::None);
            if self.quarantined.contains(namespace_of(&name)) && !is_builtin {
                continue;
            }
            let (key, place, own) = (format!("service/{name}"), &self.place, self.own);
            let computed = contain(&key, &mut self.complaints, |_| {
                let now = services::frontends(place, own, given, &name);
                (services::fragment(place, &name, &given.view, &now), now)
            });
            let (fragment, now) = computed.unwrap_or_default();
            self.table.want(&key, fragment);
            let before = contain(&key, &mut self.complaints, |_| services::frontends(place, own, &old, &name));
            if let Some(before) = before.filter(|before| *before != now) {
                let emptied = before.into_iter().map(|one| Frontend { backends: BTreeSet::new(), ..one });
                changed_frontends.extend(emptied.chain(now));
            }
        }
        changed_frontends
    }

    /// Computes the policies of the namespaces in which a policy or a pod of this node has changed.
    fn follow_policies(&mut self, given: &Given, old: &Given, changes: &Changes, has_api_changed: bool) {
        let mut namespaces = BTreeSet::from_iter(changes.of("policy/").map(namespace_of));
        for (these, those) in [(&given.pods, &old.pods), (&old.pods, &given.pods)] {
            let changed = these.iter().filter(|(uid, pod)| has_api_changed || those.get(*uid) != Some(*pod));
            namespaces.extend(changed.map(|(_, pod)| pod.namespace.as_str()));
        }
        let mut has_groups_changed = false;
        for namespace in namespaces {
            let (key, place, own) = (format!("policy/{namespace}/"), &self.place, self.own);
            let computed = match self.quarantined.contains(namespace) {
                true => None,
                false => contain(&key, &mut self.complaints, |complaints| {
                    policies::fragment(place, own, given, namespace, complaints)
                }),
            };
            let (fragment, groups) =
                computed.unwrap_or_else(|| (policies::deny_all(place, given, namespace), BTreeSet::new()));
            self.table.want(&key, fragment);
            has_groups_changed |= self.namespace_groups.remove(namespace).unwrap_or_default() != groups;
            self.namespace_groups.extend((!groups.is_empty()).then(|| (namespace.to_owned(), groups)));
        }
        let mut peers = BTreeSet::from_iter(changes.of("pod/"));
        if has_groups_changed {
            let groups = BTreeSet::from_iter(self.namespace_groups.values().flatten().copied());
            let toggled = &groups ^ &self.groups;
            let members =
                given.view.peers("").filter(|(_, pod)| pod.groups.iter().any(|one| toggled.contains(&one.group)));
            peers.extend(members.map(|(name, _)| name));
            self.groups = groups;
        }
        for name in peers {
            self.table.want(&format!("pod/{name}"), policies::peer(&self.place, given.view.peer(name), &self.groups));
        }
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
