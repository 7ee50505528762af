//! The cloud controller in a master: one for each term that it leads, with what it needs of members, sessions and join tokens.
//!
//! Unlike the other leader loops it outlasts a lapse of the lease, in which it calls nobody: what it has asked the cloud may take
//! minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::Context;
use control::cloud::boot::Awaited;
use control::cloud::masters::Member;
use rpc::token::Token;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::records;
use crate::service::cluster::ClusterService;
use crate::service::{Shared, join_checks, status};

/// A heartbeat and its way through another master take a second each.
const MISSED: Duration = Duration::from_millis(2500);
/// Of a token that no leader takes back or prolongs.
const TOKEN_LIFE_S: i64 = 10 * 60;
const RESTART_PAUSE: Duration = Duration::from_secs(30);

/// Until it is dropped.
pub async fn keep(shared: Arc<Shared>, cloud: control::cloud::Settings) {
    let mut leadership = shared.replica.leadership();
    while let Ok(term) = leadership.wait_for(|now| now.leading.is_some()).await.map(|now| now.term) {
        let settings = Arc::new(shared.config.settings.clone());
        let host = Arc::new(Host {
            shared: shared.clone(),
            settings,
            began: (shared.now(), Instant::now()),
            unanswered: Mutex::default(),
        });
        let controller = match cloud::Controller::new(&cloud, shared.replica.clone(), term, host) {
            Ok(controller) => AbortOnDropHandle::new(tokio::spawn(controller.run())),
            Err(problem) => return tracing::error!(%problem, "there is no cloud controller"),
        };
        tokio::select! {
            _ = leadership.wait_for(|now| now.term != term) => continue,
            ended = controller => tracing::error!(?ended, "the cloud controller failed; it starts again"),
        }
        metrics::counter!("hactl_panics_total", "component" => "cloud").increment(1);
        tokio::time::sleep(RESTART_PAUSE).await;
    }
}

struct Host {
    shared: Arc<Shared>,
    settings: Arc<control::Settings>,
    began: (jiff::Timestamp, Instant),
    /// Members, and since when.
    unanswered: Mutex<BTreeMap<u64, Instant>>,
}

impl Host {
    async fn set_tokens(&self, awaited: BTreeMap<String, Awaited>) -> Result<(), tonic::Status> {
        let (replica, now) = (&self.shared.replica, self.shared.now());
        let mut stale = BTreeMap::from_iter(
            records::tokens(&replica.root())
                .into_iter()
                .filter(|one| !one.names.is_empty())
                .map(|one| (one.id.clone(), one)),
        );
        for (owner, Awaited { master, instance_identity, names }) in awaited {
            let (token, expires) = (cloud::Host::token(self, &owner), now.as_second() + TOKEN_LIFE_S);
            if stale.remove(&token.id).is_none_or(|has| has.names != names || expires - has.expires > TOKEN_LIFE_S / 2)
            {
                let (hash, description) = (token.hashed(), format!("for new machines of {owner}"));
                let stored = records::Token {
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
impl cloud::Host for Host {
    fn context(&self) -> Context {
        Context::new(self.began.0 + self.began.1.elapsed(), rand::random(), self.settings.clone())
    }

    fn silent(&self) -> BTreeMap<String, Duration> {
        // Whoever has not led has not heard the nodes of other masters.
        let all = self
            .shared
            .heard
            .silences()
            .into_iter()
            .map(|(node, ms)| (node, Duration::from_millis(ms).min(self.began.1.elapsed())));
        all.filter(|(_, silence)| *silence > MISSED).collect()
    }

    async fn members(&self) -> Vec<Member> {
        let (mut unanswered, mut all) = (self.unanswered.lock().await, Vec::new());
        let before = std::mem::take(&mut *unanswered);
        for info in self.shared.members() {
            let (id, leads) = (info.id, info.id == self.shared.config.member_id);
            if !leads && status::ask(&self.shared, &info).await.is_none() {
                unanswered.insert(id, before.get(&id).copied().unwrap_or_else(Instant::now));
            }
            let voter = self.shared.consensus.members().iter().any(|one| one.member.id == id && one.voter);
            all.push(Member {
                id,
                name: info.name,
                address: info.api_address,
                voter,
                leads,
                silent: unanswered.get(&id).map(Instant::elapsed),
            });
        }
        all
    }

    async fn dismiss(&self, member: &Member) {
        tracing::warn!(name = member.name, silent = ?member.silent, "a master leaves: it is dead, outdated or one too many");
        let done = match member.leads {
            true => self.shared.consensus.transfer_leader(0).await.map_err(|error| error.to_string()),
            false => ClusterService(self.shared.clone())
                .leave_member(member.id)
                .await
                .map_err(|status| status.message().to_owned()),
        };
        if let Err(why) = done {
            tracing::warn!(why, "it is tried again");
        }
    }

    fn token(&self, owner: &str) -> Token {
        // Issuers that are in use have a pin; a token without would admit nobody.
        Token::derived(
            &self.shared.trust.issuers().keys_pem()[0],
            owner,
            self.shared.trust.bundles().pin().unwrap_or_default(),
        )
    }

    async fn admit(&self, awaited: BTreeMap<String, Awaited>) {
        if let Err(status) = self.set_tokens(awaited).await {
            tracing::warn!(why = status.message(), "new machines wait for their tokens");
        }
    }

    async fn prune_joined_instances(&self, listed: BTreeSet<String>) {
        if let Err(status) = join_checks::prune_joined_instances(&self.shared.replica, &listed, self.shared.now()).await
        {
            tracing::warn!(why = status.message(), "failed to delete the records of ended instances");
        }
    }
}
