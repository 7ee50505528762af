//! Reads and creates the Secrets in `kube-system` that hold the credentials of the cluster's settings.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use control::context::SecretEncryptor;
use control::object::reserved::ReservedObject;
use control::object::{encryption, record};
use http::{Request, StatusCode, header};
use state::State;
use tower::ServiceExt as _;

use crate::error::Error;

/// The values of a Secret by key, without white space at either end.
pub type Values = BTreeMap<String, String>;

/// The reason why a Secret cannot be used. It contains no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Secret kube-system/{name} {reason}")]
pub struct SecretError {
    pub name: String,
    pub reason: String,
}

/// Returns the values of a Secret, or `None` if it does not exist.
///
/// # Errors
/// Fails if the Secret cannot be decrypted, or a value is not text.
pub fn read(state: &State, keys: &dyn SecretEncryptor, secret: ReservedObject) -> Result<Option<Values>, SecretError> {
    let unreadable = |error: &dyn std::fmt::Display| SecretError {
        name: secret.name().to_owned(),
        reason: format!("is unreadable: {error}"),
    };
    let Some(stored) = state.get(&secret.key()) else { return Ok(None) };
    let decrypted = encryption::decrypt_record(stored, Some(keys)).map_err(|error| unreadable(&error))?;
    let object = record::parse(&decrypted).map_err(|error| unreadable(&error))?;

    let mut values = Values::new();
    for (key, encoded) in object["data"].as_object().into_iter().flatten() {
        let bytes = encoded.as_str().and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        let text = text.ok_or_else(|| unreadable(&format!("{key} is not text")))?;
        values.insert(key.clone(), text.trim().to_owned());
    }
    Ok(Some(values))
}

/// Creates a Secret, given in JSON form, through this master's `api`.
///
/// # Errors
/// Fails if the Secret exists, or the API rejects it.
pub async fn create(api: &axum::Router, secret: &serde_json::Value) -> Result<(), Error> {
    let name = objects::meta::name(secret);
    let request = Request::post("/api/v1/namespaces/kube-system/secrets")
        .header(header::CONTENT_TYPE, "application/json")
        .extension(UserIdentity::authenticated(super::USER.to_owned(), vec![MASTERS_GROUP.to_owned()]))
        .body(axum::body::Body::from(secret.to_string()))
        .map_err(|error| Error::Rejected(error.to_string()))?;
    let Ok(response) = api.clone().oneshot(request).await;
    match response.status() {
        StatusCode::CREATED => Ok(()),
        status => Err(Error::Rejected(format!("creating the Secret kube-system/{name} failed with {status}"))),
    }
}
