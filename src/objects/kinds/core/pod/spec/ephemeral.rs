//! Validation of ephemeral containers, which `kubectl debug` adds to a running pod through a subresource. They cannot
//! be removed.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{PodSpecScope, names_of, not_found, validate_container};
use crate::{FieldErrors, FieldRef, meta};

const LIST: &str = "ephemeralContainers";
const FORBIDDEN_MESSAGE: &str = "cannot be set for an Ephemeral Container";
/// Container fields that an ephemeral container may not set.
const FORBIDDEN_FIELDS: &[&str] = &[
    "ports",
    "resources",
    "resizePolicy",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
    "restartPolicy",
    "restartPolicyRules",
];

/// Validates each ephemeral container, including that its name is unique in the pod and its target exists.
pub(super) fn validate(scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    let spec = &scope.spec;
    let others = &names_of(spec, "containers") | &names_of(spec, "initContainers");
    let mut used_names = others.clone();
    for container in spec.field(LIST).items() {
        validate_container(&container, scope, &mut used_names, errors);
        let target = container.field("targetContainerName");
        if !target.is_empty() && !others.contains(target.text()) {
            errors.push(not_found(&target));
        }
        let is_set = |field: &&&str| !meta::field_semantic_eq(field, container.field(field).value, &Value::Null);
        let forbidden = FORBIDDEN_FIELDS.iter().filter(is_set).map(|field| container.field(field));
        let paths = container.field("volumeMounts").items();
        let paths = paths.flat_map(|mount| [mount.field("subPath"), mount.field("subPathExpr")]);
        errors.extend(forbidden.chain(paths.filter(|at| !at.is_empty())).map(|at| at.forbidden(FORBIDDEN_MESSAGE)));
    }
}

/// Reports an error with the message `why` if the spec has any ephemeral container.
pub(crate) fn forbid(spec: &FieldRef<'_>, why: &str, errors: &mut FieldErrors) {
    let list = spec.field(LIST);
    if !list.is_empty() {
        errors.push(list.forbidden(why));
    }
}

/// Validates that a write to `/ephemeralcontainers` only adds containers.
pub(crate) fn validate_change(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let list = new.field(LIST);
    // A patch may reorder the list, so containers are compared by name.
    let by_name: BTreeMap<&str, &Value> = list.items().map(|one| (one.field("name").text(), one.value)).collect();
    for before in old.field(LIST).items() {
        let name = before.field("name").text();
        let change = match by_name.get(name) {
            Some(now) if meta::semantic_eq(now, before.value) => continue,
            Some(_) => "changed",
            None => "removed",
        };
        errors.push(list.forbidden(format!("existing ephemeral containers {name:?} may not be {change}")));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summarize_errors(errors: FieldErrors) -> Vec<String> {
        errors.iter().map(|error| format!("{} {:?}", error.field, error.reason)).collect()
    }

    #[test]
    fn ephemeral_containers_are_validated() {
        let spec = |container: Value| json!({"containers": [{"name": "web", "image": "i"}], "volumes": [{"name": "v"}], "ephemeralContainers": [container]});
        let full = |mut container: Value| {
            for (name, value) in [("image", "i"), ("imagePullPolicy", "Always"), ("terminationMessagePolicy", "File")] {
                meta::set_if_absent(&mut container, &[name], value.into());
            }
            container
        };
        for (container, want) in [
            (json!({"name": "debugger", "targetContainerName": "web"}), vec![]),
            (json!({"name": "debugger", "securityContext": {"capabilities": {"add": ["SYS_PTRACE"]}}}), vec![]),
            (json!({"name": "web"}), vec!["ephemeralContainers[0].name Duplicate"]),
            (
                json!({"name": "d", "targetContainerName": "x"}),
                vec!["ephemeralContainers[0].targetContainerName NotFound"],
            ),
            (
                json!({"name": "d", "resources": {"limits": {"cpu": "1"}}}),
                vec!["ephemeralContainers[0].resources Forbidden"],
            ),
            (
                json!({"name": "d", "volumeMounts": [{"name": "v", "mountPath": "/v", "subPath": "s"}]}),
                vec!["ephemeralContainers[0].volumeMounts[0].subPath Forbidden"],
            ),
        ] {
            let mut errors = FieldErrors::default();
            let spec = spec(full(container));
            validate(&PodSpecScope::validate(&FieldRef::root(&spec), None, &mut errors), &mut errors);
            assert_eq!(summarize_errors(errors), want);
        }
    }

    #[test]
    fn ephemeral_containers_can_only_be_added() {
        let spec = |names: &[(&str, &str)]| {
            let containers = names.iter().map(|(name, image)| json!({"name": name, "image": image}));
            json!({"ephemeralContainers": containers.collect::<Vec<_>>()})
        };
        let one = spec(&[("a", "i")]);
        let two = spec(&[("b", "i"), ("a", "i")]);
        let none = json!({});
        let other = spec(&[("a", "j")]);
        let list = "ephemeralContainers Forbidden";
        for (old, new, want) in
            [(&none, &one, None), (&one, &two, None), (&two, &one, Some(list)), (&one, &other, Some(list))]
        {
            let mut errors = FieldErrors::default();
            validate_change(&FieldRef::root(new), &FieldRef::root(old), &mut errors);
            assert_eq!(
                summarize_errors(errors),
                want.map(str::to_owned).into_iter().collect::<Vec<_>>(),
                "{old} {new}"
            );
        }
    }
}
