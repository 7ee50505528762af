//! Shares the edge's memory between clients and between namespaces. Amounts are estimates in bytes.
//!
//! A client that holds little is admitted while anything is free. All others compete for three quarters of the
//! capacity, and none of them gets more than it leaves free.
//!
//! **Invariant:** heavy clients, however many, cannot take the last quarter, nor one namespace the last fifth.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The charge for a client's connection.
pub const CONNECTION_BYTES: usize = 48 << 10;
/// The charge for a request with its connection to a pod, in addition to its headers.
pub const REQUEST_BYTES: usize = 32 << 10;
/// The memory of a header in addition to its name and value, in bytes.
pub const HEADER_OVERHEAD_BYTES: usize = 128;
/// The charge for a body that fills its buffers.
pub const TRANSFER_BYTES: usize = 160 << 10;
/// The further charge for an HTTP/2 connection to a pod, which may fill its window.
pub const POD_WINDOW_BYTES: usize = 64 << 10;
/// A client that holds more than this is heavy. It is enough for a browser that loads a page.
const LIGHT_BYTES: usize = 4 << 20;
/// Maximum number of TLS handshakes of one client that are signed before other tasks get their turn.
const MAX_HANDSHAKES: usize = 8;

/// What one client or namespace holds.
pub struct Account {
    used: AtomicUsize,
    /// Limits its share of the workers' time for TLS handshakes.
    pub handshakes: Semaphore,
    /// Gives it one place in the queue for slow computations, such as password hashes.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    /// The time until which its regular expressions have used up their share of the processor.
    pub matching_until: Mutex<Instant>,
}

impl Account {
    /// Returns how much it holds beyond what a light client may.
    pub fn excess(&self) -> usize {
        self.used.load(Relaxed).saturating_sub(LIGHT_BYTES)
    }
}

impl Default for Account {
    fn default() -> Self {
        Self {
            used: 0.into(),
            handshakes: Semaphore::new(MAX_HANDSHAKES),
            turn: Arc::default(),
            matching_until: Mutex::new(Instant::now()),
        }
    }
}

/// The accounts that are in use.
pub struct Accounts<K, V = Account>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for Accounts<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Default> Accounts<K, V> {
    /// Returns the account of `key`, and opens it if necessary.
    pub fn get(&self, key: K) -> Arc<V> {
        let mut accounts = self.0.lock();
        if let Some(account) = accounts.get(&key).and_then(Weak::upgrade) {
            return account;
        }

        if accounts.len() == accounts.capacity() {
            accounts.retain(|_, account| account.strong_count() > 0);
            let count = accounts.len();
            accounts.reserve(count);
        }
        let account = Arc::default();
        accounts.insert(key, Arc::downgrade(&account));
        account
    }
}

/// Returns the address that identifies a client. One IPv6 client can use a whole /64.
pub fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

/// The memory for connections and requests.
pub struct Budget {
    /// The total amount.
    pub capacity: usize,
    used: AtomicUsize,
    clients: Accounts<IpAddr>,
}

impl Budget {
    /// Creates an unused budget.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, used: 0.into(), clients: Accounts::default() }
    }

    /// Returns the amount that all permits hold.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    fn heavy_capacity(&self) -> usize {
        self.capacity / 4 * 3
    }

    /// Returns the amount that should be taken back to keep the last quarter free.
    pub fn excess(&self) -> usize {
        self.used().saturating_sub(self.heavy_capacity())
    }

    /// Returns the account of the client at `address`.
    pub fn client(&self, address: IpAddr) -> Arc<Account> {
        self.clients.get(client_key(address))
    }

    /// Charges new work to `client`. Returns `None` if it has its share.
    pub fn acquire(self: &Arc<Self>, client: Arc<Account>, bytes: usize) -> Option<Permit> {
        if client.excess() > self.heavy_capacity().saturating_sub(self.used()) {
            return None;
        }
        let mut permit = Permit { budget: self.clone(), client, namespace: None, bytes: 0 };
        permit.grow(bytes).then_some(permit)
    }
}

/// A part of the [`Budget`], which is released on drop.
pub struct Permit {
    budget: Arc<Budget>,
    /// The client that holds it.
    pub client: Arc<Account>,
    namespace: Option<Arc<Account>>,
    bytes: usize,
}

impl Permit {
    /// Returns the amount that it holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an empty permit of the same client.
    pub fn sibling(&self) -> Self {
        Self { budget: self.budget.clone(), client: self.client.clone(), namespace: None, bytes: 0 }
    }

    /// Adds to the permit. Returns false if the amount is not available.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let limit = if self.client.excess() > 0 { self.budget.heavy_capacity() } else { self.budget.capacity };
        if self.budget.used() + bytes > limit {
            return false;
        }
        self.bytes += bytes;
        for total in self.totals() {
            total.fetch_add(bytes, Relaxed);
        }
        true
    }

    /// Releases a part of the permit.
    pub fn shrink(&mut self, bytes: usize) {
        self.bytes -= bytes;
        for total in self.totals() {
            total.fetch_sub(bytes, Relaxed);
        }
    }

    /// Charges the permit to `namespace` too. Returns false if that has its share.
    pub fn assign(&mut self, namespace: &Arc<Account>) -> bool {
        if namespace.used.load(Relaxed) > 4 * self.budget.capacity.saturating_sub(self.budget.used()) {
            return false;
        }
        namespace.used.fetch_add(self.bytes, Relaxed);
        self.namespace = Some(namespace.clone());
        true
    }

    fn totals(&self) -> impl Iterator<Item = &AtomicUsize> {
        [&self.budget.used, &self.client.used].into_iter().chain(self.namespace.as_ref().map(|account| &account.used))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(budget: &Arc<Budget>, client: u32, namespace: &Arc<Account>) -> Option<Permit> {
        let mut permit = budget.acquire(budget.client(client.to_be_bytes().into()), REQUEST_BYTES)?;
        permit.assign(namespace).then_some(permit)
    }

    #[test]
    fn greedy_clients_leave_room_for_a_visitor_of_the_same_namespace() {
        let budget = Arc::new(Budget::new(1 << 30));
        let namespace = Arc::default();
        let mut held = Vec::new();
        for client in 0..16 {
            held.extend(std::iter::from_fn(|| request(&budget, client, &namespace)));
            assert!(request(&budget, 99, &namespace).is_some(), "beside {client} greedy clients");
        }
        drop(held);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_hung_application_with_many_clients_leaves_room_for_other_namespaces() {
        let budget = Arc::new(Budget::new(64 << 20));
        let [hung, other] = <[Arc<Account>; 2]>::default();
        let _held = Vec::from_iter((0..).map_while(|client| request(&budget, client, &hung)));
        assert!(request(&budget, 0, &other).is_some());
    }
}
