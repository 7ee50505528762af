//! Tests of tokens, reviews, signer permissions and the audit log.

pub(crate) mod audit;
pub(crate) mod reviews;
pub(crate) mod signers;
pub(crate) mod tokens;
