//! Tests how a whole kubelet reacts to the failure of one of its tasks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::client::uplink::tests::NoMasters;
use crate::fencing::guard::HollowGuard;
use crate::runtime::ContainerRuntimeServices;
use crate::runtime::hollow::HollowRuntime;

#[derive(Default)]
struct FaultyHost {
    panics_once: AtomicBool,
}

impl Host for FaultyHost {
    fn stats(&self, _: &Path) -> HostStats {
        assert!(!self.panics_once.swap(false, Ordering::Relaxed), "an injected panic");
        HostStats {
            cores: 2,
            memory_bytes: 8 << 30,
            disk_bytes: 1 << 40,
            disk_free_bytes: 1 << 40,
            ..HostStats::default()
        }
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers::default()
    }
}

/// Returns the status of a condition in the Node's JSON.
fn condition(node: &[u8], kind: &str) -> Option<String> {
    let node: Value = serde_json::from_slice(node).ok()?;
    let found = node["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == kind)?;
    found["status"].as_str().map(str::to_owned)
}

#[tokio::test(start_paused = true)]
async fn a_task_runs_again_after_a_panic_and_is_a_node_condition_meanwhile() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = Config { data_dir: dir.path().to_owned(), node_ips: vec![[192, 0, 2, 1].into()], ..Config::default() };
    let runtime = Arc::new(HollowRuntime::new("c", "n"));
    let host = Arc::new(FaultyHost::default());
    let uplink = Arc::new(NoMasters::default());
    let mut hello = uplink.hello.subscribe();
    let dependencies = KubeletDependencies {
        services: ContainerRuntimeServices::new(runtime.clone()),
        uplink,
        host: host.clone(),
        guard: Arc::new(HollowGuard::start(runtime)),
        options: Options::default(),
    };
    let stop = CancellationToken::new();
    let kubelet = tokio::spawn(run_with_dependencies(config, dependencies, stop.clone()));

    // In virtual time, every periodic task runs at least once.
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(condition(&hello.borrow().node_json, "Ready").is_some());
    assert_eq!(condition(&hello.borrow().node_json, "TaskProblem"), None, "no task ends by itself");

    host.panics_once.store(true, Ordering::Relaxed);
    for status in ["True", "False"] {
        let reported = hello.wait_for(|hello| condition(&hello.node_json, "TaskProblem").as_deref() == Some(status));
        tokio::time::timeout(Duration::from_secs(120), reported).await.expect(status).expect("the kubelet runs");
    }

    stop.cancel();
    kubelet.await.expect("no panic").expect("a clean stop");
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_changes_the_node_without_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = Config { data_dir: dir.path().to_owned(), node_ips: vec![[192, 0, 2, 1].into()], ..Config::default() };
    let policy = config.policy.clone();
    let runtime = Arc::new(HollowRuntime::new("c", "n"));
    let uplink = Arc::new(NoMasters::default());
    let mut hello = uplink.hello.subscribe();
    let dependencies = KubeletDependencies {
        services: ContainerRuntimeServices::new(runtime.clone()),
        uplink,
        host: Arc::new(FaultyHost::default()),
        guard: Arc::new(HollowGuard::start(runtime)),
        options: Options::default(),
    };
    let stop = CancellationToken::new();
    let kubelet = tokio::spawn(run_with_dependencies(config, dependencies, stop.clone()));

    for (max_pods, cpu_millis, cpu) in [(110, 0, "2"), (7, 500, "1500m")] {
        let reserved = ReservedResources { cpu_millis, memory_bytes: 0 };
        policy.send_replace(NodePolicy { max_pods, reserved, ..NodePolicy::default() });
        let pods = max_pods.to_string();
        let reported = hello.wait_for(|hello| {
            let node: Value = serde_json::from_slice(&hello.node_json).unwrap_or_default();
            node["status"]["allocatable"]["pods"] == pods && node["status"]["allocatable"]["cpu"] == cpu
        });
        tokio::time::timeout(Duration::from_secs(120), reported).await.expect(cpu).expect("the kubelet runs");
    }

    stop.cancel();
    kubelet.await.expect("no panic").expect("a clean stop");
}
