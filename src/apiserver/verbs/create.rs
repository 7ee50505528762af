//! The create verb (POST).

use axum::body::Body;
use axum::response::Response;
use control::admission::AdmissionOperation;
use control::object::resource_of;
use http::StatusCode;
use objects::apply::DetachedManagedFields;
use objects::meta;
use serde_json::Value;
use state::{CommandRejection, Precondition, PutObjectOp, State, StoreTransactionOp};

use crate::context::RequestContext;
use crate::request::body;
use crate::request::query::{WriteOptions, WriteVerb};
use crate::response::object::{ApiWriteResponse, ObjectResponseBuilder};
use crate::response::status::{Result, StatusError};
use crate::verbs::consistency;
use crate::verbs::custom_resources::{self, EncodedObject};
use crate::verbs::write::{self, ClientWrite, FieldOwner, FieldTracking, MAX_ATTEMPTS};

/// Maximum number of attempts to find a free name for an object with `generateName`.
const MAX_GENERATE_NAME_ATTEMPTS: usize = 8;

/// Creates an object from the request body.
///
/// # Errors
/// Fails if the body is invalid, admission rejects it, the name exists, or the write fails.
pub async fn create(call: &RequestContext, body: Body) -> Result<Response> {
    let responder = ObjectResponseBuilder::new(call)?;
    let options = WriteOptions::parse(&call.query, &call.headers, WriteVerb::Create)?;
    let bytes = body::read(call, body).await?;
    let parsed = body::decode(&call.headers, &bytes)?;
    let object = write::decode(call, parsed.value, &parsed.duplicates, &options)?;
    if !options.dry_run && meta::resource_version(&object).parse::<u64>().is_ok_and(|revision| revision != 0) {
        return Err(StatusError::bad_request("resourceVersion should not be set on objects to be created"));
    }
    let field_manager = FieldOwner { manager: &options.manager, subresource: "", is_apply: false };
    let create = || create_object(call, &object, &field_manager, &options);
    responder.write_result(consistency::decide(call, options.dry_run, create).await?)
}

/// Admits and stores a decoded new object. Also used when an apply, or a PUT of some kinds, names an object that does
/// not exist.
///
/// # Errors
/// Fails if admission or validation rejects the object, the name exists, or the write fails.
pub async fn create_object(
    call: &RequestContext,
    decoded: &Value,
    field_manager: &FieldOwner<'_>,
    options: &WriteOptions,
) -> Result<ApiWriteResponse> {
    let base = meta::text(decoded, &["metadata", "generateName"]).to_owned();
    let generated = meta::name(decoded).is_empty() && !base.is_empty();
    let attempts = if generated { MAX_GENERATE_NAME_ATTEMPTS } else { MAX_ATTEMPTS };
    let mut attempt = 0;
    loop {
        attempt += 1;
        let mut cx = call.server.context();
        let mut object = decoded.clone();
        meta::remove(&mut object, &["metadata", "resourceVersion"]);
        if generated {
            meta::generate_name(&mut object, cx.next_random());
        }
        let name = meta::name(&object).to_owned();
        let state = call.replica().local_state();
        custom_resources::check_creatable(call, &name, &state)?;

        // The result of an apply contains its entries already, and a dry run responds with the object.
        let is_detached = !field_manager.is_apply
            && !options.dry_run
            && write::may_detach_fields(call, AdmissionOperation::Create, &state);
        let mut detached = is_detached.then(DetachedManagedFields::default);
        let tracking = FieldTracking { owner: field_manager, detached: detached.as_mut() };
        let create = ClientWrite {
            operation: AdmissionOperation::Create,
            object: &mut object,
            old: None,
            tracking: Some(tracking),
        };
        write::admit(call, create, &mut cx, &state).await?;
        call.audit.set_object(&[("name", meta::name(&object))]);
        if !options.dry_run {
            custom_resources::update_definition_status(call, &mut object, None, &state);
        }
        let EncodedObject { put, definition } = custom_resources::encode(call, &object, detached, None, &state).await?;
        if options.dry_run {
            check_dry_run(call, &put, &state)?;
            // The defaults of a custom object's status are added when it is encoded.
            if call.kind.is_custom() {
                call.kind.coerce(&mut object, true);
            }
            control::object::private::remove(resource_of(&call.kind), &mut object);
            return Ok(ApiWriteResponse { status: StatusCode::CREATED, json: object.to_string().into_bytes() });
        }

        // The parsed object is many times as large as its record, and is not held while the write commits.
        drop(object);
        drop(state);
        let preconditions = definition.into_iter().chain([Precondition::absent(put.key.clone())]).collect();
        let outcome = write::propose(call, &cx, preconditions, vec![StoreTransactionOp::put(put.clone())]).await?;
        match outcome.rejection {
            None => {
                let revision = outcome.revisions.first().copied().unwrap_or(outcome.revision);
                return write::result(call, StatusCode::CREATED, put, revision).await;
            }
            Some(rejection) if custom_resources::is_definition_conflict(call, &rejection) && attempt < attempts => {}
            // Retry if the generated name, or an address or name that was allocated, was taken concurrently.
            Some(CommandRejection::AlreadyExists(_)) if generated && attempt < attempts => {}
            Some(CommandRejection::AlreadyAllocated(_)) if attempt < attempts => {}
            Some(rejection) => return Err(write::rejection_error(call, &name, rejection)),
        }
    }
}

/// Runs the name and quota checks of the state machine, for a dry run.
fn check_dry_run(call: &RequestContext, put: &PutObjectOp, state: &State) -> Result<()> {
    if state.get(&put.key).is_some() {
        return Err(StatusError::already_exists(&call.kind, &put.key.name));
    }
    write::check_quota(call, put, state)
}
