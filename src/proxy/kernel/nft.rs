//! Runs `nft`. A script is one transaction: the kernel takes all of it or nothing.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::process::{Child, Command};

use crate::Error;

const RUN_MAX: Duration = Duration::from_secs(120);
/// The kernel tells of a run long before so many others.
const REMEMBERED_MAX: usize = 64;
const COMPLAINT_CHARS_MAX: usize = 600;

/// Remembers its processes, by which the kernel names who changed a table.
#[derive(Clone, Default)]
pub struct Nft(Arc<Mutex<VecDeque<u32>>>);

/// Returns a file in memory that holds the script. From a pipe, `nft` would commit whatever part of a script it had read when this
/// process was killed. Blocks.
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
    command.spawn().map_err(Error::of("nft cannot be started; install the package nftables"))
}

impl Nft {
    pub fn ran_as(&self, process: u32) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&process)
    }

    /// What it printed.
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

    async fn execute(&self, script: &str, options: &[&str]) -> Result<String, Error> {
        if script.is_empty() {
            return Ok(String::new());
        }
        let script = script.to_owned();
        let script = crate::run::blocking(move || script_file(&script)).await.map_err(Error::of("nft"))?;
        let child = spawn(script, options)?;
        {
            let mut processes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            processes.push_front(child.id().unwrap_or(0));
            processes.truncate(REMEMBERED_MAX);
        }
        let ran = tokio::time::timeout(RUN_MAX, child.wait_with_output()).await;
        let output = ran.map_err(Error::of("nft"))?.map_err(Error::of("nft"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let said: String =
            said.lines().take(2).flat_map(|line| line.chars().chain([' '])).take(COMPLAINT_CHARS_MAX).collect();
        let cure =
            if said.contains("not permitted") { "hactl must run as root" } else { "nftables 1.0.6 or newer is needed" };
        Err(Error(format!("nft failed ({}; {cure}): {}", output.status, said.trim())))
    }
}
