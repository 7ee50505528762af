//! The Ingress proxy's HTTP client for backend pods. It pools connections and retries on another pod when one fails.
//!
//! **Invariant:** a request is retried only if no pod can have received it, or if it is idempotent and has no body.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, Uri, Version, request::Parts};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::TcpSocket;

use crate::forward::RecentlyFailedServers;
use crate::sockets::KeepaliveTcpStream;
use crate::traffic::{EndpointCounters, IngressTrafficCounters, TrafficMetric};

const MAX_ATTEMPTS: usize = 4;
/// Timeout for connecting to a pod. It is long enough for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Idle timeout of pooled connections. It is shorter than that of most servers, because a request sent on a closing
/// connection cannot always be retried.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Keepalive interval of connections to pods. A connection fails after about three without a response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// An HTTP body that counts its bytes. It remains available for a retry as long as nothing has read it.
pub struct CountingBody {
    unread: Arc<Mutex<Option<Incoming>>>,
    body: Option<Incoming>,
    /// The traffic counters of the pod that receives or sends this body.
    pub counters: Arc<EndpointCounters>,
    count: TrafficMetric,
}

impl CountingBody {
    fn inspect_body<T>(&self, at: fn(&Incoming) -> T) -> Option<T> {
        self.body.as_ref().map(at).or_else(|| self.unread.lock().as_ref().map(at))
    }
}

impl Body for CountingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.body = self.body.take().or_else(|| self.unread.lock().take());
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.counters.add(self.count, frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inspect_body(Body::is_end_stream).unwrap_or(true)
    }

    fn size_hint(&self) -> SizeHint {
        self.inspect_body(Body::size_hint).unwrap_or(SizeHint::with_exact(0))
    }
}

/// Connects to pods from the node's gateway address and with a packet mark, by which NetworkPolicies recognize the
/// Ingress proxy.
#[derive(Clone)]
struct PodConnector(IpAddr);

impl tower::Service<Uri> for PodConnector {
    type Response = TokioIo<KeepaliveTcpStream>;
    type Error = tower::BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let from = SocketAddr::new(self.0, 0);
        Box::pin(async move {
            let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // Choose the source port at connect time. Otherwise all pods together would share one range of ports.
            nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::IpBindAddressNoPort, &true)?;
            socket2::SockRef::from(&socket).set_mark(crate::tables::INGRESS_MARK)?;
            socket.bind(from)?;
            let pod = uri.authority().ok_or("no pod is named")?.as_str().parse()?;
            let stream = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(pod)).await??;
            Ok(TokioIo::new(KeepaliveTcpStream::new(stream, KEEPALIVE_INTERVAL)?))
        })
    }
}

/// A routed request, with the pods that may serve it.
pub struct BackendRequest<'a> {
    /// The request line and headers. Its HTTP version is used towards the pod.
    pub head: Parts,
    /// The client's body, which has not been read.
    pub body: Incoming,
    /// The Service, as `NAMESPACE/NAME`.
    pub service: &'a str,
    /// The usable endpoints of the Service, each with its target address.
    pub pods: Vec<(SocketAddr, &'a rpc::pb::Endpoint)>,
}

/// Sends the Ingress proxy's requests to backend pods over pooled connections.
pub struct IngressBackendClient {
    /// The connection pools for HTTP/1.1 and for HTTP/2.
    clients: [Client<PodConnector, CountingBody>; 2],
    recently_failed: RecentlyFailedServers,
}

impl IngressBackendClient {
    /// Creates a client that connects from the address `gateway`.
    pub fn new(gateway: IpAddr) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new()).pool_idle_timeout(POOL_IDLE_TIMEOUT);
        Self {
            clients: [false, true].map(|http2| builder.http2_only(http2).build(PodConnector(gateway))),
            recently_failed: RecentlyFailedServers::default(),
        }
    }

    /// Sends a request to one of its pods, and counts it in `requests`.
    ///
    /// # Errors
    /// Returns the status and message for the client if no pod is ready or none responds.
    pub async fn send(
        &self,
        request: BackendRequest<'_>,
        requests: &IngressTrafficCounters,
    ) -> Result<Response<CountingBody>, (StatusCode, &'static str)> {
        let BackendRequest { head, body, service, mut pods } = request;
        self.recently_failed.order(&mut pods, |(address, _)| *address);

        let repeatable = head.method.is_idempotent() && body.is_end_stream();
        let started = tokio::time::Instant::now();
        let unread = Arc::new(Mutex::new(Some(body)));
        for (address, endpoint) in pods.iter().cycle().take(MAX_ATTEMPTS.min(pods.len() + 1)) {
            let counters = requests.counters(service, &endpoint.pod);
            let body = CountingBody {
                unread: unread.clone(),
                body: None,
                counters: counters.clone(),
                count: TrafficMetric::ReceivedBytes,
            };
            let mut request = Request::from_parts(head.clone(), body);
            let uri = format!("http://{address}{}", head.uri.path_and_query().map_or("/", |path| path.as_str()));
            *request.uri_mut() = uri.parse().map_err(|_| (StatusCode::BAD_REQUEST, "the path cannot be read"))?;
            match self.clients[usize::from(head.version == Version::HTTP_2)].request(request).await {
                Ok(response) => {
                    counters.add(TrafficMetric::Requests, 1);
                    counters.add(TrafficMetric::LatencyMicros, started.elapsed().as_micros().try_into().unwrap_or(0));
                    return Ok(response.map(|body| CountingBody {
                        unread: Arc::default(),
                        body: Some(body),
                        counters,
                        count: TrafficMetric::SentBytes,
                    }));
                }
                Err(error) if error.is_connect() => self.recently_failed.add(*address),
                Err(_) if repeatable => {}
                Err(_) => break,
            }
        }
        requests.counters(service, "").add(TrafficMetric::Requests, 1);
        Err(if pods.is_empty() {
            (StatusCode::SERVICE_UNAVAILABLE, "no pod is ready")
        } else {
            (StatusCode::BAD_GATEWAY, "no pod responded")
        })
    }
}
