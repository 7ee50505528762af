//! Writes the API audit log to a rotating file, as one JSON line per request (see `apiserver::AuditBackend`).
//!
//! ```text
//! requests ─▶ queue, bounded in bytes ─▶ one thread ─▶ audit.log ─(full)─▶ audit.log.1 ─▶ audit.log.2 ─▶ …
//! ```
//! The API server defines the content of a line. **Invariant:** a request never waits for this file and never fails
//! because of it. Lines that do not fit in the queue or on the disk are dropped, counted and logged.
//!
//! A line goes to the log that was in effect when its request arrived, so the request that ends a log is in it.
//! **Invariant:** a file with other contents than audit events is never written, renamed or replaced.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use apiserver::{AuditBackend, Current};
use base::health::{Progress, Registry, Stall};
use parking_lot::Mutex;
use problem::{Code, Problem};

use crate::Error;
use crate::check::Check;
use crate::config::AuditLogConfig;
use crate::settings::paths::Reserved;

/// Maximum total size of the audit lines waiting to be written, in bytes.
const MAX_QUEUE_BYTES: usize = 16 << 20;
/// Size at which a batch of audit lines is written to the file, in bytes.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// The rate at which anonymous requests are logged, so that they cannot quickly rotate the other lines away.
const ANONYMOUS_BYTES_PER_SECOND: u32 = 1 << 10;
/// Burst allowance for logging anonymous requests, as a duration at `ANONYMOUS_BYTES_PER_SECOND`.
const ANONYMOUS_BURST: Duration = Duration::from_secs(256);
/// Minimum interval between log messages about failed writes to the audit log.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which an idle writer checks that it can open the log.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which an operation on the file counts as stalled.
const STALL_LIMIT: Duration = Duration::from_secs(20);
/// The number of bytes at the start of a file by which an audit log is recognized.
const MAX_HEAD_BYTES: u64 = 256 << 10;

/// A line with its terminator, and the log to which it belongs.
struct Line {
    config: AuditLogConfig,
    text: String,
}

/// An audit log that queues lines for a writer thread. All queued lines have been written when `close` returns.
pub struct FileAuditLog {
    config: Current<Option<AuditLogConfig>>,
    lines: Mutex<Option<mpsc::Sender<Line>>>,
    queued_bytes: Arc<AtomicUsize>,
    /// The time until which the rate for anonymous requests is used up.
    anonymous_used_until: Mutex<Instant>,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl FileAuditLog {
    /// Starts the writer thread. A log that cannot be written is a problem in `health`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub(crate) fn start(
        config: Current<Option<AuditLogConfig>>,
        reserved: Reserved,
        health: Registry<Check>,
    ) -> Result<Arc<Self>, Error> {
        let file_error = |source| Error::File { path: "the audit log".into(), source };
        let health = health.about(::settings::setting!(audit_log_path).name);
        let out = Dispatcher { config: config.clone(), reserved, health, writer: None, last_error_logged: None };
        let (lines, receiver) = mpsc::channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let left = waiting.clone();
        let thread = std::thread::Builder::new().name("audit".into()).spawn(move || out.run(&receiver, &left));
        let thread = Mutex::new(Some(thread.map_err(file_error)?));
        let anonymous_used_until = Mutex::new(Instant::now());
        Ok(Arc::new(Self {
            config,
            lines: Mutex::new(Some(lines)),
            queued_bytes: waiting,
            anonymous_used_until,
            thread,
        }))
    }

    /// Returns the source of the backend for each request.
    pub fn backends(self: Arc<Self>) -> Current<Option<Arc<dyn AuditBackend>>> {
        Arc::new(move || (self.config)().map(|config| self.backend(config)))
    }

    /// Returns a backend that writes to the log `config`, even if that is no longer in effect.
    pub fn backend(self: &Arc<Self>, config: AuditLogConfig) -> Arc<dyn AuditBackend> {
        Arc::new(Backend { log: self.clone(), config })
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

struct Backend {
    log: Arc<FileAuditLog>,
    config: AuditLogConfig,
}

impl AuditBackend for Backend {
    fn write_event(&self, mut line: String) {
        line.push('\n');
        let length = line.len();
        let line = Line { config: self.config.clone(), text: line };
        let lines = self.log.lines.lock();
        let has_capacity = self.log.queued_bytes.fetch_add(length, Ordering::Relaxed) + length <= MAX_QUEUE_BYTES;
        let sent = has_capacity && lines.as_ref().is_some_and(|lines| lines.send(line).is_ok());
        if !sent {
            self.log.queued_bytes.fetch_sub(length, Ordering::Relaxed);
            count_dropped_lines(1);
        }
    }

    fn write_anonymous(&self, line: String) {
        let now = Instant::now();
        let mut used_until = self.log.anonymous_used_until.lock();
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

fn audit_problem(message: String) -> Problem {
    let remedy = "Check that path, its disk and its permissions, or run `hactl settings set audit-log-path=FILE`";
    Problem::new(Code::MasterMisconfigured, message, remedy)
}

/// The state of the thread that passes each line to the writer of its log.
struct Dispatcher {
    config: Current<Option<AuditLogConfig>>,
    reserved: Reserved,
    health: Registry<Check>,
    /// The writer of the log that was used last.
    writer: Option<AuditLogWriter>,
    /// The time at which a write error was last logged.
    last_error_logged: Option<Instant>,
}

impl Dispatcher {
    fn run(mut self, lines: &mpsc::Receiver<Line>, waiting: &AtomicUsize) {
        let progress = Progress::default();
        let problem = audit_problem("cannot write its audit log: the disk does not respond".to_owned());
        self.health.watch("audit-log", &progress, Stall { limit: STALL_LIMIT, kind: Check::AuditLog, problem });

        let mut carried = None;
        let mut full = None;
        loop {
            let received = carried.take().map_or_else(|| lines.recv_timeout(CHECK_INTERVAL), Ok);
            let _pending = progress.begin();
            let mut batch: Line = match received {
                Ok(line) => line,
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    self.check(full.as_ref());
                    continue;
                }
            };

            let mut count = 1;
            while batch.text.len() < MAX_CHUNK_BYTES
                && let Ok(next) = lines.try_recv()
            {
                if next.config != batch.config {
                    carried = Some(next);
                    break;
                }
                batch.text.push_str(&next.text);
                count += 1;
            }
            full = None;
            if let Err(error) = self.write(&batch.config, &batch.text) {
                count_dropped_lines(count);
                full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
                    .then_some(batch.config);
            }
            waiting.fetch_sub(batch.text.len(), Ordering::Relaxed);
        }
    }

    /// Opens the log in effect again. That proves nothing about the log `full`, whose disk had no room.
    fn check(&mut self, full: Option<&AuditLogConfig>) {
        self.writer = None;
        match (self.config)() {
            None => self.health.clear(Check::AuditLog),
            Some(config) if full == Some(&config) => {}
            // `write` has reported the error.
            Some(config) => drop(self.write(&config, "")),
        }
    }

    /// Appends `text` to a log, and reports the result if that log is in effect.
    fn write(&mut self, config: &AuditLogConfig, text: &str) -> io::Result<()> {
        // The line of a long request must not rotate the file by former limits.
        let current = (self.config)().filter(|current| current.path == config.path);
        let config = current.as_ref().unwrap_or(config);
        let writer = self.writer.take().filter(|writer| writer.config == *config);
        let mut writer = writer.unwrap_or_else(|| AuditLogWriter {
            config: config.clone(),
            reserved: self.reserved.clone(),
            open: None,
        });

        let Err(error) = writer.write(text.as_bytes()) else {
            self.writer = Some(writer);
            if current.is_some() {
                self.health.clear(Check::AuditLog);
            }
            return Ok(());
        };

        let path = config.path.display();
        if current.is_some() {
            self.health.raise(Check::AuditLog, audit_problem(format!("cannot write its audit log {path}: {error}")));
        }
        if self.last_error_logged.is_none_or(|reported| reported.elapsed() > ERROR_LOG_INTERVAL) {
            self.last_error_logged = Some(Instant::now());
            tracing::error!(%path, %error, "failed to write audit log; requests are served but not audited");
        }
        Err(error)
    }
}

/// Writes and rotates one audit log file.
struct AuditLogWriter {
    config: AuditLogConfig,
    reserved: Reserved,
    /// The open audit log file and its length in bytes.
    open: Option<(File, u64)>,
}

impl AuditLogWriter {
    /// Appends a batch of lines, rotating the file first if needed. A failed write leaves no partial line.
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let more = chunk.len() as u64;
        let (_, length) = self.open()?;
        if more > 0 && *length > 0 && *length + more > self.config.max_bytes {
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
            let path = self.reserved.check(&self.config.path)?;
            check_name(&path)?;
            check_contents(&path)?;
            if let Some(dir) = path.parent() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            }
            let file = fs::OpenOptions::new()
                .append(true)
                .create(true)
                .mode(0o600)
                .custom_flags(nix::libc::O_NOFOLLOW)
                .open(&path)?;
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
        for number in 1..=free {
            check_contents(&backup_path(path, number))?;
        }
        for number in (1..free).rev() {
            fs::rename(backup_path(path, number), backup_path(path, number + 1))?;
        }
        fs::rename(path, backup_path(path, 1))
    }
}

/// Rejects a name under which another program might read the log as a script. Clients choose parts of each line.
fn check_name(path: &Path) -> io::Result<()> {
    let is_log = match path.extension() {
        Some(extension) => ["log", "json", "jsonl"].iter().any(|known| extension == *known),
        None => path.ends_with("audit"),
    };
    if is_log { Ok(()) } else { Err(io::Error::other("its name must end in .log, .json or .jsonl")) }
}

/// Checks that `path` is missing, empty or an audit log.
fn check_contents(path: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    if metadata.is_file() {
        let mut head = Vec::new();
        File::open(path)?.take(MAX_HEAD_BYTES).read_to_end(&mut head)?;
        // A power failure can leave zeros in place of the first lines.
        let head = String::from_utf8_lossy(&head);
        let head = head.trim_start_matches('\0');
        if head.is_empty() || (head.starts_with('{') && head.contains(r#""apiVersion":"audit.k8s.io/v1""#)) {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("{} exists and is not an audit log", path.display())))
}

fn backup_path(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(config: AuditLogConfig, health: &Registry<Check>) -> (Arc<FileAuditLog>, Arc<dyn AuditBackend>) {
        let log = FileAuditLog::start(Arc::new(move || Some(config.clone())), Reserved::default(), health.clone());
        let log = log.expect("starts");
        (log.clone(), log.backends()().expect("it is on"))
    }

    fn event(number: u32) -> String {
        serde_json::json!({"apiVersion": "audit.k8s.io/v1", "n": number}).to_string()
    }

    fn lines(path: &Path) -> Vec<String> {
        fs::read_to_string(path).map(|text| text.lines().map(str::to_owned).collect()).unwrap_or_default()
    }

    #[test]
    fn rotation_keeps_the_newest_lines_in_the_configured_number_of_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit/audit.log");
        let config = AuditLogConfig { path: path.clone(), max_bytes: 80, max_backups: 2 };
        // Restart the log for every line, so that no two lines are written as one batch.
        for number in 0..10 {
            let (log, backend) = start(config.clone(), &Registry::default());
            backend.write_event(event(number));
            log.close();
            backend.write_event("too late".to_owned());
        }
        assert_eq!(lines(&path), [event(8), event(9)]);
        assert_eq!(lines(&backup_path(&path, 1)), [event(6), event(7)]);
        assert_eq!(lines(&backup_path(&path, 2)), [event(4), event(5)]);
        assert!(!backup_path(&path, 3).exists());
    }

    #[test]
    fn failed_anonymous_requests_do_not_rotate_other_lines_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit.log");
        let config = AuditLogConfig { path: path.clone(), max_bytes: 1 << 20, max_backups: 0 };
        let (log, backend) = start(config, &Registry::default());
        backend.write_event(event(0));
        for _ in 0..4000 {
            backend.write_anonymous("x".repeat(1000));
        }
        log.close();
        let lines = lines(&path);
        assert!(lines[0] == event(0) && lines.len() > 100, "{} lines", lines.len());
    }

    #[test]
    fn an_unusable_path_is_reported_and_harms_neither_requests_nor_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        std::os::unix::fs::symlink("/dev/full", path("full.log")).expect("a link");
        fs::create_dir(path("folder.log")).expect("created");
        fs::write(path("rotated.log"), event(0)).expect("written");
        let foreign = ["other.log", "rotated.log.1"];
        for name in foreign {
            fs::write(path(name), "mine").expect("written");
        }

        for name in ["full.log", "folder.log", "other.log", "rotated.log", ".profile"] {
            let health = Registry::default();
            let (log, backend) = start(AuditLogConfig { path: path(name), max_bytes: 1, max_backups: 1 }, &health);
            for number in 0..1000 {
                backend.write_event(event(number));
            }
            log.close();
            assert!(health.current().get(Check::AuditLog).is_some(), "{name}");
        }
        for name in foreign {
            assert_eq!(lines(&path(name)), ["mine"]);
        }
    }
}
