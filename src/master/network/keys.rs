//! Converts between the keys of objects and those of their feed items, `PREFIX/NAMESPACE/NAME`.

use control::network::{GROUP, gateway};
use state::Key;

/// The items about which a node reports problems: their prefixes, each with its API group and resource.
const PREFIXES: [(&str, (&str, &str)); 8] = [
    ("service", ("", "services")),
    ("policy", (GROUP, "networkpolicies")),
    ("ingress", (GROUP, "ingresses")),
    ("gateway", (gateway::GROUP, gateway::GATEWAYS)),
    ("httproute", (gateway::GROUP, "httproutes")),
    ("grpcroute", (gateway::GROUP, "grpcroutes")),
    ("tlsroute", (gateway::GROUP, "tlsroutes")),
    ("backendtlspolicy", (gateway::GROUP, gateway::TLS_POLICIES)),
];

/// Returns the key of an object's item.
pub fn of_object(key: &Key) -> Option<String> {
    let (prefix, _) =
        PREFIXES.iter().find(|(_, (group, resource))| key.group == *group && key.resource == *resource)?;
    Some(format!("{prefix}/{}/{}", key.namespace, key.name))
}

/// Returns the key of an item's object.
pub fn to_object(item: &str) -> Option<Key> {
    let (prefix, name) = item.split_once('/')?;
    let (namespace, name) = name.split_once('/')?;
    let (_, (group, resource)) = PREFIXES.into_iter().find(|(known, _)| *known == prefix)?;
    Some(Key::new(group, resource, namespace, name))
}
