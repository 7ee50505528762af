//! The error with which this machine's master has stopped, or has failed to start. `hactl doctor` and `hactl cluster
//! status` show it, because such a master cannot report it.
//!
//! **Invariant:** only the holder of the data directory's lock changes the record, and a master that starts removes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cleanup;
use crate::error::{Error, ErrorContextExt, Result};
use crate::installation::Installation;

const FILE: &str = cleanup::MASTER_ERROR;
/// A hung disk must not prevent the restart.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The Raft member that an error is about. A recovery, a restore and a replacement each change it, and so end the
/// advice that has led to them.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Member {
    epoch: u64,
    id: u64,
}

impl Member {
    fn of(installation: &Installation) -> Option<Self> {
        Some(Self { epoch: installation.epoch, id: installation.master.as_ref()?.member_id })
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    member: Member,
    /// The cause and the remedy, as in the log.
    error: String,
}

/// Says why the master in `data_dir` does not run. Returns `None` if no error is known. Blocks.
pub fn describe(data_dir: &Path) -> Option<String> {
    if !Installation::exists(data_dir) {
        return None;
    }
    let installation = match Installation::load(data_dir) {
        Ok(installation) => installation,
        Err(error) => return Some(base::error::chain(&error)),
    };

    let record: Record = serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()?;
    if Member::of(&installation) != Some(record.member) {
        return None;
    }
    Some(format!("{} has not started since this error: {}", installation.name, record.error))
}

/// Forgets the error, because its cause is gone. Blocks.
///
/// # Errors
/// Fails if the file cannot be removed.
pub fn clear(data_dir: &Path) -> Result<()> {
    cleanup::remove(&data_dir.join(FILE))
}

/// Records the first error of a process. Later ones tend to follow from it.
#[derive(Clone)]
pub(crate) struct Recorder {
    data_dir: PathBuf,
    member: Option<Member>,
    has_recorded: Arc<AtomicBool>,
}

impl Recorder {
    /// Creates a recorder, which does nothing unless the machine is a master.
    pub fn new(data_dir: &Path, installation: &Installation) -> Self {
        Self { data_dir: data_dir.to_owned(), member: Member::of(installation), has_recorded: Arc::default() }
    }

    /// Saves `error`, unless this process has saved one.
    pub async fn record(&self, error: &Error) {
        let Some(member) = self.member else { return };
        if self.has_recorded.swap(true, Ordering::Relaxed) {
            return;
        }
        let record = Record { member, error: base::error::chain(error) };
        self.update(move |data_dir| save(data_dir, &record)).await;
    }

    /// Returns whether this process has had an error.
    pub fn has_recorded(&self) -> bool {
        self.has_recorded.load(Ordering::Relaxed)
    }

    /// Forgets the error of an earlier process.
    pub async fn clear(&self) {
        self.update(clear).await;
    }

    async fn update(&self, change: impl FnOnce(&Path) -> Result<()> + Send + 'static) {
        let data_dir = self.data_dir.clone();
        let changed = tokio::time::timeout(WRITE_TIMEOUT, base::task::blocking(move || change(&data_dir))).await;
        if let Err(error) = changed.context("the disk does not respond").and_then(|changed| changed) {
            tracing::warn!(error = base::error::chain(&error), "failed to update {FILE}");
        }
    }
}

/// Writes the record unless it is on disk already, because systemd repeats a failed start every second. Blocks.
fn save(data_dir: &Path, record: &Record) -> Result<()> {
    let path = data_dir.join(FILE);
    let json = serde_json::to_vec(record).context("cannot encode it")?;
    if std::fs::read(&path).is_ok_and(|saved| saved == json) {
        return Ok(());
    }
    base::fs::replace(&path, json, 0o600).context("cannot write it")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataDirError;

    #[tokio::test]
    async fn the_first_error_is_shown_until_a_start_or_a_new_epoch() {
        let dir = tempfile::tempdir().expect("dir");
        let stored = serde_json::json!({
            "format": state::DATA_FORMAT, "cluster_id": "c1", "epoch": 1, "name": "m1",
            "master": {"member_id": 1, "advertise_api": "m1:6443", "advertise_peer": "m1:6444"},
        });
        let installation: Installation = serde_json::from_value(stored).expect("valid");
        installation.save(dir.path()).expect("saved");
        assert_eq!(describe(dir.path()), None);

        let recorder = Recorder::new(dir.path(), &installation);
        recorder.record(&Error::RoleExited).await;
        recorder.record(&DataDirError::NotAMaster.into()).await;
        let expected = Some(format!("m1 has not started since this error: {}", Error::RoleExited));
        assert_eq!(describe(dir.path()), expected);

        Installation { epoch: 2, ..installation.clone() }.save(dir.path()).expect("saved");
        assert_eq!(describe(dir.path()), None);

        installation.save(dir.path()).expect("saved");
        assert_eq!(describe(dir.path()), expected);
        recorder.clear().await;
        assert_eq!(describe(dir.path()), None);
    }
}
