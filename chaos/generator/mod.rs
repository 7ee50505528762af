//! Generated failover tests, which the simulation and lab machines share.
//!
//! ```text
//!   seed ──▶ Plan ──execute, on a Runner──▶ History ──check──▶ violations ──shrink──▶ a shorter Plan
//! ```
//!
//! **Invariant:** the oracle uses none of hactl's decisions. It judges by what runs and serves on the machines.

mod application;
mod history;
mod plan;
mod runner;

pub use application::{Application, CONTAINER, DATA_PATH, NAMESPACE, Resource, Storage, Strategy};
pub use history::{ApiView, Instance, NodeView, Observation, PodView};
pub use plan::{Action, Fault, Machine, Plan, Step};
pub use runner::Runner;
