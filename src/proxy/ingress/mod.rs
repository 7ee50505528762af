//! The Ingress proxy of every node: HTTP/1.1, HTTP/2, WebSocket and gRPC by host and path. The protocols, the pools and the drain
//! are hyper's, TLS is rustls'.
//!
//! Not here: annotations of other controllers, such as rewrites. **Invariant:** what a client says of its own address is never
//! passed on.

mod pods;
mod routes;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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

use crate::run::{Shared, blocking};
use crate::sockets;
use crate::traffic::{Count, Tally};
use crate::view::{View, usable};
use pods::{Counted, Pods};
use routes::Routes;

/// Of each of the two ports, and WebSockets.
const CONNECTIONS_MAX: usize = 20_000;
/// Requests that wait for a pod's response. One client, and one namespace, gets no more than are still free.
const MAX_PENDING_REQUESTS: usize = 20_000;
/// The request line and headers of HTTP/1.1, and so the buffer of a connection. nginx allows 32 KiB.
const MAX_HEAD_BYTES: usize = 64 << 10;
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// A connection without a new request for so long ends, once those under way have.
const IDLE_MAX: Duration = Duration::from_secs(75);
/// How long an idle connection stays open after the server began to drain. A request in that time is told to close it.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "proxy-authorization", "te", "transfer-encoding", "upgrade"];

type Refusal = (StatusCode, &'static str);

struct Proxy {
    shared: Arc<Shared>,
    routes: watch::Sender<Routes>,
    pods: Pods,
    websockets: sockets::Seats,
    client_requests: sockets::Seats,
    namespace_requests: sockets::Seats<String>,
}

/// One connection.
struct Client {
    address: IpAddr,
    secure: bool,
    counted: AtomicBool,
    asked: AtomicBool,
}

pub async fn run(shared: Arc<Shared>, gateway: IpAddr, http: TcpListener, https: TcpListener) {
    let proxy = Arc::new(Proxy {
        shared,
        routes: Default::default(),
        pods: Pods::new(gateway),
        websockets: sockets::Seats::new(CONNECTIONS_MAX),
        client_requests: sockets::Seats::new(MAX_PENDING_REQUESTS),
        namespace_requests: sockets::Seats::new(MAX_PENDING_REQUESTS),
    });
    let mut views = proxy.shared.view.subscribe();
    let mut view = views.borrow().clone();
    proxy.route(view.clone()).await;
    let follow = async {
        while views.changed().await.is_ok() {
            let old = std::mem::replace(&mut view, views.borrow_and_update().clone());
            let changes = view.since(&old);
            if changes.any("ingress/") || changes.any("secret/") {
                proxy.route(view.clone()).await;
            }
        }
    };
    let serve = |listener, secure| {
        let proxy = proxy.clone();
        sockets::serve(listener, CONNECTIONS_MAX, move |stream| {
            proxy.shared.draining.track_future(proxy.clone().accept(stream, secure))
        })
    };
    tokio::join!(follow, serve(http, false), serve(https, true));
}

impl Proxy {
    async fn route(&self, view: View) {
        let (previous, problems) = (self.routes.borrow().key_pairs.clone(), self.shared.problems.clone());
        let routes = blocking(move || {
            let routes = Routes::of(&view, &previous);
            for (ingress, why) in &routes.complaints {
                problems.say(ingress, "NotServed", why);
            }
            routes
        })
        .await;
        self.routes.send_replace(routes);
    }

    async fn accept(self: Arc<Self>, stream: TcpStream, secure: bool) -> Option<()> {
        let client = Arc::new(Client {
            address: stream.peer_addr().ok()?.ip(),
            secure,
            counted: false.into(),
            asked: false.into(),
        });
        if !secure {
            return self.converse(stream, client).await;
        }
        let handshake = async {
            let begun = LazyConfigAcceptor::new(Default::default(), stream).await.ok()?;
            let config = self.routes.borrow().certificate(begun.client_hello().server_name().unwrap_or_default())?;
            begun.into_stream(config).await.ok()
        };
        let stream = tokio::time::timeout(HANDSHAKE_MAX, handshake).await.ok()??;
        self.converse(stream, client).await
    }

    async fn converse(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        client: Arc<Client>,
    ) -> Option<()> {
        let service = hyper::service::service_fn(|request| {
            let (proxy, client) = (self.clone(), client.clone());
            client.asked.store(true, Ordering::Relaxed);
            async move {
                match proxy.pass(request, &client).await {
                    Ok(answer) => Ok(answer.map(Either::Left)),
                    Err((status, why)) => {
                        Response::builder().status(status).body(Either::Right(format!("{status}: {why}\n")))
                    }
                }
            }
        });
        let mut builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_MAX).max_buf_size(MAX_HEAD_BYTES);
        builder.http2().timer(TokioTimer::new()).keep_alive_interval(IDLE_MAX);
        let mut connection = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let stops = async {
            self.shared.shutdown.cancelled().await;
            tokio::time::sleep(DRAIN_IDLE_TIMEOUT).await;
        };
        let idles = async {
            tokio::time::sleep(IDLE_MAX).await;
            while client.asked.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(IDLE_MAX).await;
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

    async fn pass(&self, request: Request<Incoming>, client: &Client) -> Result<Response<Counted>, Refusal> {
        let (mut head, body) = request.into_parts();
        let from_http1 = head.version < Version::HTTP_2;
        let authority = head.uri.authority().cloned().or_else(|| head.headers.get(HOST)?.as_bytes().try_into().ok());
        let host = authority.as_ref().map_or("", Authority::host).trim_end_matches('.').to_ascii_lowercase();
        if head.method == Method::CONNECT || !head.uri.path().starts_with('/') || climbs(head.uri.path()) {
            return Err((StatusCode::BAD_REQUEST, "the path is not a plain one"));
        }
        let backend = self.routes.borrow().backend(&host, head.uri.path()).cloned();
        let backend = backend.ok_or((StatusCode::NOT_FOUND, "no Ingress has this host and path"))?;
        let overloaded = (StatusCode::SERVICE_UNAVAILABLE, "too many requests are waiting");
        let namespace = crate::tables::namespace_of(&backend.service).to_owned();
        let _client_permit = self.client_requests.take(client.address).ok_or(overloaded)?;
        let _namespace_permit = self.namespace_requests.take(namespace).ok_or(overloaded)?;
        let view = self.shared.view.borrow().clone();
        let Some(port) = backend.port(&view) else {
            let why = format!("the backend {} is no Service with endpoints and that TCP port", backend.service);
            self.shared.problems.say(&backend.ingress, "NotServed", why);
            return Err((StatusCode::SERVICE_UNAVAILABLE, "the Service or its port is missing"));
        };
        // Behind any other protocol, such as h2c, a client could ask for paths that are not routed.
        let is_websocket = head.headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| is_websocket);
        let http2 = upgrade.is_none()
            && (matches!(&*port.app_protocol, "kubernetes.io/h2c" | "grpc") || is_grpc(&head.headers));
        head.version = if http2 { Version::HTTP_2 } else { Version::HTTP_11 };
        end_hop(&mut head.headers, upgrade.is_some());
        introduce(&mut head.headers, client, authority.as_ref().map_or("", Authority::as_str), http2);

        let pods = usable(view.targets(&backend.service, port));
        let mut answer = self.pods.send((head, body), (&backend.service, pods), &self.shared.requests).await?;
        answer.body().tally.add(Count::Connections, (!client.counted.swap(true, Ordering::Relaxed)).into());
        let upgrade = upgrade.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS);
        end_hop(answer.headers_mut(), upgrade.is_some());
        *answer.version_mut() = Version::HTTP_11;
        if let Some(upgrade) = upgrade {
            self.tunnel(client.address, upgrade, hyper::upgrade::on(&mut answer), answer.body().tally.clone())?;
        } else if from_http1 && self.shared.shutdown.is_cancelled() {
            // Closing a busy connection without notice would race with the client's next request.
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(answer)
    }

    fn tunnel(&self, from: IpAddr, client: OnUpgrade, pod: OnUpgrade, tally: Arc<Tally>) -> Result<(), Refusal> {
        let seat = self.websockets.take(from).ok_or((StatusCode::SERVICE_UNAVAILABLE, "too many WebSockets"))?;
        self.shared.draining.spawn(async move {
            if let Ok((client, pod)) = tokio::try_join!(client, pod)
                && let Ok((received, sent)) =
                    tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(pod)).await
            {
                tally.add(Count::ReceivedBytes, received);
                tally.add(Count::SentBytes, sent);
            }
            drop(seat);
        });
        Ok(())
    }
}

/// `/public/../admin` would be routed as one path and served as another.
fn climbs(path: &str) -> bool {
    let plain = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    plain.split(['/', '\\', ';']).any(|segment| segment == "..")
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| !rest.starts_with(b"-web"))
}

/// Takes out what concerns one connection alone (RFC 9110, 7.6.1).
fn end_hop(headers: &mut HeaderMap, websocket: bool) {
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

/// Tells the pod who asked, and for what.
fn introduce(headers: &mut HeaderMap, client: &Client, host: &str, http2: bool) {
    // HTTP/2 sends them apart, and servers of HTTP/1.1 read only one.
    let cookies = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes)).join(&b"; "[..]);
    let (address, (scheme, port)) =
        (client.address.to_string(), if client.secure { ("https", "443") } else { ("http", "80") });
    for (name, value) in [
        ("cookie", &cookies[..]),
        // There it would contradict the authority, which is the pod's.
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
