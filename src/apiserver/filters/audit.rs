//! Audit logging: one `audit.k8s.io/v1` Event at level Metadata per request, written after the response has been sent.
//! An audit event never contains a body or a credential.
//!
//! The destination of the events is up to the [`crate::AuditBackend`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use control::auth::authorizer::UserIdentity;
use http::{HeaderMap, Request, StatusCode, header};
use jiff::Timestamp;
use objects::meta;
use parking_lot::Mutex;
use problem::truncate;
use serde_json::{Value, json};

use crate::config::AuditBackend;
use crate::request::route::ResourceRequestInfo;

/// Maximum length of the `userAgent` field of an audit event, in bytes. Longer values are truncated.
const MAX_USER_AGENT_BYTES: usize = 256;
/// Maximum length of the `requestURI` field of an audit event, in bytes. Longer values are truncated.
const MAX_URI_BYTES: usize = 4096;
/// Maximum length of each `objectRef` field of an audit event, in bytes. No valid name is longer.
const MAX_NAME_BYTES: usize = 512;

/// The audit fields of a request that are known when it arrives: audit ID, URI, user agent, source IP and time.
pub struct AuditRequestInfo {
    id: String,
    uri: String,
    user_agent: String,
    source_ip: Option<IpAddr>,
    received_at: Timestamp,
}

/// The identity, authorization decision and annotations that are collected for the audit event of a request.
#[derive(Clone, Default)]
pub struct AuditContext {
    /// The user authenticated by certificate or token. The name is empty until authentication succeeds.
    pub user: UserIdentity,
    /// The impersonated user, if the request uses impersonation.
    pub impersonated_user: Option<UserIdentity>,
    /// Whether the authorizer allowed the request, and the reason it gave.
    pub decision: Option<(bool, String)>,
    /// Annotations that admission plugins and handlers add to the audit event.
    pub annotations: AuditAnnotations,
}

/// The annotations of an audit event, added while the request is handled. Clones share the same map.
#[derive(Clone, Default)]
pub struct AuditAnnotations(Arc<Mutex<BTreeMap<String, String>>>);

impl AuditAnnotations {
    /// Adds audit annotations. A later value replaces an earlier one, because a write may pass admission several times.
    pub fn add(&self, notes: impl IntoIterator<Item = (String, String)>) {
        self.0.lock().extend(notes);
    }
}

impl AuditRequestInfo {
    /// Captures the audit fields of a request that was received at the given time.
    pub fn new<B>(request: &Request<B>, id: String, at: Timestamp) -> Self {
        Self {
            id,
            // Omit the scheme and authority, which are part of the URI in HTTP/2.
            uri: truncate(request.uri().path_and_query().map_or("", |uri| uri.as_str()).to_owned(), MAX_URI_BYTES),
            user_agent: truncate(header_text(request.headers(), &header::USER_AGENT).to_owned(), MAX_USER_AGENT_BYTES),
            source_ip: request.extensions().get::<IpAddr>().copied(),
            received_at: at,
        }
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &header::HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// A guard that writes an audit event when it is dropped, after the response was sent or the client disconnected.
pub struct PendingAuditEvent {
    /// The backend that receives the audit event.
    pub audit: Arc<dyn AuditBackend>,
    /// The wall clock that provides the event's `stageTimestamp`.
    pub now: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    /// The audit event, complete except for `stageTimestamp`.
    pub event: Value,
}

impl Drop for PendingAuditEvent {
    fn drop(&mut self) {
        self.event["stageTimestamp"] = meta::format_micro_time((self.now)()).into();
        let name = meta::text(&self.event, &["user", "username"]);
        let has_failed = meta::int(&self.event, &["responseStatus", "code"]).is_some_and(|code| code >= 400);
        if has_failed && (name.is_empty() || name == UserIdentity::anonymous().name) {
            self.audit.write_anonymous_failure(self.event.to_string());
        } else {
            self.audit.write_event(self.event.to_string());
        }
    }
}

/// Builds the audit event of a request. The caller adds `objectRef` and `stageTimestamp`.
pub fn build_event(
    request_info: &AuditRequestInfo,
    verb: &str,
    audit_context: &AuditContext,
    status: StatusCode,
) -> Value {
    let mut event = json!({
        "kind": "Event",
        "apiVersion": "audit.k8s.io/v1",
        "level": "Metadata",
        "auditID": request_info.id,
        "stage": "ResponseComplete",
        "requestURI": request_info.uri,
        "verb": verb,
        "user": user_info(&audit_context.user),
        "userAgent": request_info.user_agent,
        "responseStatus": {"metadata": {}, "code": status.as_u16()},
        "requestReceivedTimestamp": meta::format_micro_time(request_info.received_at),
    });
    if let Some(from) = request_info.source_ip {
        event["sourceIPs"] = json!([from.to_string()]);
    }
    if let Some(other) = &audit_context.impersonated_user {
        event["impersonatedUser"] = user_info(other);
    }
    if let Some((allowed, reason)) = &audit_context.decision {
        let decision = if *allowed { "allow" } else { "forbid" };
        event["annotations"] =
            json!({"authorization.k8s.io/decision": decision, "authorization.k8s.io/reason": reason});
    }
    for (name, note) in audit_context.annotations.0.lock().iter() {
        event["annotations"][name.as_str()] = note.as_str().into();
    }
    event
}

/// Converts a resource request to the `objectRef` field of an audit event.
pub(crate) fn object_reference(resource: &ResourceRequestInfo) -> Value {
    let mut object = json!({});
    for (field, value) in [
        ("resource", &resource.resource),
        ("apiVersion", &resource.version),
        ("namespace", &resource.namespace),
        ("name", &resource.name),
        ("apiGroup", &resource.group),
        ("subresource", &resource.subresource),
    ] {
        if !value.is_empty() {
            object[field] = truncate(value.clone(), MAX_NAME_BYTES).into();
        }
    }
    object
}

/// Converts a user to a Kubernetes `UserInfo` object.
pub fn user_info(user: &UserIdentity) -> Value {
    let mut out = json!({"username": user.name});
    if !user.uid.is_empty() {
        out["uid"] = user.uid.as_str().into();
    }
    if !user.groups.is_empty() {
        out["groups"] = json!(user.groups);
    }
    if !user.extra.is_empty() {
        out["extra"] = json!(user.extra);
    }
    out
}
