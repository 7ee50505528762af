//! Tests of authentication, certificates and encryption at rest.

pub(crate) mod authentication;
pub(crate) mod certificates;
pub(crate) mod secrets;
