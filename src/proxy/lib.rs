//! One node's traffic: the way to pods on other machines, Services, NetworkPolicies, DNS, Ingress and floating addresses.
//!
//! ```text
//!   masters ── feed ──▶ View ─┬─ tables (pure) ─▶ sync ─▶ nftables
//!      ▲        │             ├─ mesh (pure) ─▶ routes, tunnels
//!      │       disk           └─ dataplane, a process of its own ─┬─ dns · ingress · forward · ports
//!      │                                                          └─ floating ─▶ ARP
//!      └────── traffic, problems
//! ```
//! Start reading at `run`; `health` checks that all of it works.
//! Not here: the bridge and the addresses of pods (the kubelet, met through `rpc::link`).
//!
//! **Invariant:** the kernel's rules and the dataplane process stay when this process or the masters go; nothing is touched that is
//! not this node's.

pub mod bench;
pub mod dataplane;
mod dns;
mod feed;
pub mod firewall;
mod floating;
pub mod forward;
mod health;
mod ingress;
mod kernel;
mod mesh;
mod ports;
mod problems;
mod quarantine;
mod run;
mod sockets;
mod stale_flows;
mod sync;
mod tables;
mod traffic;
mod view;

pub use floating::api::hold as hold_virtual_ip;
pub use mesh::tunnel_port;
pub use run::{run, teardown};

#[derive(Clone, Debug)]
pub struct Config {
    pub data_dir: std::path::PathBuf,
    pub cluster_id: String,
    pub node_name: String,
    /// The interface of this node's pods, which need not be there yet. The node's table is named after it.
    pub bridge: String,
}

/// What the machine refused, in words for its operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn of<E: std::fmt::Display>(doing: impl std::fmt::Display) -> impl FnOnce(E) -> Self {
        move |error| Self(format!("{doing}: {error}"))
    }
}

/// The same for the same text, on every machine.
fn digest(text: &(impl AsRef<[u8]> + ?Sized)) -> [u8; 8] {
    *ring::digest::digest(&ring::digest::SHA256, text.as_ref()).as_ref().first_chunk().expect("32 bytes")
}
