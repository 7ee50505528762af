//! Authentication. The user of a request comes from its client certificate, or else from its bearer token (a
//! ServiceAccount token, a bootstrap token or the token of an OpenID Connect provider). Other requests are anonymous.
//! This module also serves the discovery documents that external verifiers need to check ServiceAccount tokens.
//!
//! **Invariant:** a request with an invalid token is rejected; it is never treated as anonymous.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use control::auth::authorizer::{UNAUTHENTICATED_GROUP, UserIdentity};
use control::auth::bootstrap_tokens;
use control::auth::tokens::{self, ISSUER, InvalidTokenError, TokenAuthenticationResult, TokenClaims};
use http::{HeaderMap, StatusCode, header};
use serde_json::json;
use state::State;
use tokio::time::Instant;

use crate::config::TokenSigner;
use crate::context::ApiServer;
use crate::filters::audit::AuditContext;
use crate::response::status::{Result, StatusError};

/// URL path of the OpenID Connect discovery document of the ServiceAccount token issuer.
pub const OPENID_CONFIGURATION_PATH: &str = "/.well-known/openid-configuration";
/// URL path of the JSON Web Key Set with the public keys that verify ServiceAccount tokens.
pub const JWKS_PATH: &str = "/openid/v1/jwks";
/// Maximum length of a bearer token, in bytes. This cluster never issues a longer one, and a provider's token with
/// 200 groups fits.
const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// Prefix of the WebSocket subprotocol that carries a bearer token. Browsers cannot set the `Authorization` header on a
/// WebSocket.
pub(crate) const BEARER_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// A request extension that is called when the request's bearer token is valid, so that the listener can tell the
/// connections of token users from anonymous ones.
#[derive(Clone)]
pub struct TokenAuthenticatedCallback(pub Arc<dyn Fn(&UserIdentity) + Send + Sync>);

/// The verified token of a request. The type has no `Debug`, so that it cannot be logged.
pub struct BearerToken {
    /// The token as the client sent it.
    pub text: String,
    /// The time at which long-running requests must end; `None` if it is too far away to be represented.
    pub expiry: Option<Instant>,
}

impl BearerToken {
    /// Creates a token that is accepted until `valid_until`, in Unix seconds.
    pub fn new(server: &ApiServer, text: String, valid_until: i64) -> Self {
        let seconds_left = valid_until.saturating_sub((server.config.now)().as_second());
        let left = Duration::from_secs(u64::try_from(seconds_left).unwrap_or(0));
        Self { text, expiry: Instant::now().checked_add(left) }
    }
}

/// Returns the user of the connection's client certificate, or `None` if the connection is unauthenticated.
pub fn certificate_user(user: Option<&UserIdentity>) -> Option<&UserIdentity> {
    user.filter(|user| !user.is_in_group(UNAUTHENTICATED_GROUP))
}

/// Authenticates a request by its bearer token, and returns the user and the token. A request without a token
/// is anonymous.
///
/// # Errors
/// 401 if the token is invalid, or an error of `verify_token`.
pub async fn authenticate_bearer(
    server: &ApiServer,
    headers: &HeaderMap,
    audit: &AuditContext,
) -> Result<(UserIdentity, Option<BearerToken>)> {
    let Some(token) = bearer_token(headers) else { return Ok((UserIdentity::anonymous(), None)) };
    match verify_token(server, &token, &[]).await? {
        Ok(holder) => {
            if let Some(seconds) = holder.stale_seconds {
                let text = format!("subject: {}, seconds after warning threshold: {seconds}", holder.user.name);
                audit.annotate("authentication.k8s.io/stale-token", &text);
                metrics::counter!("serviceaccount_stale_tokens_total").increment(1);
            }
            Ok((holder.user, Some(BearerToken::new(server, token.into_owned(), holder.valid_until))))
        }
        Err(reason) => {
            tracing::debug!(target: "audit", reason = reason.to_string(), "rejected bearer token");
            Err(StatusError::unauthorized())
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<Cow<'_, str>> {
    let given = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let (scheme, token) = given.and_then(|given| given.trim().split_once(' ')).unwrap_or_default();
    if scheme.eq_ignore_ascii_case("bearer") && !token.trim().is_empty() {
        return Some(Cow::Borrowed(token.trim()));
    }
    let protocols = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let protocols = protocols.flat_map(|line| line.split(','));
    let encoded = protocols.filter_map(|protocol| protocol.trim().strip_prefix(BEARER_PROTOCOL_PREFIX)).next()?;
    URL_SAFE_NO_PAD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok()).map(Cow::Owned)
}

/// Verifies a token for one of `audiences` (empty means this API server). The inner result is the token's user, or the
/// reason why the token is invalid.
///
/// # Errors
/// Fails if the token must be rechecked with a linearizable read, and that read fails or too many rechecks are in
/// flight.
pub async fn verify_token(
    server: &ApiServer,
    token: &str,
    audiences: &[String],
) -> Result<Result<TokenAuthenticationResult, InvalidTokenError>> {
    match verify_locally(server, token, audiences).await {
        Err(InvalidTokenError::InCurrentState(_)) => {}
        verified => return Ok(verified),
    }
    // The objects or the key behind the token may just have been created through another master, so check again after a
    // linearizable read. The request is still unauthenticated, so it uses a separate limit.
    let _seat = server.limiter.acquire_token_recheck()?;
    server.config.replica.read().await?;
    Ok(verify_locally(server, token, audiences).await)
}

/// Verifies a token like [`verify_token`], but only against this master's state.
///
/// # Errors
/// Fails with the reason why the token is invalid.
pub async fn verify_locally(
    server: &ApiServer,
    token: &str,
    audiences: &[String],
) -> Result<TokenAuthenticationResult, InvalidTokenError> {
    let invalid = |reason: &str| Err(InvalidTokenError::Permanent(reason.to_owned()));
    if token.len() > MAX_TOKEN_BYTES {
        return invalid("the token is too long");
    }
    if let Some(oidc) = &server.config.oidc
        && let Some(verified) = oidc.authenticate(token).await
    {
        // As in Kubernetes, a provider's token stands for this API server's audience, whatever its `aud` claim is.
        if !audiences.is_empty() && !audiences.iter().any(|audience| audience == ISSUER) {
            return invalid("the token of an OpenID Connect provider is valid only for the audience of the API server");
        }
        return verified;
    }
    let Some(keys) = &server.config.tokens else { return invalid("token authentication is not enabled") };
    let now = (server.config.now)();
    let state = &server.config.replica.local_state();
    match bootstrap_tokens::parse_token(token) {
        Some((id, secret)) => {
            let encryptor = server.encryptor.as_deref();
            bootstrap_tokens::authenticate(id, secret, audiences, state, encryptor, now)
        }
        None => verify_service_account_token(&**keys, token, audiences, state, now),
    }
}

fn verify_service_account_token(
    keys: &dyn TokenSigner,
    token: &str,
    audiences: &[String],
    state: &State,
    now: jiff::Timestamp,
) -> Result<TokenAuthenticationResult, InvalidTokenError> {
    let payload = keys.verify(token, state).ok_or_else(|| {
        InvalidTokenError::InCurrentState("the token is not signed by a key of this cluster".to_owned())
    })?;
    let claims: TokenClaims = serde_json::from_slice(&payload)
        .map_err(|_| InvalidTokenError::Permanent("the token has no valid ServiceAccount claims".to_owned()))?;
    tokens::authenticate(&claims, audiences, state, now)
}

/// Serves the OpenID Connect discovery document and the key set. Returns `None` for any other path.
pub fn serve_openid_discovery(server: &ApiServer, path: &str) -> Option<Result<Response>> {
    if !matches!(path, OPENID_CONFIGURATION_PATH | JWKS_PATH) {
        return None;
    }
    let Some(keys) = &server.config.tokens else { return Some(Err(StatusError::no_such_path())) };
    let (set, algorithm) = keys.public_keys(&server.config.replica.local_state());
    let (media, body) = if path == JWKS_PATH {
        ("application/jwk-set+json", set)
    } else {
        let configuration = json!({
            "issuer": ISSUER,
            "jwks_uri": format!("{ISSUER}{JWKS_PATH}"),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": [algorithm],
        });
        ("application/json", configuration)
    };
    let headers = [(header::CONTENT_TYPE, media), (header::CACHE_CONTROL, "public, max-age=3600")];
    Some(Ok((StatusCode::OK, headers, body.to_string()).into_response()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_token_is_read_from_header_or_websocket_subprotocol() {
        let name = header::SEC_WEBSOCKET_PROTOCOL;
        let protocols = format!("v5.channel.k8s.io, {BEARER_PROTOCOL_PREFIX}{}", URL_SAFE_NO_PAD.encode("a.b.c"));
        for (name, value, expected) in [
            (header::AUTHORIZATION, "Bearer a.b.c", Some("a.b.c")),
            (header::AUTHORIZATION, "bearer  a.b.c ", Some("a.b.c")),
            (header::AUTHORIZATION, "Bearer ", None),
            (header::AUTHORIZATION, "Basic YTpi", None),
            (name.clone(), protocols.as_str(), Some("a.b.c")),
            (name.clone(), "v5.channel.k8s.io", None),
            (name, "base64url.bearer.authorization.k8s.io.!", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().expect("a header"));
            assert_eq!(bearer_token(&headers).as_deref(), expected, "{value}");
        }
        assert_eq!(bearer_token(&HeaderMap::new()), None);
    }
}
