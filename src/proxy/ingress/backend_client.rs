//! The Ingress proxy's HTTP client for backend pods. It pools connections and retries on another pod when one fails.
//!
//! A slow connection attempt races with one to another node, and only the winner carries the request. A slow response
//! alone repeats nothing, because that would multiply the load of an overloaded application.
//!
//! **Invariant:** a request is repeated only if no pod can have received it, or if it is idempotent and its whole body
//! is buffered. Suspicion of a node fails a request only after [`SUSPECT_TIMEOUT`].

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use base::dial;
use futures::future::{Either, Ready, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::{Request, Response, StatusCode, Version, request::Parts};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{Client, Error, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::{Instant, sleep, timeout};

use super::body::{CountingBody, RequestBody};
use super::connector::{HedgeDelays, MAX_HEDGE_DELAY, PodConnector};
use super::{Channels, IngressRejection};
use crate::feed::network_state::usable_targets;
use crate::forward::RecentlyFailedServers;
use crate::reachability::Suspects;
use crate::sockets::{FairConcurrencyLimiter, FairConcurrencyPermit};
use crate::traffic::{EndpointCounters, TrafficMetric};

const MAX_ATTEMPTS: usize = 4;
/// Idle timeout of pooled connections. It is shorter than that of most servers, because a request sent on a closing
/// connection cannot always be retried.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a request waits for its response before the pod's node is checked.
const SLOW_RESPONSE_DELAY: Duration = Duration::from_millis(200);
/// How long a request waits for a pod whose node stays suspected. TCP cannot end the wait if the node is frozen,
/// because its kernel still responds. A node on which only hactl hangs looks the same, so this is nginx's
/// `proxy_read_timeout`, which outlasts the restart by the watchdog.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a body that is buffered so that its request can be repeated. Linkerd has the same limit.
const MAX_BUFFERED_BYTES: u64 = 64 << 10;
/// Maximum number of buffered bodies. No namespace may hold more than are still free; further ones are streamed.
const MAX_BUFFERED_BODIES: usize = 512;
/// Timeout for receiving a body that is buffered.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(60);
const NO_RESPONSE: IngressRejection = (StatusCode::BAD_GATEWAY, "no pod responded");

type Target<'a> = (SocketAddr, &'a rpc::pb::Endpoint);

/// A routed request, with the pods that may serve it.
pub struct BackendRequest<'a> {
    /// The request line and headers. Its HTTP version is used towards the pod.
    pub head: Parts,
    /// The client's body, which has not been read.
    pub body: Incoming,
    /// The Service, as `NAMESPACE/NAME`.
    pub service: &'a str,
    /// All endpoints of the Service, each with its target address.
    pub pods: Vec<Target<'a>>,
}

/// Sends the Ingress proxy's requests to backend pods over pooled connections.
pub struct IngressBackendClient {
    channels: Channels,
    /// The connection pools for HTTP/1.1 and for HTTP/2.
    clients: [Client<PodConnector, CountingBody>; 2],
    recently_failed: RecentlyFailedServers,
    delays: Arc<HedgeDelays>,
    buffers: FairConcurrencyLimiter<String>,
}

impl IngressBackendClient {
    /// Creates a client that connects from the address `gateway`.
    pub fn new(channels: Channels, gateway: IpAddr) -> Self {
        let connector = PodConnector { gateway, delays: Arc::default() };
        let mut builder = Client::builder(TokioExecutor::new());
        builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new()).pool_idle_timeout(POOL_IDLE_TIMEOUT);
        Self {
            channels,
            clients: [false, true].map(|http2| builder.http2_only(http2).build(connector.clone())),
            recently_failed: RecentlyFailedServers::default(),
            delays: connector.delays,
            buffers: FairConcurrencyLimiter::new(MAX_BUFFERED_BODIES),
        }
    }

    /// Sends a request to one of its pods, and counts it.
    ///
    /// # Errors
    /// Returns the status and message for the client if its body is incomplete, no pod is ready, or none responds.
    pub async fn send(&self, request: BackendRequest<'_>) -> Result<Response<CountingBody>, IngressRejection> {
        let started = Instant::now();
        let buffer_permit = self.buffer_permit(&request);
        let BackendRequest { head, body, service, mut pods } = request;
        let body = if buffer_permit.is_some() {
            let buffered = timeout(BUFFER_TIMEOUT, RequestBody::buffer(body)).await;
            let buffered = buffered.map_err(|_| (StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time"))?;
            buffered.map_err(|_| (StatusCode::BAD_REQUEST, "the body is incomplete"))?
        } else {
            RequestBody::new(body)
        };

        // A draining pod that can be reached is better than a ready one that cannot.
        pods.retain(|(_, endpoint)| endpoint.ready || endpoint.draining);
        self.avoid_suspects(&mut pods);
        let mut pods = usable_targets(pods);
        self.recently_failed.order(&mut pods, |(address, _)| *address);

        let outcome = if pods.is_empty() {
            Err((StatusCode::SERVICE_UNAVAILABLE, "no pod is ready"))
        } else {
            let attempts_left = MAX_ATTEMPTS.min(pods.len() + 1);
            let mut exchange = Exchange { client: self, head, body, service, pods, attempts_left };
            exchange.run().await
        };

        match &outcome {
            Ok(response) => {
                let counters = &response.body().counters;
                counters.add(TrafficMetric::Requests, 1);
                counters.add(TrafficMetric::LatencyMicros, started.elapsed().as_micros().try_into().unwrap_or(0));
            }
            Err(_) => self.channels.requests.counters(service, "").add(TrafficMetric::Requests, 1),
        }
        outcome
    }

    /// Returns a permit if the request has a body that should be buffered.
    fn buffer_permit(&self, request: &BackendRequest<'_>) -> Option<FairConcurrencyPermit<String>> {
        let is_small = matches!(request.body.size_hint().exact(), Some(1..=MAX_BUFFERED_BYTES));
        if !is_small || !request.head.method.is_idempotent() {
            return None;
        }
        self.buffers.try_acquire(crate::tables::namespace_of(request.service).to_owned())
    }

    fn avoid_suspects(&self, pods: &mut Vec<Target<'_>>) {
        self.channels.suspects.borrow().avoid(pods, |(_, endpoint)| endpoint.node.as_str());
    }

    /// Returns when `node` has been suspected for [`SUSPECT_TIMEOUT`] without a break.
    async fn wait_for_outage(&self, node: &str) {
        let mut suspects = self.channels.suspects.clone();
        while suspects.wait_for(|suspects| suspects.contains(node)).await.is_ok() {
            let recovery = async {
                // A replaced dataplane gets no updates.
                if suspects.wait_for(|suspects| !suspects.contains(node)).await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            if timeout(SUSPECT_TIMEOUT, recovery).await.is_err() {
                return;
            }
        }
        std::future::pending().await
    }

    /// Waits for the response from a suspected `node`. Returns `None` if the connection fails or the suspicion lasts.
    async fn late_response(&self, mut sent: Box<SentRequest>, node: String) -> Option<Response<CountingBody>> {
        tokio::select! {
            biased;
            outcome = sent.response() => outcome.ok(),
            () = self.wait_for_outage(&node) => None,
        }
    }
}

/// A request that has been handed to a connection, so that its pod may have received it.
struct SentRequest {
    response: Either<ResponseFuture, Ready<Result<Response<Incoming>, Error>>>,
    counters: Arc<EndpointCounters>,
}

impl SentRequest {
    /// Waits for the head of the response. Cancel safe.
    async fn response(&mut self) -> Result<Response<CountingBody>, Error> {
        let response = (&mut self.response).await?;
        Ok(response.map(|body| CountingBody::response(body, self.counters.clone())))
    }
}

/// The reason why an attempt has returned no response.
enum AttemptError {
    Failed(IngressRejection),
    /// The named node is suspected, but the response may still arrive.
    Suspected(Box<SentRequest>, String),
}

/// The attempts to get a response to one request.
struct Exchange<'a> {
    client: &'a IngressBackendClient,
    head: Parts,
    body: RequestBody,
    service: &'a str,
    /// The pods in order of preference. It is never empty.
    pods: Vec<Target<'a>>,
    attempts_left: usize,
}

impl Exchange<'_> {
    async fn run(&mut self) -> Result<Response<CountingBody>, IngressRejection> {
        let mut outcome = self.attempt().await;
        if let Ok(response) = outcome {
            return Ok(response);
        }

        let mut suspected = FuturesUnordered::new();
        let mut rejection = NO_RESPONSE;
        loop {
            match outcome {
                Ok(response) => return Ok(response),
                Err(AttemptError::Failed(reason)) => rejection = reason,
                Err(AttemptError::Suspected(sent, node)) => suspected.push(self.client.late_response(sent, node)),
            }
            if self.attempts_left == 0 {
                return first_response(&mut suspected).await.ok_or(rejection);
            }

            self.client.avoid_suspects(&mut self.pods);
            outcome = tokio::select! {
                biased;
                Some(response) = first_response(&mut suspected) => Ok(response),
                outcome = self.attempt() => outcome,
            };
        }
    }

    fn is_repeatable(&self) -> bool {
        self.head.method.is_idempotent() && matches!(self.body, RequestBody::Buffered(..))
    }

    /// Sends the request at most once, and waits for the response.
    async fn attempt(&mut self) -> Result<Response<CountingBody>, AttemptError> {
        let (index, mut sent) = self.send_hedged().await.map_err(AttemptError::Failed)?;
        let (address, endpoint) = self.pods[index];
        let outcome = tokio::select! {
            biased;
            outcome = sent.response() => outcome,
            should_repeat = self.wait_for_suspicion(address, &endpoint.node) => {
                if should_repeat {
                    return Err(AttemptError::Suspected(Box::new(sent), endpoint.node.clone()));
                }
                self.attempts_left = 0;
                return Err(AttemptError::Failed(NO_RESPONSE));
            }
        };
        let error = match outcome {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };

        // The pool connects again only if its connection has closed before anything was written.
        if error.is_connect() {
            self.client.recently_failed.add(address);
        } else if !self.is_repeatable() {
            self.attempts_left = 0;
        }
        self.pods.rotate_left(index + 1);
        Err(AttemptError::Failed(NO_RESPONSE))
    }

    /// Sends the request to the first pod that has a connection, and returns the index of that pod.
    async fn send_hedged(&mut self) -> Result<(usize, SentRequest), IngressRejection> {
        let count = self.attempts_left.min(self.pods.len());
        dial::spread(&mut self.pods, count, |(_, one), (_, other)| one.node == other.node);
        let addresses = Vec::from_iter(self.pods[..count].iter().map(|(address, _)| *address));
        let delays = self.client.delays.get(&addresses);

        let attempts = Vec::from_iter((0..count).map(|index| self.send_to(index)));
        let outcome = dial::first_success(attempts, |index| delays[index - 1]).await;

        let passed_over = outcome.as_ref().map_or(count, |(index, _)| *index);
        self.attempts_left -= count.min(passed_over + 1);
        for (address, delay) in addresses.into_iter().zip(delays).take(passed_over) {
            self.client.channels.hints.report(address.ip());
            self.client.delays.record(address, delay);
            // A single lost packet must not take a pod out of rotation.
            if delay == MAX_HEDGE_DELAY {
                self.client.recently_failed.add(address);
            }
        }
        outcome.map_err(|mut errors| errors.pop().unwrap_or(NO_RESPONSE))
    }

    /// Hands the request to a connection to one pod. It returns from the same poll that does so. Therefore nothing has
    /// been sent if it fails or is dropped.
    async fn send_to(&self, index: usize) -> Result<SentRequest, IngressRejection> {
        let (address, endpoint) = self.pods[index];
        let counters = self.client.channels.requests.counters(self.service, &endpoint.pod);
        let (connection, mut response) = {
            let body = CountingBody::request(self.body.clone(), counters.clone());
            let mut request = Request::from_parts(self.head.clone(), body);
            let uri = format!("http://{address}{}", self.head.uri.path_and_query().map_or("/", |path| path.as_str()));
            *request.uri_mut() = uri.parse().map_err(|_| (StatusCode::BAD_REQUEST, "the path cannot be read"))?;
            let pool = &self.client.clients[usize::from(self.head.version == Version::HTTP_2)];
            (capture_connection(&mut request), pool.request(request))
        };

        let is_sent = || connection.connection_metadata().is_some();
        let ended = poll_fn(|cx| match response.poll_unpin(cx) {
            Poll::Pending if is_sent() => Poll::Ready(None),
            polled => polled.map(Some),
        });
        let ended = ended.await;

        match ended {
            None => Ok(SentRequest { response: Either::Left(response), counters }),
            Some(Err(_)) if !is_sent() => {
                self.client.recently_failed.add(address);
                Err(NO_RESPONSE)
            }
            Some(outcome) => Ok(SentRequest { response: Either::Right(ready(outcome)), counters }),
        }
    }

    /// Reports a slow response of the pod at `address`. Returns true when the request should be repeated on another
    /// node, and false when it should fail.
    async fn wait_for_suspicion(&self, address: SocketAddr, node: &str) -> bool {
        sleep(SLOW_RESPONSE_DELAY).await;
        self.client.channels.hints.report(address.ip());

        let mut suspects = self.client.channels.suspects.clone();
        let has_better_pod = |suspects: &Suspects| {
            suspects.contains(node) && self.pods.iter().any(|(_, endpoint)| !suspects.contains(&endpoint.node))
        };
        let can_repeat = async { self.is_repeatable() && suspects.wait_for(has_better_pod).await.is_ok() };
        tokio::select! {
            true = can_repeat => true,
            () = self.client.wait_for_outage(node) => false,
        }
    }
}

/// Returns the first response to any of `requests`, or `None` when all have failed. Cancel safe.
async fn first_response<F>(requests: &mut FuturesUnordered<F>) -> Option<Response<CountingBody>>
where
    F: Future<Output = Option<Response<CountingBody>>>,
{
    loop {
        if let Some(response) = requests.next().await? {
            return Some(response);
        }
    }
}
