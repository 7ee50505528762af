//! The `services` workload: clients create and delete Services through any master's API server, competing for the same
//! addresses and ports.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use crate::SeededRng;
use crate::sim::cluster::SimCluster;

const CLIENTS: usize = 2;
const SERVICES: u64 = 6;
/// Number of distinct ClusterIPs and node ports that clients request. It is small, so that they often conflict.
const PORTS: u64 = 4;
const FIRST_NODE_PORT: u64 = 30_000;
const THINK_MS: u64 = 4000;
const COLLECTION_PATH: &str = "/api/v1/namespaces/default/services";

/// Runs the Service clients until the workloads are stopped. Does nothing in a cluster without nodes.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    if cluster.nodes.ids().is_empty() {
        return;
    }
    let clients = (0..CLIENTS).map(|_| client(cluster.clone(), random.fork()));
    futures::future::join_all(clients.collect::<Vec<_>>()).await;
}

async fn client(cluster: Arc<SimCluster>, mut random: SeededRng) {
    while !cluster.stop_workloads.is_cancelled() {
        let name = format!("s{}", random.between(1, SERVICES + 1));
        let one = format!("{COLLECTION_PATH}/{name}");
        let (method, path, body) = match random.between(0, 3) {
            0 => (Method::DELETE, one.as_str(), None),
            _ => (Method::POST, COLLECTION_PATH, Some(service(&name, &mut random))),
        };
        let processes = cluster.processes();
        if let Some((id, process)) = random.pick(&processes) {
            let response = tokio::select! {
                biased;
                () = process.shutdown.cancelled() => None,
                response = process.control_plane.request(method.clone(), path, body.as_ref()) => Some(response.0),
            };
            cluster.trace.log(format_args!("{method} {name} at m{id}: {response:?}"));
        }
        cluster.think(random.between(0, THINK_MS)).await;
    }
}

fn service(name: &str, random: &mut SeededRng) -> Value {
    let mut spec = json!({ "selector": { "app": name }, "ports": [{ "port": 80 }] });
    match random.between(0, 4) {
        0 => spec["clusterIP"] = format!("10.96.7.{}", random.between(1, PORTS + 1)).into(),
        1 => spec["type"] = "NodePort".into(),
        2 => {
            spec["type"] = "NodePort".into();
            spec["ports"][0]["nodePort"] = (FIRST_NODE_PORT + random.between(0, PORTS)).into();
        }
        _ => {}
    }
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "default" }, "spec": spec })
}
