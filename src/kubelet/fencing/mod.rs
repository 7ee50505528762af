//! Fencing leases for at-most-once pods, and the guard process that enforces them.

mod contact;
pub mod guard;
pub(crate) mod lease;
pub(crate) mod lease_timeout;
pub mod nfs;
mod sockets;
