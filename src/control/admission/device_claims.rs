//! Admission for ResourceClaims and their templates: only a labelled namespace may ask for admin access to devices.

use objects::{FieldError, FieldRef, meta};
use serde_json::Value;
use state::{Key, State};

use super::{AdmissionError, AdmissionRequest};
use crate::object::json;

const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

/// Rejects a new request or allocation with `adminAccess` outside a namespace that allows it. Upstream:
/// `AuthorizedForAdmin`.
pub(super) fn restrict_admin_access(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let namespace = state.get(&Key::namespace(meta::namespace(request.object)));
    if namespace.is_some_and(|namespace| namespace.header.labels.get(ADMIN_ACCESS_LABEL) == Some("true")) {
        return Ok(());
    }

    let is_update = request.old.is_some();
    let had_access = request.old.is_some_and(|old| admin_access_error(old, is_update).is_some());
    if !had_access && let Some(error) = admin_access_error(request.object, is_update) {
        return Err(AdmissionError::Invalid(vec![error]));
    }
    Ok(())
}

/// Returns the error for the first device with admin access: among the allocated ones of an update, and among the
/// requested ones of a new object.
fn admin_access_error(object: &Value, is_update: bool) -> Option<FieldError> {
    let devices = if is_update {
        FieldRef::root(object).fields(&["status", "allocation", "devices", "results"])
    } else {
        // Kubernetes reports the same path for a template, whose claim is at `spec.spec`.
        let spec = match json::at(object, "spec.spec") {
            Value::Null => json::at(object, "spec"),
            spec => spec,
        };
        FieldRef::new("spec", spec).fields(&["devices", "requests"])
    };

    let has_access =
        |device: &FieldRef<'_>| device.field("adminAccess").bool() || device.fields(&["exactly", "adminAccess"]).bool();
    let device = devices.items().find(has_access)?;
    let message =
        format!("admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the containing namespace");
    Some(device.field("adminAccess").forbidden(message))
}
