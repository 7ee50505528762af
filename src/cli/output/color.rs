//! Coloured words. Colour only repeats what the word says, and is off if `NO_COLOR` is set or `TERM` is `dumb`.

use std::fmt::Display;
use std::io::IsTerminal;

use console::{Color, style};
use daemon::process::stderr_supports_color;

/// Returns `text` in green, for something that works.
pub fn success(text: impl Display) -> String {
    paint(&text, Color::Green)
}

/// Returns `text` in yellow, for something that needs attention.
pub fn warning(text: impl Display) -> String {
    paint(&text, Color::Yellow)
}

/// Returns `text` in red, for something that is broken.
pub fn failure(text: impl Display) -> String {
    paint(&text, Color::Red)
}

/// Colours `text` only if both streams are terminals, so that the caller may print the result to either.
fn paint(text: &dyn Display, color: Color) -> String {
    // Unit tests compare plain text, and inherit the terminal of `cargo test`.
    let enabled = !cfg!(test) && stderr_supports_color() && std::io::stdout().is_terminal();
    style(text).fg(color).force_styling(enabled).to_string()
}

/// Returns the bold, coloured first word of a message for stderr.
pub(super) fn stderr_label(label: &str, color: Color) -> String {
    style(label).fg(color).bold().force_styling(stderr_supports_color()).to_string()
}
