//! Validation of ephemeral containers, which `kubectl debug` adds to a running pod through a subresource. They cannot
//! be removed.

use std::collections::BTreeMap;

use super::update::IMMUTABLE_SPEC_MESSAGE;
use super::validate::{names_of, validate_container, validate_unique_name};
use crate::{FieldErrorType, FieldErrors, JsonFieldPathAndValue, UpdateTargetSubresource, meta};

const LIST: &str = "ephemeralContainers";
const FORBIDDEN_MESSAGE: &str = "cannot be set for an Ephemeral Container";
/// Container fields that an ephemeral container may not set.
const FORBIDDEN_FIELDS: &[&str] = &[
    "ports",
    "resources",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
    "restartPolicy",
    "restartPolicyRules",
];

/// Validates each ephemeral container, including that its name is unique in the pod and its target exists.
pub(super) fn validate(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let others = &names_of(spec, "containers") | &names_of(spec, "initContainers");
    let mut used_names = others.clone();
    let volumes = names_of(spec, "volumes");
    for container in spec.field(LIST).items() {
        validate_unique_name(&container, &mut used_names, errors);
        validate_container(&container, &volumes, errors);
        let target = container.field("targetContainerName");
        if !target.is_empty() && !others.contains(target.text()) {
            errors.push(target.error(FieldErrorType::NotFound, "").with_value(target.text().into()));
        }
        let forbidden = FORBIDDEN_FIELDS.iter().map(|field| container.field(field));
        let paths = container.field("volumeMounts").items();
        let paths = paths.flat_map(|mount| [mount.field("subPath"), mount.field("subPathExpr")]);
        errors.extend(forbidden.chain(paths).filter(|at| !at.is_empty()).map(|at| at.forbidden(FORBIDDEN_MESSAGE)));
    }
}

/// Reports an error with the message `why` if the spec has any ephemeral container.
pub(crate) fn forbid(spec: &JsonFieldPathAndValue<'_>, why: &str, errors: &mut FieldErrors) {
    let list = spec.field(LIST);
    if !list.is_empty() {
        errors.push(list.forbidden(why));
    }
}

/// Validates that ephemeral containers are only added, and only through the `/ephemeralcontainers` subresource.
pub(super) fn validate_change(
    new: &JsonFieldPathAndValue<'_>,
    old: &JsonFieldPathAndValue<'_>,
    part: UpdateTargetSubresource,
    errors: &mut FieldErrors,
) {
    let (now, before) = (new.field(LIST), old.field(LIST));
    if part != UpdateTargetSubresource::EphemeralContainers {
        if now.len() != before.len() || !meta::semantic_eq(now.value, before.value) {
            errors.push(new.forbidden(format!("{IMMUTABLE_SPEC_MESSAGE}; spec.{LIST} differs")));
        }
        return;
    }
    // A patch may reorder the list, so containers are compared by name.
    let by_name: BTreeMap<&str, JsonFieldPathAndValue<'_>> =
        now.items().map(|one| (one.field("name").text(), one)).collect();
    for before in before.items() {
        let name = before.field("name");
        match by_name.get(name.text()) {
            Some(now) if meta::semantic_eq(now.value, before.value) => {}
            Some(_) => {
                let why = format!("existing ephemeral containers {:?} may not be changed", name.text());
                errors.push(now.forbidden(why));
            }
            None => {
                let why = format!("existing ephemeral containers {:?} may not be removed", name.text());
                errors.push(now.forbidden(why));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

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
            validate(&JsonFieldPathAndValue::root(&spec(full(container))), &mut errors);
            assert_eq!(summarize_errors(errors), want);
        }
    }

    #[test]
    fn ephemeral_containers_can_only_be_added_through_the_subresource() {
        let spec = |names: &[(&str, &str)]| {
            let containers = names.iter().map(|(name, image)| json!({"name": name, "image": image}));
            json!({"ephemeralContainers": containers.collect::<Vec<_>>()})
        };
        let (one, two) = (spec(&[("a", "i")]), spec(&[("b", "i"), ("a", "i")]));
        let (none, other) = (json!({}), spec(&[("a", "j")]));
        let ours = UpdateTargetSubresource::EphemeralContainers;
        let list = "ephemeralContainers Forbidden";
        for (old, new, part, want) in [
            (&none, &one, ours, None),
            (&one, &two, ours, None),
            (&one, &one, UpdateTargetSubresource::Main, None),
            (&none, &json!({"ephemeralContainers": []}), UpdateTargetSubresource::Main, None),
            (&two, &one, ours, Some(list)),
            (&one, &other, ours, Some(list)),
            (&one, &two, UpdateTargetSubresource::Main, Some(" Forbidden")),
            (&one, &none, UpdateTargetSubresource::Main, Some(" Forbidden")),
        ] {
            let mut errors = FieldErrors::default();
            validate_change(&JsonFieldPathAndValue::root(new), &JsonFieldPathAndValue::root(old), part, &mut errors);
            assert_eq!(
                summarize_errors(errors),
                want.map(str::to_owned).into_iter().collect::<Vec<_>>(),
                "{old} {new}"
            );
        }
    }
}
