//! The masters of the cluster as this one reaches them: lists them, calls them and removes them.

use std::sync::Arc;
use std::time::Duration;

use consensus::{Error as ConsensusError, RaftMemberHandle};
use jiff::Timestamp;
use replica::Replica;
use rpc::pb;
use rpc::peer::{PeerPool, PeerRpcClient, TrafficClass};
use tonic::{Request, Status};

use super::addresses::{MasterAddresses, raft_members};
use crate::config::Config;
use crate::storage::records;

/// Timeout for a member's status response, in addition to the round trips of a new connection. After it the member is
/// shown as unreachable.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

base::thread_safe! {
    /// The Raft members. Cheap to clone.
    #[derive(Clone)]
    pub struct Members {
        config: Arc<Config>,
        consensus: Arc<RaftMemberHandle>,
        replica: Replica,
        peers: PeerPool,
        addresses: MasterAddresses,
    }
}

impl Members {
    /// Creates the view of the member that `config` describes.
    pub fn new(
        config: Arc<Config>,
        consensus: Arc<RaftMemberHandle>,
        replica: Replica,
        peers: PeerPool,
        addresses: MasterAddresses,
    ) -> Self {
        Self { config, consensus, replica, peers, addresses }
    }

    /// Returns this master's member ID.
    pub fn own_id(&self) -> u64 {
        self.config.member_id
    }

    /// Returns the members as of up to a second ago, sorted by ID.
    pub fn cached(&self) -> Vec<pb::MemberInfo> {
        self.addresses.members()
    }

    /// Refreshes the member list from Raft and returns it.
    pub fn current(&self) -> Vec<pb::MemberInfo> {
        self.addresses.set(raft_members(&self.consensus));
        self.cached()
    }

    /// Returns the last known leader, unless that is this master.
    pub fn remote_leader(&self) -> Option<pb::MemberInfo> {
        let leader = self.replica.leadership().borrow().leader;
        self.addresses.member(leader).filter(|leader| leader.id != self.own_id())
    }

    /// Returns a client for a member's peer port.
    pub fn client(&self, member: &pb::MemberInfo, class: TrafficClass) -> PeerRpcClient {
        self.peers.client(member.id, &member.peer_address, class)
    }

    /// Requests a member's status. Returns `None` if it does not respond or rejects the request.
    pub async fn status(&self, member: &pb::MemberInfo) -> Option<pb::MemberStatusResponse> {
        self.status_at(member, 0).await
    }

    /// Requests a member's status together with its state hash at the given revision.
    pub async fn status_at(&self, member: &pb::MemberInfo, hash_at_revision: u64) -> Option<pb::MemberStatusResponse> {
        self.try_status(member, hash_at_revision).await.ok()
    }

    /// Requests a member's status. The error holds the reason if the member rejects this master, and is `None` if it
    /// does not respond.
    pub async fn try_status(
        &self,
        member: &pb::MemberInfo,
        hash_at_revision: u64,
    ) -> Result<pb::MemberStatusResponse, Option<String>> {
        let crash_log = crate::peers::crash_logs::local();
        let mut request = Request::new(pb::MemberStatusRequest { hash_at_revision, crash_log, ..Default::default() });
        let limit = self.status_timeout();
        request.set_timeout(limit);
        let mut client = self.client(member, TrafficClass::General);
        let response = tokio::time::timeout(limit, client.member_status(request)).await;
        match response {
            Ok(Ok(response)) => {
                let mut response = response.into_inner();
                crate::peers::crash_logs::record(self.own_id(), member.id, &std::mem::take(&mut response.crash_log));
                Ok(response)
            }
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => Err(Some(status.message().to_owned())),
            Ok(Err(_)) | Err(_) => Err(None),
        }
    }

    /// Returns the timeout for a member's status response.
    pub fn status_timeout(&self) -> Duration {
        STATUS_TIMEOUT + 3 * self.consensus.round_trip()
    }

    /// Checks that a member can be removed.
    ///
    /// # Errors
    /// Fails if it is the cluster's last master.
    pub fn check_not_last(&self, id: u64) -> Result<(), Status> {
        match self.current().as_slice() {
            [last] if last.id == id => {
                Err(Status::failed_precondition("this is the last master: removing it would destroy the cluster"))
            }
            _ => Ok(()),
        }
    }

    /// Removes a member from Raft, and then revokes its certificate. A member that removes itself can no longer propose
    /// the revocation, so the leader does that for it.
    pub async fn remove(&self, id: u64) -> Result<(), Status> {
        self.check_not_last(id)?;
        if self.current().iter().any(|member| member.id == id) {
            self.consensus.remove(id).await.map_err(consensus_status)?;
            if id == self.config.member_id {
                return Ok(());
            }
            self.peers.forget(id);
        }
        records::remove_member(&self.replica, id, Timestamp::now()).await
    }
}

/// Converts the error of a membership change for a gRPC client.
pub fn consensus_status(error: ConsensusError) -> Status {
    match error {
        ConsensusError::NotLeader { .. } | ConsensusError::Stopped(_) => Status::unavailable(error.to_string()),
        ConsensusError::Invalid(message) => Status::failed_precondition(message),
        ConsensusError::Timeout(message) => Status::deadline_exceeded(message),
        other => Status::internal(other.to_string()),
    }
}
