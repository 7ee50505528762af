//! The clients with which commands reach a cluster, and the credentials that they use.

pub mod admin;
pub mod api;
pub mod credentials;
