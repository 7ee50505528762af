//! Controllers for node lifecycle, eviction rate limits, pod CIDRs, fencing leases and the masters' label.

mod capacity;
pub(crate) mod eviction_limiter;
pub(crate) mod fencing;
pub(crate) mod master_label;
pub(crate) mod node_ipam;
pub mod node_lifecycle;
