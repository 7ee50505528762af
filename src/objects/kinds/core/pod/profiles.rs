//! Kubernetes' own pod annotations: those that preceded the fields for seccomp, AppArmor and tolerations, and the
//! deletion cost.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::annotations::{DELETION_COST, MIRROR};
use super::spec::{self, CONTAINER_LISTS, volumes};
use crate::{FieldErrors, FieldRef, meta};

pub(super) const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
pub(super) const SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(super) const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(super) const APP_ARMOR_FIELD: [&str; 2] = ["securityContext", "appArmorProfile"];
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

/// Returns the profile that an AppArmor annotation stands for, if it is valid.
pub(super) fn app_armor_profile(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => {
            let name = annotation.strip_prefix("localhost/").filter(|name| !name.is_empty() && name.trim() == *name)?;
            Some(json!({"type": "Localhost", "localhostProfile": name}))
        }
    }
}

/// Copies the AppArmor annotations of a new pod into its containers. Upstream: `applyAppArmorVersionSkew`.
pub(super) fn prepare(pod: &mut Value) {
    if spec::os::is_windows(&pod["spec"]) {
        return;
    }
    let Some(annotations) = meta::at(pod, &["metadata", "annotations"]).and_then(Value::as_object) else { return };
    let of_pod = meta::at(pod, &["spec", "securityContext", "appArmorProfile"]);
    let profiles = annotations.iter().filter_map(|(key, value)| {
        Some((key.strip_prefix(APP_ARMOR_PREFIX)?.to_owned(), app_armor_profile(value.as_str()?)?))
    });
    let mut profiles: BTreeMap<String, Value> = profiles.filter(|(_, profile)| Some(profile) != of_pod).collect();
    for list in CONTAINER_LISTS {
        for container in meta::list_mut(pod, &["spec", list]) {
            if let Some(profile) = profiles.remove(meta::text(container, &["name"])) {
                meta::set_if_absent(container, &APP_ARMOR_FIELD, profile);
            }
        }
    }
}

/// Validates the annotations of a pod or template. Upstream: `ValidatePodSpecificAnnotations`.
pub(crate) fn validate(annotations: &FieldRef<'_>, pod_spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut containers = None;
    for (key, at) in annotations.entries() {
        let text = at.text();
        if key == MIRROR && pod_spec.field("nodeName").is_empty() {
            errors.push(at.invalid("must set spec.nodeName if mirror pod annotation is set"));
        } else if key == DELETION_COST {
            let is_plain = text == "0" || !text.starts_with(['0', '+']);
            errors.extend((!is_plain || text.parse::<i32>().is_err()).then(|| at.invalid("must be a 32bit integer")));
        } else if key == TOLERATIONS && !text.is_empty() {
            match serde_json::from_str::<Vec<Value>>(text).map(Value::from) {
                Ok(list) => spec::validate_tolerations(&FieldRef::new(annotations.field(key).path, &list), errors),
                Err(error) => errors.push(annotations.invalid_value(key, error.to_string())),
            }
        } else if key == SECCOMP_POD || key.starts_with(SECCOMP_PREFIX) {
            let at = annotations.field(key);
            if let Some(path) = text.strip_prefix("localhost/") {
                volumes::validate_descending_path(&FieldRef::new(at.path, &path.into()), errors);
            } else if !matches!(text, "runtime/default" | "docker/default" | "unconfined") {
                errors.push(at.invalid("must be a valid seccomp profile"));
            }
        } else if let Some(name) = key.strip_prefix(APP_ARMOR_PREFIX) {
            let known = containers.get_or_insert_with(|| CONTAINER_LISTS.map(|list| spec::names_of(pod_spec, list)));
            if !known.iter().any(|names| names.contains(name)) {
                errors.push(at.invalid_value(name, "container not found"));
            }
            if !matches!(text, "" | "runtime/default" | "unconfined") && !text.starts_with("localhost/") {
                errors.push(at.invalid(format!("invalid AppArmor profile name: {text:?}")));
            }
        }
    }
}

/// Validates that an update changes no AppArmor annotation.
pub(super) fn validate_change(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (key, before) in old.entries().filter(|(key, _)| key.starts_with(APP_ARMOR_PREFIX)) {
        if new.key(key).value != before.value {
            errors.push(before.forbidden("may not remove or update AppArmor annotations"));
        }
    }
    let added = new.entries().filter(|(key, _)| key.starts_with(APP_ARMOR_PREFIX) && !old.key(key).is_set());
    errors.extend(added.map(|(_, at)| at.forbidden("may not add AppArmor annotations")));
}

/// Validates that the seccomp and AppArmor annotations of a new pod or a template agree with its fields.
pub(crate) fn validate_agreement(annotations: &FieldRef<'_>, pod_spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    if annotations.is_empty() {
        return;
    }
    let seccomp = ["securityContext", "seccompProfile"];
    validate_profile_agrees(&annotations.key(SECCOMP_POD), &pod_spec.fields(&seccomp), "seccomp", errors);
    for container in spec::containers(pod_spec) {
        let annotation = |prefix: &str| annotations.key(&format!("{prefix}{}", container.field("name").text()));
        validate_profile_agrees(&annotation(SECCOMP_PREFIX), &container.fields(&seccomp), "seccomp", errors);
        let mut profile = container.fields(&APP_ARMOR_FIELD);
        if !profile.is_set() {
            profile.value = pod_spec.fields(&APP_ARMOR_FIELD).value;
        }
        validate_profile_agrees(&annotation(APP_ARMOR_PREFIX), &profile, "apparmor", errors);
    }
}

fn validate_profile_agrees(annotation: &FieldRef<'_>, profile: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
    let (field, what) = match (profile.field("type").text(), annotation.text()) {
        _ if !annotation.is_set() => return,
        ("Unconfined", "unconfined") | ("RuntimeDefault", "runtime/default" | "docker/default") => return,
        ("Localhost", text) => match text.strip_prefix("localhost/") {
            Some(name) if name == profile.field("localhostProfile").text() => return,
            Some(_) => ("localhostProfile", "profile"),
            None => ("type", "type"),
        },
        ("Unconfined" | "RuntimeDefault", _) => ("type", "type"),
        _ => return,
    };
    errors.push(profile.field(field).forbidden(format!("{kind} {what} in annotation and field must match")));
}
