//! Computes the frontends, backends and nftables rules of one Service on this node, with the same semantics as
//! kube-proxy.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use edge::last_choices::Rank;
use rpc::pb::{self, Builtin, Protocol};
use rpc::service_cost::ServiceCost;

use super::base::{MASQUERADE, SERVICE};
use super::table::NftablesFragment;
use super::{DataplanePorts, NftablesRuleInputs, loopback, protocol_name};
use crate::digest::digest;
use crate::feed::network_state::{NetworkState, ServiceIndexKey, parse_valid, usable_targets};
use crate::forward::published_address;
use crate::network::{NodeNetworkConfig, gateway};

/// Name prefix of the sets that hold the clients with session affinity to one endpoint.
pub const AFFINITY_SET_PREFIX: &str = "clients-";
const DNS_PORT: u32 = 53;
const WEB_PORTS: [u32; 2] = [80, 443];

/// The host ports and addresses that something else already uses, and for which Services get no rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostConflicts {
    /// Host ports that a pod or another program uses.
    pub ports: BTreeSet<(Protocol, u16)>,
    /// Floating addresses that this node cannot use, usually because another machine has them.
    pub addresses: BTreeSet<IpAddr>,
}

/// One address and port at which a Service is reached, with the backends that it forwards to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceFrontend {
    /// True if the frontend serves other machines; false if it serves this machine and its pods.
    pub outside: bool,
    /// The frontend's IP address; `None` for a node port, which is open on every address of the machine.
    pub address: Option<IpAddr>,
    /// Transport protocol of the frontend.
    pub protocol: Protocol,
    /// The port that clients connect to.
    pub port: u16,
    /// The addresses and target ports of the endpoints that get new connections.
    pub backends: BTreeSet<SocketAddr>,
    /// The addresses of the endpoints on avoided nodes. Those that are no backends keep their idle sticky clients.
    pub suspected: BTreeSet<IpAddr>,
    /// Whether the traffic policy is `Local`, so that only this node's endpoints are backends.
    pub local: bool,
    /// Whether clients are limited to the Service's `loadBalancerSourceRanges`.
    pub restricted: bool,
}

/// Returns true if the Service's rules also depend on nodes or host ports, and not only on the Service and its
/// EndpointSlices.
pub fn depends_on_nodes(service: &pb::Service) -> bool {
    service.external_local
        || service.builtin() == Builtin::Ingress
        || !service.distribution.is_empty()
        || !service.floating_ips.is_empty()
        || service.ports.iter().any(|port| port.node_port != 0 || port.is_published)
}

/// Returns whether an Ingress or a Gateway is served on the Ingress proxy's ports of the nodes. None is while a setting
/// forbids it, or another Service has port 80 or 443.
pub fn needs_ingress_ports(view: &NetworkState) -> bool {
    let is_published = |port: u32| view.lookup(ServiceIndexKey::NodePort(port)).next().is_some();
    let is_off = view.cluster().is_some_and(|cluster| cluster.yields_ingress_ports);
    if is_off || WEB_PORTS.into_iter().any(is_published) {
        return false;
    }

    view.ingresses("").next().is_some() || view.lookup(ServiceIndexKey::IngressPorts).next().is_some()
}

/// Returns whether `node` has the label `node.kubernetes.io/exclude-from-external-load-balancers`.
pub fn is_excluded(view: &NetworkState, node: &str) -> bool {
    view.node(node).is_some_and(|node| node.excluded)
}

/// Returns the host ports of `node` that forward to a Service port: its node port, and its own number if that is
/// published or is a needed port of the Ingress proxy. An excluded node has only the node port.
pub fn node_ports(
    view: &NetworkState,
    node: &str,
    service: &pb::Service,
    port: &pb::Port,
) -> impl Iterator<Item = u16> + use<> {
    let open = service.builtin() == Builtin::Ingress && service.source_ranges.is_empty() && needs_ingress_ports(view);
    let has_own_number = (open || port.is_published) && !is_excluded(view, node);
    [port.node_port, if has_own_number { port.port } else { 0 }]
        .into_iter()
        .filter(|port| *port != 0)
        .filter_map(|port| port.try_into().ok())
}

/// Returns whether the built-in DNS server stands in for the pods of the Service `name`, because `node` can use none.
///
/// It decides for all protocols and families at once, so that a client never gets responses from both servers.
fn needs_dns_fallback(inputs: &NftablesRuleInputs, node: &str, name: &str, service: &pb::Service) -> bool {
    if !service.has_dns_fallback {
        return false;
    }

    let index = inputs.view.port_index(name);
    let ports = service.ports.iter().filter(|port| port.port == DNS_PORT);
    let mut targets = ports.flat_map(|port| index.targets(port, usize::MAX));
    !targets.any(|(_, endpoint)| {
        let is_allowed = !service.internal_local || endpoint.node == node;
        is_allowed && !inputs.suspects.contains(&endpoint.node)
    })
}

fn dataplane_port(own: DataplanePorts, builtin: Builtin, port: &pb::Port) -> Option<u16> {
    Some(match builtin {
        Builtin::None => return None,
        Builtin::Api => own.api,
        Builtin::Dns if port.protocol() == Protocol::Udp => own.dns_udp,
        Builtin::Dns => own.dns_tcp,
        Builtin::Ingress if port.name == "https" => own.https,
        Builtin::Ingress => own.http,
        Builtin::Gateway if port.protocol() == Protocol::Tcp => own.gateway,
        // A tenant can edit this Service, and the same number may be another server's UDP port.
        Builtin::Gateway => return None,
    })
}

/// Applies `spec.trafficDistribution`: keeps the targets on the same node or in the same zone, if there are any.
fn preferred<'a>(
    view: &NetworkState,
    node: &str,
    distribution: &str,
    mut targets: Vec<(SocketAddr, &'a pb::Endpoint)>,
) -> Vec<(SocketAddr, &'a pb::Endpoint)> {
    let zone = |node: &str| view.node(node).map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty());
    let nearness = |endpoint: &pb::Endpoint| {
        (
            distribution == "PreferSameNode" && endpoint.node == node,
            zone(node).is_some() && zone(&endpoint.node) == zone(node),
        )
    };
    if !distribution.is_empty() {
        let nearest = targets.iter().map(|(_, endpoint)| nearness(endpoint)).max();
        targets.retain(|(_, endpoint)| Some(nearness(endpoint)) == nearest);
    }
    targets
}

/// Computes all frontends of the Service `name` on this node. It has none without a cluster IP in the table's family.
pub fn frontends(
    network: &NodeNetworkConfig,
    own: DataplanePorts,
    inputs: &NftablesRuleInputs,
    name: &str,
) -> Vec<ServiceFrontend> {
    let NftablesRuleInputs { view, taken, suspects, .. } = inputs;
    let mut all = Vec::new();
    let has_family = |one: &pb::Service| parse_valid(&one.cluster_ips).any(|ip| network.is_same_family(ip));
    let Some(service) = view.service(name).filter(|one| !one.foreign && has_family(one)) else {
        return all;
    };
    let is_free = |ip: &IpAddr| {
        !(network.pods.contains(ip)
            || network.services.contains(ip)
            || ip.is_loopback()
            || taken.addresses.contains(ip))
    };
    let index = view.port_index(name).in_family(network.family());
    let max_endpoints = ServiceCost::estimate(service).max_endpoints();
    // A master with the same limits sends no such Service.
    if max_endpoints == 0 {
        return all;
    }
    let falls_back = needs_dns_fallback(inputs, &network.node, name, service);
    for port in &service.ports {
        let (Ok(number), protocol) = (u16::try_from(port.port), port.protocol()) else { continue };
        let mut targets = index.targets(port, max_endpoints);
        targets.retain(|(target, _)| network.is_same_family(target.ip()));
        let backends = |among: &dyn Fn(&str) -> bool| match dataplane_port(own, service.builtin(), port) {
            Some(own) => BTreeSet::from([SocketAddr::new(gateway(network.subnet), own)]),
            None => {
                let mut targets = Vec::from_iter(targets.iter().filter(|(_, endpoint)| among(&endpoint.node)).copied());
                // This comes first: a draining or distant endpoint is better than an unreachable one.
                suspects.avoid(&mut targets, |(_, endpoint)| endpoint.node.as_str());
                let mut targets = usable_targets(targets);
                suspects.prefer(&mut targets, Rank::Healthy, |(_, endpoint)| endpoint.node.as_str());
                preferred(view, &network.node, &service.distribution, targets)
                    .into_iter()
                    .map(|(target, _)| target)
                    .collect()
            }
        };
        let suspected = targets.iter().filter(|(_, endpoint)| suspects.may_avoid(&endpoint.node));
        let anywhere = ServiceFrontend {
            outside: false,
            address: None,
            protocol,
            port: number,
            backends: backends(&|_| true),
            suspected: suspected.map(|(target, _)| target.ip()).collect(),
            local: false,
            restricted: false,
        };
        let by_policy = |local: bool, among: &dyn Fn(&str) -> bool| match local && !anywhere.backends.is_empty() {
            true => ServiceFrontend { backends: backends(among), local, ..anywhere.clone() },
            false => anywhere.clone(),
        };
        let mut internal = by_policy(service.internal_local, &|node| node == network.node);
        // Only at the cluster IP: the pods may limit what they resolve for outside clients.
        if falls_back && port.port == DNS_PORT {
            let server = dataplane_port(own, Builtin::Dns, port);
            internal.backends = server.map(|own| SocketAddr::new(gateway(network.subnet), own)).into_iter().collect();
            internal.local = false;
        }
        all.extend(
            parse_valid(&service.cluster_ips).map(|ip| ServiceFrontend { address: Some(ip), ..internal.clone() }),
        );
        if service.builtin() == Builtin::Api {
            let cluster_ip = gateway(network.services);
            for master in view.masters().into_iter().filter_map(|master| published_address(master, cluster_ip)) {
                all.push(ServiceFrontend { address: Some(master.ip()), port: master.port(), ..internal.clone() });
            }
        }
        let external = by_policy(service.external_local, &|node| view.share_machine(node, &network.node));
        for side in [ServiceFrontend { outside: true, ..external }, anywhere] {
            for (addresses, restricted) in
                [(&service.external_ips, false), (&service.balanced_ips, !service.source_ranges.is_empty())]
            {
                all.extend(parse_valid(addresses).filter(is_free).map(|ip| ServiceFrontend {
                    address: Some(ip),
                    restricted,
                    ..side.clone()
                }));
            }
            let ports = node_ports(view, &network.node, service, port);
            let ports = ports.filter(|port| !taken.ports.contains(&(protocol, *port)));
            let has_ranges = port.is_published && !service.source_ranges.is_empty();
            for port in ports {
                all.push(ServiceFrontend { port, restricted: has_ranges && port == number, ..side.clone() });
                // No socket holds the Ingress proxy's ports. Loopback can be translated here, because the backend is
                // local.
                if service.builtin() == Builtin::Ingress && port == number && !side.outside {
                    all.push(ServiceFrontend { address: Some(loopback(network.family())), ..side.clone() });
                }
            }
        }
    }
    all.retain(|frontend| frontend.address.is_none_or(|address| network.is_same_family(address)));
    if service.sharing_is_unchecked {
        yield_shared_ports(view, name, service, &mut all);
    }
    all
}

/// Removes the frontends that an edit would take from other Services on the same floating address.
fn yield_shared_ports(view: &NetworkState, name: &str, service: &pb::Service, frontends: &mut Vec<ServiceFrontend>) {
    let others = view.sharers(name).filter(|(_, other)| !other.sharing_is_unchecked);
    let taken =
        BTreeSet::from_iter(others.flat_map(|(_, other)| &other.ports).map(|port| (port.protocol(), port.port)));
    for address in parse_valid(&service.floating_ips) {
        frontends.retain(|one| one.address != Some(address) || !taken.contains(&(one.protocol, one.port.into())));
    }
}

/// Returns whether a backend of `before` was on a suspect then, or is on one `now`.
pub fn has_suspected_backend(before: &[ServiceFrontend], now: &[ServiceFrontend]) -> bool {
    let suspected = BTreeSet::from_iter(before.iter().chain(now).flat_map(|frontend| &frontend.suspected).copied());
    before.iter().flat_map(|frontend| &frontend.backends).any(|backend| suspected.contains(&backend.ip()))
}

/// Returns the nftables chains and map entries for the frontends of the Service `name`.
pub fn fragment(
    network: &NodeNetworkConfig,
    name: &str,
    view: &NetworkState,
    frontends: &[ServiceFrontend],
) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let (ip, _) = network.family_keywords();
    let Some(service) = view.service(name) else { return out };
    let ranges = network.cidr_set(&service.source_ranges);
    let floating = BTreeSet::<IpAddr>::from_iter(parse_valid(&service.floating_ips));
    for frontend in frontends {
        let mut verdict = match frontend.backends.is_empty() {
            // An external load balancer notices through the health check. Until then, the client's retry may reach
            // another node.
            true if frontend.local => "drop".to_owned(),
            true => "goto no-endpoints".to_owned(),
            false => format!("goto {}", frontend.add_balancing_chain(network, &mut out)),
        };
        if service.affinity_s != 0 && !frontend.backends.is_empty() {
            let rules = frontend.affinity_rules(network, name, service.affinity_s, &mut out);
            verdict = format!("goto {}", out.shared_chain("affinity", &format!("{rules}{verdict}")));
        }
        if frontend.restricted {
            let allowed = ranges.as_ref().map(|ranges| format!("{ip} saddr {ranges} {verdict}"));
            verdict =
                format!("goto {}", out.shared_chain("sources", &format!("{}\ndrop", allowed.unwrap_or_default())));
        }
        out.entry(frontend.map(), frontend.key(), verdict);
        if let Some(address) = frontend.address.filter(|address| floating.contains(address)) {
            out.element("floating", address);
        }
    }
    out
}

impl ServiceFrontend {
    fn map(&self) -> &'static str {
        match (self.outside, self.address) {
            (false, Some(_)) => "inside",
            (false, None) => "inside-ports",
            (true, Some(_)) => "outside",
            (true, None) => "outside-ports",
        }
    }

    fn key(&self) -> String {
        let address = self.address.map(|address| format!("{address} . ")).unwrap_or_default();
        format!("{address}{} . {}", protocol_name(self.protocol), self.port)
    }

    fn marks(&self, network: &NodeNetworkConfig) -> String {
        let masquerade =
            format!("{} saddr != {} ct mark set ct mark | {MASQUERADE}\n", network.family_keywords().0, network.subnet);
        format!("ct mark set ct mark | {SERVICE}\n{}", if self.local { "" } else { &masquerade })
    }

    /// Adds the chain that picks a random backend, and returns its name. All frontends with the same number of backends
    /// share the chain and its map.
    fn add_balancing_chain(&self, network: &NodeNetworkConfig, out: &mut NftablesFragment) -> String {
        let (ip, _) = network.family_keywords();
        let count = self.backends.len();
        let key = self.key();
        let name = format!("{}{}-{count}", self.map(), if self.local { "-local" } else { "" });
        let address = if self.address.is_some() { format!("{ip} daddr . ") } else { String::new() };
        let drawn = format!("{address}meta l4proto . th dport . numgen random mod {count}");
        out.set(&name, &format!("typeof {drawn} : {ip} daddr . th dport"));
        out.chain(
            &name,
            &format!("{}meta l4proto {{ tcp, udp, sctp }} dnat {ip} to {drawn} map @{name}", self.marks(network)),
        );
        for (index, backend) in self.backends.iter().enumerate() {
            out.entry(&name, format!("{key} . {index}"), format!("{} . {}", backend.ip(), backend.port()));
        }
        name
    }

    /// Returns the rules for `sessionAffinity: ClientIP`. Each backend has a set of its clients. A new client is
    /// assigned by a hash of its address, so every node makes the same choice, also after a restart.
    fn affinity_rules(
        &self,
        network: &NodeNetworkConfig,
        service: &str,
        seconds: u32,
        out: &mut NftablesFragment,
    ) -> String {
        let (ip, address) = network.family_keywords();
        let protocol = protocol_name(self.protocol);
        let mut declare_set = |backend: IpAddr| {
            let set =
                format!("{AFFINITY_SET_PREFIX}{}", hex::encode(digest(&format!("{service} {backend} {seconds}"))));
            out.set(&set, &format!("type {address}; flags dynamic, timeout; timeout {seconds}s"));
            set
        };

        let mut known = self.marks(network);
        // A client that moves to another backend must not move back when the suspect returns.
        let in_use = BTreeSet::from_iter(self.backends.iter().map(SocketAddr::ip));
        for avoided in self.suspected.difference(&in_use) {
            known += &format!("delete @{} {{ {ip} saddr }}\n", declare_set(*avoided));
        }

        let mut new = String::new();
        for (index, backend) in self.backends.iter().enumerate() {
            let set = declare_set(backend.ip());
            let go = format!("meta l4proto {protocol} update @{set} {{ {ip} saddr }} dnat to {backend}");
            known += &format!("{ip} saddr @{set} {go}\n");
            new += &format!("jhash {ip} saddr mod {} seed 1 == {index} {go}\n", self.backends.len());
        }
        known + &new
    }
}
