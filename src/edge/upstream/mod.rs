//! The HTTP client for backends. It takes turns between pods, pools connections, and retries on another pod.
//!
//! A slow connection attempt races with one to another node, and only the winner carries the request. A slow response
//! alone repeats nothing, because that would multiply the load of an overloaded application.
//!
//! **Invariant:** a request is repeated only if no pod can have received it, or if it is idempotent and its whole body
//! is buffered. Suspicion of a node fails a request only after [`SUSPECT_TIMEOUT`].

mod body;
mod connector;
mod pool;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::dial;
use base::tcp::KeepaliveTcpStream;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use http::header::{CONTENT_LENGTH, HOST, TE, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use rand::seq::SliceRandom as _;
use rpc::tls::CaBundle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::body::RequestBody;
use crate::exchange::Exchange;
use crate::last_choices::{LastChoices, Rank};
use crate::reply::LocalReply;
use crate::table::{Endpoint, Endpoints};
use crate::telemetry::Telemetry;
pub use body::ResponseBody;
use connector::Connector;
use pool::Lease;
pub use pool::{Pool, Server, Transport};

const MAX_ATTEMPTS: usize = 4;
/// Default timeout for connecting to a pod. It is long enough for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a request waits for its response before the pod's node is checked.
const SLOW_RESPONSE_DELAY: Duration = Duration::from_millis(200);
/// How long a request waits for a pod whose node stays suspected. TCP cannot end the wait if the node is frozen,
/// because its kernel still responds. A node on which only hactl hangs looks the same, so this outlasts the restart
/// by the watchdog.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The head of a backend's response, and the connection on which its body arrives.
pub type Reply = (Response<Incoming>, Lease);

/// A request, with the servers that may get it.
pub struct Call<'a> {
    /// The worker's idle connections.
    pub pool: &'a Arc<Pool>,
    /// The method, the path and query, and the headers with `Host`.
    pub head: &'a Parts,
    /// The body.
    pub body: &'a RequestBody,
    /// The servers.
    pub endpoints: &'a Endpoints,
    /// The server of the client's session.
    pub preferred: Option<&'a Arc<Endpoint>>,
    /// How to talk to them.
    pub transport: Transport,
    /// The timeout for connecting, unless it is the default.
    pub connect_timeout_s: Option<u32>,
    /// The exchange that records the chosen server.
    pub exchange: Option<&'a Exchange>,
}

impl Call<'_> {
    /// Builds the request for one attempt. Its framing follows from the body, never from the client's headers.
    fn request(&self) -> Result<Request<RequestBody>, http::Error> {
        let mut request = Request::new(self.body.clone());
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = self.head.uri.clone();
        *request.headers_mut() = self.head.headers.clone();

        let protocol = self.transport.protocol;
        let headers = request.headers_mut();
        let had_length = headers.remove(CONTENT_LENGTH).is_some();
        match self.body.size_hint().exact() {
            Some(0) if !had_length => None,
            Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
            None if protocol.http2 => None,
            None => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
        };

        if protocol.http2 {
            headers.insert(TE, HeaderValue::from_static("trailers"));
            let host = headers.remove(HOST);
            let uri = Uri::builder().scheme(if protocol.tls { "https" } else { "http" });
            let uri = uri.authority(host.as_ref().map_or(&[][..], HeaderValue::as_bytes));
            *request.uri_mut() = uri.path_and_query(self.head.uri.to_string()).build()?;
            *request.version_mut() = Version::HTTP_2;
        }
        Ok(request)
    }

    fn is_repeatable(&self) -> bool {
        self.head.method.is_idempotent() && !matches!(self.body, RequestBody::Streamed(_))
    }

    fn record(&self, endpoint: Option<&Arc<Endpoint>>) {
        if let Some(exchange) = self.exchange {
            exchange.record().endpoint = endpoint.cloned();
        }
    }
}

/// Sends requests to backends.
pub struct Client {
    connector: Connector,
    /// The names of the nodes to route around.
    suspects: watch::Sender<BTreeSet<String>>,
    last_choices: watch::Sender<LastChoices>,
    telemetry: Arc<Telemetry>,
}

impl Client {
    /// Creates a client that connects to pods from the node's `gateways`, one for each family. Blocks.
    pub fn new(gateways: Vec<IpAddr>, telemetry: Arc<Telemetry>) -> io::Result<Self> {
        Ok(Self {
            connector: Connector::new(gateways)?,
            suspects: watch::Sender::default(),
            last_choices: watch::Sender::default(),
            telemetry,
        })
    }

    /// Returns the machine's root certificates, which cannot be read in the sandbox.
    pub fn system_roots(&self) -> Option<CaBundle> {
        self.connector.system_roots()
    }

    /// Replaces the names of the nodes to route around.
    pub fn set_suspects(&self, nodes: BTreeSet<String>) {
        self.suspects.send_if_modified(|current| std::mem::replace(current, nodes) != *current);
    }

    /// Returns whether all of `nodes` are routed around.
    pub fn suspects_all<'a>(&self, mut nodes: impl Iterator<Item = &'a String>) -> bool {
        let suspects = self.suspects.borrow();
        nodes.all(|node| suspects.contains(node))
    }

    /// Replaces the nodes whose pods are tried after the others.
    pub fn set_last_choices(&self, choices: LastChoices) {
        self.last_choices.send_replace(choices);
    }

    /// Sends a request to one of its servers.
    ///
    /// # Errors
    /// 503 if there is none, and 502 with the last cause if none responds.
    pub async fn send(&self, call: &Call<'_>) -> Result<Reply, LocalReply> {
        let first = call.preferred.or_else(|| call.endpoints.next()).ok_or_else(no_endpoints)?;
        let remaining = MAX_ATTEMPTS.min(call.endpoints.all().len() + 1);
        let mut attempts = Attempts { client: self, call, first, tried: Vec::new(), remaining };
        match attempts.attempt().await {
            Ok(reply) => Ok(reply),
            // The rare paths are boxed, so that they do not enlarge the state of every request.
            Err(error) => Box::pin(attempts.retry(error)).await,
        }
    }

    /// Opens a TCP connection to one of `endpoints`, which is chosen as for a request. Fails like [`Self::send`].
    pub async fn open(&self, endpoints: &Endpoints) -> Result<(KeepaliveTcpStream, Arc<Endpoint>), LocalReply> {
        let first = endpoints.next().ok_or_else(no_endpoints)?;
        let candidates = self.candidates(endpoints, first, &[], MAX_ATTEMPTS);
        let attempts = Vec::from_iter(
            candidates.iter().map(|one| observe(one, self.connector.open(one.address, false, CONNECT_TIMEOUT))),
        );
        let outcome = dial::first_success(attempts, |index| candidates[index - 1].hedge_delay()).await;

        self.pass_over(&candidates[..outcome.as_ref().map_or(candidates.len(), |(index, _)| *index)]);
        let (index, stream) = outcome.map_err(|mut causes| no_response(causes.pop().unwrap_or_default()))?;
        Ok((stream, candidates[index].clone()))
    }

    /// Returns the endpoints for `count` further attempts, in order of preference.
    fn candidates<'a>(
        &self,
        endpoints: &'a Endpoints,
        first: &Arc<Endpoint>,
        tried: &[SocketAddr],
        count: usize,
    ) -> Vec<&'a Arc<Endpoint>> {
        // A terminating pod that can be reached is better than a ready one that cannot.
        let suspects = self.suspects.borrow();
        let tier = |endpoint: &Arc<Endpoint>| (suspects.contains(&endpoint.node), !endpoint.is_ready);
        let all = endpoints.all();
        let best = all.iter().map(tier).min();

        let mut candidates = Vec::from_iter(all.iter().filter(|endpoint| Some(tier(endpoint)) == best));
        let choices = self.last_choices.borrow();
        let cutoff = choices.cutoff(candidates.iter().map(|one| one.node.as_str()));
        candidates.shuffle(&mut rand::rng());
        candidates.sort_by_cached_key(|one| {
            let is_last_choice = choices.rank(&one.node) > cutoff;
            (tried.contains(&one.address), one.has_recently_failed(), is_last_choice, !Arc::ptr_eq(one, first))
        });
        dial::spread(&mut candidates, count, |one, other| one.node == other.node);
        candidates.truncate(count);
        candidates
    }

    /// Records that `endpoints` did not accept a connection in time.
    fn pass_over(&self, endpoints: &[&Arc<Endpoint>]) {
        for endpoint in endpoints {
            self.telemetry.hint(endpoint.address.ip());
            endpoint.record_passed_over();
        }
    }

    fn may_avoid(&self, endpoint: &Endpoint) -> bool {
        self.suspects.borrow().contains(&endpoint.node)
            || self.last_choices.borrow().rank(&endpoint.node) != Rank::Healthy
    }

    /// Returns when `node` has been suspected for [`SUSPECT_TIMEOUT`] without a break.
    async fn wait_for_outage(&self, node: &str) {
        let mut suspects = self.suspects.subscribe();
        while suspects.wait_for(|suspects| suspects.contains(node)).await.is_ok() {
            if timeout(SUSPECT_TIMEOUT, suspects.wait_for(|suspects| !suspects.contains(node))).await.is_err() {
                return;
            }
        }
    }
}

fn no_endpoints() -> LocalReply {
    let reply = LocalReply::new(StatusCode::SERVICE_UNAVAILABLE, "no pod is ready");
    reply.because("NoEndpoints", "the Service has no ready pod")
}

/// Why a pod has not responded.
#[derive(Default)]
struct PodError {
    message: String,
    /// Whether it has refused the connection.
    is_refusal: bool,
}

impl PodError {
    fn other(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_refusal: false }
    }
}

fn no_response(cause: PodError) -> LocalReply {
    let reason = if cause.is_refusal { routing::BACKEND_REFUSED } else { "BackendFailed" };
    LocalReply::new(StatusCode::BAD_GATEWAY, "no pod responded").because(reason, cause.message)
}

/// Waits for a connection to `endpoint`, and records the outcome there.
async fn observe<T>(endpoint: &Endpoint, connecting: impl Future<Output = io::Result<T>>) -> Result<T, PodError> {
    let started = Instant::now();
    let outcome = connecting.await;
    match outcome {
        Ok(_) => endpoint.record_connected(started.elapsed()),
        Err(_) => endpoint.record_failure(),
    }
    outcome.map_err(|error| PodError {
        message: format!("failed to connect to {endpoint}: {error}"),
        is_refusal: error.kind() == io::ErrorKind::ConnectionRefused,
    })
}

/// The reason why an attempt has returned no response.
enum AttemptError<'a> {
    /// It has failed for this cause.
    Failed(PodError),
    /// The pod's node is suspected, but the response may still arrive.
    Suspected(BoxFuture<'a, Option<Reply>>),
}

/// The attempts to get a response to one request.
struct Attempts<'a> {
    client: &'a Client,
    call: &'a Call<'a>,
    /// The endpoint whose turn it is.
    first: &'a Arc<Endpoint>,
    tried: Vec<SocketAddr>,
    remaining: usize,
}

const UNREACHABLE: &str = "the pod's node is unreachable";

impl<'a> Attempts<'a> {
    async fn retry(&mut self, mut error: AttemptError<'a>) -> Result<Reply, LocalReply> {
        let mut suspected = FuturesUnordered::new();
        let mut cause = PodError::other(UNREACHABLE);
        let reply = loop {
            match error {
                AttemptError::Failed(last) => cause = last,
                AttemptError::Suspected(late) => suspected.push(late),
            }
            let mut late = (&mut suspected).filter_map(std::future::ready);
            if self.remaining == 0 {
                break late.next().await;
            }
            error = tokio::select! {
                biased;
                Some(reply) = late.next() => break Some(reply),
                outcome = self.attempt() => match outcome {
                    Ok(reply) => break Some(reply),
                    Err(error) => error,
                },
            };
        };

        reply.ok_or_else(|| no_response(cause)).inspect(|(_, lease)| self.call.record(Some(&lease.endpoint)))
    }

    /// Sends the request at most once, and waits for the response.
    async fn attempt(&mut self) -> Result<Reply, AttemptError<'a>> {
        let Self { client, call, first, .. } = *self;
        let is_first_usable =
            self.tried.is_empty() && first.is_ready && !first.has_recently_failed() && !client.may_avoid(first);
        let pooled = if is_first_usable { call.pool.take(first, &call.transport) } else { None };
        let mut lease = match pooled {
            Some(lease) => lease,
            None => Box::pin(self.connect_hedged()).await?,
        };
        self.remaining -= 1;
        call.record(Some(&lease.endpoint));

        let request = call.request().map_err(|error| AttemptError::Failed(PodError::other(error.to_string())))?;
        let mut response = Box::pin(lease.send(request));
        let suspicion = async {
            sleep(SLOW_RESPONSE_DELAY).await;
            Box::pin(self.wait_for_suspicion(&lease.endpoint)).await
        };
        let should_repeat = tokio::select! {
            biased;
            outcome = &mut response => {
                let mut error = match outcome {
                    Ok(response) => return Ok((response, lease)),
                    Err(error) => error,
                };
                self.tried.push(lease.endpoint.address);
                if error.take_message().is_none() && !call.is_repeatable() {
                    self.remaining = 0;
                }
                return Err(AttemptError::Failed(PodError::other(base::error::chain(&error.into_error()))));
            }
            should_repeat = suspicion => should_repeat,
        };

        if !should_repeat {
            self.remaining = 0;
            return Err(AttemptError::Failed(PodError::other(UNREACHABLE)));
        }
        self.tried.push(lease.endpoint.address);
        Err(AttemptError::Suspected(Box::pin(async move {
            tokio::select! {
                biased;
                outcome = response => Some((outcome.ok()?, lease)),
                () = client.wait_for_outage(&lease.endpoint.node) => None,
            }
        })))
    }

    /// Returns the first connection to any of the candidates.
    async fn connect_hedged(&mut self) -> Result<Lease, AttemptError<'a>> {
        let candidates = self.client.candidates(self.call.endpoints, self.first, &self.tried, self.remaining);
        // One lost packet must not end a session.
        let delay = |endpoint| match self.call.preferred {
            Some(preferred) if Arc::ptr_eq(preferred, endpoint) => CONNECT_TIMEOUT,
            _ => endpoint.hedge_delay(),
        };
        let attempts = Vec::from_iter(candidates.iter().map(|endpoint| self.connect(endpoint)));
        let outcome = dial::first_success(attempts, |index| delay(candidates[index - 1])).await;

        let passed_over = outcome.as_ref().map_or(candidates.len(), |(index, _)| *index);
        self.remaining -= passed_over;
        self.client.pass_over(&candidates[..passed_over]);
        self.call.record(None);
        outcome.map(|(_, lease)| lease).map_err(|mut causes| AttemptError::Failed(causes.pop().unwrap_or_default()))
    }

    async fn connect(&self, endpoint: &Arc<Endpoint>) -> Result<Lease, PodError> {
        let Call { pool, transport, connect_timeout_s, .. } = self.call;
        // If one pooled connection has failed, the pod may have closed the others too.
        if !self.tried.contains(&endpoint.address)
            && let Some(lease) = pool.take(endpoint, transport)
        {
            return Ok(lease);
        }

        let limit = connect_timeout_s.map_or(CONNECT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
        let connecting = Box::pin(self.client.connector.connect(endpoint.address, transport, limit));
        Ok(pool.lease(endpoint, Box::new(observe(endpoint, connecting).await?)))
    }

    /// Reports a slow response. Returns true when the request should be repeated on another node, and false when it
    /// should fail.
    async fn wait_for_suspicion(&self, endpoint: &Endpoint) -> bool {
        self.client.telemetry.hint(endpoint.address.ip());

        let mut suspects = self.client.suspects.subscribe();
        let has_better_pod = |suspects: &BTreeSet<String>| {
            suspects.contains(&endpoint.node)
                && self.call.endpoints.all().iter().any(|other| !suspects.contains(&other.node))
        };
        let can_repeat = async { self.call.is_repeatable() && suspects.wait_for(has_better_pod).await.is_ok() };
        tokio::select! {
            true = can_repeat => true,
            () = self.client.wait_for_outage(&endpoint.node) => false,
        }
    }
}
