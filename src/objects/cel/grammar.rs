//! Checks a masked expression against the grammar of CEL, without building a tree.
//!
//! The parser of the `cel` crate continues after a syntax error by skipping tokens. It can thus read `!-!-…` or
//! `1,-1,-1…` as one chain of subtractions, whose depth nothing has counted, and overflow the stack. It also visits the
//! operand of a repeated unary operator twice, which takes exponential time when nested.
//!
//! **Invariant:** an accepted text has no syntax error and no repeated unary operator.

use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;

/// Matches one token: a number, a masked literal, a word or an operator.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    let number = r"0x[0-9a-fA-F]+[uU]?|[0-9]+[uU]|(?:[0-9]*\.)?[0-9]+(?:[eE][+-]?[0-9]+)?";
    Regex::new(&format!(r"{number}|b?'[0-9]+'|[0-9A-Za-z_]+|&&|\|\||[=!<>]=|[^ ]")).expect("a valid expression")
});

const BINARY_OPERATORS: [&str; 14] = ["||", "&&", "<", "<=", ">", ">=", "==", "!=", "in", "+", "-", "*", "/", "%"];
const CONSTANTS: [&str; 3] = ["true", "false", "null"];

/// Returns the place of the first token that does not fit the grammar, which is empty at the end of the text. The check
/// recurses for each open bracket, so their nesting must be limited already.
pub(super) fn first_error(masked: &str) -> Option<Range<usize>> {
    let mut cursor = Cursor { text: masked, token: 0..0 };
    cursor.advance();
    let is_valid = cursor.expression().is_some() && cursor.token.is_empty();
    (!is_valid).then_some(cursor.token)
}

/// A position in the text. Each rule consumes what it matches, or returns `None` at the token that does not fit.
struct Cursor<'a> {
    text: &'a str,
    token: Range<usize>,
}

impl Cursor<'_> {
    fn peek(&self) -> &str {
        &self.text[self.token.clone()]
    }

    fn advance(&mut self) {
        let end = self.text.len();
        self.token = TOKEN.find_at(self.text, self.token.end).map_or(end..end, |found| found.range());
    }

    fn accept(&mut self, token: &str) -> bool {
        self.expect(token).is_some()
    }

    fn expect(&mut self, token: &str) -> Option<()> {
        (self.peek() == token).then(|| self.advance())
    }

    fn expression(&mut self) -> Option<()> {
        self.operations()?;
        while self.accept("?") {
            self.operations()?;
            self.expect(":")?;
            self.operations()?;
        }
        Some(())
    }

    fn operations(&mut self) -> Option<()> {
        self.operand()?;
        while BINARY_OPERATORS.contains(&self.peek()) {
            self.advance();
            self.operand()?;
        }
        Some(())
    }

    fn operand(&mut self) -> Option<()> {
        let has_not = self.accept("!");
        let has_minus = self.accept("-");
        // After `!`, a minus can only be the sign of a number.
        if has_not && has_minus && (!self.is_at_number() || self.peek().ends_with(['u', 'U'])) {
            return None;
        }

        // A qualified name may turn out to be the type of an initializer.
        let mut is_name = self.primary()?;
        loop {
            if self.accept(".") {
                let is_optional = self.accept("?");
                self.identifier()?;
                if is_optional || self.arguments()? {
                    is_name = false;
                }
            } else if self.accept("[") {
                self.accept("?");
                self.expression()?;
                self.expect("]")?;
                is_name = false;
            } else if is_name && self.accept("{") {
                self.items("}", |cursor| cursor.entry(Self::identifier))?;
                is_name = false;
            } else {
                return Some(());
            }
        }
    }

    /// Matches the start of an operand, and returns whether it is only a name.
    fn primary(&mut self) -> Option<bool> {
        if self.accept("(") {
            self.expression()?;
            self.expect(")")?;
        } else if self.accept("[") {
            self.items("]", Self::expression)?;
        } else if self.accept("{") {
            self.items("}", |cursor| cursor.entry(Self::expression))?;
        } else if self.is_at_number() || self.peek().ends_with('\'') || CONSTANTS.contains(&self.peek()) {
            self.advance();
        } else {
            self.accept(".");
            self.identifier()?;
            return Some(!self.arguments()?);
        }
        Some(false)
    }

    fn is_at_number(&self) -> bool {
        // The count of operators takes `1in` for one word.
        let touches_word = self.text[self.token.end..].starts_with(|c: char| c.is_ascii_alphabetic());
        self.peek().trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit()) && !touches_word
    }

    fn identifier(&mut self) -> Option<()> {
        let token = self.peek();
        let is_word = token.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && !token.ends_with('\'');
        (is_word && token != "in" && !CONSTANTS.contains(&token)).then(|| self.advance())
    }

    /// Matches the arguments of a call, and returns whether there is one.
    fn arguments(&mut self) -> Option<bool> {
        if !self.accept("(") {
            return Some(false);
        }
        if self.peek() != ")" {
            self.expression()?;
            while self.accept(",") {
                self.expression()?;
            }
        }
        self.expect(")")?;
        Some(true)
    }

    /// Matches the rest of a list, map or initializer. Each item may be optional, and a comma may follow the last.
    fn items(&mut self, closing: &str, item: fn(&mut Self) -> Option<()>) -> Option<()> {
        while self.peek() != closing {
            self.accept("?");
            item(self)?;
            if !self.accept(",") {
                break;
            }
        }
        self.expect(closing)
    }

    fn entry(&mut self, key: fn(&mut Self) -> Option<()>) -> Option<()> {
        key(self)?;
        self.expect(":")?;
        self.expression()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cel::syntax::run_parser;

    /// Inserts each token at each place of expressions that use every rule, and replaces each token by it.
    #[test]
    fn the_grammar_is_that_of_the_parser() {
        let tokens = " a 1 1u 0xfU .5 1.5e-3 1e 1. '0' b'0' null in . ? : , ( ) [ ] { } ! - <= &&";
        for source in [
            "! a . b ( 1 , - c ) ? . f ( ) : ( d . ? e [ ? 1 ] ) ? 1 : 2",
            "[ ? a , { ? 1 : 2 , } , ] in . a . B { ? c : 1 , d : { } } . e || ! - 1",
        ] {
            let source = Vec::from_iter(source.split(' '));
            for place in (0..source.len()).flat_map(|index| [index..index, index..index + 1]) {
                for token in tokens.split(' ') {
                    let text = [&source[..place.start], &[token], &source[place.end..]].concat().join(" ");
                    // Masking removes or rejects these.
                    if ["! !", "- -", "{ , }"].iter().any(|part| text.contains(part)) {
                        continue;
                    }
                    let is_valid = matches!(run_parser(&text), Some(Ok(_)));
                    assert_eq!(first_error(&text).is_none(), is_valid, "{text}");
                }
            }
        }
    }
}
