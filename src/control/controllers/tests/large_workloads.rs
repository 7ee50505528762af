//! Tests of the indexes of Jobs, StatefulSets, automatic rollbacks and foreground deletions. The harness counts what
//! each controller reads, and compares each plan with that of a controller that has no cached index.

use std::time::Duration;

use objects::meta;
use serde_json::{Value, json};
use state::Key;
use state::resource::{CLAIMS, CONFIG_MAPS, DEPLOYMENTS, JOBS, STATEFUL_SETS};

use crate::harness::{ControllerTestHarness, deployment, job_spec, named, pick, with};
use crate::object::write::{FOREGROUND_FINALIZER, ORPHAN_FINALIZER};
use crate::storage;

const RANDOM_STEPS: usize = 300;

/// Asserts that four times as many objects cost less than five times as many reads.
fn assert_linear(cost: impl Fn(usize) -> u64) {
    let small = cost(6);
    let large = cost(24);
    assert!(large < 5 * small, "{small} and {large} reads");
}

/// Overwrites one field of an object without admission.
fn put_field(world: &mut ControllerTestHarness, key: &Key, path: &str, value: Value) {
    world.put(&with(world.object(key), path, value), key);
}

fn set_image(world: &mut ControllerTestHarness, key: &Key, tag: usize) {
    world.edit(key, |set| set["spec"]["template"]["spec"]["containers"][0]["image"] = format!("image:{tag}").into());
}

fn create_stateful_set(world: &mut ControllerTestHarness, policy: &str, replicas: usize) -> Key {
    let claim = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    let mut spec = deployment("db", replicas as i64)["spec"].take();
    spec["podManagementPolicy"] = policy.into();
    spec["volumeClaimTemplates"] = json!([named("data", claim)]);
    spec["persistentVolumeClaimRetentionPolicy"] = json!({ "whenDeleted": "Delete", "whenScaled": "Delete" });
    world.create(STATEFUL_SETS, named("db", spec))
}

fn create_config_map(world: &mut ControllerTestHarness, name: &str) -> Key {
    world.create(CONFIG_MAPS, json!({ "metadata": { "name": name, "namespace": "default" } }))
}

fn delete_with_finalizer(world: &mut ControllerTestHarness, key: &Key, finalizer: &str) {
    put_field(world, key, "metadata.finalizers", json!([finalizer]));
    world.delete(key);
}

#[test]
fn a_finished_pod_costs_a_job_the_same_at_any_size() {
    let cost = |mode: &str, size: usize| {
        let mut world = ControllerTestHarness::with_nodes(1);
        let spec = json!({ "completionMode": mode, "completions": 10_000, "parallelism": size });
        let job = world.create(JOBS, named("j", job_spec(spec)));
        world.settle();
        world.pods().iter().for_each(|(key, _)| world.exit(key, 0));
        world.settle();

        world.visits.clear();
        for code in [1, 0] {
            world.exit(&world.pods()[0].0, code);
            world.settle();
        }
        assert_eq!(world.object(&job)["status"]["succeeded"], size + 1);
        assert_eq!(world.pods().len(), size);
        world.visits["job"]
    };
    for mode in ["NonIndexed", "Indexed"] {
        assert_eq!(cost(mode, 15), cost(mode, 45), "{mode}");
    }
}

#[test]
fn starting_updating_and_scaling_down_a_stateful_set_is_linear() {
    for policy in ["OrderedReady", "Parallel"] {
        assert_linear(|size| {
            let mut world = ControllerTestHarness::with_nodes(1);
            let db = create_stateful_set(&mut world, policy, size);
            world.settle();
            set_image(&mut world, &db, 2);
            world.settle();
            assert_eq!(world.object(&db)["status"]["updatedReplicas"], size);

            world.change(&db, "spec.replicas", 0.into());
            assert_eq!(world.list(CLAIMS, "default"), []);
            world.visits["statefulset"]
        });
    }
}

#[test]
fn a_pod_costs_a_parallel_stateful_set_the_same_however_many_are_unready() {
    let cost = |size: usize| {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.broken_images.insert("image:1".into());
        let db = create_stateful_set(&mut world, "Parallel", size);
        world.settle();

        world.visits.clear();
        world.run_kubelet(&world.pods()[0].0);
        world.settle();
        assert_eq!(world.object(&db)["status"]["readyReplicas"], 1);
        world.visits["statefulset"]
    };
    assert_eq!(cost(4), cost(16));
}

#[test]
fn finding_the_pods_of_a_claim_reads_no_other_pod() {
    let mut world = ControllerTestHarness::with_nodes(1);
    create_stateful_set(&mut world, "Parallel", 12);
    world.settle();

    let claim = storage::claim_key("default", "data-db-1");
    let before = state::visits::count();
    let names = Vec::from_iter(storage::pods_using(&world.state, &claim).map(|(key, _)| key.name.as_str()));
    let reads = state::visits::count() - before;
    assert_eq!(names, ["db-1"]);
    assert!(reads <= 4, "{reads} reads, but only the pod and three index entries are needed");
}

#[test]
fn a_rollout_with_automatic_rollback_is_linear() {
    assert_linear(|size| {
        let mut world = ControllerTestHarness::with_nodes(1);
        let mut web = deployment("web", size as i64);
        web["metadata"]["annotations"] = json!({ "hactl.io/auto-rollback": "true" });
        web["spec"]["strategy"] = json!({ "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } });
        let web = world.create(DEPLOYMENTS, web);
        world.settle();

        world.visits.clear();
        set_image(&mut world, &web, 2);
        world.settle();
        assert_eq!(world.object(&web)["status"]["updatedReplicas"], size);
        world.visits["deployment"]
    });
}

#[test]
fn a_deletion_is_linear_when_its_dependents_go_one_by_one() {
    for finalizer in [FOREGROUND_FINALIZER, ORPHAN_FINALIZER] {
        assert_linear(|size| {
            let mut world = ControllerTestHarness::with_nodes(1);
            let job = world.create(JOBS, named("j", job_spec(json!({ "parallelism": size }))));
            world.settle();
            world.dead_nodes.insert("node-1".into());
            let pods = world.pods();

            world.visits.clear();
            delete_with_finalizer(&mut world, &job, finalizer);
            world.settle();
            for (key, _) in pods {
                assert_eq!(world.state.get(&job).is_some(), finalizer == FOREGROUND_FINALIZER);
                world.remove(&key);
                world.settle();
            }
            assert_eq!(world.state.get(&job), None);
            world.visits["gc"] + world.visits["job"]
        });
    }
}

/// Mixes calls of `change` with random steps of the clock, the controllers, the scheduler and the kubelets.
fn run_randomly(world: &mut ControllerTestHarness, seed: u64, change: impl Fn(&mut ControllerTestHarness, usize)) {
    let mut generator = world.cx();
    generator.seed = seed;
    for _ in 0..RANDOM_STEPS {
        let random = generator.next_random() as usize;
        match generator.next_random() % 16 {
            0 | 1 => change(world, random),
            2 => change_a_pod(world, random),
            3 | 4 => world.now += Duration::from_secs([1, 2, 20][random % 3]),
            5 | 6 => drop(world.schedule()),
            7 => pick(world.kubelet_work(), random).iter().for_each(|key| world.run_kubelet(key)),
            8 | 9 => world.kubelet_work().iter().for_each(|key| world.run_kubelet(key)),
            // The writes of these plans are lost, which an index must survive.
            10 => world.queued().iter().for_each(|item| drop(world.plan(item, None))),
            _ => world.queued().iter().for_each(|item| _ = world.reconcile(item)),
        }
    }
}

fn change_a_pod(world: &mut ControllerTestHarness, random: usize) {
    let Some((key, _)) = pick(world.pods(), random / 8) else { return };
    let future = meta::format_time(world.now + Duration::from_secs(40));
    let ready_in_future = json!([{ "type": "Ready", "status": "True", "lastTransitionTime": future }]);
    match random % 8 {
        0 | 1 => world.delete(&key),
        2 => world.exit(&key, 1),
        3 => put_field(world, &key, "status.conditions", json!([])),
        4 => put_field(world, &key, "status.conditions", ready_in_future),
        5 => put_field(world, &key, "metadata.ownerReferences", json!([])),
        6 => put_field(world, &key, "metadata.finalizers", json!([])),
        _ => put_field(world, &key, "metadata.labels", json!({ "app": "db" })),
    }
}

fn change_a_job(world: &mut ControllerTestHarness, job: &Key, random: usize) {
    let value = random / 8;
    match (random % 8, pick(world.pods(), value)) {
        (0..=2, Some((pod, _))) => world.exit(&pod, 0),
        (3 | 4, Some((pod, _))) => world.exit(&pod, 1),
        (5, Some((pod, _))) => world.edit(&pod, |pod| {
            pod["metadata"]["labels"]["batch.kubernetes.io/job-completion-index"] = (value % 17).to_string().into();
        }),
        (6, _) => put_field(world, job, "spec.parallelism", (2 + value % 5).into()),
        _ => put_field(world, job, "spec.suspend", value.is_multiple_of(5).into()),
    }
}

#[test]
fn a_job_plans_the_same_with_an_updated_index() {
    let specs = [
        json!({ "backoffLimit": 10 }),
        json!({ "completionMode": "Indexed", "backoffLimit": 99, "podReplacementPolicy": "Failed" }),
        json!({ "completionMode": "Indexed", "backoffLimitPerIndex": 1 }),
    ];
    for (seed, mut spec) in (0..).zip(specs) {
        let mut world = ControllerTestHarness::with_nodes(1);
        spec["completions"] = 14.into();
        spec["parallelism"] = 5.into();
        let job = world.create(JOBS, named("j", job_spec(spec)));
        run_randomly(&mut world, seed, |world, random| change_a_job(world, &job, random));
    }
}

fn change_a_stateful_set(world: &mut ControllerTestHarness, set: &Key, random: usize) {
    let value = random / 12;
    let retention = Value::from(["Retain", "Delete"][value % 2]);
    let (path, value) = match (random % 12, pick(world.list(CLAIMS, "default"), value)) {
        (0, Some((key, claim))) if !meta::is_deleting(&claim) => return world.delete(&key),
        (1, Some((key, _))) => return put_field(world, &key, "metadata.ownerReferences", json!([])),
        (2 | 3, _) => return set_image(world, set, value % 3),
        (4, _) => ("spec.ordinals.start", json!(value % 2)),
        (5, _) => ("spec.minReadySeconds", json!(value % 3)),
        (6, _) => ("spec.updateStrategy.rollingUpdate.partition", json!(value % 3)),
        (7, _) => ("spec.updateStrategy.rollingUpdate.maxUnavailable", json!(1 + value % 4)),
        (8, _) => ("spec.persistentVolumeClaimRetentionPolicy.whenScaled", retention),
        (9, _) => ("spec.persistentVolumeClaimRetentionPolicy.whenDeleted", retention),
        _ => ("spec.replicas", json!(value % 7)),
    };
    put_field(world, set, path, value);
}

#[test]
fn a_stateful_set_plans_the_same_with_an_updated_index() {
    let policies = ["OrderedReady", "Parallel", "OrderedReady", "Parallel"];
    for (seed, policy) in (0..).zip(policies) {
        let mut world = ControllerTestHarness::with_nodes(1);
        let db = create_stateful_set(&mut world, policy, 5);
        world.settle();
        run_randomly(&mut world, seed, |world, random| change_a_stateful_set(world, &db, random));
    }
}

fn change_a_dependent(world: &mut ControllerTestHarness, owner: &Key, random: usize) {
    if world.state.get(owner).is_none() {
        create_config_map(world, &owner.name);
        delete_with_finalizer(world, owner, FOREGROUND_FINALIZER);
    }
    let key = CONFIG_MAPS.key("default", format!("dependent-{}", random / 5 % 4));
    if world.state.get(&key).is_none() {
        create_config_map(world, &key.name);
        put_field(world, &key, "metadata.finalizers", json!(["example.com/hold"]));
    }

    let reference = meta::owner_reference(&world.object(owner));
    let references = match random % 5 {
        0 => return world.remove(&key),
        1 => json!([]),
        action => json!([with(reference, "blockOwnerDeletion", (action > 2).into())]),
    };
    put_field(world, &key, "metadata.ownerReferences", references);
}

#[test]
fn a_foreground_deletion_plans_the_same_with_an_updated_index() {
    let owner = CONFIG_MAPS.key("default", "owner");
    for seed in 0..3 {
        let mut world = ControllerTestHarness::new();
        run_randomly(&mut world, seed, |world, random| change_a_dependent(world, &owner, random));
    }
}
