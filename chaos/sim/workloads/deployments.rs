//! The `deployments` workload: Deployments are created, scaled, rolled out and deleted through any master's API server.
//! One of them has a single at-most-once pod.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use crate::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::nodes::{AT_MOST_ONCE_CONTAINER, IMAGES};

const DEPLOYMENTS: u64 = 3;
const MAX_REPLICAS: u64 = 5;
const THINK_MS: u64 = 1500;
const COLLECTION_PATH: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Changes random Deployments until the workloads are stopped. Does nothing in a cluster without nodes.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    while !cluster.stop_workloads.is_cancelled() && !cluster.nodes.ids().is_empty() {
        let number = random.between(0, DEPLOYMENTS + 1);
        let name = if number == 0 { AT_MOST_ONCE_CONTAINER.to_owned() } else { format!("d{number}") };
        let one = format!("{COLLECTION_PATH}/{name}");
        let replicas = random.between(0, MAX_REPLICAS + 1);
        let image = random.pick(&IMAGES).copied().unwrap_or_default();
        let (method, path, body) = match random.between(0, 10) {
            0..7 if name == AT_MOST_ONCE_CONTAINER => {
                (Method::POST, COLLECTION_PATH, Some(at_most_once_deployment(image, replicas)))
            }
            _ if name == AT_MOST_ONCE_CONTAINER => {
                (Method::PATCH, one.as_str(), Some(at_most_once_deployment(image, replicas)))
            }
            0..4 => (Method::POST, COLLECTION_PATH, Some(deployment(&name, replicas, image))),
            4..7 => (Method::PATCH, one.as_str(), Some(json!({"spec": {"replicas": replicas}}))),
            7..9 => (Method::PATCH, one.as_str(), Some(image_patch(image))),
            _ => (Method::DELETE, one.as_str(), None),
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

/// Returns the at-most-once Deployment. Its pod is evicted from an unreachable node at once and its fencing lease
/// outlasts the node's grace period, so only fencing prevents two instances.
fn at_most_once_deployment(image: &str, longer_s: u64) -> Value {
    let mut once = deployment(AT_MOST_ONCE_CONTAINER, 1, image);
    let template = &mut once["spec"]["template"];
    let seconds = (5 + 2 * longer_s).to_string();
    template["metadata"]["annotations"] = json!({"hactl.io/at-most-once": "true", "hactl.io/grant-seconds": seconds});
    template["spec"]["containers"][0]["name"] = json!(AT_MOST_ONCE_CONTAINER);
    template["spec"]["tolerations"] = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}]);
    once
}

fn image_patch(image: &str) -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}})
}

fn deployment(name: &str, replicas: u64, image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "c", "image": image}]},
            },
        },
    })
}
