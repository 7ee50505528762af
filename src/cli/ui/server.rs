//! Accepts the browser's connections, and serves each request from the console's files or from a master.
//!
//! **Invariant:** no request is parsed before the connection is known to belong to a trusted user.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::forward::{BrowserResponse, failure, forward, full_body, json_response};
use super::guard::{self, ConsoleRoute};
use super::masters::MasterSelector;
use super::peer;
use crate::cli::output::print_warning;

/// Maximum number of open connections, including WebSockets. Further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a request's head. It includes the cookies of all other servers on loopback.
const MAX_HEAD_BYTES: usize = 128 << 10;
/// Time after which a connection without a request is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failure to accept a connection, as when no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Time that a refused client has to read the refusal, before closing resets the connection.
const REFUSAL_LINGER: Duration = Duration::from_millis(100);
const REFUSAL: &[u8] = b"HTTP/1.1 403 Forbidden\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    Only the user who started `hactl ui`, and root, may connect to it.\n";

/// The loopback server of `hactl ui`.
pub struct ConsoleProxy {
    masters: MasterSelector,
    /// The JSON of `/ui/auth/config`.
    page_config: String,
    /// The folder that replaces the embedded files.
    assets: Option<PathBuf>,
}

impl ConsoleProxy {
    /// Creates a server. `page_config` is the JSON of `/ui/auth/config`, and `assets` replaces the embedded files.
    pub fn new(masters: MasterSelector, page_config: String, assets: Option<PathBuf>) -> Arc<Self> {
        Arc::new(Self { masters, page_config, assets })
    }

    /// Serves connections, and monitors the masters while there are any, until the future is dropped.
    ///
    /// # Errors
    /// Fails only if connections can no longer be counted. Any other failure ends just its own connection.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) -> Result<()> {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let is_in_use = || permits.available_permits() < MAX_CONNECTIONS;
        tokio::select! {
            () = self.masters.monitor(&is_in_use) => Ok(()),
            ended = self.accept(&listener, &permits) => ended,
        }
    }

    async fn accept(self: &Arc<Self>, listener: &TcpListener, permits: &Arc<Semaphore>) -> Result<()> {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let proxy = self.clone();
                    let permit = permits.clone().acquire_owned().await?;
                    base::task::spawn("console-connection", async move {
                        // Browsers and replaced masters break connections all the time.
                        if let Err(error) = proxy.serve_connection(stream, Arc::new(permit)).await {
                            tracing::debug!(%error, "a connection of the console broke");
                        }
                    });
                }
                Err(error) => {
                    print_warning(format!("cannot accept a connection: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        permit: Arc<OwnedSemaphorePermit>,
    ) -> io::Result<()> {
        let client = stream.peer_addr()?;
        let server = stream.local_addr()?;
        let owner = base::task::blocking(move || peer::socket_owner(client, server)).await;
        let owner = owner.inspect_err(|error| print_warning(format!("cannot read /proc/net/tcp: {error}")))?;
        if !owner.is_some_and(peer::is_trusted) {
            stream.write_all(REFUSAL).await?;
            stream.shutdown().await?;
            tokio::time::sleep(REFUSAL_LINGER).await;
            return Ok(());
        }
        stream.set_nodelay(true)?;
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let proxy = self.clone();
            let permit = permit.clone();
            async move { Ok::<_, Infallible>(proxy.respond(request, permit).await) }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
        builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await.map_err(io::Error::other)
    }

    async fn respond(&self, request: Request<Incoming>, permit: Arc<OwnedSemaphorePermit>) -> BrowserResponse {
        let (request, body) = request.into_parts();
        match guard::check(&request) {
            Err(reason) => failure(StatusCode::FORBIDDEN, "Forbidden", reason),
            Ok(ConsoleRoute::Api) => forward(&self.masters, request, body, false, permit).await,
            Ok(ConsoleRoute::WebSocket) => forward(&self.masters, request, body, true, permit).await,
            Ok(ConsoleRoute::PageConfig) => json_response(StatusCode::OK, self.page_config.clone()),
            Ok(ConsoleRoute::Redirect) => {
                let mut response = Response::new(full_body(Bytes::new()));
                *response.status_mut() = StatusCode::FOUND;
                response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/ui/"));
                response
            }
            Ok(ConsoleRoute::Asset) => {
                let path = request.uri.path();
                let asset = match &self.assets {
                    Some(dir) => read_asset(dir, path).await,
                    None => apiserver::console::serve_asset(path, &request.headers).ok_or("no such file".to_owned()),
                };
                match asset {
                    Ok(asset) => asset.map(full_body),
                    Err(reason) => failure(StatusCode::NOT_FOUND, "NotFound", &reason),
                }
            }
        }
    }
}

/// Serves the file of `dir` that `path`, which begins with `/ui/`, names. The error says why it cannot.
async fn read_asset(dir: &Path, path: &str) -> Result<Response<Bytes>, String> {
    let name = path.strip_prefix("/ui/").filter(|name| !name.is_empty()).unwrap_or("index.html");
    if name.split('/').any(|segment| segment.is_empty() || segment.starts_with('.')) {
        return Err("no such file".to_owned());
    }
    let content = tokio::fs::read(dir.join(name)).await.map_err(|error| format!("cannot read {name}: {error}"))?;
    let mut response = Response::new(Bytes::from(content));
    let headers = response.headers_mut();
    apiserver::console::security_headers(headers);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(apiserver::console::content_type(name)));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
