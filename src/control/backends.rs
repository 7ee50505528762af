//! Which pods are behind a Service, and at which ports: the one answer that its EndpointSlices and its Endpoints are written
//! from.

use std::collections::BTreeMap;

use objects::{meta, selector::LabelSelector};
use serde_json::{Map, Value, json};
use state::{Event, Key, Record, State};

use crate::{emit, json, record};

/// A Service with more than this many ports is limited to [`PORTS_TIMES_PODS_MAX`].
const ORDINARY_PORTS_MAX: usize = 20;
/// The largest product of a Service's ports and its endpoints.
const PORTS_TIMES_PODS_MAX: usize = 200_000;

/// A pod that a Service selects, that has an address and has not ended.
pub struct Backend<'a> {
    pub address: &'a str,
    pub ready: bool,
    /// It is being deleted.
    pub terminating: bool,
    /// The name that DNS knows it by below the Service's; empty where there is none.
    pub hostname: String,
    /// What the Service's ports mean on this pod, each with `name`, `protocol` and `port`.
    pub ports: Vec<Value>,
    pub node: &'a str,
    pub uid: &'a str,
    pod: &'a Key,
}

impl Backend<'_> {
    /// The `targetRef`.
    pub fn reference(&self) -> Value {
        json!({ "kind": "Pod", "namespace": self.pod.namespace, "name": self.pod.name, "uid": self.uid })
    }
}

/// The selector of a Service; `None` where it has none, or is only a name for another host.
pub fn selector_of(service: &Value) -> Option<LabelSelector> {
    let pairs = meta::strings(service, &["spec", "selector"]);
    let external = json::text(service, "spec.type") == "ExternalName";
    (!pairs.is_empty() && !external).then(|| LabelSelector::from_map(&pairs))
}

pub fn is_headless(service: &Value) -> bool {
    json::text(service, "spec.clusterIP") == "None"
}

/// The number of pods that may be behind this Service.
pub fn limit(service: &Value) -> usize {
    match json::items(service, "spec.ports").len() {
        0..=ORDINARY_PORTS_MAX => usize::MAX,
        ports => PORTS_TIMES_PODS_MAX / ports,
    }
}

/// The pods behind the Service at this key, up to its [`limit`]. Costs what its own pods cost.
pub fn of<'a>(root: &'a State, key: &'a Key, service: &Value, selector: &LabelSelector) -> Vec<Backend<'a>> {
    let ports = json::items(service, "spec.ports");
    let named = ports.iter().any(|port| port.get("targetPort").is_some_and(Value::is_string));
    let below = format!("\"subdomain\":\"{}\"", key.name);
    let mut pods = emit::selected(root, ("", "pods"), &key.namespace, selector);
    pods.retain(|(_, pod)| !emit::is_finished(pod) && !emit::field(pod, "status.podIP").is_empty());
    if pods.len() > limit(service) {
        pods.sort_by_key(|(_, pod)| (!emit::is_ready(pod), pod.created));
        pods.truncate(limit(service));
    }
    let backends = pods.into_iter().map(|(pod_key, pod)| {
        // Names of ports and hosts stand only in the body, which few Services make it worth to parse.
        let is_below = std::str::from_utf8(&pod.body).is_ok_and(|body| body.contains(&below));
        let object = if named || is_below { record::parse(pod) } else { Value::Null };
        let is_below = json::text(&object, "spec.subdomain") == key.name;
        let by_name = ports_by_name(&object);
        Backend {
            address: emit::field(pod, "status.podIP"),
            ready: emit::field(pod, "ready") == "true",
            terminating: pod.header.deletion_ms != 0,
            hostname: if is_below { json::text(&object, "spec.hostname").to_owned() } else { String::new() },
            ports: ports.iter().filter_map(|port| resolve(port, &by_name)).collect(),
            node: &pod.header.node,
            uid: &pod.header.uid,
            pod: pod_key,
        }
    });
    // A `hostNetwork` pod on a machine without a network has a loopback address, which the API rejects as an endpoint.
    backends.filter(|backend| objects::kinds::is_endpoint_address(backend.address)).collect()
}

/// The named ports of a pod's containers and sidecars.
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

/// A Service's port on one pod; `None` where the pod has no port of that name.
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

/// The Services that the change of a pod concerns: none where it changes nothing that a [`Backend`] says.
pub fn services_of_pod(root: &State, event: &Event) -> Vec<Key> {
    if let (Some(old), Some(new)) = (&event.old, &event.new) {
        let seen = |pod: &Record| {
            let fields = ["status.podIP", "status.phase", "ready"].map(|name| emit::field(pod, name).to_owned());
            (fields, pod.header.labels.clone(), pod.header.deletion_ms != 0, pod.header.node.clone())
        };
        if seen(old) == seen(new) {
            return Vec::new();
        }
    }
    let concerns = |service: &Record| {
        let selector = selector_of(&record::parse(service));
        [&event.old, &event.new]
            .into_iter()
            .flatten()
            .any(|pod| selector.as_ref().is_some_and(|selector| emit::is_selected(selector, pod)))
    };
    let mut found: Vec<Key> = [&event.old, &event.new]
        .into_iter()
        .flatten()
        .flat_map(|pod| root.selecting("", "services", &event.key.namespace, &pod.header.labels))
        .filter(|(_, service)| concerns(service))
        .map(|(key, _)| key.clone())
        .collect();
    found.sort_unstable();
    found.dedup();
    found
}
