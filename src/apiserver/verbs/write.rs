//! The write path that all verbs share: decode, default, update `managedFields`, mutating admission, default again,
//! validate, validating admission, propose. It is in one place so that no verb can skip a step.

use std::sync::Arc;

use control::admission::{self, AdmissionError, AdmissionOperation};
use control::auth::authorizer::UserIdentity;
use control::auth::rbac;
use control::auth::rbac::escalation::{self, RbacEscalationError};
use control::auth::rbac::signers;
use control::budget;
use control::object::{encryption, record};
use objects::apply::{self, ServerSideApplyError};
use objects::kinds::decode_error_message;
use objects::{FieldError, FieldErrorType, Kind, RequestingUser, UpdateTarget, meta};
use serde_json::Value;
use state::{ApplyError, Command, CommandOp, CommandOutcome, Precondition, PutOp, Record, State};

use crate::request::body;
use crate::request::query::WriteOptions;
use crate::response::status::{Result, StatusError};
use crate::server::RequestContext;

/// Maximum number of attempts for a write whose precondition fails because of a concurrent change.
pub const MAX_ATTEMPTS: usize = 5;

/// Checks that a body matches the kind, namespace and name of its URL, and decodes it to the storage version.
///
/// # Errors
/// 400 on a mismatch, a value of the wrong type, or an unknown field under strict validation.
pub fn decode(
    call: &RequestContext,
    mut object: Value,
    duplicates: &[String],
    options: &WriteOptions,
) -> Result<Value> {
    let (api_version, kind) = match call.served_version {
        Some(view) => (view.api_version(), view.kind),
        None => (call.kind.api_version(), call.kind.kind),
    };
    check_kind(&api_version, kind, &object)?;
    check_name_and_namespace(call, &mut object)?;
    let unknown = decode_to_storage_version(call, &mut object).map_err(|error| decode_error(call.kind, &error))?;
    call.warnings.add(body::check_field_validation(
        options.field_validation,
        (&api_version, kind),
        duplicates,
        &unknown,
    )?);
    Ok(object)
}

/// Converts a decoding error, such as a value of the wrong type, to the 400 error that Kubernetes returns.
pub fn decode_error(kind: &Kind, error: &FieldError) -> StatusError {
    let message = if error.message.is_empty() { error.to_string() } else { error.message.clone() };
    StatusError::bad_request(if message.contains("cannot be handled") {
        message
    } else {
        decode_error_message(&kind.api_version(), kind.kind, &message)
    })
}

/// Decodes an object of the requested version through its typed struct and converts it to the storage version. Returns
/// the paths of unknown fields.
fn decode_to_storage_version(call: &RequestContext, object: &mut Value) -> Result<Vec<String>, FieldError> {
    let Some(view) = call.served_version else { return call.kind.decode(object) };
    let unknown = view.decode(object)?;
    view.convert_to_storage(object);
    // Decode again, because the fields that the served version carries in annotations have not been checked yet.
    call.kind.decode(object)?;
    Ok(unknown)
}

/// Checks that the `apiVersion` and `kind` of a body are absent or match the URL.
///
/// # Errors
/// 400 on a mismatch.
pub fn check_kind(api_version: &str, kind: &str, object: &Value) -> Result<()> {
    let (version, name) = (meta::text(object, &["apiVersion"]), meta::text(object, &["kind"]));
    if !version.is_empty() && version != api_version {
        return Err(StatusError::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({api_version})"
        )));
    }
    if !name.is_empty() && name != kind {
        return Err(StatusError::bad_request(format!(
            "the kind in the data ({name}) does not match the expected kind ({kind})"
        )));
    }
    Ok(())
}

/// Sets the object's name and namespace from the URL, and rejects a body that has different ones.
fn check_name_and_namespace(call: &RequestContext, object: &mut Value) -> Result<()> {
    let resource = &call.resource;
    if call.kind.namespaced {
        let given = meta::text(object, &["metadata", "namespace"]);
        if !given.is_empty() && given != resource.namespace {
            return Err(StatusError::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        meta::set(object, &["metadata", "namespace"], resource.namespace.as_str().into());
    } else {
        meta::remove(object, &["metadata", "namespace"]);
    }
    if !resource.name.is_empty() {
        let given = meta::text(object, &["metadata", "name"]);
        if !given.is_empty() && given != resource.name {
            return Err(StatusError::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({})",
                resource.name
            )));
        }
        meta::set(object, &["metadata", "name"], resource.name.as_str().into());
    }
    Ok(())
}

/// Prepares a decoded object for creation: applies defaults, `managedFields`, admission and system metadata, and
/// validates it.
///
/// # Errors
/// Fails if admission or validation rejects the object.
pub fn admit_create(
    call: &RequestContext,
    object: &mut Value,
    field_manager: &RequestFieldManager<'_>,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    let kind = call.kind;
    kind.default(object);
    field_manager.update_managed_fields(kind, None, object, cx);
    let managed = meta::at(object, MANAGED_FIELDS).cloned();
    mutating_admission(call, AdmissionOperation::Create, object, None, cx, state)?;
    kind.default(object);
    let uid = cx.uid();
    meta::init_system_fields(object, &uid, cx.now);
    kind.prepare_create(object);
    let UserIdentity { name, uid, groups, extra } = &call.user;
    kind.record_requester(object, &RequestingUser { name, uid, groups, extra });
    set_managed_fields(object, managed);
    validate(call, AdmissionOperation::Create, object, None, field_manager, cx, state)
}

/// Prepares a decoded object to replace `old`: applies defaults, `managedFields` and admission, and validates it.
///
/// # Errors
/// Fails if admission or validation rejects the object.
pub fn admit_update(
    call: &RequestContext,
    field_manager: &RequestFieldManager<'_>,
    object: &mut Value,
    old: &Value,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    let (kind, target) = (call.kind, field_manager.update_target());
    kind.default(object);
    let sent = meta::remove(object, MANAGED_FIELDS);
    kind.prepare_update(object, old, target);
    set_managed_fields(object, sent);
    field_manager.update_managed_fields(kind, Some(old), object, cx);
    let managed = meta::at(object, MANAGED_FIELDS).cloned();
    mutating_admission(call, AdmissionOperation::Update, object, Some(old), cx, state)?;
    kind.default(object);
    // Admission may have changed the spec, so compute the generation from the final object.
    if target == UpdateTarget::Main {
        kind.prepare_update(object, old, target);
        set_managed_fields(object, managed);
    }
    apply::preserve_timestamps_if_unchanged(Some(old), object);
    validate(call, AdmissionOperation::Update, object, Some(old), field_manager, cx, state)
}

const MANAGED_FIELDS: &[&str] = &["metadata", "managedFields"];

fn set_managed_fields(object: &mut Value, managed: Option<Value>) {
    match managed {
        Some(managed) => meta::set(object, MANAGED_FIELDS, managed),
        None => drop(meta::remove(object, MANAGED_FIELDS)),
    }
}

/// The field manager and subresource of a write, which are recorded in `managedFields` as the owner of the written
/// fields.
pub struct RequestFieldManager<'a> {
    /// The name of the field manager, such as `kubectl`.
    pub manager: &'a str,
    /// The written subresource, such as `status`, `scale` or `approval`. Empty for the main resource.
    pub subresource: &'a str,
    /// Whether the write is a server-side apply, whose result already has up-to-date `managedFields`.
    pub is_apply: bool,
}

impl RequestFieldManager<'_> {
    /// Returns the part of the object that a write to this subresource may change.
    pub fn update_target(&self) -> UpdateTarget {
        match self.subresource {
            "status" => UpdateTarget::Status,
            "scale" => UpdateTarget::Scale,
            "approval" => UpdateTarget::Approval,
            "ephemeralcontainers" => UpdateTarget::EphemeralContainers,
            "resize" => UpdateTarget::Resize,
            _ => UpdateTarget::Main,
        }
    }

    fn update_managed_fields(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        cx: &control::ReconcileContext,
    ) {
        if !self.is_apply {
            apply::track_update(
                old,
                object,
                &apply::FieldManagerContext::new(kind, self.manager, self.subresource, cx.now),
            );
        }
    }

    /// Merges an applied configuration into the live object (server-side apply) and returns the result.
    ///
    /// # Errors
    /// 409 for conflicts with other field managers, 400 for a malformed configuration.
    pub fn apply(
        &self,
        kind: &Kind,
        live: Option<&Value>,
        applied: &Value,
        force: bool,
        cx: &control::ReconcileContext,
    ) -> Result<Value> {
        let write = apply::FieldManagerContext::new(kind, self.manager, self.subresource, cx.now);
        apply::apply(live, applied, &write, force).map_err(|error| match &error {
            ServerSideApplyError::Malformed(reason) => StatusError::bad_request(reason),
            ServerSideApplyError::Conflicts(conflicts) => {
                let status = StatusError::apply_conflict(error.to_string());
                conflicts.iter().fold(status, |status, conflict| {
                    status.with_cause("FieldManagerConflict", conflict.message(), &conflict.field())
                })
            }
        })
    }
}

fn mutating_admission(
    call: &RequestContext,
    operation: AdmissionOperation,
    object: &mut Value,
    old: Option<&Value>,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    run_admission_phase(call, operation, object, old, cx, |request| admission::mutate(request, state))
}

fn validate(
    call: &RequestContext,
    operation: AdmissionOperation,
    object: &mut Value,
    old: Option<&Value>,
    field_manager: &RequestFieldManager<'_>,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    let name = meta::name(object).to_owned();
    let errors = match old {
        Some(old) => call.kind.validate_update(object, old, field_manager.update_target()),
        None => call.kind.validate(object, None),
    };
    if !errors.is_empty() {
        return Err(StatusError::invalid(call.kind, &name, &errors));
    }
    call.warnings.add(crate::response::warnings::unknown_annotations(call.kind.plural, object, old));
    if call.kind.group == rbac::GROUP {
        let (user, resource, path) = (&call.user, call.kind.plural, call.resource.name.as_str());
        let write = escalation::RbacWriteRequest { user, resource, name: path, object, old };
        escalation::check(&write, &call.server.authorizer.index(state)).map_err(|rejection| match rejection {
            RbacEscalationError::Forbidden(reason) => StatusError::forbidden(call.kind, &name, reason),
            RbacEscalationError::NotFound(reason) => StatusError::role_not_found(reason),
        })?;
    }
    if let Some(old) = old {
        check_signer(call, object, old, state)?;
    }
    validating_admission(call, operation, object, old, cx, state)
}

/// Checks that a user who approves or signs a CertificateSigningRequest has that permission for its signer.
fn check_signer(call: &RequestContext, object: &Value, old: &Value, state: &State) -> Result<()> {
    let Some(verb) = signers::required_verb(call.kind, &call.resource.subresource, object, old) else { return Ok(()) };
    let signer = meta::text(object, &["spec", "signerName"]);
    let allowed = |attributes| call.server.authorizer.decide(&call.user, &attributes, state).allowed;
    if signers::sufficient_permissions(verb, signer).into_iter().any(allowed) {
        return Ok(());
    }
    let reason = format!("user not permitted to {verb} requests with signerName {signer:?}");
    Err(StatusError::forbidden(call.kind, meta::name(object), reason))
}

/// Runs the validating admission plugins, and records their warnings and audit annotations. A deletion passes only this
/// stage.
///
/// # Errors
/// Fails if a plugin rejects the request.
pub fn validating_admission(
    call: &RequestContext,
    operation: AdmissionOperation,
    object: &mut Value,
    old: Option<&Value>,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    let warnings = run_admission_phase(call, operation, object, old, cx, |request| {
        let remarks = admission::diagnostics(request, state);
        call.audit_annotations.add(remarks.audit_annotations);
        admission::validate(request, state).map(|()| remarks.warnings)
    })?;
    call.warnings.add(warnings);
    Ok(())
}

/// Builds the admission request for a write and runs one admission phase on it.
fn run_admission_phase<T>(
    call: &RequestContext,
    operation: AdmissionOperation,
    object: &mut Value,
    old: Option<&Value>,
    cx: &mut control::ReconcileContext,
    phase: impl FnOnce(&mut admission::AdmissionRequest<'_>) -> Result<T, AdmissionError>,
) -> Result<T> {
    let name = meta::name(object).to_owned();
    let settings = cx.settings.clone();
    let mut request = admission::AdmissionRequest {
        kind: call.kind,
        subresource: &call.resource.subresource,
        operation,
        object,
        old,
        user: &call.user,
        now: cx.now,
        seed: cx.next_random(),
        settings: &settings,
    };
    phase(&mut request).map_err(|denied| admission_error(call.kind, &name, &denied))
}

fn admission_error(kind: &Kind, name: &str, denied: &AdmissionError) -> StatusError {
    match denied {
        AdmissionError::Forbidden(reason) => StatusError::forbidden(kind, name, reason),
        AdmissionError::Invalid(errors) => StatusError::invalid(kind, name, errors),
        AdmissionError::NamespaceNotFound(namespace) => StatusError::namespace_not_found(namespace),
        AdmissionError::NamespaceTerminating(namespace) => StatusError::namespace_terminating(kind, name, namespace),
    }
}

/// Encodes a complete object as a `Put` for the store.
///
/// # Errors
/// 422 if the object cannot be encoded, 413 if it is too large.
pub fn encode_put(kind: &Kind, object: &Value) -> Result<PutOp> {
    let put = record::put(kind, object).map_err(|error| StatusError::invalid(kind, meta::name(object), &[error]))?;
    record::check_size(&put).map_err(StatusError::too_large)?;
    Ok(put)
}

/// Runs the quota checks of a real write, for a dry run.
///
/// # Errors
/// 403 if a ResourceQuota is exceeded, 507 if the namespace's share of the store is exceeded.
pub fn check_quota(call: &RequestContext, put: &PutOp, state: &State) -> Result<()> {
    budget::check_share(state, put).map_err(StatusError::insufficient_storage)?;
    match state.exceeded_quota(&put.key, &put.header) {
        Some(exceeded) => Err(rejection_error(call, &put.key.name, ApplyError::QuotaExceeded(exceeded))),
        None => Ok(()),
    }
}

/// Proposes a write on behalf of the request's user, and returns its outcome once it is applied on this master.
///
/// # Errors
/// 429 if a node exceeds its write rate, 507 if the namespace's share of the store is exceeded, 503 or 504 if the
/// proposal fails.
pub async fn propose(
    call: &RequestContext,
    cx: &control::ReconcileContext,
    preconditions: Vec<Precondition>,
    ops: Vec<CommandOp>,
) -> Result<CommandOutcome> {
    limit_node(call, &ops)?;
    let ops = ops.into_iter().map(|op| encrypt_op(call, op)).collect::<Result<_>>()?;
    let command = Command { time_ms: cx.now_ms(), preconditions, ops, ..Command::default() };
    budget::puts(&command)
        .try_for_each(|put| budget::check_share(&call.replica().local_state(), put))
        .map_err(StatusError::insufficient_storage)?;
    Ok(call.replica().propose(command).await?)
}

/// Charges the write to its user's budget if that user is a node.
fn limit_node(call: &RequestContext, ops: &[CommandOp]) -> Result<()> {
    let Some(node) = call.user.as_node().map(str::to_owned) else { return Ok(()) };
    let bytes: usize = ops.iter().map(prost::Message::encoded_len).sum();
    let (limiter, bytes) = match call.kind.plural {
        "events" => (&call.server.node_events, bytes),
        _ => (&call.server.node_writes, bytes.max(crate::filters::rate_limit::MIN_NODE_WRITE_BYTES)),
    };
    if limiter.blocked_until(&node).is_some() {
        return Err(StatusError::too_many_requests(format!("node {node} has exceeded its write rate")));
    }
    limiter.charge(node, bytes);
    Ok(())
}

/// Encrypts a `Put` of a Secret, so that no plaintext leaves this process.
fn encrypt_op(call: &RequestContext, mut op: CommandOp) -> Result<CommandOp> {
    if let (Some(state::op::OpKind::Put(put)), Some(encryptor)) = (&mut op.kind, call.encryptor())
        && encryption::is_encrypted_resource(&put.key)
    {
        *put = encryption::encrypt_put(std::mem::take(put), encryptor).map_err(StatusError::unavailable)?;
    }
    Ok(op)
}

/// Builds the record that a `Put` created at `revision`, for use in the response.
pub fn stored_record(put: PutOp, revision: u64) -> Record {
    Record {
        header: put.header,
        body: put.body,
        split: put.split,
        managed_fields: put.managed_fields,
        created: revision,
        revision,
    }
}

/// Converts the state machine's rejection of a write, which will not be retried, to an API error.
pub fn rejection_error(call: &RequestContext, name: &str, rejection: ApplyError) -> StatusError {
    let kind = call.kind;
    match rejection {
        ApplyError::AlreadyExists(_) => StatusError::already_exists(kind, name),
        ApplyError::NotFound(_) => StatusError::not_found(kind, name),
        ApplyError::Conflict(_) => StatusError::modified(kind, name),
        ApplyError::NamespaceMissing(key) => StatusError::namespace_not_found(&key.name),
        ApplyError::NamespaceTerminating(key) => StatusError::namespace_terminating(kind, name, &key.name),
        ApplyError::AlreadyAllocated(claim) => {
            let field = if claim.starts_with("nodeport/") { "spec.ports" } else { "spec.clusterIPs" };
            let error = FieldError::new(
                field,
                FieldErrorType::Invalid,
                format!("provided value is already allocated: {claim}"),
            );
            StatusError::invalid(kind, name, &[error])
        }
        ApplyError::InvalidBinding(reason) => StatusError::conflict(kind, name, reason),
        ApplyError::Deposed(term) => StatusError::unavailable(format!("term {term} is over")),
        ApplyError::Invalid(reason) => StatusError::bad_request(reason),
        ApplyError::StoreFull(reason) => StatusError::insufficient_storage(reason),
        ApplyError::QuotaExceeded(exceeded) => {
            StatusError::forbidden(kind, name, admission::quota_exceeded_message(&exceeded))
        }
    }
}

/// Returns this master's local state, or the result of a linearizable read if `fresh` is set.
///
/// # Errors
/// Fails if the linearizable read fails.
pub async fn read_state(call: &RequestContext, fresh: bool) -> Result<Arc<State>> {
    if fresh { Ok(call.replica().read().await?) } else { Ok(call.replica().local_state()) }
}
