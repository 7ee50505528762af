//! The master's listeners and their limits, health checks, metrics and the audit log.

pub mod audit;
pub(crate) mod audit_layer;
pub(crate) mod connections;
pub(crate) mod csr_audit;
pub(crate) mod health;
pub(crate) mod limits;
pub(crate) mod listeners;
pub(crate) mod metrics;
pub(crate) mod no_leader;
pub(crate) mod request;
pub(crate) mod response_budget;
pub(crate) mod revocation;
pub(crate) mod settings_audit;
pub(crate) mod shedding;
pub(crate) mod slow_clients;
pub(crate) mod webhook_monitor;
