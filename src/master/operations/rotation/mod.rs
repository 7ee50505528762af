//! Runs the rotations that an administrator requests: of the Secret encryption key, the token signing key and the CAs.
//! Any master accepts the request. The leader runs one rotation at a time and streams its progress.

pub(crate) mod ca_rotation;
pub(crate) mod encryption_keys;

use control::object::reserved;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use replica::Replica;
use rpc::pb::{self, rotate_request::What};
use rpc::peer::TrafficClass;
use rpc::rotation::explain_interruption;
use state::resource::SECRETS;
use state::{Command, StoreTransactionOp};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::operations::rotation::ca_rotation::Authorities;
use crate::operations::rotation::encryption_keys::EncryptionKeys;
use crate::peers::members::Members;
use crate::pki::rotation_state::{KeyRotationLock, ProgressReporter, require_lease};
use crate::pki::token_signing::SigningKeys;
use crate::storage::records;

/// The stream of progress messages of a key or CA rotation.
pub type RotationProgressStream = BoxStream<'static, Result<pb::Progress, Status>>;

/// Maximum number of unread progress messages of a rotation. The rotation does not wait for a client that has
/// disconnected.
const MAX_PENDING_STEPS: usize = 64;

/// Starts the rotations that an administrator requests.
#[derive(Clone)]
pub struct Rotations {
    pub replica: Replica,
    pub members: Members,
    pub rotation_lock: KeyRotationLock,
    pub authorities: Authorities,
    pub encryption_keys: EncryptionKeys,
    pub signing_keys: SigningKeys,
    /// The main runtime. Callers may be on the Raft runtime, whose single thread must never block.
    pub runtime: Handle,
}

impl Rotations {
    /// Starts a rotation on this master if it leads, or else forwards the request to the leader.
    ///
    /// # Errors
    /// Fails if no leader is confirmed in time, and with `ABORTED` if another rotation is in progress.
    pub async fn rotate(&self, what: What) -> Result<RotationProgressStream, Status> {
        // A read waits until a quorum confirms a leader, so the request outlasts an election.
        self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let Some(leader) = self.members.remote_leader() else {
            return self.rotate_as_leader(what).await;
        };
        let mut client = self.members.client(&leader, TrafficClass::General);
        let response = client.rotate(pb::RotateRequest { what: what.into() }).await.map_err(explain_interruption)?;
        Ok(response.into_inner().map_err(explain_interruption).boxed())
    }

    /// Starts a rotation on this master, which must be the leader. The rotation continues if the client disconnects.
    ///
    /// # Errors
    /// Fails if this member is not the leader, and with `ABORTED` if another rotation is in progress.
    pub async fn rotate_as_leader(&self, what: What) -> Result<RotationProgressStream, Status> {
        let term = self.replica.leadership().borrow().term;
        require_lease(&self.replica, term).await?;
        let Some(guard) = self.rotation_lock.try_lock() else {
            return Err(Status::aborted("another rotation is in progress; wait until it has finished"));
        };
        let (sender, steps) = mpsc::channel(MAX_PENDING_STEPS);
        let rotations = self.clone();
        self.runtime.spawn(async move {
            let progress = ProgressReporter(sender.clone());
            let result = match what {
                What::DataKey => rotations.encryption_keys.rotate(&progress).await,
                What::Issuers => rotations.authorities.rotate(term, &progress).await,
                What::IssuersFinish => rotations.authorities.finish(term, &progress).await,
                What::TokenKey => rotations.signing_keys.rotate(&progress).await,
                What::TokenKeyFinish => rotations.signing_keys.finish(&progress).await,
                What::IssuersResume => rotations.authorities.resume(term, &progress).await,
                What::RevokeTokens => rotations.revoke_tokens(&progress).await,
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

    /// Invalidates all join tokens and bootstrap tokens, and the ServiceAccount tokens of all but the newest key.
    async fn revoke_tokens(&self, progress: &ProgressReporter) -> Result<(), Status> {
        self.signing_keys.delete_previous_keys().await?;
        progress.report("only the ServiceAccount tokens of the new key are valid".to_owned()).await;

        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let join_tokens = records::tokens(&state).into_iter().map(|token| records::token_key(&token.id));
        // A bootstrap token depends on no key, so no rotation invalidates it.
        let secrets = state.list(SECRETS, Some(::settings::NAMESPACE)).map(|(key, _)| key.clone());
        let bootstrap_tokens = secrets.filter(|key| reserved::BOOTSTRAP_TOKENS.id(key).is_some());
        let ops = Vec::from_iter(join_tokens.chain(bootstrap_tokens).map(StoreTransactionOp::delete));
        if !ops.is_empty() {
            let command = Command { ops, time_ms: Timestamp::now().as_millisecond(), ..Command::default() };
            records::check_applied(records::propose(&self.replica, command).await?)?;
        }
        progress.report("revoked all join tokens and bootstrap tokens".to_owned()).await;
        Ok(())
    }
}
