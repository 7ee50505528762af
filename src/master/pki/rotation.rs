//! Runs the rotations that an administrator requests: of the Secret encryption key, the token signing key and the CAs.
//! Any master accepts the request. The leader runs one rotation at a time and streams its progress.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use rpc::pb::{self, rotate_request::What};
use rpc::peer::RaftPeerTrafficClass;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::context::MasterContext;
use crate::pki::rotation_state::KeyRotationProgressReporter;
use crate::pki::{ca_rotation, encryption_keys, token_signing};

/// The stream of progress messages of a key or CA rotation.
pub type RotationProgressStream = BoxStream<'static, Result<pb::Progress, Status>>;

/// Maximum number of unread progress messages of a rotation. The rotation does not wait for a client that has
/// disconnected.
const MAX_PENDING_STEPS: usize = 64;

/// Starts a rotation on this master if it leads, or else forwards the request to the leader.
///
/// # Errors
/// Fails if there is no leader or another rotation is in progress.
pub async fn rotate(shared: &Arc<MasterContext>, what: What) -> Result<RotationProgressStream, Status> {
    let leadership = shared.replica.leadership().borrow().clone();
    if leadership.leading.is_some() {
        return rotate_as_leader(shared, what);
    }
    let leader = shared.addresses.member(leadership.leader).filter(|leader| leader.id != shared.config.member_id);
    let leader = leader.ok_or_else(|| Status::unavailable("no leader; try again"))?;
    let mut client = shared.peers.client(leader.id, &leader.peer_address, RaftPeerTrafficClass::General);
    let steps = client.rotate(pb::RotateRequest { what: what.into() }).await?.into_inner();
    Ok(steps.boxed())
}

/// Starts a rotation on this master, which must be the leader. The rotation continues if the client disconnects.
///
/// # Errors
/// Fails if this member is not the leader or another rotation is in progress.
pub fn rotate_as_leader(shared: &Arc<MasterContext>, what: What) -> Result<RotationProgressStream, Status> {
    if shared.replica.leadership().borrow().leading.is_none() {
        return Err(Status::failed_precondition("this master is not the leader; try again"));
    }
    let Some(guard) = shared.rotations.try_lock() else {
        return Err(Status::failed_precondition("another rotation is in progress; wait until it has finished"));
    };
    let (sender, steps) = mpsc::channel(MAX_PENDING_STEPS);
    let runtime = shared.runtime.clone();
    let shared = shared.clone();
    runtime.spawn(async move {
        let progress = KeyRotationProgressReporter(sender.clone());
        let result = match what {
            What::DataKey => encryption_keys::rotate(&shared, &progress).await,
            What::Issuers => ca_rotation::rotate(&shared, &progress).await,
            What::IssuersFinish => ca_rotation::finish(&shared, &progress).await,
            What::TokenKey => token_signing::rotate(&shared, &progress).await,
            What::TokenKeyFinish => token_signing::finish(&shared, &progress).await,
            What::Unspecified => Err(Status::invalid_argument("this master does not know that rotation")),
        };
        drop(guard);
        let last = match result {
            Ok(()) => Ok(pb::Progress { step: String::new(), done: true }),
            Err(status) => {
                tracing::warn!(message = status.message(), "rotation failed");
                Err(status)
            }
        };
        let _ = sender.send(last).await;
    });
    Ok(ReceiverStream::new(steps).boxed())
}
