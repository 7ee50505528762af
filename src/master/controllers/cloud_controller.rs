//! Runs the cloud controller once per leadership term and gives it access to members, node heartbeats and join tokens.
//!
//! Unlike the other leader loops, it keeps running when the leader lease lapses, because a cloud operation can take
//! minutes. It makes no calls during the lapse.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::error::BoxError;
use consensus::RaftMemberHandle;
use control::cloud::boot::AllowedMachines;
use control::cloud::masters::ObservedMasterHealth;
use control::{ReconcileContext, Services, Settings};
use jiff::Timestamp;
use replica::Replica;
use rpc::token::JoinToken;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::leader::NodeHeartbeats;
use crate::membership::join_checks;
use crate::peers::members::Members;
use crate::pki::trust::CertificateManager;
use crate::storage::records;

/// Time without a heartbeat after which a node is reported as unresponsive. The heartbeat interval and forwarding by
/// another master take one second each.
const MISSED_HEARTBEAT_THRESHOLD: Duration = Duration::from_millis(2500);
/// Lifetime of a join token for new cloud machines unless a leader extends or deletes it, in seconds.
const TOKEN_TTL_SECONDS: i64 = 10 * 60;

/// Starts the cloud controller.
#[derive(Clone)]
pub struct Runner {
    pub settings: watch::Receiver<Arc<Settings>>,
    pub services: Arc<Services>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub members: Members,
    pub heartbeats: NodeHeartbeats,
    pub trust: Arc<CertificateManager>,
}

impl Runner {
    /// Runs the cloud controller in `term`, and a new one whenever the cloud settings change. A leader task.
    ///
    /// # Errors
    /// Fails if the controller cannot be created from the cloud settings.
    pub async fn run(self, term: replica::Term) -> Result<(), BoxError> {
        let host = Arc::new(CloudAdapter {
            master: self.clone(),
            started: (Timestamp::now(), Instant::now()),
            unresponsive_since: Mutex::default(),
        });
        let mut changes = self.settings.clone();
        loop {
            let current = changes.borrow().cloud.clone();
            let Some(settings) = &current else { return Ok(()) };
            let controller = cloud::CloudController::new(settings, self.replica.clone(), term, host.clone())?;
            let changed = async { changes.wait_for(|new| new.cloud != current).await.is_ok() };
            // The next controller finishes interrupted operations from the journal, as that of a new leader does.
            tokio::select! {
                () = controller.run() => return Ok(()),
                true = changed => {}
            }
        }
    }
}

/// Gives the cloud controller access to this master's clock, members, node heartbeats and join tokens.
struct CloudAdapter {
    master: Runner,
    started: (Timestamp, Instant),
    /// The members that do not respond to status requests, by ID, with the time of the first failure.
    unresponsive_since: Mutex<BTreeMap<u64, Instant>>,
}

impl CloudAdapter {
    async fn set_tokens(&self, awaited: BTreeMap<String, AllowedMachines>) -> Result<(), tonic::Status> {
        let replica = &self.master.replica;
        let now = Timestamp::now();
        let mut stale = BTreeMap::from_iter(
            records::tokens(&replica.local_state())
                .into_iter()
                .filter(|one| !one.names.is_empty())
                .map(|one| (one.id.clone(), one)),
        );
        for (owner, AllowedMachines { master, instance_identity, names }) in awaited {
            let token = cloud::CloudControllerDependencies::join_token(self, &owner);
            let expires = now.as_second() + TOKEN_TTL_SECONDS;
            let is_current = stale.remove(&token.id).is_some_and(|has| {
                has.names == names && has.pin == token.pin && (expires - has.expires).abs() <= TOKEN_TTL_SECONDS / 2
            });
            if !is_current {
                let hash = token.hashed();
                let description = format!("for new machines of {owner}");
                let stored = records::JoinTokenRecord {
                    id: token.id,
                    hash,
                    master,
                    node: !master,
                    expires,
                    description,
                    pin: token.pin,
                    names,
                    instance_identity,
                    ..Default::default()
                };
                records::propose(
                    replica,
                    records::command(
                        Vec::new(),
                        records::put(records::token_key(&stored.id), &stored, false, now),
                        now,
                    ),
                )
                .await?;
            }
        }
        if stale.is_empty() {
            Ok(())
        } else {
            records::delete_tokens(replica, &Vec::from_iter(stale.into_keys()), now).await
        }
    }
}

#[tonic::async_trait]
impl cloud::CloudControllerDependencies for CloudAdapter {
    fn context(&self) -> ReconcileContext {
        let state = self.master.replica.local_state();
        let now = self.started.0 + self.started.1.elapsed();
        let settings = self.master.settings.borrow().clone();
        self.master.services.context(&state, now, rand::random(), settings)
    }

    fn services(&self) -> Arc<Services> {
        self.master.services.clone()
    }

    fn unresponsive_nodes(&self) -> BTreeMap<String, Duration> {
        // Before it became leader, this master received no heartbeats of nodes connected to other masters.
        let all = self
            .master
            .heartbeats
            .ages_ms()
            .into_iter()
            .map(|(node, ms)| (node, Duration::from_millis(ms).min(self.started.1.elapsed())));
        all.filter(|(_, silence)| *silence > MISSED_HEARTBEAT_THRESHOLD).collect()
    }

    async fn members(&self) -> Vec<ObservedMasterHealth> {
        let mut unresponsive = self.unresponsive_since.lock().await;
        let mut all = Vec::new();
        let before = std::mem::take(&mut *unresponsive);
        for info in self.master.members.current() {
            let id = info.id;
            let leads = info.id == self.master.members.own_id();
            if !leads && self.master.members.status(&info).await.is_none() {
                unresponsive.insert(id, before.get(&id).copied().unwrap_or_else(Instant::now));
            }
            let voter = self.master.consensus.members().iter().any(|one| one.member.id == id && one.voter);
            all.push(ObservedMasterHealth {
                id,
                name: info.name,
                address: info.api_address,
                voter,
                is_leader: leads,
                unresponsive_for: unresponsive.get(&id).map(Instant::elapsed),
            });
        }
        all
    }

    async fn remove_member(&self, member: &ObservedMasterHealth) {
        tracing::warn!(name = member.name, silent = ?member.unresponsive_for, "removing a master that is dead, outdated or surplus");
        let done = match member.is_leader {
            true => self.master.consensus.transfer_leader(0).await.map_err(|error| error.to_string()),
            false => self.master.members.remove(member.id).await.map_err(|status| status.message().to_owned()),
        };
        if let Err(reason) = done {
            tracing::warn!(reason, "failed to remove the master; will retry");
        }
    }

    fn join_token(&self, owner: &str) -> JoinToken {
        // CAs that are in use always have a pin; a token without one would admit no machine.
        JoinToken::derive(
            &self.master.trust.signing_cas().keys_pem()[0],
            owner,
            self.master.trust.bundles().pin().unwrap_or_default(),
        )
    }

    async fn set_pending_joins(&self, awaited: BTreeMap<String, AllowedMachines>) {
        if let Err(status) = self.set_tokens(awaited).await {
            tracing::warn!(why = status.message(), "failed to store join tokens for new machines");
        }
    }

    async fn prune_joined_instances(&self, listed: BTreeSet<String>) {
        if let Err(status) = join_checks::prune_joined_instances(&self.master.replica, &listed, Timestamp::now()).await
        {
            tracing::warn!(why = status.message(), "failed to delete the records of ended instances");
        }
    }
}
