//! Renders a snapshot of node and container statistics in the formats of cAdvisor and the kubelet's Summary API. Does
//! no IO.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use jiff::Timestamp;
use rpc::pb;
use serde_json::{Value, json};

use crate::node::host::HostStats;
use crate::runtime::{ContainerStats, RuntimeContainer, label};

/// The statistics of the node and its running containers at one moment.
pub struct NodeStatsSnapshot {
    /// Name of the node.
    pub node: String,
    /// Name of the container runtime, which is also the parent cgroup of its containers.
    pub runtime: &'static str,
    /// Time at which the statistics were collected.
    pub at: Timestamp,
    /// Statistics of the whole machine.
    pub host_stats: HostStats,
    /// The running containers, including sandboxes.
    pub containers: Vec<RuntimeContainer>,
    /// Cumulative resource usage, by container ID.
    pub used: BTreeMap<String, ContainerStats>,
    /// The latest usage report, which provides the CPU rates.
    pub rates: Option<Arc<pb::NodeUsage>>,
}

/// Builds a response in the Prometheus text format.
#[derive(Default)]
struct PrometheusTextBuilder(String);

impl PrometheusTextBuilder {
    /// Appends one metric with its samples, each given as labels and value.
    fn metric(&mut self, name: &str, kind: &str, help: &str, samples: impl IntoIterator<Item = (String, f64)>) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, value) in samples {
            let _ = if labels.is_empty() {
                writeln!(self.0, "{name} {value}")
            } else {
                writeln!(self.0, "{name}{{{labels}}} {value}")
            };
        }
    }
}

fn labels(pairs: &[(&str, &str)]) -> String {
    let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", quoted(value))).collect::<Vec<_>>().join(",")
}

fn seconds(at: Option<Timestamp>) -> f64 {
    at.map_or(0.0, |at| at.as_millisecond() as f64 / 1000.0)
}

impl NodeStatsSnapshot {
    fn measured(&self) -> impl Iterator<Item = (&RuntimeContainer, ContainerStats)> {
        self.containers.iter().filter_map(|container| Some((container, *self.used.get(&container.id)?)))
    }

    /// Renders the response for `/metrics/cadvisor`.
    pub fn cadvisor_metrics(&self) -> String {
        let named = |container: &RuntimeContainer| {
            // As in cAdvisor under Kubernetes, the sandbox has an empty container name.
            let name = if container.is_sandbox() { "" } else { container.label(label::CONTAINER) };
            labels(&[
                ("container", name),
                ("id", &format!("/{}/{}", self.runtime, container.id)),
                ("image", &container.image),
                ("name", &container.name),
                ("namespace", container.label(label::POD_NAMESPACE)),
                ("pod", container.label(label::POD_NAME)),
            ])
        };
        let of = |value: fn(&RuntimeContainer, ContainerStats) -> f64| {
            self.measured().map(move |(c, used)| (named(c), value(c, used)))
        };
        let mut page = PrometheusTextBuilder::default();
        page.metric(
            "container_cpu_usage_seconds_total",
            "counter",
            "Cumulative cpu time consumed in seconds.",
            of(|_, used| used.cpu.as_secs_f64()),
        );
        page.metric(
            "container_memory_working_set_bytes",
            "gauge",
            "Current working set in bytes.",
            of(|_, used| used.memory_bytes as f64),
        );
        page.metric(
            "container_start_time_seconds",
            "gauge",
            "Start time of the container since unix epoch in seconds.",
            of(|container, _| seconds(container.started)),
        );
        let seen = seconds(Some(self.at));
        page.metric(
            "container_last_seen",
            "gauge",
            "Last time a container was seen by the exporter",
            self.measured().map(|(container, _)| (named(container), seen)),
        );
        let alone = |value: u64| [(String::new(), value as f64)];
        page.metric("machine_cpu_cores", "gauge", "Number of logical CPU cores.", alone(self.host_stats.cores));
        page.metric(
            "machine_memory_bytes",
            "gauge",
            "Amount of memory installed on the machine.",
            alone(self.host_stats.memory_bytes),
        );
        page.0
    }

    /// Renders the response for `/metrics/resource`.
    pub fn resource_metrics(&self) -> String {
        let apps = || self.measured().filter(|(container, _)| !container.is_sandbox());
        let container = |c: &RuntimeContainer| {
            let [namespace, pod] = [label::POD_NAMESPACE, label::POD_NAME].map(|name| c.label(name));
            labels(&[("container", c.label(label::CONTAINER)), ("namespace", namespace), ("pod", pod)])
        };
        let mut pods: BTreeMap<String, ContainerStats> = BTreeMap::new();
        for (container, used) in self.measured() {
            let [namespace, pod] = [label::POD_NAMESPACE, label::POD_NAME].map(|name| container.label(name));
            let all = pods.entry(labels(&[("namespace", namespace), ("pod", pod)])).or_default();
            all.cpu += used.cpu;
            all.memory_bytes += used.memory_bytes;
        }
        let mut page = PrometheusTextBuilder::default();
        let cpu = "Cumulative cpu time consumed in core-seconds";
        let memory = "Current working set in bytes";
        page.metric(
            "container_cpu_usage_seconds_total",
            "counter",
            cpu,
            apps().map(|(c, used)| (container(c), used.cpu.as_secs_f64())),
        );
        page.metric(
            "container_memory_working_set_bytes",
            "gauge",
            memory,
            apps().map(|(c, used)| (container(c), used.memory_bytes as f64)),
        );
        page.metric(
            "container_start_time_seconds",
            "gauge",
            "Start time of the container since unix epoch in seconds",
            apps().map(|(c, _)| (container(c), seconds(c.started))),
        );
        page.metric(
            "node_cpu_usage_seconds_total",
            "counter",
            cpu,
            [(String::new(), self.host_stats.cpu_busy.as_secs_f64())],
        );
        page.metric("node_memory_working_set_bytes", "gauge", memory, [(String::new(), self.memory_used() as f64)]);
        let of_pods =
            |value: fn(&ContainerStats) -> f64| pods.iter().map(move |(labels, used)| (labels.clone(), value(used)));
        page.metric("pod_cpu_usage_seconds_total", "counter", cpu, of_pods(|used| used.cpu.as_secs_f64()));
        page.metric("pod_memory_working_set_bytes", "gauge", memory, of_pods(|used| used.memory_bytes as f64));
        page.metric(
            "resource_scrape_error",
            "gauge",
            "1 if there was an error while getting container metrics, 0 otherwise",
            [(String::new(), 0.0)],
        );
        page.0
    }

    fn memory_used(&self) -> u64 {
        let free = self.host_stats.memory_free_bytes.unwrap_or(self.host_stats.memory_bytes);
        self.host_stats.memory_bytes.saturating_sub(free)
    }

    /// Renders the response for `/stats/summary`. Values that this node cannot provide are omitted.
    pub fn summary(&self) -> Value {
        let time = self.at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let cpu = |used: std::time::Duration, rate: Option<u64>| {
            let mut cpu =
                json!({"time": time, "usageCoreNanoSeconds": u64::try_from(used.as_nanos()).unwrap_or(u64::MAX)});
            if let Some(rate) = rate {
                cpu["usageNanoCores"] = rate.into();
            }
            cpu
        };
        let memory = |bytes: u64| json!({"time": time, "workingSetBytes": bytes});
        /// A pod's reference, total usage, CPU rate and container entries.
        type PodSummaryParts = (Value, ContainerStats, Option<u64>, Vec<Value>);
        let mut pods: BTreeMap<&str, PodSummaryParts> = BTreeMap::new();
        for (container, used) in self.measured() {
            let uid = container.label(label::POD_UID);
            let reference = || json!({"name": container.label(label::POD_NAME), "namespace": container.label(label::POD_NAMESPACE), "uid": uid});
            let (_, all, rates, containers) =
                pods.entry(uid).or_insert_with(|| (reference(), ContainerStats::default(), Some(0), Vec::new()));
            all.cpu += used.cpu;
            all.memory_bytes += used.memory_bytes;
            if container.is_sandbox() {
                continue;
            }
            let name = container.label(label::CONTAINER);
            let rate = self.rate(uid, name);
            *rates = rates.zip(rate).map(|(all, rate)| all + rate);
            containers.push(json!({
                "name": name,
                "startTime": container.started.map(|at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
                "cpu": cpu(used.cpu, rate),
                "memory": memory(used.memory_bytes),
            }));
        }
        let pods: Vec<Value> = pods
            .into_values()
            .map(|(reference, used, rate, containers)| {
                json!({"podRef": reference, "containers": containers, "cpu": cpu(used.cpu, rate), "memory": memory(used.memory_bytes)})
            })
            .collect();
        let stats = &self.host_stats;
        let mut node_memory = memory(self.memory_used());
        if let Some(free) = stats.memory_free_bytes {
            node_memory["availableBytes"] = free.into();
        }
        let rate = self.rates.as_ref().and_then(|rates| rates.node).map(|node| node.cpu_nanos);
        json!({
            "node": {
                "nodeName": self.node,
                "cpu": cpu(stats.cpu_busy, rate),
                "memory": node_memory,
                "fs": {
                    "time": time,
                    "availableBytes": stats.disk_free_bytes,
                    "capacityBytes": stats.disk_bytes,
                    "usedBytes": stats.disk_bytes.saturating_sub(stats.disk_free_bytes),
                },
                "rlimit": {"time": time, "maxpid": stats.max_processes, "curproc": stats.processes},
            },
            "pods": pods,
        })
    }

    /// Returns a container's recent CPU usage, in nanocores.
    fn rate(&self, uid: &str, container: &str) -> Option<u64> {
        let pod = self.rates.as_ref()?.pods.iter().find(|pod| pod.uid == uid)?;
        let found = pod.containers.iter().find(|one| one.name == container)?;
        found.used.map(|used| used.cpu_nanos)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::RuntimeContainerState;

    fn snapshot() -> NodeStatsSnapshot {
        let container = |name: &str| RuntimeContainer {
            id: format!("id-{name}"),
            name: format!("x_{name}"),
            labels: [
                (label::CONTAINER, name),
                (label::POD_NAME, "web-1"),
                (label::POD_NAMESPACE, "shop"),
                (label::POD_UID, "u"),
            ]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
            state: RuntimeContainerState::Running,
            exit_code: 0,
            oom_killed: false,
            error: String::new(),
            created: Timestamp::UNIX_EPOCH,
            started: Timestamp::from_second(1000).ok(),
            finished: None,
            image: "i:1".to_owned(),
            image_id: String::new(),
            stop_signal: String::new(),
        };
        let used = |ms, memory_bytes| ContainerStats { cpu: Duration::from_millis(ms), memory_bytes, processes: 1 };
        let rate = pb::Used { cpu_nanos: 7, memory_bytes: 0 };
        let measured = pb::PodUsage {
            uid: "u".to_owned(),
            containers: vec![pb::ContainerUsage { name: "web".to_owned(), used: Some(rate) }],
            ..pb::PodUsage::default()
        };
        NodeStatsSnapshot {
            runtime: "docker",
            node: "n".to_owned(),
            at: Timestamp::from_second(2000).expect("a time"),
            host_stats: HostStats { cores: 2, memory_bytes: 100, memory_free_bytes: Some(40), ..HostStats::default() },
            containers: vec![container(label::SANDBOX), container("web"), container("new")],
            used: [("id-web".to_owned(), used(1500, 10)), (format!("id-{}", label::SANDBOX), used(500, 1))].into(),
            rates: Some(Arc::new(pb::NodeUsage { window_ms: 1, node: Some(rate), pods: vec![measured] })),
        }
    }

    #[test]
    fn container_usage_is_rendered_as_prometheus_metrics() {
        let page = snapshot().cadvisor_metrics();
        let line = "container_cpu_usage_seconds_total{container=\"web\",id=\"/docker/id-web\",image=\"i:1\",name=\"x_web\",namespace=\"shop\",pod=\"web-1\"} 1.5\n";
        assert!(page.contains(line), "{page}");
        assert!(page.contains("container=\"\",id=\"/docker/id--sandbox-\"") && !page.contains("id-new"), "{page}");
        let page = snapshot().resource_metrics();
        assert!(page.contains("pod_cpu_usage_seconds_total{namespace=\"shop\",pod=\"web-1\"} 2\n"), "{page}");
        assert!(
            page.contains(
                "container_memory_working_set_bytes{container=\"web\",namespace=\"shop\",pod=\"web-1\"} 10\n"
            )
        );
        assert!(page.contains("node_memory_working_set_bytes 60\n"), "{page}");
        assert_eq!(labels(&[("a", "\"\\\n")]), "a=\"\\\"\\\\\\n\"");
    }

    #[test]
    fn the_summary_has_each_pod_with_its_containers() {
        let summary = snapshot().summary();
        assert_eq!(summary["node"]["memory"]["availableBytes"], 40);
        let pod = &summary["pods"][0];
        assert_eq!(pod["podRef"], json!({"name": "web-1", "namespace": "shop", "uid": "u"}));
        assert_eq!((&pod["cpu"]["usageNanoCores"], &pod["memory"]["workingSetBytes"]), (&json!(7), &json!(11)));
        assert_eq!(pod["containers"].as_array().map(Vec::len), Some(1));
        assert_eq!(pod["containers"][0]["startTime"], "1970-01-01T00:16:40Z");
    }
}
