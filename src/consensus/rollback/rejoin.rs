//! The task that saves a member's table, and takes a rolled-back member through its phases.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::VoteRequest;
use replica::MemberId;
use tokio::time::Instant;
use tonic::Status;

use super::Guard;
use super::rules::{Phase, Position, Witness, has_enough_witnesses};
use crate::raft::leadership::LastLeaderContact;
use crate::raft::timers::RESPONSE_TIMEOUT;
use crate::raft::transport::PeerTransport;
use crate::raft::types::{RaftHandle, RaftMember, RaftTypes, RaftVote, StoredMembership};
use crate::raft::wire::{self, WireError};

/// Minimum interval between two writes of the table. A change of phase is written at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a rolled-back member asks for witnesses, and then checks whether it has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a failure to remove the damaged files.
const REMOVE_INTERVAL: Duration = Duration::from_secs(10);

/// The background work of a [`Guard`].
pub struct Rejoin {
    pub guard: Arc<Guard>,
    pub raft: RaftHandle,
    /// The transport without the guard, which would block a rolled-back member's calls.
    pub transport: Arc<dyn PeerTransport>,
    /// Wakes the leadership watcher.
    pub contact: Arc<LastLeaderContact>,
}

/// A witness with the membership that it knows, if it has sent one.
struct Response {
    member: MemberId,
    witness: Witness,
    is_impaired: bool,
    membership: Option<StoredMembership>,
}

impl Rejoin {
    /// Runs until openraft stops, or until the log must be reopened, which the end of this task brings about.
    pub async fn run(self) {
        self.guard.metrics.get_or_init(|| self.raft.metrics());
        tokio::select! {
            biased;
            () = crate::raft::leadership::wait_until_stopped(&self.raft) => {}
            () = self.save_changes() => tracing::warn!("reopening the log without the entries of a resumed leader"),
            never = self.rejoin_when_needed() => match never {},
        }
    }

    /// Saves every change. Returns once [`Phase::Resumed`] is on disk.
    async fn save_changes(&self) {
        let mut phases = self.guard.phase.subscribe();
        let mut has_failed = false;
        loop {
            let is_due = async {
                tokio::time::sleep(SAVE_INTERVAL).await;
                self.guard.table_changed.notified().await;
            };
            tokio::select! {
                biased;
                _ = phases.changed() => self.contact.notify_watcher(),
                () = is_due => {}
            }

            let phase = self.guard.phase();
            match self.guard.save().await {
                Ok(()) if phase == Phase::Resumed => return,
                Ok(()) => has_failed = false,
                Err(error) => {
                    if !has_failed {
                        tracing::warn!(%error, "failed to write log.acknowledged; retrying");
                    }
                    has_failed = true;
                    self.guard.table_changed.notify_one();
                }
            }
        }
    }

    async fn rejoin_when_needed(&self) -> Infallible {
        let mut phases = self.guard.phase.subscribe();
        // Followers exchange no messages, so ask every member once for its table.
        self.ask_all(&self.membership()).await;
        loop {
            // The sender lives as long as the guard.
            let _ = phases.wait_for(|phase| *phase == Phase::Waiting).await.map(drop);

            let bound = self.find_bound().await;
            let cause = if self.guard.is_damaged() { "the damage to its log" } else { "its rollback" };
            tracing::info!(?bound, "enough masters have responded; this master catches up after {cause}");
            self.guard.phase.send_replace(Phase::CatchingUp(bound));

            while !self.has_reached(bound) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            while let Err(error) = self.guard.finish_rejoin().await {
                tracing::warn!(%error, "failed to remove the damaged files; retrying");
                tokio::time::sleep(REMOVE_INTERVAL).await;
            }
            tracing::info!("this master has caught up after {cause}, and votes again");
            self.raft.runtime_config().elect(self.guard.published.quarantined.get().is_none());
        }
    }

    fn membership(&self) -> StoredMembership {
        self.guard.membership(&self.raft.metrics().borrow_watched())
    }

    /// Waits for enough witnesses, and returns a position beyond which this member cannot have forgotten anything.
    async fn find_bound(&self) -> Position {
        let own = self.guard.id;
        let mut membership = self.membership();
        let mut witnesses = BTreeMap::new();
        // A voter that does not respond may be a candidate that still counts a vote which this member has forgotten.
        let campaigns_end = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let needs_all = Instant::now() < campaigns_end;
            let responses = self.ask_all(&membership).await;
            for response in responses {
                witnesses.insert(response.member, response.witness);
                if let Some(newer) = response.membership.filter(|theirs| theirs.log_id() > membership.log_id()) {
                    membership = newer;
                }
            }

            if needs_all && membership.voter_ids().any(|id| id != own && !witnesses.contains_key(&id)) {
                witnesses.clear();
            }

            // A member that has lost its membership knows nobody to ask, and must be replaced.
            let mut voter_sets = membership.membership().get_joint_config().iter();
            let is_damaged = self.guard.is_damaged();
            if !witnesses.is_empty()
                && voter_sets.all(|voters| has_enough_witnesses(own, is_damaged, voters, &witnesses))
            {
                let acknowledged = self.guard.table.lock().get(own);
                return witnesses.values().map(|witness| witness.position).fold(acknowledged, Position::merge);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether this member follows a leader of at least that term, and has applied and synced that much.
    fn has_reached(&self, bound: Position) -> bool {
        let log = &self.guard.log;
        let follows = log.vote().is_some_and(|vote| vote.committed && vote.leader_id.term >= bound.term);
        let Some(applied) = self.raft.metrics().borrow_watched().last_applied else { return false };
        follows && bound.entry.is_none_or(|entry| applied >= entry && log.is_synced(entry.index.min(applied.index)))
    }

    async fn ask_all(&self, membership: &StoredMembership) -> Vec<Response> {
        let mut calls = Vec::new();
        for (id, member) in membership.nodes() {
            if *id != self.guard.id {
                calls.push(self.guard.ask(self.transport.as_ref(), member));
            }
        }

        let mut responses = Vec::new();
        for result in futures::future::join_all(calls).await {
            match result {
                Ok(response) => responses.push(response),
                Err(status) => tracing::debug!(%status, "a master did not report its position"),
            }
        }
        responses
    }
}

impl Guard {
    /// Returns whether another member responds, and could be a witness and take writes if this one lost its log.
    pub async fn is_intact_witness(&self, transport: &dyn PeerTransport, member: &RaftMember) -> bool {
        self.ask(transport, member).await.is_ok_and(|response| response.witness.is_intact && !response.is_impaired)
    }

    /// Asks for a member's position with a pre-vote for term 0, which changes nothing.
    async fn ask(&self, transport: &dyn PeerTransport, member: &RaftMember) -> Result<Response, Status> {
        let request = VoteRequest::<RaftTypes>::new(RaftVote::new(0, self.id), None);
        let call = transport.vote(member, self.attach(&wire::encode_vote(&request, true)));
        let body = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
        let body = body.map_err(|_| Status::deadline_exceeded("no response in time"))??;

        let malformed = |error: WireError| Status::invalid_argument(error.0);
        let report = self.receive(&body)?;
        let vote = wire::decode_vote_response(body).map_err(malformed)?;
        let meta = report.membership.as_ref().map(wire::decode_snapshot_meta).transpose().map_err(malformed)?;

        let position = Position { term: vote.vote.leader_id.term, entry: vote.last_log_id };
        Ok(Response {
            member: member.id,
            is_impaired: report.impaired,
            witness: Witness { position, is_intact: !report.rolled_back, is_damaged: report.damaged },
            membership: meta.map(|(meta, _)| meta.last_membership),
        })
    }
}
