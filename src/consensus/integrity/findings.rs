//! The damage that was found in a member's own files, and the progress of its repair. Each finding is logged and
//! counted once. The findings outlast a reopening of the storage, but not the process.

use std::collections::VecDeque;
use std::time::Duration;

use problem::{Code, Problem, Severity};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::Error;

/// Maximum number of rewrites of the state database within [`PERIOD`]. More would only wear out a bad disk.
pub const MAX_ATTEMPTS: usize = 5;
/// The period of [`MAX_ATTEMPTS`], and for which the status shows a repair.
const PERIOD: Duration = Duration::from_secs(24 * 3600);
const CHECK_DISK: &str = "Check its disk and the kernel log (`dmesg`), and replace the disk if this happens again";
const REPAIR_LOG: &str = "Check its disk, and start the other masters: it repairs itself once they have a quorum. If \
                          it is the only one, run `hactl cluster snapshot save cluster.snapshot` and restore that file";
const REPAIR_STATE: &str = "Save a snapshot with `hactl cluster snapshot save cluster.snapshot` before it restarts. \
                            Then check its disk, its free space and the kernel log (`dmesg`)";

/// What is known about damage in this member's files.
#[derive(Default)]
pub struct Findings(watch::Sender<Record>);

#[derive(Default)]
struct Record {
    /// The damage of the state database or the snapshot, until it is repaired.
    state: Option<String>,
    /// The reason why the last repair has failed.
    repair_failure: Option<String>,
    /// The starts of the last [`MAX_ATTEMPTS`] repairs, oldest first.
    attempts: VecDeque<Instant>,
    /// The time of the last repair, and the damage that it has removed.
    repaired: Option<(Instant, String)>,
    log: Option<String>,
}

impl Findings {
    /// Records that the state database or the snapshot is damaged.
    pub fn record_state_damage(&self, reason: &str) {
        if self.0.borrow().state.is_some() {
            return;
        }
        tracing::error!(reason, "the state database is damaged; rewriting it from memory. Check this disk for errors");
        metrics::counter!("hactl_disk_corruptions_total", "part" => "state").increment(1);
        self.0.send_modify(|record| record.state = Some(reason.to_owned()));
    }

    /// Waits until there is damage that [`Self::record_state_damage`] has recorded and that is not repaired.
    pub async fn wait_state_damage(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().wait_for(|record| record.state.is_some()).await;
    }

    /// Records the result of the last verification of the log.
    pub fn set_log_damage(&self, damage: Option<String>) {
        if !self.is_log_damaged()
            && let Some(reason) = &damage
        {
            tracing::error!(reason, "a file of the Raft log is damaged. Check this disk for errors");
            metrics::counter!("hactl_disk_corruptions_total", "part" => "log").increment(1);
        }
        self.0.send_modify(|record| record.log = damage);
    }

    /// Returns whether the last verification of the log has found damage.
    pub fn is_log_damaged(&self) -> bool {
        self.0.borrow().log.is_some()
    }

    /// Returns whether a repair may begin at `now`.
    pub fn may_attempt(&self, now: Instant) -> bool {
        self.0.borrow().attempts.iter().filter(|began| now - **began < PERIOD).count() < MAX_ATTEMPTS
    }

    /// Records the start of a repair.
    pub fn record_attempt(&self, now: Instant) {
        self.0.send_modify(|record| {
            record.attempts.push_back(now);
            if record.attempts.len() > MAX_ATTEMPTS {
                record.attempts.pop_front();
            }
        });
    }

    /// Records that the state database and the snapshot are intact again.
    pub fn record_repair(&self, now: Instant) {
        tracing::warn!("repaired the state database");
        metrics::counter!("hactl_state_repairs_total", "result" => "repaired").increment(1);
        self.0.send_modify(|record| {
            record.repaired = record.state.take().map(|reason| (now, reason));
            record.repair_failure = None;
        });
    }

    /// Records that a repair has failed or could not begin.
    pub fn record_repair_failure(&self, error: &Error) {
        let failure = Some(error.to_string());
        if self.0.borrow().repair_failure == failure {
            return;
        }
        tracing::error!(%error, "failed to repair the state database");
        metrics::counter!("hactl_state_repairs_total", "result" => "failed").increment(1);
        self.0.send_modify(|record| record.repair_failure = failure);
    }

    /// Returns whether the state database is damaged, and its last repair has failed.
    pub fn has_repair_failed(&self) -> bool {
        self.0.borrow().repair_failure.is_some()
    }

    /// Returns the worst finding at `now`. Its message follows the member's name.
    pub fn problem(&self, now: Instant) -> Option<Problem> {
        let record = self.0.borrow();
        let problem = |severity: Severity, message: String, remedy: &str| {
            Some(Problem::new(Code::DiskCorrupt, message, remedy).with_severity(severity))
        };

        if let Some(reason) = &record.log {
            let message = format!("has a damaged Raft log on its disk, and serves from memory: {reason}");
            return problem(Severity::Degraded, message, REPAIR_LOG);
        }
        if let Some(failure) = &record.repair_failure {
            let message = format!("cannot repair the damaged state on its disk, and serves from memory: {failure}");
            return problem(Severity::Degraded, message, REPAIR_STATE);
        }
        if let Some(reason) = &record.state {
            let message = format!("is repairing the damaged state on its disk: {reason}");
            return problem(Severity::Warning, message, CHECK_DISK);
        }

        let (repaired_at, reason) = record.repaired.as_ref().filter(|(at, _)| now - *at < PERIOD)?;
        let minutes = (now - *repaired_at).as_secs() / 60;
        let message = format!("has repaired a damaged file on its disk {minutes} min ago: {reason}");
        problem(Severity::Notice, message, CHECK_DISK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_follows_the_repair_and_remembers_it_for_a_day() {
        let now = Instant::now();
        let findings = Findings::default();
        let severity = |at: Instant| findings.problem(at).map(|problem| problem.severity);
        assert_eq!(severity(now), None);

        findings.record_state_damage("a block");
        assert_eq!(severity(now), Some(Severity::Warning));
        findings.record_repair_failure(&Error::Storage("no space".into()));
        assert_eq!(severity(now), Some(Severity::Degraded));
        assert!(findings.has_repair_failed());

        findings.record_repair(now);
        assert!(!findings.has_repair_failed());
        assert_eq!(severity(now + PERIOD / 2), Some(Severity::Notice));
        assert_eq!(severity(now + PERIOD), None);
    }

    #[test]
    fn the_repairs_of_one_day_are_limited() {
        let now = Instant::now();
        let findings = Findings::default();
        for _ in 0..MAX_ATTEMPTS {
            assert!(findings.may_attempt(now));
            findings.record_attempt(now);
        }
        assert!(!findings.may_attempt(now + PERIOD / 2));
        assert!(findings.may_attempt(now + PERIOD));
    }
}
