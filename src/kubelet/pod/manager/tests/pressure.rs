//! Tests the relief of memory and process ID pressure, from the host's figures to the pod's status.

use super::*;
use crate::config::{EvictionThresholds, NodePolicy};
use crate::eviction::pressure::EvictionManager;
use crate::eviction::relief::{Consumer, Shortage};
use crate::host::{Host, HostStats, HostSystemIdentifiers};
use crate::runtime::hollow::HollowUsage;

const HOG_PROCESSES: u64 = 900;

/// A machine that reports a shortage while the hog runs.
struct ShortHost {
    runtime: Arc<HollowRuntime>,
    short: HostStats,
}

impl Host for ShortHost {
    fn stats(&self, _data_dir: &std::path::Path) -> HostStats {
        if self.runtime.total_usage().processes >= HOG_PROCESSES { self.short } else { HostStats::default() }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers::default()
    }
}

#[tokio::test(start_paused = true)]
async fn pressure_evicts_one_pod_if_that_helps_and_names_the_consumer() {
    let memory = HostStats { memory_bytes: 1 << 30, memory_free_bytes: Some(1 << 19), ..HostStats::default() };
    let pids = |processes| HostStats { processes, max_processes: processes, ..HostStats::default() };
    // Each container of the hollow runtime uses 1 MiB, so priority decides about memory.
    for (short, memory_bytes, hog_priority, evicted_for) in [
        (memory, 1 << 20, -1, Some("resource: memory")),
        (memory, 100 << 20, -1, None),
        (pids(1000), 0, 1, Some("resource: pids")),
        (pids(100_000), 0, -1, None),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        runtime.set_usage("hog", HollowUsage { processes: HOG_PROCESSES, disk_bytes: 0 });
        let mut hog = sample();
        hog["containers"][0]["command"] = json!(["hog"]);
        hog["priority"] = json!(hog_priority);
        for (uid, spec) in [("a", sample()), ("hog", hog)] {
            node.assign(uid == "a", &[("pods", &pod(uid, spec))]).await;
            node.ready(uid).await;
        }

        let parts = &node.parts.eviction;
        let manager = Arc::new(EvictionManager {
            runtime: parts.runtime.clone(),
            store: parts.store.clone(),
            host: Arc::new(ShortHost { runtime, short }),
            cgroups: parts.cgroups.clone(),
            storage: parts.storage.clone(),
            garbage_collector: parts.garbage_collector.clone(),
            pressures: parts.pressures.clone(),
            problems: Default::default(),
            claims: Default::default(),
            host_paths: Default::default(),
        });
        let transition_period = Duration::from_secs(20);
        let thresholds = EvictionThresholds { memory_bytes, transition_period, ..EvictionThresholds::default() };
        let policy = tokio::sync::watch::Sender::new(NodePolicy { pressure: thresholds, ..NodePolicy::default() });
        let mut problems = manager.problems.subscribe();
        tokio::spawn(node.stop.clone().run_until_cancelled_owned(manager.clone().run(policy.subscribe())));

        tokio::time::timeout(Duration::from_secs(5), problems.changed()).await.expect("a problem").expect("open");
        let reported = format!("{:?}", manager.problems.current());
        let consumer = if evicted_for.is_some() { "pod default/pod-hog uses" } else { "outside of pods" };
        assert!(reported.contains(consumer), "{reported}");
        if let Some(resource) = evicted_for {
            let status = node.status("hog", "an eviction", |status| status["reason"] == "Evicted").await;
            let message = status["message"].as_str().expect("a message");
            assert!(message.contains(resource) && !message.contains("did not cause"), "{message}");
        }

        // The clock is paused.
        tokio::time::sleep(transition_period * 3).await;
        assert!(!node.shared.store.pod_checkpoint("a").finished, "{short:?}");
        assert_eq!(node.shared.store.pod_checkpoint("hog").finished, evicted_for.is_some(), "{short:?}");
        assert_eq!(manager.pressures.borrow().is_empty(), evicted_for.is_some(), "{short:?}");
        assert_eq!(manager.problems.current().is_empty(), evicted_for.is_some(), "{short:?}");
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_for_memory_frees_the_volumes_before_the_next_check() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let mut spec = sample();
    spec["volumes"] = json!([{"name": "heap", "emptyDir": {}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "heap", "mountPath": "/tmp"}]);
    node.assign(true, &[("pods", &pod("a", spec))]).await;
    node.ready("a").await;
    let manager = node.parts.eviction.clone();
    let volume = manager.storage.volumes.pod_dir("a").volumes().join("heap");
    assert!(volume.exists());

    let shortage = Shortage { resource: "memory", threshold: 2, available: 1, capacity: 10 };
    let consumer = Consumer { pod: Some("a".into()), ..Consumer::default() };
    manager.evict(shortage, &consumer).await.expect("an eviction");
    assert!(!volume.exists());
    let containers = manager.runtime.list_containers(Some("a")).await.expect("a list");
    assert!(containers.iter().any(|container| !container.is_sandbox()), "its log is kept");
    node.stop().await;
}
