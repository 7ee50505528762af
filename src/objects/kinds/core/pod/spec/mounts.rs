//! Validation of a container's volume mounts and devices.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::volumes::validate_descending_path;
use super::{not_found, require, validate_optional_enum};
use crate::{FieldErrors, FieldRef};

const PROPAGATIONS: &[&str] = &["Bidirectional", "HostToContainer", "None"];
const RECURSIVE: &[&str] = &["Disabled", "Enabled", "IfPossible"];

/// Validates a container's `volumeMounts` and `volumeDevices`. `volumes` holds the pod's valid volumes.
pub(super) fn validate(container: &FieldRef<'_>, volumes: &BTreeMap<&str, &Value>, errors: &mut FieldErrors) {
    let mounts = container.field("volumeMounts");
    let devices = container.field("volumeDevices");
    let privileged = container.fields(&["securityContext", "privileged"]).bool();
    validate_targets(&mounts, "mountPath", volumes, errors);
    for mount in mounts.items() {
        // Kubernetes reports these errors without the list index.
        let mut without_index = mounts.clone();
        without_index.value = mount.value;
        let of_list = |field: &str| without_index.field(field);
        validate_descending_path(&of_list("subPath"), errors);
        validate_descending_path(&of_list("subPathExpr"), errors);
        let expression = mount.field("subPathExpr");
        if !expression.is_empty() && !mount.field("subPath").is_empty() {
            errors.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
        }
        let propagation = of_list("mountPropagation");
        validate_optional_enum(&propagation, PROPAGATIONS, errors);
        if propagation.text() == "Bidirectional" && !privileged {
            errors.push(
                propagation.forbidden("Bidirectional mount propagation is available only to privileged containers"),
            );
        }
        validate_recursive_read_only(&mount, &of_list("recursiveReadOnly"), errors);
    }
    if devices.is_empty() {
        return;
    }
    validate_targets(&devices, "devicePath", volumes, errors);
    validate_disjoint((&mounts, "mountPath"), (&devices, "devicePath"), "volumeDevices", errors);
    validate_disjoint((&devices, "devicePath"), (&mounts, "mountPath"), "volumeMounts", errors);
    let mut seen = BTreeSet::new();
    for device in devices.items() {
        let name = device.field("name");
        let path = device.field("devicePath");
        errors.extend((!name.is_empty() && !seen.insert(name.text())).then(|| name.invalid("must be unique")));
        let is_claim = |volume: &Value| volume.get("persistentVolumeClaim").or(volume.get("ephemeral")).is_some();
        if volumes.get(name.text()).is_some_and(|volume| !is_claim(volume)) {
            let why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
            errors.push(name.invalid(why));
        }
        if path.text().split('/').any(|part| part == "..") {
            errors.push(path.invalid("can not contain backsteps ('..')"));
        }
    }
}

/// Validates that each mount or device names a volume and has a path of its own.
fn validate_targets(list: &FieldRef<'_>, path_field: &str, volumes: &BTreeMap<&str, &Value>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for item in list.items() {
        let name = item.field("name");
        let path = item.field(path_field);
        require(&name, errors);
        errors.extend((!volumes.contains_key(name.text())).then(|| not_found(&name)));
        require(&path, errors);
        errors.extend((!seen.insert(path.text())).then(|| path.invalid_value(path.text(), "must be unique")));
    }
}

/// Validates that no item of `list` has the name or the path of an item of `others`. Each comes with its path field.
fn validate_disjoint(
    list: (&FieldRef<'_>, &str),
    others: (&FieldRef<'_>, &str),
    others_name: &str,
    errors: &mut FieldErrors,
) {
    for (field, other_field, how) in [("name", "name", ""), (list.1, others.1, " as a path")] {
        let taken: BTreeSet<&str> = others.0.items().map(|other| other.field(other_field).text()).collect();
        for at in list.0.items().map(|item| item.field(field)).filter(|at| taken.contains(at.text())) {
            errors.push(at.invalid_value(at.text(), format!("must not already exist{how} in {others_name}")));
        }
    }
}

fn validate_recursive_read_only(mount: &FieldRef<'_>, mode: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_optional_enum(mode, RECURSIVE, errors);
    if !matches!(mode.text(), "Enabled" | "IfPossible") {
        return;
    }
    if !mount.field("readOnly").bool() {
        errors.push(mode.forbidden("may only be specified when readOnly is true"));
    }
    let propagation = mount.field("mountPropagation");
    if propagation.is_set() && propagation.text() != "None" {
        errors.push(mode.forbidden("may only be specified when mountPropagation is None or not specified"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
                "c.volumeMounts.recursiveReadOnly: Forbidden: may only be specified when readOnly is true",
            ),
        ] {
            crate::patch::merge(&mut mount, &json!({"name": "v", "mountPath": "/m"})).expect("an object");
            let container: Value = json!({"volumeMounts": [mount], "securityContext": {"privileged": privileged}});
            let mut errors = FieldErrors::default();
            validate(&FieldRef::new("c", &container), &[("v", &Value::Null)].into(), &mut errors);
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
