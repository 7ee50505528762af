//! Tests of the edge over loopback sockets. The test plays the clients and the pods, and counts the seconds itself.

mod auth;
mod dual_stack;
mod filters;
mod gateway;
mod isolation;
mod protocols;
mod retries;
mod routes;
mod tls;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use routing::{Backend, Filter, PathMatch, Port, Route, Rule};
use rpc::pb::{self, feed_item::Item};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::connection::{self, Socket};
use crate::table::Builder;
use crate::worker::{Shared, Worker};

/// The last bytes of the addresses of two clients.
const VISITOR: u8 = 10;
const STRANGER: u8 = 20;
const GRPC: &str = "content-type: application/grpc";

type PodBody = BoxBody<Bytes, Infallible>;

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(120), work).await.expect("in time")
}

async fn eventually(mut condition: impl FnMut() -> bool) {
    let mut checks = tokio::time::interval(Duration::from_millis(2));
    in_time(async {
        while !condition() {
            checks.tick().await;
        }
    })
    .await;
}

/// Returns a rule. A `path` that begins with `=` is exact, and one with `~` a regular expression.
fn rule(host: &str, path: &str, service: &str) -> Rule {
    let path = match path.split_at(1) {
        ("=", path) => PathMatch::Exact(path.into()),
        ("~", path) => PathMatch::Regex(path.into()),
        _ => PathMatch::Prefix(path.into()),
    };
    Rule::new(host, path, Backend { service: service.into(), port: Port::Number(80) })
}

/// Returns a route from a path of the host `site` to the Service `web`.
fn site(path: &str, filters: Vec<Filter>) -> Route {
    Route { rules: vec![rule("site", path, "web")], filters, ..Route::default() }
}

fn encode(item: Option<Item>) -> Bytes {
    pb::FeedItem { item }.encode_to_vec().into()
}

/// Returns a request for the host `site`. `line` is its method and path, and each header is `name: value`.
fn request<B>(line: &str, headers: &[&str], body: B) -> Request<B> {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(format!("http://site{path}"));
    for (name, value) in headers.iter().map(|header| header.split_once(": ").unwrap()) {
        request = request.header(name, value);
    }
    request.body(body).unwrap()
}

/// A request that a pod has received. Dropping it breaks the connection or stream.
struct Received {
    node: &'static str,
    request: Request<Incoming>,
    response: oneshot::Sender<Response<PodBody>>,
}

impl Received {
    fn header(&self, name: &str) -> Option<&str> {
        self.request.headers().get(name).map(|value| value.to_str().unwrap())
    }

    async fn body(&mut self) -> Bytes {
        self.request.body_mut().collect().await.unwrap().to_bytes()
    }

    fn respond(self, status: u16, headers: &[&str]) {
        let mut response = Response::builder().status(status).body(PodBody::default()).unwrap();
        *response.headers_mut() = request("GET /", headers, ()).into_parts().0.headers;
        self.response.send(response).expect("the request is still open");
    }

    /// Begins a response whose frames the test sends. The pod keeps the request open until its end.
    fn stream(self) -> mpsc::Sender<Frame<Bytes>> {
        let (frames, mut queued) = mpsc::channel(1);
        let request = self.request;
        let stream = futures::stream::poll_fn(move |cx| {
            let _open = &request;
            queued.poll_recv(cx)
        });
        self.response.send(Response::new(PodBody::new(StreamBody::new(stream.map(Ok))))).unwrap();
        frames
    }

    /// Responds without end. The task ends when the edge closes the connection.
    fn flood(self) -> tokio::task::JoinHandle<()> {
        let frames = self.stream();
        tokio::spawn(async move { while frames.send(Frame::data(Bytes::from_static(&[0; 16384]))).await.is_ok() {} })
    }
}

async fn serve_pod(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    node: &'static str,
    received: mpsc::UnboundedSender<Received>,
) {
    let handler = hyper::service::service_fn(move |request| {
        let (response, responded) = oneshot::channel();
        let _ = received.send(Received { node, request, response });
        responded
    });
    let mut builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    builder.http2().max_concurrent_streams(2);
    let _ = builder.serve_connection_with_upgrades(TokioIo::new(stream), handler).await;
}

/// An edge with one worker. The Ingress `a/site` sends everything for the host `site` to the Service `a/web`.
struct Fixture {
    worker: Arc<Worker>,
    builder: Builder,
    http: SocketAddr,
    https: SocketAddr,
    gateway: SocketAddr,
    pods: mpsc::UnboundedSender<Received>,
    received: mpsc::UnboundedReceiver<Received>,
}

impl Fixture {
    /// Starts one pod for each of `nodes`. Those on `dead` drop all packets, and those on `closed` do not listen.
    fn with_pods(nodes: &[&'static str]) -> Self {
        let gateways = vec!["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()];
        let dns = "127.0.0.1:1".parse().unwrap();
        let shared = Arc::new(Shared::new(32 << 20, dns, gateways, Handle::current()).unwrap());
        let worker = Arc::new(Worker::new(shared.clone(), Handle::current(), 1));
        let [http, https, gateway] = [Socket::Http, Socket::Https, Socket::Gateway].map(|socket| {
            let worker = worker.clone();
            accept(listen(), move |stream| {
                let permit = worker.shared.admit_connection(stream.peer_addr().unwrap().ip());
                let worker = worker.clone();
                async move { connection::serve(worker, stream.into_std().unwrap(), permit?, socket).await }
            })
        });

        let (pods, received) = mpsc::unbounded_channel();
        let builder = Builder::new(shared.telemetry.clone(), None);
        let mut edge = Self { builder, worker, http, https, gateway, pods, received };
        edge.route("a/site", &site("/", Vec::new()));
        edge.service("a/web", nodes);
        edge
    }

    fn with_filters(filters: Vec<Filter>) -> Self {
        let mut edge = Self::with_pods(&["a"]);
        edge.route("a/site", &site("/", filters));
        edge
    }

    fn set(&mut self, key: &str, item: impl Into<Option<Item>>) {
        let table = self.builder.apply(BTreeMap::from([(key.to_owned(), encode(item.into()))])).unwrap();
        self.worker.shared.table.store(table.into());
    }

    /// Gives a name to `owner`, and on the Gateway `infra/main` also to `admitted`.
    fn grant(&mut self, name: &str, owner: &str, admitted: &[&str]) {
        let mut grant = routing::host::Grant { namespaces: [owner.to_owned()].into(), ..Default::default() };
        for &namespace in admitted {
            grant.gateways.entry("infra/main".into()).or_default().insert(namespace.into());
        }
        self.set(&format!("host/{name}"), rpc::routes::encode_grant(&grant));
    }

    fn route(&mut self, name: &str, route: &Route) {
        self.set(&format!("ingress/{name}"), rpc::routes::encode_ingress(route));
    }

    fn service(&mut self, name: &str, nodes: &[&'static str]) {
        let ports = vec![pb::Port { port: 80, ..Default::default() }];
        self.set(&format!("service/{name}"), Item::Service(pb::Service { ports, ..Default::default() }));
        for (index, &node) in nodes.iter().enumerate() {
            let listener = listen();
            if node == "dead" {
                let drop_all = socket2::SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
                socket2::SockRef::from(&listener).attach_filter(&[drop_all]).unwrap();
            }
            let pods = self.pods.clone();
            let address = accept(listener, move |stream| serve_pod(stream, node, pods.clone()));
            self.endpoint(&format!("{name}/{index}"), node, if node == "closed" { 1 } else { address.port() });
        }
    }

    fn endpoint(&mut self, slice: &str, node: &str, port: u16) {
        let endpoint = pb::Endpoint {
            address: "127.0.0.1".into(),
            ready: true,
            node: node.into(),
            pod: slice.into(),
            ..Default::default()
        };
        let ports = vec![pb::Port { port: port.into(), ..Default::default() }];
        self.set(&format!("slice/{slice}"), Item::Slice(pb::Slice { ports, endpoints: vec![endpoint] }));
    }

    fn sweep(&self, seconds: u32) {
        (0..seconds).for_each(|_| self.worker.sweep());
    }

    /// Returns the messages of the problems since the last report.
    fn problems(&self) -> String {
        self.worker.shared.telemetry.take().problems.into_iter().map(|problem| problem.message).collect()
    }

    /// Connects as `client`, and writes `bytes`.
    async fn write(&self, client: u8, bytes: impl AsRef<[u8]>) -> TcpStream {
        let mut stream = connect(client, self.http).await;
        stream.write_all(bytes.as_ref()).await.unwrap();
        stream
    }

    /// Opens an HTTP/2 connection on which one stream cannot block another.
    async fn http2(&self, client: u8) -> h2::client::SendRequest<Bytes> {
        let stream = connect(client, self.http).await;
        let handshake = h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(stream);
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        sender
    }

    /// Sends a request over HTTP/1.1 without waiting for its response.
    fn send(&self, client: u8, request: Request<&str>) -> impl Future<Output = Response<Incoming>> + use<> {
        let request = request.map(str::to_owned);
        let address = self.http;
        let task = tokio::spawn(async move {
            let stream = TokioIo::new(connect(client, address).await);
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
            tokio::spawn(connection.with_upgrades());
            sender.send_request(request).await.unwrap()
        });
        async { in_time(task).await.unwrap() }
    }

    async fn receive(&mut self) -> Received {
        in_time(self.received.recv()).await.unwrap()
    }

    /// Sends a request without a body, to which every pod responds with 200.
    async fn visit(&mut self, client: u8, line: &str, headers: &[&str]) -> Outcome {
        let mut response = std::pin::pin!(self.send(client, request(line, headers, "")));
        let mut outcome = Outcome::default();
        loop {
            tokio::select! {
                response = &mut response => {
                    return Outcome { status: response.status().as_u16(), headers: response.headers().clone(), ..outcome };
                }
                received = self.receive() => {
                    outcome.nodes.push(received.node);
                    outcome.target = received.request.uri().to_string();
                    outcome.forwarded = received.request.headers().clone();
                    received.respond(200, &[]);
                }
            }
        }
    }
}

/// The response to a visit, and what the pods saw of it.
#[derive(Default)]
struct Outcome {
    status: u16,
    headers: HeaderMap,
    nodes: Vec<&'static str>,
    target: String,
    forwarded: HeaderMap,
}

fn listen() -> TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket.listen(1024).unwrap()
}

fn accept<F: Future<Output: Send> + Send + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    address
}

async fn connect(client: u8, address: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, client], 0).into()).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.connect(address).await.unwrap()
}

/// Returns the status of an HTTP/1.1 response, or 0 if the connection closes without one.
async fn status(stream: &mut (impl AsyncRead + Unpin)) -> u16 {
    let mut line = [0; 12];
    in_time(stream.read_exact(&mut line)).await.map_or(0, |_| str::from_utf8(&line[9..]).unwrap().parse().unwrap())
}
