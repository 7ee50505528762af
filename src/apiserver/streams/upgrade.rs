//! Negotiates HTTP upgrades to WebSocket or SPDY, and sends the 101 response.

use std::future::Future;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::response::Response;
use base::task;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;

use crate::connection::ClientConnectionHandle;
use crate::context::RequestContext;
use crate::filters::authn;
use crate::filters::limits::UpgradedConnectionGuards;
use crate::response::status::{Result, StatusError};

/// Maximum size of one WebSocket message from a client, in bytes.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
const READ_BUFFER_BYTES: usize = 32 * 1024;

const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The WebSocket and SPDY subprotocols that are supported for one kind of stream, in order of preference.
pub struct StreamSubprotocols {
    websocket: &'static [&'static str],
    spdy: &'static str,
}

/// The subprotocols for exec and attach.
pub const REMOTE_COMMAND: StreamSubprotocols = StreamSubprotocols {
    websocket: &[
        "v5.channel.k8s.io",
        "v4.channel.k8s.io",
        "v4.base64.channel.k8s.io",
        "channel.k8s.io",
        "base64.channel.k8s.io",
    ],
    spdy: "v4.channel.k8s.io",
};
const SPDY_TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// The subprotocols for port forwarding.
pub const PORT_FORWARD: StreamSubprotocols = StreamSubprotocols {
    websocket: &[SPDY_TUNNEL_PROTOCOL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io"],
    spdy: "portforward.k8s.io",
};

/// A client connection after a protocol upgrade.
pub enum UpgradedConnection {
    /// A WebSocket that uses a Kubernetes subprotocol.
    WebSocket(WebSocket),
    /// A WebSocket that tunnels SPDY.
    Tunnel(WebSocket),
    /// A raw byte stream, which carries SPDY or the protocol of a proxied backend.
    Raw(TokioIo<Upgraded>),
}

/// A protocol upgrade that has been negotiated but not yet confirmed with a 101 response.
pub struct PendingProtocolUpgrade {
    transport: UpgradeKind,
    connection: ClientConnectionHandle,
    cancelled: BoxFuture<'static, ()>,
}

enum UpgradeKind {
    WebSocket(Box<WebSocketUpgrade>),
    Raw { on_upgrade: OnUpgrade, response: Response },
}

impl PendingProtocolUpgrade {
    /// Negotiates a WebSocket or SPDY upgrade with one of the supported subprotocols.
    ///
    /// # Errors
    /// 400 if the request is not an upgrade, or offers only unsupported subprotocols.
    pub async fn negotiate(call: &RequestContext, mut parts: Parts, supported: &StreamSubprotocols) -> Result<Self> {
        parts.headers = call.headers.clone();
        let requested = parts.headers.get(header::UPGRADE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let spdy = requested.eq_ignore_ascii_case(SPDY);
        if !spdy && !requested.eq_ignore_ascii_case("websocket") {
            return Err(StatusError::bad_request("Upgrade request required: use WebSocket or SPDY/3.1"));
        }
        let transport = if spdy { supported.spdy(&mut parts)? } else { supported.websocket(&mut parts).await? };
        Ok(Self { transport, connection: call.connection.clone(), cancelled: call.cancelled() })
    }

    /// Creates the upgrade that relays a proxied backend's 101 response to the client.
    pub fn raw(
        on_upgrade: OnUpgrade,
        response: Response,
        connection: ClientConnectionHandle,
        cancelled: BoxFuture<'static, ()>,
    ) -> Self {
        Self { transport: UpgradeKind::Raw { on_upgrade, response }, connection, cancelled }
    }

    /// Negotiates a WebSocket on which only the server sends, and returns it with the selected subprotocol. Returns
    /// `None` if the request is not a WebSocket upgrade. An empty `supported` list accepts any subprotocol.
    ///
    /// # Errors
    /// 400 if the client offers only unsupported subprotocols.
    pub async fn negotiate_send_only(
        call: &RequestContext,
        mut parts: Parts,
        supported: &[&'static str],
    ) -> Result<Option<(Self, String)>> {
        parts.headers = call.headers.clone();
        let requested = parts.headers.get(header::UPGRADE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if !requested.eq_ignore_ascii_case("websocket") {
            return Ok(None);
        }
        let mut offered = offered_protocols(&parts.headers, &header::SEC_WEBSOCKET_PROTOCOL);
        offered.retain(|protocol| !protocol.starts_with(authn::BEARER_PROTOCOL_PREFIX));
        let chosen = offered.iter().find(|protocol| supported.is_empty() || supported.contains(&protocol.as_str()));
        if chosen.is_none() && !offered.is_empty() {
            return Err(unsupported_subprotocol(supported));
        }
        let chosen = chosen.cloned();
        let upgrade = websocket_upgrade(&mut parts).await?.protocols(chosen.clone());
        let transport = UpgradeKind::WebSocket(Box::new(upgrade));
        let pending = Self { transport, connection: call.connection.clone(), cancelled: call.cancelled() };
        Ok(Some((pending, chosen.unwrap_or_default())))
    }

    /// Returns whether the forwarded ports must be given in the query. Over SPDY, the stream headers name them instead.
    pub fn needs_ports_in_query(&self) -> bool {
        matches!(&self.transport, UpgradeKind::WebSocket(upgrade) if upgrade.selected_protocol().is_none_or(|name| name != SPDY_TUNNEL_PROTOCOL))
    }

    /// Returns the 101 response and runs `session` on the upgraded connection. The session is cancelled when the
    /// connection closes, the request's access ends or the server shuts down.
    pub fn accept<F, S>(self, session: S) -> Response
    where
        S: FnOnce(UpgradedConnection) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let request_guards = UpgradedConnectionGuards::default();
        let guards = (request_guards.clone(), self.connection.tasks.token());
        let ended = self.connection.close;
        let cancelled = self.cancelled;
        let run = move |upgraded: UpgradedConnection| async move {
            let _held = guards;
            tokio::select! {
                _ = task::catch_panic("request", "upgraded connection", session(upgraded)) => {}
                () = ended.cancelled() => {}
                () = cancelled => {}
            }
        };
        let mut response = match self.transport {
            UpgradeKind::WebSocket(upgrade) => {
                let tunnel = upgrade.selected_protocol().is_some_and(|protocol| protocol == SPDY_TUNNEL_PROTOCOL);
                (*upgrade)
                    .max_message_size(MAX_MESSAGE_BYTES)
                    .max_frame_size(MAX_MESSAGE_BYTES)
                    .read_buffer_size(READ_BUFFER_BYTES)
                    .on_upgrade(move |socket| {
                        run(if tunnel {
                            UpgradedConnection::Tunnel(socket)
                        } else {
                            UpgradedConnection::WebSocket(socket)
                        })
                    })
            }
            UpgradeKind::Raw { on_upgrade, response: answer } => {
                task::spawn("upgraded-connection", async move {
                    match on_upgrade.await {
                        Ok(upgraded) => run(UpgradedConnection::Raw(TokioIo::new(upgraded))).await,
                        Err(error) => tracing::debug!(%error, "connection upgrade failed"),
                    }
                });
                answer
            }
        };
        response.extensions_mut().insert(request_guards);
        response
    }
}

impl StreamSubprotocols {
    async fn websocket(&self, parts: &mut Parts) -> Result<UpgradeKind> {
        // Echo only a supported subprotocol, because the client's list may also contain its bearer token.
        let upgrade = websocket_upgrade(parts).await?.protocols(self.websocket.iter().copied());
        let offered = offered_protocols(&parts.headers, &header::SEC_WEBSOCKET_PROTOCOL);
        let is_choice = |name: &String| !name.is_empty() && !name.starts_with(authn::BEARER_PROTOCOL_PREFIX);
        // A client that offers none gets the oldest binary protocol.
        if upgrade.selected_protocol().is_none() && offered.iter().any(is_choice) {
            return Err(unsupported_subprotocol(self.websocket));
        }
        Ok(UpgradeKind::WebSocket(Box::new(upgrade)))
    }

    fn spdy(&self, parts: &mut Parts) -> Result<UpgradeKind> {
        let offered = offered_protocols(&parts.headers, &SPDY_PROTOCOL);
        if !offered.iter().any(|protocol| protocol == self.spdy) {
            return Err(StatusError::bad_request(format!(
                "unable to upgrade: unable to negotiate protocol: client supports [{}], server accepts [{}]",
                offered.join(" "),
                self.spdy
            )));
        }
        Ok(UpgradeKind::Raw { on_upgrade: take_on_upgrade(parts)?, response: spdy_upgrade_response(self.spdy) })
    }
}

/// Takes the handle that yields the raw connection after the 101 response.
///
/// # Errors
/// 400 if the connection is not HTTP/1.1, and so cannot be upgraded.
pub fn take_on_upgrade(parts: &mut Parts) -> Result<OnUpgrade> {
    let on_upgrade = parts.extensions.remove::<OnUpgrade>();
    on_upgrade.ok_or_else(|| StatusError::bad_request("unable to upgrade: the connection is not HTTP/1.1"))
}

async fn websocket_upgrade(parts: &mut Parts) -> Result<WebSocketUpgrade> {
    let upgrade = WebSocketUpgrade::from_request_parts(parts, &()).await;
    upgrade.map_err(|rejection| StatusError::bad_request(rejection.body_text()))
}

fn unsupported_subprotocol(supported: &[&str]) -> StatusError {
    let supported = supported.join(", ");
    StatusError::bad_request(format!("unable to negotiate a subprotocol: this server supports {supported}"))
}

/// Returns the protocols that a client offers, in repeated headers or as a comma-separated list.
fn offered_protocols(headers: &HeaderMap, name: &HeaderName) -> Vec<String> {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(|protocol| protocol.trim().to_owned()).collect()
}

fn spdy_upgrade_response(protocol: &'static str) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(SPDY));
    headers.insert(SPDY_PROTOCOL, HeaderValue::from_static(protocol));
    response
}
