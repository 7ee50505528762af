//! Resolves a port of a Service to the ready endpoints that a master can connect to.
//!
//! **Invariant:** a pod is an endpoint only if it exists in the Service's own namespace.

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use objects::typed::{items, text};
use serde::Deserialize;
use state::resource::{ENDPOINT_SLICES, PODS, SERVICES};
use state::{Key, State};

use crate::backend::{BackendError, ServiceReference};
use crate::network::SERVICE_NAME;
use crate::object::record;

/// The place to which a master connects to reach a webhook or an aggregated API server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendEndpoint {
    /// A port of a pod, which is reached through the session of the pod's node.
    Pod {
        /// The storage key of the pod.
        key: Key,
        /// The UID of the pod.
        uid: String,
        /// The name of the node that runs the pod.
        node: String,
        /// The port of the pod.
        port: u16,
    },
    /// A host name or IP address outside the cluster, which the master connects to directly.
    Host {
        /// The host name or IP address.
        host: String,
        /// The TCP port.
        port: u16,
    },
}

/// The fields of an EndpointSlice that locate its endpoints. A slice is read for every call of a webhook, for which
/// decoding the whole `EndpointSlice` would cost several times as much.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialSlice {
    address_type: String,
    ports: Option<Vec<PartialPort>>,
    endpoints: Option<Vec<PartialEndpoint>>,
}

#[derive(Deserialize)]
struct PartialPort {
    name: Option<String>,
    port: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialEndpoint {
    addresses: Option<Vec<String>>,
    conditions: PartialConditions,
    target_ref: PartialReference,
}

#[derive(Default, Deserialize)]
struct PartialConditions {
    ready: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PartialReference {
    kind: String,
    name: String,
}

/// Returns whether a Service has any EndpointSlice, ready or not.
pub(super) fn has_slices(state: &State, service: &ServiceReference) -> bool {
    let label = (SERVICE_NAME, service.name.as_str());
    !state.list_by_labels(ENDPOINT_SLICES, &service.namespace, &[label]).is_empty()
}

/// Returns the name of a Service's TCP port with this number.
pub(super) fn port_name(spec: &ServiceSpec, number: u16) -> Option<&str> {
    let mut tcp_ports = items(&spec.ports).iter().filter(|port| matches!(text(&port.protocol), "" | "TCP"));
    let port = tcp_ports.find(|port| port.port == i32::from(number))?;
    Some(text(&port.name))
}

/// Returns the `spec` of the referenced Service. An unreadable Service is not served, so it counts as absent.
pub(super) fn service_spec(state: &State, service: &ServiceReference) -> Option<ServiceSpec> {
    let stored = state.get(&SERVICES.key(&service.namespace, &service.name))?;
    let service: Service = record::decode_or_skip(stored)?;
    Some(service.spec.unwrap_or_default())
}

/// Returns the ready endpoints in the first EndpointSlice of a Service that has any, so that the cost does not grow
/// with the Service. A slice of the Service's primary family is preferred, because some pods, or the master, may lack
/// the other family. The result is never empty.
///
/// # Errors
/// Fails if the Service or its port does not exist, or no endpoint is ready.
pub fn resolve(state: &State, service: &ServiceReference) -> Result<Vec<BackendEndpoint>, BackendError> {
    let name = &service.name;
    let Some(spec) = service_spec(state, service) else { return Err(BackendError::ServiceNotFound(name.clone())) };
    if text(&spec.type_) == "ExternalName" {
        return Ok(vec![BackendEndpoint::Host { host: text(&spec.external_name).to_owned(), port: service.port }]);
    }
    let Some(port_name) = port_name(&spec, service.port) else {
        return Err(BackendError::PortNotFound { name: name.clone(), port: service.port });
    };

    let primary_family = items(&spec.ip_families).first();
    let mut fallback = None;
    for (_, stored) in state.list_by_labels(ENDPOINT_SLICES, &service.namespace, &[(SERVICE_NAME, name.as_str())]) {
        let Some(slice) = record::typed::<PartialSlice>(stored) else { continue };
        let endpoints = ready_in(state, &service.namespace, &slice, port_name);
        if endpoints.is_empty() {
            continue;
        }
        if primary_family.is_none_or(|family| slice.address_type == *family) {
            return Ok(endpoints);
        }
        fallback.get_or_insert(endpoints);
    }
    fallback.ok_or_else(|| BackendError::NoEndpoints(name.clone()))
}

fn ready_in(state: &State, namespace: &str, slice: &PartialSlice, port_name: &str) -> Vec<BackendEndpoint> {
    let port = items(&slice.ports).iter().find(|port| text(&port.name) == port_name);
    let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { return Vec::new() };
    let ready = items(&slice.endpoints).iter().filter(|endpoint| endpoint.conditions.ready != Some(false));
    ready.filter_map(|endpoint| locate(state, namespace, endpoint, port)).collect()
}

/// Returns `None` for an endpoint without an address, and for one whose pod does not exist or has no node.
fn locate(state: &State, namespace: &str, endpoint: &PartialEndpoint, port: u16) -> Option<BackendEndpoint> {
    if endpoint.target_ref.kind != "Pod" {
        let host = items(&endpoint.addresses).first()?.clone();
        return Some(BackendEndpoint::Host { host, port });
    }

    let key = PODS.key(namespace, &endpoint.target_ref.name);
    let pod = &state.get(&key)?.header;
    if pod.node.is_empty() {
        return None;
    }
    Some(BackendEndpoint::Pod { uid: pod.uid.clone(), node: pod.node.clone(), key, port })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;

    #[test]
    fn endpoints_of_the_primary_family_are_preferred() {
        let mut world = ControllerTestHarness::new();
        let spec = json!({"clusterIP": "None", "ports": [{"port": 443}]});
        world.create(SERVICES, json!({"metadata": {"namespace": "default", "name": "hook"}, "spec": spec}));
        let service = ServiceReference { namespace: "default".into(), name: "hook".into(), port: 443 };
        for (name, family, address) in [("a", "IPv6", "2001:db8::1"), ("b", "IPv4", "192.0.2.1")] {
            let slice = json!({
                "metadata": {"namespace": "default", "name": name, "labels": {SERVICE_NAME: "hook"}},
                "addressType": family, "ports": [{"port": 8443}], "endpoints": [{"addresses": [address]}],
            });
            world.create(ENDPOINT_SLICES, slice);
            let expected = BackendEndpoint::Host { host: address.into(), port: 8443 };
            assert_eq!(resolve(&world.state, &service), Ok(vec![expected]));
        }
    }
}
