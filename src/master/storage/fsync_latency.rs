//! Measures the fsync latency of a disk.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

const MAX_DURATION: Duration = Duration::from_secs(1);

/// Appends `syncs` blocks of `bytes` bytes to a temporary file in `dir`, syncs each, and returns the latencies in
/// microseconds. Blocks, and stops early after about one second.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn measure_fsync_latency(dir: &Path, syncs: u32, bytes: u32) -> std::io::Result<Vec<u64>> {
    let mut file = tempfile_in(dir)?;
    let block = vec![0x5a; bytes as usize];
    let begun = Instant::now();
    let mut times = Vec::new();
    for _ in 0..syncs {
        let started = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX));
        if begun.elapsed() > MAX_DURATION {
            break;
        }
    }
    Ok(times)
}

/// Creates an unlinked file in `dir`, which disappears when it is closed, even after a crash.
fn tempfile_in(dir: &Path) -> std::io::Result<std::fs::File> {
    let path = dir.join(format!(".bench-{:016x}", rand::random::<u64>()));
    let file = std::fs::OpenOptions::new().write(true).create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    #[test]
    fn syncing_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("dir");
        assert_eq!(super::measure_fsync_latency(dir.path(), 3, 100).expect("writable").len(), 3);
        assert_eq!(std::fs::read_dir(dir.path()).expect("there").count(), 0);
    }
}
