//! Tests that a pod which panics its worker or names a forbidden image does not affect other pods.

use super::*;

async fn event(node: &PodManagerFixture, expected: &str) {
    node.until(expected, |write| format!("{write:?}").contains(expected).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_worker_stops_no_container_and_is_retried() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut faulty = pod("a", sample());
    node.assign(true, &[("pods", &faulty)]).await;
    node.ready("a").await;
    let running = runtime.all_running();

    runtime.panic_for(Some("a"));
    node.assign(false, &[("pods", &faulty)]).await;
    event(&node, "InternalError").await;
    node.assign(false, &[("pods", &pod("b", sample()))]).await;
    node.ready("b").await;
    event(&node, "InternalError").await;

    runtime.panic_for(None);
    faulty["metadata"]["generation"] = json!(2);
    node.assign(false, &[("pods", &faulty)]).await;
    node.status("a", "a status from the new worker", |status| status["observedGeneration"] == 2).await;
    assert!(running.iter().all(|container| runtime.all_running().contains(container)));
    node.stop().await;
}

#[tokio::test]
async fn invalid_and_reserved_images_are_not_pulled() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    runtime.publish("*");
    for (uid, image, expected) in [
        ("a", "../containers/1/logs?stdout=1#", "InvalidImageName"),
        ("b", "hactl.local/sandbox:other", "the repository of the sandbox image is reserved"),
    ] {
        node.assign(false, &[("pods", &pod(uid, json!({"containers": [{"name": "web", "image": image}]})))]).await;
        event(&node, expected).await;
        assert_eq!(runtime.image_status(image).await, Ok(None));
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pull_that_waits_blocks_no_other_namespace_and_ends_with_a_change_of_image() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    runtime.publish("*");
    let names = Vec::from_iter((0..40).map(|number| format!("silent-{number}")));
    for name in &names {
        runtime.set_registry_fault(name, crate::runtime::hollow::RegistryFault::Silent);
    }
    let containers = Value::from_iter(names.iter().map(|name| json!({"name": name, "image": name})));
    node.assign(true, &[("pods", &pod("c", json!({"containers": containers})))]).await;
    event(&node, "Pulling image").await;
    let spec = json!({"containers": [{"name": "web", "image": "app:1"}]});
    node.assign(false, &[("pods", &pod("a", spec.clone()))]).await;
    event(&node, "waiting for other pulls").await;
    let mut other = pod("b", spec);
    other["metadata"]["namespace"] = json!("other");
    node.assign(false, &[("pods", &other)]).await;
    node.ready("b").await;

    node.assign(false, &[("pods", &pod("a", sample()))]).await;
    assert_eq!(node.ready("a").await["containerStatuses"][0]["image"], "hactl.local/sample:1");
    node.stop().await;
}

#[tokio::test]
async fn a_quarantined_pod_keeps_running_until_it_is_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut fatal = pod("fatal", sample());
    node.assign(true, &[("pods", &fatal)]).await;
    node.ready("fatal").await;
    let running = runtime.all_running();
    let checkpoint = node.stop().await;

    objects::quarantine::load(&"fatal  default\n".repeat(2));
    let mut node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
    // A worker would replace the container.
    runtime.publish("*");
    fatal["spec"]["containers"][0]["image"] = json!("app:2");
    node.assign(true, &[("pods", &fatal), ("pods", &pod("b", sample()))]).await;
    node.ready("b").await;
    assert!(running.iter().all(|container| runtime.all_running().contains(container)));

    fatal["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    node.assign(false, &[("pods", &fatal)]).await;
    node.gone("fatal").await;
    assert_eq!(runtime.list_containers(Some("fatal")).await.expect("a list").len(), 0);
    node.stop().await;
}
