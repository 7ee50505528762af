//! Chooses the addresses of nodes that the status of an Ingress or a Service lists when it has no address of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use objects::ip::{IpFamily, PerFamily};
use objects::typed::{self, items, text};
use problem::{Code, Problem};
use state::resource::NODES;
use state::{Record, State};

use crate::object::header::NodeHeader;
use crate::object::{conditions, record};

/// The label of a node to which no load balancer sends traffic.
pub const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Maximum number of addresses of one family in a status.
const MAX_ADDRESSES: usize = 8;
/// Maximum number of serving nodes among which the addresses are chosen.
const MAX_CANDIDATES: usize = 32;

/// A Ready node that may get traffic from outside.
#[derive(PartialEq)]
pub(crate) struct ServingNode {
    internal: PerFamily<IpAddr>,
    external: PerFamily<IpAddr>,
    /// Whether the edge has the HTTP port. A pod or a program on the node may have taken it.
    has_http: bool,
    has_https: bool,
    /// The published ports that a pod or a program has taken, such as `53/UDP`.
    pub(crate) lost_ports: BTreeSet<String>,
}

impl ServingNode {
    /// Returns `None` for any other node, which includes one whose record is damaged.
    pub(crate) fn read(node: &Record) -> Option<Self> {
        if !NodeHeader::new(node).is_ready() || node.header.labels.get(EXCLUDED_LABEL).is_some() {
            return None;
        }

        let node = record::decode_or_skip::<Node>(node)?;
        let status = node.status.as_ref()?;
        let raised = conditions::find(&status.conditions, problem::node::INGRESS).filter(|one| one.status == "True");
        let code = raised.map(|condition| Code::from_name(text(&condition.reason)));
        let addresses = |kind: &str| -> PerFamily<IpAddr> {
            let matching = items(&status.addresses).iter().filter(|one| one.type_ == kind);
            matching.filter_map(|one| one.address.parse::<IpAddr>().ok()).collect()
        };
        Some(Self {
            internal: addresses("InternalIP"),
            external: addresses("ExternalIP"),
            has_http: code != Some(Code::HTTPPortInUse),
            has_https: code != Some(Code::HTTPSPortInUse),
            lost_ports: lost_ports(&node).unwrap_or_default(),
        })
    }

    /// Returns whether the edge has the ports that a site needs.
    pub(crate) fn serves_site(&self, has_tls: bool) -> bool {
        self.has_http && (self.has_https || !has_tls)
    }
}

/// Returns `None` if the node reports no such problem, or its report cannot be read.
fn lost_ports(node: &Node) -> Option<BTreeSet<String>> {
    let report = typed::annotation(&node.metadata, problem::node::ANNOTATION)?;
    let problems: Vec<Problem> = serde_json::from_str(report).ok()?;
    let found = problems.iter().find(|one| one.code == Code::ServicePortInUse)?;
    let ports = found.message.strip_prefix(problem::node::PORTS_PREFIX)?;
    Some(ports.split(", ").map(String::from).collect())
}

/// Iterates over the serving nodes, by name.
pub(crate) fn serving(state: &State) -> impl Iterator<Item = ServingNode> {
    state.list(NODES, None).filter_map(|(_, node)| ServingNode::read(node))
}

/// Returns the addresses to publish. In each family they are the external ones, unless no node has one.
pub(crate) fn select(nodes: impl Iterator<Item = ServingNode>, families: &[IpFamily]) -> BTreeSet<IpAddr> {
    let nodes = Vec::from_iter(nodes.take(MAX_CANDIDATES));
    let mut selected = BTreeSet::new();
    for &family in families {
        let has_external = nodes.iter().any(|node| node.external.get(family).is_some());
        let all = nodes.iter().map(|node| if has_external { &node.external } else { &node.internal });
        selected.extend(all.filter_map(|addresses| addresses.get(family).copied()).take(MAX_ADDRESSES));
    }
    selected
}

/// Returns the name of the node for each internal and external address. It decodes all Nodes, and skips damaged ones.
pub(crate) fn owners(state: &State) -> BTreeMap<IpAddr, &str> {
    let mut owners = BTreeMap::new();
    for (key, node) in state.list(NODES, None) {
        let Some(status) = record::decode_or_skip::<Node>(node).and_then(|node| node.status) else { continue };
        for address in items(&status.addresses).iter().filter_map(|one| one.address.parse::<IpAddr>().ok()) {
            owners.insert(address, key.name.as_str());
        }
    }
    owners
}
