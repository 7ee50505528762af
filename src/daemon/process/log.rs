//! The queue between the callers of `tracing` and standard error.
//!
//! **Invariant:** logging never waits for the journal or the log file. When they hang, lines are dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Lines are dropped while this many bytes wait. As many again may be in the write that hangs.
const MAX_QUEUED_BYTES: usize = 2 << 20;
/// A flush gives up when this time has passed since its own start, or since that of the write in progress.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();

/// Log lines that wait for a writer thread. Each call of `write` takes or drops one whole line.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    dropped_lines: u64,
    writing_since: Option<Instant>,
}

/// Starts the thread that writes to standard error, and returns its queue. Call it once.
pub(super) fn start() -> io::Result<Arc<Queue>> {
    let queue = Queue::start(io::stderr())?;
    Ok(STDERR.get_or_init(|| queue).clone())
}

/// Blocks until the queued lines are written, for at most 2 s. Call it before the process ends.
pub fn flush() {
    if let Some(queue) = STDERR.get() {
        queue.wait_until_written(FLUSH_TIMEOUT);
    }
}

/// Writes a panic after the queued lines, and flushes them. Returns `false` if this process has no queue.
pub fn write_panic(panic: &PanicHookInfo<'_>) -> bool {
    let Some(queue) = STDERR.get() else { return false };
    let thread = std::thread::current();
    queue.push(format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>")).as_bytes());

    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        queue.push(format!("stack backtrace:\n{backtrace}").as_bytes());
    }
    flush();
    true
}

impl Queue {
    fn start(mut output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let source = queue.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || source.copy_to(&mut output))?;
        Ok(queue)
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.bytes.len() < MAX_QUEUED_BYTES {
            state.bytes.extend_from_slice(line);
            self.changed.notify_all();
            return;
        }

        state.dropped_lines += 1;
        drop(state);
        metrics::counter!("hactl_log_lines_dropped_total").increment(1);
    }

    /// Writes the queued lines for as long as the process runs.
    fn copy_to(&self, output: &mut impl Write) {
        loop {
            let mut state = self.state.lock();
            state.writing_since = None;
            self.changed.notify_all();
            self.changed.wait_while(&mut state, |state| state.bytes.is_empty());
            let batch = std::mem::take(&mut *state);
            state.writing_since = Some(Instant::now());
            drop(state);

            if batch.dropped_lines > 0 {
                tracing::warn!(lines = batch.dropped_lines, "dropped log lines because the log did not accept them");
            }
            // There is nowhere to report a full disk or a closed pipe.
            let _ = output.write_all(&batch.bytes);
        }
    }

    fn wait_until_written(&self, timeout: Duration) {
        let mut state = self.state.lock();
        let deadline = state.writing_since.unwrap_or_else(Instant::now) + timeout;
        let is_busy = |state: &mut State| state.writing_since.is_some() || !state.bytes.is_empty();
        self.changed.wait_while_until(&mut state, is_busy, deadline);
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log that hangs while the test holds its lock.
    struct Journal(Arc<Mutex<Vec<u8>>>);

    impl Write for Journal {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_hung_log_blocks_nobody_and_loses_only_the_counted_lines() {
        let written = Arc::new(Mutex::new(Vec::<u8>::new()));
        let queue = Queue::start(Journal(written.clone())).expect("a thread");
        let hang = written.lock();
        let line = [b'x'; 1024];
        queue.push(&line);
        while queue.state.lock().writing_since.is_none() {
            std::thread::yield_now();
        }

        for _ in 0..MAX_QUEUED_BYTES / line.len() + 7 {
            queue.push(&line);
        }
        queue.wait_until_written(Duration::from_millis(10));
        assert_eq!(queue.state.lock().dropped_lines, 7);

        drop(hang);
        queue.wait_until_written(Duration::from_secs(60));
        assert_eq!(written.lock().len(), line.len() + MAX_QUEUED_BYTES);
    }
}
