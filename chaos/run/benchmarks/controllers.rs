//! Measures how soon controllers resume after the leader is killed: the time from the new leader's first accepted write
//! to the first pod of a new Deployment.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use http::Method;
use serde_json::{Value, json};

use super::{
    AvailabilityBenchmarkContext, AvailabilityBenchmarkResult, POLL_INTERVAL, WRITE_RECOVERY_TIMEOUT,
    format_distribution,
};
use crate::run::clients::ApiClient;
use crate::run::history::Micros;
use crate::run::targets::ProcessSignal;

const MAX_RESUME_TIME_US: Micros = 1_000_000;
/// Maximum number of leader kills. Each creates one Deployment.
const MAX_LEADER_KILLS: usize = 30;

/// Kills the leader repeatedly and measures how soon the controllers act again.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    let mut times = Vec::new();
    for number in 0..bench.kills.min(MAX_LEADER_KILLS) {
        let leader = bench.wait_until_settled().await?;
        let context = &bench.session.context;
        let at = context.history.now();
        context.target.signal(&leader, ProcessSignal::Kill).await?;
        let acted = time_of_first_pod(bench, &leader, number).await;
        bench.session.context.target.start(&leader).await?;
        let acted = acted?;
        let first = bench.session.context.history.accepted_after(at).context("no write was accepted")?;
        times.push(acted.saturating_sub(first));
    }
    bench.wait_until_settled().await?;
    probe.stop_all("a writer").await?;
    let message = format!("after {} killed leaders: {}", times.len(), format_distribution(&mut times));
    Ok(AvailabilityBenchmarkResult {
        summary: message,
        passed: times.last().is_some_and(|longest| *longest <= MAX_RESUME_TIME_US),
    })
}

/// Creates a Deployment through a live master and returns the time at which its first pod appears.
async fn time_of_first_pod(bench: &AvailabilityBenchmarkContext, dead: &str, number: usize) -> Result<Micros> {
    let context = &bench.session.context;
    let master_client = context
        .master_clients
        .0
        .iter()
        .find(|master_client| master_client.master != dead)
        .context("one master is not enough")?;
    let name = format!("act-{number}");
    let base = format!("namespaces/{}", bench.session.namespace);
    request_with_retries(master_client, Method::POST, &format!("/apis/apps/v1/{base}/deployments"), &deployment(&name))
        .await?;
    let since = Instant::now();
    let pods = format!("/api/v1/{base}/pods?limit=1&labelSelector=app%3D{name}");
    loop {
        if let Ok(list) = master_client.get(&pods).await
            && list["items"].as_array().is_some_and(|items| !items.is_empty())
        {
            return Ok(context.history.now());
        }
        if since.elapsed() > WRITE_RECOVERY_TIMEOUT {
            bail!("no controller acts within {} s", WRITE_RECOVERY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats a request until it is accepted.
async fn request_with_retries(master_client: &ApiClient, method: Method, path: &str, object: &Value) -> Result<()> {
    let since = Instant::now();
    loop {
        match master_client.request(method.clone(), path, Some(object)).await {
            // A conflict means that the response to an earlier attempt was lost.
            Ok(_) | Err(crate::run::clients::ApiRequestError::Rejected(409, _)) => return Ok(()),
            Err(error) if since.elapsed() > WRITE_RECOVERY_TIMEOUT => return Err(error.into()),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

fn deployment(name: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": 1,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": { "containers": [{ "name": "sample", "image": "hactl.local/sample:1" }] },
            },
        },
    })
}
