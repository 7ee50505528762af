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
//! The modules form layers, which `tests/repository/modules.rs` lists.
//! The masters decide which pods run where, and the proxy handles Service traffic and DNS.
//!
//! **Invariants:** this crate lists and changes only resources that carry the labels of both its cluster and its node.
//! A pod is stopped only when it is deleted or is absent from a confirmed full assignment.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod bench;
mod cgroups;
mod client;
mod components;
mod config;
mod dependencies;
mod devices;
mod error;
mod eviction;
pub mod fencing;
mod host;
mod image;
mod network;
pub mod node;
mod plan;
mod plugins;
mod pod;
mod probe;
mod run;
pub mod runtime;
mod session;
mod spec;
mod stats;
mod store;
mod streams;
mod teardown;
mod telemetry;
#[cfg(test)]
mod tests;
pub mod util;
mod volumes;

pub use client::planned_stop::PlannedStop;
pub use client::pod_test::PodTester;
pub use client::restart_announcement::RestartNotifier;
pub use client::uplink::{ConnectError, IncomingMasterMessages, MasterConnector};
pub use config::{
    Config, EvictionThresholds, ImageGcPolicy, LoginSources, NodeCapacityOverrides, NodePolicy, ReservedResources,
};
pub use dependencies::{KubeletDependencies, Options};
pub use error::Error;
pub use host::{Host, HostStats, HostSystemIdentifiers, LinuxHost, interfaces, machine_id};
pub use image::import::import_images;
pub use node::ownership::is_copy;
pub use run::{run, run_with_certificates, run_with_dependencies};
pub use runtime::network::bridge_interface;
pub use store::checkpoint::checkpointed_masters;
pub use teardown::{AssignedPods, kill_containers, release_volumes, teardown};
pub use volumes::csi::private_root_dir;
pub use volumes::plugins::provisioned as provisioned_volumes;
