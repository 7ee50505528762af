//! Generated failover tests, which the simulation and lab machines share.
//!
//! ```text
//!   seed ──▶ Plan ──execute, on a Runner──▶ History ──check──▶ violations ──shrink──▶ a shorter Plan
//! ```
//!
//! **Invariant:** the oracle uses none of hactl's decisions. It judges by what runs and serves on the machines, and by
//! the records that the applications have acknowledged.

mod application;
mod draw;
mod execute;
mod fixed;
mod history;
mod journal;
mod oracle;
mod plan;
mod runner;
mod shrink;
mod stores;
mod tally;

pub use application::{
    AccessMode, Application, CONTAINER, DATA_PATH, NAMESPACE, PEERS_SUFFIX, PORT, Resource, Storage, Strategy,
};
pub use execute::execute;
pub use fixed::{FIXED_PLANS, FixedPlan};
pub use history::{ApiView, History, Instance, NodeView, Observation, PodView};
pub use journal::Journal;
pub use oracle::{Margins, Violation, check};
pub use plan::{Action, Fault, Machine, Plan, Step};
pub use runner::{Command, Outcome, Runner};
pub(crate) use shrink::minimize;
pub use shrink::shrink;
pub(crate) use stores::Stores;
pub use tally::Tally;
