//! The pod subresources `binding`, `eviction` and `why`.

use axum::body::Body;
use axum::response::Response;
use base::task;
use control::admission::{self, WriteBatchAuthor};
use control::object::pod_edit;
use http::StatusCode;
use objects::meta;
use serde_json::{Value, json};
use state::CommandRejection;

use super::admission::admit_create;
use crate::context::RequestContext;
use crate::request::body;
use crate::request::query::{WriteOptions, WriteVerb};
use crate::response::object::ObjectResponseBuilder;
use crate::response::status::{Result, StatusError};
use crate::reviews;
use crate::verbs::consistency;
use crate::verbs::delete::{self, DeleteOptions};
use crate::verbs::write::{self, MAX_ATTEMPTS};
use crate::workers::record_bytes;

/// Binds an unscheduled pod to a node (POST of `pods/binding` or `bindings`). External schedulers use this.
///
/// # Errors
/// 400 for an invalid Binding, 404 for a missing pod, 409 if the pod cannot be bound.
pub async fn bind(call: &RequestContext, body: Body) -> Result<Response> {
    let responder = ObjectResponseBuilder::new(call)?;
    let options = WriteOptions::parse(&call.query, &call.headers, WriteVerb::Create)?;
    let bytes = body::read(call, body).await?;
    let parsed = body::decode(&call.headers, &bytes)?;
    let kind = call.kinds.review("", "v1", "bindings").ok_or_else(StatusError::no_such_path)?;
    let (mut binding, unknown) = reviews::decode(kind, parsed.value)?;
    let of = (kind.api_version(), kind.kind);
    call.warnings.add(body::check_field_validation(
        options.field_validation,
        (&of.0, of.1),
        &parsed.duplicates,
        &unknown,
    )?);
    let name = match (call.resource.name.as_str(), meta::name(&binding)) {
        ("", name) => name,
        (url_name, name) if url_name == name => name,
        _ => return Err(StatusError::bad_request("name in URL does not match name in Binding object")),
    };
    call.audit.set_object(&[("name", name)]);
    let name = &name.to_owned();
    meta::set(&mut binding, &["metadata", "namespace"], call.resource.namespace.as_str().into());
    consistency::catch_up(call).await?;
    admit_create(call, name, &mut binding, options.dry_run).await?;
    let target = meta::text(&binding, &["target", "kind"]);
    if meta::text(&binding, &["target", "name"]).is_empty() || !matches!(target, "" | "Node") {
        return Err(StatusError::bad_request("a Binding must have a target of kind Node with a name"));
    }
    let mut errors = objects::FieldErrors::default();
    let at = objects::FieldRef::root(&binding);
    at.fields(&["target", "name"]).check(objects::names::subdomain, &mut errors);
    objects::names::check_labels(&at.fields(&["metadata", "labels"]), &mut errors);
    objects::names::check_annotations(&at.fields(&["metadata", "annotations"]), &mut errors);
    if !errors.is_empty() {
        return Err(StatusError::bad_request(objects::aggregate(&errors)));
    }
    let key = control::object::record::key(&call.kind, &call.resource.namespace, name);
    for attempt in 1.. {
        let state = call.replica().local_state();
        let record = state.get(&key).ok_or_else(|| StatusError::not_found(&call.kind, name))?;
        call.work.reserve(record_bytes(record)).await?;
        let cx = call.server.context();
        let pod = control::object::record::parse(record).map_err(StatusError::internal)?;
        let pod = apply_binding(&state, pod, &binding, &cx)
            .map_err(|error| StatusError::conflict_on("pods/binding", name, &error.to_string()))?;
        let Some(bound) = control::object::write::bind(&key, record, &pod, &cx) else { break };
        let admitted =
            admission::admit_intent(bound, WriteBatchAuthor::User(&call.user), &state, &cx, call.server.services())
                .await;
        let command = admitted.map_err(|rejection| write::write_error(&call.kind, name, rejection.error))?;
        if options.dry_run {
            break;
        }
        match write::propose(call, &cx, command.preconditions, command.ops).await?.rejection {
            None => break,
            Some(CommandRejection::Conflict(_)) if attempt < MAX_ATTEMPTS => {}
            Some(rejection) => return Err(write::rejection_error(call, name, rejection)),
        }
    }
    created(&responder)
}

/// The reason why a Binding conflicts with the current state of its pod (HTTP 409).
#[derive(Debug, thiserror::Error)]
enum PodBindingError {
    #[error("pod {name} has non-empty .spec.schedulingGates")]
    Gated { name: String },
    #[error("Precondition failed: {what} in precondition: {expected}, {what} in object meta: {current}")]
    PreconditionFailed { what: &'static str, expected: String, current: String },
    #[error("pod {name} is being deleted, cannot be assigned to a host")]
    Terminating { name: String },
    #[error("pod {name} is already assigned to node {node:?}")]
    AlreadyBound { name: String, node: String },
    #[error(transparent)]
    VolumeClaimInUse(#[from] control::storage::VolumeClaimInUse),
    #[error("a binding cannot change the annotation {key}")]
    ImmutableAnnotation { key: String },
}

/// Returns the pod with the binding applied, or the reason why it cannot be bound.
fn apply_binding(
    state: &state::State,
    mut pod: Value,
    binding: &Value,
    cx: &control::ReconcileContext,
) -> Result<Value, PodBindingError> {
    let name = meta::name(&pod).to_owned();
    if !meta::list(&pod, &["spec", "schedulingGates"]).is_empty() {
        return Err(PodBindingError::Gated { name });
    }
    for (field, what) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
        let expected = meta::text(binding, &["metadata", field]);
        let current = meta::text(&pod, &["metadata", field]);
        if !expected.is_empty() && expected != current {
            let expected = expected.to_owned();
            let current = current.to_owned();
            return Err(PodBindingError::PreconditionFailed { what, expected, current });
        }
    }
    if meta::is_deleting(&pod) {
        return Err(PodBindingError::Terminating { name });
    }
    let node = meta::text(&pod, &["spec", "nodeName"]);
    if !node.is_empty() {
        return Err(PodBindingError::AlreadyBound { name, node: node.to_owned() });
    }
    control::storage::check_access_modes(state, &pod, meta::text(binding, &["target", "name"]))?;
    meta::set(&mut pod, &["spec", "nodeName"], binding["target"]["name"].clone());
    for (key, value) in meta::annotations(binding) {
        if objects::kinds::annotations::IMMUTABLE.contains(&key.as_str()) && value != meta::annotation(&pod, &key) {
            return Err(PodBindingError::ImmutableAnnotation { key: key.to_string() });
        }
        meta::set(&mut pod, &["metadata", "annotations", &key], value.into());
    }
    for (key, value) in meta::labels(binding) {
        meta::set(&mut pod, &["metadata", "labels", &key], value.into());
    }
    pod_edit::copy_topology_labels(&mut pod, meta::text(binding, &["target", "name"]), state);
    control::failover::fence::opt_in::apply(&mut pod, state, &cx.settings);
    let mut conditions = meta::list(&pod, &["status", "conditions"]).to_vec();
    conditions.retain(|condition| condition["type"] != "PodScheduled");
    conditions.push(json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": cx.time()}));
    meta::set(&mut pod, &["status", "conditions"], conditions.into());
    Ok(pod)
}

/// Evicts a pod (POST of `pods/eviction`): a deletion that must respect PodDisruptionBudgets.
///
/// # Errors
/// 429 if a budget blocks the eviction, or any error of a deletion.
pub async fn evict(call: &RequestContext, body: Body) -> Result<Response> {
    let responder = ObjectResponseBuilder::new(call)?;
    let bytes = body::read(call, body).await?;
    let parsed = body::decode(&call.headers, &bytes)?;
    let mut eviction = parsed.value;
    let of = ("policy/v1", "Eviction");
    let unknown = objects::kinds::decode_builtin_type(&mut eviction, of.0, of.1)
        .map_err(|error| StatusError::bad_request(error.message))?;
    let validation = WriteOptions::parse(&call.query, &call.headers, WriteVerb::Create)?.field_validation;
    call.warnings.add(body::check_field_validation(validation, of, &parsed.duplicates, &unknown)?);
    if meta::name(&eviction) != call.resource.name {
        return Err(StatusError::bad_request("name in URL does not match name in Eviction object"));
    }
    let delete_options = |eviction: &Value| {
        let inner = meta::at(eviction, &["deleteOptions"]).cloned().unwrap_or_else(|| json!({}));
        DeleteOptions::parse(&call.query, Some(&inner))
    };
    let dry_run = delete_options(&eviction)?.dry_run;
    meta::set(&mut eviction, &["metadata", "namespace"], call.resource.namespace.as_str().into());
    // No precondition would notice a PodDisruptionBudget that this master has not seen yet.
    consistency::catch_up(call).await?;
    admit_create(call, &call.resource.name, &mut eviction, dry_run).await?;
    let mut options = delete_options(&eviction)?;
    options.dry_run |= dry_run;
    options.is_eviction = true;
    delete::delete_object(call, &call.key(), &options).await?;
    created(&responder)
}

fn created(responder: &ObjectResponseBuilder<'_>) -> Result<Response> {
    let body = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    responder.status(StatusCode::CREATED, &body)
}

/// Serves hactl's own `pods/why` subresource, which explains for each node why the pod cannot be scheduled there.
///
/// # Errors
/// 404 if the pod does not exist.
pub async fn explain_scheduling(call: &RequestContext) -> Result<Response> {
    // Run one explanation at a time, because each builds a scheduler view of the whole cluster.
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let guard = ONE_AT_A_TIME.lock().await;
    let state = call.replica().read().await?;
    let key = call.key();
    let pod = state.get(&key).cloned().ok_or_else(|| StatusError::not_found(&call.kind, &key.name))?;
    let now_ms = (call.server.config.now)().as_millisecond();
    let explanation = task::blocking(move || {
        let _turn = guard;
        serde_json::json!(control::scheduler::explain(&state, &key, &pod, now_ms)).to_string()
    })
    .await;
    call.encoder(crate::request::negotiate::ResponseEncoding::Json).json(http::StatusCode::OK, explanation.into_bytes())
}
