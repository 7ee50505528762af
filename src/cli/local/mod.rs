//! `hactl local`: runs a whole cluster as processes of this binary on this machine, for evaluation, development and
//! tests.
//!
//! ```text
//! D/local.json          names and ports, chosen once          D/admin.kubeconfig  the forwarder, then each master
//! D/recovery.key        what `cluster init` would show once
//! D/<name>/hactl.json   what joined, as on a real machine     D/<name>/hactl.log  its output
//! D/<name>/process.json pid and start time                    D/forwarder/        the TCP forwarder
//! ```
//!
//! **Invariant:** each process runs the same command as on a real machine, `hactl run --data-dir D/<name>`. No role
//! knows that the cluster is local.

mod forward;
mod layout;
mod ports;
mod process;
mod status;
mod stop;
mod up;

use anyhow::Result;
use daemon::process::cancel_on_signal;
use tokio_util::sync::CancellationToken;

use layout::DirFlag;
pub use layout::LocalClusterLayout;
pub(crate) use layout::LocalMaster;
pub use status::collect;
pub use stop::kill;
pub(crate) use stop::start_and_wait;

/// The subcommands of `hactl local`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum LocalClusterCommand {
    /// Start a cluster in the background and return when it is ready; running it again is harmless
    Up(up::UpArgs),
    /// Stop all processes and pods of the cluster
    Down(stop::DownArgs),
    /// Kill one process with SIGKILL, as if it had crashed
    Kill(stop::KillArgs),
    /// Start a killed process again, and wait until it serves
    Start(stop::StartArgs),
    /// Show the processes of the cluster
    Status(status::StatusArgs),
    /// Run the TCP forwarder to the masters
    #[command(hide = true)]
    Forward(ForwardArgs),
}

/// Arguments of the hidden `hactl local forward` command.
#[derive(Debug, clap::Args)]
pub(crate) struct ForwardArgs {
    #[command(flatten)]
    dir: DirFlag,
}

impl LocalClusterCommand {
    /// Runs the selected `hactl local` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            LocalClusterCommand::Up(command) => command.run().await,
            LocalClusterCommand::Down(command) => command.run().await,
            LocalClusterCommand::Kill(command) => command.run().await,
            LocalClusterCommand::Start(command) => command.run().await,
            LocalClusterCommand::Status(command) => command.run().await,
            LocalClusterCommand::Forward(command) => {
                let shutdown = CancellationToken::new();
                cancel_on_signal(shutdown.clone())?;
                forward::run(command.dir.path(), shutdown).await
            }
        }
    }
}
