//! Detects that two machines claim the same Node, for example after a VM or data directory was cloned.
//!
//! The masters decide which machine owns the Node. This module sends this machine's claim and handles a rejection.
//!
//! **Invariant:** a machine that may be a copy starts no pod from its saved assignment and runs no proxy.

use std::path::Path;
use std::time::Duration;

use rpc::pb;
use rpc::pb::rejection::Kind;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::host::machine_id;
use crate::store::checkpoint::{CheckpointStore, CheckpointedMachineIdentity, KubeletCheckpoint};

/// A machine is certainly a copy after it has been rejected as one for this long. Heartbeats that a stalled master
/// processes late can cause a single rejection.
const CONFIRMATION_TIME: Duration = Duration::from_secs(10);

/// Whether the node's data dir was rejected in favour of another machine, or has not had a session since it came to
/// this machine.
pub fn is_copy(data_dir: &Path) -> bool {
    let Ok(store) = CheckpointStore::open(data_dir) else { return false };
    let checkpoint = store.load().machine;
    let is_moved = !checkpoint.id.is_empty() && machine_id(data_dir).is_ok_and(|id| id != checkpoint.id);
    checkpoint.duplicate || checkpoint.rejected || is_moved
}

/// This machine's claim to own its Node, shared by the session, the pod workers and the address tracker. The default
/// claims nothing.
#[derive(Default)]
pub struct NodeOwnership {
    machine: watch::Sender<Option<pb::Machine>>,
    is_blocked: watch::Sender<bool>,
}

impl NodeOwnership {
    /// Creates the claim. `id` is the `machine_id`, if there is one, and `address` is the node's address on this
    /// machine.
    pub fn new(id: Option<String>, address: String, checkpoint: &KubeletCheckpoint) -> Self {
        let checkpoint = &checkpoint.machine;
        let machine = id.map(|id| pb::Machine { id, address, duplicate: checkpoint.duplicate, ..Default::default() });
        let is_blocked = machine.as_ref().is_some_and(|own| {
            own.duplicate || (!checkpoint.id.is_empty() && checkpoint.id != own.id && checkpoint.address != own.address)
        });
        if is_blocked {
            tracing::warn!(
                previous_address = checkpoint.address,
                "this data dir comes from another machine; no pod starts until a master has accepted this one"
            );
        }
        Self { machine: watch::Sender::new(machine), is_blocked: watch::Sender::new(is_blocked) }
    }

    /// Returns the claim for a Hello.
    pub fn current(&self) -> Option<pb::Machine> {
        self.machine.borrow().clone()
    }

    /// Whether another machine has the Node, or probably has.
    pub fn is_blocked(&self) -> bool {
        *self.is_blocked.borrow()
    }

    /// Records the node's address on this machine.
    pub fn set_address(&self, address: &str) {
        self.machine.send_if_modified(|machine| {
            let outdated = machine.as_mut().filter(|machine| machine.address != address);
            outdated.map(|machine| machine.address = address.to_owned()).is_some()
        });
    }

    /// Waits until the address is no longer the one in `claimed`. The session is dead then, although TCP does not know
    /// yet.
    pub async fn address_changed(&self, claimed: Option<&pb::Machine>) {
        let address = |machine: Option<&pb::Machine>| machine.map(|machine| machine.address.clone());
        let mut machine = self.machine.subscribe();
        // The sender lives as long as `self`.
        let _ = machine.wait_for(|current| address(current.as_ref()) != address(claimed)).await.map(drop);
    }

    /// Records that a master accepted `claimed`. Returns the value to save.
    pub fn accepted(&self, claimed: &pb::Machine) -> CheckpointedMachineIdentity {
        self.is_blocked.send_replace(false);
        self.update(|machine| {
            machine.previous_address.clone_from(&claimed.address);
            machine.sessions += 1;
            (machine.contested, machine.duplicate) = (false, false);
        });
        CheckpointedMachineIdentity {
            id: claimed.id.clone(),
            address: claimed.address.clone(),
            ..CheckpointedMachineIdentity::default()
        }
    }

    /// Records a rejection. `duplicate_since` belongs to the caller, who resets it when a session opens. Returns
    /// whether this rejection proves that the machine is a copy.
    pub fn rejected(&self, kind: Kind, duplicate_since: &mut Option<Instant>) -> bool {
        if kind != Kind::Checking {
            self.is_blocked.send_replace(true);
        }
        if kind != Kind::Duplicate {
            return false;
        }
        let is_certain = duplicate_since.get_or_insert_with(Instant::now).elapsed() >= CONFIRMATION_TIME;
        let was_certain = self.current().is_some_and(|machine| machine.duplicate);
        self.update(|machine| (machine.contested, machine.duplicate) = (true, is_certain || was_certain));
        is_certain && !was_certain
    }

    fn update(&self, change: impl FnOnce(&mut pb::Machine)) {
        self.machine.send_if_modified(|machine| machine.as_mut().map(change).is_some());
    }
}

/// Returns the time until the next attempt after a rejection, and the line to log.
pub fn explain(node: &str, rejection: &pb::Rejection) -> (Duration, Option<String>) {
    let holder = &rejection.holder_address;
    let cure = format!(
        "To make this machine a node of its own, run `hactl cluster leave` here, which does not affect the other machine, and join \
         again with another --node-name. If it is the original or a replacement, shut the other down, then run `kubectl annotate \
         node {node} hactl.io/machine-`"
    );
    match rejection.kind() {
        Kind::Checking => (Duration::from_millis(200), None),
        Kind::Waiting => {
            let cause = format!("node {node} belongs to another machine ({holder}); waiting until that one has failed");
            (Duration::from_secs(1), Some(format!("{cause}. {cure}")))
        }
        Kind::Duplicate => {
            let cause = format!(
                "rejected by the masters: another machine ({holder}) is node {node}, with the same data dir, so this one \
                 runs no pods"
            );
            (Duration::from_secs(3), Some(format!("{cause}. {cure}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(id: &str, address: &str) -> NodeOwnership {
        let machine = CheckpointedMachineIdentity {
            id: "id".into(),
            address: "old".into(),
            ..CheckpointedMachineIdentity::default()
        };
        NodeOwnership::new(
            Some(id.into()),
            address.into(),
            &KubeletCheckpoint { machine, ..KubeletCheckpoint::default() },
        )
    }

    #[test]
    fn only_a_data_dir_on_an_unrelated_machine_waits_for_the_masters() {
        assert!(!claim("id", "old").is_blocked() && !claim("id", "new").is_blocked());
        assert!(!claim("other", "old").is_blocked());
        assert!(claim("other", "new").is_blocked());
    }

    #[tokio::test(start_paused = true)]
    async fn one_rejection_does_not_prove_a_copy() {
        let claim = claim("id", "new");
        let mut since = None;
        assert!(!claim.rejected(Kind::Checking, &mut since) && !claim.is_blocked());
        assert!(!claim.rejected(Kind::Duplicate, &mut since) && claim.is_blocked());
        tokio::time::advance(CONFIRMATION_TIME).await;
        assert!(!claim.rejected(Kind::Waiting, &mut since));
        assert!(claim.rejected(Kind::Duplicate, &mut since));
        assert!(!claim.rejected(Kind::Duplicate, &mut since), "it is proved once");
        claim.accepted(&claim.current().expect("a claim"));
        assert!(!claim.is_blocked() && claim.current().is_some_and(|machine| !machine.duplicate));
    }

    #[test]
    fn a_copied_data_dir_has_another_id() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let id = |dir: &tempfile::TempDir| {
            std::fs::write(dir.path().join("lock"), "1").expect("written");
            machine_id(dir.path()).expect("an id")
        };
        assert_eq!(id(&dirs[0]), id(&dirs[0]));
        assert_ne!(id(&dirs[0]), id(&dirs[1]));
    }
}
