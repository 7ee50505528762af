//! Waits, at the end of `init` and `join`, until this machine's Node is Ready, and prints the problems that it reports.
//!
//! The Node is read with the node's own certificate, because a machine that is only a node has no kubeconfig.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use control::object::json;
use daemon::installation::{Installation, InstalledNodeConfig};
use http_body_util::BodyExt;
use rpc::client::FailoverClient;
use rpc::pki;
use serde_json::Value;
use tower::ServiceExt;

use crate::cli::output::{ProgressLine, print_error, print_warning};

/// Timeout for a node that has not reported its status yet, which can take long on a slow machine.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a node that keeps reporting the same reason for not being Ready.
const SAME_REASON_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node that has joined is watched for the results of its first network checks.
pub const PROBLEM_WATCH: Duration = Duration::from_secs(15);

/// Waits until the installation's node, if it has one, is Ready. Then monitors it for the duration `watch` and prints
/// its problems.
///
/// With `is_server`, this process runs the node. It then prints the error instead of returning it, so that the node
/// stays up and becomes Ready once the cause is fixed.
///
/// # Errors
/// Fails with the Node's reported reason if it does not become Ready in time.
pub async fn wait(data_dir: &Path, installation: &Installation, is_server: bool, watch: Duration) -> Result<()> {
    let Some(role) = &installation.node else { return Ok(()) };
    let result = async {
        let reader = NodeReader::new(data_dir, role)?;
        let node = wait_until_ready(&reader).await?;
        // A server process logs its problems itself.
        let problems = watch_problems(&reader, &node, if is_server { Duration::ZERO } else { watch }).await;
        let verdict = if problems.is_empty() { "is Ready" } else { "is Ready, but reports problems" };
        println!("node {} of cluster {} {verdict}", role.name, installation.cluster_id);
        problems.iter().for_each(print_warning);
        anyhow::Ok(())
    };
    match result.await {
        Err(error) if is_server => print_error(&error),
        result => result?,
    }
    Ok(())
}

async fn wait_until_ready(reader: &NodeReader) -> Result<Value> {
    let mut progress = ProgressLine::start("waiting until the node is Ready");
    let started = Instant::now();
    let mut last = String::new();
    let mut unchanged_since = Instant::now();
    loop {
        let (reason, is_reported) = match reader.get().await {
            Ok(node) if objects::kinds::node_ready_status(&node) == "True" => {
                progress.done("done");
                return Ok(node);
            }
            Ok(node) => (not_ready_reason(&node), json::condition_status(&node, "Ready") == "False"),
            Err(error) => (format!("{error:#}"), false),
        };
        if reason != last {
            (last, unchanged_since) = (reason, Instant::now());
        }
        if started.elapsed() > READY_TIMEOUT || is_reported && unchanged_since.elapsed() > SAME_REASON_TIMEOUT {
            bail!(
                "node {} is registered but not Ready after {} s: {last}. hactl keeps running, and the node becomes \
                 Ready once that is fixed (see `journalctl -u hactl`); `hactl cluster leave` removes it",
                reader.name,
                started.elapsed().as_secs()
            );
        }
        // The whole message would not fit on the line.
        progress.update(last.split(':').next().unwrap_or_default());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the problems that the node has after `duration`.
async fn watch_problems(reader: &NodeReader, node: &Value, duration: Duration) -> BTreeSet<String> {
    let mut found = problems(node);
    if duration.is_zero() {
        return found;
    }
    let mut progress = ProgressLine::start(format!("waiting {} s for the node's network checks", duration.as_secs()));
    let started = Instant::now();
    while started.elapsed() < duration {
        tokio::time::sleep(POLL_INTERVAL).await;
        match reader.get().await {
            Ok(node) => {
                found = problems(&node);
                progress.update("");
            }
            Err(_) => progress.update("the masters do not respond"),
        }
    }
    progress.done("done");
    found
}

fn not_ready_reason(node: &Value) -> String {
    let ready = json::condition(node, "Ready")
        .map(|ready| format!("{}: {}", json::text(ready, "reason"), json::text(ready, "message")));
    Vec::from_iter(ready.into_iter().chain(problems(node))).join("; ")
}

/// Returns the Node's `*Problem` and `*Pressure` conditions that are True, with their messages.
fn problems(node: &Value) -> BTreeSet<String> {
    let is_fault = |kind: &str| kind.ends_with("Problem") || kind.ends_with("Pressure");
    let conditions = json::items(node, "status.conditions").iter();
    conditions
        .filter(|condition| condition["status"] == "True" && is_fault(json::text(condition, "type")))
        .map(|condition| format!("{}: {}", json::text(condition, "type"), json::text(condition, "message")))
        .collect()
}

/// Reads this machine's Node from any master.
struct NodeReader {
    masters: FailoverClient,
    name: String,
}

impl NodeReader {
    fn new(data_dir: &Path, role: &InstalledNodeConfig) -> Result<Self> {
        let dir = pki::PkiDir::new(data_dir);
        let certificate = rpc::tls::ReloadableCertificate::new(&dir.credential(pki::files::NODE)?, "node")?;
        let tls = rpc::tls::api_client(&dir.bundles()?.client, Some(&certificate))?;
        Ok(Self { masters: FailoverClient::new(role.masters.clone(), tls), name: role.name.clone() })
    }

    async fn get(&self) -> Result<Value> {
        let get = async {
            let (_, channel) = self.masters.connect().await?;
            let request = http::Request::get(format!("/api/v1/nodes/{}", self.name)).body(tonic::body::Body::empty())?;
            let (head, body) = channel.oneshot(request).await?.into_parts();
            let object: Value = serde_json::from_slice(&body.collect().await?.to_bytes())?;
            ensure!(
                head.status.is_success(),
                "the master responds {}: {}",
                head.status,
                json::text(&object, "message")
            );
            anyhow::Ok(object)
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, get)
            .await
            .context("the master does not respond")
            .and_then(|result| result);
        result.inspect_err(|_| self.masters.fail_over())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_includes_the_raised_problems() {
        let node = serde_json::json!({"status": {"conditions": [
            {"type": "Ready", "status": "False", "reason": "NetworkNotReady", "message": "no bridge"},
            {"type": "PodNetworkProblem", "status": "True", "message": "open UDP port 8472"},
            {"type": "ClockProblem", "status": "False", "message": "fine"},
        ]}});
        assert_eq!(not_ready_reason(&node), "NetworkNotReady: no bridge; PodNetworkProblem: open UDP port 8472");
    }
}
