//! The update (PUT) and patch verbs, for objects and for subresources such as `status`, `scale` and `finalize`.
//!
//! Both use the same loop: read the current version, compute the next one, and propose it with the current revision as
//! a precondition. After a conflict the request is retried on the newer version, where it fails if it names the older
//! resourceVersion. Server-side apply is a PATCH that can also create the object.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use control::admission::AdmissionOperation;
use control::object::{quarantine, record};
use http::StatusCode;
use objects::apply::DetachedManagedFields;
use objects::kinds::decode_builtin_type;
use objects::patch::{self, PatchError};
use objects::{FieldError, FieldErrorType, meta};
use serde_json::Value;
use state::{CommandRejection, Precondition, Record, StoreTransactionOp};

use super::custom_resources::{self, EncodedObject};
use super::{consistency, create};
use crate::codec::json::ParsedRequestBody;
use crate::context::RequestContext;
use crate::request::query::{FieldValidation, WriteOptions, WriteVerb};
use crate::request::{body, negotiate};
use crate::response::custom_objects;
use crate::response::object::{ApiWriteResponse, ObjectResponseBuilder};
use crate::response::status::{Result, StatusError};
use crate::verbs::write::{self, ClientWrite, FieldOwner, FieldTracking, MAX_ATTEMPTS};
use crate::workers::record_bytes;

/// The change that an update or patch request makes to the current object.
enum RequestedObjectUpdate {
    Put(ParsedRequestBody),
    Patch(PatchFormat, ParsedRequestBody),
    /// The decoded configuration of a server-side apply.
    Apply(Value),
}

impl RequestedObjectUpdate {
    /// Returns whether this is a patch that may read or edit the `managedFields` of the current object.
    fn may_patch_managed_fields(&self) -> bool {
        match self {
            Self::Put(_) | Self::Apply(_) => false,
            Self::Patch(PatchFormat::Json, _) => true,
            Self::Patch(PatchFormat::Merge | PatchFormat::Strategic, patch) => {
                let metadata = meta::field(&patch.value, "metadata").and_then(Value::as_object);
                // A directive, such as `$setElementOrder`, precedes the name.
                metadata.is_some_and(|metadata| metadata.keys().any(|key| key.ends_with("managedFields")))
            }
        }
    }
}

#[derive(Clone, Copy)]
enum PatchFormat {
    Json,
    Merge,
    Strategic,
}

/// The size to which `copy` operations are assumed to grow an object, as bytes of input for the worker pool.
const COPY_BYTES: usize = 1 << 20;

/// Maximum number of undeclared fields that the error for an applied configuration lists.
const MAX_UNDECLARED_FIELDS: usize = 20;

const PATCH_TYPES: &str = "application/json-patch+json, application/merge-patch+json, \
     application/strategic-merge-patch+json, application/apply-patch+yaml";

/// The error for a strategic merge patch of a custom object, which has no patch strategies.
const CUSTOM_PATCH_TYPES: &str = "the body of the request was in an unknown format - accepted media types include: \
     application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml";

/// Serves a PUT or PATCH request, including server-side apply.
///
/// # Errors
/// Fails for an invalid body, a missing object, a conflict, or a rejection by admission or validation.
pub async fn update_or_patch(call: &RequestContext, body: Body) -> Result<Response> {
    let responder = ObjectResponseBuilder::new(call)?;
    let is_patch = call.resource.verb == "patch";
    let patch = if is_patch { patch_type(negotiate::content_type(&call.headers))? } else { None };
    if matches!(patch, Some(PatchFormat::Strategic)) && call.kind.is_custom() && call.resource.subresource != "scale" {
        return Err(StatusError::unsupported_media_type(CUSTOM_PATCH_TYPES));
    }
    let verb = match patch {
        Some(_) => WriteVerb::Patch,
        None if is_patch => WriteVerb::Apply,
        None => WriteVerb::Update,
    };
    let options = WriteOptions::parse(&call.query, &call.headers, verb)?;
    let bytes = body::read(call, body).await?;
    let change = match patch {
        Some(kind) => RequestedObjectUpdate::Patch(kind, decode_patch(&bytes)?),
        None if is_patch => decode_apply_configuration(call, &bytes, &options).await?,
        None => RequestedObjectUpdate::Put(body::decode(&call.headers, &bytes)?),
    };
    if let RequestedObjectUpdate::Patch(PatchFormat::Json, patch) = &change
        && meta::list(&patch.value, &[]).iter().any(|operation| operation["op"] == "copy")
    {
        call.work.reserve(COPY_BYTES).await?;
    }
    let field_manager = FieldOwner {
        manager: &options.manager,
        subresource: match call.resource.subresource.as_str() {
            "finalize" => "",
            part => part,
        },
        is_apply: verb == WriteVerb::Apply,
    };
    let update = || update_object(call, &change, &field_manager, &options);
    responder.write_result(consistency::decide(call, options.dry_run, update).await?)
}

/// Updates or creates the object, and retries after a conflicting write.
async fn update_object(
    call: &RequestContext,
    change: &RequestedObjectUpdate,
    field_manager: &FieldOwner<'_>,
    options: &WriteOptions,
) -> Result<ApiWriteResponse> {
    let key = call.key();
    let mut attempt = 0;
    loop {
        attempt += 1;
        let mut state = call.replica().local_state();
        if state.get(&key).is_none() {
            // Admission must not see the creation of an object that exists.
            consistency::catch_up(call).await?;
            state = call.replica().local_state();
        }

        let result = match (state.get(&key), change) {
            (Some(record), _) => try_update(call, &state, record, change, field_manager, options).await,
            (None, RequestedObjectUpdate::Put(parsed))
                if call.kind.create_on_update && call.resource.subresource.is_empty() =>
            {
                create_by_put(call, parsed, field_manager, options).await.map_err(UpdateAttemptError::from_create)
            }
            (None, RequestedObjectUpdate::Apply(applied)) if call.resource.subresource.is_empty() => {
                create_by_apply(call, applied, field_manager, options).await.map_err(UpdateAttemptError::from_create)
            }
            (None, _) => return Err(StatusError::not_found(&call.kind, &call.resource.name)),
        };
        match result {
            Ok(written) => return Ok(written),
            Err(UpdateAttemptError::Retryable(_)) if attempt < MAX_ATTEMPTS => {}
            Err(UpdateAttemptError::Retryable(error) | UpdateAttemptError::Final(error)) => return Err(error),
        }
    }
}

/// The error of one update attempt, classified by whether a retry may succeed.
enum UpdateAttemptError {
    Retryable(StatusError),
    Final(StatusError),
}

impl UpdateAttemptError {
    /// Classifies the error of a create. If the object was created concurrently, the next attempt updates it.
    fn from_create(error: StatusError) -> Self {
        if error.code == 409 { Self::Retryable(error) } else { Self::Final(error) }
    }
}

impl From<StatusError> for UpdateAttemptError {
    fn from(error: StatusError) -> Self {
        Self::Final(error)
    }
}

async fn try_update(
    call: &RequestContext,
    state: &state::State,
    record: &Arc<Record>,
    change: &RequestedObjectUpdate,
    field_manager: &FieldOwner<'_>,
    options: &WriteOptions,
) -> Result<ApiWriteResponse, UpdateAttemptError> {
    quarantine::check(state, &call.key()).map_err(StatusError::internal)?;
    // The object may have grown since the body was read.
    call.work.reserve(record_bytes(record)).await?;
    let served = custom_objects::read_record(call, record.clone()).await?;
    let plaintext = call.decrypt(&served)?;
    let may_detach =
        !change.may_patch_managed_fields() && write::may_detach_fields(call, AdmissionOperation::Update, state);
    let mut detached = if may_detach { DetachedManagedFields::decode(&plaintext.managed_fields) } else { None };
    let parse = if detached.is_some() { record::parse } else { record::parse_complete };
    let mut old = parse(&plaintext).map_err(StatusError::internal)?;
    // A stored zero value that normalization removes must not look like a change.
    call.kind.normalize(&mut old);

    let mut cx = call.server.context();
    let mut tracking = FieldTracking { owner: field_manager, detached: detached.as_mut() };
    let mut object = updated_object(call, change, &old, &mut tracking, options, &cx)?;
    check_preconditions(call, &object, record)?;
    let finalizers = namespace_finalizers(call, &object);
    let update = ClientWrite {
        operation: AdmissionOperation::Update,
        object: &mut object,
        old: Some(&old),
        tracking: Some(tracking),
    };
    write::admit(call, update, &mut cx, state).await?;
    if let Some(finalizers) = finalizers {
        meta::set(&mut object, &["spec", "finalizers"], finalizers);
        let errors = objects::kinds::validate_namespace_finalize(&object, &old);
        if !errors.is_empty() {
            return Err(StatusError::invalid(&call.kind, &call.resource.name, &errors).into());
        }
    }
    if !options.dry_run {
        custom_resources::update_definition_status(call, &mut object, Some(&old), state);
    }
    let EncodedObject { put, definition } =
        custom_resources::encode(call, &object, detached, Some(record), state).await?;
    if options.dry_run {
        write::check_quota(call, &put, state)?;
        return Ok(write::result(call, StatusCode::OK, put, record.revision).await?);
    }
    let key = call.key();
    let is_removed =
        super::delete::is_ready_for_removal(&call.kind, &object) && !custom_resources::has_custom_objects(&key, state);

    // The parsed objects are many times as large as their records, and are not held while the write commits.
    drop((object, old));
    let op = if is_removed { StoreTransactionOp::delete(key.clone()) } else { StoreTransactionOp::put(put.clone()) };
    let preconditions = [Precondition::revision(key, record.revision)].into_iter().chain(definition).collect();
    let outcome = write::propose(call, &cx, preconditions, vec![op]).await?;
    match outcome.rejection {
        None => {
            let revision = outcome.revisions.first().copied().filter(|revision| *revision != 0);
            Ok(write::result(call, StatusCode::OK, put, revision.unwrap_or(outcome.revision)).await?)
        }
        // The object, its definition or an allocation has changed. The next attempt starts from the current state.
        Some(
            rejection @ (CommandRejection::Conflict(_)
            | CommandRejection::NotFound(_)
            | CommandRejection::AlreadyAllocated(_)),
        ) => Err(UpdateAttemptError::Retryable(write::rejection_error(call, &call.resource.name, rejection))),
        Some(rejection) => Err(UpdateAttemptError::Final(write::rejection_error(call, &call.resource.name, rejection))),
    }
}

/// Computes and decodes the updated object that the client requests.
fn updated_object(
    call: &RequestContext,
    change: &RequestedObjectUpdate,
    old: &Value,
    tracking: &mut FieldTracking<'_>,
    options: &WriteOptions,
    cx: &control::ReconcileContext,
) -> Result<Value> {
    let scale = call.resource.subresource == "scale";
    let (mut object, duplicates) = match change {
        RequestedObjectUpdate::Put(parsed) => (parsed.value.clone(), parsed.duplicates.clone()),
        RequestedObjectUpdate::Patch(kind, parsed) => {
            let mut object = if scale { call.kind.scale(old) } else { call.to_served_version(old.clone()) };
            // A patch that does not mention the replicas must not turn a missing count into zero.
            let missing = custom_objects::missing_replicas_path(&call.kind, old).filter(|_| scale);
            if missing.is_some() {
                meta::set(&mut object, &["spec"], serde_json::json!({}));
            }
            apply_patch(call, *kind, &mut object, &parsed.value)?;
            if let Some(path) = missing.filter(|_| meta::at(&object, &["spec", "replicas"]).is_none()) {
                return Err(StatusError::bad_request(format!("the spec replicas field {path:?} cannot be empty")));
            }
            (object, parsed.duplicates.clone())
        }
        RequestedObjectUpdate::Apply(applied) => {
            return tracking.apply(call, Some(old), applied, options.force, cx);
        }
    };
    if matches!(change, RequestedObjectUpdate::Patch(..)) {
        write::check_name_and_namespace(call, &mut object)?;
    }
    let decode = if scale { decode_scale } else { write::decode };
    decode(call, object, &duplicates, options).map_err(|error| match change {
        // The stored object is valid, so a decoding error must come from the patch.
        RequestedObjectUpdate::Patch(_, patch) if error.code == 400 => {
            StatusError::invalid_patch(&patch.value, error.message)
        }
        _ => error,
    })
}

fn apply_patch(call: &RequestContext, kind: PatchFormat, object: &mut Value, patch: &Value) -> Result<()> {
    let result = match kind {
        PatchFormat::Json => patch::json_patch(object, patch),
        PatchFormat::Merge => patch::merge(object, patch),
        // A Scale has no lists, so a strategic merge patch equals a merge patch.
        PatchFormat::Strategic if call.resource.subresource == "scale" => patch::merge(object, patch),
        PatchFormat::Strategic => patch::strategic(&call.kind, object, patch),
    };
    result.map_err(|error| match error {
        PatchError::Malformed(_) => StatusError::bad_request(error.to_string()),
        PatchError::TooMany(_) => StatusError::too_large(error.to_string()),
        PatchError::Failed(_) => StatusError::unprocessable(error.to_string()),
    })
}

/// Validates a `Scale` object and reduces it to its replica count and preconditions.
fn decode_scale(
    call: &RequestContext,
    mut scale: Value,
    duplicates: &[String],
    options: &WriteOptions,
) -> Result<Value> {
    const SCALE: (&str, &str) = ("autoscaling/v1", "Scale");
    let kind = meta::text(&scale, &["kind"]);
    if !kind.is_empty() && kind != SCALE.1 {
        return Err(StatusError::bad_request(format!(
            "the kind in the data ({kind}) does not match the expected kind (Scale)"
        )));
    }
    let unknown =
        decode_builtin_type(&mut scale, SCALE.0, SCALE.1).map_err(|error| StatusError::bad_request(error.message))?;
    write::check_name_and_namespace(call, &mut scale)?;
    call.warnings.add(body::check_field_validation(options.field_validation, SCALE, duplicates, &unknown)?);
    let replicas = meta::int(&scale, &["spec", "replicas"]).unwrap_or(0);
    // The validation of a custom object reports the path of its own field.
    if replicas < 0 && !call.kind.is_custom() {
        let error = FieldError::new("spec.replicas", FieldErrorType::Invalid, "must be greater than or equal to 0");
        return Err(StatusError::invalid(&call.kind, &call.resource.name, &[error.with_value(replicas.into())]));
    }
    let mut out = serde_json::json!({"metadata": {}});
    call.kind.set_replicas(&mut out, replicas);
    for field in ["resourceVersion", "uid"] {
        meta::copy(&mut out, &scale, &["metadata", field]);
    }
    Ok(out)
}

/// Returns the new `spec.finalizers` for a PUT of `namespaces/finalize`, which is the only write that can change them.
fn namespace_finalizers(call: &RequestContext, object: &Value) -> Option<Value> {
    let requested = || meta::list(object, &["spec", "finalizers"]).to_vec().into();
    (call.resource.subresource == "finalize").then(requested)
}

/// Checks the UID and resourceVersion of the updated object.
fn check_preconditions(call: &RequestContext, object: &Value, record: &Record) -> Result<()> {
    let uid = meta::uid(object);
    // For a patch, validation reports that the UID is immutable.
    let is_validated = call.resource.verb == "patch" && call.resource.subresource.is_empty();
    if !uid.is_empty() && uid != record.header.uid && !is_validated {
        let reason =
            format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", record.header.uid);
        return Err(StatusError::conflict(&call.kind, &call.resource.name, reason));
    }
    // A resourceVersion of "0" means that none is required.
    let version = Some(meta::resource_version(object)).filter(|version| *version != "0").unwrap_or_default();
    let put = call.resource.verb == "update";
    if version.is_empty() {
        let subresource = call.resource.subresource.as_str();
        let is_whole_object = subresource.is_empty() || (subresource == "status" && call.kind.is_custom());
        if put && call.kind.requires_resource_version && is_whole_object {
            let error =
                FieldError::new("metadata.resourceVersion", FieldErrorType::Invalid, "must be specified for an update");
            return Err(StatusError::invalid(&call.kind, &call.resource.name, &[error.with_value(0.into())]));
        }
        return Ok(());
    }
    if version != record.revision.to_string() {
        return Err(StatusError::modified(&call.kind, &call.resource.name));
    }
    Ok(())
}

async fn create_by_put(
    call: &RequestContext,
    parsed: &ParsedRequestBody,
    field_manager: &FieldOwner<'_>,
    options: &WriteOptions,
) -> Result<ApiWriteResponse> {
    call.authorize_create()?;
    let object = write::decode(call, parsed.value.clone(), &parsed.duplicates, options)?;
    if !meta::uid(&object).is_empty() {
        let reason = format!("Precondition failed: UID in precondition: {}, UID in object meta: ", meta::uid(&object));
        return Err(StatusError::conflict(&call.kind, &call.resource.name, reason));
    }
    create::create_object(call, &object, field_manager, options).await
}

async fn create_by_apply(
    call: &RequestContext,
    applied: &Value,
    field_manager: &FieldOwner<'_>,
    options: &WriteOptions,
) -> Result<ApiWriteResponse> {
    call.authorize_create()?;
    let uid = meta::uid(applied);
    if !uid.is_empty() {
        let reason = format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
        return Err(StatusError::conflict(&call.kind, &call.resource.name, reason));
    }
    let mut tracking = FieldTracking { owner: field_manager, detached: None };
    let mut object = tracking.apply(call, None, applied, options.force, &call.server.context())?;
    write::check_name_and_namespace(call, &mut object)?;
    create::create_object(call, &object, field_manager, options).await
}

/// Decodes the YAML or JSON configuration of a server-side apply, and checks it against the URL and the schema.
/// A `Scale` is converted to a configuration of the scaled object.
async fn decode_apply_configuration(
    call: &RequestContext,
    bytes: &[u8],
    options: &WriteOptions,
) -> Result<RequestedObjectUpdate> {
    // Most clients send JSON, which is valid YAML but much faster to parse as JSON.
    let mut parsed = crate::codec::parse_json(bytes);
    if parsed.is_err() {
        parsed = call.work.run(body::YAML_BYTES, || crate::codec::parse_yaml(bytes)).await;
    }
    let ParsedRequestBody { mut value, duplicate_lines, .. } =
        parsed.map_err(|error| StatusError::bad_request(format!("error decoding YAML: {error}")))?;
    if call.resource.subresource == "scale" {
        let mut object = decode_scale(call, value, &[], options)?;
        meta::set(&mut object, &["apiVersion"], call.kind.api_version().into());
        meta::set(&mut object, &["kind"], call.kind.kind.as_str().into());
        meta::set(&mut object, &["metadata", "name"], call.resource.name.as_str().into());
        return Ok(RequestedObjectUpdate::Apply(object));
    }
    for field in ["apiVersion", "kind"] {
        if meta::text(&value, &[field]).is_empty() {
            return Err(StatusError::bad_request(format!("{field} must be set in an applied configuration")));
        }
    }
    let unknown = write::decode_fields(call, &mut value, true)?;
    check_declared_fields(call, &value, &unknown)?;
    // Only a configuration that creates the object must have its name.
    let is_named = !meta::name(&value).is_empty();
    meta::set_if_empty(&mut value, &["metadata", "name"], call.resource.name.as_str().into());
    write::check_name_and_namespace(call, &mut value)?;
    if !is_named {
        meta::remove(&mut value, &["metadata", "name"]);
    }
    match options.field_validation {
        FieldValidation::Strict if !duplicate_lines.is_empty() => {
            let errors = format!("yaml: unmarshal errors:\n  {}", duplicate_lines.join("\n  "));
            let message = format!("error strict decoding YAML: error converting YAML to JSON: {errors}");
            return Err(StatusError::bad_request(message));
        }
        FieldValidation::Warn => call.warnings.add(duplicate_lines),
        _ => {}
    }
    Ok(RequestedObjectUpdate::Apply(value))
}

/// Rejects an applied configuration with fields that the schema lacks. Kubernetes does so with 500, whatever the
/// `fieldValidation`.
fn check_declared_fields(call: &RequestContext, applied: &Value, unknown: &[String]) -> Result<()> {
    let listed = unknown.iter().take(MAX_UNDECLARED_FIELDS);
    let errors: Vec<String> = listed.map(|path| format!(".{path}: field not declared in schema")).collect();
    let errors = match errors.as_slice() {
        [] => return Ok(()),
        [error] => error.clone(),
        _ => format!("errors:\n  {}", errors.join("\n  ")),
    };
    let namespace = meta::namespace(applied);
    let name = meta::name(applied);
    let group = &call.resource.group;
    let object = format!("{namespace}/{name}; {group}/{}, Kind={}", call.resource.version, call.kind.kind);
    Err(StatusError::unclassified(format!("failed to create typed patch object ({object}): {errors}")))
}

/// Returns the patch format for a Content-Type, or `None` for server-side apply.
fn patch_type(content_type: &str) -> Result<Option<PatchFormat>> {
    match content_type {
        "application/json-patch+json" => Ok(Some(PatchFormat::Json)),
        "application/merge-patch+json" => Ok(Some(PatchFormat::Merge)),
        "application/strategic-merge-patch+json" => Ok(Some(PatchFormat::Strategic)),
        "application/apply-patch+yaml" => Ok(None),
        other => Err(StatusError::unsupported_media_type(format!(
            "the body of the request was in an unknown format {other:?} - accepted media types include: {PATCH_TYPES}"
        ))),
    }
}

fn decode_patch(bytes: &[u8]) -> Result<ParsedRequestBody> {
    crate::codec::json::parse_json(bytes)
        .map_err(|error| StatusError::bad_request(format!("error decoding patch: {error}")))
}
