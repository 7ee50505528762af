//! Converts requests and limits to the settings of a container's and a pod's cgroup. Does no IO.
//!
//! The upstream counterparts are `calculateLinuxResources` and `cm.ResourceConfigForPod`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;
use objects::quantity;

use crate::runtime::CgroupResources;
use crate::spec::podspec::{amount, pod_amount, stated_amount};
use crate::spec::roles;

/// Upper bound for CPU requests and limits, in millicores. It exceeds any real machine, so clamping to it has no
/// effect.
const MAX_CPU_MILLIS: i64 = 100_000_000;
/// The lowest CPU weight that the kernel accepts.
pub const MIN_CPU_SHARES: i64 = 2;
/// The highest CPU weight that the kernel accepts.
pub const MAX_CPU_SHARES: i64 = 262_144;
/// The lowest memory limit of a pod's cgroup, within which the runtime must start the sandbox and each container.
const MIN_POD_MEMORY_BYTES: i64 = 16 << 20;

/// Parses an amount of `cpu` to millicores, and one of `memory` to bytes.
fn parse(resource: &str, text: &str) -> i64 {
    if resource == "cpu" { quantity::milli(text).min(MAX_CPU_MILLIS) } else { quantity::value(text) }
}

/// Parses a limit. Zero means that there is none.
fn parse_limit(resource: &str, text: Option<&str>) -> Option<i64> {
    text.map(|text| parse(resource, text)).filter(|limit| *limit > 0)
}

/// Converts millicores to a CPU weight, with 1024 shares per core.
pub fn cpu_shares(millis: i64) -> i64 {
    (millis.saturating_mul(1024) / 1000).clamp(MIN_CPU_SHARES, MAX_CPU_SHARES)
}

fn cpu_quota(millis: i64) -> i64 {
    (millis.min(MAX_CPU_MILLIS) * 100).max(1000)
}

/// Returns the settings of a container's cgroup. The pod-level limits are also those of each container.
pub fn for_container(pod: &core::Pod, container: &core::Container) -> CgroupResources {
    let limit = |resource: &str| {
        let stated = [amount(container, "limits", resource), pod_amount(pod, "limits", resource)];
        stated.into_iter().filter_map(|text| parse_limit(resource, text)).min()
    };
    let request = amount(container, "requests", "cpu").map(|text| parse("cpu", text));
    CgroupResources {
        cpu_shares: Some(cpu_shares(request.or(limit("cpu")).unwrap_or(0))),
        cpu_quota: limit("cpu").map(cpu_quota),
        memory: limit("memory"),
    }
}

/// Returns the settings of a pod's cgroup.
///
/// `running` has the resources of its running containers, by name. During a resize, the pod has room for both the old
/// and the new limit of each: cgroup v1 rejects a CPU limit above that of the parent.
pub fn for_pod(pod: &core::Pod, running: &BTreeMap<&str, core::ResourceRequirements>) -> CgroupResources {
    let request = |container: &core::Container| amount(container, "requests", "cpu").map_or(0, |cpu| parse("cpu", cpu));
    let millis = match pod_amount(pod, "requests", "cpu") {
        Some(cpu) => parse("cpu", cpu),
        None => peak(pod, |container| Some(request(container))).unwrap_or(0),
    };
    CgroupResources {
        cpu_shares: Some(cpu_shares(millis.saturating_add(overhead(pod, "cpu")))),
        cpu_quota: pod_limit(pod, "cpu", running).map(cpu_quota),
        memory: pod_limit(pod, "memory", running).map(|bytes| bytes.max(MIN_POD_MEMORY_BYTES)),
    }
}

/// Returns the bytes of memory that the pod may use at most, if it or each of its containers has a limit.
pub fn memory_limit(pod: &core::Pod) -> Option<i64> {
    pod_limit(pod, "memory", &BTreeMap::new())
}

/// Returns the bytes of the pod-level memory request that none of its containers requests.
pub fn shared_memory_request(pod: &core::Pod) -> i64 {
    let Some(whole) = pod_amount(pod, "requests", "memory") else { return 0 };
    let request = |container: &core::Container| amount(container, "requests", "memory").map_or(0, quantity::value);
    let of_containers = peak(pod, |container| Some(request(container))).unwrap_or(0);
    quantity::value(whole).saturating_sub(of_containers).max(0)
}

fn pod_limit(pod: &core::Pod, resource: &str, running: &BTreeMap<&str, core::ResourceRequirements>) -> Option<i64> {
    let of_container = |container: &core::Container| {
        let desired = parse_limit(resource, amount(container, "limits", resource))?;
        let Some(current) = running.get(container.name.as_str()) else { return Some(desired) };
        let current = parse_limit(resource, stated_amount(current, "limits", resource))?;
        Some(desired.max(current))
    };
    let limit = parse_limit(resource, pod_amount(pod, "limits", resource)).or_else(|| peak(pod, of_container))?;
    Some(limit.saturating_add(overhead(pod, resource)))
}

/// Returns the highest sum of an amount over the containers that run at the same time, or `None` if one has no amount
/// or the sum is zero.
fn peak(pod: &core::Pod, amount: impl Fn(&core::Container) -> Option<i64>) -> Option<i64> {
    let mut running = 0_i64;
    let mut peak = 0_i64;
    let inits = roles::init_containers(pod).iter().map(|init| (init, roles::is_sidecar(init)));
    for (container, keeps_running) in inits.chain(roles::main_containers(pod).iter().map(|main| (main, true))) {
        let total = running.saturating_add(amount(container)?);
        peak = peak.max(total);
        if keeps_running {
            running = total;
        }
    }
    (peak > 0).then_some(peak)
}

fn overhead(pod: &core::Pod, resource: &str) -> i64 {
    let stated = pod.spec.as_ref().and_then(|spec| spec.overhead.as_ref()?.get(resource));
    stated.map_or(0, |amount| parse(resource, &amount.0))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: &Value) -> core::Pod {
        serde_json::from_value(json!({"metadata": {}, "spec": spec})).expect("a pod")
    }

    fn settings(shares: i64, cpu_quota: Option<i64>, memory_mib: Option<i64>) -> CgroupResources {
        CgroupResources { cpu_shares: Some(shares), cpu_quota, memory: memory_mib.map(|mib| mib << 20) }
    }

    fn limited(cpu: &str, memory: &str) -> Value {
        json!({"requests": {"cpu": "250m"}, "limits": {"cpu": cpu, "memory": memory}})
    }

    #[test]
    fn a_pod_gets_what_its_containers_need_at_the_same_time() {
        let free = json!({"name": "free"});
        let plain = json!({"name": "c", "resources": limited("500m", "30Mi")});
        let tiny = json!({"name": "c", "resources": limited("1", "1Mi")});
        let sidecar = json!({"name": "s", "restartPolicy": "Always", "resources": limited("1", "10Mi")});
        let overhead = json!({"cpu": "250m", "memory": "2Mi"});
        for (spec, expected) in [
            (json!({"containers": [free]}), settings(2, None, None)),
            (json!({"containers": [plain, plain]}), settings(512, Some(100_000), Some(60))),
            (json!({"containers": [plain, free]}), settings(256, None, None)),
            (json!({"containers": [plain], "initContainers": [free]}), settings(256, None, None)),
            (
                json!({"containers": [plain], "initContainers": [plain, sidecar, plain, plain]}),
                settings(512, Some(150_000), Some(40)),
            ),
            (json!({"containers": [plain], "overhead": overhead}), settings(512, Some(75_000), Some(32))),
            (json!({"containers": [free], "overhead": overhead}), settings(256, None, None)),
            (json!({"containers": [tiny]}), settings(256, Some(100_000), Some(16))),
            (
                json!({"containers": [plain, free], "resources": limited("2", "99Mi")}),
                settings(256, Some(200_000), Some(99)),
            ),
        ] {
            assert_eq!(for_pod(&pod(&spec), &BTreeMap::new()), expected, "{spec}");
        }
    }

    #[test]
    fn a_pod_has_room_for_the_old_and_the_new_limits_during_a_resize() {
        let pod = pod(&json!({"containers": [{"name": "c", "resources": limited("500m", "30Mi")}]}));
        for (current, expected) in [
            (limited("1", "20Mi"), settings(256, Some(100_000), Some(30))),
            (limited("300m", "40Mi"), settings(256, Some(50_000), Some(40))),
            (json!({}), settings(256, None, None)),
        ] {
            let running = BTreeMap::from([("c", serde_json::from_value(current).expect("resources"))]);
            assert_eq!(for_pod(&pod, &running), expected);
        }
    }

    #[test]
    fn containers_are_within_the_pod_level_resources() {
        let whole = json!({"requests": {"memory": "50Mi"}, "limits": {"cpu": "500m", "memory": "64Mi"}});
        let small = json!({"requests": {"cpu": "10m", "memory": "20Mi"}, "limits": {"cpu": "1", "memory": "32Mi"}});
        let pod = pod(&json!({"containers": [{"name": "a"}, {"name": "b", "resources": small}], "resources": whole}));
        let found = Vec::from_iter(roles::main_containers(&pod).iter().map(|container| for_container(&pod, container)));
        assert_eq!(found, [settings(512, Some(50_000), Some(64)), settings(10, Some(50_000), Some(32))]);
        assert_eq!(shared_memory_request(&pod), 30 << 20);
    }
}
