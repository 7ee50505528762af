//! Applies the plan of `mesh` to the kernel: routes, the tunnel interface and the bridge's ports.
//!
//! **Invariant:** only routes that have hactl's protocol number and lie in the cluster's pod CIDR are ever removed.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use base::task;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use ipnet::IpNet;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{InfoBridgePort, InfoPortData, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::NeighbourFlags;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use rtnetlink::{Handle, LinkBridgePort, LinkUnspec, LinkVxlan, LinkWireguard, MulticastGroup, RouteMessageBuilder};
use tokio_util::task::AbortOnDropHandle;

use crate::Error;
use crate::feed::network_state::NetworkState;
use crate::mesh::{self, PodNetworkMode, PodNetworkPeer, VXLAN_PORT};
use crate::tables::NodeNetworkConfig;

/// The routing protocol number that marks hactl's routes. `ip route show proto 104` lists them.
const PROTOCOL: u8 = 104;
const ETHERNET_MTU: u32 = 1500;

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

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = attribute!(route.attributes, RouteAttribute::Destination(RouteAddress::Inet(address)) => *address)?;
    IpNet::new(address.into(), route.header.destination_prefix_length).ok()
}

fn interface(route: &RouteMessage) -> Option<u32> {
    attribute!(route.attributes, RouteAttribute::Oif(index) => *index)
}

fn is_ours(route: &RouteMessage, pods: IpNet) -> bool {
    u8::from(route.header.protocol) == PROTOCOL && destination(route).is_some_and(|to| pods.contains(&to))
}

/// Returns the name of the cluster's VXLAN or WireGuard interface.
pub fn tunnel_name(prefix: &str) -> String {
    format!("{prefix}t")
}

/// An rtnetlink connection for reading and changing interfaces, addresses and routes.
pub struct RtnetlinkConnection {
    /// The handle through which rtnetlink requests are sent.
    pub handle: Handle,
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

    /// Returns the interface that has the node's address, or else that of the default route.
    fn uplink(&self, own: IpAddr) -> Option<&LinkMessage> {
        let holder = self.addresses.iter().find(|(_, network)| network.addr() == own && !own.is_loopback());
        let default =
            || self.routes.iter().find(|route| route.header.destination_prefix_length == 0).and_then(interface);
        self.link(holder.map(|(index, _)| *index).or_else(default)?)
    }
}

impl RtnetlinkConnection {
    /// Opens an rtnetlink connection in the calling thread's network namespace.
    pub fn open() -> Result<Self, Error> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(Error::context("netlink"))?;
        Ok(Self { handle, _connection: AbortOnDropHandle::new(task::spawn("netlink-connection", connection)) })
    }

    async fn snapshot(&self) -> Result<NetlinkSnapshot, Error> {
        let read = async {
            let addresses: Vec<_> = self.handle.address().get().execute().try_collect().await?;
            let addresses = addresses.iter().filter_map(|message| {
                let address = attribute!(message.attributes, AddressAttribute::Local(address) => *address)?;
                Some((message.header.index, IpNet::new(address, message.header.prefix_len).ok()?))
            });
            Ok::<_, rtnetlink::Error>(NetlinkSnapshot {
                addresses: addresses.collect(),
                links: self.handle.link().get().execute().try_collect().await?,
                routes: self
                    .handle
                    .route()
                    .get(RouteMessageBuilder::<Ipv4Addr>::new().build())
                    .execute()
                    .try_collect()
                    .await?,
            })
        };
        read.await.map_err(Error::context("failed to read interfaces and routes"))
    }

    /// Returns the network interface with this name.
    ///
    /// # Errors
    /// Fails if it does not exist.
    pub async fn link(&self, name: &str) -> Result<LinkMessage, Error> {
        let found = self.handle.link().get().match_name(name).execute().try_next().await;
        found.map_err(Error::context(name))?.ok_or_else(|| Error::InterfaceGone { name: name.to_owned() })
    }

    /// Removes the cluster's routes and tunnel interface.
    pub async fn clear(&self, prefix: &str, pods: IpNet) -> Result<(), Error> {
        let snapshot = self.snapshot().await?;
        for route in snapshot.routes.iter().filter(|route| is_ours(route, pods)) {
            self.handle.route().del(route.clone()).execute().await.map_err(Error::context("removing a route"))?;
        }
        let Some(tunnel) = snapshot.link_by_name(&tunnel_name(prefix)) else { return Ok(()) };
        self.handle.link().del(tunnel.header.index).execute().await.map_err(Error::context("removing the tunnel"))
    }
}

/// Notifies when an interface, address or route of the machine changes.
pub struct HostNetworkWatcher {
    events: BoxStream<'static, ()>,
    _netlink: RtnetlinkConnection,
}

impl HostNetworkWatcher {
    /// Subscribes to the kernel's notifications about interfaces, IPv4 addresses and IPv4 routes.
    pub fn open() -> Result<Self, Error> {
        let groups = [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route];
        let (connection, handle, events) =
            rtnetlink::new_multicast_connection(&groups).map_err(Error::context("netlink"))?;
        let _netlink = RtnetlinkConnection {
            handle,
            _connection: AbortOnDropHandle::new(task::spawn("netlink-connection", connection)),
        };
        Ok(Self { events: events.map(drop).chain(futures::stream::pending()).boxed(), _netlink })
    }

    /// Waits for a change. All changes since the previous call count as one.
    pub async fn next(&mut self) {
        self.events.next().await;
        while self.events.next().now_or_never().is_some() {}
    }
}

/// Maintains the routes and the tunnel to the pods of other machines.
pub struct PodRouteReconciler {
    netlink: RtnetlinkConnection,
    config: NodeNetworkConfig,
    node_address: IpAddr,
    key_file: PathBuf,
    /// The tunnel's interface index and the peers, as last applied.
    applied: (u32, BTreeMap<IpNet, PodNetworkPeer>),
    /// This machine's public WireGuard key; empty until the interface is configured.
    pub wireguard_key: String,
    /// The result of [`mesh::overlap`] at the last `reconcile`.
    pub overlap: Option<String>,
}

impl PodRouteReconciler {
    /// Creates a reconciler for a node with the address `own`. `key_file` stores the private WireGuard key.
    pub fn new(config: NodeNetworkConfig, own: IpAddr, key_file: PathBuf) -> Result<Self, Error> {
        Ok(Self {
            netlink: RtnetlinkConnection::open()?,
            config,
            node_address: own,
            key_file,
            applied: Default::default(),
            wireguard_key: String::new(),
            overlap: None,
        })
    }

    /// Updates routes and tunnel to match `view`. Returns the MTU for pods, and a message for each node whose pods are
    /// unreachable.
    ///
    /// # Errors
    /// Fails if the kernel does not support the pod network mode or rejects a change.
    pub async fn reconcile(&mut self, view: &NetworkState) -> Result<(u32, Vec<String>), Error> {
        let snapshot = self.netlink.snapshot().await?;
        self.enable_hairpin(&snapshot).await;
        let is_foreign = |index| snapshot.link(index).is_some_and(|link| !name(link).starts_with(&self.config.prefix));
        let networks = Vec::from_iter(
            snapshot.addresses.iter().filter(|(index, _)| is_foreign(*index)).map(|(_, network)| *network),
        );
        let foreign_routes = snapshot.routes.iter().filter_map(|route| {
            let index = interface(route).filter(|index| is_foreign(*index) && !is_ours(route, self.config.pods))?;
            let to = destination(route).filter(|_| route.header.table == libc::RT_TABLE_MAIN)?;
            // A route for the whole range of the Services is a common substitute for a default route.
            let is_attached = networks.iter().any(|network| network.trunc() == to);
            (is_attached || to != self.config.services).then_some((name(snapshot.link(index)?), to))
        });
        self.overlap = mesh::overlap(&self.config, foreign_routes);
        let mesh::PodRoutePlan { peers, mut unreachable } =
            mesh::plan(&self.config, view, self.node_address, &networks);
        let uplink = snapshot.uplink(self.node_address);
        let mtu = uplink.and_then(mtu).unwrap_or(ETHERNET_MTU).saturating_sub(self.config.mode.overhead());
        let tunnel = match self.config.mode {
            PodNetworkMode::Vxlan | PodNetworkMode::WireGuard => Some(self.ensure_tunnel(&snapshot, mtu).await?),
            _ if peers.values().any(|peer| peer.tunnelled) => {
                self.ensure_tunnel(&snapshot, mtu).await.map_err(|why| unreachable.push(why.to_string())).ok()
            }
            _ => None,
        };
        let desired = (tunnel.unwrap_or(0), peers);
        if self.config.mode == PodNetworkMode::WireGuard && desired != self.applied {
            self.wireguard_key =
                super::wireguard::configure(&tunnel_name(&self.config.prefix), &self.key_file, &desired.1).await?;
        }
        let ours = snapshot.routes.iter().filter(|route| is_ours(route, self.config.pods));
        let mut current = BTreeMap::from_iter(ours.filter_map(|route| Some((destination(route)?, route))));
        for (subnet, peer) in &desired.1 {
            let Some(link) = (if peer.tunnelled { tunnel } else { uplink.map(|link| link.header.index) }) else {
                continue;
            };
            let is_current =
                current.remove(subnet).and_then(interface) == Some(link) && self.applied.1.get(subnet) == Some(peer);
            if !is_current && let Err(error) = self.add_route(*subnet, peer, link).await {
                unreachable.push(format!("no route to {subnet} through {}: {error}", peer.machine));
            }
        }
        for route in current.into_values() {
            // If this fails, the next reconciliation retries.
            let _ = self.netlink.handle.route().del(route.clone()).execute().await;
        }
        self.applied = desired;
        Ok((mtu, unreachable))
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

    /// Creates or updates the tunnel interface and returns its index. It gets the first address of the node's pod CIDR,
    /// so that responses to the machine itself return through the tunnel.
    async fn ensure_tunnel(&self, snapshot: &NetlinkSnapshot, wanted_mtu: u32) -> Result<u32, Error> {
        let name = tunnel_name(&self.config.prefix);
        let handle = &self.netlink.handle;
        let hardware = mesh::hardware_address(self.node_address).to_vec();
        let mut current = snapshot.link_by_name(&name);
        let is_of_old_address = |link: &mut &LinkMessage| {
            attribute!(link.attributes, LinkAttribute::Address(is) => *is != hardware) == Some(true)
        };
        if let Some(old) = current.take_if(is_of_old_address) {
            handle.link().del(old.header.index).execute().await.map_err(Error::context(&name))?;
        }
        if current.is_none() {
            let vxlan = LinkVxlan::new(&name, mesh::vni(&self.config.prefix))
                .port(VXLAN_PORT)
                .learning(false)
                .address(hardware);
            let (kind, link) = match (self.config.mode, self.node_address) {
                (PodNetworkMode::WireGuard, _) => {
                    ("WireGuard, and nothing is sent in clear instead", LinkWireguard::new(&name).build())
                }
                (_, IpAddr::V4(own)) if snapshot.addresses.iter().any(|(_, one)| one.addr() == own) => {
                    ("VXLAN", vxlan.local(own).build())
                }
                _ => ("VXLAN", vxlan.build()),
            };
            handle
                .link()
                .add(link)
                .execute()
                .await
                .map_err(Error::context(format!("pod-network: this kernel supports no interface for {kind}")))?;
        }
        let link = self.netlink.link(&name).await?;
        let index = link.header.index;
        let address = IpNet::from(self.config.subnet.network());
        if mtu(&link) != Some(wanted_mtu) || !link.header.flags.contains(LinkFlags::Up) {
            handle
                .link()
                .set(LinkUnspec::new_with_index(index).mtu(wanted_mtu).up().build())
                .execute()
                .await
                .map_err(Error::context(&name))?;
        }
        if !snapshot.addresses.contains(&(index, address)) {
            handle
                .address()
                .add(index, address.addr(), address.prefix_len())
                .execute()
                .await
                .map_err(Error::context(&name))?;
        }
        Ok(index)
    }

    async fn add_route(
        &self,
        subnet: IpNet,
        peer: &PodNetworkPeer,
        link: u32,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(subnet.addr(), subnet.prefix_len())?;
        let route = match self.config.mode {
            _ if !peer.tunnelled => route.gateway(peer.machine)?,
            PodNetworkMode::WireGuard => route,
            _ => {
                let neighbours = self.netlink.handle.neighbours();
                let hardware = mesh::hardware_address(peer.machine);
                neighbours.add(link, subnet.addr()).link_layer_address(&hardware).replace().execute().await?;
                neighbours
                    .add_bridge(link, &hardware)
                    .destination(peer.machine)
                    .flags(NeighbourFlags::Own)
                    .replace()
                    .execute()
                    .await?;
                route.gateway(subnet.addr())?.onlink()
            }
        };
        let route = route.output_interface(link).protocol(PROTOCOL.into()).build();
        Ok(self.netlink.handle.route().add(route).replace().execute().await?)
    }
}
