//! `hactl-bench api`: measures the client-visible performance of hactl or any other Kubernetes API server, and compares
//! it with targets.
//!
//! ```text
//! unschedulable pods ─▶ informer sync ─▶ memory ─▶ watch ─▶ reads ─▶ creates ─▶ direct store writes ─▶ CRDs ─▶ targets
//! ```
//!
//! Pods come first, so that memory is measured while the server holds them and no other benchmark data.
//!
//! **Invariant:** all objects but the CRDs are in one dedicated namespace. The namespace and the CRDs are deleted at
//! the end even if a measurement fails.

mod custom_resources;
mod informer;
mod list_forms;
mod requests;
mod targets;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::output::ProgressLine;
use http::Method;
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;

use targets::ApiBenchResults;

use super::etcd;
use super::flags::{LoadTestFlags, duration, duration_or_zero};
use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::kv::{self, run_name};
use super::list;
use super::load::{self, LoadGeneratorClient};
use super::memory::ResidentMemory;
use super::results::{LoadTestResults, ms, summary_json};
use super::watch::WatchBenchArgs;

/// Number of distinct keys for the direct writes to the store.
const STORE_KEYS: u64 = 10_000;

/// Measure any Kubernetes API: creates, reads, informers, watches, memory, custom resources
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Measure the cluster of a kubeconfig, and save the results
  hactl-bench api --kubeconfig other.kubeconfig --json results.json")]
pub struct ApiBenchArgs {
    /// HTTPS URLs of the API servers, used round-robin [default: the kubeconfig's server]
    #[arg(long = "server", value_name = "URL")]
    servers: Vec<String>,
    /// Number of TLS connections for creates and reads, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1000))]
    connections: u32,
    /// Number of objects that an informer syncs
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    objects: u32,
    /// Resource that an informer syncs. The pods are unschedulable and never run
    #[arg(long, value_name = "RESOURCE", default_value = "pods", value_parser = ["configmaps", "pods"])]
    resource: String,
    /// Watch events per second during the latency measurement
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Payload size of each object, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    value_size: u32,
    /// Duration of each measurement, in seconds or as 10s, 1m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    duration: Duration,
    /// Duration of the unmeasured load before each measurement
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration_or_zero)]
    warm_up: Duration,
    /// The server's etcd (host:port, without TLS), to compare creates with direct writes; not needed for hactl
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    etcd: Vec<String>,
    /// Number of CustomResourceDefinitions to install for the last measurements; 0 skips these
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    crds: u32,
    /// The `--json` file of a run against kube-apiserver, to compare the request rates with
    #[arg(long, value_name = "FILE")]
    reference: Option<PathBuf>,
    /// Also write all results to this JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// One run of `hactl-bench api`: its connections, its namespace and the results so far.
struct ApiBenchRun<'a> {
    options: &'a ApiBenchArgs,
    masters: ApiServerEndpoints,
    first: ApiServerConnection,
    namespace: String,
    hactl: bool,
    stop: CancellationToken,
    results: ApiBenchResults,
    /// All results, by JSON key.
    json_results: Map<String, Value>,
}

impl ApiBenchArgs {
    /// Runs all API measurements in a temporary namespace and prints the results next to their targets.
    pub async fn run(self) -> Result<()> {
        let reference_rates = self.reference.as_deref().map(read_rates).transpose()?.unwrap_or_default();
        let masters = ApiServerEndpoints::from_kubeconfig(&self.access, &self.servers).await?;
        let stop = load::interrupt_token()?;
        let first = masters.connect(0).await?;
        let version = first.json(Method::GET, "/version", None).await?;
        let version = version["gitVersion"].as_str().unwrap_or("unknown").to_owned();
        let mut bench = ApiBenchRun {
            options: &self,
            first,
            namespace: format!("bench-{}", run_name()),
            hactl: version.contains("hactl"),
            stop: stop.clone(),
            results: ApiBenchResults { connections: self.connections, reference_rates, ..ApiBenchResults::default() },
            json_results: Map::new(),
            masters,
        };
        let head = format!("{} ({version})", bench.masters.endpoints.join(", "));
        bench.json_results.insert("servers".into(), json!(bench.masters.endpoints));
        bench.json_results.insert("version".into(), json!(version));
        bench.first.create_namespace(&bench.namespace).await?;
        let measured = tokio::select! {
            measured = bench.measure() => measured,
            () = stop.cancelled() => Err(anyhow::anyhow!("interrupted")),
        };
        let cleared = bench.delete_definitions().await.and(bench.first.delete_namespace(&bench.namespace).await);
        measured?;
        let rows = bench.results.rows();
        println!("{head}, {} connections over TLS, values of {} bytes", self.connections, self.value_size);
        print!("{}", targets::format_table(&rows));
        if let Some(path) = &self.json {
            bench.json_results.insert("aims".into(), json!(rows));
            let text = serde_json::to_string_pretty(&Value::Object(bench.json_results))?;
            #[expect(clippy::disallowed_methods, reason = "the path may be a link, a pipe or /dev/stdout")]
            let written = std::fs::write(path, text + "\n");
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        cleared
    }

    fn load(&self) -> LoadTestFlags {
        LoadTestFlags {
            clients: self.connections,
            value_size: self.value_size,
            duration: self.duration,
            warm_up: self.warm_up,
            endpoints: Vec::new(),
            connections: Some(self.connections),
            output: None,
        }
    }
}

impl ApiBenchRun<'_> {
    fn path(&self, resource: &str) -> String {
        format!("/api/v1/namespaces/{}/{resource}", self.namespace)
    }

    async fn measure(&mut self) -> Result<()> {
        let with_token = self.service_account_endpoints().await?;
        self.informers().await?;
        self.memory().await?;
        self.watch().await?;
        self.list_forms(&with_token).await?;
        self.reads(&with_token).await?;
        self.creates(&with_token).await?;
        self.store().await?;
        self.custom_resources(&with_token).await
    }

    async fn informers(&mut self) -> Result<()> {
        let resource = &self.options.resource;
        let count = self.options.objects as usize;
        let progress = ProgressLine::start(format!("creating {count} {resource} for informers"));
        let path = self.path(resource);
        let payload = "x".repeat(self.options.value_size as usize);
        self.first.create_all(&path, count, |number| list::object(resource, number, &payload)).await?;
        progress.done("created");
        let progress = ProgressLine::start("syncing informers");
        let sync_times = match resource.as_str() {
            "pods" => informer::measure::<Pod>(&self.masters, &path, count).await,
            _ => informer::measure::<ConfigMap>(&self.masters, &path, count).await,
        };
        let sync_times = sync_times.context("cannot sync an informer")?;
        progress.done("synced");
        self.json_results.insert("informer".into(), json!(sync_times));
        self.results.informer = Some((sync_times, resource.clone(), count));
        Ok(())
    }

    /// Returns the resident memory of each server.
    async fn resident_memory(&self) -> Result<Vec<ResidentMemory>> {
        let mut resident = Vec::new();
        for number in 0..self.masters.endpoints.len() {
            let response = self.masters.connect(number).await?.request(Method::GET, "/metrics", None).await?;
            let text = response.into_body().collect().await?.to_bytes();
            let memory = ResidentMemory::from_metrics(&String::from_utf8_lossy(&text));
            resident.push(
                memory.with_context(|| {
                    format!("{} does not report its resident memory", self.masters.endpoints[number])
                })?,
            );
        }
        Ok(resident)
    }

    async fn memory(&mut self) -> Result<()> {
        let resident = self.resident_memory().await?;
        self.json_results.insert("resident_bytes".into(), resident.iter().map(|memory| memory.bytes).collect());
        self.json_results
            .insert("resident_anon_bytes".into(), resident.iter().map(|memory| memory.anon_bytes).collect());
        let pods = if self.options.resource == "pods" { self.options.objects } else { 0 };
        self.results.resident = resident.into_iter().reduce(ResidentMemory::larger).map(|memory| (memory, pods));
        Ok(())
    }

    async fn watch(&mut self) -> Result<()> {
        let progress = ProgressLine::start(format!("watching {} events per second", self.options.rate));
        let watch = WatchBenchArgs {
            watchers: 1,
            per_event: 1,
            whole: true,
            rate: self.options.rate,
            load: LoadTestFlags { connections: Some(1), ..self.options.load() },
            access: KubeconfigFlags::default(),
        };
        let (measured, more) = watch.measure(&self.masters, &self.first, &self.namespace, &self.stop).await?;
        progress.done("watched");
        anyhow::ensure!(measured.errors == 0, "a write failed: {}", measured.first_error.unwrap_or_default());
        anyhow::ensure!(more["events_arrived"] == more["events_expected"], "not every event arrived: {more:?}");
        let number = |name: &str| more[name].as_f64().unwrap_or(f64::NAN);
        self.results.watch = Some(targets::WatchBenchStats {
            requested_per_s: self.options.rate,
            per_s: number("writes_per_s"),
            p50_ms: number("after_ack_p50_ms"),
            p99_ms: number("after_ack_p99_ms"),
            from_send_p99_ms: ms(measured.latencies.value_at_quantile(0.99)),
        });
        let mut all = summary_json(&measured);
        all.extend(more);
        self.json_results.insert("watch".into(), all.into());
        Ok(())
    }

    /// Runs one client on each connection, with one request in flight.
    async fn run_clients<C: LoadGeneratorClient>(
        &self,
        servers: &ApiServerEndpoints,
        connections: u32,
        what: &str,
        client: impl Fn(ApiServerConnection) -> C,
    ) -> Result<LoadTestResults> {
        let progress = ProgressLine::start(format!("{what}, {connections} at a time"));
        let mut clients = Vec::new();
        for number in 0..connections as usize {
            clients.push(client(servers.connect(number).await?));
        }
        let measured = load::run(&self.options.load(), clients, &self.stop).await?;
        anyhow::ensure!(measured.errors == 0, "a request failed: {}", measured.first_error.unwrap_or_default());
        progress.done("measured");
        Ok(measured)
    }

    async fn store(&mut self) -> Result<()> {
        let mut load = self.options.load();
        let progress = || ProgressLine::start("direct store writes, under the same load");
        let (measured, progress) = if !self.options.etcd.is_empty() {
            load.endpoints = self.options.etcd.clone();
            let progress = progress();
            (etcd::measure_writes(&load, STORE_KEYS, &self.stop).await, progress)
        } else if self.hactl {
            load.endpoints = self.masters.endpoints.clone();
            let progress = progress();
            (kv::measure_writes(&load, STORE_KEYS, &self.options.access, &self.stop).await, progress)
        } else {
            return Ok(());
        };
        let measured = measured.context("cannot measure direct store writes")?;
        progress.done("measured");
        self.results.store = Some(targets::BenchRequestStats::from_results(&measured));
        self.json_results.insert("store_writes".into(), summary_json(&measured).into());
        Ok(())
    }
}

/// Reads the requests per second of an earlier run from its `--json` file, by the name of the result.
fn read_rates(path: &Path) -> Result<BTreeMap<String, f64>> {
    let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let results: Value = serde_json::from_slice(&text).with_context(|| format!("{} is not JSON", path.display()))?;
    let rate = |(name, result): (&String, &Value)| Some((name.clone(), result["ops_per_s"].as_f64()?));
    let rates: BTreeMap<_, _> = results.as_object().into_iter().flatten().filter_map(rate).collect();
    anyhow::ensure!(!rates.is_empty(), "--reference: {} has no results of `hactl-bench api`", path.display());
    Ok(rates)
}
