//! What this node knows of the cluster's network: the items of the feed (proto/hactl/v1/network.proto has their keys). Pure.
//!
//! A Service is called `NAMESPACE/NAME` throughout this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use prost::Message as _;
use rpc::pb::{self, feed_item::Item};

/// `Clone` is O(1).
#[derive(Clone, Default)]
pub struct View {
    pub position: pb::FeedPosition,
    items: OrdMap<Arc<str>, Arc<Item>>,
    index: OrdSet<(Handle, Arc<str>)>,
}

/// What Services and slices are found by.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handle {
    Address(IpAddr),
    NodePort(u32),
}

/// Those that can be read; nothing else of the feed's text comes near the kernel.
pub fn parsed<T: std::str::FromStr>(texts: &[String]) -> impl Iterator<Item = T> {
    texts.iter().filter_map(|text| text.parse().ok())
}

fn handles(item: &Item) -> Vec<Handle> {
    match item {
        Item::Service(service) => {
            let addresses = [&service.cluster_ips, &service.external_ips, &service.balanced_ips].into_iter();
            let ports =
                service.ports.iter().filter(|port| port.node_port != 0).map(|port| Handle::NodePort(port.node_port));
            addresses.flat_map(|all| parsed(all)).map(Handle::Address).chain(ports).collect()
        }
        Item::Slice(slice) => {
            slice.endpoints.iter().filter_map(|one| one.address.parse().ok()).map(Handle::Address).collect()
        }
        _ => Vec::new(),
    }
}

fn item_digest(key: &str, item: &Item) -> u64 {
    let mut bytes = key.as_bytes().to_vec();
    item.encode(&mut bytes);
    u64::from_be_bytes(crate::digest(&bytes))
}

/// The Service that the item of this key is, or is a slice of.
pub fn service_of(key: &str) -> Option<&str> {
    key.strip_prefix("service/").or_else(|| Some(key.strip_prefix("slice/")?.rsplit_once('/')?.0))
}

macro_rules! kinds {
    ($($all:ident $($one:ident)?: $prefix:literal => $variant:ident($kind:ty),)*) => {$(
        /// By name, those whose names begin so.
        pub fn $all<'a>(&'a self, begin: &str) -> impl Iterator<Item = (&'a str, &'a $kind)> + use<'a> {
            self.below([$prefix, begin].concat()).filter_map(|(key, item)| match item {
                Item::$variant(item) => Some((&key[$prefix.len()..], item)),
                _ => None,
            })
        }
        kinds!(@one $all $($one)?: $kind);
    )*};
    (@one $all:ident: $kind:ty) => {};
    (@one $all:ident $one:ident: $kind:ty) => {
        pub fn $one(&self, name: &str) -> Option<&$kind> {
            self.$all(name).next().filter(|(found, _)| *found == name).map(|(_, item)| item)
        }
    };
}

impl View {
    kinds! {
        nodes node: "node/" => Node(pb::NodeNetwork),
        services service: "service/" => Service(pb::Service),
        slices: "slice/" => Slice(pb::Slice),
        policies: "policy/" => Policy(pb::Policy),
        peers peer: "pod/" => Pod(pb::PolicyPeer),
        ingresses: "ingress/" => Ingress(pb::Ingress),
        secrets secret: "secret/" => Secret(pb::KeyPair),
    }

    fn below(&self, begin: String) -> impl Iterator<Item = (&str, &Item)> {
        use std::ops::Bound::{Included, Unbounded};
        let from = self.items.range::<_, str>((Included(begin.as_str()), Unbounded));
        from.map(|(key, item)| (&**key, &**item)).take_while(move |(key, _)| key.starts_with(&begin))
    }

    /// Returns the nodes whose names sort after `name`, in order.
    pub fn nodes_after<'a>(&'a self, name: &str) -> impl Iterator<Item = (&'a str, &'a pb::NodeNetwork)> + use<'a> {
        use std::ops::Bound::{Excluded, Unbounded};
        let key = Arc::<str>::from(format!("node/{name}"));
        self.items.range::<_, Arc<str>>((Excluded(key), Unbounded)).map_while(|(key, item)| match &**item {
            Item::Node(node) => Some((key.strip_prefix("node/")?, node)),
            _ => None,
        })
    }

    pub fn cluster(&self) -> Option<&pb::ClusterNetwork> {
        match &**self.items.get("cluster")? {
            Item::Cluster(cluster) => Some(cluster),
            _ => None,
        }
    }

    /// With the name of their Service.
    pub fn found(&self, handle: Handle) -> impl Iterator<Item = (&str, &Item)> {
        let keys = self.index.range((handle, Arc::from(""))..).take_while(move |(known, _)| *known == handle);
        keys.filter_map(|(_, key)| Some((service_of(key)?, &**self.items.get(key)?)))
    }

    /// With the name of their Service.
    pub fn endpoints_at(&self, address: IpAddr) -> impl Iterator<Item = (&str, &pb::Endpoint)> {
        let text = address.to_string();
        self.found(Handle::Address(address)).filter_map(move |(service, item)| match item {
            Item::Slice(slice) => Some((service, slice.endpoints.iter().find(|one| one.address == text)?)),
            _ => None,
        })
    }

    pub fn endpoints<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a pb::Endpoint> + use<'a> {
        self.slices(&format!("{service}/")).flat_map(|(_, slice)| &slice.endpoints)
    }

    /// Where one port of the Service leads, ready or not.
    pub fn targets(&self, service: &str, port: &pb::Port) -> Vec<(SocketAddr, &pb::Endpoint)> {
        let mut targets = Vec::new();
        for (_, slice) in self.slices(&format!("{service}/")) {
            let same =
                slice.ports.iter().find(|one| one.name == port.name && one.protocol == port.protocol && one.port != 0);
            let Some(number) = same.and_then(|same| u16::try_from(same.port).ok()) else { continue };
            targets.extend(
                slice
                    .endpoints
                    .iter()
                    .filter_map(|one| Some((SocketAddr::new(one.address.parse().ok()?, number), one))),
            );
        }
        targets
    }

    /// Indexes the slices of a Service, for callers that need the targets of all its ports.
    pub fn port_index<'a>(&'a self, service: &str) -> PortIndex<'a> {
        let mut index = PortIndex::default();
        for (_, slice) in self.slices(&format!("{service}/")) {
            for port in &slice.ports {
                if let Ok(number @ 1..) = u16::try_from(port.port) {
                    index.0.entry((port.name.as_str(), port.protocol)).or_default().push((number, slice));
                }
            }
        }
        index
    }

    /// The API ports of all masters.
    pub fn masters(&self) -> Vec<SocketAddr> {
        let https = pb::Port { name: "https".into(), ..Default::default() };
        self.targets("default/kubernetes", &https).into_iter().map(|(address, _)| address).collect()
    }

    /// Several nodes may be one machine, as those of `hactl local` are.
    pub fn share_machine(&self, one: &str, other: &str) -> bool {
        let both = self.node(one).zip(self.node(other));
        one == other || both.is_some_and(|(one, other)| !one.address.is_empty() && one.address == other.address)
    }

    pub fn set(&mut self, key: &str, item: Option<Item>) {
        let key = Arc::<str>::from(key);
        for handle in self.items.remove(&key).iter().flat_map(|old| handles(old)) {
            self.index.remove(&(handle, key.clone()));
        }
        if let Some(item) = item {
            self.index.extend(handles(&item).into_iter().map(|handle| (handle, key.clone())));
            self.items.insert(key, Arc::new(item));
        }
    }

    /// Items of a kind that this version does not know are left out.
    pub fn updated(self, update: pb::FeedUpdate) -> Result<Self, prost::DecodeError> {
        let mut view = if update.full { Self::default() } else { self };
        view.position = update.position.unwrap_or_default();
        for entry in update.entries {
            view.set(&entry.key, pb::FeedItem::decode(entry.item)?.item);
        }
        Ok(view)
    }

    /// Without the digest: a later version may know more of the same items, and must be sent them again.
    pub fn to_update(&self) -> pb::FeedUpdate {
        let entries = self.items.iter().map(|(key, item)| pb::FeedEntry {
            key: key.to_string(),
            item: pb::FeedItem { item: Some(Item::clone(item)) }.encode_to_vec().into(),
        });
        pb::FeedUpdate {
            position: Some(pb::FeedPosition { digest: 0, ..self.position }),
            full: true,
            entries: entries.collect(),
        }
    }

    /// Returns the incremental update that turns `old` into this view; `None` when they are equal.
    pub fn update_since(&self, old: &View) -> Option<pb::FeedUpdate> {
        let entries = Vec::from_iter(self.since(old).0.into_iter().map(|key| pb::FeedEntry {
            item: pb::FeedItem { item: self.items.get(&key).map(|item| Item::clone(item)) }.encode_to_vec().into(),
            key: key.to_string(),
        }));
        let changed = !entries.is_empty() || self.position != old.position;
        changed.then_some(pb::FeedUpdate { position: Some(self.position), full: false, entries })
    }

    /// Returns the view with the later position; `other` when both have the same.
    pub fn or_newer(self, other: View) -> View {
        let order = |view: &View| (view.position.epoch, view.position.revision);
        if order(&self) > order(&other) { self } else { other }
    }

    /// Returns a digest of the items whose keys begin with `prefix`. It is equal on all nodes for equal items.
    pub fn digest_below(&self, prefix: &str) -> u64 {
        self.below(prefix.to_owned()).fold(0, |sum, (key, item)| sum ^ item_digest(key, item))
    }

    /// Returns a digest of one Service and its EndpointSlices.
    pub fn service_digest(&self, service: &str) -> u64 {
        let key = format!("service/{service}");
        let own = self.items.get(key.as_str()).map_or(0, |item| item_digest(&key, item));
        own ^ self.digest_below(&format!("slice/{service}/"))
    }

    /// Costs what changed.
    pub fn since(&self, old: &View) -> Changes {
        let keys = old.items.diff(&self.items).map(|change| match change {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key.clone(),
        });
        Changes(keys.collect())
    }
}

/// The slices of one Service by the name and protocol of a port, each with the number of that port.
#[derive(Default)]
pub struct PortIndex<'a>(BTreeMap<(&'a str, i32), Vec<(u16, &'a pb::Slice)>>);

impl<'a> PortIndex<'a> {
    /// Returns at most `limit` targets of a port that are ready or draining.
    pub fn targets(&self, port: &'a pb::Port, limit: usize) -> Vec<(SocketAddr, &'a pb::Endpoint)> {
        let slices = self.0.get(&(port.name.as_str(), port.protocol)).into_iter().flatten();
        let targets = slices.flat_map(|&(number, slice)| {
            let serving = slice.endpoints.iter().filter(|one| one.ready || one.draining);
            serving.filter_map(move |one| Some((SocketAddr::new(one.address.parse().ok()?, number), one)))
        });
        targets.take(limit).collect()
    }
}

/// The keys that differ between two views.
pub struct Changes(Vec<Arc<str>>);

impl Changes {
    /// The names after this prefix.
    pub fn of(&self, prefix: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(move |key| key.strip_prefix(prefix))
    }

    pub fn any(&self, prefix: &str) -> bool {
        self.of(prefix).next().is_some()
    }

    pub fn services(&self) -> BTreeSet<&str> {
        self.0.iter().filter_map(|key| service_of(key)).collect()
    }
}

/// Those that get new connections: the ready ones, and where there is none, those that terminate and still serve.
pub fn usable(mut targets: Vec<(SocketAddr, &pb::Endpoint)>) -> Vec<(SocketAddr, &pb::Endpoint)> {
    let any_ready = targets.iter().any(|(_, endpoint)| endpoint.ready);
    targets.retain(|(_, endpoint)| if any_ready { endpoint.ready } else { endpoint.draining });
    targets
}
