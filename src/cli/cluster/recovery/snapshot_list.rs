//! `hactl cluster snapshot list`: shows the snapshots in a bucket or a directory, and the command that restores the
//! newest. It needs no cluster and no recovery key, so what it shows is not authenticated.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use daemon::installation::{DEFAULT_DATA_DIR, Installation};
use futures::StreamExt;
use master::snapshot::target::Listing;
use master::snapshot::{self, SnapshotDestination, SnapshotFileHeader};
use objects::kinds::human_duration;
use serde_json::json;

use super::snapshot::{CLOCK_TOLERANCE_SECONDS, size};
use crate::cli::flags::DataDirFlag;
use crate::cli::output::{note, pluralize, print_all, print_warning, printable, table};

const MAX_CONCURRENT_READS: usize = 8;
/// Time after which the files that have not been read are left out.
const READ_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum number of unusable files, and of subfolders, that are named.
const MAX_NAMED: usize = 10;

/// List the snapshots in a bucket or a directory
#[derive(Debug, clap::Args)]
#[command(after_help = "A master has the login for its own bucket. Any other needs AWS_ACCESS_KEY_ID and
AWS_SECRET_ACCESS_KEY, a profile or the machine's role, and possibly
AWS_REGION, AWS_ENDPOINT_URL and AWS_CA_BUNDLE.

Examples:
  # List the snapshots in a bucket
  hactl cluster snapshot list s3://bucket/folder

  # List the automatic snapshots of this master
  sudo hactl cluster snapshot list")]
pub struct SnapshotListArgs {
    /// A directory, or s3://bucket/folder [default: where this master saves automatic snapshots]
    folder: Option<String>,
    #[command(flatten)]
    data_dir: DataDirFlag,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// A file with the header of a snapshot.
struct Entry {
    /// The path or the URL.
    location: String,
    bytes: u64,
    header: SnapshotFileHeader,
    /// Whether it has the latest state of its cluster, or of one of two copies of it that ran at the same time.
    is_newest: bool,
}

impl SnapshotListArgs {
    /// Prints the snapshots. Warns of files that are named like one and cannot be used.
    pub async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let folder = match &self.folder {
            Some(folder) => SnapshotDestination::from_argument(folder, &data_dir)?,
            None => own_destination(&data_dir).context("cannot find this machine's snapshots; name their folder")?,
        };
        let failed = || format!("cannot list {folder}");
        if let SnapshotDestination::Directory(dir) = &folder {
            // `list` takes a missing directory for an empty one.
            std::fs::metadata(dir).with_context(failed)?;
        }
        let listing = folder.list().await.with_context(failed)?;
        let mut entries = read_entries(&folder, &listing).await?;
        sort_and_mark_newest(&mut entries);

        if self.output.is_some() {
            let documents = Vec::from_iter(entries.iter().map(to_json));
            return print_all(format!("{}\n", serde_json::to_string_pretty(&documents)?).as_bytes());
        }
        if entries.is_empty() {
            let names = Vec::from_iter(listing.folders.iter().take(MAX_NAMED).map(|name| printable(name)));
            if names.is_empty() {
                bail!("{folder} has no file whose name ends in .snapshot");
            }
            bail!("{folder} has no snapshots; list one of its folders, such as: {}", names.join(", "));
        }

        let now = rpc::pki::unix_now();
        if entries.iter().any(|entry| entry.header.created > now + CLOCK_TOLERANCE_SECONDS) {
            note("a snapshot is dated in the future: check this machine's clock before you restore");
        }
        let mut text = render_table(&entries, now);
        if matches!(&folder, SnapshotDestination::Directory(dir) if dir.ends_with(snapshot::DEFAULT_DIR)) {
            text += "\nThese are the files of one master. Other masters keep their own, which may be newer.\n";
        }
        text += &render_advice(&entries, &restore_flags(&data_dir));
        print_all(text.as_bytes())
    }
}

/// Returns the destination of the automatic snapshots of the master in `data_dir`.
fn own_destination(data_dir: &Path) -> Result<SnapshotDestination> {
    if let Some(installation) = Installation::find(data_dir)?
        && let Some(dir) = &installation.resolve_settings(data_dir)?.snapshot_dir
    {
        return Ok(SnapshotDestination::from_argument(dir, data_dir)?);
    }
    let dir = data_dir.join(snapshot::DEFAULT_DIR);
    ensure!(dir.try_exists()?, "there is no {}", dir.display());
    Ok(SnapshotDestination::Directory(dir))
}

/// Reads the header of each file, the latest names first. Fails only if there are files and none can be used.
async fn read_entries(folder: &SnapshotDestination, listing: &Listing) -> Result<Vec<Entry>> {
    let reads = listing.files.iter().rev().map(|(name, bytes)| async move {
        read_entry(folder, name, *bytes).await.with_context(|| format!("{name} cannot be used"))
    });
    let reads = futures::stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS);
    let results: Vec<Result<Entry>> = reads.take_until(tokio::time::sleep(READ_TIMEOUT)).collect().await;

    for error in results.iter().filter_map(|result| result.as_ref().err()).take(MAX_NAMED) {
        print_warning(printable(&format!("{error:#}")));
    }
    if results.len() < listing.files.len() {
        print_warning(format!("not all files were read within {} s", READ_TIMEOUT.as_secs()));
    }

    let entries = Vec::from_iter(results.into_iter().flatten());
    let left_out = listing.files.len() - entries.len();
    if left_out > 0 {
        ensure!(!entries.is_empty(), "no file in {folder} can be used");
        print_warning(format!("the list leaves out {}", pluralize(left_out, "file")));
    }
    Ok(entries)
}

async fn read_entry(folder: &SnapshotDestination, name: &str, bytes: u64) -> Result<Entry> {
    let location = folder.location(name)?;
    let header = location.read(snapshot::read_header).await?;
    master::check_snapshot_name(location.path(), &header)?;
    Ok(Entry { location: location.to_string(), bytes, header, is_newest: false })
}

/// Sorts by cluster, and then from the earliest state to the latest. The time only breaks ties, because a clock may
/// have been wrong.
fn sort_and_mark_newest(entries: &mut [Entry]) {
    entries.sort_by_cached_key(|Entry { header, location, .. }| {
        (header.cluster_id.clone(), header.epoch, header.revision, header.created, location.clone())
    });
    for cluster in entries.chunk_by_mut(is_same_cluster) {
        // An epoch that still saved snapshots after the last one began has not ended: one of the two is a rehearsal.
        let last_epoch = cluster.chunk_by(is_same_epoch).last();
        let began = last_epoch.and_then(|epoch| epoch.first()).map(|first| first.header.clone());
        let Some(began) = began else { continue };
        for newest in cluster.chunk_by_mut(is_same_epoch).filter_map(|epoch| epoch.last_mut()) {
            newest.is_newest = newest.header.epoch == began.epoch || newest.header.created > began.created;
        }
    }
}

fn is_same_cluster(one: &Entry, other: &Entry) -> bool {
    one.header.cluster_id == other.header.cluster_id
}

fn is_same_epoch(one: &Entry, other: &Entry) -> bool {
    one.header.epoch == other.header.epoch
}

fn to_json(entry: &Entry) -> serde_json::Value {
    let header = &entry.header;
    json!({
        "file": entry.location, "size": entry.bytes, "newest": entry.is_newest, "clusterId": header.cluster_id,
        "epoch": header.epoch, "revision": header.revision, "created": header.created, "objects": header.objects,
        "recipient": header.recipient, "version": header.version,
    })
}

/// Formats one row for each entry. `now` is in Unix seconds.
fn render_table(entries: &[Entry], now: i64) -> String {
    let titles = ["SAVED", "AGE", "SIZE", "OBJECTS", "CLUSTER", "EPOCH", "SNAPSHOT"];
    let mut rows = vec![Vec::from(titles.map(str::to_owned))];
    for entry in entries {
        let header = &entry.header;
        let mark = if entry.is_newest { " (newest)" } else { "" };
        rows.push(vec![
            snapshot::display_time(header.created),
            human_duration(now.saturating_sub(header.created)) + mark,
            size(entry.bytes),
            header.objects.to_string(),
            short_cluster_id(header),
            header.epoch.to_string(),
            entry.location.clone(),
        ]);
    }
    table(&rows)
}

fn short_cluster_id(header: &SnapshotFileHeader) -> String {
    header.cluster_id.chars().take(8).collect()
}

/// Returns the flags of a restore on this machine. One that belongs to a cluster keeps its roles.
fn restore_flags(data_dir: &Path) -> String {
    let key = if snapshot::MasterKey::read(data_dir).is_some() { "" } else { "--recovery-key-file recovery.key " };
    let mut flags = format!("{key}--start");
    if !Installation::exists(data_dir) {
        flags += " --node";
    }
    if data_dir != Path::new(DEFAULT_DATA_DIR) {
        flags += &format!(" --data-dir {}", quote(&data_dir.to_string_lossy()));
    }
    flags
}

/// Formats the command that restores the newest snapshot of each cluster. `entries` are sorted.
fn render_advice(entries: &[Entry], flags: &str) -> String {
    let mut text = String::new();
    for cluster in entries.chunk_by(is_same_cluster) {
        let newest = Vec::from_iter(cluster.iter().filter(|entry| entry.is_newest));
        text += "\nRestoring a snapshot takes the configuration back to the time at which it was saved.\n";
        if newest.len() > 1 {
            text += "Two copies of a cluster have saved here, as after a rehearsal. Choose the real one.\n";
        } else if cluster.chunk_by(is_same_epoch).count() > 1 {
            text += "A new epoch begins with a restore or a recovery. To undo one, choose an earlier epoch.\n";
        }

        for Entry { header, location, .. } in newest {
            let id = short_cluster_id(header);
            text += &format!("To restore the newest snapshot of cluster {id}, epoch {}, here:\n", header.epoch);
            text += &format!("  hactl cluster snapshot restore {} {flags}\n", quote(location));
        }
    }
    text
}

/// Quotes a word for the shell. Others may be able to choose the name of a file.
fn quote(word: &str) -> String {
    if word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:._-".contains(&byte)) {
        return word.to_owned();
    }
    format!("'{}'", printable(word).replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(location: &str, cluster: &str, epoch: u64, revision: u64, created: i64) -> Entry {
        let header = SnapshotFileHeader { cluster_id: cluster.into(), epoch, revision, created, ..Default::default() };
        Entry { location: location.into(), bytes: 1, header, is_newest: false }
    }

    #[test]
    fn each_cluster_gets_the_command_for_its_latest_state() {
        let mut entries = [
            entry("wrong-clock", "a", 1, 10, 9000),
            entry("restored", "b", 500, 5, 600),
            entry("it's; latest", "a", 1, 20, 200),
            entry("lost", "b", 1, 30, 400),
        ];
        sort_and_mark_newest(&mut entries);

        let table = render_table(&entries, 1000);
        let marked = Vec::from_iter(table.lines().map(|line| line.contains("(newest)")));
        assert_eq!(marked, [false, false, true, false, true], "{table}");

        let advice = render_advice(&entries, "--start");
        let commands = advice.lines().filter_map(|line| line.strip_prefix("  hactl cluster snapshot restore "));
        assert_eq!(Vec::from_iter(commands), [r"'it'\''s; latest' --start", "restored --start"]);
        assert_eq!(advice.matches("earlier epoch").count(), 1, "{advice}");
    }

    #[test]
    fn a_rehearsal_does_not_hide_the_cluster_that_went_on() {
        let mut entries =
            [entry("before", "a", 1, 10, 400), entry("rehearsal", "a", 500, 5, 600), entry("real", "a", 1, 20, 700)];
        sort_and_mark_newest(&mut entries);

        let advice = render_advice(&entries, "--start");
        for expected in ["Two copies", "restore real ", "restore rehearsal "] {
            assert!(advice.contains(expected), "{advice}");
        }
    }
}
