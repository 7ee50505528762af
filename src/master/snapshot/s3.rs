//! S3-compatible storage: `object_store` over our own HTTP client, so that no second TLS library and no second HTTP
//! client is built. Endpoint, region, credentials and proxy come from the same variables and files as for the AWS
//! command line, unless a Secret has such variables.

use std::path::PathBuf;
use std::time::Duration;

use cloud::environment::CloudEnvironmentVariables;
use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    ClientOptions, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{BackoffConfig, RetryConfig};
use rpc::http_proxy::HttpProxyRules;
use rpc::web;

use crate::Error;
use crate::settings::secrets::Values;

/// Timeout for one S3 request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_RETRIES: usize = 3;

/// The Secret in `kube-system` with the `AWS_…` variables for `snapshot-dir`.
pub const SECRET: &str = "hactl-snapshot-s3";
/// The keys that [`SECRET`] may have. None makes a master read a file or send its own credentials.
const SECRET_KEYS: [&str; 8] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ALLOW_HTTP",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
];

pub(super) fn from_secret(secret: &Values) -> Result<AmazonS3Builder, Error> {
    let invalid = |reason: String| Error::Invalid(format!("the Secret kube-system/{SECRET} {reason}"));
    for key in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        if !secret.contains_key(key) {
            return Err(invalid(format!("has no {key}")));
        }
    }

    let mut settings = AmazonS3Builder::new();
    for (key, value) in secret {
        if !SECRET_KEYS.contains(&key.as_str()) {
            return Err(invalid(format!("has the key {key}, which is none of {}", SECRET_KEYS.join(", "))));
        }
        // object_store panics on a value that does not fit into a URL or a header.
        let is_url = url::Url::parse(value).is_ok_and(|url| url.has_host()) && value.parse::<http::Uri>().is_ok();
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) || (key == "AWS_ENDPOINT_URL" && !is_url) {
            return Err(invalid(format!("has an invalid {key}")));
        }
        let key = key.to_ascii_lowercase().parse::<AmazonS3ConfigKey>().map_err(|error| invalid(error.to_string()))?;
        settings = settings.with_config(key, value);
    }
    Ok(settings)
}

/// Creates a client for an S3 bucket from the values of [`SECRET`], or else from the environment. Blocks briefly.
///
/// # Errors
/// Fails if those settings are invalid.
pub fn bucket(name: &str, secret: Option<&Values>) -> Result<AmazonS3, Error> {
    let environment = CloudEnvironmentVariables::load();
    let connector = S3HttpConnector { proxies: HttpProxyRules::from_env(), ca_bundle: environment.aws_ca_bundle() };
    if let Some(secret) = secret {
        return build_bucket(from_secret(secret)?, name, connector);
    }

    // `from_env` also reads object_store's own variables, such as those for server-side encryption.
    let mut settings = AmazonS3Builder::from_env();
    if let Some(region) = environment.aws_region() {
        settings = settings.with_region(region);
    }
    if let Some(endpoint) = environment.aws_endpoint("S3") {
        settings = settings.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    #[cfg(feature = "aws")]
    if environment.first(&["AWS_ACCESS_KEY_ID", "AWS_METADATA_ENDPOINT", "AWS_IMDSV1_FALLBACK"]).is_none() {
        let region = environment.aws_region().unwrap_or("us-east-1");
        let cache = cloud::AwsCredentialCache::new(region, environment.aws_ca_bundle());
        settings = settings.with_credentials(std::sync::Arc::new(SdkCredentials(cache)));
    }
    build_bucket(settings, name, connector)
}

/// Adapts the SDK's credential chain, which unlike object_store's own knows profiles, SSO and `AWS_EC2_METADATA_*`.
#[cfg(feature = "aws")]
#[derive(Debug)]
struct SdkCredentials(cloud::AwsCredentialCache);

#[cfg(feature = "aws")]
#[async_trait::async_trait]
impl object_store::CredentialProvider for SdkCredentials {
    type Credential = object_store::aws::AwsCredential;

    async fn get_credential(&self) -> object_store::Result<std::sync::Arc<Self::Credential>> {
        let failed = |problem: control::cloud_resources::model::CloudError| object_store::Error::Generic {
            store: "S3",
            source: problem.to_string().into(),
        };
        let found = self.0.get().await.map_err(failed)?;
        Ok(std::sync::Arc::new(object_store::aws::AwsCredential {
            key_id: found.access_key_id().to_owned(),
            secret_key: found.secret_access_key().to_owned(),
            token: found.session_token().map(str::to_owned),
        }))
    }
}

pub(super) fn build_bucket(
    settings: AmazonS3Builder,
    name: &str,
    connector: S3HttpConnector,
) -> Result<AmazonS3, Error> {
    let retry =
        RetryConfig { backoff: BackoffConfig::default(), max_retries: MAX_RETRIES, retry_timeout: RETRY_TIMEOUT };
    settings
        .with_bucket_name(name)
        .with_retry(retry)
        // Not every S3-compatible store supports bulk deletion.
        .with_disable_bulk_delete(true)
        .with_http_connector(connector)
        .build()
        .map_err(|error| Error::Invalid(format!("s3://{name}: {error}")))
}

/// Creates the HTTP client for S3. The default uses no proxy and the machine's root certificates.
#[derive(Debug, Default)]
pub(super) struct S3HttpConnector {
    /// The HTTP proxy settings for S3 requests.
    pub proxies: HttpProxyRules,
    /// Path of a PEM file with CA certificates to trust for S3 requests.
    pub ca_bundle: Option<PathBuf>,
}

impl HttpConnector for S3HttpConnector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = web::Client::new(web::Config {
            trust: self.ca_bundle.clone().map_or(web::Trust::System, web::Trust::File),
            proxies: self.proxies.clone(),
            ..web::Config::new(REQUEST_TIMEOUT)
        });
        Ok(HttpClient::new(S3HttpService(client)))
    }
}

#[derive(Debug)]
struct S3HttpService(web::Client);

#[async_trait::async_trait]
impl HttpService for S3HttpService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = request.map(|body| body.map_err(std::io::Error::other).boxed());
        let response = self.0.send(request).await.map_err(|error| {
            let kind = match error {
                web::Error::Invalid(_) => HttpErrorKind::Unknown,
                web::Error::Connect { .. } => HttpErrorKind::Connect,
                web::Error::Interrupted(_) => HttpErrorKind::Request,
                web::Error::Timeout(_) => HttpErrorKind::Timeout,
            };
            HttpError::new(kind, error)
        })?;
        Ok(response
            .map(|body| HttpResponseBody::new(body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error)))))
    }
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStore;
    use tokio::io::{AsyncBufReadExt, BufReader};

    use super::*;

    #[tokio::test]
    async fn plain_requests_are_forwarded_by_the_proxy_with_its_credentials() {
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let url = format!("me:secret@{}", proxy.local_addr().expect("address"));
        let proxies = HttpProxyRules::from_variables(|name| (name == "http_proxy").then(|| url.clone()));
        let settings = AmazonS3Builder::new().with_endpoint("http://s3.invalid").with_skip_signature(true);
        let store = build_bucket(settings, "vault", S3HttpConnector { proxies, ca_bundle: None }).expect("a bucket");
        let request_head = async {
            let mut lines = BufReader::new(proxy.accept().await.expect("accept").0).lines();
            let mut head = String::new();
            while let Some(line) = lines.next_line().await.expect("read").filter(|line| !line.is_empty()) {
                head += &line;
            }
            head
        };
        let head = tokio::select! {
            head = request_head => head,
            listed = store.list_with_delimiter(None) => panic!("the proxy was not asked: {listed:?}"),
        };
        assert!(head.starts_with("GET http://s3.invalid/vault?") && head.contains("Basic bWU6c2VjcmV0"), "{head}");
    }
}
