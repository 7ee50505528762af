//! Controllers for node lifecycle, eviction rate limits, pod CIDRs and fencing leases.

pub(crate) mod deadlines;
pub(crate) mod eviction_limiter;
pub(crate) mod fencing;
pub(crate) mod node_ipam;
pub mod node_lifecycle;
mod pod_health;
