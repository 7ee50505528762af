//! Decides which containers the kernel kills first when the node runs out of memory, like `pkg/kubelet/qos`.

use k8s_openapi::api::core::v1 as core;
use objects::quantity;

use crate::spec::podspec::{amount, qos_class};
use crate::spec::{resources, roles};

const GUARANTEED: i64 = -997;
const BEST_EFFORT: i64 = 1000;

/// Returns a container's `oom_score_adj`, from -997 to 1000, on a node with `node_bytes` of memory.
pub fn adjustment(pod: &core::Pod, container: &core::Container, node_bytes: i64) -> i64 {
    let priority_class = pod.spec.as_ref().and_then(|spec| spec.priority_class_name.as_deref());
    match qos_class(pod) {
        _ if priority_class == Some("system-node-critical") => GUARANTEED,
        "Guaranteed" => GUARANTEED,
        "BestEffort" => BEST_EFFORT,
        _ if node_bytes <= 0 => BEST_EFFORT - 1,
        _ => {
            let containers = roles::main_containers(pod).len() + roles::init_containers(pod).len();
            let shared_bytes = resources::shared_memory_request(pod) / i64::try_from(containers).unwrap_or(1).max(1);
            let bytes = protected_bytes(pod, container).saturating_add(shared_bytes);
            let permille = bytes.saturating_mul(1000) / node_bytes;
            // Even a Guaranteed container that uses all memory does not rank above a Burstable one.
            1000 - permille.clamp(1, -GUARANTEED)
        }
    }
}

/// Returns the memory request that counts for a container. A sidecar counts at least as the smallest main container.
fn protected_bytes(pod: &core::Pod, container: &core::Container) -> i64 {
    let request = |container: &core::Container| amount(container, "requests", "memory").map_or(0, quantity::value);
    let own = request(container);
    if roles::sidecars(pod).any(|sidecar| sidecar.name == container.name) {
        return own.max(roles::main_containers(pod).iter().map(request).min().unwrap_or(0));
    }
    own
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_score_follows_the_class_the_priority_and_the_request() {
        let memory = |size: &str| json!({"requests": {"memory": size}});
        let all = json!({"cpu": "1", "memory": "1Gi"});
        let guaranteed = json!({"requests": all, "limits": all});
        // The scores are those of an init container, a sidecar and a main container.
        for (class, init, main, expected) in [
            ("", json!({}), json!({}), [1000; 3]),
            ("system-cluster-critical", json!({}), json!({}), [1000; 3]),
            ("system-node-critical", json!({}), json!({}), [-997; 3]),
            ("system-node-critical", json!({}), memory("1Gi"), [-997; 3]),
            ("", guaranteed.clone(), guaranteed, [-997; 3]),
            ("", json!({}), memory("1Gi"), [999, 900, 900]),
            ("", memory("2Gi"), memory("1Gi"), [800, 800, 900]),
            ("", memory("1"), memory("1Ei"), [999, 3, 3]),
        ] {
            let sidecar = json!({"name": "sidecar", "resources": init, "restartPolicy": "Always"});
            let spec = json!({
                "priorityClassName": class,
                "initContainers": [{"name": "init", "resources": init}, sidecar],
                "containers": [{"name": "main", "resources": main}],
            });
            let pod: core::Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).expect("a pod");
            let containers = roles::init_containers(&pod).iter().chain(roles::main_containers(&pod));
            let scores = Vec::from_iter(containers.map(|container| adjustment(&pod, container, 10 << 30)));
            assert_eq!(scores, expected, "{spec}");
        }
    }
}
