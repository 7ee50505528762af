//! Authenticates and authorizes the requests on the kubelet's port by asking the masters, like the kubelet's
//! `--authentication-token-webhook` and `--authorization-mode=Webhook`.
//!
//! **Invariants:** no request is served without a decision of the masters that is at most `ALLOWED_TTL` old. Invalid
//! tokens never displace valid ones from the cache, and cause a limited number of requests to the masters.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use http::{HeaderMap, Method, StatusCode, header};
use parking_lot::Mutex;
use rpc::client::{FailoverClient, HttpPostError, MastersUnreachable};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::telemetry::operations;

/// Time for which a valid token or a permission is remembered, so that a revocation takes effect within a minute. A
/// kubelet's defaults are 2 and 5 minutes.
const ALLOWED_TTL: Duration = Duration::from_secs(45);
/// Time for which a denial (`--authorization-webhook-cache-unauthorized-ttl`) or an invalid token is remembered.
const DENIED_TTL: Duration = Duration::from_secs(30);
/// Maximum number of entries in each of the caches.
const MAX_CACHE_ENTRIES: usize = 1024;
/// Maximum length of a bearer token, in bytes. The masters accept no longer one.
const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// Maximum number of concurrent reviews of each kind.
const MAX_CONCURRENT_REVIEWS: usize = 2;
/// Time for which a review with a negative result keeps its turn, which limits the rate of such reviews.
const REJECTION_DELAY: Duration = Duration::from_millis(100);
/// Timeout for one attempt of a review, including a new connection.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(4);
const TOKEN_REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ACCESS_REVIEWS: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";

/// The reason why the masters did not evaluate a review.
#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    /// No master can be reached.
    #[error(transparent)]
    Unreachable(#[from] MastersUnreachable),
    /// The connection to the master failed.
    #[error(transparent)]
    Transport(#[from] HttpPostError),
    /// The master did not respond in time.
    #[error("the request timed out")]
    Timeout,
    /// The master responded with this error.
    #[error("the master responded with {0}")]
    Rejected(StatusCode),
    /// The master's response is not JSON.
    #[error("the master's response is invalid: {0}")]
    Invalid(#[from] serde_json::Error),
}

/// Evaluates TokenReviews and SubjectAccessReviews.
#[async_trait]
pub trait ReviewClient: Send + Sync {
    /// Posts a review to this API path, and returns its `status`.
    ///
    /// # Errors
    /// Fails if no master evaluates it.
    async fn review(&self, path: &'static str, review: Value) -> Result<Value, ReviewError>;
}

/// The [`ReviewClient`] that asks a master, with the node's certificate.
pub struct MasterReviewClient {
    masters: FailoverClient,
    channel: tokio::sync::Mutex<Option<Channel>>,
}

impl MasterReviewClient {
    /// Creates a client that connects on its first review.
    pub fn new(masters: FailoverClient) -> Self {
        Self { masters, channel: tokio::sync::Mutex::default() }
    }

    async fn post(&self, path: &str, review: &Value) -> Result<Value, ReviewError> {
        let channel = {
            let mut channel = self.channel.lock().await;
            match channel.clone() {
                Some(open) => open,
                None => channel.insert(self.masters.connect().await?.1).clone(),
            }
        };
        let (status, body) = operations::post(channel, path, review.to_string().into_bytes()).await?;
        if !status.is_success() {
            return Err(ReviewError::Rejected(status));
        }
        let mut response: Value = serde_json::from_slice(&body)?;
        Ok(response.get_mut("status").map(Value::take).unwrap_or_default())
    }

    async fn attempt(&self, path: &str, review: &Value) -> Result<Value, ReviewError> {
        let result = tokio::time::timeout(REVIEW_TIMEOUT, self.post(path, review)).await;
        let result = result.unwrap_or(Err(ReviewError::Timeout));
        if result.is_err() {
            // The next connection goes to the master that has the node's session by then.
            *self.channel.lock().await = None;
        }
        result
    }
}

#[async_trait]
impl ReviewClient for MasterReviewClient {
    async fn review(&self, path: &'static str, review: Value) -> Result<Value, ReviewError> {
        match self.attempt(path, &review).await {
            // The connection may be to a master that has stopped since the last review.
            Err(ReviewError::Transport(_) | ReviewError::Timeout) => self.attempt(path, &review).await,
            result => result,
        }
    }
}

/// The reason why a request is not served. Its text is the body of the response, as in Kubernetes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The request has no valid credential, or the masters could not check it.
    #[error("Unauthorized")]
    Unauthorized,
    /// The user lacks the permission that these attributes describe.
    #[error("Forbidden ({0})")]
    Forbidden(String),
    /// The masters could not decide on these attributes.
    #[error("Authorization error ({0})")]
    Undecided(String),
}

impl AccessError {
    /// Returns the status code of the response.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::Undecided(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// The results of reviews, by the SHA-256 digest of the review, each with its expiry.
#[derive(Default)]
struct ReviewResultCache(Mutex<BTreeMap<Vec<u8>, (Instant, Value)>>);

impl ReviewResultCache {
    fn get(&self, digest: &[u8]) -> Option<Value> {
        let entries = self.0.lock();
        entries.get(digest).filter(|(expiry, _)| Instant::now() < *expiry).map(|(_, status)| status.clone())
    }

    /// Stores a result. A full cache drops the entry that expires first.
    fn insert(&self, digest: &[u8], status: Value, ttl: Duration) {
        let mut entries = self.0.lock();
        entries.insert(digest.to_vec(), (Instant::now() + ttl, status));
        if entries.len() > MAX_CACHE_ENTRIES
            && let Some(oldest) = entries.iter().min_by_key(|(_, (expiry, _))| *expiry).map(|(key, _)| key.clone())
        {
            entries.remove(&oldest);
        }
    }
}

/// One kind of review, with its caches and its limit on concurrent requests.
struct CachedReviewResource {
    path: &'static str,
    /// The field of the review's status that is true for a positive result.
    verdict: &'static str,
    positive_ttl: Duration,
    positive: ReviewResultCache,
    negative: ReviewResultCache,
    turns: Semaphore,
}

impl CachedReviewResource {
    fn new(path: &'static str, verdict: &'static str) -> Self {
        let positive = ReviewResultCache::default();
        let negative = ReviewResultCache::default();
        Self {
            path,
            verdict,
            positive_ttl: ALLOWED_TTL,
            positive,
            negative,
            turns: Semaphore::new(MAX_CONCURRENT_REVIEWS),
        }
    }

    /// Returns the review's status if its result is positive.
    async fn evaluate(&self, client: &dyn ReviewClient, review: Value) -> Result<Option<Value>, ReviewError> {
        let digest = ring::digest::digest(&ring::digest::SHA256, review.to_string().as_bytes());
        let digest = digest.as_ref();
        let cached = || self.positive.get(digest).map(Some).or_else(|| self.negative.get(digest).map(|_| None));
        if let Some(result) = cached() {
            return Ok(result);
        }
        let _turn = self.turns.acquire().await;
        // A scraper requests several paths at once, and an earlier one may have had the same review.
        if let Some(result) = cached() {
            return Ok(result);
        }
        let result =
            client.review(self.path, review).await.map(|status| (status[self.verdict] == true).then_some(status));
        match &result {
            Ok(Some(status)) => self.positive.insert(digest, status.clone(), self.positive_ttl),
            Ok(None) => self.negative.insert(digest, Value::Null, DENIED_TTL),
            Err(error) => tracing::warn!(%error, path = self.path, "failed to review a request to the kubelet's port"),
        }
        if !matches!(result, Ok(Some(_))) {
            tokio::time::sleep(REJECTION_DELAY).await;
        }
        result
    }
}

/// Decides which requests the kubelet's port serves, like `KubeletAuth` of `pkg/kubelet/server`.
pub struct RequestAuthorizer {
    client: Box<dyn ReviewClient>,
    node_name: String,
    tokens: CachedReviewResource,
    access: CachedReviewResource,
}

impl RequestAuthorizer {
    /// Creates the authorizer for the Node with this name.
    pub fn new(client: Box<dyn ReviewClient>, node_name: String) -> Self {
        let tokens = CachedReviewResource::new(TOKEN_REVIEWS, "authenticated");
        Self { client, node_name, tokens, access: CachedReviewResource::new(ACCESS_REVIEWS, "allowed") }
    }

    /// Checks that a request may be served. `certificate` is the identity in the connection's client certificate, which
    /// takes precedence over a bearer token.
    ///
    /// # Errors
    /// Fails unless the masters allow the request.
    pub async fn check(
        &self,
        certificate: Option<rpc::AuthenticatedCertIdentity>,
        request: &http::request::Parts,
    ) -> Result<(), AccessError> {
        let user = match certificate {
            Some(rpc::AuthenticatedCertIdentity::User { name, mut groups }) => {
                groups.push("system:authenticated".to_owned());
                json!({"username": name, "groups": groups})
            }
            _ => self.token_user(&request.headers).await.ok_or(AccessError::Unauthorized)?,
        };
        let verb = verb(&request.method);
        let subresources = subresources(request.uri.path());
        let attributes = || {
            let name = user["username"].as_str().unwrap_or_default();
            let subresources = subresources.join(" ");
            format!("user={name}, verb={verb}, resource=nodes, subresource(s)=[{subresources}]")
        };
        for subresource in subresources {
            let resource = json!({
                "verb": verb, "version": "v1", "resource": "nodes", "subresource": subresource, "name": self.node_name,
            });
            let mut spec = json!({"user": user["username"], "resourceAttributes": resource});
            for field in ["uid", "groups", "extra"].into_iter().filter(|field| !user[*field].is_null()) {
                spec[field] = user[field].clone();
            }
            let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
            let allowed = self.access.evaluate(&*self.client, review).await;
            if allowed.map_err(|_| AccessError::Undecided(attributes()))?.is_some() {
                return Ok(());
            }
        }
        Err(AccessError::Forbidden(attributes()))
    }

    /// Returns the `UserInfo` of the request's bearer token, or `None` without a token that is known to be valid.
    async fn token_user(&self, headers: &HeaderMap) -> Option<Value> {
        let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") || token.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let spec = json!({"token": token.trim()});
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec});
        self.tokens.evaluate(&*self.client, review).await.ok()??.get_mut("user").map(Value::take)
    }
}

fn verb(method: &Method) -> &'static str {
    match *method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    }
}

/// Returns the subresources of the Node of which any one gives access to a path.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').nth(1).unwrap_or_default() {
        "metrics" => &["metrics"],
        "stats" => &["stats"],
        "logs" => &["log"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;

    /// Masters for which the token `valid-X` belongs to the user `X`, who may get the subresource `X` of node `n`.
    #[derive(Default)]
    pub struct FakeMasters {
        reviews: AtomicUsize,
        is_down: AtomicBool,
    }

    #[async_trait]
    impl ReviewClient for Arc<FakeMasters> {
        async fn review(&self, path: &'static str, review: Value) -> Result<Value, ReviewError> {
            self.reviews.fetch_add(1, Ordering::Relaxed);
            if self.is_down.load(Ordering::Relaxed) {
                return Err(ReviewError::Timeout);
            }
            let spec = &review["spec"];
            let groups = json!(["system:authenticated"]);
            if path == TOKEN_REVIEWS {
                let name = spec["token"].as_str().and_then(|token| token.strip_prefix("valid-"));
                return Ok(json!({"authenticated": name.is_some(), "user": {"username": name, "groups": groups}}));
            }
            let own =
                json!({"verb": "get", "version": "v1", "resource": "nodes", "subresource": spec["user"], "name": "n"});
            Ok(json!({"allowed": spec["resourceAttributes"] == own && spec["groups"] == groups}))
        }
    }

    fn authorizer() -> (Arc<FakeMasters>, RequestAuthorizer) {
        let masters = Arc::new(FakeMasters::default());
        (masters.clone(), RequestAuthorizer::new(Box::new(masters), "n".into()))
    }

    async fn check(authorizer: &RequestAuthorizer, line: &str, credential: &str) -> Result<(), AccessError> {
        let (method, path) = line.split_once(' ').expect("a request line");
        let request = http::Request::builder().method(method).uri(path).header(header::AUTHORIZATION, credential);
        let (request, ()) = request.body(()).expect("a request").into_parts();
        authorizer.check(None, &request).await
    }

    #[tokio::test(start_paused = true)]
    async fn each_path_needs_its_subresource() {
        let (_, authorizer) = authorizer();
        for (line, credential, status) in [
            ("GET /metrics", "", 401),
            ("GET /healthz", "Bearer forged", 401),
            ("GET /metrics", "Basic valid-metrics", 401),
            ("GET /metrics", "bearer valid-metrics", 200),
            ("GET /metrics/cadvisor", "Bearer valid-metrics", 200),
            ("POST /metrics", "Bearer valid-metrics", 403),
            ("GET /metricsx", "Bearer valid-metrics", 403),
            ("GET /stats/summary", "Bearer valid-metrics", 403),
            ("GET /stats/summary", "Bearer valid-stats", 200),
            ("GET /metrics", "Bearer valid-proxy", 403),
            ("GET /pods", "Bearer valid-proxy", 200),
            ("GET /pods/", "Bearer valid-pods", 200),
            ("GET /healthz", "Bearer valid-healthz", 200),
            ("GET /configz", "Bearer valid-healthz", 403),
        ] {
            let result = check(&authorizer, line, credential).await;
            assert_eq!(result.map_or_else(|error| error.status().as_u16(), |()| 200), status, "{line} {credential}");
        }
        let denied = check(&authorizer, "GET /pods", "Bearer valid-x").await.expect_err("denied");
        assert_eq!(denied.to_string(), "Forbidden (user=x, verb=get, resource=nodes, subresource(s)=[pods proxy])");
    }

    #[tokio::test(start_paused = true)]
    async fn decisions_are_cached_until_they_expire() {
        let (masters, authorizer) = authorizer();
        for credential in ["Bearer valid-metrics", "Bearer forged"].repeat(3) {
            assert_eq!(check(&authorizer, "GET /metrics", credential).await.is_ok(), credential.contains("valid"));
        }
        assert_eq!(masters.reviews.load(Ordering::Relaxed), 3);
        masters.is_down.store(true, Ordering::Relaxed);
        assert_eq!(check(&authorizer, "GET /metrics", "Bearer valid-metrics").await, Ok(()));
        let undecided = check(&authorizer, "GET /stats", "Bearer valid-metrics").await;
        assert!(matches!(undecided, Err(AccessError::Undecided(_))), "{undecided:?}");
        tokio::time::advance(Duration::from_secs(50)).await;
        assert_eq!(check(&authorizer, "GET /metrics", "Bearer valid-metrics").await, Err(AccessError::Unauthorized));
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_tokens_are_slowed_down_and_displace_no_valid_one() {
        let (masters, mut authorizer) = authorizer();
        // Filling the cache takes longer than an entry normally lives.
        authorizer.tokens.positive_ttl = Duration::from_secs(120);
        authorizer.access.positive_ttl = Duration::from_secs(120);
        let started = Instant::now();
        assert_eq!(check(&authorizer, "GET /metrics", "Bearer valid-metrics").await, Ok(()));
        for number in 0..=MAX_CACHE_ENTRIES {
            assert!(check(&authorizer, "GET /metrics", &format!("Bearer {number}")).await.is_err());
        }
        assert!(started.elapsed() > REJECTION_DELAY * 1000);
        assert_eq!(authorizer.tokens.negative.0.lock().len(), MAX_CACHE_ENTRIES);
        masters.is_down.store(true, Ordering::Relaxed);
        assert_eq!(check(&authorizer, "GET /metrics", "Bearer valid-metrics").await, Ok(()));
    }
}
