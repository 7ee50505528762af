//! Serves one client's connection: the PROXY protocol, TLS, and HTTP/1.1 or HTTP/2 with limited buffers.
//!
//! Errors of a client are not logged, because anybody can cause them.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use base::task;
use hyper_util::rt::TokioIo;
use routing::gateway::ListenerProtocol;
use rpc::tls::Site;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Accepted;
use tokio_rustls::server::{StartHandshake, TlsStream};
use tokio_util::io::InspectReader;
use tokio_util::task::AbortOnDropHandle;

use crate::backlog::Scanner;
use crate::budget::{Permit, client_key};
use crate::handler::Handler;
use crate::table::Rule;
use crate::time_slice::TimeSlice;
use crate::visit::Peer;
use crate::watchdog::{Activity, Order};
use crate::worker::Worker;
use crate::{passthrough, proxy_protocol};

/// Maximum size of a request line and headers, and of a connection's buffer, in bytes. nginx allows 32 KiB.
pub const MAX_HEAD_BYTES: usize = 64 << 10;
/// Timeout for the PROXY protocol's header, and for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a ClientHello, in bytes. The charge for a connection covers two copies.
const MAX_HELLO_BYTES: u64 = 16 << 10;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of unsent bytes in the kernel. It would otherwise keep megabytes for a client that does not read.
const MAX_UNSENT_BYTES: u32 = 256 << 10;
/// The TLS alert for a host without a certificate (RFC 6066, section 3). rustls has no way to send it.
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
const MAX_STREAMS: u32 = 128;
/// How much of one upload an HTTP/2 client may send before the pod reads it, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// It covers the windows of all streams, so that unread uploads block no other stream (RFC 9113, section 5.2). Each
/// request is charged for its own window.
const CONNECTION_WINDOW_BYTES: u32 = MAX_STREAMS * STREAM_WINDOW_BYTES;

/// The listening socket that has accepted a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Socket {
    /// Plain HTTP for Ingresses, and for the Gateways that share their ports.
    Http,
    /// TLS for the same.
    Https,
    /// All ports of all Gateways.
    Gateway,
}

/// Serves `stream` until it closes. `permit` is charged to its peer.
pub async fn serve(worker: Arc<Worker>, stream: std::net::TcpStream, mut permit: Permit, socket: Socket) -> Option<()> {
    let shared = &worker.shared;
    let mut stream = TcpStream::from_std(stream).ok()?;
    let mut address = stream.peer_addr().ok()?.ip();
    base::tcp::set_options(&stream, KEEPALIVE_INTERVAL).ok()?;
    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES).ok()?;

    if shared.table.load().settings.expects_proxy_header(address) {
        let source = timeout(HANDSHAKE_TIMEOUT, proxy_protocol::read(&mut stream)).await.ok()?;
        if source.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            let message = format!("{address} sent no PROXY protocol header, which ingress-proxy-protocol requires");
            shared.telemetry.problem("", "ProxyHeaderMissing", message);
        }
        address = source.ok()?.unwrap_or(address);
        permit = shared.admit_connection(address)?;
    }

    let frontend = match socket {
        Socket::Gateway => Some(shared.table.load().gateways.frontend(destination(&stream)?)?),
        Socket::Http | Socket::Https => None,
    };
    let is_tls = frontend.as_ref().map_or(socket == Socket::Https, |frontend| frontend.is_tls);
    let peer = Peer::new(address, is_tls);
    let mut handler = Handler {
        activity: worker.watchdog.watch(permit),
        peer,
        frontend,
        server_name: None,
        has_placeholder: false,
        worker,
    };
    if !is_tls {
        return Box::pin(serve_http(stream, handler)).await;
    }
    match timeout(HANDSHAKE_TIMEOUT, Box::pin(accept_tls(&mut handler, stream))).await.ok()?? {
        Tls::Terminated(stream) => Box::pin(serve_http(stream, handler)).await,
        Tls::Passthrough { rule, stream, hello } => Box::pin(passthrough::serve(handler, rule, stream, hello)).await,
    }
}

/// Returns the address to which the client has connected, before the node's rules translated it.
fn destination(stream: &TcpStream) -> Option<SocketAddr> {
    let local = stream.local_addr().ok()?;
    let socket = socket2::SockRef::from(stream);
    let original = if local.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    // A connection that the kernel does not track has not been translated.
    original.map_or(Some(local), |original| original.as_socket())
}

/// What becomes of a TLS connection.
enum Tls {
    Terminated(Box<TlsStream<TcpStream>>),
    Passthrough { rule: Option<Arc<Rule>>, stream: TcpStream, hello: Vec<u8> },
}

async fn accept_tls(handler: &mut Handler, mut stream: TcpStream) -> Option<Tls> {
    let table = &handler.worker.shared.table;
    let (accepted, hello) = read_hello(&mut stream).await?;
    let name = accepted.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_owned();
    handler.server_name = Some(name.clone());
    if let Some(frontend) = &mut handler.frontend {
        frontend.server_name.clone_from(&name);
    }

    let site = {
        let table = table.load();
        let shared = table.shared_frontend(&name, Some(name.as_str()), || table.site(&name).is_some());
        if let Some(frontend) = handler.frontend.as_ref().or(shared.as_ref()) {
            match table.gateways.listener(frontend, &name) {
                Some(listener) if listener.protocol == ListenerProtocol::Https => {
                    table.listener_site(listener, &name).cloned()
                }
                Some(listener) if listener.protocol == ListenerProtocol::Passthrough => {
                    let rule = table.gateways.find_passthrough(frontend, listener);
                    return Some(Tls::Passthrough { rule, stream, hello });
                }
                None if table.challenges.placeholder(&name).is_none() => return None,
                _ => None,
            }
        } else {
            table.site(&name).cloned()
        }
    };
    handler.has_placeholder = site.is_none();
    let site = site.or_else(|| table.load().challenges.placeholder(&name).cloned());
    terminate(handler, StartHandshake::from_parts(accepted, stream), site).await.map(Tls::Terminated)
}

/// Reads a ClientHello, in however many packets and records it arrives. Also returns all bytes that were read.
async fn read_hello(stream: &mut TcpStream) -> Option<(Accepted, Vec<u8>)> {
    let mut bytes = Vec::new();
    let (reader, writer) = stream.split();
    let reader = InspectReader::new(reader.take(MAX_HELLO_BYTES), |read| bytes.extend_from_slice(read));
    let accepted = LazyConfigAcceptor::new(Default::default(), tokio::io::join(reader, writer)).await.ok()?.accepted;
    Some((accepted, bytes))
}

async fn terminate(
    handler: &Handler,
    mut started: StartHandshake<TcpStream>,
    site: Option<Site>,
) -> Option<Box<TlsStream<TcpStream>>> {
    let Some(site) = site else {
        started.io.write_all(&UNRECOGNIZED_NAME).await.ok()?;
        return None;
    };

    let client = handler.activity.permit.client.clone();
    let handshake = async move {
        let turn = client.handshakes.acquire().await.ok()?;
        tokio::task::yield_now().await;
        // This computes the signature.
        let accepting = started.into_stream(site.config);
        drop(turn);
        accepting.await.ok().map(Box::new)
    };
    if site.is_slow {
        return AbortOnDropHandle::new(handler.worker.shared.slow_handshakes.spawn(handshake)).await.ok()?;
    }
    handshake.await
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, handler: Handler) -> Option<()> {
    let activity = handler.activity.clone();
    let slice = handler.worker.slices.get(client_key(handler.peer.address));
    let executor = StreamExecutor { activity: activity.clone(), slice: slice.clone() };
    let handler = Arc::new(handler);
    let service = hyper::service::service_fn(move |request| handler.clone().handle(request));

    let mut scanner = Scanner::default();
    let receiver = activity.clone();
    let stream = InspectReader::new(stream, move |bytes: &[u8]| {
        if let Some(frames) = scanner.scan(bytes) {
            receiver.count_frames(frames, bytes.len());
        }
    });

    let mut builder = hyper_util::server::conn::auto::Builder::new(executor);
    builder.http1().max_buf_size(MAX_HEAD_BYTES).header_read_timeout(None);
    builder
        .http2()
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(MAX_HEAD_BYTES as u32 / 2)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));

    let mut is_finishing = false;
    poll_fn(|cx| {
        match activity.order(cx) {
            Order::Close => return Poll::Ready(None),
            Order::Finish if !is_finishing => {
                is_finishing = true;
                connection.as_mut().graceful_shutdown();
            }
            Order::Finish | Order::Serve => {}
        }
        slice.poll(cx, |cx| connection.as_mut().poll(cx)).map(Result::ok)
    })
    .await
}

/// Runs the streams of an HTTP/2 connection so that each can be ended alone. hyper does not poll the body of a stream
/// whose window is closed, so the body cannot end it.
#[derive(Clone)]
struct StreamExecutor {
    activity: Arc<Activity>,
    slice: Arc<TimeSlice>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let slice = self.slice.clone();
        let mut stream = Box::pin(stream);
        let task = task::spawn("edge-stream", poll_fn(move |cx| slice.poll(cx, |cx| stream.as_mut().poll(cx))));
        self.activity.add_task(task.abort_handle());
    }
}
