//! Builds the writes that change a pod's [`Role`].

use serde_json::Value;
use state::{Key, Record};

use super::{CONDITION, Role};
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{record, write};
use crate::{ReconcileContext, WriteBatch};

/// A role in which a pod does not count as a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// See [`Role::Lost`].
    Lost,
    /// See [`Role::Returned`].
    Returned,
    /// See [`Role::Rebalancing`].
    Rebalancing,
    /// See [`Role::Stopping`]. It is set in the write that evicts the pod.
    Stopping,
}

impl Mark {
    fn role(self) -> Role {
        match self {
            Self::Lost => Role::Lost,
            Self::Returned => Role::Returned,
            Self::Rebalancing => Role::Rebalancing,
            Self::Stopping => Role::Stopping,
        }
    }

    /// Returns the `message` of the pod's condition.
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::Lost => "The pod's node has failed. A stand-in runs until the pod returns or is evicted",
            Self::Returned => "The pod's node has returned. It stays if it serves on a steady node",
            Self::Rebalancing => "Another node fits the pod better. The pod is evicted when a replacement is available",
            Self::Stopping => "The pod may not overlap with its replacement, which starts when it has stopped",
        }
    }
}

/// Returns the write that marks a pod, or `None` if it has this mark or is unreadable. Check
/// [`can_overlap`](super::can_overlap) first.
pub fn mark(key: &Key, pod: &Record, mark: Mark, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut object = record::parse_or_skip(pod)?;
    set_mark(&mut object, pod, mark, cx);
    write::update_status(key, pod, &object, cx)
}

/// Marks the JSON `object` of a stored `pod`.
pub(crate) fn set_mark(object: &mut Value, pod: &Record, mark: Mark, cx: &ReconcileContext) {
    if PodHeader::new(pod).role() != mark.role() {
        // The transition time is that of the role.
        conditions::remove_from_pod(object, CONDITION);
    }
    let reason = mark.role().reason();
    let condition =
        StatusConditionFields { kind: CONDITION, status: ConditionStatus::True, reason, message: mark.message() };
    conditions::set_on_pod(object, &condition, cx.now);
}

/// Returns the write after which a pod counts as a replica again, or `None` if it has no mark or is unreadable.
pub fn unmark(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut object = record::parse_or_skip(pod)?;
    match PodHeader::new(pod).role() {
        Role::Replica | Role::Restored => return None,
        Role::Lost | Role::Returned => {
            let reason = Role::Restored.reason();
            let condition =
                StatusConditionFields { kind: CONDITION, status: ConditionStatus::False, reason, message: "" };
            conditions::set_on_pod(&mut object, &condition, cx.now);
        }
        Role::Rebalancing | Role::Stopping => conditions::remove_from_pod(&mut object, CONDITION),
    }
    write::update_status(key, pod, &object, cx)
}
