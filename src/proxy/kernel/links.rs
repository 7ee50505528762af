//! Routes, the tunnel and the ports of the bridge, as `mesh` plans them.
//!
//! **Invariant:** a route is ours when it has our protocol number and lies in the cluster's range; no other is removed.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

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
use crate::mesh::{self, Mode, Peer, VXLAN_PORT};
use crate::tables::Place;
use crate::view::View;

/// `ip route show proto 104`.
const PROTOCOL: u8 = 104;
const ETHERNET_MTU: u32 = 1500;

/// The first attribute of a message that has this form.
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

pub struct Netlink {
    pub handle: Handle,
    _connection: AbortOnDropHandle<()>,
}

/// The kernel's network at one moment.
struct Seen {
    links: Vec<LinkMessage>,
    /// With the index of their links.
    addresses: Vec<(u32, IpNet)>,
    routes: Vec<RouteMessage>,
}

impl Seen {
    fn link(&self, index: u32) -> Option<&LinkMessage> {
        self.links.iter().find(|link| link.header.index == index)
    }

    fn named(&self, wanted: &str) -> Option<&LinkMessage> {
        self.links.iter().find(|link| name(link) == wanted)
    }

    /// The link of the node's address, or else of the default route.
    fn uplink(&self, own: IpAddr) -> Option<&LinkMessage> {
        let holder = self.addresses.iter().find(|(_, network)| network.addr() == own && !own.is_loopback());
        let default =
            || self.routes.iter().find(|route| route.header.destination_prefix_length == 0).and_then(interface);
        self.link(holder.map(|(index, _)| *index).or_else(default)?)
    }
}

impl Netlink {
    pub fn open() -> Result<Self, Error> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(Error::of("netlink"))?;
        Ok(Self { handle, _connection: AbortOnDropHandle::new(tokio::spawn(connection)) })
    }

    async fn look(&self) -> Result<Seen, Error> {
        let look = async {
            let addresses: Vec<_> = self.handle.address().get().execute().try_collect().await?;
            let addresses = addresses.iter().filter_map(|message| {
                let address = attribute!(message.attributes, AddressAttribute::Local(address) => *address)?;
                Some((message.header.index, IpNet::new(address, message.header.prefix_len).ok()?))
            });
            Ok::<_, rtnetlink::Error>(Seen {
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
        look.await.map_err(Error::of("reading the machine's network"))
    }

    pub async fn link(&self, name: &str) -> Result<LinkMessage, Error> {
        let found = self.handle.link().get().match_name(name).execute().try_next().await;
        found.map_err(Error::of(name))?.ok_or_else(|| Error(format!("{name} is gone")))
    }

    /// Takes the cluster's routes and tunnel away.
    pub async fn clear(&self, prefix: &str, pods: IpNet) -> Result<(), Error> {
        let seen = self.look().await?;
        for route in seen.routes.iter().filter(|route| is_ours(route, pods)) {
            self.handle.route().del(route.clone()).execute().await.map_err(Error::of("removing a route"))?;
        }
        let Some(tunnel) = seen.named(&tunnel_name(prefix)) else { return Ok(()) };
        self.handle.link().del(tunnel.header.index).execute().await.map_err(Error::of("removing the tunnel"))
    }
}

/// Tells that a link, an address or a route of the machine has changed.
pub struct Changes {
    events: BoxStream<'static, ()>,
    _netlink: Netlink,
}

impl Changes {
    pub fn open() -> Result<Self, Error> {
        let groups = [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route];
        let (connection, handle, events) =
            rtnetlink::new_multicast_connection(&groups).map_err(Error::of("netlink"))?;
        let _netlink = Netlink { handle, _connection: AbortOnDropHandle::new(tokio::spawn(connection)) };
        Ok(Self { events: events.map(drop).chain(futures::stream::pending()).boxed(), _netlink })
    }

    /// Once for all that came since the last time.
    pub async fn next(&mut self) {
        self.events.next().await;
        while self.events.next().now_or_never().is_some() {}
    }
}

/// Keeps the ways to the other machines.
pub struct Mesh {
    netlink: Netlink,
    place: Place,
    own: IpAddr,
    key_file: PathBuf,
    /// The tunnel's index, and the peers that it was told of.
    told: (u32, BTreeMap<IpNet, Peer>),
    pub wireguard_key: String,
    /// The result of [`mesh::overlap`] at the last `reconcile`.
    pub overlap: Option<String>,
}

impl Mesh {
    pub fn new(place: Place, own: IpAddr, key_file: PathBuf) -> Result<Self, Error> {
        Ok(Self {
            netlink: Netlink::open()?,
            place,
            own,
            key_file,
            told: Default::default(),
            wireguard_key: String::new(),
            overlap: None,
        })
    }

    /// Returns the MTU of pods, and why some are not reached.
    ///
    /// # Errors
    /// When the machine cannot do what the mode asks for.
    pub async fn reconcile(&mut self, view: &View) -> Result<(u32, Vec<String>), Error> {
        let seen = self.netlink.look().await?;
        self.hairpin(&seen).await;
        let is_foreign = |index| seen.link(index).is_some_and(|link| !name(link).starts_with(&self.place.prefix));
        let networks =
            Vec::from_iter(seen.addresses.iter().filter(|(index, _)| is_foreign(*index)).map(|(_, network)| *network));
        let foreign_routes = seen.routes.iter().filter_map(|route| {
            let index = interface(route).filter(|index| is_foreign(*index) && !is_ours(route, self.place.pods))?;
            let to = destination(route).filter(|_| route.header.table == libc::RT_TABLE_MAIN)?;
            // A route for the whole range of the Services is a common substitute for a default route.
            let is_attached = networks.iter().any(|network| network.trunc() == to);
            (is_attached || to != self.place.services).then_some((name(seen.link(index)?), to))
        });
        self.overlap = mesh::overlap(&self.place, foreign_routes);
        let mesh::Plan { peers, mut unreachable } = mesh::plan(&self.place, view, self.own, &networks);
        let uplink = seen.uplink(self.own);
        let mtu = uplink.and_then(mtu).unwrap_or(ETHERNET_MTU).saturating_sub(self.place.mode.overhead());
        let tunnel = match self.place.mode {
            Mode::Vxlan | Mode::WireGuard => Some(self.tunnel(&seen, mtu).await?),
            _ if peers.values().any(|peer| peer.tunnelled) => {
                self.tunnel(&seen, mtu).await.map_err(|why| unreachable.push(why.0)).ok()
            }
            _ => None,
        };
        let told = (tunnel.unwrap_or(0), peers);
        if self.place.mode == Mode::WireGuard && told != self.told {
            self.wireguard_key =
                super::wireguard::configure(&tunnel_name(&self.place.prefix), &self.key_file, &told.1).await?;
        }
        let ours = seen.routes.iter().filter(|route| is_ours(route, self.place.pods));
        let mut present = BTreeMap::from_iter(ours.filter_map(|route| Some((destination(route)?, route))));
        for (subnet, peer) in &told.1 {
            let Some(link) = (if peer.tunnelled { tunnel } else { uplink.map(|link| link.header.index) }) else {
                continue;
            };
            let stands =
                present.remove(subnet).and_then(interface) == Some(link) && self.told.1.get(subnet) == Some(peer);
            if !stands && let Err(error) = self.route(*subnet, peer, link).await {
                unreachable.push(format!("no route to {subnet} through {}: {error}", peer.machine));
            }
        }
        for route in present.into_values() {
            // The next look finds one that stays.
            let _ = self.netlink.handle.route().del(route.clone()).execute().await;
        }
        self.told = told;
        Ok((mtu, unreachable))
    }

    /// A pod that reaches itself through a Service gets its packet back by the port that it came from.
    async fn hairpin(&self, seen: &Seen) {
        let Some(bridge) = seen.named(&self.place.bridge) else { return };
        for port in
            seen.links.iter().filter(|link| link.attributes.contains(&LinkAttribute::Controller(bridge.header.index)))
        {
            let settings = attribute!(port.attributes, LinkAttribute::LinkInfo(all) => all)
                .and_then(|all| attribute!(all, LinkInfo::PortData(InfoPortData::BridgePort(all)) => all));
            if settings.is_some_and(|all| all.contains(&InfoBridgePort::HairpinMode(false))) {
                // Its pod may be gone already.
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

    /// Its index. It has the first address of the node's range, so that answers to the machine itself come back through it.
    async fn tunnel(&self, seen: &Seen, wanted_mtu: u32) -> Result<u32, Error> {
        let (name, handle) = (tunnel_name(&self.place.prefix), &self.netlink.handle);
        let hardware = mesh::hardware_address(self.own).to_vec();
        let mut present = seen.named(&name);
        let is_of_old_address = |link: &mut &LinkMessage| {
            attribute!(link.attributes, LinkAttribute::Address(is) => *is != hardware) == Some(true)
        };
        if let Some(old) = present.take_if(is_of_old_address) {
            handle.link().del(old.header.index).execute().await.map_err(Error::of(&name))?;
        }
        if present.is_none() {
            let vxlan =
                LinkVxlan::new(&name, mesh::vni(&self.place.prefix)).port(VXLAN_PORT).learning(false).address(hardware);
            let (kind, link) = match (self.place.mode, self.own) {
                (Mode::WireGuard, _) => {
                    ("WireGuard, and nothing is sent in clear instead", LinkWireguard::new(&name).build())
                }
                (_, IpAddr::V4(own)) if seen.addresses.iter().any(|(_, one)| one.addr() == own) => {
                    ("VXLAN", vxlan.local(own).build())
                }
                _ => ("VXLAN", vxlan.build()),
            };
            handle
                .link()
                .add(link)
                .execute()
                .await
                .map_err(Error::of(format!("pod-network: this kernel makes no interface for {kind}")))?;
        }
        let link = self.netlink.link(&name).await?;
        let (index, address) = (link.header.index, IpNet::from(self.place.subnet.network()));
        if mtu(&link) != Some(wanted_mtu) || !link.header.flags.contains(LinkFlags::Up) {
            handle
                .link()
                .set(LinkUnspec::new_with_index(index).mtu(wanted_mtu).up().build())
                .execute()
                .await
                .map_err(Error::of(&name))?;
        }
        if !seen.addresses.contains(&(index, address)) {
            handle
                .address()
                .add(index, address.addr(), address.prefix_len())
                .execute()
                .await
                .map_err(Error::of(&name))?;
        }
        Ok(index)
    }

    async fn route(
        &self,
        subnet: IpNet,
        peer: &Peer,
        link: u32,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(subnet.addr(), subnet.prefix_len())?;
        let route = match self.place.mode {
            _ if !peer.tunnelled => route.gateway(peer.machine)?,
            Mode::WireGuard => route,
            _ => {
                let (neighbours, hardware) = (self.netlink.handle.neighbours(), mesh::hardware_address(peer.machine));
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
