//! Writes the API audit log to a rotating file, as one JSON line per request (see `apiserver::AuditBackend`).
//!
//! ```text
//! requests ─▶ queue, bounded in bytes ─▶ one thread ─▶ audit.log ─(full)─▶ audit.log.1 ─▶ audit.log.2 ─▶ …
//! ```
//! The API server defines the content of a line. **Invariant:** a request never waits for this file and never fails
//! because of it. Lines that do not fit in the queue or on the disk are dropped, counted and logged.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::Error;
use crate::config::AuditLogConfig;

/// Maximum total size of the audit lines waiting to be written, in bytes.
const MAX_QUEUE_BYTES: usize = 16 << 20;
/// Size at which a batch of audit lines is written to the file, in bytes.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// The rate at which failed anonymous requests are logged, so that they cannot rotate the other lines away.
const ANONYMOUS_BYTES_PER_SECOND: u32 = 1 << 10;
/// Burst allowance for logging failed anonymous requests, as a duration at `ANONYMOUS_BYTES_PER_SECOND`.
const ANONYMOUS_BURST: Duration = Duration::from_secs(256);
/// Minimum interval between log messages about failed writes to the audit log.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// An audit log that queues lines for a writer thread. All queued lines have been written when `close` returns.
pub struct FileAuditLog {
    lines: Mutex<Option<mpsc::Sender<String>>>,
    queued_bytes: Arc<AtomicUsize>,
    /// The time until which the rate for failed anonymous requests is used up.
    anonymous_used_until: Mutex<Instant>,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl FileAuditLog {
    /// Opens the audit log file and starts its writer thread.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the thread cannot be started. A full disk is not an error.
    pub fn start(config: AuditLogConfig) -> Result<Arc<Self>, Error> {
        let file_error = |source| Error::File { path: config.path.clone(), source };
        let mut out = AuditLogWriter { config: config.clone(), open: None, last_error_logged: None };
        match out.open() {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => return Err(file_error(error)),
            _ => {}
        }
        let (lines, receiver) = mpsc::channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let left = waiting.clone();
        let thread = std::thread::Builder::new().name("audit".into()).spawn(move || out.run(&receiver, &left));
        let thread = Mutex::new(Some(thread.map_err(file_error)?));
        let anonymous_used_until = Mutex::new(Instant::now());
        Ok(Arc::new(Self { lines: Mutex::new(Some(lines)), queued_bytes: waiting, anonymous_used_until, thread }))
    }

    /// Stops accepting audit lines and blocks until the queued ones are written.
    pub fn close(&self) {
        drop(self.lines.lock().take());
        if let Some(thread) = self.thread.lock().take() {
            // The thread has already logged its own errors.
            let _ = thread.join();
        }
    }
}

impl apiserver::AuditBackend for FileAuditLog {
    fn write_event(&self, mut line: String) {
        line.push('\n');
        let length = line.len();
        let lines = self.lines.lock();
        let has_capacity = self.queued_bytes.fetch_add(length, Ordering::Relaxed) + length <= MAX_QUEUE_BYTES;
        let sent = has_capacity && lines.as_ref().is_some_and(|lines| lines.send(line).is_ok());
        if !sent {
            self.queued_bytes.fetch_sub(length, Ordering::Relaxed);
            count_dropped_lines(1);
        }
    }

    fn write_anonymous_failure(&self, line: String) {
        let now = Instant::now();
        let mut used_until = self.anonymous_used_until.lock();
        if used_until.saturating_duration_since(now) > ANONYMOUS_BURST {
            return metrics::counter!("hactl_audit_suppressed_total").increment(1);
        }
        *used_until = now.max(*used_until) + Duration::from_secs(line.len() as u64) / ANONYMOUS_BYTES_PER_SECOND;
        drop(used_until);
        self.write_event(line);
    }
}

fn count_dropped_lines(lines: usize) {
    metrics::counter!("hactl_audit_lost_total").increment(lines as u64);
}

/// The state of the thread that writes and rotates the audit log file.
struct AuditLogWriter {
    config: AuditLogConfig,
    /// The open audit log file and its length in bytes.
    open: Option<(File, u64)>,
    /// The time at which a write error was last logged.
    last_error_logged: Option<Instant>,
}

impl AuditLogWriter {
    fn run(mut self, lines: &mpsc::Receiver<String>, waiting: &AtomicUsize) {
        while let Ok(first) = lines.recv() {
            let mut chunk = first.into_bytes();
            let mut count = 1;
            while chunk.len() < MAX_CHUNK_BYTES
                && let Ok(next) = lines.try_recv()
            {
                chunk.extend_from_slice(next.as_bytes());
                count += 1;
            }
            if let Err(error) = self.write(&chunk) {
                // Reopen on the next write, because the operator may fix the problem by replacing the file.
                self.open = None;
                count_dropped_lines(count);
                if self.last_error_logged.is_none_or(|reported| reported.elapsed() > ERROR_LOG_INTERVAL) {
                    self.last_error_logged = Some(Instant::now());
                    let path = self.config.path.display();
                    tracing::error!(%path, %error, "failed to write audit log; requests are served but not audited");
                }
            }
            waiting.fetch_sub(chunk.len(), Ordering::Relaxed);
        }
    }

    /// Appends a batch of lines, rotating the file first if needed. A failed write leaves no partial line.
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let more = chunk.len() as u64;
        let (_, length) = self.open()?;
        if *length > 0 && *length + more > self.config.max_bytes {
            self.rotate()?;
        }
        let (file, length) = self.open()?;
        if let Err(error) = file.write_all(chunk) {
            // A partial line would corrupt the next one.
            let _ = file.set_len(*length);
            return Err(error);
        }
        *length += more;
        Ok(())
    }

    fn open(&mut self) -> io::Result<&mut (File, u64)> {
        if self.open.is_none() {
            if let Some(dir) = self.config.path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            }
            let file = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(&self.config.path)?;
            let length = file.metadata()?.len();
            self.open = Some((file, length));
        }
        self.open.as_mut().ok_or_else(|| io::Error::other("not open"))
    }

    /// Renames the audit log to `<path>.1` and shifts the numbers of older backups by one.
    #[expect(clippy::disallowed_methods, reason = "a sync would delay the queue of audit events")]
    fn rotate(&mut self) -> io::Result<()> {
        self.open = None;
        let AuditLogConfig { path, max_backups: keep, .. } = &self.config;
        if *keep == 0 {
            return fs::remove_file(path);
        }
        let free = (1..*keep).find(|number| !backup_path(path, *number).exists()).unwrap_or(*keep);
        for number in (1..free).rev() {
            fs::rename(backup_path(path, number), backup_path(path, number + 1))?;
        }
        fs::rename(path, backup_path(path, 1))
    }
}

fn backup_path(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

#[cfg(test)]
mod tests {
    use apiserver::AuditBackend;

    use super::*;

    fn lines(path: &Path) -> Vec<String> {
        fs::read_to_string(path).map(|text| text.lines().map(str::to_owned).collect()).unwrap_or_default()
    }

    #[test]
    fn rotation_keeps_the_newest_lines_in_the_configured_number_of_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit/audit.log");
        let config = AuditLogConfig { path: path.clone(), max_bytes: 20, max_backups: 2 };
        // Restart the log for every line, so that no two lines are written as one batch.
        for number in 0..10 {
            let log = FileAuditLog::start(config.clone()).expect("starts");
            log.write_event(format!("line {number}"));
            log.close();
            log.write_event("too late".to_owned());
        }
        assert_eq!(lines(&path), ["line 8", "line 9"]);
        assert_eq!(lines(&backup_path(&path, 1)), ["line 6", "line 7"]);
        assert_eq!(lines(&backup_path(&path, 2)), ["line 4", "line 5"]);
        assert!(!backup_path(&path, 3).exists());
    }

    #[test]
    fn failed_anonymous_requests_do_not_rotate_other_lines_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit.log");
        let log = FileAuditLog::start(AuditLogConfig { path: path.clone(), max_bytes: 1 << 20, max_backups: 0 })
            .expect("starts");
        log.write_event("evidence".to_owned());
        for _ in 0..4000 {
            log.write_anonymous_failure("x".repeat(1000));
        }
        log.close();
        let lines = lines(&path);
        assert!(lines[0] == "evidence" && lines.len() > 100, "{} lines", lines.len());
    }

    #[test]
    fn a_full_disk_does_not_block_requests() {
        let dir = tempfile::tempdir().expect("a directory");
        // Every write to /dev/full fails with ENOSPC.
        let full = dir.path().join("full");
        std::os::unix::fs::symlink("/dev/full", &full).expect("a link");
        let log =
            FileAuditLog::start(AuditLogConfig { path: full, max_bytes: 1 << 20, max_backups: 1 }).expect("starts");
        for _ in 0..1000 {
            log.write_event("x".repeat(100));
        }
        log.close();
        assert!(
            FileAuditLog::start(AuditLogConfig { path: dir.path().to_owned(), max_bytes: 1, max_backups: 1 }).is_err(),
            "a directory"
        );
    }
}
