//! The cluster of a stability run, as its operator sees it.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, ensure};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::SeededRng;
use crate::run::clients::{ApiClient, ApiClients};
use crate::run::context::NemesisContext;
use crate::run::history::Recorder;
use crate::run::targets::systemd::{MACHINES, SPARE_NODE, SystemdTarget};
use crate::run::targets::{Target as _, shell_quote};
use crate::run::trials::cluster::{PODS, list, ready_pods};
use crate::run::wait::{WAIT_TIMEOUT, eventually};

/// The key of the taint that keeps the workload off the spare node.
pub const SPARE_TAINT: &str = "spare";

/// The installed cluster of a stability run. Queries go to the first machine and use the namespace `default`.
pub struct StabilityTestCluster {
    pub lab: Arc<SystemdTarget>,
    pub context: NemesisContext,
}

impl StabilityTestCluster {
    /// Boots the machines, installs hactl and waits until the cluster is healthy.
    ///
    /// # Errors
    /// When a step of the installation fails, or the cluster does not become healthy.
    pub async fn install(lab: Arc<SystemdTarget>, seed: u64) -> Result<Self> {
        lab.up().await?;
        let master_clients = ApiClients::open(&lab.kubeconfig(), &lab.masters()).await?;
        let context =
            NemesisContext::new(lab.clone(), Arc::new(Recorder::default()), master_clients, SeededRng::new(seed));
        let cluster = Self { lab, context };
        cluster.await_healthy().await?;
        Ok(cluster)
    }

    /// Waits until all masters serve and vote, and all nodes are Ready and without taints.
    ///
    /// # Errors
    /// When that does not happen within the limit.
    pub async fn await_healthy(&self) -> Result<()> {
        self.context.wait_until_healthy(WAIT_TIMEOUT).await?;
        eventually("all nodes are Ready", async || {
            let nodes: Vec<Node> = self.list("/api/v1/nodes").await?;
            let has_spare = nodes.iter().any(|node| node.metadata.name.as_deref() == Some(SPARE_NODE));
            ensure!(nodes.len() == MACHINES.len() + usize::from(has_spare), "there are {} nodes", nodes.len());
            for node in nodes {
                let name = node.metadata.name.unwrap_or_default();
                let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
                let is_ready = conditions.iter().any(|one| one.type_ == "Ready" && one.status == "True");
                ensure!(is_ready, "{name} has {conditions:?}");
                // Pressure on the host's disk or memory is not the cluster's doing.
                let mut taints = node.spec.and_then(|spec| spec.taints).unwrap_or_default();
                taints.retain(|taint| !taint.key.ends_with("-pressure") && taint.key != SPARE_TAINT);
                // The disruptions follow each other faster than a penalty decays.
                taints.retain(|taint| taint.key != control::failover::health::UNSTEADY);
                ensure!(taints.is_empty(), "{name} has {taints:?}");
            }
            Ok(())
        })
        .await
    }

    /// Applies a manifest with `kubectl apply`.
    ///
    /// # Errors
    /// When kubectl fails.
    pub async fn apply(&self, manifest: &str) -> Result<()> {
        self.lab.workstation(&format!("printf %s {} | kubectl apply -f -", shell_quote(manifest))).await.map(drop)
    }

    /// Returns all pods in the namespace `default`.
    ///
    /// # Errors
    /// When the API does not respond.
    pub async fn pods(&self) -> Result<Vec<Pod>> {
        self.list(PODS).await
    }

    /// Returns the node of each pod that is Ready and not being deleted, by pod name.
    ///
    /// # Errors
    /// When the API does not respond.
    pub async fn ready_pods(&self) -> Result<BTreeMap<String, String>> {
        ready_pods(self.api()).await
    }

    fn api(&self) -> &ApiClient {
        &self.context.master_clients.0[0]
    }

    async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        Ok(serde_json::from_value(Value::Array(list(self.api(), path).await?))?)
    }
}
