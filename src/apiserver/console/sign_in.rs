//! The endpoints below `/ui/auth/`, which start, refresh and end a console session.
//!
//! ```text
//! token {token} ───────────────────────────────────────────────────────────────┐
//! oidc/start ─▶ provider ─▶ /ui/?code=…&state=… ─▶ oidc/finish {code, state} ──┼─▶ session cookie ─▶ logout
//! refresh ─────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Every POST needs the session key in a header, which another site cannot send. The `state`, the nonce and the PKCE
//! verifier are derived from that key, so a code from someone else's sign-in is never accepted.
//!
//! **Invariant:** callers are anonymous, so their bodies and the calls to the provider that they cause are limited.

use std::net::IpAddr;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::request::Parts;
use http::{Method, header};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::browser;
use super::cookies::{CookiePurpose, SessionKey};
use super::session::{self, ConsoleCredentials, ConsoleSession};
use crate::config::{OidcAuthenticator, OidcLoginError, OidcLoginRequest, OidcTokens};
use crate::context::ApiServer;
use crate::response::status::{Result, StatusError};

/// Time from a sign-in to the end of its session, in seconds. A refresh does not extend it.
const SESSION_SECONDS: i64 = 12 * 3600;
/// Time that a user has to sign in at the provider, in seconds.
const PENDING_SIGN_IN_SECONDS: i64 = 15 * 60;
/// Maximum size of a request body, in bytes. It has room for the longest bearer token.
const MAX_BODY_BYTES: usize = 20 * 1024;
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves `/ui/auth/<endpoint>`.
///
/// # Errors
/// 400 for a malformed request or an unknown `state`, 401 if a token or code is rejected, 403 for another origin, 429
/// at a limit, and 503 if the provider is unavailable.
pub async fn serve(server: &ApiServer, endpoint: &str, parts: &Parts, body: Body) -> Result<Response> {
    match (endpoint, &parts.method) {
        ("config", &Method::GET) => {
            let issuer = server.config.oidc.as_ref().and_then(|oidc| oidc.login_issuer());
            return Ok(json_response(&json!({"mode": "master", "oidcIssuer": issuer})));
        }
        ("token" | "oidc/start" | "oidc/finish" | "refresh" | "logout", &Method::POST) => {}
        ("config" | "token" | "oidc/start" | "oidc/finish" | "refresh" | "logout", _) => {
            return Err(StatusError::method_not_allowed());
        }
        _ => return Err(StatusError::no_such_path()),
    }
    browser::check_same_origin(&parts.uri, &parts.headers)?;
    let Some(credentials @ ConsoleCredentials { key: Some(key), .. }) = parts.extensions.get::<ConsoleCredentials>()
    else {
        return Err(StatusError::bad_request("the header X-Hactl-Session must be 32 bytes in base64url, unpadded"));
    };
    let request = SignInRequest { server, parts, credentials, key, now: (server.config.now)().as_second() };
    // No limit may keep a user from signing out.
    if endpoint == "logout" {
        return request.sign_out();
    }
    let _permit = server.sign_in_limiter.admit_request(parts.extensions.get::<IpAddr>())?;
    match endpoint {
        "token" => request.sign_in_with_token(read_json(body).await?).await,
        "oidc/start" => request.start_oidc().await,
        "oidc/finish" => request.finish_oidc(read_json(body).await?).await,
        _ => request.refresh().await,
    }
}

/// A POST below `/ui/auth/` that has a well-formed session key.
struct SignInRequest<'a> {
    server: &'a ApiServer,
    parts: &'a Parts,
    credentials: &'a ConsoleCredentials,
    key: &'a SessionKey,
    /// The time of the request, in seconds since the Unix epoch.
    now: i64,
}

impl SignInRequest<'_> {
    async fn sign_in_with_token(&self, body: Value) -> Result<Response> {
        let token = required_text(&body, "token")?.to_owned();
        self.store(ConsoleSession { token, refresh_token: None, ends: self.now + SESSION_SECONDS }).await
    }

    async fn start_oidc(&self) -> Result<Response> {
        // The ID only has to differ between attempts. The session key makes the derived values secret.
        let pending =
            json!({"id": self.server.context().uid(), "ends": self.now + PENDING_SIGN_IN_SECONDS}).to_string();
        let login = self.login_request(pending.as_bytes())?;
        let url = self.provider()?.authorization_url(&login).await.map_err(provider_error)?;
        let mut response = json_response(&json!({"url": url}));
        let cookies = &self.credentials.cookies;
        let purpose = CookiePurpose::PendingSignIn;
        cookies.write(self.key, purpose, pending.as_bytes(), PENDING_SIGN_IN_SECONDS, response.headers_mut())?;
        Ok(response)
    }

    async fn finish_oidc(&self, body: Value) -> Result<Response> {
        let code = required_text(&body, "code")?;
        let state = required_text(&body, "state")?;
        let unknown =
            || StatusError::bad_request("state: this sign-in has expired or was started elsewhere; try again");
        let pending = self.credentials.cookies.read(self.key, CookiePurpose::PendingSignIn).ok_or_else(unknown)?;
        let ends = serde_json::from_slice::<Value>(&pending).ok().and_then(|pending| pending["ends"].as_i64());
        let login = self.login_request(&pending)?;
        if login.state != state || ends.is_none_or(|ends| ends <= self.now) {
            return Err(unknown());
        }
        let provider = self.provider()?;
        self.server.sign_in_limiter.admit_provider_call()?;
        let OidcTokens { id_token, refresh_token } =
            provider.exchange_code(code, &login).await.map_err(provider_error)?;
        let session = ConsoleSession { token: id_token, refresh_token, ends: self.now + SESSION_SECONDS };
        let mut response = self.store(session).await?;
        self.credentials.cookies.delete(self.key, CookiePurpose::PendingSignIn, response.headers_mut())?;
        Ok(response)
    }

    /// A failure leaves the cookie alone, because another tab may just have refreshed it.
    async fn refresh(&self) -> Result<Response> {
        let (Some(ConsoleSession { refresh_token: Some(current), ends, .. }), Some(provider)) =
            (self.credentials.session(self.now), &self.server.config.oidc)
        else {
            return Err(StatusError::unauthorized());
        };
        self.server.sign_in_limiter.admit_provider_call()?;
        let OidcTokens { id_token, refresh_token } = provider.refresh(&current).await.map_err(|error| match error {
            OidcLoginError::NotConfigured => StatusError::unauthorized(),
            other => provider_error(other),
        })?;
        self.store(ConsoleSession { token: id_token, refresh_token: refresh_token.or(Some(current)), ends }).await
    }

    fn sign_out(&self) -> Result<Response> {
        let mut response = json_response(&json!({}));
        for purpose in [CookiePurpose::Session, CookiePurpose::PendingSignIn] {
            self.credentials.cookies.delete(self.key, purpose, response.headers_mut())?;
        }
        Ok(response)
    }

    /// Verifies the session's token, and returns the response that stores the session in the browser.
    async fn store(&self, session: ConsoleSession) -> Result<Response> {
        let holder = session::verify_token(self.server, &session.token).await?;
        // A refresh is of no use if the token lasts as long as the session.
        let expires_ms = (holder.valid_until < session.ends).then(|| holder.valid_until.saturating_mul(1000));
        let mut response = json_response(&json!({"expires": expires_ms}));
        let value = serde_json::to_vec(&session).map_err(StatusError::internal)?;
        let cookies = &self.credentials.cookies;
        let lifetime_seconds = session.ends.saturating_sub(self.now);
        cookies.write(self.key, CookiePurpose::Session, &value, lifetime_seconds, response.headers_mut())?;
        let from = self.parts.extensions.get::<IpAddr>().map(IpAddr::to_string);
        tracing::info!(user = holder.user.name, from, path = self.parts.uri.path(), "console sign-in");
        Ok(response)
    }

    /// Returns the values of the sign-in that the cookie `pending` identifies.
    fn login_request(&self, pending: &[u8]) -> Result<OidcLoginRequest> {
        // The client chooses the host, but the provider accepts only the redirect URIs that are registered with it.
        let origin = browser::own_origin(&self.parts.uri, &self.parts.headers)
            .ok_or_else(|| StatusError::bad_request("the header Host must be a host name or address, and a port"))?;
        let derive = |label: &str| URL_SAFE_NO_PAD.encode(self.key.derive(label, pending).as_ref());
        Ok(OidcLoginRequest {
            redirect_uri: format!("{origin}/ui/"),
            state: derive("oidc-state"),
            nonce: derive("oidc-nonce"),
            code_verifier: derive("oidc-code-verifier"),
        })
    }

    fn provider(&self) -> Result<&dyn OidcAuthenticator> {
        self.server.config.oidc.as_deref().ok_or_else(|| provider_error(OidcLoginError::NotConfigured))
    }
}

fn provider_error(error: OidcLoginError) -> StatusError {
    let mut status = match error {
        OidcLoginError::NotConfigured => StatusError::no_such_path(),
        OidcLoginError::Unavailable(_) => StatusError::backend_unavailable(""),
        OidcLoginError::Rejected(_) => StatusError::unauthorized(),
    };
    status.message = error.to_string();
    status
}

async fn read_json(mut body: Body) -> Result<Value> {
    let read = async move {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| StatusError::bad_request(format!("the request body could not be read: {error}")))?;
            // Ignore trailer frames.
            let Ok(part) = frame.into_data() else { continue };
            if bytes.len() + part.len() > MAX_BODY_BYTES {
                return Err(StatusError::too_large(format!("Request entity too large: limit is {MAX_BODY_BYTES}")));
            }
            bytes.extend_from_slice(&part);
        }
        serde_json::from_slice::<Value>(&bytes)
            .map_err(|error| StatusError::bad_request(format!("the body of the request is not valid JSON: {error}")))
    };
    tokio::time::timeout(BODY_READ_TIMEOUT, read).await.unwrap_or_else(|_| {
        Err(StatusError::timeout(format!("the request body did not arrive within {} s", BODY_READ_TIMEOUT.as_secs())))
    })
}

fn required_text<'a>(body: &'a Value, field: &str) -> Result<&'a str> {
    let text = body[field].as_str().map(str::trim).filter(|text| !text.is_empty());
    text.ok_or_else(|| StatusError::bad_request(format!("{field}: Required value")))
}

fn json_response(body: &Value) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}
