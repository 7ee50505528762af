//! A minimal HTTP/2 client of the Kubernetes API for the list and watch benchmarks. It opens exactly the requested
//! number of connections and does not parse response bodies unless asked to. The servers are this cluster's masters, or
//! any server in a kubeconfig.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::TryStreamExt;
use hactl::cli::client::admin;
use hactl::cli::client::credentials::{self, KubeconfigFlags};
use http::{HeaderValue, Method, Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::client::ConfigExt;
use rpc::transport::{ByteStreamTransport, TcpTransport, connect_tls};
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt};
use tokio_util::io::StreamReader;

use super::flags::LoadTestFlags;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Number of objects that are created concurrently.
const CREATE_CONCURRENCY: usize = 32;
/// Maximum number of bytes of an error response that are included in the error message.
const MAX_ERROR_BODY_BYTES: usize = 300;

/// Addresses and credentials of the API servers under benchmark.
pub struct ApiServerEndpoints {
    pub endpoints: Vec<String>,
    tls: Arc<rustls::ClientConfig>,
    /// TLS server name to verify. If `None`, the host of each address is used.
    name: Option<String>,
    /// `Authorization` header, for credentials without a client certificate.
    authorization: Option<HeaderValue>,
}

/// An HTTP/2 connection to an API server. Clones share the connection.
#[derive(Clone)]
pub struct ApiServerConnection {
    requests: SendRequest<Full<Bytes>>,
    address: Arc<str>,
    authorization: Option<HeaderValue>,
}

impl ApiServerEndpoints {
    /// Returns the masters given by `--endpoints`, or all masters of the hactl cluster.
    ///
    /// # Errors
    /// Fails if the kubeconfig is unusable or no master is known.
    pub async fn find(load: &LoadTestFlags, access: &KubeconfigFlags) -> Result<Self> {
        Self::from_addresses(load.addresses(), access).await
    }

    /// Returns all masters of the hactl cluster.
    ///
    /// # Errors
    /// Fails if the kubeconfig is unusable or no master responds.
    pub async fn all_masters(access: &KubeconfigFlags) -> Result<Self> {
        Self::from_addresses(Vec::new(), access).await
    }

    async fn from_addresses(mut endpoints: Vec<String>, access: &KubeconfigFlags) -> Result<Self> {
        let (_, tls) = access.masters().await?.into_tls_config()?;
        if endpoints.is_empty() {
            let status = admin::fetch_status(access).await?;
            endpoints = status.members.into_iter().filter_map(|member| Some(member.member?.api_address)).collect();
        }
        anyhow::ensure!(!endpoints.is_empty(), "no master is known; name one with --endpoints");
        Ok(Self { endpoints, tls, name: Some(rpc::tls::API_NAME.to_owned()), authorization: None })
    }

    /// Returns the endpoints of any Kubernetes API: `servers`, or the kubeconfig's server if that is empty, with the
    /// kubeconfig's credentials.
    pub async fn from_kubeconfig(access: &KubeconfigFlags, servers: &[String]) -> Result<Self> {
        let config = access.config().await?;
        let endpoints = match servers {
            [] => vec![credentials::url_host_port(&config.cluster_url.to_string())?],
            urls => urls.iter().map(|url| credentials::url_host_port(url)).collect::<Result<_>>()?,
        };
        Self::from_config(config, endpoints)
    }

    fn from_config(config: kube::Config, endpoints: Vec<String>) -> Result<Self> {
        let mut tls = config.rustls_client_config().context("cannot set up TLS with the kubeconfig's certificates")?;
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let authorization = credentials::bearer_token_header(&config)?;
        Ok(Self { endpoints, tls: Arc::new(tls), name: config.tls_server_name, authorization })
    }

    /// Returns the same endpoints with `token` as the only credential, so that no client certificate takes precedence.
    ///
    /// # Errors
    /// Fails if the kubeconfig is unusable or the token is not a valid header value.
    pub async fn with_token(&self, access: &KubeconfigFlags, token: &str) -> Result<Self> {
        let mut config = access.config().await?;
        config.auth_info = kube::config::AuthInfo { token: Some(token.into()), ..Default::default() };
        Self::from_config(config, self.endpoints.clone())
    }

    /// Connects to any endpoint that accepts a connection.
    pub async fn connect_any(&self) -> Result<ApiServerConnection> {
        for number in 1..self.endpoints.len() {
            if let Ok(connection) = self.connect(number).await {
                return Ok(connection);
            }
        }
        self.connect(0).await
    }

    /// Opens the connection with index `number`. Connections are assigned to endpoints round-robin.
    pub async fn connect(&self, number: usize) -> Result<ApiServerConnection> {
        let address = &self.endpoints[number % self.endpoints.len()];
        let tcp: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        let name = self.name.as_deref().unwrap_or(host.trim_matches(['[', ']']));
        let stream = connect_tls(&tcp, address, name, self.tls.clone(), CONNECT_TIMEOUT).await;
        let stream = stream.with_context(|| format!("cannot reach {address}"))?;
        let (requests, connection) = Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(TokioIo::new(stream))
            .await?;
        // If the connection fails, its requests report the error.
        base::task::spawn("bench-connection", async move { drop(connection.await) });
        Ok(ApiServerConnection {
            requests,
            address: address.as_str().into(),
            authorization: self.authorization.clone(),
        })
    }
}

impl ApiServerConnection {
    /// Sends a request and returns the response with its body unread.
    ///
    /// # Errors
    /// Fails with the status code and the server's message if the response is not a success.
    pub async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Response<Incoming>> {
        self.request_as("application/json", method, path, body).await
    }

    /// Like [`Self::request`], with `accept` as the `Accept` header.
    pub async fn request_as(
        &self,
        accept: &str,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let body = body.map(|body| body.to_string().into()).unwrap_or_default();
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.address))
            .header(header::ACCEPT, accept)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(header::AUTHORIZATION, authorization.clone());
        }
        let mut requests = self.requests.clone();
        requests.ready().await?;
        let response = requests.send_request(request).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let text = response.into_body().collect().await?.to_bytes();
        let message = serde_json::from_slice::<Value>(&text).ok();
        let message = message.as_ref().and_then(|response| response["message"].as_str().map(str::to_owned));
        let message = message
            .unwrap_or_else(|| String::from_utf8_lossy(&text[..text.len().min(MAX_ERROR_BODY_BYTES)]).into_owned());
        bail!("{status}: {message}")
    }

    /// Sends a request and parses the response body as JSON.
    pub async fn json(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let body = self.request(method, path, body).await?.into_body().collect().await?.to_bytes();
        Ok(serde_json::from_slice(&body)?)
    }

    /// Sends a GET request and returns the response body as a stream of lines, as needed for a watch.
    pub async fn lines(&self, path: &str) -> Result<tokio::io::Lines<impl AsyncBufRead + Unpin + use<>>> {
        let body = self.request(Method::GET, path, None).await?.into_body().into_data_stream();
        Ok(StreamReader::new(body.map_err(std::io::Error::other)).lines())
    }

    /// Creates a namespace for the benchmark's objects.
    pub async fn create_namespace(&self, name: &str) -> Result<()> {
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        self.request(Method::POST, "/api/v1/namespaces", Some(&namespace))
            .await
            .context("cannot create a namespace")?;
        Ok(())
    }

    /// Deletes a namespace. The cluster removes its objects in the background.
    pub async fn delete_namespace(&self, name: &str) -> Result<()> {
        let path = format!("/api/v1/namespaces/{name}");
        let deleted = self.request(Method::DELETE, &path, None).await;
        deleted.with_context(|| format!("cannot remove the benchmark data: `kubectl delete namespace {name}`"))?;
        Ok(())
    }

    /// Creates `count` objects, several at a time.
    pub async fn create_all(&self, path: &str, count: usize, object: impl Fn(usize) -> Value) -> Result<()> {
        let object = &object;
        let makers = (0..CREATE_CONCURRENCY.min(count)).map(|first| async move {
            for number in (first..count).step_by(CREATE_CONCURRENCY) {
                self.json(Method::POST, path, Some(&object(number))).await?;
            }
            anyhow::Ok(())
        });
        futures::future::try_join_all(makers).await.context("cannot write the benchmark data")?;
        Ok(())
    }
}
