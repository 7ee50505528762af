//! The writers of the failover benchmark. By default there is one per master. Each always has one write in flight, and
//! immediately tries the other masters when its own fails.
//!
//! Every tenth write creates a ConfigMap whose existence is verified at the end; the others increment a counter in one
//! ConfigMap per writer. Each acknowledged write is recorded with the time at which its successful attempt was sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::results::LoadTestResults;

/// Timeout of one write attempt, after which the next master is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a write has failed on every master.
const ROUND_PAUSE: Duration = Duration::from_millis(5);
/// One in this many writes creates a new ConfigMap.
const CREATE_EVERY: u64 = 10;

/// The times at which the successful attempt of a write was sent and acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct AcknowledgedWriteTimes {
    pub sent: Instant,
    pub acknowledged_at: Instant,
}

/// Records the acknowledged writes of a failover benchmark run, to verify afterwards that none was lost.
pub struct AcknowledgedWrites {
    run: String,
    namespace: String,
    acknowledged: AtomicU64,
    latest: Mutex<Vec<AcknowledgedWriteTimes>>,
    /// Latencies from the first attempt of a write to its acknowledgement. Each failed attempt counts as an error.
    measured: Mutex<LoadTestResults>,
    created: Mutex<Vec<String>>,
    counted: Mutex<Vec<u64>>,
}

impl AcknowledgedWrites {
    /// Creates an empty ledger for `writers` writers.
    pub fn new(run: String, namespace: String, writers: usize) -> Arc<Self> {
        Arc::new(Self {
            run,
            namespace,
            acknowledged: AtomicU64::new(0),
            latest: Mutex::new(Vec::new()),
            measured: Mutex::new(LoadTestResults::new()),
            created: Mutex::new(Vec::new()),
            counted: Mutex::new(vec![0; writers]),
        })
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    fn counter(&self, writer: usize) -> String {
        format!("{}-writer-{writer}", self.run)
    }

    fn record_write(&self, writer: usize, number: u64, created: Option<String>, started: Instant, sent: Instant) {
        let acknowledged = AcknowledgedWriteTimes { sent, acknowledged_at: Instant::now() };
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        self.measured().record_latency(acknowledged.acknowledged_at - started);
        let mut latest = self.latest.lock();
        latest.push(acknowledged);
        match created {
            Some(name) => self.created.lock().push(name),
            None => self.counted.lock()[writer] = number,
        }
    }

    /// Returns the latencies and errors of all writers.
    pub fn measured(&self) -> MutexGuard<'_, LoadTestResults> {
        self.measured.lock()
    }

    /// Forgets the times of earlier writes.
    pub fn forget_times(&self) {
        self.latest.lock().clear();
    }

    /// Returns the time of the first acknowledgement of a write that was sent after `since`.
    pub fn first_after(&self, since: Instant) -> Option<Instant> {
        let latest = self.latest.lock();
        latest.iter().filter(|one| one.sent > since).map(|one| one.acknowledged_at).min()
    }

    /// Returns a description of each acknowledged write that is missing from the cluster.
    pub async fn lost_writes(&self, client: kube::Client) -> Result<Vec<String>> {
        let api: Api<ConfigMap> = Api::namespaced(client, &self.namespace);
        let selector = ListParams::default().labels(&format!("hactl.local/bench={}", self.run));
        let current = api.list(&selector).await.context("cannot list the benchmark data")?;
        let value = |name: &str| {
            current.items.iter().find(|one| one.metadata.name.as_deref() == Some(name)).map(|one| {
                one.data
                    .as_ref()
                    .and_then(|data| data.get("count"))
                    .and_then(|count| count.parse::<u64>().ok())
                    .unwrap_or(0)
            })
        };
        let mut lost = Vec::new();
        for name in self.created.lock().iter() {
            if value(name).is_none() {
                lost.push(format!("{name} is missing"));
            }
        }
        for (writer, counted) in self.counted.lock().iter().enumerate() {
            let name = self.counter(writer);
            let stored = value(&name).unwrap_or(0);
            if stored < *counted {
                lost.push(format!("{name} is at {stored}, {counted} was acknowledged"));
            }
        }
        Ok(lost)
    }

    /// Deletes the ConfigMaps that the run wrote.
    pub async fn clean(&self, client: kube::Client) -> Result<()> {
        let api: Api<ConfigMap> = Api::namespaced(client, &self.namespace);
        let selector = ListParams::default().labels(&format!("hactl.local/bench={}", self.run));
        api.delete_collection(&Default::default(), &selector).await.context("cannot remove the benchmark data")?;
        Ok(())
    }
}

/// One writer of the failover benchmark. `clients` has a client for each master, starting with its preferred one.
pub struct FailoverBenchWriter {
    pub index: usize,
    pub clients: Vec<kube::Client>,
    pub ledger: Arc<AcknowledgedWrites>,
    /// Minimum time between two writes, so that the writers do not take CPU from the masters under test.
    pub pace: Duration,
    /// Padding that each write carries in addition to its number.
    pub payload: String,
}

impl FailoverBenchWriter {
    /// Writes continuously until `stop` is cancelled.
    ///
    /// # Errors
    /// Fails if a write is rejected with a client error that a retry on another master would not fix.
    pub async fn run(self, stop: CancellationToken) -> Result<()> {
        let mut number = 0;
        loop {
            number += 1;
            let work = async {
                self.write(number).await?;
                tokio::time::sleep(self.pace).await;
                anyhow::Ok(())
            };
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                done = work => done?,
            }
        }
    }

    async fn write(&self, number: u64) -> Result<()> {
        let create =
            number.is_multiple_of(CREATE_EVERY).then(|| format!("{}-{}-{number}", self.ledger.run, self.index));
        let mut attempts = 0_u32;
        let started = Instant::now();
        loop {
            for client in &self.clients {
                let sent = Instant::now();
                let attempt = self.attempt(client, number, create.as_deref(), attempts);
                attempts += 1;
                match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await {
                    Ok(Ok(())) => {
                        self.ledger.record_write(self.index, number, create, started, sent);
                        return Ok(());
                    }
                    Ok(Err(kube::Error::Api(status))) if (400..500).contains(&status.code) && status.code != 429 => {
                        bail!("a write was rejected: {} ({})", status.message, status.code)
                    }
                    // No response or a retryable error: try the next master.
                    Ok(Err(error)) => self.ledger.measured().record_error(error),
                    Err(_) => self.ledger.measured().record_error(format!("no response within {ATTEMPT_TIMEOUT:?}")),
                }
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    async fn attempt(
        &self,
        client: &kube::Client,
        number: u64,
        create: Option<&str>,
        attempts: u32,
    ) -> Result<(), kube::Error> {
        let api: Api<ConfigMap> = Api::namespaced(client.clone(), &self.ledger.namespace);
        let labels = json!({ "hactl.local/bench": self.ledger.run });
        let data = json!({ "count": number.to_string(), "filling": self.payload });
        if let Some(name) = create {
            let object = serde_json::from_value(json!({
                "metadata": { "name": name, "labels": labels }, "data": data,
            }));
            let object: ConfigMap = object.map_err(kube::Error::SerdeError)?;
            return match api.create(&PostParams::default(), &object).await {
                // An earlier attempt succeeded, but its response was lost.
                Err(kube::Error::Api(status)) if status.code == 409 && attempts > 0 => Ok(()),
                other => other.map(drop),
            };
        }
        let name = self.ledger.counter(self.index);
        let patch = json!({ "metadata": { "labels": labels }, "data": data });
        match api.patch(&name, &PatchParams::default(), &Patch::Merge(&patch)).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                let object = json!({ "metadata": { "name": name, "labels": labels }, "data": data });
                let object: ConfigMap = serde_json::from_value(object).map_err(kube::Error::SerdeError)?;
                api.create(&PostParams::default(), &object).await.map(drop)
            }
            other => other.map(drop),
        }
    }
}
