//! Repairs a corrupt `state/` from another member's snapshot, when the local snapshot and log are not enough to rebuild
//! it.
//!
//! ```text
//!   damaged state/ ─▶ ask each other member for a snapshot covering the purged log ─▶ snapshots/ ─▶ state/<n+1>
//!                                                                    the local log is replayed on top of it
//! ```
//!
//! The vote and the log are intact, so this member has not violated Raft's guarantees and keeps its id. Any member can
//! provide the snapshot, because applied entries are committed. The member neither serves nor votes during the repair.
//!
//! A corrupt log or vote is handled by `recovery::damaged`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Status};

use crate::Error;
use crate::log::RaftLogStore;
use crate::raft::transport::PeerTransport;
use crate::raft::types::{LogId, RaftMember, StoredMembership};
use crate::raft::wire;
use crate::state_machine::snapshot::RaftSnapshotStore;

/// Pause between two rounds of snapshot requests to the other members.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the other members, according to the membership stored on this member's disk. The last known leader comes
/// first, because it keeps the log that follows a snapshot only if it has sent that snapshot itself.
pub fn other_members(
    id: u64,
    log: &RaftLogStore,
    noted: Option<StoredMembership>,
    snapshots: &RaftSnapshotStore,
) -> Vec<RaftMember> {
    let of_snapshot = || snapshots.current().map(|snapshot| snapshot.meta.last_membership.clone());
    let stored = || noted.or_else(of_snapshot).map(|stored| stored.membership().clone());
    let known = log.membership().cloned().or_else(stored).unwrap_or_default();
    let others = known.nodes().filter(|(other, _)| **other != id);
    let mut others: Vec<RaftMember> = others.map(|(_, member)| member.clone()).collect();

    let leader = log.vote().map(|vote| vote.leader_id.voted_for);
    others.sort_by_key(|member| Some(member.id) != leader);
    others
}

/// Fetches a snapshot that covers `purged` from any other member, retrying until one provides it.
///
/// # Errors
/// [`Error::Mismatch`] if a member reports that this one has been removed from the cluster.
pub async fn fetch(
    transport: &dyn PeerTransport,
    others: &[RaftMember],
    snapshots: &Arc<RaftSnapshotStore>,
    purged: LogId,
) -> Result<LogId, Error> {
    let mut last_errors = BTreeMap::new();
    loop {
        for member in others {
            let status = match fetch_from(transport, member, snapshots, purged).await {
                Ok(last) => {
                    tracing::warn!(from = member.name, index = last.index, "a snapshot was fetched");
                    return Ok(last);
                }
                Err(status) => status,
            };
            if status.code() == Code::PermissionDenied {
                return Err(Error::Mismatch(status.message().to_owned()));
            }
            if last_errors.insert(member.id, status.message().to_owned()).as_deref() != Some(status.message()) {
                tracing::warn!(from = member.name, why = status.message(), "failed to fetch a snapshot; retrying");
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn fetch_from(
    transport: &dyn PeerTransport,
    member: &RaftMember,
    snapshots: &Arc<RaftSnapshotStore>,
    purged: LogId,
) -> Result<LogId, Status> {
    let chunks = transport.fetch_snapshot(member, wire::encode_log_id(&purged)).await?;
    let (_, snapshot) = snapshots.receive(chunks).await?;
    let last = snapshot.meta.last_log_id.filter(|last| *last >= purged);
    let last = last.ok_or_else(|| Status::failed_precondition("its snapshot ends before our log begins"))?;
    snapshots.retain(snapshot.snapshot);
    Ok(last)
}
