//! The cluster of a stability run, as its operator sees it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde::de::DeserializeOwned;

use crate::Random;
use crate::run::clients::Doors;
use crate::run::history::History;
use crate::run::stage::Stage;
use crate::run::targets::systemd::{MACHINES, SystemdLab};
use crate::run::targets::{Target as _, quoted};

/// The limit of every wait for a condition. It detects what never happens; the invariants judge what is slow.
const WAIT_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats `check` until it succeeds.
///
/// # Errors
/// The last error of `check`, after [`WAIT_LIMIT`].
pub async fn eventually<T>(condition: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result.with_context(|| format!("waited {WAIT_LIMIT:?} until {condition}")),
        }
    }
}

/// An installed cluster. Queries go to the first machine and concern the namespace `default`.
pub struct Cluster {
    pub lab: Arc<SystemdLab>,
    pub stage: Stage,
}

impl Cluster {
    /// Boots the machines, installs hactl and waits until the cluster is healthy.
    ///
    /// # Errors
    /// When a step of the installation fails, or the cluster does not become healthy.
    pub async fn install(lab: Arc<SystemdLab>, seed: u64) -> Result<Self> {
        lab.up().await?;
        let doors = Doors::open(&lab.kubeconfig(), &lab.masters()).await?;
        let stage = Stage::new(lab.clone(), Arc::new(History::default()), doors, Random::new(seed));
        let cluster = Self { lab, stage };
        cluster.await_healthy().await?;
        Ok(cluster)
    }

    /// Waits until all masters serve and vote, and all nodes are Ready and without taints.
    ///
    /// # Errors
    /// When that does not happen within the limit.
    pub async fn await_healthy(&self) -> Result<()> {
        self.stage.whole(WAIT_LIMIT).await?;
        eventually("all nodes are Ready", async || {
            let nodes: Vec<Node> = self.list("/api/v1/nodes").await?;
            ensure!(nodes.len() == MACHINES.len(), "there are {} nodes", nodes.len());
            for node in nodes {
                let name = node.metadata.name.unwrap_or_default();
                let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
                let is_ready = conditions.iter().any(|one| one.type_ == "Ready" && one.status == "True");
                ensure!(is_ready, "{name} has {conditions:?}");
                // Pressure on the host's disk or memory is not the cluster's doing.
                let mut taints = node.spec.and_then(|spec| spec.taints).unwrap_or_default();
                taints.retain(|taint| !taint.key.ends_with("-pressure"));
                ensure!(taints.is_empty(), "{name} has {taints:?}");
            }
            Ok(())
        })
        .await
    }

    /// `kubectl apply`.
    ///
    /// # Errors
    /// When kubectl fails.
    pub async fn apply(&self, manifest: &str) -> Result<()> {
        self.lab.workstation(&format!("printf %s {} | kubectl apply -f -", quoted(manifest))).await.map(drop)
    }

    /// All pods.
    ///
    /// # Errors
    /// When the API does not respond.
    pub async fn pods(&self) -> Result<Vec<Pod>> {
        self.list("/api/v1/namespaces/default/pods").await
    }

    /// The nodes of the pods that are Ready and not being deleted, by pod name.
    ///
    /// # Errors
    /// When the API does not respond.
    pub async fn ready_pods(&self) -> Result<BTreeMap<String, String>> {
        let ready = |pod: Pod| {
            let is_ready = pod.status?.conditions?.iter().any(|one| one.type_ == "Ready" && one.status == "True");
            (is_ready && pod.metadata.deletion_timestamp.is_none())
                .then_some((pod.metadata.name?, pod.spec?.node_name?))
        };
        Ok(self.pods().await?.into_iter().filter_map(ready).collect())
    }

    async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let door = self.stage.doors.to(MACHINES[0]).context("the first master is unknown")?;
        Ok(serde_json::from_value(door.get(path).await?["items"].take())?)
    }
}
