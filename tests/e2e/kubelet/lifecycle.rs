//! Tests of the container life cycle: init containers, sidecars, hooks, probes and termination messages.

use serde_json::{Value, json};

use crate::support::shared::TestNamespace;
use crate::support::tools::IMAGE;
use crate::support::{LocalTestCluster, eventually};

/// Returns a container that runs `script` with a host directory mounted at `/log`.
fn container(name: &str, script: &str, more: Value) -> Value {
    let mut container = json!({
        "name": name, "image": IMAGE, "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "log", "mountPath": "/log"}],
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        container[field] = value.clone();
    }
    container
}

/// Returns a script that runs until SIGTERM, and logs its start and its termination.
fn run_until_sigterm(name: &str) -> String {
    format!("trap 'echo {name} ends >> /log/order; exit 0' TERM; echo {name} begins >> /log/order; sleep 100000 & wait")
}

fn exec(script: &str) -> Value {
    json!({"exec": {"command": ["sh", "-c", script]}})
}

struct LifecycleTestPods<'a>(&'a TestNamespace);

impl LifecycleTestPods<'_> {
    fn create(&self, name: &str, mut spec: Value) {
        spec["volumes"] =
            json!([{"name": "log", "hostPath": {"path": self.0.work_dir().join(name), "type": "DirectoryOrCreate"}}]);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        let file = self.0.work_dir().join(format!("{name}.json"));
        std::fs::write(&file, pod.to_string()).expect("written");
        self.0.kubectl(&["create", "-f", file.to_str().expect("a path")]);
    }

    /// Waits until `kubectl get pod` prints `expected` in the READY and STATUS columns.
    fn wait_for_columns(&self, name: &str, expected: &str) {
        eventually(&format!("{name} is {expected}"), || {
            let line = self.0.kubectl(&["get", "pod", name, "--no-headers"]);
            let words: Vec<&str> = line.split_whitespace().skip(1).take(2).collect();
            if words.join(" ") == expected { Ok(()) } else { Err(line) }
        });
    }

    fn order(&self, name: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.0.work_dir().join(name).join("order")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn field(&self, name: &str, path: &str) -> String {
        self.0.kubectl(&["get", "pod", name, "-o", &format!("jsonpath={{{path}}}")])
    }
}

#[test]
fn containers_start_and_stop_in_the_order_that_the_pod_spec_requires() {
    let local = LocalTestCluster::shared(1, 1, "lifecycle");
    let pods = LifecycleTestPods(&local);

    // The probe fails until the test creates the file, and must not restart the sidecar meanwhile.
    let startup_probe = json!({"exec": {"command": ["test", "-e", "/log/up"]},
        "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1000});
    let side = json!({"restartPolicy": "Always", "startupProbe": startup_probe});
    let hooks =
        json!({"postStart": exec("echo hook begins >> /log/order"), "preStop": exec("echo hook ends >> /log/order")});
    pods.create(
        "whole",
        json!({
            "terminationGracePeriodSeconds": 60,
            "initContainers": [
                container("first", "echo first >> /log/order", json!({})),
                container("side", &run_until_sigterm("side"), side),
                container("second", "echo second >> /log/order", json!({})),
            ],
            "containers": [
                container("web", &run_until_sigterm("web"), json!({"lifecycle": hooks})),
                container("last", &run_until_sigterm("last"), json!({})),
            ],
        }),
    );
    eventually("the sidecar begins", || {
        let order = pods.order("whole");
        if order == ["first", "side begins"] { Ok(()) } else { Err(order.join(", ")) }
    });
    pods.wait_for_columns("whole", "0/3 Init:1/3");
    std::fs::write(local.work_dir().join("whole/up"), "").expect("written");
    pods.wait_for_columns("whole", "3/3 Running");
    let mut order = eventually("every container has logged its start", || {
        let order = pods.order("whole");
        if order.len() >= 6 { Ok(order) } else { Err(order.join(", ")) }
    });
    // The hook runs concurrently with its container's main process.
    order[3..5].sort();
    assert_eq!(order, ["first", "side begins", "second", "hook begins", "web begins", "last begins"]);
    local.kubectl(&["delete", "pod", "whole"]);
    let order = pods.order("whole").split_off(6);
    let position =
        |what: &str| order.iter().position(|line| line == what).unwrap_or_else(|| panic!("{what}: {order:?}"));
    assert!(position("hook ends") < position("web ends"), "{order:?}");
    assert_eq!(position("side ends"), 3, "{order:?}");

    // A failing init container is reported, and a terminated container may leave a termination message.
    pods.create("crashing", json!({
        "initContainers": [container("first", "exit 1", json!({}))], "containers": [container("web", "exit 0", json!({}))],
    }));
    pods.create(
        "done",
        json!({
            "restartPolicy": "Never",
            "initContainers": [container("side", &run_until_sigterm("side"), json!({"restartPolicy": "Always"}))],
            "containers": [container("web", "echo bye > /dev/termination-log", json!({}))],
        }),
    );
    pods.create("failed", json!({
        "restartPolicy": "Never",
        "containers": [container("web", "echo out of luck; exit 3", json!({"terminationMessagePolicy": "FallbackToLogsOnError"}))],
    }));
    let late = json!({"restartPolicy": "Never", "activeDeadlineSeconds": 3, "containers": [container("web", &run_until_sigterm("web"), json!({}))]});
    pods.create("late", late);
    pods.wait_for_columns("crashing", "0/1 Init:CrashLoopBackOff");
    pods.wait_for_columns("done", "0/2 Completed");
    pods.wait_for_columns("failed", "0/1 Error");
    let message = ".status.containerStatuses[0].state.terminated.message";
    assert_eq!(pods.field("done", message), "bye\n");
    assert_eq!(pods.field("failed", message), "out of luck\n");
    eventually("the pod exceeds its deadline", || {
        let status = pods.field("late", ".status.phase") + &pods.field("late", ".status.reason");
        if status == "FailedDeadlineExceeded" { Ok(()) } else { Err(status) }
    });
    eventually("an Event reports the back-off", || {
        let described = local.kubectl(&["describe", "pod", "crashing"]);
        let expected = "Back-off restarting failed container first in pod crashing_lifecycle(";
        if described.contains(expected) { Ok(()) } else { Err(described) }
    });
}
