//! Tests that a kubelet which starts without a master repairs the volume files that a power cut has damaged.

use std::fs;
use std::path::{Path, PathBuf};

use super::*;
use crate::volumes::{self, PodDir};

/// Starts a kubelet from its checkpoint, and waits until the pod `a` is ready.
async fn restart(runtime: &Arc<HollowRuntime>, dir: &Path, checkpoint: KubeletCheckpoint) -> PodManagerFixture {
    let node = start(runtime.clone(), "c", hollow().1, dir, checkpoint, Duration::ZERO).await;
    node.ready("a").await;
    node
}

/// Stops the kubelet, and waits until its pod workers have ended.
async fn stop_kubelet(node: PodManagerFixture) -> KubeletCheckpoint {
    let context = Arc::downgrade(&node.shared);
    let checkpoint = node.stop().await;
    let ended = async {
        while context.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), ended).await.expect("the workers end");
    checkpoint
}

/// Returns a runtime without containers or images.
async fn empty_runtime() -> Arc<HollowRuntime> {
    let (runtime, bridge) = hollow();
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    runtime
}

#[tokio::test]
#[ignore = "needs root"]
async fn emptied_files_are_repaired_after_a_boot_and_under_running_containers() {
    let metadata = |uid| json!({"name": "source", "namespace": "default", "uid": uid});
    let map = json!({"metadata": metadata("m"), "data": {"key": "text"}});
    let secret = json!({"metadata": metadata("s"), "data": {"key": "dGV4dA=="}});
    let mut spec = sample();
    spec["volumes"] = json!([
        {"name": "map", "configMap": {"name": "source"}},
        {"name": "secret", "secret": {"secretName": "source"}},
        {"name": "projected", "projected": {"sources": [{"configMap": {"name": "source"}}]}},
    ]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "map", "mountPath": "/key", "subPath": "key"}]);
    let pod = pod("a", spec);

    for has_rebooted in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let pod_dir = PodDir::new(dir.path(), "a");
        let (mut runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        node.assign(true, &[("configmaps", &map), ("secrets", &secret), ("pods", &pod)]).await;
        node.ready("a").await;
        let running = runtime.all_running();
        let checkpoint = stop_kubelet(node).await;

        let keys = ["map", "secret", "projected"].map(|volume| pod_dir.volume(volume).join("key"));
        let hosts = pod_dir.files().join("hosts");
        for path in keys.iter().chain([&hosts]) {
            fs::write(path, "").expect("emptied");
        }
        if has_rebooted {
            runtime = empty_runtime().await;
        }
        let node = restart(&runtime, dir.path(), checkpoint).await;

        let mut mounts = fs::read_dir(pod_dir.sub_paths("web")).expect("listed");
        let sub_path = mounts.next().expect("a mount").expect("an entry").path();
        for path in keys.iter().chain([&sub_path]) {
            assert_eq!(fs::read_to_string(path).expect("read"), "text", "{path:?}, rebooted: {has_rebooted}");
        }
        if has_rebooted {
            assert!(fs::read_to_string(hosts).expect("read").contains("localhost"));
        } else {
            assert_eq!(runtime.all_running(), running);
        }

        stop_kubelet(node).await;
        volumes::release(&pod_dir).expect("released");
    }
}

#[tokio::test]
async fn repeated_reboots_are_no_crash_loop() {
    for is_orderly in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        node.assign(true, &[("pods", &pod("a", sample()))]).await;
        node.ready("a").await;
        let is_running = |write: &W| {
            let text = format!("{write:?}");
            assert!(!text.contains("BackOff"), "orderly: {is_orderly}: {text}");
            let W::PodStatus(status) = write else { return None };
            let status: Value = serde_json::from_slice(&status.status_json).expect("a status");
            let state = &status["containerStatuses"][0]["state"];
            assert_ne!(state["waiting"]["reason"], "CrashLoopBackOff", "orderly: {is_orderly}");
            Some(state["running"].is_object())
        };

        for _ in 0..3 {
            if is_orderly {
                let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
                crate::node::shutdown::terminate_pods(&node.parts.storage, deadline, true).await;
                node.until("a stopped container", |write| is_running(write).filter(|runs| !runs)).await;
            }
            let checkpoint = stop_kubelet(node).await;
            for container in runtime.all_running() {
                runtime.exit_container(&container.id, 255);
            }

            node = start(runtime.clone(), "c", hollow().1, dir.path(), checkpoint, Duration::ZERO).await;
            node.until("a running container", |write| is_running(write).filter(|runs| *runs)).await;
        }
        node.stop().await;
    }
}

/// A node whose kubelet has stopped, and whose pod `a` mounts an image volume.
struct ImageVolumeNode {
    dir: tempfile::TempDir,
    runtime: Arc<HollowRuntime>,
    checkpoint: KubeletCheckpoint,
    marker: PathBuf,
    /// The only file of the volume.
    file: PathBuf,
    contents: String,
}

fn image_volume_pod(uid: &str) -> Value {
    let mut spec = sample();
    spec["volumes"] = json!([{"name": "data", "image": {"reference": "data:1"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    pod(uid, spec)
}

async fn image_volume_node() -> ImageVolumeNode {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    runtime.publish("data:1");
    node.assign(true, &[("pods", &image_volume_pod("a"))]).await;
    node.ready("a").await;
    node.shared.unpacker.remove_unused().await;
    let checkpoint = stop_kubelet(node).await;

    let unpacked = fs::read_link(PodDir::new(dir.path(), "a").volume("data")).expect("a link");
    let marker = unpacked.with_extension("complete");
    assert!(marker.exists(), "garbage collection keeps the marker");
    let file = unpacked.join("id");
    let contents = fs::read_to_string(&file).expect("read");
    ImageVolumeNode { dir, runtime, checkpoint, marker, file, contents }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_truncated_image_volume_is_repaired_after_a_boot() {
    for is_from_earlier_version in [false, true] {
        let old = image_volume_node().await;
        fs::write(&old.file, "").expect("truncated");
        if is_from_earlier_version {
            fs::remove_file(&old.marker).expect("removed");
        }

        let runtime = empty_runtime().await;
        runtime.publish("data:1");
        let node = restart(&runtime, old.dir.path(), old.checkpoint).await;

        assert_eq!(fs::read_to_string(&old.file).expect("read"), old.contents);
        assert!(old.marker.exists());
        node.stop().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_volume_without_a_marker_is_repaired_under_a_running_pod() {
    let old = image_volume_node().await;
    fs::remove_file(&old.marker).expect("removed");
    fs::write(&old.file, "").expect("truncated");
    let in_use = fs::File::open(&old.file).expect("opened");
    let running = old.runtime.all_running();

    let mut node = restart(&old.runtime, old.dir.path(), old.checkpoint).await;
    node.assign(false, &[("pods", &image_volume_pod("b"))]).await;
    node.ready("b").await;

    assert_eq!(std::io::read_to_string(in_use).expect("read"), old.contents);
    assert!(running.iter().all(|container| old.runtime.all_running().contains(container)));
    node.stop().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pod_starts_although_the_image_of_its_unverified_volume_is_gone() {
    let old = image_volume_node().await;
    fs::remove_file(&old.marker).expect("removed");

    let (runtime, node) = hollow_node(&old.dir, old.checkpoint, Duration::ZERO).await;
    let mut has_warned = false;
    let mut has_started = false;
    node.until("a warning and a started container", |write| {
        let text = format!("{write:?}");
        has_warned |= text.contains("ImageVolumeUnverified");
        has_started |= text.contains("Container started");
        (has_warned && has_started).then_some(())
    })
    .await;

    assert_eq!(runtime.image_status("data:1").await, Ok(None));
    assert_eq!(fs::read_to_string(&old.file).expect("read"), old.contents);
    assert!(!old.marker.exists());
    node.stop().await;
}
