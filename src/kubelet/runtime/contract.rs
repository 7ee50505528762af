//! Contract tests that every container runtime must pass.

use std::collections::BTreeMap;
use std::io::Seek;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;

use super::hollow::HollowRuntime;
use super::*;
use crate::runtime::images::builtin;

const MISSING_IMAGE: &str = "hactl.local/none:1";

/// Derives a subnet from `of`, so that parallel tests do not share one. It lies in 198.19.128.0/17, a part of the range
/// reserved for benchmarks that no other test may use on the host, because a failed test leaves its bridge behind.
pub fn subnet(of: &str) -> ipnet::Ipv4Net {
    let digest = ring::digest::digest(&ring::digest::SHA256, of.as_bytes());
    let a = digest.as_ref()[0];
    let b = digest.as_ref()[1];
    format!("198.19.{}.{}/28", a | 0x80, b & 0xf0).parse().expect("a network")
}

/// Returns the labels of the first attempt of a container or sandbox.
pub fn labels(pod: &str, container: &str) -> BTreeMap<String, String> {
    [(label::POD_UID, pod), (label::CONTAINER, container), (label::ATTEMPT, "0")]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

async fn until(runtime: &dyn RuntimeService, id: &str, state: RuntimeContainerState) -> RuntimeContainer {
    let mut events = runtime.get_container_events().await.expect("events");
    loop {
        let all = runtime.list_containers(None).await.expect("a list");
        if let Some(found) = all.into_iter().find(|c| c.id == id && c.state == state) {
            return found;
        }
        let next = tokio::time::timeout(Duration::from_secs(20), events.next()).await;
        assert!(next.is_ok_and(|event| event.is_some()), "{id} never became {state:?}");
    }
}

/// Checks the rules that the kubelet relies on. `hash` makes the names and the subnet unique.
pub async fn contract(services: ContainerRuntimeServices, hash: &str) {
    assert_eq!(services.runtime.list_containers(None).await.expect("a list"), []);
    let image = image_contract(&*services.images, hash).await;
    let missing = services.volumes.volume_path("hactl-no-such-volume").await;
    assert!(matches!(missing, Err(Error::NotFound(_))), "{missing:?}");
    services.volumes.remove_volume("hactl-no-such-volume").await.expect("nothing to remove");

    let runtime = &*services.runtime;
    let network = &*services.network;
    let bridge = crate::runtime::network::bridge(hash, hash, subnet(hash));
    network.ensure_bridge(&bridge).await.expect("a bridge");
    network.ensure_bridge(&bridge).await.expect("the same bridge");
    let address = Ipv4Addr::from(u32::from(bridge.subnet.network()) + 5);
    let sandbox = |pod: &str| PodSandboxConfig {
        name: format!("{hash}_{pod}"),
        labels: labels(pod, label::SANDBOX),
        hostname: pod.to_owned(),
        network: Some(SandboxNetwork { bridge: bridge.name.clone(), address }),
        ..PodSandboxConfig::default()
    };

    let deny: SandboxStartHook<'_> = Box::new(|id| Box::pin(async { Err(Error::Rejected(id)) }));
    let denied = runtime.run_pod_sandbox(&sandbox("pod-a"), Some(deny)).await;
    let Err(RunSandboxError::Prepare(Error::Rejected(denied))) = denied else { panic!("{denied:?}") };
    assert_eq!(until(runtime, &denied, RuntimeContainerState::Created).await.started, None, "the hook runs first");
    runtime.remove_pod_sandbox(&denied).await.expect("removed");

    let events = runtime.get_container_events().await.expect("events");
    let id = runtime.run_pod_sandbox(&sandbox("pod-a"), None).await.expect("running");
    // Events from just before the subscription may be replayed.
    let reported = events.filter(|event| futures::future::ready(event.action == "start"));
    let event = tokio::time::timeout(Duration::from_secs(10), Box::pin(reported).next()).await;
    assert_eq!(event.expect("an event in time").expect("an event").pod_uid, "pod-a");
    assert!(until(runtime, &id, RuntimeContainerState::Running).await.is_sandbox());
    let again = runtime.run_pod_sandbox(&sandbox("pod-a"), None).await;
    assert!(matches!(again, Err(RunSandboxError::Create(Error::NameInUse(_)))), "{again:?}");
    let second = runtime.run_pod_sandbox(&sandbox("pod-b"), None).await;
    assert!(matches!(second, Err(RunSandboxError::Start(Error::AddressInUse(_)))), "{second:?}");
    assert_eq!(runtime.list_containers(Some("pod-b")).await.expect("a list"), [], "a failed sandbox is removed");
    assert!(!network.free_address(&bridge.name, address).await.expect("a response"), "its holder runs");

    let range = "fd00:9::/64".parse().expect("a range");
    let secondary = crate::runtime::network::secondary_network(address, bridge.subnet, range).expect("an address");
    assert!(!runtime.has_ipv6_address(&id, secondary.address.addr()).await.expect("a response"));
    for _ in 0..2 {
        network.add_secondary_address(&id, secondary).await.expect("added");
        assert!(runtime.has_ipv6_address(&id, secondary.address.addr()).await.expect("a response"));
    }

    let app = ContainerConfig {
        name: format!("{hash}_app"),
        image,
        labels: labels("pod-a", "app"),
        sandbox_id: Some(id.clone()),
        resources: CgroupResources { memory: Some(64 << 20), cpu_shares: Some(100), cpu_quota: None },
        ..ContainerConfig::default()
    };
    container_contract(runtime, &id, &app).await;

    remains_contract(runtime, &app).await;

    let late = runtime.create_container(&app).await.expect("created");
    runtime.stop_pod_sandbox(&id).await.expect("stopped");
    assert_eq!(until(runtime, &id, RuntimeContainerState::Exited).await.exit_code, 137);
    assert!(runtime.start_container(&late).await.is_err(), "a stopped sandbox has no network to join");
    runtime.remove_container(&late).await.expect("removed");
    for _ in 0..2 {
        runtime.remove_pod_sandbox(&id).await.expect("removed");
    }
    runtime.stop_pod_sandbox(&id).await.expect("nothing to stop");

    network.remove_networks().await.expect("removed");
    let lost = runtime.run_pod_sandbox(&sandbox("pod-a"), None).await.expect_err("there is no network");
    assert!(matches!(lost.cause(), Error::NetworkMissing(_)), "{lost:?}");
    assert_eq!(runtime.list_containers(None).await.expect("a list"), []);
}

/// Checks the image service, and returns the name of a loaded image.
async fn image_contract(images: &dyn ImageService, hash: &str) -> String {
    builtin::load_sample(images).await;
    let image = builtin::load_sample(images).await;
    let found = images.image_status(&image).await.expect("a response").expect("it is there");
    assert!(images.list_images().await.expect("all").iter().any(|one| one.id == found.id && one.tags.contains(&image)));
    assert_eq!(images.image_status(MISSING_IMAGE).await.expect("a response"), None);
    assert_eq!(images.sandbox_image("hactl.local/sandbox:other").await, Ok(None));
    assert!(images.pull_image("hactl.invalid/none:1", None, &mut |_, _| {}).await.is_err());
    images.remove_image(MISSING_IMAGE).await.expect("nothing to remove");

    let export = async |image: &str| {
        let request = ExportRequest {
            image: image.to_owned(),
            path: "/sample".to_owned(),
            max_bytes: 1 << 20,
            name: format!("{hash}_files"),
            labels: labels("pod-a", label::FILES),
        };
        images.export_image_path(&request, tempfile::tempfile().expect("a file")).await
    };
    let mut spool = export(&image).await.expect("exported");
    spool.rewind().expect("rewound");
    let mut files = tar::Archive::new(spool);
    let file = files.entries().expect("entries").next().expect("one").expect("a file");
    assert_eq!(file.path().expect("a path").as_os_str(), "sample");
    assert!(matches!(export(MISSING_IMAGE).await, Err(Error::NotFound(_))));
    image
}

/// Checks the life of the container `app` in a running sandbox, and removes it.
async fn container_contract(runtime: &dyn RuntimeService, sandbox: &str, app: &ContainerConfig) {
    let missing = ContainerConfig { image: MISSING_IMAGE.to_owned(), ..app.clone() };
    assert!(matches!(runtime.create_container(&missing).await, Err(Error::NotFound(_))));
    let id = runtime.create_container(app).await.expect("created");
    assert!(matches!(runtime.create_container(app).await, Err(Error::NameInUse(_))), "a name is taken once");
    runtime.start_container(&id).await.expect("started");
    runtime.start_container(&id).await.expect("started once more");
    let running = until(runtime, &id, RuntimeContainerState::Running).await;
    assert_eq!((running.label(label::CONTAINER), running.attempt()), ("app", 0));
    assert!(running.started.is_some() && running.finished.is_none());
    assert_eq!(runtime.list_containers(Some("pod-a")).await.expect("a list").len(), 2);
    let used = runtime.list_container_stats(&[sandbox.to_owned(), id.clone()]).await.expect("counted");
    assert!(used.len() == 2 && used.values().all(|used| used.memory_bytes > 0 && used.processes > 0), "{used:?}");

    let more = CgroupResources { memory: Some(128 << 20), cpu_shares: Some(200), cpu_quota: Some(50_000) };
    runtime.update_container_resources(&id, more).await.expect("resized");
    assert_eq!(until(runtime, &id, RuntimeContainerState::Running).await.started, running.started, "in place");
    assert!(matches!(runtime.update_container_resources("none", more).await, Err(Error::NotFound(_))));
    assert!(runtime.writable_layer_size(&id).await.expect("counted").is_some());
    assert!(runtime.container_storage(&id).await.expect("located").volumes.is_empty());

    runtime.signal_container(&id, "SIGTERM").await.expect("signalled");
    assert_eq!(until(runtime, &id, RuntimeContainerState::Exited).await.exit_code, 0);
    assert!(runtime.writable_layer_size(&id).await.expect("counted").is_some(), "what it wrote is still there");
    assert_eq!(runtime.list_container_stats(std::slice::from_ref(&id)).await.expect("counted").len(), 0);
    runtime.signal_container(&id, "SIGTERM").await.expect("nothing to signal");
    for _ in 0..2 {
        runtime.remove_container(&id).await.expect("removed");
    }
    runtime.signal_container(&id, "SIGKILL").await.expect("nothing to kill");
}

/// Checks that the processes of the container `app` are found and killed directly, and removes it.
async fn remains_contract(runtime: &dyn RuntimeService, app: &ContainerConfig) {
    let app = ContainerConfig { labels: labels("pod-c", "app"), ..app.clone() };
    let id = runtime.create_container(&app).await.expect("created");
    runtime.start_container(&id).await.expect("started");
    let remains = runtime.find_remains("pod-c").await.expect("found");
    assert_eq!((remains.ids(), remains.has_processes, remains.has_volumes), (vec![id.clone()], true, false));

    runtime.kill_processes(&remains.ids()).await.expect("killed");
    assert_eq!(until(runtime, &id, RuntimeContainerState::Exited).await.exit_code, 137);
    assert!(!runtime.find_remains("pod-c").await.expect("found").has_processes);
    let neighbour = runtime.find_remains("pod-a").await.expect("found");
    assert!(neighbour.has_processes && !neighbour.has_volumes, "{neighbour:?}");

    runtime.remove_container(&id).await.expect("removed");
    assert_eq!(runtime.find_remains("pod-c").await, Ok(PodRemains::default()));
}

#[tokio::test]
async fn hollow_runtime_meets_the_contract() {
    contract(ContainerRuntimeServices::new(Arc::new(HollowRuntime::new("c", "n"))), "00000001").await;
}
