//! The cluster DNS server for this node's pods, like CoreDNS. It uses hickory for the wire format.
//!
//! **Invariant:** a query for a cluster name gets an immediate response from the local network state, even if masters
//! and upstream servers are down.

mod forwarder;
mod resolv_conf;
#[cfg(test)]
mod tests;
mod upstream;
mod zone;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable as _;
use rand::seq::SliceRandom as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio_util::codec::LengthDelimitedCodec;

use crate::feed::network_state::NetworkState;
use crate::problems::ProxyProblemReporter;
use crate::reachability::Suspects;
use crate::sockets::{self, Drain, Slots};
use upstream::UpstreamDnsResolver;
use zone::{LookupResult, TTL_S};

/// Maximum size of a UDP DNS message, in bytes. It passes every tunnel without fragmentation.
const MAX_DATAGRAM_BYTES: u16 = 1232;
/// Minimum size of a DNS record, in bytes: a compressed name, the type, the class, the TTL and the length.
const MIN_RECORD_BYTES: usize = 12;
const MAX_FORWARDED_QUERIES: usize = 1000;
const MAX_CONNECTIONS: usize = 512;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a CNAME chain, because ExternalName Services may form a cycle.
const MAX_CNAME_CHAIN: usize = 8;

/// The name server's counts since they were last reported to `hactl run`, which exports them as metrics.
#[derive(Default)]
pub struct DnsCounters {
    /// Number of DNS queries received.
    pub queries: AtomicU64,
    /// Number of pods' queries to which no upstream server responded.
    pub upstream_failures: AtomicU64,
}

/// A DNS response built from the cluster's own records, which may still need an upstream lookup.
struct PendingDnsResponse {
    message: Message,
    /// The name and record type that must still be resolved upstream.
    unresolved: Option<(Name, RecordType)>,
    max_datagram_bytes: u16,
}

impl PendingDnsResponse {
    /// Resolves a DNS query from the network state as far as possible. Returns `None` if `bytes` is not a query.
    fn for_query(view: &NetworkState, suspects: &Suspects, bytes: &[u8]) -> Option<Self> {
        let request = Header::from_bytes(bytes)
            .ok()
            .filter(|header| header.metadata.message_type == MessageType::Query)?
            .metadata;
        let mut response =
            Self { message: Message::response(request.id, request.op_code), unresolved: None, max_datagram_bytes: 512 };
        response.message.metadata = Metadata::response_from_request(&request);
        response.message.metadata.recursion_available = true;
        // Each name can follow a chain of compression pointers through the message, which takes quadratic time. One
        // question always fits into a datagram, so no more than that is read from TCP either.
        let bytes = &bytes[..bytes.len().min(MAX_DATAGRAM_BYTES.into())];
        response.message.metadata.response_code = match Message::from_vec(bytes) {
            Ok(_) if request.op_code != OpCode::Query => ResponseCode::NotImp,
            Ok(question) if question.queries.len() == 1 => response.fill(view, suspects, question),
            _ => ResponseCode::FormErr,
        };
        Some(response)
    }

    fn fill(&mut self, view: &NetworkState, suspects: &Suspects, question: Message) -> ResponseCode {
        if question.edns.is_some() {
            self.max_datagram_bytes = question.max_payload().min(MAX_DATAGRAM_BYTES);
            self.message.edns.insert(Edns::new()).set_max_payload(MAX_DATAGRAM_BYTES);
        }
        self.message.queries = question.queries;
        let query = &self.message.queries[0];
        let mut name = query.name().clone();
        let kind = query.query_type();
        if query.query_class() != DNSClass::IN || matches!(kind, RecordType::AXFR | RecordType::IXFR) {
            return ResponseCode::Refused;
        }
        for _ in 0..MAX_CNAME_CHAIN {
            let (mut records, code) = match zone::find(view, suspects, &name, kind) {
                LookupResult::Records(records) => (records, ResponseCode::NoError),
                LookupResult::NoSuchName => (Vec::new(), ResponseCode::NXDomain),
                LookupResult::OutsideZone => {
                    self.unresolved = Some((name, kind));
                    return ResponseCode::ServFail;
                }
            };
            records.shuffle(&mut rand::rng());
            self.message.metadata.authoritative = true;
            self.message.authorities.extend(records.is_empty().then(zone::soa_record).flatten());
            self.message
                .answers
                .extend(records.iter().map(|data| Record::from_rdata(name.clone(), TTL_S, data.clone())));
            match records.pop() {
                Some(RData::CNAME(alias)) if kind != RecordType::CNAME => name = alias.0,
                _ => return code,
            }
        }
        ResponseCode::ServFail
    }

    async fn complete(&mut self, upstream: &UpstreamDnsResolver) {
        if let Some((name, kind)) = self.unresolved.take() {
            self.message.metadata.response_code = upstream.resolve(name, kind, &mut self.message).await;
        }
    }

    /// Encodes the response for UDP. A truncated response keeps as many records as fit, because some resolvers never
    /// retry over TCP.
    fn into_datagram(mut self) -> Vec<u8> {
        let bytes = self.message.to_vec().unwrap_or_default();
        let limit = usize::from(self.max_datagram_bytes);
        if bytes.len() <= limit {
            return bytes;
        }
        self.message.metadata.truncation = true;
        let answers = std::mem::take(&mut self.message.answers);
        let mut encode = |count: usize| {
            self.message.answers = answers[..count].to_vec();
            self.message.to_vec().unwrap_or_default()
        };
        // Sizes are not proportional to the count, because only the first names are compressed.
        let counts = Vec::from_iter(1..answers.len().min(limit / MIN_RECORD_BYTES));
        let fitting = counts.partition_point(|count| encode(*count).len() <= limit);
        encode(fitting)
    }
}

/// The DNS server of a node.
#[derive(Clone)]
pub struct Server {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The nodes that this node routes around.
    pub suspects: watch::Receiver<Suspects>,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// The query and failure counters.
    pub counters: Arc<DnsCounters>,
    /// The signal to stop, and the work that may finish afterwards.
    pub drain: Drain,
}

impl Server {
    /// Serves DNS until the shutdown. Queries that were already received still get a response.
    pub async fn run(self, udp: UdpSocket, tcp: TcpListener) {
        let upstream = UpstreamDnsResolver::new(self.view.clone(), self.problems.clone(), self.counters.clone());
        let upstream = Arc::new(upstream);

        let streams = sockets::serve(tcp, MAX_CONNECTIONS, |stream| {
            self.drain.connections.track_future(self.clone().serve_tcp(upstream.clone(), stream))
        });
        tokio::join!(self.drain.shutdown.run_until_cancelled(streams), self.serve_udp(&upstream, Arc::new(udp)));
    }

    fn resolve(&self, query: &[u8]) -> Option<PendingDnsResponse> {
        let suspects = self.suspects.borrow().clone();
        PendingDnsResponse::for_query(&self.view.borrow(), &suspects, query)
    }

    /// Serves DNS over UDP. Send errors are ignored, because the client retries.
    async fn serve_udp(&self, upstream: &Arc<UpstreamDnsResolver>, socket: Arc<UdpSocket>) {
        let mut slots = Slots::new(MAX_FORWARDED_QUERIES);
        let mut stopped = std::pin::pin!(self.drain.shutdown.cancelled());
        let mut bytes = [0; MAX_DATAGRAM_BYTES as usize];
        loop {
            let received = tokio::select! {
                biased;
                () = &mut stopped => return,
                received = socket.recv_from(&mut bytes) => received,
            };
            let Ok((length, client)) = received else { continue };
            let Some(mut response) = self.resolve(&bytes[..length]) else {
                continue;
            };
            self.counters.queries.fetch_add(1, Ordering::Relaxed);
            if response.unresolved.is_some()
                && let Some(slot) = slots.acquire(client.ip())
            {
                let upstream = upstream.clone();
                let socket = socket.clone();
                self.drain.spawn("dns-query", async move {
                    // A query that loses its slot gets SERVFAIL.
                    slot.run(Box::pin(response.complete(&upstream))).await;
                    let _ = socket.send_to(&response.into_datagram(), client).await;
                });
            } else {
                let _ = socket.send_to(&response.into_datagram(), client).await;
            }
        }
    }

    async fn serve_tcp(self, upstream: Arc<UpstreamDnsResolver>, stream: TcpStream) -> Option<()> {
        let mut frames = LengthDelimitedCodec::builder().length_field_length(2).new_framed(stream);
        loop {
            let question = tokio::time::timeout(IDLE_TIMEOUT, frames.next()).await.ok()??.ok()?;
            let mut response = self.resolve(&question)?;
            self.counters.queries.fetch_add(1, Ordering::Relaxed);
            response.complete(&upstream).await;
            tokio::time::timeout(IDLE_TIMEOUT, frames.send(bytes::Bytes::from(response.message.to_vec().ok()?)))
                .await
                .ok()?
                .ok()?;
            // The state of a replaced dataplane no longer changes, so the client must reconnect to its successor.
            if self.drain.shutdown.is_cancelled() {
                return Some(());
            }
        }
    }
}
