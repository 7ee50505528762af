//! Makes a master that has created or joined a cluster a Raft voter.

use std::sync::Arc;
use std::time::Duration;

use consensus::raft::transport::MembershipChange;
use consensus::{MemberProgress, PeerTransport, RaftMember, RaftMemberHandle};
use jiff::Timestamp;
use replica::Replica;
use rpc::peer::PeerPool;
use rpc::pki::{files, inspect};
use tokio_util::sync::CancellationToken;

use super::error::RaftMembershipError;
use crate::config::{BootstrapFile, Config};
use crate::membership::registration::node_registration;
use crate::peers::addresses::{MasterAddresses, member_from_proto, member_to_proto, raft_members};
use crate::peers::members::Members;
use crate::peers::peer_transport::GrpcPeerTransport;
use crate::pki::trust::CertificateManager;
use crate::sessions::{NodeOrigin, SessionManager};
use crate::storage::records::{self, RaftMemberRecord};

/// Delay between attempts to become a voter.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of member addresses that a joining master tries in order to find the leader.
const MAX_LEADER_CANDIDATES: usize = 32;

/// Adds this master to the Raft membership.
pub struct Promoter {
    pub config: Arc<Config>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub peers: PeerPool,
    pub addresses: MasterAddresses,
    pub members: Members,
    pub sessions: SessionManager,
    pub trust: Arc<CertificateManager>,
}

impl Promoter {
    /// Makes this master a Raft voter, retrying until it succeeds, and then records that in `master.json`. The first
    /// master initializes the cluster; a later one is added as a learner and then promoted.
    pub async fn run(self, file: BootstrapFile, shutdown: CancellationToken) {
        let mut last_error = None;
        loop {
            match self.try_become_voter(&file).await {
                Ok(()) => break,
                Err(error) => {
                    let reason = error.to_string();
                    if last_error.as_ref() != Some(&reason) {
                        tracing::warn!(%reason, "not a voting member yet; retrying");
                        last_error = Some(reason);
                    }
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(RETRY_DELAY) => {}
            }
        }
        self.addresses.set(raft_members(&self.consensus));
        if !file.started {
            let file = BootstrapFile { started: true, ..file };
            if let Err(error) = file.save(&self.config.data_dir) {
                tracing::error!(%error, "failed to record in master.json that this master has started");
            }
        }
    }

    /// Makes one attempt to become a voter, and returns the reason if this master is not one yet.
    async fn try_become_voter(&self, file: &BootstrapFile) -> Result<(), RaftMembershipError> {
        let own = member_from_proto(self.config.member());
        let begins = file.members.is_empty();
        if begins && !file.started {
            self.consensus.initialize().await?;
            self.register_first_member().await?;
        }
        let current: Option<MemberProgress> =
            self.consensus.members().into_iter().find(|known| known.member.id == own.id);
        match current {
            Some(known) if known.member != own => Ok(self.consensus.add_learner(own).await?),
            Some(known) if known.voter => Ok(()),
            Some(_) => Ok(self.consensus.promote(own.id).await?),
            None => {
                self.request_add_learner(file, own).await?;
                Err(RaftMembershipError::AwaitingLog)
            }
        }
    }

    /// Asks each known member in turn to add this master as a learner, until the leader is found. It also tries the
    /// members that those report, because the membership may have changed since the join.
    async fn request_add_learner(&self, file: &BootstrapFile, own: RaftMember) -> Result<(), RaftMembershipError> {
        let transport = GrpcPeerTransport::new(self.peers.clone());
        let mut known: Vec<RaftMember> = file.members.iter().cloned().map(RaftMember::from).collect();
        let mut reasons = Vec::new();
        let mut next_index = 0;
        while let Some(member) = known.get(next_index).cloned() {
            next_index += 1;
            match transport.change_membership(&member, MembershipChange::AddLearner(own.clone())).await {
                Ok(()) => return Ok(()),
                Err(status) => reasons.push(format!("{}: {}", member.name, status.message())),
            }
            let reported = self
                .members
                .status(&member_to_proto(&member))
                .await
                .map(|response| response.members)
                .unwrap_or_default();
            for other in reported.into_iter().map(member_from_proto).filter(|other| other.id != own.id) {
                let same = |one: &RaftMember| one.id == other.id && one.peer_address == other.peer_address;
                if known.len() < MAX_LEADER_CANDIDATES && !known.iter().any(same) {
                    known.push(other);
                }
            }
        }
        Err(RaftMembershipError::NotAdded(reasons))
    }

    /// Registers the first member in the registry of member IDs, together with its machine's Node.
    async fn register_first_member(&self) -> Result<(), RaftMembershipError> {
        let state = self.replica.read().await?;
        // The Node comes first: once a member is registered, a missing Node counts as deleted.
        if let Some((name, uid)) = self.local_node()
            && records::is_cluster_being_created(&state)
            && state.get(&state::Key::node(&name)).is_none()
        {
            let command = node_registration(&self.sessions, &state, &name, &uid, None, NodeOrigin::Master).await?;
            records::check_applied(records::propose(&self.replica, command).await?)?;
        }
        let own = self.config.member();
        if records::member(&state, own.id).is_none() {
            let record = RaftMemberRecord {
                name: own.name,
                peer_address: own.peer_address,
                api_address: own.api_address,
                removed: false,
                joiner: String::new(),
                memory_bytes: 0,
                former: None,
            };
            let (_, command) = records::registration(&state, &record, Timestamp::now());
            records::check_applied(records::propose(&self.replica, command).await?)?;
        }
        Ok(())
    }

    /// Returns the name and UID of the node that `create` set up on this machine, read from its certificate.
    fn local_node(&self) -> Option<(String, String)> {
        let pem = self.trust.dir().credential(files::NODE).ok()?.certificate_pem;
        match inspect::identity_of_pem(&pem, &self.trust.bundles()).ok()?? {
            rpc::AuthenticatedCertIdentity::Node { name, uid, .. } => Some((name, uid)),
            _ => None,
        }
    }
}
