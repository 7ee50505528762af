//! Instance identity on Google Cloud: a JSON Web Token from the metadata server, signed with one of Google's published
//! keys. Its audience is the challenge.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use control::object::json::{count, items, text};
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents};
use serde_json::Value;
use tokio::time::Instant;

use super::GcpProvider;
use crate::Result;
use crate::api_client::{classify_status, unavailable};
use crate::attestation::{
    BAD_SIGNATURE, EXPIRED, InstanceAttestationScheme, MALFORMED, MAX_CLOCK_SKEW_SECONDS, NOT_A_MEMBER,
    OTHER_CHALLENGE, VerifiedCloudInstance, VerifyIdentityError, is_path_segment,
};
use crate::metadata::CloudMetadataClient;

const ISSUER: &str = "https://accounts.google.com";
const KEYS_HOST: &str = "https://www.googleapis.com";
/// Maximum age of Google's cached signing keys before they are fetched again.
const MAX_KEYS_AGE: Duration = Duration::from_secs(3600);
/// A token with an unknown key id causes a new fetch at most this often.
const MIN_KEYS_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Cached JSON Web Key Set with the keys that sign Google's instance identity tokens.
pub(super) struct JwksCache {
    set: Value,
    fetched: Instant,
}

impl JwksCache {
    fn find(&self, key_id: &str) -> Option<RsaPublicKeyComponents<Vec<u8>>> {
        let key = items(&self.set, "keys").iter().find(|key| key["kid"] == key_id)?;
        Some(RsaPublicKeyComponents { n: decode(text(key, "n"))?, e: decode(text(key, "e"))? })
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text).ok()
}

fn decode_json(text: &str) -> Option<Value> {
    serde_json::from_slice(&decode(text)?).ok()
}

fn audience(challenge: &str) -> String {
    format!("hactl-join-{challenge}")
}

impl GcpProvider {
    async fn signing_key(&self, key_id: &str) -> Result<Option<RsaPublicKeyComponents<Vec<u8>>>> {
        let mut cached = self.signing_keys.lock().await;
        if let Some(keys) = &*cached {
            let key = keys.find(key_id);
            if keys.fetched.elapsed() < if key.is_some() { MAX_KEYS_AGE } else { MIN_KEYS_REFRESH_INTERVAL } {
                return Ok(key);
            }
        }
        let host = if self.settings.endpoint.is_empty() { KEYS_HOST } else { &self.settings.endpoint };
        let request = http::Request::get(format!("{host}/oauth2/v3/certs")).body(String::new()).map_err(unavailable)?;
        let parse_error = |status, _: &str| {
            classify_status(status).with_message(format!("cannot fetch Google's keys: HTTP {status}"))
        };
        let (_, body) = self.calls.send(request, parse_error).await?;
        let set = serde_json::from_str(&body).map_err(unavailable)?;
        Ok(cached.insert(JwksCache { set, fetched: Instant::now() }).find(key_id))
    }
}

#[async_trait::async_trait]
impl InstanceAttestationScheme for GcpProvider {
    async fn prove(&self, metadata: &CloudMetadataClient, challenge: &str) -> Result<String> {
        let path = "computeMetadata/v1/instance/service-accounts/default/identity";
        Ok(metadata.get(&format!("{path}?format=full&audience={}", audience(challenge))).await?.trim().to_owned())
    }

    async fn verify(
        &self,
        proof: &str,
        challenge: &str,
    ) -> std::result::Result<VerifiedCloudInstance, VerifyIdentityError> {
        let (signed, signature) = proof.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = signed.split_once('.').ok_or(MALFORMED)?;
        let (header, signature) = decode_json(header).zip(decode(signature)).ok_or(MALFORMED)?;
        // The algorithm is fixed, whatever the header says.
        let key = self.signing_key(text(&header, "kid")).await?.ok_or(BAD_SIGNATURE)?;
        key.verify(&RSA_PKCS1_2048_8192_SHA256, signed.as_bytes(), &signature).map_err(|_| BAD_SIGNATURE)?;
        let claims = decode_json(claims).filter(|claims| claims["iss"] == ISSUER).ok_or(MALFORMED)?;
        if claims["aud"] != audience(challenge) {
            return Err(OTHER_CHALLENGE);
        }
        if count(&claims, "exp") < rpc::pki::unix_now() - MAX_CLOCK_SKEW_SECONDS {
            return Err(EXPIRED);
        }
        // Google signs the tokens of users and service accounts with the same keys; those lack these claims.
        let [project, zone, name, id] = ["project_id", "zone", "instance_name", "instance_id"]
            .map(|claim| text(&claims["google"]["compute_engine"], claim));
        if project != self.settings.project || ![zone, name, id].into_iter().all(is_path_segment) {
            return Err(NOT_A_MEMBER);
        }
        let found = self.get(&self.zonal(zone, &format!("instances/{name}"))).await?;
        let found = found.filter(|one| one["id"] == id && one["description"] == self.owner_marker());
        let instance = found.map(|one| self.parse_instance(&one)).filter(|one| !one.stopping).ok_or(NOT_A_MEMBER)?;
        Ok(VerifiedCloudInstance { unique_id: id.to_owned(), name: instance.name, pool: instance.pool })
    }
}
