//! The `hactl cluster` subcommands for backup and disaster recovery: snapshots, quorum recovery and master replacement.

mod keys;
pub(crate) mod next_steps;
pub(crate) mod recover;
pub(crate) mod replace;
mod salvage;
pub(crate) mod snapshot;
mod snapshot_list;
