//! Selects the address that the node announces, and follows it when the machine's interfaces or the masters' addresses
//! change.
//!
//! The order is: the setting `node-ip`, the address on a link with a master, the source of the route to a master, the
//! source of the default route, any other external address. Among equals the current address stays.
//!
//! **Invariant:** a change of address restarts no container.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rpc::node_problems::{NodeProblemRegistry, NodeProblemType};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::events::EventRecorder;
use crate::client::uplink::MasterConnector;
use crate::network::proxy::ProxyClient;
use crate::node::host::Host;
use crate::node::interfaces::{InterfaceAddresses, source_towards};
use crate::node::ownership::NodeOwnership;

/// Interval between two reads of the machine's network interfaces.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two DNS lookups of the masters' host names.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for resolving a master's host name. After a timeout, the previous addresses are kept.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// An address of another interface, or a /32, is taken only after it has been the best one for this long.
const SWITCH_DELAY: Duration = Duration::from_secs(10);

/// Delays a change of the node's address while a link flaps or a VPN comes up briefly. A new address of the same
/// interface is used at once.
#[derive(Default)]
struct NodeAddressDebouncer {
    /// The interface that has, or last had, the current address.
    interface: Option<String>,
    /// The candidate address and the time at which it became the best one.
    candidate: Option<(Ipv4Addr, Instant)>,
}

impl NodeAddressDebouncer {
    /// Returns the address to use at `now`.
    fn select(
        &mut self,
        interfaces: &InterfaceAddresses,
        current: Option<Ipv4Addr>,
        detected: Option<Ipv4Addr>,
        now: Instant,
    ) -> Option<Ipv4Addr> {
        let candidate = self.candidate.take();
        if let Some(address) = current.filter(|address| interfaces.is_usable(*address)) {
            self.interface = interfaces.name_of(address).map(str::to_owned);
        }
        // While the machine has no address, as between two DHCP leases, the last one stays.
        let Some(new) = detected.filter(|_| detected != current) else { return current };
        let is_renumbered = interfaces.name_of(new) == self.interface.as_deref() && !interfaces.has_no_subnet(new);
        let since = candidate.filter(|(address, _)| *address == new).map_or(now, |(_, since)| since);
        if self.interface.is_none() || is_renumbered || now - since >= SWITCH_DELAY {
            return Some(new);
        }
        self.candidate = Some((new, since));
        current
    }
}

/// A snapshot of the machine's interfaces and routes, used to select the node's address.
#[derive(Default)]
struct HostNetworkSnapshot {
    interfaces: InterfaceAddresses,
    /// The address of each master that has a route, with the source address of that route.
    routes: Vec<(Ipv4Addr, Ipv4Addr)>,
    default_address: Option<Ipv4Addr>,
    /// Whether all masters are given as loopback addresses, as in a cluster on one machine.
    is_local_cluster: bool,
}

/// Returns the machine's best address, or `None` if it has no usable one.
fn detect(facts: &HostNetworkSnapshot, current: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
    if facts.is_local_cluster {
        return Some(Ipv4Addr::LOCALHOST);
    }
    let interfaces = &facts.interfaces;
    let candidates = facts.routes.iter().map(|(master, source)| {
        let on_link = interfaces.on_link_with(*master);
        // The source towards an address of this machine is that address, which may be a floating one.
        (on_link.filter(|_| master == source).unwrap_or(*source), on_link.is_none())
    });
    let best = candidates.filter(|(address, _)| interfaces.is_usable(*address)).min_by_key(|(address, is_routed)| {
        (interfaces.is_container_bridge(*address), *is_routed, Some(*address) != current)
    });
    let kept = current.filter(|address| interfaces.is_usable(*address));
    best.map(|(address, _)| address).or(kept).or(facts.default_address)
}

/// Returns the reason and message of the Node's `AddressProblem`, if it has one.
fn address_problem(
    interfaces: &InterfaceAddresses,
    configured: Option<Ipv4Addr>,
    detected: Option<Ipv4Addr>,
) -> Option<(&'static str, String)> {
    match (configured, detected) {
        (Some(address), _) if address.is_loopback() || interfaces.name_of(address).is_some() => None,
        (Some(address), _) if interfaces.may_be_nat(address) => None,
        (Some(address), _) => Some((
            "NodeIPNotOnMachine",
            format!(
                "node-ip {address} is not an address of this machine, so other nodes cannot reach its pods: correct the setting \
                 node-ip, or remove it, and restart hactl"
            ),
        )),
        (None, None) => Some((
            "NoAddress",
            "the machine has no IPv4 address that other nodes can reach, and the pod network needs one: add one"
                .to_owned(),
        )),
        (None, Some(_)) => None,
    }
}

/// The parts of the kubelet that follow the node's address.
pub struct NodeAddressSubscribers {
    /// Publishes the address that the node announces.
    pub host_ip: watch::Sender<String>,
    /// This machine's claim to own the Node, which includes its local address.
    pub claim: Arc<NodeOwnership>,
    /// The node proxy, which registers with the address.
    pub proxy: ProxyClient,
    /// Receives the Node's `AddressProblem`.
    pub problems: NodeProblemRegistry,
    /// The recorder for the Event that reports a change of the node's address.
    pub recorder: Arc<EventRecorder>,
}

/// Keeps the announced address, the address in the node's claim, and the proxy's site current.
pub struct NodeAddressTracker {
    host: Arc<dyn Host>,
    uplink: Arc<dyn MasterConnector>,
    configured: Option<Ipv4Addr>,
    /// The address on this machine. It differs from the announced one only if `node-ip` is not on the machine.
    local: Option<Ipv4Addr>,
    resolved: BTreeMap<String, Vec<Ipv4Addr>>,
    resolved_at: Option<Instant>,
    debounce: NodeAddressDebouncer,
}

impl NodeAddressTracker {
    /// Creates a tracker. `configured` is the setting `node-ip`, and `saved` is the local address of the node's last
    /// session.
    pub fn new(
        host: Arc<dyn Host>,
        uplink: Arc<dyn MasterConnector>,
        configured: Option<IpAddr>,
        checkpoint: &str,
    ) -> Self {
        let configured = match configured {
            Some(IpAddr::V4(address)) => Some(address),
            _ => None,
        };
        let local = checkpoint.parse().ok();
        let debounce = NodeAddressDebouncer::default();
        Self { host, uplink, configured, local, resolved: BTreeMap::new(), resolved_at: None, debounce }
    }

    /// Returns the address to announce. It is the loopback address if the machine has never had another.
    pub fn announced(&self) -> String {
        self.configured.or(self.local).unwrap_or(Ipv4Addr::LOCALHOST).to_string()
    }

    /// Returns the node's address on this machine.
    pub fn local(&self) -> String {
        self.local.unwrap_or(Ipv4Addr::LOCALHOST).to_string()
    }

    /// Selects the first address. A restart with an unchanged address does not wait for DNS.
    pub async fn start(&mut self) {
        let Some(interfaces) = self.read_interfaces().await else { return };
        let is_unchanged =
            self.configured.is_none() && self.local.is_some_and(|checkpoint| interfaces.is_usable(checkpoint));
        if !is_unchanged {
            self.update(interfaces).await;
        }
    }

    /// Tracks the node's address until the future is dropped. Does nothing on a machine without real interfaces.
    pub async fn run(mut self, listeners: NodeAddressSubscribers, node_uid: String) {
        let NodeAddressSubscribers { host_ip, claim, proxy, problems, recorder } = listeners;
        while let Some(interfaces) = self.read_interfaces().await {
            match self.update(interfaces).await {
                Some((reason, message)) => problems.raise(NodeProblemType::Address, reason, message),
                None => problems.clear(NodeProblemType::Address),
            }
            let previous = host_ip.borrow().clone();
            let announced = self.announced();
            if previous != announced {
                let message = format!("The node's address changed from {previous} to {announced}");
                tracing::info!("{message}");
                recorder.record_node_event(&node_uid, "Normal", "AddressChanged", &message);
                host_ip.send_replace(announced);
            }
            claim.set_address(&self.local());
            proxy.publish_site(&self.announced(), claim.is_blocked(), self.uplink.client());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Reads the machine's interfaces, retrying on errors. Returns `None` if the host has no real network.
    async fn read_interfaces(&self) -> Option<InterfaceAddresses> {
        loop {
            match self.host.interfaces().await? {
                Ok(interfaces) => return Some(interfaces),
                Err(error) => tracing::warn!(%error, "failed to read the machine's addresses; retrying"),
            }
            tokio::time::sleep(RESOLVE_TIMEOUT).await;
        }
    }

    /// Selects the local address. Returns the reason and message of the Node's `AddressProblem`, if there is one.
    async fn update(&mut self, interfaces: InterfaceAddresses) -> Option<(&'static str, String)> {
        if let Some(address) = self.configured.filter(|address| interfaces.name_of(*address).is_some()) {
            self.local = Some(address);
            self.debounce.interface = interfaces.name_of(address).map(str::to_owned);
            return None;
        }
        let masters = self.uplink.addresses();
        self.resolve(&masters).await;
        let addresses = masters.iter().filter_map(|master| self.resolved.get(master)).flatten();
        let is_loopback = |master: &String| {
            master.starts_with("localhost:") || master.parse::<SocketAddr>().is_ok_and(|one| one.ip().is_loopback())
        };
        let facts = HostNetworkSnapshot {
            routes: addresses.filter_map(|master| Some((*master, source_towards(*master)?))).collect(),
            default_address: interfaces.default_address(),
            is_local_cluster: masters.iter().all(is_loopback),
            interfaces,
        };
        let detected = detect(&facts, self.local);
        self.local = self.debounce.select(&facts.interfaces, self.local, detected, Instant::now());
        address_problem(&facts.interfaces, self.configured, detected)
    }

    async fn resolve(&mut self, masters: &[String]) {
        let is_due = self.resolved_at.is_none_or(|at| at.elapsed() >= RESOLVE_INTERVAL);
        if is_due {
            self.resolved_at = Some(Instant::now());
        }
        self.resolved.retain(|master, _| masters.contains(master));
        let desired =
            Vec::from_iter(masters.iter().filter(|master| is_due || !self.resolved.contains_key(*master)).cloned());
        for (master, found) in futures::future::join_all(desired.into_iter().map(lookup)).await {
            let known = self.resolved.entry(master).or_default();
            // The session reports a name that does not resolve.
            if let Some(found) = found {
                *known = found;
            }
        }
    }
}

async fn lookup(master: String) -> (String, Option<Vec<Ipv4Addr>>) {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(master.clone())).await;
    let ipv4 = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    };
    (master, found.ok().and_then(Result::ok).map(|found| found.filter_map(ipv4).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> Ipv4Addr {
        text.parse().expect("an address")
    }

    fn machine() -> InterfaceAddresses {
        let all = [
            ("lo", "127.0.0.1/8"),
            ("docker0", "172.17.0.1/16"),
            ("h0a1b2cn0123456", "10.244.1.1/24"),
            ("usb0", "169.254.3.3/16"),
            ("eth0", "10.0.2.15/24"),
            ("eth1", "192.168.56.5/24"),
            ("eth1", "192.168.56.100/24"),
        ];
        InterfaceAddresses(all.map(|(name, network)| (name.to_owned(), network.parse().expect("a network"))).to_vec())
    }

    #[test]
    fn selected_address_is_reachable_from_other_machines() {
        let public = ("203.0.113.1", "10.0.2.15");
        let on_link = ("192.168.56.2", "192.168.56.5");
        for (case, routes, current, expected) in [
            ("the link with a master wins", vec![public, on_link], Some("10.0.2.15"), "192.168.56.5"),
            ("a name that resolves to 127.0.1.1", vec![("127.0.1.1", "127.0.0.1")], None, "10.0.2.15"),
            ("a floating address held here", vec![("192.168.56.100", "192.168.56.100")], None, "192.168.56.5"),
            ("a master's address lies in docker0", vec![("172.17.0.2", "172.17.0.1"), public], None, "10.0.2.15"),
            ("the pod bridge", vec![("10.244.1.9", "10.244.1.1")], None, "10.0.2.15"),
            ("link-local", vec![("169.254.1.1", "169.254.3.3")], None, "10.0.2.15"),
            ("no route keeps the address", vec![], Some("192.168.56.5"), "192.168.56.5"),
            ("an address that is gone", vec![on_link], Some("192.168.56.4"), "192.168.56.5"),
            ("equals do not alternate", vec![("10.0.2.2", "10.0.2.15"), on_link], Some("192.168.56.5"), "192.168.56.5"),
        ] {
            let facts = HostNetworkSnapshot {
                routes: routes.iter().map(|(master, source)| (ip(master), ip(source))).collect(),
                default_address: machine().first_external(),
                interfaces: machine(),
                is_local_cluster: false,
            };
            assert_eq!(detect(&facts, current.map(ip)), Some(ip(expected)), "{case}");
        }
        assert_eq!(detect(&HostNetworkSnapshot::default(), Some(ip("10.0.2.15"))), None);
    }

    #[test]
    fn only_a_switch_to_another_interface_is_delayed() {
        let [current, other, same] = ["192.168.56.5", "10.0.2.15", "192.168.56.100"].map(|text| Some(ip(text)));
        let mut debounce = NodeAddressDebouncer::default();
        let start = Instant::now();
        let mut select =
            |detected, delays: u32| debounce.select(&machine(), current, detected, start + delays * SWITCH_DELAY);
        assert_eq!(select(other, 0), current);
        assert_eq!(select(current, 1), current);
        assert_eq!(select(other, 2), current, "the wait starts again");
        assert_eq!(select(other, 3), other);
        assert_eq!(select(same, 3), same);
    }

    #[test]
    fn a_node_ip_that_is_not_on_the_machine_is_a_problem_unless_it_can_be_nat() {
        let reason =
            |configured: &str| address_problem(&machine(), Some(ip(configured)), None).map(|(reason, _)| reason);
        assert_eq!(reason("192.168.56.100"), None);
        assert_eq!(reason("203.0.113.7"), None);
        assert_eq!(reason("192.168.56.6"), Some("NodeIPNotOnMachine"));
        assert_eq!(reason("10.9.9.9"), Some("NodeIPNotOnMachine"));
        assert_eq!(address_problem(&machine(), None, None).map(|(reason, _)| reason), Some("NoAddress"));
    }
}
