//! The liveness invariant: while one master of three is sick, every write through a healthy master succeeds within 5 s,
//! and the controllers react to a change within 5 s.
//!
//! It holds only on the default timers and without a second fault, so drills check it and random runs do not.

use std::convert::Infallible;
use std::time::Duration;

use control::object::record;
use futures::future::try_join_all;
use http::Method;
use serde_json::json;
use state::Key;
use tokio::time::{Instant, sleep, timeout};

use super::checkers::{RegisterOperation, RegisterResult};
use super::cluster::{SimCluster, SimMasterProcess};
use super::nodes::IMAGES;
use super::workloads::{put, registers};

const INVARIANT: &str = "one sick master does not stop the cluster";
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Longer pauses are traced.
const TRACED_PAUSE: Duration = Duration::from_millis(200);
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
/// The name of the ReplicaSet whose controller is observed. It has no pods, so it needs no nodes.
const REPLICA_SET: &str = "liveness";

/// A client of one healthy master. It retries each request until the limit.
pub struct Client<'a> {
    cluster: &'a SimCluster,
    id: u64,
    process: SimMasterProcess,
}

impl<'a> Client<'a> {
    /// Returns a client of the master `id`.
    ///
    /// # Errors
    /// If that master does not run.
    pub fn new(cluster: &'a SimCluster, id: u64) -> Result<Self, String> {
        let process = cluster.process(id).ok_or_else(|| format!("m{id} does not run"))?;
        Ok(Self { cluster, id, process })
    }

    /// Creates the ReplicaSet that [`check`] needs.
    ///
    /// # Errors
    /// If the API server rejects it.
    pub async fn create_replica_set(&self) -> Result<(), String> {
        let manifest = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": {"name": REPLICA_SET, "namespace": "default"},
            "spec": {
                "replicas": 0,
                "selector": {"matchLabels": {"app": REPLICA_SET}},
                "template": {
                    "metadata": {"labels": {"app": REPLICA_SET}},
                    "spec": {"containers": [{"name": REPLICA_SET, "image": IMAGES[0]}]},
                },
            },
        });
        match self.process.control_plane.request(Method::POST, REPLICA_SETS, Some(&manifest)).await {
            (201, _) => Ok(()),
            (_, response) => Err(format!("failed to create the ReplicaSet {REPLICA_SET}: {response}")),
        }
    }

    /// Writes a new value with `padding` extra bytes to the test object `name`, and records that in the history.
    ///
    /// # Errors
    /// Describes the violation if no attempt succeeds in time.
    pub async fn write(&self, name: &str, padding: usize) -> Result<(), String> {
        let attempts = async {
            while !self.try_write(name, padding).await {
                sleep(RETRY_DELAY).await;
            }
        };
        self.within_limit("a write", attempts).await
    }

    async fn try_write(&self, name: &str, padding: usize) -> bool {
        let value = format!("live-{}{}", self.cluster.random().next_u64(), "x".repeat(padding));
        let call = RegisterOperation::Write(value.chars().take(super::observe::VALUE_CHARS).collect());
        let operation = self.cluster.checker.begin(&format!("client-of-m{}", self.id), name, call.clone());

        let outcome = self.process.replica.propose(put(name, &value)).await;
        let response = registers::classify_outcome(&call, outcome);
        let is_done = matches!(response, RegisterResult::Done(_));
        self.cluster.checker.end(operation, response);
        is_done
    }

    /// Changes the ReplicaSet through the API server, and waits until its controller has observed that.
    async fn reconcile(&self) {
        let generation = self.replica_set_field("/metadata/generation");
        let path = format!("{REPLICA_SETS}/{REPLICA_SET}");
        let patch = json!({"spec": {"minReadySeconds": generation}});
        while self.process.control_plane.request(Method::PATCH, &path, Some(&patch)).await.0 != 200 {
            sleep(RETRY_DELAY).await;
        }

        while self.replica_set_field("/status/observedGeneration") <= generation {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the number at a JSON pointer of the ReplicaSet, or 0 if it is not there yet.
    fn replica_set_field(&self, pointer: &str) -> u64 {
        let state = self.process.replica.local_state();
        let key = Key::new("apps", "replicasets", "default", REPLICA_SET);
        let Some(stored) = state.get(&key) else { return 0 };
        let object = record::parse(stored).expect("readable");
        object.pointer(pointer).and_then(serde_json::Value::as_u64).unwrap_or(0)
    }

    async fn within_limit(&self, what: &str, request: impl Future<Output = ()>) -> Result<(), String> {
        let started = Instant::now();
        if timeout(MAX_PAUSE, request).await.is_err() {
            return Err(format!("{INVARIANT}: {what} through m{} took more than {MAX_PAUSE:?}", self.id));
        }

        let pause = started.elapsed();
        if pause > TRACED_PAUSE {
            self.cluster.trace.log(format_args!("{what} through m{} took {pause:?}", self.id));
        }
        Ok(())
    }

    async fn keep_writing(&self) -> Result<Infallible, String> {
        let name = format!("live-{}", self.id);
        loop {
            self.write(&name, 0).await?;
            sleep(WRITE_INTERVAL).await;
        }
    }

    async fn keep_reconciling(&self) -> Result<Infallible, String> {
        loop {
            self.within_limit("a reconcile", self.reconcile()).await?;
            sleep(RECONCILE_INTERVAL).await;
        }
    }
}

/// Checks the invariant with `clients`, of which there must be at least one, for as long as `script` runs.
///
/// # Errors
/// The first violation, or the error of `script`.
pub async fn check(clients: &[Client<'_>], script: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let writers = try_join_all(clients.iter().map(Client::keep_writing));
    tokio::select! {
        biased;
        result = writers => result.map(drop),
        result = clients[0].keep_reconciling() => result.map(drop),
        result = script => result,
    }
}
