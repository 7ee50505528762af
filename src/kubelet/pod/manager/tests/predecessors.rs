//! Tests that a pod waits for the pod whose place it takes, and which grace period that pod gets.

use objects::kinds::WAITING_FOR_PREDECESSOR;

use super::*;

pub(super) const GRACE_SECONDS: i64 = 3600;

/// Returns a pod that runs until its grace period ends or the test stops it.
pub(super) fn slow(uid: &str, name: &str) -> Value {
    let mut pod = pod(uid, sample());
    pod["metadata"]["name"] = name.into();
    pod["spec"]["terminationGracePeriodSeconds"] = GRACE_SECONDS.into();
    pod["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": GRACE_SECONDS}}});
    pod
}

fn deleted(pod: &Value) -> Value {
    let mut pod = pod.clone();
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    pod["metadata"]["deletionGracePeriodSeconds"] = GRACE_SECONDS.into();
    pod
}

pub(super) fn running_uids(runtime: &HollowRuntime) -> BTreeSet<String> {
    runtime.all_running().iter().map(|container| container.label(label::POD_UID).to_owned()).collect()
}

pub(super) fn finish(runtime: &HollowRuntime, uid: &str) {
    for container in runtime.all_running() {
        if container.label(label::POD_UID) == uid && !container.is_sandbox() {
            runtime.exit_container(&container.id, 0);
        }
    }
}

impl PodManagerFixture {
    /// Sends the full assignment of a new epoch.
    pub(super) async fn restore(&self, pods: &[&Value]) {
        let objects = pods.iter().map(|pod| assigned("pods", 1, pod)).collect();
        let assignment = pb::Assignment { epoch: 2, revision: 1, full: true, objects, ..Default::default() };
        self.assignments.send(assignment).await.expect("the node runs");
    }

    pub(super) async fn waiting(&self, uid: &str) {
        let waits =
            |status: &Value| status["containerStatuses"][0]["state"]["waiting"]["reason"] == WAITING_FOR_PREDECESSOR;
        self.status(uid, "a pod that waits for its predecessor", waits).await;
    }

    /// Waits until the pod's preStop hook has started, and returns its grace period in seconds.
    pub(super) async fn grace_seconds(&self, uid: &str) -> i64 {
        let search = async {
            loop {
                let terminations = self.shared.store.pod_checkpoint(uid).terminations;
                if let Some(one) = terminations.values().find(|one| one.hook != crate::plan::LifecycleHookState::Due) {
                    return one.grace_seconds;
                }
                self.shared.store.checkpoint_dirty.notified().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), search).await.expect("a preStop hook")
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Restart {
    Never,
    BeforeRestore,
    WithoutCheckpoint,
    WhileWaiting,
}

#[tokio::test]
async fn a_restored_pod_starts_after_the_running_one_has_had_its_grace_period() {
    for restart in [Restart::Never, Restart::BeforeRestore, Restart::WithoutCheckpoint, Restart::WhileWaiting] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let start_again = |checkpoint| start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO);
        let saved = slow("saved", "db-0");
        node.assign(true, &[("pods", &saved)]).await;
        node.ready("saved").await;
        node.assign(false, &[("pods", &deleted(&saved))]).await;
        node.grace_seconds("saved").await;
        finish(&runtime, "saved");
        node.gone("saved").await;
        node.assign(true, &[("pods", &slow("later", "db-0"))]).await;
        node.ready("later").await;

        if restart == Restart::BeforeRestore {
            let mut checkpoint = node.stop().await;
            checkpoint.resume(2, "");
            node = start_again(checkpoint).await;
        } else if restart == Restart::WithoutCheckpoint {
            node.stop().await;
            node = start_again(KubeletCheckpoint::default()).await;
        }
        node.restore(&[&saved]).await;
        node.waiting("saved").await;
        if restart == Restart::WhileWaiting {
            // No master is reachable after this restart.
            node = start_again(node.stop().await).await;
            node.waiting("saved").await;
        }

        assert_eq!(node.grace_seconds("later").await, GRACE_SECONDS, "{restart:?}");
        assert_eq!(running_uids(&runtime), ["later".to_owned()].into(), "{restart:?}");
        finish(&runtime, "later");
        node.ready("saved").await;
        assert_eq!(running_uids(&runtime), ["saved".to_owned()].into(), "{restart:?}");
        node.stop().await;
    }
}

#[tokio::test]
async fn a_restore_leaves_the_pods_that_it_keeps_alone_and_delays_no_unrelated_pod() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut kept = pod("kept", sample());
    kept["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    node.assign(true, &[("pods", &kept)]).await;
    node.ready("kept").await;
    node.assign(false, &[("pods", &slow("lost", "db-0"))]).await;
    node.ready("lost").await;
    let file = node.shared.volumes.pod_dir("kept").volume("v").join("file");
    std::fs::write(&file, "data").expect("written");
    let before = runtime.all_running();

    node.restore(&[&kept, &pod("unrelated", sample())]).await;
    node.ready("unrelated").await;
    let after = runtime.all_running();
    assert!(before.iter().all(|container| after.contains(container)) && file.exists());
    node.stop().await;
}

#[tokio::test]
async fn a_forced_deletion_ends_the_grace_period_before_the_successor_starts() {
    for (is_terminating, restarts) in [(false, false), (true, false), (false, true), (true, true)] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let old = slow("old", "db-0");
        node.assign(true, &[("pods", &old)]).await;
        node.ready("old").await;
        if is_terminating {
            node.assign(false, &[("pods", &deleted(&old))]).await;
            assert_eq!(node.grace_seconds("old").await, GRACE_SECONDS);
        }
        if restarts {
            let checkpoint = node.stop().await;
            node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
            node.revision = 100;
        }

        node.assign(restarts, &[("pods", &slow("new", "db-0"))]).await;
        node.ready("new").await;
        assert_eq!(running_uids(&runtime), ["new".to_owned()].into());
        node.stop().await;
    }
}

#[tokio::test]
async fn running_pods_share_a_claim_and_a_new_one_waits_for_a_terminating_writer() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let claim = json!({"metadata": {"name": "data", "namespace": "default", "uid": "c"},
        "spec": {"accessModes": ["ReadWriteOnce"], "volumeName": "v"}});
    let volume = json!({"metadata": {"name": "v", "uid": "v"},
        "spec": {"claimRef": {"uid": "c"}, "csi": {"driver": objects::kinds::LOCAL_DRIVER, "volumeHandle": "pvc-1"}}});
    let [first, second, third] = ["first", "second", "third"].map(|uid| {
        let mut pod = slow(uid, uid);
        pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        pod
    });
    node.assign(true, &[("persistentvolumeclaims", &claim), ("persistentvolumes", &volume), ("pods", &first)]).await;
    node.ready("first").await;
    node.assign(false, &[("pods", &second)]).await;
    node.ready("second").await;

    node.assign(false, &[("pods", &third), ("pods", &deleted(&first))]).await;
    node.waiting("third").await;
    assert!(!running_uids(&runtime).contains("third"));
    finish(&runtime, "first");
    node.ready("third").await;
    node.stop().await;
}
