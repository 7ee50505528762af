//! Asks another server, such as oauth2-proxy, whether a request may pass. The request has ingress-nginx's headers.
//!
//! **Invariant:** only a 2xx status admits the request, and a redirect is never followed.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, HOST, SET_COOKIE, WWW_AUTHENTICATE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Request, StatusCode, response};
use http_body_util::{BodyExt as _, Limited};
use routing::{AuthServer, ExternalAuth, Filter, IpBlock, Port, Protocol};
use rpc::pb;
use tokio::time::timeout;

use super::resolver::Location;
use super::{Context, ResponseHeaders, set_header, template};
use crate::body::RequestBody;
use crate::headers;
use crate::reply::LocalReply;
use crate::table::Endpoints;
use crate::upstream::{Call, Server, Transport};
use crate::visit::Visit;

const TIMEOUT: Duration = Duration::from_secs(30);
/// A response's body is read only to reuse its connection. These limit the effort.
const MAX_DISCARDED_BYTES: usize = 16 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// Where the authentication request goes.
struct Destination {
    endpoints: Arc<Endpoints>,
    protocol: Protocol,
    server: Server,
    target: PathAndQuery,
}

fn failure(cause: impl std::fmt::Display) -> LocalReply {
    let reply = LocalReply::new(StatusCode::INTERNAL_SERVER_ERROR, "the authentication server failed");
    reply.because("AuthFailed", format!("auth-url: {cause}"))
}

/// Turns the error of a request to the server into a [`failure`].
fn forward_failure(reply: LocalReply) -> LocalReply {
    failure(reply.cause.as_ref().map_or(reply.message, |(_, cause)| cause))
}

/// Authenticates the request that has `headers`, and adds the user's identity to them.
pub async fn check(
    cx: Context<'_>,
    auth: &ExternalAuth,
    headers: &mut HeaderMap,
    response: &mut ResponseHeaders,
) -> Result<(), LocalReply> {
    let verdict = timeout(TIMEOUT, ask(cx, auth, headers.clone())).await.map_err(|_| failure("it timed out"))??;
    for cookie in verdict.headers.get_all(SET_COOKIE) {
        response.append(SET_COOKIE, cookie);
    }

    match (verdict.status, &auth.sign_in) {
        (status, _) if status.is_success() => {
            copy_identity(auth, &verdict.headers, headers);
            Ok(())
        }
        (StatusCode::UNAUTHORIZED, Some(url)) => {
            Err(LocalReply::redirect(StatusCode::FOUND, template::expand(url, cx.visit, cx.rule)))
        }
        (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
            for challenge in verdict.headers.get_all(WWW_AUTHENTICATE) {
                response.append(WWW_AUTHENTICATE, challenge);
            }
            Err(LocalReply::new(status, "the authentication server has rejected the request"))
        }
        (status, _) => Err(failure(format_args!("it responded with {status}, and not with 2xx, 401 or 403"))),
    }
}

/// Replaces the client's values of the identity headers with the server's, also where the server sent none.
pub fn copy_identity(auth: &ExternalAuth, from: &HeaderMap, to: &mut HeaderMap) {
    for name in auth.response_headers.iter().flat_map(HeaderName::try_from) {
        headers::remove_spellings(to, name.as_str());
        for value in from.get_all(&name) {
            to.append(&name, value.clone());
        }
    }
}

async fn ask(cx: Context<'_>, auth: &ExternalAuth, mut headers: HeaderMap) -> Result<response::Parts, LocalReply> {
    let Context { visit, rule, .. } = cx;
    let Destination { endpoints, protocol, server, target } = destination(cx, auth).await?;

    let authority = String::from_utf8_lossy(visit.authority.as_bytes());
    set_header(&mut headers, "x-original-url", format!("{}://{authority}{}", visit.client.scheme(), visit.target))?;
    set_header(&mut headers, "x-original-uri", visit.target.to_string())?;
    set_header(&mut headers, "x-original-method", visit.method.to_string())?;
    set_header(&mut headers, "x-auth-request-redirect", template::expand(&auth.redirect, visit, rule))?;
    if let Some(host) = &auth.host {
        set_header(&mut headers, HOST.as_str(), host.clone())?;
    }
    headers.remove(CONTENT_LENGTH);
    let request = Request::builder().method(auth.method.as_str()).uri(target).body(()).map_err(failure)?;
    let (mut head, ()) = request.into_parts();
    head.headers = headers;

    let call = Call {
        pool: cx.pool,
        head: &head,
        body: &RequestBody::Empty,
        endpoints: &endpoints,
        preferred: None,
        transport: Transport { protocol, has_small_buffers: true, server },
        connect_timeout_s: rule.route.model.timeouts.connect_s,
        exchange: None,
    };
    let (response, lease) = cx.upstream.send(&call).await.map_err(forward_failure)?;
    let (verdict, body) = response.into_parts();
    if let Ok(Ok(_)) = timeout(DISCARD_TIMEOUT, Limited::new(body, MAX_DISCARDED_BYTES).collect()).await {
        lease.release();
    }
    Ok(verdict)
}

async fn destination(cx: Context<'_>, auth: &ExternalAuth) -> Result<Destination, LocalReply> {
    let target = template::parse_target(template::expand(&auth.target, cx.visit, cx.rule))?;
    let protocol = Protocol { tls: auth.tls, http2: false };
    let table = cx.table.load_full();
    let egress = match &auth.server {
        AuthServer::Host { egress } => egress.as_deref(),
        AuthServer::Service(name) => {
            let endpoints = table.endpoints(name, &Port::Number(auth.port.into())).map_err(forward_failure)?;
            return Ok(Destination { endpoints: endpoints.clone(), protocol, server: Server::Pod, target });
        }
    };

    // Any tenant can claim a host that no Ingress names, so another namespace's route counts only if DNS confirms it.
    let host = auth.host.as_ref().unwrap_or(&cx.visit.host);
    let is_web = matches!(auth.port, 80 | 443);
    let is_own = table.is_named_by(host, &cx.rule.route.namespace);
    if auth.host.is_none() || (is_web && is_own) {
        return own_route(cx, host, target, *host == cx.rule.model.host);
    }

    let resolved = cx.state.resolver.resolve(host, &table).await;
    let reaches_edge = egress.is_none_or(|blocks| blocks.iter().any(|block| block.range.prefix_len() == 0));
    let is_gateway = table.shared_frontend(host, None, || true).is_some();
    let mut addresses = match resolved.map_err(|error| failure(format_args!("failed to resolve {host}: {error}")))? {
        Location::Cluster if is_web && reaches_edge && !is_gateway && table.has_host(host) => {
            return own_route(cx, host, target, true);
        }
        Location::Gateway => {
            return Err(failure(format_args!("{host} is served by a Gateway; name a Service as NAME.NAMESPACE.svc")));
        }
        Location::Cluster => Vec::new(),
        Location::Outside(addresses) => addresses,
    };
    addresses.retain(|address| egress.is_none_or(|blocks| blocks.iter().any(|block| contains(block, address))));
    if addresses.is_empty() {
        return Err(failure(format_args!(
            "{host} has no public address that the namespace may reach; name a Service as NAME.NAMESPACE.svc"
        )));
    }

    let port = pb::Port { port: auth.port.into(), ..Default::default() };
    let endpoint = |address: &IpAddr| pb::Endpoint { address: address.to_string(), ready: true, ..Default::default() };
    let slice = pb::Slice { ports: vec![port.clone()], endpoints: addresses.iter().map(endpoint).collect() };
    let endpoints = Arc::new(Endpoints::new(port, Arc::new([Arc::new(slice)])));
    Ok(Destination { endpoints, protocol, server: Server::Public(host.clone()), target })
}

fn contains(block: &IpBlock, address: &IpAddr) -> bool {
    block.range.contains(address) && !block.except.iter().any(|range| range.contains(address))
}

/// Returns the backend of a URL that this edge serves. A request to itself would come from the node's address, which
/// allow-lists tend to contain, and could recurse. `any_namespace` says that another tenant may serve it.
fn own_route(
    cx: Context<'_>,
    host: &str,
    target: PathAndQuery,
    any_namespace: bool,
) -> Result<Destination, LocalReply> {
    let table = cx.table.load();
    let rule = table.find(host, target.path()).map_err(forward_failure)?;
    let is_own = rule.route.namespace == cx.rule.route.namespace;
    if !is_own && !any_namespace {
        return Err(failure("its route belongs to another namespace"));
    }

    let Visit { client, method, authority, .. } = cx.visit;
    let mut visit = Visit {
        client: client.clone(),
        method: method.clone(),
        host: host.into(),
        port: None,
        listener_port: None,
        authority: authority.clone(),
        target,
    };
    for filter in &rule.route.model.filters {
        match filter {
            Filter::Allow { .. } | Filter::Deny { .. } if is_own => {}
            Filter::Limit { limit, .. } if !is_own => {
                cx.state.limiter.admit(&rule.route.key, *limit, client.address)?;
            }
            Filter::Rewrite { target } => visit.target = template::rewrite(target, &visit, rule)?,
            Filter::Redirect { from: None, .. } => return Err(failure("its route is a redirect")),
            _ if filter.is_protection() => {
                return Err(failure("its route is itself protected; give it an open Ingress"));
            }
            _ => {}
        }
    }

    let endpoints = table.backend(rule, 0).map_err(forward_failure)?.clone();
    let protocol = rule.route.model.protocol.unwrap_or(endpoints.protocol);
    Ok(Destination { endpoints, protocol, server: Server::Pod, target: visit.target })
}
