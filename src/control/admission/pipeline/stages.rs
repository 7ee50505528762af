//! The stages of the write path, as pure functions.
//!
//! **Invariant:** an error that the stored object has as well never blocks the control plane or a kubelet, so objects
//! that an earlier version accepted can still be scaled, reported on and deleted.

use objects::{FieldError, Kind, RequestingUser, UpdateTargetSubresource, apply, meta};
use serde_json::Value;
use state::State;
use state::resource::{ENDPOINT_SLICES, ENDPOINTS, SECRETS};

use crate::admission::dynamic::{
    AdmissionRequestOptions, AdmissionTarget, DynamicAdmissionRequest, DynamicAdmissionSubject,
};
use crate::admission::{
    self, AdmissionError, AdmissionOperation, AdmissionOutput, AdmissionRequest, WriteAdmissionError,
};
use crate::auth::authorizer::{RequestAuthorizer, UserIdentity};
use crate::auth::rbac::escalation::{self, RbacEscalationError};
use crate::auth::rbac::{self, signers};
use crate::object::{private, resource_of};

const MANAGED_FIELDS: &[&str] = &["metadata", "managedFields"];

/// The origin of a write, which decides the built-in stages that apply. Webhooks see the writes of every origin.
pub enum WriteOrigin<'a> {
    /// A request to the API server. All stages apply.
    Client(WriteContext<'a>),
    /// A controller's new object, or its change to more than metadata and status. An update keeps the defaults that it
    /// was stored with, so an upgrade changes no template, and may change fields that are immutable for clients.
    Controller,
    /// A kubelet's status or Event. It is validated, but no built-in plugin mutates it.
    NodeReport,
    /// A status, metadata, binding or deletion that the control plane computed. No built-in stage applies.
    Trusted,
}

/// The parts of an API request that the write path needs in addition to its [`AdmissionRequest`].
pub struct WriteContext<'a> {
    /// The field manager and subresource to record in `managedFields`. `None` for a deletion, and for a server-side
    /// apply, whose result has up-to-date `managedFields`.
    pub field_manager: Option<(&'a str, &'a str)>,
    /// The UID that a created object gets.
    pub uid: String,
    /// The object's name in the URL; empty for a POST.
    pub url_name: &'a str,
    /// The API version in the URL, if it is not the storage version. It may have further validation rules.
    pub served_version: Option<&'static objects::NonStorageApiVersion>,
    /// Decides whether the user may grant a role or use a signer.
    pub authorizer: &'a RequestAuthorizer,
}

/// One write on its way through the stages.
pub struct WriteUnderAdmission<'a> {
    /// The write as plugins and webhooks see it. The stages change its object in place.
    pub request: AdmissionRequest<'a>,
    /// The warnings and audit annotations for a client.
    pub diagnostics: AdmissionOutput,
    /// The parts of a client's request that only webhooks and policies see.
    pub options: AdmissionRequestOptions,
    /// Receives a client's `managedFields` if the request's objects lack them. Webhooks and policies must see the
    /// entries, so this is only for a write that none of them may match.
    pub detached_fields: Option<&'a mut apply::DetachedManagedFields>,
    state: &'a State,
    writer: WriteOrigin<'a>,
    /// A client's `managedFields` from before admission, which cannot change them.
    managed_fields: Option<Value>,
    /// The object as it was before a policy or webhook first changed it.
    before_webhooks: Option<Value>,
}

impl<'a> WriteUnderAdmission<'a> {
    /// Starts a write that is admitted against `state`.
    pub fn new(request: AdmissionRequest<'a>, writer: WriteOrigin<'a>, state: &'a State) -> Self {
        let diagnostics = AdmissionOutput::default();
        let options = AdmissionRequestOptions::default();
        Self {
            request,
            diagnostics,
            options,
            detached_fields: None,
            state,
            writer,
            managed_fields: None,
            before_webhooks: None,
        }
    }

    /// The first stage: applies defaults, records the field manager and runs the mutating plugins.
    pub(crate) fn mutate(&mut self) -> Result<(), WriteAdmissionError> {
        self.begin_mutation()?;
        self.finish_mutation()
    }

    /// The part of the first stage that precedes the mutating policies and webhooks.
    pub(super) fn begin_mutation(&mut self) -> Result<(), WriteAdmissionError> {
        let AdmissionRequest { kind, old, now, operation, .. } = self.request;
        if operation == AdmissionOperation::Delete {
            return Ok(());
        }

        let target = self.target();
        let object = &mut *self.request.object;
        match &self.writer {
            WriteOrigin::NodeReport | WriteOrigin::Trusted => return Ok(()),
            WriteOrigin::Controller if old.is_some() => {}
            WriteOrigin::Controller => kind.default(object),
            WriteOrigin::Client(client) => {
                kind.default(object);
                if let Some(old) = old {
                    let sent = meta::remove(object, MANAGED_FIELDS);
                    kind.prepare_update(object, old, target);
                    set_managed_fields(object, sent);
                    private::restore(resource_of(kind), object, old);
                }
                if let Some((manager, subresource)) = client.field_manager {
                    let mut context = apply::FieldManagerContext::new(kind, manager, subresource, now);
                    context.served_version = client.served_version.map(objects::NonStorageApiVersion::api_version);
                    match &mut self.detached_fields {
                        Some(entries) => entries.track_update(old, object, &context),
                        None => apply::track_update(old, object, &context),
                    }
                }
                self.managed_fields = meta::at(object, MANAGED_FIELDS).cloned();
            }
        }

        Ok(admission::begin_mutation(&mut self.request, self.state)?)
    }

    /// The part of the first stage that follows the mutating policies and webhooks.
    pub(super) fn finish_mutation(&mut self) -> Result<(), WriteAdmissionError> {
        if self.runs_mutating_plugins() {
            admission::finish_mutation(&mut self.request, self.state)?;
        }
        Ok(())
    }

    fn runs_mutating_plugins(&self) -> bool {
        self.request.operation != AdmissionOperation::Delete
            && matches!(self.writer, WriteOrigin::Client(_) | WriteOrigin::Controller)
    }

    /// Returns whether a policy or webhook may match the write. None sees the deletion that an Eviction causes, because
    /// they have seen the Eviction.
    pub fn needs_dynamic_admission(&self) -> bool {
        let AdmissionRequest { kind, subresource, operation, services, .. } = self.request;
        (operation != AdmissionOperation::Delete || subresource.is_empty())
            && services.dynamic_admission.may_match(&AdmissionTarget { kind, subresource, operation }, self.state)
    }

    /// Copies the write into the form that policies and webhooks see.
    pub(super) fn dynamic_request(&self) -> DynamicAdmissionRequest<'a> {
        let AdmissionRequest { kind, subresource, operation, old, user, now, seed, services, .. } = self.request;
        let object = &*self.request.object;
        let subject = DynamicAdmissionSubject {
            name: meta::name(object).to_owned(),
            namespace: if kind.namespaced { meta::namespace(object).to_owned() } else { String::new() },
            object: if operation == AdmissionOperation::Delete { None } else { Some(self.as_requested(object)) },
            old_object: old.map(|old| self.as_requested(old)),
        };

        let environment = (self.state, services, seed ^ now.as_microsecond().unsigned_abs());
        let target = AdmissionTarget { kind, subresource, operation };
        DynamicAdmissionRequest::new(target, subject, self.options.clone(), user, environment)
    }

    /// Returns an object as the addressed subresource represents it.
    fn as_requested(&self, object: &Value) -> Value {
        if self.target() == UpdateTargetSubresource::Scale { self.request.kind.scale(object) } else { object.clone() }
    }

    /// Shows policies and webhooks what the built-in stages have changed.
    pub(super) fn refresh(&self, request: &mut DynamicAdmissionRequest<'_>) {
        if self.request.operation != AdmissionOperation::Delete {
            request.replace_object(self.as_requested(self.request.object));
        }
    }

    /// Takes over the object that policies or webhooks have mutated, and runs the mutating plugins on it again, so that
    /// for example an injected container gets the ServiceAccount token.
    pub(super) fn accept_mutation(&mut self, request: &DynamicAdmissionRequest<'_>) -> Result<(), WriteAdmissionError> {
        let Some(mutated) = request.object() else { return Ok(()) };
        if self.before_webhooks.is_none() {
            self.before_webhooks = Some(self.request.object.clone());
        }
        if self.target() == UpdateTargetSubresource::Scale {
            let replicas = meta::int(mutated, &["spec", "replicas"]).unwrap_or(0);
            self.request.kind.set_replicas(self.request.object, replicas);
        } else {
            self.request.object.clone_from(mutated);
        }
        if self.runs_mutating_plugins() {
            admission::begin_mutation(&mut self.request, self.state)?;
        }
        Ok(())
    }

    /// The second stage: applies defaults again, sets the server's fields, validates and runs the validating plugins.
    pub(super) fn validate(&mut self) -> Result<(), WriteAdmissionError> {
        if self.request.operation != AdmissionOperation::Delete {
            self.prepare();
            self.validate_object()?;
            self.authorize_content()?;
        }
        self.run_validating_plugins()
    }

    /// Applies defaults to what admission has added, and sets the fields that only the server writes.
    pub(crate) fn prepare(&mut self) {
        let kind = self.request.kind;
        let old = self.request.old;
        let now = self.request.now;
        let target = self.target();
        let object = &mut *self.request.object;
        let user = self.request.user;
        match (&self.writer, old, &self.before_webhooks) {
            (WriteOrigin::Client(client), None, _) => {
                kind.default(object);
                meta::init_system_fields(object, &client.uid, now);
                kind.prepare_create(object);
                let UserIdentity { name, uid, groups, extra } = user;
                kind.record_requester(object, &RequestingUser { name, uid, groups, extra });
                set_managed_fields(object, self.managed_fields.take());
            }
            (WriteOrigin::Client(_), Some(old), before_webhooks) => {
                kind.default(object);
                // Admission may have changed the spec, so compute the generation from the final object.
                if target == UpdateTargetSubresource::Main || before_webhooks.is_some() {
                    kind.prepare_update(object, old, target);
                    set_managed_fields(object, self.managed_fields.take());
                }
                match &mut self.detached_fields {
                    Some(entries) => entries.preserve_timestamps_if_unchanged(Some(old), object),
                    None => apply::preserve_timestamps_if_unchanged(Some(old), object),
                }
            }
            (WriteOrigin::Controller, None, _) => {
                kind.default(object);
                kind.prepare_create(object);
            }
            // A webhook's change counts as a client's update of the object that the webhook received.
            (_, _, Some(before)) => {
                kind.default(object);
                kind.prepare_update(object, before, target);
            }
            (_, _, None) => {}
        }
    }

    /// Validates the object's fields.
    pub(crate) fn validate_object(&self) -> Result<(), WriteAdmissionError> {
        let kind = self.request.kind;
        let object = &*self.request.object;
        let target = self.target();
        let without_stored = |mut errors: Vec<FieldError>, stored: &Value, is_same: fn(&_, &_) -> bool| {
            if !errors.is_empty() {
                let stored = kind.validate(stored, None);
                errors.retain(|error| !stored.iter().any(|stored| is_same(stored, error)));
            }
            errors
        };

        let mut errors = match (&self.writer, self.request.old) {
            (WriteOrigin::Client(_), Some(old)) => kind.validate_update(object, old, target),
            (WriteOrigin::Trusted, _) => Vec::new(),
            (WriteOrigin::Controller, _) if !is_validated_for_controllers(kind) => Vec::new(),
            // A controller may move an invalid item to another index of its list.
            (WriteOrigin::Controller, Some(old)) => {
                without_stored(kind.validate(object, None), old, is_same_but_for_indexes)
            }
            (WriteOrigin::NodeReport, Some(old)) if target == UpdateTargetSubresource::Status => {
                without_stored(kind.validate_update(object, old, target), old, FieldError::eq)
            }
            _ => kind.validate(object, None),
        };

        if let (WriteOrigin::Trusted | WriteOrigin::Controller, Some(before)) = (&self.writer, &self.before_webhooks)
            && self.request.old.is_some()
        {
            errors.extend(without_stored(kind.validate_update(object, before, target), before, FieldError::eq));
        }
        if let WriteOrigin::Client(WriteContext { served_version: Some(version), .. }) = &self.writer {
            version.validate(object, self.request.old, &mut errors);
        }

        if errors.is_empty() { Ok(()) } else { Err(WriteAdmissionError::Invalid(errors)) }
    }

    /// Checks that a client grants no permissions that it lacks, that it may read the parameters of an admission
    /// policy, and that it may approve or sign for the signer of a CertificateSigningRequest.
    fn authorize_content(&self) -> Result<(), WriteAdmissionError> {
        let WriteOrigin::Client(WriteContext { authorizer, url_name, .. }) = &self.writer else {
            return Ok(());
        };
        let AdmissionRequest { kind, subresource, user, old, .. } = self.request;
        let object = &*self.request.object;

        if kind.group == rbac::GROUP {
            let write = escalation::RbacWriteRequest { user, resource: resource_of(kind), name: url_name, object, old };
            escalation::check(&write, &authorizer.index(self.state)).map_err(|rejection| match rejection {
                RbacEscalationError::Forbidden(reason) => AdmissionError::Forbidden(reason).into(),
                RbacEscalationError::NotFound(reason) => WriteAdmissionError::RoleNotFound(reason),
            })?;
        }

        admission::dynamic::policy::authorize_parameters(&self.request, authorizer, self.state)
            .map_err(|error| WriteAdmissionError::Invalid(vec![error]))?;

        let Some(verb) = old.and_then(|old| signers::required_verb(kind, subresource, object, old)) else {
            return Ok(());
        };
        let signer = meta::text(object, &["spec", "signerName"]);
        let is_allowed = |attributes| authorizer.decide(user, &attributes, self.state).allowed;
        if signers::sufficient_permissions(verb, signer).into_iter().any(is_allowed) {
            return Ok(());
        }
        let reason = format!("user not permitted to {verb} requests with signerName {signer:?}");
        Err(AdmissionError::Forbidden(reason).into())
    }

    /// Runs the validating plugins, and collects their warnings and audit annotations for a client.
    pub(crate) fn run_validating_plugins(&mut self) -> Result<(), WriteAdmissionError> {
        match self.writer {
            WriteOrigin::Trusted => return Ok(()),
            WriteOrigin::Client(_) => self.diagnostics = admission::diagnostics(&self.request, self.state),
            WriteOrigin::Controller | WriteOrigin::NodeReport => {}
        }

        let Err(denied) = admission::validate(&self.request, self.state) else { return Ok(()) };
        if let (WriteOrigin::Controller, Some(old)) = (&self.writer, self.request.old) {
            let unchanged = AdmissionRequest { object: &mut old.clone(), ..self.request };
            if admission::validate(&unchanged, self.state).is_err_and(|stored| stored == denied) {
                return Ok(());
            }
        }
        Err(denied.into())
    }

    /// Returns the part of the object that a write to the request's subresource may change.
    fn target(&self) -> UpdateTargetSubresource {
        match self.request.subresource {
            "status" => UpdateTargetSubresource::Status,
            "scale" => UpdateTargetSubresource::Scale,
            "approval" => UpdateTargetSubresource::Approval,
            "ephemeralcontainers" => UpdateTargetSubresource::EphemeralContainers,
            "resize" => UpdateTargetSubresource::Resize,
            _ => UpdateTargetSubresource::Main,
        }
    }
}

/// Returns whether the fields of a kind are validated when a controller writes it.
///
/// Endpoints repeat the addresses of pods and masters, which may be loopback addresses on a single machine, and must
/// never stop following their pods. A stored Secret is ciphertext.
pub(super) fn is_validated_for_controllers(kind: &Kind) -> bool {
    !matches!(resource_of(kind), ENDPOINTS | SECRETS | ENDPOINT_SLICES)
}

/// Returns whether two errors are equal apart from the list indexes in their paths.
fn is_same_but_for_indexes(a: &FieldError, b: &FieldError) -> bool {
    let path = |error: &FieldError| error.field.replace(|c: char| c.is_ascii_digit(), "");
    (&a.reason, &a.message, &a.value) == (&b.reason, &b.message, &b.value) && path(a) == path(b)
}

fn set_managed_fields(object: &mut Value, managed: Option<Value>) {
    match managed {
        Some(managed) => meta::set(object, MANAGED_FIELDS, managed),
        None => drop(meta::remove(object, MANAGED_FIELDS)),
    }
}
