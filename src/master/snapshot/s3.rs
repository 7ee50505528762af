//! S3-compatible storage: `object_store` over our own HTTP client, so that no second TLS library and no second HTTP
//! client is built. Endpoint, region, credentials and proxy come from the same variables and files as for the AWS
//! command line, unless a Secret has such variables.
//!
//! **Invariant:** of an S3 error document only the code and the message are passed on. The rest can repeat the request,
//! with its session token.

use std::path::PathBuf;
use std::time::Duration;

use cloud::environment::CloudEnvironmentVariables;
use control::object::reserved;
use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::{
    ClientOptions, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{BackoffConfig, RetryConfig};
use rpc::http_proxy::HttpProxyRules;
use rpc::web;

use crate::Error;
use crate::settings::secrets::Values;

/// Timeout for one S3 request, in addition to the time that its body takes at [`MIN_BYTES_PER_SECOND`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest rate at which one request may be sent. An upload sends two at a time, so it needs 131 kbit/s.
pub(crate) const MIN_BYTES_PER_SECOND: u64 = 8 << 10;
/// AWS's variable that turns the checksums of uploads off, with the value `when_required`.
const CHECKSUMS: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_RETRIES: usize = 3;
/// Size after which the rest of an error response is not read.
const MAX_ERROR_BYTES: usize = 64 << 10;
/// Maximum length of a server's text in an error.
const MAX_MESSAGE_BYTES: usize = 400;

/// The Secret in `kube-system` with the `AWS_…` variables for `snapshot-dir`.
const SECRET: &str = reserved::SNAPSHOT_S3.name();
/// The keys that [`SECRET`] may have. None makes a master read a file or send its own credentials.
const SECRET_KEYS: [&str; 9] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ALLOW_HTTP",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
    CHECKSUMS,
];

pub(super) fn from_secret(secret: &Values) -> Result<AmazonS3Builder, Error> {
    let invalid = |reason: String| Error::Invalid(format!("the Secret kube-system/{SECRET} {reason}"));
    for key in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        if !secret.contains_key(key) {
            return Err(invalid(format!("has no {key}")));
        }
    }

    let mut settings = new_settings(secret.get(CHECKSUMS).map(String::as_str));
    for (key, value) in secret.iter().filter(|(key, _)| *key != CHECKSUMS) {
        if !SECRET_KEYS.contains(&key.as_str()) {
            return Err(invalid(format!("has the key {key}, which is none of {}", SECRET_KEYS.join(", "))));
        }
        check_value(key, value).map_err(|rule| invalid(format!("has an invalid {key}: {rule}")))?;
        let key = key.to_ascii_lowercase().parse::<AmazonS3ConfigKey>().map_err(|error| invalid(error.to_string()))?;
        settings = settings.with_config(key, value);
    }
    Ok(settings)
}

/// Returns the settings of a client whose uploads carry checksums, without which a bucket with object lock rejects
/// them. `checksums` is the value of [`CHECKSUMS`], for servers that do not know them.
fn new_settings(checksums: Option<&str>) -> AmazonS3Builder {
    if checksums.is_some_and(|when| when.eq_ignore_ascii_case("when_required")) {
        return AmazonS3Builder::new();
    }
    AmazonS3Builder::new().with_checksum_algorithm(Checksum::SHA256)
}

/// Checks that the value of a variable fits into a URL or a header, because object_store panics otherwise. Returns the
/// rule that it breaks.
fn check_value(key: &str, value: &str) -> Result<(), &'static str> {
    if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("it must have only ASCII characters, and no spaces or line breaks");
    }
    let is_url = url::Url::parse(value).is_ok_and(|url| url.has_host()) && value.parse::<http::Uri>().is_ok();
    if key == "AWS_ENDPOINT_URL" && !is_url {
        return Err("it must be a URL such as https://s3.example.com");
    }
    Ok(())
}

fn check_environment(environment: &CloudEnvironmentVariables) -> Result<(), Error> {
    for key in SECRET_KEYS {
        let value = match key {
            "AWS_REGION" => environment.aws_region(),
            "AWS_ENDPOINT_URL" => environment.aws_endpoint("S3"),
            _ => environment.first(&[key]),
        };
        let Some(value) = value else { continue };
        check_value(key, value).map_err(|rule| Error::Invalid(format!("{key} is invalid: {rule}")))?;
    }
    Ok(())
}

/// The client for an S3 bucket, and the server to which it sends.
pub struct Bucket {
    /// The client.
    pub store: AmazonS3,
    /// The server's URL without credentials. Empty for Amazon S3.
    pub endpoint: String,
}

/// Creates a client for an S3 bucket from the values of its Secret, or else from the environment. Blocks briefly.
///
/// # Errors
/// Fails if those settings are invalid.
pub fn bucket(name: &str, secret: Option<&Values>) -> Result<Bucket, Error> {
    let environment = CloudEnvironmentVariables::load();
    let connector = S3HttpConnector { proxies: HttpProxyRules::from_env(), ca_bundle: environment.aws_ca_bundle() };
    let settings = match secret {
        Some(secret) => from_secret(secret)?,
        None => from_environment(&environment)?,
    };
    let endpoint = endpoint(&settings)?;
    Ok(Bucket { store: build_bucket(settings, name, connector)?, endpoint })
}

/// Returns the URL of the server that a client with these settings uses, or an empty text for Amazon S3.
fn endpoint(settings: &AmazonS3Builder) -> Result<String, Error> {
    let by_precedence = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let Some(text) = by_precedence.iter().find_map(|key| settings.get_config_value(key)) else {
        return Ok(String::new());
    };
    let url =
        url::Url::parse(&text).map_err(|error| Error::Invalid(format!("AWS_ENDPOINT_URL is invalid: {error}")))?;
    Ok(format!("{}{}", url.origin().ascii_serialization(), url.path().trim_end_matches('/')))
}

fn from_environment(environment: &CloudEnvironmentVariables) -> Result<AmazonS3Builder, Error> {
    check_environment(environment)?;
    let mut settings = new_settings(environment.first(&[CHECKSUMS]));
    // These include object_store's own variables, such as those for server-side encryption. Its `from_env` would take
    // an empty variable for a value.
    for (name, _) in std::env::vars_os() {
        if let Some(name) = name.to_str()
            && name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>()
            && let Some(value) = environment.first(&[name])
        {
            settings = settings.with_config(key, value);
        }
    }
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
    Ok(settings)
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
        let sending_time = Duration::from_secs(request.body().content_length() as u64 / MIN_BYTES_PER_SECOND);
        let request = request.map(|body| body.map_err(std::io::Error::other).boxed());
        let response = self.0.upload(request, sending_time).await.map_err(|error| {
            let kind = match error {
                web::Error::Invalid(_) => HttpErrorKind::Unknown,
                web::Error::Connect { .. } => HttpErrorKind::Connect,
                web::Error::Interrupted(_) => HttpErrorKind::Request,
                web::Error::Timeout(_) => HttpErrorKind::Timeout,
            };
            HttpError::new(kind, error)
        })?;
        let interrupted = |error: std::io::Error| HttpError::new(HttpErrorKind::Interrupted, error);
        let (head, mut body) = response.into_parts();
        if head.status.is_success() {
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body.map_err(interrupted))));
        }

        let mut document = Vec::new();
        while document.len() < MAX_ERROR_BYTES
            && let Some(frame) = body.frame().await
        {
            if let Ok(data) = frame.map_err(interrupted)?.into_data() {
                document.extend_from_slice(&data);
            }
        }
        let Some(rejection) = Rejection::parse(&head.headers, &String::from_utf8_lossy(&document)) else {
            return Ok(HttpResponse::from_parts(head, document.into()));
        };
        // object_store retries these by their status.
        if head.status.is_server_error() || matches!(head.status.as_u16(), 408 | 429) {
            return Ok(HttpResponse::from_parts(head, rejection.to_string().into()));
        }
        Err(HttpError::new(HttpErrorKind::Unknown, rejection))
    }
}

/// An [S3 error response](https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html).
#[derive(Debug)]
struct Rejection {
    code: String,
    message: String,
    /// The bucket's region, if the server names it.
    region: Option<String>,
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.code, self.message)?;
        self.remedy().map_or(Ok(()), |remedy| write!(f, "; {remedy}"))
    }
}

impl std::error::Error for Rejection {}

impl Rejection {
    /// Returns `None` unless `document` is an S3 error document.
    fn parse(headers: &http::HeaderMap, document: &str) -> Option<Self> {
        let element = |name: &str| {
            let (_, rest) = document.split_once(&format!("<{name}>"))?;
            let (text, _) = rest.split_once('<')?;
            Some(problem::truncate(text.replace(char::is_control, " "), MAX_MESSAGE_BYTES))
        };
        let region = headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        Some(Self {
            code: element("Code")?,
            message: element("Message").unwrap_or_else(|| "no message".to_owned()),
            region: region.map(str::to_owned).or_else(|| element("Region")),
        })
    }

    fn remedy(&self) -> Option<String> {
        let remedy = match self.code.as_str() {
            "InvalidAccessKeyId" => "check AWS_ACCESS_KEY_ID, and that AWS_ENDPOINT_URL names the right provider",
            "SignatureDoesNotMatch" => "check AWS_SECRET_ACCESS_KEY",
            "ExpiredToken" | "InvalidToken" => "renew or remove AWS_SESSION_TOKEN",
            "AccessDenied" => "check the credentials, and their permissions for this bucket",
            "RequestTimeTooSkewed" => "correct this machine's clock",
            "NoSuchBucket" => "check the bucket's name and AWS_ENDPOINT_URL",
            "NoSuchKey" => "`hactl cluster snapshot list` shows the snapshots of a folder",
            "PermanentRedirect" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" => {
                return Some(format!("set AWS_REGION to {}", self.region.as_deref().unwrap_or("the bucket's region")));
            }
            _ => return None,
        };
        Some(remedy.to_owned())
    }
}

/// Describes a failed request by its cause and its remedy.
pub(super) fn request_error(error: object_store::Error) -> Error {
    let mut next: Option<&(dyn std::error::Error + 'static)> = Some(&error);
    while let Some(cause) = next {
        if let Some(rejection) = cause.downcast_ref::<Rejection>() {
            return Error::Rejected(format!("the server responds with {rejection}"));
        }
        if let Some(failure) = cause.downcast_ref::<web::Error>() {
            let remedy = "check AWS_ENDPOINT_URL, the network and, for a private certificate authority, AWS_CA_BUNDLE";
            return Error::Rejected(format!("{failure}; {remedy}"));
        }
        if let Some(failure) = cause.downcast_ref::<std::io::Error>() {
            return Error::Rejected(match failure.kind() {
                std::io::ErrorKind::TimedOut => format!("the server sent nothing for {} s", REQUEST_TIMEOUT.as_secs()),
                _ => base::error::chain(failure),
            });
        }
        next = cause.source();
    }
    Error::Rejected(problem::truncate(error.to_string(), MAX_MESSAGE_BYTES))
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStore;
    use tokio::io::{AsyncBufReadExt, BufReader};

    use super::*;

    #[test]
    fn a_variable_that_cannot_be_sent_is_named_but_not_shown() {
        for (key, value) in [
            ("AWS_ENDPOINT_URL", "hidden.example.com"),
            ("AWS_ENDPOINT_URL", "hidden:9000"),
            ("AWS_ACCESS_KEY_ID", "hidden\r"),
            ("AWS_SECRET_ACCESS_KEY", "hidden "),
            ("AWS_REGION", "hidden one"),
        ] {
            let environment = CloudEnvironmentVariables::from_variables([(key, value)]);
            let error = check_environment(&environment).expect_err(value).to_string();
            assert!(error.contains(key) && !error.contains("hidden"), "{error}");
        }
    }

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
