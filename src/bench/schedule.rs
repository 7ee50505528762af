//! `hactl-bench schedule`: benchmarks the scheduler in memory in this process, and then the cluster's scheduler through
//! Raft.
//!
//! **Invariant:** the Nodes that the benchmark creates are never Ready and have their own zones. They accept only pods
//! that tolerate every taint, and do not affect evictions in other zones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use control::admission::admit_now;
use control::object::write;
use control::scheduler::{Scheduler, SchedulingDecision};
use control::{ReconcileContext, Services};
use daemon::process;
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::output::ProgressLine;
use hyper::Method;
use serde_json::{Value, json};
use state::resource::PODS;
use state::{Command, RaftEntryId, Resource, State, StoreTransactionOp};
use tokio_util::sync::CancellationToken;

use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::pods::{median, verdict};

const LABEL: &str = "hactl.io/bench-schedule";
const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const NODES: &str = "/api/v1/nodes";
const PREEMPTIONS: usize = 9;
const TARGET_PREEMPTION_TIME: Duration = Duration::from_millis(50);
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Measure pods scheduled per second: in memory, and through Raft on fake Nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Measure the scheduler alone, without a cluster
  hactl-bench schedule --in-memory --nodes 100 --pods 1000")]
pub struct SchedulerBenchArgs {
    /// Number of nodes, spread over three zones
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(12..=20_000))]
    nodes: u32,
    /// Number of pods, at most 100 per node
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pods: u32,
    /// Run only the in-memory benchmark, which needs no cluster
    #[arg(long)]
    in_memory: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

fn node(run: &str, number: usize, pod_capacity: usize, ready: &str) -> Value {
    let name = format!("{run}-{number}");
    json!({
        "metadata": {"name": name, "labels": {LABEL: run, HOST: name, ZONE: format!("{run}-{}", number % 3)}},
        "status": {
            "allocatable": {"cpu": "32", "memory": "128Gi", "pods": pod_capacity.to_string()},
            "conditions": [{"type": "Ready", "status": ready}],
        },
    })
}

fn pod(namespace: &str, number: usize, mut spec: Value) -> Value {
    spec["containers"] =
        json!([{"name": "app", "image": "app:1", "resources": {"requests": {"cpu": "100m", "memory": "100Mi"}}}]);
    spec["automountServiceAccountToken"] = false.into();
    json!({"metadata": {"name": format!("pod-{number:06}"), "namespace": namespace}, "spec": spec})
}

/// Returns a pod with anti-affinity to its group per node and a topology spread constraint over zones.
fn constrained_pod(number: usize, group: usize) -> Value {
    let own = json!({"matchLabels": {"app": group.to_string()}});
    let apart =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"labelSelector": own, "topologyKey": HOST}]});
    let spread = json!({"labelSelector": own, "topologyKey": ZONE, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"});
    let mut pod =
        pod("default", number, json!({"affinity": {"podAntiAffinity": apart}, "topologySpreadConstraints": [spread]}));
    pod["metadata"]["labels"] = own["matchLabels"].clone();
    pod
}

fn print_rate(what: &str, pods: usize, took: Duration, aim: f64) {
    let rate = pods as f64 / took.as_secs_f64();
    println!("{:<7} {what}: {rate:.0} pods/s (aim: {aim})", verdict(rate >= aim));
}

impl SchedulerBenchArgs {
    /// Runs the scheduler benchmarks and prints each result next to its target.
    pub async fn run(self) -> Result<()> {
        let nodes = self.nodes as usize;
        let pods = self.pods as usize;
        ensure!(pods <= nodes * 100, "--pods: {nodes} nodes take at most {}", nodes * 100);
        base::task::blocking(move || in_memory(nodes, pods)).await?;
        if self.in_memory {
            return Ok(());
        }
        let api = ApiServerEndpoints::from_kubeconfig(&self.access, &[]).await?.connect(0).await?;
        let run = format!("bench-{}", objects::meta::suffix(rand::random()));
        let stop = CancellationToken::new();
        process::cancel_on_signal(stop.clone())?;
        api.create_namespace(&run).await?;
        let measured = stop.run_until_cancelled(through_raft(&api, &run, nodes, pods)).await;
        let removed = api.request(Method::DELETE, &format!("{NODES}?labelSelector={LABEL}%3D{run}"), None).await;
        api.delete_namespace(&run).await?;
        removed.with_context(|| format!("remove the nodes with `kubectl delete nodes -l {LABEL}`"))?;
        measured.unwrap_or(Ok(()))
    }
}

/// Creates all pods as pending, then measures the time from creating the first Node until the last pod is bound.
async fn through_raft(api: &ApiServerConnection, run: &str, nodes: usize, pods: usize) -> Result<()> {
    let path = format!("/api/v1/namespaces/{run}/pods");
    let until = async |below: &str, holds: fn(&Value) -> bool| {
        let since = Instant::now();
        while !holds(&api.json(Method::GET, &format!("{path}{below}"), None).await?) {
            ensure!(since.elapsed() < STEP_TIMEOUT, "pods are still pending; check `hactl cluster status`");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let progress = ProgressLine::start(format!("creating {pods} pods"));
    let spec = json!({
        "nodeSelector": {LABEL: run}, "tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 0,
    });
    api.create_all(&path, pods, |number| pod(run, number, spec.clone())).await?;
    until(&format!("/pod-{:06}", pods - 1), |last| last["status"]["conditions"].is_array()).await?;
    progress.done("all pending");
    let since = Instant::now();
    api.create_all(NODES, nodes, |number| node(run, number, pods.div_ceil(nodes) + 10, "Unknown")).await?;
    until("?fieldSelector=spec.nodeName%3D&limit=1", |waiting| waiting["items"][0].is_null()).await?;
    print_rate("through Raft, including node creation", pods, since.elapsed(), 2500.0);
    Ok(())
}

fn in_memory(nodes: usize, pods: usize) -> Result<()> {
    let plain = |number| pod("default", number, json!({}));
    let took = SchedulerBenchCluster::new(nodes, 110)?.bind((0..pods).map(plain))?;
    print_rate("alone, plain", pods, took, 20_000.0);
    let group = (nodes / 2).min(100);
    let took = SchedulerBenchCluster::new(nodes, 220)?
        .bind((0..pods).map(|number| constrained_pod(number, number / group)))?;
    print_rate("alone, with anti-affinity and spread", pods, took, 3000.0);

    let pod_capacity = pods.div_ceil(nodes);
    let mut full = SchedulerBenchCluster::new(nodes, pod_capacity)?;
    full.bind((0..nodes * pod_capacity).map(plain))?;
    let times = (0..PREEMPTIONS).map(|number| {
        let spec = json!({"priorityClassName": "system-cluster-critical"});
        full.create("pods", pod("kube-system", number, spec))?;
        Ok(full.settle()?.0)
    });
    let took = median(times.collect::<Result<_>>()?);
    let victims = full.root.list(PODS, None).filter(|(_, pod)| pod.header.deletion_ms != 0).count();
    ensure!(victims == PREEMPTIONS, "{victims} pods were preempted for {PREEMPTIONS}");
    println!(
        "{:<7} alone, one preemption in a full cluster: {took:.1?} (aim: {TARGET_PREEMPTION_TIME:?})",
        verdict(took <= TARGET_PREEMPTION_TIME)
    );
    Ok(())
}

/// An in-memory cluster state with a scheduler. Timings cover all scheduler work, from reading events to encoding
/// commands, but not applying the commands.
struct SchedulerBenchCluster {
    root: State,
    scheduler: Scheduler,
    services: Services,
    cx: ReconcileContext,
    index: u64,
}

impl SchedulerBenchCluster {
    fn new(nodes: usize, pod_capacity: usize) -> Result<Self> {
        let services = Services::default();
        // The controllers run only before there are nodes, so they need no heartbeats and no timers.
        let cx = services.context(&state::State::default(), jiff::Timestamp::now(), 1, Arc::default());
        let mut model = Self { root: State::default(), scheduler: Scheduler::default(), services, cx, index: 0 };
        let version = state::op::OpKind::RaiseVersion(state::RaiseVersionOp { version: state::VERSION });
        model.apply(&Command { ops: vec![StoreTransactionOp { kind: Some(version) }], ..Command::default() });
        // Run the controllers twice: first to create the namespaces, then the objects in them.
        for controller in [control::controllers::ALL; 2].into_iter().flatten() {
            for key in (controller.resync)(&model.root) {
                for intent in (controller.reconcile)(&model.root, &key, &mut model.cx)?.writes {
                    let command = admit_now(intent, &model.root, &model.cx, &model.services)?;
                    model.apply(&command);
                }
            }
        }
        (0..nodes).try_for_each(|number| model.create("nodes", node("node", number, pod_capacity, "True")))?;
        model.settle()?;
        Ok(model)
    }

    fn apply(&mut self, command: &Command) {
        self.index += 1;
        self.root.apply(RaftEntryId { term: 1, index: self.index }, command);
    }

    fn create(&mut self, resource: &str, object: Value) -> Result<()> {
        let intent = write::create(Resource::new("", resource), object, &mut self.cx);
        let command = admit_now(intent, &self.root, &self.cx, &self.services)?;
        self.apply(&command);
        Ok(())
    }

    /// Runs the scheduler until it is idle. Returns the time spent and the number of pods bound.
    fn settle(&mut self) -> Result<(Duration, usize)> {
        let mut took = Duration::ZERO;
        let mut bound = 0;
        loop {
            let since = Instant::now();
            let index = self.index;
            let placements = self.scheduler.schedule(&self.root, &mut self.cx);
            took += since.elapsed();
            bound += placements.iter().filter(|one| matches!(one.decision, SchedulingDecision::Bind(_))).count();
            for intent in placements.into_iter().flat_map(|one| one.writes) {
                let since = Instant::now();
                let command = admit_now(intent, &self.root, &self.cx, &self.services)?;
                took += since.elapsed();
                self.apply(&command);
            }
            if self.index == index && !self.scheduler.has_backlog() {
                return Ok((took, bound));
            }
        }
    }

    fn bind(&mut self, mut pods: impl ExactSizeIterator<Item = Value>) -> Result<Duration> {
        let count = pods.len();
        pods.try_for_each(|pod| self.create("pods", pod))?;
        let (took, bound) = self.settle()?;
        ensure!(bound == count, "only {bound} of {count} pods found a node");
        Ok(took)
    }
}
