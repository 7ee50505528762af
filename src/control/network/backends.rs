//! Selects the pods behind a Service and resolves their ports. Both the EndpointSlice and the Endpoints controller use
//! the result.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::ip::IpFamily;
use objects::selector::LabelSelector;
use objects::typed::{items, text};
use serde::Deserialize;
use state::resource::{PODS, SERVICES};
use state::{ChangeEvent, Key, Record, State};

use crate::object::header::PodHeader;
use crate::object::{query, record};

/// The label that marks the Endpoints and EndpointSlices of a headless Service.
pub const HEADLESS: &str = "service.kubernetes.io/headless";
/// A Service with more than this many ports is subject to `MAX_PORTS_TIMES_PODS`.
const MAX_UNLIMITED_PORTS: usize = 20;
/// Maximum product of a Service's number of ports and its number of endpoints.
const MAX_PORTS_TIMES_PODS: usize = 200_000;

/// A pod that a Service selects, and that has an IP address and has not finished.
pub struct ServiceEndpointPod<'a> {
    /// The IP address of the backend pod, in canonical form.
    pub address: String,
    /// Whether the backend pod's Ready condition is true.
    pub ready: bool,
    /// Whether the backend pod has a deletion timestamp.
    pub terminating: bool,
    /// The pod's DNS host name under the Service's domain, if it has one.
    pub hostname: Option<String>,
    /// The Service's ports, resolved for this pod.
    pub ports: Vec<ServiceBackendPort>,
    /// Name of the node on which the backend pod runs.
    pub node: &'a str,
    /// UID of the backend pod.
    pub uid: &'a str,
    pod: &'a Key,
}

impl ServiceEndpointPod<'_> {
    /// Returns the endpoint's `targetRef`, which refers to the pod.
    pub fn target_ref(&self) -> ObjectReference {
        ObjectReference {
            kind: Some("Pod".into()),
            namespace: Some(self.pod.namespace.clone()),
            name: Some(self.pod.name.clone()),
            uid: Some(self.uid.into()),
            ..ObjectReference::default()
        }
    }
}

/// The port on which a backend serves one port of a Service. Unlike the API's `EndpointPort` it is ordered, so that
/// backends can be grouped by it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceBackendPort {
    /// The name of the Service's port; empty if it has none.
    pub name: String,
    /// The IP protocol: `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port number on the backend.
    pub port: i32,
    /// The application protocol of the Service's port, such as `kubernetes.io/h2c`.
    pub app_protocol: Option<String>,
}

/// The fields of a pod that backends need and its header lacks. Decoding the whole `Pod` for every backend of a large
/// Service would cost several times as much.
#[derive(Default, Deserialize)]
struct PartialPod {
    spec: PartialPodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialPodSpec {
    hostname: String,
    subdomain: String,
    containers: Vec<PartialContainer>,
    init_containers: Vec<PartialContainer>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialContainer {
    restart_policy: String,
    ports: Vec<PartialPort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialPort {
    name: String,
    protocol: String,
    container_port: i32,
}

/// Returns a Service's pod selector, or `None` if it has none or is of type ExternalName.
pub fn selector_of(service: &Service) -> Option<LabelSelector> {
    let spec = service.spec.as_ref().filter(|spec| text(&spec.type_) != "ExternalName")?;
    spec.selector.as_ref().filter(|pairs| !pairs.is_empty()).map(LabelSelector::from_map)
}

/// Returns a Service's `spec.ports`.
pub fn ports_of(service: &Service) -> &[ServicePort] {
    service.spec.as_ref().map(|spec| items(&spec.ports)).unwrap_or_default()
}

/// Returns whether a Service publishes its pods as ready whatever their state (`spec.publishNotReadyAddresses`).
pub fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses == Some(true))
}

/// Returns the labels that Endpoints and EndpointSlices inherit from their Service.
pub fn inherited_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    if service.spec.as_ref().is_some_and(|spec| text(&spec.cluster_ip) == "None") {
        labels.insert(HEADLESS.into(), String::new());
    }
    labels
}

/// Returns the maximum number of backend pods for a Service with this number of ports.
pub fn max_backends(ports: usize) -> usize {
    if ports <= MAX_UNLIMITED_PORTS { usize::MAX } else { MAX_PORTS_TIMES_PODS / ports }
}

/// Returns the backend pods of a Service in its primary family, up to [`max_backends`]. The cost is proportional to the
/// number of selected pods.
pub fn list_for_service<'a>(
    state: &'a State,
    key: &'a Key,
    service: &Service,
    selector: &LabelSelector,
) -> Vec<ServiceEndpointPod<'a>> {
    let primary = super::service_families(service)[0];
    from_pods(key, service, primary, query::selected(state, PODS, &key.namespace, selector))
}

/// Returns the backends of one family among `pods`, which the Service at `key` selects, up to [`max_backends`].
pub(crate) fn from_pods<'a>(
    key: &Key,
    service: &Service,
    family: IpFamily,
    mut pods: Vec<(&'a Key, &'a Arc<Record>)>,
) -> Vec<ServiceEndpointPod<'a>> {
    let ports = ports_of(service);
    let has_named_target = ports.iter().any(|port| matches!(port.target_port, Some(IntOrString::String(_))));
    let subdomain_json = format!("\"subdomain\":\"{}\"", key.name);
    pods.retain(|(_, pod)| is_backend_in(pod, family));
    if pods.len() > max_backends(ports.len()) {
        pods.sort_by_key(|(_, pod)| (!PodHeader::new(pod).is_ready(), pod.created));
        pods.truncate(max_backends(ports.len()));
    }

    let mut backends = Vec::with_capacity(pods.len());
    for (pod_key, pod) in pods {
        let header = PodHeader::new(pod);
        let Some(address) = header.address_in(family).map(|address| address.to_string()) else { continue };
        // A `hostNetwork` pod on a machine without a network has a loopback address, which the API rejects.
        if !objects::kinds::is_endpoint_address(&address) {
            continue;
        }

        // The body is parsed only for the Services that need it. A damaged pod has no named ports and no host name,
        // and does not keep the other pods from being published.
        let needs_body = has_named_target || str::from_utf8(&pod.body).is_ok_and(|body| body.contains(&subdomain_json));
        let body: Option<PartialPod> = if needs_body { record::typed(pod) } else { None };
        let spec = body.unwrap_or_default().spec;
        let by_name = ports_by_name(&spec);
        let has_hostname = spec.subdomain == key.name && !spec.hostname.is_empty();
        backends.push(ServiceEndpointPod {
            address,
            ready: header.is_ready(),
            terminating: pod.header.deletion_ms != 0,
            hostname: if has_hostname { Some(spec.hostname.clone()) } else { None },
            ports: ports.iter().filter_map(|port| resolve(port, &by_name)).collect(),
            node: &pod.header.node,
            uid: &pod.header.uid,
            pod: pod_key,
        });
    }
    backends
}

/// Returns whether a pod has an IP address and has not finished.
pub(crate) fn may_be_backend(pod: &Record) -> bool {
    !PodHeader::new(pod).is_finished() && !PodHeader::new(pod).pod_ip().is_empty()
}

/// Returns whether a pod has an IP address of the family and has not finished.
pub(crate) fn is_backend_in(pod: &Record, family: IpFamily) -> bool {
    may_be_backend(pod) && PodHeader::new(pod).address_in(family).is_some()
}

/// Returns the ports of a pod's containers and sidecars by name.
fn ports_by_name(spec: &PartialPodSpec) -> BTreeMap<&str, Vec<&PartialPort>> {
    let sidecars = spec.init_containers.iter().filter(|container| container.restart_policy == "Always");
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for port in spec.containers.iter().chain(sidecars).flat_map(|container| &container.ports) {
        by_name.entry(port.name.as_str()).or_default().push(port);
    }
    by_name
}

/// Resolves a Service port on one pod. Returns `None` if the pod has no port with the target name.
fn resolve(port: &ServicePort, by_name: &BTreeMap<&str, Vec<&PartialPort>>) -> Option<ServiceBackendPort> {
    let protocol = match text(&port.protocol) {
        "" => "TCP",
        protocol => protocol,
    };
    let number = match &port.target_port {
        Some(IntOrString::String(name)) => {
            let mut named = by_name.get(name.as_str())?.iter();
            named.find(|port| port.protocol == protocol || port.protocol.is_empty())?.container_port
        }
        Some(IntOrString::Int(0)) | None => port.port,
        Some(IntOrString::Int(number)) => *number,
    };
    Some(ServiceBackendPort {
        name: text(&port.name).into(),
        protocol: protocol.into(),
        port: number,
        app_protocol: port.app_protocol.clone(),
    })
}

/// Returns whether two versions of a pod agree in all the header fields that endpoints use.
fn is_same_backend(old: &Record, new: &Record) -> bool {
    let before = PodHeader::new(old);
    let after = PodHeader::new(new);
    before.pod_ip() == after.pod_ip()
        && before.phase() == after.phase()
        && before.is_ready() == after.is_ready()
        && (old.header.deletion_ms == 0) == (new.header.deletion_ms == 0)
        && before.pod_ips() == after.pod_ips()
        && old.header.node == new.header.node
        && old.header.labels == new.header.labels
}

/// Returns the Services that a pod event affects. The list is empty if no field that endpoints use has changed.
pub fn services_of_pod(state: &State, event: &ChangeEvent) -> Vec<Key> {
    if event.old.as_ref().zip(event.new.as_ref()).is_some_and(|(old, new)| is_same_backend(old, new)) {
        return Vec::new();
    }
    // A pod is created and bound without an address, and is no backend until it has one.
    let versions = [event.old.as_deref(), event.new.as_deref()].map(|pod| pod.filter(|pod| may_be_backend(pod)));
    services_selecting(state, &event.key.namespace, versions)
}

/// Returns the Services of a namespace that select either version of a pod.
pub fn services_selecting(state: &State, namespace: &str, versions: [Option<&Record>; 2]) -> Vec<Key> {
    let versions = || versions.into_iter().flatten();
    let candidates = BTreeMap::from_iter(
        versions().flat_map(|pod| state.selector_candidates(SERVICES, namespace, &pod.header.labels)),
    );
    // A damaged Service is enqueued, so that reconciling it reports the error.
    let is_affected = |service: &Record| {
        record::decode_or_skip(service).is_none_or(|service| {
            selector_of(&service).is_some_and(|selector| versions().any(|pod| query::is_selected(&selector, pod)))
        })
    };
    candidates.into_iter().filter(|(_, service)| is_affected(service)).map(|(key, _)| key.clone()).collect()
}
