//! Tests container lifecycles in whole pods: init containers, hooks, sidecars and kubelet restarts.

use super::*;

/// Returns the ID of the container at this index of a status list.
fn id(status: &Value, list: &str, index: usize) -> String {
    let id = status[list][index]["containerID"].as_str().expect("an id");
    id.trim_start_matches("hollow://").to_owned()
}

fn container(name: &str, more: Value) -> Value {
    let mut container = json!({ "name": name, "image": "hactl.local/sample:1" });
    for (field, value) in more.as_object().into_iter().flatten() {
        container[field] = value.clone();
    }
    container
}

#[tokio::test]
async fn init_containers_continue_after_a_kubelet_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let spec = json!({
        "terminationGracePeriodSeconds": 5,
        "initContainers": [
            container("first", json!({})),
            container("side", json!({ "restartPolicy": "Always" })),
            container("second", json!({ "command": ["cat"] })),
        ],
        "containers": [container("web", json!({ "lifecycle": { "postStart": { "exec": { "command": ["true"] } } } }))],
    });
    let mut one = pod("a", spec);
    node.assign(true, &[("pods", &one)]).await;
    let second_runs = |status: &Value| status["initContainerStatuses"][2]["state"]["running"].is_object();
    let status = node.status("a", "the second init container", second_runs).await;
    assert_eq!((&status["phase"], condition(&status, "Initialized").as_str()), (&json!("Pending"), "False"));
    let first = &status["initContainerStatuses"][0];
    assert_eq!((&first["ready"], &first["state"]["terminated"]["exitCode"]), (&json!(true), &json!(0)));
    let second = id(&status, "initContainerStatuses", 2);
    let side = id(&status, "initContainerStatuses", 1);

    let checkpoint = node.stop().await;
    let (_, bridge) = hollow();
    node = start(runtime.clone(), "c", bridge.clone(), dir.path(), checkpoint, Duration::ZERO).await;
    node.revision = 100;
    runtime.exit_container(&second, 0);
    let status = node.ready("a").await;
    let restarts = |list: &str| status[list].as_array().expect("statuses").iter().map(|one| &one["restartCount"]);
    assert!(
        restarts("initContainerStatuses").chain(restarts("containerStatuses")).all(|count| *count == 0),
        "{status}"
    );
    assert_eq!(id(&status, "initContainerStatuses", 1), side, "the sidecar ran on");

    // The sidecar is restarted after an exit, and is stopped last.
    runtime.exit_container(&side, 1);
    let back = |status: &Value| {
        status["initContainerStatuses"][1]["restartCount"] == 1 && condition(status, "Ready") == "True"
    };
    let status = node.status("a", "the sidecar again", back).await;
    let web = id(&status, "containerStatuses", 0);
    let side = id(&status, "initContainerStatuses", 1);
    one["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    one["metadata"]["deletionGracePeriodSeconds"] = json!(5);
    let mut events = runtime.get_container_events().await.expect("events");
    let mut ends = Vec::new();
    node.assign(false, &[("pods", &one)]).await;
    while ends.len() < 2 {
        let all = runtime.list_containers(None).await.expect("a list");
        for id in [&web, &side] {
            let ended =
                all.iter().all(|container| container.id != *id || container.state == RuntimeContainerState::Exited);
            if ended && !ends.contains(id) {
                ends.push(id.clone());
            }
        }
        if ends.len() < 2 {
            events.next().await.expect("an event");
        }
    }
    assert_eq!(ends, [web, side]);
    node.gone("a").await;
    node.stop().await;
}

#[tokio::test]
async fn failed_post_start_hook_stops_its_container() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let fails = json!({ "exec": { "command": ["false"] } });
    let spec = json!({ "restartPolicy": "Never",
        "containers": [container("web", json!({ "lifecycle": { "postStart": fails, "preStop": fails } }))] });
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    let mut reported = BTreeMap::new();
    let mut ended = false;
    let all = |write: &W| {
        match write {
            W::Event(event) => {
                let event: Value = serde_json::from_slice(event).expect("an event");
                let text = |field: &str| event[field].as_str().unwrap_or_default().to_owned();
                reported.insert(text("reason"), text("message"));
            }
            W::PodStatus(status) => {
                let status: Value = serde_json::from_slice(&status.status_json).expect("a status");
                ended |= status["phase"] == "Succeeded";
            }
            _ => {}
        }
        let hooks = ["FailedPostStartHook", "Killing", "FailedPreStopHook"].map(|reason| reported.get(reason).cloned());
        hooks.into_iter().collect::<Option<Vec<String>>>().filter(|_| ended)
    };
    let reported = node.until("its hooks and its end", all).await;
    assert_eq!(reported, ["PostStartHook failed", "FailedPostStartHook", "PreStopHook failed"]);
    node.stop().await;
}

#[tokio::test]
async fn pod_fails_after_its_active_deadline() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let spec = json!({ "activeDeadlineSeconds": 1, "containers": [container("web", json!({}))] });
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    let status = node.status("a", "its failure", |status| status["phase"] == "Failed").await;
    assert_eq!(status["reason"], "DeadlineExceeded");
    assert_eq!(condition(&status, "Ready"), "False");
    let mut events = runtime.get_container_events().await.expect("events");
    while runtime
        .list_containers(None)
        .await
        .expect("a list")
        .iter()
        .any(|container| container.state == RuntimeContainerState::Running)
    {
        events.next().await.expect("an event");
    }
    let checkpoint = node.stop().await;
    // The pod stays failed after a kubelet restart.
    let (_, bridge) = hollow();
    let node = start(runtime, "c", bridge, dir.path(), checkpoint, Duration::ZERO).await;
    let status = node.status("a", "the same", |status| status["phase"] == "Failed").await;
    assert_eq!(status["reason"], "DeadlineExceeded");
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_image_takes_effect_after_a_pause_for_the_clients_next_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut one = pod("a", sample());
    node.assign(true, &[("pods", &one)]).await;
    node.ready("a").await;
    let running = runtime.all_running();
    one["spec"]["containers"][0]["image"] = json!("hactl.local/sample:2");
    node.assign(false, &[("pods", &one)]).await;
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert_eq!(runtime.all_running(), running);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_ne!(runtime.all_running(), running);
    node.stop().await;
}

#[tokio::test]
async fn readiness_is_reported_while_the_runtime_hangs() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let socket = json!({"host": "127.0.0.1", "port": listener.local_addr().expect("an address").port()});
    let mut spec = sample();
    spec["containers"][0]["readinessProbe"] = json!({"tcpSocket": socket, "periodSeconds": 1, "failureThreshold": 2});
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    node.ready("a").await;

    runtime.hang(true);
    drop(listener);
    node.status("a", "an unready pod", |status| condition(status, "Ready") == "False").await;
    assert_eq!(runtime.all_running().len(), 2);
}

#[tokio::test]
async fn a_new_container_is_ready_before_the_second_period_of_its_probe() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let target = json!({"host": "127.0.0.1", "port": socket.local_addr().expect("an address").port()});
    let mut spec = sample();
    spec["containers"][0]["readinessProbe"] = json!({"tcpSocket": target, "periodSeconds": 3600});
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    node.until("a failed probe", |write| has_reason(write, "Unhealthy").then_some(())).await;

    let _listener = socket.listen(8).expect("a listener");
    node.ready("a").await;
}

#[tokio::test]
async fn a_startup_probe_runs_only_once_per_period() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let target = json!({"host": "127.0.0.1", "port": socket.local_addr().expect("an address").port()});
    let mut spec = sample();
    spec["containers"][0]["startupProbe"] = json!({"tcpSocket": target, "periodSeconds": 3});
    let started = tokio::time::Instant::now();
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    node.until("a failed probe", |write| has_reason(write, "Unhealthy").then_some(())).await;

    let _listener = socket.listen(8).expect("a listener");
    node.ready("a").await;
    assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());
}

/// Returns whether a write is an Event with this reason.
fn has_reason(write: &W, reason: &str) -> bool {
    let W::Event(event) = write else { return false };
    let event: Value = serde_json::from_slice(event).expect("an event");
    event["reason"] == reason
}

#[tokio::test(start_paused = true)]
async fn the_first_pods_of_a_burst_do_not_wait_for_the_sandboxes_of_the_others() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    runtime.delay_sandboxes(Duration::from_secs(3));
    let pods = Vec::from_iter((0..30).map(|number| pod(&format!("p{number}"), sample())));
    node.assign(true, &Vec::from_iter(pods.iter().map(|one| ("pods", one)))).await;

    node.until("a started container", |write| has_reason(write, "Started").then_some(())).await;
    let sandboxes = runtime.all_running().iter().filter(|one| one.is_sandbox()).count();
    assert!(sandboxes < 15, "{sandboxes} sandboxes came first");
}

#[tokio::test(start_paused = true)]
async fn the_image_is_pulled_once_while_the_sandbox_starts() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    runtime.delay_sandboxes(Duration::from_secs(10));
    runtime.publish("app:1");
    let one = pod("a", json!({"containers": [{"name": "web", "image": "app:1", "imagePullPolicy": "Always"}]}));
    node.assign(true, &[("pods", &one)]).await;

    node.until("a pulled image", |write| has_reason(write, "Pulled").then_some(())).await;
    assert!(runtime.all_running().is_empty());
    // The masters send the pod again with its first status.
    node.assign(false, &[("pods", &one)]).await;
    node.ready("a").await;
    assert_eq!(runtime.pull_count("app:1"), 1);
}
