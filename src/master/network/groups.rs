//! Compiles the selectors of NetworkPolicies into groups of pods, so that no node needs the labels of the whole
//! cluster. This module does no I/O.
//!
//! **Invariant:** a group's ID is derived from what it selects, so equal selectors share one ID on every master. Nodes
//! compute the IDs of named egress ports too, so the derivation is a part of the wire format.

use std::collections::BTreeMap;
use std::sync::Arc;

use control::network::{DNS_SERVICE, INGRESS_SERVICE, SYSTEM_NAMESPACE};
use control::object::json::{items, text};
use control::object::{query, record};
use objects::meta;
use objects::selector::LabelSelector;
use prost::Message as _;
use rpc::pb;
use serde_json::Value;
use state::resource::{NAMESPACES, PODS};
use state::{Key, Record, State};

use super::items::{number, protocol, strings};

/// Maximum compiled size of one NetworkPolicy, including the selectors of its peers, in bytes.
const MAX_POLICY_BYTES: usize = 1 << 20;
/// Maximum number of distinct peers and named ports in one NetworkPolicy.
const MAX_POLICY_GROUPS: usize = 1024;
/// Maximum number of selector requirements in `spec.podSelector`, or in both selectors of one peer.
const MAX_REQUIREMENTS: usize = 32;

/// The reason why a NetworkPolicy allows nothing. The message completes a sentence in a Warning Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyLimitError {
    /// The policy's own selector is too long.
    #[error("spec.podSelector has more than {MAX_REQUIREMENTS} requirements")]
    PodSelector,
    /// The selectors of one peer are too long.
    #[error("the selectors of a peer have more than {MAX_REQUIREMENTS} requirements")]
    PeerSelector,
    /// The compiled policy is too large.
    #[error("spec exceeds {MAX_POLICY_BYTES} bytes when compiled")]
    Bytes,
    /// The policy has too many peer groups.
    #[error("spec has more than {MAX_POLICY_GROUPS} distinct peers and named ports")]
    Groups,
    /// The policy does not fit into what older policies have left of a budget of the namespace.
    #[error("the policies of its namespace exceed {limit} {unit}")]
    Namespace { limit: usize, unit: &'static str },
    /// Compiling the policy panicked.
    #[error("an internal error occurred")]
    Panicked,
}

/// The set of pods that a NetworkPolicy peer or named port selects.
#[derive(Clone)]
pub struct PeerGroup {
    /// The namespace of the selected pods. If it is empty, the `namespaces` selector chooses the namespaces.
    pub namespace: String,
    namespaces: LabelSelector,
    pods: LabelSelector,
    /// If set, the group contains only pods that have a container port with this name and protocol.
    pub port: Option<(String, pb::Protocol)>,
}

/// NetworkPolicy peer groups, keyed by group ID.
pub type PeerGroups = BTreeMap<u64, Arc<PeerGroup>>;

/// The port numbers of a pod, by name and protocol.
pub type NamedPorts = BTreeMap<(String, pb::Protocol), u32>;

/// A NetworkPolicy compiled for the network feed, with the peer groups that it refers to.
#[derive(Default)]
pub struct CompiledNetworkPolicy {
    /// The policy as it is sent to the proxies.
    pub item: pb::Policy,
    /// The peer groups that the policy's rules refer to.
    pub groups: PeerGroups,
    /// The size of the feed item and of the selectors of the policy's peers, in bytes.
    pub bytes: usize,
}

fn selector(value: &Value) -> LabelSelector {
    if value.is_null() { LabelSelector::everything() } else { LabelSelector::from_stored(value) }
}

impl PeerGroup {
    fn new(namespace: &str, peer: &Value) -> Self {
        let namespaces = &peer["namespaceSelector"];
        let namespace = if namespaces.is_null() { namespace.to_owned() } else { String::new() };
        Self { namespace, namespaces: selector(namespaces), pods: selector(&peer["podSelector"]), port: None }
    }

    fn includes_namespace(&self, state: &State, namespace: &str) -> bool {
        match self.namespace.as_str() {
            "" => state.get(&Key::namespace(namespace)).is_some_and(|home| query::is_selected(&self.namespaces, home)),
            own => own == namespace,
        }
    }

    /// Returns the pods that match the group's selectors, without checking the named port.
    pub fn candidates(&self, state: &State) -> Vec<Key> {
        let homes = state.list(NAMESPACES, None).filter(|(home, _)| self.includes_namespace(state, &home.name));
        let pods = homes.flat_map(|(home, _)| query::selected(state, PODS, &home.name, &self.pods));
        pods.map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether the group selects a pod with these labels in the Namespace `home`. For a group of one namespace,
    /// the caller must have matched the name.
    pub fn selects(&self, home: Option<&Record>, labels: &BTreeMap<&str, &str>) -> bool {
        self.pods.matches_with(|label| labels.get(label).copied())
            && (!self.namespace.is_empty() || home.is_some_and(|home| query::is_selected(&self.namespaces, home)))
    }

    /// Returns whether the group selects a server of the dataplane, which policies see as pods in `kube-system` with
    /// the one label `key=value`.
    fn selects_builtin(&self, state: &State, key: &str, value: &str) -> bool {
        self.includes_namespace(state, SYSTEM_NAMESPACE)
            && self.pods.matches_with(|label| (label == key).then_some(value))
    }
}

/// Parses a pod's named container ports. If two have the same name and protocol, the first one wins.
pub fn named_ports(pod: &Record) -> NamedPorts {
    let mut all = NamedPorts::new();
    // No rule for a named port allows traffic to an unreadable pod.
    let Ok(pod) = record::parse(pod) else { return all };
    let containers = items(&pod, "spec.containers").iter().chain(items(&pod, "spec.initContainers"));
    for port in containers.flat_map(|container| items(container, "ports")) {
        let name = text(port, "name");
        let number = number(port, "containerPort");
        if !name.is_empty() && number != 0 {
            all.entry((name.to_owned(), protocol(port))).or_insert(number);
        }
    }
    all
}

/// Returns the policy without its rules: it isolates the same pods and allows nothing.
pub fn deny_all(policy: &Value) -> pb::Policy {
    let spec = &policy["spec"];
    let [ingress, egress] = ["Ingress", "Egress"]
        .map(|kind| items(spec, "policyTypes").iter().any(|one| one == kind).then(pb::PolicyRules::default));
    pb::Policy { selector: selector(&spec["podSelector"]).to_string(), ingress, egress }
}

/// Compiles a NetworkPolicy, in time linear in its size.
///
/// # Errors
/// Returns the limit that the policy exceeds.
pub fn compile_policy(state: &State, policy: &Value) -> Result<CompiledNetworkPolicy, PolicyLimitError> {
    let namespace = meta::namespace(policy);
    let spec = &policy["spec"];
    let own = PeerGroup::new(namespace, spec);
    let anywhere = PeerGroup::new("", &Value::Null);
    if own.pods.requirements.len() > MAX_REQUIREMENTS {
        return Err(PolicyLimitError::PodSelector);
    }
    let mut item = deny_all(policy);
    let mut compiled = CompiledNetworkPolicy::default();
    for (direction, field, peers, servers) in
        [(&mut item.ingress, "ingress", "from", &own), (&mut item.egress, "egress", "to", &anywhere)]
    {
        let Some(direction) = direction else { continue };
        for rule in items(spec, field) {
            let ports = items(rule, "ports").iter().map(|port| compiled.port(port, servers));
            let ports = ports.collect::<Result<_, _>>()?;
            direction.rules.push(pb::PolicyRule { ports, ..compiled.peers(state, namespace, items(rule, peers))? });
        }
    }
    compiled.add_bytes(item.encoded_len())?;
    Ok(CompiledNetworkPolicy { item, ..compiled })
}

impl CompiledNetworkPolicy {
    fn add_bytes(&mut self, bytes: usize) -> Result<(), PolicyLimitError> {
        self.bytes += bytes;
        if self.bytes > MAX_POLICY_BYTES {
            return Err(PolicyLimitError::Bytes);
        }
        Ok(())
    }

    /// Adds a peer group to the policy and returns its ID.
    fn add_group(&mut self, group: PeerGroup) -> Result<u64, PolicyLimitError> {
        if group.namespaces.requirements.len() + group.pods.requirements.len() > MAX_REQUIREMENTS {
            return Err(PolicyLimitError::PeerSelector);
        }
        let port = group.port.as_ref().map(|(name, protocol)| format!("{name}/{}", protocol.as_str_name()));
        let definition = format!("{}|{}|{}", group.namespaces, group.pods, port.unwrap_or_default());
        self.add_bytes(definition.len())?;
        let id = super::items::digest(&group.namespace, definition.as_bytes());
        self.groups.insert(id, Arc::new(group));
        if self.groups.len() > MAX_POLICY_GROUPS {
            return Err(PolicyLimitError::Groups);
        }
        Ok(id)
    }

    fn peers(&mut self, state: &State, namespace: &str, peers: &[Value]) -> Result<pb::PolicyRule, PolicyLimitError> {
        let mut rule = pb::PolicyRule { anyone: peers.is_empty(), ..Default::default() };
        for peer in peers {
            if let Some(block) = peer.get("ipBlock") {
                rule.blocks.push(pb::Block { range: text(block, "cidr").into(), except: strings(block, "except") });
            } else {
                let group = PeerGroup::new(namespace, peer);
                rule.ingress |= group.selects_builtin(state, "app.kubernetes.io/name", INGRESS_SERVICE);
                if group.selects_builtin(state, "k8s-app", DNS_SERVICE) {
                    rule.dns = true;
                }
                rule.groups.push(self.add_group(group)?);
            }
        }
        Ok(rule)
    }

    fn port(&mut self, port: &Value, servers: &PeerGroup) -> Result<pb::PolicyPort, PolicyLimitError> {
        let protocol = protocol(port);
        let first = number(port, "port");
        let last = if first == 0 { u16::MAX.into() } else { first.max(number(port, "endPort")) };
        let named =
            |name: &str| self.add_group(PeerGroup { port: Some((name.to_owned(), protocol)), ..servers.clone() });
        let group = port["port"].as_str().map(named).transpose()?;
        Ok(pb::PolicyPort { protocol: protocol.into(), first, last, group })
    }
}
