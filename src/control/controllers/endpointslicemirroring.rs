//! EndpointSlices of the Endpoints that somebody wrote for a Service without selector: who reads only slices finds those
//! addresses, too.
//!
//! **Invariant:** a slice here goes with its Endpoints. That there are some shows that there was a Service: if it is gone, its
//! Endpoints go as well, as with Kubernetes.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use objects::meta;
use serde_json::{Map, Value, json};
use state::{Event, Key, Record, State};

use super::endpoints::named;
use super::endpointslice::{self, GROUP, MANAGED_BY, SERVICE_NAME};
use super::keys_of;
use crate::{Context, Plan, Row, budget, emit, json, record};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
pub(super) const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Of Endpoints that only tell who leads.
const ELECTION: &str = "control-plane.alpha.kubernetes.io/leader";
/// What is said of the Endpoints themselves.
const OWN_ANNOTATIONS: &[&str] =
    &["endpoints.kubernetes.io/last-change-trigger-time", "kubectl.kubernetes.io/last-applied-configuration"];
const ENDPOINTS_MAX: usize = 1000;
/// The number of EndpointSlices that one Endpoints object is mirrored to.
const SLICES_MAX: usize = 1000;

pub const ROW: Row = Row {
    name: "endpointslicemirroring",
    watches: &[("", "services"), ("", "endpoints"), (GROUP, "endpointslices")],
    keys: |root, event: &Event| match event.key.resource.as_str() {
        "endpointslices" => endpointslice::owners(root, event, "endpoints"),
        _ => vec![named(&event.key, "endpoints")],
    },
    plan,
    resync: |root| keys_of(root, "", "endpoints"),
};

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    let Some(present) = root.get(key).filter(|endpoints| endpoints.header.deletion_ms == 0) else { return plan };
    let slices = endpointslice::owned(root, &present.header.uid, MANAGER);
    let Some(service) = root.get(&named(key, "services")) else {
        plan.commands.extend(emit::delete(key, present, cx).filter(|_| !slices.is_empty()));
        return plan;
    };
    let endpoints = record::parse(present);
    let wanted = if is_mirrored(service, &endpoints) { contents(&endpoints) } else { Vec::new() };
    if wanted.is_empty() {
        plan.commands.extend(slices.into_iter().map(|(key, slice)| emit::remove(key, slice)));
        return plan;
    }
    if wanted.len() > SLICES_MAX || budget::readable(slices.iter().map(|(_, slice)| &***slice)) < slices.len() {
        let message = format!(
            "subsets are not mirrored: the limit is {SLICES_MAX} EndpointSlices of {} bytes together",
            budget::READ_BYTES_MAX
        );
        plan.commands.extend(emit::warn_once(root, &endpoints, (ROW.name, "LimitExceeded"), &message, cx));
        return plan;
    }
    let mut slices: Vec<_> = slices.into_iter().map(|(key, slice)| (key, slice, record::parse(slice))).collect();
    for content in wanted {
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
            Some((key, present, _)) => emit::update_spec(key, present, &mut slice),
            None => endpointslice::create((key, &endpoints), slice, root, cx),
        });
    }
    plan.commands.extend(slices.into_iter().map(|(key, slice, _)| emit::remove(key, slice)));
    plan
}

fn is_mirrored(service: &Record, endpoints: &Value) -> bool {
    json::entry(endpoints, "metadata.labels", SKIP) != Some("true")
        && meta::annotation(endpoints, ELECTION).is_empty()
        // That of an ExternalName counts too: its Endpoints are what is left of its pods.
        && json::at(&record::parse(service), "spec.selector").as_object().is_none_or(Map::is_empty)
}

/// What the slices say: `addressType`, `ports` and `endpoints` of each.
fn contents(endpoints: &Value) -> Vec<Value> {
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
        endpoints.chunks(ENDPOINTS_MAX).map(slice).collect::<Vec<_>>()
    });
    slices.collect()
}

/// In a slice every port has a name, if an empty one.
fn port(port: &Value) -> Value {
    let mut port = port.clone();
    meta::set_absent(&mut port, &["name"], "".into());
    port
}

fn labels(key: &Key, endpoints: &Value) -> Value {
    let mut labels = json::at(endpoints, "metadata.labels").as_object().cloned().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), key.name.as_str().into());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.into());
    Value::Object(labels)
}

fn annotations(endpoints: &Value) -> Value {
    let all = meta::annotations(endpoints).into_iter().filter(|(key, _)| !OWN_ANNOTATIONS.contains(&key.as_str()));
    let all: Map<String, Value> = all.map(|(key, value)| (key, value.into())).collect();
    if all.is_empty() { Value::Null } else { all.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::World;

    /// Addresses and ports of each mirrored slice.
    fn slices(world: &World) -> Vec<String> {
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
    fn what_is_written_by_hand_is_found_in_slices() {
        let mut world = World::new();
        let subset = |ready: &[&str], not: &[&str], port: u16| {
            let list = |ips: &[&str]| ips.iter().map(|ip| json!({ "ip": ip })).collect::<Vec<_>>();
            json!({ "addresses": list(ready), "notReadyAddresses": list(not), "ports": [{ "port": port }] })
        };
        let subsets =
            json!([subset(&["192.0.2.1", "2001:db8::1"], &["192.0.2.2"], 5432), subset(&["192.0.2.3"], &[], 5433),]);
        let metadata = json!({ "name": "db", "namespace": "default" });
        // They may come first.
        let endpoints = world.create("", "endpoints", json!({ "metadata": metadata, "subsets": subsets }));
        world.settle_quietly();
        assert!(slices(&world).is_empty());
        let service =
            world.create("", "services", json!({ "metadata": metadata, "spec": { "ports": [{ "port": 5432 }] } }));
        world.settle_quietly();
        assert_eq!(slices(&world), ["192.0.2.1 192.0.2.2? : 5432", "192.0.2.3 : 5433", "2001:db8::1 : 5432"]);

        world.edit(&endpoints, |endpoints| endpoints["subsets"] = json!([subset(&["192.0.2.9"], &[], 5432)]));
        world.settle_quietly();
        assert_eq!(slices(&world), ["192.0.2.9 : 5432"]);
        let skipped = |endpoints: &mut Value, skip: &str| endpoints["metadata"]["labels"] = json!({ SKIP: skip });
        world.edit(&endpoints, |endpoints| skipped(endpoints, "true"));
        world.settle_quietly();
        assert!(slices(&world).is_empty());
        world.edit(&endpoints, |endpoints| skipped(endpoints, "false"));
        world.settle_quietly();
        assert_eq!(slices(&world).len(), 1);
        world.delete(&service);
        world.settle_quietly();
        assert!(world.root.get(&endpoints).is_none() && slices(&world).is_empty());
    }
}
