//! Node logic shared by controllers, the scheduler and the leader loop: health, Leases, fencing, outage reports, node
//! matching, taints and the deletion of a failed node's pods. It imports no controller.

pub(crate) mod failover;
pub mod fencing_lease;
pub mod fencing_opt_in;
pub mod health;
pub mod node_lease;
pub mod outage;
pub(crate) mod outlook;
pub mod placement;
pub mod pod_deletion;
pub mod problems;
pub(crate) mod storage_grace;
pub mod taints;
pub mod timers;
