//! Runs `nft`. Each script is one transaction, which the kernel applies completely or not at all.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::time::Duration;

use base::command::Command;
use base::task::blocking;
use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::Error;

const RUN_TIMEOUT: Duration = Duration::from_secs(120);
/// The start of the name of every marker; see [`NftRunner::apply`].
pub(super) const MARKER_PREFIX: &str = "hactl-writer-";
const MAX_ERROR_CHARS: usize = 600;

/// Runs `nft` scripts. A runner and its clones have a random marker.
#[derive(Clone)]
pub struct NftRunner {
    marker: String,
}

impl Default for NftRunner {
    fn default() -> Self {
        Self { marker: format!("{MARKER_PREFIX}{:016x}", rand::random::<u64>()) }
    }
}

/// Returns a file in memory that holds the script. From a pipe, `nft` would commit whatever part of a script it had
/// read when this process was killed. Blocks.
fn script_file(script: &str) -> std::io::Result<File> {
    let mut file = File::from(memfd_create(c"nft-script", MFdFlags::MFD_CLOEXEC)?);
    writeln!(file, "{script}")?;
    file.rewind()?;
    Ok(file)
}

impl NftRunner {
    pub(super) fn marker(&self) -> &str {
        &self.marker
    }

    /// Like [`Self::run`], but the monitor recognizes the transaction as this runner's.
    ///
    /// The transaction begins with the marker: an empty table that is added and deleted, and therefore appears only in
    /// the kernel's notifications.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub async fn apply(&self, script: &str) -> Result<(), Error> {
        if script.is_empty() {
            return Ok(());
        }

        let marker = &self.marker;
        self.run(&format!("add table ip {marker}\ndelete table ip {marker}\n{script}")).await.map(drop)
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

    async fn execute(&self, script: &str, options: &[&str]) -> Result<String, Error> {
        if script.is_empty() {
            return Ok(String::new());
        }
        let script = script.to_owned();
        let script = blocking(move || script_file(&script)).await.map_err(Error::context("nft"))?;
        let command = Command::new("nft", RUN_TIMEOUT).args(options).args(["-f", "-"]).configure(|process| {
            process.stdin(script);
        });

        let output = match command.output().await {
            Ok(output) => output,
            Err(error) if error.is_not_found() => return Err(Error::context("install the package nftables")(error)),
            Err(error) => return Err(error.into()),
        };
        if output.status.success() {
            return Ok(output.stdout);
        }

        let lines = output.stderr.lines().take(2);
        let stderr: String = lines.flat_map(|line| line.chars().chain([' '])).take(MAX_ERROR_CHARS).collect();
        let advice = if stderr.contains("not permitted") {
            "hactl must run as root"
        } else {
            "nftables 1.0.6 or newer is needed"
        };
        Err(Error::Nft { status: output.status, advice, stderr: stderr.trim().to_owned() })
    }
}
