//! The HTTPS client through which a master calls webhooks and aggregated API servers.
//!
//! ```text
//! request ─ ready endpoints ─ take turns ─ pool of that endpoint ─ HTTP/1.1 ─ TLS ─ node stream or TCP
//! ```
//!
//! The endpoint is chosen for each request, so a pooled connection to a pod is unused as soon as the pod is not ready.
//! `failover` covers the seconds until then.
//!
//! **Invariant:** only aggregated API servers are shown the front-proxy certificate, and no redirect is followed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use apiserver::{AggregatedApiTransport, ProxiedClientRequest, StreamError, StreamOpener};
use axum::body::{Body, HttpBody as _};
use base::limit::FairSemaphore;
use base::{dial, task};
use bytes::Bytes;
use control::aggregation::endpoints::{self, BackendEndpoint};
use control::aggregation::{RemoteApiService, front_proxy_key};
use control::backend::{BackendError, WebhookAddress, WebhookClient, WebhookRequest};
use control::context::SecretEncryptor;
use http::{Request, Response, Uri, header};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use replica::Replica;
use rpc::tls::BackendTrust;
use rustls::pki_types::ServerName;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::connector::BackendConnector;
use super::failover::{self, Prober};
use super::front_proxy;

/// Maximum number of endpoints that have a connection pool. The least recently used pool is closed first.
const MAX_POOLS: usize = 256;
/// Maximum number of concurrent webhook calls to one pod. Those of three masters fit into the streams that a node
/// allows for one Service. More calls wait.
const MAX_CALLS_PER_POD: usize = 40;
/// Maximum number of concurrent webhook calls to a host that is dialled directly.
const MAX_CALLS_PER_HOST: usize = 128;
/// Half of an endpoint's calls are reserved, and a flow gets this many of them, so its slow calls block no other flow.
const RESERVED_CALLS_PER_FLOW: usize = 2;
/// Maximum number of idle connections to one endpoint. Each takes one of the limited streams of a node.
const MAX_IDLE_CONNECTIONS: usize = 16;
/// Time after which an idle connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies the connections that are interchangeable.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionPoolKey {
    endpoint: BackendEndpoint,
    server_name: String,
    /// The PEM certificates that verify the backend; `None` if it is not verified.
    ca_bundle: Option<Bytes>,
    /// The revision of the front-proxy certificate that is presented; `None` for a webhook.
    front_proxy_revision: Option<u64>,
    /// The class of the API clients' requests that are carried, or `None` for the master's own.
    proxied: Option<ProxiedClientRequest>,
}

/// The connections to one endpoint.
#[derive(Clone)]
struct ConnectionPool {
    client: Client<BackendConnector, Body>,
    calls: Arc<FairSemaphore>,
    prober: Arc<Prober>,
    last_used: Instant,
}

impl ConnectionPool {
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, BackendError> {
        let response = self.client.request(request).await.map_err(failed)?;
        self.prober.record_response();
        Ok(response.map(Body::new))
    }
}

/// The endpoints for one request. They are the same if there is only one.
struct Route {
    first: ConnectionPool,
    second: ConnectionPool,
    /// Whether `second` would survive the failure of the node of `first`.
    spans_nodes: bool,
}

impl Route {
    /// Returns when the request should also be sent to the second endpoint.
    async fn wait_for_failure(&self) {
        if !self.spans_nodes {
            std::future::pending::<()>().await;
        }
        self.first.prober.wait_for_failure(&self.second.prober).await;
    }
}

/// A call to a webhook, whose attempts share its timeouts.
struct WebhookCall<'a> {
    request: WebhookRequest<'a>,
    url: Uri,
    queued_at: Instant,
    /// When an attempt first got a permit.
    sent_at: OnceLock<Instant>,
}

impl WebhookCall<'_> {
    /// Posts the request to one endpoint.
    ///
    /// The wait for a permit does not count towards the webhook's timeout. Otherwise a backlog would look like a
    /// failure of the webhook, which its failure policy may ignore.
    async fn attempt(&self, pool: &ConnectionPool) -> Result<Bytes, BackendError> {
        let call = &self.request;
        let now = Instant::now();
        let sent_at = self.sent_at.get().copied().unwrap_or(now);
        let wait_left = call.timeout.saturating_sub(sent_at - self.queued_at);
        let call_left = call.timeout.saturating_sub(now - sent_at);

        // One server often has several webhooks, of which only one may hang.
        let flow = format!("{} {}", self.url.path(), call.flow.as_str());
        let Ok(_permit) = timeout(wait_left, pool.calls.acquire(&flow)).await else {
            return Err(BackendError::Overloaded);
        };
        self.sent_at.get_or_init(Instant::now);

        let request = Request::post(self.url.clone())
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json, */*")
            .header(header::USER_AGENT, "kube-apiserver-admission")
            .body(Body::from(call.body.clone()))
            .map_err(invalid_url)?;
        let exchange = async {
            let response = pool.send(request).await?;
            apiserver::read_response(response, call.max_response_bytes).await
        };
        timeout(call_left, exchange).await.unwrap_or(Err(BackendError::Timeout))
    }
}

/// The connections of a master to webhooks and aggregated API servers.
pub struct BackendHttpsClient {
    replica: Replica,
    streams: Arc<dyn StreamOpener>,
    encryptor: Arc<dyn SecretEncryptor>,
    pools: Mutex<BTreeMap<ConnectionPoolKey, ConnectionPool>>,
    /// Counts the requests, so that they take turns among the endpoints of a Service.
    turn: AtomicUsize,
}

impl BackendHttpsClient {
    /// Creates a client that reaches pods through `streams`. `encryptor` decrypts the front-proxy key.
    pub fn new(replica: Replica, streams: Arc<dyn StreamOpener>, encryptor: Arc<dyn SecretEncryptor>) -> Self {
        Self { replica, streams, encryptor, pools: Mutex::default(), turn: AtomicUsize::new(0) }
    }

    async fn pool(&self, key: ConnectionPoolKey) -> Result<ConnectionPool, BackendError> {
        let pools = || self.pools.lock();
        let existing = pools().get_mut(&key).map(|pool| {
            pool.last_used = Instant::now();
            pool.clone()
        });
        if let Some(pool) = existing {
            return Ok(pool);
        }
        let pool = self.new_pool(&key).await?;
        let mut pools = pools();
        if pools.len() >= MAX_POOLS
            && let Some(oldest) = pools.iter().min_by_key(|(_, pool)| pool.last_used).map(|(key, _)| key.clone())
        {
            pools.remove(&oldest);
        }
        Ok(pools.entry(key).or_insert(pool).clone())
    }

    async fn new_pool(&self, key: &ConnectionPoolKey) -> Result<ConnectionPool, BackendError> {
        let server_name = ServerName::try_from(key.server_name.clone());
        let server_name = server_name.map_err(|error| BackendError::InvalidUrl(error.to_string()))?;
        let credential = match key.front_proxy_revision {
            Some(_) => Some(front_proxy::credential(&self.replica.local_state(), &*self.encryptor).map_err(failed)?),
            None => None,
        };
        let ca_bundle = key.ca_bundle.clone();
        // The machine's roots are read from files.
        let tls = task::blocking(move || {
            let trust = match &ca_bundle {
                None => BackendTrust::Any,
                Some(bundle) if bundle.is_empty() => BackendTrust::system().map_err(failed)?,
                Some(bundle) => BackendTrust::from_pem(bundle).ok_or(BackendError::InvalidCaBundle)?,
            };
            rpc::tls::backend_client(trust, credential.as_ref()).map_err(failed)
        });
        let tls = task::catch_panic("request", "backend TLS", tls).await.map_err(failed)??.into();
        let endpoint = key.endpoint.clone();
        let proxied = key.proxied;
        let connector = BackendConnector { endpoint, server_name, proxied, tls, streams: self.streams.clone() };
        let prober = Arc::new(Prober::new(connector.clone()));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .build(connector);
        let max_calls = match key.endpoint {
            BackendEndpoint::Pod { .. } => MAX_CALLS_PER_POD,
            BackendEndpoint::Host { .. } => MAX_CALLS_PER_HOST,
        };
        let calls = Arc::new(FairSemaphore::new(max_calls / 2, RESERVED_CALLS_PER_FLOW).with_shared(max_calls / 2));
        Ok(ConnectionPool { client, calls, prober, last_used: Instant::now() })
    }

    /// Chooses among the endpoints of one backend. They take turns, but those that failed a probe come last.
    async fn route(&self, mut keys: Vec<ConnectionPoolKey>, server_name: &str) -> Result<Route, BackendError> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % keys.len().max(1);
        keys.rotate_left(turn);
        keys.sort_by_cached_key(|key| self.pools.lock().get(key).is_some_and(|pool| pool.prober.has_failed()));
        dial::spread(&mut keys, 2, |one, other| machine_of(one) == machine_of(other));

        let mut keys = keys.into_iter();
        let first = keys.next().ok_or_else(|| BackendError::NoEndpoints(server_name.to_owned()))?;
        let second = keys.next().unwrap_or_else(|| first.clone());
        let spans_nodes = machine_of(&first) != machine_of(&second);
        Ok(Route { first: self.pool(first).await?, second: self.pool(second).await?, spans_nodes })
    }

    /// Posts to a webhook. Tries once more on the next endpoint if the connection fails, because the webhook may have
    /// closed an idle connection or its pod may have just stopped, and also if the endpoint fails a probe meanwhile.
    async fn post(&self, call: WebhookRequest<'_>) -> Result<Bytes, BackendError> {
        let config = call.config;
        let url: Uri = config.url(call.timeout).parse().map_err(invalid_url)?;
        let server_name = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let endpoints = match &config.address {
            WebhookAddress::Service { service, .. } => endpoints::resolve(&self.replica.local_state(), service)?,
            WebhookAddress::Url(_) => {
                vec![BackendEndpoint::Host { host: server_name.clone(), port: url.port_u16().unwrap_or(443) }]
            }
        };
        let keys = Vec::from_iter(endpoints.into_iter().map(|endpoint| ConnectionPoolKey {
            endpoint,
            server_name: server_name.clone(),
            ca_bundle: Some(config.ca_bundle.clone()),
            front_proxy_revision: None,
            proxied: None,
        }));
        let route = self.route(keys, &server_name).await?;

        let call = WebhookCall { request: call, url, queued_at: Instant::now(), sent_at: OnceLock::new() };
        failover::race(call.attempt(&route.first), route.wait_for_failure(), call.attempt(&route.second)).await
    }
}

#[async_trait::async_trait]
impl AggregatedApiTransport for BackendHttpsClient {
    async fn send(&self, api: &RemoteApiService, mut request: Request<Body>) -> Result<Response<Body>, BackendError> {
        let server_name = api.service.server_name();
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        *request.uri_mut() =
            format!("https://{server_name}:{}{path}", api.service.port).parse().map_err(invalid_url)?;
        let keys = {
            let state = self.replica.local_state();
            let endpoints = endpoints::resolve(&state, &api.service)?;
            let front_proxy_revision = Some(state.get(&front_proxy_key()).map_or(0, |record| record.revision));
            Vec::from_iter(endpoints.into_iter().map(|endpoint| ConnectionPoolKey {
                endpoint,
                server_name: server_name.clone(),
                ca_bundle: (!api.insecure_skip_tls_verify).then(|| api.ca_bundle.clone()),
                front_proxy_revision,
                proxied: request.extensions().get::<ProxiedClientRequest>().copied(),
            }))
        };
        let route = self.route(keys, &server_name).await?;

        // An upgrade may start a command, as `exec` does.
        let is_read = request.method().is_safe() && !request.headers().contains_key(header::UPGRADE);
        if is_read && request.body().is_end_stream() {
            let head = request.map(drop);
            let first = route.first.send(head.clone().map(|()| Body::empty()));
            let second = route.second.send(head.map(|()| Body::empty()));
            return failover::race(first, route.wait_for_failure(), second).await;
        }

        route.first.send(request).await
    }
}

/// Calls webhooks on the master's main runtime, whichever thread asks.
///
/// It is part of the settings, from which the node sessions are built, and needs those sessions itself. So it is
/// created first and attached later, and it holds the client weakly.
pub struct MasterWebhookClient {
    runtime: tokio::runtime::Handle,
    client: OnceLock<Weak<BackendHttpsClient>>,
}

impl MasterWebhookClient {
    /// Creates a webhook client whose calls fail until [`Self::attach`] is called.
    pub fn new(runtime: tokio::runtime::Handle) -> Self {
        Self { runtime, client: OnceLock::new() }
    }

    /// Sets the connections to use. Only the first call has an effect.
    pub fn attach(&self, client: &Arc<BackendHttpsClient>) {
        self.client.get_or_init(|| Arc::downgrade(client));
    }
}

impl std::fmt::Debug for MasterWebhookClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MasterWebhookClient")
    }
}

#[async_trait::async_trait]
impl WebhookClient for MasterWebhookClient {
    async fn post(&self, request: WebhookRequest<'_>) -> Result<Bytes, BackendError> {
        let client = self.client.get().and_then(Weak::upgrade);
        let client = client.ok_or_else(|| BackendError::Connection("the master is not running".to_owned()))?;
        let WebhookRequest { config, flow, body, timeout, max_response_bytes } = request;
        let config = config.clone();
        let flow = flow.clone();
        let call = self.runtime.spawn(async move {
            client.post(WebhookRequest { config: &config, flow: &flow, body, timeout, max_response_bytes }).await
        });
        AbortOnDropHandle::new(call).await.map_err(failed)?
    }
}

/// Returns the name of the node or host of an endpoint.
fn machine_of(key: &ConnectionPoolKey) -> &str {
    match &key.endpoint {
        BackendEndpoint::Pod { node, .. } => node,
        BackendEndpoint::Host { host, .. } => host,
    }
}

fn invalid_url(error: impl std::fmt::Display) -> BackendError {
    BackendError::InvalidUrl(error.to_string())
}

/// Converts an error to its innermost cause, because the outer layers of the HTTP client only say that it failed.
pub(super) fn failed(error: impl std::error::Error + 'static) -> BackendError {
    let mut cause: &(dyn std::error::Error + 'static) = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }

    let wrapped = cause.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    match wrapped.and_then(|error| error.downcast_ref()) {
        Some(StreamError::Overloaded(_)) => BackendError::Overloaded,
        _ => BackendError::Connection(cause.to_string()),
    }
}
