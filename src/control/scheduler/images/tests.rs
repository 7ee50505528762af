//! Tests of spare copies, of moves to an image, and of what `what-if` says about them.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use objects::kinds::Role;
use objects::typed::TypedJson;
use serde_json::{Value, json};
use state::Key;
use state::resource::{DEPLOYMENTS, EVENTS, JOBS, NODES, PODS, SECRETS};

use crate::harness::{ControllerTestHarness, deployment, job_spec, named, node, pod, stateless, with};
use crate::images::{self, ImageRecord};
use crate::node::JOIN_TOKEN_LABEL;
use crate::node::placement::ZONE;
use crate::object::header::PodHeader;
use crate::object::json;
use crate::scheduler::Scheduler;
use crate::what_if::{self, FailureTarget, MasterPlacement, PodOutcome, RegistryOutcome};

const IMAGE: &str = "image:1";

/// A cluster whose kubelets also report digests, failed pulls and copies.
struct Cluster {
    world: ControllerTestHarness,
    scheduler: Scheduler,
    /// What nodes report about a copy.
    holds_copies: bool,
    /// Each workload and node for which a copy was ever requested.
    requests: BTreeSet<(String, String)>,
    /// The number of records, index entries and events that the rounds have read.
    visits: u64,
}

impl Cluster {
    fn new(nodes: usize) -> Self {
        let world = ControllerTestHarness::with_nodes(nodes);
        let mut scheduler = Scheduler::default();
        scheduler.sync_cache(&world.state);
        Self { world, scheduler, holds_copies: true, requests: BTreeSet::new(), visits: 0 }
    }

    fn deploy(&mut self, replicas: i64, spec: Value) -> Key {
        let object = with(stateless(deployment("web", replicas)), "spec.template.spec", pod("", spec)["spec"].take());
        let key = self.world.create(DEPLOYMENTS, object);
        self.run(2);
        key
    }

    fn add_node(&mut self, name: &str, zone: &str, images: &[&str]) {
        let mut node = with(node(name), "status.images", json!([{"names": images, "sizeBytes": 3 << 20}]));
        json::set_entry(&mut node, "metadata.labels", ZONE, zone.into());
        self.world.create(NODES, node);
        self.world.settle();
    }

    /// Runs rounds that are ten seconds apart, and returns the number of their writes.
    fn run(&mut self, rounds: usize) -> usize {
        let mut count = 0;
        for _ in 0..rounds {
            self.world.settle();
            self.report_pods();
            self.world.advance(Duration::from_secs(10));

            let mut cx = self.world.cx();
            let before = state::visits::count();
            let writes = self.scheduler.sync_images(&self.world.state, &mut cx);
            self.visits += state::visits::count() - before;
            count += writes.len();
            for batch in writes {
                assert_eq!(self.world.write(batch).rejection, None);
            }
            self.report_copies();
        }
        self.world.settle();
        count
    }

    fn report_pods(&mut self) {
        for (key, pod) in self.world.pods() {
            let status = if PodHeader::new(&pod).is_pending() {
                json!([{"name": "c", "state": {"waiting": {"reason": "ImagePullBackOff"}}}])
            } else {
                let image = self.world.object(&key)["spec"]["containers"][0]["image"].clone();
                json!([{"name": "c", "image": image, "imageID": "docker-pullable://other@sha256:0a"}])
            };
            self.world.put(&with(self.world.object(&key), "status.containerStatuses", status), &key);
        }
    }

    fn report_copies(&mut self) {
        let state = self.world.state.clone();
        for (key, stored) in state.list(images::WORKLOAD_IMAGES, None) {
            let Some(spare) = ImageRecord::parse(stored).expect("readable").spare else { continue };
            let seen = (key.name.as_str(), stored.revision);
            assert_eq!(images::report(&state, "stranger", seen, true), None);
            assert_eq!(images::report(&state, &spare.node, (&key.name, 1), true), None);
            if let Some(batch) = images::report(&state, &spare.node, seen, self.holds_copies) {
                self.world.write(batch);
            }
            self.requests.insert((key.name.clone(), spare.node));
        }
    }

    fn records(&self) -> Vec<ImageRecord> {
        let stored = self.world.state.list(images::WORKLOAD_IMAGES, None);
        stored.filter_map(|(_, stored)| ImageRecord::parse(stored)).collect()
    }

    fn holder(&self) -> Option<String> {
        self.records().first()?.holder().map(str::to_owned)
    }

    fn nodes(&self) -> Vec<String> {
        let pods = self.world.pods().into_iter().filter(|(_, pod)| PodHeader::new(pod).role() != Role::Lost);
        pods.map(|(_, pod)| pod.header.node.clone()).collect()
    }

    fn moves(&self) -> usize {
        self.world.list(EVENTS, "default").iter().filter(|(_, event)| event["reason"] == "MovedToImage").count()
    }
}

#[test]
fn the_copy_goes_to_another_zone_and_the_replacement_follows_it() {
    let mut cluster = Cluster::new(0);
    cluster.add_node("a1", "a", &[]);
    let web = cluster.deploy(1, json!({"imagePullSecrets": [{"name": "login"}]}));
    assert_eq!(cluster.records()[0].digest(IMAGE), Some("sha256:0a"));
    assert_eq!(cluster.records()[0].pull_secrets, ["login"]);
    assert_eq!(cluster.holder(), None);

    cluster.add_node("a2", "a", &[]);
    cluster.run(5);
    assert_eq!(cluster.holder().as_deref(), Some("a2"));
    for name in ["b1", "b2", "b3", "b4"] {
        cluster.add_node(name, "b", &[]);
    }
    cluster.run(10);
    let holder = cluster.holder().expect("a copy");
    assert!(holder.starts_with('b'));

    cluster.scheduler = Scheduler::default();
    assert_eq!(cluster.run(10), 0, "neither a new leader nor time causes a write");

    cluster.world.create(SECRETS, json!({"metadata": {"name": "login", "namespace": "default"}}));
    assert_eq!(cluster.run(5), 1, "the node checks a new Secret");

    cluster.world.silence("a1", true);
    cluster.run(4);
    assert_eq!(cluster.nodes(), [holder]);
    assert!(cluster.holder().is_some_and(|next| !cluster.nodes().contains(&next)));

    cluster.world.settings.spare_images = false;
    cluster.run(5);
    assert_eq!(cluster.holder(), None);
    assert_eq!(cluster.records()[0].digest(IMAGE), Some("sha256:0a"));
    cluster.world.delete(&web);
    cluster.run(5);
    assert!(cluster.records().is_empty());
}

#[test]
fn a_better_zone_does_not_attract_a_copy_with_its_secrets() {
    let mut cluster = Cluster::new(0);
    cluster.world.create(SECRETS, json!({"metadata": {"name": "login", "namespace": "default"}}));
    cluster.add_node("a1", "a", &[]);
    cluster.deploy(1, json!({"imagePullSecrets": [{"name": "login"}]}));
    cluster.add_node("a2", "a", &[]);
    cluster.run(5);

    cluster.add_node("liar", "b", &[IMAGE]);
    cluster.run(10);
    assert_eq!(cluster.holder().as_deref(), Some("a2"));
    assert_eq!(cluster.requests.len(), 1);
}

#[test]
fn a_node_that_joined_with_a_token_gets_no_pull_secrets_of_an_older_pod() {
    let private = json!({"imagePullSecrets": [{"name": "login"}]});
    for (spec, has_token, is_asked) in [(&private, true, false), (&private, false, true), (&json!({}), true, true)] {
        let mut cluster = Cluster::new(1);
        cluster.deploy(1, spec.clone());
        let mut late = node("late");
        if has_token {
            json::set_entry(&mut late, "metadata.labels", JOIN_TOKEN_LABEL, "a".into());
        }
        let late = cluster.world.create(NODES, late);
        cluster.run(10);
        assert_eq!(!cluster.requests.is_empty(), is_asked, "{spec} {has_token}");

        // The next pod runs on the first node again, and is newer than the second.
        cluster.world.change(&late, "spec.unschedulable", true.into());
        let (pod, _) = cluster.world.pods().remove(0);
        cluster.world.delete(&pod);
        cluster.run(2);
        cluster.world.change(&late, "spec.unschedulable", false.into());
        cluster.run(10);
        assert_eq!(cluster.holder().as_deref(), Some("late"), "{spec} {has_token}");
    }
}

#[test]
fn only_pulled_images_of_movable_pods_are_copied() {
    for (spec, records) in [
        (json!({"containers": [{"name": "c", "image": "hactl.local/sample:1"}]}), 0),
        (json!({"containers": [{"name": "c", "image": IMAGE, "imagePullPolicy": "Never"}]}), 0),
        (json!({"nodeName": "node-1"}), 1),
        (json!({"nodeSelector": {"kubernetes.io/hostname": "node-1"}}), 1),
    ] {
        let mut cluster = Cluster::new(2);
        cluster.deploy(1, spec.clone());
        assert_eq!(cluster.records().len(), records, "{spec}");
        assert!(cluster.requests.is_empty(), "{spec}");
    }
}

#[test]
fn a_changed_image_does_not_inherit_the_old_digest() {
    let status = json!({"containerStatuses": [{"name": "c", "image": IMAGE, "imageID": "image@sha256:0a"}]});
    for (image, expected) in [(IMAGE, 1), ("image:2", 0)] {
        let pod = json!({"spec": {"containers": [{"name": "c", "image": image}]}, "status": status});
        let pod = Pod::from_json(&pod).expect("a pod");
        assert_eq!(super::running_images(&pod).len(), expected, "{image}");
    }
}

#[test]
fn a_failing_copy_tries_only_a_few_nodes() {
    let mut cluster = Cluster::new(8);
    cluster.holds_copies = false;
    cluster.deploy(1, json!({}));
    cluster.run(30);
    assert_eq!(cluster.requests.len(), 4);
    assert_eq!(cluster.run(10), 0);
}

#[test]
fn a_pod_that_cannot_pull_returns_to_the_node_that_ran_it() {
    let mut cluster = Cluster::new(2);
    cluster.world.settings.spare_images = false;
    cluster.deploy(1, json!({}));
    let (key, first) = cluster.world.pods().remove(0);
    let origin = Key::node(&first.header.node);

    cluster.world.broken_images.insert(IMAGE.to_owned());
    cluster.world.change(&origin, "spec.unschedulable", true.into());
    cluster.world.delete(&key);
    cluster.run(5);
    assert_eq!(cluster.moves(), 0);

    cluster.world.change(&origin, "spec.unschedulable", false.into());
    cluster.run(1);
    assert_eq!(cluster.nodes(), [origin.name]);
    cluster.world.broken_images.clear();
    cluster.run(1);
    assert!(cluster.records()[0].moves.is_empty());
}

#[test]
fn moves_end_and_spare_pods_that_would_not_be_replaced() {
    for (resource, object, moves) in [
        (DEPLOYMENTS, deployment("web", 1), 3),
        (JOBS, named("web", job_spec(json!({"backoffLimit": 0}))), 0),
        (PODS, pod("web", json!({})), 0),
    ] {
        let mut cluster = Cluster::new(0);
        (0..6).for_each(|index| cluster.add_node(&format!("n{index}"), "a", &[IMAGE]));
        cluster.world.broken_images.insert(IMAGE.to_owned());
        cluster.world.create(resource, object);
        cluster.run(30);
        cluster.scheduler = Scheduler::default();
        cluster.world.advance(Duration::from_secs(1000));
        assert_eq!(cluster.run(5), 0, "{resource:?}");
        assert_eq!(cluster.moves(), moves, "{resource:?}");
    }
}

#[test]
fn a_rollout_on_500_nodes_costs_one_extra_pull_and_no_more_work_than_on_50() {
    let [small, large] = [50, 500].map(|nodes| {
        let mut cluster = Cluster::new(nodes);
        let web = cluster.deploy(10, json!({}));
        cluster.visits = 0;
        cluster.world.change(&web, "spec.template.spec.containers", json!([{"name": "c", "image": "image:2"}]));
        assert_eq!(cluster.run(1), 2, "one record is removed, and one is added");
        let cost = cluster.scheduler.cache.cost;
        assert_eq!(cluster.run(5), 0);
        assert_eq!(cluster.requests.len(), 2, "one copy for each revision");
        (cluster.visits, cost)
    });
    assert!(large.0 <= small.0 * 5 / 4, "{large:?} {small:?}");
    assert!(large.1 <= small.1 + super::ITEM_COST * super::MAX_NODES as u64, "{large:?} {small:?}");
}

#[test]
fn what_if_names_the_pulls_and_a_registry_that_fails_too() {
    for (image, has_copy, outcome, registry) in [
        ("a:5000/web:1", true, PodOutcome::Moves, None),
        ("a:5000/web:1", false, PodOutcome::CannotPull, Some(RegistryOutcome::Down)),
        ("a/web:1", false, PodOutcome::Moves, Some(RegistryOutcome::Unaffected)),
    ] {
        let mut cluster = Cluster::new(0);
        cluster.world.settings.spare_images = has_copy;
        cluster.add_node("a", "a", &[image]);
        cluster.deploy(1, json!({"containers": [{"name": "c", "image": image}]}));
        for name in ["b", "c", "d"] {
            cluster.add_node(name, "a", &[]);
        }
        cluster.run(5);

        let masters = [MasterPlacement { voter: true, reachable: true, ..MasterPlacement::default() }];
        let target = FailureTarget::Node("a".to_owned());
        let report = what_if::simulate(
            &cluster.world.state,
            &target,
            &masters,
            &cluster.world.settings,
            &cluster.world.services,
        )
        .expect("a node");
        let pull = report.pods[0].pulls.first();
        assert_eq!(report.pods[0].outcome, outcome, "{image}");
        assert_eq!(pull.map(|pull| pull.registry), registry, "{image}");
        assert!(pull.is_none_or(|pull| pull.bytes == Some(3 << 20)));
    }
}
