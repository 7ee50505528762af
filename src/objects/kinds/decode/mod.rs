//! Decodes a client's object as Go would: finds unknown fields and mistyped values, and normalizes zero values.

mod checked;
pub(crate) mod lenient;

use k8s_openapi::Resource;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;

use crate::schema::{self, QuantityNormalization};
use crate::schemas::generated::SchemaKey;
use crate::{FieldError, FieldErrorType, meta, size};

/// Maximum number of list items that are objects, summed over all lists of an object. The two bytes of `{}` become
/// kilobytes as a typed struct, and again after defaulting.
const MAX_LIST_OBJECTS: usize = 25_000;
/// Maximum number of list items that are objects when decoding. It exceeds `MAX_LIST_OBJECTS`, so that an object stays
/// writable after the server has added to it.
const MAX_DECODED_LIST_OBJECTS: usize = 40_000;

/// The paths of the unknown fields that decoding removed, or the error for a value of the wrong type.
type UnknownFieldsResult = Result<Vec<String>, FieldError>;

/// The decoding and the OpenAPI schema of a built-in kind.
#[derive(Clone, Copy)]
pub(super) struct KindCodec {
    /// Checks the types of an object's fields and removes those that are unknown.
    pub prune: fn(&mut Value) -> UnknownFieldsResult,
    /// The key of the generated OpenAPI schema, if there is one.
    pub schema: Option<SchemaKey>,
}

impl KindCodec {
    /// The codec of a kind without a typed struct. It checks only `metadata` and has no schema.
    pub const SCHEMALESS: KindCodec = KindCodec { prune: prune_metadata, schema: None };

    /// Creates the codec of the kind whose `k8s-openapi` struct is `T`.
    pub const fn of<T: Resource>() -> Self {
        Self { prune: prune_builtin, schema: Some(SchemaKey::of::<T>()) }
    }
}

/// Checks an object against the schema of its `apiVersion` and `kind`.
fn prune_builtin(object: &mut Value) -> UnknownFieldsResult {
    let message = schema::kind_or_metadata(meta::text(object, &["apiVersion"]), meta::text(object, &["kind"]));
    checked::check(message, object)
}

/// Decodes an `ObjectMeta` value. The paths in the result are relative to it.
pub(crate) fn prune_object_meta(metadata: &mut Value) -> UnknownFieldsResult {
    let message = schema::kind_or_metadata("meta.k8s.io/v1", "ObjectMeta");
    let unknown = checked::check(message, metadata)?;
    message.normalize(metadata, QuantityNormalization::Unchanged);
    Ok(unknown)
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
    let parsed: Time = lenient::from_value(time)
        .map_err(|error| FieldError::new("", FieldErrorType::TypeInvalid, error.reason.to_string()))?;
    *time = meta::format_time(parsed.0).into();
    Ok(())
}

/// Puts the path of a decoding error in front of its message.
pub(super) fn with_path_in_message(mut error: FieldError) -> FieldError {
    if !error.field.is_empty() {
        error.message = format!("{}: {}", error.field, error.message);
    }
    error
}

/// Gives an object of a built-in kind the form in which Go encodes it.
pub(super) fn normalize(object: &mut Value, api_version: &str, kind: &str) {
    if let Some(message) = schema::find_kind(api_version, kind) {
        message.normalize(object, QuantityNormalization::Canonical);
    }
}

/// Decodes a request body of a built-in type that is not a resource, such as a Scale, like
/// [`Kind::decode`](crate::Kind::decode).
///
/// # Errors
/// Returns the path of a value that has the wrong type.
pub fn decode_builtin_type(object: &mut Value, api_version: &str, kind: &str) -> Result<Vec<String>, FieldError> {
    decode(object, api_version, kind, KindCodec { prune: prune_builtin, schema: None })
}

/// Checks and normalizes an object of one version of a built-in kind.
pub(super) fn decode(object: &mut Value, api_version: &str, kind: &str, typed: KindCodec) -> UnknownFieldsResult {
    let unknown = decode_with(object, api_version, kind, &typed.prune)?;
    normalize(object, api_version, kind);
    Ok(unknown)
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
        error.message = decode_error_message(api_version, kind, &error.message);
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
