//! Handles Raft RPCs from other members, as plain async methods to which the master's gRPC peer service delegates. The
//! caller has already verified the certificate, cluster id and epoch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use tokio::time::Instant;
use tonic::Status;

use crate::Error;
use crate::log::retention::Holder;
use crate::raft::batcher::{REQUEST_TIMEOUT, RaftProposalResult};
use crate::raft::snapshot_transfer::SnapshotTransfer;
use crate::raft::timers::CandidateRank;
use crate::raft::transport::{ForwardedProposalOutcomes, MembershipChange, RaftSnapshotChunk, insufficient_space};
use crate::raft::wire::{self, WireError};
use crate::state_machine::snapshot::RaftSnapshot;
use crate::supervisor::RaftSupervisor;
use openraft::async_runtime::watch::WatchReceiver as _;

/// How long a heartbeat response waits for pending log syncs. Far below the heartbeat timeout.
const HEARTBEAT_SYNC_WAIT: Duration = Duration::from_millis(5);

/// A member rejects heartbeats after its disk has hung for this long, because openraft keeps each of them in memory
/// until the disk returns.
const MAX_HEARTBEAT_BACKLOG: Duration = Duration::from_secs(300);

/// Timeout for building a snapshot that another member has requested.
const SNAPSHOT_BUILD_TIMEOUT: Duration = Duration::from_secs(120);

/// Handler for the Raft RPCs that other members send to this one. Cheap to clone.
#[derive(Clone)]
pub struct RaftPeerService(pub(crate) Arc<RaftSupervisor>);

fn malformed(error: WireError) -> Status {
    Status::invalid_argument(error.0)
}

fn fatal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

impl RaftPeerService {
    /// Fails if this member is quarantined or its disk is full. Nothing was done in that case, so the caller may try
    /// another member.
    fn ensure_available(&self) -> Result<(), Status> {
        self.0.current().rejection_reason().map_or(Ok(()), |reason| Err(Status::failed_precondition(reason)))
    }

    /// Handles an encoded RequestVote or PreVote request and returns the encoded response.
    pub async fn vote(&self, body: Bytes) -> Result<Bytes, Status> {
        let inner = self.0.current();
        let raft = &inner.raft;
        let own = raft.metrics().borrow_watched().vote;
        let caller = inner.rollback.receive(&body)?;
        let (request, pre_vote) = wire::decode_vote(body, own).map_err(malformed)?;
        let rival = CandidateRank::from_request(&request);
        if pre_vote && let Some(deadline) = inner.timers.hold_back_until(rival) {
            // openraft rejects the competing candidate once this member's own election has begun, and otherwise handles
            // it as usual.
            let _ = tokio::time::timeout_at(deadline, crate::raft::leadership::wait_for_term(raft, rival.term)).await;
        }
        if let Some(denial) = inner.rollback.deny(&request) {
            return Ok(inner.rollback.attach_for(&caller, inner.is_impaired(), &wire::encode_vote_response(&denial)));
        }
        let response = if pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
        let response = response.map_err(fatal)?;
        // The caller may have a faster disk. This check comes last, because the request may have waited behind a vote.
        if pre_vote && response.vote_granted && inner.fitness.is_election_pending() {
            return Err(Status::failed_precondition(format!("member {} awaits the result of an election", inner.id)));
        }
        Ok(inner.rollback.attach_for(&caller, inner.is_impaired(), &wire::encode_vote_response(&response)))
    }

    /// Handles a heartbeat. openraft responds only when all earlier entries are synced, but a slow disk must not cost
    /// the leader its lease. So the response is also sent as soon as openraft's core has processed the heartbeat, which
    /// renews the lease, provided that the leader's vote is already on disk.
    pub async fn heartbeat(&self, body: Bytes) -> Result<Bytes, Status> {
        let (request, round_trip) = wire::decode_heartbeat(body.clone()).map_err(malformed)?;
        let report = wire::LeaderReport::from_heartbeat(&body).map_err(malformed)?;
        let vote = request.vote;
        let previous = request.prev_log_id;
        let inner = self.0.current();
        if inner.fitness.disk_wait() > MAX_HEARTBEAT_BACKLOG {
            return Err(Status::failed_precondition(format!("the disk of member {} hangs", inner.id)));
        }
        inner.rollback.receive(&body)?;
        inner.rollback.check_leader(vote.leader_id.term)?;
        let metrics = inner.raft.metrics();
        let is_current = vote.leader_id.term >= metrics.borrow_watched().current_term;
        let lease = is_current.then(|| inner.timers.follow(round_trip));
        let append = inner.raft.append_entries(request);
        tokio::pin!(append);
        let taken = async {
            // Usually no sync is pending and the core responds on its next poll, so yield before setting a timer.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            tokio::time::sleep(HEARTBEAT_SYNC_WAIT).await;
            let durable = metrics.borrow_watched().vote == vote;
            let seen = inner.raft.with_raft_state(move |state| *state.vote_ref() == vote).await;
            if !(durable && seen.is_ok_and(|same| same)) {
                std::future::pending::<()>().await;
            }
        };
        let response = tokio::select! {
            // The append is polled first, so it enters the core's queue before the state query.
            biased;
            response = &mut append => response.map_err(fatal)?,
            () = taken => Ok(previous),
        };
        if response.is_ok() {
            inner.contact.record();
            inner.fitness.observed.lock().leader = report;
        }
        let response = wire::encode_heartbeat_response(&wire::RaftHeartbeatResponse {
            result: response,
            full: self.0.disk.full_reason(),
            lease,
            fitness: inner.fitness.report(),
        });
        Ok(inner.rollback.attach(&response))
    }

    /// Handles a stream of encoded AppendEntries requests and returns the stream of responses.
    pub fn append(
        &self,
        requests: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        // Entries stay in memory until they are synced, so none is read while the disk hangs.
        let fitness = self.0.current().fitness.clone();
        let requests = requests.then(move |body| {
            let fitness = fitness.clone();
            async move {
                fitness.wait_for_disk().await;
                body
            }
        });

        let inner = self.0.current();
        let guard = inner.rollback.clone();
        if let Err(status) = guard.check_any_leader() {
            return futures::stream::iter([Err(status)]).boxed();
        }

        // A request that cannot be read ends the stream; the leader opens another.
        let disk = self.0.disk.clone();
        let decoded = requests.map(move |body| {
            let body = body?;
            guard.receive(&body)?;
            let request = wire::decode_append(body).map_err(malformed)?;
            guard.check_leader(request.vote.leader_id.term)?;
            // A request without entries only advances the commit index and needs no disk space.
            match disk.full_reason().filter(|_| !request.entries.is_empty()) {
                Some(reason) => Err(Status::failed_precondition(reason)),
                None => Ok(request),
            }
        });
        let decoded = decoded.take_while(|request| {
            if let Err(status) = request {
                tracing::warn!("append stream ends: {}", status.message());
            }
            std::future::ready(request.is_ok())
        });
        let decoded = decoded.filter_map(|request| std::future::ready(request.ok()));
        let raft = inner.raft.clone();
        let responses = raft.stream_append(decoded).enumerate().map(move |(position, response)| {
            let response = response.map_err(fatal)?;
            if response.is_ok() {
                inner.contact.record();
            }
            Ok(inner.rollback.attach_to_first(position, wire::encode_append_response(&response)))
        });
        responses.boxed()
    }

    /// Receives a snapshot from the leader and installs it (Raft's InstallSnapshot).
    pub async fn snapshot(
        &self,
        chunks: BoxStream<'static, Result<RaftSnapshotChunk, Status>>,
    ) -> Result<Bytes, Status> {
        let inner = self.0.current();
        if let Some(reason) = self.0.disk.full_reason() {
            return Err(Status::failed_precondition(format!("member {} {reason}", inner.id)));
        }
        inner.rollback.check_any_leader()?;
        // The snapshot may exceed the free space, and must not use up the space that the log needs.
        let disk = self.0.disk.clone();
        let chunks = chunks
            .map(move |chunk| disk.full_reason().map_or(chunk, |reason| Err(Status::failed_precondition(reason))));
        let (vote, snapshot) = inner.snapshots.receive(chunks.boxed()).await?;
        inner.rollback.check_leader(vote.leader_id.term)?;
        let response = inner.raft.install_full_snapshot(vote, snapshot).await.map_err(fatal)?;
        inner.contact.record();
        Ok(wire::encode_snapshot_response(&response))
    }

    /// Streams a snapshot that covers the log id in `body` to a member that has lost its state but not its log. Any
    /// member that has applied that entry can serve it, because applied entries are committed.
    pub async fn fetch_snapshot(
        &self,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<RaftSnapshotChunk, Status>>, Status> {
        let upto = wire::decode_log_id(&body).map_err(malformed)?;
        self.ensure_available()?;
        let inner = self.0.current();
        let reaches = |snapshot: &RaftSnapshot| snapshot.meta.last_log_id >= Some(upto);
        let snapshot = match inner.snapshots.current().filter(reaches) {
            Some(snapshot) => snapshot,
            None => {
                let applied = inner.published.applied.borrow().next;
                if applied <= upto.index {
                    let reason = format!("applied {applied} log entries only, and {} are asked for", upto.index + 1);
                    return Err(Status::failed_precondition(reason));
                }
                inner.raft.trigger().snapshot().await.map_err(fatal)?;
                let mut metrics = inner.raft.metrics();
                let taken = metrics.wait_until(|metrics| metrics.snapshot >= Some(upto));
                let taken = tokio::time::timeout(SNAPSHOT_BUILD_TIMEOUT, taken).await;
                taken.map_err(|_| Status::aborted("the snapshot takes too long"))?.map_err(fatal)?;
                let current = inner.snapshots.current().filter(reaches);
                current.ok_or_else(|| Status::aborted("no snapshot is available"))?
            }
        };
        let transfer = SnapshotTransfer::begin(inner.published.clone(), Holder::Repair, snapshot.snapshot);
        // Any vote will do: the requester ignores it.
        let vote = inner.raft.metrics().borrow_watched().vote;
        let chunks = transfer.chunks(&inner.snapshots, vote).await;
        let chunks = chunks.map_err(|error| Status::failed_precondition(format!("has no intact snapshot: {error}")))?;
        tracing::info!(last = ?snapshot.meta.last_log_id, "sending a snapshot to a member that is repairing its state");
        Ok(chunks.map(Ok).boxed())
    }

    /// Handles the leader's request that leadership be transferred (Raft's TimeoutNow).
    pub async fn transfer_leader(&self, body: Bytes) -> Result<Bytes, Status> {
        let request = wire::decode_transfer(body).map_err(malformed)?;
        self.ensure_available()?;
        let inner = self.0.current();
        if *request.to_node_id() != inner.id {
            inner.fitness.record_transfer();
        } else if !inner.fitness.is_fit() {
            return Err(Status::failed_precondition(format!("member {} is not healthy enough to lead", inner.id)));
        } else {
            // An operator has chosen this member, or there was no better one.
            inner.fitness.observed.lock().standing.settle();
        }
        let outcome =
            inner.timers.clock.clone().scope(inner.raft.handle_transfer_leader(request)).await.map_err(fatal)?;
        outcome.map_err(|error| Status::aborted(error.to_string()))?;
        Ok(Bytes::new())
    }

    /// Proposes commands that a follower has forwarded. They are never forwarded a second time.
    pub async fn propose(&self, commands: Vec<Bytes>) -> Result<ForwardedProposalOutcomes, Status> {
        let inner = self.0.current();
        if let Some(reason) = inner.insufficient_space_reason() {
            return Err(insufficient_space(&reason));
        }
        self.ensure_available()?;
        match inner.batcher.attempt_local(commands, Instant::now() + REQUEST_TIMEOUT).await {
            RaftProposalResult::Applied { outcomes, index } => {
                inner.awaited_commit.raise(index);
                let outcomes = outcomes.iter().map(|outcome| prost::Message::encode_to_vec(outcome).into()).collect();
                Ok(ForwardedProposalOutcomes { outcomes, index })
            }
            RaftProposalResult::Rejected(reason) => Err(Status::failed_precondition(reason)),
            RaftProposalResult::InsufficientSpace(reason) => Err(insufficient_space(&reason)),
            RaftProposalResult::Unknown(reason) => Err(Status::aborted(reason)),
        }
    }

    /// Confirms leadership and returns the index that a follower must apply before serving a linearizable read (Raft's
    /// ReadIndex).
    pub async fn read_index(&self) -> Result<u64, Status> {
        if let Some(problem) = self.0.quarantined() {
            return Err(Status::failed_precondition(problem.to_string()));
        }
        let inner = self.0.current();
        let index = inner.reads.leader_index().await.map_err(|error| Status::failed_precondition(error.to_string()))?;
        inner.awaited_commit.raise(index);
        Ok(index)
    }

    /// Performs a membership change that another member has forwarded to this leader.
    pub async fn change_membership(&self, change: MembershipChange) -> Result<(), Status> {
        self.0.current().change_as_leader(change).await.map_err(|error| match error {
            Error::NotLeader { .. } => Status::failed_precondition(error.to_string()),
            Error::Invalid(message) => Status::invalid_argument(message),
            other => Status::aborted(other.to_string()),
        })
    }
}
