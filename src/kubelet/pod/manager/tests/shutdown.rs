//! Tests the order of unmounts and terminations in a graceful node shutdown.

use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::eviction::limits::StorageLimitEnforcer;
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
        if !self.store.pod_checkpoint("driver").finished {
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
        for is_deleted in [false, true] {
            let unmounted = shut_down(priorities, Duration::from_secs(delay_seconds), is_deleted).await;
            assert_eq!(unmounted, expected, "{priorities:?}, {delay_seconds} s, deleted: {is_deleted}");
        }
    }
}

/// Shuts down a node whose driver has the priority 10. Returns the number of pods whose volume was unmounted.
async fn shut_down(priorities: &[i32], delay: Duration, is_deleted: bool) -> usize {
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
    if is_deleted {
        node.assign(true, &[("pods", &driver)]).await;
        // The paused clock moves only when the assignment has been applied.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let deadline = Instant::now() + Duration::from_secs(30);
    crate::node::shutdown::terminate_pods(&storage, deadline).await;
    assert!(Instant::now() <= deadline + Duration::from_millis(1));
    assert!(storage.store.pod_checkpoint("driver").is_terminated());
    node.stop().await;
    unmounted.lock().len()
}
