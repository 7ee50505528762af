//! Tests of whole Raft members in one process, on RocksDB unless a test needs disk faults.
//!
//! Election timeouts are longer than in production, so that a busy machine does not cause elections.

mod catch_up;
mod cluster;
mod disks;
mod faults;
mod healthy_cluster;
mod integrity;
mod invariants;
mod openraft_suite;
mod progress;
mod rollback;
mod salvage;
mod slow_links;
mod succession;

use cluster::{RaftTestCluster, TestDisk};
