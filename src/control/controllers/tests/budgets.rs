//! Tests with objects that demand far more than one reconciliation may do. Each controller must stay within its budget
//! and report the limit.

use serde_json::{Value, json};
use state::resource::{DEPLOYMENTS, JOBS, NAMESPACES, PODS, REPLICA_SETS, RESOURCE_QUOTAS};
use state::{Command, Key, SetQuotaOp, StoreTransactionOp, op};

use crate::admission::AdmittedPlan;
use crate::controllers::ALL;
use crate::harness::{ControllerTestHarness, deployment, job_spec, named, pod, with};
use crate::object::budget::{self, MAX_PLAN_BYTES, MAX_PLAN_COMMANDS};
use crate::object::{event, json, record};

/// Returns the admitted plan for a key. If a write is rejected, applies the writes before it and reconciles again.
fn reconcile(world: &mut ControllerTestHarness, controller: &str, key: &Key) -> AdmittedPlan {
    let item = (ALL.iter().position(|found| found.name == controller).expect("a controller"), key.clone());
    let plan = world.plan(&item, None);
    if plan.rejection.is_none() {
        return plan;
    }
    plan.commands.iter().for_each(|command| assert_eq!(world.apply(command).rejection, None));
    world.plan(&item, plan.rejection)
}

fn written(plan: &AdmittedPlan, resource: &str) -> usize {
    plan.commands.iter().flat_map(budget::puts).filter(|put| put.key.resource == resource).count()
}

/// Returns a workload with the maximum replica count and a template of about `bytes` bytes.
fn huge_workload(bytes: usize) -> Value {
    let mut set = deployment("many", i32::MAX.into());
    set["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(bytes)]);
    set
}

/// Stores an object padded to about `bytes` bytes, without serializing the padding.
fn store_padded(world: &mut ControllerTestHarness, resource: &str, object: &Value, bytes: usize) {
    let mut put = record::put(objects::ServedKindSet::builtin().by_resource("", resource).expect("a kind"), object)
        .expect("complete");
    put.body = [&put.body[..], &vec![b' '; bytes]].concat().into();
    let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
    assert_eq!(world.state.apply(world.state.applied(), &command).outcome.rejection, None);
}

#[test]
fn a_reconcile_builds_only_what_the_quota_leaves() {
    let mut world = ControllerTestHarness::new();
    world.create(RESOURCE_QUOTAS, named("few", json!({ "hard": { "pods": "2" } })));
    let key = world.create(REPLICA_SETS, huge_workload(1000));
    let plan = reconcile(&mut world, "replicaset", &key);
    assert_eq!((world.pods().len(), written(&plan, "pods")), (2, 0));
    plan.commands.iter().for_each(|command| assert_eq!(world.apply(command).rejection, None));
    assert_eq!(world.condition(&key, "ReplicaFailure"), "True: FailedCreate");
}

#[test]
fn a_reconcile_stops_at_its_budget_writes_its_status_and_continues_at_once() {
    for (bytes, pods) in [(0, MAX_PLAN_COMMANDS), (1_100_000, 4)] {
        let mut world = ControllerTestHarness::new();
        let key = world.create(REPLICA_SETS, huge_workload(bytes));
        let plan = reconcile(&mut world, "replicaset", &key);
        assert_eq!((written(&plan, "pods"), written(&plan, "replicasets")), (pods, 1));
        assert!(plan.commands.iter().map(budget::command_bytes).sum::<u64>() < 2 * MAX_PLAN_BYTES);
        assert_eq!(plan.requeue_after, Some(std::time::Duration::ZERO));
    }
}

#[test]
fn a_workload_without_a_quota_waits_for_its_pending_pods() {
    let mut world = ControllerTestHarness::new();
    let key = world.create(REPLICA_SETS, huge_workload(0));
    let first = reconcile(&mut world, "replicaset", &key).commands[0].clone();
    world.apply(&first);
    let pending = world.object(&world.pods()[0].0);
    store_padded(&mut world, "pods", &pending, 32 << 20);
    let plan = reconcile(&mut world, "replicaset", &key);
    assert_eq!(written(&plan, "pods"), 0);
    plan.commands.iter().for_each(|command| drop(world.apply(command)));
    assert!(
        world.events_about("many").iter().any(|(_, message)| message.contains("Pending pods have reached the limit"))
    );
}

#[test]
fn a_namespace_leaves_as_much_of_the_store_free_as_it_takes() {
    let mut world = ControllerTestHarness::new();
    let quota = StoreTransactionOp { kind: Some(op::OpKind::SetQuota(SetQuotaOp { bytes: 20 << 20 })) };
    world.apply(&Command { ops: vec![quota], ..Command::default() });
    world.create(NAMESPACES, json!({ "metadata": { "name": "other" } }));
    let key = world.create(REPLICA_SETS, deployment("web", 1));
    let map = |namespace: &str, name: &str| json!({ "metadata": { "name": name, "namespace": namespace } });
    store_padded(&mut world, "configmaps", &map("default", "large"), 10 << 20);

    let check = |namespace| {
        let put = record::put(
            objects::ServedKindSet::builtin().by_resource("", "configmaps").expect("a kind"),
            &map(namespace, "new"),
        )
        .expect("complete");
        budget::check_share(&world.state, &put)
    };
    assert!(check("default").is_err_and(|why| why.to_string().contains("store-quota")));
    assert_eq!(check("other"), Ok(()));
    let plan = reconcile(&mut world, "replicaset", &key);
    assert_eq!(["pods", "events", "replicasets"].map(|resource| written(&plan, resource)), [0, 1, 1]);
}

#[test]
fn an_application_keeps_running_in_a_store_that_others_have_filled() {
    let mut world = ControllerTestHarness::new();
    world.create(NAMESPACES, json!({ "metadata": { "name": "other" } }));
    let key = world.create(REPLICA_SETS, deployment("web", 1));
    let object = |namespace: &str| json!({ "metadata": { "name": "a", "namespace": namespace } });
    store_padded(&mut world, "configmaps", &object("default"), 9 << 20);
    store_padded(&mut world, "configmaps", &object("other"), 11 << 20);
    let put = |key: Key, bytes: usize, deletion_ms: i64| state::PutObjectOp {
        key,
        header: state::RecordHeader { deletion_ms, ..Default::default() },
        body: vec![b' '; bytes].into(),
        ..Default::default()
    };
    let lease = state::resource::LEASES.key("default", "lock");
    let terminating = Key::new("example.com", "databases", "default", "old");
    let puts = [put(lease.clone(), 500, 0), put(terminating.clone(), 500, 1)];
    world
        .state
        .apply(Default::default(), &Command { ops: puts.map(StoreTransactionOp::put).to_vec(), ..Command::default() });
    world.apply(&crate::cluster_settings::set_quota(20 << 20));

    for (write, is_accepted) in [
        (put(lease.clone(), 600, 0), true),
        (put(lease, 60_000, 0), false),
        (put(terminating, 600, 1), true),
        (put(key.clone(), 60_000, 0), false),
    ] {
        assert_eq!(budget::check_share(&world.state, &write).is_ok(), is_accepted, "{}", write.key);
    }
    let plan = reconcile(&mut world, "replicaset", &key);
    assert_eq!(["pods", "replicasets"].map(|resource| written(&plan, resource)), [0, 1], "only its status is written");
}

#[test]
fn a_controller_writes_no_object_beyond_the_size_limit() {
    let mut world = ControllerTestHarness::new();
    let key = world.create(DEPLOYMENTS, huge_workload(record::MAX_OBJECT_BYTES));
    let plan = reconcile(&mut world, "deployment", &key);
    assert_eq!(written(&plan, "replicasets"), 0);
    plan.commands.iter().for_each(|command| drop(world.apply(command)));
    assert!(world.has_event("many", "LimitExceeded"));
}

#[test]
fn a_job_skips_runs_of_indexes_at_once() {
    let mut world = ControllerTestHarness::new();
    let spec = json!({ "completionMode": "Indexed", "completions": i32::MAX, "parallelism": 1 });
    let key = world.create(JOBS, named("job", job_spec(spec)));
    let status = json!({ "completedIndexes": "0-9,5-20", "failedIndexes": "21-2147483645" });
    world.put(&with(world.object(&key), "status", status), &key);
    reconcile(&mut world, "job", &key).commands.iter().for_each(|command| drop(world.apply(command)));
    assert!(world.pods()[0].0.name.starts_with("job-2147483646-"));
    assert_eq!(world.object(&key)["status"]["succeeded"], 21);
}

#[test]
fn hand_written_revisions_and_counts_do_not_overflow() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let key = world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    let (old_key, mut old) = world.list(REPLICA_SETS, "default").remove(0);
    for (name, value) in [("revision", i64::MAX.to_string()), ("revision-history", "1,".repeat(100_000))] {
        json::set_entry(&mut old, "metadata.annotations", &format!("deployment.kubernetes.io/{name}"), value.into());
    }
    world.put(&old, &old_key);
    for image in ["image:2", "image:1"] {
        world.change(&key, "spec.template.spec.containers", json!([{ "name": "c", "image": image }]));
    }
    assert_eq!(world.pods().len(), 1);

    let mut collisions = Some(i32::MAX);
    crate::controllers::apps::template_hash::count_collision(&mut collisions);
    assert_eq!(collisions, Some(1));
}

#[test]
fn a_deployment_ignores_a_replica_set_of_another_namespace_that_names_it_as_owner() {
    let mut world = ControllerTestHarness::new();
    world.create(NAMESPACES, json!({ "metadata": { "name": "other" } }));
    let key = world.create(DEPLOYMENTS, deployment("web", 1));
    let foreign = with(deployment("web", 1), "metadata.namespace", "other".into());
    let owners = json!([objects::meta::owner_reference(&world.object(&key))]);
    world.create(REPLICA_SETS, with(foreign, "metadata.ownerReferences", owners));
    let plan = reconcile(&mut world, "deployment", &key);
    assert_eq!(written(&plan, "replicasets"), 1);
    assert!(plan.commands.iter().flat_map(budget::puts).all(|put| put.key.namespace == "default"));
}

#[test]
fn the_ports_of_a_service_limit_its_endpoints() {
    let limit = crate::network::backends::max_backends;
    assert_eq!([20, 100, 20_000].map(limit), [usize::MAX, 2000, 10]);
}

#[test]
fn a_long_message_is_truncated() {
    let mut world = ControllerTestHarness::new();
    let key = world.create(PODS, pod("it", json!({})));
    let mut cx = world.cx();
    let event = event::warn_once(&world.state, &world.object(&key), ("test", "Long"), &"€".repeat(10_000), &mut cx);
    world.write(event.expect("an Event"));
    assert_eq!(world.events_about("it")[0].1.len(), json::MAX_MESSAGE_BYTES - 1);
}
