//! Reads and writes the compact JSON in which `managedFields` are stored.
//!
//! The reader only finds where the parts begin and end, which `serde_json` cannot do without its `raw_value` feature.
//! It accepts only the form that the server writes. The caller parses any other text in the ordinary way.

use std::borrow::Cow;
use std::ops::Range;

use serde_json::Value;

/// The member of a `FieldsV1` object which says that the path to the object is itself in the set.
pub(super) const SELF_MEMBER: &str = r#"".":{}"#;
/// Maximum nesting depth of a set that the reader accepts. Its text is scanned once for each level that is parsed.
const MAX_SET_DEPTH: usize = 16;

/// A position in stored `managedFields`. The methods return `None` if the text continues with something else.
pub(super) struct Reader<'a> {
    text: &'a str,
    position: usize,
}

/// The place of one `FieldsV1` object in the text.
pub(super) struct SetSpan {
    /// Whether the object begins with [`SELF_MEMBER`].
    pub has_self: bool,
    /// The bytes of the other members, without the braces.
    pub members: Range<usize>,
}

impl<'a> Reader<'a> {
    /// Starts to read `text` at a byte offset.
    pub fn new(text: &'a str, position: usize) -> Self {
        Self { text, position }
    }

    /// Returns whether the whole text has been read.
    pub fn is_at_end(&self) -> bool {
        self.position == self.text.len()
    }

    /// Skips one punctuation character.
    pub fn skip(&mut self, token: u8) -> Option<()> {
        (self.text.as_bytes().get(self.position) == Some(&token)).then(|| self.position += 1)
    }

    /// Reads a string.
    pub fn string(&mut self) -> Option<Cow<'a, str>> {
        let quoted = self.quoted()?;
        if quoted.contains('\\') {
            return serde_json::from_str(quoted).ok().map(Cow::Owned);
        }
        quoted.get(1..quoted.len() - 1).map(Cow::Borrowed)
    }

    /// Skips a `FieldsV1` object.
    pub fn set(&mut self) -> Option<SetSpan> {
        self.nested_set(MAX_SET_DEPTH)
    }

    fn nested_set(&mut self, levels: usize) -> Option<SetSpan> {
        let levels_below = levels.checked_sub(1)?;
        self.skip(b'{')?;
        let has_self = self.text.get(self.position..)?.starts_with(SELF_MEMBER);
        if has_self {
            self.position += SELF_MEMBER.len();
            self.skip(b',')?;
        }

        let start = self.position;
        let mut has_more = has_self || self.text.as_bytes().get(start) != Some(&b'}');
        while has_more {
            let [_, b'f' | b'k' | b'v' | b'i', b':', ..] = self.quoted()?.as_bytes() else { return None };
            self.skip(b':')?;
            self.nested_set(levels_below)?;
            has_more = self.skip(b',').is_some();
        }

        let members = start..self.position;
        self.skip(b'}')?;
        Some(SetSpan { has_self, members })
    }

    /// Reads a string with its quotes and escapes.
    fn quoted(&mut self) -> Option<&'a str> {
        let start = self.position;
        self.skip(b'"')?;
        let mut end = self.position;
        loop {
            match *self.text.as_bytes().get(end)? {
                b'"' => break,
                b'\\' => end += 2,
                ..b' ' => return None,
                _ => end += 1,
            }
        }
        self.position = end + 1;
        self.text.get(start..self.position)
    }
}

/// Appends the concatenation of `parts` as one JSON string, with the same bytes as `serde_json` writes.
pub(super) fn push_quoted(out: &mut String, parts: &[&str]) {
    out.push('"');
    for part in parts {
        let mut rest = *part;
        while let Some(index) = rest.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..b' ')) {
            out.push_str(&rest[..index]);
            match &rest[index..=index] {
                special @ ("\"" | "\\") => out.extend(["\\", special]),
                control => out.push_str(Value::from(control).to_string().trim_matches('"')),
            }
            rest = &rest[index + 1..];
        }
        out.push_str(rest);
    }
    out.push('"');
}
