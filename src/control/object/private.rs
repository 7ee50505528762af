//! Private annotations: what hactl must remember about a user's object, without showing it to the user's tools.
//! Terraform would plan to remove such an annotation, and `kubectl replace` would lose it.
//!
//! ```text
//! write path ─ hide ─▶ record { header: private annotations, body: the rest } ─ bytes ─▶ API clients
//!                         └─ json ─▶ controllers, admission and kubelets, for which they are ordinary annotations
//! ```
//!
//! They are in the object's own record, so they change atomically with it and need no garbage collection.
//!
//! **Invariant:** hiding changes nothing that [`record::parse`] returns.

use objects::kinds::annotations::{FENCING_LEASE_SECONDS, FENCING_OPT_IN};
use objects::kinds::apps::workload::{OBSERVED_DIGESTS, RESTART_ON_CHANGE, RESTARTED_FOR};
use objects::meta;
use serde_json::{Map, Value};
use state::resource::{DAEMON_SETS, DEPLOYMENTS, INGRESSES, PODS, REPLICA_SETS, STATEFUL_SETS};
use state::{Key, PutObjectOp, Record, Resource};

use super::record;

/// Annotation of an Ingress, a Gateway or a route, with a JSON object that maps the names that it claims to revisions.
pub const CLAIMS: &str = "hactl.io/claimed-at";
/// ReplicaSet annotation with the revision under which it was rolled back automatically.
pub const UNDONE: &str = "hactl.io/undone";
/// ReplicaSet annotation with the revision that is exempt from automatic rollback.
pub const KEPT: &str = "hactl.io/kept";
/// Annotation of a ReplicaSet whose template must show [`RESTARTED_FOR`], with an empty value if it has none. Helm and
/// kubectl would otherwise take it for the current one, and `kubectl rollout undo` could not return to it.
pub const SUPERSEDED: &str = "hactl.io/superseded";

/// The header field with a JSON object of the hidden annotations. Null stands for one that only clients see.
const FIELD: &str = "private";

/// Returns the private annotations that objects of a group and resource can have.
fn names(resource: Resource<'_>) -> &'static [&'static str] {
    match resource {
        PODS => &[FENCING_LEASE_SECONDS, FENCING_OPT_IN],
        DEPLOYMENTS | STATEFUL_SETS | DAEMON_SETS => &[OBSERVED_DIGESTS, RESTARTED_FOR],
        REPLICA_SETS => &[RESTARTED_FOR, UNDONE, KEPT, SUPERSEDED],
        INGRESSES => &[CLAIMS],
        Resource {
            group: "gateway.networking.k8s.io",
            name: "gateways" | "httproutes" | "grpcroutes" | "tlsroutes",
        } => &[CLAIMS],
        _ => &[],
    }
}

/// Returns the path of the map that holds an annotation.
fn parent(name: &str) -> &'static [&'static str] {
    if name == RESTARTED_FOR { &["spec", "template", "metadata", "annotations"] } else { &["metadata", "annotations"] }
}

fn path(name: &str) -> Vec<&str> {
    [parent(name), &[name]].concat()
}

/// Removes and returns an annotation. A map that it leaves empty is removed too.
fn take(object: &mut Value, name: &str) -> Option<Value> {
    let value = meta::remove(object, &path(name))?;
    if meta::at(object, parent(name)).is_some_and(meta::is_empty) {
        meta::remove(object, parent(name));
    }
    Some(value)
}

/// Returns whether a record has annotations that its body does not show.
pub fn has_hidden(record: &Record) -> bool {
    record.header.fields.contains_key(FIELD)
}

/// Returns an annotation if it is hidden.
pub fn hidden(record: &Record, name: &str) -> Option<String> {
    let hidden: Map<String, Value> = serde_json::from_str(record.header.fields.get(FIELD)?).ok()?;
    hidden.get(name)?.as_str().map(str::to_owned)
}

/// Returns false if a stored body certainly shows no private annotation. It parses nothing.
pub fn may_be_visible(key: &Key, body: &[u8]) -> bool {
    let names = names(Resource::of(key));
    !names.is_empty() && std::str::from_utf8(body).is_ok_and(|body| names.iter().any(|name| body.contains(name)))
}

/// Moves the private annotations of an encoded object from its body to its header. A body that cannot be rewritten
/// stays as it is.
pub fn hide(put: &mut PutObjectOp) {
    if !may_be_visible(&put.key, &put.body) {
        return;
    }
    let visible = record::from_put(put.clone(), 0);
    let Some(mut object) = record::parse_or_skip(&visible) else { return };

    let mut hidden = Map::new();
    for &name in names(Resource::of(&put.key)) {
        // Only the default duration is private.
        let is_from_user = name == FENCING_LEASE_SECONDS && record::has_owner(&visible, name);
        if !is_from_user && let Some(value) = take(&mut object, name) {
            hidden.insert(name.to_owned(), value);
        }
    }

    if hidden.contains_key(SUPERSEDED) {
        let cause = hidden.entry(RESTARTED_FOR).or_insert(Value::Null);
        meta::set(&mut object, &path(RESTARTED_FOR), cause.as_str().unwrap_or_default().into());
    }

    let [api_version, kind] = ["apiVersion", "kind"].map(|field| meta::text(&object, &[field]));
    if !hidden.is_empty()
        && let Ok((body, split)) = record::body(api_version, kind, &object)
    {
        put.body = body.into();
        put.split = split;
        put.header.fields.insert(FIELD, Value::Object(hidden).to_string());
    }
}

/// Returns a record's JSON with its private annotations and without `managedFields`. The result of a damaged record is
/// no valid JSON, so that its reader reports it.
pub fn json(record: &Record) -> Vec<u8> {
    let public = record.json_without_managers();
    let Some(hidden) = record.header.fields.get(FIELD) else { return public };
    let Ok(mut object) = serde_json::from_slice::<Value>(&public) else { return public };
    let Ok(hidden) = serde_json::from_str::<Map<String, Value>>(hidden) else { return Vec::new() };

    for (name, value) in hidden {
        if value.is_null() {
            take(&mut object, &name);
        } else {
            meta::set(&mut object, &path(&name), value);
        }
    }
    object.to_string().into_bytes()
}

/// Removes the private annotations from a parsed object of a group and resource.
pub fn remove(resource: Resource<'_>, object: &mut Value) {
    let lease_field = format!("f:{FENCING_LEASE_SECONDS}");
    let owns_lease = |entry| meta::at(entry, &["fieldsV1", "f:metadata", "f:annotations", &lease_field]).is_some();
    let is_lease_from_user = meta::list(object, &["metadata", "managedFields"]).iter().any(owns_lease);
    for &name in names(resource) {
        if name != FENCING_LEASE_SECONDS || !is_lease_from_user {
            take(object, name);
        }
    }
}

/// Gives a client's update the private annotations of the stored object, in place of any that it has sent. Only
/// [`RESTARTED_FOR`] may be changed, as `kubectl rollout undo` does. Those of a pod are left to its own plugin.
pub(crate) fn restore(resource: Resource<'_>, object: &mut Value, old: &Value) {
    if resource == PODS {
        return;
    }

    for &name in names(resource) {
        if name == RESTARTED_FOR
            && let Some(sent) = meta::at(object, &path(name))
        {
            if sent == "" {
                take(object, name);
            }
            continue;
        }

        // Outdated digests would restart a workload that opts in again.
        let is_obsolete = name == OBSERVED_DIGESTS && meta::annotation(object, RESTART_ON_CHANGE) != "true";
        match meta::at(old, &path(name)) {
            Some(value) if !is_obsolete => meta::set(object, &path(name), value.clone()),
            _ => drop(take(object, name)),
        }
    }
}
