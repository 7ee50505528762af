//! The gRPC services of the API port and the peer port. Every method authorizes its caller first.

pub mod audit_layer;
pub mod authorization;
pub mod bench;
pub mod cluster;
pub mod join;
pub mod join_checks;
pub mod node;
mod node_problems;
pub mod peer;
pub(crate) mod peer_transport;
pub mod snapshots;
pub mod status;
pub(crate) mod stream_relay;
pub(crate) mod usage;

use std::sync::Arc;

use consensus::ConsensusNode;
use control::auth::authorizer::RequestAuthorizer;
use replica::Replica;
use rpc::TlsIdentity;
use rpc::pb;
use rpc::peer::PeerClients;
use tonic::{Request, Status};

use crate::Config;
use crate::leader::NodeHeartbeats;
use crate::membership::addresses::MemberAddresses;
use crate::pki::encryption_keys::EncryptionKeyring;
use crate::pki::rotation::RotationLock;
use crate::pki::trust::MasterCertificateManager;
use crate::sessions::NodeSessionManager;

/// The components of a running master, shared by its gRPC services and background tasks.
pub struct MasterContext {
    /// The master's start-up configuration.
    pub config: Config,
    /// The local Raft node, for membership changes and status.
    pub consensus: ConsensusNode,
    /// The result of the periodic state hash check.
    pub hash_check: crate::membership::hash_check::HashCheckStatus,
    /// The handle for reading, watching and proposing to the replicated state.
    pub replica: Replica,
    /// gRPC clients for the other masters.
    pub peers: PeerClients,
    /// The sessions of the nodes connected to this master.
    pub sessions: NodeSessionManager,
    /// The time of each node's last heartbeat.
    pub heartbeats: NodeHeartbeats,
    /// The current masters and their addresses.
    pub addresses: MemberAddresses,
    /// This master's CAs, certificates and TLS configurations.
    pub trust: Arc<MasterCertificateManager>,
    /// The keys that encrypt Secrets at rest.
    pub keys: Arc<EncryptionKeyring>,
    /// The lock that allows only one key or CA rotation at a time.
    pub rotations: RotationLock,
    /// Verifies the identity of joining instances; `None` without a cloud provider that has instance identity.
    pub instance_verifier: Option<cloud::identity::InstanceIdentityVerifier>,
    /// The authorizer that checks relayed stream requests a second time.
    pub authorizer: RequestAuthorizer,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    /// A random ID chosen at process start, which distinguishes this process from another that runs on a copy of its
    /// data directory.
    pub incarnation: u64,
    /// The last failure of automatic snapshots, shown by `cluster status`.
    pub snapshot_failure: crate::snapshot::auto::AutoSnapshotFailure,
    /// The main runtime, for long-running work. Calls on the peer port arrive on the Raft runtime, whose single thread
    /// must never block.
    pub runtime: tokio::runtime::Handle,
}

impl MasterContext {
    /// Returns the current wall-clock time.
    pub fn now(&self) -> jiff::Timestamp {
        (self.now)()
    }

    /// Returns the current time in Unix seconds.
    pub fn unix_now(&self) -> i64 {
        self.now().as_second()
    }

    /// Refreshes the member list from Raft and returns it. Use it where the list cached up to a second ago is too old.
    pub fn members(&self) -> Vec<pb::MemberInfo> {
        self.addresses.set(crate::membership::maintenance::members(&self.consensus));
        self.addresses.members()
    }
}

/// Returns the caller's identity, as the listener established it from the TLS certificate.
pub fn caller<T>(request: &Request<T>) -> TlsIdentity {
    request.extensions().get::<TlsIdentity>().cloned().unwrap_or(TlsIdentity::Anonymous)
}

fn require_admin<T>(request: &Request<T>) -> Result<(), Status> {
    let identity = caller(request);
    if identity.is_admin() {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "{identity} may not do this; use an administrator's kubeconfig (group system:masters)"
    )))
}
