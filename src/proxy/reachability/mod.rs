//! Detects the machines that this node cannot reach, without the masters. See `docs/internals/reachability.md`.
//!
//! `peer` judges one node and `detector` decides which nodes to check; both are pure. `transport` has the sockets, and
//! `driver` connects the two.
//!
//! **Invariant:** only this node's own probes make another node a suspect. Alerts and hints just start a check.

mod detector;
mod driver;
mod hints;
pub mod passive;
mod peer;
mod suspects;
#[cfg(test)]
mod tests;
mod transport;

pub use driver::{Channels, run};
pub use hints::Hints;
pub use suspects::Suspects;

/// The UDP and TCP port of the failure detector, on each node's gateway address.
pub const PORT: u16 = 6445;
/// A port that the node's rules translate to [`PORT`], because firewalld 2.2 admits only translated connections. UDP
/// cannot rely on it alone: a flow that starts before the rules exist is never translated.
pub const TRANSLATED_PORT: u16 = 6442;
