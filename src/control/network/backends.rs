//! Selects the pods behind a Service and resolves their ports. Both the EndpointSlice and the Endpoints controller use
//! the result.

use std::collections::BTreeMap;

use objects::{meta, selector::LabelSelector};
use serde_json::{Map, Value, json};
use state::{ChangeEvent, Key, Record, State};

use crate::object::{emit, json, record};

/// A Service with more than this many ports is subject to `MAX_PORTS_TIMES_PODS`.
const MAX_UNLIMITED_PORTS: usize = 20;
/// Maximum product of a Service's number of ports and its number of endpoints.
const MAX_PORTS_TIMES_PODS: usize = 200_000;

/// A pod that a Service selects, and that has an IP address and has not finished.
pub struct ServiceBackend<'a> {
    /// The IP address of the backend pod.
    pub address: &'a str,
    /// Whether the backend pod's Ready condition is true.
    pub ready: bool,
    /// Whether the backend pod has a deletion timestamp.
    pub terminating: bool,
    /// The pod's DNS host name under the Service's domain; empty if it has none.
    pub hostname: String,
    /// The Service's ports resolved for this pod, each with `name`, `protocol` and `port`.
    pub ports: Vec<Value>,
    /// Name of the node on which the backend pod runs.
    pub node: &'a str,
    /// UID of the backend pod.
    pub uid: &'a str,
    pod: &'a Key,
}

impl ServiceBackend<'_> {
    /// Returns the endpoint's `targetRef`, which refers to the pod.
    pub fn target_ref(&self) -> Value {
        json!({ "kind": "Pod", "namespace": self.pod.namespace, "name": self.pod.name, "uid": self.uid })
    }
}

/// Returns a Service's pod selector, or `None` if it has none or is of type ExternalName.
pub fn selector_of(service: &Value) -> Option<LabelSelector> {
    let pairs = meta::strings(service, &["spec", "selector"]);
    let external = json::text(service, "spec.type") == "ExternalName";
    (!pairs.is_empty() && !external).then(|| LabelSelector::from_map(&pairs))
}

/// Returns whether a Service is headless (`clusterIP: None`).
pub fn is_headless(service: &Value) -> bool {
    json::text(service, "spec.clusterIP") == "None"
}

/// Returns the maximum number of backend pods for this Service.
pub fn max_backends(service: &Value) -> usize {
    match json::items(service, "spec.ports").len() {
        0..=MAX_UNLIMITED_PORTS => usize::MAX,
        ports => MAX_PORTS_TIMES_PODS / ports,
    }
}

/// Returns the backend pods of a Service, up to `max_backends`. The cost is proportional to the number of selected
/// pods.
pub fn list_for_service<'a>(
    state: &'a State,
    key: &'a Key,
    service: &Value,
    selector: &LabelSelector,
) -> Vec<ServiceBackend<'a>> {
    let ports = json::items(service, "spec.ports");
    let named = ports.iter().any(|port| port.get("targetPort").is_some_and(Value::is_string));
    let subdomain_json = format!("\"subdomain\":\"{}\"", key.name);
    let mut pods = emit::selected(state, ("", "pods"), &key.namespace, selector);
    pods.retain(|(_, pod)| !emit::is_finished(pod) && !emit::field(pod, "status.podIP").is_empty());
    if pods.len() > max_backends(service) {
        pods.sort_by_key(|(_, pod)| (!emit::is_ready(pod), pod.created));
        pods.truncate(max_backends(service));
    }
    let backends = pods.into_iter().map(|(pod_key, pod)| {
        // Port names and host names are only in the pod's body, which is parsed only for the few Services that need
        // them.
        let is_in_subdomain = std::str::from_utf8(&pod.body).is_ok_and(|body| body.contains(&subdomain_json));
        let object = if named || is_in_subdomain { record::parse(pod) } else { Value::Null };
        let is_in_subdomain = json::text(&object, "spec.subdomain") == key.name;
        let by_name = ports_by_name(&object);
        ServiceBackend {
            address: emit::field(pod, "status.podIP"),
            ready: emit::field(pod, "ready") == "true",
            terminating: pod.header.deletion_ms != 0,
            hostname: if is_in_subdomain { json::text(&object, "spec.hostname").to_owned() } else { String::new() },
            ports: ports.iter().filter_map(|port| resolve(port, &by_name)).collect(),
            node: &pod.header.node,
            uid: &pod.header.uid,
            pod: pod_key,
        }
    });
    // A `hostNetwork` pod on a machine without a network has a loopback address, which the API rejects as an endpoint.
    backends.filter(|backend| objects::kinds::is_endpoint_address(backend.address)).collect()
}

/// Returns the ports of a pod's containers and sidecars by name.
fn ports_by_name(pod: &Value) -> BTreeMap<&str, Vec<&Value>> {
    let inits = json::items(pod, "spec.initContainers").iter();
    let sidecars = inits.filter(|container| json::text(container, "restartPolicy") == "Always");
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for container in json::items(pod, "spec.containers").iter().chain(sidecars) {
        for port in json::items(container, "ports") {
            by_name.entry(json::text(port, "name")).or_default().push(port);
        }
    }
    by_name
}

/// Resolves a Service port on one pod. Returns `None` if the pod has no port with the target name.
fn resolve(port: &Value, by_name: &BTreeMap<&str, Vec<&Value>>) -> Option<Value> {
    let protocol = match json::text(port, "protocol") {
        "" => "TCP",
        protocol => protocol,
    };
    let number = match port.get("targetPort") {
        Some(Value::String(name)) => by_name
            .get(name.as_str())?
            .iter()
            .find(|port| matches!(json::text(port, "protocol"), p if p == protocol || p.is_empty()))
            .and_then(|port| json::int(port, "containerPort"))?,
        Some(target) if target.as_i64().is_some_and(|number| number != 0) => target.as_i64()?,
        _ => json::int(port, "port")?,
    };
    let mut out = Map::new();
    out.insert("name".to_owned(), json::text(port, "name").into());
    out.insert("protocol".to_owned(), protocol.into());
    out.insert("port".to_owned(), number.into());
    if let Some(app) = port.get("appProtocol").filter(|app| !app.is_null()) {
        out.insert("appProtocol".to_owned(), app.clone());
    }
    Some(Value::Object(out))
}

/// Returns the Services that a pod event affects. The list is empty if no field that endpoints use has changed.
pub fn services_of_pod(state: &State, event: &ChangeEvent) -> Vec<Key> {
    if let (Some(old), Some(new)) = (&event.old, &event.new) {
        let endpoint_fields = |pod: &Record| {
            let fields = ["status.podIP", "status.phase", "ready"].map(|name| emit::field(pod, name).to_owned());
            (fields, pod.header.labels.clone(), pod.header.deletion_ms != 0, pod.header.node.clone())
        };
        if endpoint_fields(old) == endpoint_fields(new) {
            return Vec::new();
        }
    }
    let selects_pod = |service: &Record| {
        let selector = selector_of(&record::parse(service));
        [&event.old, &event.new]
            .into_iter()
            .flatten()
            .any(|pod| selector.as_ref().is_some_and(|selector| emit::is_selected(selector, pod)))
    };
    let mut found: Vec<Key> = [&event.old, &event.new]
        .into_iter()
        .flatten()
        .flat_map(|pod| state.selector_candidates("", "services", &event.key.namespace, &pod.header.labels))
        .filter(|(_, service)| selects_pod(service))
        .map(|(key, _)| key.clone())
        .collect();
    found.sort_unstable();
    found.dedup();
    found
}
