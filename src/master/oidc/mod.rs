//! Authentication with OpenID Connect, configured by Kubernetes' `AuthenticationConfiguration`.
//!
//! ```text
//! token ─ its `iss` ─▶ provider (cached keys) ─▶ jwt (signature, audience, times) ─▶ control::auth::oidc ─▶ user
//! file  ─ polled ────▶ issuers, each with one task that fetches its keys
//! ```
//!
//! **Invariant:** a provider that is down delays neither the start of the master nor the token of another issuer.

mod jwt;
mod login;
mod provider;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{OidcAuthenticator, OidcLoginError, OidcLoginRequest, OidcTokens};
use arc_swap::ArcSwap;
use base::health::Registry;
use base::task;
use control::auth::oidc::{AuthenticationConfigError, JwtAuthenticator, parse_authentication_config};
use control::auth::tokens::{ISSUER, InvalidTokenError, TokenAuthenticationResult};
use login::TokenGrant;
use objects::{FieldError, FieldErrorType};
use problem::{Code, Problem};
use provider::OidcProvider;
use rpc::trusted_path;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use crate::Error;
use crate::check::Check;
use crate::config::{ConsoleClient, OidcConfig};

/// Interval at which the configuration file is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of the configuration file and of the file with the client's secret, in bytes.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum number of concurrent requests to the token endpoint. Anyone can cause one.
const MAX_TOKEN_REQUESTS: usize = 32;

/// An entry of `jwt` in the configuration file, with the provider of its keys.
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
        Ok((TokenAuthenticationResult { user, audiences, valid_until: verified.expires }, verified.claims))
    }
}

/// A valid version of the configuration file.
struct LoadedConfiguration {
    text: String,
    issuers: Vec<Arc<ConfiguredIssuer>>,
}

impl LoadedConfiguration {
    /// Compiles the file. An issuer keeps its provider from `previous`, so that a reload loses no keys.
    fn new(text: String, previous: &[Arc<ConfiguredIssuer>]) -> Result<Self, AuthenticationConfigError> {
        let mut issuers = Vec::new();
        for (index, authenticator) in parse_authentication_config(&text)?.into_iter().enumerate() {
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
        Ok(Self { text, issuers })
    }
}

/// The reason why the console cannot sign users in with the current configuration file.
#[derive(Debug, thiserror::Error)]
enum ConsoleClientError {
    #[error("authentication-config does not have exactly one issuer; set console-oidc-issuer")]
    NoDefaultIssuer,
    #[error("console-oidc-issuer is not the `url` of an issuer in authentication-config")]
    UnknownIssuer,
    #[error("console-oidc-client-id is not one of the issuer's `audiences` in authentication-config")]
    NotAnAudience,
}

base::thread_safe! {
    /// Authenticates the tokens of the configured providers, and signs the console's users in.
    pub struct Authenticator {
        config: OidcConfig,
        loaded: ArcSwap<LoadedConfiguration>,
        health: Registry<Check>,
        token_requests: Semaphore,
    }
}

impl Authenticator {
    /// Reads the configuration. Blocks, but contacts no provider; [`Self::run`] does that.
    ///
    /// A file that another user can change is not used. The master starts without it, so that an upgrade does not stop
    /// the machine.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or names the invalid fields of the configuration.
    pub fn load(config: OidcConfig, health: Registry<Check>) -> Result<Self, Error> {
        let invalid = |setting: &str, path: &Path, error: &dyn std::error::Error| {
            Error::Invalid(format!("{setting} {}: {error}", path.display()))
        };
        if let Some(path) = config.console.as_ref().and_then(|client| client.client_secret_file.as_ref()) {
            let setting = "console-oidc-client-secret-file";
            match read_file(path) {
                Ok(_) => {}
                Err(error @ trusted_path::Error::Untrusted(_)) => tracing::error!(%error, "ignoring {setting}"),
                Err(error) => return Err(invalid(setting, path, &error)),
            }
        }

        let setting = "authentication-config";
        let mut failure = None;
        let loaded = match read_file(&config.path) {
            Ok(text) => LoadedConfiguration::new(text, &[]).map_err(|error| invalid(setting, &config.path, &error))?,
            Err(error @ trusted_path::Error::Untrusted(_)) => {
                tracing::error!(%error, "ignoring {setting}");
                failure = Some(error.to_string());
                LoadedConfiguration { text: String::new(), issuers: Vec::new() }
            }
            Err(error) => return Err(invalid(setting, &config.path, &error)),
        };

        let authenticator = Self {
            config,
            loaded: ArcSwap::from_pointee(loaded),
            health,
            token_requests: Semaphore::new(MAX_TOKEN_REQUESTS),
        };
        authenticator.set_load_failure(failure.as_deref());
        Ok(authenticator)
    }

    /// Reloads the file when it changes, and runs one task for each provider. Dropping the future stops them.
    pub async fn run(self: Arc<Self>) {
        let mut tasks: Vec<(Arc<OidcProvider>, AbortOnDropHandle<()>)> = Vec::new();
        loop {
            let loaded = self.loaded.load_full();
            // The task of a provider ends only by a panic, and is then started again.
            tasks.retain(|(_, task)| !task.is_finished());
            tasks.retain(|(provider, _)| loaded.issuers.iter().any(|issuer| Arc::ptr_eq(&issuer.provider, provider)));
            for issuer in &loaded.issuers {
                if !tasks.iter().any(|(provider, _)| Arc::ptr_eq(&issuer.provider, provider)) {
                    let task = AbortOnDropHandle::new(task::spawn("oidc-provider", issuer.provider.clone().run()));
                    tasks.push((issuer.provider.clone(), task));
                }
            }
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let authenticator = self.clone();
            let reload = task::blocking(move || authenticator.reload());
            if let Err(error) = task::catch_panic("oidc", "reload", reload).await {
                tracing::error!(%error, "failed to reload authentication-config");
            }
        }
    }

    /// Uses the file on disk if it has changed and is valid. Blocks.
    fn reload(&self) {
        let current = self.loaded.load_full();
        let failure = match read_file(&self.config.path) {
            Ok(text) if text == current.text => None,
            Ok(text) => match LoadedConfiguration::new(text, &current.issuers) {
                Ok(loaded) => {
                    tracing::info!(issuers = loaded.issuers.len(), "reloaded authentication-config");
                    self.loaded.store(Arc::new(loaded));
                    None
                }
                // An error in an expression has several lines, but a problem is one.
                Err(error) => Some(error.to_string().replace('\n', " ")),
            },
            Err(error) => Some(error.to_string()),
        };

        let before = self.health.current();
        self.set_load_failure(failure.as_deref());
        if let Some(error) = failure
            && before.get(Check::AuthenticationConfig) != self.health.current().get(Check::AuthenticationConfig)
        {
            tracing::error!(error, "failed to reload authentication-config; the previous version stays in use");
        }
    }

    /// Reports why the file on disk is not the one in use; `None` if it is.
    fn set_load_failure(&self, failure: Option<&str>) {
        let Some(error) = failure else { return self.health.clear(Check::AuthenticationConfig) };
        let path = self.config.path.display();
        let effect = if self.loaded.load().text.is_empty() { "ignores" } else { "uses the previous version of" };
        let message = format!("{effect} {path} until the file is corrected: {error}");
        let remedy = format!("Correct {path}; the master reloads it within {RELOAD_INTERVAL:?}");
        self.health.raise(Check::AuthenticationConfig, Problem::new(Code::MasterMisconfigured, message, remedy));
    }

    /// Returns the problems of the configuration in use. Each message follows the master's name.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for issuer in &self.loaded.load().issuers {
            let Some(error) = issuer.provider.failure() else { continue };
            let message = format!(
                "cannot fetch the keys of the OIDC issuer {} ({error}), so only keys that were fetched before are \
                 accepted",
                issuer.authenticator.issuer.url
            );
            let remedy = "Check the provider and the master's route to it";
            problems.push(Problem::new(Code::OidcIssuerUnreachable, message, remedy));
        }
        if let Some(Err(error)) = self.config.console.as_ref().map(|client| self.console_issuer(client)) {
            let message = format!("has no single sign-on in the console: {error}");
            let path = self.config.path.display();
            let remedy = format!("Correct {path}, or correct the `console-oidc-*` settings and restart hactl");
            problems.push(Problem::new(Code::MasterMisconfigured, message, remedy));
        }
        problems
    }

    fn issuer(&self, url: &str) -> Option<Arc<ConfiguredIssuer>> {
        self.loaded.load().issuers.iter().find(|issuer| issuer.authenticator.issuer.url == url).cloned()
    }

    /// A mismatch does not make the file invalid, so that removing an issuer always takes effect.
    fn console_issuer(&self, client: &ConsoleClient) -> Result<Arc<ConfiguredIssuer>, ConsoleClientError> {
        let issuer = match (&client.issuer, self.loaded.load().issuers.as_slice()) {
            (Some(url), _) => self.issuer(url).ok_or(ConsoleClientError::UnknownIssuer)?,
            (None, [only]) => only.clone(),
            (None, _) => return Err(ConsoleClientError::NoDefaultIssuer),
        };
        let is_audience = issuer.authenticator.issuer.audiences.contains(&client.client_id);
        if is_audience { Ok(issuer) } else { Err(ConsoleClientError::NotAnAudience) }
    }

    fn console(&self) -> Result<(&ConsoleClient, Arc<ConfiguredIssuer>), OidcLoginError> {
        let client = self.config.console.as_ref().ok_or(OidcLoginError::NotConfigured)?;
        // `problems` reports the reason.
        Ok((client, self.console_issuer(client).map_err(|_| OidcLoginError::NotConfigured)?))
    }

    async fn request_tokens(&self, grant: TokenGrant<'_>) -> Result<OidcTokens, OidcLoginError> {
        let (client, issuer) = self.console()?;
        let Ok(_permit) = self.token_requests.try_acquire() else {
            return Err(OidcLoginError::Unavailable("too many sign-ins are in progress".to_owned()));
        };
        client.request_tokens(&issuer, grant).await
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

/// Reads a text file of bounded size that no other user can change. Blocks.
fn read_file(path: &Path) -> Result<String, trusted_path::Error> {
    trusted_path::read_to_string(path, MAX_FILE_BYTES)
}
