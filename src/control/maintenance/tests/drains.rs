//! Tests of the drain for a reboot. Those of a removal are in `cloud`.

use super::*;
use crate::maintenance::drain::Purpose;
use crate::vendors::rook;

/// Drains the node `a` as far as possible, and returns what the drain still waits for.
fn drain_first_node(world: &mut ControllerTestHarness) -> Option<String> {
    for _ in 0..5 {
        run(world, |state, cx| drain::step(state, "a", Purpose::Reboot, 0, cx).expect("readable").writes);
        run(world, finish);
    }
    drain_step(world).waiting_for
}

fn drain_step(world: &mut ControllerTestHarness) -> drain::Progress {
    let mut cx = world.cx();
    drain::step(&world.state, "a", Purpose::Reboot, 0, &mut cx).expect("readable")
}

fn forecast(world: &mut ControllerTestHarness) -> drain::Forecast {
    let now_ms = world.cx().now_ms();
    drain::forecast(&world.state, &["a".to_owned()], now_ms).remove(0)
}

/// Takes the steps that follow the reboot of `a`, and returns what they still wait for.
fn resume_first_node(world: &mut ControllerTestHarness) -> Option<String> {
    for _ in 0..2 {
        run(world, |state, cx| drain::resume(state, "a", cx).expect("readable").writes);
    }
    let cx = world.cx();
    drain::resume(&world.state, "a", &cx).expect("readable").waiting_for
}

fn only_on_first_node(web: Value) -> Value {
    with(web, "spec.template.spec.nodeSelector", json!({"kubernetes.io/hostname": "a"}))
}

fn set_ready(world: &mut ControllerTestHarness, key: &Key, status: &str) {
    let mut pod = world.object(key);
    let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": world.cx().time()});
    pod["status"]["conditions"] = json!([ready]);
    world.put(&pod, key);
    world.settle();
}

#[test]
fn a_drain_keeps_budgets_and_local_data_and_does_what_its_forecast_says() {
    let web = || deployment("web", 2);
    let on_host = || with_volume(web(), json!({"hostPath": {"path": "/srv"}}), "/data");
    let scratch = || with_volume(web(), json!({"emptyDir": {}}), "/tmp");
    // The workload, its budget, the number of pods that stay, and a part of the reason that blocks the drain.
    for (workload, min_available, staying, blocked_by) in [
        (web(), 2, 0, None),
        (scratch(), 2, 0, None),
        (recreated(web()), 1, 0, None),
        (recreated(scratch()), 1, 0, None),
        (recreated(web()), 2, 2, Some("allows no disruption")),
        (with_local_data(web()), 0, 2, None),
        (with_local_data(web()), 1, 2, Some("safe-to-evict")),
        (on_host(), 0, 2, None),
        (on_host(), 1, 2, Some("the hostPath volume")),
        (stateless(with_local_data(web())), 2, 0, None),
        (with_volume(web(), json!({"emptyDir": {"medium": "Memory"}}), "/data"), 1, 0, None),
        (annotated(web(), "false"), 0, 2, None),
        (annotated(web(), "false"), 1, 1, None),
        (only_on_first_node(web()), 0, 2, None),
        (only_on_first_node(web()), 1, 2, Some("fits on no other node")),
    ] {
        let mut world = crowded(workload.clone());
        add_budget(&mut world, min_available);
        let forecast = forecast(&mut world);
        let waiting_for = drain_first_node(&mut world);

        assert_eq!(placement(&world).matches('a').count(), staying, "{workload}");
        assert_eq!(forecast.errors.first(), waiting_for.as_ref(), "{workload}");
        match blocked_by {
            Some(reason) => assert!(waiting_for.is_some_and(|text| text.contains(reason)), "{forecast:?}"),
            None => assert_eq!((waiting_for, forecast.staying.len()), (None, staying), "{workload}"),
        }
    }
}

#[test]
fn a_drain_waits_for_a_recovering_replica_but_not_for_one_that_has_no_node() {
    let mut world = crowded(recreated(deployment("web", 2)));
    world.dead_nodes.extend(["b", "c"].map(str::to_owned));
    assert!(drain_first_node(&mut world).is_some_and(|reason| reason.contains("waits for the replica")));
    assert_eq!(placement(&world).matches('a').count(), 1);

    let mut web = only_on_first_node(deployment("web", 2));
    web["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3"}});
    assert_eq!(drain_first_node(&mut crowded(web)), None);
}

#[test]
fn a_pod_that_fails_to_move_stays_and_does_not_block_the_drain() {
    let mut world = crowded(stateless(deployment("web", 1)));
    world.dead_nodes.extend(["b", "c"].map(str::to_owned));
    assert!(drain_first_node(&mut world).is_some());

    world.advance(Duration::from_secs(601));
    assert_eq!(drain_first_node(&mut world), None);
    assert_eq!(world.pods().iter().filter(|(_, pod)| pod.header.node == "a").count(), 1);
}

#[test]
fn a_drain_allows_for_long_grace_periods() {
    let slow = |web: Value| with(web, "spec.template.spec.terminationGracePeriodSeconds", 3600.into());
    let mut world = crowded(slow(with_local_data(deployment("web", 2))));
    assert_eq!(drain_first_node(&mut world), None);
    assert_eq!(drain_step(&mut world).stop_seconds, 3600);

    let mut world = crowded(slow(recreated(deployment("web", 1))));
    world.dead_nodes.insert("a".into());
    drain_first_node(&mut world);
    for (seconds, is_within_grace) in [(3500, true), (200, false)] {
        world.advance(Duration::from_secs(seconds));
        let progress = drain_step(&mut world);
        assert!(progress.waiting_for.is_some());
        assert_eq!(progress.is_within_grace, is_within_grace);
    }
}

#[test]
fn a_drain_leaves_a_pod_that_does_not_stop_to_the_reboot() {
    let mut world = crowded(recreated(deployment("web", 1)));
    world.dead_nodes.insert("a".into());
    assert!(drain_first_node(&mut world).is_some_and(|reason| reason.ends_with("is stopping")));
    world.advance(Duration::from_secs(400));
    assert_eq!(drain_step(&mut world).waiting_for, None);
    assert_eq!(world.state.on_node("a").count(), 1, "only its node may remove the pod");

    world.create(PODS, pod("task", json!({"nodeName": "a", "restartPolicy": "Never"})));
    let reason = drain_step(&mut world).waiting_for.expect("an unfinished pod");
    assert!(reason.contains("; pod default/web-") && reason.contains("systemctl reboot"), "{reason}");
}

#[test]
fn a_drain_waits_ten_minutes_for_a_pod_that_runs_to_completion() {
    for policy in ["Never", "OnFailure"] {
        let mut world = crowded(deployment("web", 0));
        world.create(PODS, pod("task", json!({"nodeName": "a", "restartPolicy": policy})));
        world.settle();
        assert_eq!(forecast(&mut world).warnings.len(), 1);
        assert!(drain_first_node(&mut world).is_some());

        world.advance(Duration::from_secs(602));
        assert_eq!(drain_first_node(&mut world), None, "{policy}");
    }
}

/// Creates a claim that every node can use, and returns a volume for it.
fn add_movable_claim(world: &mut ControllerTestHarness) -> Value {
    let parameters = json!({"driver": "plugin", "shared": "true"});
    let driver = objects::kinds::DOCKER_DRIVER;
    let class = json!({"metadata": {"name": "net"}, "provisioner": driver, "parameters": parameters});
    world.create(STORAGE_CLASSES, class);
    let requests = json!({"requests": {"storage": "1Gi"}});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "net", "resources": requests});
    world.create(CLAIMS, named("data", claim));
    json!({"persistentVolumeClaim": {"claimName": "data"}})
}

#[test]
fn a_drain_waits_two_minutes_for_a_pod_to_serve_elsewhere_with_its_volume() {
    for (has_claim, starts) in [(true, true), (true, false), (false, false)] {
        let mut world = ControllerTestHarness::new();
        world.create(NODES, node("a"));
        let mut db = recreated(deployment("db", 1));
        if has_claim {
            db = with_volume(db, add_movable_claim(&mut world), "/data");
        }
        world.create(DEPLOYMENTS, db);
        world.settle();
        world.create(NODES, node("b"));
        world.settle();
        if !starts {
            world.dead_nodes.insert("b".into());
        }

        let waiting_for = drain_first_node(&mut world);
        assert_eq!(placement(&world), "b");
        assert_eq!(waiting_for.is_some(), has_claim && !starts, "{waiting_for:?}");
        world.advance(Duration::from_secs(121));
        assert_eq!(drain_step(&mut world).waiting_for, None);
    }
}

#[test]
fn the_wait_for_a_successor_begins_when_it_has_a_node() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, node("a"));
    let db = with_volume(recreated(deployment("db", 1)), add_movable_claim(&mut world), "/data");
    world.create(DEPLOYMENTS, db);
    world.settle();
    assert_eq!(drain_first_node(&mut world), None);

    let pod = world.pods()[0].0.clone();
    world.remove(&pod);
    world.settle();
    world.advance(Duration::from_secs(200));
    assert_eq!(drain_step(&mut world).waiting_for, None, "the successor may need the drained node");

    world.dead_nodes.insert("b".into());
    world.create(NODES, node("b"));
    world.settle();
    assert!(drain_step(&mut world).waiting_for.is_some_and(|reason| reason.ends_with("starting with its volume")));

    world.advance(Duration::from_secs(401));
    let pod = world.pods()[0].0.clone();
    world.remove(&pod);
    world.settle();
    assert_eq!(drain_step(&mut world).waiting_for, None, "ever new successors do not prolong the drain");
}

#[test]
fn a_pod_that_fits_nowhere_else_releases_its_volume_if_a_storage_operator_waits_for_that() {
    for has_budget in [false, true] {
        let mut world = crowded(deployment("web", 0));
        let volume = add_movable_claim(&mut world);
        world.create(DEPLOYMENTS, with_volume(only_on_first_node(deployment("db", 1)), volume, "/data"));

        // The Lease stands for the custom resource that controls the pod which serves the node's volumes.
        let owner = world.create(LEASES, named("web", json!({})));
        let uid = world.object(&owner)["metadata"]["uid"].clone();
        let reference = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "name": "web", "uid": uid, "controller": true,
        });
        let manager = only_on_first_node(deployment("web", 1))["spec"]["template"]["spec"].take();
        world.create(PODS, with(pod("web", manager), "metadata.ownerReferences", json!([reference])));
        world.settle();
        if has_budget {
            add_budget(&mut world, 1);
        }

        assert!(forecast(&mut world).errors.is_empty(), "the operator may lift its budget");
        assert_eq!(drain_first_node(&mut world).is_some(), has_budget);
        assert_eq!(placement(&world), if has_budget { "a" } else { "aa" });
        if has_budget {
            world.delete(&DISRUPTION_BUDGETS.key("default", "web"));
            assert_eq!(drain_first_node(&mut world), None);
        }
    }
}

/// Returns a cluster with Longhorn's instance manager `web` and its pod on the node `a`, and that manager's key.
fn with_instance_manager() -> (ControllerTestHarness, Key) {
    let mut world = crowded(deployment("other", 0));
    world.define(longhorn::INSTANCE_MANAGERS, "InstanceManager");
    world.define(longhorn::ORPHANS, "Orphan");
    let manager = world.create(longhorn::INSTANCE_MANAGERS, named("web", json!({})));
    world.create_bound_pod(&manager, "a");
    (world, manager)
}

#[test]
fn a_budget_that_longhorn_will_never_lift_fails_the_forecast_with_its_cause() {
    let engine = |manager| Some(("engine-instance", manager));
    // An Orphan, the driver of the database's volume, whether the database has local data too, and the error.
    for (orphan, driver, has_local_data, error) in [
        (None, longhorn::DRIVER, false, None),
        (engine("web"), longhorn::DRIVER, false, Some("`kubectl delete orphans.longhorn.io old -n default`")),
        (engine("elsewhere"), longhorn::DRIVER, false, None),
        (Some(("replica-instance", "web")), longhorn::DRIVER, false, None),
        (None, longhorn::DRIVER, true, Some("for the volume of pod default/db-")),
        (None, "csi.example.com", true, None),
    ] {
        let (mut world, _) = with_instance_manager();
        if let Some((kind, manager)) = orphan {
            let spec = json!({"orphanType": kind, "parameters": {"InstanceManager": manager}});
            world.create(longhorn::ORPHANS, named("old", spec));
        }
        let storage = json!({"storage": "1Gi"});
        let common = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "net"});
        let volume = with(common.clone(), "csi", json!({"driver": driver, "volumeHandle": "data"}));
        world.create(VOLUMES, json!({"metadata": {"name": "data"}, "spec": with(volume, "capacity", storage.clone())}));
        world.create(CLAIMS, named("data", with(common, "resources.requests", storage)));
        let mut db = only_on_first_node(deployment("db", 1));
        if has_local_data {
            db = with_local_data(db);
        }
        let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        json::list(&mut db, "spec.template.spec.volumes").push(claim);
        world.create(DEPLOYMENTS, db);
        add_budget(&mut world, 1);

        let forecast = forecast(&mut world);
        let waiting_for = drain_first_node(&mut world).expect("the budget blocks the drain");
        assert!(forecast.staying.contains(&"default/web".to_owned()), "{forecast:?}");
        assert_eq!(forecast.errors.first(), error.and(Some(&waiting_for)), "{orphan:?} {driver}");
        assert!(waiting_for.contains(error.unwrap_or("instancemanagers.longhorn.io/web")), "{waiting_for}");
        let is_evicted = error.is_none() && !has_local_data;
        assert_eq!(placement(&world), if is_evicted { "a" } else { "aa" }, "{waiting_for}");
    }
}

#[test]
fn a_drain_removes_only_its_own_cordon() {
    for is_cordoned in [false, true] {
        for is_cancelled in [false, true] {
            let key = Key::node("a");
            let mut world = crowded(deployment("web", 1));
            if is_cordoned {
                world.change(&key, "spec.unschedulable", json!(true));
            }
            let annotations = world.object(&key)["metadata"]["annotations"].clone();
            assert_eq!(drain_first_node(&mut world), None);
            assert_ne!(placement(&world), "a");

            if is_cancelled {
                run(&mut world, |state, cx| drain::uncordon(state, "a", cx).expect("readable").writes);
            } else {
                assert_eq!(resume_first_node(&mut world), None);
            }
            assert_eq!(world.object(&key)["spec"]["unschedulable"].as_bool().unwrap_or(false), is_cordoned);
            assert_eq!(world.object(&key)["metadata"]["annotations"], annotations);
        }
    }
}

/// Compare longhorn/longhorn#5781.
#[test]
fn a_node_is_back_when_the_pods_and_drivers_that_served_there_serve_again() {
    let mut world = crowded(deployment("web", 0));
    world.broken_images.insert("broken".into());
    let containers = json!([{"name": "c", "image": "broken"}]);
    world.create(PODS, pod("broken", json!({"nodeName": "a", "containers": containers})));
    let mut daemons = deployment("driver", 0)["spec"].take();
    daemons.as_object_mut().expect("a spec").remove("replicas");
    world.create(DAEMON_SETS, named("driver", daemons));
    let drivers = json!([{"name": "example.com", "nodeID": "a"}]);
    let registration = json!({"metadata": {"name": "a"}, "spec": {"drivers": drivers}});
    let registration = world.create(CSI_NODES, registration);
    world.settle();
    assert_eq!(drain_first_node(&mut world), None);

    let mut pods = world.pods().into_iter();
    let (driver, _) = pods.find(|(key, pod)| key.name != "broken" && pod.header.node == "a").expect("a pod");
    let assert_waits = |world: &mut ControllerTestHarness, name: &str| {
        let waiting_for = resume_first_node(world);
        assert!(waiting_for.as_ref().is_some_and(|reason| reason.contains(name)), "{waiting_for:?}");
        assert_ne!(world.object(&Key::node("a"))["spec"]["unschedulable"], true);
    };
    world.advance(Duration::from_secs(60));
    assert_waits(&mut world, &driver.name);
    set_ready(&mut world, &driver, "False");
    assert_waits(&mut world, &driver.name);

    set_ready(&mut world, &driver, "True");
    world.change(&registration, "spec.drivers", json!([]));
    assert_waits(&mut world, "example.com");
    world.change(&registration, "spec.drivers", drivers);
    assert_eq!(resume_first_node(&mut world), None);
}

#[test]
fn a_node_is_back_only_when_an_operator_has_replaced_the_pod_that_served_it() {
    // Whether the pod has a budget, a user has cordoned the node, the controller remains, and the pod is awaited.
    for (has_budget, is_cordoned, has_controller, is_awaited) in
        [(true, false, true, true), (false, false, true, false), (true, true, true, false), (true, false, false, false)]
    {
        let (mut world, manager) = with_instance_manager();
        if has_budget {
            add_budget(&mut world, 1);
        }
        if is_cordoned {
            world.change(&Key::node("a"), "spec.unschedulable", true.into());
        }
        drain_first_node(&mut world);
        world.remove(&PODS.key("default", "web"));
        if !has_controller {
            world.remove(&manager);
        }
        world.advance(Duration::from_secs(60));

        assert_eq!(resume_first_node(&mut world).is_some(), is_awaited, "{has_budget} {is_cordoned} {has_controller}");
        if is_awaited {
            world.create_bound_pod(&manager, "a");
            assert_eq!(resume_first_node(&mut world), None);
        }
    }
}

#[test]
fn a_pod_that_may_not_overlap_has_stopped_before_its_replacement_exists() {
    let job = named("web", crate::harness::job_spec(json!({})));
    for (resource, workload) in [(DEPLOYMENTS, deployment("web", 1)), (state::resource::JOBS, job)] {
        let mut world = crowded(deployment("other", 0));
        ["b", "c"].into_iter().for_each(|name| world.change(&Key::node(name), "spec.unschedulable", true.into()));
        world.create(resource, workload);
        world.settle();
        world.change(&Key::node("b"), "spec.unschedulable", false.into());
        assert_eq!(forecast(&mut world).evicted.len(), 1);

        world.dead_nodes.insert("a".into());
        assert!(drain_first_node(&mut world).is_some_and(|reason| reason.ends_with("is stopping")));
        world.advance(Duration::from_secs(1000));
        assert_eq!((world.state.on_node("a").count(), world.pods().len()), (1, 0), "{resource:?}");

        world.dead_nodes.clear();
        world.settle();
        world.advance(Duration::from_secs(20));
        assert_eq!(placement(&world), "b", "{resource:?}");
    }
}

#[test]
fn a_machine_that_fails_while_a_pod_stops_delays_its_replacement_no_longer_than_an_eviction() {
    let mut world = crowded(with(deployment("web", 1), "spec.template.spec.terminationGracePeriodSeconds", 120.into()));
    world.dead_nodes.insert("a".into());
    drain_first_node(&mut world);
    world.silence("a", true);
    for (seconds, replacements) in [(465, 0), (10, 1)] {
        world.advance(Duration::from_secs(seconds));
        assert_eq!(world.pods().len(), replacements);
    }
}

#[test]
fn no_drain_begins_while_another_machine_has_failed_unless_it_had_before_the_operation() {
    let mut world = crowded(deployment("web", 2));
    world.silence("b", true);
    assert_eq!(drain_first_node(&mut world).as_deref(), Some("node b has failed"));
    assert_eq!(placement(&world), "aa");
    assert_ne!(world.object(&Key::node("a"))["spec"]["unschedulable"], true);

    world.advance(Duration::from_secs(5));
    assert_eq!(drain::obstacle(&world.state, "a", world.now.as_millisecond()), None);
    assert_eq!(drain::obstacle(&world.state, "b", 0), None);
}

#[test]
fn no_drain_begins_while_a_storage_system_is_rebuilding() {
    let volume = |robustness: &str, scheduled: &str| json!({"robustness": robustness, "conditions": [{"type": "Scheduled", "status": scheduled}]});
    let ceph = |check: &str| json!({"ceph": {"details": {check: {"severity": "HEALTH_WARN"}}}});
    for (resource, kind, status, waits) in [
        (longhorn::VOLUMES, "Volume", volume("degraded", "True"), true),
        (longhorn::VOLUMES, "Volume", volume("degraded", "False"), false),
        (longhorn::VOLUMES, "Volume", volume("healthy", "True"), false),
        (rook::CLUSTERS, "CephCluster", ceph("PG_DEGRADED"), true),
        (rook::CLUSTERS, "CephCluster", ceph("MON_DISK_LOW"), false),
    ] {
        let mut world = crowded(deployment("web", 2));
        world.define(resource, kind);
        world.create(resource, with(named("data", json!({})), "status", status.clone()));
        assert_eq!(drain_first_node(&mut world).is_some_and(|reason| reason.contains("rebuilding")), waits, "{status}");
        assert_eq!(placement(&world) == "aa", waits, "{status}");
    }
}
