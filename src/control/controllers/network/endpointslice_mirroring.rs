//! Mirrors the user-managed Endpoints of a Service without a selector to EndpointSlices, for clients that read only
//! slices. Counterpart of `pkg/controller/endpointslicemirroring`.
//!
//! **Invariant:** a mirrored slice is deleted with its Endpoints. Mirrored slices prove that a Service existed, so if
//! that Service is gone, its Endpoints are deleted too, as in Kubernetes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{EndpointPort, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use objects::ip::IpFamily;
use objects::typed::{self, DecodeError, items, text};
use state::resource::{ENDPOINT_SLICES, ENDPOINTS, SERVICES};
use state::{ChangeEvent, Key, State};

use super::endpoints::sibling_key;
use super::endpointslice::{self, MANAGED_BY};
use crate::controllers::keys_of;
use crate::network::SERVICE_NAME;
use crate::network::backends::ServiceBackendPort;
use crate::object::{budget, event, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label that exempts an Endpoints object from mirroring if its value is `true`.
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
    watches: &[SERVICES, ENDPOINTS, ENDPOINT_SLICES],
    keys: |state, event: &ChangeEvent| match event.key.resource.as_str() {
        "endpointslices" => endpointslice::owner_keys(state, event, ENDPOINTS),
        _ => vec![sibling_key(&event.key, ENDPOINTS)],
    },
    reconcile,
    resync: |state| keys_of(state, ENDPOINTS),
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|endpoints| endpoints.header.deletion_ms == 0) else { return Ok(plan) };
    let slices = endpointslice::owned_slices(state, &current.header.uid, MANAGER);
    let Some(service) = state.get(&sibling_key(key, SERVICES)) else {
        if !slices.is_empty() {
            plan.delete(key, current, cx);
        }
        return Ok(plan);
    };

    // The selector of an ExternalName Service counts too, because its Endpoints are left over from its pods.
    let selector = record::decode::<Service>(service)?.spec.and_then(|spec| spec.selector);
    let may_mirror =
        selector.is_none_or(|pairs| pairs.is_empty()) && current.header.labels.get(SKIP_MIRROR) != Some("true");
    let endpoints = if may_mirror { Some(record::read::<Endpoints>(current)?) } else { None };
    let desired = endpoints.as_deref().map(desired_slices).unwrap_or_default();
    let endpoints = match endpoints {
        Some(endpoints) if !desired.is_empty() => endpoints,
        _ => {
            plan.writes.extend(slices.into_iter().map(|(key, slice)| write::remove(key, slice)));
            return Ok(plan);
        }
    };

    let readable_slices = budget::readable_count(slices.iter().map(|&(_, slice)| &**slice));
    if desired.len() > MAX_SLICES || readable_slices < slices.len() {
        let message = format!(
            "subsets are not mirrored: the limit is {MAX_SLICES} EndpointSlices of {} bytes together",
            budget::MAX_READ_BYTES
        );
        plan.writes.extend(event::warn_once(state, endpoints.raw(), (CONTROLLER.name, "LimitExceeded"), &message, cx));
        return Ok(plan);
    }

    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.extend([(SERVICE_NAME.into(), key.name.clone()), (MANAGED_BY.into(), MANAGER.into())]);
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| !UNMIRRORED_ANNOTATIONS.contains(&name.as_str()));
    let annotations = if annotations.is_empty() { None } else { Some(annotations) };

    let mut unmatched = Vec::new();
    for (slice_key, record) in slices {
        unmatched.push((slice_key, record, record::decode::<EndpointSlice>(record)?));
    }

    for mut slice in desired {
        if plan.writes.is_full() {
            return Ok(plan);
        }

        // Prefer an existing slice with the same endpoints, then any with the same address type and ports.
        let is_reusable = |other: &EndpointSlice| {
            other.address_type == slice.address_type && items(&other.ports) == items(&slice.ports)
        };
        let equal = unmatched.iter().position(|(.., other)| is_reusable(other) && other.endpoints == slice.endpoints);
        let found = equal.or_else(|| unmatched.iter().position(|(.., other)| is_reusable(other)));
        let Some((slice_key, record, _)) = found.map(|index| unmatched.swap_remove(index)) else {
            slice.metadata.labels = Some(labels.clone());
            slice.metadata.annotations = annotations.clone();
            plan.writes.push(endpointslice::create_slice(key, typed::controller_reference(&*endpoints), slice, cx));
            continue;
        };

        let mut existing = record::read::<EndpointSlice>(record)?;
        let edited = existing.edit();
        edited.endpoints = slice.endpoints;
        edited.metadata.labels = Some(labels.clone());
        edited.metadata.annotations = annotations.clone();
        let update = existing.changed().and_then(|mut json| write::update_spec(slice_key, record, &mut json, cx));
        plan.writes.extend(update);
    }

    plan.writes.extend(unmatched.into_iter().map(|(key, slice, _)| write::remove(key, slice)));
    Ok(plan)
}

/// Returns the slices that mirror the Endpoints, without their metadata.
fn desired_slices(endpoints: &Endpoints) -> Vec<EndpointSlice> {
    if typed::annotation(&endpoints.metadata, LEADER_ELECTION_ANNOTATION).is_some_and(|leader| !leader.is_empty()) {
        return Vec::new();
    }

    let mut groups = BTreeMap::<(&str, Vec<ServiceBackendPort>), Vec<Endpoint>>::new();
    for subset in items(&endpoints.subsets) {
        let mut by_address_type = BTreeMap::<&str, Vec<Endpoint>>::new();
        for (addresses, ready) in [(&subset.addresses, true), (&subset.not_ready_addresses, false)] {
            for address in items(addresses).iter().cloned() {
                // Unlike Endpoints, a slice accepts only the canonical form of an address.
                let Ok(ip) = address.ip.parse::<IpAddr>() else { continue };
                by_address_type.entry(IpFamily::of(ip).name()).or_default().push(Endpoint {
                    addresses: vec![ip.to_string()],
                    conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
                    hostname: address.hostname,
                    node_name: address.node_name,
                    target_ref: address.target_ref,
                    ..Endpoint::default()
                });
            }
        }

        let ports = endpointslice::sorted_ports(items(&subset.ports).iter().map(backend_port).collect());
        for (address_type, endpoints) in by_address_type {
            groups.entry((address_type, ports.clone())).or_default().extend(endpoints);
        }
    }

    let slices = groups.iter().flat_map(|((address_type, ports), endpoints)| {
        let chunks = endpoints.chunks(MAX_ENDPOINTS_PER_SLICE);
        chunks.map(move |chunk| endpointslice::new_slice(address_type, ports, chunk.to_vec()))
    });
    slices.collect()
}

fn backend_port(port: &EndpointPort) -> ServiceBackendPort {
    ServiceBackendPort {
        name: text(&port.name).into(),
        protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
        port: port.port,
        app_protocol: port.app_protocol.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::harness::ControllerTestHarness;
    use crate::object::json;

    /// Addresses and ports of each mirrored slice.
    fn slices(world: &ControllerTestHarness) -> Vec<String> {
        let slices = world.list(ENDPOINT_SLICES, "default").into_iter().map(|(_, slice)| slice);
        let slices = slices.filter(|slice| json::entry(slice, "metadata.labels", MANAGED_BY) == Some(MANAGER));
        let mut all: Vec<String> = slices
            .map(|slice| {
                let endpoints = json::items(&slice, "endpoints").iter().map(|endpoint| {
                    let ready = if endpoint["conditions"]["ready"] == true { "" } else { "?" };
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
        let mut world = ControllerTestHarness::new();
        let subset = |ready: &[&str], not: &[&str], port: u16| {
            let list = |ips: &[&str]| ips.iter().map(|ip| json!({ "ip": ip })).collect::<Vec<_>>();
            json!({ "addresses": list(ready), "notReadyAddresses": list(not), "ports": [{ "port": port }] })
        };
        let subsets =
            json!([subset(&["192.0.2.1", "2001:DB8:0::1"], &["192.0.2.2"], 5432), subset(&["192.0.2.3"], &[], 5433),]);
        let metadata = json!({ "name": "db", "namespace": "default" });
        // The Endpoints may be created before the Service.
        let endpoints = world.create(ENDPOINTS, json!({ "metadata": metadata, "subsets": subsets }));
        world.settle_and_verify();
        assert!(slices(&world).is_empty());
        let service = world.create(SERVICES, json!({ "metadata": metadata, "spec": { "ports": [{ "port": 5432 }] } }));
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
