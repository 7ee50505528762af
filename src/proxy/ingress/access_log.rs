//! Writes the edge's access log to a file of limited size. In the journal, it would crowd out hactl's own lines.
//!
//! **Invariant:** a slow or full disk loses lines, and delays no request.

use std::convert::Infallible;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use base::task::blocking;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::problems::ProxyProblemReporter;

/// At this size the file is renamed to `access.log.1`, which replaces the previous one.
const MAX_FILE_BYTES: u64 = 64 << 20;
const MAX_QUEUED_BYTES: usize = 8 << 20;

/// The lines that wait for the file.
pub struct AccessLog {
    path: PathBuf,
    queued: Mutex<String>,
    changed: Notify,
    problems: ProxyProblemReporter,
}

impl AccessLog {
    /// Creates the log. Its file appears with the first line.
    pub fn new(data_dir: &Path, problems: ProxyProblemReporter) -> Self {
        Self { path: data_dir.join("proxy/access.log"), queued: Mutex::default(), changed: Notify::new(), problems }
    }

    /// Queues whole lines.
    pub fn append(&self, lines: &str) {
        let mut queued = self.queued.lock();
        if queued.len() + lines.len() > MAX_QUEUED_BYTES {
            self.problems.report("", "AccessLogFailed", "dropped lines of the access log, because the disk is slow");
        } else if !lines.is_empty() {
            queued.push_str(lines);
            self.changed.notify_one();
        }
    }

    /// Writes the queued lines, forever.
    pub async fn run(&self) -> Infallible {
        loop {
            self.changed.notified().await;
            let lines = std::mem::take(&mut *self.queued.lock());
            let path = self.path.clone();
            if let Err(error) = blocking(move || write(&path, &lines, MAX_FILE_BYTES)).await {
                self.problems.report(
                    "",
                    "AccessLogFailed",
                    format!("failed to write {}: {error}", self.path.display()),
                );
            }
        }
    }
}

fn write(path: &Path, lines: &str, max_bytes: u64) -> io::Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    file.write_all(lines.as_bytes())?;
    if file.metadata()?.len() >= max_bytes {
        base::fs::rename(path, &path.with_extension("log.1"))?;
    }
    Ok(())
}

#[test]
fn only_the_two_newest_files_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    for line in 1..=5 {
        write(&dir.path().join("access.log"), &format!("{line}\n"), 4).unwrap();
    }
    let files = ["access.log.1", "access.log"].map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
    assert_eq!(files, ["3\n4\n", "5\n"]);
}
