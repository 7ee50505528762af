//! Tests of pod resources: in-place resize, reservations, extended resources, ephemeral storage, and the eviction order
//! under node pressure, and a node whose pods take all that they may.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, pod};
use crate::support::tools::TestToolsImage;
use crate::support::{LocalTestCluster, eventually, run};

fn limited(name: &str, script: &str, limits: Value, spec: Value) -> Value {
    pod(name, script, json!({"resources": {"limits": limits}}), spec)
}

/// Resizes a pod with `kubectl replace --raw`, because `kubectl patch` does not know the subresource before 1.32.
fn resize(local: &LocalTestCluster, kubectl: &KubectlRunner, name: &str, cpu: &str, memory: &str) {
    let mut pod: Value = serde_json::from_str(&kubectl.run("get pod -o json", &[name])).expect("a pod");
    let amounts = json!({"cpu": cpu, "memory": memory});
    pod["spec"]["containers"][0]["resources"] = json!({"requests": amounts, "limits": amounts});
    pod["metadata"]["resourceVersion"] = Value::Null;
    let file = local.dir().join("resized.json");
    std::fs::write(&file, pod.to_string()).expect("written");
    kubectl.run(
        &format!("replace --raw /api/v1/namespaces/default/pods/{name}/resize -f"),
        &[file.to_str().expect("a path")],
    );
}

/// Waits until the cgroup of a pod has these values of cAdvisor's `container_spec_*` metrics.
fn wait_for_cgroup(kubectl: &KubectlRunner, name: &str, cpu_quota: u64, memory_bytes: u64) {
    eventually(&format!("the cgroup of {name} has its limits"), || {
        let page = kubectl.try_run("get --raw /api/v1/nodes/node-1/proxy/metrics/cadvisor", &[])?;
        let is_total = |line: &&str| line.contains(r#"image="""#) && line.contains(&format!(r#"pod="{name}""#));
        let value = |metric: &str| -> Option<u64> {
            let line = page.lines().filter(is_total).find(|line| line.starts_with(metric))?;
            line.split_whitespace().nth(1)?.parse().ok()
        };
        let found = [value("container_spec_cpu_quota"), value("container_spec_memory_limit_bytes")];
        if found == [Some(cpu_quota), Some(memory_bytes)] { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn pods_are_limited_to_allocatable_resources_and_resized_in_place() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up_with(1, 1, &["--node-cpu", "1500m", "--system-reserved-cpu", "500m"]);
    let kubectl = KubectlRunner(local.kubeconfig());
    kubectl.wait_for("node/node-1", "{.status.capacity.cpu} {.status.allocatable.cpu}", "1500m 1");
    let small = json!({"cpu": "300m", "memory": "32Mi"});
    let mut other = limited("other", IDLE, small.clone(), json!({"restartPolicy": "OnFailure"}));
    other["spec"]["containers"][0]["resizePolicy"] =
        json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let writes = format!("perl -e 'print 1 x 3e6' > /tmp/file; {IDLE}");
    let whole = json!({"requests": {"cpu": "10m"}, "limits": {"cpu": "200m", "memory": "48Mi"}});
    kubectl.create(&[
        limited("grows", IDLE, small, json!({})),
        other,
        limited("greedy", IDLE, json!({"cpu": "1100m"}), json!({"nodeName": "node-1"})),
        limited("writes", &writes, json!({"ephemeral-storage": "1Mi"}), json!({})),
        pod("whole", IDLE, json!({}), json!({"resources": whole})),
        limited("dongle", IDLE, json!({"example.com/dongle": 1}), json!({})),
    ]);
    kubectl.wait_for("pod/greedy", "{.status.phase} {.status.reason}", "Failed OutOfcpu");
    let has =
        "{.status.containerStatuses[0].resources.limits['cpu','memory']} {.status.containerStatuses[0].restartCount}";
    let pending = "{.status.conditions[?(@.type=='PodResizePending')].reason}";
    kubectl.wait_for("pod/grows", has, "300m 32Mi 0");
    kubectl.wait_for("pod/other", has, "300m 32Mi 0");
    resize(&local, &kubectl, "grows", "500m", "64Mi");
    resize(&local, &kubectl, "other", "300m", "64Mi");
    kubectl.wait_for("pod/grows", has, "500m 64Mi 0");
    kubectl.wait_for("pod/other", has, "300m 64Mi 1");
    let kernel = "cd /sys/fs/cgroup; cat memory.max cpu.max || cat memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us";
    assert!(kubectl.sh("grows", kernel).starts_with("67108864\n50000"));
    wait_for_cgroup(&kubectl, "grows", 50_000, 64 << 20);
    wait_for_cgroup(&kubectl, "whole", 20_000, 48 << 20);
    resize(&local, &kubectl, "other", "200m", "64Mi");
    wait_for_cgroup(&kubectl, "other", 20_000, 64 << 20);
    resize(&local, &kubectl, "grows", "2", "64Mi");
    kubectl.wait_for("pod/grows", pending, "Infeasible");
    resize(&local, &kubectl, "grows", "900m", "64Mi");
    kubectl.wait_for("pod/grows", pending, "Deferred");

    kubectl.wait_for_output("describe pod dongle", "Insufficient example.com/dongle");
    kubectl
        .run("patch node node-1 --subresource=status -p", &[r#"{"status":{"capacity":{"example.com/dongle":"1"}}}"#]);
    kubectl.wait_for("pod/dongle", READY, "True");
    local.ok(&["local", "kill", "node-1"]);
    local.ok(&["local", "start", "node-1"]);
    kubectl.wait_for("node/node-1", r"{.status.allocatable.example\.com/dongle}", "1");
    assert_eq!(kubectl.get("pod/grows", has), "500m 64Mi 0");
    kubectl.run("delete pod other", &[]);
    kubectl.wait_for("pod/grows", &format!("{has}{pending} {{.status.observedGeneration}}"), "900m 64Mi 0 4");
    kubectl.wait_for_output("describe pod writes", "exceeds the total limit of containers 1Mi");

    super::devices::check_device_plugin(&local, &kubectl);
}

#[test]
fn a_node_under_pressure_keeps_pods_whose_eviction_would_not_help() {
    let _tools = TestToolsImage::load();
    // No machine can meet these thresholds.
    for (setting, value, taint) in
        [("eviction-hard-memory", "1000000GiB", "memory-pressure"), ("eviction-hard-pids", "100%", "pid-pressure")]
    {
        let local = LocalTestCluster::up(1, 1);
        let kubectl = KubectlRunner(local.kubeconfig());
        let forks = format!("for _ in 1 2 3 4; do sleep 1000 & done; {IDLE}");
        kubectl.create(&[
            pod("effort", IDLE, json!({}), json!({})),
            limited("forks", &forks, json!({"cpu": "200m", "memory": "64Mi"}), json!({})),
            pod("critical", IDLE, json!({}), json!({"priorityClassName": "system-node-critical"})),
        ]);
        // A machine without CAP_SYS_RESOURCE refuses negative scores.
        let lowest = run("sh", &["-c", "echo -997 > /proc/self/oom_score_adj && echo -997 || echo 0"]);
        let scores = ["effort", "forks", "critical"].map(|pod| kubectl.sh(pod, "cat /proc/1/oom_score_adj"));
        assert_eq!(scores, ["1000", lowest.as_str(), lowest.as_str()]);
        local.ok(&["local", "kill", "node-1"]);
        let variable = format!("HACTL_{}={value}", setting.to_uppercase().replace('-', "_"));
        run(
            "env",
            &[
                &variable,
                crate::support::HACTL,
                "local",
                "start",
                "node-1",
                "--dir",
                local.dir().to_str().expect("a path"),
            ],
        );
        kubectl.wait_for_output("describe node node-1", &format!("node.kubernetes.io/{taint}:NoSchedule"));
        kubectl.wait_for_output("get node node-1 -o json", "are used outside of pods. No pod is evicted");
        kubectl.wait_for("pods", "{.items[*].status.phase}", "Running Running Running");
    }
}

#[test]
#[ignore = "run by `make test-long SUITE=recovery`"]
fn pods_that_take_all_they_may_cause_no_election_and_no_unready_node() {
    const DURATION: Duration = Duration::from_secs(300);
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up_with(3, 2, &["--node-memory", "1GiB"]);
    let kubectl = KubectlRunner(local.kubeconfig());
    let cores = std::thread::available_parallelism().expect("the cores").get();
    let spin = format!("perl -e 'for (1..{}) {{ fork or last }} 1 while 1'", 8 * cores);
    // The kernel kills the process at the limit, and on cgroup v2 its whole container.
    let fill = r#"while :; do perl -e 'push @all, "x" x 1e6 while 1'; done"#;
    let mut pods = Vec::new();
    for node in ["node-1", "node-2"] {
        let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 0});
        let requests = json!({"resources": {"requests": {"cpu": "100m"}}});
        pods.push(pod(&format!("burstable-{node}"), &spin, requests, spec.clone()));
        pods.push(pod(&format!("effort-{node}"), &spin, json!({}), spec.clone()));
        let limits = json!({"resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "256Mi"}}});
        pods.push(pod(&format!("limited-{node}"), fill, limits, spec.clone()));
        // Only the limit of all pods stops this one.
        let requests = json!({"resources": {"requests": {"cpu": "100m"}}});
        pods.push(pod(&format!("unlimited-{node}"), fill, requests, spec));
    }

    let observe = || {
        let status: Value = serde_json::from_str(&kubectl.run("get --raw /hactl/v1/status", &[])).expect("a status");
        let term = status["term"].as_u64().expect("a term");
        let ready = "{.items[*].status.conditions[?(@.type=='Ready')]['status','lastTransitionTime']}";
        (term, kubectl.get("nodes", ready), kubectl.get("nodes", "{.items[*].spec.taints}"))
    };
    kubectl.wait_for("nodes", "{.items[*].status.conditions[?(@.type=='Ready')].status}", "True True");
    kubectl.wait_for("nodes", "{.items[*].spec.taints}", "");
    let before = observe();
    kubectl.create(&pods);
    kubectl.wait_for("pods", "{.items[*].status.phase}", &["Running"; 8].join(" "));
    let started = Instant::now();
    while started.elapsed() < DURATION {
        assert_eq!(observe(), before, "after {:?}", started.elapsed());
        std::thread::sleep(Duration::from_secs(2));
    }
}
