//! The open connections of one port, and which of them is closed when a limit is reached.
//!
//! ```text
//! accept ─▶ handshaking ─▶ anonymous ─(valid bearer token)─▶ authenticated ◀─ certificate of a user or node
//!                └──────────────────────────────────────────▶ exempt       ◀─ certificate of an administrator or peer
//! ```
//!
//! A handshake whose ClientHello announces a node continues in a stage of its own, so that the nodes of a failed master
//! displace each other and not users.
//!
//! Rejecting the newest connection would let the earliest clients lock out all others. A full stage instead closes the
//! oldest connection of the client that has the most in it. A client is an IP address before authentication, and a user
//! afterwards. The users at one address, such as a node and its pods, share that address's limit in the same way.
//!
//! **Invariant:** a connection that is not authenticated never causes an authenticated one to be closed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use apiserver::{ConcurrencyLimitError, PermitPool};
use base::limit::{FairMap, Permit};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use crate::server::response_budget::ResponseBudget;

/// Maximum number of connections whose TLS handshake is not complete, of nodes and of other clients each.
const MAX_HANDSHAKING_CONNECTIONS: usize = 4096;
/// Maximum number of connections that have presented neither a certificate nor a valid token.
const MAX_ANONYMOUS_CONNECTIONS: usize = 512;
/// The largest TLS record: its header, 16 KiB of data, and what encryption may add (RFC 5246, section 6.2.3).
const MAX_RECORD_BYTES: usize = 5 + (16 << 10) + 2048;
/// Maximum number of bytes that are read until a TLS handshake is complete. The TLS library also reads the first record
/// of a request that arrives together with the end of the handshake.
const MAX_HANDSHAKE_BYTES: usize = (16 << 10) + MAX_RECORD_BYTES;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionAuthenticationStage {
    Handshaking,
    NodeHandshaking,
    Anonymous,
    Authenticated,
}

impl ConnectionAuthenticationStage {
    fn label(self) -> &'static str {
        match self {
            Self::Handshaking | Self::NodeHandshaking => "handshaking",
            Self::Anonymous => "anonymous",
            Self::Authenticated => "authenticated",
        }
    }
}

/// Tracks the open connections of one port and evicts connections when a limit is reached.
pub struct ConnectionTracker {
    seats: PermitPool,
    max_per_address: AtomicUsize,
    /// One connection table per authentication stage, indexed by `ConnectionAuthenticationStage`.
    stages: Mutex<[StageConnections; 4]>,
}

/// The connections in one authentication stage, grouped by client.
#[derive(Default)]
struct StageConnections {
    max: usize,
    len: usize,
    last_id: u64,
    clients: HashMap<String, ClientConnections>,
    /// Clients in eviction order: the last one has the most connections and, among equals, the oldest connection.
    ranking: BTreeSet<EvictionRank>,
    /// The IDs of the connections, by address and client.
    addresses: HashMap<String, FairMap<String, u64, ()>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    connections: usize,
    oldest: Reverse<u64>,
    client: String,
}

#[derive(Default)]
struct ClientConnections {
    connections: BTreeMap<u64, TrackedConnection>,
    budget: Arc<ResponseBudget>,
}

/// A tracked connection. It owns the connection's slot, so that an eviction frees it at once.
struct TrackedConnection {
    _seat: Permit,
    address: String,
    evicted: CancellationToken,
}

impl StageConnections {
    fn rank(&self, client: &str) -> Option<EvictionRank> {
        let connections = &self.clients.get(client)?.connections;
        let oldest = Reverse(*connections.first_key_value()?.0);
        Some(EvictionRank { connections: connections.len(), oldest, client: client.to_owned() })
    }

    fn update<T>(&mut self, client: &str, change: impl FnOnce(&mut ClientConnections) -> T) -> T {
        if let Some(rank) = self.rank(client) {
            self.len -= rank.connections;
            self.ranking.remove(&rank);
        }
        let outcome = change(self.clients.entry(client.to_owned()).or_default());
        match self.rank(client) {
            Some(rank) => {
                self.len += rank.connections;
                self.ranking.insert(rank);
            }
            None => drop(self.clients.remove(client)),
        }
        outcome
    }

    fn count(&self, client: Option<&str>) -> usize {
        match client {
            Some(client) => self.clients.get(client).map_or(0, |client| client.connections.len()),
            None => self.len,
        }
    }

    fn insert(
        &mut self,
        stage: ConnectionAuthenticationStage,
        client: &str,
        entry: TrackedConnection,
    ) -> (ConnectionTrackerSlot, Arc<ResponseBudget>) {
        if self.len >= self.max {
            self.evict(stage, None);
        }
        self.last_id += 1;
        let id = self.last_id;
        let client = client.to_owned();
        self.addresses.entry(entry.address.clone()).or_default().insert(&client, id, ());
        let budget = self.update(&client, |client| {
            client.connections.insert(id, entry);
            client.budget.clone()
        });
        (ConnectionTrackerSlot::Listed { stage, client, id }, budget)
    }

    fn remove(&mut self, client: &str, id: u64) -> Option<TrackedConnection> {
        let entry = self.update(client, |client| client.connections.remove(&id))?;
        let client = client.to_owned();
        if let Some(clients) = self.addresses.get_mut(&entry.address) {
            clients.remove(&client, &id);
            if clients.is_empty() {
                self.addresses.remove(&entry.address);
            }
        }
        Some(entry)
    }

    /// Returns whether `user` may have one more of the `limit` connections of `address`. If the users there have all
    /// that they may, it closes the oldest connection of the one that has the most.
    fn make_room(&mut self, user: &str, address: &str, limit: usize) -> bool {
        let Some(users) = self.addresses.get(address) else { return true };
        let user = user.to_owned();
        if users.count(&user) >= limit.div_ceil(2) {
            return false;
        }
        if users.len() < max_authenticated(limit) {
            return true;
        }
        let Some((largest, id)) = users.victim(&user) else { return false };
        self.close(ConnectionAuthenticationStage::Authenticated, &largest, id);
        true
    }

    /// Closes the oldest connection of `client`, or of the client that has the most.
    fn evict(&mut self, stage: ConnectionAuthenticationStage, client: Option<&str>) {
        let largest = self.ranking.last().map(|rank| rank.client.as_str());
        let Some(rank) = client.or(largest).and_then(|client| self.rank(client)) else { return };
        self.close(stage, &rank.client, rank.oldest.0);
    }

    fn close(&mut self, stage: ConnectionAuthenticationStage, client: &str, id: u64) {
        if let Some(entry) = self.remove(client, id) {
            entry.evicted.cancel();
            metrics::counter!("hactl_connections_evicted_total", "stage" => stage.label()).increment(1);
        }
    }
}

/// A tenth of a limit stays free for handshakes, without which no administrator, node or new user could connect.
fn max_authenticated(total: usize) -> usize {
    total - total / 10
}

impl ConnectionTracker {
    /// Creates a connection tracker. Each limit is paired with the setting name that labels it in `/metrics`.
    pub fn new(total: (&'static str, usize), per_address: (&'static str, usize)) -> Arc<Self> {
        let limits = [
            MAX_HANDSHAKING_CONNECTIONS,
            MAX_HANDSHAKING_CONNECTIONS,
            MAX_ANONYMOUS_CONNECTIONS,
            max_authenticated(total.1),
        ];
        Arc::new(Self {
            seats: PermitPool::new(total, per_address),
            max_per_address: AtomicUsize::new(per_address.1),
            stages: Mutex::new(limits.map(|max| StageConnections { max, ..StageConnections::default() })),
        })
    }

    /// Changes the limits. It closes the users' connections above the total, so that administrators can still connect.
    pub fn resize(&self, total: usize, per_address: usize) {
        self.seats.resize(total, per_address);
        self.max_per_address.store(per_address, Ordering::Relaxed);

        let stage = ConnectionAuthenticationStage::Authenticated;
        let mut stages = self.stages();
        let table = &mut stages[stage as usize];
        table.max = max_authenticated(total);
        while table.len > table.max {
            table.evict(stage, None);
        }
    }

    /// Registers a new connection, evicting an unauthenticated one if necessary.
    ///
    /// # Errors
    /// Returns the limit that was reached if no unauthenticated connection can be evicted.
    pub fn accept(self: &Arc<Self>, from: IpAddr) -> Result<Arc<OpenConnectionGuard>, ConcurrencyLimitError> {
        let address = objects::ip::client_key(from).to_string();
        let seat = self.seats.try_acquire(&address).or_else(|_| {
            self.evict_unauthenticated(Some(address.as_str()).filter(|address| self.seats.is_key_full(address)));
            self.seats.try_acquire(&address)
        })?;
        let evicted = CancellationToken::new();
        let entry = TrackedConnection { _seat: seat, address: address.clone(), evicted: evicted.clone() };
        let position = self.insert(ConnectionAuthenticationStage::Handshaking, &address, entry);
        let position = Mutex::new(position);
        Ok(Arc::new(OpenConnectionGuard {
            connections: self.clone(),
            address,
            position,
            user: OnceLock::new(),
            evicted,
        }))
    }

    fn evict_unauthenticated(&self, client: Option<&str>) {
        let mut stages = self.stages();
        let count = |stage: ConnectionAuthenticationStage| stages[stage as usize].count(client);
        let mut fullest = ConnectionAuthenticationStage::Anonymous;
        for stage in [ConnectionAuthenticationStage::NodeHandshaking, ConnectionAuthenticationStage::Handshaking] {
            if count(stage) > count(fullest) {
                fullest = stage;
            }
        }
        stages[fullest as usize].evict(fullest, client);
    }

    fn insert(
        &self,
        stage: ConnectionAuthenticationStage,
        client: &str,
        entry: TrackedConnection,
    ) -> ConnectionTrackerSlot {
        self.stages()[stage as usize].insert(stage, client, entry).0
    }

    /// Lists a connection as authenticated. Returns `None` if `user` has its share of the connection's address.
    fn admit(&self, user: &str, entry: TrackedConnection) -> Option<(ConnectionTrackerSlot, Arc<ResponseBudget>)> {
        let stage = ConnectionAuthenticationStage::Authenticated;
        let mut stages = self.stages();
        let table = &mut stages[stage as usize];
        if !table.make_room(user, &entry.address, self.max_per_address.load(Ordering::Relaxed)) {
            return None;
        }
        Some(table.insert(stage, user, entry))
    }

    /// Removes a connection from its stage's table. Returns `None` if it was evicted or is exempt.
    fn remove(&self, position: &ConnectionTrackerSlot) -> Option<TrackedConnection> {
        let ConnectionTrackerSlot::Listed { stage, client, id } = position else { return None };
        self.stages()[*stage as usize].remove(client, *id)
    }

    fn stages(&self) -> MutexGuard<'_, [StageConnections; 4]> {
        self.stages.lock()
    }
}

enum ConnectionTrackerSlot {
    Listed { stage: ConnectionAuthenticationStage, client: String, id: u64 },
    Exempt { _entry: TrackedConnection },
}

/// One open connection. It counts against the limits until it is dropped or evicted.
pub struct OpenConnectionGuard {
    connections: Arc<ConnectionTracker>,
    address: String,
    position: Mutex<ConnectionTrackerSlot>,
    /// The response budget of the connection's user, set on authentication. An exempt connection has no budget.
    user: OnceLock<Option<Arc<ResponseBudget>>>,
    /// Cancelled when the connection must be closed.
    pub evicted: CancellationToken,
}

impl OpenConnectionGuard {
    /// Records that the ClientHello announces a node.
    pub fn set_node_handshaking(&self) {
        self.move_to(ConnectionAuthenticationStage::NodeHandshaking);
    }

    /// Records that the TLS handshake is complete and the client has presented no certificate.
    pub fn set_anonymous(&self) {
        self.move_to(ConnectionAuthenticationStage::Anonymous);
    }

    fn move_to(&self, stage: ConnectionAuthenticationStage) {
        let mut position = self.position();
        if let Some(entry) = self.connections.remove(&position) {
            *position = self.connections.insert(stage, &self.address, entry);
        }
    }

    /// Attributes the connection to its first user. Evicts it if the user has its share of its address's connections.
    pub fn set_user(&self, user: &str) {
        self.user.get_or_init(|| {
            let mut position = self.position();
            let entry = self.connections.remove(&position);
            let Some((listed, budget)) = entry.and_then(|entry| self.connections.admit(user, entry)) else {
                self.evicted.cancel();
                return Some(Arc::default());
            };
            *position = listed;
            Some(budget)
        });
    }

    /// Exempts the connection of an administrator or a peer from eviction and from the response budget.
    pub fn set_exempt(&self) {
        self.user.get_or_init(|| {
            let mut position = self.position();
            if let Some(entry) = self.connections.remove(&position) {
                *position = ConnectionTrackerSlot::Exempt { _entry: entry };
            }
            None
        });
    }

    /// Returns whether a certificate or a valid bearer token has identified the connection's user.
    pub fn is_authenticated(&self) -> bool {
        self.user.get().is_some()
    }

    /// Returns the budget that all connections of this connection's user share.
    pub fn budget(&self) -> Option<&Arc<ResponseBudget>> {
        self.user.get()?.as_ref()
    }

    /// Returns the key by which concurrent calls are limited: the user, or before authentication this connection.
    pub fn caller_key(&self) -> String {
        match &*self.position() {
            ConnectionTrackerSlot::Listed { stage: ConnectionAuthenticationStage::Authenticated, client, .. } => {
                format!("user {client}")
            }
            ConnectionTrackerSlot::Listed { id, .. } => format!("connection {id}"),
            ConnectionTrackerSlot::Exempt { .. } => "exempt".to_owned(),
        }
    }

    fn position(&self) -> MutexGuard<'_, ConnectionTrackerSlot> {
        self.position.lock()
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.connections.remove(&self.position());
    }
}

/// A stream whose reads fail after `MAX_HANDSHAKE_BYTES`, until the TLS handshake is complete.
pub struct HandshakeStream<S> {
    stream: S,
    bytes_left: Option<usize>,
    /// A byte that `closed` has read, and that the next read returns.
    peeked: Option<u8>,
}

impl<S> HandshakeStream<S> {
    /// Wraps a newly accepted stream with the handshake size limit in force.
    pub fn new(stream: S) -> Self {
        Self { stream, bytes_left: Some(MAX_HANDSHAKE_BYTES), peeked: None }
    }

    /// Removes the size limit once the TLS handshake is complete.
    pub fn remove_limit(&mut self) {
        self.bytes_left = None;
    }
}

impl<S: AsyncRead + Unpin> HandshakeStream<S> {
    /// Completes with the reason when the client closes the connection, unless it sends more data first. Cancel safe.
    pub async fn closed(&mut self) -> io::Error {
        let next = self.read_u8().await;
        match next {
            Ok(byte) => self.peeked = Some(byte),
            Err(error) => return error,
        }
        std::future::pending().await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HandshakeStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0
            && let Some(byte) = self.peeked.take()
        {
            buffer.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        if self.bytes_left == Some(0) {
            return Poll::Ready(Err(io::Error::other(format!("the handshake exceeds {MAX_HANDSHAKE_BYTES} bytes"))));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(buffer.filled().len() - before));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HandshakeStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept(connections: &Arc<ConnectionTracker>, host: u8) -> Arc<OpenConnectionGuard> {
        connections.accept(IpAddr::from([10, 0, 0, host])).expect("accepted")
    }

    fn evicted(all: &[Arc<OpenConnectionGuard>]) -> Vec<usize> {
        (0..all.len()).filter(|index| all[*index].evicted.is_cancelled()).collect()
    }

    #[test]
    fn a_new_connection_replaces_the_oldest_unauthenticated_one_of_the_busiest_address() {
        let connections = ConnectionTracker::new(("", 5), ("", 3));
        let mut all = Vec::from([1, 2, 2, 2, 3].map(|host| accept(&connections, host)));
        all[1].set_user("jane");
        all.push(accept(&connections, 2));
        assert_eq!(evicted(&all), [2], "at the limit of an address");
        all.push(accept(&connections, 4));
        assert_eq!(evicted(&all), [2, 3], "at the total limit");
        all.clear();
        assert_eq!(connections.seats.used(), 0);
        assert!(connections.stages().iter().all(|table| table.clients.is_empty() && table.ranking.is_empty()));
    }

    #[test]
    fn reconnecting_nodes_displace_no_handshake_of_a_user() {
        for (total, per_address) in [(10, 10_000), (10_000, 10), (10_000, 10_000)] {
            let connections = ConnectionTracker::new(("", total), ("", per_address));
            let user = accept(&connections, 1);
            let mut nodes = Vec::new();
            for _ in 0..=MAX_HANDSHAKING_CONNECTIONS {
                let node = accept(&connections, 1);
                node.set_node_handshaking();
                nodes.push(node);
            }
            assert!(nodes[0].evicted.is_cancelled(), "{total} {per_address}");
            assert!(!user.evicted.is_cancelled(), "{total} {per_address}");
        }
    }

    #[test]
    fn authenticated_connections_are_not_replaced_by_new_ones() {
        let connections = ConnectionTracker::new(("", 10), ("", 2));
        let all = [1, 1, 2].map(|host| accept(&connections, host));
        all[0].set_user("jane");
        all[1].set_exempt();
        assert!(connections.accept(IpAddr::from([10, 0, 0, 1])).is_err());
        assert!(evicted(&all).is_empty());
    }

    #[test]
    fn a_lower_limit_leaves_room_for_an_administrator() {
        let connections = ConnectionTracker::new(("", 20), ("", 20));
        let all = Vec::from_iter((1..=11).map(|host| accept(&connections, host)));
        all.iter().for_each(|connection| connection.set_user("jane"));
        connections.resize(10, 10);
        accept(&connections, 12).set_exempt();
        assert_eq!(evicted(&all), [0, 1]);
    }

    #[test]
    fn anonymous_connections_are_limited() {
        let connections = ConnectionTracker::new(("", 10_000), ("", 10_000));
        let all =
            Vec::from_iter((0..=MAX_ANONYMOUS_CONNECTIONS).map(|index| accept(&connections, 1 + u8::from(index > 0))));
        all.iter().for_each(|connection| connection.set_anonymous());
        assert_eq!(evicted(&all), [1]);
    }

    #[test]
    fn one_user_fills_neither_an_address_nor_the_port() {
        let connections = ConnectionTracker::new(("", 10), ("", 4));
        let open = |host, user| {
            let connection = accept(&connections, host);
            connection.set_user(user);
            connection
        };
        let mut all = vec![open(1, "node"), open(1, "tenant"), open(1, "tenant"), open(1, "tenant")];
        assert_eq!(evicted(&all), [3]);
        all.extend((2..9).map(|host| open(host, "tenant")));
        all.push(open(9, "other"));
        assert_eq!(evicted(&all), [1, 2, 3]);
    }

    #[test]
    fn any_number_of_greedy_tenants_leaves_room_for_their_node_and_its_other_pods() {
        let connections = ConnectionTracker::new(("", 1000), ("", 100));
        let open = |host: u8, user: &str| {
            let connection = accept(&connections, host);
            connection.set_user(user);
            connection
        };
        let mut modest = vec![open(1, "node"), open(2, "tenant-0")];
        let mut greedy = Vec::new();
        for tenant in 0..20 {
            greedy.extend((0..100).map(|_| open(1, &format!("tenant-{tenant}"))));
            modest.push(open(1, &format!("other-{tenant}")));
        }
        modest.push(open(1, "node"));
        assert!(evicted(&modest).is_empty());
        assert_eq!(connections.seats.used(), 90 + 1);

        drop(modest);
        drop(greedy);
        assert!(connections.stages().iter().all(|table| table.addresses.is_empty()));
    }

    #[tokio::test]
    async fn waiting_for_the_end_of_a_connection_loses_no_data() {
        let mut stream = HandshakeStream::new(b"early".as_slice());
        assert!(futures::FutureExt::now_or_never(stream.closed()).is_none());

        let mut data = String::new();
        stream.read_to_string(&mut data).await.expect("the data");
        assert_eq!(data, "early");
    }

    #[tokio::test]
    async fn a_handshake_has_a_size_limit() {
        let mut stream = HandshakeStream::new(tokio::io::repeat(0));
        stream.read_exact(&mut [0; MAX_HANDSHAKE_BYTES]).await.expect("within the limit");
        assert!(stream.read_u8().await.is_err());
        stream.remove_limit();
        assert!(stream.read_u8().await.is_ok());
    }
}
