//! Converts between Kubernetes protobuf bodies and JSON. One decoder and one encoder handle every kind, driven by
//! [`objects::schema`].
//!
//! ```text
//! "k8s\0" Unknown { typeMeta { apiVersion, kind }, raw, … } ◀──schema──▶ { "apiVersion", "kind", … }
//! ```
//!
//! The published descriptors do not distinguish Go pointers from values, and Go encodes values even when they are zero.
//! The decoder therefore drops empty strings (except for the few pointers where they are meaningful), and drops zero
//! and false for optional fields that Go holds by value. The schema marks both cases.
//!
//! **Invariant:** no input makes the decoder panic, recurse deeper than `MAX_DEPTH`, or allocate more than a small
//! multiple of the body.

mod decode;
mod encode;
pub(crate) mod framing;
mod json_reader;
mod memo;
mod metadata;
mod scalar;
mod wire;

pub use decode::decode;
pub use encode::{encode, encode_with, list_head, load_schema};
pub use framing::list_item;
pub use memo::Memo;
pub use metadata::MetadataEncoder;
pub use wire::{MAGIC, ProtobufDecodeError};

/// The media type of Kubernetes protobuf bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
