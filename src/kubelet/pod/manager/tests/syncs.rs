//! Tests how often a pod is synced, because each sync costs a call to the container runtime.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_return_of_its_own_status_does_not_sync_a_pod() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let syncs = async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        runtime.pod_listings()
    };
    node.assign(true, &[]).await;
    assert_eq!(syncs().await, 0);

    let mut own = pod("a", sample());
    node.assign(false, &[("pods", &own)]).await;
    own["status"] = node.ready("a").await;
    let mut before = syncs().await;
    // One to begin, and one after each of the two starts and each of their events.
    assert!(before <= 5, "a start took {before} syncs");

    let mut outdated = own.clone();
    outdated["status"]["phase"] = json!("Pending");
    let mut labelled = own.clone();
    labelled["metadata"]["labels"] = json!({"a": "b"});
    for (what, pod, expected) in [("own", &own, 0), ("outdated", &outdated, 1), ("labelled", &labelled, 1)] {
        node.assign(false, &[("pods", pod)]).await;
        let after = syncs().await;
        assert_eq!(after - before, expected, "{what}");
        before = after;
    }
    node.stop().await;
}
