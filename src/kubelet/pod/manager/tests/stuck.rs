//! Tests the deletion of pods that the container runtime does not stop.

use problem::Code;
use tokio::time::sleep;

use super::*;
use crate::runtime::hollow::StuckPod;

const GRACE: Duration = Duration::from_secs(300);
/// More than the watchdog needs for two attempts, and less than a call to the runtime may hang.
const ATTEMPTS: Duration = Duration::from_secs(70);

fn is_reported(node: &PodManagerFixture) -> bool {
    let problems = node.shared.problems.current();
    problems.iter().any(|(_, problem)| problem.code == Code::FailedKillPod && problem.message.contains("default/pod-a"))
}

/// Drains the outbox, and returns whether the masters learn that a pod is gone.
fn is_gone(node: &PodManagerFixture) -> bool {
    let mut is_gone = false;
    while let Some((_, write)) = node.shared.outbox.take(&BTreeSet::new()) {
        is_gone |= matches!(write, W::PodGone(_));
    }
    is_gone
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_the_runtime_cannot_stop_is_killed_named_and_released() {
    for (survives_kill, has_data, is_released) in [(false, true, true), (true, false, true), (true, true, false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let mut one = pod("a", sample());
        if has_data {
            one["spec"]["volumes"] = json!([{"name": "data", "hostPath": {"path": dir.path()}}]);
        }
        node.assign(true, &[("pods", &one)]).await;
        node.ready("a").await;

        runtime.set_stuck(Some(StuckPod { uid: "a", survives_kill }));
        one["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        one["metadata"]["deletionGracePeriodSeconds"] = json!(GRACE.as_secs());
        node.assign(false, &[("pods", &one)]).await;
        sleep(GRACE).await;
        assert_eq!(runtime.all_running().len(), 2, "the pod has its whole grace period");
        assert!(!is_reported(&node) && !is_gone(&node));

        sleep(ATTEMPTS).await;
        assert_eq!(runtime.all_running().is_empty(), !survives_kill);
        assert_eq!(is_gone(&node), is_released);
        assert!(is_reported(&node));

        // The problem outlasts the pod, until the runtime has removed the containers.
        node.assign(true, &[]).await;
        sleep(GRACE).await;
        assert!(is_reported(&node));
        runtime.set_stuck(None);
        sleep(GRACE).await;
        assert_eq!(runtime.list_containers(None).await.expect("a list"), []);
        assert!(!is_reported(&node));
        assert!(node.stop().await.pods.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_starts_only_when_the_processes_of_a_stuck_at_most_once_pod_are_dead() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut old = pod("a", sample());
    old["metadata"]["annotations"] = json!({"hactl.io/grant-seconds": "5"});
    node.assign(true, &[("pods", &old)]).await;
    node.status("a", "a pod that waits for its lease", |_| true).await;
    let leases = &node.shared.leases;
    leases.renew(leases.now(), &[pb::PodGrant { uid: "a".into(), seconds: 5 }], Duration::ZERO).await.expect("held");
    node.ready("a").await;

    let running = || BTreeSet::from_iter(runtime.all_running().iter().map(|one| one.label(label::POD_UID).to_owned()));
    let mut successor = pod("b", sample());
    successor["metadata"]["name"] = old["metadata"]["name"].clone();
    runtime.set_stuck(Some(StuckPod { uid: "a", survives_kill: true }));
    node.assign(true, &[("pods", &successor)]).await;
    sleep(GRACE).await;
    assert_eq!(running(), BTreeSet::from(["a".to_owned()]));

    runtime.set_stuck(Some(StuckPod { uid: "a", survives_kill: false }));
    sleep(GRACE).await;
    assert_eq!(running(), BTreeSet::from(["b".to_owned()]));
    node.stop().await;
}
