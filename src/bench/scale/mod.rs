//! `hactl-bench scale`: fills a cluster with hollow nodes and Ready pods, and measures the time that this takes and
//! what the masters use at rest. `services` and `failover` measure the proxies and a failover under that load.
//!
//! **Invariant:** the benchmark neither lists nor watches the pods of its load. Once the nodes have joined, a failed
//! measurement does not end the run.

mod failover;
mod services;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use daemon::process;
use futures::{StreamExt as _, TryStreamExt as _};
use hactl::cli::client::admin;
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::output::{ProgressLine, note, pluralize};
use http_body_util::BodyExt as _;
use hyper::Method;
use objects::meta;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::failover::killer::LeaderKiller;
use super::flags;
use super::fleet::{HOLLOW, HollowNodeFleet, RUN_LABEL};
use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::memory::{ResidentMemory, number_after};

/// The default `max-pods` of a node.
const MAX_PODS_PER_NODE: u32 = 110;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of starting Deployments whose status is read in one poll.
const MAX_POLLED_DEPLOYMENTS: usize = 128;
/// Number of Deployments or Services that are created at a time.
const CREATE_CONCURRENCY: usize = 16;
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

  # Add Services, measure the proxy of a local cluster's node, and kill the leader three times
  hactl-bench scale --nodes 100 --pods 3000 --services 400 --proxy-node node-1 --kills 3

  # Reach the limits of Kubernetes, and keep that load for five minutes
  hactl-bench scale --nodes 5000 --pods 150000 --duration 5m -o json")]
pub struct ScaleBenchArgs {
    /// Number of hollow nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    nodes: u32,
    /// Number of pods, at most 110 per node
    #[arg(long, value_name = "N", default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// Maximum number of pods of each Deployment
    #[arg(long, value_name = "N", default_value_t = 250, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: u32,
    /// Number of Services, each for one Deployment. With Services, every hollow node follows the network feed
    #[arg(long, value_name = "N", default_value_t = 0)]
    services: u32,
    /// A real node on this machine, whose rules are verified and timed; needs root and --services
    #[arg(long, value_name = "NAME")]
    proxy_node: Option<String>,
    /// Number of pods whose time from readiness to a rule on --proxy-node is measured
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    samples: u32,
    /// Number of times to kill and restart the leader under the full load; needs a local cluster
    #[arg(long, value_name = "N", default_value_t = 0)]
    kills: u32,
    /// Number of namespaces over which the Deployments are spread
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    namespaces: u32,
    /// No further Deployment is created while this many pods are not Ready yet
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    max_starting: u32,
    /// Duration of each measurement at rest, which follows a pause of half as long
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = flags::duration)]
    rest: Duration,
    /// How long to keep the load after the measurements; nodes that are not Ready are still counted
    #[arg(long, value_name = "DURATION", value_parser = flags::duration)]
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
    results: Mutex<Value>,
    /// The errors of the stages that have failed.
    errors: Mutex<Vec<String>>,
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
        ensure!(self.services <= self.pods, "--services: each Service needs a pod");
        ensure!(self.proxy_node.is_none() || self.services > 0, "--proxy-node needs --services");
        let killer = match self.kills {
            0 => None,
            _ => Some(LeaderKiller::new(&self.access.path()?).context("--kills")?),
        };

        let masters = ApiServerEndpoints::all_masters(&self.access).await?;
        let fleet = HollowNodeFleet::new(&self.access, self.nodes, self.services > 0).await?;
        let stop = CancellationToken::new();
        process::cancel_on_signal(stop.clone())?;
        let results = Mutex::new(json!({
            "bench": "scale", "nodes": self.nodes, "pods": self.pods, "replicas": self.replicas_of(0),
            "services": self.services,
        }));
        let mut run =
            ScaleBenchRun { args: self, masters, fleet, namespaces: Vec::new(), results, errors: Mutex::default() };

        let measured = stop.run_until_cancelled(Box::pin(run.measure(killer))).await.unwrap_or(Ok(()));
        let reported = run.report_readiness().await;
        let errors = std::mem::take(run.errors.get_mut());
        run.results.get_mut()["errors"] = json!(errors);
        if run.args.output.is_some() {
            println!("{:#}", run.results.get_mut());
        }

        let removed = run.delete_namespaces().await;
        let stopped = run.fleet.stop(run.args.keep).await;
        measured.and(reported).and(removed).and(stopped)?;
        ensure!(errors.is_empty(), "{}", errors.join("; "));
        Ok(())
    }

    /// Returns the number of Deployments.
    fn deployments(&self) -> u32 {
        self.pods.div_ceil(self.replicas).max(self.services)
    }

    /// Returns the number of pods of the Deployment with index `number`.
    fn replicas_of(&self, number: u32) -> u32 {
        self.pods / self.deployments() + u32::from(number < self.pods % self.deployments())
    }
}

impl ScaleBenchRun {
    /// Prints a result as text. With JSON output it goes to stderr, because a long run should show it at once.
    fn print(&self, line: &str) {
        if self.args.output.is_some() { note(line) } else { println!("{line}") }
    }

    /// Runs one stage. Its error is printed at once, and fails the command only at the end.
    async fn stage<T>(&self, name: &str, work: impl Future<Output = Result<T>>) -> Option<T> {
        let error = match work.await {
            Ok(value) => return Some(value),
            Err(error) => format!("{name} failed: {error:#}"),
        };
        self.print(&error);
        self.errors.lock().push(error);
        None
    }

    /// Returns the namespace of the Deployment and the Service with index `number`.
    fn namespace(&self, number: u32) -> &str {
        &self.namespaces[number as usize % self.namespaces.len()]
    }

    async fn measure(&mut self, killer: Option<LeaderKiller>) -> Result<()> {
        let table = self.find_table().await?;
        let has_services = self.args.services > 0;
        let rest = self.args.rest;
        self.measure_rest("empty", rest.min(MAX_BASELINE_TIME)).await?;
        self.create_namespaces().await?;

        let seconds = self.fleet.start().await?.as_secs_f64();
        self.results.lock()["nodes_seconds"] = json!(seconds);
        self.print(&format!("{} nodes Ready after {seconds:.1} s", self.args.nodes));
        self.stage("measuring at rest", self.measure_rest("nodes", rest)).await;

        if has_services {
            self.stage("creating the Services", self.create_services()).await;
        }
        self.stage("starting the pods", self.start_pods()).await;
        if has_services {
            self.stage("verifying the Services", self.verify_services(table.as_deref())).await;
        }
        self.stage("measuring at rest", self.measure_rest("pods", rest)).await;
        if let Some(table) = &table {
            self.stage("measuring the rules", self.measure_rules(table)).await;
        }

        if let Some(killer) = &killer {
            for round in 1..=self.args.kills {
                self.stage(&format!("kill {round}"), Box::pin(self.measure_failover(killer, round))).await;
            }
            if has_services {
                self.stage("verifying the Services after the kills", self.verify_services(table.as_deref())).await;
            }
        }

        if let Some(duration) = self.args.duration {
            self.keep_load(duration).await;
        }
        Ok(())
    }

    async fn keep_load(&self, duration: Duration) {
        let since = Instant::now();
        let mut progress = ProgressLine::start("keeping the load");
        while since.elapsed() < duration {
            let ready = self.fleet.ready();
            let lost = self.fleet.ever_not_ready();
            progress.update(&format!("{ready} nodes are Ready, {lost} were ever not Ready"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        progress.done("ended");
    }

    async fn create_namespaces(&mut self) -> Result<()> {
        let api = self.masters.connect_any().await?;
        for number in 0..self.args.namespaces.min(self.args.deployments()) {
            let name = format!("bench-{}-{number}", self.fleet.id);
            api.create_namespace(&name).await?;
            self.namespaces.push(name);
        }
        Ok(())
    }

    async fn create_deployment(&self, api: &ApiServerConnection, number: u32) -> Result<StartingDeployment> {
        let name = load_name(number);
        let replicas = self.args.replicas_of(number);
        let path = format!("/apis/apps/v1/namespaces/{}/deployments", self.namespace(number));
        create(api, &path, &deployment(&name, replicas, &self.fleet.id)).await?;
        Ok(StartingDeployment { path: format!("{path}/{name}"), replicas, ready: 0 })
    }

    /// Creates the Deployments, and waits until all their pods are Ready.
    async fn start_pods(&self) -> Result<()> {
        let ScaleBenchArgs { pods, max_starting, .. } = self.args;
        let deployments = self.args.deployments();
        let mut api = self.masters.connect_any().await?;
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
                let allowed =
                    max_starting.saturating_sub(count_not_ready(&starting)).div_ceil(self.args.replicas_of(0));
                let numbers = futures::stream::iter(created..deployments).take(allowed as usize);
                let mut requests =
                    numbers.map(|number| self.create_deployment(&api, number)).buffered(CREATE_CONCURRENCY);
                while let Some(deployment) = requests.try_next().await? {
                    created += 1;
                    requested += deployment.replicas;
                    starting.push(deployment);
                }
                anyhow::Ok(())
            };
            if let Err(error) = step.await {
                note(format!("a request failed and is repeated: {error:#}"));
                match self.masters.connect_any().await {
                    Ok(connection) => api = connection,
                    Err(error) => note(format!("{error:#}")),
                }
            }
            let now_ready = requested - count_not_ready(&starting);
            if std::mem::replace(&mut ready, now_ready) < now_ready {
                advanced = Instant::now();
            }
            let seconds = since.elapsed().as_secs_f64();
            let rate = f64::from(ready) / seconds;
            let lost = self.fleet.ever_not_ready();
            self.results.lock()["pods_ready"] = json!(ready);
            self.results.lock()["pods_seconds"] = json!(seconds);
            self.results.lock()["pods_per_s"] = json!(rate);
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
    async fn measure_rest(&self, stage: &str, time: Duration) -> Result<()> {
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
        self.results.lock()["at_rest"][stage] = rows.into();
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
    async fn report_readiness(&self) -> Result<()> {
        let ready = self.fleet.ready();
        let lost = self.fleet.ever_not_ready();
        let prefix = self.fleet.name_prefix();
        self.results.lock()["nodes_ready"] = json!(ready);
        self.results.lock()["nodes_ever_not_ready"] = json!(lost);
        let path = "/api/v1/namespaces/default/events?fieldSelector=reason%3DNodeNotReady";
        let list =
            self.masters.connect_any().await?.json(Method::GET, path, None).await.context("cannot list the Events")?;
        let is_own = |event: &&Value| meta::text(event, &["involvedObject", "name"]).starts_with(&prefix);
        let own = meta::list(&list, &["items"]).iter().filter(is_own);
        let events: u64 = own.map(|event| event["count"].as_u64().unwrap_or(1)).sum();
        self.results.lock()["node_not_ready_events"] = json!(events);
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

/// Fails if `work` takes longer than `timeout`.
async fn within<T>(timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(timeout, work).await.with_context(|| format!("no result after {} s", timeout.as_secs()))?
}

/// Creates an object, unless an earlier request has done so without a response.
async fn create(api: &ApiServerConnection, path: &str, object: &Value) -> Result<()> {
    match api.json(Method::POST, path, Some(object)).await {
        Err(error) if error.to_string().starts_with("409") && error.to_string().contains("already exists") => Ok(()),
        created => created.map(drop),
    }
}

/// Returns the name of the Deployment and the Service with index `number`.
fn load_name(number: u32) -> String {
    format!("load-{number}")
}

fn count_not_ready(starting: &[StartingDeployment]) -> u32 {
    starting.iter().map(|deployment| deployment.replicas - deployment.ready).sum()
}

/// Reads the status of the oldest starting Deployments, and forgets those whose pods are all Ready.
async fn poll_deployments(api: &ApiServerConnection, starting: &mut Vec<StartingDeployment>) -> Result<()> {
    let oldest = starting.iter().take(MAX_POLLED_DEPLOYMENTS);
    let requests = oldest.map(|deployment| api.json(Method::GET, &deployment.path, None));
    let objects = futures::future::try_join_all(Vec::from_iter(requests)).await?;
    for (deployment, object) in starting.iter_mut().zip(objects) {
        let ready = object["status"]["readyReplicas"].as_u64().unwrap_or(0);
        deployment.ready = u32::try_from(ready).unwrap_or(u32::MAX).min(deployment.replicas);
    }
    starting.retain(|deployment| deployment.ready < deployment.replicas);
    Ok(())
}

/// Returns the template of an ordinary pod, with requests and a ServiceAccount token, for the nodes of one run.
fn pod_template(app: &str, run_id: &str) -> Value {
    let requests = json!({"cpu": "100m", "memory": "100Mi"});
    let spec = json!({
        "containers": [{"name": "app", "image": "app:1", "resources": {"requests": requests}}],
        "nodeSelector": {RUN_LABEL: run_id},
        "tolerations": [{"key": HOLLOW, "operator": "Exists"}],
    });
    json!({"metadata": {"labels": {"app": app}}, "spec": spec})
}

fn deployment(name: &str, replicas: u32, run_id: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": pod_template(name, run_id),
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
