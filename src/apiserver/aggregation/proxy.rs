//! Proxies an authorized request to an aggregated API server, including watches and upgraded connections. Counterpart
//! of `kube-aggregator`'s `proxyHandler`.
//!
//! **Invariant:** the server learns who the user is only from headers that this module writes. The client's
//! credentials, impersonation headers and identity headers are never forwarded.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use control::aggregation::{EXTRA_HEADER_PREFIX, GROUP_HEADER, RemoteApiService, UID_HEADER, USER_HEADER};
use control::auth::authorizer::UserIdentity;
use futures::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Version, header};
use hyper_util::rt::TokioIo;

use crate::connection::ClientConnectionHandle;
use crate::context::ApiServer;
use crate::filters::access::Access;
use crate::filters::limits::{hold_until_sent, user_limit_key};
use crate::request::route::percent_decode;
use crate::response::status::{Result, StatusError};
use crate::streams::{PendingProtocolUpgrade, UpgradedConnection, take_on_upgrade};
use crate::verbs::subresources::proxy::{strip_bearer_protocol, strip_headers};

/// Timeout for a response to begin, like kube-apiserver's `--request-timeout`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The prefix of all headers that carry a user's identity, in lower case.
const IDENTITY_HEADER_PREFIX: &str = "x-remote-";

/// Forwards a request as `user`, and returns the server's response. An upgraded connection ends with `access`.
///
/// # Errors
/// 503 if the APIService is not available or its server cannot be reached, 504 if it does not respond, 502 if it
/// redirects, and 429 if the user has too many requests to it in progress.
pub async fn forward(
    server: &ApiServer,
    api: &RemoteApiService,
    user: &UserIdentity,
    access: Access,
    request: Request<Body>,
) -> Result<Response> {
    server.check_serving()?;
    if !api.is_available {
        return Err(StatusError::backend_unavailable("service unavailable"));
    }
    let (mut parts, body) = request.into_parts();
    // The server could read such a path as another one than was authorized.
    let is_ambiguous = |segment: String| segment.contains('/') || matches!(segment.as_str(), "." | "..");
    if parts.uri.path().split('/').filter_map(percent_decode).any(is_ambiguous) {
        return Err(StatusError::no_such_path());
    }
    let limit_key = format!("{} {}", api.service.server_name(), user_limit_key(user));
    let (permit, class) = server.proxied_requests.try_acquire(&limit_key).ok_or_else(|| {
        StatusError::too_many_requests("too many requests to this aggregated API server, please try again later")
    })?;
    let protocol = parts.headers.get(header::UPGRADE).cloned();
    let on_upgrade = if protocol.is_some() { Some(take_on_upgrade(&mut parts)?) } else { None };
    let connection = parts.extensions.get::<ClientConnectionHandle>().cloned().unwrap_or_default();
    let mut outgoing = Request::new(body);
    outgoing.extensions_mut().insert(class);
    *outgoing.method_mut() = parts.method;
    *outgoing.uri_mut() = parts.uri;
    *outgoing.headers_mut() = backend_headers(parts.headers, user, protocol)?;
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, server.config.aggregation.send(api, outgoing)).await;
    let mut response = response
        .map_err(|_| StatusError::timeout("the aggregated API server did not respond in time"))?
        .map_err(|error| StatusError::backend_unavailable(format!("error trying to reach service: {error}")))?;
    *response.version_mut() = Version::HTTP_11;
    if response.status().is_redirection() && response.headers().contains_key(header::LOCATION) {
        let mut error = StatusError::internal("");
        error.code = StatusCode::BAD_GATEWAY.as_u16();
        error.message = "the backend attempted to redirect this request, which is not permitted".to_owned();
        return Err(error);
    }
    let shutdown = server.config.shutdown.clone();
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let unexpected =
            || StatusError::backend_unavailable("error trying to reach service: unexpected protocol upgrade");
        let on_upgrade = on_upgrade.ok_or_else(unexpected)?;
        let backend = hyper::upgrade::on(&mut response);
        let cancelled = access.ended_or(shutdown);
        let pending = PendingProtocolUpgrade::raw(on_upgrade, response.map(|_| Body::empty()), connection, cancelled);
        return Ok(pending.accept(|upgraded| async move {
            let _permit = permit;
            let (UpgradedConnection::Raw(mut client), Ok(backend)) = (upgraded, backend.await) else { return };
            // When either side closes, the other is closed too; the error is of no interest.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut TokioIo::new(backend)).await;
        }));
    }
    strip_headers(response.headers_mut());
    let response =
        response.map(|body| Body::from_stream(body.into_data_stream().take_until(shutdown.cancelled_owned())));
    Ok(hold_until_sent(response, permit))
}

/// Replaces the client's credentials by the identity of `user`. `protocol` is the requested upgrade, if any.
fn backend_headers(mut headers: HeaderMap, user: &UserIdentity, protocol: Option<HeaderValue>) -> Result<HeaderMap> {
    strip_headers(&mut headers);
    strip_bearer_protocol(&mut headers);
    let forged: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with(IDENTITY_HEADER_PREFIX)).cloned().collect();
    for name in forged.into_iter().chain([header::HOST]) {
        headers.remove(name);
    }
    if let Some(protocol) = protocol {
        headers.insert(header::UPGRADE, protocol);
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    let mut add = |name: &str, value: &str| -> Result<()> {
        let name = HeaderName::from_bytes(name.as_bytes()).map_err(StatusError::internal)?;
        // The server would trim the value, and so take it for another user or group.
        let value = HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| value.trim() == value);
        let value = value.ok_or_else(|| StatusError::bad_request("the user's identity is not a valid HTTP header"))?;
        headers.try_append(name, value).map(drop).map_err(StatusError::bad_request)
    };
    add(USER_HEADER, &user.name)?;
    if !user.uid.is_empty() {
        add(UID_HEADER, &user.uid)?;
    }
    for group in &user.groups {
        add(GROUP_HEADER, group)?;
    }
    for (key, values) in &user.extra {
        let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        let name = format!("{EXTRA_HEADER_PREFIX}{}", key.bytes().map(escape).collect::<String>());
        for value in values {
            add(&name, value)?;
        }
    }
    Ok(headers)
}
