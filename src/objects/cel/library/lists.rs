//! The functions of lists, and of lists that are used as sets.

use std::cmp::Ordering;

use ::cel::{ExecutionError, ResolveResult, Value};

use super::{delegate, delegate_method, operators, traversal_ticks};
use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{self, BYTES_PER_TICK, ITEM_TICKS, ListValue, byte_length, downcast, operand};

pub(super) const SIGNATURES: &[&str] = &[
    ".isSorted list:A -> bool",
    ".sum|.min|.max list:A -> A",
    ".indexOf|.lastIndexOf list:A A -> int",
    ".first|.last list:A -> optional:A",
    ".distinct|.reverse|.sort list:A -> list:A",
    ".slice list:A int int -> list:A",
    ".flatten list:A -> list:unresolved",
    ".flatten list:A int -> list:dyn",
    "lists.range int -> list:int",
    "sets.contains|sets.equivalent|sets.intersects list:A list:A -> bool",
];

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    if let ("lists.range", [Value::Int(length)]) = (name, args) {
        charge(usize::try_from(*length).unwrap_or(0).saturating_mul(UNIT))?;
        return delegate(name, args);
    }
    let [list, rest @ ..] = args else { return Err(ExecutionError::NoSuchOverload) };
    let items = &operand::<ListValue>(list)?.items;
    match (name, rest) {
        ("first", []) => Ok(value::optional(items.first().cloned())),
        ("last", []) => Ok(value::optional(items.last().cloned())),
        ("sum", []) => {
            charge(traversal_ticks(list))?;
            match items.split_first() {
                None => Ok(Value::Int(0)),
                Some((first @ (Value::Int(_) | Value::UInt(_) | Value::Float(_) | Value::Duration(_)), others)) => {
                    others.iter().try_fold(first.clone(), |sum, item| operators::add(&sum, item))
                }
                Some(_) => Err(ExecutionError::NoSuchOverload),
            }
        }
        ("min" | "max", []) if items.is_empty() => Err(failure(format!("{name} called on empty list"))),
        ("sort", []) => {
            charge(items.len() * ITEM_TICKS)?;
            sort_by_key(items.iter().map(|item| (item.clone(), item.clone())).collect())
        }
        ("flatten", []) => flatten(items, 1),
        ("flatten", [Value::Int(levels)]) => {
            flatten(items, usize::try_from(*levels).map_err(|_| failure("level must be non-negative"))?)
        }
        ("distinct", []) => {
            charge_pairs(items, items)?;
            delegate_method(name, args)
        }
        ("sets.contains" | "sets.equivalent" | "sets.intersects", [other]) => {
            charge_pairs(items, &operand::<ListValue>(other)?.items)?;
            delegate(name, args)
        }
        ("indexOf" | "lastIndexOf", [wanted]) => {
            let mut candidates = items.iter();
            let is_wanted = |item: &Value| value::equal(item, wanted);
            let found =
                if name == "indexOf" { candidates.position(is_wanted) } else { candidates.rposition(is_wanted) };
            Ok(Value::Int(found.map_or(-1, |index| index as i64)))
        }
        ("isSorted" | "min" | "max" | "reverse", []) | ("slice", [_, _]) => delegate_method(name, args),
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

/// Charges for comparing each item of one list with each item of another.
fn charge_pairs(one: &[Value], other: &[Value]) -> Result<(), ExecutionError> {
    charge(one.len())?;
    let ticks: usize = one.iter().map(|item| 2 + byte_length(item) / BYTES_PER_TICK).sum();
    charge(ticks.saturating_mul(other.len()))
}

/// Returns the list of the second values of `pairs`, in the order of the first values.
pub(super) fn sort_by_key(mut pairs: Vec<(Value, Value)>) -> ResolveResult {
    let rounds = pairs.len().max(1).ilog2() as usize + 1;
    for (key, _) in &pairs {
        charge(rounds * (2 + byte_length(key) / BYTES_PER_TICK))?;
        // Keys of one type that can each be compared have a total order, which sorting requires.
        operators::compare(key, key)?;
        if std::mem::discriminant(key) != std::mem::discriminant(&pairs[0].0) {
            return Err(failure("list elements must have the same type"));
        }
    }
    pairs.sort_by(|(a, _), (b, _)| match (a, b) {
        (Value::Bytes(a), Value::Bytes(b)) => a.cmp(b),
        _ => a.partial_cmp(b).unwrap_or(Ordering::Equal),
    });
    Ok(value::list(pairs.into_iter().map(|(_, item)| item).collect()))
}

fn flatten(items: &[Value], levels: usize) -> ResolveResult {
    fn append(items: &[Value], levels: usize, flat: &mut Vec<Value>) -> Result<(), ExecutionError> {
        for item in items {
            charge(ITEM_TICKS)?;
            match downcast::<ListValue>(item) {
                Some(inner) if levels > 0 => append(&inner.items, levels - 1, flat)?,
                _ => flat.push(item.clone()),
            }
        }
        Ok(())
    }
    let mut flat = Vec::new();
    append(items, levels, &mut flat)?;
    Ok(value::list(flat))
}
