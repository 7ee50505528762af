//! What a pod asks of its node, as header fields: `requests.cpu` (thousandths), `requests.memory` (bytes), `host-ports`
//! (`TCP/0.0.0.0/80,…`), `requests.other` (`example.com/gpu=1,…`). The scheduler counts with these and parses no bodies.

use std::collections::BTreeMap;

use serde_json::Value;

use super::Fields;
use super::lifecycle::is_sidecar;
use crate::meta;
use crate::quantity::Quantity;

/// By the name of the resource.
pub type Amounts = BTreeMap<String, Quantity>;

pub(super) fn insert(pod: &Value, fields: &mut Fields) {
    let asked = held(pod);
    for (field, resource, amount) in [
        ("requests.cpu", "cpu", Quantity::milli as fn(&Quantity) -> i128),
        ("requests.memory", "memory", Quantity::value),
    ] {
        let amount = asked.get(resource).map_or(0, amount);
        if amount > 0 {
            fields.insert(field.into(), i64::try_from(amount).unwrap_or(i64::MAX).to_string());
        }
    }
    let other =
        asked.iter().filter(|(resource, amount)| !matches!(resource.as_str(), "cpu" | "memory") && !amount.is_zero());
    let other: Vec<String> = other.map(|(resource, amount)| format!("{resource}={}", amount.value())).collect();
    if !other.is_empty() {
        fields.insert("requests.other".into(), other.join(","));
    }
    let ports = host_ports(pod);
    if !ports.is_empty() {
        fields.insert("host-ports".into(), ports.join(","));
    }
}

/// The same as [`asked`], but while a resize waits the pod still has what it was given; one that can never be counts for nothing.
fn held(pod: &Value) -> Amounts {
    let Some(pending) = super::condition(pod, "PodResizePending") else { return asked(pod) };
    let mut given = pod.clone();
    for (list, statuses) in [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")] {
        let statuses = meta::list(pod, &["status", statuses]).iter().rev();
        let statuses: BTreeMap<&str, &Value> = statuses.map(|status| (meta::text(status, &["name"]), status)).collect();
        for container in meta::list_mut(&mut given, &["spec", list]) {
            let status = statuses.get(meta::text(container, &["name"])).copied();
            meta::set(
                container,
                &["resources", "requests"],
                status.map_or(Value::Null, |status| status["allocatedResources"].clone()),
            );
        }
    }
    let mut held = asked(&given);
    if meta::text(pending, &["reason"]) != "Infeasible" {
        raise(&mut held, &asked(pod));
    }
    held
}

/// What the pod requests, with its overhead.
pub(super) fn asked(pod: &Value) -> Amounts {
    let mut all = pod_amounts(pod, "requests");
    add(&mut all, &amounts(pod, &["spec", "overhead"]));
    all
}

/// The most of its containers' `requests` or `limits` at one time: of all containers together, or of an init container beside
/// the sidecars that started before it.
pub fn pod_amounts(pod: &Value, list: &str) -> Amounts {
    let (mut sidecars, mut peak) = (Amounts::new(), Amounts::new());
    for container in meta::list(pod, &["spec", "initContainers"]) {
        // Resources that only the sidecars name cannot peak here: they are part of the sum below.
        let mut together = amounts(container, &["resources", list]);
        for (resource, amount) in &mut together {
            *amount = sidecars.get(resource).copied().unwrap_or(Quantity::ZERO) + *amount;
        }
        raise(&mut peak, &together);
        if is_sidecar(container) {
            sidecars.extend(together);
        }
    }
    let mut all = sidecars;
    for container in meta::list(pod, &["spec", "containers"]) {
        add(&mut all, &amounts(container, &["resources", list]));
    }
    raise(&mut all, &peak);
    all
}

/// The quantities of a map; malformed ones are left out.
pub fn amounts(object: &Value, path: &[&str]) -> Amounts {
    let all = meta::strings(object, path).into_iter();
    all.filter_map(|(resource, amount)| Some((resource, Quantity::parse(&amount).ok()?))).collect()
}

fn add(all: &mut Amounts, more: &Amounts) {
    for (resource, amount) in more {
        *all.entry(resource.clone()).or_insert(Quantity::ZERO) += *amount;
    }
}

fn raise(all: &mut Amounts, to: &Amounts) {
    for (resource, amount) in to {
        let present = all.entry(resource.clone()).or_insert(*amount);
        *present = (*present).max(*amount);
    }
}

/// Of the containers that last.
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
                given => given.to_owned(),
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
    fn what_a_pod_asks_for() {
        let asks = |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu, "memory": memory}});
        for (spec, cpu, memory, ports) in [
            (json!({"containers": [{"name": "a"}]}), None, None, None),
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
            let mut fields = Fields::new();
            insert(&json!({"spec": spec}), &mut fields);
            let got =
                ["requests.cpu", "requests.memory", "host-ports"].map(|name| fields.get(name).map(String::as_str));
            assert_eq!(got, [cpu, memory, ports], "{spec}");
        }
    }
}
