//! Decodes a client's object through its `k8s-openapi` struct to find unknown fields and values of the wrong type.

pub(crate) mod lenient;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{FieldError, FieldErrorType, meta, size};

/// Maximum number of list items that are objects, summed over all lists of an object. The two bytes of `{}` become
/// kilobytes as a typed struct, and again after defaulting.
const MAX_LIST_OBJECTS: usize = 25_000;
/// Maximum number of list items that are objects when decoding. It exceeds `MAX_LIST_OBJECTS`, so that an object stays
/// writable after the server has added to it.
const MAX_DECODED_LIST_OBJECTS: usize = 40_000;

/// The paths of the unknown fields that decoding removed, or the error for a value of the wrong type.
type UnknownFieldsResult = Result<Vec<String>, FieldError>;

/// The type-erased operations of a kind's `k8s-openapi` struct: decoding and schema generation.
#[derive(Clone, Copy)]
pub(super) struct TypeErasedKindCodec {
    /// Checks the types of an object's fields and removes those that are unknown or null.
    pub prune: fn(&mut Value) -> UnknownFieldsResult,
    /// Adds the struct's OpenAPI schema to the generator and returns the schema's name.
    pub schema: fn(&mut SchemaGenerator) -> Option<String>,
}

impl TypeErasedKindCodec {
    /// The codec of a kind without a typed struct. It checks only `metadata` and has no schema.
    pub const SCHEMALESS: TypeErasedKindCodec = TypeErasedKindCodec { prune: prune_metadata, schema: |_| None };

    /// Creates the codec for the `k8s-openapi` struct `T`.
    pub const fn of<T: DeserializeOwned + Serialize + JsonSchema>() -> Self {
        Self { prune: prune_through::<T>, schema: register_schema::<T> }
    }
}

fn register_schema<T: JsonSchema>(generator: &mut SchemaGenerator) -> Option<String> {
    generator.subschema_for::<T>();
    Some(T::schema_name().into_owned())
}

/// Deserializes a value into `T` and serializes it again. The error has the path of the value that does not fit.
fn round_trip_through<T: DeserializeOwned + Serialize>(value: &Value) -> Result<Value, FieldError> {
    let object: T = lenient::from_value(value)
        .map_err(|error| FieldError::new(error.path, FieldErrorType::TypeInvalid, error.reason.to_string()))?;
    serde_json::to_value(&object).map_err(|error| FieldError::new("", FieldErrorType::TypeInvalid, error.to_string()))
}

/// Removes from a value what does not survive a round trip through `T`.
fn prune_through<T: DeserializeOwned + Serialize>(value: &mut Value) -> UnknownFieldsResult {
    let (known, mut unknown) = (round_trip_through::<T>(value)?, Vec::new());
    prune(value, &known, &mut String::new(), &mut unknown);
    Ok(unknown)
}

/// Decodes an `ObjectMeta` value. The paths in the result are relative to it.
pub(crate) fn prune_object_meta(metadata: &mut Value) -> UnknownFieldsResult {
    prune_through::<ObjectMeta>(metadata)
}

/// Decodes the `metadata` of an object and leaves the rest as it is.
pub(super) fn prune_metadata(object: &mut Value) -> UnknownFieldsResult {
    let Some(metadata) = object.get_mut("metadata").filter(|metadata| !metadata.is_null()) else {
        meta::remove(object, &["metadata"]);
        return Ok(Vec::new());
    };
    let in_metadata = |path: &str| format!("metadata{}{path}", if path.is_empty() { "" } else { "." });
    match prune_object_meta(metadata) {
        Ok(unknown) => Ok(unknown.iter().map(|path| in_metadata(path)).collect()),
        Err(error) => Err(FieldError { field: in_metadata(&error.field), ..error }),
    }
}

/// Rewrites a `metav1.Time` value in its canonical form.
pub(super) fn normalize_time(time: &mut Value) -> Result<(), FieldError> {
    *time = round_trip_through::<Time>(time)?;
    Ok(())
}

/// Implements [`Kind::decode`](crate::Kind::decode) for one version of a built-in kind.
pub(super) fn decode(
    object: &mut Value,
    api_version: &str,
    kind: &str,
    typed: TypeErasedKindCodec,
) -> UnknownFieldsResult {
    decode_with(object, api_version, kind, &typed.prune)
}

/// Decodes an object with `prune`, after checking its size and setting its `apiVersion` and `kind`.
pub(super) fn decode_with(
    object: &mut Value,
    api_version: &str,
    kind: &str,
    prune: &dyn Fn(&mut Value) -> UnknownFieldsResult,
) -> UnknownFieldsResult {
    if !object.is_object() {
        return Err(FieldError::new("", FieldErrorType::TypeInvalid, "must be an object"));
    }
    if size::count_list_objects(object) > MAX_DECODED_LIST_OBJECTS {
        return Err(too_many_list_objects());
    }
    meta::set(object, &["apiVersion"], api_version.into());
    meta::set(object, &["kind"], kind.into());
    prune(object).map_err(|mut error| {
        let place = if error.field.is_empty() { String::new() } else { format!("{}: ", error.field) };
        error.message = decode_error_message(api_version, kind, &format!("{place}{}", error.message));
        error
    })
}

/// Rejects an object with too many list items, unless `old` had at least as many.
pub(super) fn check_list_objects(new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let count = size::count_list_objects(new);
    (count > MAX_LIST_OBJECTS && count > old.map_or(0, size::count_list_objects)).then(too_many_list_objects)
}

fn too_many_list_objects() -> FieldError {
    let message = format!("all lists together must have at most {MAX_LIST_OBJECTS} items that are objects");
    FieldError::new("", FieldErrorType::TooMany, message)
}

/// Formats Kubernetes' error message for an object that cannot be decoded as its kind. It names the version without the
/// group.
pub fn decode_error_message(api_version: &str, kind: &str, why: &str) -> String {
    let version = api_version.rsplit('/').next().unwrap_or("");
    format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}")
}

/// Removes from `input` the fields that `known` lacks and adds their paths to `unknown`. Scalars are taken from
/// `known`. Null fields are removed, except in maps of strings or quantities, where null becomes the zero value.
fn prune(input: &mut Value, known: &Value, path: &mut String, unknown: &mut Vec<String>) {
    // One buffer serves all paths: a copy for each value would cost a long key once per value below it.
    let length = path.len();
    match (input, known) {
        (Value::Object(input), Value::Object(known)) => input.retain(|key, value| match known.get(key) {
            Some(known) if value.is_null() => {
                let is_zero_value = matches!(known.as_str(), Some("" | "0"));
                if is_zero_value {
                    *value = known.clone();
                }
                is_zero_value
            }
            Some(known) => {
                path.extend([if length == 0 { "" } else { "." }, key.as_str()]);
                prune(value, known, path, unknown);
                path.truncate(length);
                true
            }
            None => {
                if !value.is_null() {
                    unknown.push(child_path(path, key));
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

fn child_path(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}
