//! The node proxy, hactl's counterpart of kube-proxy, CoreDNS and a CNI plugin: routes to pods on other machines,
//! Services, NetworkPolicies, DNS, Ingress and floating addresses.
//!
//! ```text
//!   masters ── feed ─▶ state ─┬─ tables (pure) ─▶ sync ─▶ nftables
//!      ▲        │             ├─ mesh (pure) ─▶ routes, tunnels
//!      │       disk           └─ dataplane, a process of its own ─┬─ dns · forward · ports
//!      │                                                          ├─ ingress ─▶ edge, a process without privileges
//!      │                                                          └─ floating ─▶ ARP
//!      └────── traffic, problems
//! ```
//! Start reading at `run`; `host` sets the kernel up, and `health` checks that the network works. The pod bridge and
//! pod addresses belong to the kubelet, which the proxy talks to through `rpc::link`.
//!
//! **Invariant:** the kernel's rules and the dataplane process keep working when this process or the masters stop. The
//! proxy never changes anything that belongs to another node.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod bench;
mod channels;
mod child;
mod config;
pub mod dataplane;
mod digest;
mod direct;
mod dns;
mod error;
mod feed;
pub mod firewall;
mod floating;
pub mod forward;
mod health;
mod host;
mod ingress;
mod kernel;
pub mod local_forwarder;
mod mesh;
mod network;
mod passive_hints;
mod ports;
mod priority;
mod problems;
mod reachability;
mod routes;
mod run;
mod sockets;
mod sync;
mod tables;
mod teardown;
mod traffic;

pub use child::parent as parent_connection;
pub use config::Config;
pub use error::Error;
pub use feed::hollow::{FeedStatus, HollowProxy};
pub use floating::api::{VirtualIpInputs, hold as hold_virtual_ip};
pub use kernel::backends::{BackendMonitor, read_backends};
pub use mesh::tunnel_port;
pub use run::run;
pub use tables::table_name;
pub use teardown::teardown;
