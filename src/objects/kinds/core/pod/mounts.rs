//! Validation of a container's volume mounts.

use std::collections::BTreeSet;

use super::volumes::validate_descending_path;
use crate::{FieldErrorType, FieldErrors, JsonFieldPathAndValue};

const PROPAGATIONS: &[&str] = &["Bidirectional", "HostToContainer", "None"];
const RECURSIVE: &[&str] = &["Disabled", "Enabled", "IfPossible"];

/// Validates a container's `volumeMounts`. `volumes` holds the names of the pod's volumes.
pub(super) fn validate(container: &JsonFieldPathAndValue<'_>, volumes: &BTreeSet<&str>, errors: &mut FieldErrors) {
    let mounts = container.field("volumeMounts");
    let privileged = container.fields(&["securityContext", "privileged"]).bool();
    let mut seen = BTreeSet::new();
    for mount in mounts.items() {
        let name = mount.field("name");
        if name.is_empty() {
            errors.push(name.required(""));
        } else if !volumes.contains(name.text()) {
            errors.push(name.error(FieldErrorType::NotFound, "").with_value(name.text().into()));
        }
        let path = mount.field("mountPath");
        if path.is_empty() {
            errors.push(path.required(""));
        }
        if !seen.insert(path.text()) {
            errors.push(path.invalid("must be unique"));
        }
        // Kubernetes reports these errors without the list index.
        let of_list =
            |field: &str| JsonFieldPathAndValue::new(format!("{}.{field}", mounts.path), mount.field(field).value);
        validate_descending_path(&of_list("subPath"), errors);
        validate_descending_path(&of_list("subPathExpr"), errors);
        let expression = mount.field("subPathExpr");
        if !expression.is_empty() && !mount.field("subPath").is_empty() {
            errors.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
        }
        let propagation = of_list("mountPropagation");
        propagation.one_of(PROPAGATIONS, false, errors);
        if propagation.text() == "Bidirectional" && !privileged {
            errors.push(
                propagation.forbidden("Bidirectional mount propagation is available only to privileged containers"),
            );
        }
        validate_recursive_read_only(&mount, errors);
    }
}

fn validate_recursive_read_only(mount: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let mode = mount.field("recursiveReadOnly");
    mode.one_of(RECURSIVE, false, errors);
    if !matches!(mode.text(), "Enabled" | "IfPossible") {
        return;
    }
    if !mount.field("readOnly").bool() {
        errors.push(mode.forbidden("may only be specified when readOnly is true"));
    }
    if !matches!(mount.field("mountPropagation").text(), "" | "None") {
        errors.push(mode.forbidden("may only be specified when mountPropagation is None or not specified"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn volume_mounts_are_validated() {
        for (privileged, mut mount, expected) in [
            (false, json!({"subPath": "a/b", "mountPropagation": "HostToContainer"}), ""),
            (false, json!({"subPathExpr": "$(A)", "readOnly": true, "recursiveReadOnly": "Enabled"}), ""),
            (true, json!({"mountPropagation": "Bidirectional", "recursiveReadOnly": "Disabled"}), ""),
            (false, json!({"subPath": "/a"}), "c.volumeMounts.subPath: Invalid value: \"/a\": must be a relative path"),
            (
                false,
                json!({"subPathExpr": "a/../.."}),
                "c.volumeMounts.subPathExpr: Invalid value: \"a/../..\": must not contain '..'",
            ),
            (
                false,
                json!({"subPath": "a", "subPathExpr": "b"}),
                "c.volumeMounts[0].subPathExpr: Invalid value: \"b\": subPathExpr and subPath are",
            ),
            (
                false,
                json!({"mountPropagation": "Bidirectional"}),
                "c.volumeMounts.mountPropagation: Forbidden: Bidirectional mount",
            ),
            (
                false,
                json!({"mountPropagation": "Any"}),
                "Unsupported value: \"Any\": supported values: \"Bidirectional\", \"HostToContainer\", \"None\"",
            ),
            (
                false,
                json!({"recursiveReadOnly": "IfPossible"}),
                "c.volumeMounts[0].recursiveReadOnly: Forbidden: may only be specified when readOnly is true",
            ),
        ] {
            crate::patch::merge(&mut mount, &json!({"name": "v", "mountPath": "/m"})).expect("an object");
            let container: Value = json!({"volumeMounts": [mount], "securityContext": {"privileged": privileged}});
            let mut errors = FieldErrors::default();
            validate(&JsonFieldPathAndValue::new("c", &container), &["v"].into(), &mut errors);
            let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
            let fits = if expected.is_empty() {
                messages.is_empty()
            } else {
                messages.len() == 1 && messages[0].contains(expected)
            };
            assert!(fits, "{expected:?}, not {messages:?}");
        }
    }
}
