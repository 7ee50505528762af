//! `hactl cluster snapshot restore --keys-only`: gives a master its lost keys back, and leaves its database alone.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base::task::blocking;
use daemon::installation::Installation;
use daemon::{lock, master_error, roles};
use master::key_files;
use master::membership::epoch;
use master::snapshot::{DecryptedSnapshot, SnapshotManifest};

use super::next_steps;
use crate::cli::output::{ProgressLine, note};

/// The flags of `restore` that apply to the keys.
#[derive(Clone, Copy)]
pub(super) struct Options {
    /// Start the master afterwards, also if hactl was not running.
    pub start: bool,
    /// Take the snapshot's CAs even if the cluster has rotated them since.
    pub allows_retired_cas: bool,
}

/// Replaces the damaged keys in `data_dir` with those of the snapshot.
///
/// # Errors
/// Fails, and changes nothing, if the keys are intact, or the snapshot is of another cluster or too old.
pub(super) async fn restore(data_dir: &Path, opened: DecryptedSnapshot, options: Options) -> Result<()> {
    let DecryptedSnapshot { header, manifest, state, .. } = opened;
    // The memory is needed for the state of the database.
    drop(state);
    let installation = Installation::load(data_dir)?;
    let member_id = installation.master.as_ref().context("this machine is not a master")?.member_id;
    let cluster_id = installation.cluster_id;
    ensure!(
        cluster_id == header.cluster_id,
        "{} belongs to cluster {cluster_id}, and the snapshot is of cluster {}. Nothing was changed",
        data_dir.display(),
        header.cluster_id
    );
    roles::reject_interrupted_restore(data_dir)?;
    ensure!(key_files::check(data_dir).is_err(), "the keys in {} are intact. Nothing was changed", data_dir.display());

    // The machine's node may run without its master.
    let was_running = lock::is_daemon_running(data_dir)?;
    daemon::recovery::apply::stop(data_dir).await?;

    let progress = ProgressLine::start("restoring the keys");
    let dir = data_dir.to_owned();
    let previous = match blocking(move || restore_locked(&dir, &cluster_id, member_id, &manifest, options)).await {
        Err(error) if was_running => return Err(next_steps::restart_after_error(data_dir, error).await),
        restored => restored?,
    };
    progress.done("restored");
    println!("The database was not changed.");
    println!("The previous key files are in {}; remove them when all is well.", previous.display());

    let is_started = (options.start || was_running) && next_steps::start_now(data_dir).await?;
    if !is_started {
        next_steps::print_start_command(data_dir);
    }
    Ok(())
}

/// Restores the keys under the lock of the data directory, and returns where the previous files are. Blocks.
fn restore_locked(
    data_dir: &Path,
    cluster_id: &str,
    member_id: u64,
    manifest: &SnapshotManifest,
    options: Options,
) -> Result<PathBuf> {
    let _lock = lock::lock_data_dir(data_dir)?;
    // The repair of a damaged database needs the keys first.
    let stopped = epoch::read_offline_state(data_dir, cluster_id, member_id)
        .inspect_err(|error| note(format!("cannot check that the snapshot has the keys of the database: {error}")));
    let state = stopped.as_ref().ok().map(|stopped| &stopped.state);
    let previous = key_files::restore(data_dir, manifest, state, options.allows_retired_cas)?;
    master_error::clear(data_dir)?;
    Ok(previous)
}
