//! The tokens of ServiceAccounts that pods find in their volumes: asked of a master as any client asks, with the node's own
//! certificate, and asked again when four fifths of their life have passed.
//!
//! They are kept with the pod's record, sealed, so that a node that comes back while masters are away starts its pods with the
//! tokens they had. Not here: the files (`projected`). **Invariant:** a token is only ever asked for a pod that the masters bound to this
//! node, and ends with it; they check both.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1 as core;
use rpc::client::{self, Masters};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tonic::transport::Channel;

use crate::podspec;

/// One request on an open connection. It is short because the master may have died unnoticed, and a pod waits to start.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// One request together with a new connection.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// While masters elect a leader, or the one that was asked is behind, a token is asked for again after this.
const PAUSE: Duration = Duration::from_millis(250);
/// Where a volume does not say.
const SECONDS_DEFAULT: i64 = 3600;

/// A token that a volume names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wanted {
    /// Whom it is for; empty: the API.
    pub audience: String,
    pub seconds: i64,
}

impl Wanted {
    pub fn of(source: &core::ServiceAccountTokenProjection) -> Self {
        Self {
            audience: source.audience.clone().unwrap_or_default(),
            seconds: source.expiration_seconds.unwrap_or(SECONDS_DEFAULT),
        }
    }

    /// What it is kept under.
    pub fn key(&self) -> String {
        format!("{} {}", self.seconds, self.audience)
    }
}

/// A token, and when it began and ends, in seconds since 1970 by this node's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub token: String,
    pub from: i64,
    pub until: i64,
    /// Of the cluster that signed it: one that was restored may have other keys.
    #[serde(default)]
    pub epoch: u64,
}

impl Held {
    fn renew_at(&self) -> i64 {
        self.from + (self.until - self.from) / 5 * 4
    }
}

/// The tokens that the pod's volumes name.
pub fn wanted(pod: &core::Pod) -> Vec<Wanted> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources = volumes.filter_map(|volume| volume.projected.as_ref()).flat_map(|all| all.sources.iter().flatten());
    let mut wanted: Vec<Wanted> =
        sources.filter_map(|source| source.service_account_token.as_ref()).map(Wanted::of).collect();
    wanted.sort();
    wanted.dedup();
    wanted
}

/// Those that are missing, due or of an earlier epoch, and when the next one is.
pub fn due(
    pod: &core::Pod,
    held: &BTreeMap<String, Held>,
    epoch: u64,
    now: Timestamp,
) -> (Vec<Wanted>, Option<Timestamp>) {
    let present = |wanted: &Wanted| held.get(&wanted.key()).filter(|held| held.epoch >= epoch);
    let renew_at = |wanted: &Wanted| present(wanted).map_or(i64::MIN, Held::renew_at);
    let (due, later): (Vec<Wanted>, Vec<Wanted>) =
        wanted(pod).into_iter().partition(|wanted| renew_at(wanted) <= now.as_second());
    let next = later.iter().map(renew_at).min().and_then(|second| Timestamp::from_second(second).ok());
    (due, next)
}

/// The way to ask.
#[derive(Default)]
pub struct Tokens {
    /// None where masters are not asked (a simulation).
    masters: Option<Masters>,
    channel: Mutex<Option<Channel>>,
}

impl Tokens {
    pub fn new(masters: Option<Masters>) -> Self {
        Self { masters, channel: Mutex::default() }
    }

    /// All of these tokens for the pod, by their keys.
    ///
    /// # Errors
    /// When the masters refuse one, or none of them can answer for as long as `patience`.
    pub async fn ask(
        &self,
        pod: &core::Pod,
        wanted: &[Wanted],
        patience: Duration,
    ) -> Result<BTreeMap<String, Held>, String> {
        let mut held = BTreeMap::new();
        let since = tokio::time::Instant::now();
        for wanted in wanted {
            loop {
                match self.once(pod, wanted).await {
                    Ok(token) => {
                        held.insert(wanted.key(), token);
                        break;
                    }
                    Err(Failed::Later(_)) if since.elapsed() < patience => tokio::time::sleep(PAUSE).await,
                    Err(Failed::Later(why) | Failed::Refused(why)) => {
                        return Err(format!("failed to fetch token: {why}"));
                    }
                }
            }
        }
        Ok(held)
    }

    async fn once(&self, pod: &core::Pod, wanted: &Wanted) -> Result<Held, Failed> {
        let (path, request) = request(pod, wanted);
        let asked = async {
            let channel = self.channel().await?;
            client::post(channel, &path, serde_json::to_vec(&request).map_err(|error| error.to_string())?).await
        };
        let is_connected = self.channel.try_lock().is_ok_and(|channel| channel.is_some());
        let timeout = if is_connected { ANSWER_MAX } else { FIRST_RESPONSE_TIMEOUT };
        let answered = tokio::time::timeout(timeout, asked).await.unwrap_or_else(|_| Err("no answer".to_owned()));
        let judged = answered.map_err(Failed::Later).and_then(|(status, body)| judge(status, &body, Timestamp::now()));
        if matches!(judged, Err(Failed::Later(_))) {
            // Another master may answer better.
            *self.channel.lock().await = None;
            self.masters.iter().for_each(Masters::move_on);
        }
        judged
    }

    async fn channel(&self) -> Result<Channel, String> {
        let mut channel = self.channel.lock().await;
        if let Some(open) = &*channel {
            return Ok(open.clone());
        }
        let masters = self.masters.as_ref().ok_or("this node has no way to ask for tokens")?;
        let (_, open) = masters.connect().await.map_err(|error| error.to_string())?;
        Ok(channel.insert(open).clone())
    }
}

#[derive(Debug, PartialEq)]
enum Failed {
    /// Asking again may help.
    Later(String),
    Refused(String),
}

fn request(pod: &core::Pod, wanted: &Wanted) -> (String, TokenRequest) {
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
    let path = format!("/api/v1/namespaces/{}/serviceaccounts/{account}/token", podspec::namespace(pod));
    let spec = TokenRequestSpec {
        audiences: Some(&wanted.audience)
            .filter(|audience| !audience.is_empty())
            .map(|audience| vec![audience.clone()]),
        expiration_seconds: Some(wanted.seconds),
        bound_object_ref: Some(BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(podspec::name(pod).to_owned()),
            uid: Some(podspec::uid(pod).to_owned()),
        }),
    };
    (path, TokenRequest { spec: Some(spec), ..TokenRequest::default() })
}

fn judge(status: http::StatusCode, body: &[u8], now: Timestamp) -> Result<Held, Failed> {
    if !status.is_success() {
        let said: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let why = said["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        // 403 and 404: that master may not know yet that the pod is bound to this node, or the account of a new namespace.
        let later = status.is_server_error() || matches!(status.as_u16(), 403 | 404 | 429);
        return Err(if later { Failed::Later(why) } else { Failed::Refused(why) });
    }
    let answer: TokenRequest = serde_json::from_slice(body).map_err(|error| Failed::Refused(error.to_string()))?;
    // How long it lasts, not until when: the master's clock may be another.
    let seconds = answer.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(SECONDS_DEFAULT);
    match answer.status.and_then(|status| status.token) {
        Some(token) => Ok(Held { token, from: now.as_second(), until: now.as_second() + seconds, epoch: 0 }),
        _ => Err(Failed::Refused("the answer holds no token".to_owned())),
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
    fn each_is_asked_for_once_and_again_after_four_fifths_of_its_life() {
        let (missing, next) = due(&pod(), &BTreeMap::new(), 1, at(1000));
        assert_eq!((missing.len(), next), (2, None));
        let (path, asked) = request(&pod(), &missing[1]);
        assert_eq!(path, "/api/v1/namespaces/shop/serviceaccounts/robot/token");
        let spec = asked.spec.expect("a spec");
        assert_eq!((spec.audiences, spec.expiration_seconds), (Some(vec!["vault".to_owned()]), Some(600)));
        let mut held = BTreeMap::new();
        for wanted in &missing {
            let token = Held { token: "x".into(), from: 1000, until: 1000 + wanted.seconds, epoch: 1 };
            held.insert(wanted.key(), token);
        }
        assert_eq!(due(&pod(), &held, 1, at(1479)), (vec![], Some(at(1480))));
        assert_eq!(due(&pod(), &held, 1, at(1480)), (missing[1..].to_vec(), Some(at(3880))));
        assert_eq!(due(&pod(), &held, 1, at(9000)).0.len(), 2);
        assert_eq!(due(&pod(), &held, 2, at(1001)).0.len(), 2, "the cluster was restored");
    }

    #[test]
    fn answers() {
        let good = json!({"spec": {"audiences": [], "expirationSeconds": 600}, "status": {"token": "t", "expirationTimestamp": "1970-01-01T01:00:00Z"}});
        let judged = |code: u16, body: &serde_json::Value| {
            judge(http::StatusCode::from_u16(code).expect("a code"), body.to_string().as_bytes(), at(7))
        };
        assert_eq!(judged(201, &good), Ok(Held { token: "t".into(), from: 7, until: 607, epoch: 0 }));
        let why = json!({"message": "why"});
        for (code, expected) in [
            (503, Failed::Later("why".into())),
            (404, Failed::Later("why".into())),
            (403, Failed::Later("why".into())),
            (422, Failed::Refused("why".into())),
        ] {
            assert_eq!(judged(code, &why), Err(expected));
        }
    }
}
