//! Detects the machines that this node cannot reach, without the masters. See `docs/internals/reachability.md`.
//!
//! `peer` judges whether a node responds, `sampler` what its path loses, and `doubt` this node itself. `detector`
//! decides which nodes to check. These are pure. `transport` has the sockets, and `driver` connects the two sides.
//!
//! **Invariant:** only this node's own probes make another node a suspect. Alerts and hints just start a check.

mod detector;
mod doubt;
mod driver;
mod hints;
mod observations;
mod peer;
mod sampler;
mod suspects;
#[cfg(test)]
mod tests;
mod transport;

use crate::feed::network_state::NetworkState;
pub use driver::{Channels, run};
pub use hints::Hints;
pub use observations::Observations;
pub use suspects::Suspects;
pub use transport::MIN_MTU;

/// The UDP and TCP port of the failure detector, on each node's gateway address.
pub const PORT: u16 = 6445;
/// A port that the node's rules translate to [`PORT`], because firewalld 2.2 admits only translated connections. UDP
/// cannot rely on it alone: a flow that starts before the rules exist is never translated.
pub const TRANSLATED_PORT: u16 = 6442;
/// In a cluster of up to this size, the detector probes every node all the time.
pub const FULLY_PROBED_NODES: usize = 5;

/// Returns whether the cluster is so large that the detector needs hints from unanswered Service connections.
pub fn needs_passive_hints(view: &NetworkState) -> bool {
    view.nodes("").nth(FULLY_PROBED_NODES).is_some()
}
