//! Opens one TLS connection to an endpoint of a webhook or an aggregated API server.
//!
//! A pod is reached through a stream of its node's session, so a master needs no route to the pod network. TLS ends at
//! the master, so the node sees only ciphertext.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use apiserver::{PodRef, PodStreamRequest, ProxiedClientRequest, StreamOpener};
use control::aggregation::endpoints::BackendEndpoint;
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Timeout for opening a connection, including the TLS handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// A byte stream to a backend.
pub(super) trait BackendStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> BackendStream for T {}

impl Connection for Box<dyn BackendStream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Connects to one endpoint, whatever the URL of the request is.
#[derive(Clone)]
pub(super) struct BackendConnector {
    pub(super) endpoint: BackendEndpoint,
    /// The name for which the backend's certificate must be valid.
    pub(super) server_name: ServerName<'static>,
    /// The class of the API clients' requests that are carried, or `None` for the master's own.
    pub(super) proxied: Option<ProxiedClientRequest>,
    pub(super) tls: TlsConnector,
    pub(super) streams: Arc<dyn StreamOpener>,
}

impl BackendConnector {
    /// Connects and completes the TLS handshake, without a timeout.
    pub(super) async fn connect(self) -> io::Result<Box<dyn BackendStream>> {
        let plain: Box<dyn BackendStream> = match self.endpoint {
            BackendEndpoint::Host { host, port } => {
                let stream = TcpStream::connect((host.as_str(), port)).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
            BackendEndpoint::Pod { key, uid, node, port } => {
                // A node limits the streams of each user. With a name per Service, a backend that hangs cannot use up
                // the streams of another, and proxied requests cannot use up those of probes and autoscalers.
                // Requests of the shared class have one name for all Services, so they leave half of the node's total.
                let service = self.server_name.to_str();
                let name = match self.proxied {
                    None => format!("system:apiserver:{service}"),
                    Some(ProxiedClientRequest::Reserved) => format!("system:apiserver:{service}:proxied"),
                    Some(ProxiedClientRequest::Shared) => "system:apiserver:proxied".to_owned(),
                };
                let user = UserIdentity::authenticated(name, vec![MASTERS_GROUP.to_owned()]);
                let pod = PodRef { namespace: key.namespace, name: key.name, uid, node };
                let request = PodStreamRequest::Connect { port, tls: false, proxy_request: None };
                let stream = self.streams.open(&user, pod, request).await.map_err(io::Error::other)?;
                Box::new(apiserver::pod_stream_io(stream))
            }
        };
        Ok(Box::new(self.tls.connect(self.server_name, plain).await?))
    }
}

impl tower::Service<http::Uri> for BackendConnector {
    type Response = TokioIo<Box<dyn BackendStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let connecting = self.clone().connect();
        Box::pin(async move { Ok(TokioIo::new(tokio::time::timeout(CONNECT_TIMEOUT, connecting).await??)) })
    }
}
