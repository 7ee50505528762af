//! Decides when users' changes make an automatic snapshot due, so that there is a recent one to go back to.
//!
//! The first change after a quiet hour is saved about a minute later. The wait then doubles with each snapshot, so a
//! cluster that is changed all the time saves one an hour.

use std::sync::Arc;
use std::time::Duration;

use base::task;
use control::recovery::undo::Fingerprinter;
use state::State;
use tokio::time::Instant;

use crate::storage::records::AutomaticSnapshotRecord;

/// Interval between comparisons. A change is saved once two of them agree, so that a snapshot has all of an `apply`.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MIN_WAIT: Duration = Duration::from_mins(1);
/// It leaves time for the comparisons and for saving within the hour.
const MAX_WAIT: Duration = Duration::from_mins(55);
/// Maximum number of comparisons for which changes that do not end delay a snapshot.
const MAX_UNSETTLED_CHECKS: u32 = 6;

/// Compares the configuration with that of the last snapshot.
#[derive(Default)]
pub(super) struct ChangeWatch {
    fingerprinter: Fingerprinter,
    /// The last fingerprint, and when it was computed.
    checked: Option<(Instant, u64)>,
    /// The number of comparisons in a row that have found a change.
    changed_checks: u32,
    is_due: bool,
    /// The number of snapshots that changes have caused since the last quiet hour.
    streak: u32,
}

impl ChangeWatch {
    /// Returns whether a snapshot is due at the Unix time `now`, because `state` has changed since the `last` one.
    pub async fn is_due(&mut self, state: &Arc<State>, last: Option<&AutomaticSnapshotRecord>, now: i64) -> bool {
        let Some(last) = last else { return false };
        let age = Duration::from_secs(now.abs_diff(last.saved));
        let wait = MIN_WAIT.saturating_mul(2_u32.saturating_pow(self.streak)).min(MAX_WAIT);
        if age < wait || self.checked.is_some_and(|(at, _)| at.elapsed() < CHECK_INTERVAL) {
            return self.is_due;
        }

        let previous = self.checked.map(|(_, fingerprint)| fingerprint);
        let current = self.fingerprint(state.clone()).await;
        let is_changed = current != last.configuration;
        self.changed_checks = if is_changed { self.changed_checks.saturating_add(1) } else { 0 };
        if !is_changed && age >= MAX_WAIT {
            self.streak = 0;
        }
        self.is_due = is_changed && (previous == Some(current) || self.changed_checks > MAX_UNSETTLED_CHECKS);
        self.is_due
    }

    /// Returns the fingerprint to record with the snapshot that is about to be saved.
    pub async fn before_save(&mut self, state: Arc<State>) -> u64 {
        self.streak = self.streak.saturating_add(u32::from(self.is_due));
        self.is_due = false;
        self.changed_checks = 0;
        self.fingerprint(state).await
    }

    async fn fingerprint(&mut self, state: Arc<State>) -> u64 {
        let mut fingerprinter = std::mem::take(&mut self.fingerprinter);
        let fingerprint;
        (fingerprint, self.fingerprinter) =
            task::blocking(move || (fingerprinter.fingerprint(&state), fingerprinter)).await;
        self.checked = Some((Instant::now(), fingerprint));
        fingerprint
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::sessions::tests::{cluster, store};

    /// Returns the minutes in which snapshots are saved during five hours, if `write` gives the resource and the
    /// content of a write in some seconds.
    async fn saves(write: fn(i64) -> Option<(&'static str, serde_json::Value)>) -> Vec<i64> {
        let mut state = Arc::new(cluster());
        let mut watch = ChangeWatch::default();
        let configuration = watch.before_save(state.clone()).await;
        let mut last = AutomaticSnapshotRecord { configuration, ..Default::default() };
        let mut minutes = Vec::new();
        for now in (0..5 * 3600).step_by(10) {
            if let Some((resource, mut object)) = write(now) {
                object["metadata"] = json!({"name": "one", "namespace": "default", "uid": resource});
                store(Arc::make_mut(&mut state), resource, &object);
            }
            if watch.is_due(&state, Some(&last), now).await {
                last.configuration = watch.before_save(state.clone()).await;
                last.saved = now;
                minutes.push(now / 60);
            }
            tokio::time::advance(Duration::from_secs(10)).await;
        }
        minutes
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_saved_soon_and_constant_changes_hourly() {
        let once = saves(|now| (now == 7200).then(|| ("configmaps", json!({})))).await;
        assert_eq!(once, [120]);

        let always = saves(|now| Some(("configmaps", json!({"data": {"time": now.to_string()}})))).await;
        let waits: Vec<i64> = always.array_windows().map(|[one, next]| next - one).collect();
        assert!(waits.is_sorted() && matches!(waits[..], [.., 55..60, 55..60]), "{always:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn what_controllers_write_causes_no_snapshot() {
        let leases =
            saves(|now| Some(("leases.coordination.k8s.io", json!({"spec": {"leaseTransitions": now}})))).await;
        assert_eq!(leases, [0; 0]);

        let statuses = saves(|now| Some(("deployments.apps", json!({"status": {"replicas": now}})))).await;
        assert_eq!(statuses, [1], "only the creation");
    }
}
