//! Regular expressions for paths. As in ingress-nginx, they match at the start of the path and ignore case.
//!
//! **Invariant:** a match takes at most [`Pattern::cost`] steps. There is no backtracking, and so no look-around.

use std::ops::Range;

use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};
pub use regex_syntax::escape;
use regex_syntax::hir::literal::Extractor;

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

impl Pattern {
    /// Compiles `text`.
    ///
    /// # Errors
    /// Fails if it is malformed or too large.
    pub fn new(text: &str) -> Result<Self, Error> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(Error::TooLarge);
        }

        let limits = thompson::Config::new().utf8(false).nfa_size_limit(Some(MAX_COMPILED_BYTES));
        let matcher = PikeVM::builder().syntax(syntax_config().case_insensitive(true)).thompson(limits).build(text);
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
    let parsed = (text.len() <= MAX_TEXT_BYTES).then(|| syntax::parse_with(text, &syntax_config()).ok()).flatten();
    if let Some(parsed) = parsed {
        let literals = Extractor::new().limit_total(16).extract(&parsed);
        let prefix = literals.longest_common_prefix().unwrap_or_default();
        return prefix.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned();
    }

    // An alternative may begin with anything.
    if text.contains("|/") {
        return String::new();
    }
    let end = text.find(|character| r"\.+*?()|[]{}^$".contains(character)).unwrap_or(text.len());
    let mut prefix = text[..end].to_owned();
    if text[end..].starts_with(['*', '?', '{']) {
        prefix.pop();
    }
    prefix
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
        ] {
            assert_eq!(directory(text), expected, "{text}");
        }
    }
}
