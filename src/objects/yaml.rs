//! The entry point for all YAML input. It rejects text on which the parser would need more than linear time or memory.
//!
//! The parser is libyaml, from which that of Kubernetes is derived. It looks at every open bracket for each token, and
//! `serde_yaml` loads a whole document before its recursion limit applies. The text is therefore scanned first. That is
//! done with the same scanner, because any other could disagree about which brackets are inside strings or comments.

use std::cell::Cell;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

use serde::Deserialize;
use serde::de::{DeserializeSeed as _, Error as _};
use serde_yaml::{Deserializer, Error};

use crate::size::{Budget, MAX_DEPTH};

/// Maximum number of consecutive digits in a text with aliases. The parser converts a number again for each alias.
const MAX_DIGITS: usize = 1024;
/// With its aliases expanded, a text may have this multiple of its size, plus `EXPANSION_ALLOWANCE_BYTES`.
const MAX_EXPANSION_FACTOR: usize = 8;
const EXPANSION_ALLOWANCE_BYTES: usize = 4 << 20;

/// Parses a text that has one YAML document.
///
/// # Errors
/// Fails like [`documents`], or if the text is malformed or does not fit `T`.
pub fn from_str<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, Error> {
    T::deserialize(documents(text)?)
}

/// Returns a deserializer, which is also an iterator over the documents of the text. Stop at the first error.
///
/// # Errors
/// Fails like [`with_unlimited_aliases`], or if aliases expand the text to more than 4 MiB plus eight times its size.
pub fn documents(text: &str) -> Result<Deserializer<'_>, Error> {
    let has_aliases = scan(text.as_bytes())?;
    if has_aliases {
        let bytes = Cell::new(text.len() * MAX_EXPANSION_FACTOR + EXPANSION_ALLOWANCE_BYTES);
        for document in Deserializer::from_str(text) {
            Budget { levels: MAX_DEPTH, bytes: &bytes }.deserialize(document)?;
        }
    }
    Ok(Deserializer::from_str(text))
}

/// Returns a deserializer for a caller that limits the size of what it decodes.
///
/// # Errors
/// Fails if the text has more than 128 nested brackets, a `%TAG` directive, or aliases and over 1,024 digits in a row.
pub fn with_unlimited_aliases(bytes: &[u8]) -> Result<Deserializer<'_>, Error> {
    scan(bytes)?;
    Ok(Deserializer::from_slice(bytes))
}

/// Rejects text whose cost arises inside the parser. Returns whether the text has aliases.
fn scan(bytes: &[u8]) -> Result<bool, Error> {
    let mut open_brackets: usize = 0;
    let mut has_aliases = false;

    for (token, line) in Scanner::new(bytes) {
        match token {
            libyaml::YAML_FLOW_SEQUENCE_START_TOKEN | libyaml::YAML_FLOW_MAPPING_START_TOKEN => open_brackets += 1,
            libyaml::YAML_FLOW_SEQUENCE_END_TOKEN | libyaml::YAML_FLOW_MAPPING_END_TOKEN => {
                open_brackets = open_brackets.saturating_sub(1);
            }
            libyaml::YAML_ALIAS_TOKEN => has_aliases = true,
            // The prefix of the directive is copied into every node that uses it.
            libyaml::YAML_TAG_DIRECTIVE_TOKEN => return Err(Error::custom("%TAG directives are not supported")),
            _ => {}
        }
        if open_brackets > MAX_DEPTH {
            return Err(Error::custom(format!("more than {MAX_DEPTH} nested brackets at line {line}")));
        }
    }

    if has_aliases && bytes.split(|byte| !byte.is_ascii_digit()).any(|digits| digits.len() > MAX_DIGITS) {
        return Err(Error::custom(format!("it holds aliases and more than {MAX_DIGITS} digits in a row; use JSON")));
    }
    Ok(has_aliases)
}

/// Yields the type and the line number of each token, and reads at most 1,024 bytes and one token ahead. It ends at a
/// syntax error, which the parser then reports.
struct Scanner<'a> {
    /// An owned allocation. It is not a `Box`, because the parser holds a pointer to itself.
    parser: *mut libyaml::yaml_parser_t,
    input: PhantomData<&'a [u8]>,
}

impl<'a> Scanner<'a> {
    fn new(input: &'a [u8]) -> Self {
        let parser = Box::into_raw(Box::<libyaml::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: the first call initializes the allocation, which never moves. The input outlives the scanner.
        unsafe {
            assert!(libyaml::yaml_parser_initialize(parser).ok, "failed to allocate a YAML parser");
            libyaml::yaml_parser_set_encoding(parser, libyaml::YAML_UTF8_ENCODING);
            libyaml::yaml_parser_set_input_string(parser, input.as_ptr(), input.len() as u64);
        }
        Self { parser, input: PhantomData }
    }
}

impl Iterator for Scanner<'_> {
    type Item = (libyaml::yaml_token_type_t, u64);

    fn next(&mut self) -> Option<Self::Item> {
        let mut token = MaybeUninit::<libyaml::yaml_token_t>::uninit();
        let token = token.as_mut_ptr();
        // SAFETY: the parser is initialized. A successful scan initializes the token, which is read and freed once.
        unsafe {
            if !libyaml::yaml_parser_scan(self.parser, token).ok {
                return None;
            }
            let kind = (*token).type_;
            let line = (*token).start_mark.line + 1;
            libyaml::yaml_token_delete(token);
            (kind != libyaml::YAML_NO_TOKEN).then_some((kind, line))
        }
    }
}

impl Drop for Scanner<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` allocated the parser with this type and initialized it, and nothing uses it afterwards.
        unsafe {
            libyaml::yaml_parser_delete(self.parser);
            drop(Box::from_raw(self.parser.cast::<MaybeUninit<libyaml::yaml_parser_t>>()));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_yaml::Value;

    use super::*;

    #[test]
    fn expensive_text_is_rejected_before_it_is_parsed() {
        let many_aliases = "*a,".repeat(2000);
        for (text, message) in [
            ("[".repeat(200), "nested brackets at line 1"),
            ("{a:\n".repeat(200), "nested brackets at line 129"),
            ("[']', \"]\", !<]> a, # ]\n".repeat(200), "nested brackets"),
            (format!("a: it's\n# \u{2028}b: {}", "[".repeat(200)), "nested brackets"),
            (format!("a: 1\n---\n{}", "[".repeat(200)), "nested brackets at line 3"),
            ("a: 1\n...\u{85}%TAG ! x\n---\n!a 0".to_owned(), "%TAG"),
            (format!("[&a 0.{}1, *a]", "0".repeat(MAX_DIGITS)), "digits"),
            (format!("[&a [{}], {many_aliases}]", "0,".repeat(2000)), "aliases are expanded"),
            (format!("[&a {}, {many_aliases}]", "x".repeat(4000)), "aliases are expanded"),
            (format!("[&a !{} 0, {many_aliases}]", "x".repeat(4000)), "aliases are expanded"),
            ("&a [*a]".to_owned(), "recursion"),
        ] {
            let error = documents(&text).err().expect(message).to_string();
            assert!(error.contains(message), "{message}: {error}");
        }
    }

    #[test]
    fn other_text_keeps_its_meaning() {
        let brackets = "[{".repeat(200);
        for text in [
            format!("a: |\n  {brackets}\n  %TAG ! x\nb: '{brackets}'\nc: x{brackets} # {brackets}"),
            format!("{}{}", "[".repeat(MAX_DEPTH), "]".repeat(MAX_DEPTH)),
            format!("[{}]", "[],".repeat(200)),
            "a: &a {b: [1, -1, 1.5, true, ~, !tag x]}\nc: {<<: *a}".to_owned(),
            String::new(),
        ] {
            assert_eq!(from_str::<Value>(&text).expect(&text), serde_yaml::from_str::<Value>(&text).expect(&text));
        }
    }

    proptest! {
        #[test]
        fn short_text_gives_the_result_of_the_parser(text in r#"([\[\]{},'"\n a1#|>!]|: |- |\? |&a |\*a |---\n){0,24}"#) {
            prop_assert_eq!(from_str::<Value>(&text).ok(), serde_yaml::from_str::<Value>(&text).ok());
        }
    }
}
