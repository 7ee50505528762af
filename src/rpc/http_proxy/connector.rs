//! Opens connections according to [`HttpProxyRules`], for hyper's client and for the gRPC clients of the command line.

use std::error::Error as StdError;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower::ServiceExt;

use super::rules::{HttpProxyRules, HttpProxyScheme, HttpProxyServer, is_plain, port_of};
use crate::transport::{
    AddressFilter, BoxedConnection, ByteStreamTransport, TcpTransport, TransportListener, connect_filtered,
    tls_handshake,
};

/// Timeout for connecting, including the handshake with the proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// [`FallbackTransport`] starts the direct connection this long after the one through the proxy.
const PROXY_HEAD_START: Duration = Duration::from_millis(300);

/// Connects to each destination through the proxy that the rules select, or directly. TLS to the destination is left to
/// the caller.
#[derive(Clone, Debug, Default)]
pub struct HttpProxyConnector {
    rules: Arc<HttpProxyRules>,
    filter: Option<AddressFilter>,
}

impl HttpProxyConnector {
    /// Creates a connector that selects proxies by `rules`.
    pub fn new(rules: HttpProxyRules) -> Self {
        Self { rules: Arc::new(rules), filter: None }
    }

    /// Limits the addresses of direct connections.
    pub(crate) fn with_filter(self, filter: Option<AddressFilter>) -> Self {
        Self { filter, ..self }
    }

    /// Returns the `Proxy-Authorization` header that each request to `destination` needs. Only plain HTTP requests need
    /// one, because the proxy forwards them instead of opening a tunnel.
    pub fn request_authorization(&self, destination: &Uri) -> Option<HeaderValue> {
        // A malformed proxy URL is reported by the connection attempt.
        self.rules.proxy_for(destination).ok()?.filter(|proxy| forwards(proxy, destination))?.authorization()
    }

    async fn open(&self, destination: &Uri) -> io::Result<HttpProxyStream> {
        let address = format!("{}:{}", destination.host().unwrap_or_default(), port_of(destination));
        let Some(proxy) = self.rules.proxy_for(destination).map_err(io::Error::other)? else {
            return Ok(HttpProxyStream {
                io: with_timeout(connect_filtered(&address, self.filter)).await?,
                is_forwarded: false,
            });
        };
        let is_forwarded = forwards(proxy, destination);
        let opened =
            if is_forwarded { with_timeout(dial(proxy)).await } else { with_timeout(tunnel(proxy, &address)).await };
        let io = opened.map_err(|error| {
            let advice = if self.rules.has_exemptions() { "; if it needs no proxy, add it to NO_PROXY" } else { "" };
            io::Error::new(error.kind(), format!("cannot reach {address} through the proxy {proxy}: {error}{advice}"))
        })?;
        Ok(HttpProxyStream { io, is_forwarded })
    }
}

fn forwards(proxy: &HttpProxyServer, destination: &Uri) -> bool {
    is_plain(destination) && proxy.scheme != HttpProxyScheme::Socks5
}

async fn with_timeout(connecting: impl Future<Output = io::Result<BoxedConnection>>) -> io::Result<BoxedConnection> {
    let timed_out = format!("no response within {} s", CONNECT_TIMEOUT.as_secs());
    tokio::time::timeout(CONNECT_TIMEOUT, connecting)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, timed_out))?
}

/// Connects to the proxy itself.
async fn dial(proxy: &HttpProxyServer) -> io::Result<BoxedConnection> {
    let stream = TcpTransport.connect(&format!("{}:{}", proxy.host, proxy.port)).await?;
    if proxy.scheme != HttpProxyScheme::Https {
        return Ok(stream);
    }
    let tls = base::task::blocking(crate::tls::web_client).await.map_err(io::Error::other)?;
    Ok(Box::pin(tls_handshake(stream, proxy.host.trim_matches(['[', ']']), Arc::new(tls)).await?))
}

/// Has the proxy open a connection to `address` (`host:port`).
async fn tunnel(proxy: &HttpProxyServer, address: &str) -> io::Result<BoxedConnection> {
    let destination = https_uri(address)?;
    let established = PreconnectedStreamConnector(Some(dial(proxy).await?));
    // The handshakes pass their first argument to `established`, which ignores it.
    let stream = if proxy.scheme == HttpProxyScheme::Socks5 {
        let mut socks = SocksV5::new(Uri::default(), established);
        if let Some((user, password)) = proxy.credentials.clone() {
            socks = socks.with_auth(user, password);
        }
        socks.oneshot(destination).await.map_err(|error| with_causes(&error))?
    } else {
        let mut connect = Tunnel::new(Uri::default(), established);
        if let Some(authorization) = proxy.authorization() {
            connect = connect.with_auth(authorization);
        }
        connect.oneshot(destination).await.map_err(|error| with_causes(&error))?
    };
    Ok(stream.into_inner())
}

fn https_uri(address: &str) -> io::Result<Uri> {
    format!("https://{address}").parse().map_err(io::Error::other)
}

fn with_causes(error: &(dyn StdError + 'static)) -> io::Error {
    io::Error::other(base::error::chain(error))
}

/// Hands an open connection to one of hyper's proxy handshakes, which expect a connector.
struct PreconnectedStreamConnector(Option<BoxedConnection>);

impl tower::Service<Uri> for PreconnectedStreamConnector {
    type Response = TokioIo<BoxedConnection>;
    type Error = io::Error;
    type Future = std::future::Ready<io::Result<TokioIo<BoxedConnection>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        std::future::ready(self.0.take().map(TokioIo::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

impl tower::Service<Uri> for HttpProxyConnector {
    type Response = TokioIo<HttpProxyStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<HttpProxyStream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, destination: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.open(&destination).await.map(TokioIo::new) })
    }
}

#[async_trait::async_trait]
impl ByteStreamTransport for HttpProxyConnector {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn TransportListener>> {
        TcpTransport.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxedConnection> {
        Ok(self.open(&https_uri(address)?).await?.io)
    }
}

/// Prefers the proxy of the environment, but also tries a direct connection and uses whichever succeeds first.
///
/// The `hactl cluster` commands use it. They are needed when things are broken, and run both on workstations that only
/// have the proxy and on masters whose proxy cannot reach the cluster's own network.
#[derive(Clone, Debug)]
pub struct FallbackTransport(pub HttpProxyConnector);

#[async_trait::async_trait]
impl ByteStreamTransport for FallbackTransport {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn TransportListener>> {
        TcpTransport.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxedConnection> {
        if matches!(self.0.rules.proxy_for(&https_uri(address)?), Ok(None)) {
            return TcpTransport.connect(address).await;
        }
        let proxied = ByteStreamTransport::connect(&self.0, address);
        let direct = Box::pin(async {
            tokio::time::sleep(PROXY_HEAD_START).await;
            TcpTransport.connect(address).await
        });
        let (first_error, other) = match futures::future::select(proxied, direct).await {
            futures::future::Either::Left((Ok(io), _)) | futures::future::Either::Right((Ok(io), _)) => return Ok(io),
            futures::future::Either::Left((Err(error), direct)) => (error, direct.await),
            futures::future::Either::Right((Err(error), proxied)) => (error, proxied.await),
        };
        other.map_err(|error| io::Error::new(error.kind(), format!("{first_error}; {error}")))
    }
}

/// A connection that [`HttpProxyConnector`] has opened.
pub struct HttpProxyStream {
    io: BoxedConnection,
    /// The other end is a proxy that expects absolute URLs in requests.
    is_forwarded: bool,
}

impl Connection for HttpProxyStream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl AsyncRead for HttpProxyStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, buffer)
    }
}

impl AsyncWrite for HttpProxyStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that expects each request of `dialogue` in turn and sends the response beside it.
    async fn scripted(dialogue: Vec<(&'static [u8], &'static [u8])>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address").to_string();
        tokio::spawn(async move {
            let (mut stream, _) = TcpListener::accept(&listener).await.expect("accept");
            for (expected, response) in dialogue {
                let mut request = vec![0; expected.len()];
                stream.read_exact(&mut request).await.expect("read");
                assert_eq!(String::from_utf8_lossy(&request), String::from_utf8_lossy(expected));
                stream.write_all(response).await.expect("write");
            }
        });
        address
    }

    fn through(url: &str) -> HttpProxyConnector {
        HttpProxyConnector::new(HttpProxyRules::always(HttpProxyServer::parse(url, "test").expect("valid")))
    }

    async fn assert_echo(mut stream: BoxedConnection) {
        stream.write_all(b"ping").await.expect("write");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("read");
        assert_eq!(response, "pong");
    }

    const CONNECT: &[u8] =
        b"CONNECT api:6443 HTTP/1.1\r\nHost: api:6443\r\nProxy-Authorization: Basic bWU6c2VjcmV0\r\n\r\n";

    #[tokio::test]
    async fn a_socks_proxy_gets_the_credentials_and_the_name() {
        let proxy = scripted(vec![
            (b"\x05\x01\x02", b"\x05\x02"),
            (b"\x01\x02me\x06secret", b"\x01\x00"),
            (b"\x05\x01\x00\x03\x03api\x19\x2b", b"\x05\x00\x00\x01\x00\x00\x00\x00\x00\x00"),
            (b"ping", b"pong"),
        ])
        .await;
        assert_echo(through(&format!("socks5://me:secret@{proxy}")).connect("api:6443").await.expect("tunnel")).await;
    }

    #[tokio::test]
    async fn a_rejection_names_the_proxy_but_not_its_password() {
        let proxy = scripted(vec![(CONNECT, b"HTTP/1.1 407 No\r\n\r\n")]).await;
        let error =
            through(&format!("me:secret@{proxy}")).connect("api:6443").await.err().expect("rejected").to_string();
        assert!(error.contains(&proxy) && error.contains("authorization") && !error.contains("secret"), "{error}");
    }

    #[tokio::test]
    async fn an_http_proxy_opens_a_tunnel_and_proxy_first_survives_a_dead_one() {
        let proxy = scripted(vec![(CONNECT, b"HTTP/1.1 200 OK\r\n\r\n"), (b"ping", b"pong")]).await;
        assert_echo(through(&format!("me:secret@{proxy}")).connect("api:6443").await.expect("tunnel")).await;
        let server = scripted(vec![(b"ping", b"pong")]).await;
        assert_echo(FallbackTransport(through("127.0.0.1:1")).connect(&server).await.expect("direct")).await;
    }
}
