//! Applications that are deployed before the first fault and never changed, so that anything that happens to them is
//! hactl's doing.

use std::time::Duration;

use control::object::header::{NodeHeader, PodHeader};
use http::Method;
use objects::kinds::annotations;
use serde_json::{Value, json};
use state::{Record, Resource};

use crate::sim::cluster::SimCluster;
use crate::sim::nodes::IMAGES;

/// Name of the test Deployment. Each application's name is also the name of its container.
pub const STATELESS: &str = "web";
/// Name of the test StatefulSet with default settings.
pub const STATEFUL: &str = "db";
/// Name of the test StatefulSet with one pod, which opts in to a fencing lease of the default duration.
pub const FENCED: &str = "writer";

const MAX_REPLICAS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the number of pods of an application: one per node, within a limit.
pub fn replicas(cluster: &SimCluster, name: &str) -> usize {
    if name == FENCED { 1 } else { cluster.nodes.ids().len().min(MAX_REPLICAS) }
}

/// Returns whether the pod belongs to one of the steady applications.
pub fn owns(pod: &Record) -> bool {
    pod.header.labels.get("app").is_some_and(|name| [STATELESS, STATEFUL, FENCED].contains(&name))
}

/// Creates the applications and waits until all their pods are Ready.
///
/// # Errors
/// If that fails or takes too long, although no fault is active.
pub async fn deploy(cluster: &SimCluster) -> Result<(), String> {
    let master = cluster.process(1).ok_or("the first master does not run")?;
    let ready = |resource: &str| {
        let is_ready = |record: &state::Record| match resource {
            "nodes" => NodeHeader::new(record).is_ready(),
            _ => PodHeader::new(record).is_ready(),
        };
        let state = master.replica.local_state();
        state.list(Resource::new("", resource), None).filter(|(_, record)| is_ready(record)).count()
    };
    // Otherwise all pods would go to the node that registers first.
    cluster.wait_until("all nodes are Ready", START_TIMEOUT, || ready("nodes") == cluster.nodes.ids().len()).await?;
    let mut pods = 0;
    for (kind, name) in [("Deployment", STATELESS), ("StatefulSet", STATEFUL), ("StatefulSet", FENCED)] {
        let path = format!("/apis/apps/v1/namespaces/default/{}s", kind.to_lowercase());
        let manifest = manifest(kind, name, replicas(cluster, name));
        let (status, response) = master.control_plane.request(Method::POST, &path, Some(&manifest)).await;
        if status != 201 {
            return Err(format!("failed to create {kind} {name}: {response}"));
        }
        pods += replicas(cluster, name);
        cluster.wait_until(&format!("{name} is Ready"), START_TIMEOUT, || ready("pods") == pods).await?;
    }
    Ok(())
}

/// Returns a StatefulSet, or a Deployment that is declared stateless. Its container and `app` label have its name.
pub fn manifest(kind: &str, name: &str, replicas: usize) -> Value {
    let mut manifest = json!({
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": name, "image": IMAGES[0]}]},
            },
        },
    });
    if kind == "StatefulSet" {
        manifest["spec"]["serviceName"] = json!(name);
    } else {
        manifest["metadata"]["annotations"] = json!({annotations::STATELESS: "true"});
    }
    if name == FENCED {
        manifest["spec"]["template"]["metadata"]["annotations"] = json!({"hactl.io/at-most-once": "true"});
    }
    manifest
}
