//! Tests of starting, joining, replacing and recovering masters.

pub(crate) mod interrupted_recovery;
pub(crate) mod ipv6;
pub(crate) mod members;
pub(crate) mod peer_port;
pub(crate) mod preflight;
pub(crate) mod recovery;
pub(crate) mod replication;
pub(crate) mod restore;
pub(crate) mod settings;
mod shedding;
pub(crate) mod start;
pub(crate) mod task_failures;
mod undo;
