//! The watchdog: it installs the new binary, restarts hactl, and restores the previous binary unless a master confirms
//! the new one in time. Afterwards it still ends a crash loop, in which the new binary could not be told to roll back.
//!
//! **Invariant:** the watchdog may be killed at any point. Each step can be repeated, and is recorded as done only
//! after it has had its effect.

use std::time::Duration;

use super::directory::{Attempt, CANDIDATE, RESTORE, Step, UpgradeDirectory};
use super::host::UpgradeHost;
use crate::error::{ErrorContextExt, Result};

/// Time from the start of the new binary within which it must be confirmed. Together with the two stop timeouts it
/// stays below the 2 minutes that an announced restart grants to the Node and its fencing leases.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that the previous binary gets to stop gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the new binary gets to stop in a rollback. It suffices to announce the restart and transfer leadership.
const ROLLBACK_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of exits of the new binary that causes a rollback.
const MAX_EXITS: u32 = 2;
/// Number of exits that causes a rollback after the confirmation. The leader reacts earlier if it can.
const MAX_EXITS_WHEN_CONFIRMED: u32 = 4;
/// Maximum time for which a confirmed binary is observed. The end of the upgrade normally stops the watchdog earlier.
const MAX_OBSERVATION_TIME: Duration = Duration::from_secs(600);
/// Maximum number of starts of the watchdog before the confirmation. More suggest that the new binary takes the whole
/// machine down.
const MAX_WATCHDOG_STARTS: u32 = 3;
/// Maximum number of characters of the reason for a rollback.
const MAX_FAILURE_CHARS: usize = 1000;

/// Drives the recorded attempt until it is confirmed or rolled back.
pub(super) fn run(directory: &UpgradeDirectory, host: &dyn UpgradeHost) -> Result<()> {
    let Some(mut attempt) = directory.load()?.attempt.filter(|attempt| attempt.step.is_in_progress()) else {
        return Ok(());
    };
    let failure = match try_new_binary(directory, host) {
        Ok(failure) => failure,
        Err(error) => Some(base::error::chain(&error)),
    };
    let late_failure = if failure.is_none() { observe_confirmed_binary(directory, host)? } else { None };
    let overrides_confirmation = late_failure.is_some();
    let failure = failure.or(late_failure);
    // A failure that the agent has recorded needs its log too.
    let recorded = directory.load()?.attempt.filter(|attempt| attempt.step == Step::Restore);
    if failure.is_none() && recorded.is_none() {
        tracing::info!("the attempt has ended");
        return Ok(());
    }
    let log = host.last_log_lines();
    {
        // A hactl that hangs while it holds the lock must not prevent its own replacement.
        let _lock = directory.lock().inspect_err(|error| tracing::warn!(%error, "continuing without the lock"));
        let mut record = directory.load()?;
        let may_restore = |step: Step| {
            step.is_in_progress()
                || (step == Step::Confirmed && overrides_confirmation && directory.file(RESTORE).exists())
        };
        let Some(current) = record.attempt.as_mut().filter(|current| may_restore(current.step)) else {
            tracing::info!("the attempt has ended at the last moment");
            return Ok(());
        };
        if current.step != Step::Restore {
            current.step = Step::Restore;
            current.failure = failure.unwrap_or_default().chars().take(MAX_FAILURE_CHARS).collect();
        }
        if current.log.is_empty() && !current.failure.is_empty() {
            current.log = log;
        }
        attempt.clone_from(current);
        tracing::warn!(reason = attempt.failure, "restoring the previous binary");
        // On a full copy-on-write file system even this write fails. The missing link then stands for the step.
        if let Err(error) = directory.save(&mut record) {
            tracing::warn!(error = base::error::chain(&error), "restoring without a record of it");
        }
        directory.install(RESTORE, &attempt.program)?;
    }
    host.restart(ROLLBACK_STOP_TIMEOUT)?;
    tracing::info!("restored and started the previous binary");
    // Exiting with an error would restart hactl again and again, so only the write is retried.
    let mut is_reported = false;
    while let Err(error) = update(directory, |current| *current = Attempt { step: Step::RolledBack, ..attempt.clone() })
    {
        if !std::mem::replace(&mut is_reported, true) {
            tracing::warn!(error = base::error::chain(&error), "failed to record the rollback; retrying");
        }
        host.pause();
    }
    Ok(())
}

/// Installs and observes the new binary. Returns why it has failed, or `None` once the agent has ended the attempt or
/// requested a rollback.
fn try_new_binary(directory: &UpgradeDirectory, host: &dyn UpgradeHost) -> Result<Option<String>> {
    let attempt = update(directory, |attempt| attempt.watchdog_starts = attempt.watchdog_starts.saturating_add(1))?;
    if !matches!(attempt.step, Step::Install | Step::Verify) {
        return Ok(None);
    }
    if !directory.file(RESTORE).exists() {
        return Ok(Some("a rollback was interrupted; see `journalctl -u hactl-upgrade`".to_owned()));
    }
    if attempt.watchdog_starts > MAX_WATCHDOG_STARTS {
        return Ok(Some(format!("the machine or the watchdog restarted {MAX_WATCHDOG_STARTS} times")));
    }
    if attempt.step == Step::Install {
        {
            let _lock = directory.lock()?;
            if step(directory)? != Some(Step::Install) {
                return Ok(None);
            }
            directory.install(CANDIDATE, &attempt.program)?;
        }
        tracing::info!(sha256 = attempt.sha256, "installed the new binary; restarting hactl");
        host.restart(STOP_TIMEOUT)?;
        update(directory, |attempt| {
            if attempt.step == Step::Install {
                attempt.step = Step::Verify;
            }
        })?;
    }
    let started = host.pause();
    let mut last_exit = None;
    while step(directory)? == Some(Step::Verify) {
        if let Some(failure) = detect_crash_loop(host, MAX_EXITS, &mut last_exit) {
            return Ok(Some(failure));
        }
        if host.pause().saturating_sub(started) >= CONFIRMATION_TIMEOUT {
            let crash = last_exit.map(|exit| format!("; it ended once with {exit}")).unwrap_or_default();
            return Ok(Some(format!(
                "no master confirmed within {} s that the new binary is healthy{crash}",
                CONFIRMATION_TIMEOUT.as_secs()
            )));
        }
    }
    Ok(None)
}

/// Returns the failure of a confirmed binary that ends up in a crash loop.
fn observe_confirmed_binary(directory: &UpgradeDirectory, host: &dyn UpgradeHost) -> Result<Option<String>> {
    let mut started = None;
    let mut last_exit = None;
    while step(directory)? == Some(Step::Confirmed) {
        let now = host.pause();
        let failure = detect_crash_loop(host, MAX_EXITS_WHEN_CONFIRMED, &mut last_exit);
        if failure.is_some() || now.saturating_sub(*started.get_or_insert(now)) >= MAX_OBSERVATION_TIME {
            return Ok(failure);
        }
    }
    Ok(None)
}

/// Returns the failure if hactl has ended `max_exits` times. `last_exit` keeps how it ended last.
fn detect_crash_loop(host: &dyn UpgradeHost, max_exits: u32, last_exit: &mut Option<String>) -> Option<String> {
    // The caller's timeout still applies if systemd does not respond.
    let status = host.status().inspect_err(|error| tracing::warn!(%error, "failed to read the state of hactl")).ok()?;
    *last_exit = status.exit.or(last_exit.take());
    (status.exits >= max_exits || status.has_failed).then(|| {
        let how = last_exit.as_ref().map(|exit| format!(", last with {exit}")).unwrap_or_default();
        format!("the new binary crashed repeatedly{how}")
    })
}

fn step(directory: &UpgradeDirectory) -> Result<Option<Step>> {
    Ok(directory.load()?.attempt.map(|attempt| attempt.step))
}

/// Changes the recorded attempt under the lock, and returns the result.
fn update(directory: &UpgradeDirectory, change: impl FnOnce(&mut Attempt)) -> Result<Attempt> {
    let _lock = directory.lock()?;
    let mut record = directory.load()?;
    let attempt = record.attempt.as_mut().ok_or("it is no longer recorded").context("cannot update the attempt")?;
    change(attempt);
    let attempt = attempt.clone();
    directory.save(&mut record)?;
    Ok(attempt)
}
