//! Tests of node sessions over an in-memory replica in virtual time: a tenant cannot harm a node, nor a node the
//! cluster.

mod assignments;
mod audit;
mod duplicates;
mod heartbeats;
mod node_writes;
mod old_store;
mod successors;
mod survivors;
mod volumes;

use control::context::EncryptionError;
use serde_json::{Value, json};
use state::{Command, RaftEntryId, StoreTransactionOp};

use super::*;

#[derive(Debug)]
struct PlaintextTestEncryptor;

impl SecretEncryptor for PlaintextTestEncryptor {
    fn encrypt(&self, _: &str, _: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        Ok(None)
    }

    fn decrypt(&self, _: &str, _: &str, blob: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(blob.to_vec())
    }
}

/// The senders of the masters' addresses and CAs. Sessions end when they are dropped.
pub(crate) type SessionWatchSenders = (watch::Sender<Vec<String>>, watch::Sender<pb::Trust>);

pub(super) fn sessions(state: State) -> (SessionManager, SessionWatchSenders) {
    sessions_with_services(state, control::Services::default())
}

fn sessions_with_services(state: State, services: control::Services) -> (SessionManager, SessionWatchSenders) {
    sessions_on(replica::memory::start_with(state), services)
}

pub(crate) fn sessions_on(replica: Replica, services: control::Services) -> (SessionManager, SessionWatchSenders) {
    sessions_with_encryptor(replica, services, Arc::new(PlaintextTestEncryptor))
}

fn sessions_with_encryptor(
    replica: Replica,
    services: control::Services,
    encryptor: Arc<dyn SecretEncryptor>,
) -> (SessionManager, SessionWatchSenders) {
    let senders = SessionWatchSenders::default();
    let parts = SessionDependencies {
        replica,
        heartbeats: NodeHeartbeats::default(),
        cluster_id: "c".into(),
        epoch: 1,
        masters: senders.0.subscribe(),
        trust: senders.1.subscribe(),
        cluster_settings: Default::default(),
        now: Arc::new(|| jiff::Timestamp::UNIX_EPOCH),
        seeds: Arc::new(SeedGenerator::new(1)),
        settings: watch::channel(Arc::default()).1,
        services: Arc::new(services),
        encryptor,
        epochs: None,
        other_masters: None,
        shutdown: CancellationToken::new(),
    };
    (SessionManager::new(parts), senders)
}

fn put(resource: &str, object: &Value) -> Command {
    let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
    let put = control::object::record::put(
        objects::ServedKindSet::builtin().by_resource(group, resource).expect("a kind"),
        object,
    )
    .expect("an object");
    Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }
}

pub(crate) fn store(state: &mut State, resource: &str, object: &Value) {
    let applied = state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &put(resource, object));
    assert_eq!(applied.outcome.rejection, None);
}

/// Returns a state with the Ready nodes `n1` and `n2` on two machines, and the namespaces `default`, `tenant` and
/// `other`.
pub(crate) fn cluster() -> State {
    let mut state = State::default();
    for name in ["default", "tenant", "other"] {
        store(&mut state, "namespaces", &json!({"metadata": {"name": name, "uid": name}}));
    }
    for number in [1, 2] {
        let name = format!("n{number}");
        let cidr = format!("10.244.{number}.0/24");
        let status = node_status(&format!("192.0.2.{number}"), &name);
        let node = json!({"metadata": {"name": name, "uid": name}, "spec": {"podCIDR": cidr}, "status": status});
        store(&mut state, "nodes", &node);
    }
    state
}

fn node_status(address: &str, boot_id: &str) -> Value {
    json!({"addresses": [{"type": "InternalIP", "address": address}], "nodeInfo": {"bootID": boot_id},
        "conditions": [{"type": "Ready", "status": "True"}]})
}

/// Returns a pod on `n1` whose UID is its name.
fn pod(namespace: &str, name: &str, phase: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": namespace, "uid": name},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}, "status": {"phase": phase}})
}

/// Returns a stray pod that writes to the claim `data`.
pub(crate) fn stray(namespace: &str, name: &str) -> pb::StrayPod {
    let namespace = namespace.into();
    let name = name.into();
    pb::StrayPod { namespace, name, uid: "stray".into(), writes_shared_storage: true, claims: vec!["data".into()] }
}

/// Stores the report of a node whose UID is its name.
pub(crate) fn report(state: &mut State, node: &str, epoch: u64, pods: Vec<pb::StrayPod>) {
    let command = reports::record(state, (node, node), &pb::StrayPods { epoch, pods }, jiff::Timestamp::UNIX_EPOCH);
    let command = command.expect("a valid report").expect("a changed report");
    let applied = state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &command);
    assert_eq!(applied.outcome.rejection, None);
}
