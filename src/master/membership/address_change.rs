//! Updates this master's addresses in the Raft membership when they change.
//!
//! `hactl run` detects that the machine's address has changed, and the `trust` module reissues the API serving
//! certificate.

use std::sync::Arc;
use std::time::Duration;

use consensus::raft::transport::MembershipChange;
use consensus::{PeerTransport as _, RaftMember, RaftMemberHandle};
use jiff::Timestamp;
use replica::Replica;
use rpc::peer::PeerPool;

use super::error::RaftMembershipError;
use crate::config::Config;
use crate::membership::fence::Fence;
use crate::peers::addresses::member_from_proto;
use crate::peers::peer_transport::GrpcPeerTransport;
use crate::storage::records;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one master to apply a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Records this master's new addresses.
#[derive(Clone)]
pub struct Updater {
    pub config: Arc<Config>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub peers: PeerPool,
    pub fence: Fence,
}

impl Updater {
    /// Reconciles this master's recorded addresses once a second, until the future is dropped.
    pub async fn run(self) {
        let mut last_error = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let error = self.reconcile().await.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|error| Some(*error) != last_error.as_ref()) {
                tracing::warn!(%error, "failed to record this master's new address; retrying");
            }
            last_error = error;
        }
    }

    async fn reconcile(&self) -> Result<(), RaftMembershipError> {
        let own = member_from_proto(self.config.member());
        let members = Vec::from_iter(self.consensus.members().into_iter().map(|known| known.member));
        let Some(recorded) = members.iter().find(|member| member.id == own.id) else { return Ok(()) };
        if *recorded != own {
            if self.fence.has_duplicate_at(&recorded.peer_address).await {
                return Err(RaftMembershipError::Duplicate { address: recorded.peer_address.clone() });
            }
            self.change_membership(&own, &members).await?;
            tracing::info!(api = own.api_address, peer = own.peer_address, "recorded this master's new address");
        }
        let current = self.config.member();
        let set = |record: &mut records::RaftMemberRecord| {
            record.peer_address.clone_from(&current.peer_address);
            record.api_address.clone_from(&current.api_address);
        };
        Ok(records::update_member(&self.replica, current.id, set, Timestamp::now()).await?)
    }

    /// Proposes this master's new address. The leader still sends to the old address, so a follower does not know who
    /// leads and tries every other master.
    async fn change_membership(&self, own: &RaftMember, members: &[RaftMember]) -> Result<(), RaftMembershipError> {
        if self.replica.leadership().borrow().leading.is_some() {
            return Ok(self.consensus.add_learner(own.clone()).await?);
        }
        let transport = GrpcPeerTransport::new(self.peers.clone());
        let mut errors = Vec::new();
        for other in members.iter().filter(|member| member.id != own.id) {
            let change = transport.change_membership(other, MembershipChange::AddLearner(own.clone()));
            match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(status)) => errors.push(format!("{}: {}", other.name, status.message())),
                Err(_) => errors.push(format!("{}: timed out", other.name)),
            }
        }
        Err(RaftMembershipError::AddressNotAccepted(errors))
    }
}
