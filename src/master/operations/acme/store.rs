//! Reads and writes ledgers, the account, TLS Secrets and Events as the leader of one term.
//!
//! **Invariant:** a certificate is stored by the same command that ends its order, and only if its Secret has not
//! changed since it was found to be hactl's.

use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::task;
use control::admission::{self, WriteAdmissionError, WriteBatchAuthor};
use control::context::EncryptionError;
use control::object::event::{self, EventSpec, EventType};
use control::object::{budget, encryption, record, write};
use control::{ReconcileContext, Services, WriteBatch};
use objects::kinds::builtin::SECRET;
use replica::{Replica, Term};
use rpc::pki::CertifiedKeyPem;
use serde::Serialize;
use serde_json::Value;
use state::resource::SECRETS;
use state::{Command, Key, Precondition, State, StoreTransactionOp, op};
use tokio::sync::Mutex;

use super::plan::{self, StepError};
use super::secret;
use crate::storage::acme::{self, Account, Ledger};

/// The source of Events.
const COMPONENT: &str = "hactl-acme";
/// Number of attempts to write a ledger. They outlast a lapse of the leader's lease, which would lose an order's URL.
const MAX_WRITE_ATTEMPTS: u32 = 8;

/// The reason why the state cannot be read or written. All are retried.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Replica(#[from] replica::Error),
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    #[error("it cannot be stored: {0}")]
    Admission(#[from] Box<WriteAdmissionError>),
    #[error("the store rejected a write: {0}")]
    Rejected(String),
}

impl From<StoreError> for StepError {
    fn from(error: StoreError) -> Self {
        Self::unavailable(error)
    }
}

/// A TLS Secret and its namespace's ledger, decrypted, with the state that they were read from.
pub struct Observed {
    state: Arc<State>,
    pub secret: Option<Value>,
    pub ledger: Ledger,
}

/// The leader's access to the state of automatic certificates. Clones share their lock.
#[derive(Clone)]
pub struct Store {
    pub replica: Replica,
    pub term: Term,
    /// The ID of the directory.
    pub directory: String,
    /// Supplies the time and the encryptor.
    pub context: Arc<dyn Fn() -> ReconcileContext + Send + Sync>,
    /// The services that the write path calls.
    pub services: Arc<Services>,
    /// Serializes the writes of ledgers, which the Secrets of a namespace share.
    pub writing: Arc<Mutex<()>>,
}

impl Store {
    /// Returns the cluster's time in Unix seconds.
    pub fn now(&self) -> i64 {
        (self.context)().now.as_second()
    }

    /// Reads a TLS Secret and its ledger, including all writes of earlier leaders.
    pub async fn observe(&self, key: &Key) -> Result<Observed, StoreError> {
        let state = self.replica.read().await?;
        let cx = (self.context)();
        let directory = self.directory.clone();
        let key = key.clone();
        let read = task::blocking(move || -> Result<Observed, EncryptionError> {
            let mut ledger = read_ledger(&state, &key.namespace, &cx)?;
            plan::prune(&mut ledger, &directory, cx.now.as_second());

            let encryptor = cx.encryptor.as_deref();
            let stored = state.get(&key).map(|stored| encryption::decrypt_record(stored, encryptor)).transpose()?;
            let secret = stored.map(|stored| record::parse(&stored)).transpose()?;
            Ok(Observed { state, secret, ledger })
        });
        Ok(read.await?)
    }

    /// Prunes and changes a namespace's ledger. `change` may be applied again after an unknown outcome.
    pub async fn update(&self, namespace: &str, change: impl Fn(&mut Ledger)) -> Result<(), StoreError> {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        for _ in 1..MAX_WRITE_ATTEMPTS {
            match self.update_with(Command::default(), namespace, &change).await {
                Err(StoreError::Replica(error)) => tracing::debug!(%error, "failed to write ACME orders; will retry"),
                result => return result,
            }
            backoff.wait().await;
        }
        self.update_with(Command::default(), namespace, &change).await
    }

    /// Proposes `command` together with a change of a ledger. An empty ledger is deleted.
    async fn update_with(
        &self,
        mut command: Command,
        namespace: &str,
        change: impl Fn(&mut Ledger),
    ) -> Result<(), StoreError> {
        let _writing = self.writing.lock().await;
        let state = self.replica.read().await?;
        let stored = {
            let state = state.clone();
            let namespace = namespace.to_owned();
            let cx = (self.context)();
            task::blocking(move || read_ledger(&state, &namespace, &cx)).await?
        };

        let mut ledger = stored.clone();
        plan::prune(&mut ledger, &self.directory, self.now());
        change(&mut ledger);
        if ledger != stored {
            let empty = Ledger { directory: self.directory.clone(), ..Ledger::default() };
            let ledger = Some(ledger).filter(|ledger| *ledger != empty);
            self.add_write(&mut command, state, acme::ledger_key(namespace), ledger).await?;
        }
        self.propose(command).await
    }

    /// Returns the account at the directory, if there is one.
    pub async fn account(&self) -> Result<Option<Account>, StoreError> {
        let state = self.replica.read().await?;
        let Some(stored) = state.get(&acme::account_key(&self.directory)) else { return Ok(None) };
        Ok(Some(acme::decode(stored, (self.context)().encryptor.as_deref())?))
    }

    /// Stores or deletes the account at the directory.
    pub async fn set_account(&self, account: Option<Account>) -> Result<(), StoreError> {
        let state = self.replica.read().await?;
        let mut command = Command::default();
        self.add_write(&mut command, state, acme::account_key(&self.directory), account).await?;
        self.propose(command).await
    }

    /// Checks that no quota forbids the creation of a TLS Secret, so that no certificate is ordered in vain.
    pub fn check_quota(&self, key: &Key) -> Result<(), StoreError> {
        let put = record::put(&SECRET, &secret::empty(key)).map_err(EncryptionError::from)?;
        Ok(budget::check_quota(&self.replica.local_state(), &put).map_err(Box::new)?)
    }

    /// Writes a certificate to its Secret, through admission, and ends its order.
    pub async fn save(&self, key: &Key, observed: &Observed, issued: &CertifiedKeyPem) -> Result<(), StoreError> {
        self.check_quota(key)?;
        let mut object = observed.secret.clone().unwrap_or_else(|| secret::empty(key));
        secret::fill(&mut object, issued, &self.directory);

        let mut cx = (self.context)();
        let intent = match observed.state.get(key) {
            Some(stored) => write::update(key, stored, &object, &cx),
            None => Some(write::create(SECRETS, object, &mut cx)),
        };
        let command = admit(intent, &observed.state, &cx, &self.services).await?;
        self.update_with(command, &key.namespace, |ledger| plan::complete(ledger, &key.name)).await
    }

    /// Records an Event about an Ingress or a Gateway, unless it exists. A failure is only logged.
    pub async fn record_event(&self, subject: &Key, event_type: EventType, reason: &'static str, message: String) {
        let state = self.replica.local_state();
        let mut cx = (self.context)();
        let key = subject.clone();
        let intent = task::blocking(move || {
            let object = event::subject(&key, state.get(&key)?, &cx)?;
            let spec = EventSpec { component: COMPONENT, event_type, reason, message: &message };
            event::record_event_once(&state, &object, &spec, &mut cx)
        });

        let write = async {
            let command = admit(intent.await, &self.replica.local_state(), &(self.context)(), &self.services).await?;
            self.propose(command).await
        };
        if let Err(error) = write.await {
            tracing::warn!(%subject, reason, %error, "failed to record an ACME Event");
        }
    }

    async fn add_write(
        &self,
        command: &mut Command,
        state: Arc<State>,
        key: Key,
        value: Option<impl Serialize + Send + 'static>,
    ) -> Result<(), StoreError> {
        command.preconditions.push(match state.get(&key) {
            Some(stored) => Precondition::revision(key.clone(), stored.revision),
            None => Precondition::absent(key.clone()),
        });

        let mut cx = (self.context)();
        if let Some(value) = value {
            let put = task::blocking(move || acme::encode(&state, &key, &value, &mut cx)).await?;
            command.ops.push(StoreTransactionOp::put(put));
        } else if state.get(&key).is_some() {
            command.ops.push(StoreTransactionOp::delete(key));
        }
        Ok(())
    }

    /// Encrypts the Secrets of a command and proposes it.
    async fn propose(&self, command: Command) -> Result<(), StoreError> {
        if command.ops.is_empty() {
            return Ok(());
        }

        let cx = (self.context)();
        let command = Command { time_ms: cx.now_ms(), ..command };
        let command = task::blocking(move || encrypt(command, &cx)).await?;
        match self.replica.propose_as_leader(self.term, command).await?.rejection {
            None => Ok(()),
            Some(rejection) => Err(StoreError::Rejected(format!("{rejection:?}"))),
        }
    }
}

fn read_ledger(state: &State, namespace: &str, cx: &ReconcileContext) -> Result<Ledger, EncryptionError> {
    match state.get(&acme::ledger_key(namespace)) {
        Some(stored) => acme::decode(stored, cx.encryptor.as_deref()),
        None => Ok(Ledger::default()),
    }
}

async fn admit(
    intent: Option<WriteBatch>,
    state: &State,
    cx: &ReconcileContext,
    services: &Services,
) -> Result<Command, StoreError> {
    let Some(intent) = intent else { return Ok(Command::default()) };
    let author = WriteBatchAuthor::ControlPlane(admission::CONTROLLER_MANAGER);
    let admitted = Box::pin(admission::admit_intent(intent, author, state, cx, services)).await;
    Ok(admitted.map_err(|rejection| Box::new(rejection.error))?)
}

fn encrypt(mut command: Command, cx: &ReconcileContext) -> Result<Command, EncryptionError> {
    let encryptor = cx.encryptor.as_deref().ok_or(EncryptionError::NoKeys)?;
    for op in &mut command.ops {
        if let Some(op::OpKind::Put(put)) = &mut op.kind {
            *put = encryption::encrypt_put(std::mem::take(put), encryptor)?;
        }
    }
    Ok(command)
}
