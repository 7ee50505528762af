//! Converts the protobuf messages that are scalars in JSON: times, quantities, durations and raw JSON.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::wire::{self, ProtobufDecodeBudget, ProtobufDecodeError, ProtobufFieldReader, ProtobufWireValue};
use crate::codec::go_duration;
use crate::codec::json::parse_json_with_budget;

/// The schema name of the `IntOrString` message.
pub const INT_OR_STRING: &str = "intstr.IntOrString";
/// The schema name of the `Quantity` message.
pub const QUANTITY: &str = "resource.Quantity";

/// Returns whether a protobuf message holds raw JSON bytes.
pub fn is_raw(message: &str) -> bool {
    matches!(message, "meta/v1.FieldsV1" | "apiextensions/v1.Json" | "runtime.RawExtension")
}

/// The reason why a JSON string cannot be encoded as a protobuf message.
#[derive(Debug, thiserror::Error)]
pub enum ScalarError {
    /// The string is not a valid time or duration.
    #[error(transparent)]
    Malformed(#[from] jiff::Error),
    /// The duration does not fit into 64 bits of nanoseconds.
    #[error("it is too long")]
    DurationTooLong,
    /// The message is not a string in JSON.
    #[error("the field does not accept a string")]
    NotAString,
}

/// Writes the fields of a protobuf message that is a string in JSON.
///
/// # Errors
/// Fails if the text cannot be parsed, or if the message is not a string in JSON.
pub fn write(message: &str, text: &str, out: &mut Vec<u8>) -> Result<(), ScalarError> {
    match message {
        "meta/v1.Time" | "meta/v1.MicroTime" => {
            let time: Timestamp = text.parse()?;
            wire::write_varint(1, time.as_second() as u64, out);
            wire::write_varint(2, time.subsec_nanosecond() as u64, out);
        }
        "meta/v1.Duration" => {
            let duration: SignedDuration = text.parse()?;
            let nanos = i64::try_from(duration.as_nanos()).map_err(|_| ScalarError::DurationTooLong)?;
            wire::write_varint(1, nanos as u64, out);
        }
        QUANTITY => wire::write_bytes(1, text.as_bytes(), out),
        INT_OR_STRING => {
            wire::write_varint(1, 1, out);
            wire::write_bytes(3, text.as_bytes(), out);
        }
        _ => return Err(ScalarError::NotAString),
    }
    Ok(())
}

/// Decodes a protobuf message that is a scalar in JSON. Returns `None` for an ordinary message, and `Some(Ok(None))` if
/// the value is unset.
pub fn decode_scalar(
    message: &str,
    bytes: &[u8],
    budget: ProtobufDecodeBudget<'_>,
) -> Option<Result<Option<Value>, ProtobufDecodeError>> {
    Some(match message {
        "meta/v1.Time" => time(bytes, false),
        "meta/v1.MicroTime" => time(bytes, true),
        "meta/v1.Duration" => numbers(bytes).map(|n| Some(Value::String(go_duration::format(n[0])))),
        QUANTITY => string(bytes, 1).map(|s| Some(Value::String(if s.is_empty() { "0".into() } else { s }))),
        INT_OR_STRING => int_or_string(bytes),
        _ if is_raw(message) => bytes_of(bytes, 1).and_then(|raw| json(raw, budget)),
        _ => return None,
    })
}

fn time(bytes: &[u8], micro: bool) -> Result<Option<Value>, ProtobufDecodeError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let numbers = numbers(bytes)?;
    let nanos = i32::try_from(numbers[1])
        .map_err(|_| ProtobufDecodeError::malformed("a time's nanoseconds are out of range"))?;
    let time =
        Timestamp::new(numbers[0], nanos).map_err(|_| ProtobufDecodeError::malformed("a time is out of range"))?;
    Ok(Some(Value::String(if micro { format!("{time:.6}") } else { format!("{time:.0}") })))
}

/// Returns the varint fields with tags 1 and 2.
fn numbers(bytes: &[u8]) -> Result<[i64; 2], ProtobufDecodeError> {
    let mut out = [0; 2];
    let mut reader = ProtobufFieldReader::new(bytes);
    while let Some((tag, wire)) = reader.next()? {
        if let (1 | 2, ProtobufWireValue::Varint(number)) = (tag, wire) {
            out[tag as usize - 1] = number as i64;
        }
    }
    Ok(out)
}

/// Returns the last length-delimited field with a tag, or no bytes if there is none.
pub fn bytes_of(bytes: &[u8], wanted: u32) -> Result<&[u8], ProtobufDecodeError> {
    let mut out: &[u8] = &[];
    let mut reader = ProtobufFieldReader::new(bytes);
    while let Some((tag, wire)) = reader.next()? {
        if let (true, ProtobufWireValue::Bytes(found)) = (tag == wanted, wire) {
            out = found;
        }
    }
    Ok(out)
}

fn string(bytes: &[u8], tag: u32) -> Result<String, ProtobufDecodeError> {
    let found = bytes_of(bytes, tag)?;
    String::from_utf8(found.to_vec()).map_err(|_| ProtobufDecodeError::malformed("a string is not UTF-8"))
}

fn json(raw: &[u8], budget: ProtobufDecodeBudget<'_>) -> Result<Option<Value>, ProtobufDecodeError> {
    if raw.is_empty() {
        return Ok(None);
    }
    let parsed = parse_json_with_budget(budget.values, raw);
    parsed
        .map(|parsed| Some(parsed.value))
        .map_err(|reason| ProtobufDecodeError::malformed(format!("raw JSON inside the message: {reason}")))
}

fn int_or_string(bytes: &[u8]) -> Result<Option<Value>, ProtobufDecodeError> {
    let mut is_string = false;
    let mut number = 0;
    let mut reader = ProtobufFieldReader::new(bytes);
    while let Some((tag, wire)) = reader.next()? {
        match (tag, wire) {
            (1, ProtobufWireValue::Varint(kind)) => is_string = kind == 1,
            (2, ProtobufWireValue::Varint(value)) => number = value as i64 as i32,
            _ => {}
        }
    }
    if is_string { string(bytes, 3).map(|s| Some(Value::String(s))) } else { Ok(Some(number.into())) }
}
