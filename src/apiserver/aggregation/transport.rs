//! The interface to aggregated API servers, and the requests that a master makes to them on its own behalf.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use control::aggregation::{GROUP_HEADER, RemoteApiService, USER_HEADER};
use control::auth::authorizer::MASTERS_GROUP;
use control::backend::BackendError;
use futures::StreamExt;
use http::{Request, Response, header};

/// The user as which a master asks for discovery documents and metrics.
const AGGREGATOR_USER: &str = "system:kube-aggregator";
/// Maximum size of a discovery document, an OpenAPI document or a list of metrics, in bytes.
const MAX_DOCUMENT_BYTES: usize = 16 << 20;
/// Maximum part of an unsuccessful response that is kept for the error message, in bytes.
const MAX_ERROR_BYTES: usize = 1024;

/// A request extension that marks the request of an API client, so that it takes no connection of the master's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProxiedClientRequest {
    /// One of its user's first few concurrent requests to the Service, for which connections are reserved.
    Reserved,
    /// A further request. It competes for connections only with others of this class.
    Shared,
}

/// Sends requests to aggregated API servers, over connections that present the front-proxy certificate.
#[async_trait::async_trait]
pub trait AggregatedApiTransport: Send + Sync + 'static {
    /// Sends a request, whose URI is a path and a query, to a ready endpoint. Returns when the response has begun. The
    /// server trusts the identity headers of the request.
    ///
    /// # Errors
    /// Fails if the server has no ready endpoint, or cannot be reached or verified.
    async fn send(&self, api: &RemoteApiService, request: Request<Body>) -> Result<Response<Body>, BackendError>;
}

/// A transport that reaches no server.
#[async_trait::async_trait]
impl AggregatedApiTransport for () {
    async fn send(&self, api: &RemoteApiService, _: Request<Body>) -> Result<Response<Body>, BackendError> {
        Err(BackendError::NoEndpoints(api.service.name.clone()))
    }
}

/// Gets a JSON document from an aggregated API server, with all permissions. `path` may have a query.
///
/// # Errors
/// Fails if the request fails, takes longer than `timeout`, or has a response that is unsuccessful or too large.
pub async fn get_aggregated(
    transport: &dyn AggregatedApiTransport,
    api: &RemoteApiService,
    path: &str,
    timeout: Duration,
) -> Result<Bytes, BackendError> {
    let request = Request::get(path)
        .header(header::ACCEPT, "application/json")
        .header(USER_HEADER, AGGREGATOR_USER)
        .header(GROUP_HEADER, MASTERS_GROUP)
        .body(Body::empty())
        .map_err(|error| BackendError::InvalidUrl(error.to_string()))?;
    let response = async { read_response(transport.send(api, request).await?, MAX_DOCUMENT_BYTES).await };
    tokio::time::timeout(timeout, response).await.unwrap_or(Err(BackendError::Timeout))
}

/// Reads the body of a 2xx response from a webhook or an aggregated API server.
///
/// # Errors
/// Fails for any other status, if the connection breaks, or as soon as the body exceeds `max_bytes`.
pub async fn read_response(response: Response<Body>, max_bytes: usize) -> Result<Bytes, BackendError> {
    let status = response.status();
    let mut body = Vec::new();
    let limit = if status.is_success() { max_bytes } else { MAX_ERROR_BYTES };
    let mut chunks = response.into_body().into_data_stream();
    while body.len() <= limit
        && let Some(chunk) = chunks.next().await
    {
        body.extend_from_slice(&chunk.map_err(|error| BackendError::Connection(error.to_string()))?);
    }
    if !status.is_success() {
        body.truncate(limit);
        return Err(BackendError::Status { code: status.as_u16(), body: String::from_utf8_lossy(&body).trim().into() });
    }
    if body.len() > limit { Err(BackendError::ResponseTooLarge(limit)) } else { Ok(body.into()) }
}
