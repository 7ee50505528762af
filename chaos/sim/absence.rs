//! The invariant of short absences: a machine that was away for less than 300 s never causes fewer Ready pods after its
//! return than on Kubernetes.
//!
//! Kubernetes evicts nothing in that time. Every pod that no other node can take over must therefore be Ready again,
//! and must have kept its containers unless the machine lost power.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use control::object::header::PodHeader;
use http::Method;
use kubelet::runtime::label;
use serde_json::{Value, json};
use state::Record;
use tokio::time::sleep;

use super::cluster::SimCluster;
use super::drills::request;
use super::nodes::{self, IMAGES};
use super::stability::{CONTAINERS_PER_POD, SimFaultTarget};
use super::workloads::steady::{self, FENCED, STATELESS};

const INVARIANT: &str = "a short absence costs no pod";
const REBOOT_DURATION: Duration = Duration::from_secs(30);
/// Leaves the kubelet time to reconnect within Kubernetes' 300 s.
const PARTITION_DURATION: Duration = Duration::from_secs(280);
const READY_TIMEOUT: Duration = Duration::from_secs(60);

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const PODS: &str = "/api/v1/namespaces/default/pods";
const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const JOB: &str = "endless";

/// Gives a node pods that cannot move, reboots it, and then partitions it. The node must run a steady StatefulSet pod.
///
/// # Errors
/// Describes the violation, or the step that failed.
pub async fn run(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    let name = nodes::name(node);
    let total = deploy(cluster, &name).await?;
    let can_move = |pod: &Record| pod.header.labels.get("app").is_some_and(|app| [STATELESS, FENCED].contains(&app));
    let kept = pod_uids(cluster, |pod| pod.header.node == name && !can_move(pod));
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(name));

    cluster.stop_machine(node).await;
    sleep(REBOOT_DURATION).await;
    check_failover_began(cluster)?;
    cluster.start_node(node);
    // Until the kubelet has reported the reboot, the pods' status may describe their former containers.
    let runs_all = || container_ids(cluster, node, &kept).len() == kept.len() * CONTAINERS_PER_POD;
    cluster.wait_until(&format!("{INVARIANT}: the same pods run again"), READY_TIMEOUT, runs_all).await?;
    wait_for_return(cluster, &kept, total).await?;

    let before = container_ids(cluster, node, &kept);
    let links = cluster.links_of(node);
    cluster.net.block(&links);
    sleep(PARTITION_DURATION).await;
    check_failover_began(cluster)?;
    cluster.net.unblock(&links);
    wait_for_return(cluster, &kept, total).await?;

    let after = container_ids(cluster, node, &kept);
    if after != before {
        return Err(format!("{INVARIANT}: the containers changed from {before:?} to {after:?}"));
    }

    // The final checks require every Job to be complete.
    request(cluster, Method::DELETE, &format!("{JOBS}/{JOB}?propagationPolicy=Background"), None).await
}

/// Starts workloads of one pod each that fit only on `node`. Returns the number of pods in the cluster.
async fn deploy(cluster: &SimCluster, node: &str) -> Result<usize, String> {
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": node},
        "containers": [{"name": "c", "image": IMAGES[0]}],
    });
    let deployment = |name: &str, strategy: &str| {
        let mut manifest = steady::manifest("Deployment", name, 1);
        manifest["spec"]["strategy"] = json!({"type": strategy});
        manifest["spec"]["template"]["spec"] = spec.clone();
        manifest
    };
    let object = |name: &str, spec: &Value| json!({"metadata": {"name": name}, "spec": spec});

    let quota = object("full", &json!({"hard": {"pods": "1"}, "scopes": ["NotBestEffort"]}));
    request(cluster, Method::POST, QUOTAS, Some(&quota)).await?;

    let mut limited = deployment("limited", "RollingUpdate");
    limited["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "10m"}});
    let mut job = object(JOB, &json!({"template": {"spec": spec}}));
    job["spec"]["template"]["spec"]["restartPolicy"] = json!("OnFailure");
    let workloads = [
        (DEPLOYMENTS, deployment("rolling", "RollingUpdate")),
        (DEPLOYMENTS, deployment("recreate", "Recreate")),
        (DEPLOYMENTS, limited),
        (JOBS, job),
        (PODS, object("bare", &spec)),
    ];

    let total = pod_uids(cluster, |_| true).len() + workloads.len();
    for (collection, manifest) in &workloads {
        request(cluster, Method::POST, collection, Some(manifest)).await?;
    }
    cluster.wait_until("all pods are Ready", READY_TIMEOUT, || pod_uids(cluster, is_ready).len() == total).await?;
    Ok(total)
}

/// Guards against a drill that passes because the masters did not react to the absence.
fn check_failover_began(cluster: &SimCluster) -> Result<(), String> {
    if pod_uids(cluster, |pod| pod.header.node.is_empty()).is_empty() {
        return Err("no replacement waits for a node".into());
    }
    Ok(())
}

/// Waits until the cluster has `total` pods again, which are all Ready and include those with the `kept` uids.
async fn wait_for_return(cluster: &SimCluster, kept: &BTreeSet<String>, total: usize) -> Result<(), String> {
    let is_whole = || {
        let ready = pod_uids(cluster, is_ready);
        ready.len() == total && ready.is_superset(kept) && ready == pod_uids(cluster, |_| true)
    };
    // The stand-in of a rebooted pod without probes stays until that pod has warmed up.
    cluster.wait_until(INVARIANT, READY_TIMEOUT + control::failover::timing::WARM_UP_TIME, is_whole).await.map_err(
        |reason| {
            let ready = pod_uids(cluster, is_ready);
            let missing = kept.difference(&ready).count();
            let all = pod_uids(cluster, |_| true).len();
            format!("{reason}: {} of {all} pods are Ready, {total} were, and {missing} have not returned", ready.len())
        },
    )
}

fn is_ready(pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    header.is_active() && header.is_ready() && !header.is_awaited()
}

fn pod_uids(cluster: &SimCluster, is_selected: impl Fn(&Record) -> bool) -> BTreeSet<String> {
    let state = cluster.stability.state();
    state
        .list(state::resource::PODS, None)
        .filter(|(_, pod)| is_selected(pod))
        .map(|(_, pod)| pod.header.uid.clone())
        .collect()
}

/// Returns the running containers of the pods with these uids.
fn container_ids(cluster: &SimCluster, node: u64, uids: &BTreeSet<String>) -> BTreeSet<String> {
    let running = cluster.nodes.running_on(node).into_iter();
    running.filter(|container| uids.contains(container.label(label::POD_UID))).map(|container| container.id).collect()
}
