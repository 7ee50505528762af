//! The other masters as this one reaches them: their addresses, the calls to them, and probes of their ports.

pub(crate) mod addresses;
pub(crate) mod crash_logs;
pub(crate) mod members;
pub(crate) mod peer_transport;
pub(crate) mod port_probe;
