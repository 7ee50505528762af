//! Resource usage measurement, the kubelet's metrics, and the read-only HTTP API that serves them.

pub(crate) mod disk_usage;
pub(crate) mod endpoint;
mod exposition;
pub(crate) mod operations;
pub(crate) mod probes;
pub(crate) mod server;
pub(crate) mod usage;
pub(crate) mod volumes;
