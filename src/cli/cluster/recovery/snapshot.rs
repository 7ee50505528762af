//! `hactl cluster snapshot …`: saves the whole cluster to one encrypted file, and verifies such a file, which can be
//! in a bucket.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use daemon::cleanup;
use daemon::installation::DEFAULT_DATA_DIR;
use master::snapshot::{
    self, DecryptedSnapshot, SnapshotChunkTotals, SnapshotFileHeader, SnapshotLocation, SnapshotRecoveryKey,
};
use rpc::{pb, pki};
use serde_json::json;

use super::restore::SnapshotRestoreArgs;
use super::snapshot_list::SnapshotListArgs;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{ProgressLine, note, pluralize};
use crate::cli::recovery_key::RecoveryKeyFlag;

/// Time without data from the master after which a snapshot download fails.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How far in the future a snapshot may be dated without a warning.
pub(super) const CLOCK_TOLERANCE_SECONDS: i64 = 60;

/// The subcommands of `hactl cluster snapshot`.
#[derive(Debug, clap::Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole cluster to one file, encrypted to the recovery key
    Save(SnapshotSaveArgs),
    /// List the snapshots in a bucket or a directory
    List(SnapshotListArgs),
    /// Verify a snapshot's checksums, and with the recovery key also its origin and contents
    Verify(SnapshotVerifyArgs),
    /// Restore the cluster from a snapshot, with this machine as its only master
    Restore(Box<SnapshotRestoreArgs>),
}

impl SnapshotCommand {
    /// Runs the selected `hactl cluster snapshot` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            SnapshotCommand::Save(command) => command.run().await,
            SnapshotCommand::List(command) => command.run().await,
            SnapshotCommand::Verify(command) => command.run().await,
            SnapshotCommand::Restore(command) => Box::pin(command.run()).await,
        }
    }
}

/// Save the whole cluster to one file
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Save a snapshot in the current directory, under a generated name
  sudo hactl cluster snapshot save

  # Choose the file
  sudo hactl cluster snapshot save before-upgrade.snapshot")]
pub struct SnapshotSaveArgs {
    /// File to write [default: a name with the cluster ID and the time, in the current directory]
    file: Option<PathBuf>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl SnapshotSaveArgs {
    async fn run(self) -> Result<()> {
        let (file, header, sums) = save(&self.access, self.file).await?;
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&to_json(file.display(), &header, sums))?);
        } else {
            println!(
                "saved {} ({} at revision {}, {})",
                file.display(),
                pluralize(header.objects, "object"),
                header.revision,
                size(std::fs::metadata(&file)?.len())
            );
        }
        Ok(())
    }
}

/// Saves a snapshot to a new file, which by default is in the current directory. Returns its path and what it holds.
pub(crate) async fn save(
    access: &KubeconfigFlags,
    file: Option<PathBuf>,
) -> Result<(PathBuf, SnapshotFileHeader, SnapshotChunkTotals)> {
    if let Some(file) = file.as_ref().filter(|file| file.exists()) {
        bail!("{} exists; a snapshot is not overwritten, give another name", file.display());
    }
    let dir = match file.as_ref().and_then(|file| file.parent()) {
        Some(dir) if dir != Path::new("") => dir.to_owned(),
        _ => PathBuf::from("."),
    };
    cleanup::reject_owned_path(file.as_deref().unwrap_or(&dir), None)?;
    // Write next to the destination, so that the rename stays on one file system. Open the file before contacting
    // the masters.
    let pending = PartialSnapshotFile(dir.join(format!(".hactl-{}.partial", std::process::id())));
    if !dir.exists() {
        bail!("there is no directory {}; create it first (`mkdir -p`)", dir.display());
    }
    let output = File::options().create_new(true).write(true).mode(0o600).open(&pending.0);
    let output = output.with_context(|| format!("cannot write in {}", dir.display()))?;
    receive(access, output, &pending.0).await?;
    let received = SnapshotLocation::File(pending.0.clone());
    let (header, sums) = check(&received).await.context("the received snapshot was not saved")?;
    let file = file.unwrap_or_else(|| dir.join(default_file_name(&header)));
    if file.exists() {
        bail!("{} exists; a snapshot is not overwritten, give another name", file.display());
    }
    base::fs::rename(&pending.0, &file).with_context(|| format!("cannot write {}", file.display()))?;
    Ok((file, header, sums))
}

async fn receive(access: &KubeconfigFlags, mut file: File, pending: &Path) -> Result<()> {
    let mut client = admin::connect(access).await?;
    let mut progress = ProgressLine::start("saving a snapshot");
    let mut parts = client.save_snapshot(pb::SaveSnapshotRequest {}).await.map_err(admin::rpc_error)?.into_inner();
    let write_failed = || format!("cannot write {}", pending.display());
    let mut bytes = 0;
    loop {
        let part = tokio::time::timeout(RECEIVE_TIMEOUT, parts.message()).await;
        let part = part.context("timed out waiting for the master; try again")?;
        let Some(part) = part.map_err(admin::rpc_error)? else { break };
        file.write_all(&part.data).with_context(write_failed)?;
        bytes += part.data.len() as u64;
        progress.update_on_terminal(&format!("{} KiB", bytes >> 10));
    }
    file.sync_all().with_context(write_failed)?;
    progress.done("received");
    Ok(())
}

/// A partially written snapshot file that is deleted on drop unless it was renamed.
struct PartialSnapshotFile(PathBuf);

impl Drop for PartialSnapshotFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Returns the default file name of a snapshot, such as `hactl-1b4e28ba-20261121T051500Z.snapshot`.
fn default_file_name(header: &SnapshotFileHeader) -> String {
    let cluster: String = header.cluster_id.chars().take(8).collect();
    format!("hactl-{cluster}-{}.snapshot", snapshot::compact_time(header.created))
}

/// Formats the size of a snapshot.
pub(super) fn size(bytes: u64) -> String {
    if bytes < 10 << 20 { format!("{} KiB", bytes.div_ceil(1024)) } else { format!("{} MiB", bytes >> 20) }
}

fn to_json(file: impl std::fmt::Display, header: &SnapshotFileHeader, sums: SnapshotChunkTotals) -> serde_json::Value {
    json!({
        "file": file.to_string(), "clusterId": header.cluster_id, "epoch": header.epoch, "revision": header.revision,
        "created": header.created, "objects": header.objects, "stateHash": header.state_hash,
        "recipient": header.recipient, "version": header.version, "chunks": sums.chunks, "bytes": sums.bytes,
    })
}

async fn check(location: &SnapshotLocation) -> Result<(SnapshotFileHeader, SnapshotChunkTotals)> {
    location.read(snapshot::check).await.with_context(|| format!("{location} cannot be used"))
}

/// Decrypts and verifies a snapshot in memory.
pub(super) async fn decrypt(location: &SnapshotLocation, key: SnapshotRecoveryKey) -> Result<DecryptedSnapshot> {
    let opened = location.read(move |input| snapshot::open(input, &key)).await;
    check_date(location, opened.with_context(|| format!("{location} cannot be used"))?)
}

/// Fails if a snapshot's name has another time than its content, and warns of a time in the future.
pub(super) fn check_date(location: &SnapshotLocation, opened: DecryptedSnapshot) -> Result<DecryptedSnapshot> {
    master::check_snapshot_name(location.path(), &opened.header)
        .with_context(|| format!("{location} cannot be used"))?;
    if opened.header.created > pki::unix_now() + CLOCK_TOLERANCE_SECONDS {
        note("this snapshot is dated in the future, so a clock is or was wrong: one with an earlier date may be newer");
    }
    Ok(opened)
}

/// Verify a snapshot file
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Verify the checksums
  hactl cluster snapshot verify cluster.snapshot

  # Also prove that the cluster saved it, and that the recovery key decrypts it
  hactl cluster snapshot verify cluster.snapshot --recovery-key-file recovery.key

  # Verify a snapshot in a bucket, with the credentials of the AWS_… variables
  hactl cluster snapshot verify s3://bucket/folder/cluster.snapshot")]
pub struct SnapshotVerifyArgs {
    /// A snapshot file, or its s3:// URL
    snapshot: String,
    #[command(flatten)]
    key: RecoveryKeyFlag,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl SnapshotVerifyArgs {
    async fn run(self) -> Result<()> {
        let key = self.key.find()?;
        let location = SnapshotLocation::parse(&self.snapshot, Path::new(DEFAULT_DATA_DIR))?;
        let has_key = key.is_some();
        let (header, sums) = match key {
            Some(key) => decrypt(&location, key).await.map(|opened| (opened.header, opened.totals))?,
            None => check(&location).await?,
        };
        if self.output.is_some() {
            let mut document = to_json(&location, &header, sums);
            document["contentVerified"] = json!(has_key);
            document["authenticated"] = json!(has_key);
            println!("{}", serde_json::to_string_pretty(&document)?);
            return Ok(());
        }
        println!("cluster     {} (epoch {})", header.cluster_id, header.epoch);
        println!("saved       {} by hactl {}", snapshot::display_time(header.created), header.version);
        println!(
            "state       {} at revision {}, hash {}",
            pluralize(header.objects, "object"),
            header.revision,
            header.state_hash
        );
        println!("recipient   {}", header.recipient);
        println!("checksums   {} and the whole file: valid", pluralize(sums.chunks, "chunk"));
        if has_key {
            println!("origin      authenticated with the recovery key");
            println!("content     decrypted; every row is valid and the recomputed state hash matches");
        } else {
            println!("origin      not checked; without the recovery key a forged file looks the same");
            println!("content     not checked; --recovery-key-file checks it too");
        }
        Ok(())
    }
}
