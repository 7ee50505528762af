//! A pull reader for JSON that this server wrote. Request bodies are parsed by [`crate::codec::json`] instead.
//!
//! Unlike a serde visitor, it can return the text of a value without parsing it, which matters because `fieldsV1` is
//! the largest part of many objects. Escape sequences and numbers are left to `serde_json`.
//!
//! **Invariant:** no input causes a panic, and every loop consumes input. Valid JSON is read as `serde_json` reads it,
//! but not all invalid JSON is rejected: in a value that is returned as text, only quotes and brackets are matched.

use std::borrow::Cow;
use std::fmt::Display;

use serde::de::Error as _;
use serde_json::{Error, Number, Result};

/// Maximum number of objects and arrays that can be entered at once, as in `serde_json`.
const MAX_DEPTH: u32 = 128;

/// A position in a JSON document. Every method that reads a value fails if the value is malformed or of another type.
pub struct JsonReader<'a> {
    text: &'a str,
    offset: usize,
    depth: u32,
}

impl<'a> JsonReader<'a> {
    /// Creates a reader at the start of a document.
    ///
    /// # Errors
    /// Fails if the document is not UTF-8.
    pub fn new(json: &'a [u8]) -> Result<Self> {
        let text = std::str::from_utf8(json).map_err(Error::custom)?;
        Ok(Self { text, offset: 0, depth: 0 })
    }

    /// Returns to the start of the document.
    pub fn rewind(&mut self) {
        self.offset = 0;
        self.depth = 0;
    }

    /// Returns the text that has not been read.
    #[inline]
    pub fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    /// Skips the next value, which the caller has found to be `length` bytes long.
    pub fn skip(&mut self, length: usize) {
        self.offset += length;
    }

    /// Builds an error that names the current offset.
    #[cold]
    pub fn error(&self, message: impl Display) -> Error {
        Error::custom(format_args!("{message} at byte {}", self.offset))
    }

    /// Returns the first byte of the next token, or `None` at the end of the document.
    #[inline]
    pub fn peek(&mut self) -> Option<u8> {
        loop {
            let byte = *self.text.as_bytes().get(self.offset)?;
            if !matches!(byte, b' ' | b'\n' | b'\r' | b'\t') {
                return Some(byte);
            }
            self.offset += 1;
        }
    }

    /// Fails unless the whole document has been read.
    pub fn finish(&mut self) -> Result<()> {
        if self.peek().is_none() { Ok(()) } else { Err(self.error("trailing characters")) }
    }

    /// Reads the next token if it is this byte, and returns whether it was.
    #[inline]
    fn accept(&mut self, byte: u8) -> bool {
        let is_next = self.text.as_bytes().get(self.offset) == Some(&byte) || self.peek() == Some(byte);
        if is_next {
            self.offset += 1;
        }
        is_next
    }

    /// Reads a token that must be this byte.
    #[inline]
    pub fn require(&mut self, byte: u8) -> Result<()> {
        if self.accept(byte) { Ok(()) } else { Err(self.error(format_args!("expected `{}`", char::from(byte)))) }
    }

    /// Reads the next value if it is null, and returns whether it was.
    #[inline]
    pub fn accept_null(&mut self) -> bool {
        let is_null = self.peek() == Some(b'n') && self.text.as_bytes()[self.offset..].starts_with(b"null");
        if is_null {
            self.offset += "null".len();
        }
        is_null
    }

    /// Reads an object. `read_value` gets the name of each member, and must read its value.
    #[inline]
    pub fn object(&mut self, mut read_value: impl FnMut(&mut Self, &str) -> Result<()>) -> Result<()> {
        self.sequence(b'{', b'}', |reader| {
            let name = reader.string()?;
            reader.require(b':')?;
            read_value(reader, &name)
        })
    }

    /// Reads an array. `read_item` must read one value.
    #[inline]
    pub fn array(&mut self, read_item: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        self.sequence(b'[', b']', read_item)
    }

    #[inline]
    fn sequence(&mut self, open: u8, close: u8, mut read: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        self.require(open)?;
        if self.accept(close) {
            return Ok(());
        }
        if self.depth == MAX_DEPTH {
            return Err(self.error("nested too deeply"));
        }

        self.depth += 1;
        loop {
            read(self)?;
            if !self.accept(b',') {
                break;
            }
        }
        self.depth -= 1;
        self.require(close)
    }

    /// Reads a string. It is borrowed from the document unless it contains escape sequences.
    #[inline]
    pub fn string(&mut self) -> Result<Cow<'a, str>> {
        self.require(b'"')?;
        let start = self.offset;
        match find_quote_or_backslash(self.text.as_bytes(), start) {
            Some(end) if self.text.as_bytes()[end] == b'"' => {
                self.offset = end + 1;
                Ok(Cow::Borrowed(&self.text[start..end]))
            }
            _ => {
                self.offset = start - 1;
                serde_json::from_str(self.raw()?).map(Cow::Owned)
            }
        }
    }

    /// Reads a boolean.
    pub fn boolean(&mut self) -> Result<bool> {
        self.raw()?.parse().map_err(|_| self.error("expected a boolean"))
    }

    /// Reads a number.
    pub fn number(&mut self) -> Result<Number> {
        self.raw()?.parse().map_err(|_| self.error("expected a number"))
    }

    /// Reads a value of any type, and returns its text.
    pub fn raw(&mut self) -> Result<&'a str> {
        let first = self.peek();
        let start = self.offset;
        let bytes = self.text.as_bytes();
        let end = match first {
            Some(b'"') => string_end(bytes, start + 1),
            Some(b'{' | b'[') => container_end(bytes, start + 1),
            _ => literal_end(bytes, start),
        };
        self.offset = end.ok_or_else(|| self.error("expected a complete value"))?;
        Ok(&self.text[start..self.offset])
    }
}

/// Returns the offset after the number, boolean or null that starts at `offset`.
fn literal_end(bytes: &[u8], offset: usize) -> Option<usize> {
    let is_literal = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
    let length = bytes[offset..].iter().take_while(is_literal).count();
    (length > 0).then_some(offset + length)
}

/// Returns the offset after the object or array whose content starts at `offset`.
pub fn container_end(bytes: &[u8], mut offset: usize) -> Option<usize> {
    let mut depth = 1_usize;
    while depth > 0 {
        let byte = *bytes.get(offset)?;
        offset += 1;
        if byte == b'"' {
            offset = string_end(bytes, offset)?;
        } else {
            depth += usize::from(matches!(byte, b'{' | b'['));
            depth -= usize::from(matches!(byte, b'}' | b']'));
        }
    }
    Some(offset)
}

/// Returns the offset after the string whose content starts at `offset`.
#[inline]
fn string_end(bytes: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        let found = find_quote_or_backslash(bytes, offset)?;
        if bytes[found] == b'"' {
            return Some(found + 1);
        }
        offset = found + 2;
    }
}

/// Returns the offset of the first `"` or `\` from `offset` on. It compares eight bytes at a time.
#[inline]
fn find_quote_or_backslash(bytes: &[u8], mut offset: usize) -> Option<usize> {
    const LOW_BITS: u64 = u64::from_le_bytes([0x01; 8]);
    const HIGH_BITS: u64 = u64::from_le_bytes([0x80; 8]);
    // The lowest set bit of the result is in the first byte of `word` that equals `byte`.
    let mark = |word: u64, byte: u8| {
        let difference = word ^ u64::from_le_bytes([byte; 8]);
        difference.wrapping_sub(LOW_BITS) & !difference & HIGH_BITS
    };

    while let Some(chunk) = bytes.get(offset..)?.first_chunk() {
        let word = u64::from_le_bytes(*chunk);
        let marks = mark(word, b'"') | mark(word, b'\\');
        if marks != 0 {
            return Some(offset + marks.trailing_zeros() as usize / 8);
        }
        offset += chunk.len();
    }
    (offset..bytes.len()).find(|index| matches!(bytes[*index], b'"' | b'\\'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Map, Value};

    use super::*;

    /// Strings that look like the syntax around them.
    const TEXT: &str = r#"["\\{}\[\],:#!a1né€\n ]{0,20}"#;

    fn read(reader: &mut JsonReader<'_>) -> Result<Value> {
        if reader.accept_null() {
            return Ok(Value::Null);
        }
        Ok(match reader.peek() {
            Some(b'{') => {
                let mut members = Map::new();
                reader.object(|reader, name| read(reader).map(|value| drop(members.insert(name.into(), value))))?;
                members.into()
            }
            Some(b'[') => {
                let mut items = Vec::new();
                reader.array(|reader| read(reader).map(|item| items.push(item)))?;
                items.into()
            }
            Some(b'"') => reader.string()?.into(),
            Some(b't' | b'f') => reader.boolean()?.into(),
            _ => reader.number()?.into(),
        })
    }

    fn parse(text: &str) -> Result<Value> {
        let mut reader = JsonReader::new(text.as_bytes())?;
        let value = read(&mut reader)?;
        reader.finish()?;
        Ok(value)
    }

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<Option<bool>>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            TEXT.prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 40, 5, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
                prop::collection::btree_map(TEXT, inner, 0..5).prop_map(Value::from_iter),
            ]
        })
    }

    #[test]
    fn malformed_documents_are_rejected() {
        for text in ["", "{", "{} {}", "[1,]", "[1 2]", "[1}", "{\"a\" 1}", "\"\\", "nullx", &"[".repeat(100_000)] {
            assert!(parse(text).is_err(), "{text:.20}");
        }
    }

    proptest! {
        #[test]
        fn reads_what_serde_json_writes(value in any_value()) {
            for text in [format!("{value}"), format!("{value:#}")] {
                prop_assert_eq!(&parse(&text)?, &value);
                let padded = format!(" {text},{text}");
                prop_assert_eq!(JsonReader::new(padded.as_bytes())?.raw()?, text);
            }
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in TEXT) {
            for prefix in ["", "\"", "[\"", "{\"a\":"] {
                let text = format!("{prefix}{text}");
                let _ = parse(&text);
                let _ = JsonReader::new(text.as_bytes())?.raw();
            }
        }
    }
}
