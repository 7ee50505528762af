//! Authentication with OpenID Connect, configured by Kubernetes' `AuthenticationConfiguration`.
//!
//! ```text
//! token ─ its `iss` ─▶ provider (cached keys) ─▶ jwt (signature, audience, times) ─▶ control::auth::oidc ─▶ user
//! settings ──────────▶ issuers, each of which fetches its keys
//! ```
//!
//! **Invariant:** a provider that is down delays neither the start of the master nor the token of another issuer.

mod jwt;
mod login;
mod provider;
pub mod secret;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use apiserver::{OidcAuthenticator, OidcLoginError, OidcLoginRequest, OidcTokens};
use arc_swap::ArcSwap;
use base::task;
use control::auth::oidc::{AuthenticationConfigError, JwtAuthenticator, parse_authentication_config};
use control::auth::tokens::{ISSUER, InvalidTokenError, TokenAuthenticationResult};
use login::TokenGrant;
use objects::{FieldError, FieldErrorType};
use problem::{Code, Problem};
use provider::OidcProvider;
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::pki::keyring::EncryptionKeyring;
use crate::settings::secrets::SecretError;

/// Maximum number of concurrent requests to the token endpoint. Anyone can cause one.
const MAX_TOKEN_REQUESTS: usize = 32;

/// The settings of authentication with OpenID Connect. The default turns it off.
#[derive(Clone, Default, PartialEq)]
pub struct Config {
    /// The text of the `AuthenticationConfiguration`.
    pub text: Option<String>,
    /// The client with which the console signs users in; `None` if it has no single sign-on.
    pub console: Option<ConsoleClient>,
}

impl Config {
    /// Reads the settings, and the Secret of the console's client.
    pub fn read(settings: &::settings::Settings, state: &state::State, keys: &EncryptionKeyring) -> Self {
        let console = settings.console_oidc_client_id.clone().map(|client_id| ConsoleClient {
            issuer: settings.console_oidc_issuer.clone(),
            client_id,
            secret: secret::read(state, keys),
            scopes: settings.console_oidc_scopes.clone(),
        });
        Self { text: settings.authentication_config.clone(), console }
    }
}

/// The client with which the console signs users in. It has no `Debug`, so that it cannot be logged.
#[derive(Clone, PartialEq)]
pub struct ConsoleClient {
    /// The URL of the issuer; `None` means the only issuer of the authentication configuration.
    pub issuer: Option<String>,
    /// The client ID, which must be one of the issuer's audiences.
    pub client_id: String,
    /// The client's secret; `None` for a public client.
    pub secret: Result<Option<String>, SecretError>,
    /// The scopes to request, in addition to `openid`.
    pub scopes: Vec<String>,
}

/// An entry of `jwt` in the configuration, with the provider of its keys.
struct ConfiguredIssuer {
    authenticator: JwtAuthenticator,
    provider: Arc<OidcProvider>,
}

impl ConfiguredIssuer {
    /// Verifies a token, and returns its user and its claims.
    async fn authenticate(&self, token: &str) -> Result<(TokenAuthenticationResult, Value), InvalidTokenError> {
        let verified = self.provider.verify(token, &self.authenticator.issuer).await;
        let verified =
            verified.map_err(|error| InvalidTokenError::Permanent(format!("oidc: verify token: {error}")))?;
        let user = self.authenticator.map_claims(&verified.claims)?;
        let audiences = vec![ISSUER.to_owned()];
        let result = TokenAuthenticationResult { user, audiences, valid_until: verified.expires, stale_seconds: None };
        Ok((result, verified.claims))
    }
}

/// The configuration in use.
#[derive(Default)]
struct LoadedConfiguration {
    config: Config,
    issuers: Vec<Arc<ConfiguredIssuer>>,
    /// The reason why `issuers` are those of an earlier configuration.
    failure: Option<String>,
    /// Whether the provider refused the console's client at the last sign-in.
    is_client_rejected: AtomicBool,
}

/// Compiles `text`. An issuer keeps its provider from `previous`, so that a change loses no keys.
fn compile(
    text: Option<&str>,
    previous: &[Arc<ConfiguredIssuer>],
) -> Result<Vec<Arc<ConfiguredIssuer>>, AuthenticationConfigError> {
    let Some(text) = text else { return Ok(Vec::new()) };
    let mut issuers = Vec::new();
    for (index, authenticator) in parse_authentication_config(text)?.into_iter().enumerate() {
        let issuer = &authenticator.issuer;
        if !issuer.certificate_authority.is_empty()
            && let Err(error) = rpc::web::Trust::Bundle(issuer.certificate_authority.clone()).load()
        {
            let field = format!("jwt[{index}].issuer.certificateAuthority");
            let error = FieldError::new(field, FieldErrorType::Invalid, error.to_string());
            return Err(AuthenticationConfigError::Invalid(vec![error.with_value("<omitted>".into())]));
        }
        let kept = previous.iter().map(|known| &known.provider).find(|provider| provider.serves(issuer)).cloned();
        let provider = kept.unwrap_or_else(|| Arc::new(OidcProvider::new(issuer.clone())));
        issuers.push(Arc::new(ConfiguredIssuer { authenticator, provider }));
    }
    Ok(issuers)
}

/// The reason why the console cannot sign users in with the current configuration.
#[derive(Debug, thiserror::Error)]
enum ConsoleClientError {
    #[error("authentication-config does not have exactly one issuer; set console-oidc-issuer")]
    NoDefaultIssuer,
    #[error("console-oidc-issuer is not the `url` of an issuer in authentication-config")]
    UnknownIssuer,
    #[error("console-oidc-client-id is not one of the issuer's `audiences` in authentication-config")]
    NotAnAudience,
    #[error(transparent)]
    Secret(SecretError),
}

base::thread_safe! {
    /// Authenticates the tokens of the configured providers, and signs the console's users in.
    pub struct Authenticator {
        loaded: ArcSwap<LoadedConfiguration>,
        token_requests: Semaphore,
    }
}

impl Default for Authenticator {
    fn default() -> Self {
        Self { loaded: ArcSwap::default(), token_requests: Semaphore::new(MAX_TOKEN_REQUESTS) }
    }
}

impl Authenticator {
    /// Uses `config` from now on. If its text is invalid, the issuers stay and [`Self::problems`] says why.
    pub async fn configure(&self, config: Config) {
        let previous = self.loaded.load_full();
        if previous.config == config {
            return;
        }

        let text = config.text.clone();
        let known = previous.issuers.clone();
        // An error in an expression has several lines, but a problem is one.
        let compiled = task::blocking(move || {
            compile(text.as_deref(), &known).map_err(|error| error.to_string().replace('\n', " "))
        });
        let compiled = task::catch_panic("oidc", "compile", compiled).await;
        let loaded = match compiled.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(issuers) => LoadedConfiguration { config, issuers, ..Default::default() },
            Err(error) => {
                tracing::error!(error, "failed to load authentication-config");
                LoadedConfiguration {
                    config,
                    issuers: previous.issuers.clone(),
                    failure: Some(error),
                    ..Default::default()
                }
            }
        };
        self.loaded.store(Arc::new(loaded));
    }

    /// Uses `config`, and keeps the keys of its issuers current until the future is dropped.
    pub async fn run(self: Arc<Self>, config: Config) {
        self.configure(config).await;
        let providers = Vec::from_iter(self.loaded.load().issuers.iter().map(|issuer| issuer.provider.clone().run()));
        futures::future::join_all(providers).await;
        std::future::pending().await
    }

    /// Returns the problems of the configuration in use. Each message follows the master's name.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let loaded = self.loaded.load();
        if let Some(error) = &loaded.failure {
            let effect = if loaded.issuers.is_empty() { "ignores" } else { "uses the previous version of" };
            let message = format!("{effect} authentication-config: {error}");
            let remedy = "Correct the file, and run `hactl settings set authentication-config=FILE`";
            problems.push(Problem::new(Code::MasterMisconfigured, message, remedy));
        }
        for issuer in &loaded.issuers {
            let Some(error) = issuer.provider.failure() else { continue };
            let message = format!(
                "cannot fetch the keys of the OIDC issuer {} ({error}), so only keys that were fetched before are \
                 accepted",
                issuer.authenticator.issuer.url
            );
            let remedy = "Check the provider and the master's route to it";
            problems.push(Problem::new(Code::OidcIssuerUnreachable, message, remedy));
        }
        if let Some(Err(error)) = loaded.config.console.as_ref().map(|client| self.console_issuer(client)) {
            let message = format!("has no single sign-on in the console: {error}");
            let remedy = "Correct that Secret, or that setting with `hactl settings set`";
            problems.push(Problem::new(Code::MasterMisconfigured, message, remedy));
        }
        if loaded.is_client_rejected.load(Ordering::Relaxed) {
            let message = "has no single sign-on in the console: the client's secret is missing or wrong";
            let remedy = format!("Check console-oidc-client-id and the Secret kube-system/{}", secret::NAME);
            problems.push(Problem::new(Code::MasterMisconfigured, message, remedy));
        }
        problems
    }

    fn issuer(&self, url: &str) -> Option<Arc<ConfiguredIssuer>> {
        self.loaded.load().issuers.iter().find(|issuer| issuer.authenticator.issuer.url == url).cloned()
    }

    /// A mismatch does not make the configuration invalid, so that removing an issuer always takes effect.
    fn console_issuer(&self, client: &ConsoleClient) -> Result<Arc<ConfiguredIssuer>, ConsoleClientError> {
        if let Err(error) = &client.secret {
            return Err(ConsoleClientError::Secret(error.clone()));
        }
        let issuer = match (&client.issuer, self.loaded.load().issuers.as_slice()) {
            (Some(url), _) => self.issuer(url).ok_or(ConsoleClientError::UnknownIssuer)?,
            (None, [only]) => only.clone(),
            (None, _) => return Err(ConsoleClientError::NoDefaultIssuer),
        };
        let is_audience = issuer.authenticator.issuer.audiences.contains(&client.client_id);
        if is_audience { Ok(issuer) } else { Err(ConsoleClientError::NotAnAudience) }
    }

    fn console(&self) -> Result<(ConsoleClient, Arc<ConfiguredIssuer>), OidcLoginError> {
        let client = self.loaded.load().config.console.clone().ok_or(OidcLoginError::NotConfigured)?;
        // `problems` reports the reason.
        let issuer = self.console_issuer(&client).map_err(|_| OidcLoginError::NotConfigured)?;
        Ok((client, issuer))
    }

    async fn request_tokens(&self, grant: TokenGrant<'_>) -> Result<OidcTokens, OidcLoginError> {
        let (client, issuer) = self.console()?;
        let Ok(_permit) = self.token_requests.try_acquire() else {
            return Err(OidcLoginError::Unavailable("too many sign-ins are in progress".to_owned()));
        };
        let loaded = self.loaded.load_full();
        let result = client.request_tokens(&issuer, grant).await;
        let is_rejected =
            matches!(&result, Err(OidcLoginError::Rejected(reason)) if reason.ends_with("invalid_client"));
        loaded.is_client_rejected.store(is_rejected, Ordering::Relaxed);
        result
    }
}

#[async_trait::async_trait]
impl OidcAuthenticator for Authenticator {
    async fn authenticate(&self, token: &str) -> Option<Result<TokenAuthenticationResult, InvalidTokenError>> {
        let issuer = self.issuer(&jwt::unverified_issuer(token)?)?;
        Some(issuer.authenticate(token).await.map(|(result, _)| result))
    }

    fn login_issuer(&self) -> Option<String> {
        self.console().ok().map(|(_, issuer)| issuer.authenticator.issuer.url.clone())
    }

    async fn authorization_url(&self, request: &OidcLoginRequest) -> Result<String, OidcLoginError> {
        let (client, issuer) = self.console()?;
        client.authorization_url(&issuer, request)
    }

    async fn exchange_code(&self, code: &str, request: &OidcLoginRequest) -> Result<OidcTokens, OidcLoginError> {
        self.request_tokens(TokenGrant::AuthorizationCode(code, request)).await
    }

    async fn refresh(&self, refresh_token: &str) -> Result<OidcTokens, OidcLoginError> {
        self.request_tokens(TokenGrant::RefreshToken(refresh_token)).await
    }
}
