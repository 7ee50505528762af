//! The master role: consensus, the API and peer ports, node sessions, certificate signing and the leader's loops.
//!
//! ```text
//!   create / join ─▶ <data-dir>/pki, master.json          once
//!   run ─┬─ consensus                                     the replicated state
//!        ├─ server     6443: TLS ─▶ identity ─┬─ gRPC  ─▶ grpc::{cluster, node, bench}
//!        │                                    └─ HTTP  ─▶ apiserver
//!        │             6444: TLS ─▶ peer      ─── gRPC  ─▶ grpc::peer
//!        ├─ sessions   the nodes that dialled this master
//!        ├─ operations automatic certificates, backups, manifests, key rotations and upgrades
//!        ├─ leader     while this member leads: the controllers, and the leader-only tasks
//!        └─ membership becoming a voter, fencing, reports to the leader
//! ```
//! Start reading at [`run()`], which lists the start-up stages and all tasks. Each component is a struct with the
//! handles that it uses, and `startup` connects them. The modules form layers, which
//! `tests/repository/modules.rs` lists.
//!
//! Controllers are in `control`, the Kubernetes HTTP API in `apiserver` and log replication in `consensus`.
//!
//! **Invariant:** the caller's identity comes from a verified certificate before any handler sees the request. A name
//! inside a request never overrides it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

mod aggregation;
mod check;
mod clock;
mod config;
mod controllers;
mod error;
mod grpc;
pub mod health;
pub mod leader;
mod machines;
mod network;
mod oidc;
mod operations;
mod peers;
mod quarantine;
mod run;
pub mod sessions;
pub mod settings;
pub mod snapshot;
mod startup;

pub use apiserver::ApiServerLimits;
pub use check::Check;
pub use config::{
    AcmeConfig, AddressChanges, AuditLogConfig, BootstrapFile, Config, ListenerConnectionLimits, ManifestFolderConfig,
    RaftTimeoutConfig, host, lifetimes, shell_word,
};
pub use consensus::THREAD_NAME as CONSENSUS_THREAD;
pub use controllers::token_secrets::TOKEN_REVOCATION_DELAY;
pub use error::Error;
pub use membership::bootstrap::{
    ClusterJoinOptions, ClusterJoinResult, CreateClusterOptions, CreateClusterResult, MasterJoinOptions,
    UnreachablePeerPorts, check_peer_ports, closed_peer_ports, create, join, join_instance, last_known_masters, probe,
    write_kubeconfig,
};
pub use membership::fence::{known_epoch, successor};
pub use membership::tunnel_probe::TUNNEL_PROBE;
pub use operations::backup::retention::check_name as check_snapshot_name;
pub use operations::rolling::versions::StateVersionUpgrader;
pub use operations::rolling::{ClusterView, MachineView, RollingDriver, RollingOperations, RollingTarget};
pub use peers::port_probe::connect as probe_tcp;
pub use pki::key_files;
pub use pki::trust::{RenewalOptions, renew_offline, repair_node_certificate};
pub use run::run;
pub use server::listeners::DISTRUST_DELAY;
pub use server::metrics::{
    install as install_metrics, render as render_process_metrics, render_node_metrics, run_upkeep as run_metrics_upkeep,
};
pub use status::{describe_objects, json as status_json};
pub use storage::fsync_latency::measure_fsync_latency;
pub use storage::limits::StoreLimits;

pub mod membership;
mod pki;
pub mod server;
mod status;
mod storage;
#[cfg(test)]
#[path = "../../tests/support/webhooks.rs"]
mod test_webhooks;
#[cfg(test)]
mod tests;
