//! Resource usage measurement, and the kubelet's read-only HTTP API that serves it.

pub(crate) mod disk_usage;
pub(crate) mod endpoint;
pub(crate) mod usage;
