//! The first stage of the failover: the leader's observations become one [`Verdict`] for each machine. The verdict is
//! stored in the Node, and the later stages read it there. Nothing here touches a pod. See `docs/internals/health.md`.
//!
//! ```text
//! Observations ─▶ Model::check ─▶ findings ─▶ sync_nodes ─▶ Node ─▶ Verdict::of
//! ```
//!
//! A missing heartbeat shows only that a kubelet does not reach a master, so the leader also asks the other nodes.
//! `model` runs the first three steps of each check, and the leader writes what the fourth returns.
//!
//! | Step | File | Turns | Into |
//! |---|---|---|---|
//! | 1. Witnesses | `witnesses` | how and when each node has joined | whose word counts |
//! | | `paths` | the nodes' reports of faulty paths | the machines at fault |
//! | | `suspects` | pings of the pods of late nodes | whether those are reachable |
//! | | `evidence`, `probe_history` | probes of a silent node's processes | whether those serve or are frozen |
//! | 2. The cluster | `doubt`, `model` | the number of lost and late nodes | whether the leader trusts its view |
//! | 3. One machine | `machine` | all of that, and the age of its heartbeat | the findings |
//! | | `memory` | its faults over time | whether it is unsteady or degraded |
//! | | `probation` | its heartbeats after a silence | whether its return counts |
//! | 4. The Node | `readiness`, `storage_grace` | its silence and reachability | conditions and annotations |
//! | | `taints` | its conditions | Kubernetes' taints |
//! | | `marks` | unsteady and degraded | the penalty and hactl's taints |
//!
//! `verdict` reads the result from the Node, and `status` describes it to the operator.
//!
//! # Adding a rule
//! - About when a machine counts as silent, down, degraded or at fault: in `machine`. A new input is a field of its
//!   `Facts`, which `model` fills from [`Observations`], or of its `Trouble` if the Node reports it.
//! - About what the Node then records: in `readiness/decide.rs`, with a row in its table and in its test.
//! - A delay goes into [`super::timing`], and a rule about the machine's pods into [`super::replica`].

mod doubt;
pub mod evidence;
mod machine;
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
mod witnesses;

pub(crate) use self::doubt::Loss;
pub use self::machine::NodeSilence;
pub use self::marks::{Degradation, Marks};
pub use self::memory::Now;
pub use self::model::{MIN_LATE_NODES, Model, NodeChange, Observations, Summary};
pub use self::paths::{MAX_PATH_FAULTS, MAX_PATH_REPORTS, PathFault, PathReport};
pub use self::readiness::{NodeLivenessObservations, reconcile, record_restart, sync_nodes};
pub(crate) use self::readiness::{STATUS_UNKNOWN_REASON, clear_saved_conditions};
pub use self::suspects::{PingTargets, ProbeOrder, ProbeResult, pod_addresses};
pub use self::verdict::{DEGRADED, Health, UNSTEADY, Verdict};
pub(crate) use self::verdict::{is_shutting_down, is_stalled, ready_condition};
pub(crate) use self::witnesses::{is_senior_to, witnessed_since};
