//! `hactl bench api`: measures the client-visible performance of hactl or any other Kubernetes API server, and compares
//! it with targets.
//!
//! ```text
//! unschedulable pods ─▶ informer sync ─▶ memory ─▶ watch ─▶ creates ─▶ GETs ─▶ direct store writes ─▶ CRDs ─▶ targets
//! ```
//!
//! Pods come first, so that memory is measured while the server holds them and no other benchmark data.
//!
//! **Invariant:** all objects but the CRDs are in one dedicated namespace. The namespace and the CRDs are deleted at
//! the end even if a measurement fails.

mod custom_resources;
mod informer;
mod targets;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;

use targets::ApiBenchResults;

use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::kv::{self, run_name};
use super::load::{self, LoadGeneratorClient, LoadTestResults};
use super::options::{LoadTestFlags, duration};
use super::report::{ms, summary_json};
use super::watch::WatchBenchArgs;
use super::{etcd, list};
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::ProgressLine;

/// Prefix of the metrics line that holds a server's resident memory.
const RESIDENT_MEMORY_METRIC: &str = "process_resident_memory_bytes ";
/// Number of distinct objects that the GET benchmark reads.
const READ_OBJECTS: usize = 1000;
/// Number of distinct keys for the direct writes to the store.
const STORE_KEYS: u64 = 10_000;
const WARM_UP: Duration = Duration::from_secs(1);

/// Measure any Kubernetes API: creates, reads, informers, watches, memory, custom resources
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Measure the cluster of a kubeconfig, and save the results
  hactl bench api --kubeconfig other.kubeconfig --json results.json")]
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
    /// The server's etcd (host:port, without TLS), to compare creates with direct writes; not needed for hactl
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    etcd: Vec<String>,
    /// Number of CustomResourceDefinitions to install for the last measurements; 0 skips these
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    crds: u32,
    /// The `--json` file of a run against kube-apiserver, to compare creates of custom objects with
    #[arg(long, value_name = "FILE")]
    reference: Option<PathBuf>,
    /// Also write all results to this JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// A load-generating API client that either creates ConfigMaps or repeatedly reads existing ones.
struct ApiLoadGeneratorClient {
    connection: ApiServerConnection,
    path: String,
    /// Prefix of the names of the ConfigMaps to create.
    prefix: &'static str,
    /// Payload of the ConfigMaps to create. If `None`, the client reads instead.
    payload: Option<String>,
}

impl LoadGeneratorClient for ApiLoadGeneratorClient {
    async fn send_request(&mut self, number: u64) -> Result<u64> {
        match &self.payload {
            Some(payload) => {
                let mut object = list::object("configmaps", number as usize, payload);
                // Use distinct names, because other measurements create objects in the same namespace.
                object["metadata"]["name"] = json!(format!("{}-{number:07}", self.prefix));
                self.connection.json(Method::POST, &self.path, Some(&object)).await?;
            }
            None => {
                let number = kv::scattered_key(number, READ_OBJECTS as u64);
                let path = format!("{}/{}", self.path, read_name(number as usize));
                self.connection.json(Method::GET, &path, None).await?;
            }
        }
        Ok(0)
    }
}

fn read_name(number: usize) -> String {
    format!("read-{number:07}")
}

/// One run of `hactl bench api`: its connections, its namespace and the results so far.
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
        let reference_custom_creates_per_s = self.reference.as_deref().map(read_custom_creates_per_s).transpose()?;
        let (masters, stop) =
            (ApiServerEndpoints::from_kubeconfig(&self.access, &self.servers).await?, load::interrupt_token()?);
        let first = masters.connect(0).await?;
        let version = first.json(Method::GET, "/version", None).await?;
        let version = version["gitVersion"].as_str().unwrap_or("unknown").to_owned();
        let mut bench = ApiBenchRun {
            options: &self,
            first,
            namespace: format!("bench-{}", run_name()),
            hactl: version.contains("hactl"),
            stop: stop.clone(),
            results: ApiBenchResults { reference_custom_creates_per_s, ..ApiBenchResults::default() },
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
            std::fs::write(path, text + "\n").with_context(|| format!("cannot write {}", path.display()))?;
        }
        cleared
    }

    fn load(&self) -> LoadTestFlags {
        LoadTestFlags {
            clients: self.connections,
            value_size: self.value_size,
            duration: self.duration,
            warm_up: WARM_UP,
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
        self.informers().await?;
        self.memory().await?;
        self.watch().await?;
        self.creates().await?;
        self.reads().await?;
        self.store().await?;
        self.custom_resources().await
    }

    async fn informers(&mut self) -> Result<()> {
        let (resource, count) = (&self.options.resource, self.options.objects as usize);
        let progress = ProgressLine::start(format!("creating {count} {resource} for informers"));
        if resource == "pods" {
            // Pods need the default ServiceAccount, which a server without controllers does not create.
            let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
            let created = self.first.json(Method::POST, &self.path("serviceaccounts"), Some(&account)).await;
            created.map(drop).or_else(|error| match error.to_string().starts_with("409") {
                true => Ok(()),
                false => Err(error.context("cannot create the service account of the pods")),
            })?;
        }
        let (path, payload) = (self.path(resource), "x".repeat(self.options.value_size as usize));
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
    async fn resident_bytes(&self) -> Result<Vec<u64>> {
        let mut resident = Vec::new();
        for number in 0..self.masters.endpoints.len() {
            let response = self.masters.connect(number).await?.request(Method::GET, "/metrics", None).await?;
            let text = response.into_body().collect().await?.to_bytes();
            let bytes = resident_bytes(&String::from_utf8_lossy(&text));
            resident.push(bytes.with_context(|| {
                format!("{} does not report {RESIDENT_MEMORY_METRIC}", self.masters.endpoints[number])
            })?);
        }
        Ok(resident)
    }

    async fn memory(&mut self) -> Result<()> {
        let resident = self.resident_bytes().await?;
        self.json_results.insert("resident_bytes".into(), json!(resident));
        let pods = if self.options.resource == "pods" { self.options.objects } else { 0 };
        self.results.resident = resident.into_iter().max().map(|bytes| (bytes, pods));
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

    async fn creates(&mut self) -> Result<()> {
        let payload = Some("x".repeat(self.options.value_size as usize));
        let measured = self.run_load("creating", "made", payload).await?;
        self.results.creates = Some(targets::BenchRequestStats::from_results(&measured));
        self.results.connections = self.options.connections;
        self.json_results.insert("creates".into(), summary_json(&measured).into());
        Ok(())
    }

    async fn reads(&mut self) -> Result<()> {
        let payload = "x".repeat(self.options.value_size as usize);
        let object = |number| {
            let mut object = list::object("configmaps", number, &payload);
            object["metadata"]["name"] = json!(read_name(number));
            object
        };
        self.first.create_all(&self.path("configmaps"), READ_OBJECTS, object).await?;
        let measured = self.run_load("reading", "", None).await?;
        self.results.reads = Some(targets::BenchRequestStats::from_results(&measured));
        self.json_results.insert("reads".into(), summary_json(&measured).into());
        Ok(())
    }

    /// Runs creates (with a payload) or reads (without) of ConfigMaps.
    async fn run_load(&self, what: &str, prefix: &'static str, payload: Option<String>) -> Result<LoadTestResults> {
        let path = self.path("configmaps");
        let client =
            |connection| ApiLoadGeneratorClient { connection, path: path.clone(), prefix, payload: payload.clone() };
        self.run_clients(what, client).await
    }

    /// Runs one client on each connection, with one request in flight.
    async fn run_clients<C: LoadGeneratorClient>(
        &self,
        what: &str,
        client: impl Fn(ApiServerConnection) -> C,
    ) -> Result<LoadTestResults> {
        let progress = ProgressLine::start(format!("{what} on {} connections", self.options.connections));
        let mut clients = Vec::new();
        for number in 0..self.options.connections as usize {
            clients.push(client(self.masters.connect(number).await?));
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

/// Reads the rate at which an earlier run created custom objects from its `--json` file.
fn read_custom_creates_per_s(path: &Path) -> Result<f64> {
    let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let results: Value = serde_json::from_slice(&text).with_context(|| format!("{} is not JSON", path.display()))?;
    let rate = results["custom_creates"]["ops_per_s"].as_f64();
    rate.with_context(|| format!("{} has no result for custom objects", path.display()))
}

/// Extracts a server's resident memory in bytes from its metrics. Go prints large numbers as `2.5e+08`.
fn resident_bytes(metrics: &str) -> Option<u64> {
    let value = metrics.lines().find_map(|line| line.strip_prefix(RESIDENT_MEMORY_METRIC))?;
    value.trim().parse::<f64>().ok().map(|bytes| bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_parsed_from_metrics() {
        let metrics = "# TYPE process_resident_memory_bytes gauge\nprocess_resident_memory_bytes 2.5e+08\nx 1\n";
        assert_eq!(resident_bytes(metrics), Some(250_000_000));
        assert_eq!(resident_bytes("x 1\n"), None);
    }
}
