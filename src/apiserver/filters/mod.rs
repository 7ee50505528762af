//! The steps that surround every request handler: authentication, impersonation, concurrency and rate limits, audit
//! logging, metrics and revocation.

pub(crate) mod access;
pub mod audit;
pub(crate) mod authn;
pub(crate) mod impersonation;
pub(crate) mod limits;
pub mod rate_limit;
pub(crate) mod request_metrics;
pub(crate) mod revocation;
