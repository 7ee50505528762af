//! The delete verb. An object is either removed at once, or marked with a `deletionTimestamp` until its kubelet and
//! finalizers are done.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use control::admission::dynamic::AdmissionRequestOptions;
use control::admission::{self, WriteBatchAuthor};
use control::eviction;
use control::object::{quarantine, resource_of};
use http::StatusCode;
use objects::kinds::decode_builtin_type;
use objects::{FieldError, FieldErrorType, Kind, meta};
use serde_json::{Value, json};
use state::resource::JOBS;
use state::{CommandRejection, Key, Precondition, Record, StoreTransactionOp};

use crate::context::RequestContext;
use crate::request::body;
use crate::request::query::{self, QueryParams};
use crate::response::custom_objects;
use crate::response::object::{ApiWriteResponse, ObjectResponseBuilder};
use crate::response::status::{self, Result, StatusError};
use crate::verbs::consistency;
use crate::verbs::custom_resources::{self, EncodedObject};
use crate::verbs::delete_quarantined;
use crate::verbs::write::{self, MAX_ATTEMPTS};
use crate::workers::record_bytes;

/// The finalizer that keeps an owner until its dependents with `blockOwnerDeletion` are deleted.
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// The finalizer that keeps an owner until its dependents have been orphaned.
const ORPHAN_FINALIZER: &str = "orphan";
/// The warning for the deletion of a Job without a propagation policy.
const ORPHANED_PODS_WARNING: &str = "child pods are preserved by default when jobs are deleted; set \
    propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";
/// Maximum number of attempts for an eviction. It is high because all pods of a node may be evicted at once and
/// conflict on one PodDisruptionBudget.
const MAX_EVICTION_ATTEMPTS: usize = 200;
/// The `Retry-After` value for an eviction whose PodDisruptionBudget is still being processed, in seconds.
const BUDGET_RETRY_AFTER_SECONDS: u32 = 10;
/// The grace period of a pod without `terminationGracePeriodSeconds`, in seconds.
const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;

/// The options of a delete request, from its body or its query, as in Kubernetes' `DeleteOptions`.
#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    /// Whether the deletion is only checked and not persisted.
    pub dry_run: bool,
    /// Whether the deletion is an eviction, which must respect PodDisruptionBudgets.
    pub is_eviction: bool,
    grace_seconds: Option<i64>,
    policy: Option<DeletionPropagation>,
    /// Whether the deprecated `orphanDependents` is false, for which a pending deletion is answered with 202.
    is_cascade_requested: bool,
    uid: Option<String>,
    resource_version: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeletionPropagation {
    Background,
    Foreground,
    Orphan,
}

impl DeleteOptions {
    /// Parses delete options. Values in the body take precedence over the query.
    ///
    /// # Errors
    /// 400 for a body of the wrong kind, 422 for an invalid option.
    pub fn parse(query: &QueryParams, body: Option<&Value>) -> Result<Self> {
        let mut body = body.cloned().unwrap_or_else(|| json!({}));
        let kind = meta::text(&body, &["kind"]);
        if !matches!(kind, "" | "DeleteOptions") {
            return Err(StatusError::bad_request(format!("expected a body of kind DeleteOptions, got {kind:?}")));
        }
        decode_builtin_type(&mut body, "v1", "DeleteOptions")
            .map_err(|error| StatusError::bad_request(error.message))?;
        let text = |path: &[&str], parameter: &str| {
            let given = meta::at(&body, path).and_then(Value::as_str);
            given.or_else(|| query.has(parameter).then(|| query.get(parameter))).map(str::to_owned)
        };
        let orphan = meta::at(&body, &["orphanDependents"]).and_then(Value::as_bool);
        let orphan = orphan.or_else(|| query.has("orphanDependents").then(|| query.flag("orphanDependents")));
        let mut errors = Vec::new();
        let policy =
            parse_propagation(text(&["propagationPolicy"], "propagationPolicy").as_deref(), orphan, &mut errors);
        let dry_run = meta::list(&body, &["dryRun"]).iter().filter_map(Value::as_str).chain(query.all("dryRun"));
        let dry_run = query::parse_dry_run(dry_run).map_err(|error| errors.push(error)).unwrap_or_default();
        if !errors.is_empty() {
            return Err(StatusError::invalid_options("DeleteOptions", &errors));
        }
        let grace_seconds = meta::int(&body, &["gracePeriodSeconds"]).or(query.number("gracePeriodSeconds")?);
        Ok(Self {
            dry_run,
            is_eviction: false,
            grace_seconds: grace_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds }),
            policy,
            is_cascade_requested: orphan == Some(false),
            uid: text(&["preconditions", "uid"], "uid"),
            resource_version: text(&["preconditions", "resourceVersion"], "resourceVersion"),
        })
    }

    /// Returns the options as admission webhooks and policies see them.
    fn for_admission(&self, call: &RequestContext) -> AdmissionRequestOptions {
        let preconditions = [("uid", &self.uid), ("resourceVersion", &self.resource_version)];
        let preconditions = preconditions.into_iter().filter(|(_, value)| value.is_some());
        let preconditions: serde_json::Map<_, _> =
            preconditions.map(|(name, value)| (name.to_owned(), json!(value))).collect();
        let fields = [
            ("gracePeriodSeconds", self.grace_seconds.map(Value::from)),
            ("propagationPolicy", self.policy.map(|policy| json!(format!("{policy:?}")))),
            ("preconditions", (!preconditions.is_empty()).then_some(Value::Object(preconditions))),
        ];
        let fields = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        AdmissionRequestOptions { dry_run: self.dry_run, fields, ..write::request_options(call) }
    }
}

fn parse_propagation(
    name: Option<&str>,
    orphan: Option<bool>,
    errors: &mut Vec<FieldError>,
) -> Option<DeletionPropagation> {
    if let (Some(name), Some(_)) = (name, orphan) {
        let message = "orphanDependents and deletionPropagation cannot be both set";
        errors.push(FieldError::new("propagationPolicy", FieldErrorType::Invalid, message).with_value(name.into()));
    }
    match (name, orphan) {
        (Some("Background"), _) | (None, Some(false)) => Some(DeletionPropagation::Background),
        (Some("Orphan"), _) | (None, Some(true)) => Some(DeletionPropagation::Orphan),
        (Some("Foreground"), _) => Some(DeletionPropagation::Foreground),
        (Some(other), _) => {
            let supported = ["Foreground", "Background", "Orphan", "nil"];
            errors.push(query::unsupported_option("propagationPolicy", &other.into(), &supported));
            None
        }
        (None, None) => None,
    }
}

/// Deletes the named object. Responds with the object if it is terminating; if it was removed, most kinds respond with
/// a `Status`.
///
/// # Errors
/// Fails for invalid options, a missing object, a failed precondition, or a rejection by admission.
pub async fn delete(call: &RequestContext, body: Body) -> Result<Response> {
    let responder = ObjectResponseBuilder::new(call)?;
    let bytes = body::read(call, body).await?;
    let options = DeleteOptions::parse(&call.query, body::decode_optional(&call.headers, &bytes)?.as_ref())?;
    let key = call.key();
    let deleted = consistency::decide(call, options.dry_run, || delete_object(call, &key, &options)).await?;
    if resource_of(&call.kind) == JOBS && options.policy.is_none() {
        call.warnings.add([ORPHANED_PODS_WARNING.to_owned()]);
    }
    match deleted {
        ApiDeleteResult::Removed { object } if call.kind.returns_deleted_object() => {
            responder.object(object.to_string().into_bytes())
        }
        ApiDeleteResult::Removed { object } => {
            responder.status(StatusCode::OK, &status::success(&call.kind, &call.resource.name, meta::uid(&object)))
        }
        ApiDeleteResult::Terminating { object } => {
            let status = if options.is_cascade_requested { StatusCode::ACCEPTED } else { StatusCode::OK };
            responder.write_result(ApiWriteResponse { status, json: object.to_string().into_bytes() })
        }
    }
}

/// The result of a successful delete request.
pub enum ApiDeleteResult {
    /// The object, given in its last state, was removed from the store.
    Removed { object: Value },
    /// The object has a `deletionTimestamp`, set by this request or an earlier one.
    Terminating { object: Value },
}

/// Deletes one object, and retries after a conflicting write.
///
/// # Errors
/// Fails for a missing object, a failed precondition, a blocked eviction, or too many conflicts.
pub async fn delete_object(call: &RequestContext, key: &Key, options: &DeleteOptions) -> Result<ApiDeleteResult> {
    let attempts = if options.is_eviction { MAX_EVICTION_ATTEMPTS } else { MAX_ATTEMPTS };
    for _ in 0..attempts {
        let state = call.replica().local_state();
        let record = state.get(key).ok_or_else(|| StatusError::not_found(&call.kind, &key.name))?;
        if let Some(mut removal) = try_delete(call, key, &state, record, options).await? {
            let (ApiDeleteResult::Removed { object } | ApiDeleteResult::Terminating { object }) = &mut removal;
            control::object::private::remove(resource_of(&call.kind), object);
            return Ok(removal);
        }
    }
    Err(StatusError::modified(&call.kind, &key.name))
}

/// Returns a stored object as admission sees it: decrypted, and in the requested version.
async fn read_object(call: &RequestContext, key: &Key, state: &state::State, record: &Arc<Record>) -> Result<Value> {
    quarantine::check(state, key).map_err(StatusError::internal)?;
    let served = custom_objects::read_record(call, record.clone()).await?;
    control::object::record::parse_complete(&*call.decrypt(&served)?).map_err(StatusError::internal)
}

/// Tries to delete one version of an object. Returns `None` if a concurrent write changed it.
async fn try_delete(
    call: &RequestContext,
    key: &Key,
    state: &state::State,
    record: &Arc<Record>,
    options: &DeleteOptions,
) -> Result<Option<ApiDeleteResult>> {
    check_preconditions(&call.kind, key, record, options)?;
    if !quarantine::contains(record) {
        call.work.reserve(record_bytes(record)).await?;
    }
    let old = match read_object(call, key, state, record).await {
        Ok(old) => old,
        // A failed conversion or decryption is no reason to skip finalizers and admission.
        Err(error) if control::object::record::parse_complete(record).is_ok() => return Err(error),
        Err(error) => {
            if options.is_eviction {
                return Err(error);
            }
            if options.policy == Some(DeletionPropagation::Orphan)
                && state.owned_by(&record.header.uid).next().is_some()
            {
                return Err(StatusError::bad_request(format!(
                    "propagationPolicy: {key} is quarantined or damaged, so its dependents cannot be orphaned; remove \
                     their ownerReferences first"
                )));
            }
            let removed = Box::pin(delete_quarantined::remove(call, key, state, record, options.dry_run)).await?;
            return Ok(removed.map(|object| ApiDeleteResult::Removed { object }));
        }
    };

    let mut cx = call.server.context();
    write::admit_deletion(call, &old, || options.for_admission(call), &mut cx, state).await?;
    let next = plan_deletion(&call.kind, &old, options, cx.now);
    let mut preconditions = vec![Precondition::revision(key.clone(), record.revision)];
    let (op, removal) = match next {
        DeleteAction::Remove if custom_resources::has_custom_objects(key, state) => {
            return Ok(Some(ApiDeleteResult::Terminating { object: old }));
        }
        DeleteAction::Nothing => return Ok(Some(ApiDeleteResult::Terminating { object: old })),
        DeleteAction::Remove => {
            let mut object = old;
            if call.kind.graceful_deletion {
                call.kind.mark_deleted(&mut object, cx.now, None);
            }
            (StoreTransactionOp::delete(key.clone()), ApiDeleteResult::Removed { object })
        }
        DeleteAction::MarkTerminating(mut object) => {
            if options.is_eviction {
                eviction::set_disruption_target(&mut object, &cx);
            }
            let EncodedObject { put, definition } =
                custom_resources::encode(call, &object, None, Some(record), state).await?;
            preconditions.extend(definition);
            (StoreTransactionOp::put(put), ApiDeleteResult::Terminating { object })
        }
    };
    let charged = if options.is_eviction {
        eviction::decrement_budget(state, key, record, &cx).map_err(eviction_error)?
    } else {
        None
    };
    if options.dry_run {
        return Ok(Some(removal));
    }
    let mut ops = vec![op];
    // The pod's deletion and the update of its PodDisruptionBudget are one atomic command.
    if let Some(charged) = charged {
        let author = WriteBatchAuthor::ControlPlane(admission::API_SERVER);
        let admitted = admission::admit_intent(charged, author, state, &cx, call.server.services()).await;
        let command = admitted.map_err(|rejection| write::write_error(&call.kind, &key.name, rejection.error))?;
        preconditions.extend(command.preconditions);
        ops.extend(command.ops);
    }
    let outcome = write::propose(call, &cx, preconditions, ops).await?;
    Ok(match (outcome.rejection, removal) {
        (None, mut removal) => {
            let (ApiDeleteResult::Terminating { object } | ApiDeleteResult::Removed { object }) = &mut removal;
            let revision = outcome.revisions.first().copied().filter(|revision| *revision != 0);
            meta::set(
                object,
                &["metadata", "resourceVersion"],
                revision.unwrap_or(outcome.revision).to_string().into(),
            );
            Some(removal)
        }
        (Some(CommandRejection::Conflict(_) | CommandRejection::NotFound(_)), _) => None,
        (Some(rejection), _) => return Err(write::rejection_error(call, &key.name, rejection)),
    })
}

/// Converts the reason why an eviction is blocked to an API error.
fn eviction_error(rejected: eviction::EvictionError) -> StatusError {
    match rejected {
        eviction::EvictionError::DisruptionNotAllowed(reason) => StatusError::disruption_budget_violated(reason, 0),
        eviction::EvictionError::BudgetNotObserved(budget) => {
            let reason = format!("The disruption budget {budget} is still being processed by the server.");
            StatusError::disruption_budget_violated(reason, BUDGET_RETRY_AFTER_SECONDS)
        }
        eviction::EvictionError::DamagedBudget(error) => StatusError::internal(format!("a disruption budget {error}")),
        eviction::EvictionError::MultipleBudgets => StatusError::multiple_disruption_budgets(),
    }
}

fn check_preconditions(kind: &Kind, key: &Key, record: &Record, options: &DeleteOptions) -> Result<()> {
    let revision = record.revision.to_string();
    for (what, requested, found, cause) in [
        ("UID", &options.uid, &record.header.uid, "deleted and then recreated"),
        ("ResourceVersion", &options.resource_version, &revision, "modified"),
    ] {
        if let Some(requested) = requested.as_ref().filter(|requested| *requested != found) {
            let reason = format!(
                "the {what} in the precondition ({requested}) does not match the {what} in record ({found}). The \
                 object might have been {cause}"
            );
            return Err(StatusError::conflict_on(&kind.qualified_kind(), &key.name, &reason));
        }
    }
    Ok(())
}

/// The change that a delete request makes to an object.
enum DeleteAction {
    Nothing,
    Remove,
    MarkTerminating(Value),
}

fn plan_deletion(kind: &Kind, old: &Value, options: &DeleteOptions, now: jiff::Timestamp) -> DeleteAction {
    let grace = if kind.graceful_deletion { pod_grace_period(old, options.grace_seconds) } else { 0 };
    let mut object = old.clone();
    let finalizers_changed = set_gc_finalizers(&mut object, options.policy.or_else(|| default_policy(kind, old)));
    let deleting = meta::is_deleting(old);
    let current = meta::int(old, &["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0);
    // The grace period of a terminating object may only be shortened.
    let shorter = kind.graceful_deletion && grace < current;
    if !deleting || shorter {
        kind.mark_deleted(&mut object, now, Some(grace));
    } else if !finalizers_changed && !is_ready_for_removal(kind, &object) {
        return DeleteAction::Nothing;
    }
    if kind.group.is_empty() && kind.plural == "namespaces" {
        meta::set(&mut object, &["status", "phase"], "Terminating".into());
    }
    if is_ready_for_removal(kind, &object) { DeleteAction::Remove } else { DeleteAction::MarkTerminating(object) }
}

/// Returns the propagation policy for a request that specifies none. An existing garbage collection finalizer takes
/// precedence over the kind's default.
fn default_policy(kind: &Kind, old: &Value) -> Option<DeletionPropagation> {
    let has_gc_finalizer = meta::finalizers(old).iter().any(|f| f == FOREGROUND_FINALIZER || f == ORPHAN_FINALIZER);
    (kind.orphans_by_default && !has_gc_finalizer && !meta::is_deleting(old)).then_some(DeletionPropagation::Orphan)
}

/// Returns the grace period for deleting a pod, in seconds. It is zero if the pod is unscheduled or finished.
fn pod_grace_period(pod: &Value, requested: Option<i64>) -> i64 {
    let phase = meta::text(pod, &["status", "phase"]);
    if meta::text(pod, &["spec", "nodeName"]).is_empty() || matches!(phase, "Succeeded" | "Failed") {
        return 0;
    }
    // With no grace period, a pod could be replaced before it has stopped. For an at-most-once pod, the client must
    // request that explicitly.
    let minimum = i64::from(meta::annotation(pod, objects::kinds::annotations::AT_MOST_ONCE) == "true");
    requested
        .unwrap_or_else(|| {
            meta::int(pod, &["spec", "terminationGracePeriodSeconds"])
                .unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS)
                .max(minimum)
        })
        .max(0)
}

/// Sets the garbage collection finalizer for a propagation policy, and returns whether the finalizers changed.
fn set_gc_finalizers(object: &mut Value, policy: Option<DeletionPropagation>) -> bool {
    let before = meta::finalizers(object);
    let finalizer = match policy {
        None => return false,
        Some(DeletionPropagation::Background) => None,
        Some(DeletionPropagation::Foreground) => Some(FOREGROUND_FINALIZER),
        Some(DeletionPropagation::Orphan) => Some(ORPHAN_FINALIZER),
    };
    let mut after: Vec<String> =
        before.iter().filter(|f| *f != FOREGROUND_FINALIZER && *f != ORPHAN_FINALIZER).cloned().collect();
    after.extend(finalizer.map(str::to_owned));
    if after == before {
        return false;
    }
    if after.is_empty() {
        meta::remove(object, &["metadata", "finalizers"]);
    } else {
        meta::set(object, &["metadata", "finalizers"], json!(after));
    }
    true
}

/// Returns whether a terminating object can be removed, because it has no finalizers and no grace period left.
pub fn is_ready_for_removal(kind: &Kind, object: &Value) -> bool {
    let namespace = kind.group.is_empty() && kind.plural == "namespaces";
    meta::is_deleting(object)
        && meta::finalizers(object).is_empty()
        && (!kind.graceful_deletion || meta::int(object, &["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0) == 0)
        && (!namespace || meta::list(object, &["spec", "finalizers"]).is_empty())
}
