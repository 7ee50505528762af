//! Validation of pod updates, which may change little more than images and add tolerations. Resources change only
//! through `/resize`, and the node only through the scheduler or `/binding`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{FieldErrors, FieldRef, meta};

const IMMUTABLE_SPEC_MESSAGE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub(super) fn validate(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    if meta::json_eq(new.value, old.value) {
        return;
    }
    for list in ["containers", "initContainers"] {
        if new.field(list).len() != old.field(list).len() {
            return errors.push(new.field(list).forbidden("pod updates may not add or remove containers"));
        }
    }
    let deadline = "activeDeadlineSeconds";
    let at = new.field(deadline);
    match (at.int(), old.field(deadline).int()) {
        // The validation of the spec has reported this.
        (Some(seconds), _) if !(0..=i64::from(i32::MAX)).contains(&seconds) => return,
        (Some(seconds), Some(before)) if seconds > before => {
            return errors.push(at.invalid("must be less than or equal to previous value"));
        }
        (None, Some(_)) => errors.push(at.invalid("must not update from a positive integer to nil value")),
        _ => {}
    }
    validate_tolerations(&new.field("tolerations"), &old.field("tolerations"), errors);
    let mut same = new.value.clone();
    super::scheduling::validate_change(new, old, &mut same, errors);
    meta::copy(&mut same, old.value, &["tolerations"]);
    meta::copy(&mut same, old.value, &[deadline]);
    for list in ["containers", "initContainers"] {
        restore_images(&mut same, old.value, list);
    }
    if let Some(field) = first_difference(&same, old.value) {
        errors.push(new.forbidden(format!("{IMMUTABLE_SPEC_MESSAGE}; {field} differs")));
    }
}

fn restore_images(pod_spec: &mut Value, old: &Value, list: &str) {
    let Some(Value::Array(containers)) = pod_spec.get_mut(list) else { return };
    for (container, old) in containers.iter_mut().zip(meta::list(old, &[list])) {
        meta::copy(container, old, &["image"]);
    }
}

fn validate_tolerations(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [now, before] = [new, old].map(|list| {
        let identities =
            list.items().map(|one| ["key", "operator", "value", "effect"].map(|name| one.field(name).text()));
        identities.collect::<BTreeSet<_>>()
    });
    if !before.is_subset(&now) {
        errors.push(new.forbidden("existing toleration can not be modified except its tolerationSeconds"));
    }
}

fn first_difference(new: &Value, old: &Value) -> Option<String> {
    let new = new.as_object()?;
    let old = old.as_object()?;
    let differs = |key: &&String| {
        let new = new.get(*key).unwrap_or(&Value::Null);
        let old = old.get(*key).unwrap_or(&Value::Null);
        // Unlike those of a container, the `resources` of a pod are a pointer in Go.
        !meta::field_semantic_eq(key, new, old) || (*key == "resources" && new.is_null() != old.is_null())
    };
    new.keys().chain(old.keys()).find(differs).map(|key| format!("spec.{key}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A client that round-trips a pod through Go types drops empty fields. That must not count as a change.
    #[test]
    fn adding_or_dropping_empty_fields_is_not_a_change() {
        let written = json!({
            "tolerations": [{"key": "k", "operator": "Exists", "value": ""}],
            "hostNetwork": false,
            "containers": [{
                "name": "c", "image": "i:1", "args": [], "tty": false, "env": [{"name": "X", "value": ""}],
                "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": false}],
            }],
        });
        let typed = json!({
            "tolerations": [{"key": "k", "operator": "Exists"}],
            "containers": [{
                "name": "c", "image": "i:2", "env": [{"name": "X"}], "resources": {},
                "volumeMounts": [{"name": "v", "mountPath": "/v"}],
            }],
        });
        let with = |field: &str, value: Value| {
            let mut spec = typed.clone();
            spec["containers"][0][field] = value;
            spec
        };
        let other = json!([{"key": "k", "operator": "Equal", "value": "v"}]);
        let mut tolerates = typed.clone();
        tolerates["tolerations"] = other;
        for (new, old, expected) in [
            (&typed, &written, ""),
            (&written, &typed, ""),
            (&with("env", json!([{"name": "X", "value": "y"}])), &written, "spec.containers differs"),
            (&with("tty", json!(true)), &written, "spec.containers differs"),
            (&tolerates, &written, "existing toleration can not be modified"),
        ] {
            let mut errors = FieldErrors::default();
            validate(&FieldRef::new("spec", new), &FieldRef::new("spec", old), &mut errors);
            let all: Vec<&str> = errors.iter().map(|error| error.message.as_str()).collect();
            assert!(
                all.len() == usize::from(!expected.is_empty()) && all.join(" ").contains(expected),
                "{new} {all:?}"
            );
        }
    }
}
