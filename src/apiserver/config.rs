//! The configuration of the API server and the traits through which it reaches the rest of a master: node streams,
//! health, token keys and the audit log.

use std::sync::Arc;

use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use control::auth::tokens::{InvalidTokenError, TokenAuthenticationResult};
use futures::stream::BoxStream;
use replica::Replica;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use state::State;
use tokio_util::sync::CancellationToken;

use crate::aggregation::transport::AggregatedApiTransport;
use crate::cluster_api::backend::ClusterApiBackend;
use crate::filters::limits::ApiServerLimits;
use crate::metrics_api::usage::ResourceUsageSource;
use crate::streams::pod_stream::{PodStream, PodStreamRequest, StreamError};

/// The Kubernetes major version that `/version` reports. Clients adapt their behaviour to it.
pub const KUBERNETES_MAJOR: &str = "1";
/// The Kubernetes minor version that `/version` reports.
pub const KUBERNETES_MINOR: &str = "36";

/// Returns the present value of something that can change while the server runs. It must be quick.
pub type Current<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// The dependencies and settings of the API server. This crate gets the wall clock and randomness only from here.
#[derive(Clone)]
pub struct Config {
    /// The replicated store that serves all reads and writes.
    pub replica: Replica,
    /// The cluster settings in effect.
    pub settings: tokio::sync::watch::Receiver<Arc<control::Settings>>,
    /// The services that the write path calls.
    pub services: Arc<control::Services>,
    /// Opens streams to kubelets for logs, exec, attach and port forwarding.
    pub streams: Arc<dyn StreamOpener>,
    /// Sends requests to aggregated API servers.
    pub aggregation: Arc<dyn AggregatedApiTransport>,
    /// Provides the current resource usage of nodes and pods for `metrics.k8s.io`.
    pub usages: Arc<dyn ResourceUsageSource>,
    /// Makes the documents below `/hactl/v1/`. With `None`, those paths do not exist.
    pub cluster_api: Option<Arc<dyn ClusterApiBackend>>,
    /// Signs and verifies ServiceAccount tokens. `None` disables token authentication.
    pub tokens: Option<Arc<dyn TokenSigner>>,
    /// Authenticates the tokens of OpenID Connect providers. With `None`, no such token is accepted.
    pub oidc: Option<Arc<dyn OidcAuthenticator>>,
    /// Returns the receiver of the audit event of a request that arrives now, or `None` if it is not audited.
    pub audit: Current<Option<Arc<dyn AuditBackend>>>,
    /// Provides the checks behind `/livez`, `/healthz` and `/readyz`.
    pub health: Arc<dyn HealthChecker>,
    /// Renders `/metrics`; absent in tests.
    pub metrics: Option<metrics_exporter_prometheus::PrometheusHandle>,
    /// Limits on the size of a request and on concurrent requests, per user and in total. Of the latter, only
    /// those on in-flight requests may change.
    pub limits: Current<ApiServerLimits>,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    /// Seeds the generator of uids, names and proposal ids: 64 random bits in a master, a constant in a simulation.
    pub seed: u64,
    /// The hactl version that `/version` reports after `v1.36.0+hactl-`.
    pub version: String,
    /// The commit hactl was built from; may be empty.
    pub commit: String,
    /// When cancelled, every open watch ends with a clean end of stream.
    pub shutdown: CancellationToken,
}

/// The result of one named health check, shown as one line of `/readyz?verbose`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheckResult {
    /// The name of the health check, such as `leader`.
    pub name: &'static str,
    /// The reason why the health check failed, or `None` if it passed.
    pub failure: Option<String>,
}

/// Provides the liveness and readiness checks of a master.
pub trait HealthChecker: Send + Sync + 'static {
    /// Runs the liveness checks behind `/livez` and `/healthz`.
    fn liveness(&self) -> Vec<HealthCheckResult>;
    /// Runs the readiness checks behind `/readyz`, which pass if the master can serve requests now.
    fn readiness(&self) -> Vec<HealthCheckResult>;
    /// Explains why the cluster has no leader: when each master was last reachable, and what the operator can do. Empty
    /// while there is a leader.
    fn no_leader_diagnosis(&self) -> String {
        String::new()
    }
    /// Returns why this master is not ready, while it sends its clients to another one that is.
    fn shedding_reason(&self) -> Option<String> {
        None
    }
}

/// Signs and verifies ServiceAccount tokens with the keys in the cluster state. It does not interpret the claims.
#[async_trait::async_trait]
pub trait TokenSigner: Send + Sync + 'static {
    /// Signs `claims` and returns the token. `until` is the token's expiry, in seconds since the Unix epoch.
    ///
    /// # Errors
    /// When there is no key yet, or this server cannot use it.
    async fn sign(&self, claims: &[u8], until: i64) -> Result<String, Box<dyn std::error::Error + Send + Sync>>;
    /// Returns the claims of a token that was signed by one of the cluster's keys, or `None` for any other token.
    fn verify(&self, token: &str, state: &State) -> Option<Vec<u8>>;
    /// Returns the public keys as a JSON Web Key Set, and the name of the signing algorithm.
    fn public_keys(&self, state: &State) -> (Value, &'static str);
}

/// Authenticates the tokens of OpenID Connect providers, and signs the console's users in at one of them.
#[async_trait::async_trait]
pub trait OidcAuthenticator: Send + Sync + 'static {
    /// Verifies a bearer token and maps its claims to a user. Returns `None` if the token's `iss` is not a configured
    /// issuer.
    async fn authenticate(&self, token: &str) -> Option<Result<TokenAuthenticationResult, InvalidTokenError>>;

    /// Returns the URL of the issuer at which the console's users sign in, or `None` if that is not configured.
    fn login_issuer(&self) -> Option<String>;

    /// Returns the URL at which a browser starts the authorization code flow, with PKCE (`S256`).
    ///
    /// # Errors
    /// Fails if sign-in is not configured, or the provider's discovery document is not known yet.
    async fn authorization_url(&self, request: &OidcLoginRequest) -> Result<String, OidcLoginError>;

    /// Exchanges an authorization code for tokens, and verifies the ID token and its nonce.
    ///
    /// # Errors
    /// Fails if the provider is unreachable or rejects the code, or if the ID token is invalid.
    async fn exchange_code(&self, code: &str, request: &OidcLoginRequest) -> Result<OidcTokens, OidcLoginError>;

    /// Exchanges a refresh token for new tokens, and verifies the ID token. The result has the given refresh token if
    /// the provider does not replace it.
    ///
    /// # Errors
    /// Fails if the provider is unreachable or rejects the refresh token, or if the ID token is invalid.
    async fn refresh(&self, refresh_token: &str) -> Result<OidcTokens, OidcLoginError>;
}

/// The values that tie the two steps of one sign-in together.
#[derive(Clone, Serialize, Deserialize)]
pub struct OidcLoginRequest {
    /// The URL to which the provider sends the browser back.
    pub redirect_uri: String,
    /// A random value that the provider returns with the code. The caller compares it.
    pub state: String,
    /// A random value that the ID token must contain.
    pub nonce: String,
    /// The random PKCE secret, of 43 to 128 URL-safe characters.
    pub code_verifier: String,
}

/// The tokens that a provider issued to the console. The type has no `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub struct OidcTokens {
    /// The verified ID token, which the API accepts as a bearer token.
    pub id_token: String,
    /// The token with which to get the next ID token, if the provider issued one.
    pub refresh_token: Option<String>,
}

/// The reason why a sign-in at an OpenID Connect provider failed. No message contains a credential.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OidcLoginError {
    /// The master has no client for the console.
    #[error("single sign-on is not configured for the console")]
    NotConfigured,
    /// The provider gave no usable response; a later attempt may succeed.
    #[error("the identity provider is unavailable: {0}")]
    Unavailable(String),
    /// The provider rejected the request, or its ID token is not accepted; the user must sign in again.
    #[error("the sign-in was rejected: {0}")]
    Rejected(String),
}

/// The destination of the API server's audit events.
pub trait AuditBackend: Send + Sync + 'static {
    /// Writes one audit event, given as a JSON line without a line terminator. Must not block.
    fn write_event(&self, line: String);

    /// Writes the audit event of a read or a failed request without credentials. Anyone can cause these, so a backend
    /// may drop some.
    fn write_anonymous(&self, line: String) {
        self.write_event(line);
    }
}

/// Identifies the pod that a stream is opened to. The UID lets the kubelet detect a pod that was replaced. An empty
/// name means the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRef {
    /// The namespace of the pod.
    pub namespace: String,
    /// The name of the pod, or empty if the stream goes to the node itself.
    pub name: String,
    /// The UID of the pod as stored in the cluster state.
    pub uid: String,
    /// The name of the node that runs the pod.
    pub node: String,
}

/// The query parameters of a `pods/log` request, as in Kubernetes' `PodLogOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodLogOptions {
    /// The container whose log is read. Never empty, because the API server resolves the default container.
    pub container: String,
    /// Whether to keep the log stream open and send new lines as they are written.
    pub follow: bool,
    /// Whether to read the log of the previous, terminated instance of the container.
    pub previous: bool,
    /// Whether to prefix each log line with an RFC 3339 timestamp.
    pub timestamps: bool,
    /// The number of lines to return from the end of the log. `None` returns all lines.
    pub tail_lines: Option<u64>,
    /// Maximum number of log bytes to return.
    pub limit_bytes: Option<u64>,
    /// If set, only log lines written at or after this time are returned.
    pub since: Option<jiff::Timestamp>,
    /// The output stream to read: `Stdout`, `Stderr`, or empty for both.
    pub stream: String,
}

/// The raw bytes of a container log. An error aborts the response, so that the client can tell that the log is
/// incomplete.
pub type PodLogStream = BoxStream<'static, Result<Bytes, StreamError>>;

/// Opens streams to the containers of a node, through whichever master holds the node's session.
#[async_trait::async_trait]
pub trait StreamOpener: Send + Sync + 'static {
    /// Opens the log of a container. `user` is already authorized, and is authorized again by any master that the
    /// request is relayed to.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    async fn logs(&self, user: &UserIdentity, pod: PodRef, options: PodLogOptions)
    -> Result<PodLogStream, StreamError>;

    /// Opens an exec, attach or port stream. Returns once the node has started the command or connected to the port.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    async fn open(&self, user: &UserIdentity, pod: PodRef, session: PodStreamRequest)
    -> Result<PodStream, StreamError>;
}

/// Returns the CPU architecture under its Go name (`GOARCH`), such as `amd64`.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
