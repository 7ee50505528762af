//! Tests the transitions of a pod's drain state.

use super::{NOW, at};
use crate::plan::DrainState::{Draining, Serving, Unneeded};
use crate::plan::{DrainInputs, PodGoal};

#[test]
fn only_a_deleted_or_suspended_pod_drains_for_as_long_as_it_is_routed() {
    let running = DrainInputs { goal: PodGoal::Run, is_deleted: false, is_suspended: false, routed_at: Some(at(NOW)) };
    let suspended = DrainInputs { is_suspended: true, ..running };
    let removed = DrainInputs { goal: PodGoal::Stop { grace_seconds: 30, since: at(NOW - 2) }, ..running };
    let deleted = DrainInputs { is_deleted: true, ..removed };
    let unrouted = DrainInputs { routed_at: None, ..deleted };

    let never_routed = Draining { last_routed: None };
    let routed_before = Draining { last_routed: Some(at(NOW - 1)) };
    let routed_now = Draining { last_routed: Some(at(NOW)) };
    for (name, state, inputs, is_behind_service, expected) in [
        ("running", Serving, running, true, Serving),
        ("deleted", Serving, deleted, true, routed_now),
        ("deleted and not routed", Serving, unrouted, true, never_routed),
        ("deleted without a Service", Serving, deleted, false, Unneeded),
        ("Service created later", Unneeded, deleted, true, Unneeded),
        ("Service deleted later", routed_before, deleted, false, routed_now),
        ("still routed", routed_before, deleted, true, routed_now),
        ("no longer routed", routed_before, unrouted, true, routed_before),
        ("suspended", Serving, suspended, true, routed_now),
        ("resumed", routed_before, running, true, Serving),
        ("resumed without a Service", Unneeded, running, false, Serving),
        ("static pod removed", Serving, removed, true, never_routed),
        ("removed static pod still routed", never_routed, removed, true, never_routed),
    ] {
        let next = state.next(inputs, || is_behind_service);
        assert_eq!(next, expected, "{name}");
        assert_eq!(next.next(inputs, || is_behind_service), expected, "{name}, again");
    }
}
