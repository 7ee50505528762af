//! The stages of a master's start. Each takes the values of earlier stages and returns its own.
//!
//! ```text
//! identity ─▶ listeners ─▶ store ─▶ services ─▶ operations ─▶ handlers
//! ```
//!
//! **Invariant:** only `run.rs` uses these values. A component gets the handles that it uses, never a stage.

mod boot;
pub mod handlers;
pub mod identity;
pub mod listeners;
pub mod operations;
pub mod services;
pub mod store;
