//! Ranks the processes on which a pod depends below its containers for the kernel's OOM killer.
//!
//! The scores are written after the sandbox has started: a runtime that may not lower a score would fail the start,
//! and only a running container shows whether it may.

use std::fs;
use std::io;
use std::path::Path;

const SANDBOX_SCORE: &str = "-998";
/// The score of the kubelet and of Docker, whose own -500 would have it killed before a Guaranteed container.
const DAEMON_SCORE: &str = "-999";

fn set_score(process: &str, score: &str) -> io::Result<()> {
    base::fs::write_kernel(format!("/proc/{process}/oom_score_adj"), score)
}

/// Sets the scores of this process, a sandbox and the Docker daemon with this PID file. Blocks.
fn set_scores(sandbox_pid: i32, pid_file: &Path) -> io::Result<()> {
    set_score("self", DAEMON_SCORE)?;
    set_score(&sandbox_pid.to_string(), SANDBOX_SCORE)?;

    let text = fs::read_to_string(pid_file)?;
    let daemon = text.trim();
    if fs::read_to_string(format!("/proc/{daemon}/comm"))?.trim() == "dockerd" {
        set_score(daemon, DAEMON_SCORE)?;
    }
    Ok(())
}

/// Lowers the scores of a sandbox's process, of the kubelet and of the Docker at `host`. A failure is only logged,
/// because the pod runs without them. Blocks.
pub(super) fn lower(sandbox_pid: i32, host: &str) {
    let pid_file = Path::new(host.trim_start_matches("unix://")).with_file_name("docker.pid");
    if let Err(error) = set_scores(sandbox_pid, &pid_file) {
        tracing::warn!(sandbox_pid, ?pid_file, %error, "failed to lower the OOM score of a sandbox or of Docker");
    }
}
