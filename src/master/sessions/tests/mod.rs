//! Sessions over an in-memory replica, in virtual time: what a tenant can do to a node, and a node to the cluster.

mod assignments;
mod node_writes;

use serde_json::{Value, json};
use state::{Command, EntryId, Op};

use super::*;

#[derive(Debug)]
struct NoEncryption;

impl Sealer for NoEncryption {
    fn seal(&self, _: &str, _: &[u8]) -> Result<Option<(String, Vec<u8>)>, String> {
        Ok(None)
    }

    fn open(&self, _: &str, _: &str, blob: &[u8]) -> Result<Vec<u8>, String> {
        Ok(blob.to_vec())
    }
}

/// Sessions end when these are dropped.
pub(super) type Senders = (watch::Sender<Vec<String>>, watch::Sender<pb::Trust>);

pub(super) fn sessions(root: State) -> (Sessions, Senders) {
    let senders = Senders::default();
    let parts = Parts {
        replica: replica::memory::start_with(root),
        heard: Heard::default(),
        cluster_id: "c".into(),
        epoch: 1,
        masters: senders.0.subscribe(),
        trust: senders.1.subscribe(),
        now: Arc::new(|| jiff::Timestamp::UNIX_EPOCH),
        seeds: Arc::new(Seeds::new(1)),
        sealer: Arc::new(NoEncryption),
        epochs: None,
        other_masters: None,
        shutdown: CancellationToken::new(),
    };
    (Sessions::new(parts), senders)
}

fn put(resource: &str, object: &Value) -> Command {
    let put = control::record::put(writes::kind(resource).expect("a kind"), object).expect("an object");
    Command { ops: vec![Op::put(put)], ..Command::default() }
}

fn store(root: &mut State, resource: &str, object: &Value) {
    let applied = root.apply(EntryId { term: 1, index: root.revision() + 1 }, &put(resource, object));
    assert_eq!(applied.outcome.refusal, None);
}

/// The Ready nodes `n1` and `n2` on two machines, and the namespaces `default`, `tenant` and `other`.
fn cluster() -> State {
    let mut root = State::default();
    for name in ["default", "tenant", "other"] {
        store(&mut root, "namespaces", &json!({"metadata": {"name": name, "uid": name}}));
    }
    for number in [1, 2] {
        let (name, cidr) = (format!("n{number}"), format!("10.244.{number}.0/24"));
        let status = node_status(&format!("192.0.2.{number}"), &name);
        let node = json!({"metadata": {"name": name, "uid": name}, "spec": {"podCIDR": cidr}, "status": status});
        store(&mut root, "nodes", &node);
    }
    root
}

fn node_status(address: &str, boot_id: &str) -> Value {
    json!({"addresses": [{"type": "InternalIP", "address": address}], "nodeInfo": {"bootID": boot_id},
        "conditions": [{"type": "Ready", "status": "True"}]})
}

/// A pod on `n1` whose uid is its name.
fn pod(namespace: &str, name: &str, phase: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": namespace, "uid": name},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}, "status": {"phase": phase}})
}
