//! Ranks the processes on which a pod depends below its containers for the kernel's OOM killer.
//!
//! The scores are written after the sandbox has started: a runtime that may not lower a score would fail the start,
//! and only a running container shows whether it may.

use std::fs;
use std::io;
use std::path::Path;

use base::error::BoxError;

use super::DockerRuntime;
use crate::runtime::processes::is_in_container;
use crate::util::blocking;

const SANDBOX_SCORE: &str = "-998";
/// The score of the kubelet and of Docker, whose own -500 would have it killed before a Guaranteed container.
const DAEMON_SCORE: &str = "-999";

fn set_score(process: &str, score: &str) -> io::Result<()> {
    base::fs::write_kernel(format!("/proc/{process}/oom_score_adj"), score)
}

/// Sets the scores of this process, a sandbox and the Docker daemon with this PID file. Blocks.
fn set_scores(sandbox_pid: i32, sandbox_id: &str, pid_file: &Path) -> io::Result<()> {
    set_score("self", DAEMON_SCORE)?;
    // The kubelet may be in another PID namespace than Docker.
    if !is_in_container(sandbox_pid, sandbox_id) {
        return Ok(());
    }
    set_score(&sandbox_pid.to_string(), SANDBOX_SCORE)?;

    let text = fs::read_to_string(pid_file)?;
    let daemon = text.trim();
    if fs::read_to_string(format!("/proc/{daemon}/comm"))?.trim() == "dockerd" {
        set_score(daemon, DAEMON_SCORE)?;
    }
    Ok(())
}

impl DockerRuntime {
    /// Lowers the OOM scores of a running sandbox, of the kubelet and of Docker, as far as this machine allows it.
    ///
    /// # Errors
    /// Fails if the sandbox cannot be inspected, or Docker has no PID file next to its socket.
    pub(super) async fn lower_oom_scores(&self, sandbox: &str) -> Result<(), BoxError> {
        let (pid, id) = self.main_process(self.client().await?, sandbox).await?;
        let pid_file = Path::new(self.host.trim_start_matches("unix://")).with_file_name("docker.pid");
        match blocking::call(move || set_scores(pid, &id, &pid_file)).await? {
            // Without `CAP_SYS_RESOURCE`, the containers have no negative scores either.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            result => result.map_err(BoxError::from),
        }
    }
}
