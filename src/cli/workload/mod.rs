//! The kubectl-like commands, for users without kubectl. They use the regular Kubernetes API and kubectl's terms.
//!
//! These commands have no built-in knowledge that the server can provide: resource names come from discovery, and table
//! columns from the server's Table responses.

pub(crate) mod apply;
mod autoscale;
mod create;
mod delete;
mod discovery;
mod dry_run;
mod expose;
pub(crate) mod inspect;
mod manifests;
mod retry;
mod rollout;
mod scale;
mod set;
pub(crate) mod streams;

pub use apply::ApplyArgs;
pub use autoscale::AutoscaleArgs;
pub use create::CreateCommand;
pub use delete::DeleteArgs;
pub use expose::ExposeArgs;
pub use inspect::describe::DescribeArgs;
pub use inspect::events::EventsArgs;
pub use inspect::get::GetArgs;
pub use inspect::top::TopCommand;
pub use inspect::why::WhyArgs;
pub use rollout::RolloutCommand;
pub use scale::ScaleArgs;
pub use set::SetCommand;
pub use streams::exec::{AttachArgs, ExecArgs};
pub use streams::logs::LogsArgs;
pub use streams::port_forward::PortForwardArgs;

use std::io::Write;

use anyhow::{Context, Result};
use http::Request;
use serde_json::Value;

use super::credentials::{self, KubeconfigFlags};
use manifests::ManifestFlags;
use retry::with_retries;

/// Flags that select the cluster and the namespace for a workload command.
#[derive(Debug, clap::Args)]
pub struct NamespaceFlags {
    /// The namespace [default: the context's, else `default`]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    #[command(flatten)]
    pub access: KubeconfigFlags,
}

impl NamespaceFlags {
    async fn client(&self) -> Result<kube::Client> {
        let mut config = self.access.config().await?;
        // Retries are done by `with_retries`, which also shows progress.
        config.default_retry = false;
        credentials::client(config)
    }

    fn namespace<'a>(&'a self, client: &'a kube::Client) -> &'a str {
        self.namespace.as_deref().unwrap_or_else(|| client.default_namespace())
    }
}

fn request(method: &str, path: &str, accept: &str, content: Option<(&str, Vec<u8>)>) -> Result<Request<Vec<u8>>> {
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

async fn read(client: &kube::Client, path: &str) -> Result<Value> {
    json(client, request("GET", path, "application/json", None)?).await
}

/// Sends an object or a patch with the given media type, and returns the response.
async fn send(client: &kube::Client, method: &str, path: &str, media: &str, body: &Value) -> Result<Value> {
    let content = Some((media, serde_json::to_vec(body)?));
    json(client, request(method, path, "application/json", content)?).await
}

/// Percent-encodes a value for use in a URL query.
fn percent_encode(text: &str) -> String {
    let byte = |byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(byte).collect()
}

/// Formats labels as a `key=value,key=value` label selector.
fn label_selector(labels: &serde_json::Map<String, Value>) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
    pairs.collect::<Vec<_>>().join(",")
}

/// Writes bytes to stdout. A closed pipe, as in `… | head`, is not an error.
///
/// # Errors
/// Fails if the write fails for another reason.
pub fn print_all(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

async fn json(client: &kube::Client, request: Request<Vec<u8>>) -> Result<Value> {
    try_request(client, request).await?.map_err(user_error)
}

/// Sends a request with retries. The outer error is a timeout; the inner result is the server's response or the
/// client's error.
async fn try_request(client: &kube::Client, request: Request<Vec<u8>>) -> Result<Result<Value, kube::Error>> {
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
            let remedy = super::credentials::wrong_cluster_hint(&format!("{error:#}")).unwrap_or(default_hint);
            error.context(remedy)
        }
        other => anyhow::Error::new(other),
    }
}

/// Returns whether the error is an API response with this HTTP status code.
fn is_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}
