//! Identifies a hactl binary: its architecture from the ELF header, and its build from `hactl version -o json`.

use std::path::Path;
use std::time::Duration;

use base::command::{Command, ErrorKind, Output};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::pb;

/// Number of bytes at the start of a file that [`elf_architecture`] needs.
pub const ELF_HEADER_BYTES: usize = 20;
/// Timeout for `version -o json`, which may have to read the binary from a slow disk.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of characters of its output that an error quotes.
const MAX_QUOTED_CHARS: usize = 300;
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The output of `hactl version -o json`. Other releases read it, so fields may only be added, with a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VersionInfo {
    /// The release, such as `0.1.0`.
    pub version: String,
    /// The git commit of the build.
    pub commit: String,
    /// The architecture, as [`local_architecture`] names it.
    pub architecture: String,
    /// The newest version of the replicated state that the binary supports.
    pub state_version: u32,
    /// The wire protocol version of the binary.
    pub wire_version: u32,
    /// The oldest wire protocol version that the binary supports.
    pub oldest_wire_version: u32,
}

impl VersionInfo {
    /// Describes this build. `state_version` is `state::VERSION`.
    pub fn local(version: &str, commit: &str, state_version: u32) -> Self {
        Self {
            version: version.to_owned(),
            commit: commit.to_owned(),
            architecture: local_architecture().to_owned(),
            state_version,
            wire_version: crate::version::WIRE,
            oldest_wire_version: crate::version::OLDEST,
        }
    }
}

impl From<VersionInfo> for pb::BinaryBuild {
    fn from(info: VersionInfo) -> Self {
        let VersionInfo { version, commit, architecture, state_version, wire_version, oldest_wire_version } = info;
        Self { version, commit, architecture, state_version, wire_version, oldest_wire_version }
    }
}

/// The reason why a file is not a usable hactl binary. The message follows the name of the file.
#[derive(Debug, thiserror::Error)]
pub enum BinaryError {
    /// The file has no header of a 64-bit little-endian ELF executable.
    #[error("is not a 64-bit Linux executable; use a release file named hactl-linux-ARCH")]
    NotElf,
    /// The ELF header names a machine type for which hactl is not built.
    #[error("is for an unsupported architecture (ELF machine type {0}); hactl runs on amd64 and arm64")]
    UnknownArchitecture(u16),
    /// The file could not be executed.
    #[error("cannot be executed: {0}")]
    Execute(std::io::Error),
    /// `version -o json` did not end in time.
    #[error("did not respond to `version -o json` within {} s", VERSION_TIMEOUT.as_secs())]
    Timeout,
    /// `version -o json` failed.
    #[error("failed to run `version -o json` ({status}), so it is damaged, is not hactl, or is too old: {stderr}")]
    Exited {
        /// The exit status.
        status: std::process::ExitStatus,
        /// The start of the error output.
        stderr: String,
    },
    /// `version -o json` printed something else than a [`VersionInfo`].
    #[error("is not hactl, or is too old: `version -o json` printed {0:?}")]
    InvalidOutput(String),
}

/// Returns the architecture of this build, in the words of Kubernetes and Debian: `amd64` or `arm64`.
pub fn local_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the architecture of the executable that starts with `header`: `amd64` or `arm64`.
///
/// # Errors
/// Fails if `header` is not the start of an ELF executable for one of these.
pub fn elf_architecture(header: &[u8]) -> Result<&'static str, BinaryError> {
    // The magic number, 64 bits, little-endian; then the type (executable or position-independent) and the machine.
    let Some(&[0x7f, b'E', b'L', b'F', 2, 1, .., 2 | 3, 0, low, high]) = header.first_chunk::<ELF_HEADER_BYTES>()
    else {
        return Err(BinaryError::NotElf);
    };
    match u16::from_le_bytes([low, high]) {
        62 => Ok("amd64"),
        183 => Ok("arm64"),
        other => Err(BinaryError::UnknownArchitecture(other)),
    }
}

/// Runs `program version -o json` with an empty environment, and returns what it prints.
///
/// # Errors
/// Fails if the program cannot be executed, fails, hangs or prints something else.
pub async fn query_version(program: &Path) -> Result<VersionInfo, BinaryError> {
    let Output { status, stdout, stderr } = run_version(program).await?;
    if !status.success() {
        return Err(BinaryError::Exited { status, stderr: first_line(&stderr) });
    }
    serde_json::from_str(&stdout).map_err(|_| BinaryError::InvalidOutput(first_line(&stdout)))
}

async fn run_version(program: &Path) -> Result<Output, BinaryError> {
    let started = Instant::now();
    loop {
        let remaining = VERSION_TIMEOUT.checked_sub(started.elapsed()).ok_or(BinaryError::Timeout)?;
        let command = Command::new(program, remaining).args(["version", "-o", "json"]).configure(|process| {
            process.env_clear();
        });

        match command.output().await.map_err(|error| error.kind) {
            Ok(output) => return Ok(output),
            // A process that was forked while the file was being written holds it open until it calls exec.
            Err(ErrorKind::Io(error)) if error.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
            }
            Err(ErrorKind::Io(error)) => return Err(BinaryError::Execute(error)),
            Err(ErrorKind::Failed(message)) => return Err(BinaryError::Execute(std::io::Error::other(message))),
            Err(ErrorKind::Timeout(_)) => return Err(BinaryError::Timeout),
        }
    }
}

fn first_line(output: &str) -> String {
    output.trim().chars().take_while(|c| !c.is_control()).take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_elf_header_names_the_architecture() {
        let header = |class: u8, kind: u8, machine: u8| {
            [&b"\x7fELF"[..], &[class, 1], &[0; 10], &[kind, 0, machine, 0], b"more"].concat()
        };
        for (file, want) in [
            (header(2, 2, 62), Some("amd64")),
            (header(2, 3, 183), Some("arm64")),
            (header(2, 3, 243), None),
            (header(1, 2, 62), None),
            (header(2, 1, 62), None),
            (b"\x7fELF".to_vec(), None),
            (b"<html><body>404 Not Found</body></html>".to_vec(), None),
        ] {
            assert_eq!(elf_architecture(&file).ok(), want, "{file:?}");
        }
    }
}
