//! NetworkPolicies with their selectors turned into groups of pods, so that no node needs the labels of the whole cluster. Pure.
//!
//! **Invariant:** a group's id follows from what it selects: equal selectors share one, on every master.

use std::collections::BTreeMap;

use control::json::{items, text};
use control::network::{INGRESS_SERVICE, SYSTEM};
use control::{emit, record};
use objects::meta;
use objects::selector::LabelSelector;
use rpc::pb;
use serde_json::Value;
use state::{Key, Record, State};

use super::items::{number, protocol, texts};

#[derive(Clone)]
pub struct Group {
    /// Empty: those that `namespaces` selects.
    pub namespace: String,
    namespaces: LabelSelector,
    pods: LabelSelector,
    /// Only pods that have a port of this name.
    port: Option<(String, pb::Protocol)>,
}

pub type Groups = BTreeMap<u64, Group>;

fn selector(value: &Value) -> LabelSelector {
    if value.is_null() { LabelSelector::everything() } else { LabelSelector::of(value) }
}

impl Group {
    fn new(namespace: &str, peer: &Value) -> Self {
        let namespaces = &peer["namespaceSelector"];
        let namespace = if namespaces.is_null() { namespace.to_owned() } else { String::new() };
        Self { namespace, namespaces: selector(namespaces), pods: selector(&peer["podSelector"]), port: None }
    }

    fn enter(self, groups: &mut Groups) -> u64 {
        let port = self.port.as_ref().map(|(name, protocol)| format!("{name}/{}", protocol.as_str_name()));
        let said = format!("{}|{}|{}", self.namespaces, self.pods, port.unwrap_or_default());
        let id = super::compile::digest(&self.namespace, said.as_bytes());
        groups.insert(id, self);
        id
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

    /// Where the pod is in it: the number of the port, or 0.
    pub fn holds(&self, root: &State, namespace: &str, pod: &Record) -> Option<u32> {
        if !emit::is_selected(&self.pods, pod) || !self.reaches(root, namespace) {
            return None;
        }
        let Some((name, wanted)) = &self.port else { return Some(0) };
        let pod = record::parse(pod);
        let containers = items(&pod, "spec.containers").iter().chain(items(&pod, "spec.initContainers"));
        let mut ports = containers.flat_map(|container| items(container, "ports"));
        let port = ports.find(|port| text(port, "name") == name && protocol(port) == *wanted)?;
        Some(number(port, "containerPort")).filter(|number| *number != 0)
    }

    /// To policies the Ingress proxies are pods of `kube-system` with one label.
    fn holds_ingress(&self, root: &State) -> bool {
        self.reaches(root, SYSTEM)
            && self.pods.selects(|label| (label == "app.kubernetes.io/name").then_some(INGRESS_SERVICE))
    }
}

/// The policy, and the groups that it names.
pub fn policy(root: &State, policy: &Value) -> (pb::Policy, Groups) {
    let (namespace, spec) = (meta::namespace(policy), &policy["spec"]);
    let (own, mut groups) = (Group::new(namespace, spec), Groups::new());
    let mut way = |kind: &str, peers: &str, servers: &Group| {
        items(spec, "policyTypes").iter().any(|one| one == kind).then(|| {
            let rules = items(spec, &kind.to_lowercase()).iter().map(|rule| pb::PolicyRule {
                ports: items(rule, "ports").iter().map(|one| port(one, servers, &mut groups)).collect(),
                ..of_peers(root, namespace, items(rule, peers), &mut groups)
            });
            pb::PolicyRules { rules: rules.collect() }
        })
    };
    let (ingress, egress) = (way("Ingress", "from", &own), way("Egress", "to", &Group::new("", &Value::Null)));
    (pb::Policy { selector: own.pods.to_string(), ingress, egress }, groups)
}

fn of_peers(root: &State, namespace: &str, peers: &[Value], groups: &mut Groups) -> pb::PolicyRule {
    let mut rule = pb::PolicyRule { anyone: peers.is_empty(), ..Default::default() };
    for peer in peers {
        if let Some(block) = peer.get("ipBlock") {
            rule.blocks.push(pb::Block { range: text(block, "cidr").into(), except: texts(block, "except") });
        } else {
            let group = Group::new(namespace, peer);
            rule.ingress |= group.holds_ingress(root);
            rule.groups.push(group.enter(groups));
        }
    }
    rule
}

fn port(port: &Value, servers: &Group, groups: &mut Groups) -> pb::PolicyPort {
    let (protocol, first) = (protocol(port), number(port, "port"));
    let last = if first == 0 { u16::MAX.into() } else { first.max(number(port, "endPort")) };
    let named = |name: &str| Group { port: Some((name.to_owned(), protocol)), ..servers.clone() }.enter(groups);
    pb::PolicyPort { protocol: protocol.into(), first, last, group: port["port"].as_str().map(named) }
}
