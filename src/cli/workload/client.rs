//! The namespace flags and the JSON requests that all workload commands share.

use anyhow::{Context, Result};
use http::Request;
use serde_json::Value;

use super::retry::with_retries;
use crate::cli::client::credentials::{self, KubeconfigFlags};
use crate::cli::client::{admin, api};
use crate::cli::output::{print_warning, printable};

/// Flags that select the cluster and the namespace for a workload command.
#[derive(Debug, clap::Args)]
pub struct ConfigFlags {
    /// The namespace [default: the context's, else `default`]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    #[command(flatten)]
    pub access: KubeconfigFlags,
}

impl ConfigFlags {
    /// Creates an API client for the selected cluster. Without `--context`, it avoids a master that cannot serve.
    pub async fn client(&self) -> Result<kube::Client> {
        let mut config = self.access.config().await?;
        if self.access.context.is_none()
            && config.proxy_url.is_none()
            && let Some(address) = admin::substitute_master(&self.access).await
        {
            config.cluster_url = format!("https://{address}").parse()?;
            config.tls_server_name = Some(rpc::tls::API_NAME.to_owned());
        }

        // Retries are done by `with_retries`, which also shows progress.
        config.default_retry = false;
        api::client(config)
    }

    /// Returns the selected namespace, or else that of the context.
    pub fn namespace<'a>(&'a self, client: &'a kube::Client) -> &'a str {
        self.namespace.as_deref().unwrap_or_else(|| client.default_namespace())
    }
}

/// Builds a request. `content` is the media type and the body.
pub fn request(method: &str, path: &str, accept: &str, content: Option<(&str, Vec<u8>)>) -> Result<Request<Vec<u8>>> {
    let mut builder = Request::builder().method(method).uri(path).header(http::header::ACCEPT, accept);
    let body = match content {
        Some((kind, body)) => {
            builder = builder.header(http::header::CONTENT_TYPE, kind);
            body
        }
        None => Vec::new(),
    };
    builder.body(body).with_context(|| format!("cannot build a request for {path}"))
}

/// Gets `path` as JSON, with retries.
pub async fn read(client: &kube::Client, path: &str) -> Result<Value> {
    json(client, request("GET", path, "application/json", None)?).await
}

/// Sends an object or a patch with the given media type, and returns the response.
pub async fn send(client: &kube::Client, method: &str, path: &str, media: &str, body: &Value) -> Result<Value> {
    let content = Some((media, serde_json::to_vec(body)?));
    json(client, request(method, path, "application/json", content)?).await
}

/// Percent-encodes a value for use in a URL query.
pub fn percent_encode(text: &str) -> String {
    let byte = |byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(byte).collect()
}

/// Formats labels as a `key=value,key=value` label selector.
pub fn label_selector(labels: &serde_json::Map<String, Value>) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
    pairs.collect::<Vec<_>>().join(",")
}

/// Sends a request with retries, and returns the JSON response.
pub async fn json(client: &kube::Client, request: Request<Vec<u8>>) -> Result<Value> {
    try_request(client, request).await?.map_err(user_error)
}

/// Like [`try_request`], and prints the warnings of the response.
pub async fn try_with_warnings(client: &kube::Client, request: Request<Vec<u8>>) -> Result<Result<Value, kube::Error>> {
    with_retries(async || send_and_warn(client, request.clone()).await).await
}

async fn send_and_warn(client: &kube::Client, request: Request<Vec<u8>>) -> Result<Value, kube::Error> {
    let (head, body) = client.send(request.map(kube::client::Body::from)).await?.into_parts();
    let body = body.collect_bytes().await?;
    if !head.status.is_success() {
        // A proxy may respond with plain text.
        let status = serde_json::from_slice::<kube::core::Status>(&body)
            .unwrap_or_else(|_| kube::core::Status::failure(&String::from_utf8_lossy(&body), ""));
        return Err(kube::Error::Api(status.with_code(head.status.as_u16()).boxed()));
    }

    for header in head.headers.get_all(http::header::WARNING) {
        let text = String::from_utf8_lossy(header.as_bytes());
        let unquoted = text.strip_prefix("299 - ").and_then(|quoted| serde_json::from_str::<String>(quoted).ok());
        print_warning(printable(&unquoted.unwrap_or_else(|| text.into_owned())));
    }
    serde_json::from_slice(&body).map_err(kube::Error::SerdeError)
}

/// Sends a request with retries. The outer error is a timeout; the inner result is the server's response or the
/// client's error.
pub async fn try_request(client: &kube::Client, request: Request<Vec<u8>>) -> Result<Result<Value, kube::Error>> {
    with_retries(async || client.request::<Value>(request.clone()).await).await
}

/// Converts a kube error into a user-facing one: the server's message if it responded, or a hint about the connection
/// if it did not.
pub fn user_error(error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) => anyhow::anyhow!("{}", status.message),
        kube::Error::HyperError(_) | kube::Error::Service(_) => {
            let error = anyhow::Error::new(error);
            let default_hint = "no master responds; check `hactl cluster status` or `hactl local status`";
            let remedy = credentials::wrong_cluster_hint(&format!("{error:#}")).unwrap_or(default_hint);
            error.context(remedy)
        }
        other => anyhow::Error::new(other),
    }
}

/// Returns whether the error is an API response with this HTTP status code.
pub fn is_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}
