//! The locks that applications keep in the API. A former holder may lack all that was written since it lost one.

use state::resource::{CONFIG_MAPS, ENDPOINTS, LEASES};
use state::{Record, State, StoreTransactionOp};

use super::merge::{self, Choice, States, Versions};
use crate::object::{json, record};
use crate::{ReconcileContext, vendors};

/// The annotation in which clients from before Leases keep their leader election.
const LEADER_RECORD: &str = "control-plane.alpha.kubernetes.io/leader";
const NODE_LEASES: &str = "kube-node-lease";

/// Keeps an Endpoints object or a ConfigMap as it is now if it is a lock.
pub(super) fn possible_lock(_: &States<'_>, object: &Versions<'_>) -> Choice {
    if object.saved.into_iter().chain(object.now).any(is_lock) { Choice::Now } else { Choice::Saved }
}

/// Returns whether an Endpoints object or a ConfigMap only holds the state of an election.
pub(super) fn is_lock(stored: &Record) -> bool {
    let Some(object) = record::parse_or_skip(stored) else { return false };
    let has_data = ["data", "binaryData"].iter().any(|field| !objects::meta::is_empty(&object[field]));
    !has_data && (json::entry(&object, "metadata.annotations", LEADER_RECORD).is_some() || vendors::is_lock(&object))
}

/// Takes all locks from their holders, in a state that may not be the latest. The applications then elect again. Like
/// [`super::merge`], it leaves no history.
pub fn release_locks(state: &mut State, cx: &ReconcileContext) {
    let mut ops = Vec::new();
    let candidates = state.list(ENDPOINTS, None).chain(state.list(CONFIG_MAPS, None));
    for (key, _) in candidates.filter(|(_, stored)| is_lock(stored)) {
        ops.push(StoreTransactionOp::delete(key.clone()));
    }

    // A Lease stays, because its application may have no right to create it.
    for (key, stored) in state.list(LEASES, None).filter(|(key, _)| key.namespace != NODE_LEASES) {
        let Some(mut lease) = record::parse_or_skip(stored) else { continue };
        if !json::text(&lease, "spec.holderIdentity").is_empty() {
            json::remove(&mut lease, "spec.holderIdentity");
            ops.extend(merge::encode(key, &lease, cx).map(StoreTransactionOp::put));
        }
    }

    // The revisions that follow the saved one have been used.
    state.discard_history(state::EPOCH_REVISION_BUMP);
    for op in ops {
        merge::apply(state, op);
    }
    state.discard_history(0);
}
