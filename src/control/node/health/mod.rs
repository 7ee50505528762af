//! The health model: one verdict for each machine.

pub mod evidence;
mod readiness;
mod verdict;

pub use self::readiness::{
    NodeLivenessObservations, PingTargets, REACHABLE_TOLERATION, RESTART_GRACE, pod_addresses, reconcile,
    record_restart, sync_nodes,
};
pub(crate) use self::readiness::{STATUS_UNKNOWN_REASON, clear_saved_conditions, is_stalled};
pub use self::verdict::{DEGRADED, Health, UNSTEADY, Verdict};
