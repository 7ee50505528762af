//! `hactl-bench scale`: fills a cluster with hollow nodes and Ready pods, and measures the time that this takes and
//! what the masters use at rest.
//!
//! **Invariant:** the benchmark neither lists nor watches pods, so its own requests do not grow with their number.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use daemon::process;
use hactl::cli::bench::options;
use hactl::cli::client::admin;
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::output::{ProgressLine, note, pluralize};
use http_body_util::BodyExt as _;
use hyper::Method;
use objects::meta;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::fleet::{HOLLOW, HollowNodeFleet, RUN_LABEL};
use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::memory::{ResidentMemory, number_after};

/// The default `max-pods` of a node.
const MAX_PODS_PER_NODE: u32 = 110;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The run fails if no further pod becomes Ready for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time for which the cluster is measured before it has any load.
const MAX_BASELINE_TIME: Duration = Duration::from_secs(2);
/// The unit of the CPU times in `/proc`, which Linux fixes.
const TICKS_PER_SECOND: f64 = 100.0;

/// Fill the cluster with hollow nodes and Ready pods, and measure the time and the masters' CPU and memory
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Start 3,000 pods on 100 hollow nodes
  hactl-bench scale --nodes 100 --pods 3000

  # Reach the limits of Kubernetes, and keep that load for five minutes
  hactl-bench scale --nodes 5000 --pods 150000 --duration 5m -o json")]
pub struct ScaleBenchArgs {
    /// Number of hollow nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    nodes: u32,
    /// Number of pods, at most 110 per node
    #[arg(long, value_name = "N", default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// Number of pods of each Deployment
    #[arg(long, value_name = "N", default_value_t = 250, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: u32,
    /// Number of namespaces over which the Deployments are spread
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    namespaces: u32,
    /// No further Deployment is created while this many pods are not Ready yet
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    max_starting: u32,
    /// Duration of each measurement at rest, which follows a pause of half as long
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = options::duration)]
    rest: Duration,
    /// How long to keep the load after the measurements; nodes that are not Ready are still counted
    #[arg(long, value_name = "DURATION", value_parser = options::duration)]
    duration: Option<Duration>,
    /// Do not delete the Nodes and namespaces at the end
    #[arg(long)]
    keep: bool,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// One run of the benchmark, and its results so far.
struct ScaleBenchRun {
    args: ScaleBenchArgs,
    masters: ApiServerEndpoints,
    fleet: HollowNodeFleet,
    /// The namespaces that have been created.
    namespaces: Vec<String>,
    results: Value,
}

/// A Deployment of which not all pods are Ready yet.
struct StartingDeployment {
    path: String,
    replicas: u32,
    ready: u32,
}

/// The resource usage of one process at one moment.
struct ProcessUsage {
    at: Instant,
    cpu_seconds: f64,
    memory: ResidentMemory,
}

impl ScaleBenchArgs {
    /// Runs the benchmark. After an error or a signal it still prints the results so far, and cleans up.
    pub async fn run(self) -> Result<()> {
        let capacity = self.nodes * MAX_PODS_PER_NODE;
        ensure!(self.pods <= capacity, "--pods: {} nodes take at most {capacity}", self.nodes);
        let masters = ApiServerEndpoints::all_masters(&self.access).await?;
        let fleet = HollowNodeFleet::new(&self.access, self.nodes).await?;
        let stop = CancellationToken::new();
        process::cancel_on_signal(stop.clone())?;
        let results = json!({"bench": "scale", "nodes": self.nodes, "pods": self.pods, "replicas": self.replicas});
        let mut run = ScaleBenchRun { args: self, masters, fleet, namespaces: Vec::new(), results };
        let measured = stop.run_until_cancelled(run.measure()).await.unwrap_or(Ok(()));
        let reported = run.report_readiness().await;
        if run.args.output.is_some() {
            println!("{:#}", run.results);
        }
        let removed = run.delete_namespaces().await;
        let stopped = run.fleet.stop(run.args.keep).await;
        measured.and(reported).and(removed).and(stopped)
    }
}

impl ScaleBenchRun {
    /// Prints a result as text. With JSON output it goes to stderr, because a long run should show it at once.
    fn print(&self, line: &str) {
        if self.args.output.is_some() { note(line) } else { println!("{line}") }
    }

    async fn measure(&mut self) -> Result<()> {
        let rest = self.args.rest;
        self.measure_rest("empty", rest.min(MAX_BASELINE_TIME)).await?;

        let seconds = self.fleet.start().await?.as_secs_f64();
        self.results["nodes_seconds"] = json!(seconds);
        self.print(&format!("{} nodes Ready after {seconds:.1} s", self.args.nodes));
        self.measure_rest("nodes", rest).await?;

        self.start_pods().await?;
        self.measure_rest("pods", rest).await?;

        let Some(duration) = self.args.duration else { return Ok(()) };
        let since = Instant::now();
        let mut progress = ProgressLine::start("keeping the load");
        while since.elapsed() < duration {
            let ready = self.fleet.ready();
            let lost = self.fleet.ever_not_ready();
            progress.update(&format!("{ready} nodes are Ready, {lost} were ever not Ready"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        progress.done("ended");
        Ok(())
    }

    /// Creates the Deployments, and waits until all their pods are Ready.
    async fn start_pods(&mut self) -> Result<()> {
        let ScaleBenchArgs { pods, replicas, namespaces, max_starting, .. } = self.args;
        let deployments = pods.div_ceil(replicas);
        let mut api = self.masters.connect_any().await?;
        for number in 0..namespaces.min(deployments) {
            let name = format!("bench-{}-{number}", self.fleet.id);
            api.create_namespace(&name).await?;
            self.namespaces.push(name);
        }
        let mut progress = ProgressLine::start(format!(
            "starting {} in {}",
            pluralize(pods, "pod"),
            pluralize(deployments, "Deployment")
        ));
        let since = Instant::now();
        let mut advanced = Instant::now();
        let mut starting = Vec::new();
        let mut created = 0_u32;
        let mut requested = 0_u32;
        let mut ready = 0_u32;
        while ready < pods {
            tokio::time::sleep(POLL_INTERVAL).await;
            let step = async {
                poll_deployments(&api, &mut starting).await?;
                while requested < pods && count_not_ready(&starting) < max_starting {
                    let namespace = &self.namespaces[created as usize % self.namespaces.len()];
                    let name = format!("load-{created}");
                    let replicas = replicas.min(pods - requested);
                    let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
                    match api.json(Method::POST, &path, Some(&deployment(&name, replicas, &self.fleet.id))).await {
                        // After a conflict, an earlier request has succeeded without a response.
                        Err(error) if !error.to_string().starts_with("409") => return Err(error),
                        _ => starting.push(StartingDeployment { path: format!("{path}/{name}"), replicas, ready: 0 }),
                    }
                    (created, requested) = (created + 1, requested + replicas);
                }
                anyhow::Ok(())
            };
            if let Err(error) = step.await {
                note(format!("a request failed and is repeated: {error:#}"));
                api = self.masters.connect_any().await?;
            }
            let now_ready = requested - count_not_ready(&starting);
            if std::mem::replace(&mut ready, now_ready) < now_ready {
                advanced = Instant::now();
            }
            let seconds = since.elapsed().as_secs_f64();
            let rate = f64::from(ready) / seconds;
            let lost = self.fleet.ever_not_ready();
            self.results["pods_ready"] = json!(ready);
            self.results["pods_seconds"] = json!(seconds);
            self.results["pods_per_s"] = json!(rate);
            progress.update(&format!("{ready} Ready after {seconds:.0} s; {lost} nodes were ever not Ready"));
            ensure!(
                advanced.elapsed() < STALL_TIMEOUT,
                "no pod has become Ready for {} s; look at `kubectl get events -A`",
                STALL_TIMEOUT.as_secs()
            );
        }
        progress.done("all are Ready");
        let seconds = since.elapsed().as_secs_f64();
        self.print(&format!("{pods} pods Ready after {seconds:.1} s: {:.0} pods/s", f64::from(pods) / seconds));
        Ok(())
    }

    /// Lets the cluster settle, and then measures each master and this process for `time`.
    async fn measure_rest(&mut self, stage: &str, time: Duration) -> Result<()> {
        let progress = ProgressLine::start(format!("measuring at rest ({stage})"));
        let status = admin::status_with_leader(&self.args.access).await?;
        let mut members = status.members.iter().filter_map(|member| member.member.as_ref());
        let leader = members.find(|member| member.id == status.leader).map(|member| &member.api_address);
        tokio::time::sleep(time / 2).await;
        let before = self.sample().await?;
        tokio::time::sleep(time).await;
        let after = self.sample().await?;
        progress.done("done");
        let mut rows = Vec::new();
        for (number, (before, after)) in before.iter().zip(&after).enumerate() {
            let (process, role) = match self.masters.endpoints.get(number) {
                Some(address) => (address.as_str(), if Some(address) == leader { "leader" } else { "follower" }),
                None => ("this command", "hollow nodes"),
            };
            let ProcessUsage { cpu_seconds, memory, at } = *after;
            let cores = (cpu_seconds - before.cpu_seconds) / at.duration_since(before.at).as_secs_f64();
            self.print(&format!(
                "at rest ({stage}): {process} ({role}) {cores:.2} cores, {memory}; {cpu_seconds:.0} s of CPU so far"
            ));
            rows.push(json!({
                "process": process, "role": role, "cores": cores, "resident_bytes": memory.bytes,
                "resident_anon_bytes": memory.anon_bytes, "cpu_seconds": cpu_seconds,
            }));
        }
        self.results["at_rest"][stage] = rows.into();
        Ok(())
    }

    /// Returns the usage of each master, followed by that of this process.
    async fn sample(&self) -> Result<Vec<ProcessUsage>> {
        let mut all = Vec::new();
        for (number, address) in self.masters.endpoints.iter().enumerate() {
            let response = self.masters.connect(number).await?.request(Method::GET, "/metrics", None).await?;
            let body = response.into_body().collect().await?.to_bytes();
            let text = String::from_utf8_lossy(&body);
            let metric = |name| number_after(&text, name).with_context(|| format!("{address} does not report {name}"));
            all.push(ProcessUsage {
                at: Instant::now(),
                cpu_seconds: metric("process_cpu_seconds_total")?,
                memory: ResidentMemory::from_metrics(&text)
                    .with_context(|| format!("{address} does not report its resident memory"))?,
            });
        }
        all.push(own_usage().context("cannot read this process's usage from /proc")?);
        Ok(all)
    }

    /// Reports how many nodes were ever not Ready, and how often the masters have marked one so.
    async fn report_readiness(&mut self) -> Result<()> {
        let ready = self.fleet.ready();
        let lost = self.fleet.ever_not_ready();
        let prefix = self.fleet.name_prefix();
        self.results["nodes_ready"] = json!(ready);
        self.results["nodes_ever_not_ready"] = json!(lost);
        let path = "/api/v1/namespaces/default/events?fieldSelector=reason%3DNodeNotReady";
        let list =
            self.masters.connect_any().await?.json(Method::GET, path, None).await.context("cannot list the Events")?;
        let is_own = |event: &&Value| meta::text(event, &["involvedObject", "name"]).starts_with(&prefix);
        let own = meta::list(&list, &["items"]).iter().filter(is_own);
        let events: u64 = own.map(|event| event["count"].as_u64().unwrap_or(1)).sum();
        self.results["node_not_ready_events"] = json!(events);
        self.print(&format!("{ready} nodes are Ready, {lost} were ever not Ready; {events} NodeNotReady Events"));
        Ok(())
    }

    async fn delete_namespaces(&self) -> Result<()> {
        if !self.args.keep {
            let api = self.masters.connect_any().await?;
            for name in &self.namespaces {
                api.delete_namespace(name).await?;
            }
        }
        Ok(())
    }
}

fn count_not_ready(starting: &[StartingDeployment]) -> u32 {
    starting.iter().map(|deployment| deployment.replicas - deployment.ready).sum()
}

/// Reads the status of each starting Deployment, and forgets those whose pods are all Ready.
async fn poll_deployments(api: &ApiServerConnection, starting: &mut Vec<StartingDeployment>) -> Result<()> {
    let requests = starting.iter().map(|deployment| api.json(Method::GET, &deployment.path, None));
    let objects = futures::future::try_join_all(Vec::from_iter(requests)).await?;
    for (deployment, object) in starting.iter_mut().zip(objects) {
        let ready = object["status"]["readyReplicas"].as_u64().unwrap_or(0);
        deployment.ready = u32::try_from(ready).unwrap_or(u32::MAX).min(deployment.replicas);
    }
    starting.retain(|deployment| deployment.ready < deployment.replicas);
    Ok(())
}

/// Returns a Deployment of ordinary pods, with requests and a ServiceAccount token, for the nodes of one run.
fn deployment(name: &str, replicas: u32, run_id: &str) -> Value {
    let requests = json!({"cpu": "100m", "memory": "100Mi"});
    let spec = json!({
        "containers": [{"name": "app", "image": "app:1", "resources": {"requests": requests}}],
        "nodeSelector": {RUN_LABEL: run_id},
        "tolerations": [{"key": HOLLOW, "operator": "Exists"}],
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": spec},
        },
    })
}

fn own_usage() -> Option<ProcessUsage> {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).ok();
    let stat = read("stat")?;
    // The user and system times are the 12th and 13th fields after the name of the command.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    let ticks = times.map(|field| field.parse::<f64>().ok()).sum::<Option<f64>>()?;
    let memory = ResidentMemory::from_status(&read("status")?)?;
    Some(ProcessUsage { at: Instant::now(), cpu_seconds: ticks / TICKS_PER_SECOND, memory })
}
