//! Authenticates a request by a console session, which is split in two: the page sends its session key, and the browser
//! sends the user's token in an HttpOnly cookie that is encrypted under that key.
//!
//! Neither half is a credential. Script cannot read the token, another port of the host sees only ciphertext, and a
//! request that another site causes lacks the key. The token is verified on every request, like any bearer token.
//!
//! **Invariant:** both halves are removed from every request before it is handled, so no handler can log or forward
//! them.

use control::auth::authorizer::UserIdentity;
use control::auth::tokens::TokenAuthenticationResult;
use http::{HeaderMap, HeaderValue, Request, header};
use serde::{Deserialize, Serialize};

use super::cookies::{ConsoleCookies, CookiePurpose, SessionKey};
use crate::context::ApiServer;
use crate::filters::authn::{self, BearerToken};
use crate::response::status::{Result, StatusError};

/// The header that carries the session key.
const KEY_HEADER: &str = "x-hactl-session";
/// Prefix of the WebSocket subprotocol that carries the session key. Browsers cannot set a header on a WebSocket.
const KEY_PROTOCOL_PREFIX: &[u8] = b"session.hactl.io.";

/// A request extension with the two halves of a session. It is present if the request offers a session key.
#[derive(Clone)]
pub struct ConsoleCredentials {
    /// The session key, or `None` if it is malformed.
    pub key: Option<SessionKey>,
    /// The console's cookies, including those of other sessions.
    pub cookies: ConsoleCookies,
}

/// The value of a session cookie. The type has no `Debug`, so that it cannot be logged.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleSession {
    /// The bearer token that authenticates the session's requests.
    pub token: String,
    /// The refresh token of a sign-in through OpenID Connect.
    pub refresh_token: Option<String>,
    /// The time at which the session ends even if its token is valid, in seconds since the Unix epoch.
    pub ends: i64,
}

impl ConsoleCredentials {
    /// Moves the session key and the console's cookies from a request's headers into its extensions. Cookies without a
    /// key are dropped.
    pub fn extract<B>(request: &mut Request<B>) {
        let headers = request.headers_mut();
        let cookies = ConsoleCookies::take(headers);
        let protocol_key = take_key_protocol(headers);
        if let Some(key) = headers.remove(KEY_HEADER).map(|key| key.as_bytes().to_vec()).or(protocol_key) {
            request.extensions_mut().insert(Self { key: SessionKey::parse(&key), cookies });
        }
    }

    /// Returns the session, or `None` if there is none for the key or it has ended at the Unix time `now`.
    pub fn session(&self, now: i64) -> Option<ConsoleSession> {
        let value = self.cookies.read(self.key.as_ref()?, CookiePurpose::Session)?;
        serde_json::from_slice::<ConsoleSession>(&value).ok().filter(|session| now < session.ends)
    }
}

/// Removes the subprotocol that carries a session key, so that it is never selected and echoed, and returns the key.
fn take_key_protocol(headers: &mut HeaderMap) -> Option<Vec<u8>> {
    let mut key = None;
    let mut others = Vec::new();
    let lines = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    for protocol in lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii) {
        match protocol.strip_prefix(KEY_PROTOCOL_PREFIX) {
            Some(offered) => key = Some(offered.to_vec()),
            None => others.push(protocol),
        }
    }
    let key = key?;
    match HeaderValue::from_bytes(&others.join(b", ".as_slice())) {
        Ok(others) if !others.is_empty() => headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others),
        _ => headers.remove(header::SEC_WEBSOCKET_PROTOCOL),
    };
    Some(key)
}

/// Returns the user of a session, and its token, which expires with the session at the latest.
///
/// # Errors
/// 401 if there is no session for the key or its token is invalid, or an error of `authn::verify_token`.
pub async fn authenticate(
    server: &ApiServer,
    credentials: &ConsoleCredentials,
) -> Result<(UserIdentity, Option<BearerToken>)> {
    let now = (server.config.now)().as_second();
    let session = credentials.session(now).ok_or_else(StatusError::unauthorized)?;
    let holder = verify_token(server, &session.token).await?;
    let token = BearerToken::new(server, session.token, holder.valid_until.min(session.ends));
    Ok((holder.user, Some(token)))
}

/// Verifies the token of a session.
///
/// # Errors
/// 401 if it is invalid, or an error of `authn::verify_token`.
pub async fn verify_token(server: &ApiServer, token: &str) -> Result<TokenAuthenticationResult> {
    authn::verify_token(server, token, &[]).await?.map_err(|reason| {
        tracing::debug!(target: "audit", reason = reason.to_string(), "rejected the token of a console session");
        StatusError::unauthorized()
    })
}
