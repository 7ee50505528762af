//! The kubelet: runs the pods that the masters assign to this node on the local container runtime and reports their
//! status.
//!
//! ```text
//!   masters ──session──► assignment ──► plan (pure) ──► sync ──► container runtime
//!      ▲                                   ▲                        │
//!      └──────────── status ◄──────────────┴──── observed ◄─────────┘
//! ```
//!
//! [`run()`] creates the parts and gives each the handles that it needs; no part knows the whole.
//! The masters decide which pods run where, and the proxy handles Service traffic and DNS.
//!
//! **Invariants:** this crate lists and changes only resources that carry the labels of both its cluster and its node.
//! A pod is stopped only when it is deleted or is absent from a confirmed full assignment.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod bench;
mod client;
mod components;
mod config;
mod dependencies;
mod devices;
mod error;
pub mod fencing;
mod image;
mod network;
pub mod node;
mod plugins;
mod pod;
mod run;
pub mod runtime;
mod spec;
mod stats;
mod store;
mod streams;
mod teardown;
#[cfg(test)]
mod tests;
pub mod util;
mod volumes;

pub use client::restart_announcement::RestartNotifier;
pub use client::uplink::{ConnectError, IncomingMasterMessages, MasterConnector};
pub use config::{Config, NodeCapacityOverrides, ReservedResources};
pub use dependencies::{KubeletDependencies, Options};
pub use error::Error;
pub use image::gc::ImageGcPolicy;
pub use network::bridge_interface;
pub use node::host::{Host, HostStats, HostSystemIdentifiers};
pub use node::ownership::{is_copy, machine_id};
pub use node::pressure::EvictionThresholds;
pub use pod::checkpoint::checkpointed_masters;
pub use run::{run, run_with_certificates, run_with_dependencies};
pub use teardown::{kill_containers, release_volumes, teardown};
pub use volumes::csi::private_root_dir;
pub use volumes::plugins::provisioned as provisioned_volumes;
