//! Long-lived ServiceAccount tokens in Secrets of type `kubernetes.io/service-account-token`. Such a Secret is
//! populated with a token for the ServiceAccount that its annotation names. This serves programs outside the cluster
//! that cannot request a new token every hour.
//!
//! The token is valid until its Secret or ServiceAccount is deleted. The `master` crate signs and writes it.
//!
//! **Invariant:** reconciling a Secret that was just populated changes nothing.

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use objects::typed::{self, text};
use state::State;
use state::resource::SERVICE_ACCOUNTS;

use crate::auth::authorizer::UserIdentity;
use crate::auth::tokens::{self, MAX_EXPIRATION_SECONDS, TokenBoundObject, TokenClaims, TokenRequestParams};

/// The type of a Secret that holds a long-lived ServiceAccount token.
pub const SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// The action that a ServiceAccount token Secret needs.
#[derive(Debug, PartialEq)]
pub enum TokenSecretAction {
    /// No action: the Secret has a valid token, or none can be issued now.
    Nothing,
    /// Sign a token with these claims and write it to the Secret.
    IssueToken(Box<TokenClaims>),
    /// Delete the Secret, because its ServiceAccount no longer exists.
    Delete,
}

/// Returns the token in a Secret, or an empty string if it has none.
pub fn token(secret: &Secret) -> &str {
    let bytes = secret.data.as_ref().and_then(|data| data.get("token"));
    bytes.and_then(|bytes| str::from_utf8(&bytes.0).ok()).unwrap_or_default()
}

/// Decides what a token Secret needs. `current_claims` are the claims of its token, if a key of this cluster signed it.
pub fn reconcile(
    secret: &Secret,
    current_claims: Option<&TokenClaims>,
    state: &State,
    now: Timestamp,
    id: String,
) -> TokenSecretAction {
    let annotation = |key| typed::annotation(&secret.metadata, key).unwrap_or_default();
    let account = annotation(ACCOUNT_NAME_ANNOTATION);
    let uid = annotation(ACCOUNT_UID_ANNOTATION);
    let namespace = text(&secret.metadata.namespace);
    let current = state.get(&SERVICE_ACCOUNTS.key(namespace, account));
    if current.is_none_or(|current| !uid.is_empty() && uid != current.header.uid) {
        return TokenSecretAction::Delete;
    }
    let is_bound_to_secret = |claims: &&TokenClaims| {
        claims.names.secret.as_ref().is_some_and(|secret_of| secret_of.uid == text(&secret.metadata.uid))
    };
    if current_claims
        .filter(is_bound_to_secret)
        .is_some_and(|claims| tokens::authenticate(claims, &[], state, now).is_ok())
    {
        return TokenSecretAction::Nothing;
    }
    let bound = TokenBoundObject {
        api_version: "v1".to_owned(),
        kind: "Secret".to_owned(),
        name: text(&secret.metadata.name).to_owned(),
        uid: text(&secret.metadata.uid).to_owned(),
    };
    let request = TokenRequestParams {
        namespace: namespace.to_owned(),
        service_account: account.to_owned(),
        audiences: Vec::new(),
        expiration_seconds: MAX_EXPIRATION_SECONDS,
        bound_object: Some(bound),
    };
    // Issuing fails only if an object was deleted in the meantime, which the next reconcile sees. A token that would
    // not be valid is not written either; for a terminating ServiceAccount it would be rewritten forever.
    let issued = tokens::issue(&request, &UserIdentity::default(), state, now, id).ok();
    issued
        .filter(|claims| tokens::authenticate(claims, &[], state, now).is_ok())
        .map_or(TokenSecretAction::Nothing, |claims| TokenSecretAction::IssueToken(claims.into()))
}

/// Writes the token, the CA certificate, the namespace and the ServiceAccount's UID into a Secret.
pub fn populate(secret: &mut Secret, token: &str, claims: &TokenClaims, root_ca_pem: &str) {
    typed::set_annotation(&mut secret.metadata, ACCOUNT_UID_ANNOTATION, &claims.names.serviceaccount.uid);
    for (key, value) in [("token", token), ("ca.crt", root_ca_pem), ("namespace", &claims.names.namespace)] {
        secret.data.get_or_insert_default().insert(key.to_owned(), ByteString(value.into()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::resource::SECRETS;

    use super::*;
    use crate::harness::ControllerTestHarness;

    #[test]
    fn a_secret_is_populated_once_and_deleted_with_its_account() {
        let mut world = ControllerTestHarness::new();
        let account = world.create(SERVICE_ACCOUNTS, json!({"metadata": {"name": "ci", "namespace": "default"}}));
        let [secret, other] = ["s", "t"].map(|name| {
            let metadata =
                json!({"name": name, "namespace": "default", "annotations": {ACCOUNT_NAME_ANNOTATION: "ci"}});
            let key = world.create(SECRETS, json!({"type": SECRET_TYPE, "metadata": metadata}));
            crate::object::record::decode::<Secret>(world.state.get(&key).expect("there")).expect("a Secret")
        });
        let need = |world: &ControllerTestHarness, secret: &Secret, current_claims: Option<&TokenClaims>| {
            reconcile(secret, current_claims, &world.state, world.now, "id".into())
        };
        let TokenSecretAction::IssueToken(claims) = need(&world, &secret, None) else { panic!("it needs a token") };
        assert_eq!(claims.sub, "system:serviceaccount:default:ci");
        let mut full = secret.clone();
        populate(&mut full, "a.b.c", &claims, "PEM");
        assert_eq!((token(&secret), token(&full)), ("", "a.b.c"));
        assert_eq!(need(&world, &full, Some(&claims)), TokenSecretAction::Nothing);
        assert!(
            matches!(need(&world, &other, Some(&claims)), TokenSecretAction::IssueToken(_)),
            "one copied from another Secret"
        );
        world.delete(&account);
        assert_eq!(need(&world, &full, Some(&claims)), TokenSecretAction::Delete);
    }
}
