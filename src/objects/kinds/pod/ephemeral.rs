//! Ephemeral containers: what `kubectl debug` adds to a living pod by a subresource of its own, and nobody takes away again.

use std::collections::BTreeMap;

use super::update::ONLY;
use super::validate::{names_of, unique_name, validate_container};
use crate::{At, Errors, Part, Reason, meta};

const LIST: &str = "ephemeralContainers";
const NOT_FOR_THESE: &str = "cannot be set for an Ephemeral Container";
/// What belongs to the work of a pod, which these are no part of.
const REFUSED: &[&str] = &[
    "ports",
    "resources",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
    "restartPolicy",
    "restartPolicyRules",
];

/// Each by itself, and its place among the pod's other containers.
pub(super) fn validate(spec: &At<'_>, errors: &mut Errors) {
    let others = &names_of(spec, "containers") | &names_of(spec, "initContainers");
    let mut taken = others.clone();
    let volumes = names_of(spec, "volumes");
    for container in spec.field(LIST).items() {
        unique_name(&container, &mut taken, errors);
        validate_container(&container, &volumes, errors);
        let target = container.field("targetContainerName");
        if !target.is_empty() && !others.contains(target.text()) {
            errors.push(target.error(Reason::NotFound, "").with_value(target.text().into()));
        }
        let refused = REFUSED.iter().map(|field| container.field(field));
        let paths = container.field("volumeMounts").items();
        let paths = paths.flat_map(|mount| [mount.field("subPath"), mount.field("subPathExpr")]);
        errors.extend(refused.chain(paths).filter(|at| !at.is_empty()).map(|at| at.forbidden(NOT_FOR_THESE)));
    }
}

/// Where there must be none.
pub(in crate::kinds) fn refuse(spec: &At<'_>, why: &str, errors: &mut Errors) {
    let list = spec.field(LIST);
    if !list.is_empty() {
        errors.push(list.forbidden(why));
    }
}

/// Their own subresource adds some, and nothing else does anything to them.
pub(super) fn validate_change(new: &At<'_>, old: &At<'_>, part: Part, errors: &mut Errors) {
    let (now, before) = (new.field(LIST), old.field(LIST));
    if part != Part::EphemeralContainers {
        if now.len() != before.len() || !meta::alike(now.value, before.value) {
            errors.push(new.forbidden(format!("{ONLY}; spec.{LIST} differs")));
        }
        return;
    }
    // A patch keeps no order.
    let by_name: BTreeMap<&str, At<'_>> = now.items().map(|one| (one.field("name").text(), one)).collect();
    for before in before.items() {
        let name = before.field("name");
        match by_name.get(name.text()) {
            Some(now) if meta::alike(now.value, before.value) => {}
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

    fn said(errors: Errors) -> Vec<String> {
        errors.iter().map(|error| format!("{} {:?}", error.field, error.reason)).collect()
    }

    #[test]
    fn what_one_must_be() {
        let spec = |container: Value| json!({"containers": [{"name": "web", "image": "i"}], "volumes": [{"name": "v"}], "ephemeralContainers": [container]});
        let full = |mut container: Value| {
            for (name, value) in [("image", "i"), ("imagePullPolicy", "Always"), ("terminationMessagePolicy", "File")] {
                meta::set_absent(&mut container, &[name], value.into());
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
            let mut errors = Errors::default();
            validate(&At::root(&spec(full(container))), &mut errors);
            assert_eq!(said(errors), want);
        }
    }

    #[test]
    fn they_are_only_ever_added_and_only_by_their_own_way() {
        let spec = |names: &[(&str, &str)]| {
            let containers = names.iter().map(|(name, image)| json!({"name": name, "image": image}));
            json!({"ephemeralContainers": containers.collect::<Vec<_>>()})
        };
        let (one, two) = (spec(&[("a", "i")]), spec(&[("b", "i"), ("a", "i")]));
        let (none, other) = (json!({}), spec(&[("a", "j")]));
        let ours = Part::EphemeralContainers;
        let list = "ephemeralContainers Forbidden";
        for (old, new, part, want) in [
            (&none, &one, ours, None),
            (&one, &two, ours, None),
            (&one, &one, Part::Main, None),
            (&none, &json!({"ephemeralContainers": []}), Part::Main, None),
            (&two, &one, ours, Some(list)),
            (&one, &other, ours, Some(list)),
            (&one, &two, Part::Main, Some(" Forbidden")),
            (&one, &none, Part::Main, Some(" Forbidden")),
        ] {
            let mut errors = Errors::default();
            validate_change(&At::root(new), &At::root(old), part, &mut errors);
            assert_eq!(said(errors), want.map(str::to_owned).into_iter().collect::<Vec<_>>(), "{old} {new}");
        }
    }
}
