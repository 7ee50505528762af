//! The health model: one verdict for each machine. See `docs/internals/health.md`.
//!
//! ```text
//! Observations ─▶ Model::check ─▶ findings ─▶ sync_nodes ─▶ Node ─▶ Verdict::of
//! ```

mod doubt;
pub mod evidence;
mod liveness;
mod marks;
mod memory;
mod model;
mod paths;
mod probation;
mod probe_history;
mod readiness;
pub(crate) mod status;
pub(crate) mod storage_grace;
mod suspects;
pub mod taints;
#[cfg(test)]
mod tests;
mod verdict;

pub use self::doubt::DOUBT_PERIOD;
pub(crate) use self::doubt::Loss;
pub(crate) use self::liveness::confirm_alive;
pub use self::marks::{Degradation, Marks};
pub use self::memory::{EPISODE_GAP, Now};
pub use self::model::{
    LATE_AFTER, MAX_GRACE_EXTENSION, MIN_LATE_NODES, Model, NodeChange, NodeSilence, Observations, Summary,
};
pub use self::paths::{MAX_PATH_FAULTS, MAX_PATH_REPORTS, PathFault, PathReport};
pub use self::readiness::{
    NodeLivenessObservations, PingTargets, REACHABLE_TOLERATION, RESTART_GRACE, pod_addresses, reconcile,
    record_restart, sync_nodes,
};
pub(crate) use self::readiness::{STATUS_UNKNOWN_REASON, clear_saved_conditions, is_stalled};
pub use self::suspects::{ProbeOrder, ProbeResult};
pub use self::verdict::{DEGRADED, Health, UNSTEADY, Verdict};
