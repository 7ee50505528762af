//! `hactl bench schedule`: the scheduler alone in this process, and the cluster's own through Raft.
//!
//! **Invariant:** the Nodes it makes in the cluster are never Ready and lie in zones of their own: they take no pod but those that
//! tolerate everything, and stop no eviction elsewhere.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use control::scheduler::{Decision, Scheduler};
use control::{Context, emit};
use hyper::Method;
use serde_json::{Value, json};
use state::{Command, EntryId, Op, State};
use tokio_util::sync::CancellationToken;

use super::super::credentials::Access;
use super::super::progress::Progress;
use super::super::run;
use super::http::{Connection, Masters};
use super::pods::{median, verdict};

const LABEL: &str = "hactl.io/bench-schedule";
const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const NODES: &str = "/api/v1/nodes";
const PREEMPTIONS: usize = 9;
const PREEMPTION_MAX: Duration = Duration::from_millis(50);
const STEP_WITHIN: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// How many pods are placed in a second: by the scheduler alone, and through Raft on Nodes without a machine
#[derive(Debug, clap::Args)]
pub struct Schedule {
    /// In three zones
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(12..=20_000))]
    nodes: u32,
    /// At most 100 for each node
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=500_000))]
    pods: u32,
    /// Only the scheduler alone, which needs no cluster
    #[arg(long)]
    in_memory: bool,
    #[command(flatten)]
    access: Access,
}

fn node(run: &str, number: usize, room: usize, ready: &str) -> Value {
    let name = format!("{run}-{number}");
    json!({
        "metadata": {"name": name, "labels": {LABEL: run, HOST: name, ZONE: format!("{run}-{}", number % 3)}},
        "status": {
            "allocatable": {"cpu": "32", "memory": "128Gi", "pods": room.to_string()},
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

/// No two of a group on one node, and as many in each zone.
fn demanding(number: usize, group: usize) -> Value {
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

impl Schedule {
    pub async fn run(self) -> Result<()> {
        let (nodes, pods) = (self.nodes as usize, self.pods as usize);
        ensure!(pods <= nodes * 100, "--pods: {nodes} nodes take at most {}", nodes * 100);
        tokio::task::spawn_blocking(move || in_memory(nodes, pods)).await??;
        if self.in_memory {
            return Ok(());
        }
        let api = Masters::of_kubernetes(&self.access, &[]).await?.connect(0).await?;
        let (run, stop) = (format!("bench-{}", objects::meta::suffix(rand::random())), CancellationToken::new());
        run::cancel_on_signal(stop.clone())?;
        api.create_namespace(&run).await?;
        let measured = stop.run_until_cancelled(through_raft(&api, &run, nodes, pods)).await;
        let removed = api.ask(Method::DELETE, &format!("{NODES}?labelSelector={LABEL}%3D{run}"), None).await;
        api.delete_namespace(&run).await?;
        removed.with_context(|| format!("remove the nodes with `kubectl delete nodes -l {LABEL}`"))?;
        measured.unwrap_or(Ok(()))
    }
}

/// All pods wait; timed from when the first Node is made until the last pod is bound.
async fn through_raft(api: &Connection, run: &str, nodes: usize, pods: usize) -> Result<()> {
    let path = format!("/api/v1/namespaces/{run}/pods");
    let until = async |below: &str, holds: fn(&Value) -> bool| {
        let since = Instant::now();
        while !holds(&api.json(Method::GET, &format!("{path}{below}"), None).await?) {
            ensure!(since.elapsed() < STEP_WITHIN, "pods still wait; look at `hactl cluster status`");
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    };
    let progress = Progress::start(format!("making {pods} pods"));
    let spec = json!({"nodeSelector": {LABEL: run}, "tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 0});
    api.create_all(&path, pods, |number| pod(run, number, spec.clone())).await?;
    until(&format!("/pod-{:06}", pods - 1), |last| last["status"]["conditions"].is_array()).await?;
    progress.done("all wait");
    let since = Instant::now();
    api.create_all(NODES, nodes, |number| node(run, number, pods.div_ceil(nodes) + 10, "Unknown")).await?;
    until("?fieldSelector=spec.nodeName%3D&limit=1", |waiting| waiting["items"][0].is_null()).await?;
    print_rate("through Raft, with the making of the nodes", pods, since.elapsed(), 2500.0);
    Ok(())
}

fn in_memory(nodes: usize, pods: usize) -> Result<()> {
    let plain = |number| pod("default", number, json!({}));
    let took = Model::new(nodes, 110)?.bind((0..pods).map(plain))?;
    print_rate("alone, plain", pods, took, 20_000.0);
    let group = (nodes / 2).min(100);
    let took = Model::new(nodes, 220)?.bind((0..pods).map(|number| demanding(number, number / group)))?;
    print_rate("alone, with anti-affinity and spread", pods, took, 3000.0);

    let room = pods.div_ceil(nodes);
    let mut full = Model::new(nodes, room)?;
    full.bind((0..nodes * room).map(plain))?;
    let times = (0..PREEMPTIONS).map(|number| {
        let spec = json!({"priorityClassName": "system-cluster-critical"});
        full.create("pods", pod("kube-system", number, spec))?;
        Ok(full.settle().0)
    });
    let took = median(times.collect::<Result<_>>()?);
    let victims = full.root.list("", "pods", None).filter(|(_, pod)| pod.header.deletion_ms != 0).count();
    ensure!(victims == PREEMPTIONS, "{victims} pods were preempted for {PREEMPTIONS}");
    println!(
        "{:<7} alone, one preemption in a full cluster: {took:.1?} (aim: {PREEMPTION_MAX:?})",
        verdict(took <= PREEMPTION_MAX)
    );
    Ok(())
}

/// A state and a scheduler. Timed is all that the scheduler does, from reading events to encoded commands; not applying those.
struct Model {
    root: State,
    scheduler: Scheduler,
    cx: Context,
    index: u64,
}

impl Model {
    fn new(nodes: usize, room: usize) -> Result<Self> {
        let cx = Context::new(jiff::Timestamp::now(), 1, Arc::default());
        let mut model = Self { root: State::default(), scheduler: Scheduler::default(), cx, index: 0 };
        let version = state::op::Kind::RaiseVersion(state::RaiseVersion { version: state::VERSION });
        model.apply(&Command { ops: vec![Op { kind: Some(version) }], ..Command::default() });
        // Namespaces, and then what lies in them.
        for row in [control::controllers::ALL; 2].into_iter().flatten() {
            for key in (row.resync)(&model.root) {
                (row.plan)(&model.root, &key, &mut model.cx).commands.iter().for_each(|command| model.apply(command));
            }
        }
        (0..nodes).try_for_each(|number| model.create("nodes", node("node", number, room, "True")))?;
        model.settle();
        Ok(model)
    }

    fn apply(&mut self, command: &Command) {
        self.index += 1;
        self.root.apply(EntryId { term: 1, index: self.index }, command);
    }

    fn create(&mut self, resource: &str, object: Value) -> Result<()> {
        let command = emit::create(&self.root, "", resource, object, &mut self.cx).map_err(anyhow::Error::msg)?;
        self.apply(&command);
        Ok(())
    }

    /// The time it took, and how many pods were bound.
    fn settle(&mut self) -> (Duration, usize) {
        let (mut took, mut bound) = (Duration::ZERO, 0);
        loop {
            let (since, index) = (Instant::now(), self.index);
            let placements = self.scheduler.plan(&self.root, &mut self.cx);
            took += since.elapsed();
            bound += placements.iter().filter(|one| matches!(one.decision, Decision::Bind(_))).count();
            placements.iter().flat_map(|one| &one.commands).for_each(|command| self.apply(command));
            if self.index == index && !self.scheduler.has_backlog() {
                return (took, bound);
            }
        }
    }

    fn bind(&mut self, mut pods: impl ExactSizeIterator<Item = Value>) -> Result<Duration> {
        let count = pods.len();
        pods.try_for_each(|pod| self.create("pods", pod))?;
        let (took, bound) = self.settle();
        ensure!(bound == count, "only {bound} of {count} pods found a node");
        Ok(took)
    }
}
