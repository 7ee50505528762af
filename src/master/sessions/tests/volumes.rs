//! Tests of what a node gets for its CSI volumes, and of what it may write about them.

use control::object::record;
use control::storage::csi::CsiVolume;
use pb::claim_expansion::Phase;
use pb::write::Write;
use state::resource::{CLAIMS, CSI_NODES, VOLUMES};

use super::*;
use crate::sessions::assignment::AssignmentTracker;

const IN_USE: &str = "kubernetes.io/csi/csi.example.com^h";

/// Returns a cluster in which a pod on `n1` uses a volume that is attached and has grown to 2Gi.
fn cluster_with_volume() -> State {
    let mut state = cluster();
    let secret = |name: &str| json!({"name": name, "namespace": "other"});
    for name in ["stage", "controller"] {
        store(&mut state, "secrets", &json!({"metadata": {"name": name, "namespace": "other", "uid": name}}));
    }
    let source = json!({"driver": "csi.example.com", "volumeHandle": "h", "nodeStageSecretRef": secret("stage"),
        "controllerPublishSecretRef": secret("controller")});
    let claim = json!({"name": "data", "namespace": "tenant", "uid": "claim"});
    let spec = json!({"csi": source, "capacity": {"storage": "2Gi"}, "claimRef": claim});
    store(&mut state, "persistentvolumes", &json!({"metadata": {"name": "v", "uid": "v"}, "spec": spec}));
    let status = json!({"phase": "Bound", "capacity": {"storage": "1Gi"},
        "conditions": [{"type": "FileSystemResizePending", "status": "True"}]});
    store(
        &mut state,
        "persistentvolumeclaims",
        &json!({"metadata": claim, "spec": {"volumeName": "v"}, "status": status}),
    );
    let mut user = pod("tenant", "web", "Pending");
    user["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    store(&mut state, "pods", &user);

    let volume = CsiVolume::from_record(state.get(&VOLUMES.key("", "v")).expect("stored"));
    let name = volume.expect("intact").expect("external").attachment_key("n1").name;
    let attachment = json!({"metadata": {"name": name, "uid": "a"}, "status": {"attached": true}});
    let put = record::put(&objects::kinds::builtin::VOLUME_ATTACHMENT, &attachment).expect("an object");
    let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
    state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &command);
    state
}

async fn write(sessions: &SessionManager, node: &str, write: Write) -> u32 {
    sessions.write_off_session(node, node, pb::Write { id: 1, write: Some(write) }).await.code
}

fn stored(sessions: &SessionManager, key: &Key) -> Value {
    record::parse(sessions.state().get(key).expect("an object")).expect("readable")
}

fn assigned_resources(sessions: &SessionManager, node: &str) -> String {
    let mut tracker = AssignmentTracker::default();
    let mut update = tracker.full(&sessions.state(), node, 1);
    let objects = tracker.next_part(&mut update, usize::MAX).objects;
    let mut resources = Vec::from_iter(objects.into_iter().filter_map(|object| Some(object.name?.resource)));
    resources.sort();
    resources.join(" ")
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_only_its_own_secrets_and_an_attachment_only_for_a_volume_in_use() {
    let (sessions, _senders) = sessions(cluster_with_volume());
    assert_eq!(assigned_resources(&sessions, "n1"), "persistentvolumeclaims persistentvolumes pods volumesecrets");
    for node in ["n1", "n2"] {
        assert_eq!(
            write(&sessions, node, Write::VolumesInUse(pb::VolumesInUse { names: vec![IN_USE.into()] })).await,
            200
        );
    }
    let status = json!({"status": node_status("192.0.2.1", "n1")});
    assert_eq!(write(&sessions, "n1", Write::NodeStatus(status.to_string().into())).await, 200);
    assert!(assigned_resources(&sessions, "n1").contains("volumeattachments"));
    assert_eq!(assigned_resources(&sessions, "n2"), "");
}

#[tokio::test(start_paused = true)]
async fn a_volume_secret_that_changes_constantly_is_sent_at_a_limited_rate() {
    let mut state = cluster_with_volume();
    let mut tracker = AssignmentTracker::default();
    tracker.full(&state, "n1", 1);
    let metadata = json!({"name": "stage", "namespace": "other", "uid": "stage"});
    let is_sent = |version: &usize| {
        let data = json!({"key": "A".repeat((1 << 20) + 4 * version)});
        store(&mut state, "secrets", &json!({"metadata": metadata, "data": data}));
        tracker.changes(&state, "n1", 1).is_some()
    };
    let sent = (0..40).take_while(is_sent).count();
    assert!((30..=33).contains(&sent), "{sent} versions of 1 MiB were sent at once");

    store(&mut state, "pods", &pod("tenant", "second", "Pending"));
    let changes = |tracker: &mut AssignmentTracker| {
        let mut update = tracker.changes(&state, "n1", 1).expect("a change");
        let objects = tracker.next_part(&mut update, usize::MAX).objects;
        Vec::from_iter(objects.into_iter().filter_map(|object| Some(object.name?.resource)))
    };
    assert_eq!(changes(&mut tracker), ["pods"]);
    tokio::time::sleep_until(tracker.deferred_until().expect("a deferred Secret")).await;
    assert_eq!(changes(&mut tracker), ["volumesecrets"]);
}

#[tokio::test(start_paused = true)]
async fn a_driver_is_registered_unless_its_topology_is_forbidden() {
    let (sessions, _senders) = sessions(cluster());
    let driver = |name: &str, label: &str| pb::CsiDriver {
        name: name.into(),
        node_id: "id".into(),
        topology: [(label.to_owned(), "a".to_owned())].into(),
        max_volumes: 3,
    };
    let drivers = vec![driver("good.example", "example.com/zone"), driver("bad.example", "node-role.kubernetes.io/a")];
    assert_eq!(write(&sessions, "n1", Write::CsiDrivers(pb::CsiDrivers { drivers })).await, 409);
    let entry = json!({"name": "good.example", "nodeID": "id", "topologyKeys": ["example.com/zone"],
        "allocatable": {"count": 3}});
    assert_eq!(stored(&sessions, &CSI_NODES.key("", "n1"))["spec"]["drivers"], json!([entry]));
    let metadata = stored(&sessions, &Key::node("n1"))["metadata"].take();
    assert_eq!(metadata["labels"], json!({"example.com/zone": "a"}));
    assert_eq!(metadata["annotations"]["csi.volume.kubernetes.io/nodeid"], r#"{"good.example":"id"}"#);
}

#[tokio::test(start_paused = true)]
async fn only_the_node_of_a_claim_reports_its_expansion() {
    let (sessions, _senders) = sessions(cluster_with_volume());
    for (node, gib, code, capacity) in [("n2", 2, 403, "1Gi"), ("n1", 3, 409, "1Gi"), ("n1", 2, 200, "2Gi")] {
        let report = pb::ClaimExpansion {
            namespace: "tenant".into(),
            name: "data".into(),
            uid: "claim".into(),
            phase: Phase::Finished.into(),
            size_bytes: gib << 30,
            message: String::new(),
        };
        assert_eq!(write(&sessions, node, Write::ClaimExpansion(report)).await, code);
        let claim = stored(&sessions, &control::storage::claim_key("tenant", "data"));
        assert_eq!(claim["status"]["capacity"]["storage"], capacity);
        assert_eq!(claim["status"]["conditions"][0].is_null(), code == 200);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_node_of_a_volume_reports_its_creation() {
    use objects::kinds::{LOCAL_DRIVER, SELECTED_NODE, VOLUME_CREATED};

    let mut state = cluster();
    let metadata = json!({"name": "v", "uid": "v", "annotations": {SELECTED_NODE: "n1"}});
    let spec = json!({"csi": {"driver": LOCAL_DRIVER, "volumeHandle": "v"}, "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem", "persistentVolumeReclaimPolicy": "Delete"});
    store(&mut state, "persistentvolumes", &json!({"metadata": metadata, "spec": spec}));
    let (sessions, _senders) = sessions(state);

    for (node, uid, code) in [("n2", "v", 403), ("n1", "other", 404), ("n1", "v", 200)] {
        let report = pb::VolumeCreated { name: "v".into(), uid: uid.into() };
        assert_eq!(write(&sessions, node, Write::VolumeCreated(report)).await, code);
        let volume = stored(&sessions, &VOLUMES.key("", "v"));
        assert_eq!(volume["metadata"]["annotations"][VOLUME_CREATED] == "true", code == 200);
    }
}

#[test]
fn a_node_learns_whether_a_claim_has_a_single_writer() {
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;
    use objects::sharing::SharingMode;

    let mut state = cluster();
    let key = CLAIMS.key("tenant", "data");
    for (modes, expected) in [
        (json!(["ReadWriteOncePod"]), SharingMode::OnePod),
        (json!(["ReadWriteOnce", "ReadOnlyMany"]), SharingMode::OneNode),
        (json!(["ReadWriteOnce", "ReadWriteMany"]), SharingMode::Any),
    ] {
        let metadata = json!({"name": "data", "namespace": "tenant", "uid": "claim"});
        store(&mut state, "persistentvolumeclaims", &json!({"metadata": metadata, "spec": {"accessModes": modes}}));
        let sent = crate::sessions::volumes::claim_for_node(&key, state.get(&key).expect("stored"));
        let sent: PersistentVolumeClaim = serde_json::from_value(sent).expect("a claim");
        assert_eq!(SharingMode::from_claim(&sent), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_only_its_own_volume_for_a_kept_folder_and_an_order_to_erase_lasts() {
    let mut state = cluster();
    let metadata = json!({"name": "back", "uid": "back", "annotations": {objects::kinds::SELECTED_NODE: "n1"}});
    store(&mut state, "persistentvolumes", &json!({"metadata": metadata}));
    let (sessions, _senders) = sessions(state);
    let report = async |node: &str, names: &[&str], deleted_at| {
        let folder = |name: &&str| pb::VolumeFolder { name: (*name).into(), claim: String::new(), deleted_at };
        let folders = pb::VolumeFolders { folders: names.iter().map(folder).collect() };
        assert_eq!(write(&sessions, node, Write::VolumeFolders(folders)).await, 200);
    };

    report("n1", &["back", "gone"], Some(1)).await;
    report("n2", &["back"], Some(1)).await;
    assert_eq!([assigned_resources(&sessions, "n1"), assigned_resources(&sessions, "n2")], ["persistentvolumes", ""]);
    assert_eq!(volume_folders::problems(&sessions.state()).count(), 0, "a kept folder needs no claim");

    let order = volume_folders::erase(&sessions.state(), "gone", jiff::Timestamp::UNIX_EPOCH).expect("a kept folder");
    sessions.replica().propose(order).await.expect("written");
    report("n1", &["gone"], Some(1)).await;
    assert_eq!(assigned_resources(&sessions, "n1"), rpc::markers::ERASED_VOLUME);
    assert!(!volume_folders::may_have(&sessions.state(), "n1", "gone"));

    report("n1", &["gone"], Some(2)).await;
    assert_eq!(assigned_resources(&sessions, "n1"), "", "it was deleted once more");
}
