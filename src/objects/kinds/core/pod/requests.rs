//! Computes a pod's resource requests and host ports as header fields: `requests.cpu` (millicores), `requests.memory`
//! (bytes), `requests.other` (`example.com/gpu=1,…`) and `host-ports` (`TCP/0.0.0.0/80,…`). The scheduler uses them
//! instead of parsing the pod.

use std::collections::BTreeMap;

use serde_json::Value;

use super::HeaderFields;
use super::pod_fields;
use super::spec::lifecycle::is_sidecar;
use crate::meta;
use crate::quantity::Quantity;

/// Resource quantities keyed by resource name, like Kubernetes' `ResourceList`.
pub type ResourceQuantities = BTreeMap<String, Quantity>;

pub(super) fn add_header_fields(pod: &Value, fields: &mut HeaderFields) {
    let requests = reserved_resources(pod);
    for (field, resource, amount) in [
        (pod_fields::CPU_REQUEST, "cpu", Quantity::milli as fn(&Quantity) -> i128),
        (pod_fields::MEMORY_REQUEST, "memory", Quantity::value),
    ] {
        let amount = requests.get(resource).map_or(0, amount);
        if amount > 0 {
            fields.insert(field.into(), i64::try_from(amount).unwrap_or(i64::MAX).to_string());
        }
    }
    let other = requests
        .iter()
        .filter(|(resource, amount)| !matches!(resource.as_str(), "cpu" | "memory") && !amount.is_zero());
    let other: Vec<String> = other.map(|(resource, amount)| format!("{resource}={}", amount.value())).collect();
    if !other.is_empty() {
        fields.insert(pod_fields::OTHER_REQUESTS.into(), other.join(","));
    }
    let ports = host_ports(pod);
    if !ports.is_empty() {
        fields.insert(pod_fields::HOST_PORTS.into(), ports.join(","));
    }
}

/// Returns the resources that a pod occupies on its node. During a pending resize this is the maximum of the allocated
/// and the requested resources; an infeasible resize counts only the allocated ones.
fn reserved_resources(pod: &Value) -> ResourceQuantities {
    let Some(pending) = super::condition(pod, "PodResizePending") else { return requests_with_overhead(pod) };
    let mut allocated = pod.clone();
    for (list, statuses) in [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")] {
        let statuses = meta::list(pod, &["status", statuses]).iter().rev();
        let statuses: BTreeMap<&str, &Value> = statuses.map(|status| (meta::text(status, &["name"]), status)).collect();
        for container in meta::list_mut(&mut allocated, &["spec", list]) {
            let status = statuses.get(meta::text(container, &["name"])).copied();
            meta::set(
                container,
                &["resources", "requests"],
                status.map_or(Value::Null, |status| status["allocatedResources"].clone()),
            );
        }
    }
    let mut reserved = requests_with_overhead(&allocated);
    if meta::text(pending, &["reason"]) != "Infeasible" {
        max_each(&mut reserved, &requests_with_overhead(pod));
    }
    reserved
}

/// Returns the pod's effective resource requests, including its overhead.
pub(super) fn requests_with_overhead(pod: &Value) -> ResourceQuantities {
    let mut all = pod_amounts(pod, "requests");
    add(&mut all, &amounts(pod, &["spec", "overhead"]));
    all
}

/// Returns a pod's effective `requests` or `limits`: the pod-level amount of a resource, or else that of its
/// containers.
pub fn pod_amounts(pod: &Value, list: &str) -> ResourceQuantities {
    let Some(spec) = meta::field(pod, "spec") else { return ResourceQuantities::new() };
    let mut all = container_amounts(spec, list);
    all.extend(amounts(spec, &["resources", list]));
    all
}

/// Returns whether a pod spec has pod-level requests or limits.
pub(super) fn has_pod_level(spec: &Value) -> bool {
    ["requests", "limits"].into_iter().any(|list| !amounts(spec, &["resources", list]).is_empty())
}

/// Returns the `requests` or `limits` of the containers of a pod spec: the larger of the sum over app containers and
/// sidecars, and of any init container plus the sidecars started before it.
pub(super) fn container_amounts(spec: &Value, list: &str) -> ResourceQuantities {
    let mut sidecars = ResourceQuantities::new();
    let mut peak = ResourceQuantities::new();
    for container in meta::list(spec, &["initContainers"]) {
        // Resources that only the sidecars name cannot peak here: they are part of the sum below.
        let mut together = amounts(container, &["resources", list]);
        for (resource, amount) in &mut together {
            *amount = sidecars.get(resource).copied().unwrap_or(Quantity::ZERO) + *amount;
        }
        max_each(&mut peak, &together);
        if is_sidecar(container) {
            sidecars.extend(together);
        }
    }
    let mut all = sidecars;
    for container in meta::list(spec, &["containers"]) {
        add(&mut all, &amounts(container, &["resources", list]));
    }
    max_each(&mut all, &peak);
    all
}

/// Parses the map of quantities at `path`, skipping malformed entries.
pub fn amounts(object: &Value, path: &[&str]) -> ResourceQuantities {
    let all = meta::at(object, path).and_then(Value::as_object).into_iter().flatten();
    all.filter_map(|(resource, amount)| Some((resource.clone(), Quantity::parse(amount.as_str()?).ok()?))).collect()
}

fn add(all: &mut ResourceQuantities, more: &ResourceQuantities) {
    for (resource, amount) in more {
        *all.entry(resource.clone()).or_insert(Quantity::ZERO) += *amount;
    }
}

fn max_each(all: &mut ResourceQuantities, to: &ResourceQuantities) {
    for (resource, amount) in to {
        let current = all.entry(resource.clone()).or_insert(*amount);
        *current = (*current).max(*amount);
    }
}

/// Returns the host ports of a pod's app containers and sidecars, as `protocol/ip/port`.
fn host_ports(pod: &Value) -> Vec<String> {
    let sidecars = meta::list(pod, &["spec", "initContainers"]).iter().filter(|container| is_sidecar(container));
    let mut found: Vec<String> = meta::list(pod, &["spec", "containers"])
        .iter()
        .chain(sidecars)
        .flat_map(|container| meta::list(container, &["ports"]))
        .filter_map(|port| {
            let number = meta::int(port, &["hostPort"]).filter(|number| *number > 0)?;
            let or = |text: &'static str, field: &str| match meta::text(port, &[field]) {
                "" => text.to_owned(),
                allocated => allocated.to_owned(),
            };
            Some(format!("{}/{}/{number}", or("TCP", "protocol"), or("0.0.0.0", "hostIP")))
        })
        .collect();
    found.sort_unstable();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_and_host_ports_become_header_fields() {
        let asks = |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu, "memory": memory}});
        for (spec, cpu, memory, ports) in [
            (json!({"containers": [{"name": "a"}]}), None, None, None),
            (
                json!({"containers": [{"resources": asks("1", "1Ki")}], "resources": {"requests": {"cpu": "2"}}}),
                Some("2000"),
                Some("1024"),
                None,
            ),
            (
                json!({"containers": [{"resources": asks("100m", "1Mi")}, {"resources": asks("1", "1Ki")}]}),
                Some("1100"),
                Some("1049600"),
                None,
            ),
            (
                json!({
                    "initContainers": [
                        {"resources": asks("200m", "0"), "restartPolicy": "Always", "ports": [{"hostPort": 1}]},
                        {"resources": asks("2", "0"), "ports": [{"hostPort": 2}]},
                    ],
                    "containers": [{"resources": asks("1", "0")}],
                }),
                Some("2200"),
                None,
                Some("TCP/0.0.0.0/1"),
            ),
            (
                json!({"containers": [{"ports": [
                    {"hostPort": 80, "protocol": "TCP"}, {"containerPort": 1}, {"hostPort": 53, "protocol": "UDP", "hostIP": "10.0.0.1"},
                ]}]}),
                None,
                None,
                Some("TCP/0.0.0.0/80,UDP/10.0.0.1/53"),
            ),
        ] {
            let mut fields = HeaderFields::new();
            add_header_fields(&json!({"spec": spec}), &mut fields);
            let got =
                ["requests.cpu", "requests.memory", "host-ports"].map(|name| fields.get(name).map(String::as_str));
            assert_eq!(got, [cpu, memory, ports], "{spec}");
        }
    }
}
