//! The evidence that the pods of a silent node still serve, and the probes by which other nodes collect it.
//!
//! A kernel answers pings and accepts connections for a frozen machine, so only the response of a process counts.
//!
//! **Invariant:** a probe goes only to an address in the silent node's pod CIDR. Its headers, which can hold
//! credentials, never reach another node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::typed::{items, text};
use state::resource::NETWORK_POLICIES;
use state::{Key, Record, State};

use crate::failover::fence::lease;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, record};

/// Maximum number of pods of one node that are probed.
const MAX_PROBES: usize = 8;
/// Maximum number of pods of one node that are decoded in search of probes.
const MAX_DECODED_PODS: usize = 128;
/// Larger pods are not decoded, and so not probed.
const MAX_POD_BYTES: u64 = 64 << 10;
/// A probe with a longer path or service name is not sent.
const MAX_PATH_BYTES: usize = 256;

/// What the probes of other nodes show about a silent node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// A pod or the dataplane responds.
    Serving,
    /// The kernel answers, but neither the pods nor the dataplane do.
    Frozen,
    /// There has been no evidence either way for as long as Kubernetes keeps the endpoints of a silent node.
    Missing,
}

impl Evidence {
    /// Returns the evidence that a Node records. Only an Unknown Node has any.
    pub fn of(node: &Record) -> Option<Self> {
        let header = NodeHeader::new(node);
        if !header.is_unknown() {
            return None;
        }
        let all = [Self::Serving, Self::Frozen, Self::Missing];
        all.into_iter().find(|evidence| evidence.as_str() == header.evidence())
    }

    /// Returns the value of the Node's annotation.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Frozen => "frozen",
            Self::Missing => "missing",
        }
    }
}

/// The protocol of a [`RemoteProbe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// An HTTP GET request.
    Http,
    /// An HTTP GET request over TLS.
    Https,
    /// A gRPC health check.
    Grpc,
}

/// A readiness probe that another node can send.
#[derive(Debug, PartialEq, Eq)]
pub struct RemoteProbe {
    /// The kind of request.
    pub protocol: Protocol,
    /// The pod's IP address.
    pub address: Ipv4Addr,
    /// The TCP port.
    pub port: u16,
    /// The HTTP path or the gRPC service.
    pub path: String,
    /// The probe's `timeoutSeconds`.
    pub timeout_seconds: u32,
    /// Whether it is known that no NetworkPolicy drops the probe.
    pub is_unfiltered: bool,
}

impl RemoteProbe {
    /// Returns the first suitable probe of a pod on the pod network whose kubelet last reported it ready.
    pub(crate) fn of(pod: &Record) -> Option<Self> {
        let header = PodHeader::new(pod);
        if header.uses_host_network() || pod.stored_bytes() > MAX_POD_BYTES {
            return None;
        }
        let address: Ipv4Addr = header.pod_ip().parse().ok()?;

        // An unreadable pod gives no evidence.
        let decoded = record::decode_or_skip::<Pod>(pod)?;
        if !conditions::is_true(&decoded.status.as_ref()?.conditions, "ContainersReady") {
            return None;
        }
        decoded.spec.as_ref()?.containers.iter().find_map(|container| Self::of_container(container, address))
    }

    fn of_container(container: &Container, address: Ipv4Addr) -> Option<Self> {
        let probe = container.readiness_probe.as_ref()?;
        let build = |protocol: Protocol, port: i32, path: &str| {
            let port = u16::try_from(port).ok()?;
            let timeout_seconds = probe.timeout_seconds.map_or(1, i32::unsigned_abs);
            if path.len() > MAX_PATH_BYTES {
                return None;
            }
            Some(Self { protocol, address, port, path: path.to_owned(), timeout_seconds, is_unfiltered: false })
        };
        if let Some(call) = &probe.grpc {
            return build(Protocol::Grpc, call.port, text(&call.service));
        }

        // A probe of another host says nothing about this machine, and would let a tenant send requests from any node.
        let get = probe.http_get.as_ref().filter(|get| text(&get.host).is_empty())?;
        let port = match &get.port {
            IntOrString::Int(number) => *number,
            IntOrString::String(name) => {
                items(&container.ports).iter().find(|port| port.name.as_ref() == Some(name))?.container_port
            }
        };
        let protocol = if text(&get.scheme) == "HTTPS" { Protocol::Https } else { Protocol::Http };
        build(protocol, port, text(&get.path))
    }
}

fn pod_cidr(state: &State, node: &str) -> Option<Ipv4Net> {
    NodeHeader::new(state.get(&Key::node(node))?).pod_cidr().parse().ok()
}

/// Returns the address at which a node's dataplane serves DNS to other nodes, or `None` if it has no pod CIDR.
pub fn dataplane_address(state: &State, node: &str) -> Option<Ipv4Addr> {
    pod_cidr(state, node)?.hosts().next()
}

/// Selects the probes of a few pods of a node. Namespaces take turns, so that one cannot crowd out the others.
pub fn select_probes(state: &State, node: &str) -> Vec<RemoteProbe> {
    let Some(cidr) = pod_cidr(state, node) else { return Vec::new() };

    let mut counts = BTreeMap::<&str, usize>::new();
    let mut pods = Vec::new();
    for key in state.on_node(node) {
        let Some(pod) = state.get(key) else { continue };
        // A fenced pod stops when its kubelet is silent.
        if PodHeader::new(pod).is_active() && lease::duration(pod).is_none() {
            let count = counts.entry(key.namespace.as_str()).or_default();
            *count += 1;
            pods.push((*count, key, pod));
        }
    }
    pods.sort_by_key(|(turn, ..)| *turn);

    let probes = pods.into_iter().take(MAX_DECODED_PODS).filter_map(|(_, key, pod)| {
        let mut policies = state.list(NETWORK_POLICIES, Some(key.namespace.as_str()));
        Some(RemoteProbe { is_unfiltered: policies.next().is_none(), ..RemoteProbe::of(pod)? })
    });
    probes.filter(|probe| cidr.contains(&probe.address)).take(MAX_PROBES).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::resource::PODS;

    use super::*;
    use crate::harness::{ControllerTestHarness, pod, with};

    #[test]
    fn only_http_and_grpc_probes_of_the_pod_itself_are_sent() {
        for (probe, is_in_cidr, expected) in [
            (json!({"httpGet": {"port": "web"}}), true, Some((Protocol::Http, 8080))),
            (json!({"httpGet": {"port": 443, "scheme": "HTTPS"}}), true, Some((Protocol::Https, 443))),
            (json!({"grpc": {"port": 9000}}), true, Some((Protocol::Grpc, 9000))),
            (json!({"httpGet": {"port": 80}}), false, None),
            (json!({"httpGet": {"port": 80, "host": "169.254.169.254"}}), true, None),
            (json!({"httpGet": {"port": 80, "path": "/a".repeat(MAX_PATH_BYTES)}}), true, None),
            (json!({"tcpSocket": {"port": 80}}), true, None),
        ] {
            let mut world = ControllerTestHarness::with_nodes(1);
            let ports = json!([{"name": "web", "containerPort": 8080}]);
            let containers = json!([{"name": "c", "image": "i", "ports": ports, "readinessProbe": probe}]);
            let key = world.create(PODS, pod("p", json!({"containers": containers})));
            world.settle();
            let own = pod_cidr(&world.state, "node-1").and_then(|cidr| cidr.hosts().nth(1)).expect("a pod CIDR");
            let address = if is_in_cidr { own } else { Ipv4Addr::LOCALHOST };
            world.put(&with(world.object(&key), "status.podIP", address.to_string().into()), &key);

            let selected = select_probes(&world.state, "node-1").pop();
            assert!(selected.iter().all(|probe| probe.is_unfiltered));
            assert_eq!(selected.map(|probe| (probe.protocol, probe.port)), expected, "{probe}");

            let policy = json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": {"name": "deny", "namespace": "default"},
                "spec": {"podSelector": {}},
            });
            world.create(NETWORK_POLICIES, policy);
            assert!(select_probes(&world.state, "node-1").iter().all(|probe| !probe.is_unfiltered));
        }
    }
}
