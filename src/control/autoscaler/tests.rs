//! Tests of the HorizontalPodAutoscaler controller on an in-memory cluster.

use std::time::Duration;

use objects::meta;
use problem::{Code, Problem};
use serde_json::{Value, json};
use state::resource::{API_SERVICES, AUTOSCALERS, DEPLOYMENTS, INGRESSES, PODS, SERVICES};

use super::*;
use crate::harness::{ControllerTestHarness, deployment, named, pod, with};
use crate::network::gateway;
use crate::network::traffic::REQUESTS;

/// Test fixture with an autoscaler for four pods that request 100m CPU each, behind a Service and an Ingress.
struct HpaFixture {
    world: ControllerTestHarness,
    autoscaler: HpaController,
    key: Key,
}

impl HpaFixture {
    fn new(spec: Value) -> Self {
        let mut world = ControllerTestHarness::with_nodes(1);
        let mut web = deployment("web", 4);
        web["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "100m"}});
        world.create(DEPLOYMENTS, web);
        world.create(SERVICES, named("web", json!({"selector": {"app": "web"}, "ports": [{"port": 80}]})));
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        world.create(INGRESSES, named("web", json!({"ingressClassName": "hactl", "defaultBackend": backend})));
        let spec = with(spec, "scaleTargetRef", json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}));
        let key = world.create(AUTOSCALERS, named("web", with(spec, "maxReplicas", 20.into())));
        world.settle();
        Self { world, autoscaler: HpaController::default(), key }
    }

    /// Advances the clock, reconciles once with `load` (in millicores and requests) spread over the pods, and returns
    /// the number of pods.
    fn after(&mut self, seconds: u64, load: f64) -> usize {
        self.world.advance(Duration::from_secs(seconds));
        let pods = self.world.pods();
        let mut cx = self.world.cx();
        let each = load / pods.len().max(1) as f64;
        let served = pods.iter().map(|(key, _)| key.name.clone()).chain(pods.is_empty().then(String::new));
        let flows = served.map(|pod| PodTrafficRate {
            namespace: "default".into(),
            service: "web".into(),
            pod,
            rates: [each; 6],
        });
        let usage = ContainerResourceUsage { name: "c".into(), cpu_millis: each, memory_bytes: each };
        let usage = PodResourceUsage { window_start_ms: cx.now_ms() - 15_000, containers: vec![usage] };
        let samples = HpaMetricSamples {
            usage: pods.iter().map(|(_, pod)| (pod.header.uid.clone(), usage.clone())).collect(),
            traffic: Some([("default".into(), flows.collect())].into()),
        };
        let state = &self.world.state;
        let servers = remote::InstalledMetricsServers::new(state);
        // No installed server of these tests is available.
        let requests = servers.requests(state, &self.key, &cx.kinds);
        let failures = Vec::from_iter(requests.into_iter().map(|request| request?.path.err().map(Err)));
        let reconciled = self.autoscaler.reconcile_with_remote(state, &self.key, &samples, &failures, &mut cx);
        if let Some(intent) = reconciled.expect("the autoscaler decodes") {
            assert_eq!(self.world.write(intent).rejection, None);
        }
        self.world.settle();
        self.world.pods().len()
    }

    /// Returns the problem that the diagnosis finds in the autoscaler.
    fn problem(&self) -> Option<Problem> {
        let entries =
            crate::diagnosis::diagnose(&self.world.state, &Default::default(), self.world.now.as_millisecond());
        let entry = entries.into_iter().find(|entry| entry.resource == self.key.resource).expect("an entry");
        entry.cause.map(|cause| cause.problem)
    }
}

fn source(metric: &str) -> Value {
    json!({"metric": {"name": metric}, "target": {"type": "AverageValue", "averageValue": "50"}})
}

fn external(metric: &str) -> Value {
    json!({"type": "External", "external": source(metric)})
}

#[test]
fn every_type_of_metric_scales_up_at_once_and_down_after_its_window() {
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "name": "web"});
    for metric in [
        json!({"type": "Resource", "resource": cpu}),
        json!({"type": "ContainerResource", "containerResource": with(cpu, "container", "c".into())}),
        json!({"type": "Pods", "pods": source(REQUESTS)}),
        json!({"type": "Object", "object": with(source(REQUESTS), "describedObject", service)}),
        external(REQUESTS),
    ] {
        let mut web = HpaFixture::new(json!({"metrics": [metric]}));
        let sizes = [(20, 215.0), (20, 290.0), (20, 90.0), (300, 90.0), (20, 0.0), (300, 0.0)]
            .map(|(seconds, load)| web.after(seconds, load));
        assert_eq!(sizes, [4, 6, 6, 2, 2, 1], "{metric}");
    }
}

#[test]
fn policies_limit_each_step_and_traffic_scales_up_from_zero() {
    let down =
        json!({"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 15, "periodSeconds": 60}]});
    let mut web =
        HpaFixture::new(json!({"metrics": [external(REQUESTS)], "minReplicas": 0, "behavior": {"scaleDown": down}}));
    assert_eq!([3, 3, 16, 16].map(|seconds| web.after(seconds, 9000.0)), [8, 8, 16, 20]);
    assert_eq!(web.world.condition(&web.key, "ScalingLimited"), "True: TooManyReplicas");
    assert_eq!([61, 3, 61].map(|seconds| web.after(seconds, 0.0)), [5, 5, 0]);
    assert_eq!(web.after(3, 1.0), 1);
}

#[test]
fn a_missing_metric_is_reported_and_prevents_scale_down() {
    let mut web = HpaFixture::new(json!({"metrics": [external(REQUESTS), external("queue")]}));
    assert_eq!([0.0, 0.0, 300.0, 0.0, 0.0].map(|load| web.after(400, load)), [4, 4, 6, 6, 6]);
    assert_eq!(web.world.condition(&web.key, "ScalingActive"), "False: FailedGetExternalMetric");
    web.world.change(&web.key, "spec.scaleTargetRef.name", "nothing".into());
    web.after(3, 0.0);
    assert!(web.world.has_event("web", "FailedGetScale"));
}

#[test]
fn an_autoscaler_that_cannot_follow_its_load_has_a_problem() {
    for (metric, target, load, code, remedy) in [
        (REQUESTS, "web", 9000.0, Code::TooManyReplicas, "maxReplicas"),
        ("queue", "web", 200.0, Code::CannotScale, "Correct its metrics"),
        (REQUESTS, "nothing", 200.0, Code::CannotScale, "Correct scaleTargetRef"),
    ] {
        let mut web = HpaFixture::new(json!({"metrics": [external(REQUESTS)]}));
        web.after(20, 200.0);
        assert_eq!(web.problem(), None);

        web.world.change(&web.key, "spec.metrics", json!([external(metric)]));
        web.world.change(&web.key, "spec.scaleTargetRef.name", target.into());
        for _ in 0..3 {
            web.after(20, load);
        }
        let problem = web.problem().expect(remedy);
        assert_eq!(problem.code, code);
        assert!(problem.remedy.contains(remedy), "{problem:?}");
    }
}

#[test]
fn requests_count_once_a_route_is_attached_and_may_reach_the_service() {
    for namespace in ["default", "kube-public"] {
        let mut web = HpaFixture::new(json!({"metrics": [external(REQUESTS)]}));
        web.world.remove(&INGRESSES.key("default", "web"));
        web.world.enable_gateway_api();
        let object = |spec| with(named("web", spec), "metadata.namespace", json!(namespace));
        let rule = json!({"backendRefs": [{"namespace": "default", "name": "web", "port": 80}]});
        let route = json!({"parentRefs": [{"name": "web"}], "rules": [rule]});
        web.world.create(gateway::HTTP_ROUTES, object(route));
        assert_eq!(web.after(400, 400.0), 4);

        let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
        let spec = json!({"gatewayClassName": "hactl", "listeners": listeners});
        web.world.create(gateway::GATEWAYS, object(spec));
        if namespace != "default" {
            assert_eq!(web.after(400, 400.0), 4);
            let from = json!({"group": gateway::GROUP, "kind": "HTTPRoute", "namespace": namespace});
            let grant = json!({"from": [from], "to": [{"group": "", "kind": "Service"}]});
            web.world.create(gateway::GRANTS, named("web", grant));
        }
        assert_eq!(web.after(400, 400.0), 8);
    }
}

#[test]
fn unmeasured_requests_are_not_treated_as_zero() {
    let mut web = HpaFixture::new(json!({"metrics": [external(REQUESTS)]}));
    web.world.remove(&INGRESSES.key("default", "web"));
    assert_eq!([0.0; 3].map(|load| web.after(400, load)), [4; 3]);
    assert_eq!(web.world.condition(&web.key, "ScalingActive"), "False: FailedGetExternalMetric");
}

#[test]
fn a_new_leader_waits_for_the_stabilization_window() {
    let mut web = HpaFixture::new(json!({"metrics": [external(REQUESTS)]}));
    assert_eq!(web.after(3, 400.0), 8);
    web.autoscaler = HpaController::default();
    assert_eq!([3, 200, 200].map(|seconds| web.after(seconds, 0.0)), [8, 8, 1]);
}

#[test]
fn builtin_metrics_stand_in_for_an_unavailable_server_and_its_traffic_metrics_remove_no_pod() {
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    for (group, metric, expected) in [
        ("metrics.k8s.io", json!({"type": "Resource", "resource": cpu}), [6, 6, 2]),
        ("custom.metrics.k8s.io", json!({"type": "Pods", "pods": source(REQUESTS)}), [6, 6, 6]),
        ("external.metrics.k8s.io", external(REQUESTS), [6, 6, 6]),
        ("external.metrics.k8s.io", external("queue"), [4, 4, 4]),
    ] {
        let mut web = HpaFixture::new(json!({"metrics": [metric]}));
        let spec = json!({
            "group": group, "version": "v1beta1", "groupPriorityMinimum": 1, "versionPriority": 1,
            "service": {"namespace": "default", "name": "missing", "port": 443},
        });
        web.world.create(API_SERVICES, json!({"metadata": {"name": format!("v1beta1.{group}")}, "spec": spec}));

        let sizes = [(40, 290.0), (20, 90.0), (300, 90.0)].map(|(seconds, load)| web.after(seconds, load));
        assert_eq!(sizes, expected, "{metric}");
    }
}

#[test]
fn an_autoscaler_follows_an_installed_metrics_server() {
    let mut metric = external("queue length");
    metric["external"]["metric"]["selector"] = json!({"matchLabels": {"a": "b"}});
    let HpaFixture { mut world, mut autoscaler, key } = HpaFixture::new(json!({"metrics": [metric]}));
    assert!(!remote::InstalledMetricsServers::new(&world.state).serve(&world.state, &key));
    let spec = json!({
        "group": "external.metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "web", "port": 80},
    });
    let api =
        world.create(API_SERVICES, json!({"metadata": {"name": "v1beta1.external.metrics.k8s.io"}, "spec": spec}));
    let mut available = world.object(&api);
    available["status"] = json!({"conditions": [{"type": "Available", "status": "True"}]});
    world.put(&available, &api);

    let servers = remote::InstalledMetricsServers::new(&world.state);
    let mut cx = world.cx();
    let request = servers.requests(&world.state, &key, &cx.kinds).pop().flatten().expect("a request");
    assert_eq!(
        request.path.expect("a path"),
        "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue%20length?labelSelector=a%3Db"
    );
    let remote = [Some(remote::RemoteMetricSamples::decode(br#"{"items": [{"value": "200"}, {"value": "100"}]}"#))];
    let intent = autoscaler.reconcile_with_remote(&world.state, &key, &HpaMetricSamples::default(), &remote, &mut cx);
    assert_eq!(world.write(intent.expect("it decodes").expect("a change")).rejection, None);
    world.settle();
    assert_eq!(world.pods().len(), 6);
}

/// Creates the pod that `text` describes, and returns its PodMetrics. `cpu_cases.txt` explains the format.
fn create_measured_pod(world: &mut ControllerTestHarness, name: &str, text: &str) -> Value {
    let (state, containers) = text.split_once(' ').expect("a state and containers");
    let mut spec = json!({"containers": [], "initContainers": []});
    let mut measured = Vec::new();
    for word in containers.split(' ') {
        let [name, used, request] = Vec::from_iter(word.split(['=', '/']))[..] else { panic!("invalid: {word}") };
        let mut container = json!({"name": name, "image": "i"});
        if request != "-" {
            container["resources"] = json!({"requests": {"cpu": format!("{request}m")}});
        }
        if used != "-" {
            measured.push(json!({"name": name, "usage": {"cpu": format!("{used}m"), "memory": "1"}}));
        }
        if name == "sidecar" {
            container["restartPolicy"] = json!("Always");
        }
        let list = if matches!(name, "init" | "sidecar") { "initContainers" } else { "containers" };
        spec[list].as_array_mut().expect("a list").push(container);
    }

    let (phase, ready, age_seconds, unchanged_seconds) = match state {
        "ready" => ("Running", "True", 100, 90),
        "just-ready" => ("Running", "True", 100, 20),
        "ready-again" => ("Running", "True", 900, 20),
        "starting" => ("Running", "False", 100, 50),
        "never-ready" => ("Running", "False", 900, 890),
        "once-ready" => ("Running", "False", 900, 50),
        phase => (phase, "False", 100, 100),
    };
    let now = world.cx().now;
    let ago = |seconds| meta::format_time(now - Duration::from_secs(seconds));
    let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": ago(unchanged_seconds)});
    let status = json!({"phase": phase, "startTime": ago(age_seconds), "conditions": [condition]});
    let key = world.create(PODS, with(pod(name, spec), "metadata.labels.app", "web".into()));
    world.put(&with(world.object(&key), "status", status), &key);
    json!({"metadata": {"name": name}, "timestamp": ago(10), "window": "15s", "containers": measured})
}

fn cpu_metric(text: &str) -> Value {
    let (container, value) = text.split_once('=').unwrap_or(("", text));
    let target = match value.strip_suffix('%') {
        Some(percent) => {
            json!({"type": "Utilization", "averageUtilization": percent.parse::<i32>().expect("a number")})
        }
        None => json!({"type": "AverageValue", "averageValue": value}),
    };
    let source = json!({"name": "cpu", "target": target});
    match container {
        "" => json!({"type": "Resource", "resource": source}),
        name => json!({"type": "ContainerResource", "containerResource": with(source, "container", name.into())}),
    }
}

#[test]
fn cpu_recommendations_match_kubernetes() {
    for case in include_str!("cpu_cases.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let [replicas, target, pods, expected] = Vec::from_iter(case.split(" | "))[..] else { panic!("{case}") };
        let mut world = ControllerTestHarness::with_nodes(1);
        world.settle();
        world.create(DEPLOYMENTS, deployment("web", replicas.parse().expect("a number")));
        let mut items = Vec::new();
        for text in pods.split(", ") {
            items.push(create_measured_pod(&mut world, &format!("p{}", items.len()), text));
        }
        let spec = json!({
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 7,
            "metrics": [cpu_metric(target)], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
        });
        let key = world.create(AUTOSCALERS, named("web", spec));

        let remote = [Some(remote::RemoteMetricSamples::decode(json!({"items": items}).to_string().as_bytes()))];
        let mut cx = world.cx();
        let samples = HpaMetricSamples::default();
        let intent = HpaController::default().reconcile_with_remote(&world.state, &key, &samples, &remote, &mut cx);
        assert_eq!(world.write(intent.expect("it decodes").expect("a status")).rejection, None);

        let status = &world.object(&key)["status"];
        let metric = &status["currentMetrics"][0];
        let found = metric.get("resource").or(metric.get("containerResource")).map(|source| {
            let average = meta::text(source, &["current", "averageValue"]);
            let limited = world.condition(&key, "ScalingLimited").replace("False: DesiredWithinRange", "");
            format!("{} {average} {} {limited}", status["desiredReplicas"], source["current"]["averageUtilization"])
        });
        assert_eq!(found.as_deref().map_or("failed", str::trim), expected, "{case}");
    }
}
