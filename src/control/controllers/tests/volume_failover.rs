//! Tests of the failover of at-most-once pods with volumes. The test acts as the driver's attacher.

use std::sync::Arc;
use std::time::Duration;

use objects::kinds::annotations::{AT_MOST_ONCE, FENCED, IO_FENCE, NFS_FENCE};
use objects::kinds::builtin;
use objects::{ServedKindSet, UpdateTargetSubresource};
use serde_json::{Value, json};
use state::resource::{CLAIMS, CSI_DRIVERS, DEPLOYMENTS, PODS, STATEFUL_SETS, STORAGE_CLASSES, VOLUMES};
use state::{Key, Record, Resource};

use crate::admission::{self, AdmissionOperation, AdmissionRequest};
use crate::failover::fence::lease::{self, LeaseExpiryTracker};
use crate::failover::fence::{self, Fence};
use crate::failover::health::taints::OUT_OF_SERVICE;
use crate::failover::outage;
use crate::harness::{ControllerTestHarness, deployment, named, pod, with};
use crate::object::header::PodHeader;
use crate::object::json;
use crate::storage::csi;
use crate::vendors::longhorn;
use crate::what_if::{self, FailureTarget, MasterPlacement, PodOutcome};

const DRIVER: &str = "csi.example.com";
const OLD: &str = "node-1";
const NEW: &str = "node-2";
const RWO: &str = "ReadWriteOnce";
const RWX: &str = "ReadWriteMany";

fn class(name: &str, provisioner: &str) -> Value {
    json!({"metadata": {"name": name, "annotations": {AT_MOST_ONCE: "true"}}, "provisioner": provisioner})
}

fn claim(mode: &str) -> Value {
    let resources = json!({"requests": {"storage": "1Gi"}});
    named("data", json!({"accessModes": [mode], "storageClassName": "safe", "resources": resources}))
}

fn csi_source(driver: &str) -> Value {
    json!({"csi": {"driver": driver, "volumeHandle": "data"}})
}

fn nfs_source() -> Value {
    json!({"nfs": {"server": "192.0.2.9", "path": "/"}})
}

fn claim_volumes() -> Value {
    json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}])
}

fn workload(volumes: Value) -> Value {
    named("db", with(deployment("db", 1)["spec"].take(), "template.spec.volumes", volumes))
}

/// Two nodes, the class `safe` that opts in, and its PersistentVolume `data`. Pods start on `OLD`.
struct Cluster {
    world: ControllerTestHarness,
}

impl Cluster {
    fn new(mut source: Value, mode: &str) -> Self {
        let mut cluster = Self { world: ControllerTestHarness::with_nodes(2) };
        for node in [OLD, NEW].map(Key::node) {
            cluster.annotate(&node, csi::CONTROLLER_MANAGED, "true");
            cluster.annotate(&node, NFS_FENCE, "true");
        }
        cluster.set(&Key::node(NEW), "spec.unschedulable", true.into());
        cluster.world.create(STORAGE_CLASSES, class("safe", DRIVER));
        if mode == RWX {
            cluster.declare_fence();
        }
        source["accessModes"] = json!([mode]);
        source["capacity"] = json!({"storage": "1Gi"});
        source["storageClassName"] = "safe".into();
        cluster.world.create(VOLUMES, json!({"metadata": {"name": "data"}, "spec": source}));
        cluster
    }

    fn declare_fence(&mut self) {
        let driver = json!({"metadata": {"name": DRIVER, "annotations": {IO_FENCE: "detach"}}, "spec": {}});
        self.world.create(CSI_DRIVERS, driver);
    }

    /// Returns a cluster in which a workload of this resource uses the volume, and its pod.
    fn with_writer(resource: &str, source: Value, mode: &str) -> (Self, Key) {
        let mut cluster = Self::new(source, mode);
        cluster.world.create(CLAIMS, claim(mode));
        let writer = cluster.start(resource, workload(claim_volumes()));
        (cluster, writer)
    }

    /// Starts a workload, attaches and mounts its volume, and returns its pod.
    fn start(&mut self, resource: &str, workload: Value) -> Key {
        self.world.create(Resource::new(if resource == "jobs" { "batch" } else { "apps" }, resource), workload);
        self.world.settle();
        if let Some(attachment) = self.attachment(OLD) {
            self.set(&attachment, "metadata.finalizers", json!(["example.com/attacher"]));
            self.set(&attachment, "status.attached", true.into());
            self.set(&Key::node(OLD), "status.volumesInUse", json!([format!("kubernetes.io/csi/{DRIVER}^data")]));
        }
        self.set(&Key::node(NEW), "spec.unschedulable", false.into());
        self.world.pods()[0].0.clone()
    }

    fn set(&mut self, key: &Key, path: &str, value: Value) {
        let object = with(self.world.object(key), path, value);
        self.world.put(&object, key);
        self.world.settle();
    }

    fn annotate(&mut self, key: &Key, name: &str, value: &str) {
        self.world.edit(key, |object| json::set_entry(object, "metadata.annotations", name, value.into()));
        self.world.settle();
    }

    fn record(&self, key: &Key) -> Arc<Record> {
        self.world.state.get(key).expect("exists").clone()
    }

    fn has_lease(&self, pod: &Key) -> bool {
        lease::duration(&self.record(pod)).is_some()
    }

    fn attachment(&self, node: &str) -> Option<Key> {
        csi::attachments_of_node(&self.world.state, node).into_iter().next().map(|(key, _)| key.clone())
    }

    /// Returns the nodes of all pods, including those that are terminating or not bound.
    fn pod_nodes(&self) -> Vec<&str> {
        self.world.state.list(PODS, None).map(|(_, pod)| pod.header.node.as_str()).collect()
    }

    /// Powers `OLD` off, and lets its leases expire.
    fn fail(&mut self) {
        self.world.dead_nodes.insert(OLD.into());
        self.world.report_silence(&[(OLD, 6000)]);
        self.world.settle();
        self.world.advance(Duration::from_secs(10));
        self.expire_leases();
    }

    fn expire_leases(&mut self) {
        let mut tracker = LeaseExpiryTracker::default();
        for second in [0, 200] {
            let mut cx = self.world.cx();
            for intent in tracker.reconcile(&self.world.state, Duration::from_secs(second), &mut cx) {
                self.world.write(intent);
            }
            self.world.settle();
        }
    }

    fn finish_detach(&mut self) {
        let attachment = self.attachment(OLD).expect("an attachment");
        assert_ne!(self.record(&attachment).header.deletion_ms, 0, "the detach has begun");
        self.world.remove(&attachment);
        self.world.settle();
    }

    #[track_caller]
    fn assert_predicts(&self, pod: &Key, outcome: PodOutcome, words: &str) {
        let master = MasterPlacement { name: "m".into(), node: None, voter: true, reachable: true, leader: false };
        let target = FailureTarget::Node(OLD.into());
        let report =
            what_if::simulate(&self.world.state, &target, &[master], &self.world.settings, &self.world.services)
                .expect("a node");
        let predicted = report.pods.iter().find(|one| one.name == pod.name).expect("an affected pod");
        assert!(predicted.outcome == outcome && predicted.reason.contains(words), "{}", predicted.reason);
    }

    /// Returns the warnings about at-most-once pods that a client gets for a write.
    fn warnings(&self, resource: Resource<'_>, object: Value, old: Option<&Value>) -> String {
        let warnings = self.admit(resource, object, old, admission::diagnostics).warnings;
        warnings.into_iter().filter(|warning| warning.contains(AT_MOST_ONCE)).collect()
    }

    fn admit<T>(
        &self,
        resource: Resource<'_>,
        mut object: Value,
        old: Option<&Value>,
        stage: fn(&AdmissionRequest<'_>, &state::State) -> T,
    ) -> T {
        let request = AdmissionRequest {
            kind: ServedKindSet::builtin().by_resource(resource.group, resource.name).expect("a kind"),
            subresource: "",
            operation: if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create },
            object: &mut object,
            old,
            user: admission::controller_user(),
            now: self.world.now,
            seed: 1,
            settings: &self.world.settings,
            services: &self.world.services,
        };
        stage(&request, &self.world.state)
    }
}

#[test]
fn drivers_have_the_fence_that_they_enforce_or_declare() {
    let mut world = ControllerTestHarness::new();
    for (name, declared) in [("plain", ""), ("a", "node"), ("b.cephfs.csi.ceph.com", "detach"), ("c", "none")] {
        let metadata = json!({"name": name, "annotations": {IO_FENCE: declared}});
        let spec = json!({"attachRequired": name != "plain"});
        world.create(CSI_DRIVERS, json!({"metadata": metadata, "spec": spec}));
    }
    for (driver, features, mode, expected) in [
        ("csi.hetzner.cloud", "", RWO, Some(Fence::PresumedDetach)),
        ("files.example.com", "", RWX, None),
        ("driver.longhorn.io", "", RWO, Some(Fence::PresumedDetach)),
        ("driver.longhorn.io", "", RWX, Some(Fence::Node)),
        ("nfs.csi.k8s.io", "", RWX, Some(Fence::Node)),
        ("rook-ceph.rbd.csi.ceph.com", "layering,exclusive-lock", RWO, Some(Fence::Detach)),
        ("rbd.csi.ceph.com", "layering,exclusive-lock", RWX, None),
        ("rbd.csi.ceph.com", "layering", RWO, None),
        ("cephfs.csi.ceph.com", "", RWO, None),
        ("disk.hactl.io", "", RWO, Some(Fence::Detach)),
        ("docker.hactl.io", "", RWO, None),
        ("plain", "", RWO, None),
        ("a", "", RWO, Some(Fence::Node)),
        ("b.cephfs.csi.ceph.com", "", RWO, Some(Fence::Detach)),
        ("c", "", RWO, None),
    ] {
        let attributes = [("imageFeatures".to_owned(), features.to_owned())].into();
        let volume = fence::DriverVolume { driver, attributes: Some(&attributes), access_modes: &[mode.into()] };
        let actual = fence::of_driver(&world.state, volume);
        assert_eq!(actual.ok(), expected, "{driver} {features} {mode}");
    }
}

#[test]
fn a_successor_is_created_only_after_the_detach_even_under_a_new_leader() {
    for (resource, mode) in [("statefulsets", RWO), ("deployments", RWO), ("deployments", RWX)] {
        let (mut cluster, writer) = Cluster::with_writer(resource, csi_source(DRIVER), mode);
        cluster.assert_predicts(&writer, PodOutcome::Moves, "");
        cluster.fail();
        assert!(PodHeader::new(&cluster.record(&writer)).is_fenced());
        cluster.world.become_leader();
        cluster.world.settle();
        assert_eq!(cluster.pod_nodes(), [OLD], "{resource} {mode}");

        cluster.finish_detach();
        assert_eq!(cluster.pod_nodes(), [NEW], "{resource} {mode}");
        assert!(cluster.attachment(OLD).is_none() && cluster.attachment(NEW).is_some());
    }
}

#[test]
fn the_volume_of_a_deleted_node_is_detached_first_too() {
    let (mut cluster, _) = Cluster::with_writer("deployments", csi_source(DRIVER), RWX);
    cluster.world.remove(&Key::node(OLD));
    cluster.expire_leases();
    assert_eq!(cluster.pod_nodes(), [OLD]);
    cluster.finish_detach();
    assert_eq!(cluster.pod_nodes(), [NEW]);
}

#[test]
fn a_node_that_returns_during_the_detach_gets_no_lease_and_starts_no_successor() {
    let (mut cluster, writer) = Cluster::with_writer("deployments", csi_source(DRIVER), RWX);
    cluster.fail();
    cluster.world.report_silence(&[(OLD, 0)]);
    assert_eq!(lease::leases_for_node(&cluster.world.state, OLD).count(), 0);
    cluster.set(&writer, "status.phase", "Failed".into());
    assert_eq!(cluster.pod_nodes(), [OLD]);

    cluster.finish_detach();
    assert!(cluster.world.state.get(&writer).is_none());
    assert_eq!(cluster.pod_nodes().len(), 1);
}

#[test]
fn a_rollout_continues_if_the_node_fails_between_stopping_a_pod_and_unmounting_its_volume() {
    for (resource, mode) in [("statefulsets", RWO), ("deployments", RWO), ("deployments", RWX)] {
        let (mut cluster, writer) = Cluster::with_writer(resource, csi_source(DRIVER), mode);
        cluster.world.dead_nodes.insert(OLD.into());
        let key = Key::new("apps", resource, "default", "db");
        cluster.world.edit(&key, |db| db["spec"]["template"]["spec"]["containers"][0]["image"] = json!("image:2"));
        cluster.world.settle();
        cluster.set(&writer, "status.phase", "Failed".into());
        cluster.fail();
        assert_eq!(cluster.pod_nodes(), [OLD], "{resource} {mode}");
        cluster.finish_detach();
        assert_eq!(cluster.pod_nodes(), [NEW], "{resource} {mode}");
    }
}

#[test]
fn a_job_replaces_its_pod_only_after_the_detach() {
    let mut cluster = Cluster::new(csi_source(DRIVER), RWX);
    cluster.world.create(CLAIMS, claim(RWX));
    let template = with(workload(claim_volumes())["spec"]["template"].take(), "spec.restartPolicy", "Never".into());
    let writer = cluster.start("jobs", named("db", json!({"template": template})));
    cluster.fail();
    cluster.set(&writer, "status.phase", "Failed".into());
    cluster.world.advance(Duration::from_secs(60));
    assert_eq!(cluster.pod_nodes(), [OLD]);
    cluster.finish_detach();
    cluster.world.advance(Duration::from_secs(60));
    assert_eq!(cluster.pod_nodes(), [NEW]);
}

#[test]
fn a_pod_keeps_its_lease_but_stays_until_its_node_has_reported_a_fence() {
    let (mut cluster, writer) = Cluster::with_writer("statefulsets", nfs_source(), RWO);
    cluster.annotate(&Key::node(OLD), NFS_FENCE, "");
    cluster.fail();
    assert!(cluster.has_lease(&writer));
    assert_eq!(cluster.pod_nodes(), [OLD]);
    let explanation = outage::explain_pod(&cluster.world.state, &writer, &cluster.record(&writer), 0);
    assert!(explanation.expect("a failed node").contains("has not reported"));
    cluster.annotate(&Key::node(OLD), NFS_FENCE, "true");
    cluster.expire_leases();
    assert_eq!(cluster.pod_nodes(), [NEW]);
}

#[test]
fn a_pod_keeps_its_lease_while_its_driver_is_reinstalled() {
    let (mut cluster, writer) = Cluster::with_writer("statefulsets", csi_source(DRIVER), RWX);
    let driver = CSI_DRIVERS.key("", DRIVER);
    cluster.world.remove(&driver);
    cluster.world.settle();
    cluster.declare_fence();
    assert!(cluster.has_lease(&writer));
    cluster.annotate(&driver, IO_FENCE, "");
    assert!(!cluster.has_lease(&writer));
}

#[test]
fn a_pod_that_tolerates_the_failure_holds_up_no_other_user_of_its_nfs_volume() {
    let (mut cluster, writer) = Cluster::with_writer("deployments", csi_source(DRIVER), RWX);
    cluster.annotate(&CSI_DRIVERS.key("", DRIVER), IO_FENCE, "node");
    let spec = json!({"nodeName": OLD, "volumes": claim_volumes(), "tolerations": [{"operator": "Exists"}]});
    let other = cluster.world.create(PODS, pod("other", spec));
    cluster.world.settle();
    cluster.fail();
    assert!(cluster.has_lease(&other) && cluster.world.state.get(&writer).is_none());
}

#[test]
fn an_operator_does_not_see_a_short_absence_of_its_database_without_a_csi_driver() {
    let mut cluster = Cluster::new(nfs_source(), RWO);
    cluster.world.create(CLAIMS, claim(RWO));
    // Any controller that is no built-in workload counts as an operator.
    let owner = STORAGE_CLASSES.key("", "safe");
    cluster.annotate(&owner, AT_MOST_ONCE, "false");
    let uid = cluster.record(&owner).header.uid.clone();
    let owners = json!([{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "name": "safe", "uid": uid,
        "controller": true}]);
    let primary = with(pod("primary", json!({"volumes": claim_volumes()})), "metadata.ownerReferences", owners);
    let primary = cluster.world.create(PODS, primary);
    cluster.world.settle();
    cluster.world.dead_nodes.insert(OLD.into());
    for (silence_ms, expected) in [(5_100, "True"), (50_100, "False")] {
        cluster.world.observe(OLD, silence_ms, Some(false));
        assert_eq!(json::condition_status(&cluster.world.object(&primary), "Ready"), expected);
    }
}

#[test]
fn only_an_operator_ends_the_wait_for_a_detach_that_never_ends() {
    let (mut cluster, _) = Cluster::with_writer("deployments", csi_source(DRIVER), RWX);
    cluster.fail();
    cluster.world.advance(Duration::from_secs(900));
    cluster.expire_leases();
    assert_eq!(cluster.pod_nodes(), [OLD]);
    cluster.set(&Key::node(OLD), "spec.taints", json!([{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]));
    assert_eq!(cluster.pod_nodes(), [NEW]);
}

#[test]
fn a_pod_that_opts_out_keeps_a_shared_volume_on_its_node() {
    let (mut cluster, writer) = Cluster::with_writer("deployments", csi_source(DRIVER), RWX);
    let other = pod("other", json!({"nodeName": OLD, "volumes": claim_volumes()}));
    let other = cluster.world.create(PODS, with(other, "metadata.annotations", json!({AT_MOST_ONCE: "false"})));
    cluster.world.settle();
    assert!(!cluster.has_lease(&other));
    cluster.assert_predicts(&writer, PodOutcome::WaitsForNode, "keeps its volume attached");
    cluster.fail();
    assert_eq!(cluster.pod_nodes(), [OLD, OLD]);
}

#[test]
fn ephemeral_and_read_only_volumes_are_detached_but_need_no_fence() {
    let ephemeral = json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim(RWX)["spec"]}}});
    let read_only = with(claim_volumes()[0].take(), "persistentVolumeClaim.readOnly", true.into());
    for volume in [ephemeral, read_only] {
        let mut cluster = Cluster::new(csi_source("cephfs.csi.ceph.com"), RWX);
        if volume["persistentVolumeClaim"].is_object() {
            cluster.world.create(CLAIMS, claim(RWX));
        }
        let once = with(workload(json!([volume])), "spec.template.metadata.annotations", json!({AT_MOST_ONCE: "true"}));
        let user = cluster.start("deployments", once);
        cluster.fail();
        assert!(cluster.world.state.get(&user).is_none());
        cluster.finish_detach();
    }
}

#[test]
fn an_nfs_volume_moves_when_the_lease_has_expired() {
    let (mut cluster, _) = Cluster::with_writer("statefulsets", nfs_source(), RWO);
    cluster.fail();
    assert_eq!(cluster.pod_nodes(), [NEW]);
}

#[test]
fn a_pod_without_a_fence_loses_its_lease_and_is_not_replaced() {
    for (source, mode, cause) in [(nfs_source(), RWX, "its kernel"), (csi_source(DRIVER), RWO, "no finalizer")] {
        let (mut cluster, writer) = Cluster::with_writer("deployments", source, mode);
        assert!(cluster.has_lease(&writer));
        match cluster.attachment(OLD) {
            Some(attachment) => cluster.set(&attachment, "metadata.finalizers", json!([])),
            None => cluster.annotate(&Key::node(OLD), NFS_FENCE, "false"),
        }
        assert!(!cluster.has_lease(&writer) && cluster.world.has_event(&writer.name, "NoIOFence"));
        assert!(cluster.warnings(DEPLOYMENTS, workload(claim_volumes()), None).contains(cause));
        cluster.assert_predicts(&writer, PodOutcome::WaitsForNode, cause);

        cluster.fail();
        let explanation = outage::explain_pod(&cluster.world.state, &writer, &cluster.record(&writer), 0);
        assert!(explanation.expect("a failed node").contains(cause));
        cluster.world.advance(Duration::from_secs(900));
        assert_eq!(cluster.pod_nodes(), [OLD]);
    }
}

#[test]
fn a_pod_that_precedes_its_claim_of_the_default_class_gets_its_lease_with_its_node() {
    let mut cluster = Cluster::new(nfs_source(), RWO);
    let default = "storageclass.kubernetes.io/is-default-class";
    cluster.annotate(&STORAGE_CLASSES.key("", "local-path"), default, "false");
    cluster.annotate(&STORAGE_CLASSES.key("", "safe"), default, "true");
    let early = cluster.world.create(PODS, pod("early", json!({"volumes": claim_volumes()})));
    cluster.world.settle();
    let revision = cluster.world.state.revision();

    let mut claim = claim(RWO);
    json::remove(&mut claim, "spec.storageClassName");
    cluster.world.create(CLAIMS, claim);
    cluster.world.settle();
    let events = cluster.world.state.events_after(revision).expect("recent events");
    let mut versions = events.filter(|event| event.key == early).filter_map(|event| event.new.as_deref());
    let bound = versions.find(|pod| !pod.header.node.is_empty()).expect("a binding");
    assert!(lease::duration(bound).is_some());
}

#[test]
fn a_change_of_the_class_leaves_running_pods_alone() {
    let (mut cluster, writer) = Cluster::with_writer("statefulsets", nfs_source(), RWX);
    let key = STORAGE_CLASSES.key("", "safe");
    cluster.annotate(&key, AT_MOST_ONCE, "false");
    let later = cluster.world.create(PODS, pod("later", json!({"volumes": claim_volumes()})));
    cluster.world.settle();
    assert!(
        cluster
            .warnings(STORAGE_CLASSES, class("safe", DRIVER), Some(&cluster.world.object(&key)))
            .contains("recreated")
    );
    cluster.annotate(&key, AT_MOST_ONCE, "true");
    assert!(cluster.has_lease(&writer) && !cluster.has_lease(&later));
}

#[test]
fn a_deployment_that_its_class_opts_in_does_not_surge() {
    let (mut cluster, _) = Cluster::with_writer("deployments", nfs_source(), RWX);
    cluster.world.dead_nodes.insert(OLD.into());
    let key = DEPLOYMENTS.key("default", "db");
    cluster.world.edit(&key, |db| db["spec"]["template"]["spec"]["containers"][0]["image"] = json!("image:2"));
    cluster.world.settle();
    assert_eq!(cluster.pod_nodes(), [OLD]);
}

#[test]
fn classes_claim_templates_and_inline_volumes_without_a_fence_are_warned_of() {
    let mut cluster = Cluster::new(nfs_source(), RWO);
    for (driver, is_warned) in [("nfs.csi.k8s.io", false), ("rbd.csi.ceph.com", true)] {
        cluster.world.create(STORAGE_CLASSES, class(driver, driver));
        let templates = json!([with(claim(RWO), "spec.storageClassName", driver.into())]);
        let inline = pod("p", json!({"volumes": [{"name": "v", "csi": {"driver": driver}}]}));
        assert_eq!(cluster.warnings(PODS, inline.clone(), None), "");
        for (resource, object) in [
            (STORAGE_CLASSES, class(driver, driver)),
            (STATEFUL_SETS, with(workload(json!([])), "spec.volumeClaimTemplates", templates)),
            (PODS, with(inline, "metadata.annotations", json!({AT_MOST_ONCE: "true"}))),
        ] {
            let warnings = cluster.warnings(resource, object, None);
            assert_eq!(warnings.contains("no I/O fence"), is_warned, "{driver} {resource:?}");
        }
    }
}

#[test]
fn an_invalid_annotation_is_rejected_by_name() {
    for (resource, name) in [(STORAGE_CLASSES, AT_MOST_ONCE), (CSI_DRIVERS, IO_FENCE)] {
        let kind = ServedKindSet::builtin().by_resource(resource.group, resource.name).expect("a kind");
        let errors = kind.validate(&json!({"metadata": {"name": "a", "annotations": {name: "yes"}}}), None);
        assert!(objects::aggregate(&errors).contains(&format!("metadata.annotations[{name}]: Unsupported value")));
    }
}

#[test]
fn no_client_adds_or_removes_the_mark_even_through_the_status() {
    let (cluster, writer) = Cluster::with_writer("statefulsets", nfs_source(), RWO);
    let plain = cluster.world.object(&writer);
    let mut marked = plain.clone();
    json::set_entry(&mut marked, "metadata.annotations", FENCED, "true".into());
    for target in [UpdateTargetSubresource::Main, UpdateTargetSubresource::Status] {
        for (new, old) in [(&marked, &plain), (&plain, &marked)] {
            assert!(objects::aggregate(&builtin::POD.validate_update(new, old, target)).contains(FENCED));
        }
    }
}

#[test]
fn nfs_version_3_has_a_fence_only_without_locks_on_the_server() {
    for (options, has_fence) in
        [(json!(["hard,nfsvers=3"]), false), (json!(["vers=3", "nolock"]), true), (json!(["vers=4.1"]), true)]
    {
        let source = with(nfs_source(), "mountOptions", options.clone());
        let (cluster, writer) = Cluster::with_writer("statefulsets", source, RWO);
        assert_eq!(cluster.has_lease(&writer), has_fence, "{options}");
        let class = with(class("files", "nfs.csi.k8s.io"), "mountOptions", options);
        assert_eq!(cluster.warnings(STORAGE_CLASSES, class, None).is_empty(), has_fence);
    }
}

#[test]
fn a_lease_that_outlasts_the_replica_timeout_of_longhorn_is_rejected_or_dropped() {
    // The driver, the lease, Longhorn's setting, and whether a failover is safe.
    for (driver, seconds, timeout, is_safe) in [
        (longhorn::DRIVER, 7, None, true),
        (longhorn::DRIVER, 8, None, false),
        (longhorn::DRIVER, 20, Some("30"), true),
        (longhorn::DRIVER, 20, Some(r#"{"v1":"30","v2":"20"}"#), false),
        (longhorn::DRIVER, 8, Some("soon"), false),
        (DRIVER, 8, None, true),
    ] {
        let mut cluster = Cluster::new(csi_source(driver), RWO);
        if let Some(timeout) = timeout {
            cluster.world.define(longhorn::SETTINGS, "Setting");
            let setting = with(named("engine-replica-timeout", json!({})), "value", timeout.into());
            cluster.world.create(longhorn::SETTINGS, setting);
        }
        cluster.world.settings.node_monitor_grace_period = Duration::from_secs(seconds);
        cluster.world.create(CLAIMS, claim(RWO));
        let writer = cluster.start("statefulsets", workload(claim_volumes()));
        assert_eq!(cluster.has_lease(&writer), is_safe, "a default lease of {seconds} s, {timeout:?}");
        assert_eq!(cluster.warnings(STORAGE_CLASSES, class("other", driver), None).is_empty(), is_safe);

        let annotations = json!({"hactl.io/grant-seconds": format!("{seconds}")});
        let leased = with(workload(claim_volumes()), "spec.template.metadata.annotations", annotations);
        let validate = |old| cluster.admit(STATEFUL_SETS, leased.clone(), old, admission::validate);
        assert_eq!(validate(None).is_ok(), is_safe, "{seconds} s, {timeout:?}");
        assert!(validate(Some(&leased)).is_ok(), "a stored workload can still be changed");
    }
}
