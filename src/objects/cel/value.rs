//! The values of expressions at run time.
//!
//! The evaluator copies its own lists and maps whenever it passes them on. Lists, maps and optionals are therefore
//! opaque values, which it passes by reference and which only the functions of `library` look into. Maps are sorted by
//! key. Every walk over a value is charged, because a value may contain the same list many times.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use ::cel::objects::{AsKeyRef, Key, KeyRef, Opaque};
use ::cel::{ExecutionError, ResolveResult, Value};
use base64::Engine;
use serde_json::Value as Json;

use super::budget::{CostBudget, EvaluationError, UNIT, charge, failure};
use super::types::{self, JSON_PATCH};

/// Maximum nesting of a value that an expression builds. Bounds the stack that comparing or dropping it needs.
const MAX_VALUE_DEPTH: usize = 160;
/// The cost of storing one item in a list, in ticks.
pub(super) const ITEM_TICKS: usize = 5;
/// The number of bytes that can be compared or searched for one tick.
pub(super) const BYTES_PER_TICK: usize = 16;

/// How a list is compared and concatenated, after its `x-kubernetes-list-type`.
#[derive(Clone, Debug)]
pub(super) enum ListSemantics {
    /// The order of the items matters.
    Atomic,
    /// The items are unique and unordered.
    Set,
    /// The items are unordered objects, identified by these fields.
    Map(Arc<[String]>),
}

/// A CEL list.
pub(super) struct ListValue {
    pub items: Vec<Value>,
    pub semantics: ListSemantics,
    depth: usize,
}

/// The origin of a [`MapValue`].
#[derive(Clone, PartialEq, Eq)]
pub(super) enum MapOrigin {
    /// A map, or an object without a schema.
    Map,
    /// An object with a schema, whose field names are escaped in expressions.
    Schema,
    /// An initializer with this type name, such as `Object.spec{…}`.
    Initializer(String),
}

/// A CEL map or object.
pub(super) struct MapValue {
    pub entries: BTreeMap<Key, Value>,
    pub origin: MapOrigin,
    depth: usize,
}

/// A CEL optional.
pub(super) struct OptionalValue {
    pub value: Option<Value>,
    depth: usize,
}

/// Implements the traits of an opaque container. `Debug` omits the content, whose size is not bounded.
macro_rules! opaque_container {
    ($container:ty, $name:literal) => {
        impl Opaque for $container {
            fn runtime_type_name(&self) -> &str {
                $name
            }
        }

        impl fmt::Debug for $container {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str($name)
            }
        }

        impl Eq for $container {}
    };
}

opaque_container!(ListValue, "list");
opaque_container!(MapValue, "map");
opaque_container!(OptionalValue, "optional_type");

/// Returns whether two values are equal. Returns false once the cost limit is exceeded, which fails the evaluation.
pub(super) fn equal(a: &Value, b: &Value) -> bool {
    charge(1 + byte_length(a).min(byte_length(b)) / BYTES_PER_TICK).is_ok() && a == b
}

impl PartialEq for ListValue {
    fn eq(&self, other: &Self) -> bool {
        if self.items.len() != other.items.len() {
            return false;
        }
        let in_order = self.items.iter().zip(&other.items).all(|(a, b)| equal(a, b));
        if in_order || matches!(self.semantics, ListSemantics::Atomic) {
            return in_order;
        }
        // An error means that the cost limit is exceeded, which the meter reports.
        let Ok(index) = self.index() else { return false };
        other.items.iter().all(|item| {
            let candidates = self.identity(item).ok().and_then(|identity| index.get(&identity));
            candidates.is_some_and(|candidates| candidates.iter().any(|at| equal(&self.items[*at], item)))
        })
    }
}

impl PartialEq for MapValue {
    fn eq(&self, other: &Self) -> bool {
        let mut pairs = self.entries.iter().zip(&other.entries);
        self.entries.len() == other.entries.len()
            && pairs.all(|((a, x), (b, y))| equal(&a.into(), &b.into()) && equal(x, y))
    }
}

impl PartialEq for OptionalValue {
    fn eq(&self, other: &Self) -> bool {
        match (&self.value, &other.value) {
            (Some(a), Some(b)) => equal(a, b),
            (a, b) => a.is_none() && b.is_none(),
        }
    }
}

impl ListValue {
    /// Returns a text that equal items of a set, or items of a map list with the same keys, have in common.
    fn identity(&self, item: &Value) -> Result<String, ExecutionError> {
        let describe = |value: &Value| -> Result<String, ExecutionError> {
            charge(2 * UNIT + byte_length(value))?;
            Ok(if matches!(value, Value::Opaque(_)) { String::new() } else { format!("{value:?}") })
        };
        match (&self.semantics, downcast::<MapValue>(item)) {
            (ListSemantics::Map(keys), Some(object)) => {
                keys.iter().map(|key| describe(object.get(key).unwrap_or(&Value::Null))).collect()
            }
            _ => describe(item),
        }
    }

    /// Returns the positions of the items by their identity.
    fn index(&self) -> Result<BTreeMap<String, Vec<usize>>, ExecutionError> {
        let mut index = BTreeMap::<String, Vec<usize>>::new();
        for (at, item) in self.items.iter().enumerate() {
            index.entry(self.identity(item)?).or_default().push(at);
        }
        Ok(index)
    }

    /// Returns `self + other`: the concatenation of atomic lists, the union of sets, or the merge of map lists.
    pub(super) fn concatenate(&self, other: &ListValue) -> ResolveResult {
        charge((self.items.len() + other.items.len()) * ITEM_TICKS)?;
        if matches!(self.semantics, ListSemantics::Atomic) {
            return limit_depth(list([self.items.as_slice(), other.items.as_slice()].concat()));
        }
        let mut items = self.items.clone();
        let mut index = self.index()?;
        let is_map = matches!(self.semantics, ListSemantics::Map(_));
        for item in &other.items {
            let candidates = index.entry(self.identity(item)?).or_default();
            match candidates.iter().copied().find(|at| is_map || equal(&items[*at], item)) {
                Some(at) => items[at] = item.clone(),
                None => {
                    candidates.push(items.len());
                    items.push(item.clone());
                }
            }
        }
        Ok(list_with(items, self.semantics.clone()))
    }
}

impl MapValue {
    /// Returns the entry with a string key.
    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.entries.get(&KeyRef::String(key) as &dyn AsKeyRef)
    }

    /// Returns the field that an expression writes as `name`.
    pub(super) fn field(&self, name: &str) -> Option<&Value> {
        let unescaped = if self.origin == MapOrigin::Schema { types::unescape_field(name) } else { None };
        unescaped.and_then(|name| self.get(&name)).or_else(|| self.get(name))
    }

    /// Returns the entry whose key equals `key`. Numbers of different types are equal if their values are.
    pub(super) fn find(&self, key: &Value) -> Option<&Value> {
        let number = match key {
            Value::String(name) => return self.field(name),
            Value::Bool(flag) => return self.entries.get(&Key::Bool(*flag)),
            Value::Int(number) => i128::from(*number),
            Value::UInt(number) => i128::from(*number),
            Value::Float(number) if number.fract() == 0.0 => *number as i128,
            _ => return None,
        };
        let keys = [i64::try_from(number).map(Key::Int), u64::try_from(number).map(Key::Uint)];
        keys.iter().flatten().find_map(|key| self.entries.get(key))
    }
}

/// Returns the content of an opaque value, if it has the type `T`.
pub(super) fn downcast<T: Opaque>(value: &Value) -> Option<&T> {
    match value {
        Value::Opaque(opaque) => opaque.downcast_ref(),
        _ => None,
    }
}

/// Returns the content of an operand that must have the opaque type `T`.
pub(super) fn operand<T: Opaque>(value: &Value) -> Result<&T, ExecutionError> {
    downcast(value).ok_or(ExecutionError::NoSuchOverload)
}

pub(super) fn opaque(content: impl Opaque) -> Value {
    Value::Opaque(Arc::new(content))
}

pub(super) fn list(items: Vec<Value>) -> Value {
    list_with(items, ListSemantics::Atomic)
}

pub(super) fn list_with(items: Vec<Value>, semantics: ListSemantics) -> Value {
    opaque(ListValue { depth: depth_around(&items), items, semantics })
}

pub(super) fn map(entries: BTreeMap<Key, Value>, origin: MapOrigin) -> Value {
    opaque(MapValue { depth: depth_around(entries.values()), entries, origin })
}

pub(super) fn optional(value: Option<Value>) -> Value {
    opaque(OptionalValue { depth: depth_around(&value), value })
}

fn depth_around<'a>(children: impl IntoIterator<Item = &'a Value>) -> usize {
    1 + children.into_iter().map(depth).max().unwrap_or(0)
}

fn depth(value: &Value) -> usize {
    let depth = downcast::<MapValue>(value).map(|map| map.depth);
    let depth = depth.or_else(|| downcast::<ListValue>(value).map(|list| list.depth));
    depth.or_else(|| downcast::<OptionalValue>(value).map(|optional| optional.depth)).unwrap_or(0)
}

/// Returns `value`, unless it is nested too deeply.
pub(super) fn limit_depth(value: Value) -> ResolveResult {
    if depth(&value) > MAX_VALUE_DEPTH { Err(failure("value is nested too deeply")) } else { Ok(value) }
}

/// Returns the length of a string or bytes value in bytes, and 0 for other values.
pub(super) fn byte_length(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        _ => 0,
    }
}

/// Returns the name of a value's type, as `type()` reports it.
pub(super) fn type_name(value: &Value) -> &str {
    if let Some(MapValue { origin: MapOrigin::Initializer(name), .. }) = downcast(value) {
        return name;
    }
    match value {
        Value::Null => "null_type",
        Value::Bool(_) => "bool",
        Value::Int(_) => "int",
        Value::UInt(_) => "uint",
        Value::Float(_) => "double",
        Value::String(_) => "string",
        Value::Bytes(_) => "bytes",
        Value::Duration(_) => "google.protobuf.Duration",
        Value::Timestamp(_) => "google.protobuf.Timestamp",
        Value::List(_) => "list",
        Value::Map(_) => "map",
        Value::Function(..) => "function",
        Value::Opaque(opaque) => opaque.runtime_type_name(),
    }
}

/// Converts JSON that has no schema.
pub(super) fn from_json(json: &Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => number.as_i64().map_or_else(|| number.as_f64().into(), Value::Int),
        Json::String(text) => text.as_str().into(),
        Json::Array(items) => list(items.iter().map(from_json).collect()),
        Json::Object(fields) => {
            map(fields.iter().map(|(name, field)| (name.as_str().into(), from_json(field))).collect(), MapOrigin::Map)
        }
    }
}

/// Converts a value to JSON. If the value is an initializer, it must have the type name `expected`, if that is given.
fn to_json(value: &Value, expected: Option<&str>) -> Result<Json, ExecutionError> {
    charge(4 * UNIT + 2 * byte_length(value))?;
    if let Some(list) = downcast::<ListValue>(value) {
        return list.items.iter().map(|item| to_json(item, expected)).collect();
    }
    if let Some(map) = downcast::<MapValue>(value) {
        return map_to_json(map, expected);
    }
    if let Some(OptionalValue { value: Some(value), .. }) = downcast(value) {
        return to_json(value, expected);
    }
    Ok(match value {
        Value::Null => Json::Null,
        Value::Bool(flag) => (*flag).into(),
        Value::Int(number) => (*number).into(),
        Value::UInt(number) => (*number).into(),
        // Go writes a whole number without a fraction, so it is valid in an integer field.
        Value::Float(number) if number.fract() == 0.0 && number.abs() < 1e15 => (*number as i64).into(),
        Value::Float(number) if number.is_finite() => (*number).into(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => base64::engine::general_purpose::STANDARD.encode(bytes.as_slice()).into(),
        Value::Duration(duration) => format_duration(duration).into(),
        Value::Timestamp(time) => format_timestamp(time).into(),
        _ => return Err(failure(format!("type conversion error from '{}' to JSON", type_name(value)))),
    })
}

fn map_to_json(map: &MapValue, expected: Option<&str>) -> Result<Json, ExecutionError> {
    let name = match &map.origin {
        MapOrigin::Initializer(name) => Some(name.as_str()),
        MapOrigin::Map | MapOrigin::Schema => None,
    };
    if let Some((name, expected)) = name.zip(expected).filter(|(name, expected)| name != expected) {
        return Err(failure(format!(
            "unexpected type name {name:?}, expected {expected:?}, which matches field name path from root Object type"
        )));
    }
    let mut fields = serde_json::Map::new();
    for (key, value) in &map.entries {
        let Key::String(key) = key else { return Err(failure("map keys must be strings")) };
        charge(2 * key.len() + name.map_or(0, str::len))?;
        let expected = name.filter(|name| *name != JSON_PATCH).map(|name| format!("{name}.{key}"));
        fields.insert(key.to_string(), to_json(value, expected.as_deref())?);
    }
    Ok(fields.into())
}

/// Formats a duration as CEL does, in seconds: `90s`.
pub(super) fn format_duration(duration: &chrono::TimeDelta) -> String {
    format!("{}s", duration.num_seconds() as f64 + f64::from(duration.subsec_nanos()) / 1e9)
}

/// Formats a timestamp in RFC 3339, with as many fractional digits as it needs.
pub(super) fn format_timestamp(time: &chrono::DateTime<chrono::FixedOffset>) -> String {
    let text = time.to_rfc3339_opts(chrono::SecondsFormat::Nanos, true);
    let (clock, zone) = text.split_at(text.rfind(['Z', '+', '-']).unwrap_or(text.len()));
    format!("{}{zone}", clock.trim_end_matches('0').trim_end_matches('.'))
}

/// An input or a result of a CEL expression. It is immutable and cheap to clone.
#[derive(Clone, Debug)]
pub struct CelValue(pub(super) Value);

impl CelValue {
    /// Converts JSON that has no schema. The work is proportional to its size, so convert an object once per request.
    pub fn from_json(value: &Json) -> Self {
        Self(from_json(value))
    }

    /// Returns CEL's `null`.
    pub fn null() -> Self {
        Self(Value::Null)
    }

    /// Returns the value if it is a boolean.
    pub fn as_bool(&self) -> Option<bool> {
        match self.0 {
            Value::Bool(flag) => Some(flag),
            _ => None,
        }
    }

    /// Returns the value if it is a string.
    pub fn as_str(&self) -> Option<&str> {
        match &self.0 {
            Value::String(text) => Some(text),
            _ => None,
        }
    }

    /// Returns whether the value is `null`.
    pub fn is_null(&self) -> bool {
        matches!(self.0, Value::Null)
    }

    /// Returns the name of the value's CEL type, such as `int` or `Object.spec`.
    pub fn type_name(&self) -> &str {
        type_name(&self.0)
    }

    /// Converts the value to JSON. An initializer becomes an object with the fields that it sets.
    ///
    /// # Errors
    /// Fails if the value has no JSON form or needs more than a few megabytes, or if the type name of a nested
    /// initializer differs from its path.
    pub fn to_json(&self) -> Result<Json, EvaluationError> {
        CostBudget::per_request().spend(|| to_json(&self.0, None))
    }
}
