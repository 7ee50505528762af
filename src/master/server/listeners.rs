//! The listener for the API port and the peer port: accepts connections, terminates TLS, identifies the client and
//! routes to gRPC or HTTP by content type.
//!
//! ```text
//! accept ─▶ connection slot       ─▶ ClientHello ─▶ handshake permit      ─▶ requests ─▶ idle: closed
//!           (total, per address)     (timeout)      (total, per address)     (header timeout)
//! ```
//!
//! Clients are unknown before the handshake, so the earlier steps are limited per IP address. A handshake permit covers
//! only the server's work, not waiting for the client, so a client that stops halfway blocks nobody. Nodes have
//! permits of their own, so that no user waits behind the nodes of a failed master.
//!
//! At a limit, unauthenticated connections are evicted in favour of new ones (see the `connections` module).
//!
//! Handshakes and connections that announce bulk traffic run on a separate runtime if the port has one
//! (`ListenerRequestHandlers::bulk`).
//!
//! **Invariant:** every request carries the verified [`AuthenticatedCertIdentity`] of its connection, which is attached
//! before any handler runs.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use apiserver::{AuditBackend, Current, TokenAuthenticatedCallback};
use axum::body::Body;
use control::auth::authorizer::{CREDENTIAL_ID_KEY, UserIdentity};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rpc::AuthenticatedCertIdentity;
use rpc::pki::inspect;
use rpc::tls::{CertificateAuthenticator, ReloadableTlsConfig};
use rpc::transport::{BoxedConnection, ByteStreamTransport, TransportListener};
use rustls::ServerConfig;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use crate::Error;
use crate::config::ListenerConnectionLimits;
use crate::server::audit_layer;
use crate::server::connections::{ConnectionTracker, HandshakeStream, OpenConnectionGuard};
use crate::server::limits::{ConnectionIdleTracker, TlsHandshakeLimiter};
use crate::server::slow_clients::{SlowClientDetector, WriteTimeoutStream};

/// HTTP/2 keep-alive interval and timeout. A half-open connection is detected within twice this time.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Maximum number of unsent bytes that one HTTP/2 stream buffers for a client that does not read.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// HTTP/2 receive window of a whole connection from a node, peer or administrator, in bytes. A node carries all its log
/// and exec streams on one connection, so the window is large enough that unread streams do not block the others.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// HTTP/2 receive window of a whole connection from any client other than a node, peer or administrator, in bytes.
const USER_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// A younger connection is not shed yet, so that its first request gets a response that says why.
const MIN_AGE_TO_SHED: Duration = Duration::from_secs(1);
/// An anonymous HTTP/2 connection is closed after this many requests, and is sent GOAWAY after half of them. Kubernetes
/// does so after the first one (`UnauthenticatedHTTP2DOSMitigation`).
pub const MAX_ANONYMOUS_REQUESTS: usize = 64;
/// This many requests for the console's files count as one anonymous request. A browser may ask for all of them at
/// once, and their responses hold no memory.
const CONSOLE_FILES_PER_REQUEST: usize = 3;
/// Maximum total size of one request's headers, in bytes.
const MAX_HEADER_BYTES: u32 = 64 * 1024;
/// Time that in-flight requests have to complete at shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time that a client whose access was revoked has to read the reason before its connection is closed.
const REVOCATION_DRAIN_TIMEOUT: Duration = Duration::from_millis(250);
/// Time that in-flight requests have to complete after their connection's client certificate has expired.
const EXPIRY_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a connection stays open after the CA of its client certificate is dropped. The command that finishes
/// the rotation may itself run over such a connection.
pub const DISTRUST_DELAY: Duration = Duration::from_secs(15);
/// Maximum lifetime of a connection on which a node may only renew its expired certificate or learn that its access was
/// revoked.
const RESTRICTED_CONNECTION_TTL: Duration = Duration::from_secs(30);
/// Maximum time for which a slow client holds a handshake permit. The server's part of the handshake is done by then.
const MAX_HANDSHAKE_PERMIT_TIME: Duration = Duration::from_millis(100);
/// Delay after `accept` fails, which most likely means that no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The reason why a valid certificate no longer gives access. Retrying with the same certificate does not help.
#[derive(Debug, thiserror::Error)]
pub enum ClientCertificateRejection {
    /// The node certificate was issued for another cluster.
    #[error("node {node} belongs to cluster {theirs}, this is {ours}")]
    OtherCluster { node: String, theirs: String, ours: String },
    /// A Node with the same name but another UID exists.
    #[error("node {node} is another machine now; join again under another --node-name")]
    NodeReplaced { node: String, removed_in_epoch: Option<u64> },
    /// The Node was deleted.
    #[error("node {node} was deleted; run `hactl cluster leave` there, which keeps volume data, then join again")]
    NodeDeleted { node: String, removed_in_epoch: Option<u64> },
    /// The master was removed from the membership.
    #[error("member {member} was removed from this cluster")]
    MemberRemoved { member: u64 },
    /// This master does not know the Node, but may be behind. Unlike the other reasons, this one is temporary.
    #[error("this master has no leader, and cannot confirm that node {node} exists")]
    Unconfirmed { node: String },
}

impl ClientCertificateRejection {
    /// Returns the rejection as the status of a gRPC call.
    fn to_revocation(&self) -> tonic::Status {
        let removal = match self {
            Self::NodeReplaced { removed_in_epoch, .. } | Self::NodeDeleted { removed_in_epoch, .. } => {
                *removed_in_epoch
            }
            Self::OtherCluster { .. } | Self::MemberRemoved { .. } | Self::Unconfirmed { .. } => None,
        };
        rpc::revocation::with_removal(rpc::revocation::revoked(self.to_string()), removal)
    }

    /// Returns the HTTP status code of the rejection, and its `StatusReason`.
    pub(crate) fn status(&self) -> (http::StatusCode, &'static str) {
        match self {
            Self::Unconfirmed { .. } => (http::StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable"),
            _ => (http::StatusCode::UNAUTHORIZED, "Unauthorized"),
        }
    }
}

/// Checks whether a client identity may use the port, and returns the reason if not.
pub type IdentityCheckFn =
    Arc<dyn Fn(&AuthenticatedCertIdentity) -> Result<(), ClientCertificateRejection> + Send + Sync>;
/// Returns a future that yields the reason when a client's access is revoked. Returns `None` if the client already has
/// no access; each of its requests then gets the reason.
pub type RevocationWatchFn =
    Arc<dyn Fn(&AuthenticatedCertIdentity) -> Option<BoxFuture<'static, String>> + Send + Sync>;

/// The gRPC and HTTP routers and the access checks of one port.
#[derive(Clone)]
pub struct ListenerRequestHandlers {
    /// Router for requests with a gRPC content type.
    pub grpc: axum::Router,
    /// Router for all requests other than gRPC. `None` on the peer port.
    pub http: Option<axum::Router>,
    /// Checks that a node certificate still belongs to an existing Node.
    pub check_identity: IdentityCheckFn,
    /// The audit log for the requests that `check_identity` rejects, which reach no router.
    pub audit: Current<Option<Arc<dyn AuditBackend>>>,
    /// Signals that a client's access was revoked, which closes its connections.
    pub watch_revocation: RevocationWatchFn,
    /// When this becomes true, watches end and the open connections close after their other requests. Later connections
    /// are served, for health, metrics and the status. `None` on the peer port.
    pub is_shedding: Option<watch::Receiver<bool>>,
    /// The runtime for TLS handshakes, which anyone can cause, and for connections that announce bulk traffic. The
    /// port's own runtime only delivers their readiness events. With `None`, everything runs on the port's runtime.
    pub bulk: Option<Handle>,
}

/// A bound TCP port with its TLS configuration and connection limits.
pub struct TlsListener {
    listener: Box<dyn TransportListener>,
    tls: ReloadableTlsConfig<ServerConfig>,
    identifier: CertificateAuthenticator,
    limits: Current<ListenerConnectionLimits>,
    profile: PortProfile,
}

/// The fixed properties in which the API port and the peer port differ.
#[derive(Clone, Copy)]
pub struct PortProfile {
    /// Name of the port in error messages: `API` or `peer`.
    pub name: &'static str,
    /// The flag that sets the port's listen address, for error messages.
    pub setting: &'static str,
    /// Whether the port's limits come from settings and are exported as metrics.
    exports_limits: bool,
    /// Whether a connection is closed when its client certificate expires.
    closes_on_certificate_expiry: bool,
    /// HTTP/2 receive window of one stream, in bytes.
    stream_window_bytes: u32,
    /// The TCP keepalive interval, for a port that serves HTTP/1.1 and upgraded connections, which have no HTTP/2
    /// pings. A vanished client is noticed after about three intervals.
    tcp_keepalive: Option<Duration>,
}

impl PortProfile {
    /// Returns the setting name that labels a limit in `/metrics`, or an empty string if this port exports no limits.
    fn metric_label(self, setting: &'static str) -> &'static str {
        if self.exports_limits { setting } else { "" }
    }

    /// Returns how long a connection may stay open, or `None` for no limit. `ends` is the certificate's expiry in Unix
    /// seconds.
    fn connection_lifetime(
        self,
        identity: &AuthenticatedCertIdentity,
        ends: Option<i64>,
        now: i64,
    ) -> Option<Duration> {
        if matches!(identity, AuthenticatedCertIdentity::ExpiredNode { .. }) {
            return Some(RESTRICTED_CONNECTION_TTL);
        }
        let remaining = ends.filter(|_| self.closes_on_certificate_expiry)? - now;
        Some(Duration::from_secs(u64::try_from(remaining).unwrap_or(0)))
    }
}

/// The profile of the API port, which serves users and nodes.
pub const API: PortProfile = PortProfile {
    name: "API",
    setting: "--listen-api",
    exports_limits: true,
    closes_on_certificate_expiry: true,
    stream_window_bytes: 256 << 10,
    tcp_keepalive: Some(Duration::from_secs(30)),
};
/// The profile of the peer port. Certificate expiry closes no connection there, because membership is checked on every
/// call and the connections are always in use.
pub const PEER: PortProfile = PortProfile {
    name: "peer",
    setting: "--listen-peer",
    exports_limits: false,
    closes_on_certificate_expiry: false,
    stream_window_bytes: 1 << 20,
    tcp_keepalive: None,
};

impl TlsListener {
    /// Starts listening on `address`.
    ///
    /// # Errors
    /// Fails if the address is in use or does not belong to this machine. The error names the flag to change.
    pub async fn bind(
        transport: &Arc<dyn ByteStreamTransport>,
        profile: PortProfile,
        address: &str,
        tls: ReloadableTlsConfig<ServerConfig>,
        identifier: CertificateAuthenticator,
        limits: Current<ListenerConnectionLimits>,
    ) -> Result<Self, Error> {
        let listener = transport.listen(address).await.map_err(|source| Error::Port {
            what: profile.name,
            setting: profile.setting,
            address: address.to_owned(),
            source,
        })?;
        Ok(Self { listener, tls, identifier, limits, profile })
    }

    /// Returns the local address of the listener.
    ///
    /// # Errors
    /// Fails if the operating system cannot report it.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_address()
    }

    /// Serves connections until `shutdown`, then briefly drains in-flight requests.
    pub async fn serve(self, handlers: ListenerRequestHandlers, shutdown: CancellationToken) {
        let limits = (self.limits)();
        let registry = ConnectionTracker::new(
            (self.profile.metric_label("api-connections"), limits.connections),
            (self.profile.metric_label("api-connections-per-address"), limits.connections_per_address),
        );
        let limiters = HandshakeLimiters {
            nodes: TlsHandshakeLimiter::new(self.profile.metric_label("api-node-handshakes"), limits.handshakes),
            others: TlsHandshakeLimiter::new(self.profile.metric_label("api-handshakes"), limits.handshakes),
        };
        let connections = TaskTracker::new();
        let draining = CancellationToken::new();
        let drain_guard = draining.clone().drop_guard();
        loop {
            let accepted = tokio::select! {
                () = shutdown.cancelled() => break,
                accepted = self.listener.accept(self.profile.tcp_keepalive) => accepted,
            };
            let (stream, from) = match accepted {
                Ok((stream, from)) => (stream, from.ip().to_canonical()),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let limits = (self.limits)();
            registry.resize(limits.connections, limits.connections_per_address);
            let registration = match registry.accept(from) {
                Ok(registration) => registration,
                Err(full) => {
                    tracing::debug!(%from, setting = full.0, "rejecting connection: limit reached");
                    continue;
                }
            };
            let tls = self.tls.load();
            let identifier = self.identifier.clone();
            let limiters = limiters.clone();
            let handlers = handlers.clone();
            let draining = draining.clone();
            let profile = self.profile;
            connections.spawn(async move {
                let handshake = tls_handshake(stream, from, tls, limiters, registration.clone());
                let handshake = tokio::time::timeout(limits.handshake_timeout, handshake);
                let handshake = registration.evicted.clone().run_until_cancelled_owned(handshake);
                let (stream, is_bulk) = match run_on(handlers.bulk.clone(), handshake).await.flatten() {
                    Some(Ok(Ok(secured))) => secured,
                    Some(Ok(Err(error))) => return tracing::debug!(%from, %error, "TLS handshake failed"),
                    Some(Err(_)) => return tracing::debug!(%from, "TLS handshake timed out"),
                    None => return,
                };
                let runtime = handlers.bulk.clone().filter(|_| is_bulk);
                let evicted = registration.evicted.clone();
                let accepted = AcceptedConnection { stream, from, registration };
                let served = serve_connection(accepted, identifier, handlers, limits, profile, draining);
                run_on(runtime, evicted.run_until_cancelled_owned(Box::pin(served))).await;
            });
        }

        // The port closes before its connections. A client that reconnects is then refused, and tries another master at
        // once. In the backlog it would be reset, and fail a second time.
        drop(self.listener);
        drop(drain_guard);
        connections.close();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, connections.wait()).await;
    }
}

/// Runs `task` on `runtime`, or in place without one. Returns `None` if that runtime ends first.
async fn run_on<T: Send + 'static>(
    runtime: Option<Handle>,
    task: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    match runtime {
        Some(runtime) => runtime.spawn(task).await.ok(),
        None => Some(task.await),
    }
}

/// The handshake permits of one port, by what the ClientHello announces.
#[derive(Clone)]
struct HandshakeLimiters {
    nodes: TlsHandshakeLimiter,
    others: TlsHandshakeLimiter,
}

/// Completes the TLS handshake, and returns the stream and whether its client announced bulk traffic.
async fn tls_handshake(
    stream: BoxedConnection,
    from: IpAddr,
    tls: Arc<ServerConfig>,
    limiters: HandshakeLimiters,
    registration: Arc<OpenConnectionGuard>,
) -> std::io::Result<(TlsStream<HandshakeStream<BoxedConnection>>, bool)> {
    // Acquire a permit only after the ClientHello, so that silent connections block nobody.
    let mut start_handshake =
        LazyConfigAcceptor::new(rustls::server::Acceptor::default(), HandshakeStream::new(stream)).await?;
    let is_bulk = rpc::tls::is_bulk(&start_handshake.client_hello());
    let limiter = if rpc::tls::is_node(&start_handshake.client_hello()) {
        registration.set_node_handshaking();
        limiters.nodes
    } else {
        limiters.others
    };

    // A node that waits also tries other masters, and abandons all attempts but one.
    let permit = tokio::select! {
        biased;
        error = start_handshake.io.closed() => return Err(error),
        permit = limiter.acquire(from) => permit,
    };
    let mut handshake = start_handshake.into_stream(tls);
    let mut stream = match tokio::time::timeout(MAX_HANDSHAKE_PERMIT_TIME, &mut handshake).await {
        Ok(secured) => secured?,
        Err(_) => {
            drop(permit);
            handshake.await?
        }
    };
    stream.get_mut().0.remove_limit();
    Ok((stream, is_bulk))
}

/// A connection whose TLS handshake is complete.
struct AcceptedConnection {
    stream: TlsStream<HandshakeStream<BoxedConnection>>,
    from: IpAddr,
    registration: Arc<OpenConnectionGuard>,
}

/// Registers the holder of a connection's certificate, and returns the connection's HTTP/2 window in bytes.
fn register(registration: &OpenConnectionGuard, identity: &AuthenticatedCertIdentity) -> u32 {
    match identity {
        AuthenticatedCertIdentity::Anonymous => registration.set_anonymous(),
        AuthenticatedCertIdentity::User { .. } if !identity.is_admin() => {
            registration.set_user(apiserver::user_limit_key(&api_user(identity)))
        }
        AuthenticatedCertIdentity::Node { name, .. } | AuthenticatedCertIdentity::ExpiredNode { name, .. } => {
            registration.set_user(&UserIdentity::node(name).name);
            return CONNECTION_WINDOW_BYTES;
        }
        AuthenticatedCertIdentity::User { .. } | AuthenticatedCertIdentity::Peer { .. } => {
            registration.set_exempt();
            return CONNECTION_WINDOW_BYTES;
        }
    }
    USER_CONNECTION_WINDOW_BYTES
}

/// Serves the requests of one connection and holds the state that they share.
struct ConnectionRequestHandler {
    identity: AuthenticatedCertIdentity,
    credential_id: Option<CredentialId>,
    from: IpAddr,
    handlers: ListenerRequestHandlers,
    registration: Arc<OpenConnectionGuard>,
    connection: apiserver::ClientConnectionHandle,
    activity: ConnectionIdleTracker,
    stalls: SlowClientDetector,
    /// The anonymous requests so far, in units of one request for a file of the console.
    anonymous_requests: AtomicUsize,
    max_unsent_bytes: usize,
    /// The expiry of an API client's certificate in Unix seconds, and the histogram of the time that is left.
    certificate_expiry: Option<(i64, metrics::Histogram)>,
}

impl ConnectionRequestHandler {
    /// Starts a request. An error resets its stream, or closes an HTTP/1 connection.
    fn start(
        self: &Arc<Self>,
        mut request: Request<hyper::body::Incoming>,
    ) -> BoxFuture<'static, std::io::Result<Response<Body>>> {
        if self.registration.evicted.is_cancelled() {
            return std::future::ready(Err(std::io::ErrorKind::ConnectionAborted.into())).boxed();
        }
        if let Some((expiry, histogram)) = &self.certificate_expiry {
            histogram.record((expiry - rpc::pki::unix_now()) as f64);
        }
        request.extensions_mut().insert(self.connection.clone());
        // The audit log records the client's IP address.
        request.extensions_mut().insert(self.from);
        if let Some(id) = &self.credential_id {
            request.extensions_mut().insert(id.clone());
        }
        if self.registration.is_authenticated() {
            return self.clone().respond(request).boxed();
        }
        let registration = self.registration.clone();
        let on_authenticated = move |user: &UserIdentity| registration.set_user(apiserver::user_limit_key(user));
        request.extensions_mut().insert(TokenAuthenticatedCallback(Arc::new(on_authenticated)));
        if request.version() != http::Version::HTTP_2 {
            return self.clone().respond(request).boxed();
        }
        let is_console_file = request.uri().path().strip_prefix("/ui/").is_some_and(|name| !name.starts_with("auth/"));
        // The first poll verifies the token before the next stream is accepted, so that a client with a valid one may
        // open any number of streams at once.
        let mut response = self.clone().respond(request).boxed();
        let early = (&mut response).now_or_never();
        if !self.registration.is_authenticated() {
            let cost = if is_console_file && early.is_some() { 1 } else { CONSOLE_FILES_PER_REQUEST };
            let count = (self.anonymous_requests.fetch_add(cost, Ordering::Relaxed) + cost) / CONSOLE_FILES_PER_REQUEST;
            if count >= MAX_ANONYMOUS_REQUESTS {
                self.registration.evicted.cancel();
            } else if count >= MAX_ANONYMOUS_REQUESTS / 2 {
                self.connection.goaway.cancel();
            }
        }
        early.map_or(response, |early| std::future::ready(early).boxed())
    }

    async fn respond(self: Arc<Self>, mut request: Request<hyper::body::Incoming>) -> std::io::Result<Response<Body>> {
        let open = self.activity.begin();
        let is_grpc = is_grpc(&request);
        let uri = request.uri().clone();
        if is_grpc {
            request.extensions_mut().insert(self.registration.clone());
        }
        let answer = route_request(request, self.identity.clone(), self.handlers.clone());
        let Ok(response) = AssertUnwindSafe(answer).catch_unwind().await.map_err(|_| {
            base::task::report_panic("request", uri.path());
            std::io::Error::other("the request panicked")
        })?;
        // The gRPC streams of a node are few, and their queues are bounded.
        let response = match self.registration.budget().filter(|_| !is_grpc) {
            Some(budget) => budget.meter(response, self.max_unsent_bytes)?,
            None => response,
        };
        Ok(self.stalls.track(apiserver::hold_until_sent(response, open)))
    }
}

async fn serve_connection(
    AcceptedConnection { stream, from, registration }: AcceptedConnection,
    identifier: CertificateAuthenticator,
    handlers: ListenerRequestHandlers,
    limits: ListenerConnectionLimits,
    profile: PortProfile,
    shutdown: CancellationToken,
) {
    let now = rpc::pki::unix_now();
    let chain = stream.get_ref().1.peer_certificates();
    let distrusted = identifier.distrusted(chain);
    let Some(identity) = identifier.identify(chain, now) else {
        tracing::debug!("verified client certificate has no identity or has just expired");
        return;
    };
    let expiry = chain.and_then(<[_]>::first).and_then(|leaf| inspect::expires_at(leaf));
    let credential_id = chain.and_then(<[_]>::first).map(|leaf| CredentialId::of(leaf));
    let lifetime = profile.connection_lifetime(&identity, expiry, now);
    let (revoked, lifetime) = match (handlers.watch_revocation)(&identity) {
        Some(revoked) => (revoked, lifetime),
        None => (std::future::pending().boxed(), Some(RESTRICTED_CONNECTION_TTL)),
    };
    let revoked = async {
        tokio::select! {
            reason = revoked => reason,
            () = distrusted.then(|()| tokio::time::sleep(DISTRUST_DELAY)) => "its CA is no longer trusted".to_owned(),
        }
    };
    let lifetime = sleep_or_pending(lifetime);
    tokio::pin!(revoked, lifetime);
    let caller = identity.clone();
    let activity = ConnectionIdleTracker::default();
    let stalls = SlowClientDetector::default();
    let api_connection = apiserver::ClientConnectionHandle::default();
    let _ends = api_connection.close.clone().drop_guard();
    let window_bytes = register(&registration, &identity);
    let shed = shedding_starts(handlers.is_shedding.clone());
    let handler = Arc::new(ConnectionRequestHandler {
        identity,
        credential_id,
        from,
        handlers,
        registration: registration.clone(),
        connection: api_connection.clone(),
        activity: activity.clone(),
        stalls: stalls.clone(),
        anonymous_requests: AtomicUsize::new(0),
        max_unsent_bytes: limits.unsent_bytes,
        certificate_expiry: expiry
            .filter(|_| profile.closes_on_certificate_expiry)
            .map(|expiry| (expiry, metrics::histogram!("apiserver_client_certificate_expiration_seconds"))),
    });
    let service = hyper::service::service_fn(move |request| handler.start(request));
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_buf_size(MAX_HEADER_BYTES as usize);
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .max_concurrent_streams(limits.streams)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(profile.stream_window_bytes)
        .initial_connection_window_size(window_bytes);
    let upgraded = CancellationToken::new();
    let stream = WriteTimeoutStream::new(stream, limits.stall_timeout, upgraded.clone());
    let connection = server.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    // A client can ignore GOAWAY, so revocation and expiry must still apply afterwards.
    let dismissed = async {
        tokio::select! {
            () = api_connection.goaway.cancelled() => {}
            () = activity.idle_for(limits.idle_timeout) => {}
        }
    };
    let mut dismissed = dismissed.boxed().fuse();
    let mut shed = shed.map(|()| api_connection.shed.cancel()).boxed().fuse();
    let served = std::future::poll_fn(|cx| {
        let is_shed = shed.poll_unpin(cx).is_ready();
        if dismissed.poll_unpin(cx).is_ready() || is_shed {
            connection.as_mut().graceful_shutdown();
        }
        connection.as_mut().poll(cx)
    });
    // hyper waits without a timeout until it knows the protocol, so close connections that never send a request.
    let ended = tokio::select! {
        ended = served => ended,
        () = activity.first_request_timeout(limits.header_timeout) => return,
        () = api_connection.close.cancelled() => return,
        reason = &mut revoked => {
            tracing::info!(%caller, %reason, "closing connection: access revoked");
            connection.as_mut().graceful_shutdown();
            let _ = tokio::time::timeout(REVOCATION_DRAIN_TIMEOUT, connection).await;
            return;
        }
        () = &mut lifetime => {
            tracing::debug!(%caller, "closing connection: certificate expired or access denied");
            connection.as_mut().graceful_shutdown();
            let _ = tokio::time::timeout(EXPIRY_DRAIN_TIMEOUT, connection).await;
            return;
        }
        () = stalls.stalled_for(limits.stall_timeout) => {
            metrics::counter!("hactl_api_stalled_total").increment(1);
            tracing::info!("closing connection: client is not reading the response");
            return;
        }
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection ended");
    }
    // The connection may have been upgraded to another protocol. Its tasks end under the same conditions and are
    // awaited here. Its client may pause: over SPDY, kubectl would report a closed connection as a success.
    upgraded.cancel();
    api_connection.tasks.close();
    tokio::select! {
        () = api_connection.tasks.wait() => return,
        reason = revoked => tracing::info!(%caller, %reason, "closing stream: access revoked"),
        () = lifetime => tracing::debug!(%caller, "closing stream: certificate expired"),
        () = shutdown.cancelled() => {}
    }
    api_connection.close.cancel();
    api_connection.tasks.wait().await;
}

/// Completes when `is_shedding` next changes to true, but not before [`MIN_AGE_TO_SHED`].
async fn shedding_starts(is_shedding: Option<watch::Receiver<bool>>) {
    if let Some(mut is_shedding) = is_shedding {
        is_shedding.mark_unchanged();
        tokio::time::sleep(MIN_AGE_TO_SHED).await;
        while is_shedding.changed().await.is_ok() {
            if *is_shedding.borrow_and_update() {
                return;
            }
        }
    }
    std::future::pending().await
}

/// Sleeps for the given duration, or forever if it is `None`.
async fn sleep_or_pending(lifetime: Option<Duration>) {
    match lifetime {
        Some(lifetime) => tokio::time::sleep(lifetime).await,
        None => std::future::pending().await,
    }
}

fn is_grpc<B>(request: &Request<B>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

async fn route_request(
    mut request: Request<hyper::body::Incoming>,
    identity: AuthenticatedCertIdentity,
    handlers: ListenerRequestHandlers,
) -> Result<Response<Body>, Infallible> {
    let grpc = is_grpc(&request);
    let rejection = (handlers.check_identity)(&identity).err();
    let http = match (grpc, handlers.http, rejection) {
        // The gRPC methods check the Node themselves.
        (true, _, None | Some(ClientCertificateRejection::Unconfirmed { .. })) => None,
        (true, _, Some(reason)) => {
            audit_layer::record_rejected_certificate(&handlers.audit, &request, &identity, &reason);
            return Ok(reason.to_revocation().into_http());
        }
        (false, Some(http), None) => Some(http),
        (false, Some(_), Some(reason)) => {
            audit_layer::record_rejected_certificate(&handlers.audit, &request, &identity, &reason);
            return Ok(rejection_response(&reason));
        }
        (false, None, _) => {
            let mut response = Response::new(Body::from("this port is for masters only\n"));
            *response.status_mut() = http::StatusCode::NOT_FOUND;
            return Ok(response);
        }
    };
    let router = match http {
        Some(http) => {
            let user = with_credential_id(api_user(&identity), request.extensions());
            request.extensions_mut().insert(user);
            http
        }
        None => {
            request.extensions_mut().insert(identity);
            handlers.grpc
        }
    };
    router.oneshot(request).await
}

/// Converts a TLS identity to the user as which the API server authenticates the request.
pub fn api_user(identity: &AuthenticatedCertIdentity) -> UserIdentity {
    match identity {
        AuthenticatedCertIdentity::User { name, groups } => UserIdentity::authenticated(name.clone(), groups.clone()),
        AuthenticatedCertIdentity::Node { name, .. } => UserIdentity::node(name),
        AuthenticatedCertIdentity::Peer { .. }
        | AuthenticatedCertIdentity::ExpiredNode { .. }
        | AuthenticatedCertIdentity::Anonymous => UserIdentity::anonymous(),
    }
}

/// A request extension with the ID of the connection's client certificate.
#[derive(Clone)]
pub(crate) struct CredentialId(pub String);

impl CredentialId {
    /// Returns the ID of a certificate in DER, in the format of Kubernetes.
    pub fn of(certificate: &[u8]) -> Self {
        Self(format!("X509SHA256={}", rpc::pki::fingerprint(certificate)))
    }

    /// Returns the ID of the first certificate in a PEM text, if it has one.
    pub fn of_pem(pem: &str) -> Option<Self> {
        let chain = inspect::certificates(pem, "the certificate").ok()?;
        Some(Self::of(chain.first()?))
    }
}

/// Adds the ID of a request's client certificate to its user, because many certificates can have the same name.
pub(crate) fn with_credential_id(mut user: UserIdentity, extensions: &http::Extensions) -> UserIdentity {
    if let Some(CredentialId(id)) = extensions.get::<CredentialId>() {
        user.extra.insert(CREDENTIAL_ID_KEY.to_owned(), vec![id.clone()]);
    }
    user
}

fn rejection_response(rejection: &ClientCertificateRejection) -> Response<Body> {
    let (code, reason) = rejection.status();
    let status = serde_json::json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": rejection.to_string(), "reason": reason, "code": code.as_u16(),
    });
    let mut response = Response::new(Body::from(status.to_string()));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    response
}
