//! Tests image pulls against a registry that is slow, rate limited or down.

use super::*;
use crate::host::{Host, HostStats, HostSystemIdentifiers};
use crate::image::gc::ImageGarbageCollector;
use crate::image::puller::{Pull, PullRequest, Stage};
use crate::runtime::hollow::RegistryFault;
use crate::runtime::images::failure::PullFailure;

const DOWN: RegistryFault = RegistryFault::Error("dial tcp 192.0.2.9:443: connect: connection refused");
const LIMITED: RegistryFault = RegistryFault::Error("toomanyrequests: too many pulls");
const LARGE: RegistryFault = RegistryFault::Slow(9 << 20, Duration::from_secs(100));

async fn node(dir: &tempfile::TempDir) -> (Arc<HollowRuntime>, PodManagerFixture) {
    let (runtime, node) = hollow_node(dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    runtime.publish("*");
    (runtime, node)
}

fn pod_of(uid: &str, image: &str) -> Value {
    pod(uid, json!({"containers": [{"name": "web", "image": image}], "imagePullSecrets": [{"name": "login"}]}))
}

fn login(uid: &str, password: &str) -> Value {
    let config = json!({"r.example": {"username": "jane", "password": password}});
    let data = json!({".dockercfg": k8s_openapi::ByteString(config.to_string().into_bytes())});
    let metadata = json!({"name": "login", "namespace": "default", "uid": uid});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "kubernetes.io/dockercfg", "data": data})
}

fn pull(node: &PodManagerFixture, image: &str) -> Pull {
    let request = PullRequest { namespace: "default".to_owned(), image: image.to_owned(), credentials: Vec::new() };
    node.shared.image_manager.puller.start(request)
}

/// Waits until the pod's container runs after this many restarts, or until its pull fails. Returns whether it runs.
async fn starts(node: &PodManagerFixture, uid: &str, restarts: u32) -> bool {
    let is_decided = |status: &Value| {
        let container = &status["containerStatuses"][0];
        let has_failed = container["state"]["waiting"]["reason"].as_str().is_some_and(|text| text.contains("Image"));
        has_failed || (container["restartCount"] == restarts && container["ready"] == true)
    };
    node.status(uid, "a start or a failed pull", is_decided).await["containerStatuses"][0]["ready"] == true
}

#[tokio::test(start_paused = true)]
async fn only_a_restart_survives_a_registry_without_a_verdict() {
    let denied = RegistryFault::Error("unauthorized: authentication required");
    for (fault, expected) in [(DOWN, true), (LIMITED, true), (RegistryFault::Silent, true), (denied, false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = node(&dir).await;
        node.assign(true, &[("pods", &pod_of("a", "app:latest"))]).await;
        let status = node.ready("a").await;
        let id = status["containerStatuses"][0]["containerID"].as_str().expect("an ID");

        runtime.set_registry_fault("app:latest", fault);
        runtime.exit_container(id.trim_start_matches("hollow://"), 1);
        assert_eq!(starts(&node, "a", 1).await, expected);

        runtime.set_registry_fault("app:latest", DOWN);
        node.assign(false, &[("pods", &pod_of("b", "app:latest"))]).await;
        assert!(!starts(&node, "b", 0).await, "another workload has not run the image");
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewed_secret_needs_no_registry_but_another_secret_does() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    let image = "r.example/app:1";
    for (uid, secret, expected) in
        [("a", login("1", "first"), true), ("b", login("1", "second"), true), ("c", login("2", "second"), false)]
    {
        node.assign(false, &[("secrets", &secret), ("pods", &pod_of(uid, image))]).await;
        assert_eq!(starts(&node, uid, 0).await, expected, "{uid}");
        runtime.set_registry_fault(image, DOWN);
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pull_from_the_cache_gives_no_right_to_a_private_image() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    let image = format!("{APP}@{}", digest());
    for uid in ["a", "b"] {
        node.assign(false, &[("secrets", &login(uid, uid)), ("pods", &pod_of(uid, &image))]).await;
        assert!(starts(&node, uid, 0).await, "the registry accepts the login {uid}");
    }

    runtime.set_registry_fault(&image, RegistryFault::HiddenRejection);
    assert_eq!(pull(&node, &image).result().await.expect_err("anonymous").kind, PullFailure::Rejected);
    node.assign(false, &[("secrets", &login("c", "wrong")), ("pods", &pod_of("c", &image))]).await;
    assert!(!starts(&node, "c", 0).await);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn large_downloads_are_shared_and_delay_only_each_other() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    let [first, replica, _second] = ["large:1", "large:1", "large:2"].map(|image| {
        runtime.set_registry_fault(image, LARGE);
        pull(&node, image)
    });
    runtime.set_registry_fault("large:3", LARGE);
    node.assign(true, &[("pods", &pod_of("a", "large:3"))]).await;
    for text in ["0 of 9 MiB", "waiting for other large downloads"] {
        node.until(text, |write| format!("{write:?}").contains(text).then_some(())).await;
    }

    pull(&node, "small:1").result().await.expect("a small image");
    pull(&node, "small:1").result().await.expect("a check");
    assert!(matches!(first.stage(), Stage::Downloading { .. }));

    drop(first);
    replica.result().await.expect("the pull outlives its first handle");
    assert_eq!(runtime.pull_count("large:1"), 1);
    pull(&node, "large:3").result().await.expect("its turn comes");
    node.ready("a").await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_pauses_the_requests_for_its_repository() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, node) = node(&dir).await;
    runtime.set_registry_fault("app:1", LIMITED);
    for image in ["app:1", "app:2"] {
        assert_eq!(pull(&node, image).result().await.expect_err("limited").kind, PullFailure::RateLimited);
    }
    assert_eq!(runtime.pull_count("app:2"), 0);
    pull(&node, "other:1").result().await.expect("another repository");

    tokio::time::advance(Duration::from_secs(30)).await;
    pull(&node, "app:2").result().await.expect("the pause is over");
    node.stop().await;
}

/// A machine with an empty disk of 1 GiB.
struct SmallHost;

impl Host for SmallHost {
    fn stats(&self, _data_dir: &std::path::Path) -> HostStats {
        HostStats { disk_bytes: 1 << 30, disk_free_bytes: 1 << 30, ..HostStats::default() }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers::default()
    }
}

fn keep_spares(node: &PodManagerFixture) {
    let mut keeper = node.parts.spare_keeper(&Config::default());
    keeper.collector = Arc::new(ImageGarbageCollector {
        runtime: node.shared.runtime.clone(),
        images: node.shared.images.clone(),
        store: node.shared.store.clone(),
        host: Arc::new(SmallHost),
        unpacker: node.shared.unpacker.clone(),
        recorder: node.shared.recorder.clone(),
    });
    tokio::spawn(node.stop.clone().run_until_cancelled_owned(keeper.run()));
}

const APP: &str = "r.example/app";

/// Returns the digest that the hollow registry has for a tag.
fn digest_of(name: &str) -> String {
    format!("sha256:{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, name.as_bytes())))
}

fn digest() -> String {
    digest_of(APP)
}

fn workload(spare: &str) -> Value {
    let metadata = json!({"name": "w", "namespace": "default", "uid": "w"});
    let images = json!([{"name": APP, "digest": digest()}]);
    json!({"metadata": metadata, "images": images, "pullSecrets": ["login"], "spare": spare})
}

fn replica(uid: &str) -> Value {
    let mut pod = pod_of(uid, APP);
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "w", "uid": "w", "controller": true});
    pod["metadata"]["ownerReferences"] = json!([owner]);
    pod
}

async fn is_held(node: &PodManagerFixture) -> bool {
    node.until("a report", |write| if let W::SpareCopy(copy) = write { Some(copy.held) } else { None }).await
}

#[tokio::test(start_paused = true)]
async fn a_replacement_runs_the_spare_copy_if_it_has_the_secret() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    keep_spares(&node);
    node.assign(true, &[("secrets", &login("1", "first")), ("workloadimages", &workload("Wanted"))]).await;
    assert!(is_held(&node).await);

    runtime.set_registry_fault(APP, DOWN);
    for (uid, policy, secret, expected) in
        [("a", "Always", "1", true), ("b", "IfNotPresent", "1", true), ("c", "Always", "2", false)]
    {
        let mut pod = replica(uid);
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!(policy);
        node.assign(false, &[("secrets", &login(secret, "second")), ("pods", &pod)]).await;
        assert_eq!(starts(&node, uid, 0).await, expected, "{uid}");
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_spare_copy_yields_to_pods_and_to_a_full_disk() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    let copy = format!("{APP}@{}", digest());
    runtime.set_registry_fault(&copy, RegistryFault::Slow(1, Duration::from_secs(5)));
    runtime.set_registry_fault("large:1", RegistryFault::Slow(1, Duration::from_secs(20)));
    keep_spares(&node);
    let large = pull(&node, "large:1");
    node.assign(true, &[("workloadimages", &workload("Wanted"))]).await;
    assert!(is_held(&node).await);
    assert!(matches!(large.stage(), Stage::Done(Ok(_))));

    node.parts.garbage_collector.free_space(1, Duration::ZERO).await.expect("collected");
    assert_eq!(runtime.image_status(&copy).await, Ok(None));
    node.assign(false, &[("workloadimages", &workload("Held"))]).await;
    assert!(!is_held(&node).await, "the copy is lost");

    runtime.set_registry_fault(&copy, RegistryFault::Slow(1 << 30, Duration::from_secs(5)));
    node.assign(false, &[("workloadimages", &workload("Wanted"))]).await;
    assert!(!is_held(&node).await, "the image exceeds the budget");
    node.stop().await;
}

/// Returns a node that has the workload's image, whose registry is silent.
async fn node_with_copy(dir: &tempfile::TempDir) -> (Arc<HollowRuntime>, PodManagerFixture) {
    let (runtime, mut node) = node(dir).await;
    node.assign(true, &[("workloadimages", &workload("Held"))]).await;
    let name = format!("{APP}@{}", digest());
    let copy = pull(&node, &name).result().await.expect("a copy");
    node.shared.store.update_checkpoint(|checkpoint, _| checkpoint.images.add_copy(&copy.id, &name));
    runtime.set_registry_fault(APP, RegistryFault::Silent);
    (runtime, node)
}

/// Provides the image for the first start of the pod's container, and returns its ID.
async fn image_for(node: &PodManagerFixture, pod: Value) -> Option<String> {
    let container = serde_json::from_value(pod["spec"]["containers"][0].clone()).expect("a container");
    let pod = Arc::new(serde_json::from_value(pod).expect("a pod"));
    node.shared.image_manager.ensure(&pod, &container, None, 0, &node.stop).await.ok()
}

/// Returns how many seconds [`image_for`] takes.
async fn seconds_for_image(node: &PodManagerFixture, pod: Value) -> u64 {
    let began = tokio::time::Instant::now();
    assert!(image_for(node, pod).await.is_some());
    began.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn a_replacement_uses_the_image_that_its_node_has_pulled_under_the_tag() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    node.assign(true, &[("workloadimages", &workload("Held"))]).await;
    let pulled = pull(&node, APP).result().await.expect("an image");
    runtime.set_registry_fault(APP, DOWN);
    assert_eq!(image_for(&node, replica("a")).await.as_ref(), Some(&pulled.id));
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn another_nodes_digest_does_not_choose_the_image() {
    let forged = digest_of("another tag");
    let copy = format!("sha256:{APP}@{}", digest());
    for (has_copy, policy, is_down, expected) in [
        (true, "IfNotPresent", false, Some(copy.clone())),
        (true, "Always", true, Some(copy.clone())),
        (false, "IfNotPresent", false, Some(format!("sha256:{APP}"))),
        (false, "IfNotPresent", true, None),
        (false, "Always", true, None),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = node(&dir).await;
        pull(&node, &format!("{APP}@{forged}")).result().await.expect("another image of the repository");
        let mut claim = workload("Wanted");
        claim["images"][0]["digest"] = json!(forged);
        node.assign(true, &[("workloadimages", &claim)]).await;
        if has_copy {
            keep_spares(&node);
            assert!(is_held(&node).await);
            assert_eq!(runtime.image_status(APP).await, Ok(None), "a copy has no tag");
        }
        if is_down {
            runtime.set_registry_fault(APP, DOWN);
        }

        let mut pod = replica("a");
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!(policy);
        assert_eq!(image_for(&node, pod).await, expected, "{has_copy} {policy} {is_down}");
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_waits_once_for_a_silent_registry_and_a_rollout_waits_longer() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_runtime, node) = node_with_copy(&dir).await;
    assert_eq!(seconds_for_image(&node, replica("a")).await, 5);
    assert_eq!(seconds_for_image(&node, replica("a")).await, 0);

    let mut updated = replica("b");
    updated["metadata"]["labels"] = json!({"controller-revision-hash": "new"});
    assert_eq!(seconds_for_image(&node, updated).await, 120);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replacement_does_not_queue_behind_requests_to_a_silent_registry() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, node) = node_with_copy(&dir).await;
    let _others = Vec::from_iter((0..10).map(|tag| {
        let image = format!("r.example/other:{tag}");
        runtime.set_registry_fault(&image, RegistryFault::Silent);
        pull(&node, &image)
    }));
    let waited = tokio::time::timeout(Duration::from_secs(60), seconds_for_image(&node, replica("a"))).await;
    assert_eq!(waited, Ok(5));
    node.stop().await;
}

#[test]
fn the_report_of_a_copy_keeps_its_encoding() {
    let mut bytes = Vec::<u8>::new();
    W::SpareCopy(rpc::pb::SpareCopy { workload: "w".to_owned(), revision: 2, held: true }).encode(&mut bytes);
    assert_eq!(hex::encode(bytes), "d20a070a017710021801");
}

#[tokio::test(start_paused = true)]
async fn a_spare_copy_completes_between_frequent_downloads() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    runtime.set_registry_fault(&format!("{APP}@{}", digest()), RegistryFault::Slow(1, Duration::from_secs(15)));
    runtime.set_registry_fault("job:1", RegistryFault::Slow(1, Duration::from_secs(3)));
    keep_spares(&node);
    node.assign(true, &[("workloadimages", &workload("Wanted"))]).await;
    for _ in 0..15 {
        pull(&node, "job:1").result().await.expect("a pod's image");
    }
    assert!(matches!(runtime.image_status(&format!("{APP}@{}", digest())).await, Ok(Some(_))));
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_in_the_runtime_does_not_make_a_download_large() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, node) = node(&dir).await;
    let large = ["large:1", "large:2"].map(|image| {
        runtime.set_registry_fault(image, LARGE);
        pull(&node, image)
    });
    runtime.set_registry_fault("small:1", RegistryFault::Slow(0, Duration::from_secs(30)));
    pull(&node, "small:1").result().await.expect("a small image");
    assert!(large.iter().all(|one| matches!(one.stage(), Stage::Downloading { .. })));
    node.stop().await;
}

/// Gives `r.example` the mirror `m.example`, and the cluster a login for each of `hosts`.
fn set_registries(node: &PodManagerFixture, hosts: &[&str]) {
    let config = "mirrors: {r.example: {endpoint: [m.example]}}".to_owned();
    let auths = Value::from_iter(hosts.iter().map(|host| (*host, json!({"username": "u", "password": "hunter2222"}))));
    node.shared.store.set_registries(rpc::pb::Registries { config, logins: json!({"auths": auths}).to_string() });
}

#[tokio::test(start_paused = true)]
async fn a_mirror_serves_tags_and_digests_under_the_registrys_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = node(&dir).await;
    set_registries(&node, &[]);
    for (uid, version) in [("a", ":1".to_owned()), ("b", format!("@sha256:{}", "0a".repeat(32)))] {
        let image = format!("r.example/app{version}");
        pull(&node, &image).result().await.expect("an image");
        node.assign(false, &[("pods", &pod_of(uid, &image))]).await;
        assert!(starts(&node, uid, 0).await);
        assert_eq!(runtime.pull_count(&format!("m.example/app{version}")), 1);
        assert_eq!(runtime.pull_count(&image), 0);
    }

    for fault in [DOWN, RegistryFault::Silent, RegistryFault::Error("manifest unknown"), LIMITED] {
        runtime.set_registry_fault("m.example/app:2", fault);
        pull(&node, "r.example/app:2").result().await.expect("the registry has it");
    }
    assert_eq!(runtime.pull_count("r.example/app:2"), 4);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_login_goes_only_to_its_own_host() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let own = crate::runtime::RegistryCredentials { password: "hunter3333".to_owned(), ..Default::default() };
    let image = "r.example/app:1";
    let request = PullRequest { namespace: "default".to_owned(), image: image.to_owned(), credentials: vec![own] };
    // The hollow registry's error tells whether it got a password.
    for (host, expected) in [("r.example", "pull access denied"), ("m.example", "wrong password")] {
        set_registries(&node, &[host]);
        let error = node.shared.image_manager.puller.start(request.clone()).result().await.expect_err("no image");
        assert!(error.message.split_once("; mirror").expect("both errors").1.contains(expected), "{error}");
        assert!(!error.message.contains("hunter"), "{error}");
    }
    assert_eq!(runtime.pull_count(image), 3, "twice with the pod's login, and once with the cluster's");
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_tag_is_resolved_where_it_would_be_pulled() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, node) = node(&dir).await;
    set_registries(&node, &[]);
    for (image, source) in [("r.example/app:1", "m.example/app:1"), ("s.example/app:1", "s.example/app:1")] {
        let request = PullRequest { namespace: "default".to_owned(), image: image.to_owned(), credentials: Vec::new() };
        assert_eq!(node.shared.image_manager.puller.resolve(request).await.expect("a digest"), digest_of(source));
        assert_eq!(runtime.image_status(image).await, Ok(None));
    }
    node.stop().await;
}
