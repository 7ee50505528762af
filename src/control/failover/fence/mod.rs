//! Keeps two pods from writing to the same data.
//!
//! An eviction only marks a pod as terminating, and the pod may run on behind a broken cable. So **a successor that
//! shares its data starts only when the old pod is known to have stopped**. Until the old pod's object is removed:
//!
//! | Waits | For | In |
//! |---|---|---|
//! | a StatefulSet | the name of the pod | `controllers/apps/statefulset.rs` |
//! | the scheduler | a claim that allows only one node or pod | `scheduler/volumes.rs` |
//! | the ReplicaSet or Job of a pod that runs at most once | `lease::is_exclusive` | `controllers/apps`, `batch` |
//! | the detaching of its CSI volumes, unless it is fenced | the pod's end | `controllers/storage/attach_detach.rs` |
//!
//! None of these pods ever gets a stand-in (`replica/overlap.rs`). Waiting alone never removes the object. These do:
//!
//! 1. **Its kubelet**, after it has stopped the containers. This needs the machine to return.
//! 2. **The operator**, who declares the machine to be off: by the taint `out-of-service`, by deleting the Node
//!    (`replica/status.rs`), or by a forced deletion.
//! 3. **The cloud provider**, which reports that the instance is gone (`cloud/nodes.rs`).
//! 4. **The expiry of its fencing lease**, if it has opted in with the annotation `hactl.io/at-most-once` ([`opt_in`]).
//!    The leader grants no lease to a silent node. There the *guard*, a process apart from the kubelet
//!    (`kubelet/fencing/`), kills the pod when its last [`lease`] ends, and the leader waits longer than that. Each
//!    volume also needs an I/O fence (`io.rs`), which stops the writes that are still in the node's kernel. Without
//!    one, the pod waits for 1, 2 or 3.
//!
//! The price of the opt-in is that the pod also stops while no majority of masters responds.
//!
//! # Limits
//!
//! There can be two writers if:
//!
//! - the operator's declaration is wrong, or a CSIDriver declares a fence that it lacks;
//! - the guard and the kubelet both hang or die while the pod runs on, or a pause of the machine stops its boot clock;
//! - the pod is in no row of the table. It can run beside the replacement that follows its eviction, as in Kubernetes,
//!   also on a ReadWriteMany volume.

mod io;
pub mod lease;
pub mod opt_in;

use state::{Key, Record, State};

pub(crate) use self::io::{
    DriverVolume, Fence, NoFence, UnfencedVolume, bound_driver, check_kernel, check_lease, check_pod, claim_name,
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
