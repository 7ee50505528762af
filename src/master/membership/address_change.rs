//! Updates this master's addresses in the Raft membership when they change.
//!
//! `hactl run` detects that the machine's address has changed, and the `trust` module reissues the API serving
//! certificate.

use std::sync::Arc;
use std::time::Duration;

use consensus::raft::transport::MembershipChange;
use consensus::{RaftMember, RaftPeerTransport as _};

use super::error::RaftMembershipError;
use crate::context::MasterContext;
use crate::grpc::peer_transport::GrpcPeerTransport;
use crate::membership::{fence, maintenance};
use crate::storage::records;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one master to apply a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reconciles this master's recorded addresses once a second, until the future is dropped.
pub async fn run(shared: Arc<MasterContext>) {
    let mut last_error = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let error = reconcile(&shared).await.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|error| Some(*error) != last_error.as_ref()) {
            tracing::warn!(%error, "failed to record this master's new address; retrying");
        }
        last_error = error;
    }
}

async fn reconcile(shared: &MasterContext) -> Result<(), RaftMembershipError> {
    let own = maintenance::member(&shared.config);
    let members = Vec::from_iter(shared.consensus.members().into_iter().map(|known| known.member));
    let Some(recorded) = members.iter().find(|member| member.id == own.id) else { return Ok(()) };
    if *recorded != own {
        if fence::has_duplicate_at(shared, &recorded.peer_address).await {
            return Err(RaftMembershipError::Duplicate { address: recorded.peer_address.clone() });
        }
        change_membership(shared, &own, &members).await?;
        tracing::info!(api = own.api_address, peer = own.peer_address, "recorded this master's new address");
    }
    Ok(records::set_member_addresses(&shared.replica, &shared.config.member(), shared.now()).await?)
}

/// Proposes this master's new address. The leader still sends to the old address, so a follower does not know who leads
/// and tries every other master.
async fn change_membership(
    shared: &MasterContext,
    own: &RaftMember,
    members: &[RaftMember],
) -> Result<(), RaftMembershipError> {
    if shared.replica.leadership().borrow().leading.is_some() {
        return Ok(shared.consensus.add_learner(own.clone()).await?);
    }
    let (transport, mut errors) = (GrpcPeerTransport::new(shared.peers.clone()), Vec::new());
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
