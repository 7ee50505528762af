//! Keeps two pods from writing to the same data.
//!
//! An eviction only marks a pod as terminating, and the pod may run on behind a broken cable. So **a successor that
//! shares its data starts only when the old pod is known to have stopped**. Until the old pod's object is removed:
//!
//! | Waits | For | In |
//! |---|---|---|
//! | a StatefulSet | the name of the pod | `controllers/apps/statefulset.rs` |
//! | the scheduler | a claim that allows only one node or pod | `scheduler/volumes.rs` |
//! | the ReplicaSet of a pod that runs at most once | [`lease::is_exclusive`] | `controllers/apps/replicaset.rs` |
//!
//! Neither of these pods ever gets a stand-in (`replica/overlap.rs`). No timeout removes the object. Only these do:
//!
//! 1. **Its kubelet**, after it has stopped the containers. This needs the machine to return.
//! 2. **The operator**, who declares the machine to be off: by the taint `out-of-service`, by deleting the Node
//!    (`replica/status.rs`), or by a forced deletion. hactl believes that, so a wrong declaration allows two writers.
//! 3. **The expiry of its fencing lease**, if the pod has opted in ([`opt_in`]). Two things make that safe. The node's
//!    guard kills the pod when its [`lease`] ends, and the leader waits longer than that. And each volume needs an I/O
//!    fence (`io.rs`), which stops the writes that are still in the node's kernel. Without one, the pod waits for 1 or 2.
//!
//! Nothing protects the other pods: an ordinary replica runs beside its stand-in, also on a ReadWriteMany volume.

mod io;
pub mod lease;
pub mod opt_in;

use state::{Key, Record, State};

pub(crate) use self::io::{
    DriverVolume, Fence, LONGHORN_DRIVER, NoFence, UnfencedVolume, check_kernel, check_pod, claim_name,
    claims_to_detach, is_detach_blocked, of_driver, of_persistent_volume, of_volume, with_mount_options,
    writable_volumes,
};
use crate::storage;

/// What the fencing controller does with a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The pod is fenced, but a volume is still attached to its node.
    AwaitDetach,
    /// The pod is fenced, and its volumes have left its node.
    Remove,
    /// The pod cannot fail over, so losing the masters must no longer stop it. A local volume pins it, or this volume
    /// has no fence. A pod never gets its lease back.
    DropLease(Option<UnfencedVolume>),
}

/// Returns the step for a pod, if it needs one.
pub(crate) fn step(state: &State, key: &Key, pod: &Record) -> Option<Step> {
    if lease::awaits_removal(pod) {
        let is_detached = claims_to_detach(state, key, pod).is_empty();
        return Some(if is_detached { Step::Remove } else { Step::AwaitDetach });
    }
    lease::duration(pod)?;
    if storage::is_pinned(state, pod, &pod.header.node) {
        return Some(Step::DropLease(None));
    }
    match check_pod(state, key, pod) {
        Ok(()) => None,
        Err(volume) if volume.cause.is_transient() => None,
        Err(volume) => Some(Step::DropLease(Some(volume))),
    }
}
