//! A client for the masters' API port that connects to any master and fails over to the next.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use base::dial::{ATTEMPT_DELAY, first_success_with_retries};
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use rustls::ClientConfig;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::channel::{GrpcChannelConfig, PING_INTERVAL};
use crate::tls::ReloadableTlsConfig;
use crate::transport::{ByteStreamTransport, CONNECT_TIMEOUT, TcpTransport};

/// A connection to a master is closed when a ping gets no response within this time.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The head start of the other masters over one that has just failed, which would otherwise win again if it is the
/// nearest.
const AVOIDED_DELAY: Duration = Duration::from_secs(2);

/// The error when no master accepts a connection. Holds one message for each master.
#[derive(Debug, thiserror::Error)]
#[error("no master can be reached: {}", .0.join("; "))]
pub struct MastersUnreachable(pub Vec<String>);

/// Connects to any of the cluster's masters, with failover. It is cheap to clone; clones share the address list and the
/// current master.
#[derive(Clone)]
pub struct FailoverClient {
    transport: Arc<dyn ByteStreamTransport>,
    tls: ReloadableTlsConfig<ClientConfig>,
    addresses: Arc<ArcSwap<Vec<String>>>,
    next: Arc<AtomicUsize>,
    /// Whether the master before `next` has just failed, and is therefore tried last.
    avoids_last: Arc<AtomicBool>,
    /// The number of places by which the order of the other masters is rotated in the next failover.
    failover_rotation: Arc<AtomicUsize>,
    ping_interval: Duration,
    keep_alive: Duration,
}

impl FailoverClient {
    /// Creates a client over TCP. `addresses` are the `host:port` of API ports, and `tls` comes from
    /// [`crate::tls::api_client`].
    pub fn new(addresses: Vec<String>, tls: Arc<ClientConfig>) -> Self {
        Self::with_transport(Arc::new(TcpTransport), addresses, tls)
    }

    /// Creates a client that uses `transport` instead of TCP.
    pub fn with_transport(
        transport: Arc<dyn ByteStreamTransport>,
        addresses: Vec<String>,
        tls: Arc<ClientConfig>,
    ) -> Self {
        let addresses = Arc::new(ArcSwap::from_pointee(addresses));
        Self {
            transport,
            tls: tls.into(),
            addresses,
            next: Arc::default(),
            avoids_last: Arc::default(),
            failover_rotation: Arc::default(),
            ping_interval: PING_INTERVAL,
            keep_alive: KEEP_ALIVE,
        }
    }

    /// Returns a client that shares the address list but chooses its own current master at random. Its connections are
    /// closed when a ping gets no response within `keep_alive`.
    pub fn independent(&self, keep_alive: Duration) -> Self {
        let next = Arc::new(AtomicUsize::new(rand::random::<u8>().into()));
        Self { next, avoids_last: Arc::default(), failover_rotation: Arc::default(), keep_alive, ..self.clone() }
    }

    /// Returns a clone whose connections are pinged only after `ping_interval` without data.
    pub fn with_ping_interval(&self, ping_interval: Duration) -> Self {
        Self { ping_interval, ..self.clone() }
    }

    /// Returns an independent client that accepts any server. Its responses are fit only for diagnosis, and its
    /// requests must hold no secret.
    pub fn unverified(&self) -> Self {
        let tls = crate::tls::without_verification(&self.tls.load());
        Self { tls: tls.into(), ..self.independent(self.keep_alive) }
    }

    /// Replaces the TLS configuration for future connections.
    pub fn set_tls(&self, tls: Arc<ClientConfig>) {
        self.tls.replace(tls);
    }

    /// Returns the known API addresses of the masters, as `host:port`.
    pub fn addresses(&self) -> Arc<Vec<String>> {
        self.addresses.load_full()
    }

    /// Replaces the masters' addresses with the list that a master has reported. An empty list is ignored.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        if !addresses.is_empty() {
            // Keep the current master current. Otherwise a failover could lead back to it.
            let old = self.addresses();
            let current = old.get(self.next.load(Ordering::Relaxed) % old.len().max(1));
            if let Some(position) = addresses.iter().position(|address| Some(address) == current) {
                self.next.store(position, Ordering::Relaxed);
            }
            self.addresses.store(Arc::new(addresses));
        }
    }

    /// Makes the next connection start with another master, because the current one accepts connections but does not
    /// work.
    pub fn fail_over(&self) {
        self.next.fetch_add(1, Ordering::Relaxed);
        self.avoids_last.store(true, Ordering::Relaxed);
    }

    /// Makes the next failover start with a random one of the other masters, instead of the next one in the list.
    pub fn randomize_next_failover(&self) {
        self.failover_rotation.store(rand::random::<u16>().into(), Ordering::Relaxed);
    }

    /// Returns whether `address` is a known master that accepts a connection before [`Self::connect`] tries another.
    pub async fn is_reachable(&self, address: &str) -> bool {
        let is_known = self.addresses().iter().any(|known| known == address);
        is_known && matches!(tokio::time::timeout(ATTEMPT_DELAY, self.connect_to(address)).await, Ok(Ok(_)))
    }

    /// Makes the next connection start with the master at `address`, if it is known.
    pub fn prefer(&self, address: &str) {
        if let Some(position) = self.addresses().iter().position(|known| known == address) {
            self.next.store(position, Ordering::Relaxed);
            self.avoids_last.store(false, Ordering::Relaxed);
        }
    }

    /// Connects to the first master that accepts, starting with the one that last worked, and returns its address and
    /// channel. The attempts overlap; see [`base::dial`].
    ///
    /// # Errors
    /// Fails if no master accepts. The error lists the failure of each.
    pub fn connect(&self) -> BoxFuture<'_, Result<(String, Channel), MastersUnreachable>> {
        // The box keeps each calling crate from compiling the future again.
        Box::pin(self.connect_to_any())
    }

    async fn connect_to_any(&self) -> Result<(String, Channel), MastersUnreachable> {
        let addresses = self.addresses();
        if addresses.is_empty() {
            return Err(MastersUnreachable(vec!["no address is known".to_owned()]));
        }
        let position = self.next.load(Ordering::Relaxed);
        let count = addresses.len();
        let avoided = self.avoids_last.load(Ordering::Relaxed).then_some(count - 1);
        let delay = move |index: usize| if Some(index) == avoided { AVOIDED_DELAY } else { ATTEMPT_DELAY };
        let addresses: &[String] = &addresses;
        let rotation = avoided.map_or(0, |_| self.failover_rotation.swap(0, Ordering::Relaxed));
        let rotated = move |index: usize| if index < count - 1 { (index + rotation) % (count - 1) } else { index };
        let attempt = move |index: usize| self.connect_to(&addresses[(position + rotated(index)) % count]);
        match first_success_with_retries(count, attempt, delay).await {
            Ok((index, channel)) => {
                let index = rotated(index);
                // Remember this master, unless another call has failed over meanwhile.
                if self.next.compare_exchange(position, position + index, Ordering::Relaxed, Ordering::Relaxed).is_ok()
                {
                    self.avoids_last.store(false, Ordering::Relaxed);
                }
                Ok((addresses[(position + index) % count].clone(), channel))
            }
            Err(errors) => Err(MastersUnreachable(errors.iter().map(ToString::to_string).collect())),
        }
    }

    /// Connects to one given master.
    ///
    /// # Errors
    /// Fails if the connection or the TLS handshake fails. The error names the address.
    pub async fn connect_to(&self, address: &str) -> std::io::Result<Channel> {
        let target = GrpcChannelConfig {
            transport: self.transport.clone(),
            tls: self.tls.clone(),
            address: address.to_owned(),
            name: crate::tls::API_NAME.to_owned(),
            connect_timeout: CONNECT_TIMEOUT,
            ping_interval: self.ping_interval,
            keep_alive: self.keep_alive,
            bulk: false,
            cancel: CancellationToken::new(),
        };
        target.connect().await.map_err(|error| match crate::clock::is_validity_error(&error.to_string()) {
            true => std::io::Error::other(format!("{error}: the clock of that master or of this machine is wrong")),
            false => error,
        })
    }
}

/// The failure of a [`post`] request to produce a complete response.
#[derive(Debug, thiserror::Error)]
pub enum HttpPostError {
    /// The path is not a valid URI, so nothing was sent.
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    /// The connection failed before the response began. The request may have taken effect.
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
    /// The connection failed while the body of the response was received.
    #[error("{}", .0.message())]
    Body(#[from] tonic::Status),
}

/// Posts JSON to the Kubernetes API over a master's gRPC channel, which shares the port. Returns the status code and
/// the body.
///
/// # Errors
/// Fails if the connection breaks before the response is complete.
pub async fn post(channel: Channel, path: &str, json: Vec<u8>) -> Result<(http::StatusCode, Bytes), HttpPostError> {
    let body = tonic::body::Body::new(Full::new(Bytes::from(json)));
    let request = http::Request::post(path).header(http::header::CONTENT_TYPE, "application/json").body(body);
    let response = channel.oneshot(request?).await?;
    let (head, body) = response.into_parts();
    let body = body.collect().await?;
    Ok((head.status, body.to_bytes()))
}
