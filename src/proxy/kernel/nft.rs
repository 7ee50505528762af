//! Runs `nft`. Each script is one transaction, which the kernel applies completely or not at all.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::process::{Child, Command};

use crate::Error;

const RUN_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of recent `nft` process IDs to remember. A run's notifications arrive long before this many later runs.
const MAX_RECENT_PIDS: usize = 64;
const MAX_ERROR_CHARS: usize = 600;

/// Runs `nft` scripts. It remembers the IDs of its recent processes, to tell its own changes from those of other
/// programs.
#[derive(Clone, Default)]
pub struct NftRunner(Arc<Mutex<VecDeque<u32>>>);

/// Returns a file in memory that holds the script. From a pipe, `nft` would commit whatever part of a script it had
/// read when this process was killed. Blocks.
fn script_file(script: &str) -> std::io::Result<File> {
    let mut file = File::from(memfd_create(c"nft-script", MFdFlags::MFD_CLOEXEC)?);
    writeln!(file, "{script}")?;
    file.rewind()?;
    Ok(file)
}

fn spawn(script: File, options: &[&str]) -> Result<Child, Error> {
    let mut command = Command::new("nft");
    command.args(options);
    command.args(["-f", "-"]).stdin(script).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command.spawn().map_err(Error::context("nft cannot be started; install the package nftables"))
}

impl NftRunner {
    /// Returns true if `process` is the ID of an `nft` process that this runner started recently.
    pub fn is_own_process(&self, process: u32) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&process)
    }

    /// Applies `script` as one transaction and returns the output of `nft`.
    ///
    /// # Errors
    /// Fails if `nft` cannot be started, times out or rejects the script.
    pub async fn run(&self, script: &str) -> Result<String, Error> {
        self.execute(script, &[]).await
    }

    /// Has the kernel validate the script without applying it.
    ///
    /// # Errors
    /// When it would be rejected.
    pub async fn check(&self, script: &str) -> Result<(), Error> {
        self.execute(script, &["--check"]).await.map(drop)
    }

    /// Starts a process and records its ID under one lock, because the notifications of its changes can arrive before
    /// this thread runs again.
    fn spawn_and_record(&self, spawn: impl FnOnce() -> Result<Child, Error>) -> Result<Child, Error> {
        let mut processes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let child = spawn()?;
        processes.push_front(child.id().unwrap_or(0));
        processes.truncate(MAX_RECENT_PIDS);
        Ok(child)
    }

    async fn execute(&self, script: &str, options: &[&str]) -> Result<String, Error> {
        if script.is_empty() {
            return Ok(String::new());
        }
        let script = script.to_owned();
        let script = crate::run::blocking(move || script_file(&script)).await.map_err(Error::context("nft"))?;
        let child = self.spawn_and_record(|| spawn(script, options))?;
        let ran = tokio::time::timeout(RUN_TIMEOUT, child.wait_with_output()).await;
        let output = ran.map_err(Error::context("nft"))?.map_err(Error::context("nft"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr: String =
            stderr.lines().take(2).flat_map(|line| line.chars().chain([' '])).take(MAX_ERROR_CHARS).collect();
        let advice = if stderr.contains("not permitted") {
            "hactl must run as root"
        } else {
            "nftables 1.0.6 or newer is needed"
        };
        Err(Error::Nft { status: output.status, advice, stderr: stderr.trim().to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_is_recognized_as_soon_as_it_runs() {
        let runner = NftRunner::default();
        let (sender, receiver) = std::sync::mpsc::channel();
        let mut early_result = None;
        let child = runner.spawn_and_record(|| {
            let child = Command::new("true").spawn().expect("the process starts");
            let (monitor, id) = (runner.clone(), child.id().expect("a process ID"));
            std::thread::spawn(move || sender.send(monitor.is_own_process(id)));
            // Simulates a preemption of the spawning thread.
            early_result = receiver.recv_timeout(Duration::from_millis(200)).ok();
            Ok(child)
        });
        child.expect("the process starts").wait().await.expect("the process exits");
        assert_eq!(early_result.or_else(|| receiver.recv_timeout(RUN_TIMEOUT).ok()), Some(true));
    }
}
