//! `hactl run` and `hactl dataplane`: the long-running processes of a machine.

use std::path::PathBuf;

use anyhow::Result;
use daemon::installation::{DEFAULT_DATA_DIR, Installation};
use daemon::process::privileges::Profile;
use daemon::roles;
use daemon::settings::SettingFlags;
use futures::future::LocalBoxFuture;

use super::output::print_warning;
use super::version::COMMIT;

/// Run the master and node roles configured in a data directory, in the foreground
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Run what `hactl cluster init` or `join` has set up, as the systemd unit does
  sudo hactl run

  # Log more
  sudo hactl run --log debug")]
pub struct DaemonRunArgs {
    /// The data directory that `hactl cluster init` or `join` prepared
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR, env = "HACTL_DATA_DIR", hide_env = true)]
    data_dir: PathBuf,
    #[command(flatten)]
    flags: SettingFlags,
}

impl DaemonRunArgs {
    /// Loads the installation and runs its roles until a signal arrives or a role fails. Call it before the
    /// process starts a thread.
    pub fn run(self) -> LocalBoxFuture<'static, Result<()>> {
        let installation = Installation::load(&self.data_dir);
        if installation.as_ref().is_ok_and(|installation| installation.node.is_none()) {
            drop_privileges(Profile::Master);
        }

        Box::pin(async move {
            let installation = installation?;
            Ok(roles::run(&self.data_dir, &installation, &self.flags, COMMIT).await?)
        })
    }
}

/// Serve a node's DNS, API forwarder and Ingress; started automatically by `hactl run`
#[derive(Debug, clap::Args)]
pub struct DataplaneArgs {
    /// The node's data dir
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Kill the running dataplane process instead, as a power failure would; for tests
    #[arg(long)]
    kill: bool,
}

impl DataplaneArgs {
    /// Runs until the process is replaced or stopped. Call it before the process starts a thread.
    pub fn run(self) -> LocalBoxFuture<'static, Result<()>> {
        if self.kill {
            return Box::pin(async move { Ok(proxy::dataplane::kill(&self.data_dir).await?) });
        }

        drop_privileges(Profile::Dataplane);
        Box::pin(async move { Ok(proxy::dataplane::run(self.data_dir).await?) })
    }
}

/// A failure is only a warning, because applications depend on these processes.
fn drop_privileges(profile: Profile) {
    if let Err(error) = profile.enter() {
        print_warning(format!("failed to drop capabilities: {error}"));
    }
}
