//! Forwards queries to one list of name servers and caches the responses. CoreDNS' counterparts are `forward` and
//! `cache`.
//!
//! Servers are preferred in their order, as by the node's C library, because an earlier one may know private names that
//! a later one denies. The next server is asked when one fails or is slow. hickory's resolver is not used for this: it
//! gives up on REFUSED, spends its whole timeout on a silent server, and cannot address a link-local one.
//!
//! **Invariant:** equal queries share one lookup, so a forwarding loop cannot multiply them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::task;
use futures::stream::FuturesUnordered;
use futures::{SinkExt as _, StreamExt as _};
use hickory_proto::op::{Edns, Header, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::BinDecodable as _;
use parking_lot::Mutex;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::codec::LengthDelimitedCodec;

use super::MAX_DATAGRAM_BYTES;

/// The resolvers of glibc, musl and Go wait 5 s for the response.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(4500);
/// The next server is asked too when the previous one has not responded for this long.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);
/// A server that has responded to nothing for this long during a lookup is probed, because it may be slow only for that
/// name.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// Until this time after the start, a negative response waits for earlier servers, which may know the name.
const NEGATIVE_DELAY: Duration = Duration::from_secs(3);
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(1500);
/// Some servers exceed the size that the query allows.
const RECEIVE_BUFFER_BYTES: usize = 4096;
const MAX_CACHE_ENTRIES: usize = 10_000;
const MAX_CACHED_BYTES: usize = 2048;
/// Maximum TTL of cached responses, in seconds. Kubernetes configures CoreDNS with the same value.
const MAX_TTL_S: u32 = 30;

struct UpstreamNameServer {
    address: SocketAddr,
    tcp_only: bool,
    /// `Some` while the server counts as silent and is asked last. It holds the time of the next probe.
    probe_at: Mutex<Option<Instant>>,
    last_response: Mutex<Option<Instant>>,
    probing: tokio::sync::Mutex<()>,
}

/// A response in wire format, which is smaller than a parsed one.
struct CachedDnsResponse {
    bytes: Vec<u8>,
    received: Instant,
    ttl: Duration,
}

/// A DNS cache entry. It is empty while the lookup runs, and holds `None` after a failure.
type DnsCacheSlot = OnceCell<Option<CachedDnsResponse>>;

fn is_expired(slot: &DnsCacheSlot) -> bool {
    slot.get().is_some_and(|result| result.as_ref().is_none_or(|cached| cached.received.elapsed() >= cached.ttl))
}

/// Forwards DNS queries to one list of name servers and caches the responses.
pub struct DnsForwarder {
    servers: Vec<Arc<UpstreamNameServer>>,
    cache: Mutex<HashMap<(Name, RecordType), Arc<DnsCacheSlot>>>,
}

impl DnsForwarder {
    /// Creates a forwarder for `servers`, which are in order of preference.
    pub fn new(servers: &[SocketAddr], tcp_only: bool) -> Self {
        let server = |address: &SocketAddr| {
            Arc::new(UpstreamNameServer {
                address: *address,
                tcp_only,
                probe_at: Mutex::default(),
                last_response: Mutex::default(),
                probing: Default::default(),
            })
        };
        Self { servers: servers.iter().map(server).collect(), cache: Mutex::default() }
    }

    /// Returns a response with the code NOERROR or NXDOMAIN, or `None` when no server gave one in time.
    pub async fn lookup(&self, name: Name, kind: RecordType) -> Option<Message> {
        let key = (name.clone(), kind);
        let slot = self.slot(&key);
        let resolve =
            || async move { self.ask_servers(&Query::query(name, kind)).await.and_then(CachedDnsResponse::new) };
        let result = slot.get_or_init(resolve).await;

        // Failures and responses with a TTL of zero do not stay in the cache.
        if is_expired(&slot) {
            let mut cache = self.cache.lock();
            if cache.get(&key).is_some_and(|current| Arc::ptr_eq(current, &slot)) {
                cache.remove(&key);
            }
        }
        result.as_ref()?.message()
    }

    /// Returns the cache entry for `key`. A missing or expired one is replaced with an empty one.
    fn slot(&self, key: &(Name, RecordType)) -> Arc<DnsCacheSlot> {
        let mut cache = self.cache.lock();
        if let Some(slot) = cache.get(key).filter(|slot| !is_expired(slot)) {
            return slot.clone();
        }
        if cache.len() >= MAX_CACHE_ENTRIES {
            // Running lookups stay. Dropping half of the rest at random keeps this scan rare.
            cache.retain(|_, slot| Arc::strong_count(slot) > 1 || (!is_expired(slot) && rand::random::<bool>()));
        }
        let slot = Arc::new(DnsCacheSlot::new());
        cache.insert(key.clone(), slot.clone());
        slot
    }

    /// Asks the servers in order, the silent ones last, and returns the best conclusive response.
    ///
    /// A response with answers wins at once. A negative one waits for earlier servers that are not silent, at most
    /// until [`NEGATIVE_DELAY`] after the start.
    async fn ask_servers(&self, query: &Query) -> Option<Message> {
        let (mut servers, silent): (Vec<&Arc<UpstreamNameServer>>, Vec<_>) =
            self.servers.iter().partition(|server| server.probe_at.lock().is_none());
        if !servers.is_empty() {
            for server in &silent {
                server.probe(query);
            }
        }
        let responsive = servers.len();
        servers.extend(silent);

        let started = Instant::now();
        let mut exchanges = FuturesUnordered::new();
        let mut asked = 0;
        let mut ask_next_at = started;
        // The indexes of the servers whose exchange is running, in ascending order.
        let mut waiting = Vec::<usize>::new();
        // The best response so far, with the index of its server.
        let mut best = None::<(usize, Message)>;
        loop {
            if let Some((index, response)) = &best {
                let awaits_earlier = waiting.first().is_some_and(|first| first < index && *first < responsive);
                if !response.answers.is_empty() || !awaits_earlier {
                    break;
                }
            } else if asked < servers.len() && ask_next_at <= Instant::now() {
                exchanges.push(indexed(asked, servers[asked].exchange_and_probe(query)));
                waiting.push(asked);
                asked += 1;
                ask_next_at = Instant::now() + NEXT_SERVER_DELAY;
            }

            let deadline = started + if best.is_some() { NEGATIVE_DELAY } else { LOOKUP_TIMEOUT };
            tokio::select! {
                finished = timeout_at(deadline, exchanges.next()) => {
                    let Ok(Some((index, result))) = finished else { break };
                    waiting.retain(|other| *other != index);
                    match result {
                        Ok(response) if is_conclusive(&response) => {
                            if !response.answers.is_empty() || best.as_ref().is_none_or(|(other, _)| index < *other) {
                                best = Some((index, response));
                            }
                        }
                        other => {
                            let result = other.map(|response| response.metadata.response_code);
                            tracing::debug!(server = %servers[index].address, ?result, "a name server failed");
                            ask_next_at = Instant::now();
                        }
                    }
                }
                () = sleep_until(ask_next_at), if best.is_none() && asked < servers.len() => {}
            }
        }

        // Demote unresponsive servers: those before the winner, or all that were asked if the lookup failed.
        for index in waiting.into_iter().filter(|index| best.as_ref().is_none_or(|(winner, _)| index < winner)) {
            // Any pod can ask for a name that takes long to resolve. That must not demote the server, because a later
            // one would then deny its private names to all pods.
            if !servers[index].has_responded_since(started) {
                servers[index].probe_at.lock().get_or_insert_with(Instant::now);
                // A server that is merely slow regains its rank at once.
                if best.is_some() {
                    servers[index].probe(&root_query());
                }
            }
        }
        best.map(|(_, response)| response)
    }
}

/// Returns a query to which a working server responds without delay.
fn root_query() -> Query {
    Query::query(Name::root(), RecordType::NS)
}

async fn indexed<T>(index: usize, work: impl Future<Output = T>) -> (usize, T) {
    (index, work.await)
}

/// Returns false for errors, and for the referral of a server that does not recurse. glibc then asks the next server
/// too.
fn is_conclusive(response: &Message) -> bool {
    let metadata = &response.metadata;
    match metadata.response_code {
        ResponseCode::NXDomain => true,
        ResponseCode::NoError => {
            let has_soa = response.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
            !response.answers.is_empty() || metadata.authoritative || metadata.recursion_available || has_soa
        }
        _ => false,
    }
}

impl CachedDnsResponse {
    fn new(mut response: Message) -> Option<Self> {
        response.additionals.clear();
        response.authorities.retain(|record| record.record_type() == RecordType::SOA);
        for record in response.answers.iter_mut().chain(&mut response.authorities) {
            record.ttl = record.ttl.min(MAX_TTL_S);
            if let hickory_proto::rr::RData::SOA(soa) = &record.data {
                record.ttl = record.ttl.min(soa.minimum);
            }
        }
        let bytes =
            response.to_vec().inspect_err(|error| tracing::debug!(%error, "failed to encode a response")).ok()?;

        // A negative response without an SOA record is not cached (RFC 2308, section 5).
        let ttl = response.answers.iter().chain(&response.authorities).map(|record| record.ttl).min();
        let ttl = ttl.filter(|_| bytes.len() <= MAX_CACHED_BYTES).unwrap_or(0);
        Some(Self { bytes, received: Instant::now(), ttl: Duration::from_secs(ttl.into()) })
    }

    /// Returns the response with the TTLs that remain.
    fn message(&self) -> Option<Message> {
        let mut response = Message::from_vec(&self.bytes).ok()?;
        let age_s = u32::try_from(self.received.elapsed().as_secs()).unwrap_or(u32::MAX);
        for record in response.answers.iter_mut().chain(&mut response.authorities) {
            record.ttl = record.ttl.saturating_sub(age_s);
        }
        Some(response)
    }
}

impl UpstreamNameServer {
    /// Sends a silent server a copy of the query in the background, one at a time. A response restores its rank.
    fn probe(self: &Arc<Self>, query: &Query) {
        let mut probe_at = self.probe_at.lock();
        if probe_at.is_some_and(|at| at <= Instant::now()) {
            *probe_at = Some(Instant::now() + LOOKUP_TIMEOUT);
            let server = self.clone();
            let query = query.clone();
            task::spawn("dns-server-probe", async move {
                timeout(LOOKUP_TIMEOUT, server.exchange_and_probe(&query)).await.is_ok()
            });
        }
    }

    fn has_responded_since(&self, time: Instant) -> bool {
        self.last_response.lock().is_some_and(|last| last >= time)
    }

    /// Like [`Self::exchange`], but finds out after [`PROBE_DELAY`] whether the server responds to anything.
    async fn exchange_and_probe(&self, query: &Query) -> io::Result<Message> {
        let started = Instant::now();
        let probe = async {
            sleep_until(started + PROBE_DELAY).await;
            // One probe at a time, so that the lookups on a silent server do not need twice as many sockets.
            let _turn = self.probing.lock().await;
            if !self.has_responded_since(started)
                && let Err(error) = Box::pin(self.exchange(&root_query())).await
            {
                tracing::debug!(server = %self.address, %error, "failed to probe a name server");
            }
        };

        let mut exchange = std::pin::pin!(self.exchange(query));
        tokio::select! {
            response = &mut exchange => response,
            () = probe => exchange.await,
        }
    }

    /// Returns the server's complete response. The caller limits the time.
    async fn exchange(&self, query: &Query) -> io::Result<Message> {
        let mut request = Message::query();
        request.metadata.id = rand::random();
        request.metadata.recursion_desired = true;
        request.add_query(query.clone());
        request.edns.insert(Edns::new()).set_max_payload(MAX_DATAGRAM_BYTES);

        let mut response = self.send(&request).await?;
        // The server does not know EDNS (RFC 6891, section 7).
        if matches!(response.metadata.response_code, ResponseCode::FormErr | ResponseCode::NotImp) {
            request.edns = None;
            response = self.send(&request).await?;
        }

        *self.last_response.lock() = Some(Instant::now());
        *self.probe_at.lock() = None;
        Ok(response)
    }

    /// Sends the request over UDP, or over TCP if `tcp_only` is set or the UDP response is truncated.
    async fn send(&self, request: &Message) -> io::Result<Message> {
        let bytes = request.to_vec().map_err(io::Error::other)?;
        if !self.tcp_only
            && let Some(response) = self.send_udp(request, &bytes).await?
        {
            return Ok(response);
        }

        let stream = TcpStream::connect(self.address).await?;
        let mut frames = LengthDelimitedCodec::builder().length_field_length(2).new_framed(stream);
        frames.send(bytes::Bytes::from(bytes)).await?;
        let frame = frames.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        let response = Message::from_vec(&frame).map_err(io::Error::other)?;
        if responds_to(request, &response) { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// Returns `None` when the response is truncated. Each query has its own random port, against spoofing.
    async fn send_udp(&self, request: &Message, bytes: &[u8]) -> io::Result<Option<Message>> {
        let any =
            if self.address.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
        socket.connect(self.address).await?;

        let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
        loop {
            socket.send(bytes).await?;
            let retransmit_at = Instant::now() + RETRANSMIT_INTERVAL;
            while let Ok(length) = timeout_at(retransmit_at, socket.recv(&mut buffer)).await {
                let datagram = &buffer[..length?];
                // A truncated response may end within a record, so only its header can be trusted to parse.
                let header =
                    Header::from_bytes(datagram).ok().filter(|header| header.metadata.id == request.metadata.id);
                if header.is_some_and(|header| header.metadata.truncation || datagram.len() == RECEIVE_BUFFER_BYTES) {
                    return Ok(None);
                }
                if let Some(response) = Message::from_vec(datagram).ok().filter(|reply| responds_to(request, reply)) {
                    return Ok(Some(response));
                }
            }
        }
    }
}

/// Returns true if `response` matches `request`. An error response may omit the question section.
fn responds_to(request: &Message, response: &Message) -> bool {
    response.metadata.id == request.metadata.id
        && response.metadata.message_type == MessageType::Response
        && (response.queries == request.queries || (response.queries.is_empty() && !is_conclusive(response)))
}
