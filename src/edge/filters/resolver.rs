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
            Err(_) => tokio::time::timeout(QUERY_TIMEOUT, self.query(host)).await??,
        };
        let is_gateway = addresses.iter().any(|address| table.gateways.has_address(*address));
        let is_cluster = addresses.iter().any(|address| table.is_cluster_address(*address));
        addresses.retain(|address| is_public(*address));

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

    async fn query(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(Name::from_ascii(format!("{host}.")).map_err(io::Error::other)?, RecordType::A));

        let socket = UdpSocket::bind((self.server.ip(), 0)).await?;
        socket.connect(self.server).await?;
        socket.send(&query.to_vec().map_err(io::Error::other)?).await?;
        let mut bytes = Vec::with_capacity(MAX_RESPONSE_BYTES);
        socket.recv_buf(&mut bytes).await?;

        let response = Message::from_vec(&bytes).map_err(io::Error::other)?;
        if response.metadata.id != query.metadata.id || response.answers.is_empty() {
            return Err(io::Error::other(format!("it has no address ({})", response.metadata.response_code)));
        }
        Ok(response.answers.iter().filter_map(|record| record.data.ip_addr()).collect())
    }

    /// Forgets old results.
    pub fn expire(&self) {
        self.cache.lock().retain(|_, (_, at)| at.elapsed() < CACHE_TTL);
    }
}

fn is_public(address: IpAddr) -> bool {
    // Pods have no IPv6.
    let IpAddr::V4(address) = address else { return false };
    let is_special = matches!(address.octets(), [0 | 224.., ..] | [100, 64..128, ..] | [192, 0, 0, _] | AZURE_PLATFORM);
    !(is_special || address.is_private() || address.is_loopback() || address.is_link_local())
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
