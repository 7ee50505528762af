//! Runs faults and workloads against a real cluster, in the style of Jepsen: everything is recorded as it happens and
//! checked afterwards.
//!
//! ```text
//! run ─ target (local, lab, compose)        a cluster, and administrative access to its machines
//!     ├ workloads ── clients ──┐            requests to the Kubernetes API
//!     ├ scheduler ── nemeses ──┼─▶ history  concurrent faults, chosen by the seed
//!     └ observe ───────────────┘      │     leadership, pod placement and the final state
//!                                     ▼
//!                                 checkers ─▶ report (HTML, JSON)
//! ```
//!
//! The [trials](trial_sets) are fixed sequences on installed machines instead, and check their own results.
//!
//! **Invariant:** a run uses only what users have: the API, the hactl commands and administrative access to the
//! machines. The checkers see only the history.

mod ceph;
mod checkers;
mod clients;
mod command;
mod compose;
mod context;
pub mod generated;
mod history;
mod images;
mod kernel;
mod matrix;
pub mod nemeses;
mod observe;
pub mod plug;
mod report;
pub mod scenarios;
mod scheduler;
mod sequence;
pub mod stability;
mod status;
mod suite;
mod targets;
pub mod trial_sets;
mod trials;
mod wait;
pub mod workloads;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::json;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use clients::{ApiClients, WorkloadClient};
use context::NemesisContext;
use history::{History, ObservedRevision, Recorder, RunConfig};
use nemeses::NemesisRegistryEntry;
use scenarios::Schedule;
use scheduler::NemesisScheduler;
use targets::{ClusterSpec, Target};
use workloads::Workload;

pub use checkers::ALL as CHECKERS;
pub use command::RunArgs;
pub use suite::{SuiteArgs, TourArgs};

use crate::SeededRng;

/// Time for which the workloads run before the first fault and after the last one is healed.
const FAULT_FREE_PERIOD: Duration = Duration::from_secs(3);
/// Timeout for all masters to serve again after the faults are healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a client to stop after it is cancelled.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the watchers to see the last write.
const WATCH_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for replicas, containers and the masters' views to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for the cluster to accept its first writes.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// A run of at least this duration first checks the idle cluster.
const LONG_RUN: Duration = Duration::from_secs(120);
/// The memory of the smallest master of `docs/requirements.md`.
const MASTER_MEMORY_MIB: u64 = 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A group of client or observer tasks that record into the history until they are cancelled.
struct Recorders {
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Recorders {
    fn new() -> Self {
        Self { stop: CancellationToken::new(), tasks: JoinSet::new() }
    }

    /// Cancels the tasks and waits for them.
    ///
    /// # Errors
    /// Fails if a task panics or does not stop in time.
    async fn stop_all(mut self, what: &str) -> Result<()> {
        self.stop.cancel();
        let all = async {
            while let Some(ended) = self.tasks.join_next().await {
                ended.with_context(|| format!("{what} panicked"))?;
            }
            Ok(())
        };
        tokio::time::timeout(STOP_TIMEOUT, all).await.with_context(|| format!("{what} did not end"))?
    }
}

/// A chaos run in progress: the cluster, its observers and the run's namespace.
pub struct RunningChaosTest {
    context: NemesisContext,
    namespace: String,
    /// Factor by which the clients' pauses between requests are multiplied.
    pace: u64,
    observers: Recorders,
}

impl RunningChaosTest {
    /// Connects to the cluster, creates the namespace and starts the observers.
    ///
    /// # Errors
    /// Fails if the cluster does not become healthy or accepts no writes.
    async fn begin(target: Arc<dyn Target>, mut random: SeededRng, seed: u64) -> Result<Self> {
        let master_clients = ApiClients::open(&target.kubeconfig(), &target.masters()).await?;
        if master_clients.0.is_empty() {
            bail!("the target {} has no masters", target.name());
        }
        let history = Arc::new(Recorder::default());
        let namespace = format!("chaos-{seed:x}");
        let context = NemesisContext::new(target, history, master_clients, random.fork());
        context.wait_until_healthy(STARTUP_TIMEOUT).await?;
        create_namespace(&context, &namespace).await?;
        let mut observers = Recorders::new();
        for master_client in context.master_clients.0.iter() {
            let master_client = master_client.clone();
            let history = context.history.clone();
            let stop = observers.stop.clone();
            observers.tasks.spawn(async move { observe::record_leadership(master_client, &history, stop).await });
        }
        let master_clients = context.master_clients.clone();
        let history = context.history.clone();
        let stop = observers.stop.clone();
        let name = namespace.clone();
        observers.tasks.spawn(async move { observe::record_pods(master_clients, name, &history, stop).await });
        if !context.target.nodes().is_empty() {
            let target = context.target.clone();
            let history = context.history.clone();
            let stop = observers.stop.clone();
            observers.tasks.spawn(async move { observe::record_duplicate_containers(target, &history, stop).await });
        }
        Ok(Self { context, namespace, pace: 1, observers })
    }

    fn client(&mut self, workload: &Workload, number: usize, stop: &CancellationToken) -> WorkloadClient {
        let master_clients = self.context.master_clients.clone();
        let history = self.context.history.clone();
        let random = self.context.random.fork();
        let mut client = WorkloadClient::new(
            workload.name,
            number,
            self.namespace.clone(),
            master_clients,
            history,
            random,
            stop.clone(),
        );
        client.pace = self.pace;
        client
    }

    /// Starts the clients of those workloads whose `stops_last` flag equals `last`.
    fn start(&mut self, workloads: &[&'static Workload], last: bool) -> Recorders {
        let mut tasks = Recorders::new();
        for workload in workloads.iter().copied().filter(|workload| workload.stops_last == last) {
            for number in 0..workload.clients {
                let mut client = self.client(workload, number, &tasks.stop);
                tasks.tasks.spawn(async move { (workload.run)(&mut client).await });
            }
        }
        tasks
    }

    async fn wait_for_first_write(&self) -> Result<()> {
        let since = std::time::Instant::now();
        while self.context.history.acknowledged() == 0 {
            if since.elapsed() > STARTUP_TIMEOUT {
                bail!("no write was accepted within {} s, before any fault", STARTUP_TIMEOUT.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Performs the final reads of every workload, through each master.
    async fn finish(&mut self, workloads: &[&'static Workload]) {
        let stop = CancellationToken::new();
        for workload in workloads {
            for master in 0..self.context.master_clients.0.len() {
                let mut client = self.client(workload, 0, &stop).pinned_to(master);
                (workload.finish)(&mut client).await;
            }
        }
    }

    /// Writes a marker object and returns its revision. A watcher that has seen it has seen all earlier writes.
    async fn write_marker(&self) -> Result<ObservedRevision> {
        let marker = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": { "name": "marker", "namespace": self.namespace, "labels": { workloads::LABEL: "marker" } },
            "data": { "value": "all was written" },
        });
        let path = format!("/api/v1/namespaces/{}/configmaps", self.namespace);
        let master_client = &self.context.master_clients.0[0];
        match master_client.request(http::Method::POST, &path, Some(&marker)).await {
            Ok(made) => Ok(clients::revision(&made)),
            // The response to an earlier attempt was lost.
            Err(_) => Ok(clients::revision(&master_client.get(&format!("{path}/marker")).await?)),
        }
    }

    /// Applies the checks of the final state to the cluster before any workload or fault, so that a long run is not
    /// spent on a check that cannot pass.
    async fn check_idle_cluster(&self) -> Result<()> {
        let final_state = observe::wait_for_final_state(&self.context, &self.namespace, STARTUP_TIMEOUT).await?;
        let violations = observe::final_state_violations(&History { final_state, ..Default::default() });
        if !violations.is_empty() {
            bail!("checks fail before any fault: {}", violations.join("; "));
        }
        Ok(())
    }

    async fn end(self) -> Result<NemesisContext> {
        self.observers.stop_all("an observer").await?;
        Ok(self.context)
    }
}

async fn create_namespace(context: &NemesisContext, name: &str) -> Result<()> {
    let object = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
    let since = std::time::Instant::now();
    loop {
        match context.master_clients.0[0].request(http::Method::POST, "/api/v1/namespaces", Some(&object)).await {
            Ok(_) => return Ok(()),
            Err(clients::ApiRequestError::Rejected(409, _)) => {
                bail!("the namespace {name} already exists: use another --seed, or delete it")
            }
            Err(error) if since.elapsed() > STARTUP_TIMEOUT => {
                return Err(error).context("failed to create the namespace");
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// The workloads, nemeses and schedule of one chaos run.
struct RunSpec {
    workloads: Vec<&'static Workload>,
    nemeses: Vec<&'static NemesisRegistryEntry>,
    schedule: Schedule,
}

impl RunSpec {
    fn has_workload(&self, name: &str) -> bool {
        self.workloads.iter().any(|workload| workload.name == name)
    }
}

/// Returns the cluster configuration that the nemeses and workloads of a run require.
fn cluster_spec(masters: usize, nodes: usize, script: &RunSpec) -> ClusterSpec {
    let has = |name: &str| script.nemeses.iter().any(|nemesis| nemesis.name == name);
    let mut plan = ClusterSpec { masters, nodes, ..ClusterSpec::default() };
    plan.shim = has("slow-disk") || has("clock");
    plan.small_disks = has("disk-full");
    plan.private_docker = has("docker");
    if plan.small_disks {
        plan.settings.push(("disk-reserve".into(), "16MiB".into()));
    }
    if script.has_workload(workloads::HOARD) {
        plan.master_memory_mib = Some(MASTER_MEMORY_MIB);
    }
    if has(nemeses::LAG) {
        plan.settings.push(("raft-log-entries".into(), "100".into()));
    }
    if has("certificates") {
        plan.settings.push(("certificate-ttl".into(), format!("{}s", nemeses::CERTIFICATE_LIFE.as_secs())));
    }
    plan
}

/// Checks that the target supports all the nemeses.
///
/// # Errors
/// Names the nemesis, the missing capability and the ways to proceed.
fn check_capabilities(target: &dyn Target, nemeses: &[&NemesisRegistryEntry]) -> Result<()> {
    let abilities = target.capabilities();
    for nemesis in nemeses {
        if let Some(lacks) = nemesis.needs.iter().find(|need| !abilities.contains(need)) {
            bail!(
                "the nemesis {} needs {}, which the target {} does not have; leave it out with --without {}, or take another \
                 --target (lab has everything)",
                nemesis.name,
                lacks.description(),
                target.name(),
                nemesis.name
            );
        }
    }
    Ok(())
}

/// Runs the workloads and nemeses on a running cluster and records the history.
async fn run_spec(session: &mut RunningChaosTest, script: &RunSpec, interrupted: CancellationToken) -> Result<()> {
    if matches!(script.schedule, Schedule::Random { duration, .. } if duration >= LONG_RUN) {
        session.check_idle_cluster().await?;
    }
    let has_hostile_tenant = script.has_workload(workloads::HOSTILE_TENANT);
    if has_hostile_tenant {
        let processes = observe::processes(&*session.context.target).await;
        session.context.history.record().tenants.processes_before = processes;
    }
    let followers = session.start(&script.workloads, true);
    let clients = session.start(&script.workloads, false);
    session.wait_for_first_write().await?;
    tokio::time::sleep(FAULT_FREE_PERIOD).await;
    let history = session.context.history.clone();
    let from = history.now();
    let intended = RunConfig {
        workloads: script.workloads.iter().map(|workload| workload.name).collect(),
        nemeses: script.nemeses.iter().map(|nemesis| nemesis.name).collect(),
        nodes: !session.context.target.nodes().is_empty(),
    };
    history.record_intent(from, intended);
    let injected = match script.schedule {
        Schedule::Random { at_once, duration, .. } => {
            let mut scheduler = NemesisScheduler::new(script.nemeses.clone(), at_once);
            scheduler.run(&mut session.context, duration, &interrupted).await
        }
        Schedule::Sequence(steps) => {
            let mut steps = steps.to_vec();
            steps.retain(|step| script.nemeses.iter().any(|nemesis| nemesis.name == step.nemesis));
            sequence::run(session, &steps, &interrupted).await
        }
    };
    if let Err(error) = injected {
        // The history up to this point is still checked.
        history.record_violation(format!("the faults ended early: {error:#}"));
    }
    let healed = history.now();
    history.record().healed = healed;
    if let Err(error) = session.context.wait_until_healthy(RECOVERY_TIMEOUT).await {
        history.record_violation(format!("after all faults were undone: {error:#}"));
    }
    tokio::time::sleep(FAULT_FREE_PERIOD).await;
    eprintln!("{:>8.1} s  reading the final state and checking the history", history.now() as f64 / 1e6);
    clients.stop_all("a client").await?;
    session.finish(&script.workloads).await;
    let seen =
        async { workloads::wait_for_watchers(&history, session.write_marker().await?, WATCH_CATCH_UP_TIMEOUT).await };
    if let Err(error) = seen.await {
        history.record_violation(format!("{error:#}"));
    }
    followers.stop_all("a follower").await?;
    match observe::wait_for_final_state(&session.context, &session.namespace, CONVERGENCE_TIMEOUT).await {
        Ok(rest) => history.record().final_state = rest,
        Err(error) => history.record_violation(format!("failed to read the final state of the cluster: {error:#}")),
    }
    if has_hostile_tenant {
        let processes = observe::processes(&*session.context.target).await;
        history.record().tenants.processes_after = processes;
    }
    if script.has_workload(workloads::HOARD) {
        for master in session.context.masters() {
            let kills = session.context.target.machine(&master.name)?.oom_kills()?;
            history.record().oom_kills.insert(master.name, kills);
        }
    }
    let ended = history.now();
    history.record().ended = ended;
    Ok(())
}

/// Takes the recorded data out of the history.
fn take_record(history: &Recorder) -> History {
    std::mem::take(&mut *history.record())
}
