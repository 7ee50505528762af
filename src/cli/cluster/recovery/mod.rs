//! The `hactl cluster` subcommands for backup and disaster recovery: snapshots, the recovery key, quorum recovery and
//! master replacement.

pub(crate) mod next_steps;
pub(crate) mod recover;
pub mod recovery_key;
pub(crate) mod replace;
pub(crate) mod snapshot;
