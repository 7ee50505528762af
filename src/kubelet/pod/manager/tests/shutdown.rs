//! Tests the order of unmounts and terminations in a graceful node shutdown.

use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::PlannedStop;
use crate::eviction::limits::StorageLimitEnforcer;
use crate::node::shutdown::serve_planned_stops;
use crate::volumes::VolumeError;
use crate::volumes::manager::VolumeManager;
use crate::volumes::plugins::{BoundVolume, Mounter, VolumePlugin, VolumePublishTarget};

/// A plugin whose unmounts take time, and count only if the pod `driver` still runs at their end.
struct SlowDriver {
    store: Arc<Store>,
    delay: Duration,
    unmounted: Arc<Mutex<BTreeSet<String>>>,
}

#[async_trait::async_trait]
impl VolumePlugin for SlowDriver {
    fn supports(&self, _: &core::PersistentVolumeSpec) -> bool {
        true
    }

    fn mounter(&self) -> Mounter {
        Mounter::Driver
    }

    fn supports_inline_volumes(&self) -> bool {
        true
    }

    async fn publish(&self, _: &BoundVolume, _: VolumePublishTarget) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn unpublish(&self, uid: &str) -> Result<(), VolumeError> {
        tokio::time::sleep(self.delay).await;
        if !self.store.pod_checkpoint("driver").finished && !self.store.suspended.borrow().contains_key("driver") {
            self.unmounted.lock().insert(uid.to_owned());
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn volumes_are_unmounted_before_their_driver_stops() {
    // The priorities of the driver's users, the seconds of an unmount, and the number of unmounts that succeed.
    let cases: [(&[i32], u64, usize); 5] =
        [(&[0], 3, 1), (&[10], 3, 1), (&[-5, 0, 20], 3, 3), (&[0], 20, 1), (&[0, 5], 3600, 0)];
    for (priorities, delay_seconds, expected) in cases {
        for stop in [Stop::Shutdown, Stop::ShutdownAfterDeletion] {
            let unmounted = shut_down(priorities, Duration::from_secs(delay_seconds), stop).await;
            assert_eq!(unmounted, expected, "{priorities:?}, {delay_seconds} s, {stop:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_planned_stop_waits_for_unmounts_that_a_shutdown_could_not() {
    assert_eq!(shut_down(&[0, 5], Duration::from_secs(50), Stop::Planned).await, 2);
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stop {
    Shutdown,
    ShutdownAfterDeletion,
    Planned,
}

/// Requests a planned stop, as the leader does, until the pods have stopped.
async fn request_until_stopped(planned: &PlannedStop) {
    loop {
        tokio::time::sleep(Duration::from_millis(250)).await;
        if planned.request() {
            return;
        }
    }
}

/// Stops a node whose driver has the priority 10. Returns the number of pods whose volume was unmounted.
async fn shut_down(priorities: &[i32], delay: Duration, stop: Stop) -> usize {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, bridge) = hollow();
    runtime.ensure_bridge(&bridge).await.expect("a bridge");
    let mut parts = components(runtime.clone(), "c", dir.path(), KubeletCheckpoint::default());
    let store = parts.workers.store.clone();
    let unmounted = Arc::<Mutex<BTreeSet<String>>>::default();
    let volumes = Arc::new(VolumeManager {
        data_dir: dir.path().into(),
        root_dir: None,
        store: store.clone(),
        plugins: vec![Box::new(SlowDriver { store: store.clone(), delay, unmounted: unmounted.clone() })],
        runtime: runtime.profile(),
    });
    Arc::get_mut(&mut parts.workers).expect("not shared yet").volumes = volumes.clone();
    let meter = crate::stats::disk_usage::DiskUsageMeter::new(runtime.clone(), dir.path().into());
    let storage = StorageLimitEnforcer { runtime, store, volumes, meter };
    let mut node = run_manager(parts, bridge, Duration::ZERO).await;

    let pod_with = |uid: &str, priority: i32, volume: Value| {
        let mut spec = sample();
        spec["priority"] = json!(priority);
        spec["volumes"] = json!([volume]);
        pod(uid, spec)
    };
    let registry = json!({"name": "v", "hostPath": {"path": dir.path().join("plugins_registry/")}});
    let driver = pod_with("driver", 10, registry);
    node.assign(true, &[("pods", &driver)]).await;
    node.ready("driver").await;
    for priority in priorities {
        let uid = format!("user{priority}");
        let user = pod_with(&uid, *priority, json!({"name": "v", "csi": {"driver": "slow"}}));
        node.assign(false, &[("pods", &user)]).await;
        node.ready(&uid).await;
    }
    if stop == Stop::ShutdownAfterDeletion {
        node.assign(true, &[("pods", &driver)]).await;
        // The paused clock moves only when the assignment has been applied.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    if stop == Stop::Planned {
        let planned = PlannedStop::default();
        tokio::select! {
            never = serve_planned_stops(&planned, &storage) => match never {},
            () = request_until_stopped(&planned) => {}
        }
        assert_eq!(storage.store.suspended.borrow().len(), priorities.len() + 1);
    } else {
        let deadline = Instant::now() + Duration::from_secs(30);
        crate::node::shutdown::terminate_pods(&storage, deadline, false).await;
        assert!(Instant::now() <= deadline + Duration::from_millis(1));
        assert!(storage.store.pod_checkpoint("driver").is_terminated());
    }
    node.stop().await;
    unmounted.lock().len()
}

#[tokio::test]
async fn a_reboot_suspends_a_server_and_fails_a_pod_that_runs_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    for (uid, policy) in [("server", "Always"), ("task", "OnFailure"), ("once", "Never")] {
        let mut spec = sample();
        spec["restartPolicy"] = json!(policy);
        node.assign(uid == "server", &[("pods", &pod(uid, spec))]).await;
        node.ready(uid).await;
    }

    crate::node::shutdown::terminate_pods(&node.parts.storage, Instant::now() + Duration::from_secs(30), true).await;
    let status = node.status("server", "an unready pod", |status| condition(status, "Ready") == "False").await;
    assert_eq!(status["phase"], "Running");
    assert!(!runtime.list_containers(None).await.expect("a list").iter().any(crate::eviction::is_running_app));
    assert!(node.shared.store.pod_checkpoint("once").finished);
    assert!(!node.shared.store.pod_checkpoint("task").finished);

    for uid in ["server", "task"] {
        node.shared.store.suspended.send_modify(|pods| pods.retain(|suspended, _| suspended != uid));
        assert_eq!(node.ready(uid).await["containerStatuses"][0]["restartCount"], 1, "{uid}");
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_planned_stop_keeps_a_pod_through_the_shutdown_and_ends_without_requests() {
    for is_rebooted in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
        let mut member = pod("db", sample());
        member["spec"]["terminationGracePeriodSeconds"] = json!(3600);
        member["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "set", "controller": true}]);
        node.assign(true, &[("pods", &member)]).await;
        node.ready("db").await;

        let storage = node.parts.storage.clone();
        let planned = PlannedStop::default();
        let leader = async {
            request_until_stopped(&planned).await;
            assert_eq!(storage.store.suspended.borrow()["db"].1, 3600);
            assert!(!runtime.list_containers(None).await.expect("a list").iter().any(crate::eviction::is_running_app));
            if !is_rebooted {
                let mut suspended = storage.store.suspended.subscribe();
                let resumed = tokio::time::timeout(Duration::from_secs(21), suspended.wait_for(|pods| pods.is_empty()));
                assert!(resumed.await.is_ok());
            }
        };
        tokio::select! {
            never = serve_planned_stops(&planned, &storage) => match never {},
            () = leader => {}
        }

        if is_rebooted {
            crate::node::shutdown::terminate_pods(&storage, Instant::now() + Duration::from_secs(30), true).await;
        }
        assert!(!storage.store.pod_checkpoint("db").finished);
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_arrives_while_the_others_stop_is_stopped_too() {
    let dir = tempfile::tempdir().expect("a directory");
    let (runtime, mut node) = hollow_node(&dir, KubeletCheckpoint::default(), Duration::ZERO).await;
    let storage = node.parts.storage.clone();
    let planned = PlannedStop::default();
    let leader = async {
        planned.request();
        tokio::time::sleep(Duration::from_millis(100)).await;
        node.assign(true, &[("pods", &pod("late", sample()))]).await;
        node.ready("late").await;
        request_until_stopped(&planned).await;
    };
    tokio::select! {
        biased;
        never = serve_planned_stops(&planned, &storage) => match never {},
        () = leader => {}
    }

    assert!(!runtime.list_containers(None).await.expect("a list").iter().any(crate::eviction::is_running_app));
    node.stop().await;
}
