//! Tests of tokens, reviews, signer permissions, console sessions and the audit log.

pub(crate) mod audit;
mod cluster_api;
pub(crate) mod console;
pub(crate) mod reviews;
mod revocation;
pub(crate) mod signers;
pub(crate) mod tokens;
