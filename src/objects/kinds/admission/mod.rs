//! The kinds of `admissionregistration.k8s.io`: admission webhook configurations, admission policies and their
//! bindings.

pub(crate) mod client_config;
mod match_resources;
mod matching;
pub(super) mod policies;
pub(super) mod policy_bindings;
pub(super) mod webhooks;
