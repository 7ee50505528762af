//! The JSON, YAML and Kubernetes protobuf encodings of request and response bodies.

pub(crate) mod go_duration;
pub(crate) mod json;
pub mod protobuf;
pub mod yaml;

pub use json::{BodyParseError, ParsedRequestBody, parse_json, parse_yaml};
