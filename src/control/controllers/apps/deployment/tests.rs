use std::time::Duration;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::meta;
use proptest::prelude::*;
use serde_json::{Value, json};
use state::Key;
use state::resource::{DEPLOYMENTS, PODS, REPLICA_SETS};

use super::*;
use crate::harness::{ControllerTestHarness, deployment};
use crate::object::json;

fn web() -> Key {
    DEPLOYMENTS.key("default", "web")
}

/// Returns a settled cluster with three nodes and the Deployment `web`.
fn running(replicas: i64, spec: Value) -> ControllerTestHarness {
    let mut world = ControllerTestHarness::with_nodes(3);
    let mut object = deployment("web", replicas);
    for (key, value) in spec.as_object().expect("a map") {
        object["spec"][key] = value.clone();
    }
    world.create(DEPLOYMENTS, object);
    world.settle_and_verify();
    world
}

fn set_image(world: &mut ControllerTestHarness, image: &str) {
    world.edit(&web(), |d| d["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
}

fn counts(world: &ControllerTestHarness) -> Vec<i64> {
    let web = world.object(&web());
    ["replicas", "updatedReplicas", "readyReplicas", "availableReplicas", "unavailableReplicas"]
        .map(|name| json::count(&web, &format!("status.{name}")))
        .to_vec()
}

fn progressing(world: &ControllerTestHarness) -> (String, String) {
    let web = world.object(&web());
    let condition = json::condition(&web, "Progressing").expect("there");
    (json::text(condition, "status").to_owned(), json::text(condition, "reason").to_owned())
}

/// Returns the image, size and revision of every ReplicaSet, ordered by revision.
fn sets(world: &ControllerTestHarness) -> Vec<(String, i64, i64)> {
    let mut sets: Vec<_> = world
        .list(REPLICA_SETS, "default")
        .iter()
        .map(|(_, set)| {
            let image = json::text(&set["spec"]["template"]["spec"]["containers"][0], "image").to_owned();
            let revision = json::entry(set, "metadata.annotations", revisions::REVISION).and_then(|r| r.parse().ok());
            (image, json::count(set, "spec.replicas"), revision.unwrap_or(0))
        })
        .collect();
    sets.sort_by_key(|set| set.2);
    sets
}

#[test]
fn a_deployment_comes_up() {
    let world = running(3, json!({}));
    assert_eq!(counts(&world), [3, 3, 3, 3, 0]);
    assert_eq!(progressing(&world), ("True".into(), "NewReplicaSetAvailable".into()));
    let (_, set) = world.list(REPLICA_SETS, "default").remove(0);
    let hash = json::entry(&set, "metadata.labels", template_hash::HASH_LABEL).expect("labelled").to_owned();
    assert_eq!(meta::name(&set), format!("web-{hash}"));
    assert_eq!(set["spec"]["selector"]["matchLabels"][template_hash::HASH_LABEL], hash.as_str());
    assert_eq!(json::entry(&set, "metadata.annotations", revisions::DESIRED_REPLICAS), Some("3"));
    assert_eq!(json::entry(&set, "metadata.annotations", revisions::MAX_REPLICAS), Some("4"));
    let nodes: std::collections::BTreeSet<_> = world.pods().iter().map(|(_, pod)| pod.header.node.clone()).collect();
    assert_eq!(nodes.len(), 3, "one pod per node");
    let up = format!("Scaled up replica set web-{hash} from 0 to 3");
    assert!(world.events_about("web").contains(&("ScalingReplicaSet".into(), up)), "{:?}", world.events_about("web"));
}

#[test]
fn a_rollout_and_its_undo() {
    let mut world = running(4, json!({}));
    set_image(&mut world, "image:2");
    world.settle_and_verify();
    assert_eq!(sets(&world), [("image:1".into(), 0, 1), ("image:2".into(), 4, 2)]);
    // Restore the old template, as `kubectl rollout undo` does. Its ReplicaSet becomes the newest revision.
    set_image(&mut world, "image:1");
    world.settle_and_verify();
    assert_eq!(sets(&world), [("image:2".into(), 0, 2), ("image:1".into(), 4, 3)]);
    assert_eq!(json::entry(&world.object(&web()), "metadata.annotations", revisions::REVISION), Some("3"));
}

/// A client that decodes into Go's types and writes the object back leaves out what is empty.
#[test]
fn an_equivalent_template_starts_no_rollout() {
    let template = |container: Value| {
        json!({
            "metadata": { "labels": { "app": "web" } },
            "spec": { "containers": [container], "volumes": [{ "name": "v", "emptyDir": {} }] },
        })
    };
    let mut written = template(json!({
        "name": "c", "image": "image:1", "args": [], "tty": false, "env": [{ "name": "X", "value": "" }],
        "volumeMounts": [{ "name": "v", "mountPath": "/v", "readOnly": false }],
    }));
    written["spec"]["tolerations"] = json!([]);
    let typed = template(json!({
        "name": "c", "image": "image:1", "env": [{ "name": "X" }],
        "volumeMounts": [{ "name": "v", "mountPath": "/v" }],
    }));
    let mut world = running(2, json!({ "template": written }));
    let write_back = |d: &mut Value| {
        d["metadata"]["labels"] = json!({ "team": "a" });
        d["spec"]["template"] = typed.clone();
    };
    world.edit(&web(), write_back);
    world.settle_and_verify();
    assert_eq!(sets(&world), [("image:1".into(), 2, 1)]);
    // An undo finds the set that has the template already.
    set_image(&mut world, "image:2");
    world.settle_and_verify();
    world.edit(&web(), write_back);
    world.settle_and_verify();
    assert_eq!(sets(&world), [("image:2".into(), 0, 2), ("image:1".into(), 2, 3)]);
}

/// The example of Kubernetes' documentation.
#[test]
fn a_rollout_that_is_stuck_is_scaled_in_proportion() {
    let mut world = running(10, json!({"strategy": {"rollingUpdate": {"maxSurge": 3, "maxUnavailable": 2}}}));
    let sizes = |world: &ControllerTestHarness| Vec::from_iter(sets(world).into_iter().map(|(_, size, _)| size));
    world.broken_images.insert("image:2".into());
    set_image(&mut world, "image:2");
    world.settle();
    assert_eq!(sizes(&world), [8, 5]);
    world.change(&web(), "spec.replicas", 15.into());
    assert_eq!(sizes(&world), [11, 7]);
}

#[test]
fn revision_history_is_limited() {
    let mut world = running(1, json!({ "revisionHistoryLimit": 2 }));
    for n in 2..=6 {
        set_image(&mut world, &format!("image:{n}"));
        world.settle_and_verify();
    }
    let images: Vec<String> = sets(&world).into_iter().map(|set| set.0).collect();
    assert_eq!(images, ["image:4", "image:5", "image:6"]);
}

#[test]
fn a_pause_stops_the_rollout_but_not_scaling() {
    let mut world = running(4, json!({}));
    world.edit(&web(), |d| d["spec"]["paused"] = true.into());
    set_image(&mut world, "image:2");
    world.settle();
    assert_eq!(sets(&world), [("image:1".into(), 4, 1)]);
    assert_eq!(progressing(&world), ("Unknown".into(), "DeploymentPaused".into()));
    world.edit(&web(), |d| d["spec"]["replicas"] = 6.into());
    world.settle();
    assert_eq!(sets(&world), [("image:1".into(), 6, 1)]);
    world.edit(&web(), |d| d["spec"]["paused"] = false.into());
    world.settle_and_verify();
    assert_eq!(sets(&world), [("image:1".into(), 0, 1), ("image:2".into(), 6, 2)]);
}

#[test]
fn recreate_waits_for_the_old_pods_to_be_gone() {
    let mut world = running(3, json!({ "strategy": { "type": "Recreate" } }));
    set_image(&mut world, "image:2");
    while let Some(item) = world.queued().first().cloned() {
        world.reconcile(&item);
    }
    assert_eq!(sets(&world), [("image:1".into(), 0, 1)], "the old pods are still on their way out");
    world.settle_and_verify();
    assert_eq!(sets(&world), [("image:1".into(), 0, 1), ("image:2".into(), 3, 2)]);
}

#[test]
fn a_rollout_that_cannot_progress_times_out() {
    let mut world = running(4, json!({ "progressDeadlineSeconds": 60 }));
    world.broken_images.insert("image:2".into());
    set_image(&mut world, "image:2");
    world.settle();
    // 25% of 4 allows one surge pod and one unavailable pod.
    assert_eq!(sets(&world), [("image:1".into(), 3, 1), ("image:2".into(), 2, 2)]);
    assert_eq!(progressing(&world), ("True".into(), "ReplicaSetUpdated".into()));
    world.advance(Duration::from_secs(70));
    assert_eq!(progressing(&world), ("False".into(), "ProgressDeadlineExceeded".into()));
    assert_eq!(json::condition_status(&world.object(&web()), "Available"), "True");
    // In the middle of the rollout both sets share a change of size.
    world.edit(&web(), |d| d["spec"]["replicas"] = 8.into());
    world.settle();
    let sizes: Vec<i64> = sets(&world).iter().map(|set| set.1).collect();
    assert_eq!(sizes.iter().sum::<i64>(), 10, "8 and 25 % of it: {sizes:?}");
    set_image(&mut world, "image:1");
    world.settle_and_verify();
    assert_eq!(counts(&world), [8, 8, 8, 8, 0]);
}

#[test]
fn min_ready_seconds_delay_availability() {
    let mut world = running(2, json!({}));
    world.edit(&web(), |d| d["spec"]["minReadySeconds"] = 10.into());
    world.settle();
    set_image(&mut world, "image:2");
    world.settle();
    assert_eq!(sets(&world)[1].1, 1, "the next only when the first is available");
    world.advance(Duration::from_secs(60));
    world.settle_and_verify();
    assert_eq!(sets(&world)[1].1, 2);
}

#[test]
fn a_replica_set_name_collision_changes_the_hash() {
    let mut world = running(1, json!({}));
    let mut next = world.object(&web());
    next["spec"]["template"]["spec"]["containers"][0]["image"] = "image:2".into();
    let name = format!("web-{}", template_hash::hash(&next["spec"]["template"], None));
    let mut stranger = deployment("other", 0);
    stranger["kind"] = "ReplicaSet".into();
    stranger["metadata"]["name"] = name.into();
    world.create(REPLICA_SETS, stranger);
    set_image(&mut world, "image:2");
    world.settle_and_verify();
    assert_eq!(json::count(&world.object(&web()), "status.collisionCount"), 1);
}

#[test]
fn deleting_a_deployment_deletes_its_replica_sets_and_pods() {
    let mut world = running(3, json!({}));
    world.delete(&web());
    world.settle_and_verify();
    assert!(world.list(REPLICA_SETS, "default").is_empty());
    assert!(world.list(PODS, "default").is_empty());
}

#[test]
fn percentages_are_rounded_up_or_down() {
    let percent = |text: &str| Some(IntOrString::String(text.into()));
    for (value, replicas, up, down) in [
        (percent("25%"), 10, 3, 2),
        (percent("25%"), 1, 1, 0),
        (percent("0%"), 5, 0, 0),
        (percent("100%"), 5, 5, 5),
        (Some(IntOrString::Int(2)), 5, 2, 2),
        (None, 4, 1, 1),
    ] {
        let resolved = [PercentRoundingDirection::Up, PercentRoundingDirection::Down]
            .map(|way| resolve_int_or_percent(value.as_ref(), replicas, way));
        assert_eq!(resolved, [up, down], "{value:?} of {replicas}");
    }
}

/// Returns the number of ready pods and the sum of the ReplicaSet sizes.
fn available_and_total(world: &ControllerTestHarness) -> (i64, i64) {
    let ready = world.pods().iter().filter(|(_, pod)| PodHeader::new(pod).is_ready()).count();
    let total = world.list(REPLICA_SETS, "default").iter().map(|(_, set)| json::count(set, "spec.replicas")).sum();
    (i64::try_from(ready).expect("few"), total)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    /// The limits hold for any interleaving of controllers, the scheduler and kubelets.
    #[test]
    fn a_rolling_update_keeps_its_bounds(
        replicas in 1i64..7,
        surge in 0i64..3,
        unavailable in 0i64..3,
        turns in proptest::collection::vec(any::<u16>(), 400),
    ) {
        prop_assume!(surge + unavailable > 0);
        let strategy = json!({ "type": "RollingUpdate",
            "rollingUpdate": { "maxSurge": surge, "maxUnavailable": unavailable } });
        let mut world = running(replicas, json!({ "strategy": strategy }));
        set_image(&mut world, "image:2");
        let mut checked_revision = 0;
        for (i, queued) in turns.iter().enumerate() {
            if i == 150 {
                set_image(&mut world, "image:3");
            }
            let waiting = world.queued();
            let work = world.kubelet_work();
            match usize::from(*queued) % (waiting.len() + work.len() + 1) {
                n if n < waiting.len() => { world.reconcile(&waiting[n]); }
                n if n < waiting.len() + work.len() => world.run_kubelet(&work[n - waiting.len()]),
                _ => { world.schedule(); }
            }
            if world.state.revision() == checked_revision {
                continue;
            }

            checked_revision = world.state.revision();
            let (available, total) = available_and_total(&world);
            prop_assert!(total <= replicas + surge, "{total} of {replicas}+{surge}");
            prop_assert!(available >= replicas - unavailable, "{available} of {replicas}-{unavailable}");
        }
        world.settle_and_verify();
    }
}
