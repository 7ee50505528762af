//! The cluster's settings as a machine last saw them: a JSON object of texts by name in its data directory.
//!
//! A master keeps all of them. Another machine keeps those of [`ClusterSettings::for_nodes`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use ::settings::ClusterSettings;
use replica::Replica;

use super::Channel;
use crate::error::Error;

/// The name of the file in the data directory.
pub const FILE: &str = "cluster-settings.json";

/// Reads the cache. Returns `None` if the machine has not seen the cluster's settings yet.
///
/// # Errors
/// Fails if the file is unreadable or damaged.
pub fn load(data_dir: &Path) -> io::Result<Option<ClusterSettings>> {
    let bytes = match std::fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let texts: BTreeMap<String, String> = serde_json::from_slice(&bytes)?;
    Ok(Some(ClusterSettings::from_stored(&texts)))
}

/// Replaces the cache atomically, unless it has these values.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save(data_dir: &Path, texts: &BTreeMap<String, String>) -> Result<(), Error> {
    let bytes = serde_json::to_vec_pretty(texts).map_err(|cause| Error::Invalid(cause.to_string()))?;
    let path = data_dir.join(FILE);
    if std::fs::read(&path).is_ok_and(|saved| saved == bytes) {
        return Ok(());
    }
    base::fs::replace_private(&path, bytes).map_err(|source| Error::File { path, source })
}

/// Saves every change of the stored settings. It is a task of its own, so that a slow disk delays no consumer.
pub(crate) async fn run(channel: Channel, replica: Replica, data_dir: PathBuf) -> Result<(), Error> {
    super::catch_up(&replica).await;
    let mut applied = replica.applied_rate_limited();
    let mut changes = channel.subscribe();
    let key = control::cluster_settings::key();
    while replica.local_state().get(&key).is_none() {
        if applied.changed().await.is_err() {
            return Ok(());
        }
    }

    loop {
        let stored = super::read(&replica.local_state()).map(|stored| stored.texts().clone());
        if let Some(texts) = stored {
            let data_dir = data_dir.clone();
            base::task::blocking(move || save(&data_dir, &texts)).await?;
        }
        if changes.changed().await.is_err() {
            return Ok(());
        }
    }
}
