//! Tests the diagnosis of objects that the real controllers have reconciled.

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::harness::{ControllerTestHarness as World, deployment, job_spec, named, pod, with};
use crate::network::GROUP;
use crate::object::{event, json};

fn entry(world: &World, key: &Key, rates: &RequestRates, later_s: i64) -> Entry {
    let mut all = diagnose(&world.state, rates, world.now.as_millisecond() + later_s * 1000).into_iter();
    all.find(|one| Key::new(&key.group, &one.resource, &one.namespace, &one.name) == *key).expect("an entry")
}

fn describe(entry: &Entry) -> String {
    entry.cause.as_ref().map(|cause| format!("{:?} {}", cause.severity, cause.reason)).unwrap_or_default()
}

/// Returns the severity and the reason of an object, as they are `later_s` seconds from now.
fn verdict(world: &World, key: &Key, later_s: i64) -> String {
    describe(&entry(world, key, &RequestRates::new(), later_s))
}

fn warn(world: &mut World, key: &Key, reason: &str, message: &str) {
    let mut cx = world.cx();
    let write = event::warn_once(&world.state, &world.object(key), ("test", reason), message, &mut cx).expect("new");
    let key = write.keys().next().expect("a key").clone();
    world.write(write);
    world.put(&with(world.object(&key), "involvedObject.fieldPath", json!("spec.containers{c}")), &key);
}

#[test]
fn a_pod_explains_its_workload_although_others_are_ready() {
    let now = World::with_nodes(1).cx().time();
    let waiting = |reason| json!({"state": {"waiting": {"reason": reason}}});
    let running = json!({"state": {"running": {"startedAt": now}}});
    let after = |status: &Value, code, reason| {
        let run = json!({"exitCode": code, "reason": reason, "startedAt": now, "finishedAt": now});
        with(with(status.clone(), "lastState.terminated", run), "restartCount", json!(3))
    };
    let back_off = waiting("CrashLoopBackOff");
    let between_crashes = with(after(&running, 1, "Error"), "ready", json!(true));
    let unready = Some(("Unhealthy", "Readiness probe failed: 503"));
    let killed = Some(("Killing", "Container c failed liveness probe, will be restarted"));

    for (status, event, later_s, expected) in [
        (waiting("ContainerCreating"), None, 60, "Waiting Starting"),
        (waiting("ContainerCreating"), None, 600, "Warning SlowStart"),
        (waiting("ContainerCreating"), Some(("FailedMount", "no ConfigMap")), 60, "Failing VolumeMount"),
        (waiting("ImagePullBackOff"), None, 0, "Failing ImagePull"),
        (waiting("CreateContainerConfigError"), None, 0, "Failing Configuration"),
        (after(&back_off, 1, "Error"), unready, 0, "Failing Crash"),
        (after(&back_off, 0, "Completed"), None, 0, "Failing Crash"),
        (after(&back_off, 137, "OOMKilled"), killed, 0, "Failing OutOfMemory"),
        (after(&back_off, 137, "Error"), killed, 0, "Failing LivenessProbe"),
        (between_crashes.clone(), None, 2, "Failing Crash"),
        (between_crashes, unready, 60, ""),
        (running.clone(), unready, 5, "Waiting Starting"),
        (with(running.clone(), "started", json!(false)), unready, 60, "Waiting Starting"),
        (running.clone(), unready, 60, "Warning ReadinessProbe"),
        (running, None, 600, "Failing ReadinessProbe"),
    ] {
        let mut world = World::with_nodes(1);
        let mut web = deployment("web", 2);
        web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
        let web = world.create("apps", "deployments", web);
        world.settle();
        assert_eq!(verdict(&world, &web, 0), "");

        let (key, _) = world.pods().remove(0);
        let ready = json!({"type": "Ready", "status": if status["ready"] == true { "True" } else { "False" }});
        let container = with(status, "name", json!("c"));
        let status = json!({"phase": "Running", "conditions": [ready], "containerStatuses": [container]});
        world.put(&with(world.object(&key), "status", status), &key);
        if let Some((reason, message)) = event {
            warn(&mut world, &key, reason, message);
        }
        assert_eq!(verdict(&world, &web, later_s), expected, "{container}");
    }
}

#[test]
fn a_rollout_fails_only_if_it_is_stuck() {
    let mut world = World::with_nodes(2);
    let web = world.create("apps", "deployments", deployment("web", 3));
    world.settle();
    world.edit(&web, |web| json::set(web, "spec.template.metadata.labels.version", json!("2")));
    for step in 0..300 {
        world.random_step(step * 7919);
        assert!(matches!(verdict(&world, &web, 0).as_str(), "" | "Waiting Starting"));
    }

    world.settle();
    world.edit(&web, |web| json::set(web, "spec.template.spec.nodeSelector", json!({"disk": "none"})));
    world.settle();
    let stuck = entry(&world, &web, &RequestRates::new(), 60);
    assert_eq!(describe(&stuck), "Failing Unschedulable");
    assert_eq!(stuck.summary, "3 of 3 pods Ready");
}

#[test]
fn a_quota_explains_every_kind_of_workload() {
    let mut world = World::with_nodes(1);
    world.create("", "resourcequotas", named("none", json!({"hard": {"pods": "0"}})));
    world.settle();
    let mut spec = deployment("web", 1)["spec"].take();
    json::remove(&mut spec, "replicas");
    let kinds = ["deployments", "statefulsets", "daemonsets"];
    let mut keys = kinds.map(|resource| world.create("apps", resource, named("web", spec.clone()))).to_vec();
    keys.push(world.create("apps", "replicasets", named("bare", deployment("bare", 1)["spec"].take())));
    let legacy = with(deployment("legacy", 1)["spec"].take(), "selector", json!({"app": "legacy"}));
    keys.push(world.create("", "replicationcontrollers", named("legacy", legacy)));
    keys.push(world.create("batch", "jobs", named("once", job_spec(json!({})))));
    world.settle();

    let entries = diagnose(&world.state, &RequestRates::new(), world.now.as_millisecond());
    assert_eq!(entries.iter().filter(|entry| entry.resource == "replicasets").count(), 1);
    for key in keys {
        assert_eq!(verdict(&world, &key, 0), "Failing Quota", "{key}");
    }
}

#[test]
fn a_cron_job_fails_until_a_run_succeeds() {
    let mut world = World::with_nodes(1);
    let spec = json!({
        "schedule": "* * * * *", "successfulJobsHistoryLimit": 0,
        "jobTemplate": {"spec": job_spec(json!({"backoffLimit": 0}))},
    });
    let key = world.create("batch", "cronjobs", named("report", spec));
    world.settle();

    for (code, fails_while_running) in [(1, false), (0, true)] {
        world.advance(Duration::from_secs(60));
        world.settle();
        assert_eq!(verdict(&world, &key, 0).starts_with("Failing"), fails_while_running);
        let mut pods = world.pods().into_iter();
        let (pod, _) = pods.find(|(_, pod)| crate::object::header::PodHeader::new(pod).is_active()).expect("a run");
        world.exit(&pod, code);
        world.settle();
        assert_eq!(verdict(&world, &key, 0).starts_with("Failing"), code != 0);
    }
}

#[test]
fn a_claim_explains_its_pod_and_is_reported_once() {
    let mut world = World::with_nodes(1);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = world.create("", "pods", pod("db", json!({"volumes": volumes})));
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let unused = world.create("", "persistentvolumeclaims", named("unused", spec.clone()));
    world.settle();
    assert_eq!(verdict(&world, &pod, 60), "Failing MissingClaim");
    assert_eq!(verdict(&world, &unused, 600), "");

    let claim = world.create("", "persistentvolumeclaims", named("data", with(spec, "storageClassName", json!("ssd"))));
    world.settle();
    assert_eq!(verdict(&world, &pod, 60), "Failing UnboundClaim");
    assert_eq!(entry(&world, &claim, &RequestRates::new(), 60).covered_by, Some("pods"));
}

/// Returns a Deployment, its Service and its Ingress, by resource.
fn site() -> Value {
    let mut web = deployment("web", 1);
    web["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080}]);
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let rule =
        json!({"host": "web.example", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
    json!({
        "deployments": web,
        "services": named("web", json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]})),
        "ingresses": named("web", json!({"ingressClassName": "hactl", "rules": [rule]})),
    })
}

fn create_site(mut site: Value) -> (World, Key) {
    let mut world = World::with_nodes(1);
    world.create("apps", "deployments", site["deployments"].take());
    world.create("", "services", site["services"].take());
    let ingress = world.create(GROUP, "ingresses", site["ingresses"].take());
    world.settle();
    (world, ingress)
}

#[test]
fn the_broken_link_of_an_ingress_is_found() {
    let snippet = json!({"nginx.ingress.kubernetes.io/configuration-snippet": "deny all;"});
    for (path, value, link, expected) in [
        ("deployments.spec.replicas", json!(2), "", ""),
        ("ingresses.metadata.annotations", snippet, "Host", "Failing RouteRejected"),
        ("ingresses.spec.ingressClassName", json!("nginx"), "Class", "Failing MissingClass"),
        ("ingresses.spec.tls", json!([{"hosts": ["*.example"], "secretName": "a"}]), "Secret", "Failing MissingSecret"),
        ("services.metadata.name", json!("other"), "Service", "Failing MissingService"),
        ("services.spec.ports", json!([{"port": 81}]), "Service", "Failing MissingPort"),
        ("services.spec.selector.app", json!("wbe"), "Pods", "Failing NoMatchingPod"),
        ("services.spec.selector", json!({}), "Pods", "Failing NoEndpoints"),
        ("deployments.spec.replicas", json!(0), "Pods", "Warning ScaledToZero"),
        ("deployments.spec.template.spec.nodeSelector", json!({"a": "b"}), "Pods", "Failing NoReadyPod"),
        ("services.spec.ports", json!([{"port": 80, "targetPort": "http"}]), "Port", "Failing WrongTargetPort"),
        ("services.spec.ports", json!([{"port": 80}]), "Port", "Warning UndeclaredPort"),
    ] {
        let (world, ingress) = create_site(with(site(), path, value));
        let entry = entry(&world, &ingress, &RequestRates::new(), 60);
        let broken = entry.chains[0].iter().filter(|link| link.cause.is_some());
        assert_eq!(describe(&entry), expected, "{path}");
        assert_eq!(String::from_iter(broken.map(|link| link.kind)), link, "{path}");
    }
}

#[test]
fn a_host_conflict_does_not_name_the_other_namespace() {
    let (mut world, first) = create_site(site());
    let copy = with(site()["ingresses"].take(), "metadata.namespace", json!("kube-public"));
    let second = world.create(GROUP, "ingresses", copy);

    let lost = entry(&world, &second, &RequestRates::new(), 0);
    assert_eq!(describe(&lost), "Failing HostConflict");
    assert!(!json!(lost).to_string().contains("default"));
    assert_eq!(verdict(&world, &first, 0), "");
}

#[test]
fn requests_confirm_or_refute_a_refused_connection() {
    let (mut world, ingress) = create_site(site());
    let pod = world.object(&world.pods()[0].0);
    let message = format!("cannot connect to {}:8080: Connection refused", json::text(&pod, "status.podIP"));
    warn(&mut world, &ingress, "BackendFailed", &message);
    assert_eq!(verdict(&world, &ingress, 0), "Failing WrongTargetPort");
    assert_eq!(verdict(&world, &ingress, 600), "");

    for (errors, expected) in [(1.0, ""), (10.0, "Warning ServerErrors"), (100.0, "Failing WrongTargetPort")] {
        let rates = [(Key::new("", "services", "default", "web"), RequestRate { requests: 100.0, errors })];
        assert_eq!(describe(&entry(&world, &ingress, &rates.into(), 600)), expected);
    }
}

#[test]
fn no_workload_is_starting_forever() {
    let mut world = World::with_nodes(1);
    let after = |object, name: &str| with(object, "metadata.annotations", json!({"hactl.io/start-after": name}));
    let web = world.create("apps", "deployments", after(deployment("web", 1), "deployment/nope"));
    let job = world.create("batch", "jobs", after(named("once", job_spec(json!({}))), "deployment/web"));
    let paused = world.create("apps", "deployments", with(deployment("paused", 1), "spec.paused", json!(true)));
    world.settle();

    for (key, early, late) in [
        (web, "Waiting StartOrder", "Failing StartOrder"),
        (job, "Waiting StartOrder", "Warning StartOrder"),
        (paused, "Waiting Starting", "Warning SlowStart"),
    ] {
        assert_eq!([verdict(&world, &key, 0), verdict(&world, &key, 400)], [early, late], "{key}");
    }
}

#[test]
fn services_share_the_ports_of_a_pod() {
    let mut world = World::with_nodes(1);
    let key = world.create("", "pods", pod("wide", json!({})));
    world.settle();
    let mut wide = world.object(&key);
    wide["spec"]["containers"][0]["ports"] = (1..=8000).map(|port| json!({"containerPort": port})).collect();
    world.put(&wide, &key);
    let spec = json!({"clusterIP": "None", "selector": {"app": "wide"}, "ports": [{"port": 8000}]});
    for index in 0..200 {
        world.create("", "services", named(&format!("s{index}"), spec.clone()));
    }

    // Parsing the pod for each Service would exceed the budget.
    assert_eq!(verdict(&world, &Key::new("", "services", "default", "s99"), 0), "");
}

#[test]
fn an_exhausted_budget_is_reported_and_spares_other_namespaces() {
    let mut large = site();
    let paths = &mut large["ingresses"]["spec"]["rules"][0]["http"]["paths"];
    let path = paths[0].take();
    *paths = (0..500).map(|index| with(path.clone(), "path", json!(format!("/{index}")))).collect();
    let (mut world, ingress) = create_site(large);
    let copy = with(site()["ingresses"].take(), "metadata.namespace", json!("kube-public"));
    let other = world.create(GROUP, "ingresses", copy);

    for (events, repeats, expected) in [(0..2, 100_000, ""), (2..MAX_EVENTS, MAX_EVENT_CHARS, "Warning NotDiagnosed")] {
        for index in events {
            let event = json!({
                "apiVersion": "v1", "kind": "Event",
                "metadata": {"name": format!("e{index}"), "namespace": "default"},
                "type": "Warning", "reason": "NotServed", "message": "; ".repeat(repeats),
                "lastTimestamp": world.cx().time(),
                "involvedObject": {"namespace": "default", "uid": world.object(&ingress)["metadata"]["uid"]},
            });
            world.create("", "events", event);
        }
        assert_eq!(verdict(&world, &ingress, 0), expected);
    }
    assert_eq!(verdict(&world, &Key::new("apps", "deployments", "default", "web"), 0), "");
    assert_eq!(verdict(&world, &other, 0), "Failing HostConflict");
}
