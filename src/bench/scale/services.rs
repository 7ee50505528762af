//! The Services of a scale run: creates them, verifies that every proxy has their endpoints, and measures the time from
//! a pod's readiness to its rule in the kernel.
//!
//! **Invariant:** no packet is sent to a Service or to a hollow pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base::task::blocking;
use futures::{StreamExt as _, TryStreamExt as _};
use hactl::cli::client::admin;
use hactl::cli::output::ProgressLine;
use hyper::Method;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use objects::meta;
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, Lines};

use super::{CREATE_CONCURRENCY, POLL_INTERVAL, ScaleBenchRun, create, load_name, pod_template, within};
use crate::fleet::has_condition;
use crate::http::ApiServerConnection;
use crate::results::{histogram, micros, ms, record};

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The measurement ends early after this many failed samples.
const MAX_FAILED_SAMPLES: u32 = 3;
/// The time for which a sampled pod runs before it becomes Ready, so that its start is not part of the sample.
const START_TIME: Duration = Duration::from_millis(300);
/// The readiness gate of a sampled pod.
const GATE: &str = "hactl.io/bench";

/// The addresses of the ready endpoints, by cluster IP.
type Backends = BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>;

impl ScaleBenchRun {
    /// Returns the name of the nftables table of `--proxy-node`. Fails if this process cannot read that table.
    pub(super) async fn find_table(&self) -> Result<Option<String>> {
        let Some(name) = &self.args.proxy_node else { return Ok(None) };
        let node = self.masters.connect_any().await?.json(Method::GET, &format!("/api/v1/nodes/{name}"), None).await?;
        let cluster_id = admin::fetch_status(&self.args.access).await?.cluster_id;
        let table = proxy::table_name(&kubelet::bridge_interface(&cluster_id, meta::text(&node, &["metadata", "uid"])));
        read_kernel(&table)
            .await
            .with_context(|| format!("--proxy-node: run this as root on the machine of {name}"))?;
        Ok(Some(table))
    }

    /// Creates the Services. Each will select the pods of the Deployment that has its name.
    pub(super) async fn create_services(&self) -> Result<()> {
        eventually(async || {
            let missing = self.fleet.without_pod_cidr();
            ensure!(missing == 0, "{missing} nodes have no pod CIDR; create the cluster with a wider --cluster-cidr");
            Ok(())
        })
        .await?;

        let progress = ProgressLine::start(format!("creating {} Services", self.args.services));
        eventually(async || {
            let api = self.masters.connect_any().await?;
            let requests = futures::stream::iter(0..self.args.services).map(async |number| {
                let name = load_name(number);
                let service = json!({
                    "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
                    "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]},
                });
                create(&api, &format!("/api/v1/namespaces/{}/services", self.namespace(number)), &service).await
            });
            requests.buffer_unordered(CREATE_CONCURRENCY).try_collect::<()>().await
        })
        .await?;
        progress.done("created");
        Ok(())
    }

    /// Verifies that each selected pod is an endpoint with its own address, that `table` has exactly these backends,
    /// and that all hollow proxies have the same version of the feed.
    pub(super) async fn verify_services(&self, table: Option<&str>) -> Result<()> {
        let services = self.args.services;
        let pods: u32 = (0..services).map(|number| self.args.replicas_of(number)).sum();
        let expected = eventually(async || {
            let backends = self.read_endpoints().await?;
            let addresses = BTreeSet::from_iter(backends.values().flatten()).len();
            ensure!(addresses == pods as usize, "the EndpointSlices have {addresses} ready addresses, not {pods}");
            Ok(backends)
        });
        let expected = expected.await?;
        self.results.lock()["endpoints"] = json!(pods);
        self.print(&format!("{services} Services have {pods} ready endpoints with distinct addresses"));

        if let Some(table) = table {
            eventually(async || {
                let actual = read_kernel(table).await?;
                let wrong = expected.iter().filter(|&(service, pods)| actual.get(service) != Some(pods)).count();
                ensure!(wrong == 0, "the kernel's backends of {wrong} Services differ from their endpoints");
                Ok(())
            })
            .await?;
            self.results.lock()["kernel_backends"] = json!(pods);
            self.print(&format!("the kernel has exactly these {pods} backends of {} Services", expected.len()));
        }

        eventually(async || {
            let feeds = Vec::from_iter(self.fleet.nodes.iter().map(|node| node.proxy.status()));
            let offline = feeds.iter().filter(|feed| feed.master.is_none()).count();
            let versions = BTreeSet::from_iter(feeds.iter().map(|feed| feed.digest)).len();
            ensure!(offline == 0 && versions == 1, "{offline} nodes have no feed, and it has {versions} versions");
            Ok(())
        })
        .await?;
        let nodes = self.fleet.nodes.len();
        let full = self.fleet.full_feed_updates();
        self.results.lock()["feeds"] = json!(nodes);
        self.print(&format!("{nodes} hollow nodes have the same version of the feed, after {full} full updates"));
        Ok(())
    }

    async fn read_endpoints(&self) -> Result<Backends> {
        let api = self.masters.connect_any().await?;
        let mut backends = Backends::new();
        for namespace in self.namespaces.iter().take(self.args.services as usize) {
            let services = api.json(Method::GET, &format!("/api/v1/namespaces/{namespace}/services"), None).await?;
            let services = meta::list(&services, &["items"]).iter().map(|service| (meta::name(service), service));
            let services = BTreeMap::from_iter(services);
            let path = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
            let slices = api.json(Method::GET, &path, None).await?;

            for slice in meta::list(&slices, &["items"]) {
                let name = meta::text(slice, &["metadata", "labels", "kubernetes.io/service-name"]);
                let service = services.get(name).with_context(|| format!("the Service {name} is missing"))?;
                let pods = backends.entry(address(&service["spec"]["clusterIP"])?).or_default();
                for endpoint in meta::list(slice, &["endpoints"]) {
                    if endpoint["conditions"]["ready"] == true {
                        pods.insert(address(&endpoint["addresses"][0])?);
                    }
                }
            }
        }
        Ok(backends)
    }

    /// Adds one pod at a time to the Services, and reports how long its rule takes to reach `table`.
    pub(super) async fn measure_rules(&self, table: &str) -> Result<()> {
        let api = self.masters.connect_any().await?;
        let client = self.args.access.kube_client().await?;
        let progress = ProgressLine::start(format!("measuring the rules of {} new pods", self.args.samples));
        let mut from_ready = histogram();
        let mut from_gate = histogram();
        let mut failures = 0;
        for sample in 0..self.args.samples {
            let sampled = within(SAMPLE_TIMEOUT, self.sample_rule(&api, &client, table, sample));
            match self.stage("a sample of the rule latency", sampled).await {
                Some((ready, gate)) => {
                    record(&mut from_ready, micros(ready));
                    record(&mut from_gate, micros(gate));
                }
                None => failures += 1,
            }
            if failures == MAX_FAILED_SAMPLES {
                break;
            }
        }
        progress.done("done");
        ensure!(!from_ready.is_empty(), "no sample has succeeded");

        for (key, start, times) in [("from_ready", "Ready", from_ready), ("from_gate", "readiness gate", from_gate)] {
            let [p50, p99, max] = [0.5, 0.99, 1.0].map(|part| ms(times.value_at_quantile(part)));
            let samples = times.len();
            self.results.lock()["rule_latency"][key] =
                json!({"p50_ms": p50, "p99_ms": p99, "max_ms": max, "samples": samples, "failures": failures});
            self.print(&format!(
                "{start} to rule in the kernel: p50 {p50:.1}  p99 {p99:.1}  max {max:.1} (ms; {samples} pods, \
                 {failures} failed)"
            ));
        }
        Ok(())
    }

    /// Returns the time until the kernel has the rule of one new pod: from the watch event that shows the pod as Ready,
    /// and from the request that sets its readiness gate. The kubelet finds the pod Ready between these two.
    async fn sample_rule(
        &self,
        api: &ApiServerConnection,
        client: &kube::Client,
        table: &str,
        sample: u32,
    ) -> Result<(Duration, Duration)> {
        let number = sample % self.args.services;
        let namespace = self.namespace(number);
        let path = format!("/api/v1/namespaces/{namespace}");
        let service = api.json(Method::GET, &format!("{path}/services/{}", load_name(number)), None).await?;
        let cluster_ip = address(&service["spec"]["clusterIP"])?;

        // The ReplicaSet does not adopt this pod, which has no `pod-template-hash`.
        let name = format!("sample-{sample}");
        let mut pod = pod_template(&load_name(number), &self.fleet.id);
        pod["apiVersion"] = json!("v1");
        pod["kind"] = json!("Pod");
        pod["metadata"]["name"] = json!(name);
        pod["spec"]["readinessGates"] = json!([{"conditionType": GATE}]);
        create(api, &format!("{path}/pods"), &pod).await?;
        let mut events = api.lines(&format!("{path}/pods?watch=true&fieldSelector=metadata.name%3D{name}")).await?;
        let pod_ip = address(&wait_for_condition(&mut events, "ContainersReady").await?["status"]["podIP"])?;
        tokio::time::sleep(START_TIME).await;

        let pods = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &ApiResource::erase::<Pod>(&()));
        let patch = Patch::Strategic(json!({"status": {"conditions": [{"type": GATE, "status": "True"}]}}));
        let monitor = proxy::BackendMonitor::open(table)?;
        let sent = Instant::now();
        let (_, ready, applied) = tokio::try_join!(
            async { pods.patch_status(&name, &PatchParams::default(), &patch).await.context("cannot set the gate") },
            async { wait_for_condition(&mut events, "Ready").await.map(|_| Instant::now()) },
            async { monitor.added(cluster_ip, pod_ip).await.map(|()| Instant::now()).context("cannot watch nftables") },
        )?;

        api.json(Method::DELETE, &format!("{path}/pods/{name}"), None).await?;
        Ok((applied.saturating_duration_since(ready), applied - sent))
    }
}

/// Reads the watch of one pod until it has `condition`, and returns the pod.
async fn wait_for_condition(events: &mut Lines<impl AsyncBufRead + Unpin>, condition: &str) -> Result<Value> {
    loop {
        let line = events.next_line().await?.context("the watch of the pod has ended")?;
        let mut event: Value = serde_json::from_str(&line)?;
        if has_condition(&event["object"], condition) {
            return Ok(event["object"].take());
        }
    }
}

fn address(value: &Value) -> Result<Ipv4Addr> {
    value.as_str().and_then(|text| text.parse().ok()).with_context(|| format!("{value} is not an IPv4 address"))
}

async fn read_kernel(table: &str) -> Result<Backends> {
    let name = table.to_owned();
    blocking(move || proxy::read_backends(&name)).await.with_context(|| format!("cannot read the table {table}"))
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`CONVERGENCE_TIMEOUT`].
async fn eventually<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let since = Instant::now();
    loop {
        match attempt().await {
            Err(_) if since.elapsed() < CONVERGENCE_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}
