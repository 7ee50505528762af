//! The `statefulsets`, `daemonsets` and `jobs` workloads, which use any master's API server. They do nothing in a
//! cluster without nodes.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use crate::SeededRng;
use crate::controllers::{daemon_set, is_complete, job, stateful_set};
use crate::sim::cluster::SimCluster;
use crate::sim::nodes::{self, IMAGES};

/// The names of these workloads.
pub const NAMES: [&str; 3] = ["statefulsets", "daemonsets", "jobs"];

const THINK_MS: u64 = 8_000;
const MAX_REPLICAS: u64 = 3;
const MAX_COMPLETIONS: u64 = 4;
const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
const DAEMON_SETS: &str = "/apis/apps/v1/namespaces/default/daemonsets";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
/// The node label that keeps the DaemonSet's pod on a node while its value is `true`.
const NODE_LABEL: &str = "hactl.local/agent";

/// Creates, scales, rolls out and deletes an OrderedReady and a Parallel StatefulSet, and deletes their pods.
pub async fn stateful_sets(cluster: Arc<SimCluster>, random: SeededRng) {
    let mut client = SimControllerClient { cluster, random };
    let mut template = 1;
    while client.think().await {
        let is_parallel = client.random.between(0, 2) == 0;
        let name = if is_parallel { "parallel" } else { "ordered" };
        match client.random.between(0, 10) {
            0 => client.delete(STATEFUL_SETS, name).await,
            1..3 => {
                let pod = format!("{name}-{}", client.random.between(0, MAX_REPLICAS));
                client.delete("/api/v1/namespaces/default/pods", &pod).await;
            }
            drawn => {
                template += u64::from(drawn < 6);
                let replicas = client.random.between(0, MAX_REPLICAS + 1);
                let set = stateful_set(name, IMAGES[0], template, replicas, is_parallel);
                client.apply(STATEFUL_SETS, name, &set).await;
            }
        }
    }
}

/// Creates, rolls out and deletes a DaemonSet, and changes the nodes that it selects.
pub async fn daemon_sets(cluster: Arc<SimCluster>, random: SeededRng) {
    let mut client = SimControllerClient { cluster, random };
    let mut template = 0;
    while client.think().await {
        match client.random.between(0, 10) {
            0 => client.delete(DAEMON_SETS, "agent").await,
            1..6 => {
                template += 1;
                let mut set = daemon_set("agent", IMAGES[0], template);
                // In a merge patch, null removes the selector.
                let selector = (client.random.between(0, 2) == 0).then(|| json!({ NODE_LABEL: "true" }));
                set["spec"]["template"]["spec"]["nodeSelector"] = json!(selector);
                client.apply(DAEMON_SETS, "agent", &set).await;
            }
            _ => {
                let Some(id) = client.random.pick(&client.cluster.nodes.ids()).copied() else { return };
                let is_selected = client.random.between(0, 3) > 0;
                let patch = json!({ "metadata": { "labels": { NODE_LABEL: is_selected.to_string() } } });
                client.request(Method::PATCH, &format!("/api/v1/nodes/{}", nodes::name(id)), Some(&patch)).await;
            }
        }
    }
}

/// Runs one Job after another. A Job is deleted only when it is complete, so one that is stuck remains until the end.
pub async fn jobs(cluster: Arc<SimCluster>, random: SeededRng) {
    let mut client = SimControllerClient { cluster, random };
    let container = json!({ "name": "task", "image": IMAGES[0], "command": ["true"] });
    while client.think().await {
        let (_, current) = client.request(Method::GET, &format!("{JOBS}/task"), None).await;
        if is_complete(&current) {
            client.delete(JOBS, "task").await;
        }
        let completions = client.random.between(1, MAX_COMPLETIONS + 1);
        let is_indexed = client.random.between(0, 2);
        client.request(Method::POST, JOBS, Some(&job("task", &container, completions, is_indexed == 0))).await;
    }
}

struct SimControllerClient {
    cluster: Arc<SimCluster>,
    random: SeededRng,
}

impl SimControllerClient {
    /// Waits before the next request, and returns whether the workload goes on.
    async fn think(&mut self) -> bool {
        if self.cluster.nodes.ids().is_empty() {
            return false;
        }
        self.cluster.think(self.random.between(0, THINK_MS)).await;
        !self.cluster.stop_workloads.is_cancelled()
    }

    /// Sends a request to a random master. The status code is 0 if there is no response.
    async fn request(&mut self, method: Method, path: &str, body: Option<&Value>) -> (u16, Value) {
        let processes = self.cluster.processes();
        let Some((id, process)) = self.random.pick(&processes) else { return (0, Value::Null) };
        let (status, response) = tokio::select! {
            biased;
            () = process.shutdown.cancelled() => (0, Value::Null),
            response = process.control_plane.request(method.clone(), path, body) => response,
        };
        self.cluster.trace.log(format_args!("{method} {path} at m{id}: {status}"));
        if matches!(status, 400 | 422) {
            // Otherwise the checks would pass without any object to check.
            self.cluster.checker.report_violation("a valid request is accepted", format!("{path}: {response}"));
        }
        (status, response)
    }

    async fn apply(&mut self, collection: &str, name: &str, object: &Value) {
        if self.request(Method::PATCH, &format!("{collection}/{name}"), Some(object)).await.0 == 404 {
            self.request(Method::POST, collection, Some(object)).await;
        }
    }

    async fn delete(&mut self, collection: &str, name: &str) {
        self.request(Method::DELETE, &format!("{collection}/{name}?propagationPolicy=Background"), None).await;
    }
}
