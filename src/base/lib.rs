//! The mechanisms that all roles share: supervised tasks, durable files, commands, back-off and health conditions.
//!
//! This crate knows nothing of Kubernetes, and the pure crates do not import it.

#![expect(clippy::disallowed_methods, reason = "this crate implements their replacements")]

pub mod backoff;
pub mod clock_step;
pub mod command;
pub mod dial;
pub mod disk_latency;
pub mod error;
pub mod fs;
pub mod health;
pub mod limit;
pub mod memory;
pub mod notify;
pub mod task;
pub mod tcp;
mod thread_safe;
