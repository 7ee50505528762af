//! The integration with openraft: its types, network and timers, and the tasks that batch proposals, serve reads, track
//! leadership and change membership.

pub(crate) mod async_runtime;
mod backlog;
pub(crate) mod batcher;
pub(crate) mod clock;
pub(crate) mod commit_latency;
pub(crate) mod commit_updates;
pub(crate) mod compaction;
pub(crate) mod deferred_wakeup;
pub(crate) mod fitness;
pub(crate) mod handover;
pub(crate) mod heartbeats;
pub(crate) mod leadership;
pub(crate) mod members;
pub(crate) mod network;
pub(crate) mod peer_disks;
pub(crate) mod peers;
pub(crate) mod probes;
pub(crate) mod reads;
pub(crate) mod snapshot_transfer;
mod standing;
mod starvation;
pub(crate) mod tasks;
pub(crate) mod timers;
pub mod transport;
pub(crate) mod types;
pub(crate) mod wire;
