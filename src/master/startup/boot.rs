//! Distinguishes a boot of this master's machine from a restart of its process.

use std::io;
use std::path::Path;

/// The file in the data directory that identifies the boot in which the master last started.
const FILE: &str = "last-boot";
/// The index of `starttime` among the fields of `/proc/PID/stat` that follow the command's name.
const START_TIME_FIELD: usize = 19;

/// Records the current boot, and returns whether the master last started in another. An error is logged as a warning,
/// and counts as no reboot.
pub async fn has_rebooted(data_dir: &Path) -> bool {
    let path = data_dir.join(FILE);
    let result = base::task::blocking(move || record(&path, &current()?)).await;
    result.unwrap_or_else(|error| {
        tracing::warn!(%error, file = FILE, "cannot detect a reboot; nodes get no time to boot");
        false
    })
}

/// Identifies the current boot. A system container keeps its host's boot ID, but gets a new init process.
fn current() -> io::Result<String> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    // The mount option `hidepid` hides the init process.
    let stat = std::fs::read_to_string("/proc/1/stat").unwrap_or_default();
    let started = stat.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(START_TIME_FIELD));
    Ok(format!("{} {}", boot_id.trim(), started.unwrap_or_default()))
}

/// Stores `boot`, and returns whether it replaced another.
fn record(path: &Path, boot: &str) -> io::Result<bool> {
    let has_rebooted = match std::fs::read(path) {
        Ok(last) if last == boot.as_bytes() => return Ok(false),
        Ok(_) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(error),
    };
    base::fs::replace_private(path, boot)?;
    Ok(has_rebooted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_first_start_after_another_boot_is_a_reboot() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(!record(&dir.path().join(FILE), "another boot").expect("written"));
        assert!(has_rebooted(dir.path()).await);
        assert!(!has_rebooted(dir.path()).await);
    }
}
