//! Admission for ResourceClaims and their templates: only a labelled namespace may ask for admin access to devices.

use objects::{FieldRef, meta};
use serde_json::Value;
use state::{Key, State};

use super::{AdmissionError, AdmissionRequest};

const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

/// Rejects a new request or allocation with `adminAccess` outside a namespace that allows it. Upstream:
/// `AuthorizedForAdmin`.
pub(super) fn restrict_admin_access(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let namespace = state.get(&Key::namespace(meta::namespace(request.object)));
    if namespace.is_some_and(|namespace| namespace.header.labels.get(ADMIN_ACCESS_LABEL) == Some("true")) {
        return Ok(());
    }
    let has_access =
        |device: &FieldRef<'_>| device.field("adminAccess").bool() || device.fields(&["exactly", "adminAccess"]).bool();
    let first = |object: &Value| {
        // Kubernetes reports the same path for a template, whose claim is at `spec.spec`.
        let spec = meta::at(object, &["spec", "spec"]).or_else(|| meta::at(object, &["spec"]));
        let devices = match request.old {
            None => FieldRef::new("spec", spec?).fields(&["devices", "requests"]),
            Some(_) => FieldRef::root(object).fields(&["status", "allocation", "devices", "results"]),
        };
        let message = format!(
            "admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the containing namespace"
        );
        devices.items().find(has_access).map(|device| device.field("adminAccess").forbidden(message))
    };
    match first(request.object) {
        Some(error) if request.old.and_then(first).is_none() => Err(AdmissionError::Invalid(vec![error])),
        _ => Ok(()),
    }
}
