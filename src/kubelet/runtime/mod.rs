//! The kubelet's interfaces to a container runtime, and their implementations.
//!
//! A runtime makes no decisions. It lists, creates, starts, signals and removes sandboxes and containers on request,
//! and only those that carry its cluster and node labels. `contract` holds the tests that every implementation must
//! pass. **Invariant:** only the folder of a runtime names it, and only [`select`] selects one.

#[cfg(test)]
pub(crate) mod contract;
pub mod docker;
pub mod hollow;
pub(crate) mod images;
pub(crate) mod instrumented;
pub mod metrics;
mod netns;
pub(crate) mod network;
pub(crate) mod processes;
mod profile;
pub mod select;
mod services;
mod types;

pub use profile::ContainerRuntimeConventions;

pub use services::*;
pub use types::*;

/// Returns a short hash of the cluster ID and node UID, which prefixes the names of the node's containers and networks.
pub fn short_hash(cluster_id: &str, node_uid: &str) -> String {
    let text = format!("{cluster_id}/{node_uid}");
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..4])
}
