//! Tests the volume manager with a strict CSI driver that makes real mounts.

mod driver;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use driver::{CallInterceptor, DRIVER, StrictCsiDriver, TOPOLOGY_KEY};
use rpc::pb::claim_expansion::Phase;
use rpc::pb::write::Write;
use rpc::plugin_registration::PluginInfo;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::*;
use crate::runtime::ContainerRuntimeServices;
use crate::runtime::hollow::{HollowRuntime, PROFILE};
use crate::store::checkpoint::CachedObject;
use crate::volumes::manager::VolumeManager;
use crate::volumes::plugins;

/// Returns the CSI plugin of a node with this data directory.
pub fn plugin(data_dir: &Path, store: &Arc<Store>, outbox: &Arc<Outbox>, boot_id: &str) -> Arc<CsiPlugin> {
    Arc::new(CsiPlugin::new(CsiPluginConfig {
        data_dir: data_dir.into(),
        root_dir: Some(private_root_dir(data_dir)),
        boot_id: boot_id.into(),
        store: store.clone(),
        outbox: outbox.clone(),
        recorder: Arc::new(EventRecorder::new("n", outbox.clone())),
        tokens: Arc::default(),
    }))
}

/// A node with a driver, and the objects of the claim `data`, whose volume `h` is attached.
struct CsiNodeFixture {
    dir: tempfile::TempDir,
    store: Arc<Store>,
    driver: Arc<StrictCsiDriver>,
    server: Option<AbortOnDropHandle<()>>,
}

/// The parts of one kubelet process that handle volumes.
struct KubeletProcess {
    volumes: VolumeManager,
    csi: Arc<CsiPlugin>,
    outbox: Arc<Outbox>,
    _registry: AbortOnDropHandle<()>,
}

impl KubeletProcess {
    fn writes(&self) -> Vec<Write> {
        std::iter::from_fn(|| self.outbox.take(&BTreeSet::new())).map(|(_, write)| write).collect()
    }

    fn volumes_in_use(&self) -> Vec<String> {
        self.outbox.repeat_storage_lists();
        let names = |write| if let Write::VolumesInUse(list) = write { list.names } else { Vec::new() };
        self.writes().into_iter().flat_map(names).collect()
    }

    async fn start_pod(&self, pod: &Arc<core::Pod>) -> Result<Vec<String>, VolumeError> {
        self.volumes.set_up(pod).await?;
        self.volumes.mount_aliases(pod).await?;
        self.volumes.publish(pod).await
    }

    async fn check_volumes(&self) {
        for record in self.csi.records.select(|_| true).await.expect("read") {
            self.csi.check(&record).await.expect("checked");
        }
    }
}

fn attachment_name() -> String {
    format!("csi-{}", sha256(&format!("h{DRIVER}n")))
}

fn claim_source() -> Value {
    json!({"persistentVolumeClaim": {"claimName": "data"}})
}

impl CsiNodeFixture {
    fn new(interceptor: CallInterceptor) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let driver = StrictCsiDriver::new("n", &dir.path().join("storage"), interceptor);
        driver.state().attached.insert("h".into());
        let server = Some(driver.serve(&private_root_dir(dir.path())));
        let store = Arc::new(Store::new(Default::default(), "n", Default::default(), 10));
        let node = Self { dir, store, driver, server };
        node.set_claim("data", "none");
        node.set_volume("1Gi");
        node.set_driver(json!({}));
        let secret = json!({"metadata": {}, "data": {"key": "dmFsdWU="}});
        node.assign("volumesecrets", "system", "login", secret);
        node.attach();
        node
    }

    fn reliable() -> Self {
        Self::new(Box::new(|_, _| Ok(())))
    }

    fn assign(&self, resource: &str, namespace: &str, name: &str, json: Value) {
        let object = CachedObject {
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
            uid: name.into(),
            revision: 1,
            json: (&json).into(),
            node_fit: None,
            proof: String::new(),
        };
        self.store.update_checkpoint(|_, objects| objects.insert(crate::store::key(&object), object));
        self.store.objects_changed.send_replace(());
    }

    fn unassign(&self, resource: &str) {
        self.store.update_checkpoint(|_, objects| objects.retain(|key, _| key.0 != resource));
    }

    fn set_claim(&self, name: &str, owner_uid: &str) {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner_uid, "controller": true});
        let claim = json!({"metadata": {"uid": "c", "ownerReferences": [owner]}, "spec": {"volumeName": "pv"},
            "status": {"capacity": {"storage": "1Gi"}}});
        self.assign("persistentvolumeclaims", "default", name, claim);
    }

    fn set_volume(&self, size: &str) {
        let csi = json!({"driver": DRIVER, "volumeHandle": "h", "fsType": "ext4", "volumeAttributes": {"tier": "fast"},
            "nodeStageSecretRef": {"namespace": "system", "name": "login"}});
        let spec = json!({"csi": csi, "claimRef": {"uid": "c"}, "capacity": {"storage": size},
            "accessModes": ["ReadWriteOnce"], "mountOptions": ["noatime"]});
        self.assign("persistentvolumes", "", "pv", json!({"metadata": {"name": "pv"}, "spec": spec}));
    }

    fn edit_volume(&self, field: &str, value: Value) {
        let mut volume: Value = self.store.parse("persistentvolumes", "", "pv").expect("a volume");
        volume["spec"][field] = value;
        self.assign("persistentvolumes", "", "pv", volume);
    }

    fn set_driver(&self, spec: Value) {
        self.assign("csidrivers", "", DRIVER, json!({"spec": spec}));
    }

    fn attach(&self) {
        let attachment = json!({"status": {"attached": true, "attachmentMetadata": {"node": "n"}}});
        self.assign("volumeattachments", "", &attachment_name(), attachment);
    }

    /// Assigns a pod whose name is its UID, and whose volume `v` has this source.
    fn pod(&self, uid: &str, mut source: Value) -> Arc<core::Pod> {
        source["name"] = json!("v");
        let spec = json!({"containers": [], "volumes": [source], "securityContext": {"fsGroup": 2000}});
        let pod = json!({"metadata": {"namespace": "default", "name": uid, "uid": uid}, "spec": spec});
        self.assign("pods", "default", uid, pod.clone());
        Arc::new(serde_json::from_value(pod).expect("a pod"))
    }

    fn start_kubelet(&self, boot_id: &str) -> KubeletProcess {
        let data_dir = self.dir.path();
        let outbox = Arc::default();
        let csi = plugin(data_dir, &self.store, &outbox, boot_id);
        let services = ContainerRuntimeServices::new(Arc::new(HollowRuntime::new("c", "n")));
        let plugins = plugins::all(data_dir, &services, Default::default(), csi.clone());
        let root_dir = Some(private_root_dir(data_dir));
        let volumes = VolumeManager {
            data_dir: data_dir.into(),
            root_dir,
            store: self.store.clone(),
            plugins,
            runtime: &PROFILE,
        };
        let directory = private_root_dir(data_dir).join(root_dir::PLUGINS_REGISTRY);
        let registry = tokio::spawn(crate::plugins::watcher::run(directory, vec![csi.handler()]));
        KubeletProcess { volumes, csi, outbox, _registry: AbortOnDropHandle::new(registry) }
    }

    fn take_calls(&self) -> String {
        std::mem::take(&mut self.driver.state().calls).join(" ")
    }

    /// Checks that the driver has no complaint, and that nothing of any volume is left on the node.
    fn assert_clean(&self) {
        let state = self.driver.state();
        let root = private_root_dir(self.dir.path());
        assert_eq!(state.violations, [""; 0]);
        assert!(state.staged.is_empty() && state.published.is_empty());
        let driver_dir = root.join("plugins/kubernetes.io/csi").join(DRIVER);
        let records = records::directory(self.dir.path());
        let pods = crate::volumes::pods_dir(self.dir.path());
        for directory in [root.join("pods"), driver_dir, records, pods] {
            assert_eq!(fs::read_dir(&directory).map_or(0, Iterator::count), 0, "{directory:?}");
        }
    }
}

impl Drop for CsiNodeFixture {
    fn drop(&mut self) {
        crate::release_volumes(self.dir.path()).expect("released");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_is_staged_once_for_its_pods_and_is_in_use_until_it_is_unstaged() {
    let node = CsiNodeFixture::reliable();
    node.set_driver(json!({"podInfoOnMount": true}));
    node.unassign("volumeattachments");
    let kubelet = node.start_kubelet("1");
    let first = node.pod("a", claim_source());
    let second = node.pod("b", json!({"persistentVolumeClaim": {"claimName": "data", "readOnly": true}}));
    let attach = async {
        while kubelet.volumes_in_use().is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(node.take_calls(), "");
        node.attach();
    };
    tokio::join!(kubelet.start_pod(&first), attach).0.expect("mounted");
    assert_eq!(kubelet.start_pod(&second).await.expect("mounted"), ["v"]);
    assert_eq!(node.take_calls(), "stage publish publish");
    {
        let state = node.driver.state();
        let root = private_root_dir(node.dir.path()).display().to_string();
        let staged = &state.staged["h"];
        let staging_path = format!("{root}/plugins/kubernetes.io/csi/{DRIVER}/{}/globalmount", sha256("h"));
        assert_eq!((&staged.staging_target_path, staged.secrets["key"].as_str()), (&staging_path, "value"));
        let capability = format!("{:?}", staged.volume_capability);
        assert!(["ext4", "noatime", "SingleNodeWriter"].iter().all(|part| capability.contains(part)), "{capability}");
        let published = &state.published[&format!("{root}/pods/b/volumes/kubernetes.io~csi/pv/mount")];
        assert!(published.readonly && published.secrets.is_empty());
        assert_eq!(
            ["tier", "csi.storage.k8s.io/pod.uid"].map(|key| published.volume_context[key].as_str()),
            ["fast", "b"]
        );
    }
    kubelet.outbox.repeat_storage_lists();
    let is_driver =
        |write: &Write| matches!(write, Write::CsiDrivers(all) if all.drivers[0].topology[TOPOLOGY_KEY] == "n");
    assert!(kubelet.writes().iter().any(is_driver));

    fs::write(kubelet.volumes.pod_dir("a").volume("v").join("file"), "").expect("written");
    kubelet.volumes.drop_volumes("a").await.expect("unmounted");
    assert_eq!(kubelet.volumes_in_use(), [format!("kubernetes.io/csi/{DRIVER}^h")]);
    for uid in ["a", "b"] {
        kubelet.volumes.release(uid).await.expect("unmounted");
    }
    assert_eq!((node.take_calls().as_str(), kubelet.volumes_in_use()), ("unpublish unpublish unstage", vec![]));
    assert_eq!(node.dir.path().join("storage/h/file").metadata().expect("the data stays").gid(), 2000);
    node.assert_clean();
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_kubelet_may_die_before_and_after_the_effect_of_each_call() {
    let crash = Arc::new(Notify::new());
    let mut attempts = BTreeMap::<&str, u32>::new();
    let killer = crash.clone();
    // A call is attempted three times: the first dies before the effect, and the second after it.
    let node = CsiNodeFixture::new(Box::new(move |call, is_done| {
        let attempt = attempts.entry(call).or_default();
        *attempt += u32::from(!is_done);
        if *attempt % 3 != 1 + u32::from(is_done) {
            return Ok(());
        }
        killer.notify_one();
        Err(Status::unavailable("the kubelet is dead"))
    }));
    let first = node.pod("a", claim_source());
    let second = node.pod("b", claim_source());
    let mut deaths = 0;
    for (uid, start) in [("a", Some(&first)), ("b", Some(&second)), ("a", None), ("b", None)] {
        if start.is_none() {
            // A pod that was deleted by force takes its objects with it.
            ["pods", "persistentvolumes", "csidrivers"].into_iter().for_each(|resource| node.unassign(resource));
        }
        loop {
            let kubelet = node.start_kubelet("1");
            kubelet.csi.records.select(|_| false).await.expect("read");
            assert!(node.driver.state().staged.is_empty() || !kubelet.volumes_in_use().is_empty());
            let step = async {
                match start {
                    Some(pod) => kubelet.start_pod(pod).await.map(drop),
                    None => kubelet.volumes.release(uid).await,
                }
            };
            tokio::select! {
                biased;
                () = crash.notified() => deaths += 1,
                result = step => break result.expect("done"),
            }
        }
    }
    assert_eq!(deaths, 12);
    node.assert_clean();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_call_is_undone_if_it_may_have_had_an_effect() {
    for (failing, after_effect, code, expected) in [
        ("stage", false, Code::InvalidArgument, ""),
        ("stage", false, Code::DeadlineExceeded, "unstage"),
        ("stage", true, Code::Internal, "stage unstage"),
        ("publish", false, Code::NotFound, "stage unstage"),
        ("publish", true, Code::Aborted, "stage publish unpublish unstage"),
    ] {
        let node = CsiNodeFixture::new(Box::new(move |call, is_done| {
            if (call, is_done) == (failing, after_effect) { Err(Status::new(code, "injected")) } else { Ok(()) }
        }));
        let kubelet = node.start_kubelet("1");
        let error = kubelet.start_pod(&node.pod("a", claim_source())).await.expect_err("injected").to_string();
        let cause = format!("rpc error: code = {code:?} desc = injected");
        assert_eq!(error, format!("MountVolume.SetUp failed for volume \"v\" : {cause}"));
        kubelet.volumes.release("a").await.expect("released");
        assert_eq!(node.take_calls(), expected, "{failing} {code:?}");
        node.assert_clean();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_that_stays_mounted_keeps_its_files_and_stays_in_use() {
    for (code, expected) in [(Code::Internal, "injected"), (Code::NotFound, "injected"), (Code::Ok, "has left")] {
        let node = CsiNodeFixture::new(Box::new(move |call, _| {
            if call == "unpublish" && code != Code::Ok { Err(Status::new(code, "injected")) } else { Ok(()) }
        }));
        let kubelet = node.start_kubelet("1");
        kubelet.start_pod(&node.pod("a", claim_source())).await.expect("mounted");
        fs::write(kubelet.volumes.pod_dir("a").volume("v").join("file"), "").expect("written");
        // A driver that has lost its state reports a success.
        node.driver.state().published.clear();
        let error = kubelet.volumes.release("a").await.expect_err("still mounted").to_string();
        assert!(error.contains(expected), "{error}");
        assert!(node.dir.path().join("storage/h/file").exists() && !kubelet.volumes_in_use().is_empty());
        assert_eq!(crate::volumes::pod_uids_on_disk(node.dir.path()), ["a"]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn no_pod_reuses_a_mount_whose_attachment_was_lost_or_replaced() {
    let node = CsiNodeFixture::reliable();
    let kubelet = node.start_kubelet("1");
    let first = node.pod("a", claim_source());
    kubelet.start_pod(&first).await.expect("mounted");
    node.unassign("volumeattachments");
    kubelet.start_pod(&first).await.expect_err("detached");
    assert!(!kubelet.volumes.remote_mounts("a").await.expect("listed")[0].is_stale);

    node.attach();
    let key = ("volumeattachments".to_owned(), String::new(), attachment_name());
    node.store.update_checkpoint(|_, objects| objects.get_mut(&key).expect("assigned").uid = "new".into());
    assert!(kubelet.volumes.remote_mounts("a").await.expect("listed")[0].is_stale);
    kubelet.start_pod(&first).await.expect_err("stale");
    kubelet.start_pod(&node.pod("b", claim_source())).await.expect_err("staged under the old attachment");

    kubelet.volumes.unmount("a").await.expect("unmounted");
    kubelet.start_pod(&first).await.expect("mounted");
    assert_eq!(node.take_calls(), "stage publish unpublish unstage stage publish");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_mount_needs_no_guard_if_its_driver_declares_that_a_detach_fences_it() {
    let node = CsiNodeFixture::reliable();
    let kubelet = node.start_kubelet("1");
    kubelet.start_pod(&node.pod("a", claim_source())).await.expect("mounted");
    for fence in ["node", "detach"] {
        let driver = json!({"metadata": {"annotations": {"hactl.io/io-fence": fence}}, "spec": {}});
        node.assign("csidrivers", "", DRIVER, driver);
        let mounts = kubelet.volumes.remote_mounts("a").await.expect("listed");
        assert_eq!(mounts[0].is_fenced_by_detach, fence == "detach");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_attachment_that_a_restore_replaces_leaves_the_mount_usable() {
    let node = CsiNodeFixture::reliable();
    let kubelet = node.start_kubelet("1");
    let pod = node.pod("a", claim_source());
    kubelet.start_pod(&pod).await.expect("mounted");
    let key = ("volumeattachments".to_owned(), String::new(), attachment_name());
    node.store.update_checkpoint(|checkpoint, objects| {
        checkpoint.epoch += 1;
        objects.get_mut(&key).expect("assigned").uid = "restored".into();
    });
    assert!(!kubelet.volumes.remote_mounts("a").await.expect("listed")[0].is_stale);
    kubelet.start_pod(&pod).await.expect("still mounted");
    assert_eq!(node.take_calls(), "stage publish");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_rebooted_node_mounts_an_exclusive_volume_only_after_an_assignment() {
    let node = CsiNodeFixture::reliable();
    let kubelet = node.start_kubelet("1");
    let pod = node.pod("a", claim_source());
    for (awaits_assignment, calls) in [(true, ""), (false, "stage publish")] {
        node.store.update_checkpoint(|checkpoint, _| checkpoint.awaits_assignment = awaits_assignment);
        assert_eq!(kubelet.start_pod(&pod).await.is_err(), awaits_assignment);
        assert_eq!(node.take_calls(), calls);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_restart_needs_no_driver_and_a_reboot_repeats_the_calls() {
    let mut node = CsiNodeFixture::reliable();
    let pod = node.pod("a", claim_source());
    node.start_kubelet("1").start_pod(&pod).await.expect("mounted");
    assert_eq!(node.take_calls(), "stage publish");

    let root = private_root_dir(node.dir.path());
    drop(node.server.take());
    fs::remove_file(root.join("plugins_registry/reg.sock")).expect("removed");
    node.start_kubelet("1").start_pod(&pod).await.expect("still mounted");
    let error = node.start_kubelet("2").start_pod(&pod).await.expect_err("no driver").to_string();
    assert!(error.ends_with("not found in the list of registered CSI drivers"), "{error}");

    node.server = Some(node.driver.serve(&root));
    node.start_kubelet("2").start_pod(&pod).await.expect("mounted");
    assert_eq!(node.take_calls(), "stage publish");

    // A mount that has disappeared is made again.
    let (target, _) = node.driver.state().published.pop_first().expect("published");
    nix::mount::umount(target.as_str()).expect("unmounted");
    fs::remove_dir(target).expect("removed");
    node.start_kubelet("2").start_pod(&pod).await.expect("mounted");
    assert_eq!(node.take_calls(), "stage publish");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_published_volume_is_expanded_and_published_again() {
    for (code, expected) in
        [(Code::Ok, Phase::Finished), (Code::Internal, Phase::Failed), (Code::OutOfRange, Phase::Infeasible)]
    {
        let node = CsiNodeFixture::new(Box::new(move |call, is_done| {
            if call == "expand" && is_done && code != Code::Ok { Err(Status::new(code, "injected")) } else { Ok(()) }
        }));
        node.set_driver(json!({"requiresRepublish": true}));
        node.start_kubelet("1").start_pod(&node.pod("a", claim_source())).await.expect("mounted");
        node.set_volume("2Gi");
        let kubelet = node.start_kubelet("1");
        for _ in 0..2 {
            kubelet.check_volumes().await;
        }
        assert_eq!(node.take_calls(), "stage publish expand publish");
        let report = |write| if let Write::ClaimExpansion(one) = write { Some(one) } else { None };
        let report = kubelet.writes().into_iter().find_map(report).expect("reported");
        assert_eq!((report.phase(), report.size_bytes, report.uid.as_str()), (expected, 2 << 30, "c"));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_block_volume_is_published_and_expanded_at_the_paths_of_kubernetes() {
    let node = CsiNodeFixture::reliable();
    node.edit_volume("volumeMode", json!("Block"));
    let devices = private_root_dir(node.dir.path()).join("plugins/kubernetes.io/csi/volumeDevices");
    let kubelet = node.start_kubelet("1");
    for uid in ["a", "b"] {
        kubelet.start_pod(&node.pod(uid, claim_source())).await.expect("published");
        let target = fs::read_link(kubelet.volumes.pod_dir(uid).volume("v")).expect("a link");
        assert_eq!(target, devices.join("publish/pv").join(uid));
        let metadata = target.metadata().expect("a device");
        assert!(metadata.file_type().is_block_device());
        assert_ne!(metadata.gid(), 2000, "the fsGroup does not apply");
    }
    assert_eq!(PathBuf::from(&node.driver.state().staged["h"].staging_target_path), devices.join("staging/pv"));

    node.edit_volume("capacity", json!({"storage": "2Gi"}));
    kubelet.check_volumes().await;
    drop(kubelet);
    let kubelet = node.start_kubelet("1");
    for uid in ["a", "b"] {
        kubelet.volumes.release(uid).await.expect("unpublished");
    }
    assert_eq!(node.take_calls(), "stage publish publish expand unpublish unpublish unstage");
    assert!(!devices.join("publish/pv").exists() && !devices.join("staging/pv").exists());
    node.assert_clean();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_shared_volume_is_expanded_after_another_node_has_updated_the_claim() {
    let not_required = json!({(objects::kinds::NODE_EXPANSION_NOT_REQUIRED): "true"});
    for (mode, annotations, expected) in [
        ("ReadWriteMany", json!({}), "stage publish expand publish"),
        ("ReadWriteMany", not_required, "stage publish publish"),
        ("ReadWriteOnce", json!({}), "stage publish publish"),
    ] {
        let node = CsiNodeFixture::reliable();
        node.edit_volume("accessModes", json!([mode]));
        let kubelet = node.start_kubelet("1");
        kubelet.start_pod(&node.pod("a", claim_source())).await.expect("mounted");

        node.edit_volume("capacity", json!({"storage": "2Gi"}));
        let claim = json!({"metadata": {"uid": "c", "annotations": annotations}, "spec": {"volumeName": "pv"},
            "status": {"capacity": {"storage": "2Gi"}}});
        node.assign("persistentvolumeclaims", "default", "data", claim);
        kubelet.check_volumes().await;
        kubelet.start_pod(&node.pod("b", claim_source())).await.expect("mounted");
        assert_eq!(node.take_calls(), expected, "{mode} {annotations}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_expansion_that_was_refused_online_is_repeated_before_the_next_pod_starts() {
    let mut is_in_use = true;
    let node = CsiNodeFixture::new(Box::new(move |call, _| {
        is_in_use &= call != "unstage";
        if call == "expand" && is_in_use { Err(Status::failed_precondition("in use")) } else { Ok(()) }
    }));
    let kubelet = node.start_kubelet("1");
    kubelet.start_pod(&node.pod("a", claim_source())).await.expect("mounted");
    node.set_volume("2Gi");
    kubelet.check_volumes().await;

    kubelet.volumes.release("a").await.expect("unmounted");
    kubelet.start_pod(&node.pod("b", claim_source())).await.expect("mounted");
    assert_eq!(node.take_calls(), "stage publish unpublish unstage stage publish expand");
}

#[tokio::test]
#[ignore = "needs root"]
async fn inline_and_ephemeral_volumes_need_their_driver_or_their_own_claim() {
    let inline = |driver: &str| json!({"csi": {"driver": driver}});
    let allows_inline = json!({"volumeLifecycleModes": ["Ephemeral"], "podInfoOnMount": true});
    for (uid, source, driver, expected) in [
        ("a", inline(DRIVER), allows_inline.clone(), Ok("publish unpublish")),
        ("a", inline(DRIVER), json!({}), Err("volume mode \"Ephemeral\" not supported")),
        ("a", inline(PROFILE.volume_driver), json!({}), Err("volume mode \"Ephemeral\" not supported")),
        ("a", claim_source(), allows_inline, Err("volume mode \"Persistent\" not supported")),
        ("a", json!({"ephemeral": {}}), json!({}), Ok("stage publish unpublish unstage")),
        ("b", json!({"ephemeral": {}}), json!({}), Err("PVC default/b-v was not created for pod default/b")),
    ] {
        let node = CsiNodeFixture::reliable();
        node.set_driver(driver);
        node.set_claim(&format!("{uid}-v"), "a");
        let kubelet = node.start_kubelet("1");
        let started = kubelet.start_pod(&node.pod(uid, source)).await;
        kubelet.volumes.release(uid).await.expect("released");
        match expected {
            Ok(calls) => assert_eq!(started.map(|_| node.take_calls()).expect("mounted"), calls),
            Err(part) => assert!(started.expect_err(part).to_string().contains(part), "{part}"),
        }
        node.assert_clean();
    }
}

#[test]
fn only_csi_plugins_with_a_valid_name_and_version_register() {
    for (kind, name, version, is_accepted) in [
        ("CSIPlugin", "Disk.example.com", "v1.9.0", true),
        ("DevicePlugin", "example.com", "1.0.0", false),
        ("CSIPlugin", "../x", "1.0.0", false),
        ("CSIPlugin", LOCAL_DRIVER, "1.0.0", false),
        ("CSIPlugin", "example.com", "0.3.0", false),
    ] {
        let r#type = kind.into();
        let supported_versions = vec![version.into()];
        let info = PluginInfo { r#type, name: name.into(), endpoint: String::new(), supported_versions };
        assert_eq!(registry::rejection(&info).is_none(), is_accepted, "{info:?}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_secret_that_the_driver_repeats_is_redacted() {
    let node = CsiNodeFixture::new(Box::new(|_, _| Err(Status::invalid_argument("mount -o password=value failed"))));
    let kubelet = node.start_kubelet("1");
    let error = kubelet.start_pod(&node.pod("a", claim_source())).await.expect_err("not mounted").to_string();
    assert!(error.contains("mount -o password=[redacted] failed"), "{error}");
}
