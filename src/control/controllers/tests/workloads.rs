//! Tests of StatefulSets, DaemonSets, CronJobs, workload annotations and eviction limits, with all controllers
//! running.

use std::time::Duration;

use serde_json::{Value, json};
use state::resource::{
    CLAIMS, CONFIG_MAPS, CONTROLLER_REVISIONS, CRON_JOBS, DEPLOYMENTS, JOBS, NODES, PODS, REPLICA_SETS,
    REPLICATION_CONTROLLERS, VOLUMES,
};
use state::{Key, Resource};

use crate::harness::{ControllerTestHarness, deployment, job_spec, named, node, pick, pod, with};
use crate::node::placement;
use crate::object::header::PodHeader;
use crate::object::json;

const MINUTE: Duration = Duration::from_secs(60);

fn create_workload(world: &mut ControllerTestHarness, resource: &str, name: &str, mut spec: Value) -> Key {
    let mut web = deployment(name, 0);
    (spec["selector"], spec["template"]) = (web["spec"]["selector"].take(), web["spec"]["template"].take());
    world.create(Resource::new("apps", resource), named(name, spec))
}

fn set_image(world: &mut ControllerTestHarness, key: &Key, tag: usize) {
    world.edit(key, |set| set["spec"]["template"]["spec"]["containers"][0]["image"] = format!("image:{tag}").into());
}

/// Settles the cluster and returns the image tags of the pods, ordered by pod name.
fn tags(world: &mut ControllerTestHarness) -> String {
    world.settle();
    world
        .pods()
        .iter()
        .map(|(key, _)| json::text(&world.object(key)["spec"]["containers"][0], "image").replace("image:", ""))
        .collect()
}

fn names(world: &ControllerTestHarness, resource: Resource<'_>) -> String {
    Vec::from_iter(world.list(resource, "default").into_iter().map(|(key, _)| key.name)).join(" ")
}

fn annotated(name: &str, annotation: &str, value: &str) -> Value {
    with(deployment(name, 2), "metadata.annotations", json!({format!("hactl.io/{annotation}"): value}))
}

#[test]
fn a_stateful_set_updates_in_order_up_to_its_partition_and_rolls_back() {
    let mut world = ControllerTestHarness::with_nodes(2);
    world.broken_images.extend(["image:1".into(), "image:3".into()]);
    let db = create_workload(&mut world, "statefulsets", "db", json!({"replicas": 3, "revisionHistoryLimit": 1}));
    assert_eq!(tags(&mut world), "1", "the second waits for the first");
    world.broken_images.remove("image:1");
    world.change(&db, "spec.updateStrategy.rollingUpdate.partition", 1.into());
    set_image(&mut world, &db, 2);
    world.delete(&world.pods()[0].0);
    assert_eq!((tags(&mut world), names(&world, PODS)), ("122".into(), "db-0 db-1 db-2".into()));
    world.change(&db, "spec.updateStrategy.rollingUpdate.partition", 0.into());
    for (tag, expected) in [(3, "223"), (2, "222")] {
        set_image(&mut world, &db, tag);
        assert_eq!(tags(&mut world), expected);
    }
    let status = &world.object(&db)["status"];
    assert_eq!(status["currentRevision"], status["updateRevision"]);
    assert_eq!(world.list(CONTROLLER_REVISIONS, "default").len(), 2);
    world.settle_and_verify();
}

#[test]
fn claims_are_provisioned_expanded_and_retained_by_policy() {
    let both = "data-db-0 data-db-1";
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    for (policy, scaled, deleted) in [
        (json!({}), both, both),
        (json!({"whenScaled": "Delete"}), "data-db-0", "data-db-0"),
        (json!({"whenDeleted": "Delete"}), both, ""),
    ] {
        let mut world = ControllerTestHarness::with_nodes(2);
        let spec = json!({"replicas": 2, "volumeClaimTemplates": [named("data", claim.clone())], "persistentVolumeClaimRetentionPolicy": policy});
        let db = create_workload(&mut world, "statefulsets", "db", spec);
        let first = CLAIMS.key("default", "data-db-0");
        world.settle_and_verify();
        world.change(&first, "spec.resources.requests.storage", "2Gi".into());
        assert_eq!(world.object(&first)["status"]["capacity"]["storage"], "2Gi");
        world.remove(&Key::node(&world.pods()[0].1.header.node));
        world.remove(&world.pods()[0].0);
        world.settle();
        world.delete(&first);
        world.advance(MINUTE);
        assert!(
            PodHeader::new(&world.pods()[0].1).is_ready(),
            "with a new claim for the one that was lost with its node"
        );
        world.change(&db, "spec.replicas", 1.into());
        assert_eq!(names(&world, CLAIMS), scaled);
        world.delete(&db);
        world.settle();
        assert_eq!(names(&world, CLAIMS), deleted);
        let kept = world.state.list(VOLUMES, None).filter(|(_, volume)| volume.header.deletion_ms == 0);
        assert_eq!(kept.count(), deleted.split_whitespace().count());
    }
}

fn set_ready(world: &mut ControllerTestHarness, name: &str, ready: bool) {
    let key = PODS.key("default", name);
    let conditions = json!([{"type": "Ready", "status": if ready { "True" } else { "False" }}]);
    world.put(&with(world.object(&key), "status.conditions", conditions), &key);
}

/// Reconciles only this key, and returns the commands without applying them.
fn late_commands(world: &mut ControllerTestHarness, controller: &str, key: &Key) -> Vec<state::Command> {
    let found = crate::controllers::ALL.iter().find(|found| found.name == controller).expect("a controller");
    let mut cx = world.cx();
    let plan = found.reconcile_within_budget(&world.state, key, &mut cx);
    plan.writes.into_iter().map(|intent| world.admit(intent).expect("admitted")).collect()
}

fn stateful_set_with_claims(world: &mut ControllerTestHarness, policy: Value) -> Key {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let spec = json!({"replicas": 2, "volumeClaimTemplates": [named("data", claim)]});
    let db = create_workload(world, "statefulsets", "db", with(spec, "persistentVolumeClaimRetentionPolicy", policy));
    world.settle_and_verify();
    db
}

#[test]
fn an_ordered_stateful_set_does_not_scale_down_or_roll_while_unhealthy() {
    for (policy, unready, replicas, expected) in [
        ("OrderedReady", &["s-1", "s-2"][..], 1, "111"),
        ("OrderedReady", &["s-0"], 1, "111"),
        ("OrderedReady", &["s-0", "s-2"], 0, "111"),
        ("OrderedReady", &["s-1"], 3, "111"),
        ("OrderedReady", &["s-2"], 3, "111"),
        ("OrderedReady", &["s-2"], 1, "2"),
        ("OrderedReady", &["s-1"], 1, "2"),
        ("Parallel", &["s-1", "s-2"], 1, "2"),
    ] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let key =
            create_workload(&mut world, "statefulsets", "s", json!({"replicas": 3, "podManagementPolicy": policy}));
        world.settle();
        unready.iter().for_each(|name| set_ready(&mut world, name, false));
        world.edit(&key, |set| set["spec"]["replicas"] = replicas.into());
        set_image(&mut world, &key, 2);
        assert_eq!(tags(&mut world), expected, "{policy}, {unready:?} not ready, scaled to {replicas}");
        world.pods().iter().for_each(|(key, _)| set_ready(&mut world, &key.name, true));
        assert_eq!(tags(&mut world), "2".repeat(replicas), "{policy}, {unready:?} ready again");
    }
}

#[test]
fn a_pod_that_is_evicted_while_scaling_down_is_blocked_leaves_its_claim() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let db = stateful_set_with_claims(&mut world, json!({"whenScaled": "Delete"}));
    set_ready(&mut world, "db-0", false);
    world.change(&db, "spec.replicas", 1.into());
    world.delete(&PODS.key("default", "db-1"));
    world.settle();
    assert_eq!(names(&world, CLAIMS), "data-db-0 data-db-1");
}

#[test]
fn a_reverted_retention_policy_does_not_delete_claims() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let db = stateful_set_with_claims(&mut world, json!({}));
    let when_deleted = |world: &mut ControllerTestHarness, policy: &str| {
        world.edit(&db, |set| set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] = policy.into());
    };
    when_deleted(&mut world, "Delete");
    let late = late_commands(&mut world, "statefulset", &db);
    when_deleted(&mut world, "Retain");
    assert!(late.len() >= 2, "one for each claim");
    late.iter().for_each(|command| drop(world.apply(command)));
    world.delete(&db);
    world.settle();
    assert_eq!(names(&world, CLAIMS), "data-db-0 data-db-1");
}

#[test]
fn an_owner_that_was_deleted_in_the_meantime_adopts_nothing() {
    for (controller, resource) in [("replicaset", "replicasets"), ("deployment", "deployments")] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let kept = match resource {
            "replicasets" => world.create(PODS, pod("web", json!({}))),
            _ => {
                let set = with(named("old", deployment("web", 1)["spec"].take()), "metadata.labels.app", "web".into());
                world.create(REPLICA_SETS, set)
            }
        };
        let owner = create_workload(&mut world, resource, "web", json!({"replicas": 1}));
        let late = late_commands(&mut world, controller, &owner);
        assert!(late.iter().any(|command| command.preconditions[0].key == kept), "{controller} adopts it");
        world.delete(&owner);
        late.iter().for_each(|command| drop(world.apply(command)));
        world.settle();
        assert!(world.state.get(&kept).is_some(), "{controller}");
    }
}

#[test]
fn a_daemon_set_keeps_its_pods_on_restarting_and_silent_nodes() {
    let mut world = ControllerTestHarness::with_nodes(3);
    let agent = create_workload(&mut world, "daemonsets", "agent", json!({}));
    world.settle();
    let before = names(&world, PODS);
    let restarting = Key::node("node-1");
    let mut node = world.object(&restarting);
    node["metadata"]["annotations"] = json!({objects::kinds::RESTARTING: world.cx().time()});
    node["spec"]["taints"] = json!([{"key": objects::kinds::RESTARTING, "effect": "NoSchedule"}]);
    world.put(&node, &restarting);
    world.settle();
    let status = &world.object(&agent)["status"];
    assert_eq!([&status["desiredNumberScheduled"], &status["numberMisscheduled"]], [3, 0]);
    world.silence("node-2", true);
    world.advance(MINUTE * 20);
    assert_eq!((names(&world, PODS), world.pods().len()), (before, 3));
}

#[test]
fn a_daemon_set_follows_nodes_and_rolls_within_its_limits() {
    for (surge, unavailable, stuck) in [(0, 2, [2, 2]), (1, 0, [4, 1])] {
        let mut world = ControllerTestHarness::with_nodes(3);
        let agent = create_workload(
            &mut world,
            "daemonsets",
            "agent",
            json!({"updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}}),
        );
        assert_eq!(tags(&mut world), "111");
        let late = world.create(NODES, with(node("late"), "spec.unschedulable", true.into()));
        for (effect, expected) in [
            ("PreferNoSchedule", "1111"),
            ("NoSchedule", "1111"),
            ("NoExecute", "111"),
            ("NoSchedule", "111"),
            ("PreferNoSchedule", "1111"),
        ] {
            world.change(&late, "spec.taints", json!([{"key": "k", "effect": effect}]));
            assert_eq!(tags(&mut world), expected, "{effect}");
        }
        world.broken_images.insert("image:2".into());
        set_image(&mut world, &agent, 2);
        assert_eq!(['1', '2'].map(|tag| tags(&mut world).matches(tag).count()), stuck);
        set_image(&mut world, &agent, 3);
        assert_eq!(tags(&mut world), "3333");
        world.settle_and_verify();
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(12))]
    #[test]
    fn no_pod_is_too_many_or_too_few_whenever_leaders_die(kind in 0..5_usize, steps in proptest::collection::vec(0..usize::MAX, 60)) {
        let mut world = ControllerTestHarness::with_nodes(3);
        let mut desired = 3;
        let mut tag = 1;
        let (resource, spec) = [
            ("daemonsets", json!({})),
            ("daemonsets", json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 0}}})),
            ("statefulsets", json!({"replicas": 3})),
            ("statefulsets", json!({"replicas": 3, "podManagementPolicy": "Parallel"})),
            ("deployments", json!({"replicas": 3})),
        ][kind].clone();
        let key = create_workload(&mut world, resource, "it", spec);
        for dice in steps {
            match (dice % 13, dice / 13) {
                (0, dice) => pick(world.pods(), dice).iter().for_each(|(key, _)| world.delete(key)),
                (1, dice) => pick(world.pods(), dice).iter().for_each(|(key, _)| world.exit(key, 1)),
                (2, dice) => {
                    tag = dice % 3;
                    set_image(&mut world, &key, tag);
                }
                (3, dice) if resource != "daemonsets" => {
                    desired = dice % 6;
                    world.edit(&key, |set| set["spec"]["replicas"] = desired.into());
                }
                (_, dice) => world.random_step(dice),
            }
        }
        world.settle();
        // As in Kubernetes, an OrderedReady set does not scale down past two failed pods until a user deletes one.
        for (key, pod) in world.list(PODS, "default") {
            if kind == 2 && pod["status"]["phase"] == "Failed" && key.name >= format!("it-{desired}") {
                world.remove(&key);
            }
        }
        world.advance(MINUTE * 20);
        assert_eq!(tags(&mut world), tag.to_string().repeat(desired));
        assert!(world.pods().iter().all(|(_, pod)| PodHeader::new(pod).is_ready()));
        world.settle_and_verify();
    }
}

#[test]
fn a_replication_controller_adopts_and_counts() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(PODS, pod("web", json!({})));
    let web = world.create(
        REPLICATION_CONTROLLERS,
        named("web", json!({"replicas": 3, "template": deployment("web", 0)["spec"]["template"]})),
    );
    assert_eq!((tags(&mut world).len(), json::count(&world.object(&web), "status.readyReplicas")), (3, 3));
}

fn cron(world: &mut ControllerTestHarness, name: &str, spec: Value) -> Key {
    world.create(CRON_JOBS, named(name, with(spec, "jobTemplate.spec", job_spec(json!({})))))
}

/// The clock begins at 03:04:05 UTC, in the minute 29455384.
#[test]
fn cron_jobs_follow_their_schedule_and_concurrency_policy() {
    for (spec, away, jobs) in [
        (json!({"schedule": "* * * * *"}), false, "5 6 7"),
        (json!({"schedule": "* * * * *"}), true, "7"),
        (json!({"schedule": "* * * * *", "startingDeadlineSeconds": 2}), true, ""),
        (json!({"schedule": "* * * * *", "concurrencyPolicy": "Forbid"}), false, "5"),
        (json!({"schedule": "* * * * *", "concurrencyPolicy": "Replace"}), false, "7"),
        (json!({"schedule": "* * * * *", "suspend": true}), false, ""),
        (json!({"schedule": "36 8 * * fri", "timeZone": "Asia/Kolkata"}), false, "6"),
        (json!({"schedule": "0 0 30 2 *"}), false, ""),
    ] {
        let mut world = ControllerTestHarness::with_nodes(1);
        cron(&mut world, "c", spec.clone());
        world.settle();
        world.now += MINUTE * if away { 3 } else { 0 };
        world.advance(MINUTE * if away { 0 } else { 3 });
        assert_eq!(names(&world, JOBS).replace("c-2945538", ""), jobs, "{spec}");
        world.settle_and_verify();
    }
}

#[test]
fn a_manual_job_is_not_replaced_and_blocks_no_scheduled_run() {
    for policy in ["Forbid", "Replace"] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let cron = cron(&mut world, "c", json!({"schedule": "* * * * *", "concurrencyPolicy": policy}));
        let mut job = named("now", job_spec(json!({})));
        job["metadata"]["ownerReferences"] = json!([objects::meta::owner_reference(&world.object(&cron))]);
        job["metadata"]["annotations"] = json!({"cronjob.kubernetes.io/instantiate": "manual"});
        world.create(JOBS, job);
        world.settle();
        world.advance(MINUTE);
        assert_eq!(names(&world, JOBS), "c-29455385 now", "{policy}");
    }
}

#[test]
fn auto_rollback_reverts_a_rollout_that_misses_its_deadline() {
    for opted_in in [true, false] {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.broken_images.insert("image:2".into());
        let web = world.create(DEPLOYMENTS, annotated("web", "auto-rollback", &opted_in.to_string()));
        world.settle();
        set_image(&mut world, &web, 2);
        assert!(tags(&mut world).contains('2'));
        world.advance(MINUTE * 11);
        assert_eq!((tags(&mut world) == "11", world.has_event("web", "RolledBack")), (opted_in, opted_in));
        world.assert_converged();
    }
}

#[test]
fn a_bad_template_is_rolled_back_each_time_it_is_applied() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.broken_images.insert("image:2".into());
    let web = with(annotated("web", "auto-rollback", "true"), "spec.strategy.type", "Recreate".into());
    let web = world.create(DEPLOYMENTS, web);
    world.settle();
    for _ in 0..2 {
        set_image(&mut world, &web, 2);
        assert_eq!(tags(&mut world), "22");
        world.advance(MINUTE * 11);
        assert_eq!(tags(&mut world), "11");
    }
}

#[test]
fn pausing_does_not_expose_a_finished_rollout_to_auto_rollback() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let web = world.create(DEPLOYMENTS, annotated("web", "auto-rollback", "true"));
    world.settle();
    set_image(&mut world, &web, 2);
    world.settle();
    world.advance(MINUTE * 11);
    world.broken_images.insert("image:2".into());
    world.delete(&world.pods()[0].0);
    world.settle();
    [true, false].into_iter().for_each(|paused| world.change(&web, "spec.paused", paused.into()));
    world.advance(MINUTE * 11);
    assert_eq!(tags(&mut world), "22");
}

fn crash(world: &mut ControllerTestHarness) {
    let key = &world.pods()[0].0;
    let crashed = with(world.object(key), "status.containerStatuses", json!([{"name": "c", "restartCount": 3}]));
    world.put(&with(crashed, "status.conditions", json!([{"type": "Ready", "status": "False"}])), key);
}

#[test]
fn the_pods_that_a_shutdown_has_ended_return_without_waiting_for_each_other() {
    for (reason, expected) in [("Terminated", 3), ("NodeShutdown", 3), ("Evicted", 1)] {
        let mut world = ControllerTestHarness::with_nodes(2);
        let db = create_workload(&mut world, "statefulsets", "db", json!({"replicas": 3}));
        world.settle();

        // No new pod becomes ready, as if it needed a peer. The new ordinal has never run, and must wait.
        world.broken_images.insert("image:1".into());
        for (key, _) in world.pods() {
            world.put(&with(world.object(&key), "status", json!({"phase": "Failed", "reason": reason})), &key);
        }
        world.change(&db, "spec.replicas", 4.into());
        world.advance(MINUTE);
        assert_eq!(world.pods().iter().filter(|(_, pod)| PodHeader::new(pod).is_active()).count(), expected);
        assert!(json::items(&world.object(&db), "status.conditions").is_empty(), "{reason}");
    }
}

#[test]
fn an_evicted_member_returns_although_a_lower_one_is_unready_without_it() {
    for (is_evicted, expected) in [(true, 2), (false, 1)] {
        let mut world = ControllerTestHarness::with_nodes(2);
        create_workload(&mut world, "statefulsets", "db", json!({"replicas": 2}));
        world.settle();
        let [first, second] = ["db-0", "db-1"].map(|name| PODS.key("default", name));

        // A finalizer stands for the time that the pod needs to stop.
        let cx = world.cx();
        let mut pod = with(world.object(&second), "metadata.finalizers", json!(["example.com/stopping"]));
        if is_evicted {
            crate::eviction::set_disruption_target(&mut pod, &cx);
        }
        world.put(&pod, &second);
        world.delete(&second);
        world.settle();

        world.broken_images.insert("image:1".into());
        let unready = json!([{"type": "Ready", "status": "False"}]);
        world.put(&with(world.object(&first), "status.conditions", unready), &first);
        world.remove(&second);
        world.advance(MINUTE);
        assert_eq!(world.pods().len(), expected, "evicted: {is_evicted}");
    }
}

#[test]
fn a_stateful_set_whose_only_pod_crashes_accepts_a_fixed_template() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let db = create_workload(&mut world, "statefulsets", "db", json!({"replicas": 1}));
    world.settle();
    crash(&mut world);
    set_image(&mut world, &db, 2);
    assert_eq!(tags(&mut world), "2");
}

#[test]
fn a_finished_rollout_is_undone_when_its_pods_crash() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let web = world.create(DEPLOYMENTS, annotated("web", "auto-rollback", "true"));
    world.settle();
    set_image(&mut world, &web, 2);
    assert_eq!(tags(&mut world), "22");
    for _ in 0..2 {
        crash(&mut world);
        assert_eq!(tags(&mut world), "11", "the rollback is not rolled back");
    }
}

#[test]
fn only_a_data_change_triggers_restart_on_change() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let map = world.create(CONFIG_MAPS, json!({"metadata": {"name": "m", "namespace": "default"}, "data": {"a": "1"}}));
    let volumes = json!([{"name": "v", "configMap": {"name": "m"}}]);
    world.create(
        DEPLOYMENTS,
        with(annotated("web", "restart-on-change", "true"), "spec.template.spec.volumes", volumes),
    );
    world.settle();
    for (path, restarts) in [("metadata.labels.a", false), ("data.a", true)] {
        let before = names(&world, PODS);
        world.change(&map, path, "2".into());
        assert_eq!(names(&world, PODS) != before, restarts, "{path}");
    }
    let before = names(&world, PODS);
    let same = json!({"metadata": {"name": "m", "namespace": "default"}, "data": {"a": "2"}});
    world.remove(&map);
    world.create(CONFIG_MAPS, same);
    world.settle_and_verify();
    assert_eq!(names(&world, PODS), before);
}

#[test]
fn workloads_start_in_order_and_a_cycle_is_reported() {
    let mut world = ControllerTestHarness::with_nodes(1);
    for (name, after) in [("web", "job/migrate"), ("hen", "deployment/egg"), ("egg", "deployment/hen")] {
        world.create(DEPLOYMENTS, annotated(name, "start-after", after));
    }
    let job = world.create(JOBS, named("migrate", job_spec(json!({"ttlSecondsAfterFinished": 0}))));
    assert_eq!(tags(&mut world), "1");
    world.exit(&world.pods()[0].0, 0);
    world.advance(Duration::from_secs(3));
    assert_eq!(tags(&mut world), "11");
    assert!(world.has_event("web", "WaitingForPredecessors") && world.has_event("hen", "CircularStartOrder"));
    world.advance(MINUTE);
    assert!(world.state.get(&job).is_none());
    set_image(&mut world, &DEPLOYMENTS.key("default", "web"), 2);
    assert_eq!(tags(&mut world), "22", "a started workload continues");
}

#[test]
fn evictions_stop_while_most_of_the_cluster_is_silent_and_then_go_node_by_node() {
    let mut world = ControllerTestHarness::new();
    world.settings.eviction_nodes = 1;
    for name in ["a1", "a2", "a3", "a4", "b1"] {
        world.create(NODES, with(node(name), "metadata.labels", json!({placement::ZONE: name[..1]})));
        let tolerations = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 6}]);
        world.create(PODS, pod(name, json!({"nodeName": name, "tolerations": tolerations})));
    }
    world.settle();
    world.report_silence(&["a1", "a2", "a3"].map(|name| (name, 60_000)));
    world.settle();
    world.advance(MINUTE * 10);
    assert_eq!(names(&world, PODS), "a1 a2 a3 a4 b1");
    assert!(world.has_event("a1", "EvictionsStopped"));
    let back = Key::node("a3");
    world.put(&with(world.object(&back), "status", node("a3")["status"].take()), &back);
    world.settle();
    for (seconds, left) in [(56, "a2 a3 a4 b1"), (11, "a3 a4 b1")] {
        world.advance(Duration::from_secs(seconds));
        assert_eq!(names(&world, PODS), left);
    }
}

#[test]
fn the_work_for_one_pod_deletion_does_not_grow_with_the_cluster() {
    let [small, large] = [1, 30].map(|size| {
        let mut world = ControllerTestHarness::with_nodes(size);
        for (at, resource) in ["deployments", "statefulsets"].repeat(size).into_iter().enumerate() {
            create_workload(&mut world, resource, &format!("app-{at}"), json!({"replicas": 2}));
        }
        world.settle();
        let before = world.state.revision();
        world.delete(&world.pods()[0].0);
        let woken = world.queued().len();
        world.settle();
        (woken, world.state.revision() - before)
    });
    assert_eq!(small, large);
}
