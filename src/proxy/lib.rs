//! The node proxy, hactl's counterpart of kube-proxy, CoreDNS and a CNI plugin: routes to pods on other machines,
//! Services, NetworkPolicies, DNS, Ingress and floating addresses.
//!
//! ```text
//!   masters ── feed ─▶ state ─┬─ tables (pure) ─▶ sync ─▶ nftables
//!      ▲        │             ├─ mesh (pure) ─▶ routes, tunnels
//!      │       disk           └─ dataplane, a process of its own ─┬─ dns · ingress · forward · ports
//!      │                                                          └─ floating ─▶ ARP
//!      └────── traffic, problems
//! ```
//! Start reading at `run`; `health` checks that the network works. The pod bridge and pod addresses belong to the
//! kubelet, which the proxy talks to through `rpc::link`.
//!
//! **Invariant:** the kernel's rules and the dataplane process keep working when this process or the masters stop. The
//! proxy never changes anything that belongs to another node.

pub mod bench;
pub mod dataplane;
mod dns;
mod error;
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
mod run;
mod sockets;
mod sync;
mod tables;
mod traffic;

pub use error::Error;
pub use floating::api::hold as hold_virtual_ip;
pub use mesh::tunnel_port;
pub use run::{run, teardown};
pub use tables::table_name;

/// Configuration of the node proxy.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's data directory. The proxy keeps its files in the subdirectory `proxy`.
    pub data_dir: std::path::PathBuf,
    /// ID of the cluster, from which the names of network interfaces are derived.
    pub cluster_id: String,
    /// Name of the Node object that this proxy serves.
    pub node_name: String,
    /// Name of the node's pod bridge, which may not exist yet. The node's nftables table is named after it.
    pub bridge: String,
}

/// Returns the first 8 bytes of the SHA-256 hash of `text`, which are the same on every machine.
fn digest(text: &(impl AsRef<[u8]> + ?Sized)) -> [u8; 8] {
    *ring::digest::digest(&ring::digest::SHA256, text.as_ref()).as_ref().first_chunk().expect("32 bytes")
}
