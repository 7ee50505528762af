//! Decodes a CustomResourceDefinition in place, guided by the field table of [`crate::schema`].
//!
//! Other kinds are decoded by [`crate::kinds::decode`], which does not know the unions of a JSON schema.

use base64::Engine as _;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Map, Value};

use crate::crd::normalize_number;
use crate::crd::path::FieldPath;
use crate::crd::prune::MAX_UNKNOWN_FIELDS;
use crate::kinds::decode::{self, KindCodec};
use crate::schema::{
    ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType, ProtobufMessageDescriptor, kind_or_metadata,
};
use crate::schemas::generated::SchemaKey;
use crate::{FieldError, FieldErrorType, meta};

pub(super) const CODEC: KindCodec = KindCodec { prune, schema: Some(SchemaKey::of::<CustomResourceDefinition>()) };

/// Fields whose empty or false value Go keeps, because they are pointers or have no `omitempty`.
const FIELDS_WITH_MEANINGFUL_ZERO: &[&str] = &[
    "$ref",
    "deprecationWarning",
    "kind",
    "labelSelectorPath",
    "optionalOldSelf",
    "path",
    "plural",
    "served",
    "storage",
    "url",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
    "x-kubernetes-preserve-unknown-fields",
];

fn prune(object: &mut Value) -> Result<Vec<String>, FieldError> {
    let mut unknown = decode::prune_metadata(object)?;
    let message = kind_or_metadata("apiextensions.k8s.io/v1", "CustomResourceDefinition");
    if let Some(members) = object.as_object_mut() {
        decode_struct(message, members, &FieldPath::Root(""), &mut unknown).map_err(decode::with_path_in_message)?;
    }
    Ok(unknown)
}

/// Checks the fields of a struct, and removes those that are unknown, null, or empty and omitted by Go.
fn decode_struct(
    message: &ProtobufMessageDescriptor,
    members: &mut Map<String, Value>,
    path: &FieldPath<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), FieldError> {
    let mut result = Ok(());
    members.retain(|name, value| match message.json_field(name) {
        _ if value.is_null() || result.is_err() => false,
        _ if path.is_empty() && matches!(name.as_str(), "apiVersion" | "kind" | "metadata") => true,
        Some(field) => {
            result = decode_field(field, value, &path.field(name), unknown);
            !is_omitted(field, value)
        }
        None => {
            if unknown.len() < MAX_UNKNOWN_FIELDS {
                unknown.push(path.field(name).to_string());
            }
            false
        }
    });
    result
}

fn is_omitted(field: &ProtobufFieldDescriptor, value: &Value) -> bool {
    let has_omitted_zero = match (field.mode, field.kind) {
        (ProtobufFieldCardinality::Repeated | ProtobufFieldCardinality::Map, _) => true,
        (_, ProtobufFieldType::Message(_)) => field.name == "items" && value.is_array(),
        (_, ProtobufFieldType::Integer | ProtobufFieldType::Double) => {
            matches!(field.name, "priority" | "observedGeneration")
        }
        _ => true,
    };
    has_omitted_zero && meta::is_empty(value) && !FIELDS_WITH_MEANINGFUL_ZERO.contains(&field.name)
}

fn decode_field(
    field: &ProtobufFieldDescriptor,
    value: &mut Value,
    path: &FieldPath<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), FieldError> {
    match (field.mode, value) {
        (ProtobufFieldCardinality::Repeated, Value::Array(items)) => {
            let mut items = items.iter_mut().enumerate();
            items.try_for_each(|(index, item)| decode_value(field, item, &path.index(index), unknown))
        }
        (ProtobufFieldCardinality::Map, Value::Object(entries)) => {
            entries.iter_mut().try_for_each(|(key, entry)| decode_value(field, entry, &path.field(key), unknown))
        }
        (ProtobufFieldCardinality::Repeated, value) => Err(wrong_type(path, value, "a sequence")),
        (ProtobufFieldCardinality::Map, value) => Err(wrong_type(path, value, "a map")),
        (_, value) => decode_value(field, value, path, unknown),
    }
}

/// Checks a field's value, or one item of a list or map. A null item becomes the zero value, as in Go.
fn decode_value(
    field: &ProtobufFieldDescriptor,
    value: &mut Value,
    path: &FieldPath<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), FieldError> {
    normalize_number(value);
    let (fits, expected) = match field.kind {
        ProtobufFieldType::Message(id) => return decode_message(id.descriptor(), value, path, unknown),
        ProtobufFieldType::String if value.is_null() => {
            *value = "".into();
            return Ok(());
        }
        ProtobufFieldType::String => (value.is_string(), "a string"),
        ProtobufFieldType::Bool => (value.is_boolean(), "a boolean"),
        ProtobufFieldType::Double => (value.is_number(), "f64"),
        ProtobufFieldType::Integer if matches!(field.name, "port" | "priority") => {
            (value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()), "i32")
        }
        ProtobufFieldType::Integer => (value.is_i64(), "i64"),
        ProtobufFieldType::Bytes => {
            if let Value::String(text) = value {
                text.retain(|c| !matches!(c, '\r' | '\n'));
            }
            let is_base64 = |text: &str| base64::engine::general_purpose::STANDARD.decode(text).is_ok();
            (value.as_str().is_some_and(is_base64), "a base64-encoded string")
        }
    };
    if fits { Ok(()) } else { Err(wrong_type(path, value, expected)) }
}

fn decode_message(
    message: &ProtobufMessageDescriptor,
    value: &mut Value,
    path: &FieldPath<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), FieldError> {
    match message.name {
        "apiextensions/v1.Json" => return Ok(()),
        "meta/v1.Time" => return decode::normalize_time(value).map_err(|error| at(path, error)),
        _ if value.is_null() => *value = Value::Object(Map::new()),
        _ => {}
    }
    if message.is_opaque {
        // A union of a schema with a list or a boolean. Its message has one field for each form.
        let is_schema = value.is_object();
        let form = message.fields.iter().find(|field| (field.name == "schema") == is_schema);
        return form.map_or(Ok(()), |field| decode_field(field, value, path, unknown));
    }
    match value {
        Value::Object(members) => decode_struct(message, members, path, unknown),
        other => Err(wrong_type(path, other, message.name.rsplit('.').next().unwrap_or_default())),
    }
}

fn at(path: &FieldPath<'_>, error: FieldError) -> FieldError {
    FieldError::new(path.to_string(), error.reason, error.message)
}

fn wrong_type(path: &FieldPath<'_>, value: &Value, expected: &str) -> FieldError {
    let found = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "sequence",
        Value::Object(_) => "map",
    };
    FieldError::new(
        path.to_string(),
        FieldErrorType::TypeInvalid,
        format!("invalid type: {found}, expected {expected}"),
    )
}
