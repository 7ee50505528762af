//! This node's copy of the cluster's network state, built from the items of the network feed
//! (`proto/hactl/v1/network.proto` lists their keys). Pure.
//!
//! A Service is named `NAMESPACE/NAME` throughout this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use objects::ip::IpFamily;
use prost::Message as _;
use rpc::pb::{self, feed_item::Item};
use rpc::resume::{BucketDigests, bucket_of};

use crate::digest::digest;

/// A snapshot of the cluster's Services, EndpointSlices, NetworkPolicies, Ingresses and nodes, as received from the
/// network feed. Cloning is O(1).
#[derive(Clone, Default)]
pub struct NetworkState {
    /// The position in the network feed that this state reflects.
    pub position: pb::FeedPosition,
    /// The digests of the items as the masters have sent them, by which the feed resumes.
    buckets: BucketDigests,
    items: OrdMap<Arc<str>, Arc<Item>>,
    index: OrdSet<(ServiceIndexKey, Arc<str>)>,
}

/// A key of the index that finds Services and EndpointSlices by address, node port or node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceIndexKey {
    /// An IP address of a Service or of an endpoint.
    Address(IpAddr),
    /// A node port or a published port of a Service.
    NodePort(u32),
    /// The Services of the Gateways that share the ports of the Ingresses.
    IngressPorts,
    /// A hash of the name of an endpoint's node.
    Node(u64),
}

impl ServiceIndexKey {
    /// Returns the key of the EndpointSlices that have an endpoint on the node `name`.
    pub fn for_node(name: &str) -> Self {
        Self::Node(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }
}

/// Parses each string and skips the invalid ones, so that unparsed text from the feed never reaches the kernel.
pub fn parse_valid<T: std::str::FromStr>(texts: &[String]) -> impl Iterator<Item = T> {
    texts.iter().filter_map(|text| text.parse().ok())
}

/// Returns a node's pod CIDR in one family.
pub fn node_subnet(node: &pb::NodeNetwork, family: IpFamily) -> Option<IpNet> {
    let subnets = [&node.subnet, &node.secondary_subnet].into_iter().filter_map(|text| text.parse::<IpNet>().ok());
    subnets.map(|subnet| subnet.trunc()).find(|subnet| IpFamily::of(subnet.addr()) == family)
}

/// Returns the address of a node's machine in one family.
pub fn node_address(node: &pb::NodeNetwork, family: IpFamily) -> Option<IpAddr> {
    [&node.address, &node.secondary_address].into_iter().find_map(|text| parse_in_family(text, family))
}

/// Parses an address. Returns `None` if it is invalid or of the other family.
pub fn parse_in_family(text: &str, family: IpFamily) -> Option<IpAddr> {
    text.parse::<IpAddr>().ok().filter(|address| IpFamily::of(*address) == family)
}

fn index_keys(item: &Item) -> Vec<ServiceIndexKey> {
    match item {
        Item::Service(service) => {
            let addresses = [&service.cluster_ips, &service.external_ips, &service.balanced_ips].into_iter();
            let allocated = service.ports.iter().map(|port| port.node_port).filter(|port| *port != 0);
            let published = service.ports.iter().filter(|port| port.is_published).map(|port| port.port);
            let ports = allocated.chain(published).map(ServiceIndexKey::NodePort);
            let shared = service.shares_ingress_ports.then_some(ServiceIndexKey::IngressPorts);
            addresses
                .flat_map(|all| parse_valid(all))
                .map(ServiceIndexKey::Address)
                .chain(ports)
                .chain(shared)
                .collect()
        }
        Item::Slice(slice) => {
            let addresses = slice.endpoints.iter().filter_map(|one| one.address.parse().ok());
            let nodes = slice.endpoints.iter().map(|one| ServiceIndexKey::for_node(&one.node));
            addresses.map(ServiceIndexKey::Address).chain(nodes).collect()
        }
        _ => Vec::new(),
    }
}

fn item_digest(key: &str, item: &Item) -> u64 {
    let mut bytes = key.as_bytes().to_vec();
    item.encode(&mut bytes);
    u64::from_be_bytes(digest(&bytes))
}

/// Returns the name of the Service to which the feed key of a Service or EndpointSlice belongs.
pub fn service_of(key: &str) -> Option<&str> {
    key.strip_prefix("service/").or_else(|| Some(key.strip_prefix("slice/")?.rsplit_once('/')?.0))
}

macro_rules! kinds {
    ($($all:ident $($one:ident)?: $prefix:literal => $variant:ident($kind:ty),)*) => {$(
        /// Returns the items of this kind whose names start with `begin`, sorted by name.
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
        /// Returns the item of this kind that has exactly this name.
        pub fn $one(&self, name: &str) -> Option<&$kind> {
            self.$all(name).next().filter(|(found, _)| *found == name).map(|(_, item)| item)
        }
    };
}

impl NetworkState {
    kinds! {
        nodes node: "node/" => Node(pb::NodeNetwork),
        services service: "service/" => Service(pb::Service),
        slices: "slice/" => Slice(pb::Slice),
        policies: "policy/" => Policy(pb::Policy),
        peers peer: "pod/" => Pod(pb::PolicyPeer),
        ingresses: "ingress/" => Ingress(pb::RoutingModel),
        gateways gateway: "gateway/" => Gateway(pb::RoutingModel),
    }

    /// Returns the item with this feed key.
    pub fn item(&self, key: &str) -> Option<&Item> {
        self.items.get(key).map(|item| &**item)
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

    /// Returns the cluster-wide network settings, once the feed has delivered them.
    pub fn cluster(&self) -> Option<&pb::ClusterNetwork> {
        match &**self.items.get("cluster")? {
            Item::Cluster(cluster) => Some(cluster),
            _ => None,
        }
    }

    /// Returns the Services and EndpointSlices that match an index key, each with the name of its Service.
    pub fn lookup(&self, index_key: ServiceIndexKey) -> impl Iterator<Item = (&str, &Item)> {
        let keys = self.index.range((index_key, Arc::from(""))..).take_while(move |(known, _)| *known == index_key);
        keys.filter_map(|(_, key)| Some((service_of(key)?, &**self.items.get(key)?)))
    }

    /// Returns the Services that have a floating address of the Service `name`, including itself, once per address.
    pub fn sharers<'a>(&'a self, name: &str) -> impl Iterator<Item = (&'a str, &'a pb::Service)> + use<'a> {
        let floating = self.service(name).map_or(&[][..], |service| &service.floating_ips);
        let items = parse_valid(floating).flat_map(|address| self.lookup(ServiceIndexKey::Address(address)));
        items.filter_map(move |(name, item)| match item {
            Item::Service(service) if service.floating_ips.iter().any(|one| floating.contains(one)) => {
                Some((name, service))
            }
            _ => None,
        })
    }

    /// Returns the endpoints that have this IP address, each with the name of its Service.
    pub fn endpoints_at(&self, address: IpAddr) -> impl Iterator<Item = (&str, &pb::Endpoint)> {
        let text = address.to_string();
        self.lookup(ServiceIndexKey::Address(address)).filter_map(move |(service, item)| match item {
            Item::Slice(slice) => {
                let canonical = slice.endpoints.iter().find(|one| one.address == text);
                // An IPv6 address has other spellings, which are rare and slower to compare.
                let other = || slice.endpoints.iter().find(|one| one.address.parse::<IpAddr>() == Ok(address));
                Some((service, canonical.or_else(other)?))
            }
            _ => None,
        })
    }

    /// Returns all endpoints of a Service, ready or not.
    pub fn endpoints<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a pb::Endpoint> + use<'a> {
        self.slices(&format!("{service}/")).flat_map(|(_, slice)| &slice.endpoints)
    }

    /// Returns the target address and endpoint of every backend of one Service port, ready or not.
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

    /// Returns the API server addresses of all masters.
    pub fn masters(&self) -> Vec<SocketAddr> {
        let https = pb::Port { name: "https".into(), ..Default::default() };
        self.targets("default/kubernetes", &https).into_iter().map(|(address, _)| address).collect()
    }

    /// Returns those of [`Self::masters`] that are not ready.
    pub fn unready_masters(&self) -> BTreeSet<SocketAddr> {
        let https = pb::Port { name: "https".into(), ..Default::default() };
        let targets = self.targets("default/kubernetes", &https).into_iter();
        targets.filter(|(_, endpoint)| !endpoint.ready).map(|(address, _)| address).collect()
    }

    /// Returns true if two nodes run on the same machine, as those of `hactl local` do.
    pub fn share_machine(&self, one: &str, other: &str) -> bool {
        let both = self.node(one).zip(self.node(other));
        one == other || both.is_some_and(|(one, other)| !one.address.is_empty() && one.address == other.address)
    }

    /// Inserts, replaces or (with `None`) removes the item with this feed key.
    pub fn set(&mut self, key: &str, item: Option<Item>) {
        let key = Arc::<str>::from(key);
        for index_key in self.items.remove(&key).iter().flat_map(|old| index_keys(old)) {
            self.index.remove(&(index_key, key.clone()));
        }
        if let Some(item) = item {
            self.index.extend(index_keys(&item).into_iter().map(|index_key| (index_key, key.clone())));
            self.items.insert(key, Arc::new(item));
        }
    }

    /// Returns this state with a feed update applied. Items of a kind that this version does not know are skipped.
    pub fn updated(self, update: pb::FeedUpdate) -> Result<Self, prost::DecodeError> {
        let mut view = if update.full { Self::default() } else { self };
        view.position = update.position.unwrap_or_default();
        view.buckets.apply(&update.buckets);
        if update.replaces_buckets {
            view.clear_buckets(&update.buckets);
        }
        for entry in update.entries {
            view.set(&entry.key, pb::FeedItem::decode(entry.item)?.item);
        }
        Ok(view)
    }

    fn clear_buckets(&mut self, buckets: &[pb::BucketDigest]) {
        let buckets = BTreeSet::from_iter(buckets.iter().map(|bucket| bucket.index));
        let keys = Vec::from_iter(self.items.keys().filter(|key| buckets.contains(&bucket_of(key))).cloned());
        for key in keys {
            self.set(&key, None);
        }
    }

    /// Returns the first report to a master, which tells it what this state already has.
    pub fn resume_report(&self) -> pb::ProxyReport {
        pb::ProxyReport { resume: Some(self.position), bucket_digests: self.buckets.to_vec(), ..Default::default() }
    }

    /// Encodes this state as a full feed update. The digest is omitted, because a later version may know more fields
    /// and must receive the items again.
    pub fn to_update(&self) -> pb::FeedUpdate {
        let entries = self.items.iter().map(|(key, item)| pb::FeedEntry {
            key: key.to_string(),
            item: pb::FeedItem { item: Some(Item::clone(item)) }.encode_to_vec().into(),
        });
        pb::FeedUpdate {
            position: Some(pb::FeedPosition { digest: 0, ..self.position }),
            full: true,
            entries: entries.collect(),
            ..Default::default()
        }
    }

    /// Returns the incremental update that turns `old` into this view; `None` when they are equal.
    pub fn update_since(&self, old: &NetworkState) -> Option<pb::FeedUpdate> {
        let entries = Vec::from_iter(self.changes_since(old).0.into_iter().map(|key| pb::FeedEntry {
            item: pb::FeedItem { item: self.items.get(&key).map(|item| Item::clone(item)) }.encode_to_vec().into(),
            key: key.to_string(),
        }));
        let changed = !entries.is_empty() || self.position != old.position;
        changed.then_some(pb::FeedUpdate { position: Some(self.position), entries, ..Default::default() })
    }

    /// Returns the view with the later position; `other` when both have the same.
    pub fn or_newer(self, other: NetworkState) -> NetworkState {
        let order = |view: &NetworkState| (view.position.epoch, view.position.revision);
        if order(&self) > order(&other) { self } else { other }
    }

    /// Returns a digest of the items whose keys begin with `prefix`. It is equal on all nodes for equal items.
    pub fn digest_below(&self, prefix: &str) -> u64 {
        self.below(prefix.to_owned()).fold(0, |sum, (key, item)| sum ^ item_digest(key, item))
    }

    /// Returns a digest of the item with this feed key, or 0 if there is none.
    pub fn digest_of(&self, key: &str) -> u64 {
        self.item(key).map_or(0, |item| item_digest(key, item))
    }

    /// Returns a digest of one Service and its EndpointSlices.
    pub fn service_digest(&self, service: &str) -> u64 {
        self.digest_of(&format!("service/{service}")) ^ self.digest_below(&format!("slice/{service}/"))
    }

    /// Returns the keys that differ from `old`, in time proportional to their number.
    pub fn changes_since(&self, old: &NetworkState) -> ChangedKeys {
        let keys = old.items.diff(&self.items).map(|change| match change {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key.clone(),
        });
        ChangedKeys(keys.collect())
    }
}

/// The slices of one Service by the name and protocol of a port, each with the number of that port.
#[derive(Default)]
pub struct PortIndex<'a>(BTreeMap<(&'a str, i32), Vec<(u16, &'a pb::Slice)>>);

impl<'a> PortIndex<'a> {
    /// Keeps the slices of one family, so that the others do not count towards a limit.
    pub fn in_family(mut self, family: IpFamily) -> Self {
        let is_in_family = |endpoint: &pb::Endpoint| parse_in_family(&endpoint.address, family).is_some();
        for slices in self.0.values_mut() {
            slices.retain(|(_, slice)| slice.endpoints.first().is_some_and(is_in_family));
        }
        self
    }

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

/// The feed keys that differ between two network states.
pub struct ChangedKeys(Vec<Arc<str>>);

impl ChangedKeys {
    /// Returns the changed keys that start with `prefix`, without the prefix.
    pub fn with_prefix(&self, prefix: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(move |key| key.strip_prefix(prefix))
    }

    /// Returns true if any changed key starts with `prefix`.
    pub fn any(&self, prefix: &str) -> bool {
        self.with_prefix(prefix).next().is_some()
    }

    /// Returns the names of the Services that changed or whose EndpointSlices changed.
    pub fn services(&self) -> BTreeSet<&str> {
        self.0.iter().filter_map(|key| service_of(key)).collect()
    }
}

/// Returns the targets that get new connections: the ready ones or, if there are none, those that are terminating but
/// still serving.
pub fn usable_targets(mut targets: Vec<(SocketAddr, &pb::Endpoint)>) -> Vec<(SocketAddr, &pb::Endpoint)> {
    let any_ready = targets.iter().any(|(_, endpoint)| endpoint.ready);
    targets.retain(|(_, endpoint)| if any_ready { endpoint.ready } else { endpoint.draining });
    targets
}
