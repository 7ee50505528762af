//! Tests that a node runs nothing that may have been given to another, after a removal, boot, shutdown or restore.

use super::predecessors::{GRACE_SECONDS, finish, running_uids, slow};
use super::*;

fn owned(mut pod: Value, kind: &str) -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true});
    pod["metadata"]["ownerReferences"] = json!([owner]);
    pod
}

fn uids<const N: usize>(uids: [&str; N]) -> BTreeSet<String> {
    uids.map(str::to_owned).into()
}

/// Returns a pod that writes to the claim `data`.
fn writer(mut pod: Value) -> Value {
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    pod
}

/// Returns the claim `data`, and its volume, which every node can reach.
fn shared_storage(dir: &tempfile::TempDir, mode: &str) -> [pb::AssignedObject; 2] {
    let claim = json!({"metadata": {"name": "data", "namespace": "default", "uid": "c"},
        "spec": {"accessModes": [mode], "volumeName": "v"}});
    let volume = json!({"metadata": {"name": "v", "uid": "v"},
        "spec": {"claimRef": {"uid": "c"}, "accessModes": [mode], "hostPath": {"path": dir.path()}}});
    [assigned("persistentvolumeclaims", 1, &claim), assigned("persistentvolumes", 1, &volume)]
}

fn hold() -> pb::AssignedObject {
    let name = json!({"metadata": {"name": "default", "namespace": "default"}});
    pb::AssignedObject { json: r#""Waiting for node n2""#.into(), ..assigned(markers::WRITER_HOLD, 1, &name) }
}

/// Returns the checkpoint as a kubelet reads it from its disk.
fn reloaded(checkpoint: &KubeletCheckpoint) -> KubeletCheckpoint {
    let bytes = crate::util::json_text::to_vec(checkpoint).expect("serialized");
    serde_json::from_slice(&bytes).expect("readable")
}

/// Waits until the workers of a node on a paused clock have nothing left to do at once.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(30)).await;
}

impl PodManagerFixture {
    async fn assign_in(&mut self, epoch: u64, objects: impl IntoIterator<Item = pb::AssignedObject>) {
        self.revision += 1;
        let objects = objects.into_iter().collect();
        let assignment = pb::Assignment { epoch, revision: self.revision, full: true, objects, ..Default::default() };
        self.assignments.send(assignment).await.expect("the node runs");
    }

    /// Waits for the next report of stray pods in `epoch`.
    async fn stray_pods(&self, epoch: u64) -> Vec<pb::StrayPod> {
        self.until("a report of stray pods", |write| match write {
            W::StrayPods(report) if report.epoch == epoch => Some(report.pods.clone()),
            _ => None,
        })
        .await
    }
}

#[tokio::test]
async fn a_removed_node_gives_its_pods_their_grace_period_and_starts_none_after_a_boot() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    node.assign(true, &[("pods", &slow("db", "db-0"))]).await;
    node.ready("db").await;

    node.shared.store.removed_in_epoch.send_replace(Some(1));
    assert_eq!(node.grace_seconds("db").await, GRACE_SECONDS);
    assert_eq!(running_uids(&runtime), uids(["db"]));
    let checkpoint = reloaded(&node.stop().await);
    assert!(checkpoint.objects.is_empty());

    // The machine loses power while the pod stops. A restore then brings its Node back.
    let (runtime, mut node) = hollow_node(&dir, checkpoint, Duration::ZERO).await;
    node.assign_in(2, [assigned("pods", 1, &pod("later", sample()))]).await;
    node.ready("later").await;
    assert_eq!(running_uids(&runtime), uids(["later"]));
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_removal_in_an_earlier_epoch_stops_nothing() {
    for (epoch, expected) in [(1, 1), (2, 0), (3, 0)] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        node.assign_in(2, [assigned("pods", 1, &pod("a", sample()))]).await;
        node.ready("a").await;
        node.shared.store.removed_in_epoch.send_replace(Some(epoch));
        settle().await;
        assert_eq!((running_uids(&runtime).len(), node.shared.store.pods().len()), (expected, expected), "{epoch}");
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_master_running_pods_stay_and_only_those_without_a_successor_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let replica = owned(pod("replica", sample()), "ReplicaSet");
    let single = owned(pod("single", sample()), "ReplicaSet");
    let moved = owned(pod("moved", sample()), "StatefulSet");
    let agent = owned(pod("agent", sample()), "DaemonSet");
    let mut objects = vec![(markers::OVERLAP, &replica), ("pods", &replica), ("pods", &single), ("pods", &agent)];
    objects.push(("pods", &moved));
    node.assign(true, &objects).await;
    settle().await;
    let before = runtime.all_running();
    let checkpoint = reloaded(&node.stop().await);

    // A checkpoint without markers is adopted like any other.
    let mut unmarked = checkpoint.clone();
    unmarked.objects.retain(|object| object.resource == "pods");
    let node = start(runtime.clone(), "c", hollow().1, dir.path(), unmarked, Duration::ZERO).await;
    settle().await;
    assert_eq!((running_uids(&runtime).len(), runtime.all_running()), (4, before));
    node.stop().await;

    let (runtime, mut node) = hollow_node(&dir, checkpoint, CHECKPOINT_START_DELAY).await;
    node.waiting("single").await;
    settle().await;
    assert_eq!(running_uids(&runtime), uids(["agent", "replica"]));

    objects.pop();
    node.revision = 100;
    node.assign(true, &objects).await;
    settle().await;
    assert_eq!(running_uids(&runtime), uids(["agent", "replica", "single"]));
    node.stop().await;
}

#[test]
fn a_checkpoint_of_a_leaving_pod_without_shared_writes_is_readable() {
    let leaving = json!({"u": {"namespace": "default", "name": "db-0", "held": ["the name default/db-0"]}});
    let saved = json!({"epoch": 1, "revision": 7, "pod_cidr": "", "boot_id": "b", "masters": [], "objects": [],
        "pods": {}, "leaving": leaving});
    let checkpoint: KubeletCheckpoint = serde_json::from_str(&saved.to_string()).expect("readable");
    assert!(checkpoint.leaving["u"].shared_writes.is_empty());
}

#[tokio::test]
async fn a_shutdown_fails_a_pod_that_may_not_overlap_only_after_it_has_stopped() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let replica = owned(pod("replica", sample()), "ReplicaSet");
    node.assign(true, &[(markers::OVERLAP, &replica), ("pods", &replica)]).await;
    node.ready("replica").await;
    node.assign(false, &[("pods", &owned(slow("single", "single"), "ReplicaSet"))]).await;
    node.ready("single").await;

    let deadline = tokio::time::Instant::now() + Duration::from_secs(3600);
    let shutdown = crate::node::shutdown::terminate_pods(&node.parts.storage, deadline, true);
    let application = async {
        node.grace_seconds("single").await;
        while let Some((_, write)) = node.shared.outbox.take(&BTreeSet::new()) {
            let W::PodStatus(status) = write else { continue };
            let status: Value = serde_json::from_slice(&status.status_json).expect("a status");
            assert_eq!(status["phase"], "Running");
        }
        finish(&runtime, "single");
        node.status("single", "a failed pod", |status| status["phase"] == "Failed").await;
    };
    tokio::join!(shutdown, application);
    assert_eq!(Vec::from_iter(node.shared.store.suspended.borrow().keys()), ["replica"]);
    node.stop().await;
}

#[tokio::test]
async fn after_a_restore_a_node_reports_a_lost_writer_until_it_has_stopped() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let [claim, volume] = shared_storage(&dir, "ReadWriteMany");
    node.assign_in(1, [claim, volume, assigned("pods", 1, &writer(slow("later", "db-0")))]).await;
    assert_eq!(node.stray_pods(1).await, []);
    node.ready("later").await;

    node.restore(&[]).await;
    let stray = pb::StrayPod {
        namespace: "default".into(),
        name: "db-0".into(),
        uid: "later".into(),
        writes_shared_storage: true,
        claims: vec!["data".into()],
    };
    assert_eq!(node.stray_pods(2).await, std::slice::from_ref(&stray));

    let mut node =
        start(runtime.clone(), "c", hollow().1, dir.path(), reloaded(&node.stop().await), Duration::ZERO).await;
    node.assign_in(2, []).await;
    assert_eq!(node.stray_pods(2).await, [stray], "a restarted kubelet still knows it");
    finish(&runtime, "later");
    assert_eq!(node.stray_pods(2).await, []);
    assert!(running_uids(&runtime).is_empty());
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_a_restore_has_unbound_reports_no_end_and_runs_when_it_is_bound_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let web = || [assigned("pods", 1, &pod("web", sample()))];
    node.assign_in(1, web()).await;
    node.ready("web").await;

    node.assign_in(2, []).await;
    settle().await;
    assert!(running_uids(&runtime).is_empty());
    node.assign_in(2, web()).await;
    node.status("web", "a ready pod", |status| {
        assert!(status["phase"] == "Pending" || status["phase"] == "Running", "{status}");
        condition(status, "Ready") == "True"
    })
    .await;
    node.stop().await;
}

#[tokio::test]
async fn a_hold_delays_the_start_of_a_writer_and_stops_none() {
    for kind in ["ReplicaSet", "StatefulSet"] {
        for mode in ["ReadWriteOnce", "ReadWriteMany"] {
            let dir = tempfile::tempdir().expect("a directory");
            let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
            let writer = |uid: &str| assigned("pods", 1, &owned(writer(pod(uid, sample())), kind));
            let mut objects = shared_storage(&dir, mode).to_vec();
            objects.push(writer("kept"));
            node.assign_in(1, objects.clone()).await;
            node.ready("kept").await;
            let before = runtime.all_running();

            objects.push(writer("restored"));
            node.assign_in(2, objects.iter().cloned().chain([hold()])).await;
            node.waiting("restored").await;
            objects.push(assigned("pods", 1, &owned(pod("stateless", sample()), kind)));
            node.assign_in(2, objects.iter().cloned().chain([hold()])).await;
            node.ready("stateless").await;
            assert_eq!(running_uids(&runtime), uids(["kept", "stateless"]), "{kind} {mode}");

            node.assign_in(2, objects).await;
            node.ready("restored").await;
            let after = runtime.all_running();
            assert!(before.iter().all(|container| after.contains(container)), "{kind} {mode}");
            node.stop().await;
        }
    }
}
