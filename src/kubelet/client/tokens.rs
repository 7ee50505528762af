//! Requests and renews the ServiceAccount tokens for projected volumes, like `pkg/kubelet/token`. The kubelet calls the
//! TokenRequest API with the node's certificate, and renews a token after 80% of its lifetime or a day, or as soon as
//! another key signs.
//!
//! Tokens are stored in the encrypted checkpoint, so that a node can restart its pods while the masters are down.
//! **Invariant:** a token is requested only for a pod that is bound to this node, and is valid only while that pod
//! exists. The masters check both.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1 as core;
use rpc::client::FailoverClient;
use rpc::clock::Reading;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tonic::transport::Channel;

use crate::spec::podspec;
use crate::spec::token::{DEFAULT_EXPIRATION_SECONDS, ProjectedTokenSpec};

/// Timeout for a token request on an open connection. It is short because the master may have died unnoticed while a
/// pod waits to start.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a token request that must open a new connection first.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Delay before retrying a token request, for example during a leader election or when the master is behind.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A token that was issued further in the future than this is renewed. The masters accept twice as much.
const CLOCK_TOLERANCE_SECONDS: i64 = 30;
/// Age at which a token is renewed however long it lasts, in seconds.
const MAX_AGE_SECONDS: i64 = 24 * 3600;

/// A ServiceAccount token that the kubelet has obtained for a pod, with its validity period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedToken {
    /// The signed JWT.
    pub token: String,
    /// Time at which the token was received, in Unix seconds on this node's clock.
    pub from: i64,
    /// Time at which the token expires, in Unix seconds on this node's clock.
    pub until: i64,
    /// Cluster epoch in which the token was issued. A restored cluster may have different signing keys.
    #[serde(default)]
    pub epoch: u64,
}

impl CachedToken {
    /// Returns when to renew the token, in Unix seconds on this node's clock. It is due as soon as it is old or not
    /// valid yet by either this node's time `now` or the masters' time.
    fn renew_at(&self, now: i64, master_now: Option<i64>) -> i64 {
        let max_age = ((self.until - self.from) / 5 * 4).min(MAX_AGE_SECONDS);
        let remaining = |age: i64| if age < -CLOCK_TOLERANCE_SECONDS { 0 } else { max_age.saturating_sub(age) };

        let local_age = now - self.from;
        let master_age = master_now.and_then(|time| Some(time.saturating_sub(self.issued()?))).unwrap_or(local_age);
        now.saturating_add(remaining(local_age).min(remaining(master_age)))
    }

    /// Returns whether the token is from before `epoch`, or from another key than `key_id`, unless that is empty.
    fn is_outdated(&self, epoch: u64, key_id: &str) -> bool {
        let has_other_key = rpc::pki::jws::unverified_key_id(&self.token).is_some_and(|own| own != key_id);
        self.epoch < epoch || (has_other_key && !key_id.is_empty())
    }

    /// Returns the token's `iat` claim, which is in Unix seconds on the clock of the master that signed it.
    fn issued(&self) -> Option<i64> {
        let payload = rpc::pki::jws::unverified_payload(&self.token)?;
        serde_json::from_slice::<serde_json::Value>(&payload).ok()?["iat"].as_i64()
    }
}

/// The masters' wall clock, as their acknowledgements of heartbeats state it.
#[derive(Debug, Default)]
pub struct MasterClock(watch::Sender<Option<Reading>>);

impl MasterClock {
    /// Records the masters' time in Unix milliseconds.
    pub fn record(&self, time_ms: i64) {
        self.0.send_if_modified(|known| {
            let previous = known.replace(Reading::new(time_ms));
            previous.is_none_or(|old| old.now_ms().abs_diff(time_ms) / 1000 > CLOCK_TOLERANCE_SECONDS.unsigned_abs())
        });
    }

    /// Returns the masters' time in Unix seconds, if it is known.
    pub fn now(&self) -> Option<i64> {
        self.0.borrow().as_ref().map(|reading| reading.now_ms() / 1000)
    }

    /// Returns whether a master has responded within the longest interval between two heartbeats, and a bit more.
    pub fn is_recent(&self) -> bool {
        let limit = u64::from(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS) + 5;
        self.0.borrow().is_some_and(|reading| reading.age().as_secs() < limit)
    }

    /// Returns a receiver that is notified when the time becomes known, and when it jumps.
    pub fn jumps(&self) -> watch::Receiver<Option<Reading>> {
        self.0.subscribe()
    }
}

/// Returns the distinct tokens that the pod's projected volumes request.
pub fn projected_tokens(pod: &core::Pod) -> Vec<ProjectedTokenSpec> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources = volumes.filter_map(|volume| volume.projected.as_ref()).flat_map(|all| all.sources.iter().flatten());
    let mut token_spec: Vec<ProjectedTokenSpec> = sources
        .filter_map(|source| source.service_account_token.as_ref())
        .map(ProjectedTokenSpec::from_projection)
        .collect();
    token_spec.sort();
    token_spec.dedup();
    token_spec
}

/// Returns the pod's tokens that are missing, due for renewal, from an earlier epoch or from another key, and the time
/// at which the next one is due. `key_id` names the key that signs, and is empty if that is unknown. `master_now` is
/// the masters' time in Unix seconds, if it is known.
pub fn due(
    pod: &core::Pod,
    cached: &BTreeMap<String, CachedToken>,
    epoch: u64,
    key_id: &str,
    now: Timestamp,
    master_now: Option<i64>,
) -> (Vec<ProjectedTokenSpec>, Option<Timestamp>) {
    let current = |token_spec: &ProjectedTokenSpec| {
        cached.get(&token_spec.key()).filter(|cached| !cached.is_outdated(epoch, key_id))
    };
    let renew_at = |token_spec: &ProjectedTokenSpec| {
        current(token_spec).map_or(i64::MIN, |token| token.renew_at(now.as_second(), master_now))
    };
    let (due, later): (Vec<ProjectedTokenSpec>, Vec<ProjectedTokenSpec>) =
        projected_tokens(pod).into_iter().partition(|token_spec| renew_at(token_spec) <= now.as_second());
    let next = later.iter().map(renew_at).min().and_then(|second| Timestamp::from_second(second).ok());
    (due, next)
}

/// Client for the masters' TokenRequest API.
#[derive(Default)]
pub struct TokenClient {
    /// Connects to the masters. It is `None` in simulations, which request no tokens.
    masters: Option<FailoverClient>,
    channel: Mutex<Option<Channel>>,
}

impl TokenClient {
    /// Creates a client that connects on its first request.
    pub fn new(masters: Option<FailoverClient>) -> Self {
        Self { masters, channel: Mutex::default() }
    }

    /// Requests these tokens for the pod, and returns them by key.
    ///
    /// # Errors
    /// Fails if a master rejects a request, or if temporary errors continue for `retry_timeout`.
    pub async fn fetch(
        &self,
        pod: &core::Pod,
        token_spec: &[ProjectedTokenSpec],
        retry_timeout: Duration,
    ) -> Result<BTreeMap<String, CachedToken>, TokenFetchError> {
        let mut cached = BTreeMap::new();
        let since = tokio::time::Instant::now();
        for token_spec in token_spec {
            loop {
                match self.request_once(pod, token_spec).await {
                    Ok(token) => {
                        cached.insert(token_spec.key(), token);
                        break;
                    }
                    Err(TokenFetchError::Retryable(_)) if since.elapsed() < retry_timeout => {
                        tokio::time::sleep(RETRY_DELAY).await
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(cached)
    }

    async fn request_once(
        &self,
        pod: &core::Pod,
        token_spec: &ProjectedTokenSpec,
    ) -> Result<CachedToken, TokenFetchError> {
        let (path, request) = request(pod, token_spec);
        let asked = async {
            let channel = self.channel().await?;
            crate::telemetry::operations::post(channel, &path, serde_json::to_vec(&request).map_err(retryable)?)
                .await
                .map_err(retryable)
        };
        let is_connected = self.channel.try_lock().is_ok_and(|channel| channel.is_some());
        let timeout = if is_connected { REQUEST_TIMEOUT } else { FIRST_RESPONSE_TIMEOUT };
        let answered =
            tokio::time::timeout(timeout, asked).await.unwrap_or_else(|_| Err(retryable("the request timed out")));
        let result = answered.and_then(|(status, body)| parse_response(status, &body, Timestamp::now()));
        if matches!(result, Err(TokenFetchError::Retryable(_))) {
            // Try another master next time.
            *self.channel.lock().await = None;
            self.masters.iter().for_each(FailoverClient::fail_over);
        }
        result
    }

    async fn channel(&self) -> Result<Channel, TokenFetchError> {
        let mut channel = self.channel.lock().await;
        if let Some(open) = &*channel {
            return Ok(open.clone());
        }
        let masters = self.masters.as_ref().ok_or_else(|| retryable("this node has no client for token requests"))?;
        let (_, open) = masters.connect().await.map_err(retryable)?;
        Ok(channel.insert(open).clone())
    }
}

/// The reason why a ServiceAccount token was not issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenFetchError {
    /// No master responded, or it may issue the token later.
    #[error("failed to fetch token: {0}")]
    Retryable(String),
    /// The master rejected the request, or its response is invalid.
    #[error("failed to fetch token: {0}")]
    Rejected(String),
}

fn retryable(reason: impl ToString) -> TokenFetchError {
    TokenFetchError::Retryable(reason.to_string())
}

fn request(pod: &core::Pod, token_spec: &ProjectedTokenSpec) -> (String, TokenRequest) {
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
    let path = format!("/api/v1/namespaces/{}/serviceaccounts/{account}/token", podspec::namespace(pod));
    let spec = TokenRequestSpec {
        audiences: Some(&token_spec.audience)
            .filter(|audience| !audience.is_empty())
            .map(|audience| vec![audience.clone()]),
        expiration_seconds: Some(token_spec.expiration_seconds),
        bound_object_ref: Some(BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(podspec::name(pod).to_owned()),
            uid: Some(podspec::uid(pod).to_owned()),
        }),
    };
    (path, TokenRequest { spec: Some(spec), ..TokenRequest::default() })
}

fn parse_response(status: http::StatusCode, body: &[u8], now: Timestamp) -> Result<CachedToken, TokenFetchError> {
    if !status.is_success() {
        let status_body: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let reason = status_body["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        // Retry 403 and 404: the master may not have seen the pod's binding, or the ServiceAccount of a new namespace,
        // yet. After a 401, a new connection presents the node's renewed certificate.
        let later = status.is_server_error() || matches!(status.as_u16(), 401 | 403 | 404 | 429);
        return Err(if later { TokenFetchError::Retryable(reason) } else { TokenFetchError::Rejected(reason) });
    }
    let response: TokenRequest =
        serde_json::from_slice(body).map_err(|error| TokenFetchError::Rejected(error.to_string()))?;
    // Use the lifetime rather than the expiry time, because the master's clock may differ from this node's.
    let seconds = response.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(DEFAULT_EXPIRATION_SECONDS);
    match response.status.and_then(|status| status.token) {
        Some(token) => Ok(CachedToken { token, from: now.as_second(), until: now.as_second() + seconds, epoch: 0 }),
        _ => Err(TokenFetchError::Rejected("the response contains no token".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod() -> core::Pod {
        let token = |seconds: i64, audience: &str| json!({"serviceAccountToken": {"path": "t", "expirationSeconds": seconds, "audience": audience}});
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "shop", "uid": "u"},
            "spec": {"serviceAccountName": "robot", "containers": [], "volumes": [
                {"name": "a", "projected": {"sources": [token(3600, ""), {"secret": {"name": "s"}}]}},
                {"name": "b", "projected": {"sources": [token(3600, ""), token(600, "vault")]}},
                {"name": "c", "emptyDir": {}},
            ]},
        }))
        .expect("a pod")
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    #[test]
    fn tokens_are_deduplicated_and_renewed_at_80_percent_of_their_lifetime() {
        let (missing, next) = due(&pod(), &BTreeMap::new(), 1, "", at(1000), None);
        assert_eq!((missing.len(), next), (2, None));
        let (path, asked) = request(&pod(), &missing[1]);
        assert_eq!(path, "/api/v1/namespaces/shop/serviceaccounts/robot/token");
        let spec = asked.spec.expect("a spec");
        assert_eq!((spec.audiences, spec.expiration_seconds), (Some(vec!["vault".to_owned()]), Some(600)));
        let mut cached = BTreeMap::new();
        for token_spec in &missing {
            let token =
                CachedToken { token: "x".into(), from: 1000, until: 1000 + token_spec.expiration_seconds, epoch: 1 };
            cached.insert(token_spec.key(), token);
        }
        assert_eq!(due(&pod(), &cached, 1, "", at(1479), None), (vec![], Some(at(1480))));
        assert_eq!(due(&pod(), &cached, 1, "", at(1480), None), (missing[1..].to_vec(), Some(at(3880))));
        assert_eq!(due(&pod(), &cached, 1, "", at(9000), None).0.len(), 2);
        assert_eq!(due(&pod(), &cached, 2, "", at(1001), None).0.len(), 2, "the cluster was restored");
    }

    #[test]
    fn a_long_lived_token_is_renewed_daily() {
        let token = CachedToken { token: "x".into(), from: 1000, until: 1000 + 30 * 86_400, epoch: 1 };
        assert_eq!(token.renew_at(1000, None), 1000 + 86_400);
    }

    #[test]
    fn a_token_is_due_when_another_key_signs() {
        let key = rpc::pki::jws::TokenSigningKey::generate().expect("randomness");
        let key = rpc::pki::jws::TokenSigningKey::parse(&key).expect("a key");
        let token = CachedToken { token: key.sign(b"{}").expect("signed"), from: 1000, until: 1600, epoch: 1 };
        let cached = BTreeMap::from_iter(projected_tokens(&pod()).iter().map(|spec| (spec.key(), token.clone())));

        for (key_id, count) in [(key.public().id(), 0), ("", 0), ("another", 2)] {
            assert_eq!(due(&pod(), &cached, 1, key_id, at(1001), None).0.len(), count, "{key_id:?}");
        }
    }

    #[test]
    fn a_token_is_due_when_either_clock_has_left_its_validity() {
        // The payload is {"iat":5000}.
        let token = CachedToken { token: "h.eyJpYXQiOjUwMDB9.s".into(), from: 1000, until: 1600, epoch: 1 };
        for (what, now, master_now, is_due) in [
            ("a constant offset", 1100, Some(5100), false),
            ("a master that is slightly behind", 1000, Some(4995), false),
            ("the masters were set back", 1100, Some(1100), true),
            ("the masters were set forward", 1100, Some(9000), true),
            ("the node was set back", 100, None, true),
        ] {
            assert_eq!(token.renew_at(now, master_now) <= now, is_due, "{what}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_jump_of_the_masters_clock_wakes_the_pods() {
        let clock = MasterClock::default();
        for (time_ms, wakes) in [(900_000, true), (961_000, false), (500_000, true), (900_000, true)] {
            let jumps = clock.jumps();
            clock.record(time_ms);
            assert_eq!(jumps.has_changed().expect("open"), wakes, "{time_ms}");
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
    }

    #[test]
    fn responses_are_classified_as_token_retryable_or_rejected() {
        let good = json!({"spec": {"audiences": [], "expirationSeconds": 600}, "status": {"token": "t", "expirationTimestamp": "1970-01-01T01:00:00Z"}});
        let result = |code: u16, body: &serde_json::Value| {
            parse_response(http::StatusCode::from_u16(code).expect("a code"), body.to_string().as_bytes(), at(7))
        };
        assert_eq!(result(201, &good), Ok(CachedToken { token: "t".into(), from: 7, until: 607, epoch: 0 }));
        let reason = json!({"message": "why"});
        for (code, expected) in [
            (503, TokenFetchError::Retryable("why".into())),
            (404, TokenFetchError::Retryable("why".into())),
            (403, TokenFetchError::Retryable("why".into())),
            (422, TokenFetchError::Rejected("why".into())),
        ] {
            assert_eq!(result(code, &reason), Err(expected));
        }
    }
}
