//! The `/resize` subresource, the only way to change the resources of a running pod's containers.

use serde_json::Value;

use super::qos_class;
use super::requests::has_pod_level;
use super::spec::os::is_windows;
use crate::{FieldErrors, FieldRef, meta};

const LISTS: &[&str] = &["containers", "initContainers"];
/// Container fields that the `/resize` subresource writes.
const WRITABLE_FIELDS: &[&str] = &["resources", "resizePolicy"];
const RESIZABLE: &[&str] = &["cpu", "memory"];

/// Resets `new` to `old` except for container resources. A changed list of containers is kept, so that validation
/// rejects it.
pub(crate) fn reset_all_except_resources(new: &mut Value, old: &Value) {
    let mut kept = old.clone();
    meta::copy(&mut kept, new, &["metadata", "resourceVersion"]);
    for list in LISTS {
        let path = ["spec", *list];
        let now = meta::list(new, &path);
        let before = meta::list(old, &path);
        if !now.iter().map(name_of).eq(before.iter().map(name_of)) {
            meta::copy(&mut kept, new, &path);
            continue;
        }
        for (container, now) in meta::list_mut(&mut kept, &path).iter_mut().zip(now) {
            for field in WRITABLE_FIELDS {
                meta::copy(container, now, &[*field]);
            }
        }
    }
    *new = kept;
}

fn name_of(container: &Value) -> &str {
    meta::text(container, &["name"])
}

/// Validates the resize of the pod `old` to `new`.
pub(super) fn validate(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let before = old.field("spec");
    if is_windows(before.value) {
        // This is how Kubernetes prints an empty path.
        return errors.push(FieldRef::new("[]", new.value).forbidden("windows pods cannot be resized"));
    }
    if has_pod_level(before.value) {
        let message = "pods with pod-level resources cannot be resized";
        return errors.push(FieldRef::new("[]", new.value).forbidden(message));
    }
    if qos_class(spec.value) != qos_class(before.value) {
        let class = new.fields(&["status", "qosClass"]).value.clone();
        errors.push(spec.invalid_value(class, "Pod QOS Class may not change as a result of resizing"));
    }
    let found = errors.len();
    for list in LISTS {
        validate_same_containers(&spec.field(list), &before.field(list), list, errors);
    }
    if errors.len() > found {
        return;
    }
    for list in LISTS {
        for (now, before) in spec.field(list).items().zip(before.field(list).items()) {
            validate_no_removed_resources(&now, &before, errors);
            if !meta::semantic_eq(&without_resizable(now.value), &without_resizable(before.value)) {
                errors.push(match *list {
                    "containers" => spec.forbidden("only cpu and memory resources are mutable"),
                    _ => spec.forbidden("only cpu and memory resources for init or sidecar containers are mutable"),
                });
            }
        }
    }
}

fn validate_same_containers(new: &FieldRef<'_>, old: &FieldRef<'_>, list: &str, errors: &mut FieldErrors) {
    if new.len() != old.len() {
        errors.push(new.forbidden(format!("{list} may not be added or removed on resize")));
        return;
    }
    for (name, before) in new.items().zip(old.items()).map(|(new, old)| (new.field("name"), old.field("name"))) {
        if name.value != before.value {
            errors.push(name.forbidden(format!("{list} may not be renamed or reordered on resize")));
        }
    }
}

/// Validates that a resize removes none of a container's requests or limits.
fn validate_no_removed_resources(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (list, what) in [("requests", "resource requests"), ("limits", "resource limits")] {
        let now = new.fields(&["resources", list]);
        let before = old.fields(&["resources", list]);
        if before.entries().any(|(resource, _)| now.value.get(resource).is_none()) {
            errors.push(now.forbidden(format!("{what} cannot be removed")));
        }
    }
}

fn without_resizable(container: &Value) -> Value {
    let mut container = container.clone();
    for list in ["requests", "limits"] {
        for resource in RESIZABLE {
            meta::remove(&mut container, &["resources", list, *resource]);
        }
    }
    container
}
