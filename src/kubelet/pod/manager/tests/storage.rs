//! Tests volume updates, local storage limits and disk pressure for whole pods on the hollow runtime.

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::eviction::relief::{Sample, Shortage};
use crate::volumes::PodDir;

/// Returns a pod with a limit of `ephemeral-storage`. Each container of the hollow runtime uses 1 MiB.
fn limited_pod(uid: &str, limit: Option<&str>, empty_dir: Value) -> Value {
    let mut spec = sample();
    spec["volumes"] = json!([{"name": "v", "emptyDir": empty_dir}]);
    let container = &mut spec["containers"][0];
    container["terminationMessagePath"] = json!("/proc/volumes/log");
    // The propagation makes the volume a mount point.
    container["volumeMounts"] = json!([{"name": "v", "mountPath": "/v", "mountPropagation": "HostToContainer"}]);
    if let Some(limit) = limit {
        container["resources"] = json!({"limits": {"ephemeral-storage": limit}});
    }
    pod(uid, spec)
}

/// A data dir whose volumes are unmounted however the test ends.
struct TempDataDir(tempfile::TempDir);

impl TempDataDir {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn pod_dir(&self, uid: &str) -> PodDir {
        PodDir::new(self.0.path(), uid)
    }
}

impl Drop for TempDataDir {
    fn drop(&mut self) {
        crate::release_volumes(self.0.path()).expect("released");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn every_file_that_a_pod_can_write_counts() {
    type WriteFilesFn = fn(&PodDir, &[u8]);
    let total = "exceeds the total limit of containers 2Mi";
    let cases: [(Option<&str>, Value, WriteFilesFn, &str); 4] = [
        (
            Some("2Mi"),
            json!({}),
            |pod_dir, bytes| fs::write(pod_dir.messages().join("web_0"), bytes).expect("written"),
            total,
        ),
        (
            Some("2Mi"),
            json!({}),
            |pod_dir, bytes| fs::write(pod_dir.files().join("hosts"), bytes).expect("written"),
            total,
        ),
        (
            Some("2Mi"),
            json!({}),
            |pod_dir, bytes| fs::write(pod_dir.volume("v").join("f"), bytes).expect("written"),
            total,
        ),
        (
            None,
            json!({"sizeLimit": "15Mi"}),
            |pod_dir, bytes| crate::util::tree::tests::nest(&pod_dir.volume("v"), 2100, &bytes.repeat(8)),
            "Usage of EmptyDir volume \"v\" exceeds the limit \"15Mi\"",
        ),
    ];
    for (limit, empty_dir, write, expected) in cases {
        let dir = TempDataDir::new();
        let (_, mut node) = hollow_node(&dir.0, KubeletCheckpoint::default(), Duration::ZERO).await;
        let offender = limited_pod("a", limit, empty_dir.clone());
        let bystander = limited_pod("b", limit, empty_dir);
        node.assign(true, &[("pods", &bystander)]).await;
        node.ready("b").await;
        node.assign(false, &[("pods", &offender)]).await;
        node.ready("a").await;
        write(&dir.pod_dir("a"), &vec![1; 2 << 20]);
        tokio::spawn(node.stop.clone().run_until_cancelled_owned(node.parts.storage.clone().run()));
        let status = node.status("a", "an eviction", |status| status["reason"] == "Evicted").await;
        assert!(status["message"].as_str().is_some_and(|message| message.contains(expected)), "{status}");
        assert!(!node.shared.store.pod_checkpoint("b").finished);

        let pod_dir = dir.pod_dir("a");
        let size = |path: PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
        let freed = async {
            while pod_dir.volumes().exists()
                || pod_dir.files().exists()
                || size(pod_dir.messages().join("web_0")) > 4096
            {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(300), freed).await.expect("the pod's files are freed");
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn disk_pressure_evicts_the_pod_that_uses_the_scarce_resource() {
    for (resource, offender, bystander) in [("ephemeral-storage", "bytes", "files"), ("inodes", "files", "bytes")] {
        let dir = TempDataDir::new();
        let (_, mut node) = hollow_node(&dir.0, KubeletCheckpoint::default(), Duration::ZERO).await;
        for uid in ["bytes", "files"] {
            node.assign(uid == "bytes", &[("pods", &limited_pod(uid, None, json!({})))]).await;
            node.ready(uid).await;
        }
        fs::write(dir.pod_dir("bytes").messages().join("web_0"), vec![1; 1 << 20]).expect("written");
        for number in 0..100 {
            fs::write(dir.pod_dir("files").volume("v").join(number.to_string()), "").expect("written");
        }
        let disks = [dir.0.path().to_owned()];
        let consumers = node.parts.eviction.consumers(resource, &disks, &[]).await.expect("measured");
        let elsewhere = node.parts.eviction.consumers(resource, &[], &disks).await.expect("measured");
        assert!(elsewhere[0].used < consumers[0].used, "files on another file system do not count");

        let shortage = Shortage { resource, threshold: 2, available: 1, capacity: 1 << 30 };
        let measured = Sample { at: tokio::time::Instant::now(), shortage, consumers };
        let chosen = measured.choose(Some(&measured)).expect("a consumer");
        node.parts.eviction.evict(shortage, chosen).await.expect("evicted");
        assert_eq!(
            [offender, bystander].map(|uid| node.shared.store.pod_checkpoint(uid).finished),
            [true, false],
            "{resource}"
        );
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn an_expired_lease_drops_the_mounts_and_keeps_the_other_volumes() {
    let dir = TempDataDir::new();
    let (_, mut node) = hollow_node(&dir.0, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut leased = limited_pod("a", None, json!({}));
    leased["metadata"]["annotations"] = json!({"hactl.io/grant-seconds": "5"});
    node.assign(true, &[("pods", &leased)]).await;
    node.status("a", "a pod that waits for its lease", |_| true).await;
    let leases = node.shared.leases.clone();
    let granted = [pb::PodGrant { uid: "a".into(), seconds: 5 }];
    leases.renew(leases.now(), &granted, Duration::ZERO).await.expect("held");
    node.ready("a").await;
    let point = dir.0.path().join("kubelet/nfs/a/data");
    let file = dir.pod_dir("a").volume("v").join("file");
    fs::create_dir_all(&point).expect("created");
    fs::write(&file, "").expect("written");
    leases.register_mounts("a", Default::default()).await.expect("registered");

    // The paused clock moves only when the worker has nothing left to do.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!point.exists() && file.exists());
    leases.renew(leases.now(), &granted, Duration::ZERO).await.expect("held");
    node.status("a", "a restart", |status| status["containerStatuses"][0]["restartCount"] == 1).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn a_suspended_pod_drops_its_stale_mounts_although_it_has_a_lease_again() {
    let dir = TempDataDir::new();
    let (_, mut node) = hollow_node(&dir.0, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut leased = pod("a", sample());
    leased["metadata"]["annotations"] = json!({"hactl.io/grant-seconds": "5"});
    node.assign(true, &[("pods", &leased)]).await;
    node.status("a", "a pod that waits for its lease", |_| true).await;
    let leases = node.shared.leases.clone();
    let grant = |seconds| [pb::PodGrant { uid: "a".into(), seconds }];
    leases.renew(leases.now(), &grant(5), Duration::ZERO).await.expect("held");
    node.ready("a").await;
    // The unmount fails while the mount point is not empty.
    let point = dir.0.path().join("kubelet/nfs/a/data");
    fs::create_dir_all(point.join("busy")).expect("created");
    leases.register_mounts("a", Default::default()).await.expect("registered");

    // The paused clock moves only when the worker has nothing left to do.
    tokio::time::sleep(Duration::from_secs(10)).await;
    node.shared.store.suspended.send_modify(|pods| pods.extend([("a".to_owned(), (jiff::Timestamp::now(), 0))]));
    leases.renew(leases.now(), &grant(600), Duration::ZERO).await.expect("held");
    fs::remove_dir(point.join("busy")).expect("removed");
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(!point.exists());
    node.stop().await;
}

/// Several causes may wake a worker at once, and it picks one of them at random.
#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn a_secret_reaches_its_volume_whatever_else_wakes_the_worker() {
    let dir = TempDataDir::new();
    let (_, mut node) = hollow_node(&dir.0, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut spec = sample();
    spec["volumes"] = json!([{"name": "v", "secret": {"secretName": "late", "optional": true}}]);
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    node.ready("a").await;
    for key in (0..32).map(|round| format!("key-{round}")) {
        let metadata = json!({"name": "late", "namespace": "default", "uid": "s"});
        node.assign(false, &[("secrets", &json!({"metadata": metadata, "data": {&key: ""}}))]).await;
        node.shared.store.pod_failed.notify_one();
        // The paused clock moves only when the worker has nothing left to do.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(dir.pod_dir("a").volume("v").join(&key).exists(), "{key}");
    }
    node.stop().await;
}
