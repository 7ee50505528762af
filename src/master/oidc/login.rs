//! The console's OAuth 2.0 client: the authorization code flow with PKCE (RFC 7636), and refresh tokens.
//!
//! **Invariant:** an ID token is returned only if it was issued to this client and the API accepts it.

use apiserver::{OidcLoginError, OidcLoginRequest, OidcTokens};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use control::backend::BackendError;
use http::{Request, header};
use ring::digest::{SHA256, digest};
use serde_json::Value;
use url::form_urlencoded;

use super::provider::without_body;
use super::{ConfiguredIssuer, ConsoleClient};

/// What the console presents to the token endpoint.
#[derive(Clone, Copy)]
pub(super) enum TokenGrant<'a> {
    AuthorizationCode(&'a str, &'a OidcLoginRequest),
    RefreshToken(&'a str),
}

impl ConsoleClient {
    /// Returns the URL at which a browser starts to sign in.
    pub(super) fn authorization_url(
        &self,
        issuer: &ConfiguredIssuer,
        request: &OidcLoginRequest,
    ) -> Result<String, OidcLoginError> {
        let endpoint = issuer.provider.metadata().and_then(|metadata| metadata.authorization_endpoint.clone());
        let mut url = endpoint.ok_or_else(|| no_endpoint("authorization_endpoint"))?;
        let scopes = self.scopes.iter().map(|scope| scope.trim()).filter(|scope| *scope != "openid");
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, request.code_verifier.as_bytes()));
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.client_id)
            .append_pair("redirect_uri", &request.redirect_uri)
            .append_pair("scope", &Vec::from_iter(std::iter::once("openid").chain(scopes)).join(" "))
            .append_pair("state", &request.state)
            .append_pair("nonce", &request.nonce)
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256");
        Ok(url.into())
    }

    /// Exchanges a grant for tokens, and verifies the ID token.
    pub(super) async fn request_tokens(
        &self,
        issuer: &ConfiguredIssuer,
        grant: TokenGrant<'_>,
    ) -> Result<OidcTokens, OidcLoginError> {
        let metadata = issuer.provider.metadata().ok_or_else(|| no_endpoint("token_endpoint"))?;
        let endpoint = metadata.token_endpoint.as_ref().ok_or_else(|| no_endpoint("token_endpoint"))?;
        let secret = self.secret.clone().map_err(|_| OidcLoginError::NotConfigured)?;
        let mut request =
            Request::post(endpoint.as_str()).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut form: Vec<(&str, &str)> = match grant {
            TokenGrant::AuthorizationCode(code, login) => vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("redirect_uri", &login.redirect_uri),
                ("code_verifier", &login.code_verifier),
            ],
            TokenGrant::RefreshToken(token) => vec![("grant_type", "refresh_token"), ("refresh_token", token)],
        };
        let client_id = ("client_id", self.client_id.as_str());
        match secret.as_deref() {
            None => form.push(client_id),
            Some(secret) if metadata.needs_secret_in_form => form.extend([client_id, ("client_secret", secret)]),
            Some(secret) => {
                // RFC 6749, section 2.3.1, encodes both parts before they are joined.
                let encode = |text: &str| String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()));
                let credentials = STANDARD.encode(format!("{}:{}", encode(&self.client_id), encode(secret)));
                request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
            }
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        let response = issuer.provider.send(request, body).await.map_err(token_endpoint_error)?;

        let rejected = |reason: &str| OidcLoginError::Rejected(reason.to_owned());
        let id_token = response["id_token"].as_str().ok_or_else(|| rejected("the provider sent no ID token"))?;
        let (_, claims) = issuer.authenticate(id_token).await.map_err(|error| rejected(&error.to_string()))?;
        let is_client = |value: &Value| value.as_str() == Some(self.client_id.as_str());
        let is_audience = is_client(&claims["aud"]) || objects::meta::list(&claims, &["aud"]).iter().any(is_client);
        if !is_audience || !claims.get("azp").is_none_or(is_client) {
            return Err(rejected("the ID token was issued to another client"));
        }
        let previous_refresh_token = match grant {
            TokenGrant::AuthorizationCode(_, login) if claims["nonce"].as_str() == Some(login.nonce.as_str()) => None,
            TokenGrant::AuthorizationCode(..) => return Err(rejected("the ID token has the wrong nonce")),
            TokenGrant::RefreshToken(token) => Some(token),
        };
        let refresh_token = response["refresh_token"].as_str().or(previous_refresh_token).map(str::to_owned);
        Ok(OidcTokens { id_token: id_token.to_owned(), refresh_token })
    }
}

fn no_endpoint(name: &str) -> OidcLoginError {
    OidcLoginError::Unavailable(format!("the master knows no {name} with the scheme https; see `hactl cluster status`"))
}

/// Converts the failure of a request. Of an error response, only the code of RFC 6749 is kept, like `invalid_grant`.
fn token_endpoint_error(error: BackendError) -> OidcLoginError {
    let BackendError::Status { code: 400 | 401 | 403, body } = &error else {
        return OidcLoginError::Unavailable(without_body(error).to_string());
    };
    let response = serde_json::from_str::<Value>(body).ok();
    let is_code = |code: &&str| code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    OidcLoginError::Rejected(match response.as_ref().and_then(|response| response["error"].as_str()).filter(is_code) {
        Some(code) => format!("the provider responded with {code}"),
        None => without_body(error).to_string(),
    })
}
