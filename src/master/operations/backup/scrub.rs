//! Checks the automatic snapshots in this master's data directory now and then, so that damage is found before a
//! restore needs the file. It deletes nothing: a damaged file is reported until it is removed or pruned.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::health::Registry;
use base::task;
use problem::{Code, Problem};

use crate::check::Check;

/// Interval between checks whether the damaged files are still there.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// A snapshot file that cannot be restored.
struct DamagedFile {
    path: PathBuf,
    reason: String,
}

/// Checks the files in `dir` whose names begin with `prefix`, for ever.
pub(super) async fn run(dir: PathBuf, prefix: String, health: Registry<Check>) {
    let mut delay = consensus::scrub_delay(true, rand::random());
    let mut damaged = Vec::new();
    loop {
        // `report` never returns.
        let _ = tokio::time::timeout(delay, report(damaged, &health)).await;
        delay = consensus::scrub_delay(false, rand::random());

        let folder = dir.clone();
        let prefix = prefix.clone();
        damaged = task::blocking(move || find_damage(&folder, &prefix)).await.unwrap_or_else(|error| {
            tracing::warn!(dir = %dir.display(), %error, "failed to check the automatic snapshots");
            Vec::new()
        });
        for DamagedFile { path, reason } in &damaged {
            tracing::error!(file = %path.display(), reason, "an automatic snapshot is damaged. Check this disk");
            metrics::counter!("hactl_disk_corruptions_total", "part" => "backup").increment(1);
        }
    }
}

/// Reports each file in turn, for as long as it exists.
async fn report(damaged: Vec<DamagedFile>, health: &Registry<Check>) {
    for DamagedFile { path, reason } in damaged {
        let message = format!("has a damaged automatic snapshot on its disk: {}: {reason}", path.display());
        let remedy = "Remove that file, and check the disk and the kernel log (`dmesg`)";
        health.raise(Check::Snapshots, Problem::new(Code::DiskCorrupt, message, remedy));
        while !matches!(tokio::fs::try_exists(&path).await, Ok(false)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    health.clear(Check::Snapshots);
    std::future::pending().await
}

/// Reads the snapshot files in `dir` from the disk, and verifies their checksums. Blocks.
fn find_damage(dir: &Path, prefix: &str) -> io::Result<Vec<DamagedFile>> {
    let mut damaged = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(damaged),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.starts_with(prefix) || !name.ends_with(".snapshot") {
            continue;
        }

        let file = match File::open(&path) {
            // It was pruned meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        base::fs::evict(&file)?;
        if let Err(error) = crate::snapshot::check(&mut BufReader::new(file)) {
            damaged.push(DamagedFile { path, reason: error.to_string() });
        }
    }
    Ok(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::format::SnapshotFileWriter;

    #[test]
    fn only_damaged_automatic_snapshots_are_found() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let writer = SnapshotFileWriter::begin(Vec::new(), &Default::default()).expect("a header");
        let intact = writer.finish().expect("a file");
        let cut = &intact[..intact.len() - 1];
        for (name, bytes) in
            [("auto-1.snapshot", &intact[..]), ("auto-2.snapshot", cut), ("auto-3.tmp", cut), ("own.snapshot", cut)]
        {
            fs::write(dir.path().join(name), bytes).expect("written");
        }

        let damaged = find_damage(dir.path(), "auto-").expect("checked");
        assert_eq!(Vec::from_iter(damaged.into_iter().map(|file| file.path)), [dir.path().join("auto-2.snapshot")]);
    }
}
