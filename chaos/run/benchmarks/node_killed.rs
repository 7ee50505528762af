//! Kills a node with its pods, and optionally the leader too. Measures the time until replacement pods are ready on
//! other nodes.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use http::Method;
use serde_json::{Value, json};

use super::{
    AvailabilityBenchmarkContext, AvailabilityBenchmarkResult, POLL_INTERVAL, RECOVERY_TIMEOUT, format_distribution,
};
use crate::run::history::Micros;
use crate::run::report::format_micros;
use crate::run::targets::ProcessSignal;

const REPLICAS: usize = 4;
/// Maximum number of rounds. Each takes about a minute.
const MAX_ROUNDS: usize = 5;

/// Kills a node repeatedly and checks that its pods are replaced within `objective`.
pub async fn measure(
    bench: &mut AvailabilityBenchmarkContext,
    leader_too: bool,
    objective: Duration,
) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    deploy(bench).await?;
    let mut times = Vec::new();
    let mut gaps = Vec::new();
    for round in 0..bench.kills.min(MAX_ROUNDS) {
        // Spread the pods over all nodes again before each round.
        let nodes: Vec<String> = bench.session.context.target.nodes().into_iter().map(|node| node.name).collect();
        for node in &nodes {
            nodes_ready(bench, node).await?;
        }
        redeploy(bench, round).await?;
        ready_without(bench, None, Some(round)).await?;
        let leader = bench.wait_until_settled().await?;
        let victim = &nodes[round % nodes.len()];
        let context = &bench.session.context;
        let at = context.history.now();
        if leader_too {
            context.target.signal(&leader, ProcessSignal::Kill).await?;
        }
        context.target.kill_node(victim).await?;
        if leader_too {
            gaps.push(bench.write_gap(at).await?);
        }
        let ready = ready_without(bench, Some(victim), Some(round)).await;
        if leader_too {
            bench.session.context.target.start(&leader).await?;
        }
        bench.session.context.target.start(victim).await?;
        times.push(ready?.saturating_sub(at));
        eprintln!("{victim} died: pods elsewhere after {}", format_micros(times.last().copied().unwrap_or_default()));
    }
    probe.stop_all("a writer").await?;
    let mut message = format!("pods ready elsewhere: {}", format_distribution(&mut times));
    if leader_too {
        message = format!("{message}; gap in writes: {}", format_distribution(&mut gaps));
    }
    let objective = Micros::try_from(objective.as_micros()).unwrap_or(Micros::MAX);
    let good = times.last().is_some_and(|longest| *longest <= objective) && gaps.iter().all(|gap| *gap <= 1_500_000);
    Ok(AvailabilityBenchmarkResult { summary: message, passed: good })
}

/// Creates the Deployment and waits until its pods are ready. Used by other benchmarks.
pub async fn deploy_and_wait(bench: &AvailabilityBenchmarkContext) -> Result<()> {
    deploy(bench).await?;
    ready_without(bench, None, None).await.map(drop)
}

fn base(bench: &AvailabilityBenchmarkContext) -> String {
    format!("namespaces/{}", bench.session.namespace)
}

async fn deploy(bench: &AvailabilityBenchmarkContext) -> Result<()> {
    let object = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
        "spec": {
            "replicas": REPLICAS,
            "selector": { "matchLabels": { "app": "web" } },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "sample", "image": "hactl.local/sample:1",
                        "resources": { "requests": { "cpu": "5m", "memory": "8Mi" } },
                    }],
                },
            },
        },
    });
    let path = format!("/apis/apps/v1/{}/deployments", base(bench));
    bench.session.context.master_clients.0[0].request(Method::POST, &path, Some(&object)).await?;
    Ok(())
}

/// Rolls out new pods, so that they spread over all nodes.
async fn redeploy(bench: &AvailabilityBenchmarkContext, round: usize) -> Result<()> {
    let path = format!("/apis/apps/v1/{}/deployments/web", base(bench));
    let patch = json!([{ "op": "add", "path": "/spec/template/metadata/annotations", "value": { "round": round.to_string() } }]);
    bench.session.context.master_clients.0[0].request(Method::PATCH, &path, Some(&patch)).await?;
    Ok(())
}

async fn nodes_ready(bench: &AvailabilityBenchmarkContext, node: &str) -> Result<()> {
    let since = Instant::now();
    loop {
        let found = bench.session.context.master_clients.0[0].get(&format!("/api/v1/nodes/{node}")).await;
        if found.is_ok_and(|node| condition(&node, "Ready")) {
            return Ok(());
        }
        if since.elapsed() > RECOVERY_TIMEOUT {
            bail!("{node} is not Ready");
        }
        tokio::time::sleep(POLL_INTERVAL * 20).await;
    }
}

fn condition(object: &Value, name: &str) -> bool {
    let all = object["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    all.iter().any(|one| one["type"] == name && one["status"] == "True")
}

/// Waits until the rollout of `round` is complete and all replicas are ready on nodes other than `dead`. Returns that
/// time.
async fn ready_without(
    bench: &AvailabilityBenchmarkContext,
    dead: Option<&str>,
    round: Option<usize>,
) -> Result<Micros> {
    let context = &bench.session.context;
    let since = Instant::now();
    let round = round.map(|round| round.to_string());
    let mut at = 0;
    loop {
        // A master may be down too, so an error switches to the next one.
        let master_client = &context.master_clients.0[at % context.master_clients.0.len()];
        match master_client.get(&format!("/api/v1/{}/pods", base(bench))).await {
            Ok(list) => {
                let items = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
                let here = |pod: &&Value| dead.is_none_or(|dead| pod["spec"]["nodeName"] != dead);
                let living = |pod: &&Value| pod["metadata"]["deletionTimestamp"].is_null() && condition(pod, "Ready");
                let of_round = |pod: &&Value| pod["metadata"]["annotations"]["round"].as_str() == round.as_deref();
                let ready = items.iter().filter(here).filter(living).filter(of_round).count();
                let rolled = dead.is_some() || items.len() == REPLICAS;
                if ready == REPLICAS && rolled {
                    return Ok(context.history.now());
                }
            }
            Err(_) => at += 1,
        }
        if since.elapsed() > RECOVERY_TIMEOUT {
            bail!("{REPLICAS} pods are not ready within {} s", RECOVERY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL * 4).await;
    }
}
