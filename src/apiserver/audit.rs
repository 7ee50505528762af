//! The audit log: who did what, one `audit.k8s.io/v1` Event of level Metadata per request, when its answer has been sent. Never a
//! body, never a credential.
//!
//! Not here: which requests are written down, and where the lines go ([`crate::Audit`]).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use control::authz::User;
use http::{HeaderMap, Request, StatusCode, header};
use jiff::Timestamp;
use objects::meta;
use serde_json::{Value, json};

use crate::config::Audit;
use crate::route::Resource;

/// What a client says of itself is cut to this.
const AGENT_BYTES_MAX: usize = 256;
/// Likewise the address of a request.
const URI_BYTES_MAX: usize = 4096;
/// The limit of each field of `objectRef`. No valid name is longer.
const NAME_BYTES_MAX: usize = 512;

/// One request, as far as it is known when it arrives.
pub struct Arrived {
    id: String,
    uri: String,
    agent: String,
    from: Option<IpAddr>,
    at: Timestamp,
}

/// Who made it, and what was decided.
#[derive(Clone, Default)]
pub struct Who {
    /// By certificate or token; without a name until that is known.
    pub user: User,
    /// Whom the request was made as, where that is another.
    pub acts_as: Option<User>,
    /// Why it was allowed, or not.
    pub decision: Option<(bool, String)>,
    pub notes: Notes,
}

/// What was found out about a request while it was carried out: annotations by name. Clones are the same.
#[derive(Clone, Default)]
pub struct Notes(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl Notes {
    /// A later note of a name counts: a write may be judged several times.
    pub fn add(&self, notes: impl IntoIterator<Item = (&'static str, String)>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(notes);
    }
}

impl Arrived {
    pub fn new<B>(request: &Request<B>, id: String, at: Timestamp) -> Self {
        Self {
            id,
            // Over HTTP/2 the server's name stands before it.
            uri: cut(request.uri().path_and_query().map_or("", |uri| uri.as_str()), URI_BYTES_MAX),
            agent: cut(text(request.headers(), &header::USER_AGENT), AGENT_BYTES_MAX),
            from: request.extensions().get::<IpAddr>().copied(),
            at,
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &header::HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn cut(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

/// Writes the line when it is dropped: when the answer has been sent, or its client is gone.
pub struct Pending {
    pub audit: Arc<dyn Audit>,
    pub now: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    pub event: Value,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.event["stageTimestamp"] = meta::format_micro_time((self.now)()).into();
        let name = meta::text(&self.event, &["user", "username"]);
        let has_failed = meta::int(&self.event, &["responseStatus", "code"]).is_some_and(|code| code >= 400);
        if has_failed && (name.is_empty() || name == User::anonymous().name) {
            self.audit.note_anonymous_failure(self.event.to_string());
        } else {
            self.audit.note(self.event.to_string());
        }
    }
}

/// The Event, but for the time it ended, and what it was done to.
pub fn event(arrived: &Arrived, verb: &str, who: &Who, status: StatusCode) -> Value {
    let mut event = json!({
        "kind": "Event",
        "apiVersion": "audit.k8s.io/v1",
        "level": "Metadata",
        "auditID": arrived.id,
        "stage": "ResponseComplete",
        "requestURI": arrived.uri,
        "verb": verb,
        "user": described(&who.user),
        "userAgent": arrived.agent,
        "responseStatus": {"metadata": {}, "code": status.as_u16()},
        "requestReceivedTimestamp": meta::format_micro_time(arrived.at),
    });
    if let Some(from) = arrived.from {
        event["sourceIPs"] = json!([from.to_string()]);
    }
    if let Some(other) = &who.acts_as {
        event["impersonatedUser"] = described(other);
    }
    if let Some((allowed, reason)) = &who.decision {
        let decision = if *allowed { "allow" } else { "forbid" };
        event["annotations"] =
            json!({"authorization.k8s.io/decision": decision, "authorization.k8s.io/reason": reason});
    }
    for (name, note) in who.notes.0.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        event["annotations"][*name] = note.as_str().into();
    }
    event
}

/// A resource as `ObjectReference`.
pub(crate) fn object(resource: &Resource) -> Value {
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
            object[field] = cut(value, NAME_BYTES_MAX).into();
        }
    }
    object
}

/// A user as `UserInfo`.
pub fn described(user: &User) -> Value {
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
