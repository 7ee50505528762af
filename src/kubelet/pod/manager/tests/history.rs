//! Tests pods whose containers are removed or restarted by another program.

use super::*;

fn spec(policy: &str) -> Value {
    let container =
        |name: &str, command: &str| json!({"name": name, "image": "hactl.local/sample:1", "command": [command]});
    json!({"restartPolicy": policy, "initContainers": [container("init", "true")],
        "containers": [container("main", "serve"), container("once", "true")]})
}

fn has_completed_once(status: &Value) -> bool {
    let statuses = &status["containerStatuses"];
    statuses[0]["containerID"].is_string() && statuses[1]["state"]["terminated"]["exitCode"] == 0
}

async fn prune(runtime: &HollowRuntime) {
    for container in runtime
        .list_containers(None)
        .await
        .expect("a list")
        .iter()
        .filter(|one| one.state != RuntimeContainerState::Running)
    {
        runtime.remove_container(&container.id).await.expect("removed");
    }
}

/// Raises the pod's generation and returns the status that responds to it.
async fn next_status(node: &mut PodManagerFixture, pod: &mut Value) -> Value {
    let generation = pod["metadata"]["generation"].as_i64().expect("a generation") + 1;
    pod["metadata"]["generation"] = json!(generation);
    node.assign(true, &[("pods", &*pod)]).await;
    node.status("a", "the next status", |status| status["observedGeneration"] == generation).await
}

fn summary(status: &Value) -> [&Value; 3] {
    [&status["phase"], &status["initContainerStatuses"], &status["containerStatuses"]]
}

#[tokio::test]
async fn pruned_containers_keep_their_status_and_do_not_run_again() {
    for policy in ["Never", "OnFailure"] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let mut one = pod("a", spec(policy));
        node.assign(true, &[("pods", &one)]).await;
        let before = node.status("a", "a completed container", has_completed_once).await;
        prune(&runtime).await;
        assert_eq!(summary(&next_status(&mut node, &mut one).await), summary(&before));

        let checkpoint = crate::util::json_text::to_vec(&node.stop().await).expect("a checkpoint");
        let checkpoint = serde_json::from_slice(&checkpoint).expect("a checkpoint");
        node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
        node.revision = 100;
        assert_eq!(summary(&next_status(&mut node, &mut one).await), summary(&before));

        // Without a checkpoint, the status in the API is the source.
        node.stop().await;
        node = start(runtime.clone(), "c", hollow().1, dir.path(), KubeletCheckpoint::default(), Duration::ZERO).await;
        one["status"] = before.clone();
        let recovered = next_status(&mut node, &mut one).await;
        for state in ["/initContainerStatuses/0/state", "/containerStatuses/1/state", "/phase"] {
            assert_eq!(recovered.pointer(state), before.pointer(state));
        }
        assert_eq!(runtime.list_containers(None).await.expect("a list").len(), 2);
        one["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        node.assign(false, &[("pods", &one)]).await;
        node.gone("a").await;
        node.stop().await;
    }
}

#[tokio::test]
async fn a_prune_keeps_the_back_off() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut one = pod("a", sample());
    one["spec"]["containers"][0]["command"] = json!(["false"]);
    node.assign(true, &[("pods", &one)]).await;
    let backs_off = |status: &Value| status["containerStatuses"][0]["state"]["waiting"]["reason"] == "CrashLoopBackOff";
    let before = node.status("a", "a back-off", backs_off).await;
    prune(&runtime).await;
    assert_eq!(summary(&next_status(&mut node, &mut one).await), summary(&before));
    node.stop().await;
}

#[tokio::test]
async fn a_running_container_that_disappears_has_failed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    node.assign(true, &[("pods", &pod("a", spec("Never")))]).await;
    node.status("a", "a completed container", has_completed_once).await;
    let checkpoint = node.stop().await;
    for container in runtime.list_containers(None).await.expect("a list") {
        runtime.remove_container(&container.id).await.expect("removed");
    }
    let node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
    let status = node.status("a", "the failure", |status| status["phase"] == "Failed").await;
    let lost = &status["containerStatuses"][0]["state"]["terminated"];
    assert_eq!((&lost["reason"], &lost["exitCode"]), (&json!("ContainerStatusUnknown"), &json!(137)));
    assert!(has_completed_once(&status), "{status}");
    assert_eq!(runtime.list_containers(None).await.expect("a list"), []);
    node.stop().await;
}

#[tokio::test]
async fn a_sandbox_that_was_restarted_from_outside_is_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;
    let checkpoint = node.stop().await;
    let sandbox = runtime.all_running().into_iter().find(RuntimeContainer::is_sandbox).expect("a sandbox");
    runtime.exit_container(&sandbox.id, 0);
    runtime.start_container(&sandbox.id).await.expect("started");
    let node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
    node.status("a", "a restart", |status| status["containerStatuses"][0]["restartCount"] == 1).await;
    assert!(runtime.all_running().iter().all(|one| one.id != sandbox.id));
    node.stop().await;
}

#[tokio::test]
async fn image_garbage_collection_keeps_dead_containers_and_their_logs() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut job = pod("a", spec("Never"));
    job["spec"]["containers"][0]["command"] = json!(["true"]);
    node.assign(true, &[("pods", &job)]).await;
    node.status("a", "a pod that succeeded", |status| status["phase"] == "Succeeded").await;
    let containers =
        async || runtime.list_containers(None).await.expect("a list").iter().filter(|one| !one.is_sandbox()).count();

    node.parts.garbage_collector.free_space(u64::MAX, Duration::ZERO).await.expect("collected");
    assert_eq!(containers().await, 3);
    node.parts.garbage_collector.remove_dead_containers().await.expect("removed");
    assert_eq!(containers().await, 0);
    node.stop().await;
}
