//! Tests that a kubelet which starts without a master repairs the volume files that a power cut has damaged.

use std::fs;
use std::path::Path;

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
