//! NetworkPolicies with their selectors turned into groups of pods, so that no node needs the labels of the whole cluster. Pure.
//!
//! **Invariant:** a group's id follows from what it selects: equal selectors share one, on every master.

use std::collections::BTreeMap;
use std::sync::Arc;

use control::json::{items, text};
use control::network::{INGRESS_SERVICE, SYSTEM};
use control::{emit, record};
use objects::meta;
use objects::selector::LabelSelector;
use prost::Message as _;
use rpc::pb;
use serde_json::Value;
use state::{Key, Record, State};

use super::items::{number, protocol, texts};

/// The compiled size of one policy, with the selectors of its peers.
const MAX_POLICY_BYTES: usize = 1 << 20;
/// Distinct peers and named ports in one policy.
const MAX_POLICY_GROUPS: usize = 1024;
/// The requirements in `spec.podSelector`, or in both selectors of one peer.
const MAX_REQUIREMENTS: usize = 32;

#[derive(Clone)]
pub struct Group {
    /// Empty: those that `namespaces` selects.
    pub namespace: String,
    namespaces: LabelSelector,
    pods: LabelSelector,
    /// Only pods that have a port of this name.
    pub port: Option<(String, pb::Protocol)>,
}

pub type Groups = BTreeMap<u64, Arc<Group>>;

/// The port numbers of a pod, by name and protocol.
pub type NamedPorts = BTreeMap<(String, pb::Protocol), u32>;

/// One policy and the groups that it names.
#[derive(Default)]
pub struct CompiledPolicy {
    pub item: pb::Policy,
    pub groups: Groups,
    /// The size of the item and of the selectors of its peers.
    pub bytes: usize,
}

fn selector(value: &Value) -> LabelSelector {
    if value.is_null() { LabelSelector::everything() } else { LabelSelector::of(value) }
}

impl Group {
    fn new(namespace: &str, peer: &Value) -> Self {
        let namespaces = &peer["namespaceSelector"];
        let namespace = if namespaces.is_null() { namespace.to_owned() } else { String::new() };
        Self { namespace, namespaces: selector(namespaces), pods: selector(&peer["podSelector"]), port: None }
    }

    fn reaches(&self, root: &State, namespace: &str) -> bool {
        match self.namespace.as_str() {
            "" => root.get(&Key::namespace(namespace)).is_some_and(|home| emit::is_selected(&self.namespaces, home)),
            own => own == namespace,
        }
    }

    /// The pods that may be in it.
    pub fn candidates(&self, root: &State) -> Vec<Key> {
        let homes = root.list("", "namespaces", None).filter(|(home, _)| self.reaches(root, &home.name));
        let pods = homes.flat_map(|(home, _)| emit::selected(root, ("", "pods"), &home.name, &self.pods));
        pods.map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether it selects a pod with these labels in the Namespace `home`. For a group of one namespace, the
    /// caller must have matched the name.
    pub fn selects(&self, home: Option<&Record>, labels: &BTreeMap<&str, &str>) -> bool {
        self.pods.selects(|label| labels.get(label).copied())
            && (!self.namespace.is_empty() || home.is_some_and(|home| emit::is_selected(&self.namespaces, home)))
    }

    /// To policies the Ingress proxies are pods of `kube-system` with one label.
    fn holds_ingress(&self, root: &State) -> bool {
        self.reaches(root, SYSTEM)
            && self.pods.selects(|label| (label == "app.kubernetes.io/name").then_some(INGRESS_SERVICE))
    }
}

/// Parses a pod for its named ports. Of two with one name, the first counts.
pub fn named_ports(pod: &Record) -> NamedPorts {
    let (pod, mut all) = (record::parse(pod), NamedPorts::new());
    let containers = items(&pod, "spec.containers").iter().chain(items(&pod, "spec.initContainers"));
    for port in containers.flat_map(|container| items(container, "ports")) {
        let (name, number) = (text(port, "name"), number(port, "containerPort"));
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

/// Compiles a policy, in time linear in its size.
///
/// # Errors
/// The limit that it exceeds, as the end of a sentence.
pub fn policy(root: &State, policy: &Value) -> Result<CompiledPolicy, String> {
    let (namespace, spec) = (meta::namespace(policy), &policy["spec"]);
    let (own, anywhere) = (Group::new(namespace, spec), Group::new("", &Value::Null));
    if own.pods.requirements.len() > MAX_REQUIREMENTS {
        return Err(format!("spec.podSelector has more than {MAX_REQUIREMENTS} requirements"));
    }
    let (mut item, mut compiled) = (deny_all(policy), CompiledPolicy::default());
    for (direction, field, peers, servers) in
        [(&mut item.ingress, "ingress", "from", &own), (&mut item.egress, "egress", "to", &anywhere)]
    {
        let Some(direction) = direction else { continue };
        for rule in items(spec, field) {
            let ports = items(rule, "ports").iter().map(|port| compiled.port(port, servers));
            let ports = ports.collect::<Result<_, _>>()?;
            direction.rules.push(pb::PolicyRule { ports, ..compiled.peers(root, namespace, items(rule, peers))? });
        }
    }
    compiled.add_bytes(item.encoded_len())?;
    Ok(CompiledPolicy { item, ..compiled })
}

impl CompiledPolicy {
    fn add_bytes(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes += bytes;
        if self.bytes > MAX_POLICY_BYTES {
            return Err(format!("spec exceeds {MAX_POLICY_BYTES} bytes when compiled"));
        }
        Ok(())
    }

    /// Returns the id of the group.
    fn add_group(&mut self, group: Group) -> Result<u64, String> {
        if group.namespaces.requirements.len() + group.pods.requirements.len() > MAX_REQUIREMENTS {
            return Err(format!("the selectors of a peer have more than {MAX_REQUIREMENTS} requirements"));
        }
        let port = group.port.as_ref().map(|(name, protocol)| format!("{name}/{}", protocol.as_str_name()));
        let definition = format!("{}|{}|{}", group.namespaces, group.pods, port.unwrap_or_default());
        self.add_bytes(definition.len())?;
        let id = super::compile::digest(&group.namespace, definition.as_bytes());
        self.groups.insert(id, Arc::new(group));
        if self.groups.len() > MAX_POLICY_GROUPS {
            return Err(format!("spec has more than {MAX_POLICY_GROUPS} distinct peers and named ports"));
        }
        Ok(id)
    }

    fn peers(&mut self, root: &State, namespace: &str, peers: &[Value]) -> Result<pb::PolicyRule, String> {
        let mut rule = pb::PolicyRule { anyone: peers.is_empty(), ..Default::default() };
        for peer in peers {
            if let Some(block) = peer.get("ipBlock") {
                rule.blocks.push(pb::Block { range: text(block, "cidr").into(), except: texts(block, "except") });
            } else {
                let group = Group::new(namespace, peer);
                rule.ingress |= group.holds_ingress(root);
                rule.groups.push(self.add_group(group)?);
            }
        }
        Ok(rule)
    }

    fn port(&mut self, port: &Value, servers: &Group) -> Result<pb::PolicyPort, String> {
        let (protocol, first) = (protocol(port), number(port, "port"));
        let last = if first == 0 { u16::MAX.into() } else { first.max(number(port, "endPort")) };
        let named = |name: &str| self.add_group(Group { port: Some((name.to_owned(), protocol)), ..servers.clone() });
        let group = port["port"].as_str().map(named).transpose()?;
        Ok(pb::PolicyPort { protocol: protocol.into(), first, last, group })
    }
}
