//! The output that all commands share. Progress and notes go to stderr, results to stdout.

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::Result;
use daemon::process::stderr_supports_ansi;

/// Interval at which an unchanged progress line is repeated when stderr is not a terminal.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A progress line on stderr for one long operation. If dropped without `done`, it ends the line so that an error
/// message starts on a new one.
pub struct ProgressLine {
    label: String,
    started: Instant,
    last_printed: Option<Instant>,
    last_detail: String,
    terminal: bool,
    ended: bool,
}

impl ProgressLine {
    /// Prints the first progress line for the operation described by `what`.
    pub fn start(what: impl Into<String>) -> Self {
        let mut progress = Self {
            label: what.into(),
            started: Instant::now(),
            last_printed: None,
            last_detail: String::new(),
            terminal: stderr_supports_ansi(),
            ended: false,
        };
        progress.update("");
        progress
    }

    /// Updates the status text of the progress line. Cheap enough to call in every iteration of a loop.
    pub fn update(&mut self, detail: &str) {
        let due = self.last_printed.is_none_or(|at| at.elapsed() >= REPEAT_INTERVAL);
        if !self.terminal && !due && detail == self.last_detail {
            return;
        }
        self.last_detail = detail.to_owned();
        self.last_printed = Some(Instant::now());
        let seconds = self.started.elapsed().as_secs();
        let detail = if detail.is_empty() { String::new() } else { format!(": {detail}") };
        let mut err = std::io::stderr();
        // A failure to print progress must not stop the operation.
        let _ = if self.terminal {
            write!(err, "\r\x1b[K{}{detail} ({seconds} s)", self.label).and_then(|()| err.flush())
        } else {
            writeln!(err, "{}{detail} ({seconds} s)", self.label)
        };
    }

    /// Ends the progress line with `result` and the elapsed time.
    pub fn done(mut self, result: &str) {
        self.ended = true;
        let seconds = self.started.elapsed().as_secs_f32();
        let lead = if self.terminal { "\r\x1b[K" } else { "" };
        let _ = writeln!(std::io::stderr(), "{lead}{}: {result} ({seconds:.1} s)", self.label);
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if !self.ended && self.terminal {
            let _ = writeln!(std::io::stderr());
        }
    }
}

/// Formats a number with a singular or plural noun: `1 master`, `3 masters`.
pub fn pluralize(number: impl std::fmt::Display, what: &str) -> String {
    let number = number.to_string();
    let plural = if number == "1" { "" } else { "s" };
    format!("{number} {what}{plural}")
}

/// Prints an informational line to stderr.
pub fn note(line: impl AsRef<str>) {
    let _ = writeln!(std::io::stderr(), "{}", line.as_ref());
}

/// Writes bytes to stdout. A closed pipe, as in `… | head`, is not an error.
///
/// # Errors
/// Fails if the write fails for another reason.
pub fn print_all(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Formats an error and its causes as one line.
pub fn format_error_chain(error: &anyhow::Error) -> String {
    daemon::format_error_chain(&**error)
}

#[cfg(test)]
mod tests {
    use super::pluralize;

    #[test]
    fn only_one_is_singular() {
        let output = [0, 1, 2].map(|number| pluralize(number, "master"));
        assert_eq!(output, ["0 masters", "1 master", "2 masters"]);
    }
}
