//! The flags and their handling that several commands share.

use std::path::{Path, PathBuf};

use anyhow::Result;
use daemon::docker_host::{self, SelectedDockerEndpoint};
use daemon::installation::{DEFAULT_DATA_DIR, Installation};
use daemon::settings::SettingFlags;

use super::output::{note, print_warning};

/// The `--data-dir` flag of the commands that work on this machine's data directory.
#[derive(Clone, Debug, clap::Args)]
pub struct DataDirFlag {
    /// Directory in which this machine stores its data
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR, env = "HACTL_DATA_DIR", hide_env = true)]
    pub data_dir: PathBuf,
}

/// Sets `docker-host` for a new node from the environment unless the user has set it, and says so.
///
/// # Errors
/// Fails if the selected engine is not a local socket, or the Docker context cannot be read.
pub fn select_docker_host(flags: &mut SettingFlags) -> Result<()> {
    if let Some(SelectedDockerEndpoint { host, origin }) = docker_host::select(flags)? {
        note(format!("using the Docker Engine at {host}, selected by {origin}"));
    }
    Ok(())
}

/// Warns of each cluster setting to which the flags or the file of a master give another value than the cluster's.
///
/// # Errors
/// Fails if a setting is invalid.
pub fn warn_of_conflicts(flags: &SettingFlags, data_dir: &Path, installation: &Installation) -> Result<()> {
    let settings = flags.resolve_in(data_dir, &installation.settings)?;
    for conflict in settings.conflicts(&settings.cluster()?) {
        print_warning(conflict.to_string());
    }
    Ok(())
}
