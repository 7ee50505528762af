//! The default credential chain of the AWS SDK, with a cache. The cloud provider and S3 snapshots share it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::{Connector, tls};
use control::cloud_resources::model::CloudErrorKind;
use rpc::http_proxy::HttpProxyRules;
use tokio::sync::Mutex;

use crate::Result;
use crate::api_client::unavailable;

/// Credentials are renewed this long before they expire.
const RENEW_BEFORE: Duration = Duration::from_secs(120);

/// Finds AWS credentials in the environment, a profile, a web identity, the container or the instance's role.
#[derive(Debug)]
pub struct AwsCredentialCache {
    region: String,
    ca_bundle: Option<PathBuf>,
    cached: Mutex<Option<Credentials>>,
}

impl AwsCredentialCache {
    /// `region` selects the STS endpoint, and `ca_bundle` replaces the machine's root certificates.
    pub fn new(region: &str, ca_bundle: Option<PathBuf>) -> Self {
        Self { region: region.to_owned(), ca_bundle, cached: Mutex::default() }
    }

    /// Drops credentials that AWS has rejected.
    pub(super) async fn invalidate(&self) {
        *self.cached.lock().await = None;
    }

    /// Returns credentials that are not about to expire.
    ///
    /// # Errors
    /// Fails if no credential source provides credentials.
    pub async fn get(&self) -> Result<Credentials> {
        let mut cached = self.cached.lock().await;
        let is_fresh = |found: &&Credentials| found.expiry().is_none_or(|end| end > SystemTime::now() + RENEW_BEFORE);
        if let Some(fresh) = cached.as_ref().filter(is_fresh) {
            return Ok(fresh.clone());
        }
        let fetched = self.chain().await?.provide_credentials().await.map_err(|error| {
            let why = match error {
                CredentialsError::CredentialsNotLoaded(_) => {
                    "set AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into()
                }
                other => base::error::chain(&other).replace('\n', " "),
            };
            CloudErrorKind::Unauthenticated.with_message(format!("failed to load AWS credentials: {why}"))
        })?;
        Ok(cached.insert(fetched).clone())
    }

    async fn chain(&self) -> Result<DefaultCredentialsChain> {
        let proxy = proxy_config()?;
        let context = tls_context(self.ca_bundle.as_deref()).await?;
        let client = aws_smithy_http_client::Builder::new().build_with_connector_fn(move |settings, components| {
            let mut builder = Connector::builder().proxy_config(proxy.clone());
            builder.set_connector_settings(settings.cloned());
            builder.set_sleep_impl(components.and_then(|components| components.sleep_impl()));
            let provider = tls::Provider::Rustls(tls::rustls_provider::CryptoMode::Ring);
            builder.tls_provider(provider).tls_context(context.clone()).build()
        });
        let config = ProviderConfig::without_region()
            .with_http_client(client)
            .with_behavior_version(Some(aws_config::BehaviorVersion::latest()));
        let region = aws_config::Region::new(self.region.clone());
        Ok(DefaultCredentialsChain::builder().configure(config).region(region).build().await)
    }
}

/// Proxies HTTPS only. The plain HTTP requests of the chain go to the instance's or the container's own metadata
/// service.
fn proxy_config() -> Result<ProxyConfig> {
    let rules = HttpProxyRules::from_env();
    let exempts_all = rules.no_proxy().split(',').any(|entry| entry.trim() == "*");
    let Some(proxy) = rules.https_proxy().map_err(unavailable)?.filter(|_| !exempts_all) else {
        return Ok(ProxyConfig::disabled());
    };
    let config = ProxyConfig::https(proxy.to_string()).map_err(unavailable)?;
    let config = config.no_proxy(format!("localhost,127.0.0.0/8,::1,{}", rules.no_proxy()));
    Ok(match proxy.credentials {
        Some((user, password)) => config.with_basic_auth(user, password),
        None => config,
    })
}

async fn tls_context(ca_bundle: Option<&Path>) -> Result<tls::TlsContext> {
    let Some(path) = ca_bundle else { return Ok(tls::TlsContext::default()) };
    // The SDK panics on a malformed bundle, so it is validated first.
    let trust = rpc::web::Trust::File(path.to_owned());
    base::task::blocking(move || trust.load()).await.map_err(unavailable)?;
    let pem = tokio::fs::read(path).await.map_err(unavailable)?;
    tls::TlsContext::builder()
        .with_trust_store(tls::TrustStore::empty().with_pem_certificate(pem))
        .build()
        .map_err(unavailable)
}
