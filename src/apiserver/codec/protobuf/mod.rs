//! Converts between Kubernetes protobuf bodies and JSON. One decoder and one encoder handle every kind, driven by a
//! table of messages.
//!
//! ```text
//! "k8s\0" Unknown { typeMeta { apiVersion, kind }, raw, … } ◀──schema──▶ { "apiVersion", "kind", … }
//! ```
//!
//! The published descriptors do not distinguish Go pointers from values, and Go encodes values even when they are zero.
//! The decoder therefore drops empty strings (except for the few pointers where they are meaningful), and drops zero
//! and false for optional fields that Go holds by value. The table marks both cases.
//!
//! **Invariant:** no input makes the decoder panic, recurse deeper than `MAX_DEPTH`, or allocate more than a small
//! multiple of the body.

mod decode;
mod encode;
mod scalar;
mod schema;

use std::cell::Cell;

pub use decode::{ProtobufDecodeError, decode};
pub use encode::{ProtobufListEncoder, encode};

/// The media type of Kubernetes protobuf bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

use crate::codec::json;

/// The four bytes that start every Kubernetes protobuf body.
pub const MAGIC: &[u8; 4] = b"k8s\0";

/// Tracks the nesting depth and the remaining value budget while a protobuf body is decoded.
#[derive(Clone, Copy)]
struct DecodeBudget<'a> {
    /// The number of enclosing messages.
    depth: u32,
    /// The remaining number of values that the body may contain.
    values: &'a Cell<usize>,
}

impl DecodeBudget<'_> {
    /// Returns the budget for a nested message, or an error if the nesting is too deep.
    fn descend(self) -> Result<Self, ProtobufDecodeError> {
        let depth = self.depth + 1;
        if depth > MAX_DEPTH {
            Err(ProtobufDecodeError::malformed("it is nested too deeply"))
        } else {
            Ok(Self { depth, ..self })
        }
    }

    /// Counts one decoded value, and fails if the body has too many.
    fn count_value(self) -> Result<(), ProtobufDecodeError> {
        json::consume_budget(self.values, 1).ok_or_else(|| ProtobufDecodeError::malformed(json::TOO_MANY_VALUES))
    }
}

/// Maximum nesting depth of protobuf messages. The deepest real ones are the schemas of custom resources.
const MAX_DEPTH: u32 = 64;
