//! The pods behind one port of a Service, and what the edge has learned about each.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::dial::HEDGE_DELAY;
use parking_lot::Mutex;
use routing::{Port, Protocol};
use rpc::pb;

/// How long a pod that did not accept a connection is tried last.
const FAILURE_PENALTY: Duration = Duration::from_secs(5);
/// The longest time for which a connection attempt runs alone.
const MAX_HEDGE_DELAY: Duration = Duration::from_millis(500);

/// A server that may get requests.
pub struct Endpoint {
    /// Its address.
    pub address: SocketAddr,
    /// Name of its pod, if it has one.
    pub pod: String,
    /// Name of its node, if it has one.
    pub node: String,
    /// Whether it is ready. Otherwise it is terminating, but still serves.
    pub is_ready: bool,
    session: OnceLock<String>,
    hedge_delay: Mutex<Duration>,
    failed_at: Mutex<Option<Instant>>,
}

impl Endpoint {
    fn new(port: u16, endpoint: &pb::Endpoint) -> Option<Self> {
        Some(Self {
            address: SocketAddr::new(endpoint.address.parse().ok()?, port),
            pod: endpoint.pod.clone(),
            node: endpoint.node.clone(),
            is_ready: endpoint.ready,
            session: OnceLock::new(),
            hedge_delay: Mutex::new(HEDGE_DELAY),
            failed_at: Mutex::default(),
        })
    }

    /// Returns the value of a session cookie that leads to it. It is the same on every node.
    pub fn session(&self) -> &str {
        self.session.get_or_init(|| {
            let name = format!("{} {}", self.pod, self.address.ip());
            hex::encode(&ring::digest::digest(&ring::digest::SHA256, name.as_bytes()).as_ref()[..16])
        })
    }

    /// Returns how long a connection attempt runs alone. With a fixed delay, distant pods would get no requests.
    pub fn hedge_delay(&self) -> Duration {
        *self.hedge_delay.lock()
    }

    /// Records that a connection opened after `elapsed`. The next attempt gets twice as long.
    pub fn record_connected(&self, elapsed: Duration) {
        *self.hedge_delay.lock() = (2 * elapsed).clamp(HEDGE_DELAY, MAX_HEDGE_DELAY);
    }

    /// Records that another pod was faster. A single lost packet must not take a pod out of rotation.
    pub fn record_passed_over(&self) {
        match self.hedge_delay() {
            MAX_HEDGE_DELAY => self.record_failure(),
            delay => self.record_connected(delay),
        }
    }

    /// Records that it did not accept a connection.
    pub fn record_failure(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    /// Returns whether it should be tried last.
    pub fn has_recently_failed(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < FAILURE_PENALTY)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pod.as_str() {
            "" => write!(f, "{}", self.address),
            pod => write!(f, "pod {pod} at {}", self.address),
        }
    }
}

/// The endpoints of one port.
pub struct Endpoints {
    /// The protocol that the port's `appProtocol` names.
    pub protocol: Protocol,
    port: pb::Port,
    slices: Arc<[Arc<pb::Slice>]>,
    /// They are read from the slices when first needed, because most ports are no backend of a route.
    all: OnceLock<Vec<Arc<Endpoint>>>,
    next: AtomicUsize,
}

impl Endpoints {
    /// Describes `port` of the Service that has `slices`.
    pub fn new(port: pb::Port, slices: Arc<[Arc<pb::Slice>]>) -> Self {
        let name = port.app_protocol.to_ascii_lowercase();
        let tls = matches!(name.as_str(), "https" | "grpcs" | "kubernetes.io/wss");
        let http2 = matches!(name.as_str(), "grpc" | "grpcs" | "kubernetes.io/h2c");
        let next = usize::from(rand::random::<u16>()).into();
        Self { protocol: Protocol { tls, http2 }, port, slices, all: OnceLock::new(), next }
    }

    /// Returns the name of the Service's port.
    pub fn port_name(&self) -> &str {
        &self.port.name
    }

    /// Returns whether `port` refers to this one.
    pub fn has_port(&self, port: &Port) -> bool {
        match port {
            Port::Number(number) => self.port.port == *number,
            Port::Name(name) => self.port.name == *name,
        }
    }

    /// Returns the endpoints that are ready, or terminating but still serving.
    ///
    /// A dual-stack Service lists its pods twice. Every pod and node has IPv4, so IPv6 is used only without it.
    pub fn all(&self) -> &[Arc<Endpoint>] {
        self.all.get_or_init(|| {
            let mut all: Vec<Arc<Endpoint>> = Vec::new();
            for slice in self.slices.iter() {
                let port =
                    slice.ports.iter().find(|one| one.name == self.port.name && one.protocol == self.port.protocol);
                let Some(Ok(port @ 1..)) = port.map(|port| u16::try_from(port.port)) else { continue };
                let serving = slice.endpoints.iter().filter(|endpoint| endpoint.ready || endpoint.draining);
                all.extend(serving.filter_map(|endpoint| Endpoint::new(port, endpoint)).map(Arc::new));
            }
            if all.iter().any(|endpoint| endpoint.address.is_ipv4()) {
                all.retain(|endpoint| endpoint.address.is_ipv4());
            }
            all
        })
    }

    /// Returns the endpoint whose turn it is.
    pub fn next(&self) -> Option<&Arc<Endpoint>> {
        let all = self.all();
        all.get(self.next.fetch_add(1, Ordering::Relaxed).checked_rem(all.len())?)
    }
}

#[test]
fn the_hedge_delay_follows_the_connect_time() {
    let endpoint = Endpoint::new(80, &pb::Endpoint { address: "10.0.0.1".into(), ..Default::default() }).unwrap();
    for (elapsed_ms, expected_ms) in [(125, 250), (200, 400), (1000, 500), (1, 125)] {
        endpoint.record_connected(Duration::from_millis(elapsed_ms));
        assert_eq!(endpoint.hedge_delay(), Duration::from_millis(expected_ms));
    }
}
