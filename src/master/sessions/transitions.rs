//! Merges the conditions that a kubelet reports with those of its stored Node.

use control::object::json;
use objects::meta;
use serde_json::Value;

/// Keeps each condition's `lastTransitionTime` from going back. A kubelet that was cut off does not know that its Node
/// was Unknown meanwhile. A stored time in the future comes from a wrong clock, and is not kept.
pub(super) fn correct_transition_times(status: &mut Value, old: &Value, now: jiff::Timestamp) {
    const TIME: &str = "lastTransitionTime";
    for reported in status.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(stored) = json::condition(old, json::text(reported, "type")) else { continue };
        let Some(stored_ms) = json::time_ms(stored, TIME).filter(|ms| *ms <= now.as_millisecond()) else { continue };
        if json::time_ms(reported, TIME).is_some_and(|reported_ms| reported_ms < stored_ms) {
            let has_changed =
                reported["status"] != stored["status"] || stored["reason"] == objects::kinds::STATUS_LATE_REASON;
            reported[TIME] = if has_changed { meta::format_time(now).into() } else { stored[TIME].clone() };
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_that_was_cut_off_is_ready_since_its_return() {
        let time = |minute: u8| format!("1970-01-01T00:{minute:02}:00Z");
        let status = |ready: &str, minute| {
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": time(minute)});
            json!({"conditions": [condition]})
        };
        for (stored, minute, expected) in [("Unknown", 20, 30), ("True", 20, 20), ("False", 5, 10), ("True", 50, 10)] {
            let mut reported = status("True", 10);
            let old = json!({"status": status(stored, minute)});
            correct_transition_times(&mut reported, &old, time(30).parse().unwrap());
            assert_eq!(reported, status("True", expected), "{stored} since minute {minute}");
        }
    }
}
