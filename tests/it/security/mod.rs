//! Tests of authentication, certificates, the JSON parser and encryption at rest.

pub(crate) mod authentication;
pub(crate) mod certificates;
mod json_features;
pub(crate) mod secrets;
mod stolen_disk;
