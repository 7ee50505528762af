//! The `quotas` workload: several clients create and delete ConfigMaps through any master's API server. The namespace's
//! ResourceQuota allows fewer than they request, and is itself changed occasionally.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use crate::SeededRng;
use crate::sim::cluster::SimCluster;

const CLIENTS: usize = 3;
const MAPS: u64 = 8;
const MAX_QUOTA: u64 = 4;
const THINK_MS: u64 = 3000;
/// One in this many requests changes the quota.
const QUOTA_ONE_IN: u64 = 8;
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const QUOTAS_PATH: &str = "/api/v1/namespaces/default/resourcequotas";

/// Runs the quota clients until the workloads are stopped. Does nothing in a cluster without nodes.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    if cluster.nodes.ids().is_empty() {
        return;
    }
    let clients = (0..CLIENTS).map(|_| client(cluster.clone(), random.fork()));
    futures::future::join_all(clients.collect::<Vec<_>>()).await;
}

async fn client(cluster: Arc<SimCluster>, mut random: SeededRng) {
    while !cluster.stop_workloads.is_cancelled() {
        let (method, path, body) = step(&mut random);
        let processes = cluster.processes();
        if let Some((id, process)) = random.pick(&processes) {
            let response = tokio::select! {
                biased;
                () = process.shutdown.cancelled() => None,
                response = process.control_plane.request(method.clone(), &path, body.as_ref()) => Some(response.0),
            };
            cluster.trace.log(format_args!("{method} {path} at m{id}: {response:?}"));
        }
        cluster.think(random.between(0, THINK_MS)).await;
    }
}

fn step(random: &mut SeededRng) -> (Method, String, Option<Value>) {
    let one = format!("m{}", random.between(1, MAPS + 1));
    let quota =
        |limit: u64| json!({ "metadata": { "name": "few" }, "spec": { "hard": { "configmaps": limit.to_string() } } });
    match random.between(0, QUOTA_ONE_IN) {
        0 if random.between(0, 2) == 0 => (Method::POST, QUOTAS_PATH.to_owned(), Some(quota(MAX_QUOTA))),
        0 => (Method::PATCH, format!("{QUOTAS_PATH}/few"), Some(quota(random.between(1, MAX_QUOTA + 1)))),
        1 | 2 => (Method::DELETE, format!("{CONFIG_MAPS_PATH}/{one}"), None),
        _ => (
            Method::POST,
            CONFIG_MAPS_PATH.to_owned(),
            Some(json!({ "metadata": { "name": one }, "data": { "k": "v" } })),
        ),
    }
}
