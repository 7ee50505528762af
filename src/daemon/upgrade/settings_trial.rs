//! Tries new values of the cluster's settings that need a restart, and returns to the previous ones unless the leader
//! confirms them in time.
//!
//! **Invariant:** unconfirmed values get one start. The way back needs neither a master nor a write.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::directory::remove_file;
use crate::cleanup::SETTINGS_TRIAL;
use crate::error::{ErrorContextExt, Result};
use crate::settings::{ClusterSettings, ResolvedSettings};

/// Time within which the leader must confirm the values. It stays below the 2 minutes of an announced restart.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

type Texts = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct Trial {
    values: Texts,
    previous: Texts,
    has_started: bool,
}

impl Trial {
    fn save(&self, data_dir: &Path) -> Result<()> {
        let bytes = serde_json::to_vec(self).context("cannot encode the trial of settings")?;
        base::fs::replace_private(&data_dir.join(SETTINGS_TRIAL), bytes)
            .with_context(|| format!("cannot write {SETTINGS_TRIAL}"))
    }
}

/// The values with which a process starts.
#[derive(Debug, PartialEq)]
pub enum Start {
    /// Values that need no confirmation.
    Ordinary,
    /// New values, which [`expire`] must limit.
    Trying,
    /// The previous values, because the cluster's were not confirmed.
    Reverted,
}

/// Makes the next start use `values`. Both maps have the texts of settings by name. Blocks.
pub(super) fn prepare(data_dir: &Path, values: Texts, previous: Texts) -> Result<()> {
    Trial { values, previous, has_started: false }.save(data_dir)
}

/// Ends the trial, so that the cluster's values apply. Blocks.
pub(super) fn end(data_dir: &Path) -> Result<()> {
    remove_file(&data_dir.join(SETTINGS_TRIAL))
}

/// Applies a trial, if there is one, to the settings of a starting process. Blocks briefly.
///
/// # Errors
/// Fails if the trial cannot be read or recorded. `settings` are usable nevertheless.
pub fn begin(data_dir: &Path, settings: &mut ResolvedSettings) -> Result<Start> {
    let bytes = match std::fs::read(data_dir.join(SETTINGS_TRIAL)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Start::Ordinary),
        read => read.with_context(|| format!("cannot read {SETTINGS_TRIAL}"))?,
    };
    let mut trial =
        serde_json::from_slice::<Trial>(&bytes).with_context(|| format!("cannot parse {SETTINGS_TRIAL}"))?;
    let cluster = settings.cluster()?;
    let is_change = trial.values != trial.previous;
    if trial.has_started && (!is_change || cluster.restart_texts() != trial.values) {
        return end(data_dir).map(|()| Start::Ordinary);
    }

    let with =
        |texts: &Texts| ClusterSettings::from_stored(&::settings::with_restart_texts(cluster.texts().clone(), texts));
    *settings = settings.with_cluster(with(&trial.previous))?;
    if trial.has_started {
        return Ok(Start::Reverted);
    }

    trial.has_started = true;
    trial.save(data_dir)?;
    *settings = settings.with_cluster(with(&trial.values))?;
    Ok(if is_change { Start::Trying } else { Start::Ordinary })
}

/// Cancels `restart` if the trial has not ended in time.
pub async fn expire(data_dir: PathBuf, restart: CancellationToken) {
    tokio::time::sleep(CONFIRMATION_TIMEOUT).await;
    if base::task::blocking(move || data_dir.join(SETTINGS_TRIAL).exists()).await {
        tracing::warn!("no master confirmed the new settings; restarting with the previous ones");
        restart.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::SettingFlags;

    fn log(level: &str) -> Texts {
        Texts::from([("log".to_owned(), level.to_owned())])
    }

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_values_get_one_start() {
        let dir = tempfile::tempdir().expect("a directory");
        let start = |cached: &str| {
            let own = SettingFlags::default().resolve(&Texts::new()).expect("valid");
            let mut settings = own.with_cluster(ClusterSettings::from_stored(&log(cached))).expect("valid");
            let start = begin(dir.path(), &mut settings).expect("readable");
            format!("{start:?} {}", settings.log)
        };

        for (is_confirmed, expected) in [(true, "Ordinary debug"), (false, "Reverted warn")] {
            prepare(dir.path(), log("debug"), log("warn")).expect("saved");
            assert_eq!(start("debug"), "Trying debug");
            if is_confirmed {
                end(dir.path()).expect("removed");
            }
            let restart = CancellationToken::new();
            expire(dir.path().to_owned(), restart.clone()).await;
            assert_ne!(restart.is_cancelled(), is_confirmed);
            assert_eq!(start("debug"), expected);
            assert_eq!(start("debug"), expected);
            assert_eq!(start("error"), "Ordinary error");
        }
    }
}
