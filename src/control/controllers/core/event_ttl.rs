//! Deletes Events whose last occurrence is older than the configured TTL.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Event;
use objects::typed::DecodeError;
use state::resource::{EVENTS, NAMESPACES};
use state::{ChangeEvent, Key, Record, State};

use crate::object::{record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch, timers};

/// Maximum interval between checks for expired Events; a tenth of the TTL is used if that is shorter. Events may
/// outlive their TTL by this much.
const MAX_RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of Events deleted per namespace in one reconciliation.
const MAX_DELETIONS: usize = 1000;

/// The controller that deletes expired Events.
pub const CONTROLLER: Controller = Controller {
    name: "eventttl",
    watches: &[NAMESPACES],
    keys: |_, _: &ChangeEvent| Vec::new(),
    reconcile,
    resync: |_| vec![singleton_key()],
};

fn singleton_key() -> Key {
    EVENTS.key("", "")
}

fn reconcile(state: &State, _key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let now_ms = cx.now_ms();
    let cutoff_ms = now_ms - i64::try_from(cx.settings.event_ttl.as_millis()).unwrap_or(i64::MAX);
    let is_old = |at_ms: i64| cx.clock_step.deadline_start_ms(at_ms) < cutoff_ms;

    // An Event from the future is at least as old as every Event that was created after its last change.
    let events = || state.list(EVENTS, None);
    let cutoff_revision =
        events().filter(|(_, event)| is_old(event.header.creation_ms)).map(|(_, event)| event.created).max();
    let has_expired = |event: &Record| {
        if timers::is_future(event.header.creation_ms, now_ms) {
            return Some(event.revision) < cutoff_revision;
        }
        is_old(event.header.creation_ms) && is_old(last_occurrence_ms(event, now_ms))
    };

    // One intent for each namespace: a tenant who keeps updating an expired Event fails only its own.
    let mut expired = BTreeMap::<&str, WriteBatch>::new();
    for (key, event) in events() {
        let intent = expired.entry(&key.namespace).or_default();
        if intent.len() < MAX_DELETIONS && has_expired(event) {
            *intent = std::mem::take(intent).and(write::remove_key(key.clone()).if_unchanged(key, event));
        }
    }
    let mut plan = ReconcilePlan::default();
    plan.requeue_after(if expired.values().any(|intent| intent.len() == MAX_DELETIONS) {
        MIN_RESYNC_INTERVAL
    } else {
        (cx.settings.event_ttl / 10).clamp(MIN_RESYNC_INTERVAL, MAX_RESYNC_INTERVAL)
    });
    plan.writes.extend(expired.into_values().filter(|intent| !intent.is_empty()));
    Ok(plan)
}

/// Returns the time of an Event's last occurrence, in Unix milliseconds. Future times are ignored, or a client could
/// keep its Events forever. A damaged Event expires by its creation time.
fn last_occurrence_ms(stored: &Record, now_ms: i64) -> i64 {
    let Some(event) = record::decode_or_skip::<Event>(stored) else { return stored.header.creation_ms };
    let times = [
        event.last_timestamp.map(|time| time.0),
        event.event_time.map(|time| time.0),
        event.series.and_then(|series| series.last_observed_time).map(|time| time.0),
    ];
    let times_ms = times.into_iter().flatten().map(|time| time.as_millisecond());
    times_ms.filter(|at_ms| *at_ms <= now_ms).max().unwrap_or(stored.header.creation_ms)
}

#[cfg(test)]
mod tests {
    use state::resource::DEPLOYMENTS;

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment};
    use crate::object::json;

    #[test]
    fn events_are_aggregated_and_expire() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let web = world.create(DEPLOYMENTS, deployment("web", 1));
        world.settle();
        world.advance(Duration::from_secs(1800));
        for replicas in [0, 1] {
            world.edit(&web, |web| web["spec"]["replicas"] = replicas.into());
            world.settle();
        }
        let scaled_up = |world: &ControllerTestHarness| {
            let events = world.list(EVENTS, "default").into_iter().map(|(_, event)| event);
            events
                .filter(|event| json::text(event, "message").contains("from 0 to 1"))
                .map(|e| json::count(&e, "count"))
                .sum::<i64>()
        };
        assert_eq!(scaled_up(&world), 2, "one Event, counted");
        world.advance(Duration::from_secs(1860));
        assert_eq!(scaled_up(&world), 2, "it lives on from its last occurrence");
        assert!(world.events_about("web").iter().all(|(reason, _)| reason == "ScalingReplicaSet"));
        world.advance(Duration::from_secs(3660));
        assert!(world.list(EVENTS, "default").is_empty());
    }

    #[test]
    fn an_event_with_a_future_timestamp_expires_normally() {
        let mut world = ControllerTestHarness::new();
        world.settings.event_ttl = Duration::from_secs(600);
        let event = |name: &str, last: &str| {
            serde_json::json!({
                "metadata": { "name": name, "namespace": "default" }, "lastTimestamp": last,
                "involvedObject": { "kind": "Pod", "name": "p", "namespace": "default" },
            })
        };
        for (name, last) in [("past", "2026-01-02T03:00:00Z"), ("future", "2226-01-02T03:00:00Z")] {
            world.create(EVENTS, event(name, last));
        }
        world.settle();
        world.advance(Duration::from_secs(500));
        assert_eq!(world.list(EVENTS, "default").len(), 2);
        world.advance(Duration::from_secs(200));
        assert!(world.list(EVENTS, "default").is_empty());
    }
}
