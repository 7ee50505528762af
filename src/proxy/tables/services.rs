//! One Service on this node: where it is reached, where that leads, and the rules for it. As kube-proxy decides.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rpc::pb::{self, Builtin, Protocol};
use rpc::service_cost::ServiceCost;

use super::base::{MASQUERADE, SERVICE};
use super::table::Fragment;
use super::{Given, OwnPorts, Place, gateway, protocol_word};
use crate::view::{View, parsed, usable};

/// Begins the name of each set that holds the clients which stick to one endpoint.
pub const AFFINITY_SET_PREFIX: &str = "clients-";

/// What is somebody else's, and gets no rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    pub ports: BTreeSet<(Protocol, u16)>,
    pub addresses: BTreeSet<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frontend {
    /// For other machines; else for this one and its pods.
    pub outside: bool,
    /// `None`: every address of the machine.
    pub address: Option<IpAddr>,
    pub protocol: Protocol,
    pub port: u16,
    pub backends: BTreeSet<SocketAddr>,
    /// Backends are those of this node alone, though there may be others.
    pub local: bool,
    /// By the Service's source ranges.
    pub restricted: bool,
}

/// Whether its rules follow from more than itself and its slices.
pub fn is_placed(service: &pb::Service) -> bool {
    service.external_local
        || service.builtin() == Builtin::Ingress
        || !service.distribution.is_empty()
        || !service.floating_ips.is_empty()
        || service.ports.iter().any(|port| port.node_port != 0)
}

/// The machine's ports that lead to this one. The Ingress proxy has its own numbers, while there is an Ingress.
pub fn node_ports(view: &View, service: &pb::Service, port: &pb::Port) -> impl Iterator<Item = u16> + use<> {
    let open = service.builtin() == Builtin::Ingress
        && service.source_ranges.is_empty()
        && view.ingresses("").next().is_some();
    [port.node_port, if open { port.port } else { 0 }]
        .into_iter()
        .filter(|port| *port != 0)
        .filter_map(|port| port.try_into().ok())
}

fn own_port(own: OwnPorts, service: &pb::Service, port: &pb::Port) -> Option<u16> {
    Some(match service.builtin() {
        Builtin::None => return None,
        Builtin::Api => own.api,
        Builtin::Dns if port.protocol() == Protocol::Udp => own.dns_udp,
        Builtin::Dns => own.dns_tcp,
        Builtin::Ingress if port.name == "https" => own.https,
        Builtin::Ingress => own.http,
    })
}

/// `spec.trafficDistribution`: the nearest, if there is one.
fn preferred<'a>(
    view: &View,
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

pub fn frontends(place: &Place, own: OwnPorts, Given { view, taken, .. }: &Given, name: &str) -> Vec<Frontend> {
    let mut all = Vec::new();
    let Some(service) = view.service(name).filter(|one| !one.foreign && !one.cluster_ips.is_empty()) else {
        return all;
    };
    let is_free = |ip: &IpAddr| {
        !(place.pods.contains(ip) || place.services.contains(ip) || ip.is_loopback() || taken.addresses.contains(ip))
    };
    let (index, max_endpoints) = (view.port_index(name), ServiceCost::of(service).max_endpoints());
    // Only a master of an older version sends such a Service.
    if max_endpoints == 0 {
        return all;
    }
    for port in &service.ports {
        let (Ok(number), protocol) = (u16::try_from(port.port), port.protocol()) else { continue };
        let mut targets = index.targets(port, max_endpoints);
        targets.retain(|(target, _)| place.speaks(target.ip()));
        let backends = |among: &dyn Fn(&str) -> bool| match own_port(own, service, port) {
            Some(own) => BTreeSet::from([SocketAddr::new(gateway(place.subnet), own)]),
            None => {
                let targets = usable(targets.iter().filter(|(_, endpoint)| among(&endpoint.node)).copied().collect());
                preferred(view, &place.node, &service.distribution, targets)
                    .into_iter()
                    .map(|(target, _)| target)
                    .collect()
            }
        };
        let anywhere = Frontend {
            outside: false,
            address: None,
            protocol,
            port: number,
            backends: backends(&|_| true),
            local: false,
            restricted: false,
        };
        let by_policy = |local: bool, among: &dyn Fn(&str) -> bool| match local && !anywhere.backends.is_empty() {
            true => Frontend { backends: backends(among), local, ..anywhere.clone() },
            false => anywhere.clone(),
        };
        let internal = by_policy(service.internal_local, &|node| node == place.node);
        all.extend(parsed(&service.cluster_ips).map(|ip| Frontend { address: Some(ip), ..internal.clone() }));
        let external = by_policy(service.external_local, &|node| view.share_machine(node, &place.node));
        for side in [Frontend { outside: true, ..external }, anywhere] {
            for (addresses, restricted) in
                [(&service.external_ips, false), (&service.balanced_ips, !service.source_ranges.is_empty())]
            {
                all.extend(parsed(addresses).filter(is_free).map(|ip| Frontend {
                    address: Some(ip),
                    restricted,
                    ..side.clone()
                }));
            }
            let ports = node_ports(view, service, port).filter(|port| !taken.ports.contains(&(protocol, *port)));
            for port in ports {
                all.push(Frontend { port, ..side.clone() });
                // No socket holds the Ingress proxy's ports. Loopback can be translated here, because the backend is local.
                if service.builtin() == Builtin::Ingress && port == number && !side.outside {
                    all.push(Frontend { address: Some(Ipv4Addr::LOCALHOST.into()), ..side.clone() });
                }
            }
        }
    }
    all.retain(|frontend| frontend.address.is_none_or(|address| place.speaks(address)));
    all
}

pub fn fragment(place: &Place, name: &str, view: &View, frontends: &[Frontend]) -> Fragment {
    let (mut out, (ip, _)) = (Fragment::default(), place.words());
    let Some(service) = view.service(name) else { return out };
    let ranges = place.ranges(&service.source_ranges);
    let floating = BTreeSet::<IpAddr>::from_iter(parsed(&service.floating_ips));
    for frontend in frontends {
        let mut verdict = match frontend.backends.is_empty() {
            // A balancer in front finds out by the health check; until then its client's next try may reach another node.
            true if frontend.local => "drop".to_owned(),
            true => "goto no-endpoints".to_owned(),
            false => format!("goto {}", frontend.spread(place, &mut out)),
        };
        if service.affinity_s != 0 && !frontend.backends.is_empty() {
            let rules = frontend.stick(place, name, service.affinity_s, &mut out);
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

impl Frontend {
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
        format!("{address}{} . {}", protocol_word(self.protocol), self.port)
    }

    fn marks(&self, place: &Place) -> String {
        let masquerade = format!("{} saddr != {} ct mark set ct mark | {MASQUERADE}\n", place.words().0, place.subnet);
        format!("ct mark set ct mark | {SERVICE}\n{}", if self.local { "" } else { &masquerade })
    }

    /// The chain that draws a backend. All frontends with as many share it, and the map of its name.
    fn spread(&self, place: &Place, out: &mut Fragment) -> String {
        let ((ip, _), count, key) = (place.words(), self.backends.len(), self.key());
        let name = format!("{}{}-{count}", self.map(), if self.local { "-local" } else { "" });
        let address = if self.address.is_some() { format!("{ip} daddr . ") } else { String::new() };
        let drawn = format!("{address}meta l4proto . th dport . numgen random mod {count}");
        out.set(&name, &format!("typeof {drawn} : {ip} daddr . th dport"));
        out.chain(
            &name,
            &format!("{}meta l4proto {{ tcp, udp, sctp }} dnat {ip} to {drawn} map @{name}", self.marks(place)),
        );
        for (index, backend) in self.backends.iter().enumerate() {
            out.entry(&name, format!("{key} . {index}"), format!("{} . {}", backend.ip(), backend.port()));
        }
        name
    }

    /// Each backend remembers its clients. A new one is placed by its address, so alike by every node and after a restart.
    fn stick(&self, place: &Place, service: &str, seconds: u32, out: &mut Fragment) -> String {
        let ((ip, address), protocol) = (place.words(), protocol_word(self.protocol));
        let (mut known, mut new) = (self.marks(place), String::new());
        for (index, backend) in self.backends.iter().enumerate() {
            let set = format!(
                "{AFFINITY_SET_PREFIX}{}",
                hex::encode(crate::digest(&format!("{service} {} {seconds}", backend.ip())))
            );
            out.set(&set, &format!("type {address}; flags dynamic, timeout; timeout {seconds}s"));
            let go = format!("meta l4proto {protocol} update @{set} {{ {ip} saddr }} dnat to {backend}");
            known += &format!("{ip} saddr @{set} {go}\n");
            new += &format!("jhash {ip} saddr mod {} seed 1 == {index} {go}\n", self.backends.len());
        }
        known + &new
    }
}
