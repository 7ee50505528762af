//! Calls the parser of the `cel` crate safely, and gives positions to errors.
//!
//! The parser recurses without a limit on chains such as `a + b + …`, decodes some string literals wrongly, and reads
//! `!!a` as `!a`. It therefore gets a masked source: of bounded depth, without comments or double negations, and with
//! the content of each string literal replaced by its index in a table.

use std::panic::catch_unwind;

use ::cel::parser::Parser;
use ::cel::{IdedExpr, ParseErrors};

use super::grammar;

/// Maximum length of an expression, in code points, as in Kubernetes.
const MAX_SOURCE_CHARS: usize = 100_000;
/// Maximum depth of an expression's syntax tree. Bounds the stack of the parser, the checker and the evaluator.
pub(super) const MAX_DEPTH: usize = 100;
/// Maximum nesting of brackets, for which the parser needs much more stack than for operators.
const MAX_BRACKET_DEPTH: usize = 32;
/// The parser words syntax errors as Kubernetes does, but is safe only on little malformed text (see [`grammar`]): at
/// most this many bytes, and this many of the signs `!` and `-`.
const MAX_MALFORMED_BYTES: usize = 400;
const MAX_MALFORMED_SIGNS: usize = 12;
/// The message for an expression that exceeds a limit on its depth.
pub(super) const TOO_DEEP: &str = "max recursion depth exceeded";

const RESERVED_WORDS: &str = "true false null in as break const continue else for function if import let loop package \
                              namespace return var void while";

/// Returns whether `name` is a CEL identifier and not a reserved word.
pub fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit()) && name.bytes().all(is_word_byte) && !is_reserved(name)
}

/// Returns whether `name` is a reserved word of CEL.
pub(super) fn is_reserved(name: &str) -> bool {
    RESERVED_WORDS.split(' ').any(|word| word == name)
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// An error at a position in the source of an expression.
#[derive(Debug)]
pub(super) struct SourceError {
    /// The position, in bytes.
    offset: usize,
    message: String,
}

impl SourceError {
    fn new(offset: usize, message: impl Into<String>) -> Self {
        Self { offset, message: message.into() }
    }

    /// Formats the error as Kubernetes does, with the line of the source and a mark under the position.
    pub(super) fn render(&self, source: &str) -> String {
        let (before, after) = source.split_at(source.floor_char_boundary(self.offset));
        let line = before.matches('\n').count() + 1;
        let head = before.rsplit('\n').next().unwrap_or_default();
        let tail = after.split('\n').next().unwrap_or_default();
        let dots = ".".repeat(head.chars().count());
        format!("ERROR: <input>:{line}:{}: {}\n | {head}{tail}\n | {dots}^", dots.len() + 1, self.message)
    }
}

/// The text that the parser gets in place of an expression's source.
#[derive(Default)]
pub(super) struct MaskedSource {
    /// One line of ASCII.
    text: String,
    /// For each byte of `text` and for its end, the offset in the source.
    offsets: Vec<usize>,
    /// The decoded string and bytes literals.
    literals: Vec<Vec<u8>>,
}

impl MaskedSource {
    /// Masks `source`. Fails if it is too long, too deep or has malformed tokens.
    pub(super) fn new(source: &str) -> Result<Self, SourceError> {
        let size = source.chars().count();
        if size > MAX_SOURCE_CHARS {
            let message = format!("expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE_CHARS}");
            return Err(SourceError::new(0, message));
        }
        let mut masker = SourceMasker::default();
        let mut offset = 0;
        while offset < source.len() {
            offset += masker.token(&source[offset..], offset)?;
        }
        while !masker.outer.is_empty() {
            masker.close_bracket();
        }
        masker.check_depth(0)?;
        masker.masked.offsets.push(source.len());
        Ok(masker.masked)
    }

    /// Parses the expression. The content of each string or bytes literal in the result is a key for [`Self::literal`].
    pub(super) fn parse(&self) -> Result<IdedExpr, SourceError> {
        let is_small =
            self.text.len() <= MAX_MALFORMED_BYTES && self.text.matches(['!', '-']).count() <= MAX_MALFORMED_SIGNS;
        if !is_small && let Some(place) = grammar::first_error(&self.text) {
            let token = match &self.text[place.clone()] {
                "" => "<EOF>",
                literal if literal.ends_with('\'') => "<literal>",
                token => token,
            };
            return Err(self.error_at(place.start, &format!("Syntax error: mismatched input '{token}'")));
        }

        let errors = match run_parser(&self.text) {
            Some(Ok(expression)) => return Ok(expression),
            Some(Err(errors)) => errors.errors,
            None => Vec::new(),
        };
        let first = errors.iter().find(|error| error.msg.starts_with("Syntax error")).or(errors.first());
        Err(match first {
            Some(error) => self.error_at(usize::try_from(error.pos.1 - 1).unwrap_or(0), &error.msg),
            None => SourceError::new(0, "Syntax error: malformed expression"),
        })
    }

    /// Returns the value of the literal that has the masked content `key`.
    pub(super) fn literal(&self, key: &[u8]) -> &[u8] {
        let index = std::str::from_utf8(key).ok().and_then(|key| key.parse::<usize>().ok());
        index.and_then(|index| self.literals.get(index)).map_or(&[], Vec::as_slice)
    }

    /// Creates an error at the node `id` of the parsed expression.
    pub(super) fn error_at_node(&self, id: u64, message: &str) -> SourceError {
        // The parser reveals positions only with an error. An invalid macro at the end causes one and changes no ID.
        let errors = run_parser(&format!("{} || has(0)", self.text)).and_then(Result::err);
        let range = errors.and_then(|errors| errors.errors.first()?.source_info.as_ref()?.offset_for(id));
        self.error_at(range.map_or(0, |(start, _)| start as usize), message)
    }

    fn error_at(&self, masked_offset: usize, message: &str) -> SourceError {
        SourceError::new(self.offsets.get(masked_offset).or(self.offsets.last()).copied().unwrap_or(0), message)
    }

    fn push(&mut self, text: &str, offset: usize) {
        self.text.push_str(text);
        self.offsets.resize(self.text.len(), offset);
    }
}

/// Returns `None` if the parser panics, which it does on some malformed expressions.
pub(super) fn run_parser(text: &str) -> Option<Result<IdedExpr, ParseErrors>> {
    let depth = (MAX_DEPTH + MAX_BRACKET_DEPTH) as u16;
    catch_unwind(|| Parser::new().enable_optional_syntax(true).max_recursion_depth(depth).parse(text)).ok()
}

/// Counts the tokens inside one pair of brackets that make the syntax tree deeper.
#[derive(Default)]
struct BracketDepth {
    closing: &'static str,
    conditionals: usize,
    /// The arithmetic and relational operators since the last `,`, `&&` or `||`.
    operators: usize,
    /// The selections and indexes of the current operand, and the most that any operand had.
    members: usize,
    most_members: usize,
    /// The depth of the deepest brackets inside these.
    inner: usize,
    /// The depth of the deepest finished term.
    deepest: usize,
}

impl BracketDepth {
    /// Returns an upper bound of the depth so far.
    fn depth(&self) -> usize {
        self.deepest.max(self.conditionals + self.operators + self.members.max(self.most_members) + self.inner)
    }

    fn end_operand(&mut self) {
        self.most_members = self.most_members.max(std::mem::take(&mut self.members));
    }

    fn end_term(&mut self, conditionals: usize) {
        *self = Self { closing: self.closing, conditionals, deepest: self.depth(), ..Self::default() };
    }
}

/// The state of masking a source. It also rejects misplaced operators and brackets: the parser would skip them, and
/// build a deeper tree than was counted here.
#[derive(Default)]
struct SourceMasker<'a> {
    masked: MaskedSource,
    current: BracketDepth,
    outer: Vec<BracketDepth>,
    previous: &'a str,
    follows_operand: bool,
    /// If the previous token is a unary operator, its offset in the masked text.
    unary_at: Option<usize>,
}

impl<'a> SourceMasker<'a> {
    /// Masks the first token of `rest`, which starts at `offset` in the source, and returns its length in bytes.
    fn token(&mut self, rest: &'a str, offset: usize) -> Result<usize, SourceError> {
        let blank = match rest.starts_with("//") {
            true => rest.find('\n').unwrap_or(rest.len()),
            false => rest.bytes().take_while(u8::is_ascii_whitespace).count(),
        };
        if blank > 0 {
            self.masked.push(" ", offset);
            return Ok(blank);
        }
        let unary_at = self.unary_at.take();
        let (word, after) = rest.split_at(rest.bytes().take_while(|byte| is_word_byte(*byte)).count());
        if after.starts_with(['"', '\'']) && ["", "r", "b", "br", "rb"].iter().any(|p| p.eq_ignore_ascii_case(word)) {
            let is_bytes = word.contains(['b', 'B']);
            let (value, length) = decode_literal(after, word.contains(['r', 'R']), is_bytes)
                .ok_or_else(|| unrecognized(rest.split('\n').next().unwrap_or_default(), offset))?;
            let prefix = if is_bytes { "b" } else { "" };
            self.masked.push(&format!(" {prefix}'{}' ", self.masked.literals.len()), offset);
            self.masked.literals.push(value);
            (self.previous, self.follows_operand) = ("'", true);
            return Ok(word.len() + length);
        }
        let pair = ["&&", "||", "==", "!=", "<=", ">="].into_iter().find(|pair| rest.starts_with(pair));
        let token = if word.is_empty() { pair.unwrap_or(&rest[..rest.ceil_char_boundary(1)]) } else { word };
        if matches!(token, "!" | "-") && !self.follows_operand {
            if let Some(start) = unary_at.filter(|_| token == self.previous) {
                self.masked.text.truncate(start);
                self.masked.push(" ", offset);
                return Ok(1);
            }
            self.unary_at = Some(self.masked.text.len());
        } else {
            self.count(token, offset)?;
        }
        self.masked.push(token, offset);
        self.follows_operand = (!word.is_empty() && word != "in") || matches!(token, ")" | "]" | "}");
        self.previous = token;
        self.check_depth(offset)?;
        Ok(token.len())
    }

    /// Counts a token that is neither a literal nor a unary operator.
    fn count(&mut self, token: &str, offset: usize) -> Result<(), SourceError> {
        let may_close = self.follows_operand || matches!(self.previous, "(" | "[" | "{" | ",");
        match token {
            "(" | "[" | "{" => {
                self.current.members += usize::from(token == "[" && self.follows_operand);
                let closing = [("(", ")"), ("[", "]")].iter().find(|pair| pair.0 == token).map_or("}", |pair| pair.1);
                self.outer.push(std::mem::replace(&mut self.current, BracketDepth { closing, ..Default::default() }));
            }
            ")" | "]" | "}" if may_close && token == self.current.closing => self.close_bracket(),
            "." => self.current.members += 1,
            "?" if matches!(self.previous, "." | "[" | "{" | ",") => {}
            "?" if self.follows_operand => self.current.end_term(self.current.conditionals + 1),
            ":" | "&&" | "||" if self.follows_operand => self.current.end_term(self.current.conditionals),
            "," if self.follows_operand => self.current.end_term(0),
            "+" | "-" | "*" | "/" | "%" | "<" | ">" | "<=" | ">=" | "==" | "!=" | "in" if self.follows_operand => {
                self.current.operators += 1;
                self.current.end_operand();
            }
            "`" => return Err(SourceError::new(offset, "unsupported syntax: '`'")),
            _ if token != "in" && token.bytes().all(is_word_byte) => {}
            _ if token.len() == 1 && "&|=#$@\\^~;".contains(token) => return Err(unrecognized(token, offset)),
            _ => return Err(SourceError::new(offset, format!("Syntax error: mismatched input '{token}'"))),
        }
        Ok(())
    }

    fn close_bracket(&mut self) {
        let depth = self.current.depth() + 1;
        self.current = self.outer.pop().unwrap_or_default();
        self.current.inner = self.current.inner.max(depth);
    }

    fn check_depth(&self, offset: usize) -> Result<(), SourceError> {
        if self.outer.len() > MAX_BRACKET_DEPTH || self.current.depth() > MAX_DEPTH {
            return Err(SourceError::new(offset, TOO_DEEP));
        }
        Ok(())
    }
}

fn unrecognized(text: &str, offset: usize) -> SourceError {
    SourceError::new(offset, format!("Syntax error: token recognition error at: '{text}'"))
}

/// Decodes the quoted literal at the start of `text`. Returns its value and its length in bytes, or `None` if it is
/// malformed.
fn decode_literal(text: &str, is_raw: bool, is_bytes: bool) -> Option<(Vec<u8>, usize)> {
    let quote = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|quote| text.starts_with(quote))?;
    let mut chars = text[quote.len()..].chars();
    let mut value = Vec::new();
    while !chars.as_str().starts_with(quote) {
        let decoded = match chars.next()? {
            '\n' | '\r' if quote.len() == 1 => return None,
            '\\' if !is_raw => {
                let is_unicode = chars.as_str().starts_with(['u', 'U']);
                let code = decode_escape(&mut chars)?;
                if is_bytes {
                    value.push(u8::try_from(code).ok().filter(|_| !is_unicode)?);
                    continue;
                }
                char::from_u32(code)?
            }
            other => other,
        };
        value.extend_from_slice(decoded.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Some((value, text.len() - chars.as_str().len() + quote.len()))
}

/// Decodes the escape sequence that follows a backslash.
fn decode_escape(chars: &mut std::str::Chars<'_>) -> Option<u32> {
    let (first, digits, radix) = match chars.next()? {
        'x' | 'X' => (0, 2, 16),
        'u' => (0, 4, 16),
        'U' => (0, 8, 16),
        digit @ '0'..='3' => (digit.to_digit(8)?, 2, 8),
        literal @ ('\\' | '?' | '"' | '\'' | '`') => return Some(literal.into()),
        // These letters stand for the control characters 7 to 13.
        letter => return "abtnvfr".find(letter).map(|index| index as u32 + 7),
    };
    (0..digits).try_fold(first, |code, _| Some(code * radix + chars.next()?.to_digit(radix)?))
}
