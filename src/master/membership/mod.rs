//! The life of a Raft member: bootstrap and join, address changes, epochs, fencing, and checks of hashes and clocks.

pub(crate) mod address_change;
pub(crate) mod bootstrap;
pub(crate) mod clock_monitor;
pub mod copies;
pub mod epoch;
mod error;
pub(crate) mod fence;
pub(crate) mod former;
pub(crate) mod hash_check;
pub(crate) mod heartbeat_relay;
pub(crate) mod join_checks;
pub(crate) mod maintenance;
pub(crate) mod memory;
pub(crate) mod registration;
pub(crate) mod tunnel_probe;
pub(crate) mod voter;
