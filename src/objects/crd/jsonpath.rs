//! The JSONPath dialect of Kubernetes, as far as printer columns need it: a column shows the first match of its path.
//! Upstream: `client-go/util/jsonpath`.

use std::cmp::Ordering;

use serde_json::Value;

use super::json_equal;

/// Maximum length of a path, in bytes. It bounds the recursion of parsing and searching.
const MAX_PATH_BYTES: usize = 512;

/// A parsed JSONPath expression, such as `.status.conditions[?(@.type=="Ready")].status`.
#[derive(Debug)]
pub(super) struct JsonPath(Vec<JsonPathStep>);

#[derive(Debug)]
enum JsonPathStep {
    /// `.name` or `['name']`.
    Field(String),
    /// `.*` or `[*]`.
    Wildcard,
    /// `..`, which selects a value and everything below it.
    Descendants,
    /// `[1]`, `[-1]` or `[start:end:step]`. Negative positions count from the end.
    Slice { start: i64, end: Option<i64>, step: usize },
    /// `[0,2]` or `['a','b']`.
    Union(Vec<JsonPathStep>),
    /// `[?(@.name)]`, or with a comparison, `[?(@.name=="a")]`.
    Filter(JsonPathOperand, Option<(&'static str, JsonPathOperand)>),
}

/// One side of the comparison in a filter.
#[derive(Debug)]
enum JsonPathOperand {
    Path(JsonPath),
    Literal(Value),
}

impl JsonPath {
    /// Parses an expression. Returns `None` if it is malformed or too long.
    pub fn parse(text: &str) -> Option<Self> {
        let mut steps = Vec::new();
        let mut rest = Some(text).filter(|text| text.len() <= MAX_PATH_BYTES)?;
        loop {
            rest = rest.trim_start_matches([' ', '@', '$']);
            if rest.is_empty() {
                return Some(Self(steps));
            }
            if let Some(tail) = rest.strip_prefix("[?(") {
                let end = find_unquoted(tail, |rest| rest.starts_with(")]"))?;
                steps.push(parse_filter(tail.get(..end)?)?);
                rest = tail.get(end + 2..)?;
            } else if let Some(tail) = rest.strip_prefix('[') {
                let (inner, tail) = tail.split_once(']')?;
                let members = inner.split(',').map(|member| parse_subscript(member.trim()));
                steps.push(JsonPathStep::Union(members.collect::<Option<_>>()?));
                rest = tail;
            } else {
                let mut tail = rest.strip_prefix('.')?;
                if let Some(below) = tail.strip_prefix('.') {
                    steps.push(JsonPathStep::Descendants);
                    tail = below;
                }
                let mut is_escaped = false;
                let is_end = |c: char| !std::mem::replace(&mut is_escaped, c == '\\') && " .,[]$@{}".contains(c);
                let (name, tail) = tail.split_at(tail.find(is_end).unwrap_or(tail.len()));
                match name {
                    "" => {}
                    "*" => steps.push(JsonPathStep::Wildcard),
                    _ => steps.push(JsonPathStep::Field(name.replace('\\', ""))),
                }
                rest = tail;
            }
        }
    }

    /// Returns the first match in `value`. Each visited value takes one from `budget`; none matches once it is zero.
    pub fn first<'v>(&self, value: &'v Value, budget: &mut usize) -> Option<&'v Value> {
        first_match(&self.0, value, budget)
    }
}

/// Returns the first position outside quotes at which the rest of the text matches.
fn find_unquoted(text: &str, matches: impl Fn(&str) -> bool) -> Option<usize> {
    let mut quote = None;
    text.char_indices().find_map(|(index, c)| {
        match quote {
            Some(open) if open == c => quote = None,
            None if matches!(c, '"' | '\'') => quote = Some(c),
            None if text.get(index..).is_some_and(&matches) => return Some(index),
            _ => {}
        }
        None
    })
}

fn unquote(text: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

fn parse_subscript(text: &str) -> Option<JsonPathStep> {
    if let Some(name) = unquote(text) {
        return Some(JsonPathStep::Field(name.replace('\\', "")));
    }
    let position = |text: &str| if text.is_empty() { Some(None) } else { text.parse::<i64>().ok().map(Some) };
    let slice = |start: &str, end: &str, step: &str| {
        let step = usize::try_from(position(step)?.unwrap_or(1)).ok().filter(|step| *step > 0)?;
        Some(JsonPathStep::Slice { start: position(start)?.unwrap_or(0), end: position(end)?, step })
    };
    match text.split(':').collect::<Vec<_>>()[..] {
        ["*"] => Some(JsonPathStep::Wildcard),
        [index] => {
            let start = position(index)?.unwrap_or(0);
            Some(JsonPathStep::Slice { start, end: start.checked_add(1).filter(|end| *end != 0), step: 1 })
        }
        [start, end] => slice(start, end, ""),
        [start, end, step] => slice(start, end, step),
        _ => None,
    }
}

fn parse_filter(text: &str) -> Option<JsonPathStep> {
    let operand = |text: &str| match unquote(text.trim()) {
        Some(literal) => Some(JsonPathOperand::Literal(literal.into())),
        None if text.trim_start().starts_with(['@', '$', '.']) => JsonPath::parse(text).map(JsonPathOperand::Path),
        None => serde_json::from_str(text).ok().map(JsonPathOperand::Literal),
    };
    let Some(position) = find_unquoted(text, |rest| rest.starts_with(['!', '<', '>', '='])) else {
        return Some(JsonPathStep::Filter(operand(text)?, None));
    };
    let (left, rest) = text.split_at(position);
    let operator = ["==", "!=", "<=", ">=", "<", ">"].into_iter().find(|operator| rest.starts_with(operator))?;
    Some(JsonPathStep::Filter(operand(left)?, Some((operator, operand(rest.get(operator.len()..)?)?))))
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().chain(value.as_object().into_iter().flat_map(serde_json::Map::values))
}

fn first_match<'v>(steps: &[JsonPathStep], value: &'v Value, budget: &mut usize) -> Option<&'v Value> {
    match steps.split_first() {
        Some((step, rest)) => step.first_match(rest, value, budget),
        None => Some(value),
    }
}

impl JsonPathStep {
    /// Returns the first match of this step followed by the steps in `rest`.
    fn first_match<'v>(&self, rest: &[JsonPathStep], value: &'v Value, budget: &mut usize) -> Option<&'v Value> {
        let width = value.as_array().map(Vec::len).or(value.as_object().map(serde_json::Map::len)).unwrap_or(0);
        let cost = if matches!(self, Self::Field(_) | Self::Union(_)) { 1 } else { 1 + width };
        *budget = budget.saturating_sub(cost);
        match self {
            _ if *budget == 0 => None,
            Self::Field(name) => first_match(rest, value.get(name)?, budget),
            Self::Wildcard => children(value).find_map(|child| first_match(rest, child, budget)),
            Self::Descendants => first_match(rest, value, budget)
                .or_else(|| children(value).find_map(|child| self.first_match(rest, child, budget))),
            Self::Union(members) => members.iter().find_map(|member| member.first_match(rest, value, budget)),
            Self::Slice { start, end, step } => {
                let items = value.as_array()?;
                let position = |at: i64| usize::try_from(if at < 0 { at + items.len() as i64 } else { at }).ok();
                let items = items.get(position(*start)?..end.map_or(Some(items.len()), position)?)?;
                items.iter().step_by(*step).find_map(|item| first_match(rest, item, budget))
            }
            Self::Filter(left, comparison) => value.as_array()?.iter().find_map(|item| {
                let left = left.evaluate(item, budget)?;
                let is_selected = match comparison {
                    Some((operator, right)) => compare(left, operator, right.evaluate(item, budget)?),
                    None => true,
                };
                if is_selected { first_match(rest, item, budget) } else { None }
            }),
        }
    }
}

impl JsonPathOperand {
    fn evaluate<'a>(&'a self, item: &'a Value, budget: &mut usize) -> Option<&'a Value> {
        match self {
            Self::Path(path) => path.first(item, budget),
            Self::Literal(value) => Some(value),
        }
    }
}

/// Compares two scalars. Lists and objects compare as false.
fn compare(left: &Value, operator: &str, right: &Value) -> bool {
    let order = match (left, right) {
        (Value::Array(_) | Value::Object(_), _) => return false,
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        _ => left.as_f64().zip(right.as_f64()).and_then(|(left, right)| left.partial_cmp(&right)),
    };
    match operator {
        "==" => json_equal(left, right),
        "!=" => !json_equal(left, right),
        "<" => order.is_some_and(Ordering::is_lt),
        "<=" => order.is_some_and(Ordering::is_le),
        ">" => order.is_some_and(Ordering::is_gt),
        _ => order.is_some_and(Ordering::is_ge),
    }
}
