//! Resolves a port of a Service to the ready endpoints that a master can connect to.
//!
//! **Invariant:** a pod is an endpoint only if it exists in the Service's own namespace.

use objects::meta;
use serde_json::Value;
use state::resource::{ENDPOINT_SLICES, PODS, SERVICES};
use state::{Key, State};

use crate::backend::{BackendError, ServiceReference};
use crate::controllers::network::endpointslice::SERVICE_NAME;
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

/// Returns whether a Service has any EndpointSlice, ready or not.
pub(super) fn has_slices(state: &State, service: &ServiceReference) -> bool {
    let label = (SERVICE_NAME, service.name.as_str());
    !state.list_by_labels(ENDPOINT_SLICES, &service.namespace, &[label]).is_empty()
}

/// Returns the name of the Service's TCP port with the referenced number.
pub(super) fn port_name<'a>(object: &'a Value, service: &ServiceReference) -> Option<&'a str> {
    let is_tcp = |port: &&Value| matches!(meta::text(port, &["protocol"]), "" | "TCP");
    let port = meta::list(object, &["spec", "ports"]).iter().filter(is_tcp).find(|port| port["port"] == service.port);
    port.map(|port| meta::text(port, &["name"]))
}

/// Returns the referenced Service as JSON. An unreadable one is not served, so it counts as absent.
pub(super) fn find_service(state: &State, service: &ServiceReference) -> Option<Value> {
    record::parse_or_skip(state.get(&SERVICES.key(&service.namespace, &service.name))?)
}

/// Returns the ready endpoints in the first EndpointSlice of a Service that has any, so that the cost does not grow
/// with the Service. A slice of the Service's primary family is preferred, because some pods, or the master, may lack
/// the other family. The result is never empty.
///
/// # Errors
/// Fails if the Service or its port does not exist, or no endpoint is ready.
pub fn resolve(state: &State, service: &ServiceReference) -> Result<Vec<BackendEndpoint>, BackendError> {
    let name = || service.name.clone();
    let object = find_service(state, service).ok_or_else(|| BackendError::ServiceNotFound(name()))?;
    if meta::text(&object, &["spec", "type"]) == "ExternalName" {
        let host = meta::text(&object, &["spec", "externalName"]).to_owned();
        return Ok(vec![BackendEndpoint::Host { host, port: service.port }]);
    }
    let port = port_name(&object, service);
    let port = port.ok_or_else(|| BackendError::PortNotFound { name: name(), port: service.port })?;
    let label = (SERVICE_NAME, service.name.as_str());
    let slices = state.list_by_labels(ENDPOINT_SLICES, &service.namespace, &[label]);
    let primary = meta::list(&object, &["spec", "ipFamilies"]).first();
    let mut fallback = None;
    for slice in slices.iter().filter_map(|(_, slice)| record::parse_or_skip(slice)) {
        let endpoints = ready_in(state, &service.namespace, &slice, port);
        if endpoints.is_empty() {
            continue;
        }
        if primary.is_none_or(|family| slice["addressType"] == *family) {
            return Ok(endpoints);
        }
        fallback.get_or_insert(endpoints);
    }
    fallback.ok_or_else(|| BackendError::NoEndpoints(name()))
}

fn ready_in(state: &State, namespace: &str, slice: &Value, port_name: &str) -> Vec<BackendEndpoint> {
    let port = meta::list(slice, &["ports"]).iter().find(|port| meta::text(port, &["name"]) == port_name);
    let Some(port) = port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok()) else { return Vec::new() };
    let ready = meta::list(slice, &["endpoints"]).iter().filter(|endpoint| endpoint["conditions"]["ready"] != false);
    let endpoints = ready.filter_map(|endpoint| {
        if endpoint["targetRef"]["kind"] != "Pod" {
            return Some(BackendEndpoint::Host { host: endpoint["addresses"][0].as_str()?.to_owned(), port });
        }
        let key = PODS.key(namespace, meta::text(endpoint, &["targetRef", "name"]));
        let pod = state.get(&key).filter(|pod| !pod.header.node.is_empty())?;
        Some(BackendEndpoint::Pod { uid: pod.header.uid.clone(), node: pod.header.node.clone(), key, port })
    });
    endpoints.collect()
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
