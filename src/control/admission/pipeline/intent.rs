//! Admits a [`WriteBatch`] and turns it into a command.
//!
//! An update arrives encoded, because its author had to find out whether it changes anything. It is parsed again only
//! for a stage that applies to it, for a webhook or for its field manager. Bindings, the Leases of nodes and Events have
//! no field manager, and cost nothing here.
//!
//! **Invariant:** no webhook or policy sees the control plane's Events or the Leases of nodes. An Event is part of the
//! command that it reports, and the Leases of all nodes are renewed in one command, so they would delay other writes.

use std::sync::LazyLock;

use objects::{Kind, meta};
use serde_json::{Value, json};
use state::resource::NODES;
use state::{Command, Key, PutObjectOp, Record, Resource, State, StoreTransactionOp};

use super::Services;
use super::driver::{admit, poll_once};
use super::field_managers::{self, CONTROLLER_MANAGER, FieldManager, KUBELET};
use super::stages::{self, WriteOrigin, WriteUnderAdmission};
use crate::admission::dynamic::{
    AdmissionRequestOptions, AdmissionTarget, DynamicAdmissionRequest, DynamicAdmissionSubject,
};
use crate::admission::{
    AdmissionError, AdmissionOperation, AdmissionRequest, WriteAdmissionError, WriteAdmissionRejection,
    reserved_objects,
};
use crate::auth::authorizer::UserIdentity;
use crate::context::EncryptionError;
use crate::object::write::{self, ObjectWriteAction, ObjectWriteCategory};
use crate::object::{budget, encryption, event, private, record, resource_of};
use crate::{ReconcileContext, WriteBatch};

/// The author of a [`WriteBatch`], as whom it is admitted.
#[derive(Clone, Copy, Debug)]
pub enum WriteBatchAuthor<'a> {
    /// A controller, the scheduler or another part of a master, whose name selects the field manager. Its size limits
    /// are those of [`crate::object::budget`].
    ControlPlane(&'a str),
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

/// Returns the user as which webhooks and policies see the scheduler's bindings.
fn scheduler_user() -> &'static UserIdentity {
    static USER: LazyLock<UserIdentity> =
        LazyLock::new(|| UserIdentity::authenticated("system:kube-scheduler", Vec::new()));
    &USER
}

impl WriteAdmissionRejection {
    /// Returns the Warning Event that reports the rejection, unless it exists. The Event is about `subject` if that
    /// object is stored and readable, and otherwise about the rejected object.
    pub(super) fn event(
        &self,
        state: &State,
        component: &str,
        subject: &Key,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let (reason, message) = match (&self.error, self.operation) {
            (WriteAdmissionError::OverBudget(limit), _) => ("LimitExceeded", limit.to_string()),
            (error, AdmissionOperation::Create) => ("FailedCreate", format!("Error creating: {error}")),
            (error, AdmissionOperation::Delete) => ("FailedDelete", format!("Error deleting: {error}")),
            (error, _) => ("FailedUpdate", format!("Error updating: {error}")),
        };

        let Key { group, resource, namespace, name } = &*self.key;
        let object = state.get(subject).and_then(|stored| record::parse_or_skip(stored)).unwrap_or_else(|| {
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
/// adds the time and term. An Event that cannot be stored is left out, and does not block the change that it reports.
///
/// # Errors
/// Returns the first write that is rejected.
pub async fn admit_intent(
    intent: WriteBatch,
    author: WriteBatchAuthor<'_>,
    state: &State,
    cx: &ReconcileContext,
    services: &Services,
) -> Result<Command, WriteAdmissionRejection> {
    admit_audited_intent(intent, author, state, cx, services, &mut Vec::new()).await
}

/// Like [`admit_intent`], and appends the audit annotations of plugins, policies and webhooks to `annotations`.
///
/// # Errors
/// Returns the first write that is rejected. Its annotations are included.
pub async fn admit_audited_intent(
    intent: WriteBatch,
    author: WriteBatchAuthor<'_>,
    state: &State,
    cx: &ReconcileContext,
    services: &Services,
    annotations: &mut Vec<(String, String)>,
) -> Result<Command, WriteAdmissionRejection> {
    let user = match author {
        WriteBatchAuthor::ControlPlane(_) => controller_user(),
        WriteBatchAuthor::User(user) => user,
    };

    let mut ops = Vec::with_capacity(intent.writes.len());
    for write in intent.writes {
        let operation = write.operation();
        let is_event = write.is_event();
        let name_prefix = match &write.action {
            ObjectWriteAction::Create { object, .. } => meta::text(object, &["metadata", "generateName"]).to_owned(),
            _ => String::new(),
        };

        let mut admission =
            SingleWriteAdmitter { key: &write.key, operation, author, user, state, cx, services, annotations };
        let admitted = admission.run(write.action).await.and_then(|put| {
            if let WriteBatchAuthor::User(_) = author
                && let Some(put) = &put
            {
                budget::check_size(put)?;
            }
            Ok(put)
        });

        match admitted {
            Ok(Some(mut put)) => {
                private::hide(&mut put);
                ops.push(StoreTransactionOp::put(put));
            }
            Ok(None) => ops.push(StoreTransactionOp::delete(write.key)),
            Err(_) if is_event => {}
            Err(mut error) => {
                // Each attempt has another generated name. Without it, the same denial is recorded as one Event.
                if let WriteAdmissionError::Denied(AdmissionError::Status(status)) = &mut error
                    && !name_prefix.is_empty()
                {
                    status.message = status.message.replace(&write.key.name, &name_prefix);
                }
                return Err(WriteAdmissionRejection { key: write.key.into(), operation, error });
            }
        }
    }

    Ok(Command { preconditions: intent.preconditions, ops, ..Command::default() })
}

/// Admits an intent of the control plane without waiting, for offline tools and tests.
///
/// # Errors
/// Fails if a write is rejected, or if a webhook does not respond at once.
pub fn admit_now(
    intent: WriteBatch,
    state: &State,
    cx: &ReconcileContext,
    services: &Services,
) -> Result<Command, WriteAdmissionError> {
    let admitted =
        poll_once(admit_intent(intent, WriteBatchAuthor::ControlPlane(CONTROLLER_MANAGER), state, cx, services));
    admitted.ok_or(WriteAdmissionError::WebhookPending)?.map_err(|rejection| rejection.error)
}

/// The admission of one write of an intent.
struct SingleWriteAdmitter<'a> {
    key: &'a Key,
    operation: AdmissionOperation,
    author: WriteBatchAuthor<'a>,
    user: &'a UserIdentity,
    state: &'a State,
    cx: &'a ReconcileContext,
    services: &'a Services,
    annotations: &'a mut Vec<(String, String)>,
}

impl<'a> SingleWriteAdmitter<'a> {
    /// Returns the object to store, or `None` if the key is removed.
    async fn run(&mut self, action: ObjectWriteAction) -> Result<Option<PutObjectOp>, WriteAdmissionError> {
        match action {
            ObjectWriteAction::Create { mut object, seed, .. } => {
                reserved_objects::check_controller_create(self.key)?;
                let entries = self.field_manager().created(self.kind()?, &mut object, self.cx);
                self.admit(WriteOrigin::Controller, "", &mut object, None, seed).await?;

                let mut put = write::encode(self.kind()?, &object)?;
                field_managers::set_initial(&mut put, entries);
                Ok(Some(put))
            }
            ObjectWriteAction::Put(put, ObjectWriteCategory::Event) => Ok(Some(put)),
            ObjectWriteAction::Put(put, ObjectWriteCategory::Bookkeeping) if is_node_lease(self.key) => Ok(Some(put)),
            ObjectWriteAction::Put(put, ObjectWriteCategory::Binding) => self.admit_binding(put).await.map(Some),
            ObjectWriteAction::Put(mut put, purpose) => {
                self.record_field_manager(&mut put, &purpose);
                self.admit_put(put, purpose).await.map(Some)
            }
            ObjectWriteAction::Remove => self.admit_removal().await.map(|()| None),
            ObjectWriteAction::Failed(error) => Err(error),
        }
    }

    fn field_manager(&self) -> FieldManager {
        match self.author {
            WriteBatchAuthor::ControlPlane(component) => FieldManager::of(component, self.key),
            // Other users only bind pods in this way.
            WriteBatchAuthor::User(_) => FieldManager::of(KUBELET, self.key),
        }
    }

    fn record_field_manager(&self, put: &mut PutObjectOp, purpose: &ObjectWriteCategory) {
        // Internal records are of no served kind.
        let Some(kind) = self.cx.kinds.by_resource(&self.key.group, &self.key.resource) else { return };
        match (self.state.get(self.key), purpose) {
            (Some(stored), _) => self.field_manager().update(kind, purpose, stored, put, self.cx),
            (None, ObjectWriteCategory::NodeReport { excerpt, .. }) if resource_of(kind) == NODES => {
                let entries = FieldManager::of(KUBELET, self.key).created(kind, &mut excerpt.clone(), self.cx);
                field_managers::set_initial(put, entries);
            }
            (None, _) => {}
        }
    }

    /// Admits the removal of a key. That of a terminating object with finalizers is the update that removes them,
    /// because its deletion was admitted when it was requested.
    async fn admit_removal(&mut self) -> Result<(), WriteAdmissionError> {
        let Some(stored) = self.state.get(self.key) else { return Ok(()) };
        let is_finalized = stored.header.deletion_ms != 0 && !stored.header.finalizers.is_empty();
        let operation = if is_finalized { AdmissionOperation::Update } else { AdmissionOperation::Delete };
        if !self.has_webhooks("", operation) {
            return Ok(());
        }

        let old = self.parse(stored)?;
        let mut object = old.clone();
        if is_finalized {
            meta::remove(&mut object, &["metadata", "finalizers"]);
        }
        self.operation = operation;
        self.admit(WriteOrigin::Trusted, "", &mut object, Some(&old), self.cx.seed).await
    }

    /// Shows the scheduler's binding to webhooks and policies as a Binding, whose annotations they may change. The API
    /// server has done that for the Binding of a client.
    async fn admit_binding(&self, put: PutObjectOp) -> Result<PutObjectOp, WriteAdmissionError> {
        let subresource = "binding";
        let operation = AdmissionOperation::Create;
        if matches!(self.author, WriteBatchAuthor::User(_)) || !self.has_webhooks(subresource, operation) {
            return Ok(put);
        }

        let kind = self.kind()?;
        let Key { name, namespace, .. } = self.key;
        let binding = json!({
            "metadata": {"name": name, "namespace": namespace, "uid": put.header.uid},
            "target": {"kind": "Node", "name": put.header.node},
        });
        let name = name.clone();
        let namespace = namespace.clone();
        let mut request = Box::new(DynamicAdmissionRequest::new(
            AdmissionTarget { kind, subresource, operation },
            DynamicAdmissionSubject { name, namespace, object: Some(binding), old_object: None },
            AdmissionRequestOptions::default(),
            scheduler_user(),
            (self.state, self.services, self.cx.seed),
        ));
        Box::pin(self.services.dynamic_admission.admit(&mut request)).await?;

        let Some(binding) = request.object() else { return Ok(put) };
        if meta::text(binding, &["target", "name"]) != put.header.node {
            return Err(
                AdmissionError::Forbidden("admission may not change the scheduler's choice of node".into()).into()
            );
        }

        let annotations = meta::annotations(binding);
        if annotations.is_empty() {
            return Ok(put);
        }
        let old = record::parse_complete(&record::from_put(put, 0)).map_err(WriteAdmissionError::unreadable)?;
        let mut pod = old.clone();
        for (key, value) in annotations {
            meta::set(&mut pod, &["metadata", "annotations", &key], value.into());
        }

        let errors = kind.validate_update(&pod, &old, objects::UpdateTargetSubresource::Main);
        if errors.is_empty() { write::encode(kind, &pod) } else { Err(WriteAdmissionError::Invalid(errors)) }
    }

    async fn admit_put(
        &mut self,
        put: PutObjectOp,
        purpose: ObjectWriteCategory,
    ) -> Result<PutObjectOp, WriteAdmissionError> {
        let subresource = purpose.subresource();
        let stored = self.state.get(self.key);
        let has_webhooks =
            self.has_webhooks(subresource, if stored.is_some() { self.operation } else { AdmissionOperation::Create });

        let (may_change_content, is_report) = match purpose {
            ObjectWriteCategory::NodeReport { mut excerpt, old, .. } if !has_webhooks => {
                self.admit(WriteOrigin::NodeReport, subresource, &mut excerpt, old.as_ref(), 0).await?;
                return Ok(put);
            }
            ObjectWriteCategory::NodeReport { .. } => (false, true),
            // A node can fill its own Node up to a limit of validation, which must not prevent its failover.
            ObjectWriteCategory::Update if resource_of(self.kind()?) == NODES => (false, false),
            ObjectWriteCategory::Update | ObjectWriteCategory::Scale => {
                (stages::is_validated_for_controllers(self.kind()?), false)
            }
            _ => (false, false),
        };
        if !may_change_content && !has_webhooks {
            return Ok(put);
        }

        let mut old = stored.map(|stored| self.parse(stored)).transpose()?;
        if let (Some(old), Some(schema)) = (&mut old, self.kind()?.fixed_schema()) {
            // A stored zero value that normalization removes is no change.
            schema.normalize(old, objects::schema::QuantityNormalization::Unchanged);
        }
        let mut object = self.parse(&record::from_put(put.clone(), stored.map_or(0, |stored| stored.revision)))?;

        let writer = match &old {
            _ if is_report => WriteOrigin::NodeReport,
            Some(old) if may_change_content && !content(old).eq(content(&object)) => WriteOrigin::Controller,
            _ if !has_webhooks => return Ok(put),
            _ => WriteOrigin::Trusted,
        };
        self.admit(writer, subresource, &mut object, old.as_ref(), self.cx.seed).await?;

        let admitted = PutObjectOp { managed_fields: put.managed_fields, ..write::encode(self.kind()?, &object)? };
        match self.cx.encryptor.as_deref() {
            Some(encryptor) if put.header.fields.contains_key(encryption::KEY_ID_FIELD) => {
                encryption::encrypt_put(admitted, encryptor).map_err(encryption_error)
            }
            _ => Ok(admitted),
        }
    }

    async fn admit(
        &mut self,
        writer: WriteOrigin<'_>,
        subresource: &str,
        object: &mut Value,
        old: Option<&Value>,
        seed: u64,
    ) -> Result<(), WriteAdmissionError> {
        let operation = if old.is_some() { self.operation } else { AdmissionOperation::Create };
        let kind = self.cx.kinds.version_of(self.kind()?, object);

        let request = AdmissionRequest {
            kind,
            subresource,
            operation,
            object,
            old,
            user: self.user,
            now: self.cx.now,
            seed,
            settings: &self.cx.settings,
            services: self.services,
        };
        let mut write = WriteUnderAdmission::new(request, writer, self.state);
        let admitted = admit(&mut write).await;
        let mut annotations = write.diagnostics.audit_annotations;
        self.annotations.append(&mut annotations);
        admitted
    }

    fn kind(&self) -> Result<&'a Kind, WriteAdmissionError> {
        write::kind(Resource::of(self.key), self.cx)
    }

    /// Parses a record, and decrypts it if it is a Secret, because webhooks and policies must see the plaintext.
    fn parse(&self, stored: &Record) -> Result<Value, WriteAdmissionError> {
        let plaintext = encryption::decrypt_record(stored, self.cx.encryptor.as_deref());
        record::parse_complete(&*plaintext.map_err(encryption_error)?).map_err(WriteAdmissionError::unreadable)
    }

    /// Returns whether a webhook or policy may match. None sees hactl's internal records, which are of no served kind.
    fn has_webhooks(&self, subresource: &str, operation: AdmissionOperation) -> bool {
        let Some(kind) = self.cx.kinds.by_resource(&self.key.group, &self.key.resource) else { return false };
        self.services.dynamic_admission.may_match(&AdmissionTarget { kind, subresource, operation }, self.state)
    }
}

fn is_node_lease(key: &Key) -> bool {
    key.resource == "leases" && key.namespace == "kube-node-lease"
}

fn encryption_error(error: EncryptionError) -> WriteAdmissionError {
    AdmissionError::Internal(error.to_string()).into()
}

/// Returns the top-level members of a stored object other than its metadata and status, sorted by name.
fn content(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten().filter(|(name, _)| !matches!(name.as_str(), "metadata" | "status"))
}
