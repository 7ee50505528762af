//! The protobuf wire format: reading and writing single fields, and the limits and errors of decoding.

use std::cell::Cell;

use prost::encoding::{WireType, decode_key, decode_varint, encode_varint, encoded_len_varint};

use crate::codec::json;

/// The four bytes that start every Kubernetes protobuf body.
pub const MAGIC: &[u8; 4] = b"k8s\0";

/// Tracks the nesting depth and the remaining value budget while a protobuf body is decoded.
#[derive(Clone, Copy)]
pub struct ProtobufDecodeBudget<'a> {
    /// The number of enclosing messages.
    pub depth: u32,
    /// The remaining number of values that the body may contain.
    pub values: &'a Cell<usize>,
}

impl ProtobufDecodeBudget<'_> {
    /// Returns the budget for a nested message, or an error if the nesting is too deep.
    pub fn descend(self) -> Result<Self, ProtobufDecodeError> {
        let depth = self.depth + 1;
        if depth > MAX_DEPTH {
            Err(ProtobufDecodeError::malformed("it is nested too deeply"))
        } else {
            Ok(Self { depth, ..self })
        }
    }

    /// Counts one decoded value, and fails if the body has too many.
    pub fn count_value(self) -> Result<(), ProtobufDecodeError> {
        json::consume_budget(self.values, 1).ok_or_else(|| ProtobufDecodeError::malformed(json::TOO_MANY_VALUES))
    }
}

/// Maximum nesting depth of protobuf messages. The deepest real ones are the schemas of custom resources.
const MAX_DEPTH: u32 = 64;

/// The reason why a protobuf body could not be decoded. The message is sent to the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufDecodeError {
    /// The body is not valid Kubernetes protobuf, or exceeds a decoding limit.
    #[error("the protobuf body is malformed: {0}")]
    Malformed(String),
    /// The envelope names a kind that has no protobuf message.
    #[error("no kind \"{kind}\" is registered for version \"{api_version}\"")]
    UnknownKind {
        /// The `apiVersion` in the envelope.
        api_version: String,
        /// The kind in the envelope.
        kind: String,
    },
}

impl ProtobufDecodeError {
    /// Creates the error for a malformed protobuf body.
    pub fn malformed(reason: impl Into<String>) -> Self {
        Self::Malformed(reason.into())
    }
}

/// The value of one protobuf field, by wire type.
pub enum ProtobufWireValue<'a> {
    /// A varint, which holds an integer or a boolean.
    Varint(u64),
    /// A fixed 64-bit value, which holds a double.
    Fixed64(u64),
    /// A length-delimited value: a string, bytes, a message or a packed list.
    Bytes(&'a [u8]),
    /// A fixed 32-bit value, which the schema never uses.
    Fixed32,
}

/// Reads the fields of an encoded protobuf message one by one.
pub struct ProtobufFieldReader<'a> {
    rest: &'a [u8],
}

impl<'a> ProtobufFieldReader<'a> {
    /// Creates a reader at the first field of an encoded message.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the tag and value of the next field, or `None` at the end of the message.
    ///
    /// # Errors
    /// Fails if the field is truncated or malformed.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<(u32, ProtobufWireValue<'a>)>, ProtobufDecodeError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let (tag, wire) = decode_key(&mut self.rest).map_err(|e| ProtobufDecodeError::malformed(e.to_string()))?;
        let value = match wire {
            WireType::Varint => ProtobufWireValue::Varint(self.varint()?),
            WireType::SixtyFourBit => {
                let bytes = self.take(8)?;
                ProtobufWireValue::Fixed64(bytes.iter().rev().fold(0, |all, byte| all << 8 | u64::from(*byte)))
            }
            WireType::ThirtyTwoBit => self.take(4).map(|_| ProtobufWireValue::Fixed32)?,
            WireType::LengthDelimited => {
                let length = usize::try_from(self.varint()?)
                    .map_err(|_| ProtobufDecodeError::malformed("a length is too large"))?;
                ProtobufWireValue::Bytes(self.take(length)?)
            }
            WireType::StartGroup | WireType::EndGroup => {
                return Err(ProtobufDecodeError::malformed("groups are not used"));
            }
        };
        Ok(Some((tag, value)))
    }

    /// Returns whether all bytes have been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads one varint without a key, as in a packed list.
    ///
    /// # Errors
    /// Fails if the varint is truncated or too long.
    pub fn varint(&mut self) -> Result<u64, ProtobufDecodeError> {
        decode_varint(&mut self.rest).map_err(|e| ProtobufDecodeError::malformed(e.to_string()))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], ProtobufDecodeError> {
        let (head, tail) = self
            .rest
            .split_at_checked(length)
            .ok_or_else(|| ProtobufDecodeError::malformed("it ends inside a field"))?;
        self.rest = tail;
        Ok(head)
    }
}

/// Writes a length-delimited protobuf field.
#[inline]
pub fn write_bytes(tag: u32, bytes: &[u8], out: &mut Vec<u8>) {
    push_key(tag, WireType::LengthDelimited, out);
    push_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Writes a varint protobuf field.
#[inline]
pub fn write_varint(tag: u32, number: u64, out: &mut Vec<u8>) {
    push_key(tag, WireType::Varint, out);
    push_varint(number, out);
}

/// Writes a protobuf field of the type `double`.
pub fn write_double(tag: u32, number: f64, out: &mut Vec<u8>) {
    push_key(tag, WireType::SixtyFourBit, out);
    out.extend_from_slice(&number.to_le_bytes());
}

/// Writes a length-delimited field whose content `write` appends. One byte is reserved for the length, so only content
/// of 128 bytes or more has to be moved.
#[inline]
pub fn write_nested<T>(tag: u32, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    push_key(tag, WireType::LengthDelimited, out);
    out.push(0);
    let start = out.len();
    let result = write(out);

    let end = out.len();
    let length = (end - start) as u64;
    if length < 0x80 {
        out[start - 1] = length as u8;
    } else {
        let shift = encoded_len_varint(length) - 1;
        out.resize(end + shift, 0);
        out.copy_within(start..end, start + shift);
        encode_varint(length, &mut &mut out[start - 1..]);
    }
    result
}

#[inline]
fn push_key(tag: u32, wire: WireType, out: &mut Vec<u8>) {
    push_varint(u64::from(tag) << 3 | wire as u64, out);
}

/// Appends a varint. Most keys and lengths take one byte.
#[inline]
fn push_varint(number: u64, out: &mut Vec<u8>) {
    if number < 0x80 { out.push(number as u8) } else { encode_varint(number, out) }
}
