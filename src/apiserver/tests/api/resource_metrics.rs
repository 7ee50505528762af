//! The `metrics.k8s.io` API, which serves the usage samples that nodes reported.

use std::time::Duration;

use apiserver::{
    ApiServerLimits, CpuMemoryUsage, NodeUsageSample, PodUsageSample, ResourceUsageQuery, ResourceUsageSource,
};

use super::*;

const NODES: &str = "/apis/metrics.k8s.io/v1beta1/nodes";
const PODS: &str = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods";
const ALL_PODS: &str = "/apis/metrics.k8s.io/v1beta1/pods";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

struct FakeUsageSource(Vec<NodeUsageSample>);

#[async_trait::async_trait]
impl ResourceUsageSource for FakeUsageSource {
    async fn usages(&self, _: &ResourceUsageQuery) -> Vec<NodeUsageSample> {
        self.0.clone()
    }
}

fn used(cpu_nanos: u64, memory_bytes: u64) -> CpuMemoryUsage {
    CpuMemoryUsage { cpu_nanos, memory_bytes }
}

/// Creates a server with samples for the node `n` and its pods `a` and `b`, and for pods and a node that do not exist.
async fn with_samples() -> TestApiServer {
    let api = TestApiServer::new().await;
    let node = api.post("/api/v1/nodes", json!({"metadata": {"name": "n", "labels": {"zone": "x"}}})).await;
    assert_eq!(node.status, StatusCode::CREATED, "{}", node.text);
    let mut pods = Vec::new();
    for (name, tier, cpu) in [("b", "front", 250_000_000), ("a", "back", 1_000_001)] {
        let pod = json!({
            "metadata": {"name": name, "labels": {"tier": tier}},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}, {"name": "d", "image": "i"}]},
        });
        let created = api.post("/api/v1/namespaces/default/pods", pod).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        let containers = vec![("c".to_owned(), used(cpu, 5 << 20)), ("d".to_owned(), used(0, 4096))];
        pods.push(pod_usage(name, created.body["metadata"]["uid"].as_str().expect("a uid"), containers));
    }
    // A sample of an earlier pod with the same name.
    pods.push(pod_usage("a", "gone", Vec::new()));
    pods.push(pod_usage("never", "u", Vec::new()));
    let taken = "2025-12-31T23:59:50.5Z".parse().expect("a time");
    let window = Duration::from_millis(15_002);
    let uid = node.body["metadata"]["uid"].as_str().expect("a uid").to_owned();
    let n =
        NodeUsageSample { node: "n".into(), uid, timestamp: taken, window, usage: used(1_500_000_000, 3 << 30), pods };
    let gone = NodeUsageSample { node: "gone".into(), uid: "u".into(), pods: Vec::new(), ..n.clone() };
    TestApiServer::with_usage_source(api.replica, ApiServerLimits::default(), Arc::new(FakeUsageSource(vec![gone, n])))
}

fn pod_usage(name: &str, uid: &str, containers: Vec<(String, CpuMemoryUsage)>) -> PodUsageSample {
    PodUsageSample { namespace: "default".into(), name: name.into(), uid: uid.into(), containers }
}

fn names(response: &TestApiResponse) -> Vec<&str> {
    let items = response.body["items"].as_array().expect("a list");
    items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect()
}

#[tokio::test]
async fn metrics_are_served_only_for_existing_nodes_and_pods() {
    let api = with_samples().await;
    let nodes = api.get(NODES).await;
    assert_eq!(
        nodes.body,
        json!({
            "kind": "NodeMetricsList", "apiVersion": "metrics.k8s.io/v1beta1", "metadata": {},
            "items": [{
                "metadata": {"name": "n", "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"zone": "x"}},
                "timestamp": "2025-12-31T23:59:50Z", "window": "15.002s",
                "usage": {"cpu": "1500m", "memory": "3Gi"},
            }],
        }),
        "{}",
        nodes.text
    );
    let pod = api.get(&format!("{PODS}/a")).await;
    assert_eq!((&pod.body["kind"], &pod.body["metadata"]["namespace"]), (&json!("PodMetrics"), &json!("default")));
    assert_eq!(
        pod.body["containers"],
        json!([
            {"name": "c", "usage": {"cpu": "1000001n", "memory": "5Mi"}},
            {"name": "d", "usage": {"cpu": "0", "memory": "4Ki"}},
        ])
    );
    assert_eq!(names(&api.get(ALL_PODS).await), ["a", "b"]);
    for (query, want) in [
        ("labelSelector=tier%3Dfront", vec!["b"]),
        ("labelSelector=tier", vec!["a", "b"]),
        ("fieldSelector=metadata.name%3Da", vec!["a"]),
        ("labelSelector=tier%3Dnone", vec![]),
    ] {
        assert_eq!(names(&api.get(&format!("{PODS}?{query}")).await), want, "{query}");
    }
    assert_eq!(names(&api.get(&ALL_PODS.replace("/pods", "/namespaces/other/pods")).await), [""; 0]);
    let table = api.send("GET", PODS, &[("accept", TABLE)], Vec::new()).await;
    let cells: Vec<&Value> = table.body["rows"].as_array().expect("rows").iter().map(|row| &row["cells"]).collect();
    assert_eq!(cells, [&json!(["a", "1000001n", "5124Ki", "15.002s"]), &json!(["b", "250m", "5124Ki", "15.002s"])]);
    assert_eq!(table.body["rows"][0]["object"]["metadata"]["namespace"], "default");
}

#[tokio::test]
async fn invalid_metrics_requests_are_rejected() {
    let mut api = with_samples().await;
    for (method, path, code) in [
        ("GET", format!("{NODES}/gone"), 404),
        ("GET", format!("{PODS}/never"), 404),
        ("GET", NODES.replace("nodes", "services"), 404),
        ("GET", NODES.replace("v1beta1", "v1"), 404),
        ("GET", format!("{NODES}?watch=true"), 405),
        ("POST", PODS.to_owned(), 405),
        ("DELETE", NODES.to_owned(), 405),
        ("GET", format!("{PODS}?labelSelector=%3D"), 400),
    ] {
        let response = api.send(method, &path, &[], Vec::new()).await;
        assert_eq!(response.status.as_u16(), code, "{method} {path}: {}", response.text);
    }
    let missing = api.get(&format!("{PODS}/never")).await;
    assert_eq!(missing.body["message"], "pods.metrics.k8s.io \"never\" not found");
    api.user = Some(UserIdentity::authenticated("someone", Vec::new()));
    assert_eq!(api.get(NODES).await.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn discovery_names_the_group_in_both_forms() {
    const V2: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let api = TestApiServer::new().await;
    let has = |list: &Value, at: &str| {
        list.as_array().is_some_and(|all| all.iter().any(|one| *one.pointer(at).expect("named") == "metrics.k8s.io"))
    };
    let groups = api.get("/apis").await;
    assert!(has(&groups.body["groups"], "/name"), "{}", groups.text);
    let aggregated = api.send("GET", "/apis", &[("accept", V2)], Vec::new()).await;
    assert!(has(&aggregated.body["items"], "/metadata/name"), "{}", aggregated.text);
    let resources = api.get("/apis/metrics.k8s.io/v1beta1").await;
    assert_eq!(resources.body["resources"][1]["kind"], "PodMetrics", "{}", resources.text);
    assert_eq!(api.get("/apis/metrics.k8s.io").await.body["preferredVersion"]["version"], "v1beta1");
    assert_eq!(api.get(NODES).await.body["items"], json!([]), "no node has reported");
}
