//! The state of one worker thread, and what all workers share. A connection and its requests stay on one thread.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::runtime::Handle;

use crate::budget::{Accounts, Budget, CONNECTION_BYTES, Permit, TRANSFER_BYTES};
use crate::counter::Counter;
use crate::filters;
use crate::table::Table;
use crate::telemetry::Telemetry;
use crate::time_slice::TimeSlice;
use crate::upstream::{self, Pool};
use crate::watchdog::Watchdog;

/// Timeouts count sweeps, so that a pause of this process is not blamed on a client.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What all workers share.
pub struct Shared {
    /// The current routes.
    pub table: ArcSwap<Table>,
    /// The memory for clients.
    pub budget: Arc<Budget>,
    /// The state of the filters.
    pub filters: filters::State,
    /// The client for backends.
    pub upstream: upstream::Client,
    /// Collects the next report.
    pub telemetry: Arc<Telemetry>,
    /// The thread for the TLS handshakes of sites with slow keys.
    pub slow_handshakes: Handle,
    /// Whether connections must close after their current requests.
    pub is_draining: AtomicBool,
}

impl Shared {
    /// Creates the state with a budget of `capacity` bytes. `dns` is the node's name server, and pods are contacted
    /// from its `gateways`. Blocks to read the machine's root certificates.
    pub fn new(capacity: usize, dns: SocketAddr, gateways: Vec<IpAddr>, slow_handshakes: Handle) -> io::Result<Self> {
        let telemetry = Arc::new(Telemetry::default());
        Ok(Self {
            table: ArcSwap::default(),
            budget: Arc::new(Budget::new(capacity)),
            filters: filters::State::new(dns),
            upstream: upstream::Client::new(gateways, telemetry.clone())?,
            telemetry,
            slow_handshakes,
            is_draining: false.into(),
        })
    }

    /// Charges a connection to the client at `address`. Returns `None` if it must be closed.
    pub fn admit_connection(&self, address: IpAddr) -> Option<Permit> {
        let permit = self.budget.acquire(self.budget.client(address), CONNECTION_BYTES);
        if permit.is_none() {
            self.telemetry.overloaded(address);
        }
        permit
    }

    /// Removes the filters' expired state, forever.
    pub async fn expire(self: Arc<Self>) {
        loop {
            tokio::time::sleep(10 * SWEEP_INTERVAL).await;
            self.filters.expire();
        }
    }
}

/// The state of one thread.
pub struct Worker {
    /// What all workers share.
    pub shared: Arc<Shared>,
    /// The thread's runtime.
    pub runtime: Handle,
    /// Its idle connections to pods.
    pub pool: Arc<Pool>,
    /// Its counts since the last report.
    pub counter: Arc<Counter>,
    /// Its clients' connections.
    pub watchdog: Watchdog,
    /// The time that each of its clients has used.
    pub slices: Accounts<IpAddr, TimeSlice>,
    /// The number of workers.
    count: usize,
}

impl Worker {
    /// Creates one of `count` workers.
    pub fn new(shared: Arc<Shared>, runtime: Handle, count: usize) -> Self {
        let pool = Arc::new(Pool::new(shared.budget.capacity / 4 / TRANSFER_BYTES / count));
        let counter = Arc::new(Counter::new(shared.telemetry.clone()));
        Self { shared, runtime, pool, counter, watchdog: Watchdog::default(), slices: Accounts::default(), count }
    }

    /// Sweeps forever.
    pub async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.sweep();
        }
    }

    /// Counts one second, ends what has timed out, and frees memory if it is short.
    pub fn sweep(&self) {
        self.pool.expire();
        self.watchdog.sweep(self.shared.is_draining.load(Ordering::Relaxed));
        self.watchdog.shed(self.shared.budget.excess().div_ceil(self.count));
    }
}
