//! Warns of an installation of Longhorn that would never get its CSI driver.
//!
//! Unless it is told the kubelet's directory, Longhorn's deployer reads that from the command line of a process named
//! `kubelet` or `k3s`, and fails without one. Source: `app/get_proc_arg.go` in longhorn-manager 1.12.

use serde_json::Value;
use state::resource::DEPLOYMENTS;

use super::AdmissionRequest;
use crate::object::{json, resource_of};

/// Returns the warning for a Deployment that runs Longhorn's deployer without the kubelet's directory.
pub(super) fn warning(request: &AdmissionRequest<'_>) -> Option<String> {
    if resource_of(request.kind) != DEPLOYMENTS {
        return None;
    }
    let index = json::items(request.object, "spec.template.spec.containers").iter().position(lacks_root_dir)?;
    Some(format!(
        "spec.template.spec.containers[{index}].env: Longhorn finds no process named kubelet and will not deploy its \
         CSI driver; set KUBELET_ROOT_DIR, or the chart's csi.kubeletRootDir, to the nodes' root-dir (by default \
         /var/lib/kubelet)"
    ))
}

fn lacks_root_dir(container: &Value) -> bool {
    let words = json::items(container, "command").iter().chain(json::items(container, "args"));
    let words = Vec::from_iter(words.filter_map(Value::as_str));
    if !words.contains(&"longhorn-manager") || !words.contains(&"deploy-driver") {
        return false;
    }

    let has_flag = words.iter().any(|word| word.starts_with("--kubelet-root-dir"));
    let has_variable = json::items(container, "env").iter().any(|variable| variable["name"] == "KUBELET_ROOT_DIR");
    !has_flag && !has_variable && json::items(container, "envFrom").is_empty()
}

#[cfg(test)]
mod tests {
    use objects::ServedKindSet;
    use serde_json::json;

    use super::*;
    use crate::admission::{AdmissionOperation, controller_user, diagnostics};
    use crate::harness::{ControllerTestHarness, deployment, with};

    #[test]
    fn a_deployer_without_the_root_directory_is_warned_of() {
        let world = ControllerTestHarness::new();
        for (field, value, is_warned) in [
            ("env", json!([{"name": "NODE_NAME", "value": "a"}]), true),
            ("env", json!([{"name": "KUBELET_ROOT_DIR", "value": "/var/lib/kubelet"}]), false),
            ("envFrom", json!([{"configMapRef": {"name": "settings"}}]), false),
            ("args", json!(["--kubelet-root-dir=/var/lib/kubelet"]), false),
            ("command", json!(["longhorn-manager", "-d", "daemon"]), false),
        ] {
            let deployer = json!({"name": "c", "image": "i", "command": ["longhorn-manager", "-d", "deploy-driver"]});
            let containers = json!([with(deployer, field, value)]);
            let mut object = with(deployment("deployer", 1), "spec.template.spec.containers", containers);
            let request = AdmissionRequest {
                kind: ServedKindSet::builtin().by_resource(DEPLOYMENTS.group, DEPLOYMENTS.name).expect("a kind"),
                subresource: "",
                operation: AdmissionOperation::Create,
                object: &mut object,
                old: None,
                user: controller_user(),
                now: world.now,
                seed: 1,
                settings: &world.settings,
                services: &world.services,
            };
            let warnings = diagnostics(&request, &world.state).warnings;
            assert_eq!(warnings.iter().any(|text| text.contains("csi.kubeletRootDir")), is_warned, "{field}");
        }
    }
}
