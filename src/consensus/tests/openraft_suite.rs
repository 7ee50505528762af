//! Runs openraft's storage test suite on the log store and the state machine, with both storage backends.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use crate::log::retention::RetentionTracker;
use crate::log::{LogIdentity, RaftLogStore};
use crate::raft::types::RaftTypes;
use crate::state_machine::snapshot::RaftSnapshotStore;
use crate::state_machine::store::{RebuildSources, StateWriterHandle};
use crate::state_machine::{ClusterStateMachine, PublishedState};
use crate::storage::disk_space::DiskMonitor;
use crate::storage::{StorageBackend, rocks::RocksDbBackend, sim::SimulatedDisk};

/// Builds stores for openraft's test suite. They share one disk, because the suite passes snapshots between them.
struct TestStoreBuilder(Arc<dyn StorageBackend>);

impl StoreBuilder<RaftTypes, RaftLogStore, ClusterStateMachine, tempfile::TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(tempfile::TempDir, RaftLogStore, ClusterStateMachine), StorageError<RaftTypes>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let storage = self.0.clone();
        let owner = LogIdentity { cluster_id: "c".into(), member_id: 1 };
        let log = RaftLogStore::open(
            storage.as_ref(),
            DiskMonitor::new(storage.clone(), dir.path(), 0, Default::default()),
            dir.path(),
            &owner,
        )
        .expect("log");
        let snapshots = Arc::new(RaftSnapshotStore::open(storage.clone(), dir.path()).expect("snapshots"));
        let empty = state::State::default();
        let rebuild = RebuildSources { log_is_complete: true, purged: None, snapshots: &snapshots, published: &empty };
        let (store, loaded) = StateWriterHandle::open(storage, dir.path(), &rebuild, state::VERSION).expect("state");
        let published = Arc::new(PublishedState::new(&loaded, u64::MAX, RetentionTracker::new(u64::MAX, u64::MAX)));
        Ok((dir, log, ClusterStateMachine::new(loaded, published, store, snapshots)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_storage_passes_the_openraft_suite() {
    Suite::test_all(TestStoreBuilder(Arc::new(SimulatedDisk::new()))).await.expect("openraft's suite");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rocksdb_storage_passes_the_openraft_suite() {
    Suite::test_all(TestStoreBuilder(RocksDbBackend::new())).await.expect("openraft's suite");
}
