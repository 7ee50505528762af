//! Marks a pod for replacement, so that its ReplicaSet creates another pod while this one still exists (make before
//! break).
//!
//! | Reason | Marked and unmarked by | Deleted by |
//! |---|---|---|
//! | `NodeFailure` | the node lifecycle controller | its ReplicaSet once enough pods are available, or by the taint |
//! | `Rebalance` | the descheduler | the descheduler, within the PodDisruptionBudget |
//!
//! The mark is a status condition, which neither a kubelet's report nor a user without access to `pods/status` changes.

use objects::kinds::pod_fields;
use objects::meta;
use serde_json::Value;
use state::{Key, Record, State};

use crate::object::conditions::{self, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{query, record, write};
use crate::storage::{self, SharingMode};
use crate::{ReconcileContext, WriteBatch};

/// The type of the pod condition that is true while the pod is being replaced.
pub const CONDITION: &str = pod_fields::REPLACING;

/// Why a pod is being replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The pod's node has failed, and the pod does not serve.
    NodeFailure,
    /// The pod serves, but another node fits it better.
    Rebalance,
}

impl Reason {
    /// Returns the `reason` of the pod's condition.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NodeFailure => "NodeFailure",
            Self::Rebalance => "Rebalance",
        }
    }

    /// Returns the `message` of the pod's condition.
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::NodeFailure => "The pod's node has failed. The pod is deleted when a replacement is available",
            Self::Rebalance => "Another node fits the pod better. The pod is evicted when a replacement is available",
        }
    }
}

/// Returns the write that marks a pod, or `None` if it has this mark or is unreadable. Check [`can_overlap`] first.
pub fn mark(key: &Key, pod: &Record, reason: Reason, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut object = record::parse(pod).ok()?;
    let condition =
        StatusConditionFields { kind: CONDITION, status: "True", reason: reason.as_str(), message: reason.message() };
    conditions::set_on_pod(&mut object, &condition, cx.now);
    write::update_status(key, pod, &object, cx)
}

/// Returns the write after which a pod counts as a replica again, or `None` if it has no mark or is unreadable.
///
/// A lost pod keeps the condition with the status `False`, so that its ReplicaSet prefers it to an unready replacement.
pub fn unmark(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    let reason = PodHeader::new(pod).replacement_reason()?;
    let mut object = record::parse(pod).ok()?;
    if reason == Reason::NodeFailure {
        let condition = StatusConditionFields { kind: CONDITION, status: "False", reason: "NodeReturned", message: "" };
        conditions::set_on_pod(&mut object, &condition, cx.now);
    } else {
        let all = meta::at_mut(&mut object, &["status", "conditions"]).and_then(Value::as_array_mut)?;
        all.retain(|condition| condition["type"] != CONDITION);
    }
    write::update_status(key, pod, &object, cx)
}

/// Returns whether a replacement may run on another node while this pod still runs.
///
/// The pod must belong to a ReplicaSet or ReplicationController whose template names no node, and not to a `Recreate`
/// Deployment. It must not be at-most-once, pinned by a volume, or use an exclusive claim. This parses the pod's owners
/// and claims, and an unreadable one forbids the overlap.
pub fn can_overlap(state: &State, key: &Key, pod: &Record) -> bool {
    !PodHeader::new(pod).is_at_most_once()
        && owner_allows_overlap(state, key, pod)
        && storage::claims_of(&key.namespace, pod).all(|claim| claim_allows_overlap(state, &claim, pod))
        && !storage::is_pinned(state, pod, &pod.header.node)
}

fn owner_allows_overlap(state: &State, key: &Key, pod: &Record) -> bool {
    let controller = |owned: &Record, resource: &str| {
        let owner = state.by_uid(query::controller_of(owned)?)?;
        state.get(owner).filter(|_| owner.namespace == key.namespace && query::is_builtin(owner, resource))
    };
    let names_no_node = |set: Value| meta::text(&set, &["spec", "template", "spec", "nodeName"]).is_empty();
    let is_rolling = |deployment: Value| meta::text(&deployment, &["spec", "strategy", "type"]) != "Recreate";

    let set = controller(pod, "replicasets").or_else(|| controller(pod, "replicationcontrollers"));
    let Some(set) = set else { return false };
    record::parse(set).is_ok_and(names_no_node)
        && controller(set, "deployments").is_none_or(|deployment| record::parse(deployment).is_ok_and(is_rolling))
}

fn claim_allows_overlap(state: &State, key: &Key, pod: &Record) -> bool {
    let Some(claim) = state.get(key) else { return false };
    storage::is_ephemeral(state, key, pod)
        || record::decode(claim).is_ok_and(|claim| SharingMode::from_claim(&claim) == SharingMode::Any)
}
