//! Passing a client's object through its typed struct, which knows the fields there are and the types of their values.

use schemars::{JsonSchema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::lenient::Lenient;
use crate::{FieldError, Reason, meta, size};

/// The list items that are objects, in all lists of one object together. The two bytes of `{}` become kilobytes as a
/// typed struct and again with its defaults.
const LIST_OBJECTS_MAX: usize = 25_000;
/// The same limit for decoding. It is higher, so that an object stays writable after the server has added to it.
const DECODED_LIST_OBJECTS_MAX: usize = 40_000;

/// What the typed struct of a kind knows.
#[derive(Clone, Copy)]
pub(super) struct Typed {
    /// Passes an object through it.
    pub pass: fn(&Value) -> Result<Value, FieldError>,
    /// Defines its schema; the name it has.
    pub schema: fn(&mut SchemaGenerator) -> Option<String>,
}

impl Typed {
    pub const NONE: Typed = Typed { pass: |value| Ok(value.clone()), schema: |_| None };

    pub const fn of<T: DeserializeOwned + Serialize + JsonSchema>() -> Self {
        Self { pass: typed::<T>, schema: define::<T> }
    }
}

fn define<T: JsonSchema>(generator: &mut SchemaGenerator) -> Option<String> {
    generator.subschema_for::<T>();
    Some(T::schema_name().into_owned())
}

/// Passes a value through `T`, naming the path of a value that does not fit.
fn typed<T: DeserializeOwned + Serialize>(value: &Value) -> Result<Value, FieldError> {
    // Keeping track of the path costs more than decoding: only what does not fit is gone through again with it.
    let object = T::deserialize(Lenient(value)).or_else(|_| {
        serde_path_to_error::deserialize(Lenient(value)).map_err(|error| {
            let path = error.path().to_string();
            let path = if path == "." { String::new() } else { path };
            FieldError::new(path, Reason::TypeInvalid, error.inner().to_string())
        })
    })?;
    serde_json::to_value(object).map_err(|error| FieldError::new("", Reason::TypeInvalid, error.to_string()))
}

/// [`Kind::decode`](super::Kind::decode) for one version of a kind.
pub(super) fn decode(
    object: &mut Value,
    api_version: &str,
    kind: &str,
    typed: Typed,
) -> Result<Vec<String>, FieldError> {
    if !object.is_object() {
        return Err(FieldError::new("", Reason::TypeInvalid, "must be an object"));
    }
    if size::list_objects(object) > DECODED_LIST_OBJECTS_MAX {
        return Err(too_many_list_objects());
    }
    meta::set(object, &["apiVersion"], api_version.into());
    meta::set(object, &["kind"], kind.into());
    let known = (typed.pass)(object).map_err(|mut error| {
        let place = if error.field.is_empty() { String::new() } else { format!("{}: ", error.field) };
        error.message = unfit(api_version, kind, &format!("{place}{}", error.message));
        error
    })?;
    let mut unknown = Vec::new();
    prune(object, &known, &mut String::new(), &mut unknown);
    Ok(unknown)
}

/// Rejects an object with too many list items, unless `old` had at least as many.
pub(super) fn check_list_objects(new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let count = size::list_objects(new);
    (count > LIST_OBJECTS_MAX && count > old.map_or(0, size::list_objects)).then(too_many_list_objects)
}

fn too_many_list_objects() -> FieldError {
    let message = format!("all lists together must have at most {LIST_OBJECTS_MAX} items that are objects");
    FieldError::new("", Reason::TooMany, message)
}

/// What is said of an object that cannot be one of its kind: of the version, without the group.
pub fn unfit(api_version: &str, kind: &str, why: &str) -> String {
    let version = api_version.rsplit('/').next().unwrap_or("");
    format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}")
}

/// Keeps of `input` what `known` has too, with `known`'s leaves; names the rest. Null means absent, but as an entry of a map
/// of strings or quantities, which is there and says nothing.
fn prune(input: &mut Value, known: &Value, path: &mut String, unknown: &mut Vec<String>) {
    // One buffer serves all paths: a copy for each value would cost a long key once per value below it.
    let length = path.len();
    match (input, known) {
        (Value::Object(input), Value::Object(known)) => input.retain(|key, value| match known.get(key) {
            Some(known) if value.is_null() => {
                let says_nothing = matches!(known.as_str(), Some("" | "0"));
                if says_nothing {
                    *value = known.clone();
                }
                says_nothing
            }
            Some(known) => {
                path.extend([if length == 0 { "" } else { "." }, key.as_str()]);
                prune(value, known, path, unknown);
                path.truncate(length);
                true
            }
            None => {
                if !value.is_null() {
                    unknown.push(place(path, key));
                }
                false
            }
        }),
        (Value::Array(input), Value::Array(known)) if input.len() == known.len() => {
            for (i, (value, known)) in input.iter_mut().zip(known).enumerate() {
                path.push_str(&format!("[{i}]"));
                prune(value, known, path, unknown);
                path.truncate(length);
            }
        }
        (input, known) => *input = known.clone(),
    }
}

fn place(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}
