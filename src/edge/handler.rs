//! The path of one request: admit, validate, match, filter, forward.

use std::convert::Infallible;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::header::{CONNECTION, CONTENT_TYPE, EXPECT, SET_COOKIE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use routing::Protocol;

use crate::body::{Chunk, RequestBody};
use crate::budget::{HEADER_OVERHEAD_BYTES, POD_WINDOW_BYTES, REQUEST_BYTES, TRANSFER_BYTES};
use crate::counter::AccessEntry;
use crate::exchange::{Direction, Exchange, Failure, Sender};
use crate::filters::{self, ResponseHeaders, affinity};
use crate::reply::LocalReply;
use crate::table::{Endpoints, Frontend, Rule, Table};
use crate::upstream::{Call, ResponseBody, Server, Transport};
use crate::visit::{Peer, Visit};
use crate::watchdog::Activity;
use crate::worker::Worker;
use crate::{headers, tunnel};

/// Maximum size of a body that is buffered so that its request can be repeated. Linkerd has the same limit.
const MAX_BUFFERED_BYTES: u64 = 64 << 10;
/// The path at which a load balancer in front of the nodes checks the edge, with any host.
const HEALTH_PATH: &str = "/.well-known/hactl/healthz";

/// Handles the requests of one connection.
pub struct Handler {
    /// The connection's thread.
    pub worker: Arc<Worker>,
    /// The other end of the connection.
    pub peer: Peer,
    /// The Gateway's port at which it has arrived. `None`: a port of the Ingresses, which Gateways may share.
    pub frontend: Option<Frontend>,
    /// The name in its ClientHello, which may be empty. `None` without TLS.
    pub server_name: Option<String>,
    /// Whether that name had no certificate, so that the connection serves only one ACME challenge.
    pub has_placeholder: bool,
    /// The connection's entry in the watchdog.
    pub activity: Arc<Activity>,
}

/// A request that has a rule.
struct Routed {
    head: Parts,
    body: RequestBody,
    visit: Visit,
    rule: Arc<Rule>,
    /// The protocol to which the client wants to switch, and its connection once it has.
    upgrade: Option<(HeaderValue, OnUpgrade)>,
}

impl Handler {
    /// Responds to a request. It is admitted at once, so that a rejected one holds no memory while it waits to run.
    pub fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> {
        let client = self.peer.client(request.headers(), &self.worker.shared.table.load().settings);
        let admitted = self.admit(&request, &client).map(|exchange| Box::pin(self.respond(request, client, exchange)));
        async move {
            let Some(responding) = admitted else {
                let mut response = Response::default();
                *response.status_mut() = Failure::Overloaded.reply().status;
                return Ok(response);
            };
            Ok(responding.await)
        }
    }

    fn admit(&self, request: &Request<Incoming>, client: &Peer) -> Option<Arc<Exchange>> {
        let headers =
            request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES);
        let head_bytes =
            headers.sum::<usize>() + request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        // An HTTP/2 client may fill its window before the body is read.
        let window_bytes = match request.version() {
            Version::HTTP_2 => request.body().size_hint().upper().unwrap_or(u64::MAX).min(TRANSFER_BYTES as u64),
            _ => 0,
        };
        self.begin(client, REQUEST_BYTES + 2 * head_bytes, window_bytes as usize)
    }

    /// Begins an exchange that holds `bytes`, and `window_bytes` during its upload, if `client` may have them.
    pub fn begin(&self, client: &Peer, bytes: usize, window_bytes: usize) -> Option<Arc<Exchange>> {
        let budget = &self.worker.shared.budget;
        let account = match client.address == self.peer.address {
            true => self.activity.permit.client.clone(),
            false => budget.client(client.address),
        };
        let Some(permit) = budget.acquire(account, bytes + window_bytes) else {
            self.worker.shared.telemetry.overloaded(client.address);
            self.worker.counter.add_rejected();
            return None;
        };
        let exchange = Arc::new(Exchange::new(permit, window_bytes, self.worker.counter.clone()));
        let is_first = self.activity.add(&exchange);
        exchange.record().is_first = is_first;
        Some(exchange)
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        client: Peer,
        exchange: Arc<Exchange>,
    ) -> Response<ResponseBody> {
        let is_http1 = request.version() < Version::HTTP_2;
        let is_head = request.method() == Method::HEAD;
        let mut is_gateway = self.frontend.is_some();
        let is_grpc = headers::is_grpc(request.headers());
        let cancellation = DropGuard::new((), |()| self.activity.count_cancellation());
        // hyper checks for a reset only when this waits. Without that, each cancelled request would reach a pod.
        if !is_http1 && self.activity.has_cancelled() {
            tokio::task::yield_now().await;
        }

        let mut extra = ResponseHeaders::default();
        let outcome = match self.route(request, client, &exchange, &mut is_gateway) {
            Ok(mut routed) => tokio::select! {
                biased;
                failure = exchange.failed() => Err(failure.reply()),
                outcome = self.forward(&mut routed, &exchange, &mut extra) => outcome,
            },
            Err(reply) => Err(reply),
        };
        DropGuard::dismiss(cancellation);

        let mut response = outcome.unwrap_or_else(|reply| local_response(reply, is_grpc && is_gateway, &exchange));
        // hyper drops the body only in HTTP/1. A client of HTTP/2 would reject the response.
        if is_head && matches!(response.body(), ResponseBody::Local(_)) {
            *response.body_mut() = ResponseBody::Empty;
        }
        exchange.record().set_status(response.status().as_u16());
        extra.apply(response.headers_mut());

        // Closing a busy connection without notice would race with the client's next request.
        let closes = self.worker.shared.is_draining.load(Ordering::Relaxed) || exchange.has_failed();
        if closes && is_http1 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Sets `is_gateway` if the request belongs to a Gateway, even if it has no rule.
    fn route(
        &self,
        request: Request<Incoming>,
        client: Peer,
        exchange: &Arc<Exchange>,
        is_gateway: &mut bool,
    ) -> Result<Routed, LocalReply> {
        let table = self.worker.shared.table.load();
        let (mut head, body) = request.into_parts();
        let body = RequestBody::new(body, &self.activity.backlog, exchange, head.headers.contains_key(EXPECT));

        let address = client.address;
        let upgrade = head.extensions.remove().and_then(|client| Some((headers::upgrade(&head.headers)?, client)));
        let matched = Visit::new(&head, client).and_then(|mut visit| {
            let shared = self.shared_frontend(&table, &visit);
            let frontend = self.frontend.as_ref().or(shared.as_ref());
            *is_gateway = frontend.is_some();
            visit.listener_port = frontend.filter(|one| one.is_tls == visit.client.is_tls).map(|one| one.port);
            headers::prepare_request(&mut head.headers, &visit);
            Ok((self.find(&table, frontend, &visit, &mut head, upgrade.as_ref().map(|(protocol, _)| protocol))?, visit))
        });
        let own_setting = matched.as_ref().ok().and_then(|(rule, _)| rule.route.model.access_log);
        if own_setting.unwrap_or(table.settings.access_log) {
            exchange.record().entry = Some(AccessEntry::new(&head, address));
        }
        let (rule, visit) = matched?;
        exchange.set_rule(rule).map_err(Failure::reply)?;

        head.uri = visit.target.clone().into();
        Ok(Routed { head, body, visit, rule: rule.clone(), upgrade })
    }

    fn shared_frontend(&self, table: &Table, visit: &Visit) -> Option<Frontend> {
        if self.frontend.is_some() {
            return None;
        }
        // A path that the Ingress rejects as ambiguous must not pass its protections by way of a Gateway.
        let ingress_serves = || {
            table.find(&visit.host, visit.target.path()).err().is_none_or(|reply| reply.status != StatusCode::NOT_FOUND)
        };
        table.shared_frontend(&visit.host, self.server_name.as_deref(), ingress_serves)
    }

    /// Returns the rule for a request. Conditions see the headers that the pod would get, and never forged ones.
    fn find<'a>(
        &self,
        table: &'a Table,
        frontend: Option<&Frontend>,
        visit: &Visit,
        head: &mut Parts,
        upgrade: Option<&HeaderValue>,
    ) -> Result<&'a Arc<Rule>, LocalReply> {
        let path = visit.target.path();
        if path == HEALTH_PATH {
            // A node that reaches only its own pods passes, because it may be the last one alive.
            let counts = &table.endpoint_counts;
            if !counts.is_empty() && self.worker.shared.upstream.suspects_all(counts.keys()) {
                return Err(LocalReply::new(StatusCode::SERVICE_UNAVAILABLE, "this node reaches no pods"));
            }
            return Err(LocalReply::new(StatusCode::OK, ""));
        }
        let challenge = table.challenges.response(&visit.host, path);
        let reply =
            challenge.map(|body| LocalReply { body: Some(body.clone()), ..LocalReply::new(StatusCode::OK, "") });
        if self.has_placeholder {
            let reply = reply
                .unwrap_or_else(|| LocalReply::new(StatusCode::MISDIRECTED_REQUEST, "the host has no certificate yet"));
            // A proxy in front must not reuse the connection for visitors.
            return Err(reply.with_header(CONNECTION, HeaderValue::from_static("close")));
        }
        if let Some(reply) = reply {
            return Err(reply);
        }

        let Some(frontend) = frontend else { return table.find(&visit.host, path) };
        if let Some(protocol) = upgrade {
            headers::set_upgrade(&mut head.headers, protocol.clone());
        }
        table.gateways.find(frontend, &visit.host, head)
    }

    /// Applies the route's filters, chooses a backend, and applies its filters. Returns the index of the backend.
    async fn filter(
        &self,
        request: &mut Routed,
        exchange: &Exchange,
        extra: &mut ResponseHeaders,
    ) -> Result<usize, LocalReply> {
        let Routed { head, body, visit, rule, .. } = request;
        let shared = &self.worker.shared;
        let context = filters::Context {
            state: &shared.filters,
            table: &shared.table,
            upstream: &shared.upstream,
            pool: &self.worker.pool,
            visit,
            rule,
            exchange,
        };
        if !rule.route.model.filters.is_empty() {
            Box::pin(filters::apply(context, &rule.route.model.filters, head, body, extra)).await?;
        }
        if rule.model.backend.is_some() {
            return Ok(0);
        }

        let (index, backend) = rule.route.next_backend()?;
        exchange.record().backend = index;
        if !backend.filters.is_empty() {
            Box::pin(filters::apply(context, &backend.filters, head, body, extra)).await?;
        }
        Ok(index)
    }

    /// Returns the pods of a rule's backend, and how they are verified.
    fn resolve(&self, rule: &Rule, backend: usize) -> Result<(Arc<Endpoints>, Server), LocalReply> {
        let table = self.worker.shared.table.load();
        let (service, port) = rule.target(backend)?;
        let endpoints = table.endpoints(service, port)?;
        let is_ingress = rule.model.backend.is_some();
        let policy = if is_ingress { None } else { table.policies.get(service, endpoints.port_name())? };
        Ok((endpoints.clone(), policy.map_or(Server::Pod, Server::VerifiedPod)))
    }

    async fn forward(
        &self,
        request: &mut Routed,
        exchange: &Arc<Exchange>,
        extra: &mut ResponseHeaders,
    ) -> Result<Response<ResponseBody>, LocalReply> {
        let shared = &self.worker.shared;
        let backend = self.filter(request, exchange, extra).await?;
        // A missing port belongs in the Service's error rate.
        let (endpoints, server) =
            self.resolve(&request.rule, backend).inspect_err(|_| exchange.record().is_forwarded = true)?;
        let has_length = request.body.size_hint().exact().is_some();

        exchange.add_deadline(request.rule.route.model.timeouts.request_ms);
        let transport = prepare(request, &endpoints, server, exchange).await.map_err(Failure::reply)?;
        exchange.add_deadline(request.rule.route.model.timeouts.backend_ms);

        let Routed { head, body, visit, rule, upgrade } = request;
        let cookie = rule.route.model.affinity.as_ref();
        let preferred = cookie.and_then(|cookie| affinity::endpoint(cookie, &head.headers, &endpoints));

        let call = Call {
            pool: &self.worker.pool,
            head,
            body,
            endpoints: &endpoints,
            preferred,
            transport,
            connect_timeout_s: rule.route.model.timeouts.connect_s,
            exchange: Some(exchange),
        };
        let (mut response, lease) = shared.upstream.send(&call).await?;

        let switched = headers::upgrade(response.headers());
        headers::prepare_response(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        if let Some(cookie) = cookie
            && preferred.is_none_or(|preferred| preferred.address != lease.endpoint.address)
        {
            extra.append(SET_COOKIE, affinity::set_cookie(cookie, rule, visit, &lease.endpoint).into_bytes());
        }

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let (protocol, (_, client)) = switched.zip(upgrade.take()).ok_or_else(unexpected_upgrade)?;
            let pod = hyper::upgrade::on(&mut response).await.map_err(|_| unexpected_upgrade())?;
            headers::set_upgrade(response.headers_mut(), protocol);
            exchange.clear_deadlines();
            tunnel::spawn(client, pod, exchange.clone(), self.activity.clone());
            return Ok(response.map(|_| ResponseBody::Empty));
        }
        if !has_length {
            exchange.allow_quiet_upload();
        }
        Ok(response.map(|body| ResponseBody::new(body, lease, exchange.clone())))
    }
}

/// Chooses the protocol towards the pod, starts the timeouts, and buffers a body that may have to be repeated.
async fn prepare(
    request: &mut Routed,
    endpoints: &Endpoints,
    server: Server,
    exchange: &Arc<Exchange>,
) -> Result<Transport, Failure> {
    let is_grpc = headers::is_grpc(&request.head.headers);
    let implied = Protocol { http2: endpoints.protocol.http2 || is_grpc, ..endpoints.protocol };
    let mut protocol = request.rule.route.model.protocol.unwrap_or(implied);
    protocol.tls |= matches!(server, Server::VerifiedPod(_));
    protocol.http2 &= request.upgrade.is_none();
    if let Some((protocol, _)) = &request.upgrade {
        headers::set_upgrade(&mut request.head.headers, protocol.clone());
    }
    if protocol.http2 {
        exchange.reserve(POD_WINDOW_BYTES)?;
    }

    // A gRPC stream has no response headers until its first message.
    let pod = if is_grpc && protocol.http2 { Sender::Streaming } else { Sender::Sending };
    let length = request.body.size_hint().exact();
    exchange.expect(Direction::Download, pod);
    match length {
        Some(0) => {}
        Some(_) => exchange.expect(Direction::Upload, Sender::Sending),
        None => exchange.expect(Direction::Upload, pod),
    }
    if matches!(length, Some(1..=MAX_BUFFERED_BYTES)) && request.head.method.is_idempotent() {
        request.body = request.body.clone().buffer(exchange).await?;
    }

    exchange.record().is_forwarded = true;
    Ok(Transport { protocol, has_small_buffers: request.head.version == Version::HTTP_2, server })
}

fn unexpected_upgrade() -> LocalReply {
    Failure::PodBody.reply().because("BackendFailed", "the pod switched to a protocol that was not requested")
}

fn local_response(reply: LocalReply, is_grpc: bool, exchange: &Arc<Exchange>) -> Response<ResponseBody> {
    exchange.expect(Direction::Download, Sender::Done);
    let LocalReply { status, message, .. } = reply;
    let mut response = Response::default();
    *response.status_mut() = status;
    response.headers_mut().extend(reply.headers.iter().cloned());

    let error = (status.as_u16() >= 400).then(|| format!("{status}: {message}\n"));
    if is_grpc && error.is_some() {
        *response.status_mut() = StatusCode::OK;
        headers::set_grpc_error(response.headers_mut(), status, message);
    } else if let Some(text) = error.or_else(|| reply.body.as_deref().map(str::to_owned)) {
        let text = Chunk::new(text.into(), Direction::Download, exchange);
        *response.body_mut() = text.map_or(ResponseBody::Empty, ResponseBody::Local);
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    }
    exchange.record().set_reply(&reply);
    response
}
