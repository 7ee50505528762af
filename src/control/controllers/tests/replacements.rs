//! Tests when a lost pod gets a stand-in, and which of the two stays.

use std::time::Duration;

use objects::kinds::Role;
use objects::kinds::annotations::STATELESS;
use objects::local_data::SAFE_TO_EVICT;
use serde_json::{Value, json};
use state::resource::{
    AUTOSCALERS, CONFIG_MAPS, DEPLOYMENTS, DISRUPTION_BUDGETS, ENDPOINT_SLICES, JOBS, NODES, PODS, REPLICA_SETS,
    REPLICATION_CONTROLLERS, SERVICES, STATEFUL_SETS,
};
use state::{Key, Resource};

use crate::cluster_settings;
use crate::failover::health::taints::{NOT_READY, OUT_OF_SERVICE, UNREACHABLE};
use crate::failover::health::{DEGRADED, UNSTEADY};
use crate::failover::outage;
use crate::failover::replica::{self, Mark};
use crate::harness::{ControllerTestHarness, deployment, job_spec, named, node, pod, stateless, with};
use crate::object::header::PodHeader;
use crate::object::json;

/// A cluster with one workload on `node-1`, the Service `web`, and an empty `node-2`, in which new pods do not start.
struct Cluster {
    world: ControllerTestHarness,
    workload: Key,
    /// One of the workload's first pods.
    original: Key,
}

impl Cluster {
    /// Creates the cluster with a workload that is declared as stateless.
    fn new(resource: Resource<'_>, object: Value) -> Self {
        Self::undeclared(resource, stateless(object))
    }

    fn undeclared(resource: Resource<'_>, object: Value) -> Self {
        let mut world = ControllerTestHarness::with_nodes(1);
        let workload = world.create(resource, object);
        world.create(SERVICES, named("web", json!({"selector": {"app": "web"}, "ports": [{"port": 80}]})));
        world.settle();
        let original = world.pods().remove(0).0;

        world.create(NODES, node("node-2"));
        world.broken_images.insert("image:1".into());
        world.settle();
        Self { world, workload, original }
    }

    fn with_replicas(replicas: i64) -> Self {
        Self::new(DEPLOYMENTS, deployment("web", replicas))
    }

    fn with_field(path: &str, value: Value) -> Self {
        Self::new(DEPLOYMENTS, with(deployment("web", 1), path, value))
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

    /// Returns a cluster in which the original, with these fields in its spec, is lost and has a Ready stand-in.
    fn with_stand_in(spec: Value) -> Self {
        Self::with_field("spec.template.spec", pod("", spec)["spec"].take()).start_stand_ins()
    }

    /// Like [`Self::with_stand_in`], for two replicas with local data.
    fn with_data() -> Self {
        let spec = pod("", empty_dir("/data"))["spec"].take();
        Self::new(DEPLOYMENTS, with(deployment("web", 2), "spec.template.spec", spec)).start_stand_ins()
    }

    fn start_stand_ins(mut self) -> Self {
        self.world.broken_images.clear();
        assert_eq!(self.fail(), "lost");
        self
    }

    fn declare(&mut self, key: &Key, value: &str) {
        self.world.edit(key, |object| json::set_entry(object, "metadata.annotations", STATELESS, value.into()));
        self.world.settle();
    }

    fn delete_service(&mut self) {
        self.world.delete(&SERVICES.key("default", "web"));
    }

    fn reconnect_unsteady(&mut self) {
        self.reconnect();
        let taint = json!({"key": UNSTEADY, "effect": "PreferNoSchedule"});
        self.world.edit(&Key::node("node-1"), |node| {
            let taints = json::list(node, "spec.taints");
            taints.retain(|other| other["key"] != UNSTEADY);
            taints.push(taint);
        });
    }

    /// Reports that the original's container has just started.
    fn report_restart(&mut self, ready: &str) {
        let original = self.original.clone();
        let now = self.world.cx().time();
        let statuses = json!([{"name": "c", "state": {"running": {"startedAt": now}}}]);
        let mut object = with(self.world.object(&original), "status.containerStatuses", statuses);
        for condition in json::list(&mut object, "status.conditions") {
            if json::text(condition, "type").ends_with("Ready") {
                condition["status"] = ready.into();
            }
        }
        self.world.put(&object, &original);
    }

    /// Lets time pass, and returns the state of the original pod.
    fn after(&mut self, seconds: u64) -> &'static str {
        self.world.settle();
        self.world.advance(Duration::from_secs(seconds));
        let pod = self.world.state.get(&self.original).map(|pod| PodHeader::new(pod));
        match pod.filter(|pod| pod.is_active()) {
            None => "deleted",
            Some(pod) if pod.role() == Role::Lost => "lost",
            Some(pod) if pod.is_awaited() => "returned",
            Some(pod) if pod.is_ready() => "ready",
            Some(_) => "not ready",
        }
    }

    /// Returns the numbers of lost and of other active pods.
    fn counts(&self) -> (usize, usize) {
        let pods = self.world.pods();
        let lost = pods.iter().filter(|(_, pod)| PodHeader::new(pod).role() == Role::Lost).count();
        (lost, pods.len() - lost)
    }

    fn replacement(&self) -> Key {
        let state = &self.world.state;
        let mut pods = state.on_node("node-2").map(|key| (key, state.get(key).expect("a pod")));
        let found = pods.find(|(key, pod)| replica::replica_name(key, pod) == self.original.name);
        found.expect("a replacement").0.clone()
    }

    fn explain_original(&self) -> String {
        let state = &self.world.state;
        crate::scheduler::explain(
            state,
            &self.original,
            state.get(&self.original).expect("the original"),
            self.world.now.as_millisecond(),
        )
        .summary
    }

    fn edit_pod(&mut self, key: &Key, path: &str, value: Value) {
        self.world.put(&with(self.world.object(key), path, value), key);
    }
}

fn tolerations(seconds: u64) -> Value {
    json!([{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}])
}

#[test]
fn a_lost_pod_stays_although_its_stand_in_is_available() {
    let mut cluster = Cluster::with_field("spec.minReadySeconds", 20.into());
    assert_eq!(cluster.fail(), "lost");
    assert_eq!(cluster.counts(), (1, 1));
    assert_eq!(cluster.world.object(&cluster.workload)["status"]["replicas"], 1);
    cluster.world.assert_converged();

    cluster.world.broken_images.clear();
    assert_eq!(cluster.after(338), "lost");
    assert_eq!(cluster.after(2), "deleted");
    assert_eq!(cluster.counts(), (0, 1));
}

/// Returns the fields of a pod with an `emptyDir` at this path.
fn empty_dir(path: &str) -> Value {
    json!({
        "volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}],
        "containers": [{"name": "c", "image": "image:1", "volumeMounts": [{"name": "v", "mountPath": path}]}],
    })
}

#[test]
fn only_the_stand_ins_are_drained_after_a_return_even_by_a_new_leader() {
    let mut world = ControllerTestHarness::with_nodes(3);
    world.create(DEPLOYMENTS, deployment("web", 6));
    world.create(SERVICES, named("web", json!({"selector": {"app": "web"}, "ports": [{"port": 80}]})));
    let budget = json!({"maxUnavailable": 0, "selector": {"matchLabels": {"app": "web"}}});
    world.create(DISRUPTION_BUDGETS, named("web", budget));
    world.settle();
    let keys = |world: &ControllerTestHarness| Vec::from_iter(world.pods().into_iter().map(|(key, _)| key));
    let before = keys(&world);
    world.silence("node-1", true);
    world.advance(Duration::from_secs(200));

    world.dead_nodes.clear();
    world.observe("node-1", 0, None);
    world.advance(Duration::from_secs(8));
    assert_eq!(world.pods().len(), 8);
    world.become_leader();
    world.settle();
    world.advance(Duration::from_secs(6));
    assert_eq!(keys(&world), before);
    world.settle_and_verify();
}

/// Returns the nodes of the ready endpoints of the Service `web`, sorted.
fn serving(cluster: &mut Cluster) -> Vec<String> {
    cluster.world.settle();
    cluster.world.advance(Duration::from_secs(2));
    let mut slices = cluster.world.list(ENDPOINT_SLICES, "default");
    slices.retain(|(key, _)| key.name.starts_with("web"));
    let endpoints = slices.iter().flat_map(|(_, slice)| json::items(slice, "endpoints"));
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    let mut nodes = Vec::from_iter(ready.map(|endpoint| json::text(endpoint, "nodeName").to_owned()));
    nodes.sort();
    nodes
}

#[test]
fn a_pod_overlaps_only_if_its_owner_has_declared_that_safe() {
    let web =
        |replicas, spec: Value| with(deployment("web", replicas), "spec.template.spec", pod("", spec)["spec"].take());
    let on_host = || with(empty_dir("/data"), "volumes", json!([{"name": "v", "hostPath": {"path": "/srv"}}]));
    let kept = with(web(2, json!({})), "spec.template.metadata.annotations", json!({SAFE_TO_EVICT: "false"}));
    // The workload, its annotation, that of its namespace, and whether the pod gets a stand-in.
    for (workload, own, inherited, overlaps) in [
        (web(1, json!({})), None, None, false),
        (web(1, empty_dir("/tmp")), None, None, false),
        (web(2, json!({})), None, None, true),
        (web(2, empty_dir("/tmp")), None, None, true),
        (web(2, empty_dir("/data")), None, None, false),
        (web(1, empty_dir("/data")), Some("true"), None, true),
        (web(1, json!({})), None, Some("true"), true),
        (web(1, json!({})), Some("true"), Some("false"), true),
        (web(2, json!({})), Some("false"), Some("true"), false),
        (web(2, json!({})), None, Some("false"), false),
        (web(2, on_host()), Some("true"), None, false),
        (kept, Some("true"), None, false),
        (with(web(2, json!({})), "spec.strategy", json!({"type": "Recreate"})), Some("true"), None, false),
    ] {
        let mut cluster = Cluster::undeclared(DEPLOYMENTS, workload.clone());
        for (key, value) in [(cluster.workload.clone(), own), (Key::namespace("default"), inherited)] {
            value.into_iter().for_each(|value| cluster.declare(&key, value));
        }
        let expected = if overlaps { "lost" } else { "not ready" };
        assert_eq!(cluster.fail(), expected, "{own:?} {inherited:?} {workload}");
    }
}

#[test]
fn an_undeclared_pod_waits_and_the_advised_annotation_starts_its_stand_in() {
    let spec = deployment("web", 1)["spec"].take();
    let controller = with(spec.clone(), "selector", json!({"app": "web"}));
    for (resource, kind, spec) in [
        (DEPLOYMENTS, "deployment", spec.clone()),
        (REPLICA_SETS, "replicaset", spec),
        (REPLICATION_CONTROLLERS, "replicationcontroller", controller),
    ] {
        let mut cluster = Cluster::undeclared(resource, named("web", spec));
        assert_eq!(cluster.fail(), "not ready", "{kind}");
        assert_eq!(cluster.after(100), "not ready", "{kind}");
        assert_eq!(cluster.counts(), (0, 1), "{kind}");

        let command = format!("`kubectl annotate {kind} web -n default {STATELESS}=true`");
        let why = cluster.explain_original();
        assert!(why.contains("it is the only replica") && why.contains(&command), "{why}");
        let problems = outage::problems(&cluster.world.state);
        assert!(problems[0].consequences.iter().any(|one| one.remedy.contains(&command)), "{problems:?}");

        cluster.declare(&cluster.workload.clone(), "true");
        assert_eq!(cluster.after(0), "lost", "{kind}");
        assert_eq!(cluster.counts(), (1, 1), "the annotation replaces no pod");
    }
}

#[test]
fn the_advice_for_a_pod_with_data_says_that_the_data_would_be_lost() {
    let spec = pod("", empty_dir("/data"))["spec"].take();
    let mut cluster = Cluster::undeclared(DEPLOYMENTS, with(deployment("web", 1), "spec.template.spec", spec));
    cluster.fail();
    let why = cluster.explain_original();
    assert!(why.contains("starts without that data") && why.contains("give up its local data"), "{why}");
    let remedy = outage::problems(&cluster.world.state).remove(0).consequences.remove(0).remedy;
    assert!(remedy.starts_with("Bring the machine back") && remedy.contains("Only if it is a cache"), "{remedy}");
}

#[test]
fn an_autoscaler_that_may_add_a_replica_allows_an_overlap() {
    for (kind, name, max, expected) in [
        ("Deployment", "web", 2, "lost"),
        ("Deployment", "web", 1, "not ready"),
        ("Deployment", "web2", 2, "not ready"),
        ("StatefulSet", "web", 2, "not ready"),
    ] {
        let mut cluster = Cluster::undeclared(DEPLOYMENTS, deployment("web", 1));
        assert_eq!(cluster.fail(), "not ready");
        let target = json!({"apiVersion": "apps/v1", "kind": kind, "name": name});
        cluster.world.create(AUTOSCALERS, named("scaler", json!({"scaleTargetRef": target, "maxReplicas": max})));
        assert_eq!(cluster.after(0), expected, "{kind} {name} {max}");
    }
}

#[test]
fn a_withdrawn_declaration_ends_an_overlap_in_favour_of_the_original() {
    let mut cluster = Cluster::with_data();
    cluster.declare(&cluster.workload.clone(), "false");
    cluster.reconnect_unsteady();
    assert_eq!(cluster.after(3), "ready");
    assert_eq!(serving(&mut cluster), ["node-1", "node-1"]);
}

#[test]
fn a_lost_pod_gets_no_further_stand_in_once_the_declaration_is_withdrawn() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    cluster.declare(&cluster.workload.clone(), "false");
    cluster.world.delete(&cluster.replacement());
    assert_eq!(cluster.after(60), "not ready");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn every_replica_set_has_the_current_declaration_so_that_an_undo_keeps_it() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.world.change(
        &cluster.workload,
        "spec.template.spec.containers",
        json!([{"name": "c", "image": "image:2"}]),
    );
    for (annotations, expected) in [(json!({STATELESS: "false"}), Some("false")), (json!({}), None)] {
        cluster.world.change(&cluster.workload, "metadata.annotations", annotations);
        let sets = cluster.world.list(REPLICA_SETS, "default");
        let values = Vec::from_iter(sets.iter().map(|(_, set)| json::entry(set, "metadata.annotations", STATELESS)));
        assert_eq!(values, [expected; 2]);
    }
}

#[test]
fn a_pod_whose_running_node_is_deleted_is_replaced_only_when_that_has_stopped_it() {
    // The number of replicas, whether the node was silent, and the pod's state after 30 s. It has 30 s to stop.
    for (replicas, is_silent, expected) in [(1, false, "ready"), (1, true, "deleted"), (2, false, "deleted")] {
        let mut cluster = Cluster::undeclared(DEPLOYMENTS, deployment("web", replicas));
        cluster.report_restart("True");
        if is_silent {
            cluster.fail();
        }
        cluster.world.remove(&Key::node("node-1"));
        assert_eq!([30, 6].map(|seconds| cluster.after(seconds)), [expected, "deleted"], "{replicas} {is_silent}");
    }
}

#[test]
fn a_stand_in_is_an_ordinary_endpoint_beside_its_original() {
    let mut cluster = Cluster::with_data();
    assert_eq!(serving(&mut cluster), ["node-2", "node-2"]);

    cluster.reconnect();
    assert_eq!(serving(&mut cluster), ["node-1", "node-1", "node-2", "node-2"]);
    assert_eq!(cluster.after(10), "ready");
    assert_eq!(serving(&mut cluster), ["node-1", "node-1"]);
}

#[test]
fn an_isolated_pod_gets_a_stand_in_until_its_machine_recovers() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.world.broken_images.clear();
    assert_eq!(cluster.after(5), "ready");

    let taints = |cause: &str| json!([{"key": DEGRADED, "value": cause, "effect": "PreferNoSchedule"}]);
    cluster.world.change(&Key::node("node-1"), "spec.taints", taints("unreachable"));
    assert!(serving(&mut cluster).contains(&"node-2".to_owned()));

    cluster.world.change(&Key::node("node-1"), "spec.taints", taints("recovering"));
    assert_eq!(cluster.after(12), "ready");
    assert_eq!(serving(&mut cluster), ["node-1"]);
}

#[test]
fn without_a_service_an_overlap_ends_as_soon_as_the_original_is_ready() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    cluster.delete_service();
    cluster.report_restart("False");
    cluster.reconnect();
    assert_eq!(cluster.after(30), "returned");

    cluster.report_restart("True");
    assert_eq!(cluster.after(0), "ready");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn without_a_service_a_pod_leaves_an_unsteady_machine_without_a_warm_up() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.world.broken_images.clear();
    cluster.delete_service();
    cluster.reconnect_unsteady();
    assert_eq!(cluster.fail(), "deleted");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn a_rebooted_pod_without_probes_gets_time_to_start() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    cluster.reconnect();
    assert_eq!(cluster.after(5), "returned");
    cluster.report_restart("True");
    assert_eq!([58, 3].map(|seconds| cluster.after(seconds)), ["returned", "ready"]);
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn an_original_that_is_never_ready_again_gives_way_to_its_stand_in() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    cluster.reconnect();
    assert_eq!(cluster.after(5), "returned");
    cluster.report_restart("False");
    assert_eq!([290, 10].map(|seconds| cluster.after(seconds)), ["returned", "deleted"]);
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn a_pod_leaves_an_unsteady_machine_once_its_stand_in_serves() {
    let probed = json!({"containers": [{"name": "c", "image": "i", "readinessProbe": {"tcpSocket": {"port": 80}}}]});
    for (spec, expected) in [(probed, ["deleted"; 2]), (json!({}), ["returned", "deleted"])] {
        let mut cluster = Cluster::with_stand_in(spec);
        cluster.reconnect_unsteady();
        assert_eq!([50, 15].map(|seconds| cluster.after(seconds)), expected);
        assert_eq!(cluster.counts(), (0, 1));
    }
}

#[test]
fn a_pod_that_is_down_on_an_unsteady_machine_gets_its_stand_in_at_once() {
    for (own, is_unreachable, expected) in
        [(json!([]), true, "lost"), (json!([]), false, "ready"), (tolerations(4), true, "not ready")]
    {
        let mut cluster = Cluster::with_field("spec.template.spec.tolerations", own);
        cluster.reconnect_unsteady();
        cluster.world.silence("node-1", is_unreachable);
        assert_eq!(cluster.after(1), expected);
    }
}

#[test]
fn a_slow_stand_in_keeps_starting_while_an_unsteady_machine_comes_and_goes() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.fail();
    let stand_in = cluster.replacement();
    cluster.reconnect_unsteady();
    assert_eq!(cluster.after(100), "returned");
    assert_eq!(cluster.world.object(&cluster.workload)["status"]["availableReplicas"], 1);

    assert_eq!(cluster.fail(), "lost");
    assert_eq!(cluster.counts(), (1, 1));
    assert_eq!(cluster.replacement(), stand_in);
}

#[test]
fn a_new_leader_waits_50_seconds_before_it_evicts() {
    let mut cluster = Cluster::with_data();
    assert_eq!(cluster.after(330), "lost");

    cluster.world.term += 1;
    cluster.world.create(CONFIG_MAPS, json!({"metadata": {"name": "first-of-term", "namespace": "default"}}));
    cluster.world.become_leader();
    assert_eq!([49, 2].map(|seconds| cluster.after(seconds)), ["lost", "deleted"]);
}

#[test]
fn short_absences_do_not_add_up_to_an_eviction() {
    let mut cluster = Cluster::with_data();
    for _ in 0..3 {
        assert_eq!(cluster.after(290), "lost");
        cluster.reconnect();
        assert_eq!(cluster.fail(), "lost");
    }
}

#[test]
fn deleting_the_original_makes_the_stand_in_ordinary() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    let key = cluster.replacement();
    let why = |world: &ControllerTestHarness| {
        crate::scheduler::explain(
            &world.state,
            &key,
            world.state.get(&key).expect("the stand-in"),
            world.now.as_millisecond(),
        )
        .summary
    };
    assert!(why(&cluster.world).contains(&format!("stands in for pod {}", cluster.original.name)));

    let is_annotated = |world: &ControllerTestHarness| {
        PodHeader::new(world.state.get(&key).expect("the stand-in")).stand_in_for().is_some()
    };
    assert!(is_annotated(&cluster.world));

    cluster.world.delete(&cluster.original);
    cluster.reconnect();
    assert_eq!(cluster.after(60), "deleted");
    assert!(!is_annotated(&cluster.world), "its node would evict it first");
    assert_eq!(why(&cluster.world), "It is on node node-2.");
}

#[test]
fn a_shutdown_starts_stand_ins_at_once_and_leaves_no_failed_replica() {
    let mut cluster = Cluster::with_replicas(2);
    let ended = cluster.world.pods().remove(1).0;
    let node = Key::node("node-1");
    let ready =
        json!({"type": "Ready", "status": "False", "reason": "KubeletNotReady", "message": "node is shutting down"});
    cluster.world.put(&with(cluster.world.object(&node), "status.conditions", json!([ready])), &node);
    cluster.report_restart("False");
    cluster.edit_pod(&ended, "status", json!({"phase": "Failed", "reason": "Terminated"}));

    assert_eq!(cluster.after(1), "lost");
    assert_eq!(cluster.counts(), (1, 2));
    assert!(cluster.world.state.get(&ended).is_none());
}

#[test]
fn a_lost_pod_without_a_ready_replacement_stays_as_long_as_on_kubernetes() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.fail();
    assert_eq!(cluster.after(338), "lost");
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
    assert_eq!([1, 300].map(|seconds| cluster.after(seconds)), ["returned", "not ready"]);
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn a_scale_down_deletes_lost_pods_with_their_stand_ins() {
    let mut cluster = Cluster::with_replicas(4);
    cluster.fail();
    assert_eq!(cluster.counts(), (4, 4));

    cluster.world.run_kubelet(&cluster.replacement());
    for (replicas, expected) in [(4, (4, 4)), (2, (2, 2)), (0, (0, 0))] {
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
    cluster.world.create(NODES, node("node-3"));
    cluster.world.silence("node-2", true);

    assert_eq!(cluster.after(6), "lost");
    assert_eq!(cluster.counts(), (2, 1));
    assert_eq!(cluster.world.state.on_node("node-3").count(), 1);

    cluster.reconnect();
    assert_eq!(cluster.after(11), "ready");
    assert_eq!(cluster.counts(), (0, 1));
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
    assert_eq!(cluster.world.list(PODS, "default").len(), 2);
    assert_eq!(cluster.world.state.on_node("node-1").count(), 1);

    assert_eq!(cluster.after(200), "deleted");
    assert_eq!(cluster.counts(), (0, 1));
}

#[test]
fn pods_that_cannot_overlap_get_300_seconds() {
    for mut cluster in [
        Cluster::new(PODS, pod("bare", json!({}))),
        Cluster::new(JOBS, named("job", job_spec(json!({})))),
        Cluster::new(STATEFUL_SETS, named("db", deployment("db", 1)["spec"].take())),
        Cluster::with_field("spec.strategy", json!({"type": "Recreate"})),
        Cluster::with_field("spec.template.spec.nodeName", "node-1".into()),
    ] {
        let original = cluster.original.clone();
        cluster.fail();

        assert_eq!(cluster.after(338), "not ready", "{original}");
        assert_eq!(cluster.counts(), (0, 1), "{original}");
        assert_eq!(cluster.after(2), "deleted", "{original}");
    }
}

#[test]
fn its_own_toleration_or_an_out_of_service_node_evicts_a_pod_early() {
    let spec = with(job_spec(json!({})), "template.spec.tolerations", tolerations(5));
    let mut cluster = Cluster::new(JOBS, named("job", spec));
    cluster.fail();
    assert_eq!([43, 2].map(|seconds| cluster.after(seconds)), ["not ready", "deleted"], "as on Kubernetes");

    let mut cluster = Cluster::new(PODS, pod("bare", json!({})));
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
    let mark = replica::mark(&cluster.original, original, Mark::Rebalancing, &cx);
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
        let mut cluster = Cluster::new(PODS, pod("bare", json!({"tolerations": own})));
        cluster.fail();
        assert_eq!([43, 2].map(|seconds| cluster.after(seconds)), ["not ready", "deleted"]);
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
        cluster.world.create(PODS, pod("rival", spec));
        assert_eq!(cluster.after(1), "lost");

        cluster.world.dead_nodes.clear();
        cluster.world.report_silence(&[("node-1", 0)]);
        cluster.world.schedule();
        assert_eq!(cluster.after(11), "ready");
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

#[test]
fn a_stand_in_stays_if_the_machine_of_its_original_is_cut_off_again_but_still_ready() {
    let mut cluster = Cluster::with_data();
    let stand_in = cluster.replacement();
    cluster.reconnect();
    assert_eq!(cluster.after(8), "returned");

    cluster.world.heartbeat_ages.insert("node-1".into(), Duration::from_secs(2));
    assert_eq!(cluster.after(5), "returned");
    assert_eq!(cluster.fail(), "lost");
    assert_eq!(cluster.replacement(), stand_in);
}

#[test]
fn a_move_is_final_only_after_a_heartbeat_from_the_machine_of_the_stand_in() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    cluster.reconnect_unsteady();
    assert_eq!(cluster.after(50), "returned");

    cluster.world.heartbeat_ages.insert("node-2".into(), Duration::from_secs(2));
    assert_eq!(cluster.after(15), "returned");
    cluster.world.heartbeat_ages.clear();
    assert_eq!(cluster.after(1), "deleted");
}

#[test]
fn the_explanation_of_a_lost_pod_names_its_stand_in_and_says_when_the_pod_stays() {
    let cluster = Cluster::with_stand_in(json!({}));
    let why = cluster.explain_original();
    assert!(why.contains(&format!("{} is Ready on node node-2", cluster.replacement().name)), "{why}");
    assert!(why.contains("returns in time and does not keep failing"), "{why}");
    let time = cluster.world.now + Duration::from_secs(345 - 6);
    assert!(why.contains(&format!("Otherwise it is evicted at about {time}")), "{why}");
}

#[test]
fn a_pod_without_a_stand_in_is_evicted_when_its_explanation_says() {
    let impatient = with(job_spec(json!({})), "template.spec.tolerations", tolerations(60));
    for (mut cluster, seconds, advice) in [
        (Cluster::new(PODS, pod("bare", json!({}))), 345, "nothing replaces it"),
        (Cluster::new(JOBS, named("job", impatient)), 105, "kubectl delete pod"),
        (Cluster::with_field("spec.strategy", json!({"type": "Recreate"})), 345, "kubectl delete pod"),
    ] {
        let time = cluster.world.cx().now + Duration::from_secs(seconds);
        cluster.fail();
        let why = cluster.explain_original();
        assert!(why.contains(&format!("evicted at about {time}")) && why.contains(advice), "{why}");
        assert_eq!([seconds - 7, 2].map(|step| cluster.after(step)), ["not ready", "deleted"]);
    }
}

#[test]
fn the_explained_time_of_an_eviction_follows_the_settings_of_the_cluster() {
    let mut cluster = Cluster::with_field("spec.strategy", json!({"type": "Recreate"}));
    let key = cluster_settings::key();
    let metadata = json!({"name": key.name, "namespace": key.namespace, "uid": "settings"});
    let data = json!({"node-monitor-grace-period": "20s"});
    cluster.world.put(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}), &key);
    cluster.world.settings.node_monitor_grace_period = Duration::from_secs(20);

    let time = cluster.world.cx().now + Duration::from_secs(330);
    cluster.fail();
    let why = cluster.explain_original();
    assert!(why.contains(&format!("evicted at about {time}, when Kubernetes would evict it")), "{why}");
    assert_eq!([323, 2].map(|step| cluster.after(step)), ["not ready", "deleted"]);
}

#[test]
fn the_explained_time_of_an_eviction_follows_a_users_taint() {
    let toleration = json!({"key": "u", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 25});
    let mut cluster = Cluster::new(PODS, pod("bare", json!({"tolerations": [toleration]})));
    cluster.fail();
    let taint = json!({"key": "u", "effect": "NoExecute"});
    cluster.world.edit(&Key::node("node-1"), |node| json::list(node, "spec.taints").push(taint));
    cluster.world.settle();

    let time = cluster.world.now + Duration::from_secs(25);
    let why = cluster.explain_original();
    assert!(why.contains(&format!("evicted at about {time}, because a user has given")), "{why}");
    assert_eq!([24, 2].map(|step| cluster.after(step)), ["not ready", "deleted"]);
}

#[test]
fn the_explanation_of_a_pod_that_is_never_evicted_says_why() {
    let patient = json!([{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute"}]);
    let mut cluster = Cluster::new(PODS, pod("bare", json!({"tolerations": patient})));
    cluster.fail();
    let why = cluster.explain_original();
    assert!(why.contains("not evicted, because it tolerates the failure without a limit"), "{why}");
    assert_eq!(cluster.after(1000), "not ready");
}

#[test]
fn the_explanation_of_a_returned_pod_says_what_its_stand_in_waits_for() {
    let mut cluster = Cluster::with_stand_in(json!({}));
    cluster.reconnect();
    cluster.report_restart("True");
    for (seconds, reason) in [(1, "it has not yet served for 10 s"), (20, "has not yet run for 60 s")] {
        assert_eq!(cluster.after(seconds), "returned");
        let why = cluster.explain_original();
        assert!(why.contains(&cluster.replacement().name) && why.contains(reason), "{why}");
    }
    assert_eq!(cluster.after(40), "ready");
}

#[test]
fn a_lost_pod_is_an_outage_only_until_its_stand_in_is_ready() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.fail();
    for expected in [problem::Severity::Outage, problem::Severity::Warning] {
        assert_eq!(cluster.after(1), "lost");
        let now_ms = cluster.world.cx().now_ms();
        let entry = crate::diagnosis::diagnose_object(&cluster.world.state, &cluster.original, now_ms);
        assert_eq!(entry.cause.expect("a cause").problem.severity, expected);
        cluster.world.broken_images.clear();
    }
}
