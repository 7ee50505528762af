//! Detects from a node's Hello that the whole store went back in time, as when the only master's disk is restored.
//!
//! Such a node keeps its session, so that its pods are not evicted, but gets no assignments: they would reuse
//! revisions, and stop the pods that the store has forgotten. Only the operator can accept that loss, by starting a new
//! epoch. The finding is stored, because the store's revision soon overtakes the node's.
//!
//! Each assignment carries a proof of its revision, which only a master can make, and the node returns it in its Hello.
//!
//! **Invariant:** a node that lies about its revision affects only itself, and the status blames only that node.

use std::collections::BTreeSet;
use std::time::Duration;

use problem::{Code, Problem, Subject};
use rpc::pb;
use serde::{Deserialize, Serialize};
use state::resource::NODES;
use state::{Key, Resource, Revision, State};
use tonic::Status;

use super::SessionManager;
use crate::storage::records;

/// The internal resource that holds one finding per node name.
const FINDINGS: Resource<'static> = Resource::new(records::GROUP, "rollbacks");
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The record of a node that has followed a revision which the store has lost.
#[derive(Serialize, Deserialize)]
struct Finding {
    uid: String,
    epoch: u64,
    node_revision: Revision,
    store_revision: Revision,
    /// Whether the node had a valid proof of `node_revision`.
    #[serde(default)]
    is_proven: bool,
}

impl Finding {
    /// A new epoch ends a finding, and so does the deletion of its Node.
    fn is_current(&self, state: &State, node: &str, epoch: u64) -> bool {
        self.epoch == epoch && state.get(&Key::node(node)).is_some_and(|node| node.header.uid == self.uid)
    }
}

/// The first confirmed state of this process. While it is the only master, a node that it has not served yet cannot
/// have followed a later revision, however late that node connects.
pub(super) struct Baseline {
    revision: Revision,
    /// The number of masters that had ever joined.
    members: usize,
    /// The UIDs of the nodes without a session so far. Empty if there were other masters.
    unseen: BTreeSet<String>,
}

impl Baseline {
    fn new(state: &State) -> Self {
        let mut unseen = BTreeSet::new();
        if master_names(state).len() == 1 {
            unseen.extend(state.list(NODES, None).map(|(_, node)| node.header.uid.clone()));
        }
        Self { revision: state.revision(), members: records::members(state).len(), unseen }
    }

    /// Returns the highest revision that the node can have followed without a rollback.
    fn limit(&self, state: &State, uid: &str) -> Revision {
        let applies = self.unseen.contains(uid) && records::members(state).len() == self.members;
        if applies { self.revision } else { state.revision() }
    }
}

fn master_names(state: &State) -> Vec<String> {
    let current = records::members(state).into_iter().filter(|(_, member)| !member.removed);
    current.map(|(_, member)| member.name).collect()
}

impl SessionManager {
    /// Records the revision at which this master starts, as soon as a leader confirms it.
    pub(crate) async fn record_baseline(self) {
        let state = loop {
            match self.replica().read().await {
                Ok(state) => break state,
                Err(error) => tracing::debug!(%error, "failed to read the initial revision; retrying"),
            }
            tokio::time::sleep(READ_RETRY_DELAY).await;
        };
        self.0.baseline.lock().get_or_insert_with(|| Baseline::new(&state));
    }

    /// Returns whether the node has followed revisions that the store has lost, and stores that finding. `state` must
    /// be confirmed by a read index after `hello` arrived.
    ///
    /// # Errors
    /// Fails if the finding cannot be stored.
    pub(super) async fn detect_rollback(&self, state: &State, hello: &pb::Hello) -> Result<bool, Status> {
        let epoch = self.0.deps.epoch;
        let key = FINDINGS.key("", &hello.node);
        let stored = state.get(&key).and_then(|record| records::spec::<Finding>(record));
        if stored.is_some_and(|finding| finding.is_current(state, &hello.node, epoch)) {
            return Ok(true);
        }

        let store_revision = {
            let mut baseline = self.0.baseline.lock();
            let baseline = baseline.get_or_insert_with(|| Baseline::new(state));
            let limit = baseline.limit(state, &hello.uid);
            if hello.epoch != epoch || hello.revision <= limit {
                baseline.unseen.remove(&hello.uid);
                return Ok(false);
            }
            limit
        };

        let is_proven = self.prover(&hello.uid).was_sent_revision(hello);
        let finding =
            Finding { uid: hello.uid.clone(), epoch, node_revision: hello.revision, store_revision, is_proven };
        let command = records::command(Vec::new(), records::put(key, &finding, false, self.now()), self.now());
        records::check_applied(records::propose(self.replica(), command).await?)?;
        tracing::error!("{}", describe(state, &hello.node, &finding));
        Ok(true)
    }
}

/// Describes one node that is ahead of `state` in `epoch`: as `DatabaseRolledBack` if any has a proof, or else as
/// `NodeAhead`.
pub fn problem(state: &State, epoch: u64) -> Option<Problem> {
    let stored = state.list(FINDINGS, None).filter_map(|(key, record)| Some((key, records::spec::<Finding>(record)?)));
    let current = stored.filter(|(key, finding)| finding.is_current(state, &key.name, epoch));
    let (key, finding) = current.min_by_key(|(_, finding)| !finding.is_proven)?;
    Some(describe(state, &key.name, &finding))
}

fn describe(state: &State, node: &str, finding: &Finding) -> Problem {
    if !finding.is_proven {
        let message = format!(
            "node {node} claims without proof to have followed revision {}, but the database held only {}. It gets \
             no changes",
            finding.node_revision, finding.store_revision
        );
        let remedy = format!(
            "If the masters run from older copies of their disks, see docs/reference/problems.md#nodeahead. \
             Otherwise the node is faulty or compromised: `kubectl delete node {node}`"
        );
        return Problem::new(Code::NodeAhead, message, remedy).about(Subject::node(node));
    }

    let masters = master_names(state);
    let place = match masters.as_slice() {
        [only] => only.as_str(),
        _ => "one master, after stopping all of them",
    };
    let message = format!(
        "the database was rolled back on master {}: node {node} has followed revision {}, but the disk held only {}. \
         Nodes that are ahead keep their pods and get no changes",
        masters.join(", "),
        finding.node_revision,
        finding.store_revision
    );
    let remedy = format!(
        "Put the newer disk back, or accept the loss, which stops the pods created since: run `hactl cluster recover \
         --from-this-member` on {place}"
    );
    Problem::new(Code::DatabaseRolledBack, message, remedy)
}
