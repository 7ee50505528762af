//! Resolves the names of authentication servers outside the cluster, through the cluster's DNS server.
//!
//! **Invariant:** it returns only public addresses. A node reaches private ones that its pods cannot, such as its own
//! services and a cloud's metadata. The addresses that were checked are those that the edge connects to.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::net::UdpSocket;

use crate::table::Table;

const CACHE_TTL: Duration = Duration::from_secs(30);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response to a query without EDNS, in bytes.
const MAX_RESPONSE_BYTES: usize = 512;
/// Azure's metadata services have this public address.
const AZURE_PLATFORM: [u8; 4] = [168, 63, 129, 16];

/// Where a name leads.
#[derive(Clone, Debug, PartialEq)]
pub enum Location {
    /// To a node, a load balancer or a pod of this cluster.
    Cluster,
    /// To a Gateway of this cluster. An Ingress for the same name may belong to anybody.
    Gateway,
    /// To these public addresses. It is empty if all are private.
    Outside(Vec<IpAddr>),
}

/// A resolver with a cache. The names come from routes, not from clients, which limits their number.
pub struct Resolver {
    server: SocketAddr,
    cache: Mutex<HashMap<String, (Location, Instant)>>,
}

impl Resolver {
    /// Creates a resolver that queries `server`.
    pub fn new(server: SocketAddr) -> Self {
        Self { server, cache: Mutex::default() }
    }

    /// Resolves `host`, which may be an address.
    pub async fn resolve(&self, host: &str, table: &Table) -> io::Result<Location> {
        if let Some((location, _)) = self.cache.lock().get(host) {
            return Ok(location.clone());
        }

        let mut addresses = match host.parse() {
            Ok(address) => vec![address],
            Err(_) => tokio::time::timeout(QUERY_TIMEOUT, self.lookup(host, table.settings.has_ipv6)).await??,
        };
        let is_gateway = addresses.iter().any(|address| table.gateways.has_address(*address));
        let is_cluster = addresses.iter().any(|address| table.is_cluster_address(*address));
        addresses.retain(|address| is_public(*address, table));

        let location = if is_gateway {
            Location::Gateway
        } else if is_cluster {
            Location::Cluster
        } else {
            Location::Outside(addresses)
        };
        self.cache.lock().insert(host.into(), (location.clone(), Instant::now()));
        Ok(location)
    }

    /// Returns the IPv4 addresses of `host`, or else its IPv6 addresses if the cluster `has_ipv6`.
    async fn lookup(&self, host: &str, has_ipv6: bool) -> io::Result<Vec<IpAddr>> {
        match self.query(host, RecordType::A).await {
            Err(_) if has_ipv6 => self.query(host, RecordType::AAAA).await,
            result => result,
        }
    }

    async fn query(&self, host: &str, kind: RecordType) -> io::Result<Vec<IpAddr>> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(Name::from_ascii(format!("{host}.")).map_err(io::Error::other)?, kind));

        let socket = UdpSocket::bind((self.server.ip(), 0)).await?;
        socket.connect(self.server).await?;
        socket.send(&query.to_vec().map_err(io::Error::other)?).await?;
        let mut bytes = Vec::with_capacity(MAX_RESPONSE_BYTES);
        socket.recv_buf(&mut bytes).await?;

        let response = Message::from_vec(&bytes).map_err(io::Error::other)?;
        let addresses = Vec::from_iter(response.answers.iter().filter_map(|record| record.data.ip_addr()));
        if response.metadata.id != query.metadata.id || addresses.is_empty() {
            return Err(io::Error::other(format!("it has no address ({})", response.metadata.response_code)));
        }
        Ok(addresses)
    }

    /// Forgets old results.
    pub fn expire(&self) {
        self.cache.lock().retain(|_, (_, at)| at.elapsed() < CACHE_TTL);
    }
}

fn is_public(address: IpAddr, table: &Table) -> bool {
    match address {
        IpAddr::V4(address) => {
            let is_special =
                matches!(address.octets(), [0 | 224.., ..] | [100, 64..128, ..] | [192, 0, 0, _] | AZURE_PLATFORM);
            !(is_special || address.is_private() || address.is_loopback() || address.is_link_local())
        }
        IpAddr::V6(address) => {
            // Mapped and NAT64 addresses are outside 2000::/3. Teredo, 6to4 and ISATAP embed IPv4 addresses within it.
            let segments = address.segments();
            let is_global = matches!(segments, [0x2000..0x4000, ..]);
            let is_special = matches!(segments, [0x2001, 0..0x200, ..] | [0x2002, ..] | [.., 0 | 0x200, 0x5efe, _, _]);
            table.settings.has_ipv6 && is_global && !is_special && !table.is_on_node_link(address)
        }
    }
}

#[tokio::test]
async fn an_ipv6_address_is_public_only_outside_the_cluster_and_without_an_embedded_ipv4_address() {
    use prost::Message as _;
    use rpc::pb::{self, feed_item::Item};

    let cluster = pb::ClusterNetwork { secondary_pods: "2001:db8:1::/56".into(), ..Default::default() };
    let node = pb::NodeNetwork { secondary_address: "2001:db8:2::1".into(), ..Default::default() };
    let encode = |item: Item| bytes::Bytes::from(pb::FeedItem { item: Some(item) }.encode_to_vec());
    let items =
        [("cluster".to_owned(), encode(Item::Cluster(cluster))), ("node/a".to_owned(), encode(Item::Node(node)))];
    let table = crate::table::Builder::new(Default::default(), None).apply(items.into()).unwrap();

    let resolver = Resolver::new("127.0.0.1:1".parse().unwrap());
    for address in ["2001:db8:1::7", "2001:db8:2::1"] {
        assert_eq!(resolver.resolve(address, &table).await.unwrap(), Location::Cluster, "{address}");
    }
    let local = ["::", "::1", "fe80::1", "fd00:ec2::254", "ff02::1", "2001:db8:2::2"];
    let embedding = ["::ffff:127.0.0.1", "64:ff9b::a9fe:a9fe", "2002:a00:1::1", "2001::1", "2001:db8::5efe:a00:1"];
    for address in local.into_iter().chain(embedding) {
        assert_eq!(resolver.resolve(address, &table).await.unwrap(), Location::Outside(Vec::new()), "{address}");
    }

    let outside = "2001:db8:3::1".parse().unwrap();
    assert!(is_public(outside, &table));
    assert!(!is_public(outside, &Table::default()), "pods without IPv6 cannot reach it");
}

#[tokio::test]
async fn only_the_public_addresses_of_a_name_are_returned() {
    use hickory_proto::rr::{RData, Record};

    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::new(server.local_addr().unwrap());
    tokio::spawn(async move {
        let mut bytes = Vec::with_capacity(MAX_RESPONSE_BYTES);
        let (_, client) = server.recv_buf_from(&mut bytes).await.unwrap();
        let mut message = Message::from_vec(&bytes).unwrap();
        for address in
            ["127.0.0.1", "0.0.0.0", "169.254.169.254", "172.17.0.2", "100.100.100.200", "::1", "203.0.113.9"]
        {
            message.add_answer(Record::from_rdata(Name::root(), 1, RData::from(address.parse::<IpAddr>().unwrap())));
        }
        server.send_to(&message.to_vec().unwrap(), client).await.unwrap();
    });
    assert_eq!(
        resolver.resolve("auth.example", &Table::default()).await.unwrap(),
        Location::Outside(vec![[203, 0, 113, 9].into()])
    );
}
