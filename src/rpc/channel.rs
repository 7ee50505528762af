//! gRPC channels over a `ByteStreamTransport`, with hactl's own TLS configuration.
//!
//! The functions that connect return boxed futures. With an `async fn`, each calling crate would compile the HTTP/2
//! client again.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::tls::{ReloadableTlsConfig, for_bulk};
use crate::transport::{ByteStreamTransport, connect_tls};

/// HTTP/2 flow control window of one stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 flow control window of a connection, in bytes. It is large enough that unread streams do not block the
/// others.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;

/// The usual value of [`GrpcChannelConfig::ping_interval`].
pub const PING_INTERVAL: Duration = Duration::from_secs(2);

/// An error that marks a failure to connect, so the request certainly reached no server. It is wrapped in an
/// `io::Error`, whose kind alone does not distinguish it from a connection that broke later.
#[derive(Debug)]
pub struct NeverConnectedError(std::io::Error);

impl NeverConnectedError {
    fn wrap(error: std::io::Error) -> std::io::Error {
        std::io::Error::new(error.kind(), Self(error))
    }

    /// Returns true if `error` or one of its causes is a failure to connect.
    pub fn is_cause_of(error: &(dyn std::error::Error + 'static)) -> bool {
        let mut cause = Some(error);
        while let Some(error) = cause {
            let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
            if error.is::<Self>() || inner.is_some_and(|inner| inner.is::<Self>()) {
                return true;
            }
            cause = error.source();
        }
        false
    }
}

impl std::fmt::Display for NeverConnectedError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for NeverConnectedError {}

/// Connects to an `http://` or `unix://` endpoint, without TLS. Use it instead of [`Endpoint::connect`].
///
/// # Errors
/// Fails if the connection cannot be established.
pub fn connect_plain(endpoint: Endpoint) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> {
    Box::pin(async move { endpoint.connect().await })
}

/// The address, TLS configuration and timeouts from which a gRPC channel is created.
#[derive(Clone)]
pub struct GrpcChannelConfig {
    /// The transport that opens connections.
    pub transport: Arc<dyn ByteStreamTransport>,
    /// The TLS client configuration, which is read again for each connection.
    pub tls: ReloadableTlsConfig<ClientConfig>,
    /// The server's address, as `host:port`.
    pub address: String,
    /// The name that the server's certificate must carry.
    pub name: String,
    /// Timeout for the TCP connection and the TLS handshake together.
    pub connect_timeout: Duration,
    /// A connection is pinged after this long without data, even if it has no open call. Otherwise an idle connection
    /// that died in a partition would stall its first call afterwards.
    pub ping_interval: Duration,
    /// The connection is closed when a ping gets no response within this time.
    pub keep_alive: Duration,
    /// Whether the connections carry bulk data; see [`crate::tls::for_bulk`].
    pub bulk: bool,
    /// Cancelling this token closes the channel's connections, even if streams are open on them.
    pub cancel: CancellationToken,
}

/// A connection whose reads fail once a token is cancelled.
struct CancellableStream<S> {
    stream: S,
    cancelled: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<S> CancellableStream<S> {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.cancelled.as_mut().poll(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => {
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection was closed locally"))
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CancellableStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CancellableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl GrpcChannelConfig {
    fn endpoint(&self) -> Endpoint {
        // The `http` scheme keeps tonic from setting up its own TLS. The authority is not used.
        Endpoint::from_static("http://hactl")
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_while_idle(true)
            .keep_alive_timeout(self.keep_alive)
            .initial_stream_window_size(Some(STREAM_WINDOW_BYTES))
            .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES))
    }

    fn connector(
        &self,
    ) -> impl tower::Service<
        Uri,
        Response = TokioIo<CancellableStream<tokio_rustls::client::TlsStream<crate::transport::BoxedConnection>>>,
        Error = std::io::Error,
        Future: Send,
    > + Send
    + 'static {
        let target = self.clone();
        service_fn(move |_: Uri| {
            let target = target.clone();
            async move {
                let GrpcChannelConfig {
                    transport,
                    tls,
                    address,
                    name,
                    connect_timeout: connect_limit,
                    bulk,
                    cancel: severed,
                    ..
                } = target;
                let tls = if bulk { for_bulk(&tls.load()) } else { tls.load() };
                let connected = connect_tls(&transport, &address, &name, tls, connect_limit).await;
                let severed = Box::pin(severed.cancelled_owned());
                connected
                    .map(|stream| TokioIo::new(CancellableStream { stream, cancelled: severed }))
                    .map_err(NeverConnectedError::wrap)
            }
        })
    }

    /// Returns a channel that connects on first use, and reconnects after a failure.
    pub fn connect_lazy(&self) -> Channel {
        self.endpoint().connect_with_connector_lazy(self.connector())
    }

    /// Connects and returns the channel.
    ///
    /// # Errors
    /// Fails if the connection or the TLS handshake fails.
    pub fn connect(&self) -> BoxFuture<'_, std::io::Result<Channel>> {
        Box::pin(async move {
            // tonic wraps the cause several times, and only the innermost error is informative.
            self.endpoint().connect_with_connector(self.connector()).await.map_err(|error| {
                let mut cause: &(dyn std::error::Error + 'static) = &error;
                while let Some(deeper) = cause.source() {
                    cause = deeper;
                }
                std::io::Error::other(format!("{}: {cause}", self.address))
            })
        })
    }
}
