//! Applies the plan of `mesh` to the kernel: routes, the tunnel interface and the bridge's ports.
//!
//! Each pod family has its own reconciler. They share the tunnels, whose settings depend only on the machine.
//!
//! **Invariant:** a route is removed only if it has hactl's protocol number, and lies in the cluster's pod CIDR or uses
//! one of the cluster's interfaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use base::error::BoxError;
use base::task;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use ipnet::IpNet;
use objects::ip::{IpFamily, PerFamily};
use problem::Problem;
use rpc::pb::Protocol;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags};
use rtnetlink::packet_route::link::{InfoBridgePort, InfoPortData, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::NeighbourFlags;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteMetric};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::proto::Connection;
use rtnetlink::{
    Handle, LinkBridgePort, LinkUnspec, LinkVxlan, LinkWireguard, MulticastGroup, NeighbourMessageBuilder,
    RouteMessageBuilder,
};
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::conntrack::ConntrackFlow;
use crate::Error;
use crate::channels::publish;
use crate::direct::Prober;
use crate::feed::network_state::NetworkState;
use crate::mesh::{self, Machine, PodNetworkPeer, PodRoutePlan, VXLAN_PORT};
use crate::network::{NodeNetworkConfig, PodNetworkMode, gateway};

/// The routing protocol number that marks hactl's routes. `ip route show proto 104` lists them.
const PROTOCOL: u8 = 104;
const ETHERNET_MTU: u32 = 1500;
/// The kernel disables IPv6 on an interface with a smaller MTU (RFC 8200, section 5).
const MIN_IPV6_MTU: u32 = 1280;
/// The kernel solicits a pod for a forwarded packet only from a link-local address. The bridge's automatic one is
/// tentative at first, and some hosts generate none.
const BRIDGE_LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1)), 64);
/// How often a table of the kernel is read before changes that interrupt the reading become an error.
const DUMP_ATTEMPTS: usize = 20;
const DUMP_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Reads a table of the kernel, and starts again if the table changed meanwhile, as netlink(7) requires.
async fn dump<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, rtnetlink::Error>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    for _ in 0..DUMP_ATTEMPTS {
        match request().try_collect().await {
            Err(rtnetlink::Error::IncompleteDump) => {}
            // The connection is still discarding the rest of the interrupted dump.
            Err(error) if has_code(&error, libc::EBUSY) => {}
            table => return table,
        }
        tokio::time::sleep(DUMP_RETRY_INTERVAL).await;
    }
    Err(rtnetlink::Error::IncompleteDump)
}

/// Returns the value of the first netlink attribute that matches the pattern.
macro_rules! attribute {
    ($all:expr, $form:pat => $value:expr) => {
        $all.iter().find_map(|attribute| if let $form = attribute { Some($value) } else { None })
    };
}

fn name(link: &LinkMessage) -> &str {
    attribute!(link.attributes, LinkAttribute::IfName(name) => name.as_str()).unwrap_or("")
}

fn mtu(link: &LinkMessage) -> Option<u32> {
    attribute!(link.attributes, LinkAttribute::Mtu(mtu) => *mtu)
}

fn ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = attribute!(route.attributes, RouteAttribute::Destination(address) => address)?;
    IpNet::new(ip_address(address)?, route.header.destination_prefix_length).ok()
}

fn preferred_source(route: &RouteMessage) -> Option<IpAddr> {
    attribute!(route.attributes, RouteAttribute::PrefSource(address) => address).and_then(ip_address)
}

fn route_mtu(route: &RouteMessage) -> Option<u32> {
    let metrics = attribute!(route.attributes, RouteAttribute::Metrics(metrics) => metrics)?;
    attribute!(metrics, RouteMetric::Mtu(mtu) => *mtu)
}

fn has_gateway(route: &RouteMessage) -> bool {
    route.attributes.iter().any(|attribute| matches!(attribute, RouteAttribute::Gateway(_)))
}

fn interface(route: &RouteMessage) -> Option<u32> {
    attribute!(route.attributes, RouteAttribute::Oif(index) => *index)
}

fn is_ours(route: &RouteMessage, pods: IpNet) -> bool {
    u8::from(route.header.protocol) == PROTOCOL && destination(route).is_some_and(|to| pods.contains(&to))
}

/// Returns the name of the cluster's VXLAN interface for outer packets of the family `underlay`. WireGuard has one
/// interface for both, with the name for IPv4.
pub fn tunnel_name(prefix: &str, underlay: IpFamily) -> String {
    match underlay {
        IpFamily::V4 => format!("{prefix}t"),
        IpFamily::V6 => format!("{prefix}t6"),
    }
}

/// An rtnetlink connection for reading and changing interfaces, addresses and routes.
pub struct RtnetlinkConnection {
    /// The handle through which rtnetlink requests are sent.
    pub handle: Handle,
    /// The kernel serves one dump per socket at a time, and rejects others with `EBUSY`.
    dumping: Mutex<()>,
    _connection: AbortOnDropHandle<()>,
}

/// A snapshot of the machine's interfaces, addresses and routes.
struct NetlinkSnapshot {
    links: Vec<LinkMessage>,
    /// The machine's addresses, each with the index of its interface.
    addresses: Vec<(u32, IpNet)>,
    routes: Vec<RouteMessage>,
}

impl NetlinkSnapshot {
    fn link(&self, index: u32) -> Option<&LinkMessage> {
        self.links.iter().find(|link| link.header.index == index)
    }

    fn link_by_name(&self, wanted: &str) -> Option<&LinkMessage> {
        self.links.iter().find(|link| name(link) == wanted)
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|(_, network)| network.addr() == address)
    }

    /// Returns the interface that has the node's address, or else that of the IPv4 default route.
    fn uplink(&self, own: IpAddr) -> Option<&LinkMessage> {
        let holder = self.addresses.iter().find(|(_, network)| network.addr() == own && !own.is_loopback());
        let mut routes = self.routes.iter().filter(|route| route.header.address_family == AddressFamily::Inet);
        let default = routes.find(|route| route.header.destination_prefix_length == 0).and_then(interface);
        self.link(holder.map(|(index, _)| *index).or(default)?)
    }

    /// Returns an address of the interface `index` with the prefix length of its link. For IPv6 only the routes have
    /// that (RFC 5942): an address from DHCPv6 is always a /128.
    fn on_link(&self, index: u32, network: IpNet) -> IpNet {
        let address = network.addr();
        if address.is_ipv4() {
            return network;
        }
        let direct = self.routes.iter().filter(|route| interface(route) == Some(index) && !has_gateway(route));
        let prefixes = direct.filter_map(destination).filter(|prefix| prefix.contains(&address));
        let length = prefixes.map(|prefix| prefix.prefix_len()).filter(|length| *length < 128).max();
        IpNet::new_assert(address, length.unwrap_or(128))
    }
}

impl RtnetlinkConnection {
    /// Opens an rtnetlink connection in the calling thread's network namespace.
    pub fn open() -> Result<Self, Error> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(Error::context("netlink"))?;
        Ok(Self::spawn(handle, connection))
    }

    fn spawn(handle: Handle, connection: Connection<RouteNetlinkMessage>) -> Self {
        let connection = async {
            if let Err(error) = connection.await {
                tracing::warn!(%error, "the netlink connection failed");
            }
        };
        let _connection = AbortOnDropHandle::new(task::spawn("netlink-connection", connection));
        Self { handle, dumping: Mutex::default(), _connection }
    }

    async fn routes(&self, family: IpFamily) -> Result<Vec<RouteMessage>, rtnetlink::Error> {
        let wanted = if family == IpFamily::V4 { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let mut routes = dump(|| self.handle.route().dump().match_family(wanted).execute()).await?;
        // A kernel that lacks the family responds with the routes of all others.
        routes.retain(|route| route.header.address_family == wanted);
        Ok(routes)
    }

    /// Reads all interfaces and addresses, and the routes of IPv4 and of `family`.
    async fn snapshot(&self, family: IpFamily) -> Result<NetlinkSnapshot, Error> {
        let _one_at_a_time = self.dumping.lock().await;
        let read = async {
            let messages = dump(|| self.handle.address().dump().execute()).await?;
            let addresses = Vec::from_iter(messages.iter().filter_map(|message| {
                // An IPv6 address has the attribute `Local` only on a point-to-point link.
                let local = attribute!(message.attributes, AddressAttribute::Local(address) => *address);
                let other = attribute!(message.attributes, AddressAttribute::Address(address) => *address);
                Some((message.header.index, IpNet::new(local.or(other)?, message.header.prefix_len).ok()?))
            }));
            let links = dump(|| self.handle.link().dump().execute()).await?;
            let mut routes = self.routes(IpFamily::V4).await?;
            if family != IpFamily::V4 {
                routes.extend(self.routes(family).await?);
            }
            Ok::<_, rtnetlink::Error>(NetlinkSnapshot { links, addresses, routes })
        };
        read.await.map_err(Error::context("failed to read interfaces and routes"))
    }

    /// Returns the network interface with this name.
    ///
    /// # Errors
    /// Fails if it does not exist.
    pub async fn link(&self, name: &str) -> Result<LinkMessage, Error> {
        let found = self.handle.link().dump().match_name(name).execute().try_next().await;
        found.map_err(Error::context(name))?.ok_or_else(|| Error::InterfaceGone { name: name.to_owned() })
    }

    /// Returns the name of the interface of the route for exactly `subnet`, or `None` if there is no such route.
    pub async fn route_interface(&self, subnet: IpNet) -> Result<Option<String>, Error> {
        let snapshot = self.snapshot(IpFamily::of(subnet.addr())).await?;
        let index = snapshot.routes.iter().find(|route| destination(route) == Some(subnet)).and_then(interface);
        Ok(index.and_then(|index| snapshot.link(index)).map(|link| name(link).to_owned()))
    }

    /// Adds an address to the interface `index`. It is usable at once, without duplicate address detection.
    pub async fn add_address(&self, index: u32, address: IpNet) -> Result<(), Error> {
        let mut request = self.handle.address().replace_ip(index, address.addr(), address.prefix_len());
        request.message_mut().header.flags.set(AddressHeaderFlags::NoDad, address.addr().is_ipv6());
        request.execute().await.map_err(Error::context(format!("failed to add the address {address}")))
    }

    /// Removes the cluster's tunnels, and its routes in the family of `pods`.
    pub async fn clear(&self, prefix: &str, pods: IpNet) -> Result<(), Error> {
        let snapshot = self.snapshot(IpFamily::of(pods.addr())).await?;
        for route in snapshot.routes.iter().filter(|route| u8::from(route.header.protocol) == PROTOCOL) {
            let link = interface(route).and_then(|index| snapshot.link(index));
            if is_ours(route, pods) || link.is_some_and(|link| name(link).starts_with(prefix)) {
                self.handle.route().del(route.clone()).execute().await.map_err(Error::context("removing a route"))?;
            }
        }
        for underlay in IpFamily::ALL {
            let Some(tunnel) = snapshot.link_by_name(&tunnel_name(prefix, underlay)) else { continue };
            self.handle
                .link()
                .del_ifindex(tunnel.header.index)
                .execute()
                .await
                .map_err(Error::context("removing the tunnel"))?;
        }
        Ok(())
    }
}

/// Notifies when an interface, address or route of the machine changes.
pub struct HostNetworkWatcher {
    events: BoxStream<'static, ()>,
    _netlink: RtnetlinkConnection,
}

impl HostNetworkWatcher {
    /// Subscribes to the kernel's notifications about interfaces, and about the addresses and routes of `family`.
    pub fn open(family: IpFamily) -> Result<Self, Error> {
        let groups = match family {
            IpFamily::V4 => [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route],
            IpFamily::V6 => [MulticastGroup::Link, MulticastGroup::Ipv6Ifaddr, MulticastGroup::Ipv6Route],
        };
        let (connection, handle, events) =
            rtnetlink::new_multicast_connection(&groups).map_err(Error::context("netlink"))?;
        let _netlink = RtnetlinkConnection::spawn(handle, connection);
        Ok(Self { events: events.map(drop).chain(futures::stream::pending()).boxed(), _netlink })
    }

    /// Waits for a change. All changes since the previous call count as one.
    pub async fn next(&mut self) {
        self.events.next().await;
        while self.events.next().now_or_never().is_some() {}
    }
}

/// Maintains the routes and the tunnels to the pods of other machines, for one pod family.
pub struct PodRouteReconciler {
    netlink: RtnetlinkConnection,
    config: NodeNetworkConfig,
    node_address: IpAddr,
    key_file: PathBuf,
    /// The tunnels' interface indexes by underlay family, and the peers, as last applied.
    applied: (PerFamily<u32>, BTreeMap<IpNet, PodNetworkPeer>),
    /// This machine's public WireGuard key; empty if the kernel has no WireGuard.
    pub wireguard_key: String,
    /// The result of [`mesh::overlap`] at the last `reconcile`.
    pub overlap: Option<Problem>,
    /// Chooses between the direct route and the tunnel. The caller runs it.
    pub prober: Prober,
}

impl PodRouteReconciler {
    /// Creates a reconciler for a node with the address `own`. `key_file` stores the private WireGuard key.
    pub fn new(config: NodeNetworkConfig, own: IpAddr, key_file: PathBuf) -> Result<Self, Error> {
        Ok(Self {
            netlink: RtnetlinkConnection::open()?,
            prober: Prober::new(&config),
            config,
            node_address: own,
            key_file,
            applied: Default::default(),
            wireguard_key: String::new(),
            overlap: None,
        })
    }

    /// Returns the family of the pods.
    pub fn family(&self) -> IpFamily {
        self.config.family()
    }

    /// Updates routes and tunnel to match `view`. Returns the MTU for pods, and a message for each node whose pods are
    /// unreachable.
    ///
    /// # Errors
    /// Fails if the kernel does not support the pod network mode or rejects a change, or if the MTU is too small.
    pub async fn reconcile(&mut self, view: &NetworkState) -> Result<(u32, Vec<String>), Error> {
        let family = self.family();
        let mut snapshot = self.netlink.snapshot(family).await?;
        if self.remove_other_tunnels(&snapshot).await? {
            snapshot = self.netlink.snapshot(family).await?;
        }
        let secondary = view.node(&self.config.node).map_or("", |node| node.secondary_address.as_str());
        let own = Machine::new(self.node_address, secondary);
        let mtu = self.inner_mtu(&snapshot, self.node_address);
        match family {
            IpFamily::V4 => self.enable_hairpin(&snapshot).await,
            IpFamily::V6 if mtu < MIN_IPV6_MTU => return Err(Error::MtuTooSmall { mtu }),
            IpFamily::V6 => self.ensure_gateway(&snapshot).await?,
        }

        let networks = self.inspect_host_networks(&snapshot);
        let mut plan = mesh::plan(&self.config, view, &own, &networks);
        self.choose_paths(&snapshot, &mut plan);
        let tunnels = self.ensure_tunnels(&snapshot, &own, &mut plan).await?;
        let PodRoutePlan { peers, mut unreachable, neighbours } = plan;
        publish(&self.prober.neighbours, neighbours);

        let desired = (tunnels, peers);
        if self.config.mode == PodNetworkMode::WireGuard && family == IpFamily::V4 && desired != self.applied {
            let interface = tunnel_name(&self.config.prefix, IpFamily::V4);
            self.wireguard_key = super::wireguard::configure(&interface, &self.key_file, &desired.1).await?;
        }

        unreachable.extend(self.sync_routes(&snapshot, &own, &tunnels, &desired.1).await);
        if let Err(error) = self.ensure_service_route(&snapshot, &own).await {
            unreachable.push(format!("no route to the Services in {}: {error}", self.config.services));
        }
        self.applied = desired;
        Ok((mtu, unreachable))
    }

    /// Finds this machine's WireGuard key in the other modes, with a temporary interface. The masters then know that
    /// the cluster can change to WireGuard, and no node has to wait for a key when it does.
    ///
    /// # Errors
    /// Fails if the kernel has no WireGuard.
    pub async fn prepare_wireguard(&mut self) -> Result<(), Error> {
        if self.family() != IpFamily::V4 || self.config.mode == PodNetworkMode::WireGuard {
            return Ok(());
        }
        // Each node of a machine needs its own.
        let name = format!("{}k{}", self.config.prefix, hex::encode(&crate::digest::digest(&self.config.node)[..3]));
        let handle = &self.netlink.handle;
        if let Err(error) = handle.link().add(LinkWireguard::new(&name).down().build()).execute().await
            && !has_code(&error, libc::EEXIST)
        {
            return Err(Error::context(&name)(error));
        }

        let index = self.netlink.link(&name).await?.header.index;
        let key = super::wireguard::configure(&name, &self.key_file, &BTreeMap::new()).await;
        handle.link().del_ifindex(index).execute().await.map_err(Error::context(&name))?;
        self.wireguard_key = key?;
        Ok(())
    }

    /// Removes the tunnels of other modes, which the rules do not guard. Returns whether there were any.
    async fn remove_other_tunnels(&self, snapshot: &NetlinkSnapshot) -> Result<bool, Error> {
        let mut has_removed = false;
        for underlay in IpFamily::ALL {
            let Some(tunnel) = snapshot.link_by_name(&tunnel_name(&self.config.prefix, underlay)) else { continue };
            let is_vxlan = tunnel.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::Address(_)));
            let is_wanted = match self.config.mode {
                PodNetworkMode::Auto | PodNetworkMode::Vxlan => is_vxlan,
                PodNetworkMode::WireGuard => !is_vxlan,
                PodNetworkMode::Routes | PodNetworkMode::None => false,
            };
            if !is_wanted
                && let Err(error) = self.netlink.handle.link().del_ifindex(tunnel.header.index).execute().await
                && !has_code(&error, libc::ENODEV)
            {
                return Err(Error::context("removing the tunnel")(error));
            }
            has_removed |= !is_wanted;
        }
        Ok(has_removed)
    }

    /// Applies the prober's choices to the plan. Without one, as after a restart, a neighbour keeps its path.
    fn choose_paths(&self, snapshot: &NetlinkSnapshot, plan: &mut PodRoutePlan) {
        let tunnels = IpFamily::ALL.map(|underlay| snapshot.link_by_name(&tunnel_name(&self.config.prefix, underlay)));
        let indexes = Vec::from_iter(tunnels.into_iter().flatten().map(|tunnel| Some(tunnel.header.index)));
        let routes = snapshot.routes.iter().filter(|route| indexes.contains(&interface(route)));
        let tunnelled = BTreeSet::from_iter(routes.filter_map(destination).map(|subnet| subnet.network()));

        let choices = self.prober.choices.borrow();
        plan.fall_back(|id| choices.get(&id).copied().unwrap_or_else(|| tunnelled.contains(&id)));
    }

    /// Returns the size of the largest packet that fits into a tunnel from the machine's address `local`.
    fn inner_mtu(&self, snapshot: &NetlinkSnapshot, local: IpAddr) -> u32 {
        let outer = snapshot.uplink(local).and_then(mtu).unwrap_or(ETHERNET_MTU);
        outer.saturating_sub(self.config.mode.overhead(IpFamily::of(local)))
    }

    /// Returns the addresses of the interfaces that are not the cluster's, and updates `overlap`.
    fn inspect_host_networks(&mut self, snapshot: &NetlinkSnapshot) -> Vec<IpNet> {
        let is_foreign = |index| snapshot.link(index).is_some_and(|link| !name(link).starts_with(&self.config.prefix));
        let mut networks = Vec::new();
        for (index, network) in &snapshot.addresses {
            if !BRIDGE_LINK_LOCAL.contains(&network.addr()) && is_foreign(*index) {
                networks.push(snapshot.on_link(*index, *network));
            }
        }

        let foreign_routes = snapshot.routes.iter().filter_map(|route| {
            let index = interface(route).filter(|index| is_foreign(*index) && !is_ours(route, self.config.pods))?;
            let to = destination(route).filter(|_| route.header.table == libc::RT_TABLE_MAIN)?;
            // A route for the whole range of the Services is a common substitute for a default route.
            let is_attached = networks.iter().any(|network| network.trunc() == to);
            (is_attached || to != self.config.services).then_some((name(snapshot.link(index)?), to))
        });
        self.overlap = mesh::overlap(&self.config, foreign_routes);
        networks
    }

    /// Adds and removes the routes to pods. Returns a message for each route that could not be added.
    async fn sync_routes(
        &self,
        snapshot: &NetlinkSnapshot,
        own: &Machine,
        tunnels: &PerFamily<u32>,
        peers: &BTreeMap<IpNet, PodNetworkPeer>,
    ) -> Vec<String> {
        let local = own.address(self.family());
        let uplink = local.and_then(|local| snapshot.uplink(local)).map(|link| link.header.index);
        let pod_mtu = self.inner_mtu(snapshot, self.node_address);
        let ours = snapshot.routes.iter().filter(|route| is_ours(route, self.config.pods));
        let mut current = BTreeMap::from_iter(ours.filter_map(|route| Some((destination(route)?, route))));

        let mut unreachable = Vec::new();
        let mut moved_to_tunnel = BTreeSet::new();
        for (subnet, peer) in peers {
            let link = if peer.tunnelled { tunnels.get(IpFamily::of(peer.machine)).copied() } else { uplink };
            let Some(link) = link else { continue };
            // The kernel would prefer a temporary IPv6 address, which other nodes do not know.
            let source = if peer.tunnelled { None } else { local.filter(IpAddr::is_ipv6) };
            // After reassembly on the bridge, the kernel may fragment a packet anew to the route's MTU. The other node
            // drops IPv6 fragments that exceed the pods' MTU.
            let mtu = (!peer.tunnelled && self.family() == IpFamily::V6).then_some(pod_mtu);
            let found =
                current.remove(subnet).map(|route| (interface(route), preferred_source(route), route_mtu(route)));
            let is_current = found == Some((Some(link), source, mtu)) && self.applied.1.get(subnet) == Some(peer);
            if !is_current && let Err(error) = self.add_route(*subnet, peer, link, source, mtu).await {
                unreachable.push(format!("no route to {subnet} through {}: {error}", peer.machine));
            } else if peer.tunnelled && found.is_some_and(|(old, ..)| old == uplink) {
                moved_to_tunnel.insert(*subnet);
            }
        }
        for route in current.into_values() {
            // If this fails, the next reconciliation retries.
            let _ = self.netlink.handle.route().del(route.clone()).execute().await;
        }
        if !moved_to_tunnel.is_empty() {
            self.delete_direct_flows(moved_to_tunnel).await;
        }
        unreachable
    }

    /// Deletes the UDP flows that Services have sent to `subnets` from the machine's address. Their responses would
    /// bypass the tunnel for as long as the client keeps sending.
    async fn delete_direct_flows(&self, subnets: BTreeSet<IpNet>) {
        let family = self.family();
        let own = self.config.subnet;
        let is_stale = move |flow: &ConntrackFlow| {
            let is_translated = flow.frontend != flow.backend && !own.contains(&flow.client);
            let has_moved =
                IpNet::new(flow.backend.ip(), own.prefix_len()).is_ok_and(|to| subnets.contains(&to.trunc()));
            flow.protocol == Protocol::Udp && is_translated && has_moved
        };
        if let Err(error) = task::blocking(move || super::conntrack::delete_flows(family, is_stale)).await {
            tracing::warn!(%error, "failed to move UDP flows to the tunnel");
        }
    }

    /// Gives the bridge its IPv6 addresses. Docker knows only the IPv4 one.
    async fn ensure_gateway(&self, snapshot: &NetlinkSnapshot) -> Result<(), Error> {
        let Some(bridge) = snapshot.link_by_name(&self.config.bridge) else { return Ok(()) };
        let index = bridge.header.index;
        let subnet = self.config.subnet;
        for address in [BRIDGE_LINK_LOCAL, IpNet::new_assert(gateway(subnet), subnet.prefix_len())] {
            if !snapshot.addresses.contains(&(index, address)) {
                self.netlink.add_address(index, address).await.map_err(Error::context(&self.config.bridge))?;
            }
        }
        Ok(())
    }

    /// Routes the Service CIDR to the bridge in a family in which the machine may have no default route. The kernel
    /// needs a route before the rules can translate or reject a connection. No packet takes it.
    async fn ensure_service_route(&self, snapshot: &NetlinkSnapshot, own: &Machine) -> Result<(), BoxError> {
        let local = own.address(self.family());
        let Some(bridge) = snapshot.link_by_name(&self.config.bridge) else { return Ok(()) };
        if local.is_some_and(|local| local.is_ipv4()) || !bridge.header.flags.contains(LinkFlags::Up) {
            return Ok(());
        }

        // The route of the operator or of another node on this machine serves too.
        let services = self.config.services;
        let source = local.filter(|local| snapshot.has_address(*local));
        if let Some(route) = snapshot.routes.iter().find(|route| destination(route) == Some(services))
            && (interface(route) != Some(bridge.header.index) || preferred_source(route) == source)
        {
            return Ok(());
        }
        let route = route_to(services, bridge.header.index, source).build();
        Ok(self.netlink.handle.route().replace(route).execute().await?)
    }

    /// Enables hairpin mode on the bridge's ports, so that a pod can reach itself through a Service.
    async fn enable_hairpin(&self, snapshot: &NetlinkSnapshot) {
        let Some(bridge) = snapshot.link_by_name(&self.config.bridge) else { return };
        for port in snapshot
            .links
            .iter()
            .filter(|link| link.attributes.contains(&LinkAttribute::Controller(bridge.header.index)))
        {
            let settings = attribute!(port.attributes, LinkAttribute::LinkInfo(all) => all)
                .and_then(|all| attribute!(all, LinkInfo::PortData(InfoPortData::BridgePort(all)) => all));
            if settings.is_some_and(|all| all.contains(&InfoBridgePort::HairpinMode(false))) {
                // The port's pod may be gone already.
                let _ = self
                    .netlink
                    .handle
                    .link()
                    .set_port(LinkBridgePort::new(port.header.index).hairpin(true).build())
                    .execute()
                    .await;
            }
        }
    }

    /// Returns the indexes of the tunnels by underlay family. It fails only for the tunnel that the mode prescribes,
    /// and adds the failures of others that a route needs to the plan.
    async fn ensure_tunnels(
        &self,
        snapshot: &NetlinkSnapshot,
        own: &Machine,
        plan: &mut PodRoutePlan,
    ) -> Result<PerFamily<u32>, Error> {
        if self.config.mode == PodNetworkMode::WireGuard {
            let name = tunnel_name(&self.config.prefix, IpFamily::V4);
            let index = self.ensure_tunnel(snapshot, name, self.node_address).await?;
            return Ok(IpFamily::ALL.into_iter().map(|underlay| (underlay, index)).collect());
        }

        let used = BTreeSet::from_iter(
            plan.peers.values().filter(|peer| peer.tunnelled).map(|peer| IpFamily::of(peer.machine)),
        );
        let probed = BTreeSet::from_iter(plan.neighbours.values().map(|one| IpFamily::of(one.tunnel_endpoint)));
        let mut tunnels = PerFamily::default();
        for underlay in IpFamily::ALL {
            let Some(local) = own.address(underlay) else { continue };
            let is_prescribed = self.config.mode == PodNetworkMode::Vxlan && underlay == own.primary;
            if !is_prescribed && !used.contains(&underlay) && !probed.contains(&underlay) {
                continue;
            }
            match self.ensure_tunnel(snapshot, tunnel_name(&self.config.prefix, underlay), local).await {
                Ok(index) => *tunnels.slot(underlay) = Some(index),
                Err(error) if is_prescribed => return Err(error),
                Err(error) if used.contains(&underlay) => plan.unreachable.push(error.to_string()),
                Err(error) => tracing::debug!(%error, "the direct routes have no tunnel to fall back to"),
            }
        }
        Ok(tunnels)
    }

    /// Creates or updates the tunnel from the machine's address `local`, and returns its index. It gets the first
    /// address of the node's pod CIDR, so that responses to the machine itself return through the tunnel.
    async fn ensure_tunnel(&self, snapshot: &NetlinkSnapshot, name: String, local: IpAddr) -> Result<u32, Error> {
        let handle = &self.netlink.handle;
        let wanted_mtu = self.inner_mtu(snapshot, local);
        let hardware = mesh::hardware_address(local).to_vec();
        let mut current = snapshot.link_by_name(&name);
        let is_of_old_address = |link: &mut &LinkMessage| {
            attribute!(link.attributes, LinkAttribute::Address(is) => *is != hardware) == Some(true)
        };
        // The reconciler of the other family may have just deleted or created the interface.
        if let Some(old) = current.take_if(is_of_old_address)
            && let Err(error) = handle.link().del_ifindex(old.header.index).execute().await
            && !has_code(&error, libc::ENODEV)
        {
            return Err(Error::context(&name)(error));
        }
        if current.is_none() {
            let vxlan = LinkVxlan::new(&name, mesh::vni(&self.config.prefix))
                .port(VXLAN_PORT)
                .learning(false)
                .address(hardware);
            let (kind, link) = match (self.config.mode, local) {
                (PodNetworkMode::WireGuard, _) => {
                    ("WireGuard, and nothing is sent in clear instead", LinkWireguard::new(&name).build())
                }
                (_, IpAddr::V4(own)) if snapshot.has_address(local) => ("VXLAN", vxlan.local(own).build()),
                (_, IpAddr::V4(_)) => ("VXLAN", vxlan.build()),
                (_, IpAddr::V6(own)) => ("VXLAN over IPv6", vxlan.local6(own).build()),
            };
            if let Err(error) = handle.link().add(link).execute().await
                && self.netlink.link(&name).await.is_err()
            {
                return Err(Error::context(format!("pod-network: this kernel supports no interface for {kind}"))(
                    error,
                ));
            }
        }
        let link = self.netlink.link(&name).await?;
        let index = link.header.index;
        let address = IpNet::from(self.config.subnet.network());
        if mtu(&link) != Some(wanted_mtu) || !link.header.flags.contains(LinkFlags::Up) {
            handle
                .link()
                .set(LinkUnspec::new_with_ifindex(index).mtu(wanted_mtu).up().build())
                .execute()
                .await
                .map_err(Error::context(&name))?;
        }
        if !snapshot.addresses.contains(&(index, address)) {
            self.netlink.add_address(index, address).await.map_err(Error::context(&name))?;
        }
        Ok(index)
    }

    async fn add_route(
        &self,
        subnet: IpNet,
        peer: &PodNetworkPeer,
        link: u32,
        source: Option<IpAddr>,
        mtu: Option<u32>,
    ) -> Result<(), BoxError> {
        let route = route_to(subnet, link, source);
        let route = match self.config.mode {
            _ if !peer.tunnelled => route.gateway(peer.machine),
            PodNetworkMode::WireGuard => route,
            _ => {
                let neighbours = self.netlink.handle.neighbour();
                let hardware = mesh::hardware_address(peer.machine);
                let next_hop = mesh::next_hop(subnet, peer.machine);
                let entry = NeighbourMessageBuilder::new().ifindex(link).link_layer_address(&hardware);
                let neighbour = entry.clone().destination(next_hop);
                let forwarding =
                    entry.family(AddressFamily::Bridge).destination(peer.machine).flags(NeighbourFlags::Own);
                neighbours.replace(neighbour.build()).execute().await?;
                neighbours.replace(forwarding.build()).execute().await?;
                route.gateway(next_hop).onlink()
            }
        };
        let mut route = route.build();
        if let Some(mtu) = mtu {
            route.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
        }
        Ok(self.netlink.handle.route().replace(route).execute().await?)
    }
}

/// Begins a route with hactl's protocol number through the interface `link`.
fn route_to(to: IpNet, link: u32, source: Option<IpAddr>) -> RouteMessageBuilder<IpAddr> {
    let mut route = RouteMessageBuilder::<IpAddr>::new_static().destination_prefix(to.addr(), to.prefix_len());
    if let Some(source) = source {
        route = route.pref_source(source);
    }
    route.output_interface(link).protocol(PROTOCOL.into())
}

fn has_code(error: &rtnetlink::Error, errno: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.to_io().raw_os_error() == Some(errno))
}

#[cfg(test)]
mod tests {
    use rpc::pb::{self, feed_item::Item};

    use super::*;
    use crate::bench::{isolated, shell, test_network};

    /// A machine with an address from DHCPv6, and no default route.
    const MACHINE: &str = "ip link set lo up; ip link add eth0 type veth peer name switch
        ip link set eth0 up; ip link set switch up; ip link add hbenchn0 up type bridge
        ip address add 192.0.2.1/24 dev eth0; ip address add fd01::1/128 dev eth0 nodad
        ip route add fd01::/64 dev eth0";

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_dump_starts_again() {
        let attempts = std::cell::Cell::new(0);
        let request = || {
            attempts.update(|count| count + 1);
            let last = if attempts.get() < 3 { Err(rtnetlink::Error::IncompleteDump) } else { Ok(0) };
            futures::stream::iter([Ok(attempts.get()), last])
        };
        assert_eq!(dump(request).await.expect("a table"), [3, 0]);

        let always_interrupted = || futures::stream::iter([Err::<u8, _>(rtnetlink::Error::IncompleteDump)]);
        assert!(dump(always_interrupted).await.is_err());
    }

    fn view() -> NetworkState {
        let nodes = [
            ("here", ["192.0.2.1", "fd01::1"]),
            ("dual", ["192.0.2.2", "fd01::2"]),
            ("ipv4", ["192.0.2.3", ""]),
            ("ipv6", ["fd02::4", ""]),
        ];
        let mut view = NetworkState::default();
        for (index, (name, addresses)) in nodes.into_iter().enumerate() {
            let node = pb::NodeNetwork {
                address: addresses[0].into(),
                secondary_address: addresses[1].into(),
                subnet: format!("10.244.{index}.0/24"),
                secondary_subnet: format!("fd00:244:0:{index}::/64"),
                ..Default::default()
            };
            view.set(&format!("node/{name}"), Some(Item::Node(node)));
        }
        view
    }

    fn reconciler(family: IpFamily) -> PodRouteReconciler {
        PodRouteReconciler::new(test_network(family), IpAddr::from([192, 0, 2, 1]), PathBuf::new()).expect("netlink")
    }

    #[test]
    #[ignore = "needs root"]
    fn routes_can_be_read_concurrently() {
        let ran = isolated(async || {
            shell(MACHINE)?;
            // A dump of so many routes takes several messages, between which other requests arrive.
            shell(
                "for n in $(seq 2000); do echo route add 10.$((n / 256)).$((n % 256)).0/24 dev eth0; done |
                 ip -batch -",
            )?;
            let netlink = RtnetlinkConnection::open()?;
            let subnet = "10.1.2.0/24".parse()?;
            for interface in futures::future::join_all((0..8).map(|_| netlink.route_interface(subnet))).await {
                assert_eq!(interface?.as_deref(), Some("eth0"));
            }
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    #[ignore = "needs root"]
    fn the_routes_of_both_families_are_added_repaired_and_removed() {
        let ran = isolated(async || {
            shell(MACHINE)?;
            let netlink = RtnetlinkConnection::open()?;
            let mut reconcilers = IpFamily::ALL.map(reconciler);
            for damage in ["true", "ip link del hbencht6; ip -6 route flush proto 104; ip -6 address flush hbenchn0"] {
                shell(damage)?;
                for reconciler in &mut reconcilers {
                    assert_eq!(reconciler.reconcile(&view()).await?, (1450, Vec::new()));
                }
                shell("ip route get fd00:244::2 | grep 'dev hbenchn0 .*src fd00:244::1 '")?;
                shell("ip route get fd00:244:0:1::2 | grep 'via fd01::2 dev eth0 .*src fd01::1 '")?;
                shell("ip -6 route show fd00:244:0:1::/64 | grep 'mtu 1450 '")?;
                shell("ip route get fd00:244:0:2::2 | grep 'dev hbencht .*src fd00:244:: '")?;
                shell("ip route get fd00:244:0:3::2 | grep 'dev hbencht6 .*src fd00:244:: '")?;
                shell("ip route get fd00:96::a | grep 'src fd01::1 '")?;
                for (subnet, expected) in
                    [("10.244.2.0/24", Some("eth0")), ("10.244.3.0/24", Some("hbencht6")), ("10.96.0.0/12", None)]
                {
                    assert_eq!(netlink.route_interface(subnet.parse()?).await?.as_deref(), expected);
                }
                assert_eq!(mtu(&netlink.link("hbencht6").await?), Some(1430));
            }

            for family in IpFamily::ALL {
                netlink.clear("hbench", test_network(family).pods).await?;
            }
            shell(r#"test -z "$(ip route show proto 104; ip -6 route show proto 104; ip link show type vxlan)""#)
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    #[ignore = "needs root"]
    fn routes_follow_the_probes_and_the_mode_and_survive_a_restart() {
        let ran = isolated(async || {
            shell(MACHINE)?;
            for (mode, choice, expected) in [
                (PodNetworkMode::Auto, None, "eth0"),
                (PodNetworkMode::Auto, Some(true), "hbencht"),
                (PodNetworkMode::Auto, None, "hbencht"),
                (PodNetworkMode::Auto, Some(false), "eth0"),
                (PodNetworkMode::Vxlan, Some(false), "hbencht"),
                (PodNetworkMode::Routes, Some(true), "eth0"),
            ] {
                for (family, subnet) in [(IpFamily::V4, "10.244.1.0/24"), (IpFamily::V6, "fd00:244:0:1::/64")] {
                    let subnet: IpNet = subnet.parse()?;
                    let mut reconciler = reconciler(family);
                    reconciler.config.mode = mode;
                    let choices = BTreeMap::from_iter(choice.map(|choice| (subnet.network(), choice)));
                    publish(&reconciler.prober.choices, choices);
                    reconciler.reconcile(&view()).await?;
                    let found = reconciler.netlink.route_interface(subnet).await?;
                    assert_eq!(found.as_deref(), Some(expected), "{mode:?} {choice:?} {subnet}");
                }
            }
            shell(r#"test -z "$(ip link show type vxlan)""#)
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    #[ignore = "needs root"]
    fn an_mtu_below_1280_fails_only_ipv6() {
        let ran = isolated(async || {
            shell(MACHINE)?;
            shell("ip link set eth0 mtu 1280")?;
            assert_eq!(reconciler(IpFamily::V6).reconcile(&view()).await, Err(Error::MtuTooSmall { mtu: 1230 }));
            assert_eq!(reconciler(IpFamily::V4).reconcile(&view()).await?, (1230, Vec::new()));
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
