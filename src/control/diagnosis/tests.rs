//! Tests the diagnosis of objects that the real controllers have reconciled.

use std::time::Duration;

use serde_json::{Value, json};
use state::Resource;
use state::resource::{
    CLAIMS, CRON_JOBS, DEPLOYMENTS, INGRESSES, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, RESOURCE_QUOTAS,
    SECRETS, SERVICES, STATEFUL_SETS,
};

use super::*;
use crate::harness::{ControllerTestHarness as World, deployment, job_spec, named, pod, with};
use crate::network::gateway;
use crate::object::{event, json, private};

fn entry(world: &World, key: &Key, rates: &RequestRates, later_s: i64) -> Entry {
    observed_entry(world, key, &Observations { rates: rates.clone(), ..Observations::default() }, later_s)
}

fn observed_entry(world: &World, key: &Key, observations: &Observations, later_s: i64) -> Entry {
    let mut all = diagnose(&world.state, observations, world.now.as_millisecond() + later_s * 1000).into_iter();
    all.find(|one| Key::new(&key.group, &one.resource, &one.namespace, &one.name) == *key).expect("an entry")
}

fn describe(entry: &Entry) -> String {
    entry.cause.as_ref().map(|cause| format!("{:?} {}", cause.problem.severity, cause.problem.code)).unwrap_or_default()
}

/// Returns the severity and the code of an object, as they are `later_s` seconds from now.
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
    let earlier = (World::with_nodes(1).now - Duration::from_secs(30)).to_string();
    let rebooted = with(after(&between_crashes, 255, "Unknown"), "lastState.terminated.startedAt", json!(earlier));
    let unready = Some(("Unhealthy", "Readiness probe failed: 503"));
    let killed = Some(("Killing", "Container c failed liveness probe, will be restarted"));

    for (status, event, later_s, expected) in [
        (waiting("ContainerCreating"), None, 60, "Notice Starting"),
        (waiting("ContainerCreating"), None, 600, "Degraded SlowStart"),
        (waiting("ContainerCreating"), Some(("FailedMount", "no ConfigMap")), 60, "Degraded FailedMount"),
        (waiting("WaitingForPredecessor"), None, 10, "Notice Starting"),
        (waiting("WaitingForPredecessor"), None, 90, "Degraded SlowStart"),
        (waiting("ImagePullBackOff"), None, 0, "Degraded ErrImagePull"),
        (waiting("CreateContainerConfigError"), None, 0, "Degraded CreateContainerConfigError"),
        (after(&back_off, 1, "Error"), unready, 0, "Degraded ContainerCrashed"),
        (after(&back_off, 0, "Completed"), None, 0, "Degraded ContainerCrashed"),
        (after(&back_off, 137, "OOMKilled"), killed, 0, "Degraded OOMKilled"),
        (after(&back_off, 137, "Error"), killed, 0, "Degraded ProbeFailed"),
        (between_crashes.clone(), None, 2, "Degraded ContainerCrashed"),
        (between_crashes, unready, 60, ""),
        (after(&waiting("ContainerCreating"), 1, "Error"), None, 0, "Degraded ContainerCrashed"),
        (waiting("RunContainerError"), None, 0, "Degraded CannotStart"),
        (after(&back_off, 128, "StartError"), None, 0, "Degraded CannotStart"),
        (json!({"state": rebooted["lastState"]}), None, 2, "Notice Starting"),
        (rebooted.clone(), None, 2, ""),
        (rebooted, Some(("BackOff", "Back-off restarting failed container")), 2, "Degraded ContainerCrashed"),
        (running.clone(), unready, 5, "Notice Starting"),
        (with(running.clone(), "started", json!(false)), unready, 60, "Notice Starting"),
        (running.clone(), unready, 60, "Degraded ProbeFailed"),
        (running, None, 600, "Degraded ProbeFailed"),
    ] {
        let mut world = World::with_nodes(1);
        let mut web = deployment("web", 2);
        web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
        let web = world.create(DEPLOYMENTS, web);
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
fn a_workload_names_the_failure_of_its_node_its_pod_or_its_controller() {
    let condition = |kind, status| json!({"conditions": [{"type": kind, "status": status, "message": "It failed"}]});
    let evicted = json!({"phase": "Failed", "reason": "Evicted"});
    let lost = vec![("nodes", condition("Ready", "Unknown")), ("pods", condition("Ready", "False"))];
    let stuck = vec![("deployments", condition("Progressing", "False"))];
    let rejected = vec![("deployments", condition("ReplicaFailure", "True"))];

    for (statuses, expected, remedy) in [
        (lost, "Outage NodeFailure", "`hactl why node/node-1`"),
        (vec![("pods", evicted)], "Outage PodFailed", "`kubectl delete pod/web-"),
        (stuck, "Warning ProgressDeadlineExceeded", "`kubectl rollout undo deployment/web"),
        (rejected, "Warning FailedCreate", "`kubectl edit deployment/web"),
    ] {
        let mut world = World::with_nodes(1);
        let web = world.create(DEPLOYMENTS, deployment("web", 1));
        world.settle();
        assert_eq!(verdict(&world, &web, 60), "");

        let keys = [Key::node("node-1"), world.pods().remove(0).0, web.clone()];
        for (resource, status) in statuses {
            let key = keys.iter().find(|key| key.resource == resource).expect(resource);
            world.put(&with(world.object(key), "status", status), key);
        }
        let found = entry(&world, &web, &RequestRates::new(), 60);
        assert_eq!(describe(&found), expected);
        let problem = found.cause.expect("a cause").problem;
        assert!(problem.remedy.contains(remedy), "{problem:?}");
    }
}

#[test]
fn a_job_that_exceeds_its_deadline_has_failed_without_a_pod_to_blame() {
    let mut world = World::with_nodes(1);
    let job = world.create(JOBS, named("once", job_spec(json!({"activeDeadlineSeconds": 60}))));
    world.settle();
    assert_eq!(verdict(&world, &job, 0), "");

    world.advance(Duration::from_secs(120));
    world.settle();
    let found = entry(&world, &job, &RequestRates::new(), 0);
    assert_eq!(describe(&found), "Warning JobFailed");
    let problem = found.cause.expect("a cause").problem;
    assert!(problem.remedy.contains("`kubectl delete job/once"), "{problem:?}");
}

#[test]
fn a_deletion_that_a_finalizer_holds_becomes_a_warning() {
    let mut world = World::with_nodes(1);
    let web = world.create(DEPLOYMENTS, with(deployment("web", 1), "metadata.finalizers", json!(["example.com/hold"])));
    world.settle();
    let after = |world: &World, later_ms| diagnose_object(&world.state, &web, world.now.as_millisecond() + later_ms);
    let late_ms = 2 * pods::SLOW_MS;
    assert_eq!(describe(&after(&world, late_ms)), "");

    world.delete(&web);
    world.settle();
    assert_eq!(describe(&after(&world, 0)), "Notice StuckTerminating");
    let found = after(&world, late_ms);
    assert_eq!(describe(&found), "Warning StuckTerminating");
    let problem = found.cause.expect("a cause").problem;
    assert!(problem.remedy.contains("finalizers") && problem.remedy.contains("deployment/web"), "{problem:?}");
}

#[test]
fn an_oom_kill_names_the_limit_that_applies() {
    let limit = json!({"limits": {"memory": "64Mi"}});
    let in_memory = json!([{"name": "tmp", "emptyDir": {"medium": "Memory"}}]);
    for (field, value, expected) in [
        ("containers", json!([{"name": "c", "image": "app", "resources": limit}]), "its limit is 64Mi"),
        ("resources", limit, "the limit of the whole pod is 64Mi"),
        ("volumes", in_memory, "no limit of its own. The files in the volume tmp count as memory"),
    ] {
        let mut world = World::with_nodes(1);
        let web = world.create(DEPLOYMENTS, with(deployment("web", 1), &format!("spec.template.spec.{field}"), value));
        world.settle();
        let (key, _) = world.pods().remove(0);
        let container = json!({
            "name": "c",
            "restartCount": 3,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}},
        });
        let status = json!({"phase": "Running", "containerStatuses": [container]});
        world.put(&with(world.object(&key), "status", status), &key);

        let cause = entry(&world, &web, &RequestRates::new(), 0).cause.expect("a cause");
        assert!(cause.problem.message.contains(expected), "{}", cause.problem.message);
    }
}

#[test]
fn a_starting_pod_shows_the_progress_of_its_pull() {
    let mut world = World::with_nodes(1);
    let web = world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    let (key, _) = world.pods().remove(0);
    let container = json!({"name": "c", "state": {"waiting": {"reason": "ContainerCreating"}}});
    let status = json!({"phase": "Pending", "containerStatuses": [container]});
    world.put(&with(world.object(&key), "status", status), &key);

    for (reason, message, expected) in [("Pulling", "Pulling image: 3 of 9 MiB", true), ("Pulled", "Done", false)] {
        warn(&mut world, &key, reason, message);
        for later_s in [60, 600] {
            let cause = entry(&world, &web, &RequestRates::new(), later_s).cause.expect("a cause");
            assert_eq!(cause.problem.message.contains("3 of 9 MiB"), expected, "{}", cause.problem.message);
        }
    }
}

#[test]
fn a_problem_of_the_node_explains_a_pod_while_the_node_reports_it() {
    for code in [Code::VolumeStalled, Code::FailedKillPod] {
        let mut world = World::with_nodes(1);
        let web = world.create(DEPLOYMENTS, deployment("web", 1));
        world.settle();
        let stall = |name: &str| problem::Problem::new(code, format!("{name} hangs"), "Repair it");
        let (key, _) = world.pods().remove(0);
        warn(&mut world, &key, code.as_str(), &stall("data").to_string());

        let node = Key::node(&world.state.get(&key).expect("a pod").header.node);
        for (name, expected) in [("data", format!("Warning {code}")), ("other", String::new())] {
            let mut object = world.object(&node);
            object["metadata"]["annotations"][problem::node::ANNOTATION] = json!([stall(name)]).to_string().into();
            world.put(&object, &node);
            assert_eq!(verdict(&world, &web, 0), expected);
        }
    }
}

#[test]
fn a_rollout_fails_only_if_it_is_stuck() {
    let mut world = World::with_nodes(2);
    let web = world.create(DEPLOYMENTS, deployment("web", 3));
    world.settle();
    world.edit(&web, |web| json::set(web, "spec.template.metadata.labels.version", json!("2")));
    for step in 0..300 {
        world.random_step(step * 7919);
        assert!(matches!(verdict(&world, &web, 0).as_str(), "" | "Notice Starting"));
    }

    world.settle();
    world.edit(&web, |web| json::set(web, "spec.template.spec.nodeSelector", json!({"disk": "none"})));
    world.settle();
    let stuck = entry(&world, &web, &RequestRates::new(), 60);
    assert_eq!(describe(&stuck), "Warning Unschedulable");
    assert_eq!(stuck.summary, "3 of 3 pods Ready");
}

#[test]
fn a_quota_explains_every_kind_of_workload() {
    let mut world = World::with_nodes(1);
    world.create(RESOURCE_QUOTAS, named("none", json!({"hard": {"pods": "0"}})));
    world.settle();
    let mut spec = deployment("web", 1)["spec"].take();
    json::remove(&mut spec, "replicas");
    let kinds = ["deployments", "statefulsets", "daemonsets"];
    let mut keys =
        kinds.map(|resource| world.create(Resource::new("apps", resource), named("web", spec.clone()))).to_vec();
    keys.push(world.create(REPLICA_SETS, named("bare", deployment("bare", 1)["spec"].take())));
    let legacy = with(deployment("legacy", 1)["spec"].take(), "selector", json!({"app": "legacy"}));
    keys.push(world.create(REPLICATION_CONTROLLERS, named("legacy", legacy)));
    keys.push(world.create(JOBS, named("once", job_spec(json!({})))));
    world.settle();

    let entries = diagnose(&world.state, &Observations::default(), world.now.as_millisecond());
    assert_eq!(entries.iter().filter(|entry| entry.resource == "replicasets").count(), 1);
    for key in keys {
        let expected = if key.resource == "jobs" { "Warning QuotaExceeded" } else { "Outage QuotaExceeded" };
        let entry = entry(&world, &key, &RequestRates::new(), 0);
        assert_eq!(describe(&entry), expected, "{key}");
        let command = r#"`kubectl patch resourcequota/none -n default -p '{"spec":{"hard":{"pods":"LIMIT"}}}'`"#;
        assert!(entry.cause.unwrap().problem.remedy.ends_with(command), "{key}");
    }
}

#[test]
fn a_cron_job_fails_until_a_run_succeeds() {
    let mut world = World::with_nodes(1);
    let spec = json!({
        "schedule": "* * * * *", "successfulJobsHistoryLimit": 0,
        "jobTemplate": {"spec": job_spec(json!({"backoffLimit": 0}))},
    });
    let key = world.create(CRON_JOBS, named("report", spec));
    world.settle();

    for (code, fails_while_running) in [(1, false), (0, true)] {
        world.advance(Duration::from_secs(60));
        world.settle();
        assert_eq!(verdict(&world, &key, 0).starts_with("Warning"), fails_while_running);
        let mut pods = world.pods().into_iter();
        let (pod, _) = pods.find(|(_, pod)| crate::object::header::PodHeader::new(pod).is_active()).expect("a run");
        world.exit(&pod, code);
        world.settle();
        assert_eq!(verdict(&world, &key, 0).starts_with("Warning"), code != 0);
    }
}

#[test]
fn a_claim_explains_its_pod_and_is_reported_once() {
    let mut world = World::with_nodes(1);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = world.create(PODS, pod("db", json!({"volumes": volumes})));
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let unused = world.create(CLAIMS, named("unused", spec.clone()));
    world.settle();
    assert_eq!(verdict(&world, &pod, 60), "Outage MissingClaim");
    assert_eq!(verdict(&world, &unused, 600), "");

    let claim = world.create(CLAIMS, named("data", with(spec, "storageClassName", json!("ssd"))));
    world.settle();
    assert_eq!(verdict(&world, &pod, 60), "Outage UnboundClaim");
    assert_eq!(entry(&world, &claim, &RequestRates::new(), 60).covered_by, Some("pods"));
}

#[test]
fn the_class_of_a_generated_claim_is_corrected_in_its_stateful_set() {
    let mut world = World::with_nodes(1);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let template = named("main-data", with(claim, "storageClassName", json!("ssd")));
    let spec = with(deployment("db", 1)["spec"].clone(), "volumeClaimTemplates", json!([template]));
    let db = world.create(STATEFUL_SETS, named("db", spec));
    world.settle();

    let remedy = entry(&world, &db, &RequestRates::new(), 60).cause.expect("a cause").problem.remedy;
    let deletions = Vec::from_iter(remedy.split('`').filter_map(|part| part.strip_prefix("kubectl delete ")));
    let expected = [
        "statefulset/db -n default --cascade=orphan",
        "pod/db-0 -n default",
        "persistentvolumeclaim/main-data-db-0 -n default",
    ];
    assert_eq!(deletions, expected);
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
    world.create(DEPLOYMENTS, site["deployments"].take());
    world.create(SERVICES, site["services"].take());
    let ingress = world.create(INGRESSES, site["ingresses"].take());
    world.settle();
    (world, ingress)
}

#[test]
fn the_broken_link_of_a_route_is_found() {
    let (mut world, ingress) = create_site(site());
    world.remove(&ingress);
    world.enable_gateway_api();
    let rules = |backend| json!([{"backendRefs": [{"name": "web", "port": 80}, backend]}]);
    let status = |type_, status, generation| {
        let condition = json!({"type": type_, "status": status, "observedGeneration": generation});
        json!({"parents": [{"parentRef": {"name": "public", "namespace": "default"}, "conditions": [condition]}]})
    };
    let spec = json!({"parentRefs": [{"name": "public"}], "rules": [{}]});
    let key = world.create(gateway::HTTP_ROUTES, named("web", spec));
    let route = with(world.object(&key), "status", status("Accepted", "True", 1));

    for (path, value, link, expected) in [
        ("spec.parentRefs", json!([]), "Gateway", "Warning MissingGateway"),
        ("spec.parentRefs", json!([{"name": "other"}]), "Gateway", "Outage MissingGateway"),
        ("spec.parentRefs", json!([{"name": "public", "namespace": "other"}]), "Gateway", "Outage NotAccepted"),
        ("status", status("Accepted", "False", 1), "Gateway", "Outage NotAccepted"),
        ("status", status("Accepted", "False", 0), "Gateway", "Notice Starting"),
        ("status", status("ResolvedRefs", "False", 1), "Gateway", "Outage NotAccepted"),
        ("spec.rules", rules(json!({"name": "web", "port": 81})), "Service", "Outage MissingService"),
        ("spec.rules", rules(json!({"name": "new", "port": 80})), "Service", "Outage MissingService"),
        ("spec.rules", rules(json!({"name": "new", "port": 80, "weight": 0})), "", ""),
        ("spec.rules", rules(json!({"name": "new", "port": 80, "namespace": "other"})), "", ""),
    ] {
        world.put(&with(route.clone(), path, value.clone()), &key);
        let entry = entry(&world, &key, &RequestRates::new(), 120);
        let broken = entry.chains[0].iter().filter(|link| link.cause.is_some());
        assert_eq!(describe(&entry), expected, "{value}");
        assert_eq!(String::from_iter(broken.map(|link| link.kind)), link, "{value}");
    }

    let service = SERVICES.key("default", "web");
    let rates = RequestRates::from([(service.clone(), RequestRate { requests: 2.0, errors: 2.0 })]);
    assert_eq!(describe(&entry(&world, &key, &rates, 60)), "Outage ServerErrors");
    assert_eq!(entry(&world, &service, &rates, 60).covered_by, Some("httproutes"));
    // The requests may come from a route of another namespace, whose entry does not show them.
    world.remove(&key);
    assert_eq!(entry(&world, &service, &rates, 60).covered_by, None);
}

#[test]
fn a_granted_backend_of_another_namespace_is_explained_only_upstream() {
    for (path, root, covered_by) in [
        ("deployments.spec.template.spec.nodeSelector", Code::Unschedulable, Some("pods")),
        ("services.spec.selector", Code::NoMatchingPod, None),
    ] {
        let (mut world, ingress) = create_site(with(site(), path, json!({"private": "label"})));
        world.remove(&ingress);
        world.enable_gateway_api();
        let backend = json!({"namespace": "default", "name": "web", "port": 80});
        let spec = json!({"parentRefs": [{"name": "public"}], "rules": [{"backendRefs": [backend]}]});
        let route = with(named("site", spec), "metadata.namespace", json!("kube-public"));
        let key = world.create(gateway::HTTP_ROUTES, route);
        let parent = json!({"parentRef": {"name": "public"}, "conditions": [{"type": "Accepted", "status": "True"}]});
        world.put(&with(world.object(&key), "status", json!({"parents": [parent]})), &key);

        for (name, expected) in [("other", ""), ("web", "Outage NoEndpoints")] {
            let from = json!({"group": gateway::GROUP, "kind": "HTTPRoute", "namespace": "kube-public"});
            let grant = json!({"from": [from], "to": [{"group": "", "kind": "Service", "name": name}]});
            world.create(gateway::GRANTS, named(name, grant));
            assert_eq!(verdict(&world, &key, 120), expected, "{path}");
        }

        let route = entry(&world, &key, &RequestRates::new(), 120);
        let document = serde_json::to_string(&route).unwrap();
        assert!(document.contains("Service default/web has no ready endpoint"), "{document}");
        for hidden in ["private", "web-", root.as_str()] {
            assert!(!document.contains(hidden), "{document}");
        }

        // Neither namespace relies on an entry of the other.
        let service = SERVICES.key("default", "web");
        assert_eq!(route.covered_by, None);
        assert_eq!(entry(&world, &service, &RequestRates::new(), 120).covered_by, covered_by);

        let found = problems(&diagnose(&world.state, &Observations::default(), world.now.as_millisecond() + 120_000));
        assert_eq!(Vec::from_iter(found.iter().map(|one| one.problem.code)), [root]);
        assert!(found[0].problem.consequences.iter().any(|one| one.subject == subject_of(&key)), "{found:?}");
    }
}

#[test]
fn a_gateway_is_explained_by_its_class_and_its_conditions() {
    let mut world = World::with_nodes(1);
    world.enable_gateway_api();
    let spec = json!({"gatewayClassName": "hactl", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]});
    let key = world.create(gateway::GATEWAYS, named("public", spec));
    assert_eq!(verdict(&world, &key, 0), "Notice Starting");
    assert_eq!(verdict(&world, &key, 120), "Outage NotAccepted");

    let status = |type_, status| json!({"conditions": [{"type": type_, "status": status}]});
    for (path, value, expected) in [
        ("status", status("Programmed", "True"), ""),
        ("status", status("Programmed", "False"), "Outage NotAccepted"),
        ("status.listeners", json!([status("ResolvedRefs", "False")]), "Outage NotAccepted"),
        ("spec.gatewayClassName", json!("other"), "Outage MissingClass"),
    ] {
        world.put(&with(world.object(&key), path, value), &key);
        assert_eq!(verdict(&world, &key, 0), expected);
    }
}

#[test]
fn the_broken_link_of_an_ingress_is_found() {
    let snippet = json!({"nginx.ingress.kubernetes.io/configuration-snippet": "deny all;"});
    for (path, value, link, expected) in [
        ("deployments.spec.replicas", json!(2), "", ""),
        ("ingresses.metadata.annotations", snippet, "Host", "Outage NotAccepted"),
        ("ingresses.spec.ingressClassName", json!("nginx"), "Class", "Outage MissingClass"),
        ("ingresses.spec.tls", json!([{"hosts": ["*.example"], "secretName": "a"}]), "Secret", "Outage InvalidSecret"),
        ("services.metadata.name", json!("other"), "Service", "Outage MissingService"),
        ("services.spec.ports", json!([{"port": 81}]), "Service", "Outage MissingService"),
        ("services.spec.selector.app", json!("wbe"), "Pods", "Outage NoMatchingPod"),
        ("services.spec.selector", json!({}), "Pods", "Outage NoEndpoints"),
        ("deployments.spec.replicas", json!(0), "Pods", "Notice ScaledToZero"),
        ("deployments.spec.template.spec.nodeSelector", json!({"a": "b"}), "Pods", "Outage NoReadyPod"),
        ("services.spec.ports", json!([{"port": 80, "targetPort": "http"}]), "Port", "Outage WrongTargetPort"),
        ("services.spec.ports", json!([{"port": 80}]), "Port", "Notice WrongTargetPort"),
    ] {
        let (world, ingress) = create_site(with(site(), path, value));
        let entry = entry(&world, &ingress, &RequestRates::new(), 60);
        let broken = entry.chains[0].iter().filter(|link| link.cause.is_some());
        assert_eq!(describe(&entry), expected, "{path}");
        assert_eq!(String::from_iter(broken.map(|link| link.kind)), link, "{path}");
    }
}

#[test]
fn a_site_that_relies_on_traefiks_certificate_is_a_notice() {
    let annotations = json!({"traefik.ingress.kubernetes.io/router.tls.certresolver": "letsencrypt"});
    let (world, ingress) = create_site(with(site(), "ingresses.metadata.annotations", annotations));
    assert_eq!(verdict(&world, &ingress, 60), "Notice InvalidSecret");
}

#[test]
fn a_pending_load_balancer_shows_why_it_has_no_address() {
    let (world, _) = create_site(with(site(), "services.spec.type", json!("LoadBalancer")));
    let service = SERVICES.key("default", "web");
    let cause = entry(&world, &service, &RequestRates::new(), 600).cause.expect("a cause");
    assert!(cause.problem.message.contains("builtin-ingress-ports"), "{}", cause.problem.message);
}

#[test]
fn a_host_conflict_does_not_name_the_other_namespace() {
    let (mut world, first) = create_site(site());
    let copy = with(site()["ingresses"].take(), "metadata.namespace", json!("kube-public"));
    let second = world.create(INGRESSES, copy);

    let lost = entry(&world, &second, &RequestRates::new(), 0);
    assert_eq!(describe(&lost), "Outage HostConflict");
    assert!(!json!(lost).to_string().contains("default"));
    assert_eq!(verdict(&world, &first, 0), "");
}

/// Creates a Gateway or a route, and hides the record of its claims as the API server does.
fn create_claimant(world: &mut World, resource: Resource<'_>, namespace: &str, object: Value) {
    let key = world.create(resource, with(object, "metadata.namespace", json!(namespace)));
    let kinds = world.cx().kinds;
    let kind = kinds.by_resource(resource.group, resource.name).expect("a kind");
    let mut put = record::put(kind, &world.object(&key)).expect("complete");
    private::hide(&mut put);
    let command = state::Command { ops: vec![state::StoreTransactionOp::put(put)], ..Default::default() };
    assert_eq!(world.apply(&command).rejection, None);
}

#[test]
fn an_ingress_loses_its_host_to_an_earlier_gateway_or_route() {
    for (listener_host, route_namespace, expected) in [
        (Some("web.example"), None, "Outage HostConflict"),
        (None, Some("kube-public"), "Outage HostConflict"),
        (Some("*.example"), Some("default"), ""),
    ] {
        let (mut world, ingress) = create_site(site());
        world.remove(&ingress);
        world.enable_gateway_api();
        let allowed = json!({"namespaces": {"from": "All"}});
        let mut listener = json!({"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": allowed});
        if let Some(host) = listener_host {
            listener["hostname"] = json!(host);
        }
        let public = named("public", json!({"gatewayClassName": "hactl", "listeners": [listener]}));
        create_claimant(&mut world, gateway::GATEWAYS, "kube-public", public);
        if let Some(namespace) = route_namespace {
            let parent = json!({"name": "public", "namespace": "kube-public"});
            let route = named("web", json!({"parentRefs": [parent], "hostnames": ["web.example"]}));
            create_claimant(&mut world, gateway::HTTP_ROUTES, namespace, route);
        }

        world.create(INGRESSES, site()["ingresses"].take());
        assert_eq!(verdict(&world, &ingress, 0), expected, "{listener_host:?} {route_namespace:?}");
    }
}

#[test]
fn a_missing_automatic_certificate_is_reported_but_not_the_service_of_a_gateway() {
    let tls = json!([{"hosts": ["web.example"], "secretName": "a"}]);
    let (mut world, ingress) = create_site(with(site(), "ingresses.spec.tls", tls));
    world.enable_gateway_api();
    let listener = json!({"name": "a", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "a"}]}});
    let spec = json!({"gatewayClassName": "hactl", "listeners": [listener]});
    let public = world.create(gateway::GATEWAYS, named("public", spec));
    world.settle();
    assert_eq!(verdict(&world, &SERVICES.key("default", "gateway-public"), 600), "");

    for key in [ingress, public] {
        world.put(&with(world.object(&key), "metadata.annotations", json!({"hactl.io/acme": "true"})), &key);
        assert_eq!(verdict(&world, &key, 0), "Notice CertificateNotIssued", "{key}");
        assert_eq!(verdict(&world, &key, 120), "Outage CertificateNotIssued", "{key}");
    }
}

#[test]
fn requests_confirm_or_refute_a_refused_connection() {
    let (mut world, ingress) = create_site(site());
    warn(&mut world, &ingress, "BackendFailed", "Connection refused");
    assert_eq!(verdict(&world, &ingress, 0), "");
    warn(&mut world, &ingress, routing::BACKEND_REFUSED, "any text");
    assert_eq!(verdict(&world, &ingress, 0), "Outage WrongTargetPort");
    assert_eq!(verdict(&world, &ingress, 600), "");

    for (errors, expected) in [(1.0, ""), (10.0, "Degraded ServerErrors"), (100.0, "Outage WrongTargetPort")] {
        let rates = [(SERVICES.key("default", "web"), RequestRate { requests: 100.0, errors })];
        assert_eq!(describe(&entry(&world, &ingress, &rates.into(), 600)), expected);
    }

    let service = SERVICES.key("default", "web");
    world.change(&service, "spec.ports", json!([{"port": 80, "targetPort": 9090}]));
    assert_eq!(verdict(&world, &ingress, 0), "Notice WrongTargetPort");
}

#[test]
fn no_workload_is_starting_forever() {
    let mut world = World::with_nodes(1);
    let after = |object, name: &str| with(object, "metadata.annotations", json!({"hactl.io/start-after": name}));
    let web = world.create(DEPLOYMENTS, after(deployment("web", 1), "deployment/nope"));
    let job = world.create(JOBS, after(named("once", job_spec(json!({}))), "deployment/web"));
    let paused = world.create(DEPLOYMENTS, with(deployment("paused", 1), "spec.paused", json!(true)));
    world.settle();

    for (key, early, late) in [
        (web, "Notice StartOrder", "Outage StartOrder"),
        (job, "Notice StartOrder", "Warning StartOrder"),
        (paused, "Notice DeploymentPaused", "Outage SlowStart"),
    ] {
        assert_eq!([verdict(&world, &key, 0), verdict(&world, &key, 400)], [early, late], "{key}");
    }
}

#[test]
fn a_pause_is_a_notice_that_hides_no_failure() {
    let (mut world, ingress) = create_site(site());
    let web = DEPLOYMENTS.key("default", "web");
    let notice = "Notice DeploymentPaused";

    for (path, value, expected) in [
        ("spec.paused", json!(true), [notice, ""]),
        ("spec.replicas", json!(0), [notice, "Notice ScaledToZero"]),
        ("spec.replicas", json!(1), [notice, ""]),
        ("spec.paused", json!(false), ["", ""]),
        ("spec.paused", json!(true), [notice, ""]),
        ("spec.template.spec.nodeSelector", json!({"disk": "none"}), [notice, ""]),
        ("spec.paused", json!(false), ["Warning Unschedulable", ""]),
        ("spec.paused", json!(true), ["Warning Unschedulable", ""]),
    ] {
        world.change(&web, path, value.clone());
        world.settle();
        assert_eq!([verdict(&world, &web, 400), verdict(&world, &ingress, 400)], expected, "{path}: {value}");
    }
}

#[test]
fn services_share_the_ports_of_a_pod() {
    let mut world = World::with_nodes(1);
    let key = world.create(PODS, pod("wide", json!({})));
    world.settle();
    let mut wide = world.object(&key);
    wide["spec"]["containers"][0]["ports"] = (1..=8000).map(|port| json!({"containerPort": port})).collect();
    world.put(&wide, &key);
    let spec = json!({"clusterIP": "None", "selector": {"app": "wide"}, "ports": [{"port": 8000}]});
    for index in 0..200 {
        world.create(SERVICES, named(&format!("s{index}"), spec.clone()));
    }

    // Parsing the pod for each Service would exceed the budget.
    assert_eq!(verdict(&world, &SERVICES.key("default", "s99"), 0), "");
}

#[test]
fn an_exhausted_budget_is_reported_and_spares_other_namespaces() {
    let mut large = site();
    let paths = &mut large["ingresses"]["spec"]["rules"][0]["http"]["paths"];
    let path = paths[0].take();
    *paths = (0..500).map(|index| with(path.clone(), "path", json!(format!("/{index}")))).collect();
    let (mut world, ingress) = create_site(large.clone());
    let copy = with(site()["ingresses"].take(), "metadata.namespace", json!("kube-public"));
    let other = world.create(INGRESSES, copy);

    assert_eq!(verdict(&world, &ingress, 0), "");
    for index in 0..17 {
        let mut copy = with(large["ingresses"].clone(), "metadata.name", json!(format!("a{index}")));
        copy["spec"]["rules"][0]["host"] = json!(format!("a{index}.example"));
        world.create(INGRESSES, copy);
    }
    assert_eq!(verdict(&world, &ingress, 0), "Warning NotDiagnosed");
    assert_eq!(verdict(&world, &DEPLOYMENTS.key("default", "web"), 0), "");
    assert_eq!(verdict(&world, &other, 0), "Outage HostConflict");
}

#[test]
fn an_ipv6_service_needs_a_pod_with_an_ipv6_address() {
    let (mut world, ingress) = create_site(site());
    world.add_ipv6();
    let service = SERVICES.key("default", "web");
    world.remove(&service);
    world.settle();
    world.create(SERVICES, with(site()["services"].take(), "spec.ipFamilies", json!(["IPv6"])));
    world.settle();
    assert_eq!(verdict(&world, &ingress, 60), "Outage NoEndpoints");

    world.change(&DEPLOYMENTS.key("default", "web"), "spec.replicas", json!(2));
    assert_eq!(verdict(&world, &ingress, 60), "");
}

#[test]
fn a_missing_device_is_named() {
    let mut world = World::with_nodes(1);
    let mut train = deployment("train", 1);
    let one = json!({"example.com/gpu": "1"});
    train["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": one, "limits": one});
    let key = world.create(DEPLOYMENTS, train);
    world.settle();

    let cause = entry(&world, &key, &RequestRates::new(), 60).cause.expect("a cause");
    assert_eq!(cause.problem.code, Code::Unschedulable);
    assert!(cause.problem.message.contains("Insufficient example.com/gpu"), "{}", cause.problem.message);
}

fn entries(world: &World, later_s: i64) -> Vec<Entry> {
    diagnose(&world.state, &Observations::default(), world.now.as_millisecond() + later_s * 1000)
}

fn headings<'a>(problems: impl IntoIterator<Item = &'a problem::Problem>) -> Vec<String> {
    problems.into_iter().map(|one| format!("{:?} {} {}", one.severity, one.code, one.subject)).collect()
}

/// Gives the only pod a container with this status.
fn set_container(world: &mut World, status: Value) -> Key {
    let (key, _) = world.pods().remove(0);
    let ready = json!({"type": "Ready", "status": if status["ready"] == true { "True" } else { "False" }});
    let containers = [with(status, "name", json!("c"))];
    let status = json!({"phase": "Running", "conditions": [ready], "containerStatuses": containers});
    world.put(&with(world.object(&key), "status", status), &key);
    key
}

#[test]
fn a_crash_loop_is_one_finding_in_each_of_its_phases() {
    let (mut world, ingress) = create_site(site());
    let now = world.cx().time();
    let ended = json!({"terminated": {"exitCode": 3, "startedAt": now, "finishedAt": now}});
    for (state, ready) in [
        (ended.clone(), false),
        (json!({"waiting": {"reason": "CrashLoopBackOff"}}), false),
        (json!({"running": {"startedAt": now}}), true),
    ] {
        let pod =
            set_container(&mut world, json!({"state": state, "ready": ready, "restartCount": 2, "lastState": ended}));
        let expected = [
            "Outage ContainerCrashed deployment default/web",
            "Outage NoReadyPod service default/web",
            "Outage NoReadyPod ingress default/web",
        ];
        let findings = problems(&entries(&world, 1));
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert_eq!(headings(findings[0].problem.flatten()), expected, "{state}");

        let cause = entry(&world, &ingress, &RequestRates::new(), 1).cause.unwrap();
        assert_eq!(headings(&cause.problems()), expected);
        assert_eq!(cause.problem.message, "web.example/: Service web has no Ready pod. Container c exited with code 3");
        let messages = Vec::from_iter(findings[0].problem.consequences.iter().map(|one| one.message.as_str()));
        assert_eq!(messages, ["Service web has no Ready pod", "Requests for web.example/ go to Service web"]);
        let service = cause.chain(|one| one.subject.kind != "Deployment").remove(0);
        assert_eq!(service.message, "Service web has no Ready pod. Container c exited with code 3");
        assert_eq!(full_messages(&entries(&world, 1))[&(service.subject, service.code)], service.message);
        assert_eq!(cause.log.unwrap().previous, ready);
        let owned = diagnose_object(&world.state, &pod, world.now.as_millisecond());
        assert_eq!(describe(&owned), "Outage ContainerCrashed");
    }
}

#[test]
fn the_dns_service_is_not_down_while_the_builtin_server_stands_in() {
    let mut world = World::with_nodes(1);
    let in_system = |object: Value| with(object, "metadata.namespace", json!("kube-system"));
    let unschedulable = with(deployment("dns", 1), "spec.template.spec.nodeSelector", json!({"disk": "none"}));
    world.create(DEPLOYMENTS, in_system(unschedulable));
    world.settle();
    let dns = SERVICES.key("kube-system", "kube-dns");
    world.change(&dns, "spec.selector", json!({"app": "dns"}));

    let findings = problems(&entries(&world, 600));
    let expected =
        ["Outage Unschedulable deployment kube-system/dns", "Degraded NoReadyPod service kube-system/kube-dns"];
    assert_eq!(headings(findings.iter().flat_map(|finding| finding.problem.flatten())), expected);

    let message = "The built-in server serves DNS while Service kube-dns has no Ready pod";
    assert_eq!(findings[0].problem.consequences[0].message, message);
    let cause = entry(&world, &dns, &RequestRates::new(), 600).cause.expect("a cause");
    assert!(cause.problem.message.starts_with(message), "{}", cause.problem.message);

    let spec = json!({"selector": {"app": "dns"}, "ports": [{"port": 53}]});
    let other = world.create(SERVICES, in_system(named("other", spec)));
    assert_eq!(verdict(&world, &other, 600), "Outage NoReadyPod");

    world.put(&with(world.object(&dns), "spec.type", json!("NodePort")), &dns);
    assert_eq!(verdict(&world, &dns, 600), "Outage NoReadyPod", "outside clients have no fallback");
}

#[test]
fn a_remedy_names_the_object_to_change() {
    let remedy = |world: &World| problems(&entries(world, 60)).remove(0).problem.remedy;
    let (mut world, _) = create_site(site());
    set_container(&mut world, json!({"state": {"waiting": {"reason": "ErrImagePull"}}}));
    assert!(remedy(&world).contains("`kubectl set image deployment/web -n default c=IMAGE`"));

    for (path, value, command) in [
        ("services.spec.selector.app", json!("wbe"), "`kubectl set selector service/web -n default KEY=VALUE`"),
        ("services.spec.selector.app", json!("wbe"), "lists the labels, such as app=web"),
        (
            "services.spec.ports",
            json!([{"port": 80, "targetPort": "http"}]),
            r#"-p '{"spec":{"ports":[{"port":80,"targetPort":8080}]}}'`"#,
        ),
        ("ingresses.spec.ingressClassName", json!("nginx"), r#"-p '{"spec":{"ingressClassName":"hactl"}}'`"#),
    ] {
        let (world, _) = create_site(with(site(), path, value));
        assert!(remedy(&world).contains(command), "{}", remedy(&world));
    }
    assert_eq!(kinds::arguments(&DEPLOYMENTS.key("a", "$(reboot)")), "deployment/NAME -n a");
}

#[test]
fn unusual_but_healthy_objects_are_no_finding() {
    assert_eq!(problems(&entries(&World::with_nodes(0), 600)), []);

    let (mut world, _) = create_site(with(site(), "deployments.spec.replicas", json!(0)));
    for (name, spec) in [
        ("headless", json!({"clusterIP": "None", "selector": {"component": "kube-scheduler"}})),
        ("external", json!({"type": "ExternalName", "externalName": "db.example"})),
        ("manual", json!({})),
        ("standby", json!({"selector": {"role": "replica"}})),
    ] {
        world.create(SERVICES, named(name, with(spec, "ports", json!([{"port": 80}]))));
    }
    world.settle();

    // The controllers of clouds need no IngressClass, and have their own backends and certificates.
    let action = json!({"service": {"name": "redirect", "port": {"name": "use-annotation"}}});
    let foreign = named("foreign", json!({"defaultBackend": action, "tls": [{"secretName": "elsewhere"}]}));
    let foreign = with(foreign, "metadata.annotations", json!({"kubernetes.io/ingress.class": "alb"}));
    let key = world.create(INGRESSES, foreign);
    world.put(&with(world.object(&key), "status.loadBalancer.ingress", json!([{"ip": "192.0.2.1"}])), &key);
    assert_eq!(problems(&entries(&world, 600)), []);
}

#[test]
fn a_dead_node_is_named_only_by_the_pods_that_it_could_run() {
    let mut world = World::with_nodes(2);
    let on_node = |name| {
        with(deployment(name, 1), "spec.template.spec.nodeSelector", json!({"kubernetes.io/hostname": "node-1"}))
    };
    let lost = world.create(DEPLOYMENTS, on_node("lost"));
    world.settle();
    world.silence("node-1", true);
    world.settle();

    let waiting = world.create(DEPLOYMENTS, on_node("waiting"));
    let mut huge = on_node("huge");
    huge["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "100"}});
    let huge = world.create(DEPLOYMENTS, huge);
    world.settle();
    for (key, nodes) in [(lost, "node-1"), (waiting, "node-1"), (huge, "")] {
        let cause = entry(&world, &key, &RequestRates::new(), 60).cause.expect("a cause");
        assert_eq!(cause.nodes.concat(), nodes, "{key}");
    }
}

#[test]
fn a_ready_node_that_is_out_of_service_explains_a_pending_pod() {
    let mut world = World::with_nodes(2);
    let taints = json!([{"key": crate::failover::health::taints::OUT_OF_SERVICE, "effect": "NoExecute"}]);
    world.change(&Key::node("node-1"), "spec.taints", taints);
    let waiting = world.create(PODS, pod("db", json!({"nodeSelector": {"kubernetes.io/hostname": "node-1"}})));
    world.settle();

    let cause = entry(&world, &waiting, &RequestRates::new(), 60).cause.expect("a cause");
    assert_eq!(cause.problem.code, Code::Unschedulable);
    assert_eq!(cause.nodes, ["node-1"]);
}

#[test]
fn the_remedy_of_a_pending_pod_mentions_a_cordon() {
    for is_cordoned in [false, true] {
        let mut world = World::with_nodes(2);
        world.change(&Key::node("node-1"), "spec.unschedulable", json!(is_cordoned));
        let waiting = world.create(PODS, pod("db", json!({"nodeSelector": {"disk": "none"}})));
        world.settle();

        let remedy = entry(&world, &waiting, &RequestRates::new(), 60).cause.expect("a cause").problem.remedy;
        assert_eq!(remedy.contains("`kubectl uncordon NODE`"), is_cordoned, "{remedy}");
    }
}

#[test]
fn the_certificate_of_an_ingress_or_gateway_is_checked() {
    let tls = json!([{"hosts": ["web.example"], "secretName": "a"}]);
    let (mut world, ingress) = create_site(with(site(), "ingresses.spec.tls", tls));
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a", "namespace": "default"}});
    let secret = world.create(SECRETS, secret);
    world.enable_gateway_api();
    let tls = json!({"certificateRefs": [{"name": "a", "namespace": "default"}]});
    let listener = json!({"name": "a", "port": 443, "protocol": "HTTPS", "tls": tls});
    let public = named("public", json!({"gatewayClassName": "hactl", "listeners": [listener]}));
    let [public, without_grant] = ["default", "kube-public"].map(|namespace| {
        let object = with(public.clone(), "metadata.namespace", json!(namespace));
        let key = world.create(gateway::GATEWAYS, object);
        let status = json!({"conditions": [{"type": "Programmed", "status": "True"}]});
        world.put(&with(world.object(&key), "status", status), &key);
        key
    });

    let now = world.now;
    let parsed = |lifetime_h: i64, left_h: i64| {
        let not_after = now.as_second() + left_h * 3600;
        Certificate::Parsed { not_before: not_after - lifetime_h * 3600, not_after }
    };
    for (certificate, expected) in [
        (parsed(365 * 24, 15 * 24), ""),
        (parsed(90 * 24, 13 * 24), "Warning CertificateExpiring"),
        (parsed(160, 53), ""),
        (parsed(24, 7), ""),
        (parsed(24, 3), "Warning CertificateExpiring"),
        (parsed(24, 0), "Outage CertificateExpired"),
        (Certificate::Invalid, "Outage InvalidSecret"),
    ] {
        let observations = Observations { certificates: [(secret.clone(), certificate)].into(), ..Default::default() };
        for (key, expected) in [(&ingress, expected), (&public, expected), (&without_grant, "")] {
            assert_eq!(describe(&observed_entry(&world, key, &observations, 0)), expected, "{key} {certificate:?}");
        }
    }

    let automatic = [(parsed(90 * 24, 23 * 24), ""), (parsed(90 * 24, 22 * 24), "Warning CertificateExpiring")];
    world.put(&with(world.object(&ingress), "metadata.annotations", json!({"hactl.io/acme": "true"})), &ingress);
    for (certificate, expected) in automatic {
        let observations = Observations { certificates: [(secret.clone(), certificate)].into(), ..Default::default() };
        assert_eq!(describe(&observed_entry(&world, &ingress, &observations, 0)), expected, "{certificate:?}");
    }

    let certificates = [(secret.clone(), parsed(90 * 24, 80 * 24))].into();
    let missing_hosts = [((ingress.clone(), secret), "web.example".to_owned())].into();
    let observations = Observations { certificates, missing_hosts, ..Default::default() };
    assert_eq!(describe(&observed_entry(&world, &ingress, &observations, 0)), "Warning CertificateNotIssued");
}

#[test]
fn a_route_is_a_consequence_of_its_gateway_and_keeps_its_first_time() {
    let mut world = World::with_nodes(1);
    world.enable_gateway_api();
    let spec = json!({"gatewayClassName": "other", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]});
    world.create(gateway::GATEWAYS, named("public", spec));
    world.create(gateway::HTTP_ROUTES, named("web", json!({"parentRefs": [{"name": "public"}]})));

    let mut first = entries(&world, 0);
    FirstSeen::from_entries(&[], 100).stamp_entries(&mut first);
    let mut second = entries(&world, 30);
    FirstSeen::from_entries(&first, 130).stamp_entries(&mut second);
    let findings = problems(&second);
    assert_eq!(findings.len(), 1);
    let expected = ["Outage MissingClass gateway default/public", "Outage MissingClass httproute default/web"];
    assert_eq!(headings(findings[0].problem.flatten()), expected);
    assert!(findings[0].problem.flatten().all(|problem| problem.since == Some(100)));
}

#[test]
fn a_site_that_may_not_answer_is_a_notice() {
    for (path, value, expected) in [
        ("services.spec.ports", json!([{"port": 80}]), "Notice WrongTargetPort ingress default/web"),
        ("deployments.spec.replicas", json!(0), "Notice ScaledToZero ingress default/web"),
    ] {
        let (world, _) = create_site(with(site(), path, value));
        let all = entries(&world, 600);
        assert_eq!(problems(&all), []);
        assert_eq!(headings(&site_notices(&all)), [expected]);
    }
}

#[test]
fn a_single_error_and_those_before_a_recovery_are_a_notice() {
    let (world, ingress) = create_site(site());
    for (errors, later_s, severity) in [(0.34, 600, "Notice"), (9.0, 0, "Notice"), (9.0, 600, "Outage")] {
        let rates = [(SERVICES.key("default", "web"), RequestRate { requests: errors, errors })];
        assert_eq!(describe(&entry(&world, &ingress, &rates.into(), later_s)), format!("{severity} ServerErrors"));
    }
}

#[test]
fn a_start_may_take_as_long_as_its_probe_allows() {
    let mut slow = site();
    let probe = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 10, "failureThreshold": 90});
    slow["deployments"]["spec"]["template"]["spec"]["containers"][0]["startupProbe"] = probe;
    let (mut world, _) = create_site(slow);
    let now = world.cx().time();
    set_container(&mut world, json!({"state": {"running": {"startedAt": now}}, "started": false}));

    let web = DEPLOYMENTS.key("default", "web");
    assert_eq!(verdict(&world, &web, 800), "Notice Starting");
    assert_eq!(verdict(&world, &web, 1300), "Outage SlowStart");
}

#[test]
fn an_old_workload_with_an_evicted_pod_scales_up_without_a_finding() {
    let (mut world, _) = create_site(site());
    let (pod, _) = world.pods().remove(0);
    world.put(&with(world.object(&pod), "status", json!({"phase": "Failed", "reason": "Evicted"})), &pod);
    world.settle();

    let web = DEPLOYMENTS.key("default", "web");
    world.edit(&web, |web| json::set(web, "spec.replicas", json!(2)));
    assert_eq!(verdict(&world, &web, 3600), "Notice Starting");
}

#[test]
fn an_old_failure_is_explained_only_on_request() {
    let mut world = World::with_nodes(1);
    let single = world.create(PODS, pod("debug", json!({"restartPolicy": "Never"})));
    let job = world.create(JOBS, named("once", job_spec(json!({"backoffLimit": 0}))));
    world.settle();
    for (key, _) in world.pods() {
        world.exit(&key, 1);
    }
    world.settle();

    let later_s = 25 * 3600;
    assert_eq!(problems(&entries(&world, 600)).len(), 2);
    assert_eq!(problems(&entries(&world, later_s)), []);
    for key in [single, job] {
        let entry = diagnose_object(&world.state, &key, world.now.as_millisecond() + later_s * 1000);
        assert_eq!(entry.severity(), Some(Warning), "{key}");
    }
}
