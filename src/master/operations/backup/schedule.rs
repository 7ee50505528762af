//! Derives the schedule and the destination of automatic snapshots from the cluster's settings.

use std::path::Path;
use std::time::Duration;

use control::context::SecretEncryptor;
use control::object::reserved;
use state::State;

use crate::Error;
use crate::settings::secrets::{self, SecretError, Values};
use crate::snapshot::{AutoSnapshotConfig, DEFAULT_DIR, SnapshotDestination};

/// Everything on which automatic snapshots depend. Their tasks start again when it changes.
#[derive(Clone, PartialEq)]
pub(crate) struct Inputs {
    interval: Duration,
    keep: usize,
    dir: Option<String>,
    credentials: Result<Option<Values>, SecretError>,
}

impl Inputs {
    /// Reads the settings, and the credentials of a bucket.
    pub fn read(settings: &::settings::Settings, state: &State, keys: &dyn SecretEncryptor) -> Self {
        let dir = settings.snapshot_dir.clone();
        let is_bucket = dir.as_ref().is_some_and(|dir| dir.starts_with("s3://"));
        let credentials = if is_bucket { secrets::read(state, keys, reserved::SNAPSHOT_S3) } else { Ok(None) };
        Self { interval: settings.snapshot_interval, keep: settings.snapshots_kept(), dir, credentials }
    }

    /// Keeps the login of a bucket in `data_dir` for the commands that read snapshots. Blocks.
    ///
    /// # Errors
    /// Fails if its file cannot be written.
    pub fn save_login(self, data_dir: &Path) -> Result<(), Error> {
        // `resolve` reports a Secret that cannot be read.
        let Ok(credentials) = self.credentials else { return Ok(()) };
        crate::snapshot::login::save(data_dir, self.dir.as_deref(), credentials)
    }

    /// Returns the schedule, or `None` if automatic snapshots are off. Blocks briefly.
    ///
    /// # Errors
    /// Fails if the destination or its credentials are invalid.
    pub fn resolve(self, data_dir: &Path) -> Result<Option<AutoSnapshotConfig>, Error> {
        if self.interval.is_zero() {
            return Ok(None);
        }
        Ok(Some(AutoSnapshotConfig {
            interval: self.interval,
            keep: self.keep,
            on_every_master: self.dir.is_none(),
            target: self.destination(data_dir)?,
        }))
    }

    /// Returns where automatic snapshots are, even if no further ones are saved. Blocks briefly.
    ///
    /// # Errors
    /// Fails if the destination or its credentials are invalid.
    pub fn destination(self, data_dir: &Path) -> Result<SnapshotDestination, Error> {
        let credentials = self.credentials.map_err(|error| Error::Invalid(error.to_string()))?;
        match &self.dir {
            Some(dir) => SnapshotDestination::parse(dir, credentials.as_ref()),
            None => Ok(SnapshotDestination::Directory(data_dir.join(DEFAULT_DIR))),
        }
    }
}
