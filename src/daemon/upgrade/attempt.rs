//! The agent's changes to the recorded attempt: activate, confirm, roll back and discard. All functions block.
//!
//! **Invariant:** a repeated or delayed call does no harm. A call of an older leader is rejected, and an upgrade that
//! was rolled back or discarded is never activated.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rpc::machine::{MachineError, MachineErrorKind};
use rpc::pb;
use rpc::pb::upgrade_attempt::Phase;

use super::directory::{
    Attempt, CANDIDATE, PREVIOUS, RESTORE, Step, UpgradeDirectory, UpgradeRecord, remove_file, sync,
};
use super::host::UpgradeHost;
use super::staging::{check_checksum, not_staged};
use crate::error::ErrorContextExt;

const MAX_UPGRADE_ID_BYTES: usize = 128;
/// Number of ended upgrades whose delayed calls are recognized.
const MAX_REMEMBERED_UPGRADES: usize = 16;

impl From<&Attempt> for pb::UpgradeAttempt {
    fn from(attempt: &Attempt) -> Self {
        let phase = match attempt.step {
            Step::Install | Step::Verify => Phase::Activating,
            Step::Confirmed => Phase::Confirmed,
            Step::Restore => Phase::RollingBack,
            Step::RolledBack => Phase::RolledBack,
        };
        let Attempt { upgrade_id, sha256, previous_sha256, failure, log, .. } = attempt.clone();
        Self { upgrade_id, phase: phase.into(), sha256, previous_sha256, failure, log }
    }
}

/// Returns the state of an upgrade that has ended without changing this machine.
pub(super) fn never_activated(upgrade_id: &str) -> pb::UpgradeAttempt {
    pb::UpgradeAttempt { upgrade_id: upgrade_id.to_owned(), phase: Phase::RolledBack.into(), ..Default::default() }
}

fn remember(ids: &mut Vec<String>, id: &str) {
    if !ids.iter().any(|known| known == id) {
        ids.push(id.to_owned());
        ids.drain(..ids.len().saturating_sub(MAX_REMEMBERED_UPGRADES));
    }
}

/// One call of the leader, with the record locked.
pub(super) struct LeaderCall<'a> {
    directory: &'a UpgradeDirectory,
    host: &'a dyn UpgradeHost,
    upgrade_id: &'a str,
    record: UpgradeRecord,
    /// The record as it is on disk.
    saved: UpgradeRecord,
    _lock: File,
}

impl<'a> LeaderCall<'a> {
    /// Locks the record and checks that the caller is the newest leader. Returns `None` if nothing was ever staged.
    pub fn begin(
        directory: &'a UpgradeDirectory,
        host: &'a dyn UpgradeHost,
        cluster_id: &str,
        fence: &'a pb::UpgradeFence,
    ) -> Result<Option<Self>, MachineError> {
        let upgrade_id = fence.upgrade_id.as_str();
        if !(1..=MAX_UPGRADE_ID_BYTES).contains(&upgrade_id.len()) || upgrade_id.contains(char::is_control) {
            return Err(MachineError::rejected("the ID of the upgrade is invalid"));
        }
        if !directory.path().exists() {
            return Ok(None);
        }
        let lock = directory.lock().map_err(|error| MachineError::unavailable(base::error::chain(&error)))?;
        let saved = directory.load()?;
        let leader = (fence.epoch, fence.term);
        if saved.cluster_id == cluster_id && leader < saved.leader {
            let message = format!("the leader of term {} has been replaced", fence.term);
            return Err(MachineError { kind: MachineErrorKind::StaleLeader, message });
        }
        let record = UpgradeRecord { cluster_id: cluster_id.to_owned(), leader, ..saved.clone() };
        Ok(Some(Self { directory, host, upgrade_id, record, saved, _lock: lock }))
    }

    fn save(&mut self) -> Result<(), MachineError> {
        if self.record != self.saved {
            self.directory.save(&mut self.record)?;
            self.saved = self.record.clone();
        }
        Ok(())
    }

    /// Returns the recorded attempt if it belongs to the caller's upgrade.
    fn own(&mut self) -> Option<&mut Attempt> {
        self.record.attempt.as_mut().filter(|attempt| attempt.upgrade_id == self.upgrade_id)
    }

    fn set_step(&mut self, step: Step) {
        if let Some(attempt) = self.own() {
            attempt.step = step;
        }
    }

    fn is_in_progress(&self) -> bool {
        self.record.attempt.as_ref().is_some_and(|attempt| attempt.step.is_in_progress())
    }

    /// Saves the record, makes sure that the watchdog runs if it has work, and returns the state of the upgrade.
    fn finish(mut self, replace_watchdog: bool) -> Result<pb::UpgradeAttempt, MachineError> {
        self.save()?;
        if self.is_in_progress() {
            self.host.start_watchdog(replace_watchdog)?;
        }
        let upgrade_id = self.upgrade_id;
        Ok(self.own().map_or_else(|| never_activated(upgrade_id), |attempt| (&*attempt).into()))
    }

    /// Records a new attempt and starts the watchdog. `check` fails if the machine cannot be upgraded, and otherwise
    /// returns the installed path and the checksum of the running binary.
    pub fn activate<'p>(
        mut self,
        sha256: &str,
        check: impl FnOnce() -> Result<(&'p Path, String), MachineError>,
    ) -> Result<pb::UpgradeAttempt, MachineError> {
        if self.own().is_some() || self.record.closed.iter().any(|id| id == self.upgrade_id) {
            return self.finish(false);
        }
        if self.is_in_progress() {
            self.finish(false)?;
            return Err(MachineError::unavailable("an earlier upgrade is still being activated or rolled back"));
        }
        check_checksum(sha256)?;
        let (program, previous_sha256) = check()?;
        let is_current = previous_sha256 == sha256;
        let staged = self.directory.staged_file(sha256);
        if !is_current && !fs::metadata(&staged).is_ok_and(|file| file.permissions().mode() & 0o100 != 0) {
            return Err(not_staged(sha256));
        }
        // The earlier attempt ends before its links are replaced.
        if let Some(earlier) = self.record.attempt.take() {
            remember(&mut self.record.closed, &earlier.upgrade_id);
            remember(&mut self.record.discarded, &earlier.upgrade_id);
        }
        self.save()?;
        self.remove_links()?;
        if !is_current && let Err(error) = self.prepare(program, &staged) {
            if let Err(error) = self.remove_links() {
                tracing::warn!(%error, "failed to clean up after a failed activation");
            }
            return Err(error);
        }
        self.record.attempt = Some(Attempt {
            upgrade_id: self.upgrade_id.to_owned(),
            step: if is_current { Step::Confirmed } else { Step::Install },
            program: program.to_owned(),
            sha256: sha256.to_owned(),
            previous_sha256,
            watchdog_starts: 0,
            failure: String::new(),
            log: Vec::new(),
        });
        tracing::info!(upgrade = self.upgrade_id, sha256, "activating a new binary at the request of the leader");
        self.finish(true)
    }

    /// Creates everything that installing and restoring need, so that neither needs disk space.
    fn prepare(&self, program: &Path, staged: &Path) -> Result<(), MachineError> {
        for (original, name) in [(program, PREVIOUS), (program, RESTORE), (staged, CANDIDATE)] {
            let link = self.directory.file(name);
            fs::hard_link(original, &link)
                .with_context(|| format!("cannot link {} to {}", original.display(), link.display()))?;
        }
        sync(program)?;
        sync(self.directory.path())?;
        Ok(self.host.install_watchdog(self.directory.path())?)
    }

    fn remove_links(&self) -> Result<(), MachineError> {
        // Without this link, the unit can only belong to another installation on this machine.
        if self.directory.file(PREVIOUS).exists() {
            self.host.remove_watchdog()?;
        }
        for name in [RESTORE, CANDIDATE, PREVIOUS] {
            remove_file(&self.directory.file(name))?;
        }
        Ok(())
    }

    /// Ends the watchdog's verification. `check` fails unless this process runs the binary with the given checksum and
    /// is ready.
    pub fn confirm(
        mut self,
        check: impl FnOnce(&str) -> Result<(), MachineError>,
    ) -> Result<pb::UpgradeAttempt, MachineError> {
        let can_restore = self.directory.file(RESTORE).exists();
        match self.own().map(|attempt| (attempt.step, attempt.sha256.clone())) {
            Some((Step::Verify, sha256)) if can_restore => {
                check(&sha256)?;
                self.set_step(Step::Confirmed);
                tracing::info!(upgrade = self.upgrade_id, "the leader confirmed the new binary");
            }
            Some((Step::Install | Step::Verify, _)) => {
                self.finish(false)?;
                return Err(MachineError::unavailable("the watchdog is restarting hactl"));
            }
            Some(_) => {}
            None if self.record.closed.iter().any(|id| id == self.upgrade_id) => {}
            None => return Err(MachineError::rejected("the upgrade was not activated on this machine")),
        }
        self.finish(false)
    }

    /// Makes the watchdog restore the previous binary, if it was replaced.
    pub fn roll_back(mut self) -> Result<pb::UpgradeAttempt, MachineError> {
        remember(&mut self.record.closed, self.upgrade_id);
        let current = self.own().map(|attempt| (attempt.step, attempt.sha256 == attempt.previous_sha256));
        match current {
            None | Some((Step::Restore | Step::RolledBack, _)) => {}
            Some((_, true)) => self.set_step(Step::RolledBack),
            // The watchdog renames the link under the lock, so it has not replaced the binary and never will.
            Some((Step::Install, _)) if self.directory.file(CANDIDATE).exists() => self.set_step(Step::RolledBack),
            Some((Step::Confirmed, _)) if !self.directory.file(RESTORE).exists() => {
                return Err(MachineError::rejected("the upgrade has ended, and the previous binary was removed"));
            }
            Some(_) => {
                tracing::warn!(upgrade = self.upgrade_id, "rolling back at the request of the leader");
                self.set_step(Step::Restore);
            }
        }
        self.finish(matches!(current, Some((Step::Confirmed, _))))
    }

    /// Removes the staged binaries, and the previous binary unless another upgrade may need it.
    pub fn discard(mut self) -> Result<(), MachineError> {
        if self.record.discarded.iter().any(|id| id == self.upgrade_id) {
            return self.save();
        }
        if self.is_in_progress() {
            self.finish(false)?;
            return Err(MachineError::unavailable("the watchdog is still activating or rolling back"));
        }
        let needs_previous =
            |attempt: &Attempt| attempt.step == Step::Confirmed && attempt.upgrade_id != self.upgrade_id;
        // The files go first, because the disk may be full.
        for sha256 in self.directory.staged()? {
            remove_file(&self.directory.staged_file(&sha256))?;
        }
        if !self.record.attempt.as_ref().is_some_and(needs_previous) {
            self.remove_links()?;
        }
        remember(&mut self.record.closed, self.upgrade_id);
        remember(&mut self.record.discarded, self.upgrade_id);
        self.save()
    }
}

/// Makes the watchdog restore the previous binary because of a `failure` that the new binary has noticed itself, unless
/// it has been confirmed.
pub(super) fn give_up(directory: &UpgradeDirectory, failure: &str) -> Result<(), MachineError> {
    let _lock = directory.lock()?;
    let mut record = directory.load()?;
    if let Some(attempt) = record.attempt.as_mut().filter(|attempt| attempt.step == Step::Verify) {
        (attempt.step, attempt.failure) = (Step::Restore, failure.to_owned());
        directory.save(&mut record)?;
    }
    Ok(())
}
