//! Selects the address that the node announces, and follows it when the machine's interfaces or the masters' addresses
//! change.
//!
//! The order is: the setting `node-ip`, the address on a link with a master, the source of the route to a master, the
//! source of the default route, any other external address. Among equals the current address stays. A node that needs
//! both IP families also announces a secondary address, preferably of the same interface.
//!
//! **Invariant:** a change of address restarts no container.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::events::EventRecorder;
use crate::client::uplink::MasterConnector;
use crate::host::Host;
use crate::host::interfaces::InterfaceAddresses;
use crate::network::proxy::ProxyClient;
use crate::node::ownership::NodeOwnership;
use crate::store::Store;
use crate::util::address::join_ips;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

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
    candidate: Option<(IpAddr, Instant)>,
}

impl NodeAddressDebouncer {
    /// Returns the address to use at `now`.
    fn select(
        &mut self,
        interfaces: &InterfaceAddresses,
        current: Option<IpAddr>,
        detected: Option<IpAddr>,
        now: Instant,
    ) -> Option<IpAddr> {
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
    routes: Vec<(IpAddr, IpAddr)>,
    default_address: Option<IpAddr>,
    /// Whether all masters are given as loopback addresses, as in a cluster on one machine.
    is_local_cluster: bool,
}

/// Returns the machine's best address, or `None` if it has no usable one.
fn detect(facts: &HostNetworkSnapshot, current: Option<IpAddr>) -> Option<IpAddr> {
    if facts.is_local_cluster {
        return Some(LOOPBACK);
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

/// Returns the family of the primary address: one that the machine shares with a master. The current family stays even
/// while the machine has no address in it, as between two DHCP leases.
fn primary_family(interfaces: &InterfaceAddresses, masters: &[IpAddr], current: Option<IpAddr>) -> IpFamily {
    let remote = Vec::from_iter(masters.iter().filter(|master| !master.is_loopback()).copied().map(IpFamily::of));
    let has_master = |family: &IpFamily| remote.is_empty() || remote.contains(family);
    let current = current.filter(|address| !address.is_loopback()).map(IpFamily::of);
    let available = IpFamily::ALL.into_iter().filter(|family| interfaces.first_external(*family).is_some());
    current.into_iter().chain(available).find(has_master).or(current).unwrap_or(IpFamily::V4)
}

/// Returns the machine's best address of the family that `primary` is not. It needs no DNS, so that a restarted node
/// reports it at once.
fn detect_secondary(interfaces: &InterfaceAddresses, primary: IpAddr, current: Option<IpAddr>) -> Option<IpAddr> {
    let family = if primary.is_ipv4() { IpFamily::V6 } else { IpFamily::V4 };
    let interface = interfaces.name_of(primary);
    let kept = current.filter(|address| interfaces.is_usable(*address));
    let kept_beside = kept.filter(|address| interfaces.name_of(*address) == interface);
    let beside = interface.and_then(|name| interfaces.primary(name, family));
    kept_beside.or(beside).or(kept).or_else(|| interfaces.default_address(family))
}

/// Returns the problem of the node's address, if it has one.
fn address_problem(
    interfaces: &InterfaceAddresses,
    configured: Option<IpAddr>,
    detected: Option<IpAddr>,
) -> Option<Problem> {
    match (configured, detected) {
        (Some(address), _) if address.is_loopback() || interfaces.name_of(address).is_some() => None,
        (Some(address), _) if interfaces.may_be_nat(address) => None,
        (Some(address), _) => Some(Problem::new(
            Code::AddressUnusable,
            format!("node-ip {address} is not an address of this machine, so other nodes cannot reach its pods"),
            "Correct the setting node-ip, or remove it, and restart hactl",
        )),
        (None, None) => Some(Problem::new(
            Code::AddressUnusable,
            "the machine has no address that other nodes can reach, and the pod network needs one",
            "Add an address to one of its interfaces",
        )),
        (None, Some(_)) => None,
    }
}

/// The parts of the kubelet that follow the node's address.
pub struct NodeAddressSubscribers {
    /// Publishes the addresses that the node announces, the primary one first.
    pub host_ips: watch::Sender<Vec<IpAddr>>,
    /// Tells whether the node has an IPv6 pod CIDR.
    pub store: Arc<Store>,
    /// This machine's claim to own the Node, which includes its local address.
    pub claim: Arc<NodeOwnership>,
    /// The node proxy, which registers with the address.
    pub proxy: ProxyClient,
    /// Receives the problem of the address.
    pub problems: NodeProblemRegistry,
    /// The recorder for the Event that reports a change of the node's address.
    pub recorder: Arc<EventRecorder>,
}

/// Keeps the announced address, the address in the node's claim, and the proxy's site current.
pub struct NodeAddressTracker {
    host: Arc<dyn Host>,
    uplink: Arc<dyn MasterConnector>,
    configured: Option<IpAddr>,
    configured_secondary: Option<IpAddr>,
    /// The address behind one-to-one NAT, which is announced in place of `local`.
    outer: watch::Receiver<Option<IpAddr>>,
    /// The detected address of the other family, and the time at which it was last seen.
    secondary: Option<(IpAddr, Instant)>,
    /// The address on this machine. It differs from the announced one only if that is not on the machine.
    local: Option<IpAddr>,
    resolved: BTreeMap<String, Vec<IpAddr>>,
    resolved_at: Option<Instant>,
    debounce: NodeAddressDebouncer,
}

impl NodeAddressTracker {
    /// Creates a tracker. `configured` is the setting `node-ip`, and `saved` is the local address of the node's last
    /// session.
    pub fn new(
        host: Arc<dyn Host>,
        uplink: Arc<dyn MasterConnector>,
        configured: &[IpAddr],
        outer: watch::Receiver<Option<IpAddr>>,
        checkpoint: &str,
    ) -> Self {
        Self {
            host,
            uplink,
            configured: configured.first().copied(),
            configured_secondary: configured.get(1).copied(),
            outer,
            secondary: None,
            local: checkpoint.parse().ok(),
            resolved: BTreeMap::new(),
            resolved_at: None,
            debounce: NodeAddressDebouncer::default(),
        }
    }

    /// Returns the primary address to announce. It is the loopback address if the machine has never had another.
    pub fn primary(&self) -> IpAddr {
        self.configured.or(*self.outer.borrow()).or(self.local).unwrap_or(LOOPBACK)
    }

    /// Returns the addresses to announce, the primary one first.
    pub fn announced(&self) -> Vec<IpAddr> {
        let secondary = self.configured_secondary.or(self.secondary.map(|(address, _)| address));
        std::iter::once(self.primary()).chain(secondary).collect()
    }

    /// Returns the node's address on this machine.
    pub fn local(&self) -> String {
        self.local.unwrap_or(LOOPBACK).to_string()
    }

    /// Selects the first address. A restart with an unchanged address does not wait for DNS.
    pub async fn start(&mut self, is_dual_stack: bool) {
        let Some(interfaces) = self.read_interfaces().await else { return };
        let is_unchanged =
            self.configured.is_none() && self.local.is_some_and(|checkpoint| interfaces.is_usable(checkpoint));
        if !is_unchanged {
            self.update(interfaces.clone()).await;
        }
        self.update_secondary(&interfaces, is_dual_stack);
    }

    /// Tracks the node's address until the future is dropped. Does nothing on a machine without real interfaces.
    pub async fn run(mut self, listeners: NodeAddressSubscribers, node_uid: String) {
        let NodeAddressSubscribers { host_ips, store, claim, proxy, problems, recorder } = listeners;
        while let Some(interfaces) = self.read_interfaces().await {
            let problem = self.update(interfaces.clone()).await;
            self.update_secondary(&interfaces, store.read_checkpoint(|checkpoint| checkpoint.is_dual_stack()));
            match problem.or_else(|| address_problem(&interfaces, Some(self.configured_secondary?), None)) {
                Some(problem) => problems.raise(NodeCheck::Address, problem),
                None => problems.clear(NodeCheck::Address),
            }
            let previous = host_ips.borrow().clone();
            let announced = self.announced();
            if previous != announced {
                let message =
                    format!("The node's address changed from {} to {}", join_ips(&previous), join_ips(&announced));
                tracing::info!("{message}");
                recorder.record_node_event(&node_uid, "Normal", "AddressChanged", &message);
                host_ips.send_replace(announced);
            }
            claim.set_address(&self.local());
            proxy.publish_site(self.primary(), claim.is_blocked(), self.uplink.client());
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

    /// Selects the local address. Returns its problem, if there is one.
    async fn update(&mut self, interfaces: InterfaceAddresses) -> Option<Problem> {
        if let Some(address) = self.configured.filter(|address| interfaces.name_of(*address).is_some()) {
            self.local = Some(address);
            self.debounce.interface = interfaces.name_of(address).map(str::to_owned);
            return None;
        }
        let masters = self.uplink.addresses();
        self.resolve(&masters).await;
        let mut addresses =
            Vec::from_iter(masters.iter().filter_map(|master| self.resolved.get(master)).flatten().copied());
        let family = self.configured.map_or_else(|| primary_family(&interfaces, &addresses, self.local), IpFamily::of);
        addresses.retain(|master| IpFamily::of(*master) == family);
        let route = |master: IpAddr| Some((master, interfaces.stable_source_towards(master)?));
        let is_loopback = |master: &String| {
            master.starts_with("localhost:") || master.parse::<SocketAddr>().is_ok_and(|one| one.ip().is_loopback())
        };
        let facts = HostNetworkSnapshot {
            routes: addresses.into_iter().filter_map(route).collect(),
            default_address: interfaces.default_address(family),
            is_local_cluster: masters.iter().all(is_loopback),
            interfaces,
        };
        let detected = detect(&facts, self.local);
        self.local = self.debounce.select(&facts.interfaces, self.local, detected, Instant::now());
        address_problem(&facts.interfaces, self.configured, detected)
    }

    /// Selects the secondary address if pods or machines use IPv6. One that is gone stays for `SWITCH_DELAY`.
    fn update_secondary(&mut self, interfaces: &InterfaceAddresses, is_dual_stack: bool) {
        let primary = self.primary();
        let is_ipv6 = |master: &String| master.parse::<SocketAddr>().is_ok_and(|master| master.is_ipv6());
        let is_needed = is_dual_stack || primary.is_ipv6() || self.uplink.addresses().iter().any(is_ipv6);
        if !is_needed || primary.is_loopback() {
            self.secondary = None;
            return;
        }

        let current = self.secondary.filter(|(address, _)| IpFamily::of(*address) != IpFamily::of(primary));
        self.secondary = match detect_secondary(interfaces, primary, current.map(|(address, _)| address)) {
            Some(address) => Some((address, Instant::now())),
            None => current.filter(|(_, seen)| seen.elapsed() < SWITCH_DELAY),
        };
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

async fn lookup(master: String) -> (String, Option<Vec<IpAddr>>) {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(master.clone())).await;
    (master, found.ok().and_then(Result::ok).map(|found| found.map(|address| address.ip()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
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
            ("h0a1b2cn0123456", "fd00:244::1/64"),
            ("eth0", "fd00:2::15/64"),
            ("eth1", "fd00:56::100/128"),
            ("eth1", "fd00:56::5/64"),
            ("eth1", "fd00:56::6/64"),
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
                default_address: machine().first_external(IpFamily::V4),
                interfaces: machine(),
                is_local_cluster: false,
            };
            assert_eq!(detect(&facts, current.map(ip)), Some(ip(expected)), "{case}");
        }
        assert_eq!(detect(&HostNetworkSnapshot::default(), Some(ip("10.0.2.15"))), None);
    }

    #[test]
    fn the_primary_family_is_shared_with_a_master() {
        let both = [ip("fd00:56::2"), ip("192.168.56.2")];
        assert_eq!(primary_family(&machine(), &both, None), IpFamily::V4);
        assert_eq!(primary_family(&machine(), &[LOOPBACK, both[0]], Some(LOOPBACK)), IpFamily::V6);

        let mut without_ipv4 = machine();
        without_ipv4.0.retain(|(name, network)| network.addr().is_ipv6() || !name.starts_with("eth"));
        assert_eq!(primary_family(&without_ipv4, &both, None), IpFamily::V6);
        assert_eq!(primary_family(&without_ipv4, &both, Some(ip("10.0.2.15"))), IpFamily::V4, "a lease has lapsed");
    }

    #[test]
    fn the_secondary_address_is_on_the_interface_of_the_primary_one() {
        for (primary, current, expected) in [
            ("192.168.56.5", None, "fd00:56::5"),
            ("192.168.56.5", Some("fd00:56::6"), "fd00:56::6"),
            ("192.168.56.5", Some("fd00:2::15"), "fd00:56::5"),
            ("fd00:56::5", None, "192.168.56.5"),
        ] {
            assert_eq!(detect_secondary(&machine(), ip(primary), current.map(ip)), Some(ip(expected)));
        }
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
        let code =
            |configured: &str| address_problem(&machine(), Some(ip(configured)), None).map(|problem| problem.code);
        assert_eq!(code("192.168.56.100"), None);
        assert_eq!(code("203.0.113.7"), None);
        assert_eq!(code("192.168.56.6"), Some(Code::AddressUnusable));
        assert_eq!(code("10.9.9.9"), Some(Code::AddressUnusable));
        assert_eq!(address_problem(&machine(), None, None).map(|problem| problem.code), Some(Code::AddressUnusable));
    }
}
