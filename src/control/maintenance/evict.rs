//! Builds the evictions that hactl makes of its own accord.
//!
//! **Invariant:** unlike after `kubectl drain`, a pod that may not overlap has stopped before its replacement starts.

use state::{Key, Record, State};

use crate::failover::replica::{self, Mark};
use crate::object::{event, write};
use crate::{ReconcileContext, WriteBatch, eviction};

/// The source of the Events about moves and evictions.
pub(super) const COMPONENT: &str = "default-scheduler";

/// Returns the eviction of a pod, or `None` while its PodDisruptionBudget forbids it. `reason` ends the Event.
pub(super) fn evict(
    state: &State,
    key: &Key,
    pod: &Record,
    reason: &str,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let charge = eviction::decrement_budget(state, key, pod, cx).ok()?;
    let evicted = deletion(state, key, pod, cx)?;

    let message = format!("Evicted from node {}: {reason}", pod.header.node);
    let subject = event::subject(key, pod, cx)?;
    let recorded = event::record_normal_event(state, &subject, (COMPONENT, "Descheduled"), &message, cx);
    Some(evicted.and(charge).and(recorded))
}

/// Returns the write that evicts a pod without asking its budget, or `None` if it is terminating.
pub(crate) fn deletion(state: &State, key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    write::delete_with(key, pod, cx, |object| {
        eviction::set_disruption_target(object, cx);
        if !replica::can_overlap(state, key, pod) {
            replica::set_mark(object, pod, Mark::Stopping, cx);
        }
    })
}
