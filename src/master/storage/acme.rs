//! The stored state of automatic certificates: the ACME account, and one [`Ledger`] for each namespace. Pure.
//!
//! Each is JSON in a Secret in `kube-system`. Unlike an internal record, a Secret is re-encrypted by a leader of any
//! version when the encryption key is rotated. Fields are append-only, and times are Unix seconds.
//!
//! **Invariant:** nothing is stored in a tenant's namespace, so deleting its objects resets no limit.

use std::collections::{BTreeMap, BTreeSet};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::ReconcileContext;
use control::context::{EncryptionError, SecretEncryptor};
use control::network::SYSTEM_NAMESPACE;
use control::object::{encryption, json, record, reserved};
use objects::kinds::builtin::SECRET;
use objects::meta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use state::resource::SECRETS;
use state::{Key, PutObjectOp, Record, State};

const SECRET_TYPE: &str = "hactl.io/acme";

/// The account at one certificate authority.
#[derive(Clone, Serialize, Deserialize)]
pub struct Account {
    pub url: String,
    /// The private key: PKCS #8 in Base64.
    pub key: String,
    /// The contact address that the authority has.
    pub email: Option<String>,
}

/// The orders and failures of one namespace.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Ledger {
    /// The ID of the directory to which everything else applies.
    pub directory: String,
    /// The times of the recent orders, oldest first.
    pub ordered_at: Vec<i64>,
    /// The unfinished orders, by the name of their Secret.
    pub orders: BTreeMap<String, Order>,
    /// The hosts that the authority has rejected or failed to validate.
    pub failed_hosts: BTreeMap<String, Failure>,
    /// All other failures, by the name of the Secret.
    pub failed_secrets: BTreeMap<String, Failure>,
    /// The checks of the hosts that wait for a certificate.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checks: BTreeMap<String, Check>,
}

impl Ledger {
    /// Returns the hosts and the key authorizations that the nodes serve, for orders and for checks.
    pub fn into_challenges(self) -> impl Iterator<Item = (String, String)> {
        let checks = self.checks.into_iter().map(|(host, check)| (host, check.response));
        self.orders.into_values().flat_map(|order| order.challenges).chain(checks)
    }
}

/// A challenge that the leader makes up and requests itself, to learn whether a public name leads to the cluster.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Check {
    /// What the nodes serve, in the form of a key authorization.
    pub response: String,
    pub started_at: i64,
    /// The last result. `None` before the first request.
    pub destination: Option<Destination>,
}

/// Where a public name leads, as seen from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Destination {
    /// The response is that of the nodes.
    Cluster,
    /// A server responds with something else.
    Elsewhere,
    /// The name does not resolve, or nothing responds.
    Unreachable,
}

/// An unfinished order. It is stored before the authority learns of it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Order {
    pub hosts: BTreeSet<String>,
    /// The private key of the future certificate.
    pub key_pem: String,
    /// Empty until the authority has accepted the order.
    pub url: String,
    /// The key authorization (`TOKEN.THUMBPRINT`) that the nodes serve, by host.
    pub challenges: BTreeMap<String, String>,
    pub stage: Stage,
    /// The time of the last change.
    pub updated_at: i64,
}

/// The progress of an order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Stage {
    /// The order is being placed, or its challenges are being published.
    #[default]
    Preparing,
    /// The authority has been asked to validate all challenges.
    Validating,
    /// All hosts are valid, and a certificate may exist.
    Finalizing,
}

/// The last of some failures in a row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    pub count: u32,
    pub failed_at: i64,
    pub retry_at: i64,
    pub reason: String,
}

/// Returns the token of a key authorization.
pub fn token(key_authorization: &str) -> &str {
    key_authorization.split('.').next().unwrap_or_default()
}

/// Returns the key of the Secret with the account at the directory that has this ID.
pub fn account_key(directory: &str) -> Key {
    reserved::ACME_ACCOUNTS.key(directory)
}

/// Returns the key of the Secret with a namespace's ledger.
pub fn ledger_key(namespace: &str) -> Key {
    reserved::ACME_ORDERS.key(namespace)
}

/// Returns the namespace whose ledger a Secret holds, or `None` for any other Secret.
pub fn ledger_namespace(secret: &Key) -> Option<&str> {
    reserved::ACME_ORDERS.id(secret)
}

/// Iterates over the namespaces that have a ledger.
pub fn ledger_namespaces(state: &State) -> impl Iterator<Item = &str> {
    state.list(SECRETS, Some(SYSTEM_NAMESPACE)).filter_map(|(key, _)| ledger_namespace(key))
}

/// Reads an account or a ledger.
///
/// # Errors
/// Fails if the Secret cannot be decrypted or holds something else. The error quotes none of its data.
pub fn decode<T: DeserializeOwned>(
    stored: &Record,
    encryptor: Option<&dyn SecretEncryptor>,
) -> Result<T, EncryptionError> {
    let secret = record::parse(&*encryption::decrypt_record(stored, encryptor)?)?;
    let damaged = || EncryptionError::Damaged { name: format!("{SYSTEM_NAMESPACE}/{}", meta::name(&secret)) };
    let bytes = BASE64_STANDARD.decode(json::text(&secret, "data.state")).map_err(|_| damaged())?;
    serde_json::from_slice(&bytes).map_err(|_| damaged())
}

/// Returns the write of an account or a ledger, which the caller must encrypt.
///
/// # Errors
/// Fails if the Secret exists and cannot be decrypted.
pub fn encode(
    state: &State,
    key: &Key,
    value: &impl Serialize,
    cx: &mut ReconcileContext,
) -> Result<PutObjectOp, EncryptionError> {
    let mut secret = match state.get(key) {
        Some(stored) => record::parse(&*encryption::decrypt_record(stored, cx.encryptor.as_deref())?)?,
        None => json!({
            "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
            "metadata": {"namespace": key.namespace, "name": key.name, "uid": cx.uid(), "creationTimestamp": cx.time()},
        }),
    };
    secret["data"] = json!({"state": BASE64_STANDARD.encode(serde_json::to_vec(value)?)});
    Ok(record::put(&SECRET, &secret)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_forms_never_change() {
        let account = json!({"url": "u", "key": "k", "email": null});
        assert_eq!(json!(Account::deserialize(&account).unwrap()), account);

        for destination in [None, Some("Cluster"), Some("Elsewhere"), Some("Unreachable")] {
            let check = json!({"response": "t.p", "started_at": 1, "destination": destination});
            assert_eq!(json!(Check::deserialize(&check).unwrap()), check);
        }

        for stage in ["Preparing", "Validating", "Finalizing"] {
            let failures = json!({"a": {"count": 1, "failed_at": 2, "retry_at": 3, "reason": "r"}});
            let order = json!({"hosts": ["a"], "key_pem": "k", "url": "u", "challenges": {"a": "t.p"},
                "stage": stage, "updated_at": 1});
            let ledger = json!({"directory": "d", "ordered_at": [1], "orders": {"s": order},
                "failed_hosts": failures, "failed_secrets": failures});
            assert_eq!(json!(Ledger::deserialize(&ledger).unwrap()), ledger);
        }
    }
}
