//! Runs openraft's storage test suite on the log store and the state machine, with both storage backends.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use crate::log::retention::RaftLogRetentionTracker;
use crate::log::{RaftLogClusterAndMemberId, RaftLogStore};
use crate::raft::types::RaftTypes;
use crate::state_machine::snapshot::RaftSnapshotStore;
use crate::state_machine::store::{StateDatabaseRebuildSources, StateDatabaseWriterHandle};
use crate::state_machine::{ClusterStateMachine, PublishedStateMachineState};
use crate::storage::disk_space::RaftDiskHealthMonitor;
use crate::storage::{RaftStorageBackend, rocks::RocksDbStorageBackend, sim::SimulatedDisk};

/// Builds stores for openraft's test suite. They share one disk, because the suite passes snapshots between them.
struct OpenraftTestSuiteStoreBuilder(Arc<dyn RaftStorageBackend>);

impl StoreBuilder<RaftTypes, RaftLogStore, ClusterStateMachine, tempfile::TempDir> for OpenraftTestSuiteStoreBuilder {
    async fn build(&self) -> Result<(tempfile::TempDir, RaftLogStore, ClusterStateMachine), StorageError<RaftTypes>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let storage = self.0.clone();
        let owner = RaftLogClusterAndMemberId { cluster_id: "c".into(), member_id: 1 };
        let log = RaftLogStore::open(
            storage.as_ref(),
            RaftDiskHealthMonitor::new(storage.clone(), dir.path(), 0),
            dir.path(),
            &owner,
        )
        .expect("log");
        let snapshots = Arc::new(RaftSnapshotStore::open(storage.clone(), dir.path()).expect("snapshots"));
        let rebuild = StateDatabaseRebuildSources { log_is_complete: true, purged: None, snapshots: &snapshots };
        let (store, loaded) =
            StateDatabaseWriterHandle::open(storage, dir.path(), &rebuild, state::VERSION).expect("state");
        let published = Arc::new(PublishedStateMachineState::new(
            &loaded,
            u64::MAX,
            RaftLogRetentionTracker::new(u64::MAX, u64::MAX),
        ));
        Ok((dir, log, ClusterStateMachine::new(loaded, published, store, snapshots)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_storage_passes_the_openraft_suite() {
    Suite::test_all(OpenraftTestSuiteStoreBuilder(Arc::new(SimulatedDisk::new()))).await.expect("openraft's suite");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rocksdb_storage_passes_the_openraft_suite() {
    Suite::test_all(OpenraftTestSuiteStoreBuilder(RocksDbStorageBackend::new())).await.expect("openraft's suite");
}
