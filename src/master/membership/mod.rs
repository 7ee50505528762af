//! The life of a Raft member: bootstrap and join, addresses, epochs and fencing, hash checks and version upgrades.

pub(crate) mod address_change;
pub(crate) mod addresses;
pub(crate) mod bootstrap;
pub mod epoch;
pub(crate) mod epoch_proof;
mod error;
pub(crate) mod fence;
pub(crate) mod hash_check;
pub(crate) mod heartbeat_relay;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod port_probe;
pub(crate) mod ranges;
pub(crate) mod tunnel_probe;
pub mod versions;
pub(crate) mod voter;
