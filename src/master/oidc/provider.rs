//! Keeps the discovery document and the keys of one OpenID Connect provider current, and makes the requests to it.
//!
//! **Invariants:** only the provider's task fetches keys, so there is one fetch at a time, at a bounded rate. A failed
//! fetch keeps the previous keys. Every request uses HTTPS, is bounded in time and size, and follows no redirect.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use control::auth::oidc::JwtIssuer;
use control::backend::BackendError;
use http::{HeaderValue, Request, header};
use rpc::web;
use serde_json::Value;
use tokio::sync::{Notify, Semaphore, watch};

use super::jwt::{self, JwtVerificationError, VerificationKey, VerifiedToken};

/// Interval at which the keys are fetched. It bounds the time for which a withdrawn key is still accepted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Interval at which a failed fetch is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two fetches. Anyone can cause one, with a token that names an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which a token with an unknown key waits for the next fetch.
const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of tokens that wait for the next fetch. More are rejected at once.
const MAX_WAITING_TOKENS: usize = 64;
/// Timeout of one request to the provider, including its connection and its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response of the provider, in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The reason why a provider's keys could not be fetched.
#[derive(Debug, thiserror::Error)]
enum KeyFetchError {
    #[error("{url}: {cause}")]
    Request { url: String, cause: BackendError },
    #[error("its discovery document names another issuer, {0:?}")]
    IssuerMismatch(String),
    #[error("its discovery document has no `jwks_uri` with the scheme https")]
    NoKeySetUrl,
    #[error("its `jwks_uri` does not serve a JSON Web Key Set")]
    NoKeySet,
    #[error("it publishes no RSA, P-256 or P-384 key for signatures")]
    NoUsableKey,
}

/// What a provider has published.
pub(super) struct ProviderMetadata {
    pub authorization_endpoint: Option<url::Url>,
    pub token_endpoint: Option<url::Url>,
    /// Whether the token endpoint takes a client's secret only in the form, and not in the `Authorization` header.
    pub needs_secret_in_form: bool,
    keys: Vec<VerificationKey>,
}

#[derive(Default)]
struct ProviderState {
    /// The result of the last fetch that got a key set.
    metadata: Option<Arc<ProviderMetadata>>,
    /// The reason why the last fetch failed.
    failure: Option<String>,
}

/// The connection to one OpenID Connect provider, and its cached keys.
pub(super) struct OidcProvider {
    /// Its `audiences` may be outdated, because a provider is kept when only they change.
    issuer: JwtIssuer,
    client: web::Client,
    state: watch::Sender<ProviderState>,
    fetch_requested: Notify,
    waiting_tokens: Semaphore,
}

impl OidcProvider {
    /// Creates a provider that has no keys until [`Self::run`] has fetched them.
    pub fn new(issuer: JwtIssuer) -> Self {
        let client = web::Client::new(web::Config {
            trust: web::Trust::Bundle(issuer.certificate_authority.clone()),
            https_only: true,
            // Requests are minutes apart.
            keep_alive: false,
            ..web::Config::new(REQUEST_TIMEOUT)
        });
        Self {
            issuer,
            client,
            state: watch::Sender::default(),
            fetch_requested: Notify::new(),
            waiting_tokens: Semaphore::new(MAX_WAITING_TOKENS),
        }
    }

    /// Returns whether `issuer` gets its keys from the same source as this provider, and trusts the same servers.
    pub fn serves(&self, issuer: &JwtIssuer) -> bool {
        self.issuer.url == issuer.url
            && self.issuer.discovery_url == issuer.discovery_url
            && self.issuer.certificate_authority == issuer.certificate_authority
    }

    /// Returns what the provider has published, or `None` if no fetch has succeeded yet.
    pub fn metadata(&self) -> Option<Arc<ProviderMetadata>> {
        self.state.borrow().metadata.clone()
    }

    /// Returns the reason why the last fetch failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.state.borrow().failure.clone()
    }

    /// Verifies a token. If its key is unknown, waits for one more fetch, unless the provider is failing.
    pub async fn verify(&self, token: &str, issuer: &JwtIssuer) -> Result<VerifiedToken, JwtVerificationError> {
        let verify = || jwt::verify(token, issuer, self.metadata().as_ref().map_or(&[], |known| known.keys.as_slice()));
        let mut fetches = self.state.subscribe();
        let result = verify();
        // A provider may also replace a key and keep its ID.
        if matches!(result, Err(JwtVerificationError::UnknownKey | JwtVerificationError::InvalidSignature)) {
            self.fetch_requested.notify_one();
        }
        if matches!(result, Err(JwtVerificationError::UnknownKey))
            && self.failure().is_none()
            && let Ok(_permit) = self.waiting_tokens.try_acquire()
            && tokio::time::timeout(KEY_WAIT_TIMEOUT, fetches.changed()).await.is_ok()
        {
            return verify();
        }
        result
    }

    /// Fetches the keys now, periodically and on request. Never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.refresh().await;
            tokio::time::sleep(MIN_FETCH_INTERVAL).await;
            let interval = if self.failure().is_some() { RETRY_INTERVAL } else { REFRESH_INTERVAL };
            tokio::select! {
                () = self.fetch_requested.notified() => {}
                () = tokio::time::sleep(interval - MIN_FETCH_INTERVAL) => {}
            }
        }
    }

    /// Fetches the discovery document and the keys once, and records the outcome.
    pub async fn refresh(&self) {
        let (metadata, failure) = match self.fetch().await {
            // The provider has withdrawn all keys, so the previous ones are dropped.
            Ok(metadata) if metadata.keys.is_empty() => (Some(metadata), Some(KeyFetchError::NoUsableKey)),
            Ok(metadata) => (Some(metadata), None),
            Err(error) => (None, Some(error)),
        };
        let issuer = self.issuer.url.as_str();
        let failure = failure.map(|error| error.to_string());
        match (self.failure(), &failure) {
            (None, Some(error)) => tracing::warn!(issuer, error, "failed to fetch the keys of the OIDC issuer"),
            (Some(_), None) => tracing::info!(issuer, "fetched the keys of the OIDC issuer"),
            _ => {}
        }
        self.state.send_modify(|state| {
            state.metadata = metadata.map(Arc::new).or(state.metadata.take());
            state.failure = failure;
        });
    }

    async fn fetch(&self) -> Result<ProviderMetadata, KeyFetchError> {
        let discovery = self.get(&self.issuer.discovery_url).await?;
        let named = discovery["issuer"].as_str().unwrap_or_default();
        if named != self.issuer.url {
            return Err(KeyFetchError::IssuerMismatch(named.chars().take(200).collect()));
        }
        let endpoint =
            |name: &str| url::Url::parse(discovery[name].as_str()?).ok().filter(|url| url.scheme() == "https");
        let key_set = self.get(endpoint("jwks_uri").ok_or(KeyFetchError::NoKeySetUrl)?.as_str()).await?;
        let methods = objects::meta::list(&discovery, &["token_endpoint_auth_methods_supported"]);
        let supports = |method: &str| methods.iter().any(|supported| supported == method);
        Ok(ProviderMetadata {
            authorization_endpoint: endpoint("authorization_endpoint"),
            token_endpoint: endpoint("token_endpoint"),
            needs_secret_in_form: supports("client_secret_post") && !supports("client_secret_basic"),
            keys: jwt::parse_keys(key_set["keys"].as_array().ok_or(KeyFetchError::NoKeySet)?),
        })
    }

    async fn get(&self, url: &str) -> Result<Value, KeyFetchError> {
        let response = self.send(Request::get(url), String::new()).await;
        response.map_err(|cause| KeyFetchError::Request { url: url.to_owned(), cause: without_body(cause) })
    }

    /// Sends a request to the provider, and returns the JSON of a successful response.
    pub async fn send(&self, request: http::request::Builder, body: String) -> Result<Value, BackendError> {
        let request = request
            .header(header::ACCEPT, HeaderValue::from_static("application/json"))
            .body(web::body(body))
            .map_err(|error| BackendError::InvalidUrl(error.to_string()))?;
        let exchange = async {
            let response = self.client.send(request).await.map_err(|error| match error {
                web::Error::Timeout(_) => BackendError::Timeout,
                other => BackendError::Connection(other.to_string()),
            })?;
            apiserver::read_response(response.map(Body::new), MAX_RESPONSE_BYTES).await
        };
        let body = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or(Err(BackendError::Timeout))?;
        serde_json::from_slice(&body)
            .map_err(|error| BackendError::Connection(format!("the response is not JSON: {error}")))
    }
}

/// Removes the body from the error of an HTTP status, because it may be a whole page or repeat a credential.
pub(super) fn without_body(error: BackendError) -> BackendError {
    match error {
        BackendError::Status { code, .. } => BackendError::Status { code, body: String::new() },
        other => other,
    }
}
