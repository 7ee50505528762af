//! Label selectors (of requests and of objects) and field selectors.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as metav1;
use serde_json::Value;

use crate::typed::TypedJson;
use crate::{FieldError, FieldErrors, FieldRef, names};

/// Maximum number of requirements in a request's selector. Every listed object and watch event is checked against all
/// of them.
const MAX_REQUIREMENTS: usize = 1_000;

/// The reason why a label selector string cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelSelectorError {
    /// The selector has a syntax error.
    #[error("unable to parse requirement: found {found}, expected: {expected}")]
    UnexpectedToken {
        /// The token that was found, in quotes.
        found: String,
        /// The tokens that are allowed at this position.
        expected: &'static str,
    },
    /// A label key is not a qualified name.
    #[error("unable to parse requirement: key: Invalid value: {key:?}: {message}")]
    InvalidKey {
        /// The rejected label key.
        key: String,
        /// The naming rule that the key violates.
        message: String,
    },
    /// A value is not a valid label value.
    #[error("unable to parse requirement: values[0][{key}]: Invalid value: {value:?}: {message}")]
    InvalidSettingValue {
        /// The label key of the requirement.
        key: String,
        /// The rejected label value.
        value: String,
        /// The rule that the value violates.
        message: String,
    },
    /// The selector has more requirements than the limit.
    #[error("unable to parse requirement: more than {max} requirements", max = MAX_REQUIREMENTS)]
    TooManyRequirements,
}

/// The reason why a field selector string cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldSelectorError {
    /// A term has no operator or an invalid escape.
    #[error("invalid selector: '{term}'; can't understand '{term}'")]
    MalformedTerm {
        /// The rejected term.
        term: String,
    },
    /// The selector has more terms than the limit.
    #[error("invalid selector: more than {max} terms", max = MAX_REQUIREMENTS)]
    TooManyTerms,
}

/// The operator of a label selector requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelOperator {
    /// The label is present and has the one value.
    Equals,
    /// The label is absent or does not have the one value.
    NotEquals,
    /// The label is an integer that is greater than the one value.
    GreaterThan,
    /// The label is an integer that is less than the one value.
    LessThan,
    /// The label is present and has one of the values.
    In,
    /// The label is absent or has none of the values.
    NotIn,
    /// The label is present, with any value.
    Exists,
    /// The label is absent.
    DoesNotExist,
}

/// One requirement of a label selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelRequirement {
    /// Key of the label that the requirement tests.
    pub key: String,
    /// Relation between the label's value and `values`.
    pub operator: LabelOperator,
    /// Label values to compare with; empty for `Exists` and `DoesNotExist`.
    pub values: BTreeSet<String>,
}

impl LabelRequirement {
    /// Returns whether a label value satisfies the requirement. `None` means that the label is absent.
    pub fn accepts(&self, value: Option<&str>) -> bool {
        let order = || Some(value?.parse::<i64>().ok()?.cmp(&self.values.first()?.parse::<i64>().ok()?));
        match self.operator {
            LabelOperator::In | LabelOperator::Equals => value.is_some_and(|v| self.values.contains(v)),
            LabelOperator::NotIn | LabelOperator::NotEquals => value.is_none_or(|v| !self.values.contains(v)),
            LabelOperator::GreaterThan => order() == Some(std::cmp::Ordering::Greater),
            LabelOperator::LessThan => order() == Some(std::cmp::Ordering::Less),
            LabelOperator::Exists => value.is_some(),
            LabelOperator::DoesNotExist => value.is_none(),
        }
    }
}

impl std::fmt::Display for LabelRequirement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let values = || self.values.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        match self.operator {
            LabelOperator::Equals => write!(f, "{}={}", self.key, values()),
            LabelOperator::NotEquals => write!(f, "{}!={}", self.key, values()),
            LabelOperator::GreaterThan => write!(f, "{}>{}", self.key, values()),
            LabelOperator::LessThan => write!(f, "{}<{}", self.key, values()),
            LabelOperator::In => write!(f, "{} in ({})", self.key, values()),
            LabelOperator::NotIn => write!(f, "{} notin ({})", self.key, values()),
            LabelOperator::Exists => f.write_str(&self.key),
            LabelOperator::DoesNotExist => write!(f, "!{}", self.key),
        }
    }
}

/// A label selector, which matches if all its requirements hold. The default matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    /// Requirements that an object's labels must all satisfy.
    pub requirements: Vec<LabelRequirement>,
    /// If set, the selector matches nothing regardless of its requirements, like a null `metav1.LabelSelector`.
    matches_nothing: bool,
}

impl LabelSelector {
    /// Returns the label selector that matches every object.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Returns the label selector that matches no object.
    pub fn nothing() -> Self {
        Self { requirements: Vec::new(), matches_nothing: true }
    }

    /// Creates a label selector that requires every given key and value, like a Service's `spec.selector`.
    pub fn from_map<'a>(pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        let requirements = pairs
            .into_iter()
            .map(|(key, value)| LabelRequirement {
                key: key.clone(),
                operator: LabelOperator::Equals,
                values: BTreeSet::from([value.clone()]),
            })
            .collect();
        Self { requirements, matches_nothing: false }
    }

    /// Parses a request's `labelSelector` parameter, such as `app=web,tier in (a,b),!old`.
    ///
    /// # Errors
    /// Fails for an unexpected token, an invalid key or value, or too many requirements.
    pub fn parse(text: &str) -> Result<Self, LabelSelectorError> {
        LabelSelectorParser::new(text).selector()
    }

    /// Converts a `metav1.LabelSelector` object. A null selector matches nothing, and an empty one matches everything.
    ///
    /// # Errors
    /// Returns the validation error of the first malformed requirement.
    pub fn from_object(at: &FieldRef<'_>) -> Result<Self, FieldError> {
        if !at.is_set() {
            return Ok(Self::nothing());
        }
        let mut errors = FieldErrors::default();
        validate(at, &mut errors);
        if let Some(error) = errors.into_vec().into_iter().next() {
            return Err(error);
        }
        let mut requirements = Vec::new();
        for (key, value) in at.field("matchLabels").entries() {
            let values = BTreeSet::from([value.text().to_owned()]);
            requirements.push(LabelRequirement { key: key.to_owned(), operator: LabelOperator::Equals, values });
        }
        for expression in at.field("matchExpressions").items() {
            let operator = match expression.field("operator").text() {
                "In" => LabelOperator::In,
                "NotIn" => LabelOperator::NotIn,
                "Exists" => LabelOperator::Exists,
                _ => LabelOperator::DoesNotExist,
            };
            let values = expression.field("values").items().map(|v| v.text().to_owned()).collect();
            requirements.push(LabelRequirement { key: expression.field("key").text().to_owned(), operator, values });
        }
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Self { requirements, matches_nothing: false })
    }

    /// Converts the `metav1.LabelSelector` of a stored object, which is already validated. A malformed selector matches
    /// nothing.
    pub fn from_stored(selector: &Value) -> Self {
        Self::from_object(&FieldRef::new("selector", selector)).unwrap_or_else(|_| Self::nothing())
    }

    /// Converts the typed `metav1.LabelSelector` of a stored object. An absent or malformed selector matches nothing.
    pub fn from_typed(selector: Option<&metav1::LabelSelector>) -> Self {
        selector.map_or_else(Self::nothing, |selector| Self::from_stored(&selector.to_json()))
    }

    /// Returns whether a label map satisfies the selector.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_with(|key| labels.get(key).map(String::as_str))
    }

    /// Returns whether an object satisfies the selector, using `label` to look up its label values by key.
    pub fn matches_with<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.matches_nothing
            && self.requirements.iter().all(|requirement| requirement.accepts(label(&requirement.key)))
    }

    /// Returns the label keys and values that every matching object must have.
    pub fn required_labels(&self) -> Vec<(&str, &str)> {
        let is_demand = |one: &LabelRequirement| matches!(one.operator, LabelOperator::In | LabelOperator::Equals);
        let demanded = self.requirements.iter().filter(|one| is_demand(one) && one.values.len() == 1);
        demanded.flat_map(|one| one.values.iter().map(|value| (one.key.as_str(), value.as_str()))).collect()
    }

    /// Returns whether the label selector matches every object.
    pub fn is_empty(&self) -> bool {
        !self.matches_nothing && self.requirements.is_empty()
    }
}

impl std::fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.matches_nothing {
            return f.write_str("<none>");
        }
        for (i, requirement) in self.requirements.iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            write!(f, "{requirement}")?;
        }
        Ok(())
    }
}

/// Validates a `metav1.LabelSelector` object.
pub fn validate(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let labels = at.field("matchLabels");
    names::check_labels(&labels, errors);
    for expression in at.field("matchExpressions").items() {
        let values = expression.field("values");
        let operator = expression.field("operator");
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                errors.push(values.required("must be specified when `operator` is 'In' or 'NotIn'"));
            }
            "In" | "NotIn" => {}
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                errors.push(values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'"));
            }
            "Exists" | "DoesNotExist" => {}
            _ => errors.push(operator.invalid("not a valid selector operator")),
        }
        let key = expression.field("key");
        for message in names::qualified_name(key.text()) {
            errors.push(key.invalid(message));
        }
        for value in values.items() {
            for message in names::label_value(value.text()) {
                errors.push(value.invalid(message));
            }
        }
    }
}

/// Tokenizer and parser for label selector strings. A word is any text without whitespace and `,()=!<>`.
struct LabelSelectorParser<'a> {
    rest: &'a str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum LabelSelectorToken<'a> {
    End,
    Comma,
    Open,
    Close,
    Not,
    Equal,
    NotEqual,
    Word(&'a str),
    Other(char),
}

impl LabelSelectorToken<'_> {
    fn unexpected(&self, expected: &'static str) -> LabelSelectorError {
        LabelSelectorError::UnexpectedToken { found: self.to_string(), expected }
    }
}

impl std::fmt::Display for LabelSelectorToken<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LabelSelectorToken::End => f.write_str("''"),
            LabelSelectorToken::Comma => f.write_str("','"),
            LabelSelectorToken::Open => f.write_str("'('"),
            LabelSelectorToken::Close => f.write_str("')'"),
            LabelSelectorToken::Not => f.write_str("'!'"),
            LabelSelectorToken::Equal => f.write_str("'='"),
            LabelSelectorToken::NotEqual => f.write_str("'!='"),
            LabelSelectorToken::Word(word) => write!(f, "'{word}'"),
            LabelSelectorToken::Other(c) => write!(f, "'{c}'"),
        }
    }
}

impl<'a> LabelSelectorParser<'a> {
    fn new(text: &'a str) -> Self {
        Self { rest: text }
    }

    fn next(&mut self) -> LabelSelectorToken<'a> {
        self.rest = self.rest.trim_start();
        let Some(first) = self.rest.chars().next() else { return LabelSelectorToken::End };
        let (token, length) = match first {
            ',' => (LabelSelectorToken::Comma, 1),
            '(' => (LabelSelectorToken::Open, 1),
            ')' => (LabelSelectorToken::Close, 1),
            '=' if self.rest.starts_with("==") => (LabelSelectorToken::Equal, 2),
            '=' => (LabelSelectorToken::Equal, 1),
            '!' if self.rest.starts_with("!=") => (LabelSelectorToken::NotEqual, 2),
            '!' => (LabelSelectorToken::Not, 1),
            '<' | '>' => (LabelSelectorToken::Other(first), 1),
            _ => {
                let end =
                    self.rest.find(|c: char| c.is_whitespace() || ",()=!<>".contains(c)).unwrap_or(self.rest.len());
                (LabelSelectorToken::Word(&self.rest[..end]), end)
            }
        };
        self.rest = &self.rest[length..];
        token
    }

    fn peek(&self) -> LabelSelectorToken<'a> {
        LabelSelectorParser { rest: self.rest }.next()
    }

    fn selector(mut self) -> Result<LabelSelector, LabelSelectorError> {
        let mut requirements = Vec::new();
        if self.peek() == LabelSelectorToken::End {
            return Ok(LabelSelector::everything());
        }
        loop {
            requirements.push(self.requirement()?);
            if requirements.len() > MAX_REQUIREMENTS {
                return Err(LabelSelectorError::TooManyRequirements);
            }
            match self.next() {
                LabelSelectorToken::End => break,
                LabelSelectorToken::Comma if self.peek() == LabelSelectorToken::End => {
                    return Err(LabelSelectorToken::End.unexpected("identifier after ','"));
                }
                LabelSelectorToken::Comma => {}
                other => return Err(other.unexpected("',' or 'end of string'")),
            }
        }
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(LabelSelector { requirements, matches_nothing: false })
    }

    fn requirement(&mut self) -> Result<LabelRequirement, LabelSelectorError> {
        let negated = self.peek() == LabelSelectorToken::Not;
        if negated {
            self.next();
        }
        let key = match self.next() {
            LabelSelectorToken::Word(word) => word.to_owned(),
            other => return Err(other.unexpected("identifier")),
        };
        if let Some(message) = names::qualified_name(&key).into_iter().next() {
            return Err(LabelSelectorError::InvalidKey { key, message });
        }
        let none = BTreeSet::new();
        if negated {
            return Ok(LabelRequirement { key, operator: LabelOperator::DoesNotExist, values: none });
        }
        let (operator, values) = match self.peek() {
            LabelSelectorToken::End | LabelSelectorToken::Comma => (LabelOperator::Exists, none),
            LabelSelectorToken::Equal => {
                self.next();
                (LabelOperator::Equals, BTreeSet::from([self.value()]))
            }
            LabelSelectorToken::NotEqual => {
                self.next();
                (LabelOperator::NotEquals, BTreeSet::from([self.value()]))
            }
            LabelSelectorToken::Other(sign) => {
                self.next();
                let value = self.value();
                if value.parse::<i64>().is_err() {
                    let message = "for 'Gt', 'Lt' operators, the value must be an integer".to_owned();
                    return Err(LabelSelectorError::InvalidSettingValue { key, value, message });
                }
                let operator = if sign == '>' { LabelOperator::GreaterThan } else { LabelOperator::LessThan };
                (operator, BTreeSet::from([value]))
            }
            LabelSelectorToken::Word("in") => {
                self.next();
                (LabelOperator::In, self.values()?)
            }
            LabelSelectorToken::Word("notin") => {
                self.next();
                (LabelOperator::NotIn, self.values()?)
            }
            other => {
                return Err(other.unexpected("in, notin, =, ==, !=, gt, lt"));
            }
        };
        for value in &values {
            if let Some(message) = names::label_value(value).into_iter().next() {
                return Err(LabelSelectorError::InvalidSettingValue { key, value: value.clone(), message });
            }
        }
        Ok(LabelRequirement { key, operator, values })
    }

    /// Parses the label value after `=`. A missing value is the empty string.
    fn value(&mut self) -> String {
        match self.peek() {
            LabelSelectorToken::Word(word) => {
                self.next();
                word.to_owned()
            }
            _ => String::new(),
        }
    }

    fn values(&mut self) -> Result<BTreeSet<String>, LabelSelectorError> {
        match self.next() {
            LabelSelectorToken::Open => {}
            other => return Err(other.unexpected("'('")),
        }
        let mut values = BTreeSet::new();
        loop {
            values.insert(self.value());
            match self.next() {
                LabelSelectorToken::Comma => {}
                LabelSelectorToken::Close => return Ok(values),
                other => return Err(other.unexpected("',', or ')'")),
            }
        }
    }
}

/// One equality or inequality requirement of a field selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldSelectorRequirement {
    /// Path of the selected field, such as `spec.nodeName`.
    pub field: String,
    /// True for `=` and `==`, false for `!=`.
    pub equal: bool,
    /// Value that the field is compared with, after unescaping.
    pub value: String,
}

/// A field selector, which matches if all its terms hold. The default matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    /// Requirements that an object's fields must all satisfy.
    pub terms: Vec<FieldSelectorRequirement>,
}

impl FieldSelector {
    /// Parses a request's `fieldSelector` parameter, such as `status.phase!=Running,spec.nodeName=n1`. Values may use
    /// the escapes `\,`, `\=` and `\\`.
    ///
    /// # Errors
    /// Fails for a malformed term or too many terms.
    pub fn parse(text: &str) -> Result<Self, FieldSelectorError> {
        let mut terms = Vec::new();
        for term in split_unescaped(text) {
            if term.is_empty() {
                continue;
            }
            let bad = || FieldSelectorError::MalformedTerm { term: term.to_string() };
            let at = find_unescaped(&term, &['=', '!']).ok_or_else(bad)?;
            let (field, rest) = term.split_at(at);
            let (equal, value) = if let Some(value) = rest.strip_prefix("!=") {
                (false, value)
            } else if let Some(value) = rest.strip_prefix("==").or_else(|| rest.strip_prefix('=')) {
                (true, value)
            } else {
                return Err(bad());
            };
            terms.push(FieldSelectorRequirement {
                field: field.to_owned(),
                equal,
                value: unescape(value).ok_or_else(bad)?,
            });
            if terms.len() > MAX_REQUIREMENTS {
                return Err(FieldSelectorError::TooManyTerms);
            }
        }
        Ok(Self { terms })
    }

    /// Returns whether an object's selectable fields satisfy the selector. A missing field counts as `""`.
    pub fn matches(&self, fields: &BTreeMap<String, String>) -> bool {
        self.matches_with(|field| fields.get(field).map(String::as_str))
    }

    /// Returns whether an object satisfies the selector, using `field` to look up its field values by path.
    pub fn matches_with<'a>(&self, field: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.terms.iter().all(|term| (field(&term.field).unwrap_or("") == term.value) == term.equal)
    }

    /// Returns whether the field selector has no terms and so matches every object.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns the selector with every field path translated by `name`.
    #[must_use]
    pub fn map_field_names(mut self, name: impl Fn(&str) -> String) -> Self {
        for term in &mut self.terms {
            term.field = name(&term.field);
        }
        self
    }

    /// Returns the value that the selector requires `field` to equal, if any. A watch uses it to subscribe to a single
    /// name or node.
    pub fn exact_match(&self, field: &str) -> Option<&str> {
        self.terms.iter().find(|term| term.equal && term.field == field).map(|term| term.value.as_str())
    }
}

impl std::fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (i, term) in self.terms.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            let value = term.value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
            write!(f, "{comma}{}{}{value}", term.field, if term.equal { "=" } else { "!=" })?;
        }
        Ok(())
    }
}

fn split_unescaped(text: &str) -> Vec<String> {
    let mut terms = vec![String::new()];
    let mut escaped = false;
    for c in text.chars() {
        if c == ',' && !escaped {
            terms.push(String::new());
            continue;
        }
        escaped = c == '\\' && !escaped;
        if let Some(last) = terms.last_mut() {
            last.push(c);
        }
    }
    terms
}

/// Returns the byte offset of the first of the given characters that is not escaped by a backslash.
fn find_unescaped(text: &str, wanted: &[char]) -> Option<usize> {
    let mut escaped = false;
    for (i, c) in text.char_indices() {
        if !escaped && wanted.contains(&c) {
            return Some(i);
        }
        escaped = c == '\\' && !escaped;
    }
    None
}

fn unescape(text: &str) -> Option<String> {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next()? {
                next @ ('\\' | ',' | '=') => out.push(next),
                _ => return None,
            },
            '=' => return None,
            _ => out.push(c),
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn labels_match() {
        let labels = map(&[("app", "web"), ("tier", "front"), ("empty", "")]);
        for (selector, expected) in [
            ("", true),
            ("app=web", true),
            ("app==web", true),
            ("app = web , tier", true),
            ("app=db", false),
            ("app!=db", true),
            ("gone!=x", true),
            ("app in (db, web)", true),
            ("app notin (db,web)", false),
            ("gone notin (a)", true),
            ("!gone", true),
            ("!app", false),
            ("empty=", true),
            ("app=", false),
            ("empty in (,x)", true),
            ("in in (in)", false),
        ] {
            let parsed = LabelSelector::parse(selector).unwrap_or_else(|e| panic!("{selector}: {e}"));
            assert_eq!(parsed.matches(&labels), expected, "{selector}");
            let printed = LabelSelector::parse(&parsed.to_string());
            assert_eq!(printed.as_ref(), Ok(&parsed), "printed form of {selector}");
        }
    }

    #[test]
    fn label_selector_errors() {
        for (selector, expected) in [
            ("app=web,", "found ''"),
            ("app in web", "expected: '('"),
            ("app in (a", "found ''"),
            ("=x", "expected: identifier"),
            ("app>x", "must be an integer"),
            ("a b", "found 'b'"),
            ("-a", "Invalid value: \"-a\""),
            ("a=b_", "Invalid value: \"b_\""),
        ] {
            let error = LabelSelector::parse(selector).expect_err(selector).to_string();
            assert!(error.contains(expected), "{selector}: {error}");
        }
    }

    #[test]
    fn label_selector_objects() {
        let labels = map(&[("app", "web")]);
        for (object, expected) in [
            (json!(null), false),
            (json!({}), true),
            (json!({"matchLabels": {"app": "web"}}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["db"]}]}), false),
            (json!({"matchExpressions": [{"key": "x", "operator": "DoesNotExist"}]}), true),
            (json!({"matchExpressions": [{"key": "x", "operator": "Nonsense"}]}), false),
        ] {
            assert_eq!(LabelSelector::from_stored(&object).matches(&labels), expected, "{object}");
        }
    }

    #[test]
    fn fields_match() {
        let fields = map(&[("status.phase", "Running"), ("reason", "a,b=c")]);
        for (selector, expected) in [
            ("", true),
            ("status.phase=Running", true),
            ("status.phase==Running,spec.nodeName=", true),
            ("status.phase!=Running", false),
            ("reason=a\\,b\\=c", true),
        ] {
            let parsed = FieldSelector::parse(selector).unwrap_or_else(|e| panic!("{selector}: {e}"));
            assert_eq!(parsed.matches(&fields), expected, "{selector}");
        }
        for selector in ["status.phase", "a=b=c", "a=\\x"] {
            FieldSelector::parse(selector).expect_err(selector);
        }
        assert_eq!(
            FieldSelector::parse("metadata.name=x").map(|s| s.exact_match("metadata.name").map(str::to_owned)),
            Ok(Some("x".into()))
        );
    }
}
