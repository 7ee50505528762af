//! A pod whose ConfigMaps exceed its budget waits alone, and starts once they fit.

use serde_json::{Value, json};

use super::TenantTestCluster;
use crate::fixtures::pods::{IDLE, READY, pod};

pub fn run(cluster: &TenantTestCluster) {
    let kubectl = cluster.namespace("large-config");
    // Each reference counts as 4 KiB, so 3,900 absent ConfigMaps leave less than a megabyte of the pod's budget.
    let absent = (0..3900).map(|at| json!({"configMapRef": {"name": format!("m{at}"), "optional": true}}));
    let env_from: Value = absent.collect();
    let container = json!({"envFrom": env_from, "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volumes = json!({"volumes": [{"name": "v", "configMap": {"name": "large"}}]});
    let large = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"},
        "data": {"key": "x".repeat(1_000_000)}});
    kubectl.create(&[large, pod("large", IDLE, container, volumes), pod("bystander", IDLE, json!({}), json!({}))]);
    kubectl.wait_for_output("events --for pod/large", "exceed the limit of 16 MiB per pod");
    kubectl.wait_for("pod/bystander", READY, "True");

    kubectl.run("patch configmap large -p", &[r#"{"data": {"key": "small"}}"#]);
    kubectl.wait_for("pod/large", READY, "True");
    assert_eq!(kubectl.sh("large", "cat /v/key"), "small");
}
