//! Progress on stderr: one line that updates in place on a terminal, and one plain line per change elsewhere.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use console::Term;
use daemon::process::stderr_supports_ansi;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle, TermLike};
use parking_lot::Mutex;

use super::{note, printable};

/// Interval at which the spinner and the elapsed time are redrawn.
const TICK_INTERVAL: Duration = Duration::from_millis(125);
/// Maximum number of redraws per second.
const MAX_REDRAW_HZ: u8 = 20;

/// The progress lines on the terminal, or `None` if stderr cannot redraw a line. There is more than one line only while
/// one operation waits inside another.
static TERMINAL: LazyLock<Option<MultiProgress>> = LazyLock::new(|| {
    stderr_supports_ansi().then(|| {
        let terminal = Box::new(InfallibleTerminal(Term::buffered_stderr()));
        MultiProgress::with_draw_target(ProgressDrawTarget::term_like_with_hz(terminal, MAX_REDRAW_HZ))
    })
});

/// A buffered terminal that ignores write errors. indicatif panics on them, which would end a command half way if it
/// outlives its terminal.
#[derive(Debug)]
struct InfallibleTerminal(Term);

impl TermLike for InfallibleTerminal {
    fn width(&self) -> u16 {
        self.0.size().1
    }

    fn move_cursor_up(&self, lines: usize) -> io::Result<()> {
        self.0.move_cursor_up(lines)
    }

    fn move_cursor_down(&self, lines: usize) -> io::Result<()> {
        self.0.move_cursor_down(lines)
    }

    fn move_cursor_right(&self, columns: usize) -> io::Result<()> {
        self.0.move_cursor_right(columns)
    }

    fn move_cursor_left(&self, columns: usize) -> io::Result<()> {
        self.0.move_cursor_left(columns)
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.0.write_line(text)
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.0.write_str(text)
    }

    fn clear_line(&self) -> io::Result<()> {
        self.0.clear_line()
    }

    fn flush(&self) -> io::Result<()> {
        // The other methods only fill the buffer.
        self.0.flush().or(Ok(()))
    }
}

/// Hides the progress lines while `print` writes to the terminal.
pub(super) fn suspend<R>(print: impl FnOnce() -> R) -> R {
    match &*TERMINAL {
        Some(lines) => lines.suspend(print),
        None => print(),
    }
}

/// A line of free text that describes what a command is waiting for. Dropping it removes the line from the terminal.
pub struct Progress {
    /// The line on the terminal; `None` if stderr is not a terminal.
    spinner: Option<ProgressBar>,
    last_text: Mutex<String>,
}

impl Progress {
    /// Creates a progress line, which is shown from the first update on.
    pub fn new() -> Self {
        let spinner = TERMINAL.as_ref().map(|lines| {
            // `wide_msg` is cut off at the width of the terminal, so the line never wraps.
            let style = ProgressStyle::with_template("{spinner} [{elapsed}] {wide_msg}");
            let style = style.expect("the template is valid").tick_chars("-\\|/ ");
            let spinner = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
            lines.add(spinner.with_style(style).with_finish(ProgressFinish::AndClear))
        });
        Self { spinner, last_text: Mutex::default() }
    }

    /// Returns whether the line is updated in place.
    pub fn is_on_terminal(&self) -> bool {
        self.spinner.is_some()
    }

    /// Replaces the text, and removes any colour from it. An unchanged text prints nothing, so this may be called in
    /// every iteration of a loop.
    pub fn update(&self, text: impl AsRef<str>) {
        let text = printable(&console::strip_ansi_codes(text.as_ref()));
        let mut last_text = self.last_text.lock();
        if *last_text == text {
            return;
        }
        match &self.spinner {
            Some(spinner) => {
                spinner.set_message(text.clone());
                if last_text.is_empty() {
                    spinner.enable_steady_tick(TICK_INTERVAL);
                }
            }
            None => note(&text),
        }
        *last_text = text;
    }

    /// Replaces the text on a terminal only. It is for text that changes all the time, such as a count of bytes.
    pub fn update_on_terminal(&self, text: impl AsRef<str>) {
        if self.is_on_terminal() {
            self.update(text);
        }
    }

    /// Prints a line that stays, above the progress line.
    pub fn println(&self, text: impl AsRef<str>) {
        note(text);
    }

    /// Removes the progress line from the terminal.
    pub fn finish(&self) {
        if let Some(spinner) = self.spinner.as_ref().filter(|spinner| !spinner.is_finished()) {
            spinner.finish_and_clear();
        }
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

/// The progress of one named step, as `<step>: <detail>`, which ends as `<step>: <result> (<seconds> s)`. If it is
/// dropped without a result, its last text stays on the terminal, to show which step an error belongs to.
pub struct ProgressLine {
    label: String,
    started: Instant,
    progress: Progress,
}

impl ProgressLine {
    /// Prints the first progress line for the step described by `what`.
    pub fn start(what: impl Into<String>) -> Self {
        let line = Self { label: what.into(), started: Instant::now(), progress: Progress::new() };
        line.progress.update(&line.label);
        line
    }

    /// Replaces the detail after the name of the step; see [`Progress::update`].
    pub fn update(&mut self, detail: &str) {
        match detail {
            "" => self.progress.update_on_terminal(&self.label),
            _ => self.progress.update(format!("{}: {detail}", self.label)),
        }
    }

    /// Replaces the detail on a terminal only; see [`Progress::update_on_terminal`].
    pub fn update_on_terminal(&mut self, detail: &str) {
        self.progress.update_on_terminal(format!("{}: {detail}", self.label));
    }

    /// Ends the progress line with `result` and the elapsed time.
    pub fn done(self, result: &str) {
        self.progress.finish();
        let seconds = self.started.elapsed().as_secs_f32();
        self.progress.println(format!("{}: {result} ({seconds:.1} s)", printable(&self.label)));
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some(spinner) = self.progress.spinner.as_ref().filter(|spinner| !spinner.is_finished()) {
            spinner.finish_and_clear();
            note(spinner.message());
        }
    }
}
