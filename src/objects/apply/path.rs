//! Elements of a field path, in their `managedFields` form (`f:name`, `k:{"name":"c"}`, `v:"x"`, `i:0`) and their error
//! message form (`.name`, `[name="c"]`, `[="x"]`, `[0]`).

use std::fmt;

use serde_json::Value;

use super::error::ManagedFieldsError;
use super::text::push_quoted;

/// A JSON scalar that is used as a list key or set item in a field path. Sorts in the same order as in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JsonScalar {
    /// A JSON integer, signed or unsigned.
    Integer(i128),
    /// A floating-point number, kept as JSON text because floats have no total order.
    Float(String),
    /// A JSON string.
    Text(String),
    /// A JSON boolean.
    Bool(bool),
    /// The JSON null value.
    Null,
}

impl JsonScalar {
    /// Converts a JSON value to a scalar. Returns `None` for lists and maps.
    pub fn from_value(value: &Value) -> Option<JsonScalar> {
        Some(match value {
            Value::Null => JsonScalar::Null,
            Value::Bool(flag) => JsonScalar::Bool(*flag),
            Value::String(text) => JsonScalar::Text(text.clone()),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(number), _) => JsonScalar::Integer(number.into()),
                (_, Some(number)) => JsonScalar::Integer(number.into()),
                _ => JsonScalar::Float(number.to_string()),
            },
            Value::Array(_) | Value::Object(_) => return None,
        })
    }
}

/// Formats the scalar as JSON.
impl fmt::Display for JsonScalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JsonScalar::Integer(number) => number.fmt(f),
            JsonScalar::Float(text) => f.write_str(text),
            JsonScalar::Text(text) => Value::from(text.as_str()).fmt(f),
            JsonScalar::Bool(flag) => flag.fmt(f),
            JsonScalar::Null => f.write_str("null"),
        }
    }
}

/// One element of a field path in `managedFields`. Upstream: `fieldpath.FieldPathElement`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FieldPathElement {
    /// A struct field or map key.
    Field(String),
    /// The list item that has these key values, sorted by key name.
    Key(Vec<(String, JsonScalar)>),
    /// The set item that has this value.
    Value(JsonScalar),
    /// The list item at this index. This server never creates one, but entries that clients send may contain it.
    Index(i64),
}

impl FieldPathElement {
    /// Creates the path element for the struct field or map key `name`.
    pub fn field(name: &str) -> FieldPathElement {
        FieldPathElement::Field(name.to_owned())
    }

    /// Parses a path element in `FieldsV1` form. Returns `None` for an unknown prefix, which the caller skips.
    ///
    /// # Errors
    /// Fails if the element is malformed.
    pub fn parse(text: &str) -> Result<Option<FieldPathElement>, ManagedFieldsError> {
        let bad = || ManagedFieldsError::InvalidPathElement(text.to_owned());
        let json = |text: &str| serde_json::from_str::<Value>(text).map_err(|_| bad());
        let (kind, rest) = text.split_once(':').filter(|(kind, _)| kind.len() == 1).ok_or_else(bad)?;
        Ok(Some(match kind {
            "f" => FieldPathElement::field(rest),
            "v" => FieldPathElement::Value(JsonScalar::from_value(&json(rest)?).ok_or_else(bad)?),
            "i" => FieldPathElement::Index(rest.parse().map_err(|_| bad())?),
            "k" => {
                let Value::Object(keys) = json(rest)? else { return Err(bad()) };
                let mut keys = keys
                    .into_iter()
                    .map(|(name, value)| Some((name, JsonScalar::from_value(&value)?)))
                    .collect::<Option<Vec<_>>>()
                    .ok_or_else(bad)?;
                keys.sort();
                FieldPathElement::Key(keys)
            }
            _ => return Ok(None),
        }))
    }

    /// Formats the path element as a `FieldsV1` key, such as `f:spec`.
    pub fn name(&self) -> String {
        match self {
            FieldPathElement::Field(name) => ["f:", name.as_str()].concat(),
            FieldPathElement::Value(value) => format!("v:{value}"),
            FieldPathElement::Index(at) => format!("i:{at}"),
            FieldPathElement::Key(keys) => {
                const TYPICAL_BYTES: usize = 64;
                let mut out = String::with_capacity(TYPICAL_BYTES);
                out.push_str("k:{");
                for (index, (name, value)) in keys.iter().enumerate() {
                    if index > 0 {
                        out.push(',');
                    }
                    push_quoted(&mut out, &[name]);
                    out.push(':');
                    match value {
                        JsonScalar::Text(text) => push_quoted(&mut out, &[text]),
                        other => out.push_str(&other.to_string()),
                    }
                }
                out.push('}');
                out
            }
        }
    }
}

/// Formats the path element as error messages show it, such as `.spec`.
impl fmt::Display for FieldPathElement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FieldPathElement::Field(name) => write!(f, ".{name}"),
            FieldPathElement::Value(value) => write!(f, "[={value}]"),
            FieldPathElement::Index(at) => write!(f, "[{at}]"),
            FieldPathElement::Key(keys) => {
                let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
                write!(f, "[{}]", keys.join(","))
            }
        }
    }
}

/// Formats a field path for error messages: `.spec.containers[name="c"].image`.
pub(super) fn display(path: &[FieldPathElement]) -> String {
    path.iter().map(FieldPathElement::to_string).collect()
}

/// Builds a field path from field names.
pub(super) fn fields(names: &[&str]) -> Vec<FieldPathElement> {
    names.iter().map(|name| FieldPathElement::field(name)).collect()
}
