//! Restoring a snapshot, recovering from one master, and replacing this machine's master. Each has three stages:
//!
//! ```text
//! observe ─▶ Facts ─▶ decide ─▶ a plan, which the command line shows and confirms ─▶ apply
//!                        └────▶ a Refusal with its remedy
//! ```
//!
//! [`observe`] changes nothing, and [`decide`] is pure. A master that learns of a later epoch goes through the stages
//! of a replacement by itself.
//!
//! **Invariant:** no database is deleted. It is moved aside, because it may hold the last copy of some data. Every step
//! of [`apply`] can be repeated after an interruption.

pub mod apply;
mod aside;
pub mod decide;
pub mod masters;
pub mod observe;
pub(crate) mod rejoin;
pub mod target;
#[cfg(test)]
mod tests;

pub use self::aside::Aside;
pub use crate::recovery_refusal::{REJOIN_WARNING, Refusal};
