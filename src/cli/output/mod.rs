//! The output that all commands share. Progress and notes go to stderr, results to stdout.
//!
//! Escape sequences are written only to a terminal. Text from the cluster passes through [`printable`], so that a node
//! or an object cannot forge lines or send commands to the terminal.

mod color;
pub mod problem;
mod progress;
mod table;

use std::io::{IsTerminal, Write};

use anyhow::{Result, ensure};

pub use color::{failure, success, warning};
pub use progress::{Progress, ProgressLine};
pub use table::{StreamingTable, colored_table, compact_table, table};

/// Formats a number with a singular or plural noun: `1 master`, `3 masters`.
pub fn pluralize(number: impl std::fmt::Display, what: &str) -> String {
    let number = number.to_string();
    let plural = if number == "1" { "" } else { "s" };
    format!("{number} {what}{plural}")
}

/// Replaces each control character, including tabs and line breaks, with a space.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Prints an informational line to stderr, above any progress line.
pub fn note(line: impl AsRef<str>) {
    // One write, so that a line of stdout cannot land before the newline.
    let line = format!("{}\n", line.as_ref());
    // A failure to print a note must not stop the operation.
    let _ = progress::suspend(|| std::io::stderr().write_all(line.as_bytes()));
}

/// Asks the user a question on the terminal.
///
/// # Errors
/// Fails unless the user types `yes`. Without a terminal, the error is `needs_yes`.
pub fn confirm(question: &str, needs_yes: &str) -> Result<()> {
    ensure!(std::io::stdin().is_terminal(), "{needs_yes}");
    eprint!("{question} (yes/no): ");
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    ensure!(response.trim() == "yes", "nothing was changed");
    Ok(())
}

/// Prints `warning: <message>` to stderr.
pub fn print_warning(message: impl AsRef<str>) {
    note(format!("{} {}", color::stderr_label("warning:", console::Color::Yellow), printable_lines(message.as_ref())));
}

/// Prints `error: <error and its causes>` to stderr.
pub fn print_error(error: &anyhow::Error) {
    let message = printable_lines(&base::error::chain(error.as_ref()));
    note(format!("{} {message}", color::stderr_label("error:", console::Color::Red)));
}

/// Replaces control characters as [`printable`] does, but keeps line breaks and tabs.
fn printable_lines(text: &str) -> String {
    text.replace(|character: char| character.is_control() && !matches!(character, '\n' | '\t'), " ")
}

/// Writes bytes to stdout, above any progress line. A closed pipe, as in `… | head`, is not an error.
///
/// # Errors
/// Fails if the write fails for another reason.
pub fn print_all(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout();
    match progress::suspend(|| out.write_all(bytes).and_then(|()| out.flush())) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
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
