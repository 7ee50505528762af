//! From the Ingress proxy to pods: pooled connections, and another pod where one fails.
//!
//! **Invariant:** a request is sent again only if no pod can have got it, or if it is idempotent and has no body.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, Uri, Version, request::Parts};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpSocket;

use crate::forward::Suspects;
use crate::sockets::Watched;
use crate::traffic::{Count, Requests, Tally};

const TRIES_MAX: usize = 4;
/// Longer than it takes to send a lost first packet again.
const CONNECT_MAX: Duration = Duration::from_millis(1500);
/// Shorter than servers keep theirs, as a rule: a request into one that is closing cannot always be sent again.
const IDLE_MAX: Duration = Duration::from_millis(1500);
/// See [`Watched`].
const PATIENCE: Duration = Duration::from_secs(2);

/// A body that is counted as it passes, and that stays for the next try where this one never read it.
pub struct Counted {
    unread: Arc<Mutex<Option<Incoming>>>,
    body: Option<Incoming>,
    pub tally: Arc<Tally>,
    count: Count,
}

impl Counted {
    fn look<T>(&self, at: fn(&Incoming) -> T) -> Option<T> {
        self.body
            .as_ref()
            .map(at)
            .or_else(|| self.unread.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(at))
    }
}

impl Body for Counted {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.body = self.body.take().or_else(|| self.unread.lock().unwrap_or_else(PoisonError::into_inner).take());
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.tally.add(self.count, frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.look(Body::is_end_stream).unwrap_or(true)
    }

    fn size_hint(&self) -> SizeHint {
        self.look(Body::size_hint).unwrap_or(SizeHint::with_exact(0))
    }
}

/// From the node's address among its pods and with a mark: by these policies know the Ingress proxy.
#[derive(Clone)]
struct Connector(IpAddr);

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Watched>;
    type Error = tower::BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let from = SocketAddr::new(self.0, 0);
        Box::pin(async move {
            let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // The port is chosen with the pod in mind, or all pods together would have only one range of them.
            nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::IpBindAddressNoPort, &true)?;
            socket2::SockRef::from(&socket).set_mark(crate::tables::INGRESS_MARK)?;
            socket.bind(from)?;
            let pod = uri.authority().ok_or("no pod is named")?.as_str().parse()?;
            let stream = tokio::time::timeout(CONNECT_MAX, socket.connect(pod)).await??;
            Ok(TokioIo::new(Watched::new(stream, PATIENCE)?))
        })
    }
}

pub struct Pods {
    /// Of HTTP/1.1, and of HTTP/2.
    clients: [Client<Connector, Counted>; 2],
    suspects: Suspects,
}

impl Pods {
    pub fn new(gateway: IpAddr) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_MAX);
        Self {
            clients: [false, true].map(|http2| builder.http2_only(http2).build(Connector(gateway))),
            suspects: Suspects::default(),
        }
    }

    /// To one of the Service's `pods`, in the version of HTTP that the head names.
    pub async fn send(
        &self,
        (head, body): (Parts, Incoming),
        (service, mut pods): (&str, Vec<(SocketAddr, &rpc::pb::Endpoint)>),
        requests: &Requests,
    ) -> Result<Response<Counted>, (StatusCode, &'static str)> {
        self.suspects.order(&mut pods, |(address, _)| *address);
        let (repeatable, started) = (head.method.is_idempotent() && body.is_end_stream(), tokio::time::Instant::now());
        let unread = Arc::new(Mutex::new(Some(body)));
        for (address, endpoint) in pods.iter().cycle().take(TRIES_MAX.min(pods.len() + 1)) {
            let tally = requests.tally(service, &endpoint.pod);
            let body =
                Counted { unread: unread.clone(), body: None, tally: tally.clone(), count: Count::ReceivedBytes };
            let mut request = Request::from_parts(head.clone(), body);
            let uri = format!("http://{address}{}", head.uri.path_and_query().map_or("/", |path| path.as_str()));
            *request.uri_mut() = uri.parse().map_err(|_| (StatusCode::BAD_REQUEST, "the path cannot be read"))?;
            match self.clients[usize::from(head.version == Version::HTTP_2)].request(request).await {
                Ok(answer) => {
                    tally.add(Count::Requests, 1);
                    tally.add(Count::LatencyMicros, started.elapsed().as_micros().try_into().unwrap_or(0));
                    return Ok(answer.map(|body| Counted {
                        unread: Arc::default(),
                        body: Some(body),
                        tally,
                        count: Count::SentBytes,
                    }));
                }
                Err(error) if error.is_connect() => self.suspects.add(*address),
                Err(_) if repeatable => {}
                Err(_) => break,
            }
        }
        requests.tally(service, "").add(Count::Requests, 1);
        Err(if pods.is_empty() {
            (StatusCode::SERVICE_UNAVAILABLE, "no pod is ready")
        } else {
            (StatusCode::BAD_GATEWAY, "no pod answered")
        })
    }
}
