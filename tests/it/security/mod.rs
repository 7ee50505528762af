//! Tests of authentication, certificates, privileges, the JSON parser and encryption at rest.

pub(crate) mod authentication;
pub(crate) mod certificates;
mod json_features;
mod privileges;
pub(crate) mod secrets;
mod stolen_disk;
