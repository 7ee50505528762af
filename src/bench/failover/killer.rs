//! Single kills of a local cluster's leader, for `hactl-bench scale`, which observes their effect on its own load.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base::task::blocking;
use hactl::cli::local::{self, LocalClusterLayout};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::oneshot;

use super::{
    FailoverBenchArgs, RECOVERY_TIMEOUT, SETTLE_TIME, hactl_program, leader, start_master, wait_until_healthy,
};

/// Minimum time between two writes of one writer, in milliseconds.
const PACE_MS: u64 = 10;

/// Kills and restarts the leader of a local cluster.
pub struct LeaderKiller {
    args: FailoverBenchArgs,
    layout: LocalClusterLayout,
    /// The `hactl` binary that restarts a master.
    program: PathBuf,
}

impl LeaderKiller {
    /// Selects the local cluster whose directory holds `kubeconfig`.
    ///
    /// # Errors
    /// Fails unless that cluster has at least three masters, and `hactl` is in the directory of this program.
    pub fn new(kubeconfig: &Path) -> Result<Self> {
        let args = FailoverBenchArgs {
            kills: 1,
            dir: Some(std::path::absolute(kubeconfig)?.with_file_name("")),
            namespace: "default".to_owned(),
            clients: None,
            value_size: 0,
            duration: None,
            endpoints: Vec::new(),
            pace: PACE_MS,
            output: None,
        };
        Ok(Self { layout: args.layout()?, args, program: hactl_program()? })
    }

    /// Waits until all masters have caught up. Returns the name of the leader, and its API address as `host:port`.
    ///
    /// # Errors
    /// Fails after five minutes.
    pub async fn wait_for_masters(&self) -> Result<(String, String)> {
        wait_until_healthy(&self.layout, "under the load", RECOVERY_TIMEOUT).await?;
        let name = leader(&self.layout).await?;
        let master = self.layout.spec.masters.iter().find(|master| master.name == name);
        Ok((name, format!("127.0.0.1:{}", master.context("the leader is unknown")?.api)))
    }

    /// Kills the master `name` while clients write, and sends the time of the kill to `killed`. Returns the time until
    /// the next accepted write, at which the clients stop.
    ///
    /// # Errors
    /// Fails if writes do not resume, or an acknowledged one is lost.
    pub async fn kill(&self, name: &str, killed: oneshot::Sender<Instant>) -> Result<Duration> {
        let written = self.args.write_during(&self.layout, async |ledger| {
            tokio::time::sleep(SETTLE_TIME).await;
            let pid = self.layout.process(name).pid().with_context(|| format!("{name} is not running"))?;
            // A large process takes long to exit, so nothing waits for that here.
            let at = Instant::now();
            kill(Pid::from_raw(pid), Signal::SIGKILL).with_context(|| format!("cannot kill {name}"))?;
            let signalled = Instant::now();
            // An observer that has failed reports its own error.
            let _ = killed.send(at);
            Ok(vec![self.args.gap(ledger, signalled).await? + (signalled - at)])
        });

        let report = written.await?;
        ensure!(report.writes_lost.is_empty(), "acknowledged writes were lost: {}", report.writes_lost.join("; "));
        Ok(Duration::from_secs_f64(report.worst_ms / 1000.0))
    }

    /// Starts the master `name` again, once its old process has exited.
    ///
    /// # Errors
    /// Fails if the old process does not exit, or the new one cannot be started.
    pub async fn restart(&self, name: &str) -> Result<()> {
        let layout = self.layout.clone();
        let master = name.to_owned();
        blocking(move || local::kill(&layout, &master)).await?;
        start_master(&self.program, &self.layout, name).await
    }
}
