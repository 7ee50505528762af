//! Tests of disk failures, damaged databases and snapshot files.

pub(crate) mod automatic_snapshots;
mod damaged_files;
mod damaged_log;
mod data_dirs;
mod disks;
pub(crate) mod durability;
mod formats;
mod object_quarantine;
pub(crate) mod snapshots;
pub(crate) mod state_repair;
