//! Regular expressions for paths, headers and query parameters.
//!
//! **Invariant:** a match takes at most [`Pattern::cost`] steps. There is no backtracking, and so no look-around.

use std::ops::Range;

use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};
pub use regex_syntax::escape;
use regex_syntax::hir::literal::Extractor;
use regex_syntax::hir::{Hir, Look};

const MAX_TEXT_BYTES: usize = 1024;
/// Maximum size of a compiled pattern, in bytes.
const MAX_COMPILED_BYTES: usize = 32 << 10;
const MAX_GROUPS: usize = 16;
const MAX_NESTING: u32 = 32;

/// The reason why a regular expression cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It cannot be parsed.
    #[error("it is malformed, or uses look-around or back references")]
    Syntax,
    /// It exceeds a limit.
    #[error("it exceeds {MAX_TEXT_BYTES} bytes, {MAX_GROUPS} groups, or {MAX_COMPILED_BYTES} bytes when compiled")]
    TooLarge,
}

/// A compiled regular expression.
#[derive(Debug)]
pub struct Pattern {
    matcher: PikeVM,
    prefix: String,
}

fn syntax_config() -> syntax::Config {
    // Otherwise `%0A` or a byte that is not UTF-8 would take a path out of `/admin/.*/edit`.
    syntax::Config::new().unicode(false).utf8(false).dot_matches_new_line(true).nest_limit(MAX_NESTING)
}

fn parse(text: &str, config: syntax::Config) -> Result<Hir, Error> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(Error::TooLarge);
    }
    syntax::parse_with(text, &config).map_err(|_| Error::Syntax)
}

impl Pattern {
    /// Compiles a pattern that matches at the start of a path and ignores case, as in ingress-nginx.
    ///
    /// # Errors
    /// Fails if it is malformed or too large.
    pub fn new(text: &str) -> Result<Self, Error> {
        Self::compile(text, &parse(text, syntax_config().case_insensitive(true))?)
    }

    /// Compiles a pattern that matches a whole value and respects case, as in Envoy.
    ///
    /// # Errors
    /// Fails if it is malformed or too large.
    pub fn full(text: &str) -> Result<Self, Error> {
        Self::compile(text, &Hir::concat(vec![parse(text, syntax_config())?, Hir::look(Look::End)]))
    }

    fn compile(text: &str, parsed: &Hir) -> Result<Self, Error> {
        let limits = thompson::Config::new().utf8(false).nfa_size_limit(Some(MAX_COMPILED_BYTES));
        let matcher = thompson::Compiler::new().configure(limits).build_from_hir(parsed).and_then(PikeVM::new_from_nfa);
        let matcher = matcher.map_err(|error| error.size_limit().map_or(Error::Syntax, |_| Error::TooLarge))?;
        if matcher.get_nfa().group_info().all_group_len() > 1 + MAX_GROUPS {
            return Err(Error::TooLarge);
        }
        Ok(Self { matcher, prefix: literal_prefix(text) })
    }

    /// Returns its size in memory, in bytes.
    pub fn memory(&self) -> usize {
        self.matcher.get_nfa().memory_usage()
    }

    /// Returns its [`literal_prefix`].
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the number of steps that matching `path` may take, or `None` if its start already rules out a match.
    pub fn cost(&self, path: &[u8]) -> Option<usize> {
        let may_match = path.get(..self.prefix.len())?.eq_ignore_ascii_case(self.prefix.as_bytes());
        may_match.then(|| self.matcher.get_nfa().states().len() * path.len())
    }

    /// Returns the range of each group in `path`, starting with the whole match, or `None` if it does not match.
    pub fn captures(&self, path: &[u8]) -> Option<Vec<Range<usize>>> {
        let mut groups = self.matcher.create_captures();
        self.matcher.captures(&mut self.matcher.create_cache(), Input::new(path).anchored(Anchored::Yes), &mut groups);
        groups.is_match().then(|| groups.iter().map(|group| group.map_or(0..0, |span| span.range())).collect())
    }
}

/// Returns a text with which every match begins, ignoring case. It also accepts the syntax of other engines.
pub fn literal_prefix(text: &str) -> String {
    if let Ok(parsed) = parse(text, syntax_config()) {
        let literals = Extractor::new().limit_total(16).extract(&parsed);
        let prefix = literals.longest_common_prefix().unwrap_or_default();
        return prefix.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned();
    }

    // An alternative may begin with anything.
    if text.contains("|/") || has_outer_alternative(text) {
        return String::new();
    }
    let end = text.find(|character| r"\.+*?()|[]{}^$".contains(character)).unwrap_or(text.len());
    let mut prefix = text[..end].to_owned();
    if text[end..].starts_with(['*', '?', '{']) {
        prefix.pop();
    }
    prefix
}

/// Returns whether a pattern that cannot be parsed may have a `|` outside all groups.
fn has_outer_alternative(text: &str) -> bool {
    let mut depth = 0_usize;
    let mut is_in_class = false;
    let mut is_escaped = false;
    for byte in text.bytes() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            _ if is_in_class => is_in_class = byte != b']',
            b'[' => is_in_class = true,
            b'(' => depth += 1,
            b')' => depth = depth.saturating_sub(1),
            b'|' if depth == 0 => return true,
            _ => {}
        }
    }
    (depth > 0 || is_in_class) && text.contains('|')
}

/// Returns the whole segments with which every match begins, without a final slash.
pub(crate) fn directory(text: &str) -> String {
    let mut prefix = literal_prefix(text);
    // This is ingress-nginx's idiom for the end of a segment.
    if text.strip_prefix(&prefix) != Some("(/|$)(.*)") {
        prefix.truncate(prefix.rfind('/').unwrap_or(0));
    }
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_any_bytes_at_the_start_and_ignores_case() {
        let pattern = Pattern::new("/api(/|$)(.*)").unwrap();
        assert_eq!(pattern.captures(b"/API/\n\xff"), Some(vec![0..7, 4..5, 5..7]));
        assert_eq!(pattern.captures(b"/x/api/"), None);
        assert_eq!(pattern.captures(b"/apis"), None);
        assert_eq!(pattern.cost(b"/other"), None);
    }

    #[test]
    fn a_full_pattern_matches_the_whole_value_and_respects_case() {
        let pattern = Pattern::full("/a|/ab").unwrap();
        for (value, expected) in [("/a", true), ("/ab", true), ("/abc", false), ("/A", false), ("/a\n", false)] {
            assert_eq!(pattern.captures(value.as_bytes()).is_some(), expected, "{value}");
        }
        assert_eq!(Pattern::full("a)|(b").unwrap_err(), Error::Syntax);
    }

    #[test]
    fn costly_patterns_are_rejected() {
        assert_eq!(Pattern::new("/(?!admin)").unwrap_err(), Error::Syntax);
        for text in ["/(a{100}){100}".to_owned(), "(a)".repeat(17), "a".repeat(2000)] {
            assert_eq!(Pattern::new(&text).unwrap_err(), Error::TooLarge);
        }
    }

    #[test]
    fn the_directory_contains_every_match() {
        for (text, expected) in [
            ("/api(/|$)(.*)", "/api"),
            ("/a/v[0-9]+/items", "/a"),
            ("/a/?(.*)", ""),
            ("/a/x|/b/x", ""),
            ("/a/(?!b)", "/a"),
            ("/a/*(?!b)", ""),
            ("/a/(?!b|c)", "/a"),
            ("/a/(?!b)|^/c", ""),
            (r"/a/(?!b)\(|(/c)\)", ""),
            ("/a/(?!b)[(]|.*c[)]", ""),
            ("/a/(b|^/c", ""),
        ] {
            assert_eq!(directory(text), expected, "{text}");
        }
    }
}
