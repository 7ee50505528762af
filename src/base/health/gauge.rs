//! Exports the raised problems as a gauge. The codes are constants, so the number of series is bounded.

use std::collections::BTreeMap;

use super::{Kind, Registry};

impl<K: Kind> Registry<K> {
    /// Keeps `hactl_health_conditions` current for `role`, until the future is dropped. It wakes only for a change.
    pub async fn export_gauge(self, role: &'static str) {
        let mut changes = self.subscribe();
        // The recorder never forgets a series, so a reason that has cleared must be set to 0.
        let mut counts = BTreeMap::<&'static str, u32>::new();
        loop {
            for (_, problem) in self.current().iter() {
                *counts.entry(problem.code.as_str()).or_default() += 1;
            }
            for (&reason, count) in &mut counts {
                let raised = std::mem::take(count);
                metrics::gauge!("hactl_health_conditions", "role" => role, "reason" => reason).set(raised);
            }

            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
