//! Converts between the keys of objects and those of their feed items, `PREFIX/NAMESPACE/NAME`.

use control::network::gateway;
use state::resource::{INGRESSES, NETWORK_POLICIES, SECRETS, SERVICES};
use state::{Key, Resource};

/// The items about which a node reports problems: their prefixes, each with its resource.
const PREFIXES: [(&str, Resource<'static>); 8] = [
    ("service", SERVICES),
    ("policy", NETWORK_POLICIES),
    ("ingress", INGRESSES),
    ("gateway", gateway::GATEWAYS),
    ("httproute", gateway::HTTP_ROUTES),
    ("grpcroute", gateway::GRPC_ROUTES),
    ("tlsroute", gateway::TLS_ROUTES),
    ("backendtlspolicy", gateway::TLS_POLICIES),
];

/// Returns the key of an object's item.
pub fn of_object(key: &Key) -> Option<String> {
    let (prefix, _) = PREFIXES.iter().find(|(_, resource)| Resource::of(key) == *resource)?;
    Some(format!("{prefix}/{}/{}", key.namespace, key.name))
}

/// Returns the key of an item's object.
pub fn to_object(item: &str) -> Option<Key> {
    let (prefix, name) = item.split_once('/')?;
    let (namespace, name) = name.split_once('/')?;
    let (_, resource) = PREFIXES.into_iter().find(|(known, _)| *known == prefix)?;
    Some(resource.key(namespace, name))
}

/// Returns the key of the Secret whose contents an item carries, if it does.
pub fn to_secret(item: &str) -> Option<Key> {
    let (namespace, name) = item.strip_prefix("secret/")?.split_once('/')?;
    Some(SECRETS.key(namespace, name))
}
