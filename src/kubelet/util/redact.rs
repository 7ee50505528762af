//! Removes the values of Secrets from messages that other programs wrote, before the kubelet logs or publishes them.
//! The role `view` may read Events and pod statuses, but not Secrets.
//!
//! A program may quote a value with escapes, repeat one line of it, or truncate it. So the message is searched for
//! pieces of each value, as it is and after each round of unescaping. Other encodings are not recognized.
//!
//! **Invariant:** the time is linear in the size of the values plus that of the message, which is truncated.

use std::collections::HashMap;
use std::sync::Arc;

use super::blocking;
use super::message::truncated;

/// The text that replaces a value.
pub const REDACTED: &str = "[redacted]";
/// A shorter value, such as `1`, occurs in most messages by chance, and replacing it would reveal it.
const MIN_VALUE_BYTES: usize = 4;
/// Minimum length of a line of a value that is recognized on its own, in bytes.
const MIN_LINE_BYTES: usize = 8;
/// Longer values are searched for in pieces of this many bytes.
const PIECE_BYTES: usize = 16;
/// Maximum depth of quotes within quotes: runc, containerd and Docker may each add one level.
const MAX_QUOTE_DEPTH: usize = 3;

/// The secret values that were handed to another program. Clones share them.
#[derive(Clone, Default)]
pub struct Redactor(Arc<[String]>);

impl std::fmt::Debug for Redactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Redactor")
    }
}

impl FromIterator<String> for Redactor {
    fn from_iter<I: IntoIterator<Item = String>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}

impl Redactor {
    /// Truncates a message, and replaces the values in it with [`REDACTED`]. The search runs off the async threads.
    pub async fn redact(&self, message: &str) -> String {
        let message = truncated(message);
        if self.0.is_empty() {
            return message;
        }

        let redactor = self.clone();
        // A panic is counted, and must not let the message through.
        blocking::call(move || redactor.replace(&message)).await.unwrap_or_else(|_| REDACTED.to_owned())
    }

    fn replace(&self, message: &str) -> String {
        let mut is_secret = vec![false; message.len()];
        let mut text = Text { bytes: message.into(), offsets: (0..=message.len()).collect() };
        for _ in 0..=MAX_QUOTE_DEPTH {
            self.mark(&text, &mut is_secret);
            if !text.bytes.contains(&b'\\') {
                break;
            }
            text = text.unescaped();
        }

        let mut redacted = String::new();
        for (offset, character) in message.char_indices() {
            if !is_secret[offset] {
                redacted.push(character);
            } else if !redacted.ends_with(REDACTED) {
                redacted.push_str(REDACTED);
            }
        }
        redacted
    }

    /// Marks the bytes of the message at which `text` has a piece of a value, or ends with the start of one.
    fn mark(&self, text: &Text, is_secret: &mut [bool]) {
        let windows = || (MIN_VALUE_BYTES..=PIECE_BYTES).flat_map(|length| text.bytes.windows(length).enumerate());
        let mut is_piece: HashMap<&[u8], bool> = windows().map(|(_, window)| (window, false)).collect();
        let mut tail = 0;
        for piece in self.0.iter().flat_map(|value| pieces(value)) {
            if let Some(found) = is_piece.get_mut(piece) {
                *found = true;
            }
            let cut = (MIN_VALUE_BYTES..piece.len()).rfind(|length| text.bytes.ends_with(&piece[..*length]));
            tail = tail.max(cut.unwrap_or(0));
        }

        for (start, window) in windows().filter(|(_, window)| is_piece[window]) {
            is_secret[text.offsets[start]..text.offsets[start + window.len()]].fill(true);
        }
        is_secret[text.offsets[text.bytes.len() - tail]..].fill(true);
    }
}

/// Returns pieces that cover a value, and each of its longer lines. The last piece of each overlaps the one before.
fn pieces(value: &str) -> impl Iterator<Item = &[u8]> {
    let lines = value.split(['\n', '\0']).map(str::trim).filter(|line| line.len() >= MIN_LINE_BYTES);
    lines.chain([value.trim()]).map(str::as_bytes).flat_map(|part| {
        let last = &part[part.len().saturating_sub(PIECE_BYTES)..];
        part.chunks(PIECE_BYTES).filter(|piece| piece.len() == PIECE_BYTES).chain([last])
    })
}

/// A message after some rounds of unescaping.
struct Text {
    bytes: Vec<u8>,
    /// The offset in the message from which each byte comes, and then the length of the message.
    offsets: Vec<usize>,
}

impl Text {
    fn unescaped(&self) -> Self {
        let mut bytes = Vec::new();
        let mut offsets = Vec::new();
        let mut at = 0;
        while at < self.bytes.len() {
            let offset = self.offsets[at];
            if let Some((character, length)) = parse_escape(&self.bytes[at..]) {
                bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
                at += length;
            } else {
                bytes.push(self.bytes[at]);
                at += 1;
            }
            offsets.resize(bytes.len(), offset);
        }

        offsets.push(self.offsets[at]);
        Self { bytes, offsets }
    }
}

/// Parses an escape of Go's `%q`, JSON or Rust's `Debug` at the start of `text`. Returns its character and its length.
fn parse_escape(text: &[u8]) -> Option<(char, usize)> {
    let hexadecimal = |start: usize, end: usize| {
        let digits = std::str::from_utf8(text.get(start..end)?).ok()?;
        char::from_u32(u32::from_str_radix(digits, 16).ok()?)
    };
    Some(match text.strip_prefix(b"\\")? {
        [b'u', b'{', ..] => {
            let end = text.iter().take(r"\u{10ffff}".len()).position(|byte| *byte == b'}')?;
            (hexadecimal(3, end)?, end + 1)
        }
        [b'x', ..] => (hexadecimal(2, 4)?, 4),
        [b'u', ..] => (hexadecimal(2, 6)?, 6),
        [b'U', ..] => (hexadecimal(2, 10)?, 10),
        [b'0', ..] => ('\0', 2),
        [b'a', ..] => ('\x07', 2),
        [b'b', ..] => ('\x08', 2),
        [b't', ..] => ('\t', 2),
        [b'n', ..] => ('\n', 2),
        [b'v', ..] => ('\x0b', 2),
        [b'f', ..] => ('\x0c', 2),
        [b'r', ..] => ('\r', 2),
        [literal @ (b'\\' | b'"' | b'\'' | b'/'), ..] => (char::from(*literal), 2),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn values_are_found_when_they_are_escaped_split_or_truncated() {
        let long = "0123456789abcdefghijklmnopqrstuvwxyz";
        for (value, message, expected) in [
            ("hunter2\n", "stat /hunter2: hunter2 not found", "stat /[redacted]: [redacted] not found"),
            ("a\0b\"c\x07\u{200b}é", r#"K="a\x00b\"c\a\u200bé""#, r#"K="[redacted]""#),
            ("a\0b\x07é", r"path a\0b\u{7}é.", "path [redacted]."),
            ("a\"b\\n<", r#"\"a\\\"b\\\\n\u003c\""#, r#"\"[redacted]\""#),
            ("first line\nsecond line", "unknown: second line!", "unknown: [redacted]!"),
            (long, &format!("<{long}>"), "<[redacted]>"),
            (long, &format!("<{}", &long[..25]), "<[redacted]"),
            ("1", "exit status 1", "exit status 1"),
            ("", "", ""),
            ("hunter2", r"\xé \u{} \ud800 \u{ \", r"\xé \u{} \ud800 \u{ \"),
        ] {
            assert_eq!(Redactor::from_iter([value.to_owned()]).redact(message).await, expected, "{value:?}");
        }
    }

    #[tokio::test]
    async fn a_value_that_is_longer_than_any_message_is_found() {
        let value = String::from_iter((0..20_000).map(|number| format!("{number},")));
        assert_eq!(Redactor::from_iter([value.clone()]).redact(&format!("exec: {value}")).await, "exec: [redacted]");
    }
}
