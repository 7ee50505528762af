//! Audit logging: `audit.k8s.io/v1` Events at level Metadata. An audit event never contains a body or a credential.
//! The destination of the events is up to the [`crate::AuditBackend`].
//!
//! **Invariant:** a [`PendingAuditEvent`] exists before its request has any effect, and is written when it is dropped.
//! A client therefore cannot avoid the event by disconnecting.

use std::net::IpAddr;
use std::sync::Arc;

use control::auth::authorizer::{ANONYMOUS_USER, UserIdentity};
use http::{HeaderMap, Request, StatusCode};
use jiff::Timestamp;
use objects::meta;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::config::AuditBackend;

/// The annotation with the ID of a token or certificate that a request has obtained.
pub const ISSUED_CREDENTIAL_ID: &str = "authentication.kubernetes.io/issued-credential-id";

/// Maximum length of the `userAgent` field of an audit event, in bytes. Longer values are truncated.
const MAX_USER_AGENT_BYTES: usize = 256;
/// Maximum length of the `requestURI` field of an audit event, in bytes. Longer values are truncated.
const MAX_URI_BYTES: usize = 4096;
/// Maximum length of the verb and of each `objectRef` field of an audit event, in bytes. No valid name is longer.
const MAX_NAME_BYTES: usize = 512;
/// Maximum length of `responseStatus.message`, in bytes.
const MAX_MESSAGE_BYTES: usize = 1024;
/// Maximum number of `sourceIPs` that are taken from headers.
const MAX_FORWARDED_ADDRESSES: usize = 16;

/// The audit fields that the head of a request provides: URI, user agent and source addresses.
#[derive(Default)]
pub struct AuditRequestInfo {
    uri: String,
    user_agent: String,
    source_ips: Vec<IpAddr>,
}

impl AuditRequestInfo {
    /// Captures the audit fields of a request. As in Kubernetes, the address of the connection follows those that
    /// the client claims in `X-Forwarded-For` and `X-Real-Ip`.
    pub fn new<B>(request: &Request<B>) -> Self {
        let headers = request.headers();
        let claimed = header_text(headers, "x-forwarded-for").split(',').chain([header_text(headers, "x-real-ip")]);
        let claimed = claimed.filter_map(|address| address.trim().parse::<IpAddr>().ok());
        let mut source_ips = Vec::from_iter(claimed.take(MAX_FORWARDED_ADDRESSES));
        source_ips.extend(request.extensions().get::<IpAddr>().copied());
        source_ips.dedup();

        // Omit the scheme and authority, which are part of the URI in HTTP/2.
        let uri = request.uri().path_and_query().map_or("", |uri| uri.as_str());
        Self {
            uri: prefix(uri, MAX_URI_BYTES).to_owned(),
            user_agent: prefix(header_text(headers, "user-agent"), MAX_USER_AGENT_BYTES).to_owned(),
            source_ips,
        }
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn prefix(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// The handle through which filters and handlers complete the audit event of a request. Clones share the event. The
/// default belongs to a request that is not audited, and does nothing.
#[derive(Clone, Default)]
pub struct AuditContext(Option<Arc<Mutex<Value>>>);

impl AuditContext {
    fn edit(&self, edit: impl FnOnce(&mut Value)) {
        if let Some(event) = &self.0 {
            edit(&mut event.lock());
        }
    }

    /// Records the user whom the certificate or token authenticates.
    pub fn set_user(&self, user: &UserIdentity) {
        self.edit(|event| event["user"] = user_info(user));
    }

    /// Records the user as whom the request runs instead.
    pub fn set_impersonated_user(&self, user: &UserIdentity) {
        self.edit(|event| event["impersonatedUser"] = user_info(user));
    }

    /// Records the authorizer's decision and its reason, which may be empty.
    pub fn set_decision(&self, is_allowed: bool, reason: &str) {
        self.annotate("authorization.k8s.io/decision", if is_allowed { "allow" } else { "forbid" });
        self.annotate("authorization.k8s.io/reason", reason);
    }

    /// Adds an annotation. A later value replaces an earlier one, because a write may pass admission several times.
    pub fn annotate(&self, key: &str, value: &str) {
        self.edit(|event| event["annotations"][key] = value.into());
    }

    /// Sets fields of `objectRef`, given by their JSON names. Empty values are ignored.
    pub fn set_object(&self, fields: &[(&str, &str)]) {
        self.edit(|event| {
            for &(field, value) in fields {
                if !value.is_empty() {
                    event["objectRef"][field] = prefix(value, MAX_NAME_BYTES).into();
                }
            }
        });
    }

    /// Records the HTTP status code of the response.
    pub fn set_status(&self, code: u16) {
        self.edit(|event| event["responseStatus"] = json!({"metadata": {}, "code": code}));
    }

    /// Records an error response with its `StatusReason`, which may be empty. The message is kept only for 403, because
    /// other errors quote the request's body.
    pub fn set_failure(&self, code: u16, reason: &str, message: &str) {
        self.edit(|event| {
            let mut status = json!({"metadata": {}, "status": "Failure", "code": code});
            if !reason.is_empty() {
                status["reason"] = prefix(reason, MAX_NAME_BYTES).into();
            }
            if code == StatusCode::FORBIDDEN.as_u16() {
                status["message"] = prefix(message, MAX_MESSAGE_BYTES).into();
            }
            event["responseStatus"] = status;
        });
    }
}

/// The audit event of a request in flight. Dropping it writes the stage `ResponseComplete`.
pub struct PendingAuditEvent {
    backend: Arc<dyn AuditBackend>,
    now: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    id: String,
    context: AuditContext,
}

impl PendingAuditEvent {
    /// Begins the event with the `auditID` `id` for a request that arrives now. `now` is the wall clock.
    pub fn new(
        backend: Arc<dyn AuditBackend>,
        now: Arc<dyn Fn() -> Timestamp + Send + Sync>,
        id: String,
        request: &AuditRequestInfo,
        verb: &str,
    ) -> Self {
        let event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": "Metadata",
            "auditID": id,
            "stage": "",
            "requestURI": request.uri,
            "verb": prefix(verb, MAX_NAME_BYTES),
            "user": {"username": ""},
            "sourceIPs": request.source_ips,
            "userAgent": request.user_agent,
            "requestReceivedTimestamp": meta::format_micro_time(now()),
        });
        Self { backend, now, id, context: AuditContext(Some(Arc::new(Mutex::new(event)))) }
    }

    /// Returns the event's `auditID`.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the handle that completes the event.
    pub fn context(&self) -> &AuditContext {
        &self.context
    }

    /// Writes the stage `ResponseStarted`, so that a stream is in the log while it is open.
    pub fn start_response(&self) {
        self.write("ResponseStarted");
    }

    fn write(&self, stage: &str) {
        self.context.edit(|event| {
            event["stage"] = stage.into();
            event["stageTimestamp"] = meta::format_micro_time((self.now)()).into();
            if event.get("responseStatus").is_none() {
                let message = "the request was cancelled before its response, and may have taken effect";
                event["responseStatus"] =
                    json!({"metadata": {}, "status": "Failure", "reason": "Timeout", "message": message, "code": 504});
            }

            if needs_no_credential(event) {
                self.backend.write_anonymous(event.to_string());
            } else {
                self.backend.write_event(event.to_string());
            }
        });
    }
}

impl Drop for PendingAuditEvent {
    fn drop(&mut self) {
        self.write("ResponseComplete");
    }
}

/// Returns whether anyone could have caused an event. A successful join is anonymous too, but needs a token.
fn needs_no_credential(event: &Value) -> bool {
    let name = meta::text(event, &["user", "username"]);
    let has_failed = meta::int(event, &["responseStatus", "code"]).is_some_and(|code| code >= 400);
    let is_read = meta::text(event, &["verb"]) == "get";
    (name.is_empty() || name == ANONYMOUS_USER) && (has_failed || is_read)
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
