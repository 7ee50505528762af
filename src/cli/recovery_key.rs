//! Generates and reads the recovery key. The private key is generated locally and shown once; the cluster receives only
//! the public key and the derived key that authenticates snapshots.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use daemon::installation::ADMIN_KUBECONFIG;
use master::snapshot::SnapshotRecoveryKey;
use rpc::pb;

use super::client::admin;
use super::client::credentials::KubeconfigFlags;
use super::local_dir;

/// File in a local cluster's directory in which `hactl local up` stores the recovery key.
pub const LOCAL_FILE: &str = "recovery.key";
/// Maximum number of bytes read from a key file; more than any valid key needs.
const MAX_KEY_FILE_BYTES: u64 = 64 << 10;

/// Manage the key that snapshots are encrypted to
#[derive(Debug, clap::Subcommand)]
pub enum RecoveryKeyCommand {
    /// Create a new recovery key, if the current one is lost or leaked; older snapshots still need the older key
    Rotate(RotateArgs),
}

/// Create a new recovery key
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Create a new recovery key and write it to a file
  sudo hactl cluster recovery-key rotate -o recovery.key")]
pub struct RotateArgs {
    /// Write the key to this file (mode 0600) instead of printing it. A key in that file is kept beside it. Without
    /// this flag, a local cluster's `recovery.key` is replaced
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl RecoveryKeyCommand {
    /// Runs the selected `hactl cluster recovery-key` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            RecoveryKeyCommand::Rotate(command) => command.run().await,
        }
    }
}

impl RotateArgs {
    async fn run(self) -> Result<()> {
        rotate(&self.access, self.output.as_deref()).await?;
        println!("An automatic snapshot with the new key follows within seconds, unless those are turned off.");
        Ok(())
    }
}

/// Gives the cluster a new recovery key, and writes it to `output`, or else to the key file of a local cluster, or else
/// prints it. It can be repeated, and deletes no key that the cluster may have used.
///
/// # Errors
/// Fails if `output` exists and is not a recovery key, the key cannot be written, or the cluster does not accept it.
pub async fn rotate(access: &KubeconfigFlags, output: Option<&Path>) -> Result<()> {
    const ROTATED: &str =
        "From now on snapshots are encrypted to a new recovery key; older ones still need the previous key.";
    if let Some(file) = output {
        check_replaceable(file)?;
    }
    let key = SnapshotRecoveryKey::generate();
    let local = local_file(access)?;
    let Some(file) = output.or(local.as_deref()) else {
        set(access, &key, false).await.map_err(|error| handle_set_failure(None, error))?;
        println!("{ROTATED}");
        show(&key);
        return Ok(());
    };

    // The new key replaces another one only after the cluster has accepted it.
    let is_replacing = file.exists();
    let new_file = if is_replacing { file.with_extension("key.new") } else { file.to_owned() };
    if new_file.exists() {
        // An interrupted rotation has left this key, which may be in use.
        base::fs::rename(&new_file, &retired_name(file))
            .with_context(|| format!("cannot rename {}", new_file.display()))?;
    }
    // Write the key before the cluster uses it, so that no snapshot is encrypted to a lost key.
    write(&new_file, &key)?;
    set(access, &key, false).await.map_err(|error| handle_set_failure(Some(&new_file), error))?;

    println!("{ROTATED}");
    if is_replacing {
        let previous = replace_key_file(file, &new_file)?;
        println!("recovery key: {} (previous key: {})", file.display(), previous.display());
        return Ok(());
    }
    println!("recovery key: {}", file.display());
    if let Some(stale) = &local {
        println!("{} holds the previous key, which decrypts older snapshots only", stale.display());
    }
    Ok(())
}

/// Checks that `file` is missing or holds a recovery key.
///
/// # Errors
/// Fails for any other file.
pub fn check_replaceable(file: &Path) -> Result<()> {
    if !file.exists() {
        return Ok(());
    }
    let context = || format!("{} exists and is not a recovery key; give another file", file.display());
    ensure!(file.is_file(), context());
    RecoveryKeyFlag { recovery_key_file: Some(file.to_owned()) }.find().with_context(context)?;
    Ok(())
}

/// Handles a failure to set a new recovery key. If the cluster rejected the key, deletes its file. Otherwise the
/// cluster may already use the key, so the file is kept and the returned error says so.
pub fn handle_set_failure(file: Option<&Path>, error: SetKeyError) -> anyhow::Error {
    match (error, file) {
        (SetKeyError::Rejected(error), Some(file)) => {
            let _ = std::fs::remove_file(file);
            error
        }
        (SetKeyError::Rejected(error), None) | (SetKeyError::Unknown(error), None) => error,
        (SetKeyError::Unknown(error), Some(file)) => {
            let file = file.display();
            error.context(format!(
                "it is not known whether the new key is in use; {file} has it: keep it, and once the cluster responds \
                 create another with `hactl cluster recovery-key rotate`"
            ))
        }
    }
}

/// Error from setting the cluster's recovery key, which tells whether the key may be in use nevertheless.
#[derive(Debug, thiserror::Error)]
pub enum SetKeyError {
    /// The cluster rejected the key, or the request was never sent.
    #[error(transparent)]
    Rejected(anyhow::Error),
    /// The request was sent but no definite response arrived, so the key may be in use.
    #[error(transparent)]
    Unknown(anyhow::Error),
}

/// Returns the recovery key file of the local cluster that the credentials belong to, if there is such a file.
fn local_file(access: &KubeconfigFlags) -> Result<Option<PathBuf>> {
    let kubeconfig = std::path::absolute(access.path()?)?;
    // Any other kubeconfig or context may belong to another cluster.
    if kubeconfig.file_name().is_none_or(|name| name != ADMIN_KUBECONFIG) || access.context.is_some() {
        return Ok(None);
    }
    // The cluster's own kubeconfig, or that of one of its masters.
    let dirs = kubeconfig.ancestors().skip(1).take(2);
    let file = dirs.filter(|dir| local_dir::has_cluster(dir)).map(|dir| dir.join(LOCAL_FILE)).next();
    Ok(file.filter(|file| file.exists()))
}

/// Returns an unused path beside `file` for a key that is no longer used from now on.
fn retired_name(file: &Path) -> PathBuf {
    let mut seconds = rpc::pki::unix_now();
    loop {
        let until = ::master::snapshot::compact_time(seconds);
        let path = file.with_file_name(format!("recovery-until-{until}.key"));
        if !path.exists() {
            return path;
        }
        seconds += 1;
    }
}

/// Replaces the key file with the new key and keeps its owner. The previous key is kept under a timestamped name, which
/// is returned.
fn replace_key_file(file: &Path, temp_file: &Path) -> Result<PathBuf> {
    use std::os::unix::fs::{MetadataExt, chown};
    let previous = retired_name(file);
    let moved = || {
        // In this order neither key is ever missing, and no other file is overwritten.
        std::fs::hard_link(file, &previous)?;
        let owner = std::fs::metadata(file)?;
        chown(temp_file, Some(owner.uid()), Some(owner.gid()))?;
        base::fs::rename(temp_file, file)
    };
    moved().with_context(|| {
        format!("the new recovery key is in {} and cannot take the place of {}", temp_file.display(), file.display())
    })?;
    Ok(previous)
}

/// Sends the public recovery key and the authentication key to the cluster. Returns `false` if `only_first` is set and
/// the cluster already has another key.
pub async fn set(access: &KubeconfigFlags, key: &SnapshotRecoveryKey, only_first: bool) -> Result<bool, SetKeyError> {
    let mut client = admin::connect(access).await.map_err(SetKeyError::Rejected)?;
    let authentication_key = key.authentication_key().to_bytes().into();
    let request = pb::SetRecoveryKeyRequest { recipient: key.recipient(), only_first, authentication_key };
    match client.set_recovery_key(admin::with_timeout(request)).await {
        Ok(response) => Ok(response.into_inner().changed),
        Err(status) if is_definite_rejection(status.code()) => Err(SetKeyError::Rejected(admin::rpc_error(status))),
        Err(status) => Err(SetKeyError::Unknown(admin::rpc_error(status))),
    }
}

/// Returns whether a gRPC code proves that the server did nothing. Other codes may also come from a broken connection
/// or a late response.
fn is_definite_rejection(code: tonic::Code) -> bool {
    use tonic::Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated, Unimplemented};
    matches!(code, FailedPrecondition | InvalidArgument | PermissionDenied | Unauthenticated | Unimplemented)
}

/// Prints the private recovery key with a warning that it is shown only once.
pub fn show(key: &SnapshotRecoveryKey) {
    println!(
        "\nRecovery key, shown this once and stored nowhere. Whoever has it can read every snapshot of this cluster; \
         without"
    );
    println!("it no snapshot can be restored once the masters are lost. Keep it away from the masters:");
    println!("  {}", key.secret());
}

/// Writes the key to a new file that only its owner can read.
pub fn write(file: &Path, key: &SnapshotRecoveryKey) -> Result<()> {
    if file.exists() {
        bail!("{} exists; a recovery key is not overwritten, give another file", file.display());
    }
    base::fs::replace(file, key.file().as_bytes(), 0o600).with_context(|| format!("cannot write {}", file.display()))
}

/// The `--recovery-key-file` flag of the commands that need the private recovery key.
#[derive(Clone, Debug, clap::Args)]
pub struct RecoveryKeyFlag {
    /// The file with the recovery key, `-` for standard input
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
}

impl RecoveryKeyFlag {
    /// Reads the recovery key from `--recovery-key-file`, or returns `None` if the flag is not given.
    pub fn find(&self) -> Result<Option<SnapshotRecoveryKey>> {
        let text = match &self.recovery_key_file {
            None => return Ok(None),
            Some(path) if path == Path::new("-") => stdin()?,
            // The error for a missing file would print the key.
            Some(path) if path.to_string_lossy().contains(SnapshotRecoveryKey::PREFIX) => {
                bail!("--recovery-key-file takes the path of a file that holds the key, not the key itself")
            }
            Some(path) => {
                let mut bytes = Vec::new();
                std::fs::File::open(path)
                    .and_then(|file| file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut bytes))
                    .with_context(|| format!("cannot read {}", path.display()))?;
                String::from_utf8_lossy(&bytes).into_owned()
            }
        };
        Ok(Some(SnapshotRecoveryKey::parse(&text)?))
    }

    /// Reads the recovery key from `--recovery-key-file`, or from standard input if the flag is not given.
    pub fn require(&self) -> Result<SnapshotRecoveryKey> {
        match self.find()? {
            Some(key) => Ok(key),
            None => SnapshotRecoveryKey::parse(&stdin()?)
                .context("without --recovery-key-file, the key is read from standard input"),
        }
    }
}

fn stdin() -> Result<String> {
    let mut text = String::new();
    if std::io::stdin().is_terminal() {
        eprintln!("recovery key (what `hactl cluster init` showed, {}…):", SnapshotRecoveryKey::PREFIX);
        std::io::stdin().read_line(&mut text)?;
    } else {
        std::io::stdin().take(MAX_KEY_FILE_BYTES).read_to_string(&mut text)?;
    }
    Ok(text)
}
