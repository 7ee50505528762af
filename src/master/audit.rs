//! The audit log of this master's API, as JSON lines in a file: who did what, one Event per request (`apiserver::Audit`).
//!
//! ```text
//! requests ─▶ queue, bounded in bytes ─▶ one thread ─▶ audit.log ─(full)─▶ audit.log.1 ─▶ audit.log.2 ─▶ …
//! ```
//! Not here: what a line says. **Invariant:** no request ever waits for this file, nor fails with it: what does not fit in the
//! queue or on the disk is lost, counted and said in the log.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use crate::Error;

/// Lines that wait for the disk, in bytes.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// So much is written at once, at most.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The rate at which failed anonymous requests are logged, so that they cannot rotate the other lines away.
const ANONYMOUS_BYTES_PER_SECOND: u32 = 1 << 10;
/// They may use this much of that rate ahead of time.
const ANONYMOUS_BURST: Duration = Duration::from_secs(256);
/// A disk that refuses is said this often.
const SAY_EVERY: Duration = Duration::from_secs(60);

/// Where the lines go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub path: PathBuf,
    /// A file that would grow beyond it is put aside.
    pub bytes_max: u64,
    /// How many of those stay.
    pub keep: u32,
}

/// Takes the lines. They are on disk when it has been closed.
pub struct Log {
    lines: Mutex<Option<mpsc::Sender<String>>>,
    waiting: Arc<AtomicUsize>,
    /// The time until which the rate for failed anonymous requests is used up.
    anonymous_used_until: Mutex<Instant>,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl Log {
    /// # Errors
    /// When there can be no such file; a full disk is no error.
    pub fn start(plan: Plan) -> Result<Arc<Self>, Error> {
        let refused = |source| Error::File { path: plan.path.clone(), source };
        let mut out = Out { plan: plan.clone(), open: None, said: None };
        match out.open() {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => return Err(refused(error)),
            _ => {}
        }
        let (lines, taken) = mpsc::channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let left = waiting.clone();
        let thread = std::thread::Builder::new().name("audit".into()).spawn(move || out.run(&taken, &left));
        let thread = Mutex::new(Some(thread.map_err(refused)?));
        let anonymous_used_until = Mutex::new(Instant::now());
        Ok(Arc::new(Self { lines: Mutex::new(Some(lines)), waiting, anonymous_used_until, thread }))
    }

    /// Writes what waits, and takes no more. Blocks.
    pub fn close(&self) {
        drop(self.lines.lock().unwrap_or_else(PoisonError::into_inner).take());
        if let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // It has said itself what went wrong.
            let _ = thread.join();
        }
    }
}

impl apiserver::Audit for Log {
    fn note(&self, mut line: String) {
        line.push('\n');
        let length = line.len();
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let room = self.waiting.fetch_add(length, Ordering::Relaxed) + length <= QUEUE_BYTES_MAX;
        let sent = room && lines.as_ref().is_some_and(|lines| lines.send(line).is_ok());
        if !sent {
            self.waiting.fetch_sub(length, Ordering::Relaxed);
            lost(1);
        }
    }

    fn note_anonymous_failure(&self, line: String) {
        let now = Instant::now();
        let mut used_until = self.anonymous_used_until.lock().unwrap_or_else(PoisonError::into_inner);
        if used_until.saturating_duration_since(now) > ANONYMOUS_BURST {
            return metrics::counter!("hactl_audit_suppressed_total").increment(1);
        }
        *used_until = now.max(*used_until) + Duration::from_secs(line.len() as u64) / ANONYMOUS_BYTES_PER_SECOND;
        drop(used_until);
        self.note(line);
    }
}

fn lost(lines: usize) {
    metrics::counter!("hactl_audit_lost_total").increment(lines as u64);
}

/// The thread's end.
struct Out {
    plan: Plan,
    /// The file and its length.
    open: Option<(File, u64)>,
    /// When it was last said that the disk refuses.
    said: Option<Instant>,
}

impl Out {
    fn run(mut self, lines: &mpsc::Receiver<String>, waiting: &AtomicUsize) {
        while let Ok(first) = lines.recv() {
            let (mut chunk, mut count) = (first.into_bytes(), 1);
            while chunk.len() < CHUNK_BYTES_MAX
                && let Ok(next) = lines.try_recv()
            {
                chunk.extend_from_slice(next.as_bytes());
                count += 1;
            }
            if let Err(error) = self.write(&chunk) {
                // Opened anew: whatever was wrong may have been mended by putting another file there.
                self.open = None;
                lost(count);
                if self.said.is_none_or(|said| said.elapsed() > SAY_EVERY) {
                    self.said = Some(Instant::now());
                    let path = self.plan.path.display();
                    tracing::error!(%path, %error, "the audit log cannot be written; requests go on and are not noted there");
                }
            }
            waiting.fetch_sub(chunk.len(), Ordering::Relaxed);
        }
    }

    /// Whole lines, or nothing of them.
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let more = chunk.len() as u64;
        let (_, length) = self.open()?;
        if *length > 0 && *length + more > self.plan.bytes_max {
            self.put_aside()?;
        }
        let (file, length) = self.open()?;
        if let Err(error) = file.write_all(chunk) {
            // Half a line would spoil the next one.
            let _ = file.set_len(*length);
            return Err(error);
        }
        *length += more;
        Ok(())
    }

    fn open(&mut self) -> io::Result<&mut (File, u64)> {
        if self.open.is_none() {
            if let Some(dir) = self.plan.path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            }
            let file = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(&self.plan.path)?;
            let length = file.metadata()?.len();
            self.open = Some((file, length));
        }
        self.open.as_mut().ok_or_else(|| io::Error::other("not open"))
    }

    /// Renames the file to the first of those put aside, and all of them by one.
    fn put_aside(&mut self) -> io::Result<()> {
        self.open = None;
        let Plan { path, keep, .. } = &self.plan;
        if *keep == 0 {
            return fs::remove_file(path);
        }
        let free = (1..*keep).find(|number| !aside(path, *number).exists()).unwrap_or(*keep);
        for number in (1..free).rev() {
            fs::rename(aside(path, number), aside(path, number + 1))?;
        }
        fs::rename(path, aside(path, 1))
    }
}

fn aside(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

#[cfg(test)]
mod tests {
    use apiserver::Audit;

    use super::*;

    fn lines(path: &Path) -> Vec<String> {
        fs::read_to_string(path).map(|text| text.lines().map(str::to_owned).collect()).unwrap_or_default()
    }

    #[test]
    fn the_newest_lines_stay_in_so_many_files_of_that_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit/audit.log");
        let plan = Plan { path: path.clone(), bytes_max: 20, keep: 2 };
        // Each on its own, so that none is written together with the next.
        for number in 0..10 {
            let log = Log::start(plan.clone()).expect("starts");
            log.note(format!("line {number}"));
            log.close();
            log.note("too late".to_owned());
        }
        assert_eq!(lines(&path), ["line 8", "line 9"]);
        assert_eq!(lines(&aside(&path, 1)), ["line 6", "line 7"]);
        assert_eq!(lines(&aside(&path, 2)), ["line 4", "line 5"]);
        assert!(!aside(&path, 3).exists());
    }

    #[test]
    fn failed_anonymous_requests_do_not_rotate_other_lines_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit.log");
        let log = Log::start(Plan { path: path.clone(), bytes_max: 1 << 20, keep: 0 }).expect("starts");
        log.note("evidence".to_owned());
        for _ in 0..4000 {
            log.note_anonymous_failure("x".repeat(1000));
        }
        log.close();
        let lines = lines(&path);
        assert!(lines[0] == "evidence" && lines.len() > 100, "{} lines", lines.len());
    }

    #[test]
    fn a_full_disk_takes_whole_lines_or_none_and_holds_up_nobody() {
        let dir = tempfile::tempdir().expect("a directory");
        // Always full.
        let full = dir.path().join("full");
        std::os::unix::fs::symlink("/dev/full", &full).expect("a link");
        let log = Log::start(Plan { path: full, bytes_max: 1 << 20, keep: 1 }).expect("starts");
        for _ in 0..1000 {
            log.note("x".repeat(100));
        }
        log.close();
        assert!(Log::start(Plan { path: dir.path().to_owned(), bytes_max: 1, keep: 1 }).is_err(), "a directory");
    }
}
