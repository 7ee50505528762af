//! Proves that a machine is alive now. Its Node stays Ready for the grace period after a failure, which is too stale
//! for a step that cannot be undone.

use std::time::Duration;

use super::LATE_AFTER;
use crate::{ReconcileContext, ReconcilePlan};

/// Maximum age of a heartbeat that counts as proof. One that another master relays is up to 1 s old on arrival.
const MAX_PROOF_AGE: Duration = Duration::from_millis(1250);
/// Interval for looking for the next heartbeat, which is short enough to see a relayed one while it counts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether the node has just sent a heartbeat, and otherwise requeues the plan.
pub(crate) fn confirm_alive(node: &str, plan: &mut ReconcilePlan, cx: &ReconcileContext) -> bool {
    match cx.heartbeats.heartbeat_age(node) {
        Some(age) if age <= MAX_PROOF_AGE => return true,
        Some(age) if age <= LATE_AFTER => plan.requeue_after(POLL_INTERVAL),
        _ => plan.requeue_after(MAX_PROOF_AGE),
    }
    false
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use state::State;

    use super::*;
    use crate::Services;

    #[test]
    fn without_the_leaders_heartbeats_no_machine_is_alive() {
        let cx = Services::default().context(&State::default(), Timestamp::UNIX_EPOCH, 0, Arc::default());
        assert!(!confirm_alive("node", &mut ReconcilePlan::default(), &cx));
    }
}
