//! Tests of rebalancing.

use super::*;

fn assert_gives_up(world: &mut ControllerTestHarness, reason: &str) {
    assert_eq!(run(world, finish), 1);
    assert_eq!(world.pods().len(), 2);
    assert!(world.has_event("web", "FailedRebalance"));

    let mut cx = world.cx();
    let report = rebalance::start(&world.state, &Scope::Cluster, &mut cx);
    assert!(matches!(&report.entries[0].outcome, Outcome::Failed(why) if why.contains(reason)), "{report:?}");
}

#[test]
fn pods_move_one_at_a_time_and_new_pod_first_until_they_are_spread() {
    let mut world = crowded(deployment("web", 7));
    add_budget(&mut world, 7);
    assert_eq!(rebalance::concentrations(&world.state)[0].workload, DEPLOYMENTS.key("default", "web"));
    assert_eq!(rebalance::plan(&world.state, &Scope::Cluster).entries.len(), 4);
    assert!(rebalance::plan(&world.state, &Scope::Namespace("other".into())).entries.is_empty());

    for _ in 0..4 {
        assert_eq!(run(&mut world, command), 1);
        assert_eq!(run(&mut world, command), 0);
        assert_eq!(world.pods().len(), 8);
        assert_eq!(run(&mut world, finish), 1);
    }

    assert_eq!(placement(&world), "aaabbcc");
    assert_eq!(run(&mut world, command), 0);
    assert!(rebalance::concentrations(&world.state).is_empty());
}

#[test]
fn the_annotation_and_the_setting_decide_what_moves_automatically() {
    let web = || deployment("web", 3);
    let pinned = |field: &str, value: Value| with(web(), &format!("spec.template.spec.{field}"), value);
    for (web, is_automatic, expected) in [
        (web(), false, "aaa"),
        (web(), true, "abc"),
        (annotated(web(), "true"), false, "abc"),
        (annotated(web(), "false"), true, "aaa"),
        (recreated(web()), true, "aaa"),
        (annotated(recreated(web()), "true"), false, "abc"),
        (with_local_data(web()), true, "aaa"),
        (annotated(with_local_data(web()), "true"), false, "abc"),
        (pinned("nodeName", json!("a")), true, "aaa"),
        (pinned("nodeSelector", json!({"kubernetes.io/hostname": "a"})), true, "aaa"),
        (pinned("schedulerName", json!("hactl-pack")), true, "aaa"),
    ] {
        let mut world = crowded(web.clone());
        world.settings.auto_rebalance = is_automatic;
        for _ in 0..2 {
            run(&mut world, round);
            run(&mut world, finish);
        }
        assert_eq!(run(&mut world, round), 0, "{web}");
        assert_eq!(placement(&world), expected, "{web}");
        assert!(!world.has_event("web", "FailedRebalance"), "{web}");
    }
}

#[test]
fn replicas_that_prefer_zones_spread_over_nodes_without_zones() {
    let constraints = json!([{
        "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": {"app": "web"}},
    }]);
    let mut world = crowded(with(deployment("web", 3), "spec.template.spec.topologySpreadConstraints", constraints));
    assert_eq!(rebalance::concentrations(&world.state).len(), 1);

    for _ in 0..2 {
        assert_eq!(run(&mut world, command), 1);
        assert_eq!(run(&mut world, finish), 1);
    }

    assert_eq!(run(&mut world, command), 0);
    assert_eq!(placement(&world), "abc");
}

#[test]
fn a_pod_that_cannot_overlap_is_reported_and_stays_within_its_budget() {
    let mut world = crowded(annotated(recreated(deployment("web", 2)), "true"));
    assert!(rebalance::concentrations(&world.state)[0].hindrance.is_some());
    assert_eq!(run(&mut world, command), 0);

    add_budget(&mut world, 2);
    assert_eq!(run(&mut world, round), 0);
}

#[test]
fn no_pod_moves_automatically_to_a_node_that_has_just_become_ready() {
    let mut world = crowded(annotated(deployment("web", 2), "true"));
    for key in ["b", "c"].map(Key::node) {
        let mut node = world.object(&key);
        node["status"]["conditions"][0]["lastTransitionTime"] = world.cx().time().into();
        world.put(&node, &key);
    }
    assert_eq!(run(&mut world, round), 0);

    world.advance(Duration::from_secs(61));
    assert_eq!(run(&mut world, round), 1);
}

#[test]
fn no_pod_moves_during_a_rollout() {
    let mut world = crowded(deployment("web", 3));
    world.broken_images.insert("broken".into());
    let containers = json!([{"name": "c", "image": "broken"}]);
    world.change(&DEPLOYMENTS.key("default", "web"), "spec.template.spec.containers", containers);

    let report = rebalance::plan(&world.state, &Scope::Cluster);
    assert_eq!(report.entries[0].outcome, Outcome::Skipped("a rollout is in progress"));
    assert_eq!(run(&mut world, command), 0);
}

#[test]
fn the_old_pod_stays_for_min_ready_seconds() {
    let mut world = crowded(with(deployment("web", 2), "spec.minReadySeconds", 20.into()));
    world.advance(Duration::from_secs(21));
    assert_eq!(run(&mut world, command), 1);
    assert_eq!(run(&mut world, finish), 0);

    world.advance(Duration::from_secs(21));
    assert_eq!(run(&mut world, finish), 1);
    assert!(rebalance::concentrations(&world.state).is_empty());
}

#[test]
fn a_replacement_that_never_starts_costs_no_pod_and_is_not_retried_at_once() {
    let mut world = crowded(annotated(deployment("web", 2), "true"));
    world.dead_nodes.extend(["b", "c"].map(str::to_owned));
    assert_eq!(run(&mut world, round), 1);
    assert_eq!(run(&mut world, finish), 0);

    world.advance(Duration::from_secs(601));
    assert_eq!(run(&mut world, finish), 1);
    world.dead_nodes.clear();
    world.settle();
    assert_eq!(placement(&world), "aa");
    assert_eq!(run(&mut world, round), 0);

    assert_eq!(run(&mut world, |state, cx| rebalance::forget_failures(state, &Scope::Cluster, cx)), 1);
    assert_eq!(run(&mut world, command), 1);
}

/// Compare kubernetes-sigs/descheduler#424.
#[test]
fn a_move_is_given_up_if_the_replacement_lands_on_the_same_node() {
    let mut world = crowded(deployment("web", 2));
    let mut cx = world.cx();
    let marked = command(&world.state, &mut cx).remove(0);
    for key in ["b", "c"].map(Key::node) {
        world.change(&key, "spec.unschedulable", true.into());
    }
    world.write(marked);
    world.settle();

    assert_gives_up(&mut world, "no better");
}

#[test]
fn a_forbidden_eviction_costs_none_of_the_old_pods() {
    let mut world = crowded(deployment("web", 2));
    assert_eq!(run(&mut world, command), 1);
    add_budget(&mut world, 3);
    assert_eq!(run(&mut world, finish), 0);

    world.advance(Duration::from_secs(31));
    assert_gives_up(&mut world, "PodDisruptionBudget");
    assert_eq!(placement(&world), "aa");
}

#[test]
fn a_move_is_given_up_if_the_quota_allows_no_extra_pod() {
    let mut world = crowded(deployment("web", 2));
    let mut cx = world.cx();
    let marked = command(&world.state, &mut cx).remove(0);
    add_quota(&mut world, 2);
    world.write(marked);
    world.settle();

    assert_gives_up(&mut world, "exceeded quota");
}

#[test]
fn replicas_end_even_although_the_empty_node_is_busy_and_lacks_the_image() {
    for (replicas, first_nodes, expected) in [(6, 2, "aabbcc"), (3, 1, "abc")] {
        let images = json!([{"names": ["image:1"], "sizeBytes": 2_000_000_000}]);
        let warm = |name: &str| with(node(name), "status.images", images.clone());
        let mut nodes = [warm("a"), warm("b"), node("c")].into_iter();
        let mut world = ControllerTestHarness::new();
        for node in nodes.by_ref().take(first_nodes) {
            world.create(NODES, node);
        }
        world.create(DEPLOYMENTS, deployment("web", replicas));
        world.settle();

        for node in nodes {
            world.create(NODES, node);
        }
        let containers = json!([{"name": "c", "image": "other", "resources": {"requests": {"cpu": "3"}}}]);
        let busy = world.create(PODS, pod("busy", json!({"nodeName": "c", "containers": containers})));
        let budget = json!({"maxUnavailable": 0, "selector": {"matchLabels": {"app": "web"}}});
        world.create(DISRUPTION_BUDGETS, named("web", budget));
        world.settle();

        assert_eq!(rebalance::plan(&world.state, &Scope::Cluster).entries.len(), 2);
        for _ in 0..2 {
            assert_eq!(run(&mut world, command), 1);
            assert_eq!(run(&mut world, finish), 1);
        }
        assert_eq!(run(&mut world, command), 0);
        world.remove(&busy);
        assert_eq!(placement(&world), expected);
    }
}

#[test]
fn a_failure_of_the_new_node_costs_no_pod_and_causes_no_back_off() {
    let mut world = crowded(deployment("web", 2));
    world.settings.auto_rebalance = true;
    assert_eq!(run(&mut world, round), 1);
    let target = placement(&world).replace('a', "");
    world.silence(&target, true);
    world.settle();

    assert_eq!(run(&mut world, finish), 1);
    assert!(placement(&world).starts_with("aa"));
    assert!(world.has_event("web", "FailedRebalance"));
    assert_eq!(run(&mut world, round), 1);
}

#[test]
fn a_dry_run_predicts_the_refusals_of_quotas_and_budgets() {
    let assert_refused = |world: &mut ControllerTestHarness, reason: &str| {
        let report = rebalance::plan(&world.state, &Scope::Cluster);
        assert!(matches!(&report.entries[0].outcome, Outcome::Failed(why) if why.contains(reason)), "{report:?}");
        assert_eq!(run(world, command), 0);

        assert_eq!(run(world, round), 1);
        assert_eq!(run(world, round), 0);
        assert_eq!(placement(world), "aa");
        assert!(world.events_about("web").iter().any(|(_, message)| message.contains(reason)));
    };

    let mut world = crowded(annotated(deployment("web", 2), "true"));
    add_quota(&mut world, 2);
    assert_refused(&mut world, "exceeded quota");
    add_budget(&mut world, 3);
    assert_refused(&mut world, "needs 3 healthy pods");
}

#[test]
fn moves_take_turns_in_a_quota_with_room_for_one_extra_pod() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, node("a"));
    for name in ["api", "web"] {
        world.create(DEPLOYMENTS, deployment(name, 2));
    }
    add_quota(&mut world, 5);
    world.create(NODES, node("b"));
    world.settle();

    for _ in 0..2 {
        assert_eq!(run(&mut world, command), 1);
        world.dead_nodes.insert("a".into());
        assert_eq!(run(&mut world, finish), 1);
        let report = rebalance::plan(&world.state, &Scope::Cluster);
        assert!(report.entries.iter().all(|entry| entry.outcome == Outcome::Waiting), "{report:?}");

        world.dead_nodes.clear();
        world.settle();
    }
    assert_eq!(placement(&world), "aabb");
}

#[test]
fn no_pod_is_stopped_for_its_placement_during_a_failover() {
    let mut world = crowded(annotated(recreated(deployment("web", 3)), "true"));
    world.create(PODS, pod("other", json!({"nodeName": "c"})));
    world.settle();
    world.silence("c", true);
    run(&mut world, round);
    assert!(placement(&world).starts_with("aaa"));
    assert!(world.has_event("web", "FailedRebalance"));

    world.advance(Duration::from_secs(3600));
    run(&mut world, round);
    assert!(placement(&world).starts_with("aab"));
}

#[test]
fn local_data_is_neither_moved_nor_advised_away_unless_its_owner_gives_it_up() {
    let spool = || with_local_data(deployment("web", 2));
    for (web, hindrance) in [
        (spool(), Some(rebalance::Hindrance::Undeclared)),
        (recreated(spool()), Some(rebalance::Hindrance::LocalData)),
        (recreated(deployment("web", 2)), Some(rebalance::Hindrance::StopsFirst)),
        (stateless(spool()), None),
    ] {
        let mut world = crowded(web);
        assert_eq!(rebalance::concentrations(&world.state)[0].hindrance, hindrance);
        assert_eq!(run(&mut world, command), usize::from(hindrance.is_none()), "{hindrance:?}");
    }
}
