//! Tests the pod manager and its workers from assignment to containers and status, on the hollow runtime and on Docker.

use std::sync::Arc;

use futures::StreamExt;
use rpc::pb::write::Write as W;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::components::Components;
use crate::config::Config;
use crate::host::LinuxHost;
use crate::runtime::docker::DockerRuntime;
use crate::runtime::hollow::HollowRuntime;
use crate::runtime::{
    ContainerRuntimeServices, ImageService, PodBridgeConfig, PodNetwork, RuntimeContainerState, RuntimeService,
    VolumeService,
};
use crate::store::checkpoint::KubeletCheckpoint;

mod admission;
mod containment;
mod dual_stack;
mod history;
mod images;
mod lifecycle;
mod power_cut;
mod predecessors;
mod pressure;
mod secrets;
mod shutdown;
mod storage;
mod stuck;
mod successors;
mod syncs;
mod test_pod;

struct PodManagerFixture {
    shared: Arc<PodWorkerContext>,
    parts: Components,
    assignments: mpsc::Sender<pb::Assignment>,
    revision: u64,
    stop: CancellationToken,
    running: tokio::task::JoinHandle<Option<()>>,

    _dir: Option<tempfile::TempDir>,
}

async fn start(
    runtime: Arc<impl RuntimeService + ImageService + PodNetwork + VolumeService>,
    cluster_id: &str,
    bridge: PodBridgeConfig,
    dir: &std::path::Path,
    checkpoint: KubeletCheckpoint,
    startup_delay: Duration,
) -> PodManagerFixture {
    let parts = components(runtime, cluster_id, dir, checkpoint);
    run_manager(parts, bridge, startup_delay).await
}

fn components(
    runtime: Arc<impl RuntimeService + ImageService + PodNetwork + VolumeService>,
    cluster_id: &str,
    dir: &std::path::Path,
    checkpoint: KubeletCheckpoint,
) -> Components {
    let config =
        Config { data_dir: dir.to_owned(), cluster_id: cluster_id.into(), node_uid: "n".into(), ..Config::default() };
    let allocatable =
        crate::spec::env::NodeResourceAmounts { cpu_millis: 2000, memory_bytes: 1 << 30, disk_bytes: 1 << 30 };
    let store = Arc::new(Store::new(checkpoint, "node-1", allocatable, 110));
    // The guard watches a different runtime, which simulates a guard that was killed.
    let guard = Arc::new(crate::fencing::guard::HollowGuard::start(hollow().0));
    let dependencies = crate::KubeletDependencies {
        services: ContainerRuntimeServices::new(runtime),
        uplink: Arc::new(crate::client::uplink::tests::NoMasters::default()),
        host: Arc::new(LinuxHost::default()),
        guard,
        options: crate::Options::default(),
    };
    Components::new(&config, &dependencies, store, vec![[192, 0, 2, 1].into()], Default::default())
}

async fn run_manager(parts: Components, bridge: PodBridgeConfig, startup_delay: Duration) -> PodManagerFixture {
    let shared = parts.workers.clone();
    shared.bridge.state.send_modify(|state| *state = Ok(bridge));
    let (assignments, assigned) = mpsc::channel(4);
    let stop = CancellationToken::new();
    let pods = PodManager::new(shared.clone(), Arc::default(), watch::Sender::default(), watch::Sender::new(Ok(())));
    let alive = adopt(&shared.store, &shared.runtime.list_containers(None).await.expect("a list"));
    let run = pods.run(assigned, watch::channel(Vec::new()).1, alive, startup_delay);
    let running = tokio::spawn(stop.clone().run_until_cancelled_owned(run));
    PodManagerFixture { shared, parts, assignments, revision: 10, stop, running, _dir: None }
}

fn assigned(resource: &str, revision: u64, object: &Value) -> pb::AssignedObject {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    pb::AssignedObject {
        name: Some(pb::ObjectName {
            resource: resource.to_owned(),
            namespace: text("/metadata/namespace"),
            name: text("/metadata/name"),
            uid: text("/metadata/uid"),
        }),
        revision,
        json: object.to_string().into(),
        node_fit: None,
        proof: String::new(),
    }
}

fn pod(uid: &str, spec: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": format!("pod-{uid}"), "namespace": "default", "uid": uid, "generation": 1 }, "spec": spec })
}

fn sample() -> Value {
    json!({ "terminationGracePeriodSeconds": 5, "containers": [{ "name": "web", "image": "hactl.local/sample:1" }] })
}

impl PodManagerFixture {
    async fn assign(&mut self, full: bool, objects: &[(&str, &Value)]) {
        self.revision += 1;
        let objects = objects.iter().map(|(resource, object)| assigned(resource, self.revision, object)).collect();
        let assignment = pb::Assignment { epoch: 1, revision: self.revision, full, objects, ..Default::default() };
        self.assignments.send(assignment).await.expect("the node runs");
    }

    /// Drains the outbox until a write matches the predicate.
    async fn until<T>(&self, what: &str, mut predicate: impl FnMut(&W) -> Option<T>) -> T {
        let mut seen = Vec::new();
        let search = async {
            loop {
                while let Some((_, write)) = self.shared.outbox.take(&BTreeSet::new()) {
                    if let Some(found) = predicate(&write) {
                        return found;
                    }
                    seen.push(format!("{write:?}"));
                }
                self.shared.outbox.changed().await;
            }
        };
        let found = tokio::time::timeout(Duration::from_secs(60), search).await;
        found.unwrap_or_else(|_| panic!("never saw {what}, only:\n{}", seen.join("\n")))
    }

    async fn status(&self, uid: &str, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        self.until(what, |write| match write {
            W::PodStatus(status) if status.uid == uid => {
                let status: Value = serde_json::from_slice(&status.status_json).expect("a status");
                predicate(&status).then_some(status)
            }
            _ => None,
        })
        .await
    }

    async fn ready(&self, uid: &str) -> Value {
        self.status(uid, "a ready pod", |status| condition(status, "Ready") == "True").await
    }

    async fn gone(&self, uid: &str) {
        self.until("the pod's end", |write| matches!(write, W::PodGone(gone) if gone.uid == uid).then_some(())).await;
    }

    async fn stop(self) -> KubeletCheckpoint {
        self.stop.cancel();
        self.running.await.expect("the node ends");
        self.shared.store.snapshot_checkpoint()
    }
}

fn condition(status: &Value, kind: &str) -> String {
    let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    conditions.iter().find(|c| c["type"] == kind).and_then(|c| c["status"].as_str()).unwrap_or_default().to_owned()
}

fn hollow() -> (Arc<HollowRuntime>, PodBridgeConfig) {
    let bridge = crate::runtime::network::bridge("c", "0000000a", "10.9.0.0/24".parse().expect("a network"));
    (Arc::new(HollowRuntime::new("c", "n")), bridge)
}

async fn hollow_node(
    dir: &tempfile::TempDir,
    checkpoint: KubeletCheckpoint,
    startup_delay: Duration,
) -> (Arc<HollowRuntime>, PodManagerFixture) {
    let (runtime, bridge) = hollow();
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    (runtime.clone(), start(runtime, "c", bridge, dir.path(), checkpoint, startup_delay).await)
}

#[tokio::test]
async fn pod_is_started_restarted_and_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut one = pod("a", sample());
    node.assign(true, &[("pods", &one)]).await;
    let status = node.ready("a").await;
    assert_eq!((&status["phase"], &status["podIP"]), (&json!("Running"), &json!("10.9.0.2")));
    let id = status["containerStatuses"][0]["containerID"]
        .as_str()
        .expect("an id")
        .trim_start_matches("hollow://")
        .to_owned();

    runtime.exit_container(&id, 3);
    let status = node
        .status("a", "a restart", |s| s["containerStatuses"][0]["restartCount"] == 1 && condition(s, "Ready") == "True")
        .await;
    assert_eq!(status["containerStatuses"][0]["lastState"]["terminated"]["exitCode"], 3);

    // Neither absence from an incremental assignment nor an older full assignment stops the pod.
    node.assign(false, &[]).await;
    let older = pb::Assignment { epoch: 1, revision: 3, full: true, ..Default::default() };
    node.assignments.send(older).await.expect("sent");
    one["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    one["metadata"]["deletionGracePeriodSeconds"] = json!(5);
    assert_eq!(runtime.list_containers(None).await.expect("a list").len(), 3);
    node.assign(false, &[("pods", &one)]).await;
    node.gone("a").await;
    assert_eq!(runtime.list_containers(None).await.expect("a list").len(), 0);

    // Masters restored from a snapshot do not know that the pod was deleted.
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;

    // They have also accepted the status that the pod had at the end of that deletion.
    let mut ended = pod("a", sample());
    ended["status"] = json!({"phase": "Succeeded"});
    node.assign(false, &[("pods", &ended)]).await;
    node.status("a", "a stopped container", |s| s["containerStatuses"][0]["state"]["terminated"].is_object()).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn at_most_once_pod_runs_only_under_a_lease_even_without_the_guard() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut one = pod("a", sample());
    one["metadata"]["annotations"] = json!({"hactl.io/grant-seconds": "5"});
    node.assign(true, &[("pods", &one)]).await;
    let waits = |status: &Value| status["containerStatuses"][0]["state"]["waiting"]["reason"] == "WaitingForGrant";
    node.status("a", "a pod that waits", waits).await;
    let leases = &node.shared.leases;
    let granted = [pb::PodGrant { uid: "a".into(), seconds: 5 }];
    let asked = leases.now();
    tokio::time::advance(Duration::from_secs(6)).await;
    leases.renew(asked, &granted, Duration::ZERO).await.expect("held");
    assert_eq!(leases.until_termination("a"), None, "a lease counts from the time of the request");
    assert_eq!(runtime.list_containers(None).await.expect("a list"), []);
    leases.renew(leases.now(), &granted, Duration::ZERO).await.expect("held");
    node.ready("a").await;
    while !runtime.all_running().is_empty() {
        assert!(leases.now() < asked + Duration::from_secs(12), "the pod outlives its lease");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(leases.until_expiry("a"), None, "the kubelet must leave the pod its termination grace");
    node.status("a", "a pod that waits again", waits).await;
    leases.renew(leases.now(), &granted, Duration::ZERO).await.expect("held");
    node.ready("a").await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_extended_for_a_restart_shortened_afterwards_and_released_with_its_annotation() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut fenced = pod("a", sample());
    fenced["metadata"]["annotations"] = json!({"hactl.io/grant-seconds": "5"});
    node.assign(true, &[("pods", &fenced)]).await;
    node.status("a", "a pod that waits for its lease", |_| true).await;
    let shared = node.shared.clone();
    let leases = &shared.leases;
    let granted = [pb::PodGrant { uid: "a".into(), seconds: 5 }];
    leases.renew(leases.now(), &granted, Duration::from_secs(120)).await.expect("held");
    node.ready("a").await;
    let running = runtime.all_running();
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert!(leases.any_extended());
    leases.renew(leases.now(), &granted, Duration::ZERO).await.expect("held");
    assert_eq!((leases.any_extended(), leases.until_expiry("a")), (false, Some(Duration::from_secs(5))));
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((leases.any_needed(), runtime.all_running()), (false, running));
}

#[tokio::test]
async fn pod_absent_from_a_full_assignment_is_stopped() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    node.assign(true, &[("pods", &pod("a", sample())), ("pods", &pod("b", sample()))]).await;
    node.ready("a").await;
    let mut events = runtime.get_container_events().await.expect("events");
    node.assign(true, &[("pods", &pod("b", sample()))]).await;
    while runtime.list_containers(Some("a")).await.expect("a list").iter().any(|_| true) {
        events.next().await.expect("an event");
    }
    while node.shared.store.pod_checkpoint("a").address.is_some() {
        tokio::task::yield_now().await;
    }
    assert_eq!(node.stop().await.objects.len(), 1);
}

#[tokio::test]
async fn a_restarted_kubelet_adopts_and_a_rebooted_one_starts_from_disk() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let never = json!({ "restartPolicy": "Never", "containers": [{ "name": "web", "image": "hactl.local/sample:1" }] });
    // Start the pods in turn, because waiting for one pod discards the statuses of the other.
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;
    node.assign(false, &[("pods", &pod("b", never))]).await;
    let running = node.status("b", "b running", |s| s["phase"] == "Running").await;
    let id = running["containerStatuses"][0]["containerID"]
        .as_str()
        .expect("an id")
        .trim_start_matches("hollow://")
        .to_owned();
    runtime.exit_container(&id, 0);
    node.status("b", "b's success", |s| s["phase"] == "Succeeded").await;
    let ids = |containers: Vec<RuntimeContainer>| {
        containers.into_iter().map(|c| (c.id, c.state == RuntimeContainerState::Running)).collect::<BTreeSet<_>>()
    };
    let before = ids(runtime.list_containers(Some("a")).await.expect("a list"));
    let checkpoint = node.stop().await;

    let (_, bridge) = hollow();
    let node = start(runtime.clone(), "c", bridge.clone(), dir.path(), checkpoint, Duration::from_secs(3600)).await;
    let again = node.ready("a").await;
    assert_eq!(again["podIP"], "10.9.0.2");
    assert_eq!(ids(runtime.list_containers(Some("a")).await.expect("a list")), before);
    let checkpoint = node.stop().await;

    // Simulate a reboot: the runtime is empty, no master is reachable, and only the checkpoint remains.
    let (runtime, node) = {
        let (runtime, bridge) = hollow();
        runtime.ensure_bridge(&bridge).await.expect("a bridge");
        (runtime.clone(), start(runtime, "c", bridge, dir.path(), checkpoint, Duration::from_millis(50)).await)
    };
    let status = node.ready("a").await;
    assert_eq!(status["podIP"], "10.9.0.2");
    assert!(runtime.list_containers(Some("b")).await.expect("a list").is_empty(), "a finished pod never starts again");
    node.stop().await;
}

#[tokio::test]
async fn missing_config_map_is_reported_and_used_once_it_exists() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let spec = json!({ "containers": [{ "name": "web", "image": "hactl.local/sample:1",
        "env": [{ "name": "A", "valueFrom": { "configMapKeyRef": { "name": "settings", "key": "a" } } }] }] });
    let absent = json!({ "containers": [{ "name": "web", "image": "registry.invalid/none:1" }] });
    node.assign(true, &[("pods", &pod("a", spec)), ("pods", &pod("b", absent))]).await;
    let waiting =
        |reason: &'static str| move |s: &Value| s["containerStatuses"][0]["state"]["waiting"]["reason"] == reason;
    let status = node.status("a", "the missing ConfigMap", waiting("CreateContainerConfigError")).await;
    assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["message"], "configmap \"settings\" not found");
    let settings =
        json!({ "metadata": { "name": "settings", "namespace": "default", "uid": "s" }, "data": { "a": "1" } });
    node.assign(false, &[("configmaps", &settings)]).await;
    node.ready("a").await;
    node.stop().await;
}

#[tokio::test]
async fn a_missing_image_backs_off() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let absent = json!({ "containers": [{ "name": "web", "image": "registry.invalid/none:1" }] });
    node.assign(true, &[("pods", &pod("b", absent))]).await;
    let waiting =
        |reason: &'static str| move |s: &Value| s["containerStatuses"][0]["state"]["waiting"]["reason"] == reason;
    node.status("b", "the failed pull", waiting("ErrImagePull")).await;
    let mut has_event = false;
    node.until("the back-off", |write| {
        let text = format!("{write:?}");
        has_event |= matches!(write, W::Event(_)) && text.contains("Back-off pulling image");
        (matches!(write, W::PodStatus(_)) && text.contains("ImagePullBackOff")).then_some(())
    })
    .await;
    assert!(has_event, "the Event precedes the status");
    node.stop().await;
}

/// Runs a real pod with two containers, volumes and probes. Sends requests over the bridge, kills a container and
/// deletes the pod.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn pod_lifecycle_works_on_docker() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let hash = crate::runtime::short_hash(&cluster, "n");
    let runtime = Arc::new(DockerRuntime::new("", &cluster, "n"));
    let bridge = crate::runtime::network::bridge(&cluster, &hash, crate::runtime::contract::subnet(&hash));
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let dir = tempfile::tempdir().expect("a directory");
    let mut node =
        start(runtime.clone(), &cluster, bridge.clone(), dir.path(), KubeletCheckpoint::default(), Duration::ZERO)
            .await;
    let mut both = pod(
        "d0c",
        json!({
            "terminationGracePeriodSeconds": 10,
            "containers": [
                { "name": "web", "image": "hactl.local/sample:1",
                  "readinessProbe": { "httpGet": { "path": "/healthz", "port": 8080 }, "periodSeconds": 1 },
                  "livenessProbe": { "tcpSocket": { "port": 8080 }, "periodSeconds": 1, "failureThreshold": 30 },
                  "volumeMounts": [{ "name": "conf", "mountPath": "/conf" }, { "name": "keys", "mountPath": "/keys" },
                                   { "name": "data", "mountPath": "/data" }] },
                { "name": "side", "image": "hactl.local/sample:2", "env": [{ "name": "PORT", "value": "9090" }],
                  "securityContext": { "runAsUser": 2000, "runAsGroup": 2001 },
                  "resources": { "limits": { "cpu": "100m", "memory": "32Mi" } } },
            ],
            "volumes": [{ "name": "conf", "configMap": { "name": "settings" } }, { "name": "keys", "secret": { "secretName": "keys" } },
                        { "name": "data", "emptyDir": {} }],
        }),
    );
    let settings =
        json!({ "metadata": { "name": "settings", "namespace": "default", "uid": "s" }, "data": { "a": "1" } });
    let keys =
        json!({ "metadata": { "name": "keys", "namespace": "default", "uid": "k" }, "data": { "key": "czNjcmV0" } });
    node.assign(true, &[("pods", &both), ("configmaps", &settings), ("secrets", &keys)]).await;
    let status = node.ready("d0c").await;
    let ip = status["podIP"].as_str().expect("an address").to_owned();
    assert_eq!(status["qosClass"], "Burstable");
    // Statuses are sorted by name.
    let user = &status["containerStatuses"][0]["user"]["linux"];
    assert_eq!((&user["uid"], &user["gid"]), (&json!(2000), &json!(2001)));
    assert_eq!(page(&ip, 8080).await, "hactl sample, version 1, pod pod-d0c\n");
    assert_eq!(page(&ip, 9090).await, "hactl sample, version 2, pod pod-d0c\n");

    // The Secret is stored only in memory.
    let volumes = dir.path().join("kubelet/pods/d0c/volumes");
    assert_eq!(std::fs::read_to_string(volumes.join("keys/key")).expect("the secret"), "s3cret");
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
    assert!(mounts.lines().any(|line| line.starts_with("tmpfs") && line.contains("d0c/volumes/keys")), "{mounts}");

    // A killed app container is restarted in place; the other one and the address stay.
    let all = runtime.list_containers(None).await.expect("a list");
    let web = all.iter().find(|c| c.label(label::CONTAINER) == "web").expect("web");
    let side = all.iter().find(|c| c.label(label::CONTAINER) == "side").expect("side");
    runtime.signal_container(&web.id, "SIGKILL").await.expect("killed");
    let restarted = |s: &Value| s["containerStatuses"][1]["restartCount"] == 1 && condition(s, "Ready") == "True";
    let status = node.status("d0c", "the restart", restarted).await;
    assert_eq!(status["podIP"], ip.as_str());
    assert_eq!(status["containerStatuses"][0]["containerID"], format!("docker://{}", side.id));

    // Another kubelet takes over without touching anything.
    let ids = |all: Vec<RuntimeContainer>| all.into_iter().map(|c| (c.id, c.started)).collect::<BTreeSet<_>>();
    let before = ids(runtime.list_containers(None).await.expect("a list"));
    let checkpoint = node.stop().await;
    let mut node = start(runtime.clone(), &cluster, bridge, dir.path(), checkpoint, Duration::ZERO).await;
    node.revision = 100;
    both["metadata"]["labels"] = json!({ "seen": "again" });
    node.assign(true, &[("pods", &both), ("configmaps", &settings), ("secrets", &keys)]).await;
    node.ready("d0c").await;
    assert_eq!(ids(runtime.list_containers(None).await.expect("a list")), before);

    let log = runtime
        .list_containers(Some("d0c"))
        .await
        .expect("a list")
        .into_iter()
        .find(|c| c.label(label::CONTAINER) == "side")
        .expect("side");
    let query = crate::runtime::ContainerLogQuery { tail: Some(1), ..Default::default() };
    let parts: Vec<_> = runtime.container_logs(&log.id, &query).await.expect("logs").collect().await;
    let text: Vec<u8> = parts.into_iter().flat_map(|part| part.expect("a part").to_vec()).collect();
    assert!(String::from_utf8_lossy(&text).contains("GET / 200"), "{text:?}");

    both["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    both["metadata"]["deletionGracePeriodSeconds"] = json!(10);
    let asked = std::time::Instant::now();
    node.assign(false, &[("pods", &both)]).await;
    node.gone("d0c").await;
    tracing::info!(took = ?asked.elapsed(), "deleted");
    assert!(runtime.list_containers(None).await.expect("a list").is_empty());
    assert!(!dir.path().join("kubelet/pods/d0c").exists());
    node.stop().await;
    crate::teardown("", &cluster, "n", dir.path()).await.expect("nothing stays");
}

async fn page(ip: &str, port: u16) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = loop {
        // The side container has no probe: it may still be starting.
        match tokio::net::TcpStream::connect((ip, port)).await {
            Ok(stream) => break stream,
            Err(_) => tokio::task::yield_now().await,
        }
    };
    stream.write_all(b"GET / HTTP/1.1\r\nHost: pod\r\n\r\n").await.expect("asked");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("an answer");
    text.split("\r\n\r\n").nth(1).unwrap_or_default().to_owned()
}

#[tokio::test]
async fn checkpointed_pods_do_not_start_before_the_startup_delay() {
    let dir = tempfile::tempdir().expect("a directory");
    let object = pod("a", sample());
    let mut objects = ObjectsByKey::new();
    let assignment = pb::Assignment { full: true, objects: vec![assigned("pods", 1, &object)], ..Default::default() };
    merge_assignment(&mut objects, assignment);
    let checkpoint = KubeletCheckpoint { objects: objects.into_values().collect(), ..KubeletCheckpoint::default() };
    let (runtime, mut node) = hollow_node(&dir, checkpoint, Duration::from_secs(3600)).await;
    // An assignment without the checkpointed pod arrives before the delay ends.
    node.assign(true, &[("pods", &pod("b", sample()))]).await;
    node.ready("b").await;
    let all = runtime.list_containers(None).await.expect("a list");
    assert!(all.iter().all(|c| c.label(label::POD_UID) == "b" && c.state == RuntimeContainerState::Running));
    node.stop().await;
}

#[tokio::test]
async fn hanging_runtime_does_not_block_assignments() {
    let dir = tempfile::tempdir().expect("dir");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), CHECKPOINT_START_DELAY).await;
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;
    runtime.hang(true);
    let taken = async {
        // Send more full assignments than any queue holds. Each one triggers a search for orphaned pods.
        for _ in 0..50 {
            node.assign(true, &[("pods", &pod("a", sample())), ("pods", &pod("b", sample()))]).await;
        }
        while node.shared.store.position() != (1, node.revision) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), taken).await.expect("assignments are taken over");
    runtime.hang(false);
    node.ready("b").await;
    node.stop().await;
}

#[tokio::test]
async fn address_used_by_another_container_is_skipped() {
    let dir = tempfile::tempdir().expect("dir");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), CHECKPOINT_START_DELAY).await;

    let stranger = crate::runtime::PodSandboxConfig {
        name: "stranger".to_owned(),
        // The assignment below is not a full one, so this container is not removed as an orphan.
        labels: BTreeMap::from([(label::POD_UID.to_owned(), "s".to_owned())]),
        network: Some(crate::runtime::SandboxNetwork {
            bridge: hollow().1.name,
            address: std::net::Ipv4Addr::new(10, 9, 0, 2),
        }),
        ..Default::default()
    };
    runtime.run_pod_sandbox(&stranger, None).await.expect("started");
    node.assign(false, &[("pods", &pod("a", sample()))]).await;
    let status = node.ready("a").await;
    assert_eq!(status["podIP"], "10.9.0.3");
    node.stop().await;
}

#[tokio::test]
async fn manually_removed_container_is_recreated_as_a_restart() {
    let dir = tempfile::tempdir().expect("dir");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), CHECKPOINT_START_DELAY).await;
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    node.ready("a").await;
    for container in runtime.list_containers(None).await.expect("a list") {
        runtime.remove_container(&container.id).await.expect("removed");
    }
    let restarted =
        |status: &Value| status["containerStatuses"][0]["restartCount"] == 1 && condition(status, "Ready") == "True";
    let status = node.status("a", "a restart", restarted).await;
    assert_eq!(status["phase"], "Running");
    let checkpoint = node.stop().await;
    assert_eq!(checkpoint.pods["a"].attempts["web"], 1, "a restarted kubelet goes on counting");
}

#[tokio::test]
async fn manually_removed_bridge_is_requested_again() {
    let dir = tempfile::tempdir().expect("dir");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), CHECKPOINT_START_DELAY).await;
    runtime.remove_networks().await.expect("removed");
    node.assign(true, &[("pods", &pod("a", sample()))]).await;
    let asked = tokio::time::timeout(Duration::from_secs(60), node.shared.bridge.missing.notified()).await;
    asked.expect("the bridge is missed");
    runtime.ensure_bridge(&hollow().1).await.expect("made again");
    node.ready("a").await;
    node.stop().await;
}

#[tokio::test]
async fn terminal_status_frees_resources_before_containers_are_removed() {
    let dir = tempfile::tempdir().expect("dir");
    let (_, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut whole = sample();
    whole["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
    node.assign(true, &[("pods", &pod("a", whole))]).await;
    node.ready("a").await;
    let mut record = node.shared.store.pod_checkpoint("a");
    let asked = record.allocation.clone().expect("it was admitted");
    assert_eq!(node.shared.store.allocate("b", &asked).map_err(|lack| lack.resource), Err("cpu"));
    record.status.get_or_insert_default().phase = Some("Succeeded".to_owned());
    node.shared.store.set_pod_checkpoint("a", record);
    assert_eq!(node.shared.store.allocate("b", &asked), Ok(()));
    node.stop().await;
}
