//! Reads what a Service of type LoadBalancer has received: addresses from the pool, or ports at the nodes' addresses.
//!
//! The controllers `loadbalancer` and `published-ports` record both in conditions of the Service.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::typed::{self, items, text};
use routing::gateway::{HTTP_PORT, HTTPS_PORT};
use state::resource::SERVICES;
use state::{Key, State};

use crate::object::{conditions, record};
use crate::{Settings, network};

/// Condition type that marks a Service's address as allocated from the pool, so that a node announces it.
pub(crate) const ASSIGNED: &str = "hactl.io/AddressFromPool";
/// Type of the condition whose message lists the granted ports, such as `53/UDP,5432/TCP`.
pub(crate) const GRANTED: &str = "hactl.io/PortsOnNodes";
/// The reason of that condition if the Service has port 80 or 443 alone, instead of sharing it through the edge.
pub(crate) const EXCLUSIVE: &str = "Exclusive";
/// The ports of SSH, of DHCP clients and of hactl. Each node also keeps the ports on which its programs listen.
const MACHINE_PORTS: [u16; 11] = [22, 68, 546, 6442, 6443, 6444, 6445, 8472, 10250, 10256, 51871];
pub(crate) const FIRST_NODE_PORT: u16 = 30_000;
pub(crate) const NODE_PORT_COUNT: u32 = 2768;

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The number to which clients connect.
    pub number: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
}

impl Port {
    /// Returns whether the port is 80 or 443, which Ingresses and Gateways share unless one Service has it alone.
    pub fn is_web(&self) -> bool {
        [HTTP_PORT, HTTPS_PORT].contains(&self.number)
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)
    }
}

/// Returns whether the Service's load balancer address comes from the pool, so that a node must announce it.
pub fn is_from_pool(service: &Service) -> bool {
    network::uses_builtin_load_balancer(service)
        && service.status.as_ref().is_some_and(|status| conditions::find(&status.conditions, ASSIGNED).is_some())
}

/// Returns the addresses that a Service has received from the pool, which may have changed since.
pub(crate) fn assigned_addresses(service: &Service) -> Vec<IpAddr> {
    if !is_from_pool(service) {
        return Vec::new();
    }
    network::load_balancer_ingress(service).iter().filter_map(|point| text(&point.ip).parse().ok()).collect()
}

/// Returns whether another controller has written the addresses in the Service's status.
pub(crate) fn is_foreign(service: &Service) -> bool {
    !network::load_balancer_ingress(service).is_empty() && !is_from_pool(service) && !has_node_addresses(service)
}

/// Returns the ports that were granted to a Service.
pub(crate) fn recorded_ports(service: &Service) -> BTreeSet<Port> {
    let condition = service.status.as_ref().and_then(|status| conditions::find(&status.conditions, GRANTED));
    let entries = condition.into_iter().flat_map(|condition| condition.message.split(','));
    let parse = |entry: &str| {
        let (number, protocol) = entry.split_once('/')?;
        Some(Port { number: number.parse().ok()?, protocol: protocol.into() })
    };
    entries.filter_map(parse).collect()
}

/// Returns no ports for a Service that another load balancer serves.
pub(crate) fn desired_ports(service: &Service) -> BTreeSet<Port> {
    if !network::uses_builtin_load_balancer(service) || is_foreign(service) {
        return BTreeSet::new();
    }
    let ports = service.spec.iter().flat_map(|spec| items(&spec.ports));
    let ports = ports.filter_map(|port| {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        Some(Port { number: port.port.try_into().ok()?, protocol: protocol.into() })
    });
    ports.collect()
}

/// Returns the ports that the nodes serve for a Service: those that were granted, and that no edit has invalidated.
pub fn served_ports(service: &Service) -> BTreeSet<Port> {
    let mut ports = &recorded_ports(service) & &desired_ports(service);
    if has_source_ranges(service) && !has_exclusive_web_ports(service) {
        ports.retain(|port| !port.is_web());
    }
    ports
}

/// Returns whether port 80 or 443 of the nodes was granted to this Service alone.
pub fn has_exclusive_web_ports(service: &Service) -> bool {
    let condition = service.status.as_ref().and_then(|status| conditions::find(&status.conditions, GRANTED));
    condition.is_some_and(|condition| condition.reason == EXCLUSIVE)
}

/// Iterates over the Services that have port 80 or 443 of the nodes alone. It searches all load balancers, but decodes
/// only the likely ones.
pub(crate) fn web_port_holders(state: &State) -> impl Iterator<Item = &Key> {
    let holders = state.load_balancers().filter(|(_, service)| {
        let is_likely = std::str::from_utf8(&service.body).is_ok_and(|body| body.contains(EXCLUSIVE));
        is_likely && record::decode_or_skip::<Service>(service).is_some_and(|one| has_exclusive_web_ports(&one))
    });
    holders.map(|(key, _)| key)
}

/// Returns why the built-in Ingress lacks the ports of the nodes, unless it has them or has another address.
pub(crate) fn ingress_obstacle(state: &State, settings: &Settings) -> Option<&'static str> {
    let stored = state.get(&SERVICES.key(network::SYSTEM_NAMESPACE, network::INGRESS_SERVICE));
    let has_address = match stored.and_then(|stored| record::decode_or_skip::<Service>(stored)) {
        Some(service) => !network::load_balancer_ingress(&service).is_empty(),
        // The first Ingress creates the Service.
        None => settings.cloud.is_some() || !settings.network.load_balancer_pool.is_empty(),
    };

    if has_address {
        None
    } else if !settings.network.builtin_ingress_ports {
        Some("the setting builtin-ingress-ports is off")
    } else if web_port_holders(state).next().is_some() {
        Some("another Service has port 80 or 443 of the nodes")
    } else {
        None
    }
}

/// Returns whether the Service restricts the addresses of its clients.
pub(crate) fn has_source_ranges(service: &Service) -> bool {
    typed::annotation(&service.metadata, network::SOURCE_RANGES_ANNOTATION).is_some_and(|ranges| !ranges.is_empty())
        || service.spec.as_ref().is_some_and(|spec| !items(&spec.load_balancer_source_ranges).is_empty())
}

/// Returns whether the addresses in the Service's status are those of the nodes.
pub(crate) fn has_node_addresses(service: &Service) -> bool {
    !recorded_ports(service).is_empty()
        && network::load_balancer_ingress(service).iter().all(|point| text(&point.ip_mode) == "Proxy")
}

/// Returns whether no Service may use this port at a machine's address.
pub(crate) fn is_reserved(number: u16, settings: &Settings) -> bool {
    let is_api = settings.masters.iter().any(|master| master.port() == number);
    is_api || MACHINE_PORTS.contains(&number) || is_node_port(number)
}

/// Returns whether a port is in the range from which node ports are allocated.
pub(crate) fn is_node_port(port: u16) -> bool {
    port.checked_sub(FIRST_NODE_PORT).is_some_and(|offset| u32::from(offset) < NODE_PORT_COUNT)
}
