//! Tests that a pod is deleted only after its replacement is available, or when Kubernetes would evict it.

use std::time::Duration;

use serde_json::{Value, json};
use state::Key;

use crate::harness::{ControllerTestHarness, deployment, job_spec, named, node, pod, with};
use crate::node::taints::{NOT_READY, OUT_OF_SERVICE, UNREACHABLE};
use crate::object::header::PodHeader;
use crate::replacement::{self, Reason};

/// A cluster with one workload on `node-1` and an empty `node-2`, in which new pods do not start.
struct Cluster {
    world: ControllerTestHarness,
    workload: Key,
    /// One of the workload's first pods.
    original: Key,
}

impl Cluster {
    fn new(group: &str, resource: &str, object: Value) -> Self {
        let mut world = ControllerTestHarness::with_nodes(1);
        let workload = world.create(group, resource, object);
        world.settle();
        let original = world.pods().remove(0).0;

        world.create("", "nodes", node("node-2"));
        world.broken_images.insert("image:1".into());
        world.settle();
        Self { world, workload, original }
    }

    fn with_replicas(replicas: i64) -> Self {
        Self::new("apps", "deployments", deployment("web", replicas))
    }

    fn with_field(path: &str, value: Value) -> Self {
        Self::new("apps", "deployments", with(deployment("web", 1), path, value))
    }

    /// Cuts `node-1` off, and returns the state of the original pod once `pod-eviction-timeout` has passed.
    fn fail(&mut self) -> &'static str {
        self.world.silence("node-1", true);
        self.after(6)
    }

    fn reconnect(&mut self) {
        self.world.dead_nodes.remove("node-1");
        self.world.observe("node-1", 0, None);
    }

    /// Lets time pass, and returns the state of the original pod.
    fn after(&mut self, seconds: u64) -> &'static str {
        self.world.settle();
        self.world.advance(Duration::from_secs(seconds));
        let pod = self.world.state.get(&self.original).map(|pod| PodHeader::new(pod));
        match pod.filter(|pod| pod.is_active()) {
            None => "deleted",
            Some(pod) if pod.is_lost() => "lost",
            Some(pod) if pod.is_ready() => "ready",
            Some(_) => "not ready",
        }
    }

    /// Returns the numbers of lost and of other active pods.
    fn counts(&self) -> (usize, usize) {
        let pods = self.world.pods();
        let lost = pods.iter().filter(|(_, pod)| PodHeader::new(pod).is_lost()).count();
        (lost, pods.len() - lost)
    }

    fn replacement(&self) -> Key {
        self.world.state.on_node("node-2").next().expect("a replacement").clone()
    }

    fn edit_pod(&mut self, key: &Key, path: &str, value: Value) {
        self.world.put(&with(self.world.object(key), path, value), key);
    }
}

fn tolerations(seconds: u64) -> Value {
    json!([{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}])
}

#[test]
fn a_lost_pod_is_deleted_when_its_replacement_is_available() {
    let mut cluster = Cluster::with_field("spec.minReadySeconds", 20.into());
    assert_eq!(cluster.fail(), "lost");
    assert_eq!(cluster.counts(), (1, 1));
    assert_eq!(cluster.world.object(&cluster.workload)["status"]["replicas"], 1);
    cluster.world.assert_converged();

    cluster.world.broken_images.clear();
    assert_eq!(cluster.after(19), "lost");
    assert_eq!(cluster.after(2), "deleted");
}

#[test]
fn a_lost_pod_without_a_ready_replacement_stays_as_long_as_on_kubernetes() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.fail();
    assert_eq!(cluster.after(293), "lost");
    assert_eq!(cluster.after(2), "deleted");

    for seconds in [5, 60, 300, 600] {
        let mut cluster = Cluster::with_field("spec.template.spec.tolerations", tolerations(seconds));
        cluster.world.silence("node-1", true);
        let states = [seconds - 1, 2, 43, 2].map(|step| cluster.after(step));
        assert_eq!(states, ["not ready", "lost", "lost", "deleted"], "{seconds} s");
    }
}

#[test]
fn a_pod_that_returns_first_stays_and_its_replacement_goes() {
    for selector in [json!({}), json!({"kubernetes.io/hostname": "node-1"})] {
        let mut cluster = Cluster::with_field("spec.template.spec.nodeSelector", selector);
        for _ in 0..2 {
            assert_eq!(cluster.fail(), "lost");
            cluster.reconnect();
            assert_eq!(cluster.after(60), "ready");
            assert_eq!(cluster.counts(), (0, 1));
        }
    }
}

#[test]
fn a_pod_that_starts_again_after_a_reboot_outranks_an_unready_replacement() {
    let mut cluster = Cluster::with_replicas(1);
    let original = cluster.original.clone();
    cluster.edit_pod(&original, "status", json!({"phase": "Running"}));
    // By the ordinary order of a scale-down, the original would be deleted.
    let cost = json!({"controller.kubernetes.io/pod-deletion-cost": "-1"});
    cluster.edit_pod(&original, "metadata.annotations", cost);
    assert_eq!(cluster.fail(), "lost");
    cluster.edit_pod(&cluster.replacement(), "status.phase", "Running".into());

    cluster.reconnect();
    assert_eq!(cluster.after(1), "not ready");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn one_lost_pod_stays_for_each_unavailable_replica() {
    let mut cluster = Cluster::with_replicas(4);
    cluster.fail();
    assert_eq!(cluster.counts(), (4, 4));

    cluster.world.run_kubelet(&cluster.replacement());
    for (replicas, expected) in [(4, (3, 4)), (2, (1, 2)), (0, (0, 0))] {
        cluster.world.change(&cluster.workload, "spec.replicas", replicas.into());
        assert_eq!(cluster.counts(), expected);
    }
}

#[test]
fn a_rollout_completes_while_pods_are_lost() {
    let mut cluster = Cluster::with_replicas(4);
    cluster.fail();

    let containers = json!([{"name": "c", "image": "image:2"}]);
    cluster.world.change(&cluster.workload, "spec.template.spec.containers", containers);
    assert_eq!(cluster.counts(), (0, 4));
    assert_eq!(cluster.world.condition(&cluster.workload, "Progressing"), "True: NewReplicaSetAvailable");
}

#[test]
fn the_original_outlasts_a_replacement_whose_node_fails_too() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.fail();
    cluster.world.create("", "nodes", node("node-3"));
    cluster.world.silence("node-2", true);

    assert_eq!(cluster.after(6), "lost");
    assert_eq!(cluster.counts(), (1, 1));
    assert_eq!(cluster.world.state.on_node("node-3").count(), 1);
}

#[test]
fn a_replacement_that_tolerates_the_failed_node_avoids_it_and_starts_no_chain() {
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": "node-1"},
        "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}],
    });
    let mut cluster = Cluster::with_field("spec.template.spec", pod("", spec)["spec"].take());
    cluster.fail();

    assert_eq!(cluster.after(200), "lost");
    assert_eq!(cluster.world.list("", "pods", "default").len(), 2);
    assert_eq!(cluster.world.state.on_node("node-1").count(), 1);

    assert_eq!(cluster.after(200), "deleted");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn pods_that_cannot_overlap_get_300_seconds() {
    for mut cluster in [
        Cluster::new("", "pods", pod("bare", json!({}))),
        Cluster::new("batch", "jobs", named("job", job_spec(json!({})))),
        Cluster::new("apps", "statefulsets", named("db", deployment("db", 1)["spec"].take())),
        Cluster::with_field("spec.strategy", json!({"type": "Recreate"})),
        Cluster::with_field("spec.template.spec.nodeName", "node-1".into()),
    ] {
        let original = cluster.original.clone();
        cluster.fail();

        assert_eq!(cluster.after(293), "not ready", "{original}");
        assert_eq!(cluster.counts(), (0, 1), "{original}");
        assert_eq!(cluster.after(2), "deleted", "{original}");
    }
}

#[test]
fn its_own_toleration_or_an_out_of_service_node_evicts_a_pod_early() {
    let spec = with(job_spec(json!({})), "template.spec.tolerations", tolerations(5));
    assert_eq!(Cluster::new("batch", "jobs", named("job", spec)).fail(), "deleted");

    let mut cluster = Cluster::new("", "pods", pod("bare", json!({})));
    let taints = json!([{"key": OUT_OF_SERVICE, "effect": "NoSchedule"}]);
    cluster.world.change(&Key::node("node-1"), "spec.taints", taints);
    assert_eq!(cluster.fail(), "deleted");
}

#[test]
fn a_pod_that_is_being_rebalanced_counts_in_the_status_until_it_is_scaled_down() {
    let mut cluster = Cluster::with_replicas(2);
    let before = cluster.world.object(&cluster.workload);
    let cx = cluster.world.cx();
    let original = cluster.world.state.get(&cluster.original).expect("the pod exists");
    let mark = replacement::mark(&cluster.original, original, Reason::Rebalance, &cx);
    cluster.world.write(mark.expect("a change"));

    assert_eq!(cluster.after(0), "ready");
    assert_eq!(cluster.counts(), (0, 3));
    assert_eq!(cluster.world.object(&cluster.workload)["status"], before["status"]);

    cluster.world.change(&cluster.workload, "spec.replicas", 1.into());
    assert_eq!(cluster.counts(), (0, 1));
    assert!(PodHeader::new(&cluster.world.pods()[0].1).is_ready());
}

#[test]
fn a_bare_pod_is_evicted_after_its_own_toleration() {
    let any_taint = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
    let both = [NOT_READY, UNREACHABLE].map(|key| with(any_taint.clone(), "key", key.into()));
    for own in [tolerations(5), json!([any_taint]), json!(both)] {
        assert_eq!(Cluster::new("", "pods", pod("bare", json!({"tolerations": own}))).fail(), "deleted");
    }
}

#[test]
fn a_pending_replacement_is_not_bound_beside_a_pod_that_is_about_to_be_unmarked() {
    let selector = json!({"kubernetes.io/hostname": "node-1"});
    let mut cluster = Cluster::with_field("spec.template.spec.nodeSelector", selector);
    cluster.fail();

    cluster.world.dead_nodes.clear();
    cluster.world.report_silence(&[("node-1", 0)]);
    cluster.world.schedule();
    assert_eq!(cluster.world.state.on_node("node-1").count(), 1);
    assert_eq!(cluster.after(1), "ready");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn a_pod_that_is_about_to_be_unmarked_is_not_joined_by_one_that_must_avoid_it() {
    for (avoided, expected) in [("web", 1), ("other", 2)] {
        let mut cluster = Cluster::with_replicas(1);
        cluster.fail();
        let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": avoided}}});
        let spec = json!({
            "nodeSelector": {"kubernetes.io/hostname": "node-1"},
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
        });
        cluster.world.create("", "pods", pod("rival", spec));
        assert_eq!(cluster.after(1), "lost");

        cluster.world.dead_nodes.clear();
        cluster.world.report_silence(&[("node-1", 0)]);
        cluster.world.schedule();
        assert_eq!(cluster.after(1), "ready");
        assert_eq!(cluster.world.state.on_node("node-1").count(), expected, "{avoided}");
    }
}

#[test]
fn a_failing_rollout_keeps_as_many_lost_pods_as_max_unavailable_requires() {
    for (replicas, kept) in [(1, 1), (4, 3)] {
        let mut cluster = Cluster::with_replicas(replicas);
        cluster.fail();
        cluster.world.broken_images.insert("image:2".into());
        let containers = json!([{"name": "c", "image": "image:2"}]);
        cluster.world.change(&cluster.workload, "spec.template.spec.containers", containers);

        cluster.reconnect();
        assert_eq!(cluster.world.object(&cluster.workload)["status"]["readyReplicas"], kept);
    }
}

#[test]
fn a_recreate_rollout_waits_until_a_lost_pod_has_stopped() {
    let mut cluster = Cluster::with_replicas(1);
    assert_eq!(cluster.fail(), "lost");
    cluster.world.change(&cluster.workload, "spec.strategy", json!({"type": "Recreate"}));
    let containers = json!([{"name": "c", "image": "image:2"}]);
    cluster.world.change(&cluster.workload, "spec.template.spec.containers", containers);
    assert_eq!(cluster.after(400), "deleted");
    assert_eq!(cluster.counts(), (0, 0));

    cluster.reconnect();
    assert_eq!(cluster.counts(), (0, 1));
}
