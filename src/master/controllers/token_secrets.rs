//! The leader's controller for Secrets of type `kubernetes.io/service-account-token`: fills in their tokens, and
//! deletes them when their ServiceAccount is gone. `control` decides what each Secret needs; this module signs,
//! encrypts and writes.
//!
//! It is level-triggered: any change of a Secret, ServiceAccount or signing key only causes all such Secrets to be
//! reconciled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apiserver::TokenSigner;
use base::task;
use control::admission::{self, WriteBatchAuthor};
use control::auth::token_secrets::{self, SECRET_TYPE, TokenSecretAction};
use control::object::header::SecretHeader;
use control::object::{encryption, record, write};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use replica::watch::{StoreWatchCursor, WatchFilter};
use replica::{Replica, Term};
use state::resource::{SECRETS, SERVICE_ACCOUNTS};
use state::{Command, Key, Record, Resource, Revision, State, op};
use tokio::time::MissedTickBehavior;

use crate::pki::keyring::EncryptionKeyring;
use crate::pki::token_signing::{self, ServiceAccountSigner};
use crate::pki::trust::CertificateManager;
use crate::sessions::SessionManager;

/// Interval of a full resync. It detects a corrected clock, which changes no object.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time after the deletion of a signing key within which the streams that its tokens have opened end.
pub const TOKEN_REVOCATION_DELAY: Duration = Duration::from_secs(15);

/// The controller of ServiceAccount token Secrets.
#[derive(Clone)]
pub struct Controller {
    pub replica: Replica,
    pub sessions: SessionManager,
    pub trust: Arc<CertificateManager>,
    pub keys: Arc<EncryptionKeyring>,
    pub signer: Arc<ServiceAccountSigner>,
}

impl Controller {
    /// Reconciles ServiceAccount token Secrets in `term`. A leader task.
    pub async fn run(self, term: Term) {
        let watch = |resource: Resource<'static>| {
            self.replica.watch(WatchFilter::resource(resource), self.replica.local_state().revision())
        };
        let mut secrets = watch(SECRETS);
        let mut accounts = watch(SERVICE_ACCOUNTS);
        let mut signing_keys = watch(token_signing::RESOURCE);
        let mut all = tokio::time::interval(RESYNC_INTERVAL);
        all.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The revisions of Secrets that are up to date, so that not every Secret is decrypted on every change.
        let mut done = BTreeMap::new();
        let mut known_keys = 0;
        loop {
            let keys = self.replica.local_state().list(token_signing::RESOURCE, None).count();
            if keys < known_keys {
                // An open watch of a revoked token would receive the new tokens.
                tokio::time::sleep(TOKEN_REVOCATION_DELAY).await;
            }
            known_keys = keys;

            let failed = self.reconcile_all(term, &mut done).await;
            let delay = if failed > 0 { RETRY_DELAY } else { RESYNC_INTERVAL };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                _ = all.tick() => done.clear(),
                () = next_event(&mut secrets, &watch, SECRETS) => {}
                () = next_event(&mut accounts, &watch, SERVICE_ACCOUNTS) => done.clear(),
                () = next_event(&mut signing_keys, &watch, token_signing::RESOURCE) => done.clear(),
            }
        }
    }

    /// Reconciles the token Secrets that are not known to be up to date, and returns the number of failures.
    async fn reconcile_all(&self, term: Term, done: &mut BTreeMap<Key, Revision>) -> usize {
        let state = self.replica.local_state();
        let of_type =
            |record: &Record| SecretHeader::new(record).secret_type() == SECRET_TYPE && record.header.deletion_ms == 0;
        let mut failed = 0;
        for (key, record) in state.list(SECRETS, None).filter(|(_, record)| of_type(record)) {
            if done.get(key) == Some(&record.revision) {
                continue;
            }
            let reconcile = self.reconcile_secret(term, (key, record), &state);
            let Ok(result) = task::catch_panic("controller", &key.to_string(), reconcile).await else {
                // The next full resync retries the Secret.
                done.insert(key.clone(), record.revision);
                continue;
            };
            match result {
                Ok(false) => drop(done.insert(key.clone(), record.revision)),
                Ok(true) => {
                    tracing::info!(secret = %key, "updated ServiceAccount token Secret")
                }
                Err(reason) => {
                    tracing::debug!(secret = %key, %reason, "failed to reconcile token Secret; will retry");
                    failed += 1;
                }
            }
        }
        failed
    }

    /// Reconciles one token Secret, and returns whether a write was needed. Every error is retried in the same way.
    async fn reconcile_secret(
        &self,
        term: Term,
        (key, record): (&Key, &Arc<Record>),
        state: &State,
    ) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let mut secret = record::read::<Secret>(&*encryption::decrypt_record(record, Some(&*self.keys))?)?;
        let token_claims = self.signer.verify(token_secrets::token(&secret), state);
        let token_claims = token_claims.and_then(|claims_json| serde_json::from_slice(&claims_json).ok());
        let id = uuid::Uuid::new_v4().to_string();
        let cx = self.sessions.context();
        let action = token_secrets::reconcile(&secret, token_claims.as_ref(), state, Timestamp::now(), id);
        let has_new_token = matches!(action, TokenSecretAction::IssueToken(_));
        let intent = match action {
            TokenSecretAction::Nothing => return Ok(false),
            TokenSecretAction::Delete => write::delete(key, record, &cx),
            TokenSecretAction::IssueToken(claims) => {
                let claims_json = serde_json::to_vec(&claims)?;
                let token = self.signer.sign(&claims_json, claims.exp).await?;
                token_secrets::populate(secret.edit(), &token, &claims, &self.trust.bundles().client);
                write::update(key, record, &secret.into_json(), &cx)
            }
        };
        let Some(intent) = intent else { return Ok(false) };
        let author = WriteBatchAuthor::ControlPlane(admission::CONTROLLER_MANAGER);
        let admitted = admission::admit_intent(intent, author, state, &cx, self.sessions.services()).await;
        let mut command = admitted.map_err(|rejection| rejection.to_string())?;
        // A Secret that only gets a deletion timestamp is still ciphertext.
        for op in command.ops.iter_mut().filter(|_| has_new_token) {
            if let Some(op::OpKind::Put(put)) = &mut op.kind {
                *put = encryption::encrypt_put(std::mem::take(put), &*self.keys)?;
            }
        }
        let command = Command { time_ms: Timestamp::now().as_millisecond(), ..command };
        // A rejection means a concurrent write, which triggers another reconcile.
        self.replica.propose_as_leader(term, command).await?;
        Ok(true)
    }
}

/// Waits for the next event, and restarts the watch if it fell behind compaction.
async fn next_event(
    watcher: &mut StoreWatchCursor,
    watch: impl Fn(Resource<'static>) -> StoreWatchCursor,
    resource: Resource<'static>,
) {
    if watcher.next().await.is_err() {
        *watcher = watch(resource);
    }
}
