//! Tests the admission of pods that bypass the scheduler, and pod IP allocation.

use super::*;

fn with_port(uid: &str, port: Value) -> Value {
    let mut spec = sample();
    spec["containers"][0]["ports"] = json!([port]);
    pod(uid, spec)
}

fn requesting(uid: &str, requests: Value) -> Value {
    let mut spec = sample();
    spec["containers"][0]["resources"] = json!({"requests": requests});
    pod(uid, spec)
}

impl PodManagerFixture {
    async fn assign_with_fit(&mut self, pod: &Value, fit: &pb::NodeFit) {
        self.revision += 1;
        let objects = vec![pb::AssignedObject { node_fit: Some(fit.clone()), ..assigned("pods", self.revision, pod) }];
        let assignment = pb::Assignment { epoch: 1, revision: self.revision, objects, ..Default::default() };
        self.assignments.send(assignment).await.expect("the node runs");
    }

    /// Waits until the pod runs or has failed. Returns `Running` or the reason of the failure.
    async fn outcome(&self, uid: &str) -> String {
        let status = self.status(uid, "a decision", |status| status["phase"] != "Pending").await;
        status["reason"].as_str().or(status["phase"].as_str()).expect("a phase").to_owned()
    }
}

#[tokio::test]
async fn a_pod_that_does_not_fit_fails_with_the_reason_of_a_kubelet() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let port =
        |ip: &str, protocol: &str| json!({"containerPort": 1, "hostPort": 80, "hostIP": ip, "protocol": protocol});
    let mut windows = pod("windows", sample());
    windows["metadata"]["labels"] = json!({"kubernetes.io/os": "windows"});
    let with_field = |uid: &str, field: &str, value: Value| {
        let mut pod = pod(uid, sample());
        pod["spec"][field] = value;
        pod
    };
    let mut unsupported = with_field("k", "nodeSelector", json!({"kubernetes.io/os": "windows"}));
    unsupported["spec"]["hostUsers"] = false.into();
    let fit = pb::NodeFit { extended_resources: [("a.example/gpu".to_owned(), 1)].into(), ..Default::default() };
    for (pod, expected) in [
        (with_port("a", port("127.0.0.1", "TCP")), "Running"),
        (with_port("b", port("127.0.0.2", "TCP")), "Running"),
        (with_port("c", port("", "UDP")), "Running"),
        (with_port("d", port("", "TCP")), "NodePorts"),
        (with_port("e", port("127.0.0.1", "UDP")), "NodePorts"),
        (requesting("f", json!({"ephemeral-storage": "600Mi", "a.example/gpu": "1"})), "Running"),
        (requesting("g", json!({"ephemeral-storage": "600Mi"})), "OutOfephemeral-storage"),
        (requesting("h", json!({"a.example/gpu": "1"})), "OutOfa.example/gpu"),
        (requesting("i", json!({"a.example/unlisted": "1"})), "Running"),
        (requesting("j", json!({"memory": "2Gi"})), "OutOfmemory"),
        (windows, "PodOSSelectorNodeLabelDoesNotMatch"),
        (unsupported, "PodOSNotSupported"),
        (with_field("l", "os", json!({"name": "windows"})), "PodOSNotSupported"),
        (with_field("m", "securityContext", json!({"windowsOptions": {"runAsUserName": "a"}})), "Running"),
    ] {
        node.assign_with_fit(&pod, &fit).await;
        assert_eq!(node.outcome(pod["metadata"]["uid"].as_str().expect("a uid")).await, expected, "{pod}");
    }
    node.stop().await;
}

#[tokio::test]
async fn the_masters_check_rejects_only_pods_that_were_never_admitted() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mismatch = pb::NodeFit { reason: "NodeAffinity".into(), message: "no match".into(), ..Default::default() };
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;
    let running = runtime.all_running();
    // The checkpoint is lost as well.
    node.stop().await;
    let mut node =
        start(runtime.clone(), "c", hollow().1, dir.path(), KubeletCheckpoint::default(), Duration::ZERO).await;
    node.assign_with_fit(&pod("a", sample()), &mismatch).await;
    assert_eq!(node.outcome("a").await, "Running");
    node.assign_with_fit(&pod("b", sample()), &mismatch).await;
    assert_eq!(node.outcome("b").await, "NodeAffinity");
    assert_eq!(runtime.all_running(), running);
    node.stop().await;
}

#[tokio::test]
async fn a_pod_waits_for_its_terminating_predecessor() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let [mut old, new] = ["old", "new"].map(|uid| {
        let mut pod = requesting(uid, json!({"cpu": "2"}));
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 1, "hostPort": 80}]);
        pod["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 1}}});
        pod
    });
    node.assign(true, &[("pods", &old)]).await;
    node.ready("old").await;
    old["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    node.assign(false, &[("pods", &old), ("pods", &new)]).await;
    assert_eq!(node.outcome("new").await, "Running");
    assert_eq!(node.shared.store.pod_checkpoint("old").allocated_resources(), None, "the old pod has stopped first");
    node.stop().await;
}

#[tokio::test]
async fn a_finished_pod_releases_its_address_to_a_pod_that_waits_for_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let runtime = hollow().0;
    let bridge = crate::runtime::network::bridge("c", "0000000a", "10.9.0.0/29".parse().expect("a network"));
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let mut node = start(runtime.clone(), "c", bridge, dir.path(), KubeletCheckpoint::default(), Duration::ZERO).await;
    // One of the four addresses stays free.
    for last in 3..=5 {
        node.shared.store.reserve_address("other", Ipv4Addr::new(10, 9, 0, last));
    }
    let mut spec = sample();
    spec["restartPolicy"] = json!("Never");
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    node.ready("a").await;
    node.assign(false, &[("pods", &pod("b", sample()))]).await;
    let is_exhausted = |write: &W| {
        let W::Event(event) = write else { return None };
        let event = String::from_utf8_lossy(event);
        (event.contains("FailedCreatePodSandBox") && event.contains("no IP addresses available")).then_some(())
    };
    node.until("the lack of addresses", is_exhausted).await;
    let app = runtime.all_running().into_iter().find(|one| !one.is_sandbox()).expect("a container");
    runtime.exit_container(&app.id, 0);
    assert_eq!(node.ready("b").await["podIP"], "10.9.0.2");
    let finished = node.shared.store.pod_checkpoint("a").status.expect("a status");
    assert_eq!((finished.phase.as_deref(), finished.pod_ip.as_deref()), (Some("Succeeded"), Some("10.9.0.2")));
    node.stop().await;
}

#[tokio::test]
async fn a_pod_whose_objects_are_withheld_waits_and_a_running_one_keeps_its_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut spec = sample();
    spec["volumes"] = json!([{"name": "v", "configMap": {"name": "m", "optional": true}}]);
    let pod = pod("a", spec);
    let marker = pb::AssignedObject { json: r#""too large""#.into(), ..assigned(markers::OVER_BUDGET, 1, &pod) };
    let withheld = |revision| {
        let objects = vec![assigned("pods", 1, &pod), marker.clone()];
        pb::Assignment { epoch: 1, revision, full: true, objects, ..Default::default() }
    };
    node.assignments.send(withheld(1)).await.expect("the node runs");
    let names_reason =
        |write: &W| matches!(write, W::Event(json) if String::from_utf8_lossy(json).contains("too large"));
    node.until("the Event", |write| names_reason(write).then_some(())).await;

    let map = json!({"metadata": {"name": "m", "namespace": "default", "uid": "m"}, "data": {"key": "value"}});
    node.assign(true, &[("pods", &pod), ("configmaps", &map)]).await;
    node.ready("a").await;

    // Without the ConfigMap, a refresh would empty an optional volume.
    node.shared.store.update_checkpoint(|_, objects| objects.retain(|key, _| key.0 != "configmaps"));
    let mut pod: core::Pod = serde_json::from_value(pod.clone()).expect("a pod");
    crate::store::withheld::require_volume_sources(&mut pod);
    let pod_dir = crate::volumes::dir_for_pod(dir.path(), &pod);
    crate::volumes::refresh(&pod, &pod_dir, &node.shared.store.source("default")).expect("refreshed");
    assert_eq!(std::fs::read_to_string(pod_dir.volume("v").join("key")).expect("the file"), "value");
}
