//! The API server's end of the write path: decodes a body, passes it to [`admission::admit`], proposes the result, and
//! converts rejections to API errors.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use control::admission::dynamic::{AdmissionRequestOptions, AdmissionTarget, GroupVersion};
use control::admission::{
    self, AdmissionError, AdmissionOperation, WriteAdmissionError, WriteContext, WriteOrigin, WriteUnderAdmission,
};
use control::context::QuotaMessage;
use control::object::{budget, encryption, resource_of};
use http::StatusCode;
use objects::apply::{self, ApplyError, DetachedManagedFields};
use objects::kinds::decode_error_message;
use objects::{FieldError, FieldErrorType, Kind, meta};
use serde_json::Value;
use state::resource::CRDS;
use state::{Command, CommandOutcome, CommandRejection, Precondition, PutObjectOp, State, StoreTransactionOp};

use crate::context::RequestContext;
use crate::request::body;
use crate::request::query::WriteOptions;
use crate::response::custom_objects;
use crate::response::object::ApiWriteResponse;
use crate::response::status::{Result, StatusError};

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
    let sent = (!duplicates.is_empty() && !call.kind.is_custom()).then(|| object.clone());
    let unknown = decode_fields(call, &mut object, false)?;
    check_name_and_namespace(call, &mut object)?;
    call.audit.set_object(&[
        ("name", meta::name(&object)),
        ("uid", meta::uid(&object)),
        ("resourceVersion", meta::resource_version(&object)),
    ]);
    let (api_version, kind) = requested_type(call);
    let found = (duplicates, unknown.as_slice());
    call.warnings.add(body::check_fields_in_order(
        options.field_validation,
        (&api_version, kind),
        found,
        sent.as_ref(),
    )?);
    Ok(object)
}

/// Returns the `apiVersion` and `kind` of the objects at the request's URL.
fn requested_type(call: &RequestContext) -> (String, &str) {
    match call.served_version {
        Some(view) => (view.api_version(), view.kind),
        None => (call.kind.api_version(), call.kind.kind.as_str()),
    }
}

/// Converts a decoding error, such as a value of the wrong type, to the 400 error that Kubernetes returns.
fn decode_error(kind: &Kind, error: FieldError) -> StatusError {
    // The decoder's message names the kind, unless the body as a whole is not an object or has too many items.
    if error.field.is_empty() && matches!(error.reason, FieldErrorType::TypeInvalid | FieldErrorType::TooMany) {
        return StatusError::bad_request(decode_error_message(&kind.api_version(), &kind.kind, &error.message));
    }
    StatusError::bad_request(error.message)
}

/// Decodes an object of the requested version, or the configuration of a server-side apply, and converts it to the
/// storage version. Returns the paths of unknown fields.
///
/// # Errors
/// 400 for another kind or a value of the wrong type.
pub fn decode_fields(call: &RequestContext, object: &mut Value, is_configuration: bool) -> Result<Vec<String>> {
    let (api_version, kind) = requested_type(call);
    if call.kind.is_custom() {
        check_custom_kind(&call.kind, object)?;
    }
    check_kind(&api_version, kind, object)?;
    let to_status = |error: FieldError| decode_error(&call.kind, error);
    let mut unknown = None;
    if let Some(view) = call.served_version {
        let decoded = if is_configuration { view.decode_configuration(object) } else { view.decode(object) };
        unknown = Some(decoded.map_err(to_status)?);
        view.convert_to_storage(object);
    }
    // This also checks the fields that a served version carries in annotations.
    let decoded = if is_configuration { call.kind.decode_configuration(object) } else { call.kind.decode(object) };
    decoded.map(|stored| unknown.unwrap_or(stored)).map_err(to_status)
}

/// Checks that the `apiVersion` and `kind` of a body are absent or match the URL.
///
/// # Errors
/// 400 on a mismatch.
pub fn check_kind(api_version: &str, kind: &str, object: &Value) -> Result<()> {
    let version = meta::text(object, &["apiVersion"]);
    let name = meta::text(object, &["kind"]);
    if ["apiVersion", "kind"].into_iter().any(|field| meta::at(object, &[field]).is_some_and(|text| !text.is_string()))
    {
        let message = format!("the object provided is unrecognized (must be of type {kind})");
        return Err(StatusError::bad_request(format!("{message}: couldn't get version/kind")));
    }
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

/// Checks that a custom object states its `apiVersion` and `kind`, which only a built-in kind takes from the URL.
fn check_custom_kind(kind: &Kind, object: &Value) -> Result<()> {
    let expected = &kind.kind;
    let given = meta::text(object, &["kind"]);
    if given.is_empty() {
        let message = format!("the object provided is unrecognized (must be of type {expected})");
        return Err(StatusError::bad_request(format!("{message}: Object 'Kind' is missing")));
    }
    if meta::text(object, &["apiVersion"]).is_empty() {
        let expected = kind.api_version();
        let message = format!("the API version in the data () does not match the expected API version ({expected})");
        return Err(StatusError::bad_request(message));
    }
    if given != expected {
        let error = FieldError::new("kind", FieldErrorType::Invalid, format!("must be {expected}"));
        return Err(StatusError::invalid(kind, meta::name(object), &[error.with_value(given.into())]));
    }
    Ok(())
}

/// Checks that the object has the name in the URL, and gives it the namespace in the URL.
///
/// # Errors
/// 400 for a missing or different name, or a different namespace.
pub fn check_name_and_namespace(call: &RequestContext, object: &mut Value) -> Result<()> {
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
        if given.is_empty() {
            return Err(StatusError::bad_request(format!(
                "the name of the object ({} based on URL) was undeterminable: name must be provided",
                resource.name
            )));
        }
        if given != resource.name {
            return Err(StatusError::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({})",
                resource.name
            )));
        }
    }
    Ok(())
}

/// Returns the version and the options in the query of a write, as admission webhooks and policies see them.
pub fn request_options(call: &RequestContext) -> AdmissionRequestOptions {
    let given = ["fieldManager", "fieldValidation"].into_iter().filter(|name| !call.query.get(name).is_empty());
    AdmissionRequestOptions {
        version: Some(GroupVersion::new(&call.resource.group, &call.resource.version)),
        // The handler has rejected an invalid value.
        dry_run: crate::request::query::parse_dry_run(call.query.all("dryRun")).is_ok_and(|dry_run| dry_run),
        fields: given.map(|name| (name.to_owned(), Value::from(call.query.get(name)))).collect(),
    }
}

/// A client's write of one object, before admission.
pub struct ClientWrite<'a> {
    /// Whether the object is created, updated or deleted.
    pub operation: AdmissionOperation,
    /// The object to store, which admission changes in place. For a deletion, a copy of `old`.
    pub object: &'a mut Value,
    /// The stored object, or `None` for a create.
    pub old: Option<&'a Value>,
    /// The field manager, or `None` for a deletion.
    pub tracking: Option<FieldTracking<'a>>,
}

/// Passes a client's create or update through the admission stages, policies and webhooks, and records their warnings
/// and audit annotations.
///
/// # Errors
/// Fails if admission or validation rejects the write.
pub async fn admit(
    call: &RequestContext,
    write: ClientWrite<'_>,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    admit_with_options(call, write, || request_options(call), cx, state).await
}

/// Like [`admit`], for the deletion of `old`, whose options may be in the request's body.
///
/// # Errors
/// Fails if admission rejects the deletion.
pub async fn admit_deletion(
    call: &RequestContext,
    old: &Value,
    options: impl FnOnce() -> AdmissionRequestOptions,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    let mut object = old.clone();
    let write =
        ClientWrite { operation: AdmissionOperation::Delete, object: &mut object, old: Some(old), tracking: None };
    admit_with_options(call, write, options, cx, state).await
}

/// Admits any write. `options` is called only if a webhook, a policy or a slow rule may need them.
async fn admit_with_options(
    call: &RequestContext,
    write: ClientWrite<'_>,
    options: impl FnOnce() -> AdmissionRequestOptions,
    cx: &mut control::ReconcileContext,
    state: &State,
) -> Result<()> {
    let ClientWrite { operation, object, old, tracking } = write;
    if operation != AdmissionOperation::Delete {
        call.warnings.add(meta::remove_duplicate_owners(object));
    }
    let seed = cx.next_random();
    let field_manager = tracking.as_ref().map(|tracking| tracking.owner);
    let client = WriteContext {
        field_manager: field_manager.filter(|field| !field.is_apply).map(|field| (field.manager, field.subresource)),
        uid: if operation == AdmissionOperation::Create { cx.uid() } else { String::new() },
        url_name: &call.resource.name,
        served_version: call.served_version,
        authorizer: &call.server.authorizer,
    };
    let request = admission::AdmissionRequest {
        kind: &call.kind,
        subresource: &call.resource.subresource,
        operation,
        object: &mut *object,
        old,
        user: &call.user,
        now: cx.now,
        seed,
        settings: &cx.settings,
        services: call.server.services(),
    };
    let mut write = WriteUnderAdmission::new(request, WriteOrigin::Client(client), state);
    write.detached_fields = tracking.and_then(|tracking| tracking.detached);
    let admitted = if write.needs_dynamic_admission() || call.kind.has_slow_rules() {
        write.options = options();
        call.work.run_on_pool(Box::pin(admission::admit(&mut write))).await
    } else {
        admission::admit(&mut write).await
    };
    let diagnostics = write.diagnostics;
    for (key, value) in &diagnostics.audit_annotations {
        call.audit.annotate(key, value);
    }
    if operation != AdmissionOperation::Delete && !matches!(admitted, Err(WriteAdmissionError::Invalid(_))) {
        call.warnings.add(crate::response::warnings::unknown_annotations(&call.kind.plural, object, old));
        call.warnings.add(crate::response::warnings::misplaced_opt_in(&call.kind.plural, object, old));
    }
    call.warnings.add(diagnostics.warnings);
    admitted.map_err(|error| {
        let mut status = write_error(&call.kind, meta::name(object), error);
        status.is_webhook_rejection = diagnostics.is_webhook_rejection;
        status
    })
}

/// Returns whether the `managedFields` of a write may be kept apart from its object, because nothing reads them there.
/// Admission webhooks and policies, conversion webhooks and the status update of a CustomResourceDefinition do.
pub fn may_detach_fields(call: &RequestContext, operation: AdmissionOperation, state: &State) -> bool {
    let target = AdmissionTarget { kind: &call.kind, subresource: &call.resource.subresource, operation };
    !call.kind.has_free_form_content() && !call.server.services().dynamic_admission.may_match(&target, state)
}

/// The field manager of a write, and the place where it is recorded.
pub struct FieldTracking<'a> {
    /// The new owner of the written fields.
    pub owner: &'a FieldOwner<'a>,
    /// The `managedFields`, unless they are in the object; see [`may_detach_fields`].
    pub detached: Option<&'a mut DetachedManagedFields>,
}

/// The field manager and subresource of a write, which are recorded in `managedFields` as the owner of the written
/// fields.
pub struct FieldOwner<'a> {
    /// The name of the field manager, such as `kubectl`.
    pub manager: &'a str,
    /// The written subresource, such as `status`, `scale` or `approval`. Empty for the main resource.
    pub subresource: &'a str,
    /// Whether the write is a server-side apply, whose result already has up-to-date `managedFields`.
    pub is_apply: bool,
}

impl FieldTracking<'_> {
    /// Merges an applied configuration into the live object (server-side apply) and returns the result.
    ///
    /// # Errors
    /// 409 for conflicts with other field managers, 400 for a malformed configuration.
    pub fn apply(
        &mut self,
        call: &RequestContext,
        live: Option<&Value>,
        applied: &Value,
        force: bool,
        cx: &control::ReconcileContext,
    ) -> Result<Value> {
        let mut write = apply::FieldManagerContext::new(&call.kind, self.owner.manager, self.owner.subresource, cx.now);
        write.served_version = call.served_version.map(objects::NonStorageApiVersion::api_version);
        let result = match &mut self.detached {
            Some(entries) => entries.apply(live, applied, &write, force),
            None => apply::apply(live, applied, &write, force),
        };
        result.map_err(|error| match &error {
            ApplyError::Malformed(reason) => StatusError::bad_request(reason),
            ApplyError::Conflicts(conflicts) => {
                let status = StatusError::apply_conflict(error.to_string());
                conflicts.iter().fold(status, |status, conflict| {
                    status.with_cause("FieldManagerConflict", conflict.message(), &conflict.field())
                })
            }
        })
    }
}

/// Converts the write path's rejection of the object `name` to an API error.
pub fn write_error(kind: &Kind, name: &str, error: WriteAdmissionError) -> StatusError {
    match error {
        WriteAdmissionError::Invalid(errors) | WriteAdmissionError::Denied(AdmissionError::Invalid(errors)) => {
            StatusError::invalid(kind, name, &errors)
        }
        WriteAdmissionError::Denied(AdmissionError::Forbidden(_) | AdmissionError::ForbiddenBeforeNaming(_))
        | WriteAdmissionError::QuotaExceeded(_) => StatusError::forbidden(kind, name, error.to_string()),
        WriteAdmissionError::Denied(AdmissionError::NamespaceNotFound(namespace)) => {
            StatusError::namespace_not_found(&namespace)
        }
        WriteAdmissionError::Denied(AdmissionError::NamespaceTerminating(namespace)) => {
            StatusError::namespace_terminating(kind, name, &namespace)
        }
        WriteAdmissionError::Denied(AdmissionError::Internal(reason)) => StatusError::internal(reason),
        WriteAdmissionError::Denied(AdmissionError::Status(status)) => StatusError::admission_denial(*status),
        WriteAdmissionError::RoleNotFound(reason) => StatusError::role_not_found(reason),
        WriteAdmissionError::TooLarge(_) => StatusError::too_large(error.to_string()),
        WriteAdmissionError::OverBudget(_) => StatusError::insufficient_storage(error.to_string()),
        WriteAdmissionError::UnknownResource { .. } | WriteAdmissionError::WebhookPending => {
            StatusError::internal(error.to_string())
        }
    }
}

/// Encodes a complete object as a `Put` for the store.
///
/// # Errors
/// 422 if the object cannot be encoded, 413 if it is too large.
pub fn encode_put(kind: &Kind, object: &Value) -> Result<PutObjectOp> {
    let put = control::object::write::encode(kind, object).and_then(|put| budget::check_size(&put).map(|()| put));
    put.map_err(|error| write_error(kind, meta::name(object), error))
}

/// Adds the `managedFields` that were kept apart from an object to its `Put`.
///
/// # Errors
/// 422 if they are nested too deeply, 413 if the object is too large with them.
pub fn attach_fields(kind: &Kind, put: &mut PutObjectOp, entries: &DetachedManagedFields) -> Result<()> {
    put.managed_fields = control::object::record::encode_managed_fields(entries)
        .map_err(|error| StatusError::invalid(kind, &put.key.name, &[error]))?;
    budget::check_size(put).map_err(|error| write_error(kind, &put.key.name, error))
}

/// Returns the response for an object that `put` has stored at `revision`.
///
/// # Errors
/// 500 if a custom object cannot be converted back to the requested version.
pub async fn result(
    call: &RequestContext,
    status: StatusCode,
    put: PutObjectOp,
    revision: u64,
) -> Result<ApiWriteResponse> {
    let stored = Arc::new(control::object::record::from_put(put, revision));
    Ok(ApiWriteResponse { status, json: custom_objects::read_record(call, stored).await?.json() })
}

/// Runs the quota checks of a real write, for a dry run.
///
/// # Errors
/// 403 if a ResourceQuota is exceeded, 507 if the namespace's share of the store is exceeded.
pub fn check_quota(call: &RequestContext, put: &PutObjectOp, state: &State) -> Result<()> {
    budget::check_quota(state, put).map_err(|error| write_error(&call.kind, &put.key.name, error))
}

/// Proposes a write on behalf of the request's user, and returns its outcome once it is applied on this master.
///
/// # Errors
/// 429 if a node exceeds its write rate, 507 if the namespace's share of the store is exceeded, 503 or 504 if the
/// proposal fails, 403 if the quota is reserved for the replacements of lost pods.
pub async fn propose(
    call: &RequestContext,
    cx: &control::ReconcileContext,
    preconditions: Vec<Precondition>,
    ops: Vec<StoreTransactionOp>,
) -> Result<CommandOutcome> {
    limit_node(call, &ops)?;
    let ops = ops.into_iter().map(|op| encrypt_op(call, op)).collect::<Result<_>>()?;
    let command = Command { time_ms: cx.now_ms(), preconditions, ops, ..Command::default() };
    for put in budget::puts(&command) {
        let state = call.replica().local_state();
        budget::check_share(&state, put).map_err(|share| StatusError::insufficient_storage(share.to_string()))?;
        budget::check_reserved_quota(&state, put)
            .map_err(|exceeded| write_error(&call.kind, &put.key.name, WriteAdmissionError::QuotaExceeded(exceeded)))?;
    }
    // Also if the proposal fails, because a write whose outcome is unknown must not be decided again.
    call.reached_leader.store(true, Ordering::Relaxed);
    let raise = control::cluster_settings::raise_quota(&call.replica().local_state(), &command);
    if let Some(raise) = raise {
        // Only a precondition can reject it, and the write has the same ones.
        call.replica().propose(raise).await?;
    }
    Ok(call.replica().propose(command).await?)
}

/// Charges the write to its user's budget if that user is a node.
fn limit_node(call: &RequestContext, ops: &[StoreTransactionOp]) -> Result<()> {
    let Some(node) = call.user.as_node().map(str::to_owned) else { return Ok(()) };
    let bytes: usize = ops.iter().map(prost::Message::encoded_len).sum();
    let (limiter, bytes) = match call.kind.plural.as_str() {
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
fn encrypt_op(call: &RequestContext, mut op: StoreTransactionOp) -> Result<StoreTransactionOp> {
    if let (Some(state::op::OpKind::Put(put)), Some(encryptor)) = (&mut op.kind, call.encryptor())
        && encryption::is_encrypted_resource(&put.key)
    {
        *put = encryption::encrypt_put(std::mem::take(put), encryptor)
            .map_err(|error| StatusError::unavailable(error.to_string()))?;
    }
    Ok(op)
}

/// Converts the state machine's rejection of a write, which will not be retried, to an API error.
pub fn rejection_error(call: &RequestContext, name: &str, rejection: CommandRejection) -> StatusError {
    let kind = &*call.kind;
    match rejection {
        CommandRejection::AlreadyExists(_) => StatusError::already_exists(kind, name),
        CommandRejection::NotFound(_) => StatusError::not_found(kind, name),
        CommandRejection::Conflict(_) => StatusError::modified(kind, name),
        CommandRejection::NamespaceMissing(key) => StatusError::namespace_not_found(&key.name),
        CommandRejection::NamespaceTerminating(key) => StatusError::namespace_terminating(kind, name, &key.name),
        // Every attempt lost a race for a name against another definition.
        CommandRejection::AlreadyAllocated(_) if resource_of(kind) == CRDS => StatusError::modified(kind, name),
        CommandRejection::AlreadyAllocated(claim) => {
            let field = if claim.starts_with("nodeport/") { "spec.ports" } else { "spec.clusterIPs" };
            let error = FieldError::new(
                field,
                FieldErrorType::Invalid,
                format!("provided value is already allocated: {claim}"),
            );
            StatusError::invalid(kind, name, &[error])
        }
        CommandRejection::InvalidBinding(reason) => StatusError::conflict(kind, name, reason),
        CommandRejection::Deposed(term) => StatusError::unavailable(format!("term {term} is over")),
        CommandRejection::Invalid(reason) => StatusError::bad_request(reason),
        CommandRejection::StoreFull(reason) => {
            let advice = control::object::master_memory::advice(&call.replica().local_state());
            StatusError::insufficient_storage(format!("{reason}. {advice}"))
        }
        CommandRejection::QuotaExceeded(exceeded) => {
            StatusError::forbidden(kind, name, QuotaMessage::new(&exceeded).to_string())
        }
    }
}
