//! The components of a running master, which its gRPC services and background tasks share.
//!
//! **Invariant:** no component imports [`MasterContext`]; only the code that uses several components does.

use std::sync::Arc;

use consensus::RaftMemberHandle;
use control::ControllerAndAdmissionConfig;
use control::auth::authorizer::RequestAuthorizer;
use parking_lot::Mutex;
use replica::ReplicatedStoreHandle;
use rpc::pb;
use rpc::peer::RaftPeerClientPool;

use crate::Config;
use crate::leader::NodeHeartbeats;
use crate::membership::addresses::{MasterAddressList, raft_members};
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::rotation_state::KeyRotationLock;
use crate::pki::trust::MasterCertificateManager;
use crate::sessions::NodeSessionManager;

/// The components of a running master, shared by its gRPC services and background tasks.
pub struct MasterContext {
    /// The master's start-up configuration.
    pub config: Config,
    /// The settings and services of controllers and admission.
    pub settings: Arc<ControllerAndAdmissionConfig>,
    /// The local Raft node, for membership changes and status.
    pub consensus: RaftMemberHandle,
    /// The state hash mismatch that the periodic check found. Only a restart clears it.
    pub hash_mismatch: MasterBackgroundTaskProblem,
    /// The handle for reading, watching and proposing to the replicated state.
    pub replica: ReplicatedStoreHandle,
    /// gRPC clients for the other masters.
    pub peers: RaftPeerClientPool,
    /// The sessions of the nodes connected to this master.
    pub sessions: NodeSessionManager,
    /// The time of each node's last heartbeat.
    pub heartbeats: NodeHeartbeats,
    /// The current masters and their addresses.
    pub addresses: MasterAddressList,
    /// This master's CAs, certificates and TLS configurations.
    pub trust: Arc<MasterCertificateManager>,
    /// The keys that encrypt Secrets at rest.
    pub keys: Arc<EncryptionKeyring>,
    /// The lock that allows only one key or CA rotation at a time.
    pub rotations: KeyRotationLock,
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
    pub snapshot_failure: MasterBackgroundTaskProblem,
    /// The files of the manifests folder that cannot be applied, shown by `cluster status`.
    pub manifest_problems: crate::manifests::ManifestProblems,
    /// Authenticates the tokens of OpenID Connect providers; `None` if that is not configured.
    pub oidc: Option<Arc<crate::oidc::MasterOidcAuthenticator>>,
    /// The call limits and the health of admission webhooks.
    pub webhooks: Arc<crate::server::webhook_monitor::AdmissionWebhookTracker>,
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
        self.addresses.set(raft_members(&self.consensus));
        self.addresses.members()
    }
}

/// A problem of this master that a background task found, for `hactl cluster status`.
#[derive(Debug, Default)]
pub struct MasterBackgroundTaskProblem(Mutex<Option<String>>);

impl MasterBackgroundTaskProblem {
    /// Returns the problem as a phrase that follows the master's name, or `None` if there is none.
    pub fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }

    /// Replaces the problem; `None` clears it.
    pub fn set(&self, problem: Option<String>) {
        *self.0.lock() = problem;
    }
}
