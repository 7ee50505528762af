//! The Ingress proxy that runs on every node. It routes HTTP/1.1, HTTP/2, WebSocket and gRPC by host and path, using
//! hyper for the protocols, connection pools and draining, and rustls for TLS.
//!
//! Annotations of other Ingress controllers, such as rewrites, are not supported.
//!
//! **Invariant:** forwarding headers sent by a client, such as `X-Forwarded-For`, never reach a pod.

mod backend_client;
mod body;
mod connector;
mod routes;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::task::blocking;
use http::header::{CONNECTION, CONTENT_TYPE, COOKIE, FORWARDED, HOST, TE, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, uri::Authority};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;

use crate::feed::network_state::NetworkState;
use crate::problems::ProxyProblemReporter;
use crate::reachability::{Hints, Suspects};
use crate::sockets::{self, Drain};
use crate::traffic::{EndpointCounters, IngressTrafficCounters, TrafficMetric};
use backend_client::{BackendRequest, IngressBackendClient};
use body::CountingBody;
use routes::IngressRoutingTable;

/// Maximum number of connections on each of the two ports, and of WebSockets.
const MAX_CONNECTIONS: usize = 20_000;
/// Maximum number of requests that wait for a pod's response. No client or namespace may hold more than are still free.
const MAX_PENDING_REQUESTS: usize = 20_000;
/// Maximum size of an HTTP/1.1 request line and headers, and therefore of a connection's buffer, in bytes. nginx allows
/// 32 KiB.
const MAX_HEAD_BYTES: usize = 64 << 10;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection without a new request for this long is closed once its in-flight requests have finished.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long an idle connection stays open after the dataplane began to drain. A response in that time has `Connection:
/// close`.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "proxy-authorization", "te", "transfer-encoding", "upgrade"];

type IngressRejection = (StatusCode, &'static str);

/// What the Ingress proxy reads and writes.
#[derive(Clone)]
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The nodes that this node routes around.
    pub suspects: watch::Receiver<Suspects>,
    /// Reports slow pods to the failure detector.
    pub hints: Hints,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// The Ingress proxy's request counters.
    pub requests: Arc<IngressTrafficCounters>,
    /// The signal to stop, and the work that may finish afterwards.
    pub drain: Drain,
}

struct IngressProxy {
    channels: Channels,
    routes: watch::Sender<IngressRoutingTable>,
    pods: IngressBackendClient,
    websockets: sockets::FairConcurrencyLimiter,
    client_requests: sockets::FairConcurrencyLimiter,
    namespace_requests: sockets::FairConcurrencyLimiter<String>,
}

/// The state of one client connection to the Ingress proxy.
struct IngressClientConnection {
    address: IpAddr,
    secure: bool,
    counted: AtomicBool,
    has_new_request: AtomicBool,
}

/// Serves Ingresses on both listeners, and rebuilds the routing table when an Ingress or TLS Secret changes. Connects
/// to pods from the address `gateway`.
pub async fn run(channels: Channels, gateway: IpAddr, http: TcpListener, https: TcpListener) {
    let proxy = Arc::new(IngressProxy {
        channels: channels.clone(),
        routes: Default::default(),
        pods: IngressBackendClient::new(channels, gateway),
        websockets: sockets::FairConcurrencyLimiter::new(MAX_CONNECTIONS),
        client_requests: sockets::FairConcurrencyLimiter::new(MAX_PENDING_REQUESTS),
        namespace_requests: sockets::FairConcurrencyLimiter::new(MAX_PENDING_REQUESTS),
    });
    let mut views = proxy.channels.view.clone();
    let mut view = views.borrow_and_update().clone();
    proxy.rebuild_routes(view.clone()).await;
    let follow = async {
        while views.changed().await.is_ok() {
            let old = std::mem::replace(&mut view, views.borrow_and_update().clone());
            let changes = view.changes_since(&old);
            if changes.any("ingress/") || changes.any("secret/") {
                proxy.rebuild_routes(view.clone()).await;
            }
        }
    };
    let serve = |listener, secure| {
        let proxy = proxy.clone();
        sockets::serve(listener, MAX_CONNECTIONS, move |stream| {
            proxy.channels.drain.connections.track_future(proxy.clone().accept(stream, secure))
        })
    };
    tokio::join!(follow, serve(http, false), serve(https, true));
}

impl IngressProxy {
    async fn rebuild_routes(&self, view: NetworkState) {
        let previous = self.routes.borrow().key_pairs.clone();
        let problems = self.channels.problems.clone();
        let routes = blocking(move || {
            let routes = IngressRoutingTable::build(&view, &previous);
            for (ingress, why) in &routes.problems {
                problems.report(ingress, "NotServed", why);
            }
            routes
        })
        .await;
        self.routes.send_replace(routes);
    }

    async fn accept(self: Arc<Self>, stream: TcpStream, secure: bool) -> Option<()> {
        let client = Arc::new(IngressClientConnection {
            address: stream.peer_addr().ok()?.ip(),
            secure,
            counted: false.into(),
            has_new_request: false.into(),
        });
        if !secure {
            return self.serve_connection(stream, client).await;
        }
        let handshake = async {
            let started = LazyConfigAcceptor::new(Default::default(), stream).await.ok()?;
            let config = self.routes.borrow().certificate(started.client_hello().server_name().unwrap_or_default())?;
            started.into_stream(config).await.ok()
        };
        let stream = tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await.ok()??;
        self.serve_connection(stream, client).await
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        client: Arc<IngressClientConnection>,
    ) -> Option<()> {
        let service = hyper::service::service_fn(|request| {
            let proxy = self.clone();
            let client = client.clone();
            client.has_new_request.store(true, Ordering::Relaxed);
            async move {
                match proxy.proxy_request(request, &client).await {
                    Ok(response) => Ok(response.map(Either::Left)),
                    Err((status, why)) => {
                        Response::builder().status(status).body(Either::Right(format!("{status}: {why}\n")))
                    }
                }
            }
        });
        let mut builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
        builder.http2().timer(TokioTimer::new()).keep_alive_interval(IDLE_TIMEOUT);
        let mut connection = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let stops = async {
            self.channels.drain.shutdown.cancelled().await;
            tokio::time::sleep(DRAIN_IDLE_TIMEOUT).await;
        };
        let idles = async {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            while client.has_new_request.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(IDLE_TIMEOUT).await;
            }
        };
        tokio::select! {
            ended = &mut connection => return ended.ok(),
            () = stops => {}
            () = idles => {}
        }
        connection.as_mut().graceful_shutdown();
        connection.await.ok()
    }

    async fn proxy_request(
        &self,
        request: Request<Incoming>,
        client: &IngressClientConnection,
    ) -> Result<Response<CountingBody>, IngressRejection> {
        let (mut head, body) = request.into_parts();
        let from_http1 = head.version < Version::HTTP_2;
        let authority = head.uri.authority().cloned().or_else(|| head.headers.get(HOST)?.as_bytes().try_into().ok());
        let host = authority.as_ref().map_or("", Authority::host).trim_end_matches('.').to_ascii_lowercase();
        if head.method == Method::CONNECT || !head.uri.path().starts_with('/') || has_path_traversal(head.uri.path()) {
            return Err((StatusCode::BAD_REQUEST, "the request method or path is not allowed"));
        }
        let backend = self.routes.borrow().backend(&host, head.uri.path()).cloned();
        let backend = backend.ok_or((StatusCode::NOT_FOUND, "no Ingress has this host and path"))?;
        let overloaded = (StatusCode::SERVICE_UNAVAILABLE, "too many requests are waiting");
        let namespace = crate::tables::namespace_of(&backend.service).to_owned();
        let _client_permit = self.client_requests.try_acquire(client.address).ok_or(overloaded)?;
        let _namespace_permit = self.namespace_requests.try_acquire(namespace).ok_or(overloaded)?;
        let view = self.channels.view.borrow().clone();
        let Some(port) = backend.port(&view) else {
            let why = format!("the backend {} is no Service with endpoints and that TCP port", backend.service);
            self.channels.problems.report(&backend.ingress, "NotServed", why);
            return Err((StatusCode::SERVICE_UNAVAILABLE, "the Service or its port is missing"));
        };
        // Behind any other protocol, such as h2c, a client could ask for paths that are not routed.
        let is_websocket = head.headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| is_websocket);
        let http2 = upgrade.is_none()
            && (matches!(&*port.app_protocol, "kubernetes.io/h2c" | "grpc") || is_grpc(&head.headers));
        head.version = if http2 { Version::HTTP_2 } else { Version::HTTP_11 };
        strip_hop_by_hop_headers(&mut head.headers, upgrade.is_some());
        set_forwarding_headers(&mut head.headers, client, authority.as_ref().map_or("", Authority::as_str), http2);

        let pods = view.targets(&backend.service, port);
        let request = BackendRequest { head, body, service: &backend.service, pods };
        let mut response = self.pods.send(request).await?;
        response
            .body()
            .counters
            .add(TrafficMetric::Connections, (!client.counted.swap(true, Ordering::Relaxed)).into());
        let upgrade = upgrade.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS);
        strip_hop_by_hop_headers(response.headers_mut(), upgrade.is_some());
        *response.version_mut() = Version::HTTP_11;
        if let Some(upgrade) = upgrade {
            self.tunnel(client.address, upgrade, hyper::upgrade::on(&mut response), response.body().counters.clone())?;
        } else if from_http1 && self.channels.drain.shutdown.is_cancelled() {
            // Closing a busy connection without notice would race with the client's next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    fn tunnel(
        &self,
        from: IpAddr,
        client: OnUpgrade,
        pod: OnUpgrade,
        counters: Arc<EndpointCounters>,
    ) -> Result<(), IngressRejection> {
        let permit =
            self.websockets.try_acquire(from).ok_or((StatusCode::SERVICE_UNAVAILABLE, "too many WebSockets"))?;
        self.channels.drain.spawn("ingress-websocket", async move {
            if let Ok((client, pod)) = tokio::try_join!(client, pod)
                && let Ok((received, sent)) =
                    tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(pod)).await
            {
                counters.add(TrafficMetric::ReceivedBytes, received);
                counters.add(TrafficMetric::SentBytes, sent);
            }
            drop(permit);
        });
        Ok(())
    }
}

/// Returns true if the path has a `..` segment. `/public/../admin` would be routed as one path and served as another.
fn has_path_traversal(path: &str) -> bool {
    let plain = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    plain.split(['/', '\\', ';']).any(|segment| segment == "..")
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| !rest.starts_with(b"-web"))
}

/// Removes the hop-by-hop headers (RFC 9110, section 7.6.1), and restores the upgrade headers for a WebSocket.
fn strip_hop_by_hop_headers(headers: &mut HeaderMap, websocket: bool) {
    let named =
        headers.get_all(CONNECTION).iter().filter_map(|names| names.to_str().ok()).flat_map(|names| names.split(','));
    let named = Vec::from_iter(named.map(|name| name.trim().to_owned()));
    if headers.contains_key(http::header::TRANSFER_ENCODING) {
        headers.remove(http::header::CONTENT_LENGTH);
    }
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if websocket {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    }
}

/// Sets the `X-Forwarded-*` and related headers, which give the pod the client's address and the requested host.
fn set_forwarding_headers(headers: &mut HeaderMap, client: &IngressClientConnection, host: &str, http2: bool) {
    // HTTP/2 sends cookies as separate headers, but HTTP/1.1 servers read only one.
    let cookies = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes)).join(&b"; "[..]);
    let address = client.address.to_string();
    let (scheme, port) = if client.secure { ("https", "443") } else { ("http", "80") };
    for (name, value) in [
        ("cookie", &cookies[..]),
        // In HTTP/2 a `Host` header would contradict the authority, which is the pod's address.
        ("host", if http2 { b"" } else { host.as_bytes() }),
        ("x-forwarded-for", address.as_bytes()),
        ("x-real-ip", address.as_bytes()),
        ("x-forwarded-host", host.as_bytes()),
        ("x-forwarded-proto", scheme.as_bytes()),
        ("x-forwarded-port", host.rsplit_once(':').map_or(port, |(_, port)| port).as_bytes()),
    ] {
        match HeaderValue::from_bytes(value) {
            Ok(value) if !value.is_empty() => headers.insert(name, value),
            _ => headers.remove(name),
        };
    }
    headers.remove(FORWARDED);
    if http2 {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
}
