//! Mirrors the user-managed Endpoints of a Service without a selector to EndpointSlices, for clients that read only
//! slices. Counterpart of `pkg/controller/endpointslicemirroring`.
//!
//! **Invariant:** a mirrored slice is deleted with its Endpoints. Mirrored slices prove that a Service existed, so if
//! that Service is gone, its Endpoints are deleted too, as in Kubernetes.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use objects::meta;
use serde_json::{Map, Value, json};
use state::{ChangeEvent, Key, Record, State};

use super::endpoints::sibling_key;
use super::endpointslice::{self, GROUP, MANAGED_BY, SERVICE_NAME};
use crate::controllers::keys_of;
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext, budget};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
pub(crate) const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotation of Endpoints that are used only for leader election, and are not mirrored.
const LEADER_ELECTION_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotations that describe the Endpoints object itself and are not copied to its slices.
const UNMIRRORED_ANNOTATIONS: &[&str] =
    &["endpoints.kubernetes.io/last-change-trigger-time", "kubectl.kubernetes.io/last-applied-configuration"];
const MAX_ENDPOINTS_PER_SLICE: usize = 1000;
/// Maximum number of EndpointSlices to which one Endpoints object is mirrored.
const MAX_SLICES: usize = 1000;

/// The controller that mirrors user-managed Endpoints to EndpointSlices.
pub const CONTROLLER: Controller = Controller {
    name: "endpointslicemirroring",
    watches: &[("", "services"), ("", "endpoints"), (GROUP, "endpointslices")],
    keys: |root, event: &ChangeEvent| match event.key.resource.as_str() {
        "endpointslices" => endpointslice::owner_keys(root, event, "endpoints"),
        _ => vec![sibling_key(&event.key, "endpoints")],
    },
    reconcile,
    resync: |root| keys_of(root, "", "endpoints"),
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key).filter(|endpoints| endpoints.header.deletion_ms == 0) else { return plan };
    let slices = endpointslice::owned_slices(state, &current.header.uid, MANAGER);
    let Some(service) = state.get(&sibling_key(key, "services")) else {
        plan.commands.extend(emit::delete(key, current, cx).filter(|_| !slices.is_empty()));
        return plan;
    };
    let endpoints = record::parse(current);
    let desired = if is_mirrored(service, &endpoints) { desired_slices(&endpoints) } else { Vec::new() };
    if desired.is_empty() {
        plan.commands.extend(slices.into_iter().map(|(key, slice)| emit::remove(key, slice)));
        return plan;
    }
    if desired.len() > MAX_SLICES || budget::readable_count(slices.iter().map(|(_, slice)| &***slice)) < slices.len() {
        let message = format!(
            "subsets are not mirrored: the limit is {MAX_SLICES} EndpointSlices of {} bytes together",
            budget::MAX_READ_BYTES
        );
        plan.commands.extend(emit::warn_once(state, &endpoints, (CONTROLLER.name, "LimitExceeded"), &message, cx));
        return plan;
    }
    let mut slices: Vec<_> = slices.into_iter().map(|(key, slice)| (key, slice, record::parse(slice))).collect();
    for content in desired {
        if plan.commands.is_full() {
            return plan;
        }
        let alike = |fields: &[&str]| {
            slices.iter().position(|(_, _, slice)| fields.iter().all(|field| slice[*field] == content[*field]))
        };
        let found = alike(&["addressType", "ports", "endpoints"]).or_else(|| alike(&["addressType", "ports"]));
        let found = found.map(|at| slices.swap_remove(at));
        let mut slice = found.as_ref().map_or_else(|| content.clone(), |(_, _, slice)| slice.clone());
        json::set(&mut slice, "endpoints", content["endpoints"].clone());
        json::set(&mut slice, "metadata.labels", labels(key, &endpoints));
        json::set(&mut slice, "metadata.annotations", annotations(&endpoints));
        plan.commands.extend(match found {
            Some((key, current, _)) => emit::update_spec(key, current, &mut slice),
            None => endpointslice::create_slice((key, &endpoints), slice, state, cx),
        });
    }
    plan.commands.extend(slices.into_iter().map(|(key, slice, _)| emit::remove(key, slice)));
    plan
}

fn is_mirrored(service: &Record, endpoints: &Value) -> bool {
    json::entry(endpoints, "metadata.labels", SKIP_MIRROR) != Some("true")
        && meta::annotation(endpoints, LEADER_ELECTION_ANNOTATION).is_empty()
        // The selector of an ExternalName Service counts too, because its Endpoints are left over from its pods.
        && json::at(&record::parse(service), "spec.selector").as_object().is_none_or(Map::is_empty)
}

/// Returns the `addressType`, `ports` and `endpoints` of each slice that mirrors the Endpoints.
fn desired_slices(endpoints: &Value) -> Vec<Value> {
    let mut groups: BTreeMap<(&str, String), (Value, Vec<Value>)> = BTreeMap::new();
    for subset in json::items(endpoints, "subsets") {
        let ports: Value = json::items(subset, "ports").iter().map(port).collect();
        let mut by_kind = BTreeMap::<&str, Vec<Value>>::new();
        for (list, ready) in [("addresses", true), ("notReadyAddresses", false)] {
            for address in json::items(subset, list) {
                let ip = json::text(address, "ip");
                let kind = if ip.parse::<Ipv6Addr>().is_ok() { "IPv6" } else { "IPv4" };
                let mut endpoint = json!({ "addresses": [ip], "conditions": { "ready": ready } });
                for field in ["hostname", "nodeName", "targetRef"] {
                    meta::copy(&mut endpoint, address, &[field]);
                }
                by_kind.entry(kind).or_default().push(endpoint);
            }
        }
        for (kind, endpoints) in by_kind {
            groups.entry((kind, ports.to_string())).or_insert_with(|| (ports.clone(), Vec::new())).1.extend(endpoints);
        }
    }
    let slices = groups.into_iter().flat_map(|((kind, _), (ports, endpoints))| {
        let slice = |chunk: &[Value]| json!({ "addressType": kind, "ports": ports, "endpoints": chunk });
        endpoints.chunks(MAX_ENDPOINTS_PER_SLICE).map(slice).collect::<Vec<_>>()
    });
    slices.collect()
}

/// Converts an Endpoints port to an EndpointSlice port, which always has a name, even if it is empty.
fn port(port: &Value) -> Value {
    let mut port = port.clone();
    meta::set_if_absent(&mut port, &["name"], "".into());
    port
}

fn labels(key: &Key, endpoints: &Value) -> Value {
    let mut labels = json::at(endpoints, "metadata.labels").as_object().cloned().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), key.name.as_str().into());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.into());
    Value::Object(labels)
}

fn annotations(endpoints: &Value) -> Value {
    let all =
        meta::annotations(endpoints).into_iter().filter(|(key, _)| !UNMIRRORED_ANNOTATIONS.contains(&key.as_str()));
    let all: Map<String, Value> = all.map(|(key, value)| (key, value.into())).collect();
    if all.is_empty() { Value::Null } else { all.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::ControlHarness;

    /// Addresses and ports of each mirrored slice.
    fn slices(world: &ControlHarness) -> Vec<String> {
        let slices = world.list(GROUP, "endpointslices", "default").into_iter().map(|(_, slice)| slice);
        let slices = slices.filter(|slice| json::entry(slice, "metadata.labels", MANAGED_BY) == Some(MANAGER));
        let mut all: Vec<String> = slices
            .map(|slice| {
                let endpoints = json::items(&slice, "endpoints").iter().map(|endpoint| {
                    let ready = if json::flag(endpoint, "conditions.ready") { "" } else { "?" };
                    format!("{}{ready}", endpoint["addresses"][0].as_str().unwrap_or_default())
                });
                let ports = json::items(&slice, "ports").iter().map(|port| port["port"].to_string());
                format!("{} : {}", endpoints.collect::<Vec<_>>().join(" "), ports.collect::<Vec<_>>().join(" "))
            })
            .collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn user_managed_endpoints_are_mirrored_to_slices() {
        let mut world = ControlHarness::new();
        let subset = |ready: &[&str], not: &[&str], port: u16| {
            let list = |ips: &[&str]| ips.iter().map(|ip| json!({ "ip": ip })).collect::<Vec<_>>();
            json!({ "addresses": list(ready), "notReadyAddresses": list(not), "ports": [{ "port": port }] })
        };
        let subsets =
            json!([subset(&["192.0.2.1", "2001:db8::1"], &["192.0.2.2"], 5432), subset(&["192.0.2.3"], &[], 5433),]);
        let metadata = json!({ "name": "db", "namespace": "default" });
        // The Endpoints may be created before the Service.
        let endpoints = world.create("", "endpoints", json!({ "metadata": metadata, "subsets": subsets }));
        world.settle_and_verify();
        assert!(slices(&world).is_empty());
        let service =
            world.create("", "services", json!({ "metadata": metadata, "spec": { "ports": [{ "port": 5432 }] } }));
        world.settle_and_verify();
        assert_eq!(slices(&world), ["192.0.2.1 192.0.2.2? : 5432", "192.0.2.3 : 5433", "2001:db8::1 : 5432"]);

        world.edit(&endpoints, |endpoints| endpoints["subsets"] = json!([subset(&["192.0.2.9"], &[], 5432)]));
        world.settle_and_verify();
        assert_eq!(slices(&world), ["192.0.2.9 : 5432"]);
        let skipped =
            |endpoints: &mut Value, skip: &str| endpoints["metadata"]["labels"] = json!({ SKIP_MIRROR: skip });
        world.edit(&endpoints, |endpoints| skipped(endpoints, "true"));
        world.settle_and_verify();
        assert!(slices(&world).is_empty());
        world.edit(&endpoints, |endpoints| skipped(endpoints, "false"));
        world.settle_and_verify();
        assert_eq!(slices(&world).len(), 1);
        world.delete(&service);
        world.settle_and_verify();
        assert!(world.state.get(&endpoints).is_none() && slices(&world).is_empty());
    }
}
