//! Tests of what nodes bring back into a restored state. The snapshot is of epoch 0.

use state::resource::{CLAIMS, PODS, VOLUMES};

use super::*;
use crate::pki::keyring::EncryptionKeyring;
use crate::storage::records::{self, GapRecord};

/// A revision after the snapshot.
const LATER: Revision = 1000;

struct Cluster {
    sessions: SessionManager,
    _keep: (SessionWatchSenders, tempfile::TempDir),
}

/// Restores a snapshot with the nodes `n1` to `n3`, the controllers of [`owned`], and these objects.
fn restore(asks_nodes: bool, saved: &[(&str, Value)]) -> Cluster {
    let mut state = cluster();
    store(&mut state, "nodes", &json!({"metadata": {"name": "n3", "uid": "n3"}}));
    for (resource, name) in [("replicasets.apps", "web"), ("statefulsets.apps", "db"), ("daemonsets.apps", "agent")] {
        store(&mut state, resource, &json!({"metadata": {"name": name, "namespace": "default", "uid": name}}));
    }
    for node in ["n1", "n2", "n3"] {
        report(&mut state, node, 0, Vec::new());
    }
    for (resource, object) in saved {
        store(&mut state, resource, object);
    }
    let gap = GapRecord { epoch: 0, revision: state.revision(), until_epoch: 1, asks_nodes };
    state.apply(state.applied(), &records::record_gap(&gap, jiff::Timestamp::UNIX_EPOCH));

    let dir = tempfile::tempdir().expect("a directory");
    let pki = rpc::pki::PkiDir::new(dir.path());
    pki.write_data_keys(&rpc::pki::DataEncryptionKeys::generate().expect("a key")).expect("written");
    let keyring = EncryptionKeyring::load(pki).expect("readable");
    let (sessions, senders) =
        sessions_with_encryptor(replica::memory::start_with(state), control::Services::default(), keyring);
    Cluster { sessions, _keep: (senders, dir) }
}

/// Returns a running pod. `uid` is its name, optionally followed by a slash and a suffix, and begins with the name of
/// its controller and a hyphen.
fn owned(uid: &str, node: &str) -> (&'static str, Value) {
    let name = uid.split('/').next().expect("a name");
    let owner = name.split('-').next().expect("an owner");
    let mut pod = pod("default", name, "Running");
    pod["metadata"]["uid"] = uid.into();
    pod["metadata"]["ownerReferences"] = json!([{"kind": "Any", "name": owner, "uid": owner, "controller": true}]);
    pod["spec"]["nodeName"] = node.into();
    ("pods", pod)
}

fn with_claim((resource, mut pod): (&'static str, Value)) -> (&'static str, Value) {
    pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    (resource, pod)
}

/// Returns the claim `data` with this UID, and its volume of that name.
fn bound(namespace: &str, uid: &str) -> [(&'static str, Value); 2] {
    let metadata = json!({"name": "data", "namespace": namespace, "uid": uid});
    let claim = json!({"metadata": metadata, "spec": {"volumeName": uid, "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}, "status": {"phase": "Bound"}});
    let volume = json!({"metadata": {"name": uid, "uid": format!("volume-{uid}")},
        "spec": {"claimRef": metadata, "capacity": {"storage": "2Gi"}, "storageClassName": "local-path"}});
    [(CLAIMS.name, claim), (VOLUMES.name, volume)]
}

impl Cluster {
    /// Returns the objects as they were sent to `node` at `revision`.
    fn sent(&self, node: &str, revision: Revision, objects: &[(&str, Value)]) -> Vec<pb::AssignedObject> {
        let objects = objects.iter().map(|(resource, object)| {
            let uid = objects::meta::text(object, &["metadata", "uid"]).to_owned();
            let name = Some(pb::ObjectName { resource: (*resource).to_owned(), uid, ..Default::default() });
            pb::AssignedObject { name, revision, json: object.to_string().into(), ..Default::default() }
        });
        self.sessions
            .prover(node)
            .add_proofs(pb::Assignment { objects: objects.collect(), ..Default::default() })
            .objects
    }

    async fn offer(&self, node: &str, objects: Vec<pb::AssignedObject>) {
        let pod_uids = objects.iter().filter_map(|object| Some(object.name.clone()?.uid)).collect();
        let survivors = Some(pb::Survivors { pod_uids, objects });
        let hello = pb::Hello { node: node.into(), uid: node.into(), survivors, ..Default::default() };
        self.sessions.adopt_survivors(self.sessions.state(), &hello).await.expect("a session");
    }

    /// Lets `node` offer what it got after the snapshot.
    async fn connect(&self, node: &str, objects: &[(&str, Value)]) {
        self.offer(node, self.sent(node, LATER, objects)).await;
    }

    fn uids(&self, resource: state::Resource<'_>) -> Vec<String> {
        self.sessions.state().list(resource, None).map(|(_, stored)| stored.header.uid.clone()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn exactly_the_running_pods_remain_in_any_order_of_the_nodes() {
    let saved = [owned("web-a", "n1"), owned("web-b", "n2"), owned("db-0/old", "n2"), owned("agent-a", "n2")];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let cluster = restore(true, &saved);
        let offers = [
            ("n1", cluster.sent("n1", 1, &saved[..1])),
            ("n2", cluster.sent("n2", LATER, &[owned("agent-b", "n2")])),
            ("n3", cluster.sent("n3", LATER, &[owned("web-c", "n3"), owned("db-0/new", "n3")])),
        ];
        for (node, objects) in order.map(|index| offers[index].clone()) {
            cluster.offer(node, objects).await;
        }
        assert_eq!(cluster.uids(PODS), ["agent-b", "db-0/new", "web-a", "web-c"], "{order:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_a_place_does_not_return() {
    let saved = [owned("web-a", "n1"), owned("db-0", "n1"), owned("agent-a", "n2")];
    let cluster = restore(true, &saved);
    cluster.connect("n1", &saved[..2]).await;

    let newer = ["web-b", "db-0/other", "db-1", "agent-b", "unknown-a"].map(|uid| owned(uid, "n3"));
    cluster.connect("n3", &newer).await;
    assert_eq!(cluster.uids(PODS), ["agent-a", "db-0", "web-a"]);
}

#[tokio::test(start_paused = true)]
async fn only_what_was_sent_to_the_node_after_the_snapshot_returns() {
    type Offer = fn(&Cluster) -> Vec<pb::AssignedObject>;
    let honest: Offer = |cluster| cluster.sent("n2", LATER, &[owned("web-b", "n2")]);
    let outdated: Offer = |cluster| cluster.sent("n2", 1, &[owned("web-b", "n2")]);
    let stolen: Offer = |cluster| cluster.sent("n3", LATER, &[owned("web-b", "n2")]);
    let edited: Offer = |cluster| {
        let mut objects = cluster.sent("n2", LATER, &[owned("web-b", "n2")]);
        objects[0].json = owned("web-c", "n2").1.to_string().into();
        objects
    };

    for (case, asks_nodes, offer, pod) in [
        ("honest", true, honest, "web-b"),
        ("--snapshot-only", false, honest, "web-a"),
        ("outdated", true, outdated, "web-a"),
        ("stolen", true, stolen, "web-a"),
        ("edited", true, edited, "web-a"),
    ] {
        let cluster = restore(asks_nodes, &[owned("web-a", "n1")]);
        cluster.offer("n2", offer(&cluster)).await;
        assert_eq!(cluster.uids(PODS), [pod], "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_newer_claim_returns_with_its_volume_and_namespace() {
    let cluster = restore(true, &[]);
    cluster.connect("n1", &bound("newer", "one")).await;

    assert_eq!(cluster.uids(VOLUMES), ["volume-one"]);
    let state = cluster.sessions.state();
    let claim = control::object::record::parse(state.get(&CLAIMS.key("newer", "data")).expect("the claim"));
    let expected = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        "storageClassName": "local-path", "volumeName": "one"});
    assert_eq!(claim.expect("readable")["spec"], expected);
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_was_created_again_replaces_the_saved_one_unless_that_is_in_use() {
    let saved = [&bound("default", "old")[..], &[with_claim(owned("db-0/old", "n1"))]].concat();
    let newer = [&bound("default", "new")[..], &[with_claim(owned("db-0/new", "n2"))]].concat();

    for (is_in_use, kept) in [(false, "new"), (true, "old")] {
        let cluster = restore(true, &saved);
        cluster.connect("n1", if is_in_use { &saved } else { &[] }).await;
        cluster.connect("n2", &newer).await;

        let found = [PODS, CLAIMS, VOLUMES].map(|resource| cluster.uids(resource)).concat();
        assert_eq!(found, [format!("db-0/{kept}"), kept.to_owned(), format!("volume-{kept}")]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_workload_that_was_created_again_keeps_its_pod_and_its_new_claim() {
    let saved = [with_claim(owned("web-a", "n1")), with_claim(owned("web-b", "n1"))];
    let cluster = restore(true, &[&bound("default", "old")[..], &saved].concat());
    let mut pod = with_claim(owned("web-c", "n2"));
    pod.1["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "again", "controller": true}]);

    cluster.connect("n2", &[&bound("default", "new")[..], &[pod]].concat()).await;
    assert_eq!([PODS, CLAIMS].map(|resource| cluster.uids(resource)).concat(), ["web-c", "new"]);
}
