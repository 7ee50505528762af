//! Compares the `managedFields` that the controllers and the scheduler write with a recording of Kubernetes.

use std::process::Command;

use crate::fixtures::pods::KubectlRunner;
use crate::support::{LocalTestCluster, kubectl_default, text};

#[test]
fn controllers_own_the_same_fields_as_in_kubernetes() {
    let local = LocalTestCluster::up(1, 1);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/apps/field_managers/compare.py");
    let mut compare = Command::new("python3");
    compare.arg(script).arg(kubectl_default()).env("KUBECONFIG", local.kubeconfig());
    let output = compare.output().expect("run python3");
    assert!(output.status.success(), "{}", text(&output.stderr));

    let kubectl = KubectlRunner(local.kubeconfig());
    let reporter = r#"{.metadata.managedFields[?(@.fieldsV1.f:status.f:nodeInfo)].manager}"#;
    kubectl.wait_for("node/node-1 --show-managed-fields", reporter, "kubelet");
}
