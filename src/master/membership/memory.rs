//! Stores this master's memory in its member record, from which the leader derives the limits of the store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::task;
use jiff::Timestamp;
use replica::Replica;

use crate::config::Config;
use crate::storage::records;

/// Interval at which the memory is read again. A cgroup's limit can change while the master runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the record current until the future is dropped. Writes only if the memory has changed.
///
/// # Errors
/// Fails if the memory cannot be read.
pub async fn run(config: Arc<Config>, replica: Replica) -> io::Result<()> {
    let id = config.member_id;
    let mut leadership = replica.leadership();
    while leadership.wait_for(|leadership| leadership.serving).await.is_ok() {
        let revision = replica.local_state().revision();
        let bytes = task::blocking(config.read_memory).await?;
        let set = |record: &mut records::RaftMemberRecord| record.memory_bytes = bytes;
        if let Err(status) = records::update_member(&replica, id, set, Timestamp::now()).await {
            tracing::warn!(reason = status.message(), "failed to store this master's memory; will retry");
        }

        tokio::select! {
            () = replica.changed(records::member_filter(id), revision) => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
    Ok(())
}
