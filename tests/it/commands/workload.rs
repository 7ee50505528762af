//! Smoke tests of the kubectl-like commands and the benchmarks.

use crate::support::{LocalTestCluster, bench, eventually, kubectl_default, text};

#[test]
fn apply_get_and_delete() {
    let local = LocalTestCluster::shared(1, 0, "verbs");
    let file = local.work_dir().join("objects.yaml");
    let manifest = |value: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: settings\ndata:\n  value: '{value}'\n---\n\
             apiVersion: v1\nkind: Namespace\nmetadata:\n  name: shop\n"
        )
    };
    let file = file.to_str().expect("a path");
    for (value, expected) in [
        ("1", "configmap/settings created"),
        ("1", "configmap/settings unchanged"),
        ("no", "configmap/settings configured"),
    ] {
        std::fs::write(file, manifest(value)).expect("write");
        let printed = local.ok(&["apply", "-f", file]);
        assert!(printed.contains(expected), "{printed}");
    }
    let table = local.ok(&["get", "cm"]);
    assert!(table.starts_with("NAME") && table.contains("settings"), "{table}");
    assert!(local.ok(&["get", "cm", "settings", "-o", "yaml"]).contains("value: \"no\""));
    assert!(local.ok(&["get", "ns,cm", "-o", "name"]).contains("namespace/shop"));
    assert!(local.fails(&["get", "cm", "nothing"]).contains("not found"));
    assert!(local.fails(&["get", "unicorns"]).contains("unicorns"));

    // With several names, the existing objects are shown in one table, followed by errors for the others.
    local.kubectl(&["create", "configmap", "further"]);
    let several = ["get", "cm", "gone", "settings", "nothing", "further"];
    let output = local.hactl(&several);
    let table = text(&output.stdout);
    let errors = text(&output.stderr);
    let rows: Vec<&str> = table.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!((output.status.code(), rows), (Some(1), vec!["NAME", "settings", "further"]), "{table}{errors}");
    let errors: Vec<&str> = errors.lines().collect();
    assert!(
        matches!(errors[..], [gone, nothing] if gone.contains("\"gone\" not found") && nothing.contains("\"nothing\" not found")),
        "{errors:?}"
    );
    let output = local.hactl(&[&several[..], &["-o", "name"]].concat());
    assert_eq!(
        (output.status.code(), text(&output.stdout).as_str()),
        (Some(1), "configmap/settings\nconfigmap/further\n")
    );
    assert_eq!(
        text(&local.try_kubectl(&kubectl_default(), &[&several[..], &["-o", "name"]].concat()).stdout),
        text(&output.stdout)
    );
    let both = local.ok(&["get", "cm/settings", "ns/shop"]);
    assert!(
        both.contains("\nconfigmap/settings") && both.contains("\n\nNAME") && both.contains("\nnamespace/shop"),
        "{both}"
    );
    let printed = local.ok(&["delete", "-f", file]);
    assert!(printed.contains("namespace/shop deleted"), "{printed}");
    assert!(!local.ok(&["get", "ns"]).contains("shop"), "delete waits until it is gone");
}

#[test]
fn failover_loses_nothing() {
    let local = LocalTestCluster::up(3, 0);
    let dir = local.dir().display().to_string();
    let report = bench::ok(&local.kubeconfig(), &["failover", "--dir", &dir, "--kills", "2", "-o", "json"]);
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    assert_eq!(report["gapsMs"].as_array().map(Vec::len), Some(2), "{report}");
    assert_eq!(report["writesLost"].as_array().map(Vec::len), Some(0), "{report}");
    assert!(report["writesAcknowledged"].as_u64() > Some(0), "{report}");
    assert_common_figures(&report);
}

/// Asserts that a report has the throughput and latency figures that every benchmark provides.
fn assert_common_figures(report: &serde_json::Value) {
    for name in ["ops_per_s", "p50_ms", "p90_ms", "p99_ms", "p999_ms", "max_ms"] {
        assert!(report[name].as_f64() > Some(0.0), "{name}: {report}");
    }
    assert!(report["errors"].is_u64(), "{report}");
}

#[test]
fn benchmarks_report_figures_and_clean_up() {
    let local = LocalTestCluster::up(3, 0);
    let before = local.ok(&["get", "ns", "-o", "name"]);
    let short = ["--duration", "1s", "--warm-up", "0s", "--clients", "4", "-o", "json"];
    let measure = |arguments: &[&str]| {
        let all = [arguments, &short[..]].concat();
        let printed = bench::ok(&local.kubeconfig(), &all);
        let report: serde_json::Value = serde_json::from_str(&printed).expect("JSON");
        assert_common_figures(&report);
        assert_eq!(report["errors"], 0, "{report}");
        report
    };
    let report = measure(&["put", "--keys", "100"]);
    assert!(report["fsync_p50_ms"].as_f64() > Some(0.0), "{report}");
    assert_eq!(report["disks"].as_array().map(Vec::len), Some(3), "{report}");
    measure(&["get", "--keys", "1200"]);
    let report = measure(&["list", "--objects", "50", "--value-size", "2000"]);
    assert!(report["mb_per_s"].as_f64() > Some(0.0), "{report}");
    let report = measure(&["watch", "--watchers", "40", "--connections", "4", "--rate", "20"]);
    assert_eq!(report["events_arrived"], report["events_expected"], "{report}");
    assert!(report["events_arrived"].as_u64() > Some(0), "{report}");
    wait_for_namespaces(&local, &before);
}

/// These benchmarks use only the kubeconfig's server, so one master is enough.
#[test]
fn api_and_scheduler_benchmarks_report_figures_and_clean_up() {
    let local = LocalTestCluster::up(1, 0);
    let before = local.ok(&["get", "ns", "-o", "name"]);
    let file = local.dir().join("api.json");
    let small = ["--connections", "4", "--objects", "600", "--rate", "50", "--duration", "1s", "--warm-up", "0s"];
    let extra = ["--crds", "2", "--json", file.to_str().expect("a path")];
    let printed = bench::ok(&local.kubeconfig(), &[&["api"], &small[..], &extra].concat());
    for name in ["creates ", "create p99 ", "GETs ", "informer, list ", "informer, watch ", "watch p99 ", "resident "] {
        assert!(printed.contains(&format!("\n{name}")), "{name}: {printed}");
    }
    let report: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&file).expect("written")).expect("JSON");
    let creates = ["creates", "serial_creates", "pod_creates", "custom_creates"];
    for name in creates.into_iter().chain(["reads", "lists", "watch", "store_writes"]) {
        assert_common_figures(&report[name]);
    }
    assert!(report["informer"]["list_s"].as_f64() > Some(0.0) && report["informer"]["watch_s"].is_f64(), "{report}");
    let anon_bytes = report["resident_anon_bytes"][0].as_u64();
    assert!(anon_bytes > Some(0) && anon_bytes < report["resident_bytes"][0].as_u64(), "{report}");
    assert_eq!(report["aims"].as_array().map(Vec::len), Some(20), "{report}");
    for name in ["protobuf_lists_cold", "metadata_lists_warm", "table_lists_cold"] {
        assert!(report[name]["ops_per_s"].as_f64() > Some(0.0), "{name}: {report}");
    }
    let printed = bench::ok(&local.kubeconfig(), &["schedule", "--nodes", "12", "--pods", "100"]);
    assert_eq!(printed.matches("(aim: ").count(), 4, "{printed}");
    assert!(!local.ok(&["get", "nodes", "-o", "name"]).contains("bench"));
    wait_for_namespaces(&local, &before);
}

/// Waits until `hactl get ns -o name` prints the same as `before`.
fn wait_for_namespaces(local: &LocalTestCluster, before: &str) {
    eventually("the namespaces are gone", || {
        let now = local.ok(&["get", "ns", "-o", "name"]);
        if now == before { Ok(()) } else { Err(now) }
    });
}

#[test]
fn bench_scale_starts_pods_on_hollow_nodes_and_removes_the_nodes() {
    let local = LocalTestCluster::up(1, 0);
    let scale = "scale --nodes 3 --pods 7 --replicas 4 --namespaces 1 --rest 100ms -o json";
    let printed = bench::ok(&local.kubeconfig(), &Vec::from_iter(scale.split(' ')));
    let report: serde_json::Value = serde_json::from_str(&printed).expect("JSON");
    let counts = ["pods_ready", "nodes_ready", "nodes_ever_not_ready", "node_not_ready_events"];
    assert_eq!(counts.map(|key| report[key].as_u64()), [7, 3, 0, 0].map(Some), "{report}");
    assert_eq!(report["at_rest"]["pods"][0]["role"], "leader", "{report}");
    assert!(!local.ok(&["get", "nodes", "-o", "name"]).contains("hollow"));
    assert!(bench::fails(&local.kubeconfig(), &["scale", "--nodes", "1", "--pods", "111"]).contains("--pods"));
    assert!(bench::fails(&local.kubeconfig(), &["scale", "--kills", "1"]).contains("cannot lose its leader"));
}

#[test]
fn bench_scale_follows_services_through_a_failover() {
    let local = LocalTestCluster::up(3, 0);
    let scale = "scale --nodes 3 --pods 7 --services 3 --kills 1 --namespaces 2 --rest 100ms -o json";
    let printed = bench::ok(&local.kubeconfig(), &Vec::from_iter(scale.split(' ')));
    let report: serde_json::Value = serde_json::from_str(&printed).expect("JSON");
    assert_eq!(["endpoints", "feeds"].map(|key| report[key].as_u64()), [7, 3].map(Some), "{report}");

    let kill = &report["kills"]["1"];
    for time in ["/first_write_seconds", "/new_pods/worst_seconds", "/nodes_seconds", "/feeds/seconds"] {
        assert!(kill.pointer(time).is_some_and(|seconds| seconds.as_f64() > Some(0.0)), "{time}: {report}");
    }
    assert_eq!(kill["returned"]["sessions"].as_object().map(|masters| masters.len()), Some(3), "{report}");
}

/// Asserts that hactl and kubectl print the same output for a command line, and returns that output.
fn assert_same_as_kubectl(local: &LocalTestCluster, line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    let printed = local.ok(&words);
    let kubectl = local.try_kubectl(&kubectl_default(), &words);
    assert_eq!(printed, text(&kubectl.stdout), "{line}: {}", text(&kubectl.stderr));
    printed
}

#[test]
fn a_deployment_is_created_followed_exposed_and_described() {
    let local = LocalTestCluster::up(1, 0);
    let ok = |line: &str| local.ok(&line.split_whitespace().collect::<Vec<_>>());
    assert_same_as_kubectl(
        &local,
        "create deployment web --image=a.b/nginx:1 --replicas=2 --port=80 --dry-run=client -o name",
    );
    let dry = ok("create deployment web --image=a.b/nginx:1 --dry-run=client -o yaml");
    assert!(dry.contains("name: nginx\n") && dry.contains("a.b/nginx:1"), "{dry}");
    let made = ok("create deployment web --image=a.b/nginx:1 --replicas=2 --port=80");
    assert_eq!(made, "deployment.apps/web created\n");
    let made = local.try_kubectl(
        &kubectl_default(),
        &[
            "get",
            "deploy",
            "web",
            "-o",
            "jsonpath={.spec.replicas} {.spec.template.spec.containers[0].ports[0].containerPort}",
        ],
    );
    assert_eq!(text(&made.stdout), "2 80");
    assert!(local.fails(&["create", "deployment", "web", "--image=i"]).contains("already exists"));

    local.kubectl(&["scale", "deployment/web", "--replicas=1"]);
    eventually("the first revision has one pod", || {
        let status = ok("rollout status deployment/web --watch=false");
        if status.contains("0 of 1 updated replicas are available") { Ok(()) } else { Err(status) }
    });
    local.kubectl(&["set", "image", "deployment/web", "nginx=a.b/nginx:2"]);
    // Without a node nothing becomes available.
    eventually("the rollout waits for its new pod", || {
        let status = ok("rollout status deployment/web --watch=false");
        if status.contains("1 old replicas are pending termination") { Ok(()) } else { Err(status) }
    });
    let waits = assert_same_as_kubectl(&local, "rollout status deployment/web --watch=false");
    assert!(waits.starts_with("Waiting for deployment \"web\" rollout to finish: "), "{waits}");
    assert!(local.fails(&["rollout", "status", "deployment/web", "--timeout=1s"]).contains("within 1s"));

    assert_eq!(ok("rollout pause deployment/web"), "deployment.apps/web paused\n");
    assert!(local.fails(&["rollout", "restart", "deployment/web"]).contains("it is paused"));
    assert_eq!(ok("rollout resume deployment/web"), "deployment.apps/web resumed\n");
    assert_eq!(ok("rollout restart deployment/web"), "deployment.apps/web restarted\n");
    assert!(local.fails(&["rollout", "restart", "cm/kube-root-ca.crt"]).contains("has no rollout"));

    assert_eq!(ok("expose deployment web --port=80 --target-port=8080"), "service/web exposed\n");
    let service = ["get", "svc", "web", "-o", "jsonpath={.spec.ports[0].targetPort} {.spec.selector.app}"];
    assert_eq!(text(&local.try_kubectl(&kubectl_default(), &service).stdout), "8080 web");
    let page = ok("describe deployment/web");
    for part in [
        "deployment.apps/web\n",
        "\nReady:",
        "\nConditions:\n",
        "replicaset.apps/web-",
        "pod/web-",
        "ScalingReplicaSet",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    // The restart may still be replacing pods.
    eventually("a pod's description says why it waits", || {
        let pods = ok("get pods -l app=web -o name");
        let output = local.hactl(&["describe", pods.lines().next().ok_or("there is no pod")?]);
        let page = text(&output.stdout);
        let is_explained = page.contains("\nProblems:\n") && page.contains("of deployment.apps/web");
        if output.status.success() && is_explained { Ok(()) } else { Err(page + &text(&output.stderr)) }
    });
    assert!(ok("completion bash").contains("_hactl"));

    // An unavailable APIService does not break the commands, and a kind is found in every version of its group.
    let manifest = local.dir().join("api-service.yaml");
    let api_service = "{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.example.com}, \
        spec: {group: example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, \
        insecureSkipTLSVerify: true, service: {namespace: default, name: absent}}}";
    let autoscaler = "{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: old}, \
        spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}}}";
    for text in [api_service, autoscaler] {
        std::fs::write(&manifest, format!("---\n{text}\n")).expect("written");
        ok(&format!("apply -f {}", manifest.display()));
    }
    assert_eq!(ok("get all -o name").matches("horizontalpodautoscaler.autoscaling/old").count(), 1);
    ok("delete apiservice v1.example.com");
}
