//! The method `format` of strings. Numbers are formatted by `kube-cel`, and `%s` here, in a fixed order and charged.

use ::cel::{ExecutionError, ResolveResult, Value};

use super::conversions::{self, TypeValue};
use super::delegate_method;
use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{self, ListValue, MapValue, byte_length, downcast, operand};

/// Maximum number of digits after the decimal point that a clause may ask for.
const MAX_PRECISION: usize = 100;

pub(super) const SIGNATURES: &[&str] = &[".format string list:dyn -> string"];

pub(super) fn call(_: &str, args: &[Value]) -> ResolveResult {
    let [Value::String(template), list] = args else { return Err(ExecutionError::NoSuchOverload) };
    charge(template.len())?;
    let mut values = operand::<ListValue>(list)?.items.iter();
    let mut out = String::new();
    let mut rest = template.as_str();
    let mut index = 0;
    while let Some((text, after)) = rest.split_once('%') {
        out.push_str(text);
        let verb_at = after.find(|c: char| c != '.' && !c.is_ascii_digit());
        let verb_at = verb_at.ok_or_else(|| failure("unexpected end of string"))?;
        let (clause, after) = after.split_at(after.ceil_char_boundary(verb_at + 1));
        rest = after;
        if clause == "%" {
            out.push('%');
            continue;
        }
        let next = values.next().ok_or_else(|| failure(format!("index {index} out of range")))?;
        index += 1;
        if clause == "s" {
            write_value(next, false, &mut out)?;
            continue;
        }
        let precision = clause[..verb_at].trim_start_matches('.');
        if !precision.is_empty() && !precision.parse().is_ok_and(|digits: usize| digits <= MAX_PRECISION) {
            return Err(failure(format!("precision exceeds maximum allowed precision {MAX_PRECISION}")));
        }
        let formatted = delegate_method("format", &[format!("%{clause}").into(), value::list(vec![next.clone()])])?;
        write_value(&formatted, false, &mut out)?;
    }
    Ok((out + rest).into())
}

/// Appends the text of a value. A value that `is_nested` in a list or map is written as a literal.
fn write_value(value: &Value, is_nested: bool, out: &mut String) -> Result<(), ExecutionError> {
    charge(2 * UNIT + 2 * byte_length(value))?;
    if let Some(list) = downcast::<ListValue>(value) {
        out.push('[');
        for (index, item) in list.items.iter().enumerate() {
            out.push_str(if index > 0 { ", " } else { "" });
            write_value(item, true, out)?;
        }
        out.push(']');
    } else if let Some(map) = downcast::<MapValue>(value) {
        out.push('{');
        for (index, (key, entry)) in map.entries.iter().enumerate() {
            out.push_str(if index > 0 { ", " } else { "" });
            write_value(&key.into(), true, out)?;
            out.push(':');
            write_value(entry, true, out)?;
        }
        out.push('}');
    } else {
        let text = scalar_text(value, is_nested)?;
        charge(text.len().saturating_sub(2 * byte_length(value)))?;
        out.push_str(&text);
    }
    Ok(())
}

fn scalar_text(value: &Value, is_nested: bool) -> Result<String, ExecutionError> {
    let text = match (value, downcast::<TypeValue>(value)) {
        (Value::Null, _) => "null".to_owned(),
        (Value::Bytes(bytes), _) => String::from_utf8_lossy(bytes).into_owned(),
        (_, Some(name)) => name.0.clone(),
        _ => conversions::to_text(value).ok_or_else(|| {
            failure(format!(
                "error during formatting: string clause can only be used on strings, bools, bytes, ints, doubles, \
                 maps, lists, types, durations, and timestamps, was given {}",
                value::type_name(value)
            ))
        })?,
    };
    Ok(match value {
        Value::String(_) if is_nested => format!("{text:?}"),
        Value::Bytes(_) if is_nested => format!("b{text:?}"),
        Value::Float(number) if is_nested => format!("{number:.6}"),
        Value::Duration(_) if is_nested => format!("duration({text:?})"),
        Value::Timestamp(_) if is_nested => format!("timestamp({text:?})"),
        _ => text,
    })
}
