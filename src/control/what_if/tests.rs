//! Tests of the predictions: against a table, and against what the controllers then do when the nodes fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use objects::kinds::DOCKER_DRIVER;
use objects::kinds::annotations::AT_MOST_ONCE;
use serde_json::{Value, json};
use state::Key;
use state::resource::{
    CLAIMS, DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, INGRESSES, JOBS, LEASES, NODES, PODS, PRIORITY_CLASSES,
    REPLICA_SETS, SERVICES, STATEFUL_SETS, VALIDATING_WEBHOOKS, VOLUMES,
};

use super::PodOutcome::{DoesNotFit, Lost, Moves, NoQuorum, NodeBound, PinnedByVolume, Preempted, WaitsForNode};
use super::{FailureTarget, MasterPlacement, UnknownTargetError, WhatIfReport, simulate};
use crate::failover::fence::lease::LeaseExpiryTracker;
use crate::failover::health::taints::UNREACHABLE;
use crate::harness::{ControllerTestHarness, deployment, job_spec, named, node, pod, stateless, with};
use crate::network::{SERVICE_NAME, gateway};
use crate::node::placement::ZONE;
use crate::object::json;
use crate::storage::{HOSTNAME, volume_of};

fn master(name: &str, node: Option<&str>) -> MasterPlacement {
    MasterPlacement { name: name.into(), node: node.map(Into::into), voter: true, reachable: true, leader: false }
}

fn predict(world: &ControllerTestHarness, target: FailureTarget) -> WhatIfReport {
    simulate(&world.state, &target, &[master("master", None)], &world.settings, &world.services)
        .expect("a known target")
}

fn add_node(world: &mut ControllerTestHarness, name: &str, zone: &str) {
    let mut node = node(name);
    json::set_entry(&mut node, "metadata.labels", ZONE, zone.into());
    world.create(NODES, node);
}

/// Returns a workload of the group `apps` whose pods have these fields in their spec.
fn workload(name: &str, replicas: i64, pod_spec: Value) -> Value {
    let spec = with(deployment(name, replicas)["spec"].take(), "template.spec", pod(name, pod_spec)["spec"].take());
    named(name, spec)
}

fn requesting(cpu: &str) -> Value {
    json!({"containers": [{"name": "c", "image": "image:1", "resources": {"requests": {"cpu": cpu}}}]})
}

fn spread_over_zones(app: &str) -> Value {
    json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": app}}}]})
}

fn expose(world: &mut ControllerTestHarness, app: &str) {
    world.create(SERVICES, named(app, json!({"selector": {"app": app}, "ports": [{"port": 80}]})));
}

/// Fails the nodes of a report for real, and asserts that pods are bound where and when it says, and that the Services
/// recover as it says.
fn assert_comes_true(world: &mut ControllerTestHarness, report: &WhatIfReport) {
    let app = |world: &ControllerTestHarness, key: &Key| json::text(&world.object(key), "metadata.labels.app").into();
    let mut predicted = Vec::<(String, String, Option<u64>)>::new();
    for pod in report.pods.iter().filter(|pod| pod.to.is_some()) {
        let key = PODS.key("default", &pod.name);
        predicted.extend(pod.to.clone().map(|to| (app(world, &key), to, pod.after_seconds)));
    }
    let bound = |world: &ControllerTestHarness| world.pods().into_iter().filter(|(_, pod)| !pod.header.node.is_empty());
    let mut seen = BTreeSet::from_iter(bound(world).map(|(_, pod)| pod.header.uid.clone()));
    let mut actual = Vec::new();
    let mut fencing = LeaseExpiryTracker::default();
    world.dead_nodes.extend(report.failed_nodes.iter().cloned());
    world.advance(Duration::from_secs(5));
    world.report_silence(&Vec::from_iter(report.failed_nodes.iter().map(|node| (node.as_str(), 5001))));
    let last_second = report.pods.iter().filter_map(|pod| pod.after_seconds).max().unwrap_or(0);
    for second in 5..last_second + 15 {
        world.settle();
        let mut cx = world.cx();
        for intent in fencing.reconcile(&world.state, Duration::from_secs(second), &mut cx) {
            world.write(intent);
        }
        world.settle();
        for (key, pod) in bound(world).filter(|(_, pod)| seen.insert(pod.header.uid.clone())) {
            // A pod that is bound to a failed node never runs, and is replaced in turn.
            if !report.failed_nodes.contains(&pod.header.node) {
                actual.push((app(world, &key), pod.header.node.clone(), Some(second)));
            }
        }
        world.advance(Duration::from_secs(1));
    }
    predicted.sort();
    actual.sort();
    assert_eq!(predicted, actual);
    for service in &report.services {
        let has_ready_endpoint = world.list(ENDPOINT_SLICES, "default").iter().any(|(_, slice)| {
            json::entry(slice, "metadata.labels", SERVICE_NAME) == Some(service.name.as_str())
                && json::items(slice, "endpoints").iter().any(|endpoint| endpoint["conditions"]["ready"] == true)
        });
        assert_eq!(service.recovers, has_ready_endpoint, "{}", service.name);
    }
}

#[test]
fn each_kind_of_pod_gets_its_outcome_and_it_comes_true() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(PRIORITY_CLASSES, json!({"metadata": {"name": "high"}, "value": 10}));
    let volume = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": "nfs",
        "nfs": {"server": "192.0.2.9", "path": "/"}});
    world.create(VOLUMES, json!({"metadata": {"name": "nfs"}, "spec": volume}));
    for class in ["local-path", "nfs"] {
        let resources = json!({"requests": {"storage": "1Gi"}});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": resources});
        world.create(CLAIMS, named(class, spec));
    }
    let claim = |name: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
    let tolerating = |seconds: Option<i64>| {
        json!({"tolerations": [
            {"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}]})
    };
    let one = |name: &str, pod_spec: Value| workload(name, 1, pod_spec);
    let job = |name: &str, spec: Value| named(name, with(job_spec(spec), "template.metadata.labels.app", name.into()));
    let fenced = with(one("fenced", json!({})), "spec.template.metadata.annotations", json!({AT_MOST_ONCE: "true"}));
    let urgent = with(requesting("3"), "priorityClassName", "high".into());
    let picky = json!({"nodeSelector": {"kubernetes.io/hostname": "node-1"}});
    let deployments = DEPLOYMENTS;
    let sets = STATEFUL_SETS;
    let jobs = JOBS;
    let cases = [
        (deployments, one("web", json!({})), "Deployment/web", Moves),
        (deployments, one("urgent", urgent), "Deployment/urgent", Moves),
        (deployments, one("slow", tolerating(Some(15))), "Deployment/slow", Moves),
        (deployments, one("tolerant", tolerating(None)), "Deployment/tolerant", WaitsForNode),
        (deployments, one("picky", picky), "Deployment/picky", DoesNotFit),
        (deployments, one("named", json!({"nodeName": "node-1"})), "Deployment/named", DoesNotFit),
        (deployments, one("local", claim("local-path")), "Deployment/local", PinnedByVolume),
        (deployments, one("exclusive", claim("nfs")), "Deployment/exclusive", WaitsForNode),
        (sets, one("db", json!({})), "StatefulSet/db", WaitsForNode),
        (sets, fenced, "StatefulSet/fenced", Moves),
        (DAEMON_SETS, one("agent", json!({})), "DaemonSet/agent", NodeBound),
        (jobs, job("batch", json!({})), "Job/batch", Moves),
        (jobs, job("once", json!({"backoffLimit": 0})), "Job/once", Lost),
        (jobs, job("careful", json!({"podReplacementPolicy": "Failed"})), "Job/careful", WaitsForNode),
        (PODS, pod("bare", json!({})), "", Lost),
    ];
    let mut expected = BTreeMap::from([("Deployment/filler", Preempted)]);
    for (resource, object, owner, outcome) in cases {
        world.create(resource, object);
        expected.insert(owner, outcome);
    }
    world.settle();
    for name in ["node-2", "node-3"] {
        world.create(NODES, node(name));
    }
    world.create(DEPLOYMENTS, workload("filler", 2, requesting("3")));
    for app in ["web", "db", "agent"] {
        expose(&mut world, app);
    }
    world.settle();

    let report = predict(&world, FailureTarget::Node("node-1".into()));
    let outcomes = BTreeMap::from_iter(report.pods.iter().map(|pod| (pod.owner.as_str(), pod.outcome)));
    assert_eq!(outcomes, expected, "{:#?}", report.pods);
    assert!(report.pods.len() == expected.len() && report.pods.is_sorted_by_key(|pod| pod.outcome));
    let services = Vec::from_iter(report.services.iter().map(|one| (one.name.as_str(), one.endpoints, one.recovers)));
    assert_eq!(services, [("db", 1, false), ("web", 1, true)]);
    let encoded = serde_json::to_value(&report).expect("JSON");
    assert_eq!(encoded["counts"]["Moves"], 5);
    assert_eq!(serde_json::from_value::<WhatIfReport>(encoded).expect("a report"), report);
    // Its pods would be evicted and created on the failed node without end, so the cluster would never settle.
    world.delete(&DEPLOYMENTS.key("default", "named"));
    world.settle();
    assert_comes_true(&mut world, &report);
}

#[test]
fn a_pod_that_its_operator_has_bound_belongs_to_its_node() {
    let mut world = ControllerTestHarness::with_nodes(3);
    // The Lease stands for a custom resource.
    let owner = world.create(LEASES, named("manager", json!({})));
    let key = world.create_bound_pod(&owner, "node-1");
    let report = predict(&world, FailureTarget::Node("node-1".into()));
    assert_eq!((report.pods[0].outcome, report.recovers()), (NodeBound, true));

    let mut scheduled = world.object(&key);
    json::remove(&mut scheduled, "metadata.managedFields");
    world.put(&scheduled, &key);
    let report = predict(&world, FailureTarget::Node("node-1".into()));
    assert_eq!((report.pods[0].outcome, report.recovers()), (WaitsForNode, false));
}

#[test]
fn only_pods_that_get_a_stand_in_move_early() {
    const OPT_IN: &str = "safe-to-evict: \"true\"`, which replaces the pod.";
    let mounting = |name: &str, source: Value, read_only: bool| {
        let mut spec = with(requesting("0"), "volumes", json!([with(source, "name", "v".into())]));
        spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v", "readOnly": read_only}]);
        workload(name, 1, spec)
    };
    let strategy = |name: &str, strategy: Value| with(deployment(name, 1), "spec.strategy", strategy);
    let surging = |surge: Value| json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1}});
    let host = json!({"hostPath": {"path": "/srv"}});
    let mut init = mounting("init", host.clone(), true);
    init["spec"]["template"]["spec"]["initContainers"] =
        json!([{"name": "i", "image": "i", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]);
    let store = |name: &str| mounting(name, json!({"emptyDir": {}}), false);
    let mut scratch = store("scratch");
    scratch["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = "/tmp".into();
    let annotations = json!({objects::local_data::SAFE_TO_EVICT: "true"});
    let opted_in = with(store("cache"), "spec.template.metadata.annotations", annotations);
    let cases = [
        (with(scratch, "spec.replicas", 2.into()), 10, "replaces it."),
        (with(opted_in, "spec.replicas", 2.into()), 10, "replaces it."),
        (with(store("several"), "spec.replicas", 2.into()), 350, "several -n default hactl.io/stateless=true`."),
        (deployment("only", 1), 350, "`kubectl annotate deployment only -n default hactl.io/stateless=true`."),
        (stateless(store("declared")), 10, "replaces it."),
        (stateless(mounting("reader", host.clone(), true)), 10, "replaces it."),
        (stateless(strategy("small", surging("1%".into()))), 10, "replaces it."),
        (mounting("writer", host, false), 350, OPT_IN),
        (init, 350, OPT_IN),
        (strategy("zero", surging(0.into())), 350, "maxSurge 0."),
        (strategy("percent", surging("0%".into())), 350, "maxSurge 0."),
        (strategy("recreate", json!({"type": "Recreate"})), 350, "Recreate."),
    ];
    let mut world = ControllerTestHarness::with_nodes(1);
    for (object, ..) in &cases {
        world.create(DEPLOYMENTS, object.clone());
    }
    world.settle();
    world.create(NODES, node("node-2"));
    world.settle();

    let report = predict(&world, FailureTarget::Node("node-1".into()));
    for (object, seconds, ending) in &cases {
        let name = json::text(object, "metadata.name");
        let pod = report.pods.iter().find(|pod| pod.name.starts_with(name)).expect("a prediction");
        assert!(pod.after_seconds == Some(*seconds) && pod.reason.ends_with(*ending), "{pod:?}");
    }
    assert_comes_true(&mut world, &report);
}

#[test]
fn the_loss_of_a_zone_comes_true_with_ties_skew_and_the_eviction_limit() {
    let mut world = ControllerTestHarness::new();
    world.settings.eviction_nodes = 1;
    for (at, zone) in ["a", "a", "b", "b", "c", "c"].into_iter().enumerate() {
        add_node(&mut world, &format!("node-{at}"), zone);
    }
    world.create(DEPLOYMENTS, workload("web", 12, json!({})));
    world.create(DEPLOYMENTS, workload("api", 6, requesting("100m")));
    world.create(DEPLOYMENTS, workload("spread", 3, spread_over_zones("spread")));
    world.settle();
    let report = predict(&world, FailureTarget::Zone("a".into()));
    // The lost pod still counts for the minimum, so another zone may get a second pod.
    assert!(report.pods.iter().any(|pod| pod.owner == "Deployment/spread" && pod.outcome == Moves));
    assert_eq!(BTreeSet::from_iter(report.pods.iter().filter_map(|pod| pod.after_seconds)), [10, 20].into());
    assert_comes_true(&mut world, &report);
}

#[test]
fn a_replacement_that_tolerates_and_prefers_the_failed_node_moves() {
    let mut world = ControllerTestHarness::with_nodes(2);
    let on_first = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-1"]});
    let mut spec = with(requesting("2"), "tolerations", json!([{"operator": "Exists", "effect": "NoSchedule"}]));
    let preferred = "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution";
    json::set(&mut spec, preferred, json!([{"weight": 100, "preference": {"matchExpressions": [on_first]}}]));
    world.create(DEPLOYMENTS, stateless(workload("web", 1, spec)));
    world.settle();
    let report = predict(&world, FailureTarget::Node("node-1".into()));
    assert_eq!(report.counts, [(Moves, 1)].into(), "{:#?}", report.pods);
    assert_comes_true(&mut world, &report);
}

#[test]
fn the_loss_of_most_nodes_waits_only_if_one_machine_remains() {
    let mut world = ControllerTestHarness::new();
    add_node(&mut world, "node-1", "a");
    world.create(DEPLOYMENTS, stateless(workload("web", 1, json!({}))));
    world.settle();
    add_node(&mut world, "node-2", "a");
    add_node(&mut world, "node-3", "b");
    world.settle();
    let report = predict(&world, FailureTarget::Zone("a".into()));
    assert_eq!(report.pods[0].after_seconds, Some(10), "{:#?}", report.pods);

    let masters = [master("node-3", Some("node-3"))];
    let report = simulate(&world.state, &FailureTarget::Zone("a".into()), &masters, &world.settings, &world.services)
        .expect("a zone");
    assert_eq!(report.pods[0].after_seconds, Some(55), "{:#?}", report.pods);
}

#[test]
fn pods_beyond_the_limit_of_the_simulation_are_estimated() {
    let mut world = ControllerTestHarness::new();
    world.settings.eviction_nodes = 50;
    (0..120).for_each(|at| add_node(&mut world, &format!("a-{at:03}"), "a"));
    (0..2).for_each(|at| add_node(&mut world, &format!("b-{at}"), "b"));
    for (name, nodes, spec) in [("web", 0..120, requesting("70m")), ("spread", 116..120, spread_over_zones("spread"))] {
        let set = world.create(REPLICA_SETS, workload(name, nodes.len() as i64, spec.clone()));
        let owners = json!([objects::meta::owner_reference(&world.object(&set))]);
        for at in nodes {
            let pod = pod(name, with(spec.clone(), "nodeName", format!("a-{at:03}").into()));
            let pod = with(pod, "metadata.name", format!("{name}-{at}").into());
            world.create(PODS, with(pod, "metadata.ownerReferences", owners.clone()));
        }
    }
    let report = predict(&world, FailureTarget::Zone("a".into()));
    // Each surviving node has the CPU for 57 pods of `web`, and the skew allows all pods of `spread`.
    assert_eq!(report.counts, [(DoesNotFit, 6), (Moves, 114 + 4)].into());
    assert!(report.notes.iter().any(|note| note.contains("24 of 124 pods are estimates")), "{:?}", report.notes);
}

#[test]
fn nothing_moves_without_quorum_or_without_ready_nodes() {
    let mut world = ControllerTestHarness::new();
    add_node(&mut world, "node-1", "a");
    world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    let node = |name: &str| FailureTarget::Node(name.into());
    let zone = |name: &str| FailureTarget::Zone(name.into());
    let leader = MasterPlacement { leader: true, ..master("m1", Some("node-1")) };
    let healthy = [leader, master("m2", None), master("m3", None)];
    let mut degraded = healthy.clone();
    let mut with_learner = healthy.clone();
    (degraded[2].reachable, with_learner[2].voter) = (false, false);
    let cases = [
        (node("node-1"), &healthy, ("m1", true, 0), Some(WaitsForNode)),
        (node("m1"), &healthy, ("m1", true, 0), Some(WaitsForNode)),
        (node("m2"), &healthy, ("m2", false, 0), None),
        (node("m3"), &degraded, ("m3", false, 0), None),
        (zone("a"), &degraded, ("m1", true, -1), Some(NoQuorum)),
        (node("node-1"), &with_learner, ("m1", true, -1), Some(NoQuorum)),
    ];
    for (target, masters, expected, outcome) in cases {
        let WhatIfReport { quorum, pods, .. } =
            simulate(&world.state, &target, masters, &world.settings, &world.services).expect("a known target");
        let lost = quorum.lost_masters.join(",");
        assert_eq!((lost.as_str(), quorum.leader_lost, quorum.failures_tolerated), expected, "{target}");
        assert_eq!((quorum.holds, pods.first().map(|pod| pod.outcome)), (expected.2 >= 0, outcome), "{target}");
    }
    let unknown = |target| simulate(&world.state, &target, &healthy, &world.settings, &world.services).err();
    assert_eq!(unknown(node("a")), Some(UnknownTargetError::Node("a".into())));
    assert_eq!(unknown(zone("m1")), Some(UnknownTargetError::Zone("m1".into())));
}

#[test]
fn a_webhook_blocks_a_failover_if_it_loses_all_endpoints_and_must_admit_its_own_replacement() {
    for (replicas, policy, selector, expected) in [
        (1, "Fail", json!({}), DoesNotFit),
        (2, "Fail", json!({}), Moves),
        (1, "Ignore", json!({}), Moves),
        (1, "Fail", json!({"matchLabels": {"app": "web"}}), Moves),
    ] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let hook = world.create(DEPLOYMENTS, deployment("hook", 1));
        world.create(DEPLOYMENTS, deployment("web", 1));
        expose(&mut world, "hook");
        world.settle();
        world.create(NODES, node("node-2"));
        world.change(&hook, "spec.replicas", replicas.into());
        world.settle();

        let webhook = json!({
            "name": "policy.example.com", "failurePolicy": policy, "objectSelector": selector,
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
            "clientConfig": {"service": {"namespace": "default", "name": "hook", "port": 80}},
            "sideEffects": "None", "admissionReviewVersions": ["v1"],
        });
        let configuration = json!({"metadata": {"name": "policy"}, "webhooks": [webhook]});
        world.create(VALIDATING_WEBHOOKS, configuration);

        let report = predict(&world, FailureTarget::Node("node-1".into()));
        assert_eq!(report.counts, [(expected, 2)].into(), "{report:#?}");
        assert_eq!(report.pods[0].reason.contains("policy.example.com"), expected == DoesNotFit);
        assert_eq!(report.notes.iter().any(|note| note.contains("Service default/hook")), expected == DoesNotFit);
    }
}

#[test]
fn claims_are_lost_only_if_their_data_is_on_the_failed_machines() {
    const NODE_LABEL: &str = "topology.example.com/node";
    let mut world = ControllerTestHarness::with_nodes(0);
    for (name, zone) in [("a", "east"), ("b", "east"), ("c", "west")] {
        let labels = json!({ZONE: zone, NODE_LABEL: name, HOSTNAME: name});
        world.create(NODES, with(node(name), "metadata.labels", labels));
    }
    let on = |label: &str, values: &[&str], source: &Value| {
        let term = json!({"matchExpressions": [{"key": label, "operator": "In", "values": values}]});
        with(source.clone(), "nodeAffinity.required.nodeSelectorTerms", json!([term]))
    };
    let csi =
        |driver: &str, options| json!({"csi": {"driver": driver, "volumeHandle": "v", "volumeAttributes": options}});
    let local = json!({"local": {"path": "/data"}});
    let host_path = json!({"hostPath": {"path": "/data"}});
    let driver = csi("example.com", json!({}));
    let volumes = [
        ("local", on(HOSTNAME, &["a"], &local)),
        ("local-elsewhere", on(HOSTNAME, &["c"], &local)),
        ("host-path-used", host_path.clone()),
        ("host-path-used-elsewhere", host_path.clone()),
        ("host-path-unused", host_path),
        ("docker", on(HOSTNAME, &["a"], &csi(DOCKER_DRIVER, json!({"driver": "local"})))),
        ("docker-nfs", on(HOSTNAME, &["a"], &csi(DOCKER_DRIVER, json!({"type": "nfs"})))),
        ("docker-shared", csi(DOCKER_DRIVER, json!({"driver": "plugin"}))),
        ("csi-local", on(NODE_LABEL, &["a"], &driver)),
        ("csi-mirrored", on(NODE_LABEL, &["a", "b"], &driver)),
        ("csi-zonal", on(ZONE, &["east"], &driver)),
        ("nfs", on(HOSTNAME, &["a"], &json!({"nfs": {"server": "192.0.2.9", "path": "/"}}))),
    ];
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    for (name, mut spec) in volumes {
        spec["accessModes"] = claim["accessModes"].clone();
        spec["capacity"] = json!({"storage": "1Gi"});
        world.create(VOLUMES, json!({"metadata": {"name": name}, "spec": spec}));
        let classless = with(claim.clone(), "storageClassName", "".into());
        world.create(CLAIMS, named(name, with(classless, "volumeName", name.into())));
    }
    let dynamic = with(claim, "storageClassName", "local-path".into());
    for name in ["provisioned", "pending"] {
        world.create(CLAIMS, named(name, dynamic.clone()));
    }
    for (name, node) in [("provisioned", "a"), ("host-path-used", "a"), ("host-path-used-elsewhere", "c")] {
        let volumes = json!([
            {"name": "data", "persistentVolumeClaim": {"claimName": name}},
            {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": dynamic}}},
        ]);
        world.create(PODS, pod(name, json!({"volumes": volumes, "nodeSelector": {HOSTNAME: node}})));
    }
    world.settle();
    world.delete(&PODS.key("default", "provisioned"));
    world.settle();
    let unbound = world.state.list(CLAIMS, None).filter(|(_, claim)| volume_of(claim).is_none());
    assert_eq!(Vec::from_iter(unbound.map(|(key, _)| key.name.as_str())), ["pending"]);

    for (target, expected) in [
        (FailureTarget::Node("a".into()), "csi-local docker host-path-used local provisioned"),
        (FailureTarget::Node("b".into()), ""),
        (FailureTarget::Zone("east".into()), "csi-local csi-mirrored docker host-path-used local provisioned"),
    ] {
        let report = predict(&world, target);
        assert_eq!(Vec::from_iter(report.claims.iter().map(|claim| claim.name.as_str())).join(" "), expected);
        assert!(report.claims.iter().all(|claim| claim.node == "a"));
        assert!(report.notes.iter().any(|note| note.ends_with("which node has it: 1.")), "{:?}", report.notes);

        let mut without_pods = WhatIfReport { counts: BTreeMap::new(), ..report };
        without_pods.redact_claims();
        assert_eq!(without_pods.recovers(), expected.is_empty());
    }
}

#[test]
fn a_site_shares_the_fate_of_its_services() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.enable_gateway_api();
    world.create(DEPLOYMENTS, deployment("web", 1));
    world.create(STATEFUL_SETS, workload("db", 1, json!({})));
    world.settle();
    for name in ["node-2", "node-3"] {
        world.create(NODES, node(name));
    }
    world.create(DEPLOYMENTS, workload("safe", 1, json!({"nodeName": "node-2"})));
    for app in ["web", "db", "safe"] {
        expose(&mut world, app);
    }
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "db"}, "ports": [{"port": 5432}]});
    let balancer = world.create(SERVICES, named("public", spec));
    world.settle();
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}});
    world.put(&with(world.object(&balancer), "status", status), &balancer);

    // A site's value is whether it recovers, and whether only a part of it is affected.
    let mut expected = BTreeMap::from([("Service 192.0.2.7".to_owned(), (false, false))]);
    for (name, class, services, outcome) in [
        ("moves", "hactl", vec!["web"], Some((true, false))),
        ("waits", "hactl", vec!["db"], Some((false, false))),
        ("mixed", "hactl", vec!["web", "db"], Some((false, true))),
        ("half", "hactl", vec!["web", "safe"], Some((true, true))),
        ("survives", "hactl", vec!["safe"], None),
        ("unserved", "missing", vec!["db"], None),
    ] {
        let paths = Vec::from_iter(services.into_iter().map(|service| {
            let backend = json!({"service": {"name": service, "port": {"number": 80}}});
            json!({"path": format!("/{service}"), "pathType": "Prefix", "backend": backend})
        }));
        let rule = json!({"host": format!("{name}.example"), "http": {"paths": paths}});
        world.create(INGRESSES, named(name, json!({"ingressClassName": class, "rules": [rule]})));
        expected.extend(outcome.map(|outcome| (format!("Ingress {name}.example"), outcome)));
    }
    for (name, namespace, weight, outcome) in [
        ("canary", "default", 1, Some((false, true))),
        ("released", "default", 0, None),
        ("foreign", "kube-public", 1, Some((false, true))),
    ] {
        let backends = json!([
            {"namespace": "default", "name": "safe", "port": 80},
            {"namespace": "default", "name": "db", "port": 80, "weight": weight},
        ]);
        let spec = json!({"parentRefs": [{"name": "public"}], "hostnames": [format!("{name}.example")],
            "rules": [{"backendRefs": backends}]});
        world.create(gateway::HTTP_ROUTES, with(named(name, spec), "metadata.namespace", json!(namespace)));
        expected.extend(outcome.map(|outcome| (format!("HTTPRoute {name}.example"), outcome)));
    }

    let report = predict(&world, FailureTarget::Node("node-1".into()));
    let mut actual = BTreeMap::new();
    for site in &report.sites {
        actual.insert(format!("{} {}", site.subject.kind, site.hosts.join(",")), (site.recovers, site.partial));
    }
    assert_eq!(actual, expected, "{report:#?}");
    assert!(report.sites.is_sorted_by_key(|site| site.recovers));
}

#[test]
fn a_dual_stack_pod_counts_as_one_endpoint() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.add_ipv6();
    world.create(DEPLOYMENTS, deployment("web", 2));
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    world.create(SERVICES, named("web", spec));
    world.settle();

    let report = predict(&world, FailureTarget::Node("node-1".into()));
    assert_eq!(Vec::from_iter(report.services.iter().map(|service| service.endpoints)), [2]);
}

#[test]
fn a_pod_moves_only_to_a_node_with_a_free_device() {
    let with_devices = |name: &str, count: &str| {
        let mut node = node(name);
        node["status"]["allocatable"]["example.com/gpu"] = json!(count);
        node
    };
    let mut spec = requesting("0");
    let one = json!({"example.com/gpu": "1"});
    spec["containers"][0]["resources"] = json!({"requests": one, "limits": one});

    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(NODES, with_devices("large", "2"));
    world.create(DEPLOYMENTS, workload("train", 2, spec));
    world.settle();
    world.create(NODES, with_devices("small", "1"));
    world.settle();

    let report = predict(&world, FailureTarget::Node("large".into()));
    assert_eq!(report.counts, [(DoesNotFit, 1), (Moves, 1)].into(), "{:#?}", report.pods);
    assert_eq!(Vec::from_iter(report.pods.iter().filter_map(|pod| pod.to.as_deref())), ["small"]);
    assert_comes_true(&mut world, &report);
}

#[test]
fn a_returned_pod_moves_to_its_stand_in_which_keeps_its_service_up() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(DEPLOYMENTS, stateless(deployment("web", 1)));
    expose(&mut world, "web");
    world.settle();
    world.create(NODES, node("node-2"));
    world.settle();
    world.silence("node-1", true);
    world.advance(Duration::from_secs(6));
    world.dead_nodes.clear();
    world.observe("node-1", 0, None);
    world.advance(Duration::from_secs(3));

    let report = predict(&world, FailureTarget::Node("node-1".into()));
    let pods = Vec::from_iter(report.pods.iter().map(|pod| (pod.outcome, pod.to.as_deref())));
    assert_eq!(pods, [(Moves, Some("node-2"))]);
    assert!(report.services.is_empty(), "{:?}", report.services);
}
