//! Records the kubelet's calls as metrics, and writes the Prometheus text format.

pub(crate) mod exposition;
pub(crate) mod operations;
