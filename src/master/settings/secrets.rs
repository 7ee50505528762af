//! Reads the Secrets in `kube-system` that hold the credentials of the cluster's settings.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::object::encryption::{self, SecretEncryptor};
use control::object::record;
use state::{Key, State};

/// The values of a Secret by key, without white space at either end.
pub type Values = BTreeMap<String, String>;

/// The reason why a Secret cannot be used. It contains no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Secret kube-system/{name} {reason}")]
pub struct SecretError {
    pub name: String,
    pub reason: String,
}

/// Returns the values of the Secret `name`, or `None` if it does not exist.
///
/// # Errors
/// Fails if the Secret cannot be decrypted, or a value is not text.
pub fn read(state: &State, keys: &dyn SecretEncryptor, name: &str) -> Result<Option<Values>, SecretError> {
    let unreadable = |error: &dyn std::fmt::Display| SecretError {
        name: name.to_owned(),
        reason: format!("is unreadable: {error}"),
    };
    let Some(stored) = state.get(&Key::new("", "secrets", "kube-system", name)) else { return Ok(None) };
    let decrypted = encryption::decrypt_record(stored, Some(keys)).map_err(|error| unreadable(&error))?;
    let secret = record::parse(&decrypted).map_err(|error| unreadable(&error))?;

    let mut values = Values::new();
    for (key, encoded) in secret["data"].as_object().into_iter().flatten() {
        let bytes = encoded.as_str().and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        let text = text.ok_or_else(|| unreadable(&format!("{key} is not text")))?;
        values.insert(key.clone(), text.trim().to_owned());
    }
    Ok(Some(values))
}
