//! The shape of a controller, and the plan that it returns.
//!
//! A controller that reconciles a whole resource at once uses a key with an empty name.

use std::time::Duration;

use objects::typed::DecodeError;
use serde_json::Value;
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::object::{budget, event, quarantine, write};
use crate::{ReconcileContext, timers};

/// Delay before a key is reconciled again after a record could not be decoded.
const DAMAGED_RECORD_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The result of reconciling one key: the writes to make, and when to requeue the key.
#[derive(Debug, Default)]
pub struct ReconcilePlan {
    /// The writes to make, most important first, because those beyond the budget are left to the next reconciliation.
    /// Each intent is admitted and proposed separately and has its own outcome.
    pub writes: budget::LimitedWrites,
    /// Delay after which the key is reconciled again even if nothing changes.
    pub requeue_after: Option<Duration>,
}

impl ReconcilePlan {
    /// Adds the creation of an object, unless the plan is full.
    pub fn create(&mut self, resource: Resource<'_>, object: Value, cx: &mut ReconcileContext) {
        self.writes.push(write::create(resource, object, cx));
    }

    /// Adds the update of an object, unless nothing would change or the plan is full.
    pub fn update(&mut self, key: &Key, current: &Record, object: &Value, cx: &ReconcileContext) {
        if let Some(update) = write::update(key, current, object, cx) {
            self.writes.push(update);
        }
    }

    /// Adds the update of the reconciled object's status unless nothing would change, even to a full plan.
    pub fn update_status(&mut self, key: &Key, current: &Record, object: &Value, cx: &ReconcileContext) {
        self.writes.push_status(write::update_status(key, current, object, cx));
    }

    /// Adds the deletion of an object, unless it is in progress or the plan is full.
    pub fn delete(&mut self, key: &Key, current: &Record, cx: &ReconcileContext) {
        if let Some(deletion) = write::delete(key, current, cx) {
            self.writes.push(deletion);
        }
    }

    /// Returns whether the time `at_ms`, in Unix milliseconds, has been reached. If not, requeues the key for that
    /// time.
    pub(crate) fn is_due(&mut self, at_ms: i64, cx: &ReconcileContext) -> bool {
        let left_ms = at_ms.saturating_sub(cx.now_ms());
        if left_ms > 0 {
            self.requeue_after(Duration::from_millis(left_ms.unsigned_abs()));
        }
        left_ms <= 0
    }

    /// Like [`Self::is_due`], for the end of a delay that began at the stored time `since_ms`. See [`timers`].
    pub(crate) fn is_delay_over(&mut self, since_ms: i64, delay_ms: i64, cx: &ReconcileContext) -> bool {
        self.is_due(timers::delay_end_ms(since_ms, delay_ms, cx.now_ms()), cx)
    }

    /// Like [`Self::is_due`], for a deadline `limit_ms` after the stored time `since_ms`. See [`timers`].
    pub(crate) fn is_past_deadline(&mut self, since_ms: i64, limit_ms: i64, cx: &ReconcileContext) -> bool {
        self.is_due(cx.clock_step.deadline_start_ms(since_ms).saturating_add(limit_ms), cx)
    }

    /// Requeues the key after this delay, unless an earlier requeue is set. The delay is capped at one day.
    pub(crate) fn requeue_after(&mut self, after: Duration) {
        let after = after.min(Duration::from_secs(24 * 3600));
        self.requeue_after = Some(self.requeue_after.map_or(after, |current| current.min(after)));
    }
}

/// A controller: the resources that it watches and its reconcile function.
///
/// The leader loop keeps a work queue of keys per controller and reconciles one key at a time. It does not reconcile a
/// key again until all outcomes of the last plan are applied to the local state.
#[derive(Clone, Copy)]
pub struct Controller {
    /// Name of the controller, as shown in logs, metrics and Events.
    pub name: &'static str,
    /// The resources whose changes trigger the controller. An empty list means all resources.
    pub watches: &'static [Resource<'static>],
    /// Maps a watch event to the keys to enqueue. The event itself is never passed to the reconcile function.
    pub keys: fn(&State, &ChangeEvent) -> Vec<Key>,
    /// Computes the plan that moves the object at one key towards its desired state. It fails if a record that it
    /// needs is damaged.
    pub reconcile: fn(&State, &Key, &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError>,
    /// Returns all keys of the controller. They are enqueued when a master becomes the leader.
    pub resync: fn(&State) -> Vec<Key>,
}

impl Controller {
    /// Reconciles one key, and requeues it at once if the plan is full. The plan then goes to
    /// [`crate::admission::admit_plan`]. A quarantined object is not reconciled.
    pub fn reconcile_within_budget(&self, state: &State, key: &Key, cx: &mut ReconcileContext) -> ReconcilePlan {
        if let Some(cache) = &cx.index_cache {
            cache.expire(cx.now_ms());
        }
        if quarantine::check(state, key).is_err() {
            return ReconcilePlan::default();
        }

        let mut plan = (self.reconcile)(state, key, cx).unwrap_or_else(|error| self.report(&error, state, key, cx));
        if plan.writes.is_full() {
            plan.requeue_after(Duration::ZERO);
        } else if plan.writes.is_empty() && plan.requeue_after == Some(Duration::ZERO) {
            // Nothing has changed, so an immediate reconcile would decide the same.
            plan.requeue_after = Some(Duration::from_secs(1));
        }
        plan
    }

    /// Returns the plan for a key that cannot be reconciled: a `FailedReconcile` Event and a later retry. The Event's
    /// subject is built from the key and the header, because the object itself may be the damaged one.
    fn report(&self, error: &DecodeError, state: &State, key: &Key, cx: &mut ReconcileContext) -> ReconcilePlan {
        let kind = cx.kinds.by_resource(&key.group, &key.resource);
        let subject = serde_json::json!({
            "apiVersion": kind.map(objects::Kind::api_version),
            "kind": kind.map(|kind| &kind.kind),
            "metadata": {
                "name": if key.name.is_empty() { self.name } else { key.name.as_str() },
                "namespace": key.namespace,
                "uid": state.get(key).map(|record| &record.header.uid),
            },
        });

        let message = format!("A stored object {error}");
        let warning = event::warn_once(state, &subject, (self.name, "FailedReconcile"), &message, cx);
        ReconcilePlan { writes: warning.into_iter().collect(), requeue_after: Some(DAMAGED_RECORD_RETRY_DELAY) }
    }

    /// Returns whether changes to this resource trigger the controller.
    pub fn watches(&self, resource: Resource<'_>) -> bool {
        self.watches.is_empty() || self.watches.contains(&resource)
    }
}
