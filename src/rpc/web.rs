//! The HTTP client for servers outside the cluster: cloud APIs, S3, OpenID Connect providers and downloads.
//!
//! Probes, proxies and webhooks do not use it, because they connect to pods. It does not retry; the caller knows
//! whether that is safe.
//!
//! **Invariants:** every wait has a timeout. An error never contains a URL's credentials, path or query.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::error::chain;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use percent_encoding::percent_decode_str;
use tokio::sync::OnceCell;
use tokio_stream::StreamExt;
use url::{Position, Url};

use crate::http_proxy::{HttpProxyConnector, HttpProxyRules};
use crate::pki::PkiError;
use crate::tls::{self, BackendTrust};
use crate::transport::AddressFilter;

const USER_AGENT: &str = concat!("hactl/", env!("CARGO_PKG_VERSION"));
const MAX_REDIRECTS: usize = 10;
/// Maximum size of a response that [`Client::fetch`] holds in memory. The largest is a list of cloud instances.
const MAX_FETCHED_BYTES: usize = 128 << 20;

/// The body of a request or a response.
pub type Body = BoxBody<Bytes, io::Error>;

type Pool = legacy::Client<HttpsConnector<HttpProxyConnector>, Body>;

/// Returns a body that consists of `bytes`.
pub fn body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

/// The reason why a request has no complete response. An HTTP status is never an error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request, the response or the trusted certificates are unusable. A retry does not help.
    #[error("{0}")]
    Invalid(String),
    /// The server has not received the request.
    #[error("cannot connect to {host}: {cause}")]
    Connect {
        /// The name or address of the server.
        host: String,
        /// The error of the name lookup, the proxy, TCP or TLS.
        cause: String,
    },
    /// The connection broke. The server may have executed the request.
    #[error("{0}")]
    Interrupted(String),
    /// [`Config::timeout`] has passed. The server may have executed the request.
    #[error("the request timed out after {0:?}")]
    Timeout(Duration),
}

/// The certificates that verify a server.
#[derive(Clone, Debug)]
pub enum Trust {
    /// The root certificates of this machine, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    System,
    /// Only the certificates in this PEM file.
    File(PathBuf),
    /// PEM text, with the rules of a `caBundle` in Kubernetes: it may hold the server's own certificate, and an empty
    /// text stands for the certificates of this machine.
    Bundle(String),
    /// Every certificate is accepted. Only for requests that hold no secret.
    Any,
}

impl Trust {
    /// Reads the certificates. Blocks.
    ///
    /// # Errors
    /// Fails if they cannot be read, or there are none.
    pub fn load(&self) -> Result<Arc<rustls::ClientConfig>, PkiError> {
        match self {
            Self::System => tls::web_client().map(Arc::new),
            Self::Any => tls::backend_client(BackendTrust::Any, None),
            Self::File(path) => tls::web_client_trusting(path).map(Arc::new),
            Self::Bundle(pem) if pem.is_empty() => tls::backend_client(BackendTrust::system()?, None),
            Self::Bundle(pem) => match BackendTrust::from_pem(pem.as_bytes()) {
                Some(trust) => tls::backend_client(trust, None),
                None => Err(PkiError::malformed("the CA bundle", "it holds no certificate")),
            },
        }
    }
}

/// The settings of a [`Client`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Timeout for the head of a response, including the connection, and then for each part of its body.
    pub timeout: Duration,
    /// By default, [`Trust::System`].
    pub trust: Trust,
    /// By default, those of the environment.
    pub proxies: HttpProxyRules,
    /// Whether `http://` URLs are rejected. By default they are not.
    pub https_only: bool,
    /// Whether idle connections are kept for further requests, as they are by default.
    pub keep_alive: bool,
    /// Limits the addresses of direct connections. By default all are allowed.
    pub address_filter: Option<AddressFilter>,
}

impl Config {
    /// Returns the default settings with this timeout.
    pub fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            trust: Trust::System,
            proxies: HttpProxyRules::from_env(),
            https_only: false,
            keep_alive: true,
            address_filter: None,
        }
    }
}

/// An HTTP/1.1 client with a pool of connections.
#[derive(Debug)]
pub struct Client {
    config: Config,
    connector: HttpProxyConnector,
    pool: OnceCell<Pool>,
}

impl Client {
    /// Creates a client. Its first request reads the trusted certificates.
    pub fn new(config: Config) -> Self {
        let connector = HttpProxyConnector::new(config.proxies.clone()).with_filter(config.address_filter);
        Self { config, connector, pool: OnceCell::new() }
    }

    /// Sends a request, and returns the response with its body as a stream. Follows no redirect.
    ///
    /// # Errors
    /// Fails if the head of the response does not arrive in time.
    pub fn send(&self, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>, Error>> {
        self.upload(request, Duration::ZERO)
    }

    /// Like [`Self::send`], for a large request that may take `extra_time` beyond the timeout.
    ///
    /// # Errors
    /// The same.
    pub fn upload(
        &self,
        mut request: Request<Body>,
        extra_time: Duration,
    ) -> BoxFuture<'_, Result<Response<Body>, Error>> {
        // With an `async fn`, each calling crate would compile hyper's client again.
        Box::pin(async move {
            request.headers_mut().entry(header::USER_AGENT).or_insert(HeaderValue::from_static(USER_AGENT));
            if let Some(authorization) = self.connector.request_authorization(request.uri()) {
                request.headers_mut().insert(header::PROXY_AUTHORIZATION, authorization);
            }

            let host = request.uri().host().unwrap_or_default().to_owned();
            let exchange = async {
                let pool = self.pool.get_or_try_init(|| self.new_pool()).await?;
                pool.request(request).await.map_err(|error| request_error(host, &error))
            };
            let response = with_timeout(self.config.timeout + extra_time, exchange).await?;

            Ok(response.map(|body| {
                let frames = BodyStream::new(body).timeout(self.config.timeout);
                StreamBody::new(frames.map(|frame| frame?.map_err(io::Error::other))).boxed()
            }))
        })
    }

    /// Like [`Self::send`], and reads the whole response within one timeout.
    ///
    /// # Errors
    /// Fails if the response is late, incomplete or larger than 128 MiB.
    pub async fn fetch(&self, request: Request<Body>) -> Result<Response<Vec<u8>>, Error> {
        let exchange = async {
            let (head, body) = self.send(request).await?.into_parts();
            let mut chunks = body.into_data_stream();
            let mut bytes = Vec::new();
            while let Some(chunk) = chunks.try_next().await.map_err(|error| Error::Interrupted(chain(&error)))? {
                if bytes.len() + chunk.len() > MAX_FETCHED_BYTES {
                    return Err(Error::Invalid(format!("the response exceeds {MAX_FETCHED_BYTES} bytes")));
                }
                bytes.extend_from_slice(&chunk);
            }
            Ok(Response::from_parts(head, bytes))
        };
        with_timeout(self.config.timeout, exchange).await
    }

    /// Sends a GET request and follows redirects. The user and password of `url` are sent only to its own origin.
    ///
    /// # Errors
    /// As for [`Self::send`], and if a redirect is malformed or there are more than ten.
    pub async fn download(&self, url: &Url) -> Result<Response<Body>, Error> {
        let mut location = url.clone();
        for _ in 0..=MAX_REDIRECTS {
            let origin = location.origin();
            let path = &location[Position::BeforePath..Position::AfterQuery];
            let mut request = Request::get(format!("{}{path}", origin.ascii_serialization()));
            if origin == url.origin()
                && let Some(authorization) = basic_authorization(url)
            {
                request = request.header(header::AUTHORIZATION, authorization);
            }

            let request = request.body(Body::default()).map_err(|error| Error::Invalid(error.to_string()))?;
            let response = self.send(request).await?;
            let target = match response.headers().get(header::LOCATION) {
                Some(target) if response.status().is_redirection() => String::from_utf8_lossy(target.as_bytes()),
                _ => return Ok(response),
            };
            location = location.join(&target).map_err(|error| Error::Invalid(format!("invalid redirect: {error}")))?;
        }
        Err(Error::Invalid("too many redirects".to_owned()))
    }

    async fn new_pool(&self) -> Result<Pool, Error> {
        let trust = self.config.trust.clone();
        let tls = base::task::blocking(move || trust.load()).await.map_err(|error| Error::Invalid(chain(&error)))?;
        let mut connector = HttpsConnector::from((self.connector.clone(), tls));
        if self.config.https_only {
            connector.enforce_https();
        }

        let mut builder = legacy::Client::builder(TokioExecutor::new());
        if !self.config.keep_alive {
            builder.pool_max_idle_per_host(0);
        }
        Ok(builder.pool_timer(TokioTimer::new()).build(connector))
    }
}

async fn with_timeout<T>(timeout: Duration, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(timeout, work).await.unwrap_or(Err(Error::Timeout(timeout)))
}

fn request_error(host: String, error: &legacy::Error) -> Error {
    // The outermost error only says that the client failed.
    let cause = chain(std::error::Error::source(error).unwrap_or(error));
    if error.is_connect() { Error::Connect { host, cause } } else { Error::Interrupted(cause) }
}

fn basic_authorization(url: &Url) -> Option<String> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let encoded = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let credentials: Vec<u8> = percent_decode_str(&encoded).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(credentials)))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinHandle;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Responds to one request. The task returns the request's head and the open connection.
    async fn serve(response: String) -> (Url, JoinHandle<(String, TcpStream)>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/file?query", listener.local_addr().unwrap()).parse().unwrap();
        let server = tokio::spawn(async move {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
            stream.write_all(response.as_bytes()).await.unwrap();
            (head, stream.into_inner())
        });
        (url, server)
    }

    #[tokio::test]
    async fn a_redirect_to_another_origin_gets_no_credentials() {
        let (target, second) = serve("HTTP/1.1 204 No Content\r\n\r\n".into()).await;
        let (mut url, first) = serve(format!("HTTP/1.1 302 Found\r\nLocation: {target}\r\n\r\n")).await;
        url.set_username("me").unwrap();
        url.set_password(Some("s%65cret")).unwrap();

        let response = Client::new(Config::new(TIMEOUT)).download(&url).await.unwrap();
        assert_eq!(response.status(), 204);
        assert!(first.await.unwrap().0.contains("authorization: Basic bWU6c2VjcmV0"));
        let (head, _) = second.await.unwrap();
        assert!(head.starts_with("GET /file?query ") && !head.contains("authorization"), "{head}");
    }

    #[tokio::test]
    async fn a_body_that_stalls_times_out() {
        let (url, _server) = serve("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart".into()).await;
        let client = Client::new(Config::new(TIMEOUT));
        let response = client.download(&url).await.unwrap();

        tokio::time::pause();
        assert_eq!(response.into_body().collect().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn plain_http_can_be_rejected() {
        let (url, _server) = serve("HTTP/1.1 204 No Content\r\n\r\n".into()).await;
        let client = Client::new(Config { https_only: true, ..Config::new(TIMEOUT) });
        assert_eq!(
            client.download(&url).await.unwrap_err().to_string(),
            "cannot connect to 127.0.0.1: unsupported scheme http"
        );
    }
}
