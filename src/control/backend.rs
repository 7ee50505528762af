//! The interface through which a master calls an HTTPS server that extends the API: an admission webhook, a conversion
//! webhook or an aggregated API server.
//!
//! This crate does no I/O. The `master` crate implements [`WebhookClient`] with pooled TLS connections, which reach a
//! Service through the session of the node that runs one of its ready pods.
//!
//! **Invariant:** a call waits for its turn for at most its timeout, and then has its whole timeout. It reads no more
//! than its limit, and follows no redirect.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use crate::auth::authorizer::{UserIdentity, user_limit_key};

/// The port of a Service reference that names none.
pub const DEFAULT_SERVICE_PORT: u16 = 443;

/// A port of a Service, as in the `ServiceReference` of a webhook or an APIService.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceReference {
    /// The namespace of the Service.
    pub namespace: String,
    /// The name of the Service.
    pub name: String,
    /// The port of the Service, not that of its pods.
    pub port: u16,
}

impl ServiceReference {
    /// Returns the name for which the Service's certificate must be valid: `<name>.<namespace>.svc`.
    pub fn server_name(&self) -> String {
        format!("{}.{}.svc", self.name, self.namespace)
    }
}

/// The stored form of a [`ServiceReference`], which admission webhooks and conversion webhooks share.
#[derive(Default, Deserialize)]
struct ServiceReferenceView {
    namespace: Option<String>,
    name: Option<String>,
    port: Option<i64>,
    path: Option<String>,
}

impl From<ServiceReferenceView> for ServiceReference {
    fn from(view: ServiceReferenceView) -> Self {
        Self {
            namespace: view.namespace.unwrap_or_default(),
            name: view.name.unwrap_or_default(),
            port: view.port.and_then(|port| u16::try_from(port).ok()).unwrap_or(DEFAULT_SERVICE_PORT),
        }
    }
}

/// The stored form of a [`WebhookClientConfig`].
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClientConfigView {
    service: Option<ServiceReferenceView>,
    url: Option<String>,
    ca_bundle: Option<String>,
}

/// The place at which a webhook is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebhookAddress {
    /// A path on a ready endpoint of a Service.
    Service {
        /// The Service and its port.
        service: ServiceReference,
        /// The URL path, which is empty or starts with a slash.
        path: String,
    },
    /// An `https` URL without a query, which the master connects to directly.
    Url(String),
}

/// How to reach and verify a webhook, as in Kubernetes' `WebhookClientConfig`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookClientConfig {
    /// The Service or URL of the webhook.
    pub address: WebhookAddress,
    /// The PEM certificates that verify the webhook. If empty, the machine's trusted roots do.
    pub ca_bundle: Bytes,
}

impl WebhookClientConfig {
    /// Reads the `clientConfig` of a validated admission webhook or conversion webhook.
    pub fn from_json(config: &Value) -> Self {
        let config = ClientConfigView::deserialize(config).unwrap_or_default();
        let address = match config.service {
            Some(mut service) => {
                WebhookAddress::Service { path: service.path.take().unwrap_or_default(), service: service.into() }
            }
            None => WebhookAddress::Url(config.url.unwrap_or_default()),
        };
        Self { address, ca_bundle: decode_ca_bundle(&config.ca_bundle.unwrap_or_default()) }
    }

    /// Returns the URL that a call with this timeout requests, as Kubernetes prints it in errors.
    pub fn url(&self, timeout: Duration) -> String {
        let seconds = timeout.as_millis().div_ceil(1000);
        match &self.address {
            WebhookAddress::Service { service, path } => {
                let path = if path.is_empty() { "/" } else { path };
                format!("https://{}:{}{path}?timeout={seconds}s", service.server_name(), service.port)
            }
            WebhookAddress::Url(url) => format!("{url}?timeout={seconds}s"),
        }
    }
}

/// Decodes a `caBundle` field. Text that is not base64 is kept, so that the call fails on it and does not fall back to
/// the machine's trusted roots.
fn decode_ca_bundle(encoded: &str) -> Bytes {
    base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_else(|_| encoded.as_bytes().to_vec()).into()
}

/// Identifies the calls that share one part of a webhook's capacity, like a flow of API Priority and Fairness.
///
/// It depends on nothing of which a tenant can create more, such as ServiceAccounts or objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow(String);

impl Flow {
    /// Returns the flow of a user's API requests in `namespace`, which is empty for cluster-scoped requests. An
    /// operator that works for several tenants thus has a flow for each.
    pub fn of_user(user: &UserIdentity, namespace: &str) -> Self {
        Self(format!("user/{namespace}/{}", user_limit_key(user)))
    }

    /// Returns the flow of the writes of controllers and kubelets in `namespace`. If that is empty, each resource has
    /// a flow, so that a tenant's PersistentVolumes do not delay the writes of Nodes.
    pub fn of_control_plane(namespace: &str, resource: &str) -> Self {
        Self(if namespace.is_empty() { format!("cluster/{resource}") } else { format!("namespace/{namespace}") })
    }

    /// Returns a key that is unique to this flow.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// One JSON request to a webhook.
#[derive(Clone, Debug)]
pub struct WebhookRequest<'a> {
    /// The webhook to call.
    pub config: &'a WebhookClientConfig,
    /// The flow whose share of the concurrent calls this one takes.
    pub flow: &'a Flow,
    /// The JSON body: an AdmissionReview or a ConversionReview.
    pub body: Bytes,
    /// The time for the whole call, including the connection and the response body.
    pub timeout: Duration,
    /// Maximum size of the response body, in bytes.
    pub max_response_bytes: usize,
}

/// The reason why a call to a webhook or an aggregated API server failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// The `caBundle` holds no certificate.
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    InvalidCaBundle,
    /// The URL or path cannot be requested.
    #[error("invalid URL: {0}")]
    InvalidUrl(String),
    /// The Service with this name does not exist.
    #[error("service {0:?} not found")]
    ServiceNotFound(String),
    /// The Service does not have the port.
    #[error("no service port {port} found for service {name:?}")]
    PortNotFound {
        /// The name of the Service.
        name: String,
        /// The port that was asked for.
        port: u16,
    },
    /// The Service with this name has no ready endpoint.
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    /// The connection, the TLS handshake or the HTTP exchange failed.
    #[error("{0}")]
    Connection(String),
    /// The request was not sent, because a limit of the master or the node is reached. The server has not failed.
    #[error("too many requests are waiting for it, please try again later")]
    Overloaded,
    /// The call did not end within its timeout.
    #[error("context deadline exceeded")]
    Timeout,
    /// The server responded with a status other than 2xx. A redirect is such a response.
    #[error("the server responded with the status code {code}{}{body}", if .body.is_empty() { "" } else { ": " })]
    Status {
        /// The HTTP status code.
        code: u16,
        /// The start of the response body.
        body: String,
    },
    /// The response body is larger than this number of bytes.
    #[error("the response is larger than the limit of {0} bytes")]
    ResponseTooLarge(usize),
}

/// Calls admission and conversion webhooks. It is registered in
/// [`crate::Services`].
#[async_trait::async_trait]
pub trait WebhookClient: fmt::Debug + Send + Sync {
    /// Posts a request, and returns the body of a 2xx response. The future may be polled on any thread, and dropping it
    /// cancels the call.
    ///
    /// # Errors
    /// Fails if the webhook cannot be reached or verified, responds with another status, or exceeds a limit.
    async fn post(&self, request: WebhookRequest<'_>) -> Result<Bytes, BackendError>;
}

/// The function that responds for a [`FakeWebhookClient`]. `None` means that the webhook never responds.
type FakeWebhookHandler = dyn Fn(&str, &Value) -> Option<Result<Value, BackendError>> + Send + Sync;

/// An in-memory [`WebhookClient`] for tests and simulations, whose webhooks are one function.
pub struct FakeWebhookClient {
    handler: Box<FakeWebhookHandler>,
    calls: Mutex<Vec<(String, Value)>>,
}

impl FakeWebhookClient {
    /// Creates a client that passes the URL, without its query, and the body of each request to `handler`. If the
    /// handler returns `None`, the call stays pending for ever; to simulate a timeout, return that error.
    pub fn new(handler: impl Fn(&str, &Value) -> Option<Result<Value, BackendError>> + Send + Sync + 'static) -> Self {
        Self { handler: Box::new(handler), calls: Mutex::default() }
    }

    /// Returns the URL and body of each request since the last call of this function.
    pub fn take_calls(&self) -> Vec<(String, Value)> {
        std::mem::take(&mut self.calls.lock())
    }
}

impl fmt::Debug for FakeWebhookClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FakeWebhookClient")
    }
}

#[async_trait::async_trait]
impl WebhookClient for FakeWebhookClient {
    async fn post(&self, request: WebhookRequest<'_>) -> Result<Bytes, BackendError> {
        let url = request.config.url(request.timeout);
        let url = url.split('?').next().unwrap_or_default();
        let body: Value = serde_json::from_slice(&request.body)
            .map_err(|error| BackendError::Status { code: 400, body: error.to_string() })?;
        let response = (self.handler)(url, &body);
        self.calls.lock().push((url.to_owned(), body));
        let Some(response) = response else { return std::future::pending().await };
        // A string stands for a raw body, so that a test can respond with something other than JSON.
        let response = match response? {
            Value::String(raw) => raw,
            json => json.to_string(),
        };
        if response.len() > request.max_response_bytes {
            return Err(BackendError::ResponseTooLarge(request.max_response_bytes));
        }
        Ok(response.into())
    }
}
