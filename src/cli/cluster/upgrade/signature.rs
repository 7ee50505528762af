//! Verifies the signature of a release's checksums with `ssh-keygen -Y verify`, as `deploy/install.sh` does.
//!
//! **Invariant:** only this machine decides whether a signature is required. Nothing in a release can turn that off.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::command::Command;

/// The file that lists the trusted keys, unless a flag names another.
pub const DEFAULT_FILE: &str = "/etc/hactl/allowed_signers";
/// The principal under which that file lists a key.
const PRINCIPAL: &str = "hactl";
/// The namespace of `deploy/release/sign`. It keeps a signature that the key made for another purpose from counting.
const NAMESPACE: &str = "hactl-release";
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys that may sign a release: a file in the format "ALLOWED SIGNERS" of ssh-keygen(1).
#[derive(Debug)]
pub struct AllowedSigners {
    /// The location of the file.
    pub path: PathBuf,
}

impl AllowedSigners {
    /// Returns the `given` file, or else `default` if that exists. `None` means that no key is known.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if it is unknown whether `default` exists.
    pub async fn find(given: Option<&Path>, default: &Path) -> Result<Option<Self>> {
        let path = given.unwrap_or(default);
        let is_missing =
            tokio::fs::symlink_metadata(path).await.is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if given.is_none() && is_missing {
            return Ok(None);
        }

        tokio::fs::File::open(path).await.with_context(|| format!("cannot read the keys in {}", path.display()))?;
        Ok(Some(Self { path: path.to_owned() }))
    }

    /// Checks that one of the keys has made `signature` for `content`.
    ///
    /// # Errors
    /// Fails if none has, or if `ssh-keygen` cannot be run.
    pub async fn verify(&self, content: &[u8], signature: Vec<u8>) -> Result<()> {
        let store = move || {
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(&signature)?;
            std::io::Result::Ok(file.into_temp_path())
        };
        let file = base::task::blocking(store).await.context("cannot store the signature; check TMPDIR")?;

        let command =
            Command::new("ssh-keygen", VERIFY_TIMEOUT).args(["-Y", "verify", "-I", PRINCIPAL, "-n", NAMESPACE]);
        let command = command.arg("-f").arg(&self.path).arg("-s").arg(&file).input(content);
        let output = command.output().await.context("this needs the client of OpenSSH 8.1 or later")?;
        ensure!(
            output.status.success(),
            "it was altered, or signed by no key that {} lists for `{PRINCIPAL}` (ssh-keygen: {})",
            self.path.display(),
            output.message()
        );
        Ok(())
    }
}
