//! Chooses the addresses of nodes that the status of an Ingress or a Service lists when it has no address of its own.
//!
//! **Invariant:** a node chooses its own name and addresses, so only a master's report takes other nodes off the list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use objects::ip::{IpFamily, PerFamily};
use objects::typed::{self, items, text};
use problem::{Code, Problem};
use state::resource::NODES;
use state::{Key, Record, State};

use crate::object::header::NodeHeader;
use crate::object::{conditions, record};

/// The label of a node to which no load balancer sends traffic.
pub const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Maximum number of addresses of one family in a status.
const MAX_ADDRESSES: usize = 8;
/// Maximum number of serving nodes among which the addresses are chosen.
const MAX_CANDIDATES: usize = 32;
pub(super) const INTERNAL_IP: &str = "InternalIP";
pub(super) const EXTERNAL_IP: &str = "ExternalIP";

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
        Some(Self {
            internal: addresses(&node, INTERNAL_IP).collect(),
            external: addresses(&node, EXTERNAL_IP).collect(),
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

/// Iterates over a node's addresses of one type.
fn addresses<'a>(node: &'a Node, kind: &'a str) -> impl Iterator<Item = IpAddr> + 'a {
    let all = node.status.iter().flat_map(|status| items(&status.addresses));
    all.filter(move |one| one.type_ == kind).filter_map(|one| one.address.parse().ok())
}

/// Returns `None` if the node reports no such problem, or its report cannot be read.
fn lost_ports(node: &Node) -> Option<BTreeSet<String>> {
    let report = typed::annotation(&node.metadata, problem::node::ANNOTATION)?;
    let problems: Vec<Problem> = serde_json::from_str(report).ok()?;
    let found = problems.iter().find(|one| one.code == Code::ServicePortInUse)?;
    let ports = found.message.strip_prefix(problem::node::PORTS_PREFIX)?;
    Some(ports.split(", ").map(String::from).collect())
}

/// Iterates over the serving nodes, oldest first. It orders all Nodes, but decodes only those that are consumed.
pub(crate) fn serving(state: &State) -> impl Iterator<Item = ServingNode> {
    serving_among(state.list(NODES, None).map(|(_, node)| &**node).collect())
}

/// Like [`serving`], for some of the Nodes.
pub(crate) fn serving_among(mut nodes: Vec<&Record>) -> impl Iterator<Item = ServingNode> {
    nodes.sort_by_key(|node| node.created);
    nodes.into_iter().filter_map(ServingNode::read)
}

/// Returns the addresses to publish: of the first `nodes` the external one, or else the internal one. If the Node of
/// one of the `masters` has an external address in a family, internal ones are only the last resort.
pub(crate) fn select(
    state: &State,
    masters: &[String],
    nodes: impl Iterator<Item = ServingNode>,
    families: &[IpFamily],
) -> BTreeSet<IpAddr> {
    let nodes = Vec::from_iter(nodes.take(MAX_CANDIDATES));
    let masters = masters.iter().filter_map(|name| state.get(&Key::node(name)));
    let has_public_master = |family: IpFamily| {
        let mut decoded = masters.clone().filter_map(|node| record::decode_or_skip::<Node>(node));
        decoded.any(|node| addresses(&node, EXTERNAL_IP).any(|address| IpFamily::of(address) == family))
    };

    let mut selected = BTreeSet::new();
    for &family in families {
        let has_external = nodes.iter().any(|node| node.external.get(family).is_some());
        let omits_internal = has_external && has_public_master(family);
        let listed = nodes.iter().filter_map(|node| {
            let internal = if omits_internal { None } else { node.internal.get(family) };
            node.external.get(family).or(internal).copied()
        });
        selected.extend(listed.take(MAX_ADDRESSES));
    }
    selected
}

/// Returns the `listed` addresses without those of excluded nodes, which have closed their ports. The others stay in a
/// status while no node seems to serve: the masters may be the ones cut off, and an empty list deletes DNS records.
pub(crate) fn without_excluded(state: &State, listed: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    let listed_of = |is_excluded: bool| {
        let nodes = state.list(NODES, None).map(|(_, node)| node);
        let mut found = BTreeSet::new();
        for node in nodes.filter(|node| node.header.labels.contains_key(EXCLUDED_LABEL) == is_excluded) {
            let Some(node) = record::decode_or_skip::<Node>(node) else { continue };
            let own = addresses(&node, INTERNAL_IP).chain(addresses(&node, EXTERNAL_IP));
            found.extend(own.filter(|address| listed.contains(address)));
        }
        found
    };

    let mut closed = listed_of(true);
    if !closed.is_empty() {
        // An excluded node can report the ExternalIP of another.
        closed = &closed - &listed_of(false);
    }
    listed - &closed
}

/// Returns the name of the node for each internal and external address. It decodes all Nodes, and skips damaged ones.
pub(crate) fn owners(state: &State) -> BTreeMap<IpAddr, &str> {
    let mut owners = BTreeMap::new();
    for (key, node) in state.list(NODES, None) {
        let Some(node) = record::decode_or_skip::<Node>(node) else { continue };
        // Admission limits only these types.
        for address in addresses(&node, INTERNAL_IP).chain(addresses(&node, EXTERNAL_IP)) {
            owners.insert(address, key.name.as_str());
        }
    }
    owners
}
