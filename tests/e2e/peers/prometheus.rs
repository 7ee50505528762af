//! Prometheus, as a pod with a ServiceAccount token, discovers and scrapes the API servers and the kubelets, and the
//! queries of kube-prometheus-stack's rules and dashboards have results. A second Prometheus is installed from
//! `deploy/monitoring`: it raises no alert, and has data for every panel of the dashboard.

use lab::{Fault, Role};
use serde_json::Value;

use super::{FILES, install};
use crate::fixtures::machine::{TestMachine, new_lab};
use crate::fixtures::pods::{KubectlRunner, READY};
use crate::support::{eventually, run};

/// Two paths of the master, four of each of the two nodes, and one through `nodes/proxy`.
const TARGETS: usize = 11;
/// Builds an image from the program `$0` and its libraries.
const BUILD_IMAGE: &str = "set -e; root=$(mktemp -d); trap 'rm -rf $root' EXIT; cp $0 $root; \
    ldd $0 | grep -o '/[^ ]*' | xargs -r -I{} cp -L --parents {} $root; \
    tar -c -C $root . | docker import - hactl.test/prometheus:1";
/// Selects Prometheus' own pod in `/metrics/cadvisor`. It replaces `$POD` in the queries.
const POD: &str = r#"job="kubelet",metrics_path="/metrics/cadvisor",namespace="default",pod="prometheus""#;
/// Selects the kubelets' own metrics. It replaces `$KUBELET` in the queries.
const KUBELET: &str = r#"job="kubelet",metrics_path="/metrics""#;
const QUERIES: &[&str] = &[
    r#"sum by (namespace, pod, container) (irate(container_cpu_usage_seconds_total{$POD,image!=""}[5m])) > 0"#,
    r#"increase(container_cpu_cfs_throttled_periods_total{$POD,container!=""}[5m])
        / increase(container_cpu_cfs_periods_total{$POD}[5m]) >= 0"#,
    r#"container_memory_working_set_bytes{$POD,container!="",image!=""} > 1e7 < container_spec_memory_limit_bytes"#,
    r#"container_memory_rss{$POD,container!=""} > 1e7 and container_memory_cache"#,
    "rate(container_network_receive_bytes_total{$POD}[5m]) > 0 and container_network_transmit_packets_dropped_total",
    r#"rate(pod_cpu_usage_seconds_total{pod="prometheus"}[5m]) > 0"#,
    r#"rate(node_cpu_usage_seconds_total{job="kubelet"}[5m]) > 0"#,
    "machine_cpu_cores > 0 and machine_memory_bytes > 0",
    r#"prober_probe_total{pod="prometheus",probe_type="Readiness",result="successful"} > 0"#,
    "sum(kubelet_node_name{$KUBELET}) == 2",
    "sum(kubelet_running_pods{$KUBELET}) >= 1",
    r#"sum(kubelet_running_containers{$KUBELET,container_state="running"}) >= 1"#,
    r#"volume_manager_total_volumes{$KUBELET,state="actual_state_of_world"} > 0"#,
    r#"kubelet_volume_stats_available_bytes{$KUBELET,persistentvolumeclaim="prometheus"}
        / kubelet_volume_stats_capacity_bytes > 0 <= 1"#,
    "kubelet_volume_stats_inodes_used{$KUBELET} + kubelet_volume_stats_inodes_free == kubelet_volume_stats_inodes",
    r#"kubelet_container_log_filesystem_used_bytes{$KUBELET,pod="prometheus"} > 0"#,
    "rate(kubelet_runtime_operations_total{$KUBELET}[5m]) > 0 and kubelet_runtime_operations_errors_total",
    "histogram_quantile(0.99, rate(kubelet_runtime_operations_duration_seconds_bucket{$KUBELET}[5m])) > 0",
    "histogram_quantile(0.99, rate(kubelet_pleg_relist_duration_seconds_bucket{$KUBELET}[5m])) < 10",
    "histogram_quantile(0.99, rate(kubelet_pleg_relist_interval_seconds_bucket{$KUBELET}[5m])) > 0",
    "kubelet_pod_start_duration_seconds_count{$KUBELET} > 0",
    "histogram_quantile(0.99, kubelet_pod_worker_duration_seconds_bucket{$KUBELET}) > 0",
    r#"storage_operation_duration_seconds_count{$KUBELET,operation_name="volume_mount",status="success"} > 0"#,
    "kubelet_certificate_manager_client_ttl_seconds > 604800",
    "kubelet_certificate_manager_client_expiration_renew_errors == 0",
    r#"rest_client_requests_total{$KUBELET,code=~"2.."} > 0"#,
    "histogram_quantile(0.99, rest_client_request_duration_seconds_bucket{$KUBELET}) > 0",
    "count(rate(process_cpu_seconds_total[5m]) and process_resident_memory_bytes and process_start_time_seconds) == 3",
    r#"count(count by (git_version)
        (label_replace(kubernetes_build_info, "git_version", "$1", "git_version", "(v[0-9]*.[0-9]*).*"))) == 1"#,
    r#"sum by (code, resource) (apiserver_request_total{job="apiserver",verb=~"LIST|GET",code=~"2.."}) > 0"#,
    r#"apiserver_request_sli_duration_seconds_bucket{job="apiserver",verb="LIST",scope="cluster",le=~"30(\\.0)?"}"#,
    "histogram_quantile(0.01, apiserver_client_certificate_expiration_seconds_bucket) > 604800",
    r#"apiserver_current_inflight_requests{request_kind="readOnly"} >= 1"#,
    r#"workqueue_adds_total{job="apiserver"} > 0 and workqueue_depth and workqueue_queue_duration_seconds_count"#,
    "histogram_quantile(0.99, scheduler_scheduling_attempt_duration_seconds_bucket) > 0",
    "scheduler_pod_scheduling_sli_duration_seconds_count > 0 and scheduler_scheduling_algorithm_duration_seconds_count",
    r#"kubernetes_healthcheck{name="ping",type="readyz"} == 1"#,
];

/// The Prometheus of `prometheus.yaml`, as a path below `/api/v1/namespaces`.
const CHART_PROMETHEUS: &str = "default/pods/prometheus";
const MONITORING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/monitoring");

/// Requests a path of the HTTP API of the Prometheus in `pod`, and returns the response's `data`.
fn request(kubectl: &KubectlRunner, pod: &str, path: &str) -> Result<Value, String> {
    let url = format!("/api/v1/namespaces/{pod}:9090/proxy/api/v1/{path}");
    let response = kubectl.try_run("get --raw", &[&url])?;
    serde_json::from_str::<Value>(&response).map(|response| response["data"].clone()).map_err(|_| response)
}

/// Waits until `query` has a result that is a number.
fn wait_for_result(kubectl: &KubectlRunner, pod: &str, query: &str) {
    let encoded = Vec::from_iter(query.bytes().map(|byte| format!("%{byte:02X}"))).concat();
    eventually(&format!("{query} has a result"), || {
        let data = request(kubectl, pod, &format!("query?query={encoded}"))?;
        let has_number = elements(&data["result"]).any(|sample| sample["value"][1] != "NaN");
        if has_number { Ok(()) } else { Err(data.to_string()) }
    });
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Installs `deploy/monitoring` as the documentation says, but with the image that the test has built.
fn install_monitoring(kubectl: &KubectlRunner) {
    let manifests = kubectl.run("kustomize", &[MONITORING]);
    let image = regex::Regex::new("image: prom/prometheus:.*").expect("a valid pattern");
    let manifests = image.replace(&manifests, "image: hactl.test/prometheus:1\n        command: [/prometheus]");
    let account = "serviceAccountName: prometheus";
    let on_host = format!("{account}\n      nodeSelector: {{kubernetes.io/hostname: host}}");
    kubectl.apply(&manifests.replace(account, &on_host));
}

/// Checks that the dashboard has data, and that no alert is pending or firing until the node `b` is lost.
fn check_monitoring(kubectl: &KubectlRunner, other: TestMachine) {
    kubectl.run("rollout status deployment/prometheus -n hactl-monitoring --timeout 180s", &[]);
    let name = kubectl.get("pods -n hactl-monitoring", "{.items[0].metadata.name}");
    let pod = format!("hactl-monitoring/pods/{name}");
    wait_for_result(kubectl, &pod, "sum(up) == 3 and count(up) == 3");
    wait_for_result(kubectl, &pod, r#"hactl_nodes{job="apiserver",ready="true"} == 2"#);
    // The panels of latencies need writes between two scrapes.
    kubectl.run("create deployment idle --image none --replicas 0", &[]);
    let dashboard = std::fs::read_to_string(format!("{MONITORING}/dashboard.json")).expect("the dashboard");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("JSON");
    for target in elements(&dashboard["panels"]).flat_map(|panel| elements(&panel["targets"])) {
        let query = target["expr"].as_str().expect("an expression");
        wait_for_result(kubectl, &pod, &query.replace("$__rate_interval", "5m"));
    }
    eventually("every rule is evaluated and inactive", || {
        let data = request(kubectl, &pod, "rules")?;
        let mut rules = elements(&data["groups"]).flat_map(|group| elements(&group["rules"])).peekable();
        rules.peek().ok_or("no rule is loaded")?;
        // The alerts about latencies are right to be pending on a busy machine.
        let is_latency = |rule: &Value| rule["name"] == "HactlAPISlow" || rule["name"] == "HactlSlowDisk";
        let active = rules.find(|rule| rule["health"] != "ok" || (rule["state"] != "inactive" && !is_latency(rule)));
        active.map_or(Ok(()), |rule| Err(rule.to_string()))
    });
    other.inject(Fault::PowerOff).expect("injected");
    wait_for_result(kubectl, &pod, r#"ALERTS{alertname="HactlNodeNotReady"}"#);
}

#[test]
#[ignore = "run by `make test-long SUITE=peers`"]
fn prometheus_scrapes_all_targets_and_answers_the_usual_queries() {
    let program = install("prometheus=2.34.0").join("prometheus");
    run("sh", &["-c", BUILD_IMAGE, &program.display().to_string()]);
    // Pods cannot reach the nodes of a local cluster, which have the loopback address.
    let lab = new_lab();
    let host = TestMachine::new(&lab, "host", 10);
    let other = TestMachine::new(&lab, "b", 2);
    host.load("hactl.test/prometheus:1");
    host.init();
    other.join(&host, Role::Node);
    let kubectl = KubectlRunner(host.kubeconfig());
    kubectl.wait_for("node/b", READY, "True");
    kubectl.run("create -f", &[&format!("{FILES}/prometheus.yaml")]);
    kubectl.wait_for("pod/prometheus", READY, "True");

    let targets = eventually("all targets are up", || {
        let targets =
            request(&kubectl, CHART_PROMETHEUS, "targets")?["activeTargets"].as_array().cloned().unwrap_or_default();
        let describe =
            |target: &Value| format!("{} {} {}\n", target["health"], target["scrapeUrl"], target["lastError"]);
        let text: String = targets.iter().map(describe).collect();
        let is_complete = targets.len() == TARGETS && targets.iter().all(|target| target["health"] == "up");
        if is_complete { Ok(text) } else { Err(text) }
    });
    println!("{targets}");
    for query in QUERIES {
        wait_for_result(&kubectl, CHART_PROMETHEUS, &query.replace("$POD", POD).replace("$KUBELET", KUBELET));
    }
    install_monitoring(&kubectl);
    check_monitoring(&kubectl, other);
}
