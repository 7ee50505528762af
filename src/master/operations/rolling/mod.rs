//! The masters' side of the operations that restart one machine after another: `hactl cluster upgrade`,
//! `hactl cluster reboot`, and the restart for changed settings. `docs/internals/upgrades.md` explains the design.
//!
//! ```text
//!   any master   service ─▶ plan ─▶ record          checks the preconditions and starts the operation
//!   leader       driver: record + cluster ─▶ decide ─▶ a call to an agent, or a write of the record
//!   any master   record ─▶ report                   status, problems and the gauge
//! ```
//! There is one record and one driver. `upgrade`, `reboot` and `restart` each decide the steps of one operation, with
//! what they share in `decide`. Like `plan` and `health`, they are pure. The agent on each machine (`rpc::machine`)
//! carries out the calls. The record is in `storage::rolling`, and the report in `status::rolling`.
//!
//! **Invariant:** the record states that a machine will be restarted before its agent is told so, and at most one
//! machine is restarted at a time.

mod cluster;
mod decide;
mod driver;
mod health;
mod plan;
mod reboot;
mod restart;
mod service;
#[cfg(test)]
mod tests;
mod upgrade;
pub(crate) mod versions;

pub use cluster::{ClusterView, LiveCluster, MachineView, RollingTarget};
pub use driver::RollingDriver;
pub use service::{RollingOperations, UpgradeService};
