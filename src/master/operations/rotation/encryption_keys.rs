//! Rotates and distributes the keys that encrypt Secrets and token signing keys at rest. Runs on the leader.
//!
//! ```text
//! rotate: new key ─▶ every master has it on disk ─▶ it becomes active ─▶ every Secret is re-encrypted
//!                      ─▶ no version in the history needs the old one ─▶ every master deletes the old key
//! ```
//! Every step is idempotent, so a new leader resumes an interrupted rotation.
//!
//! **Invariant:** a key becomes active only when all members hold it, and is deleted only when no readable version
//! needs it.

use std::sync::Arc;
use std::time::Duration;

use control::object::{encryption, quarantine};
use jiff::Timestamp;
use replica::Replica;
use rpc::pb;
use rpc::peer::TrafficClass;
use state::resource::SECRETS;
use state::{Command, Precondition, State, StoreTransactionOp};
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::config::Config;
use crate::peers::members::Members;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::rotation_state::{KeyRotationLock, ProgressReporter};
use crate::pki::token_signing::{self, SigningKeys};
use crate::storage::records;

/// Interval at which the leader checks for an unfinished encryption key rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of checks between two queries of which encryption keys the other members hold.
const CHECKS_PER_MEMBER_QUERY: u32 = 12;
/// Timeout for installing encryption keys on another master.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest activation of a key. Its age is measured on the monotonic clock, because retiring a key is irreversible.
struct Activation {
    /// The stored time, which only identifies the activation.
    since_ms: Option<i64>,
    /// When this leader first saw it.
    seen: Instant,
}

/// Rotates the cluster's encryption keys, and keeps the keyrings of all masters equal.
#[derive(Clone)]
pub struct EncryptionKeys {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub members: Members,
    pub keys: Arc<EncryptionKeyring>,
    pub signing_keys: SigningKeys,
    pub rotation_lock: KeyRotationLock,
}

impl EncryptionKeys {
    /// Completes interrupted key rotations and sends encryption keys to members that lack them. A leader task.
    pub async fn run(self) {
        let since_ms = records::active_key_since(&self.replica.local_state());
        let mut activation = Activation { since_ms, seen: Instant::now() };
        let mut round = 0_u32;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            round = round.wrapping_add(1);
            let query_members = round.is_multiple_of(CHECKS_PER_MEMBER_QUERY);
            if let Err(status) = self.reconcile_keys(query_members, &mut activation).await {
                tracing::warn!(message = status.message(), "failed to reconcile Secret encryption keys; will retry");
            }
        }
    }

    /// Rotates the encryption key and re-encrypts all Secrets. Runs on the leader.
    ///
    /// # Errors
    /// Fails if a member does not accept the key, in which case the old key stays active, or if this member loses
    /// leadership.
    pub async fn rotate(&self, progress: &ProgressReporter) -> Result<(), Status> {
        let fresh = self.keys.generate_key().await?;
        progress.report(format!("created key {fresh}")).await;
        for member in self.members.cached() {
            self.install(&member, "").await.map_err(|status| {
                Status::failed_precondition(format!(
                    "master {0} did not accept the new key ({1}), so the old one stays in use: start that master, or \
                     if it is lost, run `hactl cluster give-up {0}`",
                    member.name,
                    status.message()
                ))
            })?;
            progress.report(format!("master {} has the new key", member.name)).await;
        }
        records::set_active_key(&self.replica, &fresh, Timestamp::now()).await?;
        progress.report(format!("Secrets are encrypted with key {fresh} from now on")).await;
        let count = self.reencrypt_secrets().await?;
        progress
            .report(format!(
                "{count} Secrets were re-encrypted; the old key is deleted when no version in the history needs it"
            ))
            .await;
        Ok(())
    }

    /// Re-encrypts every Secret that is not encrypted with the active key, and returns their number. A quarantined one
    /// keeps its key, which therefore stays until that Secret is deleted.
    async fn reencrypt_secrets(&self) -> Result<usize, Status> {
        let mut count = 0;
        let Some(active) = self.keys.active() else { return Ok(0) };
        self.signing_keys.reencrypt(&active).await?;
        loop {
            let state = self.replica.local_state();
            let remaining: Vec<_> = state
                .list(SECRETS, None)
                .filter(|(_, record)| encryption::key_id(record) != Some(active.as_str()))
                .filter(|(_, record)| !quarantine::contains(record))
                .map(|(key, record)| (key.clone(), record.clone()))
                .collect();
            drop(state);
            if remaining.is_empty() {
                return Ok(count);
            }
            for (key, record) in remaining {
                let put =
                    encryption::reencrypt(&record, &*self.keys).map_err(|error| Status::internal(error.to_string()))?;
                let Some(put) = put else { return Ok(count) };
                let command = Command {
                    preconditions: vec![Precondition::revision(key, record.revision)],
                    ops: vec![StoreTransactionOp::put(put)],
                    time_ms: Timestamp::now().as_millisecond(),
                    ..Command::default()
                };
                // A rejection means a concurrent write; the next pass checks the Secret again.
                if records::propose(&self.replica, command).await?.rejection.is_none() {
                    count += 1;
                }
            }
        }
    }

    /// Sends all encryption keys to a member. If `only` is not empty, the member keeps only that key.
    async fn install(&self, member: &pb::MemberInfo, only: &str) -> Result<(), Status> {
        let json = self.keys.to_json().map_err(|error| Status::internal(error.to_string()))?;
        if member.id == self.members.own_id() {
            return self.keys.install(json.into(), only.to_owned()).await;
        }
        let mut request = Request::new(pb::InstallDataKeysRequest { data_keys: json.into(), only: only.to_owned() });
        request.set_timeout(INSTALL_TIMEOUT);
        let mut client = self.members.client(member, TrafficClass::General);
        let response = tokio::time::timeout(INSTALL_TIMEOUT, client.install_data_keys(request)).await;
        response.map_err(|_| Status::deadline_exceeded("the request timed out"))??;
        Ok(())
    }

    async fn reconcile_keys(&self, query_members: bool, activation: &mut Activation) -> Result<(), Status> {
        let Some(active) = self.keys.active() else { return Ok(()) };
        let ids = self.keys.ids();
        if !ids.contains(&active) {
            return Err(Status::internal(format!(
                "this master lacks the key {active}; run `hactl cluster transfer-leadership` to receive it"
            )));
        }
        self.reencrypt_secrets().await?;
        let state = self.replica.local_state();
        // A new key that is not active yet belongs to a rotation in progress. A write encrypted with the previous key
        // may still be in flight.
        let since_ms = records::active_key_since(&state);
        if activation.since_ms != since_ms {
            *activation = Activation { since_ms, seen: Instant::now() };
        }
        let settled = since_ms.is_none() || activation.seen.elapsed() > self.config.key_retirement_delay;
        let stale =
            ids.len() > 1 && settled && !self.rotation_lock.is_in_progress() && !old_keys_in_use(&state, &active);
        if !stale && !query_members {
            return Ok(());
        }
        for member in self.members.cached() {
            if member.id == self.members.own_id() {
                continue;
            }
            let Some(status) = self.members.status(&member).await else {
                // The member could come back with only the old key, or with too many keys, so retry later.
                if stale {
                    return Err(Status::unavailable(format!("master {} does not respond", member.name)));
                }
                continue;
            };
            if stale && status.sealing_key != active {
                return Err(Status::unavailable(format!("master {} still encrypts with an old key", member.name)));
            }
            let lacks = !status.data_keys.contains(&active);
            if stale || lacks {
                self.install(&member, if stale { &active } else { "" }).await?;
            }
        }
        if stale {
            // The leader deletes its old keys last, so that it retries if an earlier step fails.
            let json = self.keys.to_json().map_err(|error| Status::internal(error.to_string()))?;
            self.keys.install(json.into(), active.clone()).await?;
            tracing::info!(key = active, "deleted old Secret encryption keys");
        }
        Ok(())
    }
}

/// Returns whether any Secret or token signing key, including old versions of Secrets, is encrypted with a key other
/// than `active`.
fn old_keys_in_use(state: &State, active: &str) -> bool {
    let other = |record: &Arc<state::Record>| encryption::key_id(record).is_some_and(|key| key != active);
    let present = state.list(SECRETS, None).any(|(_, record)| other(record));
    present
        || token_signing::uses_old_encryption_key(state, active)
        || crate::aggregation::front_proxy::uses_old_encryption_key(state, active)
        || state.retained_events(0).any(|event| {
            encryption::is_encrypted_resource(&event.key) && event.old.iter().chain(event.new.iter()).any(other)
        })
}
