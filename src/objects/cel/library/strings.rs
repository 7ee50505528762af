//! The functions of strings, including regular expressions.

use ::cel::{ExecutionError, ResolveResult, Value};

use super::{delegate, delegate_method};
use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::pattern;
use crate::cel::value::{self, BYTES_PER_TICK, ITEM_TICKS, ListValue, byte_length, operand};

pub(super) const SIGNATURES: &[&str] = &[
    ".contains|.startsWith|.endsWith|.matches|matches string string -> bool",
    ".lowerAscii|.upperAscii|.trim|strings.quote|jsonpatch.escapeKey string -> string",
    ".charAt|.substring string int -> string",
    ".substring string int int -> string",
    ".indexOf|.lastIndexOf string string -> int",
    ".indexOf|.lastIndexOf string string int -> int",
    ".replace string string string -> string",
    ".replace string string string int -> string",
    ".split|.findAll string string -> list:string",
    ".split|.findAll string string int -> list:string",
    ".find string string -> string",
    ".join list:string -> string",
    ".join list:string string -> string",
];

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    use Value::String as Text;
    match (name, args) {
        ("contains", [Text(text), Text(part)]) => {
            charge(text.len().div_ceil(UNIT).saturating_mul(part.len().div_ceil(UNIT) * UNIT))?;
            Ok(text.contains(part.as_str()).into())
        }
        ("startsWith" | "endsWith", [Text(text), Text(part)]) => {
            charge(part.len() / BYTES_PER_TICK)?;
            Ok(if name == "endsWith" { text.ends_with(part.as_str()) } else { text.starts_with(part.as_str()) }.into())
        }
        ("matches" | "find" | "findAll", [Text(text), Text(regex), limit @ ..]) => {
            search(name, text, regex, count_limit(limit)?)
        }
        ("split", [Text(text), Text(separator), limit @ ..]) => split(text, separator, count_limit(limit)?),
        ("replace", [Text(text), Text(from), Text(to), limit @ ..]) => {
            charge(text.len() + from.len())?;
            let count = text.matches(from.as_str()).take(count_limit(limit)?).count();
            charge(count.saturating_mul(to.len()))?;
            Ok(text.replacen(from.as_str(), to, count).into())
        }
        ("charAt" | "substring", [Text(text), positions @ ..]) => {
            check_positions(text, positions)?;
            delegate_method(name, args)
        }
        ("indexOf" | "lastIndexOf", [Text(text), Text(part), position @ ..]) => {
            check_positions(text, position)?;
            // The library compares the part at every position.
            charge(text.len().saturating_mul(part.len()) / (4 * BYTES_PER_TICK))?;
            delegate_method(name, args)
        }
        ("lowerAscii" | "upperAscii" | "trim", [Text(_)]) => delegate_method(name, args),
        ("strings.quote" | "jsonpatch.escapeKey", [Text(_)]) => delegate(name, args),
        ("join", [list, separator @ ..]) => {
            let items = &operand::<ListValue>(list)?.items;
            charge(items.len().saturating_mul(1 + separator.first().map_or(0, byte_length)))?;
            if !items.iter().chain(separator).all(|item| matches!(item, Text(_))) {
                return Err(ExecutionError::NoSuchOverload);
            }
            delegate_method(name, args)
        }
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

/// Returns the optional last argument that limits a number of results. A negative number means no limit.
fn count_limit(limit: &[Value]) -> Result<usize, ExecutionError> {
    match limit {
        [] => Ok(usize::MAX),
        [Value::Int(limit)] => Ok(usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

/// Checks that each of `positions` is the index of a code point of `text`, or its length.
fn check_positions(text: &str, positions: &[Value]) -> Result<(), ExecutionError> {
    charge(text.len() / BYTES_PER_TICK)?;
    let length = text.chars().count() as i64;
    positions.iter().try_for_each(|position| match position {
        Value::Int(position) if (0..=length).contains(position) => Ok(()),
        Value::Int(position) => Err(failure(format!("index out of range: {position}"))),
        _ => Err(ExecutionError::NoSuchOverload),
    })
}

/// Creates a list of strings, and charges `item_ticks` for each.
fn collect<'a>(parts: impl Iterator<Item = &'a str>, item_ticks: usize) -> ResolveResult {
    let items: Result<_, _> = parts.map(|part| charge(item_ticks).map(|()| Value::from(part))).collect();
    items.map(value::list)
}

fn split(text: &str, separator: &str, limit: usize) -> ResolveResult {
    charge(text.len() + separator.len())?;
    if !separator.is_empty() {
        return collect(text.splitn(limit, separator), UNIT);
    }
    // An empty separator splits into code points. The last part is the rest of the text.
    let parts = text.char_indices().take(limit).enumerate().map(|(index, (start, first))| {
        if index + 1 == limit { &text[start..] } else { &text[start..start + first.len_utf8()] }
    });
    collect(parts, UNIT)
}

fn search(function: &str, text: &str, regex: &str, limit: usize) -> ResolveResult {
    let compiled = pattern::compile_charged(regex)?;
    charge((text.len() + 1).saturating_mul(compiled.ticks_per_byte))?;
    match function {
        "matches" => Ok(compiled.regex.is_match(text).into()),
        "find" => Ok(compiled.regex.find(text).map_or("", |found| found.as_str()).into()),
        _ => {
            // The search for each match may read the whole rest of the text.
            let match_ticks = UNIT + ITEM_TICKS + text.len() / BYTES_PER_TICK;
            collect(compiled.regex.find_iter(text).take(limit).map(|found| found.as_str()), match_ticks)
        }
    }
}
