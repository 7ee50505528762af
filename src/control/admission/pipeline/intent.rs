//! Admits a [`PreAdmissionWriteBatch`] and turns it into a command.
//!
//! An update arrives encoded, because its author had to find out whether it changes anything. It is parsed again only
//! for a stage that applies to it or for a webhook, so status writes, bindings, Leases and Events cost nothing here.

use std::sync::LazyLock;

use objects::Kind;
use serde_json::{Value, json};
use state::{Command, Key, PutObjectOp, State, StoreTransactionOp};

use super::driver::{admit, poll_once};
use super::stages::{self, WriteAdmissionError, WriteOrigin, WriteUnderAdmission};
use crate::admission::{AdmissionOperation, AdmissionRequest};
use crate::auth::authorizer::UserIdentity;
use crate::object::write::{self, ObjectWriteAction, ObjectWriteCategory};
use crate::object::{event, record};
use crate::{PreAdmissionWriteBatch, ReconcileContext};

/// The author of a [`PreAdmissionWriteBatch`], as whom it is admitted.
#[derive(Clone, Copy, Debug)]
pub enum WriteBatchAuthor<'a> {
    /// A controller, the scheduler or another part of a master. Its size limits are those of [`crate::budget`].
    ControlPlane,
    /// A node or an API client, to whom the size limit of API requests applies.
    User(&'a UserIdentity),
}

/// Returns the user as which the control plane writes.
pub fn controller_user() -> &'static UserIdentity {
    static USER: LazyLock<UserIdentity> = LazyLock::new(|| UserIdentity {
        name: "system:kube-controller-manager".into(),
        groups: vec!["system:masters".into(), "system:authenticated".into()],
        ..UserIdentity::default()
    });
    &USER
}

/// The write of an intent that was rejected, and the reason.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{key}: {error}")]
pub struct WriteAdmissionRejection {
    /// The key of the object that was to be written.
    pub key: Box<Key>,
    /// Whether the object was to be created, updated or deleted.
    pub operation: AdmissionOperation,
    /// The reason for the rejection.
    pub error: WriteAdmissionError,
}

impl WriteAdmissionRejection {
    /// Returns the Warning Event that reports the rejection, unless it exists. The Event is about `subject` if that
    /// object is stored, and otherwise about the rejected object.
    pub(super) fn event(
        &self,
        state: &State,
        (component, subject): (&str, &Key),
        cx: &mut ReconcileContext,
    ) -> Option<PreAdmissionWriteBatch> {
        let (reason, message) = match (&self.error, self.operation) {
            (WriteAdmissionError::OverBudget(limit), _) => ("LimitExceeded", limit.to_string()),
            (error, AdmissionOperation::Create) => ("FailedCreate", format!("Error creating: {error}")),
            (error, AdmissionOperation::Update) => ("FailedUpdate", format!("Error updating: {error}")),
            (error, AdmissionOperation::Delete) => ("FailedDelete", format!("Error deleting: {error}")),
        };
        let Key { group, resource, namespace, name } = &*self.key;
        let object = state.get(subject).map(|stored| record::parse(stored)).unwrap_or_else(|| {
            let kind = cx.kinds.by_resource(group, resource);
            json!({
                "apiVersion": kind.map(Kind::api_version),
                "kind": kind.map(|kind| &kind.kind),
                "metadata": {"name": name, "namespace": namespace},
            })
        });
        event::warn_once(state, &object, (component, reason), &message, cx)
    }
}

/// Admits every write of an intent against `state`, and returns the command that makes them atomically. The proposer
/// adds the time and term. An Event that a webhook denies is left out, and does not block the change that it reports.
///
/// # Errors
/// Returns the first write that is rejected.
pub async fn admit_intent(
    intent: PreAdmissionWriteBatch,
    author: WriteBatchAuthor<'_>,
    state: &State,
    cx: &ReconcileContext,
) -> Result<Command, WriteAdmissionRejection> {
    let user = match author {
        WriteBatchAuthor::ControlPlane => controller_user(),
        WriteBatchAuthor::User(user) => user,
    };
    let mut ops = Vec::with_capacity(intent.writes.len());
    for write in intent.writes {
        let (operation, is_event) = (write.operation(), write.is_event());
        let admission = SingleWriteAdmitter { key: &write.key, operation, user, state, cx };
        let admitted = admission.run(write.action).await.and_then(|put| match (put, author) {
            (Some(put), WriteBatchAuthor::User(_)) => stages::check_size(&put).map(|()| Some(put)),
            (put, _) => Ok(put),
        });
        match admitted {
            Ok(Some(put)) => ops.push(StoreTransactionOp::put(put)),
            Ok(None) => ops.push(StoreTransactionOp::delete(write.key)),
            Err(_) if is_event => {}
            Err(error) => return Err(WriteAdmissionRejection { key: write.key.into(), operation, error }),
        }
    }
    Ok(Command { preconditions: intent.preconditions, ops, ..Command::default() })
}

/// Admits an intent of the control plane without waiting, for offline tools and tests.
///
/// # Errors
/// Fails if a write is rejected, or if a webhook does not respond at once.
pub fn admit_now(
    intent: PreAdmissionWriteBatch,
    state: &State,
    cx: &ReconcileContext,
) -> Result<Command, WriteAdmissionError> {
    let admitted = poll_once(admit_intent(intent, WriteBatchAuthor::ControlPlane, state, cx));
    admitted.ok_or(WriteAdmissionError::WebhookPending)?.map_err(|rejection| rejection.error)
}

/// The admission of one write of an intent.
struct SingleWriteAdmitter<'a> {
    key: &'a Key,
    operation: AdmissionOperation,
    user: &'a UserIdentity,
    state: &'a State,
    cx: &'a ReconcileContext,
}

impl SingleWriteAdmitter<'_> {
    /// Returns the object to store, or `None` if the key is removed.
    async fn run(&self, action: ObjectWriteAction) -> Result<Option<PutObjectOp>, WriteAdmissionError> {
        match action {
            ObjectWriteAction::Create { mut object, seed, .. } => {
                self.admit(WriteOrigin::Controller, "", (&mut object, None), seed).await?;
                stages::encode(self.kind()?, &object).map(Some)
            }
            ObjectWriteAction::Put(put, purpose) => self.admit_put(put, purpose).await.map(Some),
            ObjectWriteAction::Remove => {
                if self.has_webhooks("", self.operation)
                    && let Some(old) = self.stored()
                {
                    self.admit(WriteOrigin::Trusted, "", (&mut old.clone(), Some(&old)), 0).await?;
                }
                Ok(None)
            }
            ObjectWriteAction::Failed(error) => Err(error),
        }
    }

    async fn admit_put(
        &self,
        put: PutObjectOp,
        purpose: ObjectWriteCategory,
    ) -> Result<PutObjectOp, WriteAdmissionError> {
        let subresource = purpose.subresource();
        let has_webhooks = self.cx.settings.webhooks.is_some() && {
            let is_stored = self.state.get(self.key).is_some();
            self.has_webhooks(subresource, if is_stored { self.operation } else { AdmissionOperation::Create })
        };
        let (may_change_content, is_report) = match purpose {
            ObjectWriteCategory::NodeReport { mut excerpt, old, .. } if !has_webhooks => {
                self.admit(WriteOrigin::NodeReport, subresource, (&mut excerpt, old.as_ref()), 0).await?;
                return Ok(put);
            }
            ObjectWriteCategory::NodeReport { .. } => (false, true),
            // A node can fill its own Node up to a limit of validation, which must not prevent its failover.
            ObjectWriteCategory::Update if self.kind()?.resource() == ("", "nodes") => (false, false),
            ObjectWriteCategory::Update => (stages::is_validated_for_controllers(self.kind()?), false),
            _ => (false, false),
        };
        if !may_change_content && !has_webhooks {
            return Ok(put);
        }
        let revision = self.state.get(self.key).map_or(0, |stored| stored.revision);
        let (old, mut object) = (self.stored(), record::parse(&record::from_put(put.clone(), revision)));
        let writer = match &old {
            _ if is_report => WriteOrigin::NodeReport,
            Some(old) if may_change_content && !content(old).eq(content(&object)) => WriteOrigin::Controller,
            _ if !has_webhooks => return Ok(put),
            _ => WriteOrigin::Trusted,
        };
        self.admit(writer, subresource, (&mut object, old.as_ref()), self.cx.seed).await?;
        stages::encode(self.kind()?, &object)
    }

    async fn admit(
        &self,
        writer: WriteOrigin<'_>,
        subresource: &str,
        (object, old): (&mut Value, Option<&Value>),
        seed: u64,
    ) -> Result<(), WriteAdmissionError> {
        let operation = if old.is_some() { self.operation } else { AdmissionOperation::Create };
        let (kind, user, now, settings) = (self.kind()?, self.user, self.cx.now, &*self.cx.settings);
        let request = AdmissionRequest { kind, subresource, operation, object, old, user, now, seed, settings };
        admit(&mut WriteUnderAdmission::new(request, writer, self.state)).await
    }

    fn kind(&self) -> Result<&Kind, WriteAdmissionError> {
        write::kind((&self.key.group, &self.key.resource), self.cx)
    }

    fn stored(&self) -> Option<Value> {
        self.state.get(self.key).map(|stored| record::parse(stored))
    }

    /// Returns whether a webhook applies. None applies to hactl's internal records, which are of no served kind.
    fn has_webhooks(&self, subresource: &str, operation: AdmissionOperation) -> bool {
        self.cx.settings.webhooks.as_ref().is_some_and(|webhooks| {
            self.kind().is_ok_and(|kind| webhooks.matches(kind, subresource, operation, self.state))
        })
    }
}

/// Returns the top-level members of a stored object other than its metadata and status, sorted by name.
fn content(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten().filter(|(name, _)| !matches!(name.as_str(), "metadata" | "status"))
}
