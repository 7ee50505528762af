//! The workload `database` (`database.yaml`): deploys it, collects its clients' attempts and lists its pods and
//! containers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::probes;
use super::record::{Attempt, Inventory, RequestKind, now};
use crate::run::history::Micros;
use crate::run::trials::cluster::{Cluster, MASTERS, PODS, POSTGRES_ARCHIVE, POSTGRES_IMAGE, list, ready_pods};
use crate::run::wait::eventually;

/// The machine on which `database.yaml` places PostgreSQL.
pub const DATABASE_MACHINE: &str = "m2";
/// Number of pods of the workload: PostgreSQL, and a client and a web server on each machine.
const POD_COUNT: usize = 1 + 2 * MASTERS.len();
const ATTEMPT_LOG: &str = "/var/log/chaos/attempts.jsonl";

/// The running PostgreSQL workload of a stability trial. Its Ingress clients stop when it is dropped.
pub struct PostgresTestWorkload<'a> {
    cluster: &'a Cluster,
    ingress_attempts: Arc<Mutex<Vec<Attempt>>>,
    _ingress_clients: JoinSet<()>,
}

impl<'a> PostgresTestWorkload<'a> {
    /// Deploys the workload and waits until every client succeeds.
    ///
    /// # Errors
    /// When a pod does not become ready, or a client keeps failing.
    pub async fn start(cluster: &'a Cluster) -> Result<Self> {
        let import = format!("docker import {POSTGRES_ARCHIVE} {POSTGRES_IMAGE}");
        cluster.sh_on(&MASTERS, &import).await?;
        cluster.apply(include_str!("database.yaml")).await?;
        eventually("the workload's pods are ready", async || {
            let ready = ready_pods(cluster.api()).await?;
            ensure!(ready.len() == POD_COUNT, "only these are: {ready:?}");
            let has_web = |machine| ready.iter().any(|(name, node)| name.starts_with("web-") && node == machine);
            ensure!(MASTERS.into_iter().all(has_web), "a machine has no web server: {ready:?}");
            Ok(())
        })
        .await?;

        let ingress_attempts = Arc::new(Mutex::new(Vec::new()));
        let mut clients = JoinSet::new();
        for machine in MASTERS {
            let address = SocketAddr::new(cluster.lab.machine(machine)?.address().into(), 80);
            let attempts = ingress_attempts.clone();
            clients.spawn(async move {
                let mut requests = std::pin::pin!(probes::ingress(machine, address));
                while let Some(attempt) = requests.next().await {
                    attempts.lock().push(attempt);
                }
            });
        }
        let workload = Self { cluster, ingress_attempts, _ingress_clients: clients };
        let since = now();
        eventually("every client succeeds", async || {
            for attempt in latest_since(&workload.attempts().await?, since)? {
                ensure!(attempt.failure.is_none(), "{attempt:?}");
            }
            Ok(())
        })
        .await?;
        Ok(workload)
    }

    /// Waits until every attempt that began before `time` has ended.
    ///
    /// # Errors
    /// When a client has stopped.
    pub async fn await_attempts_before(&self, time: Micros) -> Result<()> {
        eventually("the clients' attempts have ended", async || latest_since(&self.attempts().await?, time).map(drop))
            .await
    }

    /// Returns all client attempts that have ended so far.
    ///
    /// # Errors
    /// When a machine's log cannot be read.
    pub async fn attempts(&self) -> Result<Vec<Attempt>> {
        let logs = self.cluster.sh_on(&MASTERS, &format!("cat {ATTEMPT_LOG}")).await?;
        let mut attempts = self.ingress_attempts.lock().clone();
        // The last line may be incomplete.
        for line in logs.iter().flat_map(|log| log.split_inclusive('\n')).filter(|line| line.ends_with('\n')) {
            attempts.push(serde_json::from_str(line).with_context(|| format!("{ATTEMPT_LOG} contains {line}"))?);
        }
        Ok(attempts)
    }

    /// Lists the pods according to the API, and their containers and sandboxes according to Docker.
    ///
    /// # Errors
    /// When the API or a Docker daemon does not respond.
    pub async fn inventory(&self) -> Result<Inventory> {
        let pods = eventually("the API lists the pods", async || list(self.cluster.api(), PODS).await).await?;
        let pods: Vec<Pod> = serde_json::from_value(pods.into())?;
        let script = "docker ps --all --quiet --filter label=hactl.io/pod-namespace=default | \
                      xargs -r docker inspect --format '{{.Name}} {{slice .Id 0 12}}, {{.State.Status}}, started {{.State.StartedAt}}'";
        // A container that is removed between the two commands makes the second fail.
        let inspect = async || self.cluster.sh_on(&MASTERS, script).await;
        let outputs = eventually("Docker lists the containers", inspect).await?;
        let mut containers = BTreeMap::new();
        for (machine, lines) in MASTERS.into_iter().zip(outputs) {
            for (name, state) in lines.lines().filter_map(|line| line.split_once(' ')) {
                containers.insert(format!("{machine}{name}"), state.to_owned());
            }
        }
        Ok(Inventory { at: now(), pods: pods.into_iter().map(describe).collect(), containers })
    }
}

/// Returns the latest attempt of every client. Fails if one of them began before `since`.
fn latest_since(attempts: &[Attempt], since: Micros) -> Result<Vec<&Attempt>> {
    let clients = MASTERS.into_iter().flat_map(|machine| RequestKind::ALL.map(|kind| (machine, kind)));
    let latest = |(machine, kind): (&str, RequestKind)| {
        let latest = attempts.iter().rfind(|one| one.machine == machine && one.kind == kind);
        latest.filter(|one| one.begun >= since).with_context(|| format!("{machine}: no new {}", kind.description()))
    };
    clients.map(latest).collect()
}

/// Returns a pod's name, and a description that any restart or eviction changes.
fn describe(pod: Pod) -> (String, String) {
    let statuses = pod.status.and_then(|status| status.container_statuses).unwrap_or_default();
    let restarts: i32 = statuses.iter().map(|status| status.restart_count).sum();
    let node = pod.spec.and_then(|spec| spec.node_name).unwrap_or_default();
    let deleting = if pod.metadata.deletion_timestamp.is_some() { ", being deleted" } else { "" };
    let uid = pod.metadata.uid.unwrap_or_default();
    (pod.metadata.name.unwrap_or_default(), format!("{uid} on {node}, {restarts} restarts{deleting}"))
}
