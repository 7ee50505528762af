//! Tests that the values of Secrets reach neither Events nor the status of a pod.

use base64::Engine as _;

use super::*;

const VALUE: &str = "hidden\"\nhidden";

fn secret(key: &str, value: &[u8]) -> Value {
    let encoded = base64::engine::general_purpose::STANDARD.encode(value);
    json!({"metadata": {"name": "key", "namespace": "default"}, "data": {key: encoded}})
}

/// Returns a pod whose container has these further fields, and by default takes all variables of the Secret.
fn pod_with(fields: &Value) -> Value {
    let mut spec = sample();
    spec["restartPolicy"] = json!("Never");
    spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    spec["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "key"}}]);
    objects::patch::merge(&mut spec["containers"][0], fields).expect("an object");
    pod("a", spec)
}

/// Waits for a write that contains `expected`, and checks all writes so far for the value.
async fn assert_published(node: &PodManagerFixture, expected: &str) {
    let check = |write: &W| {
        let text = format!("{write:?}");
        assert!(!text.contains("hidden"), "{text}");
        text.contains(expected).then_some(())
    };
    node.until(expected, check).await;
    while let Some((_, write)) = node.shared.outbox.take(&BTreeSet::new()) {
        check(&write);
    }
}

#[tokio::test(start_paused = true)]
async fn errors_do_not_quote_the_variables_from_secrets() {
    let from_key = json!({"name": "A", "valueFrom": {"secretKeyRef": {"name": "key", "key": "KEY"}}});
    let nested = json!([from_key, {"name": "B", "value": "/missing/$(A)"}]);
    let mount = json!({"name": "v", "mountPath": "/v", "subPathExpr": "$(KEY)"});
    let exec = json!({"exec": {"command": [format!("/missing/{VALUE}")]}});
    for (value, fields, expected) in [
        (&b"hidden\0hidden"[..], json!({}), "variable KEY contains a zero byte"),
        (b"hidden\xff\x01", json!({"command": ["/missing/$(KEY)"]}), "stat /missing/[redacted]: no such"),
        (VALUE.as_bytes(), json!({"envFrom": null, "env": nested, "command": ["$(B)"]}), "StartError"),
        (b"../hidden\n.", json!({"volumeMounts": [mount]}), "failed to prepare subPath"),
        (VALUE.as_bytes(), json!({"readinessProbe": exec}), "Readiness probe failed"),
        (VALUE.as_bytes(), json!({"lifecycle": {"postStart": exec}}), "PostStartHookError"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let mut pod = pod_with(&fields);
        pod["spec"]["restartPolicy"] = json!("Always");
        node.assign(true, &[("secrets", &secret("KEY", value)), ("pods", &pod)]).await;
        assert_published(&node, expected).await;
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_error_stays_redacted_after_a_restart_of_the_kubelet() {
    for (keeps_checkpoint, later_value) in [(true, "rotated"), (false, VALUE)] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let mut pod = pod_with(&json!({"command": ["/missing/$(KEY)"]}));
        node.assign(true, &[("secrets", &secret("KEY", VALUE.as_bytes())), ("pods", &pod)]).await;
        assert_published(&node, "StartError").await;

        pod["metadata"]["generation"] = json!(2);
        let objects = [("secrets", &secret("KEY", later_value.as_bytes())), ("pods", &pod)];
        node.assign(true, &objects).await;
        node.status("a", "the update", |status| status["observedGeneration"] == 2).await;
        let checkpoint = node.stop().await;

        let checkpoint = if keeps_checkpoint { checkpoint } else { KubeletCheckpoint::default() };
        let mut node = start(runtime, "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
        node.revision += 10;
        node.assign(true, &objects).await;
        assert_published(&node, "stat /missing/[redacted]: no such").await;
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn errors_do_not_quote_a_pull_secret() {
    for (entry, expected) in [
        (json!({"username": "jane", "password": "hidden"}), "wrong password [redacted]"),
        (json!("hidden"), "holds no valid Docker configuration"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let mut secret = secret(".dockercfg", json!({"example.com": entry}).to_string().as_bytes());
        secret["type"] = json!("kubernetes.io/dockercfg");
        let mut pod = pod_with(&json!({"image": "example.com/app:1", "envFrom": null}));
        pod["spec"]["imagePullSecrets"] = json!([{"name": "key"}]);
        node.assign(true, &[("secrets", &secret), ("pods", &pod)]).await;
        assert_published(&node, expected).await;
        node.stop().await;
    }
}
