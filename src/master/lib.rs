//! One master: consensus, the API and peer ports, node sessions, certificate signing, and the leader's loops.
//!
//! ```text
//!   create / join ─▶ <data-dir>/pki, master.json          once
//!   run ─┬─ consensus                                     the replicated state
//!        ├─ ports      6443: TLS ─▶ identity ─┬─ gRPC  ─▶ service::{cluster, node, bench}
//!        │                                    └─ HTTP  ─▶ apiserver
//!        │             6444: TLS ─▶ peer      ─── gRPC  ─▶ service::peer
//!        ├─ sessions   the nodes that dialled this master
//!        ├─ leader     while this member leads
//!        └─ upkeep     membership of its own, certificates, reports to the leader
//! ```
//! Read [`run`] first: it is the start-up in order.
//!
//! Not here: what should happen to objects (`control`), the HTTP contract (`apiserver`), how a log is replicated
//! (`consensus`).
//!
//! **Invariant:** whoever calls is known by a verified certificate before any handler sees the request; a name in a
//! request never replaces it.

mod addresses;
mod agreement;
pub mod audit;
mod bounds;
mod certificates;
mod cloud;
mod config;
mod connections;
mod disk;
pub mod epoch;
mod error;
mod fence;
mod health;
mod issuers;
mod keys;
mod latency;
pub mod leader;
mod metrics;
mod network;
mod own;
mod peers;
mod ports;
mod reachability;
mod records;
mod relocation;
mod response_budget;
mod rotate;
mod run;
mod service;
pub mod sessions;
mod setup;
mod signing;
pub mod snapshot;
mod stalls;
mod standing;
mod store;
mod streams;
mod tokensecrets;
mod trust;
mod tunnel_probe;
mod upkeep;
mod usage;
pub mod versions;

pub use apiserver::Limits;
pub use bounds::PortLimits;
pub use config::{AddressState, Config, MasterFile, Timing, host};
pub use consensus::THREAD_NAME as CONSENSUS_THREAD;
pub use error::Error;
pub use fence::known_epoch;
pub use latency::sync_times;
pub use metrics::text as recorded;
pub use reachability::connect as probe_tcp;
pub use run::run;
pub use setup::{
    ClosedPeerPorts, Create, Created, Join, JoinMaster, Joined, check_peer_ports, closed_peer_ports, create, join,
    join_instance, noted_masters, probe, write_kubeconfig,
};
pub use store::StoreBounds;
pub use trust::{Offline, renew_offline};
pub use tunnel_probe::TUNNEL_PROBE;

#[cfg(test)]
mod tests;
