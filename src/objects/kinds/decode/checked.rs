//! Checks a client's object in place against the [`crate::schema`], with the rules and messages of Go's JSON decoder.
//!
//! No field is required. A null field stays null, and a null item of a list or map becomes the zero value.
//!
//! **Invariant:** a checked object can be read as its `k8s-openapi` struct, and by every Go client.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::lenient::MIN_TIME;
use crate::crd::prune::MAX_UNKNOWN_FIELDS;
use crate::quantity::Quantity;
use crate::schema::{
    INT_OR_STRING, MICRO_TIME, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType,
    ProtobufMessageDescriptor, QUANTITY, TIME,
};
use crate::{FieldError, FieldErrorType, meta};

/// Maximum length and exponent of a quantity. Go clients compute every digit.
const MAX_QUANTITY_DIGITS: usize = 1000;
/// Maximum number of bytes of a malformed time that its error repeats.
const MAX_QUOTED_TIME_BYTES: usize = 64;
/// Go's base64 decoder, which ignores the unused bits of the last character.
const GO_BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// Checks the types of an object's fields, and removes the unknown ones. Returns their paths in document order.
///
/// # Errors
/// Fails for the first value that does not fit its type. The message is Go's, and the error's field is the path.
pub(super) fn check(message: &ProtobufMessageDescriptor, object: &mut Value) -> Result<Vec<String>, FieldError> {
    let mut checker = TypeChecker { path: String::new(), unknown: Vec::new() };
    match object {
        Value::Object(members) => checker.check_struct(message, members)?,
        other => {
            let message = format!("json: cannot unmarshal {} into Go value of type {}", found(other), go_name(message));
            return Err(FieldError::new("", FieldErrorType::TypeInvalid, message));
        }
    }
    Ok(checker.unknown)
}

/// The reason why a scalar does not fit its field.
enum ScalarDecodeFailure {
    /// The JSON type is wrong, or the number is out of range.
    WrongType,
    /// The text cannot be parsed, for this reason.
    Malformed(String),
}

/// The state of one walk over an object.
struct TypeChecker {
    /// The path of the current value. One buffer serves all paths: a copy for each value would cost a long key once per
    /// value below it.
    path: String,
    unknown: Vec<String>,
}

impl TypeChecker {
    fn check_struct(
        &mut self,
        message: &ProtobufMessageDescriptor,
        members: &mut Map<String, Value>,
    ) -> Result<(), FieldError> {
        let length = self.path.len();
        let mut result = Ok(());
        members.retain(|name, value| {
            if result.is_err() {
                return true;
            }
            self.path.extend([if length == 0 { "" } else { "." }, name.as_str()]);
            let is_kept = match (message.json_field(name), name.as_str(), message.name) {
                (Some(field), _, _) => {
                    result = self.check_field(message, field, value);
                    true
                }
                // The protobuf messages lack the type metadata.
                (None, "apiVersion" | "kind", _) if length == 0 && message.name != "meta/v1.ObjectMeta" => true,
                (None, "apiVersion", "core/v1.PersistentVolumeClaim") => *value == "v1",
                (None, "kind", "core/v1.PersistentVolumeClaim") => *value == "PersistentVolumeClaim",
                (None, "apiVersion" | "kind", "meta/v1.DeleteOptions") => false,
                (None, _, _) => {
                    if self.unknown.len() < MAX_UNKNOWN_FIELDS {
                        self.unknown.push(self.path.clone());
                    }
                    false
                }
            };
            self.path.truncate(length);
            is_kept
        });
        result
    }

    fn check_field(
        &mut self,
        owner: &ProtobufMessageDescriptor,
        field: &ProtobufFieldDescriptor,
        value: &mut Value,
    ) -> Result<(), FieldError> {
        let length = self.path.len();
        match (field.mode, value) {
            (_, Value::Null) => {}
            (ProtobufFieldCardinality::Repeated, Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    // Writing into a String cannot fail.
                    let _ = write!(self.path, "[{index}]");
                    self.check_value(owner, field, item)?;
                    self.path.truncate(length);
                }
            }
            (ProtobufFieldCardinality::Map, Value::Object(entries)) => {
                for (key, entry) in entries {
                    if field.struct_type().is_some() {
                        self.path.extend([".", key.as_str()]);
                    }
                    self.check_value(owner, field, entry)?;
                    self.path.truncate(length);
                }
            }
            (ProtobufFieldCardinality::Repeated, value) => return Err(self.wrong_type(owner, value, "[]", field)),
            (ProtobufFieldCardinality::Map, value) => return Err(self.wrong_type(owner, value, "map[string]", field)),
            (_, value) => self.check_value(owner, field, value)?,
        }
        Ok(())
    }

    /// Checks a field's value, or one item of its list or map.
    fn check_value(
        &mut self,
        owner: &ProtobufMessageDescriptor,
        field: &ProtobufFieldDescriptor,
        value: &mut Value,
    ) -> Result<(), FieldError> {
        if value.is_null() {
            *value = field.zero_value();
        }
        if let (Some(message), Value::Object(members)) = (field.struct_type(), &mut *value) {
            return self.check_struct(message, members);
        }
        match check_scalar(field, value) {
            Ok(()) => Ok(()),
            Err(ScalarDecodeFailure::WrongType) => Err(self.wrong_type(owner, value, "", field)),
            Err(ScalarDecodeFailure::Malformed(reason)) => {
                Err(FieldError::new(self.path.clone(), FieldErrorType::TypeInvalid, reason))
            }
        }
    }

    /// Builds the error for a value whose Go type is that of the field's items with the prefix `collection`.
    fn wrong_type(
        &self,
        owner: &ProtobufMessageDescriptor,
        value: &Value,
        collection: &str,
        field: &ProtobufFieldDescriptor,
    ) -> FieldError {
        let item = match field.kind {
            ProtobufFieldType::String => "string",
            ProtobufFieldType::Integer if field.is_int64 => "int64",
            ProtobufFieldType::Integer => "int32",
            ProtobufFieldType::Bool => "bool",
            ProtobufFieldType::Double => "float64",
            ProtobufFieldType::Bytes => "[]uint8",
            ProtobufFieldType::Message(id) => match id.descriptor().name {
                INT_OR_STRING => "int32",
                TIME | MICRO_TIME => "string",
                _ => go_name(id.descriptor()),
            },
        };
        let found = match value {
            Value::Number(number) if collection.is_empty() && item.starts_with("int") => format!("number {number}"),
            other => found(other).to_owned(),
        };
        let owner = owner.name.rsplit('.').next().unwrap_or_default();
        // Go names the field without list indexes.
        let path: String = self.path.split(['[', ']']).step_by(2).collect();
        let message =
            format!("json: cannot unmarshal {found} into Go struct field {owner}.{path} of type {collection}{item}");
        FieldError::new(self.path.clone(), FieldErrorType::TypeInvalid, message)
    }
}

/// Returns the name of a message's Go type, such as `v1.Pod`.
fn go_name(message: &ProtobufMessageDescriptor) -> &'static str {
    message.name.rsplit('/').next().unwrap_or_default()
}

/// Returns Go's name for the type of a JSON value.
fn found(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Checks a value that is not a struct, and rewrites bytes and times as Go encodes them.
fn check_scalar(field: &ProtobufFieldDescriptor, value: &mut Value) -> Result<(), ScalarDecodeFailure> {
    let is_int32 = |value: &Value| value.as_i64().is_some_and(|number| i32::try_from(number).is_ok());
    let fits = match field.kind {
        ProtobufFieldType::String => value.is_string(),
        ProtobufFieldType::Bool => value.is_boolean(),
        ProtobufFieldType::Double => value.is_number(),
        ProtobufFieldType::Integer if field.is_int64 => value.is_i64(),
        ProtobufFieldType::Integer => is_int32(value),
        ProtobufFieldType::Bytes => return check_bytes(value),
        ProtobufFieldType::Message(id) => match id.descriptor().name {
            _ if !id.descriptor().is_opaque => false,
            QUANTITY => return check_quantity(value),
            name @ (TIME | MICRO_TIME) => return check_time(value, name == MICRO_TIME),
            INT_OR_STRING => value.is_string() || is_int32(value),
            name if name.ends_with(".ExtraValue") => {
                value.is_null() || value.as_array().is_some_and(|items| items.iter().all(Value::is_string))
            }
            _ => true,
        },
    };
    if fits { Ok(()) } else { Err(ScalarDecodeFailure::WrongType) }
}

fn check_bytes(value: &mut Value) -> Result<(), ScalarDecodeFailure> {
    let bytes: Vec<u8> = match &mut *value {
        Value::String(text) => {
            text.retain(|c| !matches!(c, '\r' | '\n'));
            GO_BASE64.decode(text.as_bytes()).map_err(|error| {
                let offset = match error {
                    base64::DecodeError::InvalidByte(offset, _) => offset,
                    _ => text.len() / 4 * 4,
                };
                ScalarDecodeFailure::Malformed(format!("illegal base64 data at input byte {offset}"))
            })?
        }
        Value::Array(items) => {
            let bytes: Option<Vec<u8>> = items.iter().map(|item| u8::try_from(item.as_u64()?).ok()).collect();
            bytes.ok_or(ScalarDecodeFailure::WrongType)?
        }
        _ => return Err(ScalarDecodeFailure::WrongType),
    };
    *value = STANDARD.encode(bytes).into();
    Ok(())
}

fn check_quantity(value: &mut Value) -> Result<(), ScalarDecodeFailure> {
    let text = value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_owned());
    Quantity::parse(&text).map_err(|error| ScalarDecodeFailure::Malformed(error.to_string()))?;
    let exponent = text.rsplit_once(['e', 'E']).and_then(|(_, digits)| digits.parse::<i32>().ok()).unwrap_or(0);
    if text.len().max(exponent.unsigned_abs() as usize) > MAX_QUANTITY_DIGITS {
        let limit = format!("at most {MAX_QUANTITY_DIGITS}");
        return Err(ScalarDecodeFailure::Malformed(format!(
            "a quantity must have {limit} digits and exponent {limit}"
        )));
    }
    *value = text.into();
    Ok(())
}

/// Checks a `metav1.Time` or `metav1.MicroTime`, and rewrites it in UTC. The zero time becomes null.
fn check_time(value: &mut Value, is_micro: bool) -> Result<(), ScalarDecodeFailure> {
    let text = match &*value {
        Value::Null => return Ok(()),
        Value::String(text) => text,
        _ => return Err(ScalarDecodeFailure::WrongType),
    };
    let time = text.parse::<Timestamp>().ok().filter(|time| is_rfc3339(text, is_micro) && *time >= MIN_TIME);
    let Some(time) = time else {
        let layout = if is_micro { "2006-01-02T15:04:05.000000Z07:00" } else { "2006-01-02T15:04:05Z07:00" };
        let text = &text[..text.floor_char_boundary(MAX_QUOTED_TIME_BYTES)];
        return Err(ScalarDecodeFailure::Malformed(format!("parsing time {text:?} as {layout:?}: cannot parse")));
    };
    *value = match meta::format_time(time) {
        seconds if seconds == crate::schema::ZERO_TIME => Value::Null,
        _ if is_micro => meta::format_micro_time(time).into(),
        seconds => seconds.into(),
    };
    Ok(())
}

/// Returns whether a time has Go's RFC 3339 layout. `jiff` accepts many more.
fn is_rfc3339(text: &str, is_micro: bool) -> bool {
    let shape: String = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    let local = ["Z", "+00:00", "-00:00"].into_iter().find_map(|zone| shape.strip_suffix(zone));
    match local.and_then(|local| local.strip_prefix("0000-00-00T00:00:00")) {
        Some(fraction) if is_micro => fraction == ".000000",
        Some(fraction) => fraction.is_empty() || fraction.trim_end_matches('0') == ".",
        None => false,
    }
}
