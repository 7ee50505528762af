//! The flags and their handling that several commands share.

use std::path::PathBuf;

use anyhow::Result;
use daemon::docker_host::{self, SelectedDockerEndpoint};
use daemon::installation::DEFAULT_DATA_DIR;
use daemon::settings::SettingFlags;

use super::output::note;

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
