//! Arithmetic, comparison, indexing, membership and optionals.

use std::cmp::Ordering;

use ::cel::{ExecutionError, ResolveResult, Value};

use super::conversions;
use crate::cel::budget::{charge, failure};
use crate::cel::value::{
    self, BYTES_PER_TICK, ITEM_TICKS, ListValue, MapValue, OptionalValue, byte_length, downcast, equal, limit_depth,
    operand, optional,
};

pub(super) const SIGNATURES: &[&str] = &[
    "_==_|_!=_ A A -> bool",
    "_<_|_<=_|_>_|_>=_ A A -> bool",
    "_<_|_<=_|_>_|_>=_ int double -> bool",
    "_<_|_<=_|_>_|_>=_ double int -> bool",
    "_<_|_<=_|_>_|_>=_ int uint -> bool",
    "_<_|_<=_|_>_|_>=_ uint int -> bool",
    "_<_|_<=_|_>_|_>=_ uint double -> bool",
    "_<_|_<=_|_>_|_>=_ double uint -> bool",
    "_+_|_-_|_*_|_/_|_%_ int int -> int",
    "_+_|_-_|_*_|_/_|_%_ uint uint -> uint",
    "_+_|_-_|_*_|_/_ double double -> double",
    "_+_|_-_ duration duration -> duration",
    "_+_|_-_ timestamp duration -> timestamp",
    "_+_ duration timestamp -> timestamp",
    "_-_ timestamp timestamp -> duration",
    "_+_ string string -> string",
    "_+_ bytes bytes -> bytes",
    "_+_ list:A list:A -> list:A",
    "-_ int -> int",
    "-_ double -> double",
    "!_ bool -> bool",
    "_?_:_ bool A A -> A",
    "@in A list:A -> bool",
    "@in A map:A:B -> bool",
    "_[_] list:A int -> A",
    "_[_] map:A:B A -> B",
    "_[_]|_[?_] optional:list:A int -> optional:A",
    "_[_]|_[?_] optional:map:A:B A -> optional:B",
    "_[?_] list:A int -> optional:A",
    "_[?_] map:A:B A -> optional:B",
    "size|.size string -> int",
    "size|.size bytes -> int",
    "size|.size list:A -> int",
    "size|.size map:A:B -> int",
    "optional.of|optional.ofNonZeroValue A -> optional:A",
    "optional.none -> optional:unresolved",
    "optional.unwrap|.unwrapOpt list:optional:A -> list:A",
    ".hasValue optional:A -> bool",
    ".value optional:A -> A",
    ".or optional:A optional:A -> optional:A",
    ".orValue optional:A A -> A",
];

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    Ok(match (name, args) {
        ("_==_", [a, b]) => equal(a, b).into(),
        ("_!=_", [a, b]) => (!equal(a, b)).into(),
        ("_<_", [a, b]) => compare(a, b)?.is_lt().into(),
        ("_<=_", [a, b]) => compare(a, b)?.is_le().into(),
        ("_>_", [a, b]) => compare(a, b)?.is_gt().into(),
        ("_>=_", [a, b]) => compare(a, b)?.is_ge().into(),
        ("size", [sized]) => Value::Int(size(sized)? as i64),
        ("_[_]", [container, key]) => access(container, ElementAccess::Required, |container| index(container, key))?,
        ("_[?_]", [container, key]) => access(container, ElementAccess::Optional, |container| index(container, key))?,
        ("@in", [item, container]) => contains(container, item)?.into(),
        ("_+_", [a, b]) => add(a, b)?,
        ("_-_", [a, b]) => conversions::limit_time((a.clone() - b.clone())?)?,
        ("_*_", [a, b]) => (a.clone() * b.clone())?,
        ("_/_", [a, b]) => (a.clone() / b.clone())?,
        ("_%_", [a, b]) => (a.clone() % b.clone())?,
        ("-_", [Value::Float(number)]) => Value::Float(-number),
        ("-_", [number]) => (Value::Int(0) - number.clone())?,
        _ => return call_optional(name, args),
    })
}

fn call_optional(name: &str, args: &[Value]) -> ResolveResult {
    match (name, args) {
        ("optional.none", []) => Ok(optional(None)),
        ("optional.of", [present]) => limit_depth(optional(Some(present.clone()))),
        ("optional.ofNonZeroValue", [given]) => {
            let is_zero = given.is_zero() || (matches!(given, Value::Opaque(_)) && size(given) == Ok(0));
            limit_depth(optional((!is_zero).then(|| given.clone())))
        }
        ("optional.unwrap" | "unwrapOpt", [list]) => {
            let mut present = Vec::new();
            for item in &operand::<ListValue>(list)?.items {
                charge(ITEM_TICKS)?;
                present.extend(operand::<OptionalValue>(item)?.value.clone());
            }
            Ok(value::list(present))
        }
        ("hasValue", [given]) => Ok(operand::<OptionalValue>(given)?.value.is_some().into()),
        ("value", [given]) => {
            operand::<OptionalValue>(given)?.value.clone().ok_or_else(|| failure("optional.none() dereference"))
        }
        _ => Err(ExecutionError::NoSuchOverload),
    }
}

/// Orders two scalars of the same type, or two numbers.
pub(super) fn compare(a: &Value, b: &Value) -> Result<Ordering, ExecutionError> {
    charge(byte_length(a).min(byte_length(b)) / BYTES_PER_TICK)?;
    match (a, b) {
        (Value::Bytes(a), Value::Bytes(b)) => Ok(a.cmp(b)),
        (Value::Float(nan), _) | (_, Value::Float(nan)) if nan.is_nan() => Err(failure("NaN values cannot be ordered")),
        (Value::Null, _) => Err(ExecutionError::NoSuchOverload),
        _ => a.partial_cmp(b).ok_or(ExecutionError::NoSuchOverload),
    }
}

pub(super) fn add(a: &Value, b: &Value) -> ResolveResult {
    if let Some(list) = downcast::<ListValue>(a) {
        return list.concatenate(operand(b)?);
    }
    charge(byte_length(a) + byte_length(b))?;
    match (a, b) {
        (Value::Bytes(a), Value::Bytes(b)) => Ok(Value::Bytes([a.as_slice(), b.as_slice()].concat().into())),
        _ => conversions::limit_time((a.clone() + b.clone())?),
    }
}

fn size(sized: &Value) -> Result<usize, ExecutionError> {
    match (sized, downcast::<ListValue>(sized)) {
        (Value::String(text), _) => charge(text.len() / BYTES_PER_TICK).map(|()| text.chars().count()),
        (Value::Bytes(bytes), _) => Ok(bytes.len()),
        (_, Some(list)) => Ok(list.items.len()),
        _ => Ok(operand::<MapValue>(sized)?.entries.len()),
    }
}

fn contains(container: &Value, item: &Value) -> Result<bool, ExecutionError> {
    if let Some(list) = downcast::<ListValue>(container) {
        return Ok(list.items.iter().any(|candidate| equal(candidate, item)));
    }
    charge(byte_length(item) / 4)?;
    Ok(operand::<MapValue>(container)?.find(item).is_some())
}

/// The kind of result that a CEL field selection or index operation returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementAccess {
    /// The element, which must be present.
    Required,
    /// An optional of the element.
    Optional,
    /// Whether the element is present.
    Presence,
}

/// An element of a container, or the message that says that it is absent.
type ElementLookup = Result<Value, String>;

/// Looks up an element of `container` with `find`. The element of an optional container is itself optional.
pub(super) fn access(
    container: &Value,
    access: ElementAccess,
    find: impl FnOnce(&Value) -> Result<ElementLookup, ExecutionError>,
) -> ResolveResult {
    let wrapper = downcast::<OptionalValue>(container);
    let found = match wrapper.map_or(Some(container), |wrapper| wrapper.value.as_ref()) {
        Some(container) => find(container)?,
        None => Err(String::new()),
    };
    match access {
        ElementAccess::Presence => Ok(found.is_ok().into()),
        ElementAccess::Required if wrapper.is_none() => found.map_err(failure),
        ElementAccess::Required | ElementAccess::Optional => Ok(optional(found.ok())),
    }
}

fn index(container: &Value, key: &Value) -> Result<ElementLookup, ExecutionError> {
    charge(byte_length(key) / 4)?;
    if let Some(list) = downcast::<ListValue>(container) {
        let position = match key {
            Value::Int(position) => i128::from(*position),
            Value::UInt(position) => i128::from(*position),
            Value::Float(position) if position.fract() == 0.0 => *position as i128,
            _ => return Err(failure(format!("unsupported index type '{}' in list", value::type_name(key)))),
        };
        let item = usize::try_from(position).ok().and_then(|position| list.items.get(position));
        return Ok(item.cloned().ok_or_else(|| format!("index out of bounds: {position}")));
    }
    let entry = downcast::<MapValue>(container).and_then(|map| map.find(key));
    Ok(entry.cloned().ok_or_else(|| format!("no such key: {}", conversions::to_text(key).unwrap_or_default())))
}
