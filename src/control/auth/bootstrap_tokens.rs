//! Bootstrap tokens (`id.secret`), which authenticate a client that has no certificate yet so that it can request one.
//! Each token is defined by a Secret in `kube-system`, which holds its usages and expiry.
//!
//! The permissions of a token come from RBAC bindings to the groups that its Secret lists.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use objects::typed::TypedJson as _;
use state::State;

use crate::auth::authorizer::UserIdentity;
use crate::auth::tokens::{ISSUER, InvalidTokenError, TokenAuthenticationResult};
use crate::context::SecretEncryptor;
use crate::object::header::SecretHeader;
use crate::object::{encryption, record, reserved};

const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const BOOTSTRAPPERS_GROUP: &str = "system:bootstrappers";
/// The lengths of a bootstrap token's ID and secret, in characters.
const ID_AND_SECRET_LENGTHS: (usize, usize) = (6, 16);
/// Maximum length of an extra group's name after the prefix `system:bootstrappers:`.
const MAX_GROUP_SUFFIX_BYTES: usize = 256;

/// Splits a bootstrap token into its ID and secret. Returns `None` if the text is not in the bootstrap token format.
pub fn parse_token(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let plain = |text: &str| text.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    let is_valid = (id.len(), secret.len()) == ID_AND_SECRET_LENGTHS && plain(id) && plain(secret);
    if is_valid { Some((id, secret)) } else { None }
}

/// Authenticates a bootstrap token for one of `audiences` (empty means this API server).
///
/// # Errors
/// Fails if no Secret matches the token, or if the token is expired, not meant for authentication, or used for another
/// audience.
pub fn authenticate(
    id: &str,
    secret: &str,
    audiences: &[String],
    state: &State,
    encryptor: Option<&dyn SecretEncryptor>,
    now: Timestamp,
) -> Result<TokenAuthenticationResult, InvalidTokenError> {
    // The Secret may just have been created through another master.
    let unknown =
        || InvalidTokenError::InCurrentState(format!("the bootstrap token {id} is unknown or does not match"));
    let key = reserved::BOOTSTRAP_TOKENS.key(id);
    let current = state.get(&key).filter(|record| record.header.deletion_ms == 0).ok_or_else(unknown)?;
    if SecretHeader::new(current).secret_type() != SECRET_TYPE {
        return Err(unknown());
    }
    let decrypted = encryption::decrypt_record(current, encryptor);
    let decrypted = decrypted.map_err(|error| InvalidTokenError::InCurrentState(error.to_string()))?;
    let object = record::parse(&decrypted).and_then(|object| Secret::from_json(&object));
    let object = object.map_err(|error| InvalidTokenError::InCurrentState(error.to_string()))?;
    let value = |name: &str| secret_value(&object, name);
    if !constant_time_eq(value("token-secret").as_bytes(), secret.as_bytes()) || value("token-id") != id {
        return Err(unknown());
    }
    let until = match value("expiration") {
        "" => Timestamp::MAX,
        end => end.parse().unwrap_or(Timestamp::MIN),
    };
    if until <= now {
        return Err(InvalidTokenError::InCurrentState(format!("the bootstrap token {id} has expired")));
    }
    if value("usage-bootstrap-authentication") != "true" {
        return Err(InvalidTokenError::InCurrentState(format!("the bootstrap token {id} is not for authentication")));
    }
    let extra = value("auth-extra-groups");
    let mut groups: BTreeSet<String> = extra.split(',').filter(|group| !group.is_empty()).map(str::to_owned).collect();
    if let Some(other) = groups.iter().find(|group| !is_valid_extra_group(group)) {
        return Err(InvalidTokenError::InCurrentState(format!(
            "the bootstrap token {id} has the invalid extra group {other:?}"
        )));
    }
    groups.insert(BOOTSTRAPPERS_GROUP.to_owned());
    if !audiences.is_empty() && !audiences.iter().any(|audience| audience == ISSUER) {
        return Err(InvalidTokenError::Permanent(
            "a bootstrap token is valid only for the API server's audience".to_owned(),
        ));
    }
    let user = UserIdentity::authenticated(format!("system:bootstrap:{id}"), groups.into_iter().collect());
    Ok(TokenAuthenticationResult {
        user,
        audiences: vec![ISSUER.to_owned()],
        valid_until: until.as_second(),
        stale_seconds: None,
    })
}

/// Returns an entry of a Secret, or an empty string if it is missing or not UTF-8.
fn secret_value<'a>(secret: &'a Secret, name: &str) -> &'a str {
    let bytes = secret.data.as_ref().and_then(|data| data.get(name));
    bytes.and_then(|bytes| str::from_utf8(&bytes.0).ok()).unwrap_or_default()
}

/// Compares two byte strings in a time that does not depend on where they differ.
fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len() && one.iter().zip(other).fold(0, |differences, (a, b)| differences | (a ^ b)) == 0
}

/// Returns whether a bootstrap token may grant this group. The prefix is required, so that writing a Secret cannot
/// grant any other group.
fn is_valid_extra_group(name: &str) -> bool {
    let Some(rest) = name.strip_prefix(BOOTSTRAPPERS_GROUP).and_then(|rest| rest.strip_prefix(':')) else {
        return false;
    };
    let letter = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
    rest.len() <= MAX_GROUP_SUFFIX_BYTES
        && rest.bytes().all(|c| letter(c) || matches!(c, b':' | b'-'))
        && rest.bytes().last().is_some_and(letter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_and_group_formats_are_validated() {
        assert_eq!(parse_token("abcdef.0123456789abcdef"), Some(("abcdef", "0123456789abcdef")));
        for other in
            ["", "abcdef", "abcdef.0123456789abcde", "Abcdef.0123456789abcdef", "a.b.c", "abcdef.0123456789abcde."]
        {
            assert_eq!(parse_token(other), None, "{other}");
        }
        for (group, is_valid) in [
            ("system:bootstrappers:workers", true),
            ("system:bootstrappers:a:b-1", true),
            ("system:bootstrappers", false),
            ("system:bootstrappers:", false),
            ("system:bootstrappers:a-", false),
            ("system:masters", false),
        ] {
            assert_eq!(is_valid_extra_group(group), is_valid, "{group}");
        }
    }
}
