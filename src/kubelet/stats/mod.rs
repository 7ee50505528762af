//! Resource usage measurement, the kubelet's metrics, and the read-only HTTP API that serves them.

pub(crate) mod disk_usage;
pub(crate) mod endpoint;
pub(crate) mod server;
pub(crate) mod usage;
pub(crate) mod volumes;
