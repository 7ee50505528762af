//! Contract tests that every container runtime must pass, run against the hollow runtime and Docker.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};

use super::docker::DockerRuntime;
use super::hollow::HollowRuntime;
use super::*;
use crate::image::builtin;

/// Derives a subnet from `of`, so that parallel tests do not share one. It lies in the range reserved for benchmarks.
pub fn subnet(of: &str) -> ipnet::Ipv4Net {
    let digest = ring::digest::digest(&ring::digest::SHA256, of.as_bytes());
    let (a, b) = (digest.as_ref()[0], digest.as_ref()[1]);
    format!("198.{}.{a}.{}/28", 18 + (b & 1), b & 0xf0).parse().expect("a network")
}

fn labels(pod: &str, container: &str) -> BTreeMap<String, String> {
    [(label::POD_UID, pod), (label::CONTAINER, container), (label::ATTEMPT, "0")]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

async fn until(runtime: &dyn ContainerRuntime, id: &str, state: RuntimeContainerState) -> RuntimeContainer {
    let mut events = runtime.events().await.expect("events");
    loop {
        let all = runtime.list(None).await.expect("a list");
        if let Some(found) = all.into_iter().find(|c| c.id == id && c.state == state) {
            return found;
        }
        let next = tokio::time::timeout(Duration::from_secs(20), events.next()).await;
        assert!(next.is_ok_and(|event| event.is_some()), "{id} never became {state:?}");
    }
}

async fn contract(runtime: &dyn ContainerRuntime, hash: &str) {
    assert_eq!(runtime.list(None).await.expect("a list"), []);
    let sample = "hactl.local/sample:1";
    for image in [builtin::sandbox(), sample.to_owned()] {
        builtin::load(runtime, &image).await.expect("loaded");
        builtin::load(runtime, &image).await.expect("loaded again");
        let found = runtime.image(&image).await.expect("an answer").expect("it is there");
        assert!(runtime.images().await.expect("all").iter().any(|one| one.id == found.id && one.tags.contains(&image)));
    }
    assert_eq!(runtime.image("hactl.local/none:1").await.expect("an answer"), None);
    assert!(runtime.pull("hactl.invalid/none:1", None, &mut |_, _| {}).await.is_err());

    let bridge = crate::network::bridge(hash, hash, subnet(hash));
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    runtime.ensure_bridge(&bridge).await.expect("the same bridge");
    let address = Ipv4Addr::from(u32::from(bridge.subnet.network()) + 5);
    let sandbox = ContainerConfig {
        name: format!("{hash}_sandbox"),
        image: builtin::sandbox(),
        labels: labels("pod-a", label::SANDBOX),
        hostname: "pod-a".to_owned(),
        network: ContainerNetworkMode::Bridge { name: bridge.name.clone(), address },
        ..ContainerConfig::default()
    };
    let id = runtime.create(&sandbox).await.expect("created");
    assert!(matches!(runtime.create(&sandbox).await, Err(Error::Conflict(_))), "a name is taken once");
    let app = ContainerConfig {
        name: format!("{hash}_app"),
        image: sample.to_owned(),
        labels: labels("pod-a", "app"),
        network: ContainerNetworkMode::Container(id.clone()),
        resources: CgroupResources { memory: Some(64 << 20), cpu_shares: Some(100), cpu_quota: None },
        ..ContainerConfig::default()
    };
    let app_id = runtime.create(&app).await.expect("created");
    assert!(runtime.start(&app_id).await.is_err(), "no network before the sandbox runs");
    let files =
        runtime.archive_path(&app_id, "/sample").await.expect("files").try_collect::<Vec<_>>().await.expect("a tar");
    let mut files = tar::Archive::new(std::io::Cursor::new(files.concat()));
    let file = files.entries().expect("entries").next().expect("one").expect("a file");
    assert_eq!(file.path().expect("a path").as_os_str(), "sample");
    assert!(matches!(runtime.archive_path("none", "/sample").await, Err(Error::NotFound(_))));
    runtime.remove(&app_id).await.expect("removed");
    let events = runtime.events().await.expect("events");
    runtime.start(&id).await.expect("started");
    runtime.start(&id).await.expect("started once more");
    // Events from just before the subscription may be replayed.
    let reported = events.filter(|event| futures::future::ready(event.action == "start"));
    let event = tokio::time::timeout(Duration::from_secs(10), Box::pin(reported).next()).await;
    assert_eq!(event.expect("an event in time").expect("an event").pod_uid, "pod-a");
    let app_id = runtime.create(&app).await.expect("created anew");
    runtime.start(&app_id).await.expect("started");
    let seen = until(runtime, &app_id, RuntimeContainerState::Running).await;
    assert_eq!((seen.label(label::CONTAINER), seen.attempt()), ("app", 0));
    assert!(seen.started.is_some() && seen.finished.is_none());
    let used = runtime.usage(&[id.clone(), app_id.clone()]).await.expect("counted");
    assert!(used.len() == 2 && used.values().all(|used| used.memory_bytes > 0 && used.processes > 0), "{used:?}");
    let more = CgroupResources { memory: Some(128 << 20), cpu_shares: Some(200), cpu_quota: Some(50_000) };
    runtime.update(&app_id, more).await.expect("resized");
    assert_eq!(until(runtime, &app_id, RuntimeContainerState::Running).await.started, seen.started, "in place");
    assert!(matches!(runtime.update("none", more).await, Err(Error::NotFound(_))));
    assert!(matches!(runtime.volume_path("hactl-no-such-volume").await, Err(Error::NotFound(_))));

    assert!(runtime.layer_size(&app_id).await.expect("counted").is_some());
    assert!(runtime.storage(&app_id).await.expect("located").volumes.is_empty());

    let second =
        ContainerConfig { name: format!("{hash}_second"), labels: labels("pod-b", label::SANDBOX), ..sandbox.clone() };
    let second_id = runtime.create(&second).await.expect("created");
    let refused = runtime.start(&second_id).await.expect_err("an address is used once");
    assert!(refused.to_string().contains("Address already in use"), "{refused}");
    assert!(!runtime.free_address(&bridge.name, address).await.expect("an answer"), "its holder runs");
    runtime.remove(&second_id).await.expect("removed");

    let missing =
        ContainerConfig { image: "hactl.local/none:1".to_owned(), name: format!("{hash}_missing"), ..app.clone() };
    assert!(matches!(runtime.create(&missing).await, Err(Error::NotFound(_))));
    runtime.remove_image("hactl.local/none:1").await.expect("nothing to remove");
    assert_eq!(runtime.list(Some("pod-a")).await.expect("a list").len(), 2);
    assert_eq!(runtime.list(Some("pod-b")).await.expect("a list").len(), 0);

    runtime.signal(&app_id, "SIGTERM").await.expect("signalled");
    let ended = until(runtime, &app_id, RuntimeContainerState::Exited).await;
    assert_eq!(ended.exit_code, 0);
    assert!(runtime.layer_size(&app_id).await.expect("counted").is_some(), "what it wrote is still there");
    assert_eq!(runtime.usage(std::slice::from_ref(&app_id)).await.expect("counted").len(), 0, "it has ended");
    runtime.signal(&app_id, "SIGTERM").await.expect("nothing to signal");
    runtime.signal(&id, "SIGKILL").await.expect("killed");
    assert_eq!(until(runtime, &id, RuntimeContainerState::Exited).await.exit_code, 137);
    for id in [&app_id, &id, &app_id] {
        runtime.remove(id).await.expect("removed");
    }
    runtime.signal(&id, "SIGKILL").await.expect("nothing to kill");
    assert_eq!(runtime.list(None).await.expect("a list"), []);
    runtime.remove_networks().await.expect("removed");
    let lost = match runtime.create(&sandbox).await {
        Ok(id) => {
            let started = runtime.start(&id).await.expect_err("there is no network");
            runtime.remove(&id).await.expect("removed");
            started
        }
        Err(error) => error,
    };
    assert!(matches!(&lost, Error::NotFound(message) if message.contains("network")), "{lost:?}");
}

#[tokio::test]
async fn hollow_runtime_meets_the_contract() {
    contract(&HollowRuntime::new("c", "n"), "00000001").await;
}

#[tokio::test]
async fn docker_runtime_meets_the_contract() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let docker = DockerRuntime::new("", &cluster, "contract");
    contract(&docker, &crate::spec::podspec::short_hash(&cluster, "contract")).await;
    let logs = docker.logs("hactl-no-such-container", &ContainerLogQuery::default()).await;
    let first = logs.expect("a stream").next().await;
    assert!(matches!(first, Some(Err(Error::NotFound(_)))), "{first:?}");
}

#[tokio::test]
async fn unavailable_docker_error_names_the_socket_and_the_fix() {
    let docker = DockerRuntime::new("unix:///nonexistent/docker.sock", "c", "n");
    let Err(Error::Unavailable(text)) = docker.list(None).await else { panic!("an engine where none is") };
    assert!(text.contains("/nonexistent/docker.sock") && text.contains("systemctl start docker"), "{text}");
}

#[tokio::test]
async fn overlapping_pod_network_is_rejected_with_advice() {
    let clusters = [uuid::Uuid::new_v4().to_string(), uuid::Uuid::new_v4().to_string()];
    let engines = clusters.each_ref().map(|cluster| DockerRuntime::new("", cluster, "n"));
    let hashes = clusters.each_ref().map(|cluster| crate::spec::podspec::short_hash(cluster, "n"));
    let shared = subnet(&clusters[0]);
    let bridge = |at: usize| crate::network::bridge(&clusters[at], &hashes[at], shared);
    engines[0].ensure_bridge(&bridge(0)).await.expect("the first");
    let refused = engines[1].ensure_bridge(&bridge(1)).await;
    let foreign = engines[1].ensure_bridge(&PodBridgeConfig { name: bridge(0).name, ..bridge(1) }).await;
    for runtime in &engines {
        runtime.remove_networks().await.expect("removed");
    }
    let Err(Error::Rejected(text)) = refused else { panic!("{refused:?}") };
    assert!(text.contains("overlaps") && text.contains("--cluster-cidr"), "{text}");
    assert!(matches!(foreign, Err(Error::Conflict(_))), "a network of another cluster is left alone: {foreign:?}");
}

/// Counts the processes in the container's cgroup.
fn processes(id: &str) -> usize {
    let all = std::fs::read_dir("/proc").expect("/proc").flatten();
    let groups = all.filter_map(|entry| std::fs::read_to_string(entry.path().join("cgroup")).ok());
    groups.filter(|groups| groups.contains(id)).count()
}

#[tokio::test]
async fn exec_that_times_out_is_killed() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let docker = DockerRuntime::new("", &cluster, "n");
    builtin::load(&docker, &builtin::sandbox()).await.expect("loaded");
    let name = format!("{}_probed", crate::spec::podspec::short_hash(&cluster, "n"));
    let spec = ContainerConfig {
        name,
        image: builtin::sandbox(),
        labels: labels("p", label::SANDBOX),
        ..ContainerConfig::default()
    };
    let id = docker.create(&spec).await.expect("created");
    docker.start(&id).await.expect("started");
    let refused = docker.exec(&id, &["/pause".to_owned()], Duration::from_secs(1)).await;
    let ended = async {
        while processes(&id) != 1 {
            tokio::task::yield_now().await;
        }
    };
    let ended = tokio::time::timeout(Duration::from_secs(20), ended).await;
    let alive = docker.list(None).await.expect("a list").first().map(|container| container.state);
    docker.remove(&id).await.expect("removed");
    assert!(matches!(&refused, Err(Error::Rejected(text)) if text.contains("timed out")), "{refused:?}");
    assert!(ended.is_ok(), "the command runs on");
    assert_eq!(alive, Some(RuntimeContainerState::Running), "its container is left alone");
}

#[tokio::test]
async fn exec_keeps_running_without_its_streams_until_killed() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let docker = DockerRuntime::new("", &cluster, "n");
    builtin::load(&docker, &builtin::sandbox()).await.expect("loaded");
    let name = format!("{}_spoken_to", crate::spec::podspec::short_hash(&cluster, "n"));
    let spec = ContainerConfig {
        name,
        image: builtin::sandbox(),
        labels: labels("p", label::SANDBOX),
        ..ContainerConfig::default()
    };
    let id = docker.create(&spec).await.expect("created");
    docker.start(&id).await.expect("started");
    let stdio = ContainerStdio { stdin: true, stdout: true, ..ContainerStdio::default() };
    let exec = docker.create_exec(&id, &["/pause".to_owned()], stdio).await.expect("prepared");
    drop(docker.start_exec(&exec, stdio).await.expect("started"));
    let until = |count: usize| {
        let id = id.clone();
        let reached = async move {
            while processes(&id) != count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reached)
    };
    let ran = until(2).await;
    docker.kill_exec(&id, &exec).await.expect("ended");
    let ended = until(1).await;
    let code = tokio::time::timeout(Duration::from_secs(20), docker.wait_exec(&exec)).await;
    docker.kill_exec(&id, &exec).await.expect("nothing to end");
    docker.remove(&id).await.expect("removed");
    assert!(ran.is_ok(), "it runs on without its streams");
    assert!(ended.is_ok(), "and no longer once it was ended");
    assert_eq!(code.expect("it has ended"), Ok(137));
}
