//! API errors in Kubernetes' `Status` format: HTTP code, reason, message and details. Clients branch on the reason.

use std::borrow::Cow;

use axum::response::{IntoResponse, Response};
use control::admission::AdmissionStatus;
use http::{HeaderValue, StatusCode, header};
use objects::{FieldError, Kind, VirtualKind};
use serde_json::{Map, Value, json};

/// The error of a failed API request, sent to the client as a `Status` object.
#[derive(Clone, Debug)]
pub struct StatusError {
    /// The HTTP status code of the error.
    pub code: u16,
    /// The machine-readable `StatusReason`, such as `NotFound`.
    pub reason: Cow<'static, str>,
    /// The human-readable description of the error.
    pub message: String,
    details: Box<Map<String, Value>>,
    /// The `metadata.continue` value with which a client can resume a list whose continue token expired.
    continue_token: Option<String>,
    /// The value of the `Retry-After` header, which makes clients retry automatically. Zero omits the header.
    retry_after_seconds: u32,
    /// Whether the error may be caused by a missing leader. If so, the server appends its diagnosis to the message.
    pub leaderless: bool,
    /// Whether an admission webhook denied the write or could not be called.
    pub is_webhook_rejection: bool,
}

/// The result of an API request handler.
pub type Result<T, E = StatusError> = std::result::Result<T, E>;

impl StatusError {
    fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason: reason.into(),
            message: message.into(),
            details: Box::default(),
            continue_token: None,
            retry_after_seconds: 0,
            leaderless: false,
            is_webhook_rejection: false,
        }
    }

    /// Creates a 400 BadRequest error.
    pub fn bad_request(message: impl ToString) -> Self {
        Self::new(400, "BadRequest", message.to_string())
    }

    /// Creates a 401 Unauthorized error.
    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// Creates a 403 Forbidden error with the authorizer's complete message.
    pub fn denied(message: impl ToString) -> Self {
        Self::new(403, "Forbidden", message.to_string())
    }

    /// Creates a 403 Forbidden error for an object that admission rejected.
    pub fn forbidden(kind: &Kind, name: &str, reason: impl std::fmt::Display) -> Self {
        let message = format!("{} {name:?} is forbidden: {reason}", kind.qualified_plural());
        Self::new(403, "Forbidden", message).with_object(kind, name)
    }

    /// Creates the error with the status that an admission webhook or policy chose.
    pub fn admission_denial(status: AdmissionStatus) -> Self {
        let AdmissionStatus { code, reason, message, details } = status;
        let details = into_map(details.unwrap_or_default());
        let retry_after = details.get("retryAfterSeconds").and_then(Value::as_u64);
        let retry_after_seconds = retry_after.and_then(|seconds| u32::try_from(seconds).ok()).unwrap_or(0);
        let reason = reason.into();
        Self { reason, details, retry_after_seconds, ..Self::new(code, "", message) }
    }

    /// Creates a 404 NotFound error for an unknown URL path.
    pub fn no_such_path() -> Self {
        Self::new(404, "NotFound", "the server could not find the requested resource")
    }

    /// Creates a 404 NotFound error for an object that does not exist.
    pub fn not_found(kind: &Kind, name: &str) -> Self {
        Self::named(404, "NotFound", kind, name, "not found")
    }

    /// Creates a 404 NotFound error for an object of a resource that is not stored, such as a metrics resource.
    pub fn unknown_object(group: &str, plural: &str, name: &str) -> Self {
        let mut status = Self::new(404, "NotFound", format!("{plural}.{group} {name:?} not found"));
        status.details = into_map(json!({"name": name, "group": group, "kind": plural}));
        status
    }

    /// Creates a 404 NotFound error for an object that another object refers to.
    pub fn reference_not_found(key: &state::Key) -> Self {
        let mut status = Self::new(404, "NotFound", format!("{} {:?} not found", key.resource, key.name));
        status.details = into_map(json!({"name": key.name, "kind": key.resource}));
        status
    }

    /// Creates a 409 Conflict error for a target that is given by a free-form name, such as the kind of a reference or
    /// `pods/binding`.
    pub fn conflict_on(kind: &str, name: &str, reason: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {kind} {name:?}: {reason}");
        let mut status = Self::new(409, "Conflict", message);
        status.details = into_map(json!({"name": name, "kind": kind}));
        status
    }

    /// Creates a 404 NotFound error for a role that an RBAC binding refers to.
    pub fn role_not_found(message: impl Into<String>) -> Self {
        Self::new(404, "NotFound", message)
    }

    /// Creates a 404 NotFound error for an object that exists in the store but is unknown to its node.
    pub fn not_found_on_node(kind: &Kind, name: &str, reason: &str) -> Self {
        Self::new(404, "NotFound", reason).with_object(kind, name)
    }

    /// Creates a 404 NotFound error for a namespace that does not exist.
    pub fn namespace_not_found(name: &str) -> Self {
        let mut status = Self::new(404, "NotFound", format!("namespaces {name:?} not found"));
        status.details = into_map(json!({"name": name, "kind": "namespaces"}));
        status
    }

    /// Creates a 403 Forbidden error for a create in a namespace that is being deleted.
    pub fn namespace_terminating(kind: &Kind, name: &str, namespace: &str) -> Self {
        let message = format!(
            "{} {name:?} is forbidden: unable to create new content in namespace {namespace} because it is being terminated",
            kind.qualified_plural()
        );
        Self::new(403, "Forbidden", message).with_object(kind, name).with_cause(
            "NamespaceTerminating",
            format!("namespace {namespace} is being terminated"),
            "metadata.namespace",
        )
    }

    /// Creates a 405 MethodNotAllowed error.
    pub fn method_not_allowed() -> Self {
        Self::new(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")
    }

    /// Creates a 500 error without a reason, as Kubernetes returns for a failed conversion of a custom object.
    pub fn unclassified(message: impl ToString) -> Self {
        Self::new(500, "", message.to_string())
    }

    /// Creates a 406 NotAcceptable error that lists the supported media types.
    pub fn not_acceptable(served: &str) -> Self {
        Self::new(406, "NotAcceptable", format!("only the following media types are accepted: {served}"))
    }

    /// Creates a 409 AlreadyExists error.
    pub fn already_exists(kind: &Kind, name: &str) -> Self {
        Self::named(409, "AlreadyExists", kind, name, "already exists")
    }

    /// Creates a 409 Conflict error for a write with a stale resourceVersion.
    pub fn modified(kind: &Kind, name: &str) -> Self {
        Self::conflict(
            kind,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// Creates a 409 Conflict error for an object.
    pub fn conflict(kind: &Kind, name: &str, reason: impl std::fmt::Display) -> Self {
        let message = format!("Operation cannot be fulfilled on {} {name:?}: {reason}", kind.qualified_plural());
        Self::new(409, "Conflict", message).with_object(kind, name)
    }

    /// Creates a 409 Conflict error for a server-side apply that changes fields of other managers. The caller adds one
    /// cause per field.
    pub fn apply_conflict(message: impl Into<String>) -> Self {
        Self::new(409, "Conflict", message)
    }

    /// Creates a 410 Expired error for a compacted revision. With `token`, the client can continue its list at a newer
    /// revision.
    pub fn expired(message: impl Into<String>, token: Option<String>) -> Self {
        Self { continue_token: token, ..Self::new(410, "Expired", message) }
    }

    /// Creates a 413 RequestEntityTooLarge error.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(413, "RequestEntityTooLarge", message)
    }

    /// Creates a 429 TooManyRequests error with `Retry-After`, for a request that hit a limit and had no effect.
    pub fn too_many_requests(message: impl Into<String>) -> Self {
        Self { retry_after_seconds: 1, ..Self::new(429, "TooManyRequests", message) }
    }

    /// Creates a 429 error for an eviction that a PodDisruptionBudget blocks. A non-zero `retry_after_seconds` makes
    /// the client retry automatically, and is meant for conditions that are known to pass.
    pub fn disruption_budget_violated(reason: String, retry_after_seconds: u32) -> Self {
        let message = "Cannot evict pod as it would violate the pod's disruption budget.";
        Self { retry_after_seconds, ..Self::new(429, "TooManyRequests", message) }.with_cause(
            "DisruptionBudget",
            reason,
            "",
        )
    }

    /// Creates a 500 error for the eviction of a pod that more than one PodDisruptionBudget selects.
    pub fn multiple_disruption_budgets() -> Self {
        let message =
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
        Self::new(500, "InternalError", message)
    }

    /// Creates a 415 UnsupportedMediaType error.
    pub fn unsupported_media_type(message: impl Into<String>) -> Self {
        Self::new(415, "UnsupportedMediaType", message)
    }

    /// Creates a 422 Invalid error for an object that failed validation, with one cause per field error.
    pub fn invalid(kind: &Kind, name: &str, errors: &[FieldError]) -> Self {
        Self::invalid_as(&kind.qualified_kind(), (&kind.group, &kind.kind), name, errors)
    }

    /// Creates a 422 Invalid error for request options. `options_kind` is their kind, such as `ListOptions`.
    pub fn invalid_options(options_kind: &'static str, errors: &[FieldError]) -> Self {
        Self::invalid_as(&format!("{options_kind}.meta.k8s.io"), ("meta.k8s.io", options_kind), "", errors)
    }

    /// Creates a 422 Invalid error for the `PodLogOptions` of a request for the log of the pod `name`.
    pub fn invalid_log_options(name: &str, errors: &[FieldError]) -> Self {
        Self::invalid_as("PodLogOptions", ("", "PodLogOptions"), name, errors)
    }

    /// Creates a 422 Invalid error for a patch whose result is not a valid object of its kind.
    pub fn invalid_patch(patch: &Value, reason: String) -> Self {
        let error = FieldError::new("patch", objects::FieldErrorType::Invalid, reason).with_value(patch.clone());
        Self::invalid_as("", ("", ""), "", &[error])
    }

    /// Creates a 422 Invalid error for a review or a TokenRequest that failed validation.
    pub fn invalid_review(review: &VirtualKind, name: &str, errors: &[FieldError]) -> Self {
        let qualified = format!("{}.{}", review.kind, review.group);
        Self::invalid_as(&qualified, (review.group, review.kind), name, errors)
    }

    fn invalid_as(qualified: &str, (group, kind): (&str, &str), name: &str, errors: &[FieldError]) -> Self {
        let message = format!("{qualified} {name:?} is invalid: {}", objects::aggregate(errors));
        let mut status = Self::new(422, "Invalid", message);
        let causes: Vec<Value> = errors
            .iter()
            .map(|error| json!({"reason": error.reason.cause(), "message": error.body(), "field": error.field}))
            .collect();
        status.details = into_map(json!({"name": name, "group": group, "kind": kind, "causes": causes}));
        drop_empty(&mut status.details);
        status
    }

    /// Creates a 422 Invalid error with a message and no field errors.
    pub fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(422, "Invalid", message)
    }

    /// Creates a 500 InternalError error.
    pub fn internal(message: impl std::fmt::Display) -> Self {
        Self::new(500, "InternalError", format!("Internal error occurred: {message}"))
    }

    /// Creates a 503 ServiceUnavailable error with `Retry-After`. Use it only if the request certainly had no effect.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { retry_after_seconds: 1, ..Self::new(503, "ServiceUnavailable", message) }
    }

    /// Creates a 503 error for a proxied backend that did not respond. It has no `Retry-After`, because the request may
    /// have had an effect.
    pub fn backend_unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message)
    }

    /// Creates a 503 error with `Retry-After` for a request that failed because the cluster has no leader.
    pub fn no_leader(message: impl Into<String>) -> Self {
        Self { leaderless: true, ..Self::unavailable(message) }
    }

    /// Appends text to the error message, unless the text is empty.
    pub fn append_message(&mut self, more: &str) {
        if !more.is_empty() {
            self.message.push_str(&format!("; {more}"));
        }
    }

    /// Creates a 507 error for a store that is over its quota. It is not 429 or 503, because clients retry those and
    /// only deleting objects helps. It is not 403, which would suggest a missing permission.
    pub fn insufficient_storage(message: impl Into<String>) -> Self {
        Self::new(507, "InsufficientStorage", message)
    }

    /// Creates a 504 Timeout error. It has no `Retry-After`, because the request may have had an effect and clients
    /// would retry blindly.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::new(504, "Timeout", message)
    }

    /// Creates a 504 error for a resourceVersion that this master has not reached.
    pub fn resource_version_too_large(requested: u64, current: u64) -> Self {
        let message = format!("Timeout: Too large resource version: {requested}, current: {current}");
        let mut status = Self::new(504, "Timeout", message).with_cause(
            "ResourceVersionTooLarge",
            "Too large resource version".into(),
            "",
        );
        status.details.insert("retryAfterSeconds".into(), 1.into());
        status
    }

    fn named(code: u16, reason: &'static str, kind: &Kind, name: &str, what: &str) -> Self {
        Self::new(code, reason, format!("{} {name:?} {what}", kind.qualified_plural())).with_object(kind, name)
    }

    /// Sets the name, group and resource of the affected object in the error's details, and keeps existing causes.
    pub fn with_object(mut self, kind: &Kind, name: &str) -> Self {
        let causes = self.details.remove("causes");
        self.details = into_map(json!({"name": name, "group": kind.group, "kind": kind.plural}));
        drop_empty(&mut self.details);
        self.details.extend(causes.map(|causes| ("causes".to_owned(), causes)));
        self
    }

    /// Adds a `StatusCause` to the error's details.
    pub fn with_cause(mut self, reason: &str, message: String, field: &str) -> Self {
        let mut cause = into_map(json!({"reason": reason, "message": message, "field": field}));
        drop_empty(&mut cause);
        if let Value::Array(causes) = self.details.entry("causes").or_insert_with(|| json!([])) {
            causes.push(Value::Object(*cause));
        }
        self
    }

    /// Returns the error as a `Status` object.
    pub fn to_status(&self) -> Value {
        let mut details = self.details.clone();
        if self.retry_after_seconds > 0 {
            details.insert("retryAfterSeconds".into(), self.retry_after_seconds.into());
        }
        let mut body = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": self.message,
        });
        if !self.reason.is_empty() {
            body["reason"] = self.reason.as_ref().into();
        }
        if let Some(token) = &self.continue_token {
            body["metadata"]["continue"] = token.as_str().into();
        }
        if !details.is_empty() {
            body["details"] = Value::Object(*details);
        }
        body["code"] = self.code.into();
        body
    }
}

impl From<replica::Error> for StatusError {
    fn from(error: replica::Error) -> Self {
        match error {
            replica::Error::Unavailable(_) => Self::no_leader(error.to_string()),
            replica::Error::Unknown(_) => Self { leaderless: true, ..Self::timeout(error.to_string()) },
            replica::Error::Deposed(_) => Self::no_leader(error.to_string()),
            replica::Error::TooLarge(_) => Self::too_large(error.to_string()),
        }
    }
}

impl IntoResponse for StatusError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, self.to_status().to_string()).into_response();
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response.extensions_mut().insert(crate::connection::FiniteResponse);
        if self.retry_after_seconds > 0 {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(self.retry_after_seconds));
        }
        response
    }
}

/// Builds the success `Status` that DELETE returns when the object has been removed.
pub fn success(kind: &Kind, name: &str, uid: &str) -> Value {
    let mut details = into_map(json!({"name": name, "group": kind.group, "kind": kind.plural, "uid": uid}));
    drop_empty(&mut details);
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": *details})
}

fn into_map(value: Value) -> Box<Map<String, Value>> {
    match value {
        Value::Object(map) => Box::new(map),
        _ => Box::default(),
    }
}

fn drop_empty(map: &mut Map<String, Value>) {
    map.retain(|_, value| value.as_str() != Some("") && value.as_array().is_none_or(|list| !list.is_empty()));
}
